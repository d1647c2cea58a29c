//! Per-token 8-bit min-max quantization.
//!
//! # Shape
//! The tile's scale unit, the tokens' ranges, then `code[tokens][dims]` with one byte per code.
//!
//! # Source
//! KIVI (arXiv 2402.02750), section 3: values have no outlier channels, and a token's error is scaled by its own attention
//! weight.

use super::cursor::Cursor;
use super::decode::DecodeError;
use super::element::Element;
use super::range::{self, RANGE_BYTES, Unit, code, extent, largest};
use super::scratch::{Scratch, sized};
use super::shape::Tensor;
use super::writer::PayloadWriter;

/// Appends a tile's codes and returns its error bound. Returns `None` if the tile has NaN, infinities or extreme magnitudes; the
/// caller must then discard the appended bytes.
#[inline(always)]
pub(super) fn encode<E: Element>(
    tensor: &Tensor,
    tile: &[E::Bytes],
    scratch: &mut Scratch,
    out: &mut PayloadWriter<'_>,
) -> Option<f32> {
    let dims = tensor.dims;
    let tokens = tensor.coded();
    let low = sized(&mut scratch.low, tokens, 0.0);
    let high = sized(&mut scratch.high, tokens, 0.0);
    for (row, (low, high)) in tile
        .chunks_exact(dims)
        .zip(low.iter_mut().zip(high.iter_mut()))
    {
        (*low, *high) = extent::<E>(row)?;
    }
    let max_magnitude = largest(low).max(largest(high));
    let unit = Unit::of(max_magnitude, 0)?;
    out.push(unit.code());
    let (scales, dests) = out
        .take(tokens * RANGE_BYTES + tile.len())
        .split_at_mut_checked(tokens * RANGE_BYTES)?;
    let scale_max = range::write(low, high, range::levels(8), unit, scales);
    let rows = tile.chunks_exact(dims).zip(dests.chunks_exact_mut(dims));
    for ((row, dests), (zero, inverse)) in rows.zip(low.iter().zip(high)) {
        for (number, dest) in row.iter().zip(dests) {
            *dest = code(E::load(*number), *zero, *inverse);
        }
    }
    Some(range::bound::<E>(max_magnitude, scale_max))
}

/// Reads a tile's codes into `tile`.
#[inline(always)]
pub(super) fn decode<E: Element>(
    tensor: &Tensor,
    body: &mut Cursor<'_>,
    scratch: &mut Scratch,
    tile: &mut [E::Bytes],
) -> Result<(), DecodeError> {
    let dims = tensor.dims;
    let tokens = tensor.coded();
    let unit = Unit::from_code(body.byte()?)?.value();
    let zeros = sized(&mut scratch.low, tokens, 0.0);
    let scales = sized(&mut scratch.factor, tokens, 0.0);
    range::read(body.take(tokens * 2)?, unit, zeros);
    range::read(body.take(tokens * 2)?, unit, scales);
    let codes = body.take(tile.len())?;
    let rows = tile.chunks_exact_mut(dims).zip(codes.chunks_exact(dims));
    for ((row, codes), (zero, scale)) in rows.zip(zeros.iter().zip(scales)) {
        for (dest, code) in row.iter_mut().zip(codes) {
            *dest = E::store(f32::from(*code) * *scale + *zero);
        }
    }
    Ok(())
}
