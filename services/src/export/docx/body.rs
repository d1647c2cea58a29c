//! The body of a DOCX: paragraphs, runs and tables.

use super::WORDPROCESSING_NS;
use crate::export::block::{Align, Block, Span, Table};
use crate::export::direction::{is_rtl, is_rtl_block, runs};
use crate::export::document::Document;
use crate::export::error::ExportError;
use crate::export::markup::Markup;
use crate::export::package::{self, DRAWING, OFFICE, Relations, emu};
use crate::export::picture::Picture;
use crate::export::typeset::columns::{self, PADDING};
use crate::export::typeset::font::Fonts;

/// The width and the height of a page's text in points: A4 with margins of 2.5 cm.
const TEXT_WIDTH: f32 = 453.6;
const TEXT_HEIGHT: f32 = 680.0;
/// One level of indentation in twips.
const INDENT_TWIPS: usize = 360;
const PICTURE_NS: &str = "http://schemas.openxmlformats.org/drawingml/2006/picture";
const INLINE_NS: &str = "http://schemas.openxmlformats.org/drawingml/2006/wordprocessingDrawing";

/// The document body, with the references and lists that other parts must declare.
pub(super) struct Body<'a> {
    pub(super) xml: Markup,
    pub(super) relations: Relations,
    /// The first number of each list, by number; `None` for bullets.
    pub(super) lists: Vec<Option<u64>>,
    document: &'a Document,
    fonts: Fonts,
    /// The direction of the current paragraph or table.
    is_rtl: bool,
    pictures: usize,
}

/// What the text of a table's cell differs in.
#[derive(Clone, Copy)]
struct Cell {
    is_head: bool,
    size: f32,
    width: f32,
}

/// The list nesting context of a document element, such as a paragraph.
#[derive(Clone, Copy, Default)]
struct Nesting {
    /// The number of enclosing lists.
    depth: usize,
    quoted: bool,
    /// The index of the list, if the paragraph begins one of that list's items.
    begins: Option<usize>,
}

impl<'a> Body<'a> {
    pub(super) fn of(document: &'a Document) -> Result<Self, ExportError> {
        let mut body = Self {
            xml: Markup::new(),
            relations: Relations::new(),
            lists: Vec::new(),
            document,
            fonts: Fonts::load()?,
            is_rtl: document.is_rtl,
            pictures: 0,
        };
        body.xml.open(
            "w:document",
            &[("xmlns:w", WORDPROCESSING_NS), ("xmlns:r", OFFICE)],
        );
        body.xml.open("w:body", &[]);
        body.line("Kicker", &document.kicker());
        body.line("Title", document.printed_title());
        body.line("Byline", &document.byline());
        for section in &document.sections {
            body.line("Heading1", &section.heading);
            body.blocks(&section.blocks, Nesting::default());
        }
        let footer = body.relations.add("footer", "footer1.xml");
        body.xml.open("w:sectPr", &[]);
        body.xml.empty(
            "w:footerReference",
            &[("w:type", "default"), ("r:id", &footer)],
        );
        body.xml.fixed(
            "<w:pgSz w:w=\"11906\" w:h=\"16838\"/><w:pgMar w:top=\"1417\" w:right=\"1417\" w:bottom=\"1417\" w:left=\"1417\" \
             w:header=\"708\" w:footer=\"708\" w:gutter=\"0\"/>",
        );
        Ok(body)
    }

    /// Writes a paragraph in one style, unless the text is empty.
    fn line(&mut self, style: &str, text: &str) {
        if !text.is_empty() {
            self.is_rtl = is_rtl(text, self.document.is_rtl);
            self.paragraph(style, &[Span::of(text)], Nesting::default());
        }
    }

    fn blocks(&mut self, blocks: &[Block], nesting: Nesting) {
        for block in blocks {
            self.block(block, nesting);
        }
    }

