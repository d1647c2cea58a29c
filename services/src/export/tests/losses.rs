//! Tests that each loss has its warning, and that files carry the document's language and a plain name.

use super::{document, sample, written};
use crate::analysis::OutputLanguage;
use crate::export::{Format, Source, ascii_file_name, render, warnings};

fn warned(content: &str, format: Format) -> Vec<String> {
    warnings(
        &document("T", &[("H", content)]),
        format,
        OutputLanguage::English,
    )
}

#[test]
fn each_loss_has_one_warning() {
    let deep = format!("{}word", "> ".repeat(40));
    for (content, format, expected) in [
        (
            "![A map](a.png) ![](b.png)",
            Format::Docx,
            "descriptions remain (2).",
        ),
        (
            "Sales[^a].\n\n[^a]: Estimated.",
            Format::Html,
            "Footnotes become",
        ),
        ("One <name> two", Format::Rtf, "Raw HTML"),
        ("[annex](annex.md)", Format::Html, "lose their target (1)."),
        (
            "[a](https://example.com \"tip\")",
            Format::Html,
            "Link titles",
        ),
        (&deep, Format::Json, "flattened (1)."),
    ] {
        let found = warned(content, format);
        assert!(
            found.len() == 1 && found[0].contains(expected),
            "{content}: {found:?}"
        );
    }
    let found = warnings(&sample(), Format::Markdown, OutputLanguage::Spanish);
    let expected = "Los metadatos que el formato no admite se omiten (keywords, subject, versión).";
    assert_eq!(found, [expected]);
}

#[test]
fn a_pdf_names_the_characters_that_it_cannot_show() {
    for (content, expected) in [
        ("Done ✓ 一 🦀\u{fe0f}", "一 U+4E00, 🦀 U+1F980"),
        ("一二三四五六七八九十", ", …"),
    ] {
        let error = render(&document("T", &[("H", content)]), Format::Pdf).unwrap_err();
        assert_eq!(error.code(), "pdf_characters_missing");
        assert!(error.to_string().ends_with(expected), "{error}");
    }
}

#[test]
fn plain_text_shows_what_is_struck_through() {
    assert!(written(&document("T", &[("H", "~~10~~ 8")]), Format::Txt).contains("~~10~~ 8"));
}

#[test]
fn preserved_content_has_no_warning() {
    let content = "Write to <eva@example.com>,<br>soon. Match [^a-z].\tTe\u{ad}xt\n\n\
                   | a | b |\n|---|---|\n| 1 | [2](https://example.com/2) |\n| 3 |\n4 | 5\n| 6 | 7 | |\n\n\
                   > | a |\n> |---|\n> | 1 |\n> | 2 |";
    for format in Format::ALL {
        assert_eq!(warned(content, format), [""; 0], "{format:?}");
    }
    assert_eq!(warned("✓ 日本 ~~10~~", Format::Html), [""; 0]);
    let text = written(&document("T", &[("H", content)]), Format::Txt);
    for kept in ["mailto:eva@example.com", "[^a-z]", "https://example.com/2"] {
        assert!(text.contains(kept), "{text}");
    }
}

#[test]
fn a_footnote_keeps_its_label_and_text() {
    let with_footnote = document("T", &[("H", "Sales[^1] grew.\n\n[^1]: Estimated.\n\nEnd.")]);
    let text = written(&with_footnote, Format::Txt);
    assert!(
        text.contains("Sales[1] grew.\n\n[1] Estimated.\n\nEnd."),
        "{text}"
    );
}

#[test]
fn the_language_is_the_given_one_or_that_of_the_text() {
    let french = "Le port a reçu trois navires dans la nuit, et les camions sont sur le quai.";
    for (content, expected) in [
        ("Las ventas del año crecieron en todas las tiendas.", "es"),
        ("Reunión de dirección", "es"),
        ("Sales grew in all of the shops in España.", "en"),
        (french, "fr"),
    ] {
        let page = written(&document("T", &[("", content)]), Format::Html);
        assert!(
            page.contains(&format!("<html lang=\"{expected}\">")),
            "{content}"
        );
    }
    let mut source = Source {
        title: "Budget 2027".to_owned(),
        ..Source::default()
    };
    assert_eq!(source.language_or("en"), "en");
    (source.title, source.language) = (french.to_owned(), Some("fr-CA".to_owned()));
    assert_eq!(source.language_or("en"), "fr-CA");
}

#[test]
fn plain_file_names_are_ascii() {
    assert_eq!(ascii_file_name("Año-próximo.pdf"), "Ano-proximo.pdf");
    assert_eq!(ascii_file_name("日本\"/1.txt"), "____1.txt");
}
