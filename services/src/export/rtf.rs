//! The RTF writer. It escapes every character not known to be safe, so text never becomes a control word.
//!
//! # Source
//! *Rich Text Format (RTF) Specification*, version 1.9.1 (Microsoft, 2008). A non-ASCII character is written as `\uN?`, where N
//! is a signed UTF-16 code unit and `?` is the fallback for readers without Unicode. Each is in its own group, because `unrtf`
//! would otherwise drop the rest of the word along with the `?`.

use super::block::{Align, Block, Span, Table};
use super::direction::{is_rtl, is_rtl_block, runs};
use super::document::Document;
use super::error::ExportError;
use super::picture::Picture;
use super::typeset::columns::{self, PADDING};
use super::typeset::font::Fonts;

/// The width and the height of a page's text in points: A4 with margins of 2.5 cm.
const TEXT_WIDTH: f32 = 453.6;
const TEXT_HEIGHT: f32 = 680.0;
/// One level of indentation in twips, a twentieth of a point.
const INDENT_TWIPS: usize = 360;

/// Writes RTF, which is ASCII throughout.
pub(crate) fn write(document: &Document) -> Result<Vec<u8>, ExportError> {
    let mut rtf = Rtf {
        out: String::new(),
        document,
        fonts: Fonts::load()?,
        is_rtl: document.is_rtl,
    };
    let colour = document.colour;
    rtf.raw("{\\rtf1\\ansi\\ansicpg1252\\deff0\\uc1\n");
    rtf.raw("{\\fonttbl{\\f0\\fswiss Arial;}{\\f1\\fmodern Courier New;}}\n");
    rtf.raw(&format!(
        "{{\\colortbl;\\red{}\\green{}\\blue{};\\red89\\green89\\blue89;}}\n",
        colour.red, colour.green, colour.blue
    ));
    rtf.info(document);
    rtf.raw("\\paperw11906\\paperh16838\\margl1417\\margr1417\\margt1417\\margb1417\\fs22\n");
    if !document.footer.is_empty() {
        rtf.raw("{\\footer\\pard\\qc\\cf2\\fs18 ");
        rtf.text(&document.footer);
        rtf.raw("\\par}\n");
    }
    rtf.line("\\cf2", &document.kicker());
    rtf.line(
        "\\sb120\\sa120\\outlinelevel0\\b\\fs44\\cf1",
        document.printed_title(),
    );
    rtf.line("\\cf2", &document.byline());
    for section in &document.sections {
        rtf.line(
            "\\keepn\\sb360\\sa120\\outlinelevel1\\b\\fs32\\cf1",
            &section.heading,
        );
        rtf.blocks(&section.blocks, 0);
    }
    rtf.raw("}\n");
    Ok(rtf.out.into_bytes())
}

struct Rtf<'a> {
    out: String,
    document: &'a Document,
    fonts: Fonts,
    /// The direction of the current paragraph.
    is_rtl: bool,
}

