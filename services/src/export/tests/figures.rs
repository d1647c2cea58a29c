//! Tests that figures arrive as they were written, or that the export fails and names them.

use super::{document, written};
use crate::export::block::flat_text;
use crate::export::{ExportError, FileFormat, Format};

fn shown(content: &str) -> String {
    flat_text(&document("T", &[("H", content)]).sections[0].blocks)
}

/// The figures for which the export fails.
fn named(content: &str, format: FileFormat) -> Option<String> {
    match format.render(&document("T", &[("H", content)])) {
        Err(ExportError::FiguresChanged { figures }) => Some(figures),
        _ => None,
    }
}

#[test]
fn sums_lists_and_blanks_stay_as_they_are_written() {
    for content in [
        "2*150 + 3*200 = 900",
        "2 *150 + 3* 200, (2+3)*(4+5)*6, 2**10 y 3**4",
        "30cm*40cm*50cm, 15€*2 y 20€*3, Kund*innen und Gäst*innen",
        "5~10 días o 20~30, ~5~ y ****1234 o 5678****",
        "150\n+ 200\n+ 50 €",
        "Subtotal: 1.000 €\n- 200 € de descuento\n+ 168 € IVA\n= 968 €",
        "Subtotal 1,000\n- 200\n- 50\nTotal 750",
        ">1000 unidades\n>=5",
        "> 100 uds: 5 %\n> 500 uds: 10 %",
        "1. > 100 uds",
        "> 1.000 €: 5 %",
        "> EUR 1.000: 5 %\n> CHF 5.000: 7 %\n> -5 °C",
        "Descuento\n> EUR 500",
        "[Importe]: 900\n[Factura]: F-2027-001",
        "Plazo de __días y __meses, año 20__",
        "1. OG: Büro\n1. UG: Lager",
        "Fecha: ___/___/___",
        "__/__/20__, __.__.__, __:__ h, a ___ de ______ de 20__, __ % o __€",
        "Firma:\n______________",
        "3. Precio\n7. Plazo\n12. Fuero",
        "2. b\n1. a\n1. c",
        "3. März\n3. April",
        "1. März\n1. April",
        "01. Uno\n02. Dos\n007. Bond",
        "1. 2. 2027\n1. 3. 2027",
        "0. Cero\n50000. Mucho",
        "Se modifican, por acuerdo de las dos partes, las cláusulas que siguen\n3. Precio, que queda en 900 euros por cada una de las mesas servidas\n7. Plazo",
    ] {
        assert_eq!(shown(content), content);
        for format in FileFormat::all() {
            assert_eq!(named(content, format), None, "{format:?} {content}");
        }
    }
}

#[test]
fn markup_around_figures_is_still_markup() {
    for (content, expected) in [
        (
            "*Q1* de 2027, *Datenschutz*erklärung, ___Sí___",
            "Q1 de 2027, Datenschutzerklärung, Sí",
        ),
        (
            "+ 3 mesas\n+ Sillas\n\n___ \n\nPedido 7\n- 2 mesas",
            "3 mesas\nSillas\nPedido 7\n2 mesas",
        ),
        ("01. a\n    - b\n02. c\n\n    **d**", "01. a\nb\n02. c\nd"),
        (
            "1. May we?\n1. May [I](https://a.es/___/5)?",
            "1. May we?\n2. May I?",
        ),
        ("*Q1* 2027\n\n> 1 €\n\n> 2 €", "Q1 2027\n> 1 €\n> 2 €"),
        ("*2*150* y **3*200**", "2*150 y 3*200"),
        (
            "_900 €_, __15/03__ y _el __día__ 5_.",
            "900 €, 15/03 y el día 5.",
        ),
        ("**9:00**-**17:00**, ~~120~~ 100", "9:00-17:00, 120 100"),
        (
            "1. a\n1. b\n   1. c\n   1. d\n1. e",
            "1. a\n2. b\n1. c\n2. d\n3. e",
        ),
        (
            "* 3 mesas\n* > 4 sillas\n\n___\n\n> 1. a",
            "3 mesas\n> 4 sillas\n1. a",
        ),
        (
            "`2*3 ___` <https://a.es/1*2___>",
            "2*3 ___ https://a.es/1*2___",
        ),
        (
            "[a](https://a.es/7 \"8\") [b][2]\n\n[2]: https://a.es/9",
            "a b",
        ),
        (
            "<h2 id=\"4\">5 &#8364;</h2><!-- 6 -->\n\n```py3\n7\n```",
            "5 €\n7",
        ),
        (
            "2\\*3 ![plano 4](img5.png) 这是*重要*的",
            "2*3 plano 4 这是重要的",
        ),
    ] {
        assert_eq!(shown(content), expected);
        for format in FileFormat::all() {
            assert_eq!(named(content, format), None, "{format:?} {content}");
        }
    }
}

#[test]
fn a_figure_that_markup_changes_is_named_in_every_format() {
    let deep = format!("{}77. a", "> ".repeat(40));
    for (content, expected) in [
        ("<ol start=\"3\"><li>a</li></ol>", "3"),
        ("[2+3](4) = 20", "4"),
        (&deep, "77"),
    ] {
        for format in FileFormat::all() {
            let found = named(content, format);
            assert_eq!(found.as_deref(), Some(expected), "{format:?} {content}");
        }
    }
    let many = "[2+3](7) ".repeat(100);
    assert!(named(&many, Format::Html.into()).is_some_and(|it| it.ends_with("7, … +88")));
}

#[test]
fn a_table_needs_no_blank_lines_and_keeps_every_cell() {
    let prices = "| a | b |\n|---|--:|\n| c | 3 € |";
    let terms = "d | e | f\n--|--|--\ng | 4 | 5";
    let blocks = |content: String| document("T", &[("H", &content)]).sections.remove(0).blocks;
    for parts in [
        ["- Precios:", prices, "Sin IVA."],
        [prices, terms, "1. Uno"],
        [prices, "**Plazos**", prices],
        [prices, "| Q1 | 2027 |\n|---|---|\n| e | 4 |", "Fin"],
        [prices, prices, "## Tel. | Fax"],
        ["> Nota", terms, "```\n| a |\n|---|\n```"],
    ] {
        assert_eq!(blocks(parts.join("\n")), blocks(parts.join("\n\n")));
    }
    for (content, expected) in [
        ("| a |\n|---|\n| 1 | 2,50 |", "a | \n1 | 2,50"),
        ("| a | b |\n|---|\n| 1 | 2 |", "a | b\n1 | 2"),
        (
            "|a|b|\n|-|-|\n|c|1|\n|---|---|\n|d|2|\n|-|-|",
            "a | b\nc | 1\nd | 2\n- | -",
        ),
        ("- | a |\n  |---|\n  | 1 |\n- b", "a\n1\nb"),
        ("> | a\\|b |\n> |---|\n> | 1 |\n> c", "a|b\n1\nc"),
        (
            "```\n| a |\n|---|\n| 1 | 2 |\n```",
            "| a |\n|---|\n| 1 | 2 |",
        ),
    ] {
        assert_eq!(shown(content), expected);
    }
}

#[test]
fn notes_keep_the_numbers_of_their_lists() {
    let content = "Uno\n\nNotes: a\n\n3. b\n7. c\n\n| 8 |\n|---|\n\n```\n9\n```";
    assert_eq!(named(content, FileFormat::Pptx), None);
}

#[test]
fn numbered_headings_get_no_second_number() {
    let sections = ["3. a", "7. b", "8. c", "12. d"].map(|heading| (heading, "x"));
    assert!(!written(&document("T", &sections), Format::Html).contains("<ol"));
}
