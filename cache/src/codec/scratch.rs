//! Scratch buffers that encoders and decoders reuse, to avoid allocating per block. Each grows to the largest tensor seen.

use ultrakv_base::DebugUnwrap as _;

use super::isa::LANES;

/// Buffers of one encoder or decoder.
#[derive(Debug, Default)]
pub(super) struct Scratch {
    /// A scratch buffer with one value per channel or token, such as its minimum.
    pub(super) low: Vec<f32>,
    /// A scratch buffer with one value per channel or token, such as its maximum.
    pub(super) high: Vec<f32>,
    /// A scratch buffer with one factor per channel or token.
    pub(super) factor: Vec<f32>,
    /// A scratch buffer for one row of numbers.
    pub(super) row: Vec<f32>,
    /// A scratch buffer for sixteen tokens, transposed: one row per dimension.
    pub(super) grid: Vec<[f32; LANES]>,
    /// A scratch buffer for the codes of sixteen tokens as signed 16-bit integers, transposed: one row per dimension.
    pub(super) codes: Vec<[u16; LANES]>,
    /// A scratch buffer for a tensor as symbols of the entropy coder.
    pub(super) symbols: Vec<u8>,
    /// A scratch buffer for a stream of the entropy coder.
    pub(super) words: Vec<u16>,
    /// A scratch buffer for the exponents that have no 4-bit code and are escaped.
    pub(super) escapes: Vec<u8>,
    /// A scratch buffer for one byte plane.
    pub(super) plane: Vec<u8>,
    /// A scratch buffer for one compressed byte plane.
    pub(super) packed: Vec<u8>,
}

/// Returns the first `count` elements of `buffer`, growing it if needed. They may hold stale data.
pub(super) fn sized<T: Copy>(buffer: &mut Vec<T>, count: usize, fill: T) -> &mut [T] {
    if buffer.len() < count {
        buffer.resize(count, fill);
    }
    buffer.get_mut(..count).debug_unwrap_or_default()
}
