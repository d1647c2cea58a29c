//! Arranges a slide's blocks as shapes, one below the other. What does not fit continues on further pages.

use crate::export::block::{Block, Span, Table, TextStyle, plain, row_text};
use crate::export::direction::is_rtl_block;
use crate::export::document::Document;
use crate::export::picture::Picture;
use crate::export::typeset::columns::{self, PADDING};
use crate::export::typeset::font::{Fonts, Style};
use crate::export::typeset::measure::lines;

/// The frame of the master's body, its font size, the space above a paragraph and the indent of a level, in points.
pub(super) const LEFT: f32 = 56.0;
pub(super) const WIDTH: f32 = 848.0;
const TOP: f32 = 120.0;
const BOTTOM: f32 = 492.0;
const SIZE: f32 = 20.0;
const SPACING: f32 = 8.0;
pub(super) const INDENT: f32 = 27.0;
const LEADING: f32 = 1.22;
/// The master has five levels of text.
const DEPTH_MAX: u8 = 5;
/// A paragraph is divided after so many characters or lines, so that each part fits a page.
const PART_CHARACTERS: usize = 500;
const PART_LINES: usize = 6;

pub(super) struct Shape<'a> {
    pub(super) top: f32,
    pub(super) height: f32,
    pub(super) content: Content<'a>,
}

pub(super) enum Content<'a> {
    Text(Vec<Paragraph>),
    Table(TablePart<'a>),
    /// A picture, its description and its width.
    Picture(&'a Picture, &'a str, f32),
}

#[derive(Clone, Default)]
pub(super) struct Paragraph {
    pub(super) spans: Vec<Span>,
    /// The number of enclosing lists and quotations.
    pub(super) depth: u8,
    pub(super) mark: Option<Mark>,
    pub(super) is_rtl: bool,
}

/// What a list's item begins with.
#[derive(Clone, Copy)]
pub(super) enum Mark {
    Bullet,
    Number(u64),
}

/// Some columns and rows of a table, below its header.
pub(super) struct TablePart<'a> {
    pub(super) table: &'a Table,
    pub(super) columns: Vec<(usize, f32)>,
    /// Each row with its height; the header first.
    pub(super) rows: Vec<(&'a [Vec<Span>], f32)>,
    pub(super) size: f32,
    pub(super) is_rtl: bool,
}

struct Arranger<'a> {
    document: &'a Document,
    fonts: &'a Fonts,
    pages: Vec<Vec<Shape<'a>>>,
    page: Vec<Shape<'a>>,
}

impl Shape<'_> {
    /// The shape's text, with a line for each paragraph or row.
    pub(super) fn lines(&self) -> Vec<String> {
        let numbered = |paragraph: &Paragraph| match paragraph.mark {
            Some(Mark::Number(number)) => format!("{number}. {}", plain(&paragraph.spans)),
            _ => plain(&paragraph.spans),
        };
        match &self.content {
            Content::Text(paragraphs) => paragraphs.iter().map(numbered).collect(),
            Content::Table(part) => part.rows.iter().map(|(row, _)| row_text(row)).collect(),
            Content::Picture(_, description, _) => vec![(*description).to_owned()],
        }
    }

    pub(super) fn is_overfull(&self) -> bool {
        self.top + self.height > BOTTOM + SIZE
    }
}

/// The shapes of each page that a slide takes; there is at least one page.
pub(super) fn pages<'a>(
    blocks: &'a [Block],
    document: &'a Document,
    fonts: &'a Fonts,
) -> Vec<Vec<Shape<'a>>> {
    let mut arranger = Arranger {
        document,
        fonts,
        pages: Vec::new(),
        page: Vec::new(),
    };
    arranger.blocks(blocks, 0, None);
    // The last text may grow down to the footer.
    for page in arranger.pages.iter_mut().chain([&mut arranger.page]) {
        if let Some(last) = page
            .last_mut()
            .filter(|it| matches!(it.content, Content::Text(_)))
        {
            last.height = BOTTOM - last.top;
        }
    }
    arranger.pages.push(arranger.page);
    arranger.pages
}

impl<'a> Arranger<'a> {
    fn blocks(&mut self, blocks: &'a [Block], depth: u8, mut mark: Option<Mark>) {
        let inner = DEPTH_MAX.min(depth + 1);
        for block in blocks {
            let is_rtl = is_rtl_block(block, self.document.is_rtl);
            let paragraph = Paragraph {
                spans: Vec::new(),
                depth,
                mark: mark.take(),
                is_rtl,
            };
            match block {
                Block::Paragraph { spans } => {
                    self.text(spans.clone(), paragraph);
                    self.pictures(spans);
                }
                Block::Heading { spans, .. } => {
                    let mut bold = spans.clone();
                    bold.iter_mut().for_each(|span| span.look.strong = true);
                    self.text(bold, paragraph);
                    self.pictures(spans);
                }
                Block::Code { text, .. } => {
                    let look = TextStyle {
                        code: true,
                        ..TextStyle::default()
                    };
                    self.text(
                        vec![Span {
                            look,
                            ..Span::of(text)
                        }],
                        paragraph,
                    );
                }
                Block::List { start, items } => {
                    for (number, item) in (start.unwrap_or(1)..).zip(items) {
                        match start {
                            Some(_) => self.numbered_item(number, item, inner, is_rtl),
                            None => self.blocks(item, inner, Some(Mark::Bullet)),
                        }
                    }
                }
                Block::Quote { blocks } => self.blocks(blocks, inner, None),
                Block::Table(table) => self.table(table, is_rtl),
                Block::Rule => {}
            }
        }
    }