impl Rtf<'_> {
    /// Appends trusted control words without escaping.
    fn raw(&mut self, control: &str) {
        self.out.push_str(control);
    }

    /// Appends untrusted text, escaped.
    fn text(&mut self, text: &str) {
        for letter in text.chars() {
            match letter {
                '\\' | '{' | '}' => {
                    self.out.push('\\');
                    self.out.push(letter);
                }
                '\n' => self.out.push_str("\\line "),
                '\t' => self.out.push_str("\\tab "),
                ' '..='~' => self.out.push(letter),
                other => {
                    let mut units = [0_u16; 2];
                    self.out.push('{');
                    for unit in other.encode_utf16(&mut units) {
                        self.out.push_str(&format!("\\u{}?", unit.cast_signed()));
                    }
                    self.out.push('}');
                }
            }
        }
    }

    fn info(&mut self, document: &Document) {
        self.raw("{\\info{\\title ");
        self.text(&document.title);
        self.raw("}");
        for (name, control_word) in [
            ("author", "author"),
            ("subject", "subject"),
            ("keywords", "keywords"),
        ] {
            if let Some(value) = document.metadatum(name) {
                self.raw(&format!("{{\\{control_word} "));
                self.text(value);
                self.raw("}");
            }
        }
        if let Some(created) = document.created {
            self.raw(&format!(
                "{{\\creatim\\yr{}\\mo{}\\dy{}\\hr{}\\min{}}}",
                created.year, created.month, created.day, created.hour, created.minute
            ));
        }
        self.raw("}\n");
    }

    /// Writes a paragraph in one style, unless the text is empty.
    fn line(&mut self, control: &str, text: &str) {
        if !text.is_empty() {
            self.is_rtl = is_rtl(text, self.document.is_rtl);
            self.raw(&format!("{{{}{control} ", self.paragraph()));
            self.spans(&[Span::of(text)], TEXT_WIDTH);
            self.raw("\\par}\n");
        }
    }

    /// The control words that begin a paragraph.
    const fn paragraph(&self) -> &'static str {
        if self.is_rtl {
            "\\pard\\rtlpar\\qr"
        } else {
            "\\pard"
        }
    }

    fn blocks(&mut self, blocks: &[Block], depth: usize) {
        for block in blocks {
            self.block(block, depth, None);
        }
    }

    /// Writes one document element as RTF. `mark` is the list marker that precedes its first line.
    fn block(&mut self, block: &Block, depth: usize, mark: Option<&str>) {
        self.is_rtl = is_rtl_block(block, self.document.is_rtl);
        let indent = depth * INDENT_TWIPS;
        let pard = self.paragraph();
        match block {
            Block::Heading { level, spans } => {
                let half_points = 34 - 2 * usize::from(*level);
                let outline = usize::from(*level) - 1;
                self.raw(&format!(
                    "{{{pard}\\keepn\\sb240\\sa80\\outlinelevel{outline}\\b\\fs{half_points}\\cf1 "
                ));
                self.spans(spans, TEXT_WIDTH);
                self.raw("\\par}\n");
            }
            Block::Paragraph { spans } => {
                self.raw(&format!("{{{pard}\\sa120\\li{indent}\\lin{indent} "));
                self.marked(mark, indent);
                self.spans(spans, TEXT_WIDTH);
                self.raw("\\par}\n");
            }
            Block::List { start, items } => {
                for (number, item) in (start.unwrap_or(1)..).zip(items) {
                    let mark = if start.is_some() {
                        format!("{number}.")
                    } else {
                        "\u{2022}".to_owned()
                    };
                    let mut blocks = item.iter();
                    match blocks.next() {
                        Some(first @ Block::Paragraph { .. }) => {
                            self.block(first, depth + 1, Some(&mark))
                        }
                        first => {
                            self.block(
                                &Block::Paragraph { spans: Vec::new() },
                                depth + 1,
                                Some(&mark),
                            );
                            first
                                .into_iter()
                                .for_each(|block| self.block(block, depth + 1, None));
                        }
                    }
                    blocks.for_each(|block| self.block(block, depth + 1, None));
                }
            }
            Block::Quote { blocks } => {
                self.raw("{\\i\n");
                self.blocks(blocks, depth + 1);
                self.raw("}\n");
            }
            Block::Code { text, .. } => {
                self.raw(&format!("{{\\pard\\sa120\\li{indent}\\f1\\fs20 "));
                self.text(text);
                self.raw("\\par}\n");
            }
            Block::Table(table) => self.table(table),
            Block::Rule => self.raw("{\\pard\\sa120\\brdrb\\brdrs\\brdrw10\\par}\n"),
        }
    }

    fn marked(&mut self, mark: Option<&str>, indent: usize) {
        if let Some(mark) = mark {
            self.raw(&format!("\\fi-{INDENT_TWIPS}\\tx{indent} "));
            self.text(mark);
            self.raw("\\tab ");
        }
    }

    fn table(&mut self, table: &Table) {
        let layout = columns::layout(table, &self.fonts, TEXT_WIDTH, 7.0..=11.0);
        for part in &layout.parts {
            for (is_head, row) in table.all_rows() {
                self.raw("\\trowd\\trgaph70");
                self.raw(if is_head { "\\trhdr" } else { "" });
                self.raw(if self.is_rtl { "\\rtlrow" } else { "" });
                let mut right = 0.0;
                for (_, width) in part {
                    right += 20.0 * width;
                    self.raw("\\clbrdrt\\brdrs\\clbrdrl\\brdrs\\clbrdrb\\brdrs\\clbrdrr\\brdrs");
                    self.raw(&format!("\\cellx{right:.0}"));
                }
                self.raw("\n");
                for (column, width) in part {
                    let (cell, align) = table.cell(row, *column);
                    let alignment = match (align, self.is_rtl) {
                        (Align::Center, _) => "\\qc",
                        (Align::Start, false) | (Align::End, true) => "\\ql",
                        (Align::Start, true) | (Align::End, false) => "\\qr",
                    };
                    let pard = self.paragraph();
                    let weight = if is_head { "\\b" } else { "\\b0" };
                    self.raw(&format!(
                        "{pard}\\intbl{alignment}{{\\fs{:.0}{weight} ",
                        2.0 * layout.size
                    ));
                    self.spans(cell, width - 2.0 * PADDING);
                    self.raw("}\\cell\n");
                }
                self.raw("\\row\n");
            }
            self.raw("\\pard\\par\n");
        }
    }

    fn picture(&mut self, picture: &Picture, width_max: f32) {
        let kind = if picture.is_png { "png" } else { "jpeg" };
        let [width, height] = picture
            .size_within(width_max, TEXT_HEIGHT)
            .map(|it| 20.0 * it);
        let [columns, rows] = picture.pixels;
        self.raw(&format!(
            "{{\\pict\\{kind}blip\\picw{columns}\\pich{rows}\\picwgoal{width:.0}\\pichgoal{height:.0}"
        ));
        for line in picture.bytes.chunks(64) {
            self.out.push('\n');
            self.out
                .extend(line.iter().map(|byte| format!("{byte:02x}")));
        }
        self.raw("}");
    }

    fn spans(&mut self, spans: &[Span], width: f32) {
        for (span, level) in runs(spans, self.is_rtl) {
            if let Some(picture) = self.document.pictures.of(&span) {
                self.picture(picture, width);
                continue;
            }
            if let Some(link) = &span.link {
                self.raw("{\\field{\\*\\fldinst{HYPERLINK \"");
                self.text(link);
                self.raw("\"}}{\\fldrslt ");
            }
            let styles = [
                (span.look.strong, "\\b"),
                (span.look.emphasis, "\\i"),
                (span.look.strike, "\\strike"),
                (span.look.code, "\\f1"),
                (span.link.is_some(), "\\ul"),
                (level.is_rtl(), "\\rtlch"),
            ];
            self.raw("{");
            for (_, control_word) in styles.iter().filter(|(applies, _)| *applies) {
                self.raw(control_word);
            }
            // Ends the control word, and is not part of the text; after `{` alone it would be.
            if styles.iter().any(|(applies, _)| *applies) {
                self.raw(" ");
            }
            self.text(&span.text);
            self.raw(if span.link.is_some() { "}}}" } else { "}" });
        }
    }
}
