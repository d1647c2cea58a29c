//! Per-channel min-max quantization over the tokens of a segment.
//!
//! # Shape
//! The tile's scale unit, then for each segment the channels' ranges and `code[tokens][dims]`. An 8-bit code takes one byte. With
//! 4-bit codes, byte `j` of a row holds dimension `j` in its low nibble and `j + dims / 2` in its high nibble.
//!
//! # Source
//! KIVI (arXiv 2402.02750), section 3: key outliers stay in fixed channels, so each channel has its own range.

use ultrakv_base::DebugUnwrap as _;

use super::cursor::Cursor;
use super::decode::DecodeError;
use super::element::Element;
use super::isa::{LANES, Simd};
use super::range::{self, RANGE_BYTES, Unit, code, lanes, largest, put};
use super::scratch::{Scratch, sized};
use super::shape::{LOSSY_DIMS_MAX, Tensor};
use super::writer::PayloadWriter;

/// Maximum number of tokens that share a scale.
pub(super) const fn segment_max(bits: usize) -> usize {
    if bits == 8 { 128 } else { 64 }
}

/// Appends a tile's codes and returns its error bound. Returns `None` if the tile has NaN, infinities or extreme magnitudes; the
/// caller must then discard the appended bytes.
#[inline(always)]
pub(super) fn encode<E: Element, const BITS: usize>(
    tensor: &Tensor,
    tile: &[E::Bytes],
    scratch: &mut Scratch,
    out: &mut PayloadWriter<'_>,
) -> Option<f32> {
    let dims = tensor.dims;
    let count = dims * tensor.segments(segment_max(BITS)).count();
    let low = sized(&mut scratch.low, count, 0.0);
    let high = sized(&mut scratch.high, count, 0.0);
    let mut rest = tile;
    let ranges = low.chunks_exact_mut(dims).zip(high.chunks_exact_mut(dims));
    for (tokens, (low, high)) in tensor.segments(segment_max(BITS)).zip(ranges) {
        let (rows, after) = rest.split_at_checked(tokens * dims)?;
        rest = after;
        if !measure::<E>(rows, low, high) {
            return None;
        }
    }
    let max_magnitude = largest(low).max(largest(high));
    let unit = Unit::of(max_magnitude, 0)?;
    out.push(unit.code());
    let mut scale_max = 0.0_f32;
    let mut rest = tile;
    let ranges = low.chunks_exact_mut(dims).zip(high.chunks_exact_mut(dims));
    for (tokens, (low, high)) in tensor.segments(segment_max(BITS)).zip(ranges) {
        let (rows, after) = rest.split_at_checked(tokens * dims)?;
        rest = after;
        let (scales, codes) = out
            .take(dims * RANGE_BYTES + rows.len() * BITS / 8)
            .split_at_mut_checked(dims * RANGE_BYTES)?;
        let widest = range::write(low, high, range::levels(BITS), unit, scales);
        scale_max = scale_max.max(widest);
        let rows = rows.chunks_exact(dims);
        for (row, codes) in rows.zip(codes.chunks_exact_mut(dims * BITS / 8)) {
            if BITS == 8 {
                bytes::<E>(row, low, high, codes);
            } else {
                nibbles::<E>(row, low, high, codes);
            }
        }
    }
    Some(range::bound::<E>(max_magnitude, scale_max))
}

/// Computes each channel's minimum and maximum. Returns whether all values are finite.
#[inline(always)]
fn measure<E: Element>(rows: &[E::Bytes], low: &mut [f32], high: &mut [f32]) -> bool {
    let dims = low.len();
    let mut least = [E::HIGHEST; LOSSY_DIMS_MAX];
    let mut greatest = [E::LOWEST; LOSSY_DIMS_MAX];
    let mut pairs = rows.chunks_exact(dims * 2);
    for pair in &mut pairs {
        let (first, second) = pair.split_at(dims);
        let columns = first.iter().zip(second);
        for ((a, b), (least, greatest)) in columns.zip(least.iter_mut().zip(&mut greatest)) {
            let a = E::key(*a);
            let b = E::key(*b);
            *least = (*least).min(a.min(b));
            *greatest = (*greatest).max(a.max(b));
        }
    }
    let last = pairs.remainder().iter();
    for (number, (least, greatest)) in last.zip(least.iter_mut().zip(&mut greatest)) {
        let key = E::key(*number);
        *least = (*least).min(key);
        *greatest = (*greatest).max(key);
    }
    let mut finite = true;
    for ((low, high), (least, greatest)) in
        low.iter_mut().zip(high).zip(least.iter().zip(&greatest))
    {
        finite &= E::are_finite(*least, *greatest);
        *low = E::from_key(*least);
        *high = E::from_key(*greatest);
    }
    finite
}

