//! A 16 × 16 transpose, from one SIMD lane per dimension to one per token.

use super::element::Element;
use super::hadamard::Row;
use super::isa::{LANES, Simd};

/// Splits elements into 16-bit halves, on which the vector transpose works. Only 32-bit types use the high halves.
#[inline(always)]
fn split<E: Element>(numbers: &[E::Bytes], low: &mut [u16; LANES], high: &mut [u16; LANES]) {
    for (number, low) in numbers.iter().zip(low) {
        (*low, _) = E::halves(*number);
    }
    if E::BYTES == 4 {
        for (number, high) in numbers.iter().zip(high) {
            (_, *high) = E::halves(*number);
        }
    }
}

#[inline(always)]
fn join<E: Element>(low: &[u16; LANES], high: &[u16; LANES]) -> [E::Bytes; LANES] {
    let mut numbers = [E::Bytes::default(); LANES];
    for (number, (low, high)) in numbers.iter_mut().zip(low.iter().zip(high)) {
        *number = E::from_halves(*low, if E::BYTES == 4 { *high } else { 0 });
    }
    numbers
}

/// Transposes up to sixteen tokens into `grid` as `f32`, one row per dimension. Lanes without a token are 0.
#[inline(always)]
pub(super) fn load<E: Element, S: Simd>(tokens: &[E::Bytes], dims: usize, grid: &mut [Row<f32>]) {
    let mut low = [[0; LANES]; LANES];
    let mut high = [[0; LANES]; LANES];
    for (rows, from) in grid.chunks_mut(LANES).zip((0..).step_by(LANES)) {
        let lines = low.iter_mut().zip(&mut high);
        for ((low, high), at) in lines.zip((from..).step_by(dims)) {
            let Some(numbers) = tokens.get(at..at + rows.len()) else {
                *low = [0; LANES];
                *high = [0; LANES];
                continue;
            };
            match numbers.first_chunk::<LANES>() {
                Some(whole) => split::<E>(whole, low, high),
                None => split::<E>(numbers, low, high),
            }
        }
        S::transpose(&mut low);
        if E::BYTES == 4 {
            S::transpose(&mut high);
        }
        for (row, (low, high)) in rows.iter_mut().zip(low.iter().zip(&high)) {
            for (number, bytes) in row.iter_mut().zip(&join::<E>(low, high)) {
                *number = E::load(*bytes);
            }
        }
    }
}
