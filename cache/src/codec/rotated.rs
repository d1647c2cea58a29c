//! Per-token quantization after a Hadamard rotation. The rotation spreads each dimension over all others, so one range per token
//! fits every dimension.
//!
//! It processes 16 tokens at once, one per SIMD lane, so the transform only adds whole vectors. Decoding adds integers and is
//! exact: a code has at most 8 bits and a transform at most 128 terms, so sums fit in 16 bits. A range's zero point affects only
//! the first dimension of a transform.
//!
//! # Shape
//! The tile's scale unit; if centred, `mean i8[dims]` in 127ths of the unit. Then for every 16 tokens (fewer at the end): for
//! every group of dimensions `zero f16[tokens], scale f16[tokens]` in that unit, then the codes. 4-bit codes are
//! `[dims / 2][tokens]`, with the even dimension in the low nibble; 8-bit codes are `[dims][tokens]`.
//!
//! # Source
//! QuaRot (arXiv 2404.00456), section 4: a Hadamard rotation removes outliers before 4-bit codes.

use ultrakv_base::DebugUnwrap as _;

use super::cursor::Cursor;
use super::decode::DecodeError;
use super::element::Element;
use super::hadamard::{Row, hadamard};
use super::isa::{LANES, Simd};
use super::range::{
    self, RANGE_BYTES, ROUND, Ranges, Unit, bound, codes, extent, lanes, levels, put, sum_channels,
};
use super::scratch::{Scratch, sized};
use super::shape::Tensor;
use super::square;
use super::writer::PayloadWriter;

/// Maximum length of a Hadamard transform: the sum of 128 8-bit codes still fits in 16 bits.
const TRANSFORM_MAX: usize = 128;
const _: () = assert!(TRANSFORM_MAX * 255 <= 32_767);

/// How a tensor's dimensions are transformed and scaled.
#[derive(Clone, Copy)]
struct Plan {
    /// Dimensions per Hadamard transform: the largest power of two that divides the dimension count, up to `TRANSFORM_MAX`.
    transform: usize,
    /// The number of dimensions that share a quantization scale.
    group: usize,
}

impl Plan {
    fn of(dims: usize) -> Self {
        let transform = (1 << dims.trailing_zeros()).min(TRANSFORM_MAX);
        let group = if transform >= 64 { transform } else { dims };
        Self { transform, group }
    }

    /// The Hadamard transform's length as an exact `f32`.
    fn length(self) -> f32 {
        let mut length = 1.0;
        for _ in 0..self.transform.trailing_zeros() {
            length *= 2.0;
        }
        length
    }

    /// Whether a Hadamard transform begins at this dimension. A range's zero point accumulates there and cancels out elsewhere.
    const fn begins_at(self, dim: usize) -> bool {
        dim & (self.transform - 1) == 0
    }

    /// Returns 1 for each of sixteen dimensions at which a Hadamard transform begins, else 0. Assumes that one begins at the first.
    fn start_mask(self) -> [u16; LANES] {
        let mut start_mask = [0; LANES];
        for (first, dim) in start_mask.iter_mut().zip(0..) {
            *first = u16::from(self.begins_at(dim));
        }
        start_mask
    }

    /// Base-2 logarithm of the largest factor by which a Hadamard transform can enlarge values.
    fn headroom_bits(self) -> u8 {
        u8::try_from(self.transform.trailing_zeros()).debug_unwrap_or(0)
    }
}

/// Computes each channel's mean. Writes it to `codes` in 127ths of the unit, and that code's value to `means`.
#[inline(always)]
fn center<E: Element>(tile: &[E::Bytes], unit: Unit, means: &mut [f32], codes: &mut [u8]) {
    let tokens = sum_channels::<E>(tile, means);
    let factor = 127.0 / tokens * unit.inverse();
    for (mean, dest) in means.iter_mut().zip(codes) {
        let [low, ..] = (*mean * factor + ROUND).to_bits().to_le_bytes();
        *dest = low;
        *mean = mean_of(low, unit);
    }
}

#[inline(always)]
fn mean_of(code: u8, unit: Unit) -> f32 {
    f32::from(code.cast_signed()) * (unit.value() * (1.0 / 127.0))
}

