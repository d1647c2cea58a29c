//! Tile offsets in an `int8` or `fp8` payload, so that a GPU can encode or decode the tiles in parallel.

use std::ops::Range;

use super::Codec;
use super::frame::{Frame, ScaleLayout};
use super::range::RANGE_BYTES;
use super::shape::{Role, Shape, Tensor};
use super::tiles::CODED;
use crate::layout::BlockLayout;

/// The scale units that an encoder writes. Larger ones can decode to NaN, whose bits differ between processors.
const UNITS: Range<u8> = 28..230;

/// One tile of a payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tile {
    /// Whether the tile holds attention values, as opposed to keys or latents.
    pub is_value: bool,
    /// The tile's byte range in the payload: exact tokens, tag, unit, scales and codes.
    pub bytes: Range<usize>,
}

/// The geometry of a payload in which every tile is coded, and none is rotated.
#[derive(Clone, Debug)]
pub struct TileMap {
    frame: Frame,
    shape: Shape,
}

impl TileMap {
    /// Computes a block's tile map; `None` for codecs other than `int8` and `fp8`, and for shapes that they rotate or do not shrink.
    pub fn new(codec: Codec, layout: BlockLayout, tokens: u32, exact_tokens: u16) -> Option<Self> {
        let shape = Shape::of(&layout, tokens, exact_tokens).filter(Shape::suits_lossy)?;
        let mut frame = Frame::begin(codec, layout, tokens, layout.payload_bytes(tokens)?);
        frame.exact_tokens = exact_tokens;
        frame.scales = ScaleLayout::of(codec, &shape);
        frame.generation = 1;
        let map = Self { frame, shape };
        let is_plain = codec == Codec::Fp8 || (codec == Codec::Int8 && shape.first.by_channel());
        (is_plain && map.payload_bytes() < shape.layers * shape.layer_bytes).then_some(map)
    }

    /// Returns a stored payload's tile map; `None` as for [`Self::new`], or if it is malformed or has a tile that is stored exactly.
    pub fn of_payload(payload: &[u8]) -> Option<Self> {
        let frame = Frame::parse(payload).ok()?;
        let map = Self::new(frame.codec, frame.layout, frame.tokens, frame.exact_tokens)?;
        let exact_bytes = map.exact_bytes();
        let is_coded = |tile: Tile| {
            let start = payload.get(tile.bytes.start + exact_bytes..);
            matches!(start, Some([CODED, unit, ..]) if UNITS.contains(unit))
        };
        let is_regular = payload.len() == map.payload_bytes()
            && (0..frame.layers()).all(|layer| frame.body(layer) == Some(map.body(layer)))
            && map.tiles().all(is_coded);
        is_regular.then_some(map)
    }

    /// Returns the payload's frame header, without a layer table.
    pub const fn frame(&self) -> &Frame {
        &self.frame
    }

    /// Bytes of the whole payload.
    pub fn payload_bytes(&self) -> usize {
        self.body(self.shape.layers).start
    }

    /// Bytes of one decoded tile.
    pub const fn plain_tile_bytes(&self) -> usize {
        self.shape.tensor_bytes() / self.shape.first.heads
    }

    /// All tiles, in the order of both the payload and the decoded block.
    pub fn tiles(&self) -> impl Iterator<Item = Tile> {
        let tensors = (0..self.shape.layers).flat_map(|_| self.shape.tensors());
        let tiles = tensors.flat_map(|tensor| std::iter::repeat_n(tensor, tensor.heads));
        tiles.scan(self.frame.head_bytes(), |end, tensor| {
            let start = *end;
            *end += self.tile_bytes(&tensor);
            Some(Tile {
                is_value: tensor.role == Role::Value,
                bytes: start..*end,
            })
        })
    }

    /// Writes the header and the layer table in front of the tiles in `payload`.
    pub fn seal(&self, payload: &mut [u8], error_max: f32) {
        let mut frame = self.frame.clone();
        frame.error_max = error_max;
        for layer in 0..self.shape.layers {
            frame.push(payload.get(self.body(layer)).unwrap_or_default(), None);
        }
        frame.write(payload);
    }

    fn body(&self, layer: usize) -> Range<usize> {
        let tensors = self.shape.tensors();
        let each: usize = tensors
            .map(|tensor| tensor.heads * self.tile_bytes(&tensor))
            .sum();
        let start = self.frame.head_bytes() + layer * each;
        start..start + each
    }

    const fn exact_bytes(&self) -> usize {
        self.plain_tile_bytes() / self.shape.first.tokens * self.shape.first.exact
    }

    fn tile_bytes(&self, tensor: &Tensor) -> usize {
        let segments = tensor.coded().div_ceil(super::channel::segment_max(8));
        let scales = match (self.frame.codec, tensor.role) {
            (Codec::Int8, Role::Key) => segments * tensor.dims * RANGE_BYTES,
            (Codec::Int8, Role::Value) => tensor.coded() * RANGE_BYTES,
            (_, Role::Key) => (tensor.dims + tensor.coded()) * 2,
            (_, Role::Value) => tensor.coded() * 2,
        };
        self.exact_bytes() + 2 + scales + tensor.coded_numbers()
    }
}
