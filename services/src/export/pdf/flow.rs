//! PDF layout: positions content on pages and breaks pages.

use super::page::{Item, Page, Paper};
use crate::export::block::{Align, Block, Span, Table, plain};
use crate::export::direction::{is_rtl, is_rtl_block};
use crate::export::document::{Colour, Document};
use crate::export::slides;
use crate::export::typeset::columns::{self, PADDING};
use crate::export::typeset::font::{Fonts, Style};
use crate::export::typeset::measure::{Line, lines};

/// The longest slide title that is repeated on the pages that continue its slide.
const REPEATED_TITLE_BYTES_MAX: usize = 160;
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

const SMALL: ParagraphStyle = ParagraphStyle {
    size: 10.0,
    colour: GREY,
    ..BODY
};

/// The state of a document's page layout.
pub(super) struct Flow<'a> {
    document: &'a Document,
    fonts: &'a Fonts,
    pages: Vec<Page>,
    page: Page,
    /// The vertical position at which the next content goes.
    top: f32,
    /// The position at which the content of the current page began.
    page_top: f32,
    headings: Vec<Heading>,
    paper: Paper,
    /// Whether the current block runs from right to left. It is laid out from the left, and then mirrored.
    is_rtl: bool,
    /// The title that a further page of the current slide begins with.
    slide_title: Vec<Span>,
}

impl<'a> Flow<'a> {
    pub(super) fn new(document: &'a Document, fonts: &'a Fonts) -> Self {
        let paper = Paper::of(document);
        Self {
            document,
            fonts,
            paper,
            is_rtl: document.is_rtl,
            slide_title: Vec::new(),
            page_top: paper.margin,
            pages: Vec::new(),
            page: Page::default(),
            top: paper.margin,
            headings: Vec::new(),
        }
    }

    pub(super) fn finish(mut self) -> (Vec<Page>, Vec<Heading>) {
        self.pages.push(self.page);
        (self.pages, self.headings)
    }

    pub(super) fn document(&mut self) {
        let document = self.document;
        if document.is_presentation() {
            return self.presentation();
        }
        self.line(&document.kicker(), SMALL);
        self.line(document.printed_title(), self.heading_style(22.0, 0.0));
        self.line(
            &document.byline(),
            ParagraphStyle {
                after: 14.0,
                ..SMALL
            },
        );
        for section in &document.sections {
            if !section.heading.is_empty() {
                self.ensure_space(64.0);
                self.add_to_outline(section.heading.clone());
                self.line(&section.heading, self.heading_style(16.0, 14.0));
            }
            self.blocks(&section.blocks, 0.0, BODY);
        }
    }

    fn presentation(&mut self) {
        let (opening, others) = slides::of(self.document);
        self.top += 56.0;
        self.line(&self.document.title, self.heading_style(24.0, 0.0));
        self.area(self.paper.margin, 64.0, 2.0, self.document.colour);
        self.top += 12.0;
        self.blocks(opening.blocks, 0.0, BODY);
        self.line(&self.document.credits(), SMALL);
        for slide in others {
            self.slide_title.clear();
            self.new_page();
            let title = plain(&slide.title);
            self.title_of_slide(&slide.title);
            if title.len() <= REPEATED_TITLE_BYTES_MAX {
                self.slide_title = slide.title;
            }
            self.add_to_outline(title);
            self.blocks(slide.blocks, 0.0, BODY);
        }
    }

    fn title_of_slide(&mut self, title: &[Span]) {
        let is_rtl = is_rtl(&plain(title), self.document.is_rtl);
        let outer = std::mem::replace(&mut self.is_rtl, is_rtl);
        self.paragraph(title, 0.0, self.heading_style(16.0, 0.0));
        self.page_top = self.top;
        self.is_rtl = outer;
    }

    const fn heading_style(&self, size: f32, before: f32) -> ParagraphStyle {
        ParagraphStyle {
            size,
            face: Style::Bold,
            colour: self.document.colour,
            before,
            after: 6.0,
        }
    }

    fn add_to_outline(&mut self, text: String) {
        let page = self.pages.len();
        let top = self.top;
        self.headings.push(Heading { text, page, top });
    }

    /// Lays out a paragraph in one style, unless the text is empty.
    fn line(&mut self, text: &str, style: ParagraphStyle) {
        if !text.is_empty() {
            self.is_rtl = is_rtl(text, self.document.is_rtl);
            self.paragraph(&[Span::of(text)], 0.0, style);
        }
    }

    /// Starts a new page if less than `height` is left on the current page.
    fn ensure_space(&mut self, height: f32) {
        if self.top + height > self.paper.bottom && self.top > self.page_top {
            self.new_page();
        }
    }

    fn new_page(&mut self) {
        self.pages.push(std::mem::take(&mut self.page));
        self.top = self.paper.margin;
        self.page_top = self.paper.margin;
        let title = std::mem::take(&mut self.slide_title);
        if !title.is_empty() {
            self.title_of_slide(&title);
        }
        self.slide_title = title;
    }