/// Appends a tile's codes and returns its error bound. Returns `None` if the tile has NaN, infinities or extreme magnitudes; the
/// caller must then discard the appended bytes.
#[inline(always)]
pub(super) fn encode<E: Element, S: Simd, const BITS: usize>(
    tensor: &Tensor,
    tile: &[E::Bytes],
    centered: bool,
    scratch: &mut Scratch,
    out: &mut PayloadWriter<'_>,
) -> Option<f32> {
    let dims = tensor.dims;
    let plan = Plan::of(dims);
    let (least, greatest) = extent::<E>(tile)?;
    let largest = least.abs().max(greatest.abs());
    // The mean is below the unit, like all values, so a centred value is below twice the unit.
    let unit = Unit::of(largest, 0)?;
    let wide = Unit::of(largest, plan.headroom_bits() + u8::from(centered))?;
    out.push(unit.code());
    let means = sized(&mut scratch.low, dims, 0.0);
    if centered {
        center::<E>(tile, unit, means, out.take(dims));
    }
    let grid = sized(&mut scratch.grid, dims, [0.0; LANES]);
    let mut scale_max = 0.0_f32;
    for tokens in tile.chunks(LANES * dims) {
        square::load::<E, S>(tokens, dims, grid);
        if centered {
            for (row, mean) in grid.iter_mut().zip(means.iter()) {
                for number in row {
                    *number -= *mean;
                }
            }
        }
        hadamard::<_, S>(grid, plan.transform);
        let count = tokens.len() / dims;
        let range_bytes = dims / plan.group * count * RANGE_BYTES;
        let (scales, codes) = out
            .take(range_bytes + dims * count * BITS / 8)
            .split_at_mut_checked(range_bytes)?;
        let dests = scales
            .chunks_exact_mut(count * RANGE_BYTES)
            .zip(codes.chunks_exact_mut(plan.group * count * BITS / 8));
        for (rows, (scales, codes)) in grid.chunks_exact(plan.group).zip(dests) {
            let widest = quantize::<BITS>(rows, wide, scales, codes, count);
            scale_max = scale_max.max(widest);
        }
    }
    // A decoded value is the mean of the transform's terms, so its error is at most that of one term.
    Some(bound::<E>(largest * 2.0, scale_max))
}

/// Quantizes the rows of one group of dimensions that share a scale, and returns the largest scale.
#[inline(always)]
fn quantize<const BITS: usize>(
    rows: &[Row<f32>],
    unit: Unit,
    scales: &mut [u8],
    dests: &mut [u8],
    count: usize,
) -> f32 {
    let mut low = [f32::INFINITY; LANES];
    let mut high = [f32::NEG_INFINITY; LANES];
    for row in rows {
        for ((number, low), high) in row.iter().zip(&mut low).zip(&mut high) {
            *low = if *number < *low { *number } else { *low };
            *high = if *number > *high { *number } else { *high };
        }
    }
    for (low, high) in low.iter_mut().zip(&mut high).skip(count) {
        // There is no token in this lane.
        *low = 0.0;
        *high = 0.0;
    }
    let ranges = Ranges::covering(&low, &high, levels(BITS), unit);
    let (zero_out, scale_out) = scales.split_at_mut(count * 2);
    put(zero_out.as_chunks_mut().0, &ranges.zero_codes);
    put(scale_out.as_chunks_mut().0, &ranges.scale_codes);
    let zeros = &ranges.zeros;
    let inverses = &ranges.inverses;
    if BITS == 8 {
        for (row, dests) in rows.iter().zip(dests.chunks_exact_mut(count)) {
            put(dests, &codes(row, zeros, inverses));
        }
    } else {
        let pairs = rows.as_chunks::<2>().0.iter();
        for ([even, odd], dests) in pairs.zip(dests.chunks_exact_mut(count)) {
            let mut line = codes(even, zeros, inverses);
            for (low, high) in line.iter_mut().zip(&codes(odd, zeros, inverses)) {
                *low |= high << 4;
            }
            put(dests, &line);
        }
    }
    ranges.scale_max
}

