//! The four PDF font faces: glyph lookup and widths.

use std::collections::BTreeSet;

use krilla::text::Font;
use ttf_parser::{Face, GlyphId};

use crate::export::block::{Block, Span, TextStyle, walk};
use crate::export::document::Document;
use crate::export::error::ExportError;

const REGULAR: &[u8] = include_bytes!("../../../fonts/NotoSans-Regular.ttf");
const BOLD: &[u8] = include_bytes!("../../../fonts/NotoSans-Bold.ttf");
const ITALIC: &[u8] = include_bytes!("../../../fonts/NotoSans-Italic.ttf");
const MONO: &[u8] = include_bytes!("../../../fonts/NotoSansMono-Regular.ttf");

/// A loaded font face.
pub(super) struct Typeface {
    face: Face<'static>,
    /// The same face as a font of the PDF writer.
    pub(super) font: Font,
    units_per_em: f32,
}

/// Selects one of the four font faces: regular, bold, italic or monospace.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Style {
    Regular,
    Bold,
    Italic,
    Mono,
}

/// The four font faces of exported PDFs: regular, bold, italic and monospace.
pub(super) struct Fonts {
    regular: Typeface,
    bold: Typeface,
    italic: Typeface,
    mono: Typeface,
}

/// A glyph's face, id, and advance as a fraction of the font size.
#[derive(Clone, Copy, Debug)]
pub(super) struct Glyph {
    pub(super) style: Style,
    pub(super) id: u32,
    pub(super) advance: f32,
}

impl Style {
    /// Returns the face for a text style. Bold takes precedence over italic.
    pub(super) const fn of(text_style: TextStyle) -> Self {
        match text_style {
            TextStyle { code: true, .. } => Self::Mono,
            TextStyle { strong: true, .. } => Self::Bold,
            TextStyle { emphasis: true, .. } => Self::Italic,
            _ => Self::Regular,
        }
    }
}

impl Typeface {
    fn load(bytes: &'static [u8]) -> Result<Self, ExportError> {
        let failed = |reason: &str| ExportError::Writer {
            format: "pdf",
            reason: reason.to_owned(),
        };
        let face = Face::parse(bytes, 0).map_err(|error| failed(&error.to_string()))?;
        let font =
            Font::new(bytes.into(), 0).ok_or_else(|| failed("a bundled font failed to load"))?;
        let units_per_em = f32::from(face.units_per_em());
        Ok(Self {
            face,
            font,
            units_per_em,
        })
    }

    fn glyph(&self, letter: char) -> Option<(GlyphId, f32)> {
        let glyph = self.face.glyph_index(letter)?;
        let advance = f32::from(self.face.glyph_hor_advance(glyph)?);
        Some((glyph, advance / self.units_per_em))
    }
}

impl Fonts {
    pub(super) fn load() -> Result<Self, ExportError> {
        Ok(Self {
            regular: Typeface::load(REGULAR)?,
            bold: Typeface::load(BOLD)?,
            italic: Typeface::load(ITALIC)?,
            mono: Typeface::load(MONO)?,
        })
    }

    pub(super) const fn face(&self, style: Style) -> &Typeface {
        match style {
            Style::Regular => &self.regular,
            Style::Bold => &self.bold,
            Style::Italic => &self.italic,
            Style::Mono => &self.mono,
        }
    }

    /// Returns a character's glyph in a face, falling back to the monospace face, which also has arrows, shapes and box lines, and
    /// then to the regular one.
    fn glyph(&self, style: Style, letter: char) -> Option<Glyph> {
        let letter = plain(letter);
        [style, Style::Mono, Style::Regular]
            .into_iter()
            .find_map(|style| {
                let (id, advance) = self.face(style).glyph(letter)?;
                Some(Glyph {
                    style,
                    id: u32::from(id.0),
                    advance,
                })
            })
    }

    /// Returns the character to draw and its glyph: the replacement character if no face has it, or `None` if it is invisible.
    pub(super) fn drawn(&self, style: Style, letter: char) -> Option<(char, Glyph)> {
        if is_invisible(letter) {
            return None;
        }
        let mut candidates = [letter, char::REPLACEMENT_CHARACTER].into_iter();
        candidates.find_map(|letter| Some((letter, self.glyph(style, letter)?)))
    }

    /// The visible characters of a document that have no glyph.
    pub(super) fn missing(&self, document: &Document) -> BTreeSet<char> {
        let mut missing = BTreeSet::new();
        let mut check = |text: &str| {
            let lacking = text
                .chars()
                .filter(|letter| *letter != '\n' && !is_invisible(*letter));
            missing.extend(lacking.filter(|letter| self.glyph(Style::Regular, *letter).is_none()));
        };
        let lines = [&document.title, &document.company, &document.footer];
        lines.into_iter().for_each(|line| check(line));
        check(&document.byline());
        for section in &document.sections {
            check(&section.heading);
            walk(&section.blocks, &mut |block| {
                let mut spans = |spans: &[Span]| spans.iter().for_each(|span| check(&span.text));
                match block {
                    Block::Heading { spans: text, .. } | Block::Paragraph { spans: text } => {
                        spans(text)
                    }
                    Block::Table(table) => {
                        table
                            .head
                            .iter()
                            .chain(table.rows.iter().flatten())
                            .for_each(|cell| spans(cell));
                    }
                    Block::Code { text, .. } => check(text),
                    _ => {}
                }
            });
        }
        missing
    }
}

/// Soft hyphens, joiners, direction marks and variation selectors, which have no shape of their own.
const fn is_invisible(letter: char) -> bool {
    matches!(letter, '\u{ad}' | '\u{200c}'..='\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2060}'..='\u{2069}' | '\u{fe00}'..='\u{fe0f}' | '\u{feff}')
}

/// Maps variants of the space, including the zero-width one, and of the hyphen to their ASCII forms.
const fn plain(letter: char) -> char {
    match letter {
        '\u{a0}' | '\u{2000}'..='\u{200b}' | '\u{202f}' | '\u{205f}' | '\u{3000}' | '\t' => ' ',
        '\u{2010}' | '\u{2011}' => '-',
        other => other,
    }
}
