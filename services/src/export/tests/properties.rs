//! Property tests for arbitrary documents: Markdown round-trips, and every format is well formed and has the same figures.

use proptest::prelude::*;

use super::parsers::{check_html, check_rtf, parts};
use super::{section, written};
use crate::analysis::OutputLanguage;
use crate::export::parse::{self, ParseStats};
use crate::export::picture::Pictures;
use crate::export::{
    Align, Block, Document, FileFormat, Format, Source, Span, Table, block, markdown, render,
    validate,
};

/// Texts that mix Markdown syntax with letters, so that missing escapes are detected.
fn texts() -> impl Strategy<Value = String> {
    "[a-c*_`~\\[\\]<>#|!\\\\&.1+=:-]{1,6}( [a-c*_`~\\[\\]<>#|!\\\\&.1+=:-]{1,6}){0,4}"
}

fn blocks_of(depth: u32) -> BoxedStrategy<Vec<Block>> {
    let paragraph = texts().prop_map(|text| Block::Paragraph {
        spans: vec![Span {
            text,
            ..Span::default()
        }],
    });
    let code = "[a-c`# \n]{0,20}[a-c]".prop_map(|text| Block::Code {
        language: None,
        text,
    });
    let cell = || {
        texts().prop_map(|text| {
            vec![Span {
                text,
                ..Span::default()
            }]
        })
    };
    let table = (
        prop::collection::vec(cell(), 2),
        prop::collection::vec(prop::collection::vec(cell(), 2), 0..3),
    )
        .prop_map(|(head, rows)| {
            Block::Table(Table {
                columns: vec![Align::Start, Align::End],
                head,
                rows,
            })
        });
    let leaf = prop_oneof![4 => paragraph, 1 => code, 1 => table, 1 => Just(Block::Rule)];
    if depth == 0 {
        return prop::collection::vec(leaf, 1..4).boxed();
    }
    let quote = blocks_of(depth - 1).prop_map(|blocks| Block::Quote { blocks });
    let first = texts().prop_map(|text| Block::Paragraph {
        spans: vec![Span {
            text,
            ..Span::default()
        }],
    });
    let item = (first, blocks_of(depth - 1)).prop_map(|(first, rest)| [vec![first], rest].concat());
    let list = (
        prop::option::of(1_u64..50),
        prop::collection::vec(item, 1..3),
    )
        .prop_map(|(start, items)| Block::List { start, items });
    prop::collection::vec(prop_oneof![4 => leaf, 1 => quote, 1 => list], 1..4).boxed()
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(384))]
    #[test]
    fn markdown_reads_back_as_it_was(blocks in blocks_of(2)) {
        let written = markdown::blocks(&blocks);
        let read = parse::markdown(&written, &mut ParseStats::default(), &mut Pictures::default()).expect("tables are narrow");
        // The comment that separates two lists is parsed as text, but is not a block of the original document.
        let read = without_comments(read);
        prop_assert_eq!(read, blocks, "{}", written);
    }

    #[test]
    fn anything_is_well_formed_everywhere(title in "\\PC{1,40}", heading in any::<String>(), content in any::<String>()) {
        let heading: String = heading.chars().take(100).collect();
        let source = Source { title, sections: vec![section(&heading, &content), section("x", "y")], ..Source::default() };
        let Ok(document) = Document::read(&source) else { return Ok(()) };
        prop_assume!(FileFormat::from(Format::Html).check(&document).is_ok());
        check_html(&written(&document, Format::Html));
        check_rtf(&written(&document, Format::Rtf));
        prop_assert!(roxmltree::Document::parse(&written(&document, Format::Xml)).is_ok());
        for (_, part) in parts(&render(&document, Format::Docx).expect("it can be written").bytes) {
            prop_assert!(roxmltree::Document::parse(&part).is_ok());
        }
        match render(&document, Format::Pdf) {
            Ok(file) => prop_assert!(file.bytes.starts_with(b"%PDF-")),
            Err(error) => prop_assert_eq!(error.code(), "pdf_characters_missing"),
        }
        let scores = validate(&document, OutputLanguage::English);
        prop_assert!((0.0..=1.0).contains(&scores.overall));
    }
}

/// An amount as an accounting program writes it in English, and its value.
fn amounts() -> impl Strategy<Value = (String, f64)> {
    let forms = [
        "#", "$#", "# €", "-#", "-$#", "$ -#", "(#)", "$(#)", "($#)", "(#) €", "#-", "#- €", "−#",
    ];
    (
        1..999_u32,
        0..1000_u32,
        0..100_u32,
        prop::sample::select(forms.to_vec()),
    )
        .prop_map(|(thousands, ones, cents, form)| {
            let digits = format!("{thousands},{ones:03}.{cents:02}");
            let value: f64 = digits.replace(',', "").parse().unwrap();
            let is_negative = form.contains(['-', '(', '−']);
            (
                form.replace('#', &digits),
                if is_negative { -value } else { value },
            )
        })
}

/// What a file has as text, or as values if it is a workbook.
fn content_of(format: FileFormat, bytes: &[u8]) -> String {
    if !bytes.starts_with(b"PK") {
        return String::from_utf8_lossy(bytes).replace('\\', "");
    }
    let mut content = String::new();
    for (_, part) in parts(bytes) {
        let xml = roxmltree::Document::parse(&part).unwrap();
        let wanted = if format == FileFormat::Xlsx { "v" } else { "t" };
        for node in xml
            .descendants()
            .filter(|it| it.tag_name().name() == wanted)
        {
            content += &format!("<{}>", node.text().unwrap_or_default());
        }
    }
    content
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    #[test]
    fn a_table_of_amounts_has_the_same_figures_in_every_format(
        rows in prop::collection::vec(prop::collection::vec(amounts(), 1..4), 1..6),
        before in "|- Prices:\n|Prices\n|> Note\n",
        after in "|Without tax\\.|\\*\\*Terms\\*\\*",
    ) {
        let cells = |row: &Vec<(String, f64)>| String::from_iter(row.iter().map(|(text, _)| format!(" {text} |")));
        let lines = String::from_iter(rows.iter().map(|row| format!("| Item |{}\n", cells(row))));
        let content = format!("{before}| Item | Amount |\n|---|---|\n{lines}{after}");
        // `pdftotext` and `unrtf` read the other two, in the tests of `tests/programs.rs`.
        for format in FileFormat::all().filter(|it| !["pdf", "rtf"].contains(&it.name())) {
            let source = Source { title: "T".to_owned(), sections: vec![section("H", &content)], ..Source::default() };
            let file = format.render(&format.read(source).unwrap()).unwrap();
            let found = content_of(format, &file.bytes);
            for (text, value) in rows.iter().flatten() {
                let expected = if format == FileFormat::Xlsx { format!("<{value}>") } else { text.clone() };
                prop_assert!(found.contains(&expected), "{:?} lacks {}: {}", format, expected, found);
            }
        }
    }
}

fn without_comments(blocks: Vec<Block>) -> Vec<Block> {
    let is_comment = |block: &Block| matches!(block, Block::Paragraph { spans } if block::plain(spans) == "<!-- -->");
    blocks
        .into_iter()
        .filter(|block| !is_comment(block))
        .map(|block| match block {
            Block::Quote { blocks } => Block::Quote {
                blocks: without_comments(blocks),
            },
            Block::List { start, items } => Block::List {
                start,
                items: items.into_iter().map(without_comments).collect(),
            },
            other => other,
        })
        .collect()
}