    fn block(&mut self, block: &Block, nesting: Nesting) {
        self.is_rtl = is_rtl_block(block, self.document.is_rtl);
        match block {
            // Section headings are Word's first heading level, so that its navigation pane shows them.
            Block::Heading { level, spans } => {
                self.paragraph(&format!("Heading{}", level - 1), spans, nesting)
            }
            Block::Paragraph { spans } => {
                let style = if nesting.quoted { "Quote" } else { "Normal" };
                self.paragraph(style, spans, nesting);
            }
            Block::List { start, items } => {
                let list = self.lists.len();
                self.lists.push(*start);
                let inner = Nesting {
                    depth: nesting.depth + 1,
                    begins: None,
                    ..nesting
                };
                for item in items {
                    let first = Nesting {
                        begins: Some(list),
                        ..inner
                    };
                    let mut blocks = item.iter();
                    match blocks.next() {
                        Some(block @ Block::Paragraph { .. }) => self.block(block, first),
                        other => {
                            self.paragraph("Normal", &[], first);
                            other.into_iter().for_each(|block| self.block(block, inner));
                        }
                    }
                    blocks.for_each(|block| self.block(block, inner));
                }
            }
            Block::Quote { blocks } => self.blocks(
                blocks,
                Nesting {
                    quoted: true,
                    ..nesting
                },
            ),
            Block::Code { text, .. } => self.paragraph("Code", &[Span::of(text)], nesting),
            Block::Table(table) => self.table(table),
            Block::Rule => {
                self.xml.open("w:p", &[]);
                self.xml.open("w:pPr", &[]);
                self.xml.open("w:pBdr", &[]);
                let line = [
                    ("w:val", "single"),
                    ("w:sz", "6"),
                    ("w:space", "1"),
                    ("w:color", "8c8c8c"),
                ];
                self.xml.empty("w:bottom", &line);
                (0..3).for_each(|_| self.xml.close());
            }
        }
    }

    fn paragraph(&mut self, style: &str, spans: &[Span], nesting: Nesting) {
        self.xml.open("w:p", &[]);
        self.xml.open("w:pPr", &[]);
        self.xml.empty("w:pStyle", &[("w:val", style)]);
        if let Some(list) = nesting.begins {
            self.xml.open("w:numPr", &[]);
            self.xml.empty("w:ilvl", &[("w:val", "0")]);
            self.xml
                .empty("w:numId", &[("w:val", &(list + 1).to_string())]);
            self.xml.close();
        }
        self.xml.fixed(if self.is_rtl { "<w:bidi/>" } else { "" });
        if nesting.depth > 0 {
            let left = (INDENT_TWIPS * (nesting.depth + 1)).to_string();
            let hanging = if nesting.begins.is_some() {
                INDENT_TWIPS.to_string()
            } else {
                "0".to_owned()
            };
            self.xml
                .empty("w:ind", &[("w:left", &left), ("w:hanging", &hanging)]);
        }
        self.xml.close();
        self.spans(spans, None);
        self.xml.close();
    }

    fn spans(&mut self, spans: &[Span], cell: Option<Cell>) {
        for (span, level) in runs(spans, self.is_rtl) {
            if let Some(picture) = self.document.pictures.of(&span) {
                let width = cell.map_or(TEXT_WIDTH, |cell| cell.width - 2.0 * PADDING);
                self.picture(picture, &span.text, width);
            } else if let Some(link) = &span.link {
                let id = self.relations.add("hyperlink", link);
                self.xml.open("w:hyperlink", &[("r:id", &id)]);
                self.run(&span, cell, level.is_rtl());
                self.xml.close();
            } else {
                self.run(&span, cell, level.is_rtl());
            }
        }
    }

    fn picture(&mut self, picture: &Picture, description: &str, width_max: f32) {
        self.pictures += 1;
        let [width, height] = picture.size_within(width_max, TEXT_HEIGHT);
        let number = self.pictures.to_string();
        let xml = &mut self.xml;
        let id = self
            .relations
            .add("image", &format!("media/{}", picture.name));
        let properties = [
            ("id", number.as_str()),
            ("name", &picture.name),
            ("descr", description),
        ];
        xml.open("w:r", &[]);
        xml.open("w:drawing", &[]);
        xml.open("wp:inline", &[("xmlns:wp", INLINE_NS)]);
        xml.empty("wp:extent", &[("cx", &emu(width)), ("cy", &emu(height))]);
        xml.empty("wp:docPr", &properties);
        xml.open("a:graphic", &[("xmlns:a", DRAWING)]);
        xml.open("a:graphicData", &[("uri", PICTURE_NS)]);
        xml.open("pic:pic", &[("xmlns:pic", PICTURE_NS)]);
        xml.within("pic:nvPicPr", &[], |xml| {
            xml.empty("pic:cNvPr", &properties);
            xml.empty("pic:cNvPicPr", &[]);
        });
        package::picture(
            xml,
            ["pic:blipFill", "pic:spPr"],
            &id,
            [0.0, 0.0, width, height],
        );
        (0..6).for_each(|_| xml.close());
    }