/// Quantizes one token to one code per byte.
#[inline(always)]
fn bytes<E: Element>(row: &[E::Bytes], zeros: &[f32], inverses: &[f32], out: &mut [u8]) {
    let ranges = zeros.iter().zip(inverses);
    for ((number, (zero, inverse)), dest) in row.iter().zip(ranges).zip(out) {
        *dest = code(E::load(*number), *zero, *inverse);
    }
}

/// Quantizes one token to two codes per byte.
#[inline(always)]
fn nibbles<E: Element>(row: &[E::Bytes], zeros: &[f32], inverses: &[f32], out: &mut [u8]) {
    let (row_low, row_high) = row.split_at(out.len());
    let (zeros_low, zeros_high) = zeros.split_at(out.len());
    let (inverses_low, inverses_high) = inverses.split_at(out.len());
    let low = row_low.iter().zip(zeros_low.iter().zip(inverses_low));
    let high = row_high.iter().zip(zeros_high.iter().zip(inverses_high));
    for (((a, (zero_a, inverse_a)), (b, (zero_b, inverse_b))), dest) in low.zip(high).zip(out) {
        let low = code(E::load(*a), *zero_a, *inverse_a);
        let high = code(E::load(*b), *zero_b, *inverse_b);
        *dest = low | high << 4;
    }
}

/// Reads a tile's codes into `tile`.
#[inline(always)]
pub(super) fn decode<E: Element, S: Simd, const BITS: usize>(
    tensor: &Tensor,
    body: &mut Cursor<'_>,
    scratch: &mut Scratch,
    tile: &mut [E::Bytes],
) -> Result<(), DecodeError> {
    let dims = tensor.dims;
    let unit = Unit::from_code(body.byte()?)?.value();
    let mut rest = tile;
    for tokens in tensor.segments(segment_max(BITS)) {
        let (rows, after) = rest
            .split_at_mut_checked(tokens * dims)
            .ok_or(DecodeError::Output)?;
        rest = after;
        let zeros = sized(&mut scratch.low, dims, 0.0);
        let scales = sized(&mut scratch.factor, dims, 0.0);
        range::read(body.take(dims * 2)?, unit, zeros);
        range::read(body.take(dims * 2)?, unit, scales);
        let codes = body.take(rows.len() * BITS / 8)?;
        if BITS == 8 {
            for (row, codes) in rows.chunks_exact_mut(dims).zip(codes.chunks_exact(dims)) {
                expand_bytes::<E>(codes, zeros, scales, row);
            }
            continue;
        }
        // A few tokens at a time, so that their output is still in the processor's cache when the next channels are written.
        let parts = rows.chunks_mut(LANES * 2 * dims);
        for (rows, codes) in parts.zip(codes.chunks(LANES * dims)) {
            expand_nibbles::<E, S>(codes, zeros, scales, rows);
        }
    }
    Ok(())
}

/// Dequantizes one token with one code per byte.
#[inline(always)]
fn expand_bytes<E: Element>(codes: &[u8], zeros: &[f32], scales: &[f32], out: &mut [E::Bytes]) {
    let ranges = zeros.iter().zip(scales);
    for ((dest, code), (zero, scale)) in out.iter_mut().zip(codes).zip(ranges) {
        *dest = E::store(f32::from(*code) * *scale + *zero);
    }
}

/// Dequantizes several tokens with two codes per byte. Handles sixteen bytes of every token, then the next sixteen, so that each
/// channel's range is read once.
#[inline(always)]
fn expand_nibbles<E: Element, S: Simd>(
    codes: &[u8],
    zeros: &[f32],
    scales: &[f32],
    rows: &mut [E::Bytes],
) {
    let dims = zeros.len();
    let half = zeros.len() / 2;
    for from in (0..half).step_by(LANES) {
        let width = (half - from).min(LANES);
        let line = |numbers: &[f32], from: usize| {
            lanes(numbers.get(from..from + width).debug_unwrap_or_default())
        };
        let low_zeros = line(zeros, from);
        let low_scales = line(scales, from);
        let high_zeros = line(zeros, half + from);
        let high_scales = line(scales, half + from);
        for (row, codes) in rows.chunks_exact_mut(dims).zip(codes.chunks_exact(half)) {
            let codes = codes.get(from..from + width).debug_unwrap_or_default();
            let [low, high] = S::nibbles(&lanes(codes));
            let low = E::store_all::<S>(&S::scaled(&low, &low_scales, &low_zeros));
            let high = E::store_all::<S>(&S::scaled(&high, &high_scales, &high_zeros));
            let (first, second) = row.split_at_mut(half);
            put(
                first.get_mut(from..from + width).debug_unwrap_or_default(),
                &low,
            );
            put(
                second.get_mut(from..from + width).debug_unwrap_or_default(),
                &high,
            );
        }
    }
}
