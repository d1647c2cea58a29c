//! The format-independent document tree: blocks that contain spans.

use serde::Serialize;

/// A block-level element of a section.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum Block {
    /// A heading below the section's own.
    Heading {
        /// The heading's level, 3 to 6: the document's title is 1, a section's heading 2.
        /// Never more than one deeper than the heading before.
        level: u8,
        /// The heading's text.
        spans: Vec<Span>,
    },
    /// A paragraph.
    Paragraph {
        /// The paragraph's text.
        spans: Vec<Span>,
    },
    /// A list.
    List {
        /// The first item's number; `None` for bullets.
        start: Option<u64>,
        /// The document elements, such as paragraphs, of each list item.
        items: Vec<Vec<Self>>,
    },
    /// A quotation.
    Quote {
        /// The document elements, such as paragraphs, inside the quotation.
        blocks: Vec<Self>,
    },
    /// Code, to be shown as it is.
    Code {
        /// The code's language, if one is named.
        language: Option<String>,
        /// The code's lines.
        text: String,
    },
    /// A table.
    Table(Table),
    /// A horizontal rule.
    Rule,
}

/// A table with a header row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Table {
    /// The alignment of each column.
    pub columns: Vec<Align>,
    /// The header's cells.
    pub head: Vec<Vec<Span>>,
    /// The rows' cells.
    pub rows: Vec<Vec<Vec<Span>>>,
}

/// The alignment of a table column.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Align {
    /// Aligned to the start of the line.
    Start,
    /// Centred.
    Center,
    /// Aligned to the end of the line, as for numbers.
    End,
}

/// A run of text in one style. A line break within it is a hard break.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Span {
    /// The text of the span.
    pub text: String,
    /// The text's style.
    #[serde(flatten)]
    pub look: TextStyle,
    /// The link target: an `http`, `https` or `mailto` address. A `data:` address makes the span a PNG or JPEG picture, which its
    /// text describes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub link: Option<String>,
}

impl Span {
    pub(crate) fn of(text: impl Into<String>) -> Self {
        Self {
            text: text.into(),
            ..Self::default()
        }
    }

    /// The `data:` address of a picture.
    pub(crate) fn picture(&self) -> Option<&str> {
        self.link.as_deref().filter(|it| it.starts_with("data:"))
    }

    /// The target of a link.
    pub(crate) fn target(&self) -> Option<&str> {
        self.link.as_deref().filter(|_| self.picture().is_none())
    }
}

impl Table {
    /// The header and then the other rows, each with whether it is the header.
    pub(crate) fn all_rows(&self) -> impl Iterator<Item = (bool, &[Vec<Span>])> {
        let rows = self.rows.iter().map(|row| (false, row.as_slice()));
        std::iter::once((true, self.head.as_slice())).chain(rows)
    }

    /// The spans and the alignment of a row's cell.
    pub(crate) fn cell<'a>(&self, row: &'a [Vec<Span>], column: usize) -> (&'a [Span], Align) {
        let align = self.columns.get(column).copied().unwrap_or(Align::Start);
        (row.get(column).map_or(&[], Vec::as_slice), align)
    }
}

/// The inline style of a span.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct TextStyle {
    /// Strong emphasis (bold).
    #[serde(skip_serializing_if = "is_false")]
    pub strong: bool,
    /// Emphasis (italic).
    #[serde(skip_serializing_if = "is_false")]
    pub emphasis: bool,
    /// Strikethrough.
    #[serde(skip_serializing_if = "is_false")]
    pub strike: bool,
    /// Inline code.
    #[serde(skip_serializing_if = "is_false")]
    pub code: bool,
}

const fn is_false(value: &bool) -> bool {
    !*value
}

/// Returns the text of spans without formatting.
pub(crate) fn plain(spans: &[Span]) -> String {
    spans.iter().map(|span| span.text.as_str()).collect()
}

/// Calls `visit` for every block of a tree, outermost first.
pub(crate) fn walk<'a>(blocks: &'a [Block], visit: &mut impl FnMut(&'a Block)) {
    for block in blocks {
        visit(block);
        match block {
            Block::List { items, .. } => items.iter().for_each(|item| walk(item, visit)),
            Block::Quote { blocks } => walk(blocks, visit),
            _ => {}
        }
    }
}

/// Calls `visit` for every block but lists and quotations, for a format that has neither. A paragraph that begins a numbered item gets
/// its number, such as `3. `, and every other block an empty text.
pub(crate) fn walk_flat<'a>(blocks: &'a [Block], visit: &mut impl FnMut(&str, &'a Block)) {
    static EMPTY: Block = Block::Paragraph { spans: Vec::new() };
    for block in blocks {
        match block {
            Block::List { start: None, items } => items.iter().for_each(|it| walk_flat(it, visit)),
            Block::List {
                start: Some(start),
                items,
            } => {
                for (number, item) in (*start..).zip(items) {
                    let (first, rest) = match item.split_first() {
                        Some((first @ Block::Paragraph { .. }, rest)) => (first, rest),
                        _ => (&EMPTY, item.as_slice()),
                    };
                    visit(&format!("{number}. "), first);
                    walk_flat(rest, visit);
                }
            }
            Block::Quote { blocks } => walk_flat(blocks, visit),
            _ => visit("", block),
        }
    }
}

/// All that a reader sees of some blocks, with a line for each paragraph and each row of a table.
pub(crate) fn flat_text(blocks: &[Block]) -> String {
    let mut lines = Vec::new();
    walk_flat(blocks, &mut |number, block| match block {
        Block::Heading { spans, .. } | Block::Paragraph { spans } => {
            lines.push(format!("{number}{}", plain(spans)));
        }
        Block::Code { text, .. } => lines.push(text.clone()),
        Block::Table(table) => lines.extend(table.all_rows().map(|(_, row)| row_text(row))),
        Block::List { .. } | Block::Quote { .. } | Block::Rule => {}
    });
    lines.join("\n")
}

/// The cells of a table's row, on one line.
pub(crate) fn row_text(row: &[Vec<Span>]) -> String {
    Vec::from_iter(row.iter().map(|cell| plain(cell))).join(" | ")
}