    fn run(&mut self, span: &Span, cell: Option<Cell>, is_rtl: bool) {
        self.xml.open("w:r", &[]);
        self.xml.open("w:rPr", &[]);
        match (&span.link, span.look.code) {
            (Some(_), _) => self.xml.empty("w:rStyle", &[("w:val", "Hyperlink")]),
            (None, true) => self.xml.empty("w:rStyle", &[("w:val", "CodeText")]),
            (None, false) => {}
        }
        let styles = [
            (
                span.look.strong || cell.is_some_and(|it| it.is_head),
                "<w:b/><w:bCs/>",
            ),
            (span.look.emphasis, "<w:i/><w:iCs/>"),
            (span.look.strike, "<w:strike/>"),
        ];
        for (_, elements) in styles.iter().filter(|(applies, _)| *applies) {
            self.xml.fixed(elements);
        }
        if let Some(cell) = cell {
            for name in ["w:sz", "w:szCs"] {
                self.xml
                    .empty(name, &[("w:val", &format!("{:.0}", 2.0 * cell.size))]);
            }
        }
        self.xml.fixed(if is_rtl { "<w:rtl/>" } else { "" });
        self.xml.close();
        for (number, line) in span.text.split('\n').enumerate() {
            if number > 0 {
                self.xml.empty("w:br", &[]);
            }
            for (number, piece) in line.split('\t').enumerate() {
                if number > 0 {
                    self.xml.empty("w:tab", &[]);
                }
                self.xml.leaf("w:t", &[("xml:space", "preserve")], piece);
            }
        }
        self.xml.close();
    }

    fn table(&mut self, table: &Table) {
        let layout = columns::layout(table, &self.fonts, TEXT_WIDTH, 7.0..=11.0);
        for part in &layout.parts {
            self.xml.open("w:tbl", &[]);
            self.xml.open("w:tblPr", &[]);
            self.xml.empty("w:tblStyle", &[("w:val", "TableGrid")]);
            self.xml
                .fixed(if self.is_rtl { "<w:bidiVisual/>" } else { "" });
            self.xml.fixed(
                "<w:tblW w:w=\"9072\" w:type=\"dxa\"/><w:tblLayout w:type=\"fixed\"/>\
                 <w:tblCellMar><w:left w:w=\"80\" w:type=\"dxa\"/><w:right w:w=\"80\" w:type=\"dxa\"/></w:tblCellMar>",
            );
            self.xml.close();
            self.xml.within("w:tblGrid", &[], |xml| {
                for (_, width) in part {
                    xml.empty("w:gridCol", &[("w:w", &twips(*width))]);
                }
            });
            for (is_head, row) in table.all_rows() {
                self.xml.open("w:tr", &[]);
                self.xml.fixed(if is_head {
                    "<w:trPr><w:tblHeader/></w:trPr>"
                } else {
                    ""
                });
                for &(column, width) in part {
                    let (spans, align) = table.cell(row, column);
                    let size = layout.size;
                    self.cell(
                        spans,
                        align,
                        Cell {
                            is_head,
                            size,
                            width,
                        },
                    );
                }
                self.xml.close();
            }
            self.xml.close();
            // A table must be separated from what follows, and a body may not end with one.
            self.xml.empty("w:p", &[]);
        }
    }

    fn cell(&mut self, spans: &[Span], align: Align, cell: Cell) {
        // In a right-to-left paragraph, `left` means its start.
        let alignment = match align {
            Align::Start => "left",
            Align::Center => "center",
            Align::End => "right",
        };
        self.xml.open("w:tc", &[]);
        self.xml.within("w:tcPr", &[], |xml| {
            xml.empty("w:tcW", &[("w:w", &twips(cell.width)), ("w:type", "dxa")]);
        });
        self.xml.open("w:p", &[]);
        self.xml.open("w:pPr", &[]);
        self.xml.fixed(if self.is_rtl { "<w:bidi/>" } else { "" });
        self.xml.empty("w:jc", &[("w:val", alignment)]);
        self.xml.close();
        self.spans(spans, Some(cell));
        self.xml.close();
        self.xml.close();
    }
}

fn twips(points: f32) -> String {
    format!("{:.0}", 20.0 * points)
}
