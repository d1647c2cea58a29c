//! Tests of the Markdown parser.

use proptest::prelude::*;

use super::super::block::walk;
use super::*;

fn read(content: &str) -> (Vec<Block>, ParseStats) {
    let mut stats = ParseStats::default();
    let blocks =
        markdown(content, &mut stats, &mut Pictures::default()).expect("the table is narrow");
    (blocks, stats)
}

#[test]
fn markdown_becomes_blocks() {
    let (blocks, _) = read(
        "# Uno\n\nUn *texto* **fuerte** y ~~viejo~~ con `código` y [enlace](https://example.com).\n\n- a\n- b\n  1. c\n\n> cita\n\n\
             ```rust\nfn main() {}\n```\n\n| x | y |\n|:-:|--:|\n| 1 | 2 |\n\n---\n",
    );
    let kinds: Vec<&str> = blocks
        .iter()
        .map(|block| match block {
            Block::Heading { level: 3, .. } => "h3",
            Block::Paragraph { .. } => "p",
            Block::List { start: None, items } if items.len() == 2 => "ul",
            Block::Quote { .. } => "quote",
            Block::Code {
                language: Some(language),
                text,
            } if language == "rust" && text == "fn main() {}" => "code",
            Block::Table(table)
                if table.columns == [Align::Center, Align::End] && table.rows.len() == 1 =>
            {
                "table"
            }
            Block::Rule => "rule",
            _ => "other",
        })
        .collect();
    assert_eq!(kinds, ["h3", "p", "ul", "quote", "code", "table", "rule"]);
    let Some(Block::Paragraph { spans }) = blocks.get(1) else {
        panic!("a paragraph")
    };
    assert_eq!(plain(spans), "Un texto fuerte y viejo con código y enlace.");
    assert!(
        spans
            .iter()
            .any(|span| span.text == "fuerte" && span.look.strong)
    );
    assert!(
        spans
            .iter()
            .any(|span| span.text == "texto" && span.look.emphasis)
    );
    assert!(
        spans
            .iter()
            .any(|span| span.text == "viejo" && span.look.strike)
    );
    assert!(
        spans
            .iter()
            .any(|span| span.text == "código" && span.look.code)
    );
    assert!(
        spans
            .iter()
            .any(|span| span.link.as_deref() == Some("https://example.com"))
    );
}

#[test]
fn headings_never_skip_a_level() {
    let (blocks, stats) = read("### deep\n\n# top\n\n## next\n\n###### far");
    let levels: Vec<u8> = blocks
        .iter()
        .filter_map(|block| match block {
            Block::Heading { level, .. } => Some(*level),
            _ => None,
        })
        .collect();
    assert_eq!(levels, [3, 3, 4, 5]);
    assert_eq!(stats.levels_skipped, 2);
}

#[test]
fn dangerous_links_lose_their_target_and_html_is_text() {
    let (blocks, stats) = read(
        "[a](javascript:alert(1)) [b](data:text/html,x) [c](JAVASCRIPT:x) [d](/local) <script>alert(1)</script> ![](x.png)",
    );
    assert_eq!((stats.links_dropped, stats.pictures_undescribed), (4, 1));
    assert!(stats.html >= 2);
    let Some(Block::Paragraph { spans }) = blocks.first() else {
        panic!("a paragraph")
    };
    assert!(spans.iter().all(|span| span.link.is_none()));
    assert!(plain(spans).contains("<script>alert(1)</script>"));
    for bad in [
        "https://a b",
        "https://a\nb",
        "https://\"",
        "file:///etc/passwd",
        "vbscript:x",
        "",
    ] {
        assert_eq!(safe_link(bad), None, "{bad}");
    }
}

#[test]
fn wide_tables_are_refused() {
    let head = "|a".repeat(COLUMNS_MAX + 1);
    let rule = "|-".repeat(COLUMNS_MAX + 1);
    let error = markdown(
        &format!("{head}|\n{rule}|\n"),
        &mut ParseStats::default(),
        &mut Pictures::default(),
    );
    assert_eq!(
        error.err().map(|error| error.code()),
        Some("document_too_large")
    );
}

fn depth(blocks: &[Block]) -> usize {
    let inner = blocks.iter().map(|block| match block {
        Block::List { items, .. } => 1 + items.iter().map(|item| depth(item)).max().unwrap_or(0),
        Block::Quote { blocks } => 1 + depth(blocks),
        _ => 0,
    });
    inner.max().unwrap_or(0)
}

#[test]
fn deep_nesting_is_flattened_and_loses_no_text() {
    for opening in [">", "- ", "1. ", "> - "] {
        let (blocks, _) = read(&format!("{}word", opening.repeat(200)));
        assert!(depth(&blocks) <= 2 * DEPTH_MAX, "{opening:?}");
        let mut seen = String::new();
        walk(&blocks, &mut |block| {
            if let Block::Paragraph { spans } = block {
                seen.push_str(&plain(spans));
            }
        });
        assert!(seen.contains("word"), "{opening:?}: {seen}");
    }
}

proptest! {
    #[test]
    fn anything_can_be_read(content in "[-*_`~#>|!\\[\\]()<a-c1. \n]{0,120}") {
        let (blocks, _) = read(&content);
        prop_assert!(depth(&blocks) <= 2 * DEPTH_MAX);
    }
}

#[test]
fn comments_and_known_tags_are_not_printed() {
    for (content, expected) in [
        ("a <!-- b --> <span class=\"x > y\">c</span>", "a  c"),
        ("<!--\na\n\nb\n-->\nc", "c"),
        (
            "<div align=center>\n<p>a &amp; b</p>\n<p>c<br>d</p>\n</div>",
            "a & b\nc\nd",
        ),
        (
            "<table><tr><td>1</td><td>200</td></tr><tr><td>3</td></tr></table>",
            "1 | 200\n3",
        ),
        (
            "10<sup>3</sup> <img src=\"x.png\" alt=\"logo\">",
            "10^3 logo",
        ),
        ("<style>\np { color: red }\n</style>\na", "a"),
        (
            "<NOMBRE> and <A> at <address>, `<b>x</b>`",
            "<NOMBRE> and <A> at <address>, <b>x</b>",
        ),
        (
            "Ask <HR Manager> on the 21<sup>st</sup>",
            "Ask <HR Manager> on the 21st",
        ),
        ("<!-- open\n\nends", "<!-- open\n\nends"),
    ] {
        let text = super::super::document::section_text(&read(content).0);
        assert_eq!(text.trim(), expected);
    }
}

#[test]
fn front_matter_is_told_from_slides_and_the_head_of_a_memo() {
    for head in [
        "---\ntitle: A\ntags:\n  - b\n---\n",
        "\u{feff}+++\ntitle = \"A\"\n[extra]\n+++\n",
    ] {
        assert_eq!(without_front_matter(&format!("{head}Text")), "Text");
    }
    for text in [
        "---\nTo: Ana\nFrom: Luis\n---\nText",
        "---\n## Slide\n- a\n---\nText",
        "---\nnote: a\nIt goes on.\n---\nText",
        "---\na: b",
        "---\n## Contact\nemail: a@b.es\n---\nText",
    ] {
        assert_eq!(without_front_matter(text), text);
    }
}
