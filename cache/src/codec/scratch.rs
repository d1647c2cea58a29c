//! Scratch buffers that encoders and decoders reuse, to avoid allocating per block. Each grows to the largest tensor seen.

use super::isa::LANES;

/// Buffers of one encoder or decoder.
#[derive(Debug, Default)]
pub(super) struct Scratch {
    /// One value per channel or token, such as its minimum.
    pub(super) low: Vec<f32>,
    /// One value per channel or token, such as its maximum.
    pub(super) high: Vec<f32>,
    /// One factor per channel or token.
    pub(super) factor: Vec<f32>,
    /// One row of numbers.
    pub(super) row: Vec<f32>,
    /// Sixteen tokens, transposed: one row per dimension.
    pub(super) grid: Vec<[f32; LANES]>,
    /// Like `grid`, as signed 16-bit integers.
    pub(super) codes: Vec<[u16; LANES]>,
    /// A tensor as symbols.
    pub(super) symbols: Vec<u8>,
    /// A stream of the entropy coder.
    pub(super) words: Vec<u16>,
    /// Escaped exponents.
    pub(super) escapes: Vec<u8>,
    /// Bytes of a plane.
    pub(super) plane: Vec<u8>,
    /// Bytes of a plane, compressed.
    pub(super) packed: Vec<u8>,
}

/// Returns the first `count` elements of `buffer`, growing it if needed. They may hold stale data.
pub(super) fn sized<T: Copy>(buffer: &mut Vec<T>, count: usize, fill: T) -> &mut [T] {
    if buffer.len() < count {
        buffer.resize(count, fill);
    }
    buffer.get_mut(..count).unwrap_or_default()
}
