//! PDF layout: positions content on pages and breaks pages.

use super::columns::{self, PADDING};
use super::font::{Fonts, Style};
use super::measure::{Line, lines};
use super::page::{HEIGHT, Item, MARGIN, Page, WIDTH};
use crate::export::block::{Align, Block, Span, Table};
use crate::export::document::{Colour, Document};

const TEXT_SIZE: f32 = 10.5;
const CODE_SIZE: f32 = 9.0;
/// Line height as a multiple of the font size.
const LEADING: f32 = 1.42;
const INDENT: f32 = 18.0;
const BLACK: Colour = Colour {
    red: 0x1c,
    green: 0x1c,
    blue: 0x1c,
};
const GREY: Colour = Colour {
    red: 0x59,
    green: 0x59,
    blue: 0x59,
};
const RULE: Colour = Colour {
    red: 0x8c,
    green: 0x8c,
    blue: 0x8c,
};
const SHADE: Colour = Colour {
    red: 0xee,
    green: 0xee,
    blue: 0xee,
};

/// A section heading and its position, for the outline.
pub(super) struct Heading {
    pub(super) text: String,
    pub(super) page: usize,
    pub(super) top: f32,
}

/// The style of a paragraph.
#[derive(Clone, Copy)]
struct ParagraphStyle {
    size: f32,
    face: Style,
    colour: Colour,
    before: f32,
    after: f32,
}

const BODY: ParagraphStyle = ParagraphStyle {
    size: TEXT_SIZE,
    face: Style::Regular,
    colour: BLACK,
    before: 0.0,
    after: 6.0,
};

/// The state of a document's page layout.
pub(super) struct Flow<'a> {
    document: &'a Document,
    fonts: &'a Fonts,
    pages: Vec<Page>,
    page: Page,
    /// The vertical position at which the next content goes.
    top: f32,
    headings: Vec<Heading>,
}

impl<'a> Flow<'a> {
    pub(super) fn new(document: &'a Document, fonts: &'a Fonts) -> Self {
        Self {
            document,
            fonts,
            pages: Vec::new(),
            page: Page::default(),
            top: MARGIN,
            headings: Vec::new(),
        }
    }

    pub(super) fn finish(mut self) -> (Vec<Page>, Vec<Heading>) {
        self.pages.push(self.page);
        (self.pages, self.headings)
    }

    pub(super) fn document(&mut self) {
        let document = self.document;
        let small = ParagraphStyle {
            size: 10.0,
            colour: GREY,
            ..BODY
        };
        let title = ParagraphStyle {
            size: 22.0,
            face: Style::Bold,
            colour: document.colour,
            before: 0.0,
            after: 6.0,
        };
        self.line(&document.kicker(), small);
        self.line(&document.title, title);
        self.line(
            &document.byline(),
            ParagraphStyle {
                after: 14.0,
                ..small
            },
        );
        for section in &document.sections {
            if !section.heading.is_empty() {
                let style = ParagraphStyle {
                    size: 16.0,
                    before: 14.0,
                    ..title
                };
                self.ensure_space(style.size * 4.0);
                let (page, top) = (self.pages.len(), self.top);
                self.headings.push(Heading {
                    text: section.heading.clone(),
                    page,
                    top,
                });
                self.line(&section.heading, style);
            }
            self.blocks(&section.blocks, 0.0, BODY);
        }
    }

    /// Lays out a paragraph in one style, unless the text is empty.
    fn line(&mut self, text: &str, style: ParagraphStyle) {
        if !text.is_empty() {
            self.paragraph(
                &[Span {
                    text: text.to_owned(),
                    ..Span::default()
                }],
                0.0,
                style,
            );
        }
    }

    /// Starts a new page if less than `height` is left on the current page.
    fn ensure_space(&mut self, height: f32) {
        if self.top + height > HEIGHT - MARGIN && self.top > MARGIN {
            self.pages.push(std::mem::take(&mut self.page));
            self.top = MARGIN;
        }
    }

    fn put(&mut self, line: Line, left: f32, style: ParagraphStyle) {
        let baseline = self.top + style.size;
        let ParagraphStyle { size, colour, .. } = style;
        self.page.items.push(Item::Text {
            line,
            left,
            baseline,
            size,
            colour,
        });
    }

    fn area(&mut self, left: f32, width: f32, height: f32, colour: Colour) {
        let top = self.top;
        self.page.items.push(Item::Area {
            left,
            top,
            width,
            height,
            colour,
        });
    }

    fn paragraph(&mut self, spans: &[Span], indent: f32, style: ParagraphStyle) {
        // Space before a paragraph is dropped at the top of a page.
        self.top += if self.top > MARGIN { style.before } else { 0.0 };
        for line in lines(
            spans,
            self.fonts,
            style.size,
            WIDTH - 2.0 * MARGIN - indent,
            style.face,
        ) {
            self.ensure_space(style.size * LEADING);
            self.put(line, MARGIN + indent, style);
            self.top += style.size * LEADING;
        }
        self.top += style.after;
    }

    fn blocks(&mut self, blocks: &[Block], indent: f32, style: ParagraphStyle) {
        for block in blocks {
            self.block(block, indent, style);
        }
    }