    /// The left edge of an item, mirrored in a right-to-left block.
    fn left(&self, left: f32, width: f32) -> f32 {
        if self.is_rtl {
            self.paper.width - left - width
        } else {
            left
        }
    }

    fn lines(&self, spans: &[Span], width: f32, style: ParagraphStyle) -> Vec<Line> {
        lines(
            spans,
            self.fonts,
            style.size,
            width,
            style.face,
            self.is_rtl,
        )
    }

    fn put(&mut self, line: Line, left: f32, style: ParagraphStyle) {
        let left = self.left(left, line.width);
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
        let left = self.left(left, width);
        let top = self.top;
        self.page.items.push(Item::Area {
            left,
            top,
            width,
            height,
            colour,
        });
    }

    /// Lays out the picture of a span, if it has one, on a line of its own. It shrinks to half of a page's height to stay on this one.
    fn picture(&mut self, span: &Span, left: f32, width: f32) {
        let Some(picture) = self.document.pictures.of(span) else {
            return;
        };
        let [_, height] = picture.size_within(width, (self.paper.bottom - self.page_top) / 2.0);
        self.ensure_space(height);
        let [width, height] = picture.size_within(width, self.paper.bottom - self.top);
        let frame = [self.left(left, width), self.top, width, height];
        self.page
            .items
            .push(Item::Picture(picture.image.clone(), frame));
        self.top += height + 2.0;
    }

    fn paragraph(&mut self, spans: &[Span], indent: f32, style: ParagraphStyle) {
        // Space before a paragraph is dropped at the top of a page.
        self.top += if self.top > self.page_top {
            style.before
        } else {
            0.0
        };
        let left = self.paper.margin + indent;
        let width = self.paper.text_width() - indent;
        for part in spans.split_inclusive(|span| span.picture().is_some()) {
            for line in self.lines(part, width, style) {
                self.ensure_space(style.size * LEADING);
                self.put(line, left, style);
                self.top += style.size * LEADING;
            }
            part.iter().for_each(|span| self.picture(span, left, width));
        }
        self.top += style.after;
    }

    fn blocks(&mut self, blocks: &[Block], indent: f32, style: ParagraphStyle) {
        // The blocks in a list or a quotation keep its direction.
        let within_rtl = if indent > 0.0 {
            self.is_rtl
        } else {
            self.document.is_rtl
        };
        for block in blocks {
            let is_own = indent == 0.0 || matches!(block, Block::Code { .. });
            self.is_rtl = if is_own {
                is_rtl_block(block, within_rtl)
            } else {
                within_rtl
            };
            self.block(block, indent, style);
        }
        self.is_rtl = within_rtl;
    }

    fn block(&mut self, block: &Block, indent: f32, style: ParagraphStyle) {
        match block {
            Block::Heading { level, spans } => {
                let size = 16.5 - f32::from(*level);
                let heading = ParagraphStyle {
                    after: 4.0,
                    ..self.heading_style(size, 8.0)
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
                self.area(
                    self.paper.margin + indent,
                    self.paper.text_width() - indent,
                    0.7,
                    RULE,
                );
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
            let plain = ParagraphStyle {
                face: Style::Regular,
                ..style
            };
            let mark = self.lines(&[Span::of(mark)], self.paper.width, plain).pop();
            let width = mark.as_ref().map_or(0.0, |mark| mark.width);
            // A long item number increases the indent, so that it never overlaps the text.
            let inner = indent + INDENT.max(width + 6.0);
            if let Some(mark) = mark {
                self.put(mark, self.paper.margin + indent + 2.0, style);
            }
            let page = self.pages.len();
            let top = self.top;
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
        let width = self.paper.text_width() - indent;
        for line in self.lines(&[Span::of(text)], width - 2.0 * PADDING, style) {
            let height = style.size * LEADING;
            self.ensure_space(height);
            self.area(self.paper.margin + indent, width, height, SHADE);
            self.put(line, self.paper.margin + indent + PADDING, style);
            self.top += height;
        }
        self.top += style.after;
    }

    fn table(&mut self, table: &Table, indent: f32) {
        let layout = columns::layout(
            table,
            self.fonts,
            self.paper.text_width() - indent,
            7.0..=9.5,
        );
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
            let (cell, _) = table.cell(cells, *index);
            let text_width = (width - 2.0 * PADDING).max(style.size);
            columns.push(self.lines(cell, text_width, style).into_iter());
        }
        // Line by line over all cells, so that a row may be longer than a page.
        let mut first = true;
        loop {
            let texts: Vec<Option<Line>> = columns.iter_mut().map(Iterator::next).collect();
            if !first && texts.iter().all(Option::is_none) {
                break;
            }
            self.ensure_space(leading);
            let mut left = self.paper.margin + indent;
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
        let mut left = self.paper.margin + indent + PADDING;
        for (index, width) in part {
            for span in table.cell(cells, *index).0 {
                self.picture(span, left, width - 2.0 * PADDING);
            }
            left += width;
        }
    }
}