/// Reads a tile's codes into `tile`.
#[inline(always)]
pub(super) fn decode<E: Element, S: Simd, const BITS: usize>(
    tensor: &Tensor,
    body: &mut Cursor<'_>,
    centered: bool,
    scratch: &mut Scratch,
    tile: &mut [E::Bytes],
) -> Result<(), DecodeError> {
    let dims = tensor.dims;
    let plan = Plan::of(dims);
    let unit = Unit::from_code(body.byte()?)?;
    let wide = unit.value() * plan.length() * if centered { 2.0 } else { 1.0 };
    let narrow = wide / plan.length();
    let means = sized(&mut scratch.low, dims, 0.0);
    if centered {
        for (mean, code) in means.iter_mut().zip(body.take(dims)?) {
            *mean = mean_of(*code, unit);
        }
    } else {
        means.fill(0.0);
    }
    // Padded to whole squares. The contents of the padding rows do not matter.
    let codes = sized(&mut scratch.codes, dims.next_multiple_of(LANES), [0; LANES]);
    for tokens in tile.chunks_mut(LANES * dims) {
        let count = tokens.len() / dims;
        let ranges = body.take(dims / plan.group * count * RANGE_BYTES)?;
        unpack::<S, BITS>(body.take(dims * count * BITS / 8)?, count, codes);
        hadamard::<_, S>(codes, plan.transform);
        let groups = codes
            .chunks_mut(plan.group.next_multiple_of(LANES))
            .zip(ranges.chunks_exact(count * RANGE_BYTES));
        for ((rows, ranges), from) in groups.zip((0..).step_by(plan.group)) {
            let (zero_codes, scale_codes) = ranges.split_at(count * 2);
            let mut group = Group {
                from,
                zeros: [0.0; LANES],
                scales: [0.0; LANES],
                means,
            };
            let zeros = &mut group.zeros;
            let scales = &mut group.scales;
            range::read(
                zero_codes,
                wide,
                zeros.get_mut(..count).debug_unwrap_or_default(),
            );
            range::read(
                scale_codes,
                narrow,
                scales.get_mut(..count).debug_unwrap_or_default(),
            );
            group.store::<E, S>(plan, rows, tokens);
        }
    }
    Ok(())
}

/// Dimensions that share a scale, of up to sixteen tokens.
struct Group<'a> {
    /// The first dimension of the group that shares a scale.
    from: usize,
    zeros: Row<f32>,
    scales: Row<f32>,
    /// The means of all channels.
    means: &'a [f32],
}

impl Group<'_> {
    /// Writes the decoded values: steps times the token's scale, plus the channel's mean.
    #[inline(always)]
    fn store<E: Element, S: Simd>(
        &self,
        plan: Plan,
        rows: &mut [Row<u16>],
        tokens: &mut [E::Bytes],
    ) {
        let dims = self.means.len();
        let start_mask = plan.start_mask();
        let squares = rows.as_chunks_mut::<LANES>().0.iter_mut();
        for (square, from) in squares.zip((self.from..).step_by(LANES)) {
            S::transpose(square);
            let width = dims.saturating_sub(from).min(LANES);
            let means = lanes(self.means.get(from..from + width).debug_unwrap_or_default());
            let lines = square.iter().zip(self.zeros.iter().zip(&self.scales));
            for ((steps, (zero, scale)), at) in lines.zip((from..).step_by(dims)) {
                let Some(dests) = tokens.get_mut(at..at + width) else {
                    break;
                };
                let mut offsets = means;
                if plan.begins_at(from) {
                    offsets = S::scaled(&start_mask, &S::splat(*zero), &means);
                }
                let numbers = S::scaled(steps, &S::splat(*scale), &offsets);
                put(dests, &E::store_all::<S>(&numbers));
            }
        }
    }
}

/// Unpacks the codes of `count` tokens into integers, one row per dimension.
#[inline(always)]
fn unpack<S: Simd, const BITS: usize>(bytes: &[u8], count: usize, codes: &mut [Row<u16>]) {
    if BITS == 8 {
        for (row, line) in codes.iter_mut().zip(bytes.chunks_exact(count)) {
            for (code, byte) in row.iter_mut().zip(&lanes(line)) {
                *code = u16::from(*byte);
            }
        }
        return;
    }
    let pairs = codes.as_chunks_mut::<2>().0.iter_mut();
    if count == LANES {
        for (pair, line) in pairs.zip(bytes.as_chunks::<LANES>().0) {
            *pair = S::nibbles(line);
        }
        return;
    }
    for (pair, line) in pairs.zip(bytes.chunks_exact(count)) {
        *pair = S::nibbles(&lanes(line));
    }
}