    fn block(&mut self, block: &Block, indent: f32, style: ParagraphStyle) {
        match block {
            Block::Heading { level, spans } => {
                let size = 16.5 - f32::from(*level);
                let heading = ParagraphStyle {
                    size,
                    face: Style::Bold,
                    colour: self.document.colour,
                    before: 8.0,
                    after: 4.0,
                };
                self.ensure_space(size * 4.0);
                self.paragraph(spans, indent, heading);
            }
            Block::Paragraph { spans } => self.paragraph(spans, indent, style),
            Block::List { start, items } => self.list(*start, items, indent, style),
            Block::Quote { blocks } => {
                self.blocks(
                    blocks,
                    indent + INDENT,
                    ParagraphStyle {
                        face: Style::Italic,
                        colour: GREY,
                        ..style
                    },
                );
            }
            Block::Code { text, .. } => self.code(text, indent),
            Block::Table(table) => self.table(table, indent),
            Block::Rule => {
                self.ensure_space(12.0);
                self.top += 4.0;
                self.area(MARGIN + indent, WIDTH - 2.0 * MARGIN - indent, 0.7, RULE);
                self.top += 8.0;
            }
        }
    }

    fn list(
        &mut self,
        start: Option<u64>,
        items: &[Vec<Block>],
        indent: f32,
        style: ParagraphStyle,
    ) {
        for (number, item) in (start.unwrap_or(1)..).zip(items) {
            self.ensure_space(style.size * LEADING);
            let mark = if start.is_some() {
                format!("{number}.")
            } else {
                "\u{2022}".to_owned()
            };
            let span = Span {
                text: mark,
                ..Span::default()
            };
            let mark = lines(&[span], self.fonts, style.size, WIDTH, Style::Regular)
                .into_iter()
                .next();
            let width = mark.as_ref().map_or(0.0, |mark| mark.width);
            // A long item number increases the indent, so that it never overlaps the text.
            let inner = indent + INDENT.max(width + 6.0);
            if let Some(mark) = mark {
                self.put(mark, MARGIN + indent + 2.0, style);
            }
            let (page, top) = (self.pages.len(), self.top);
            self.blocks(
                item,
                inner,
                ParagraphStyle {
                    after: 3.0,
                    ..style
                },
            );
            if (page, top) == (self.pages.len(), self.top) {
                self.top += style.size * LEADING;
            }
        }
        self.top += 3.0;
    }

    fn code(&mut self, text: &str, indent: f32) {
        let style = ParagraphStyle {
            size: CODE_SIZE,
            face: Style::Mono,
            ..BODY
        };
        let span = Span {
            text: text.to_owned(),
            ..Span::default()
        };
        let width = WIDTH - 2.0 * MARGIN - indent;
        for line in lines(
            &[span],
            self.fonts,
            style.size,
            width - 2.0 * PADDING,
            style.face,
        ) {
            let height = style.size * LEADING;
            self.ensure_space(height);
            self.area(MARGIN + indent, width, height, SHADE);
            self.put(line, MARGIN + indent + PADDING, style);
            self.top += height;
        }
        self.top += style.after;
    }

    fn table(&mut self, table: &Table, indent: f32) {
        let layout = columns::layout(table, self.fonts, WIDTH - 2.0 * MARGIN - indent);
        let style = |face| ParagraphStyle {
            size: layout.size,
            face,
            ..BODY
        };
        for part in &layout.parts {
            self.row(table, &table.head, part, indent, style(Style::Bold));
            for row in &table.rows {
                self.row(table, row, part, indent, style(Style::Regular));
            }
            self.top += BODY.after;
        }
    }

    /// Lays out a row's cells for the columns in `part`. A bold row is the header.
    fn row(
        &mut self,
        table: &Table,
        cells: &[Vec<Span>],
        part: &[(usize, f32)],
        indent: f32,
        style: ParagraphStyle,
    ) {
        let total = part.iter().map(|(_, width)| width).sum();
        let leading = style.size * LEADING;
        let mut columns: Vec<std::vec::IntoIter<Line>> = Vec::with_capacity(part.len());
        for (index, width) in part {
            let cell = cells.get(*index).map_or(&[][..], Vec::as_slice);
            let text_width = (width - 2.0 * PADDING).max(style.size);
            columns.push(lines(cell, self.fonts, style.size, text_width, style.face).into_iter());
        }
        // Line by line over all cells, so that a row may be longer than a page.
        let mut first = true;
        loop {
            let texts: Vec<Option<Line>> = columns.iter_mut().map(Iterator::next).collect();
            if !first && texts.iter().all(Option::is_none) {
                break;
            }
            self.ensure_space(leading);
            let mut left = MARGIN + indent;
            if style.face == Style::Bold {
                self.area(left, total, leading, SHADE);
            }
            if first {
                self.area(left, total, 0.5, RULE);
            }
            for (text, (index, width)) in texts.into_iter().zip(part) {
                if let Some(text) = text {
                    let free = (width - 2.0 * PADDING - text.width).max(0.0);
                    let shift = match table.columns.get(*index) {
                        Some(Align::Start) | None => 0.0,
                        Some(Align::Center) => free / 2.0,
                        Some(Align::End) => free,
                    };
                    self.put(text, left + PADDING + shift, style);
                }
                left += width;
            }
            self.top += leading;
            first = false;
        }
    }
}
