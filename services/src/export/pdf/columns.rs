//! Column widths of a PDF table. No column is narrower than its longest word: a table that does not fit is set smaller, and then
//! continued below in further tables. Only a word wider than the page is split.

use super::font::{Fonts, Style};
use super::measure::lines;
use crate::export::block::Table;

/// Space between a cell's edge and its text.
pub(super) const PADDING: f32 = 4.0;
/// What a column needs besides its text: the padding, and a margin for rounding.
const EXTRA: f32 = 2.0 * PADDING + 0.1;
const SIZE: f32 = 9.5;
const SIZE_MIN: f32 = 7.0;
/// A word wider than this multiple of the font size, such as a URL, is measured as if it broke at the next hyphen or slash.
const COMPOUND_WIDTH_MAX: f32 = 12.0;

/// The layout of a table.
pub(super) struct Layout {
    /// The font size.
    pub(super) size: f32,
    /// The tables that a wide table is split into, each as its columns' indices and widths.
    pub(super) parts: Vec<Vec<(usize, f32)>>,
}

/// The widths of a column's longest word and longest line.
#[derive(Clone, Copy, Default)]
struct Extent {
    index: usize,
    word: f32,
    line: f32,
}

/// Lays out a table within a width of `available` points.
pub(super) fn layout(table: &Table, fonts: &Fonts, available: f32) -> Layout {
    let mut columns = Vec::from_iter((0..table.columns.len()).map(|at| extent(table, at, fonts)));
    let for_text = columns
        .iter()
        .fold(available, |available, _| available - EXTRA);
    let words: f32 = columns.iter().map(|column| column.word).sum();
    let size = (for_text / words.max(1.0)).clamp(SIZE_MIN, SIZE);
    for column in &mut columns {
        column.word = (column.word * size + EXTRA).min(available);
        column.line = (column.line * size + EXTRA).min(available);
    }
    // The first column usually names the rows, so each part repeats it if it fits.
    let first = columns.first().copied();
    let mut parts: Vec<Vec<Extent>> = Vec::new();
    for column in columns {
        let fits = |part: &[Extent]| needed(part) + column.word <= available + 0.01;
        match parts.last_mut() {
            Some(part) if fits(part) => part.push(column),
            _ => {
                let names = first.filter(|first| column.index > 0 && fits(&[*first]));
                parts.push(names.into_iter().chain([column]).collect());
            }
        }
    }
    let parts = parts.iter().map(|part| widths(part, available)).collect();
    Layout { size, parts }
}

fn needed(part: &[Extent]) -> f32 {
    part.iter().map(|column| column.word).sum()
}

/// Gives each column its longest word, and shares the rest by how much more each would need to stay on one line.
fn widths(part: &[Extent], available: f32) -> Vec<(usize, f32)> {
    let want = |column: &Extent| column.line - column.word + EXTRA;
    let (spare, wanted) = (available - needed(part), part.iter().map(want).sum::<f32>());
    let width = |column: &Extent| column.word + spare.max(0.0) * want(column) / wanted;
    part.iter()
        .map(|column| (column.index, width(column)))
        .collect()
}

/// Measures a column at font size 1.
fn extent(table: &Table, index: usize, fonts: &Fonts) -> Extent {
    let mut extent = Extent {
        index,
        ..Extent::default()
    };
    let body = table.rows.iter().map(|row| (row, Style::Regular));
    for (row, face) in std::iter::once((&table.head, Style::Bold)).chain(body) {
        let cell = row.get(index).map_or(&[][..], Vec::as_slice);
        for line in lines(cell, fonts, 1.0, f32::INFINITY, face) {
            let mut word = 0.0_f32;
            let pieces = line.pieces.iter();
            for (letter, glyph) in pieces.flat_map(|piece| piece.text.chars().zip(&piece.glyphs)) {
                word = if letter == ' ' {
                    0.0
                } else {
                    word + glyph.advance
                };
                extent.word = extent.word.max(word);
                if word > COMPOUND_WIDTH_MAX && matches!(letter, '-' | '/') {
                    word = 0.0;
                }
            }
            extent.line = extent.line.max(line.width);
        }
    }
    extent
}
