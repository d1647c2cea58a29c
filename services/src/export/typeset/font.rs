//! The bundled font faces: glyph lookup, widths and shaping.

use std::collections::BTreeSet;

use harfrust::{Buffer, Direction, GlyphId, ShapeOptions, ShaperFont};
use krilla::text::Font;
use ultrakv_base::{DebugUnwrap as _, to_usize};

use crate::export::block::{Block, Span, TextStyle, walk};
use crate::export::document::Document;
use crate::export::error::ExportError;

const REGULAR: &[u8] = include_bytes!("../../../fonts/NotoSans-Regular.ttf");
const BOLD: &[u8] = include_bytes!("../../../fonts/NotoSans-Bold.ttf");
const ITALIC: &[u8] = include_bytes!("../../../fonts/NotoSans-Italic.ttf");
const MONO: &[u8] = include_bytes!("../../../fonts/NotoSansMono-Regular.ttf");
const SYMBOLS: &[u8] = include_bytes!("../../../fonts/NotoSansSymbols2-Regular.ttf");
const ARABIC: &[u8] = include_bytes!("../../../fonts/NotoSansArabic-Regular.ttf");
const HEBREW: &[u8] = include_bytes!("../../../fonts/NotoSansHebrew-Regular.ttf");

/// A loaded font face.
pub(crate) struct Typeface {
    tables: harfrust::Font,
    /// The same face as a font of the PDF writer.
    pub(crate) font: Font,
    units_per_em: f32,
}

/// Selects a font face.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Style {
    Regular,
    Bold,
    Italic,
    Mono,
    Symbols,
    Arabic,
    Hebrew,
}

/// All font faces.
pub(crate) struct Fonts {
    regular: Typeface,
    bold: Typeface,
    italic: Typeface,
    mono: Typeface,
    symbols: Typeface,
    arabic: Typeface,
    hebrew: Typeface,
}

/// A glyph in a face. Its advance and offset are fractions of the font size.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Glyph {
    pub(crate) style: Style,
    pub(crate) id: u32,
    pub(crate) advance: f32,
    pub(crate) offset: [f32; 2],
    /// The first byte of the text that the glyph stands for, and the end.
    pub(crate) source: [usize; 2],
}

impl Style {
    /// Returns the face for a text style. Bold takes precedence over italic.
    pub(crate) const fn of(text_style: TextStyle) -> Self {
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
        let failed = || ExportError::Writer {
            format: "pdf",
            reason: "a bundled font failed to load".to_owned(),
        };
        let tables = harfrust::Font::new(bytes, 0).ok_or_else(failed)?;
        Ok(Self {
            font: Font::new(bytes.into(), 0).ok_or_else(failed)?,
            units_per_em: f32::from(tables.units_per_em()),
            tables,
        })
    }

    fn glyph(&self, letter: char) -> Option<(GlyphId, f32)> {
        let glyph = self.tables.charmap().map_unicode(letter)?;
        let advance = self.tables.glyph_metrics().h_advance(glyph);
        Some((glyph, advance / self.units_per_em))
    }
}

impl Fonts {
    pub(crate) fn load() -> Result<Self, ExportError> {
        Ok(Self {
            regular: Typeface::load(REGULAR)?,
            bold: Typeface::load(BOLD)?,
            italic: Typeface::load(ITALIC)?,
            mono: Typeface::load(MONO)?,
            symbols: Typeface::load(SYMBOLS)?,
            arabic: Typeface::load(ARABIC)?,
            hebrew: Typeface::load(HEBREW)?,
        })
    }

    pub(crate) const fn face(&self, style: Style) -> &Typeface {
        match style {
            Style::Regular => &self.regular,
            Style::Bold => &self.bold,
            Style::Italic => &self.italic,
            Style::Mono => &self.mono,
            Style::Symbols => &self.symbols,
            Style::Arabic => &self.arabic,
            Style::Hebrew => &self.hebrew,
        }
    }

    /// The glyphs of a word with its letters joined and its marks positioned, in reading order.
    pub(crate) fn shape(&self, style: Style, word: &str, is_rtl: bool) -> Vec<Glyph> {
        let face = self.face(style);
        let mut buffer = Buffer::new();
        buffer.push_str(word);
        buffer.set_direction(if is_rtl {
            Direction::RightToLeft
        } else {
            Direction::LeftToRight
        });
        buffer.guess_segment_properties();
        let shaper = ShaperFont::new(&face.tables);
        // Shaping fails only for a buffer that has no direction or is shaped already.
        harfrust::shape(&shaper, &mut buffer, ShapeOptions::new()).debug_unwrap_or(());
        let em = |units: i32| f32::from(i16::try_from(units).unwrap_or(0)) / face.units_per_em;
        let pairs = buffer.glyph_infos().iter().zip(buffer.glyph_positions());
        let mut glyphs = Vec::from_iter(pairs.map(|(info, position)| Glyph {
            style,
            id: info.glyph_id,
            advance: em(position.x_advance),
            offset: [position.x_offset, position.y_offset].map(em),
            source: [to_usize(info.cluster), word.len()],
        }));
        if is_rtl {
            glyphs.reverse();
        }
        let mut end = word.len();
        for cluster in glyphs.chunk_by_mut(|a, b| a.source == b.source).rev() {
            let last = end;
            for glyph in cluster {
                [end, _] = glyph.source;
                glyph.source = [end, last];
            }
        }
        glyphs
    }

    /// Returns a character's glyph in a face, or else in the first that has it. The monospace face has arrows, shapes and box lines.
    fn glyph(&self, style: Style, letter: char) -> Option<Glyph> {
        let letter = plain(letter);
        [
            style,
            Style::Regular,
            Style::Mono,
            Style::Symbols,
            Style::Arabic,
            Style::Hebrew,
        ]
        .into_iter()
        .find_map(|style| {
            let (id, advance) = self.face(style).glyph(letter)?;
            Some(Glyph {
                style,
                id: id.to_u32(),
                advance,
                offset: [0.0; 2],
                source: [0; 2],
            })
        })
    }

    /// Returns the character to draw and its glyph: the replacement character if no face has it, or `None` if it is invisible.
    pub(crate) fn drawn(&self, style: Style, letter: char) -> Option<(char, Glyph)> {
        if is_invisible(letter) {
            return None;
        }
        let mut candidates = [letter, char::REPLACEMENT_CHARACTER].into_iter();
        candidates.find_map(|letter| Some((letter, self.glyph(style, letter)?)))
    }

    /// The visible characters of a document that have no glyph.
    pub(crate) fn missing(&self, document: &Document) -> BTreeSet<char> {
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

/// Maps variants of the space, including the zero-width one, and of the hyphen to their ASCII forms, and coloured marks to black ones.
const fn plain(letter: char) -> char {
    match letter {
        '\u{a0}' | '\u{2000}'..='\u{200b}' | '\u{202f}' | '\u{205f}' | '\u{3000}' | '\t' => ' ',
        '\u{2010}' | '\u{2011}' => '-',
        '✅' => '✔',
        '❌' | '❎' => '✖',
        '❗' | '❕' => '!',
        '❓' | '❔' => '?',
        other => other,
    }
}