    /// Only a paragraph has a place for a number. Any other item gets it on a line above.
    fn numbered_item(&mut self, number: u64, blocks: &'a [Block], depth: u8, is_rtl: bool) {
        let begins_with_text = match blocks.first() {
            Some(Block::Paragraph { spans }) => spans.iter().any(|it| it.picture().is_none()),
            _ => false,
        };
        if begins_with_text {
            return self.blocks(blocks, depth, Some(Mark::Number(number)));
        }
        let paragraph = Paragraph {
            depth,
            is_rtl,
            ..Paragraph::default()
        };
        self.text(vec![Span::of(format!("{number}."))], paragraph);
        self.blocks(blocks, depth, None);
    }

    /// Where the next shape begins.
    fn top(&self) -> f32 {
        self.page
            .last()
            .map_or(TOP, |it| it.top + it.height + 2.0 * SPACING)
    }

    /// Adds a shape, on a new page if this one is too full.
    fn add(&mut self, height: f32, content: Content<'a>) {
        self.ensure_space(height);
        let top = self.top();
        self.page.push(Shape {
            top,
            height,
            content,
        });
    }

    fn ensure_space(&mut self, height: f32) {
        if self.top() + height > BOTTOM && !self.page.is_empty() {
            self.pages.push(std::mem::take(&mut self.page));
        }
    }

    fn height(&self, spans: &[Span], size: f32, width: f32, face: Style) -> f32 {
        let lines = lines(spans, self.fonts, size, width, face, false)
            .len()
            .max(1);
        f32::from(u16::try_from(lines).unwrap_or(u16::MAX)) * size * LEADING
    }

    fn text(&mut self, spans: Vec<Span>, mut paragraph: Paragraph) {
        let width = WIDTH - INDENT * f32::from(paragraph.depth);
        for spans in parts(spans) {
            let height = self.height(&spans, SIZE, width, Style::Regular) + SPACING;
            let part = Paragraph {
                spans,
                mark: paragraph.mark.take(),
                ..paragraph
            };
            match self.page.last_mut() {
                Some(Shape {
                    top,
                    height: total,
                    content: Content::Text(paragraphs),
                }) if *top + *total + height <= BOTTOM => {
                    *total += height;
                    paragraphs.push(part);
                }
                _ => self.add(height, Content::Text(vec![part])),
            }
        }
    }

    fn pictures(&mut self, spans: &'a [Span]) {
        for span in spans {
            if let Some(picture) = self.document.pictures.of(span) {
                let [_, least] = picture.size_within(WIDTH, (BOTTOM - TOP) / 2.0);
                self.ensure_space(least);
                let [width, height] = picture.size_within(WIDTH, BOTTOM - self.top() - 1.0);
                self.add(height, Content::Picture(picture, &span.text, width));
            }
        }
    }

    fn table(&mut self, table: &'a Table, is_rtl: bool) {
        let layout = columns::layout(table, self.fonts, WIDTH, 11.0..=16.0);
        let size = layout.size;
        for columns in layout.parts {
            let measured = table.all_rows().map(|(is_head, row)| {
                let face = if is_head { Style::Bold } else { Style::Regular };
                let cell = |&(at, width): &(usize, f32)| {
                    self.height(table.cell(row, at).0, size, width - 2.0 * PADDING, face)
                };
                (
                    row,
                    columns.iter().map(cell).fold(0.0, f32::max) + 2.0 * PADDING,
                )
            });
            let mut measured = Vec::from_iter(measured).into_iter().peekable();
            let Some(head) = measured.next() else { return };
            loop {
                let mut rows = Vec::from_iter([head].into_iter().chain(measured.next()));
                let mut height: f32 = rows.iter().map(|row| row.1).sum();
                self.ensure_space(height);
                while let Some(row) = measured.next_if(|row| self.top() + height + row.1 <= BOTTOM)
                {
                    height += row.1;
                    rows.push(row);
                }
                let columns = columns.clone();
                self.add(
                    height,
                    Content::Table(TablePart {
                        table,
                        columns,
                        rows,
                        size,
                        is_rtl,
                    }),
                );
                if measured.peek().is_none() {
                    break;
                }
            }
        }
        // A cell cannot hold a picture.
        for (_, row) in table.all_rows() {
            row.iter().for_each(|cell| self.pictures(cell));
        }
    }
}

/// Divides a paragraph at whitespace into parts that fit a page, and leaves out its pictures.
fn parts(spans: Vec<Span>) -> Vec<Vec<Span>> {
    let mut parts = Vec::new();
    let mut part = Vec::new();
    let mut characters = 0;
    let mut lines = 0;
    for span in spans.into_iter().filter(|span| span.picture().is_none()) {
        let piece = |text: &str| Span {
            text: text.to_owned(),
            look: span.look,
            link: span.link.clone(),
        };
        let mut start = 0;
        for (at, letter) in span.text.char_indices() {
            characters += 1;
            lines += usize::from(letter == '\n');
            let is_full = characters >= PART_CHARACTERS || lines >= PART_LINES;
            // Some scripts have no spaces.
            if is_full && letter.is_whitespace() || characters >= PART_CHARACTERS + 50 {
                let end = at + letter.len_utf8();
                part.push(piece(
                    span.text.get(start..end).unwrap_or_default().trim_end(),
                ));
                parts.push(std::mem::take(&mut part));
                start = end;
                characters = 0;
                lines = 0;
            }
        }
        part.push(piece(span.text.get(start..).unwrap_or_default()));
    }
    parts.push(part);
    parts.retain(|part| part.iter().any(|span| !span.text.trim().is_empty()));
    parts
}
