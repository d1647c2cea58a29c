//! Column widths of a table. No column is narrower than its longest word: a table that does not fit is set smaller, and then
//! continued below in further tables. Only a word wider than the page is split.

use std::ops::RangeInclusive;

use super::font::{Fonts, Style};
use super::measure::{COMPOUND_WIDTH_MAX, lines};
use crate::export::block::Table;

/// Space between a cell's edge and its text.
pub(crate) const PADDING: f32 = 4.0;
/// What a column needs besides its text: the padding, and a margin for rounding.
const EXTRA: f32 = 2.0 * PADDING + 0.1;
/// The width that a column with a picture needs, as a multiple of the font size.
const PICTURE_WIDTH: f32 = 6.0;

/// The layout of a table.
pub(crate) struct Layout {
    /// The font size.
    pub(crate) size: f32,
    /// The tables that a wide table is split into, each as its columns' indices and widths.
    pub(crate) parts: Vec<Vec<(usize, f32)>>,
}

/// The widths of a column's longest word and longest line.
#[derive(Clone, Copy, Default)]
struct Extent {
    index: usize,
    word: f32,
    line: f32,
}

/// Lays out a table within a width of `available` points, in the largest of these font sizes that fits.
pub(crate) fn layout(
    table: &Table,
    fonts: &Fonts,
    available: f32,
    sizes: RangeInclusive<f32>,
) -> Layout {
    let mut columns = Vec::from_iter((0..table.columns.len()).map(|at| extent(table, at, fonts)));
    let for_text = columns
        .iter()
        .fold(available, |available, _| available - EXTRA);
    let words: f32 = columns.iter().map(|column| column.word).sum();
    let size = (for_text / words.max(1.0)).clamp(*sizes.start(), *sizes.end());
    // Office formats have sizes in half points.
    let size = (2.0 * size).floor() / 2.0;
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
    let spare = available - needed(part);
    let wanted = part.iter().map(want).sum::<f32>();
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
    for (is_head, row) in table.all_rows() {
        let face = if is_head { Style::Bold } else { Style::Regular };
        let (cell, _) = table.cell(row, index);
        if cell.iter().any(|span| span.picture().is_some()) {
            extent.word = extent.word.max(PICTURE_WIDTH);
            extent.line = extent.line.max(PICTURE_WIDTH);
        }
        for line in lines(cell, fonts, 1.0, f32::INFINITY, face, false) {
            let mut word = 0.0_f32;
            let glyphs = line.pieces.iter().flat_map(|piece| {
                let letter = |[start, _]: [usize; 2]| piece.text.get(start..)?.chars().next();
                piece
                    .glyphs
                    .iter()
                    .filter_map(move |it| Some((letter(it.source)?, it.advance)))
            });
            for (letter, advance) in glyphs {
                word = if letter == ' ' { 0.0 } else { word + advance };
                extent.word = extent.word.max(word);
                // Scripts that the fonts lack, such as Chinese, may break anywhere.
                if word > COMPOUND_WIDTH_MAX
                    && matches!(letter, '-' | '/' | char::REPLACEMENT_CHARACTER)
                {
                    word = 0.0;
                }
            }
            extent.line = extent.line.max(line.width);
        }
    }
    extent
}
