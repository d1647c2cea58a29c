//! Converts a sample to cache blocks, and blocks back to arrays.
#![expect(
    clippy::as_conversions,
    reason = "byte counts, far below 2^52, become ratios"
)]

use half::{bf16, f16};
use ultrakv_base::to_usize;
use ultrakv_cache::codec::{Decoder, Encoded, Encoder, Frame, RawBlock};
use ultrakv_cache::{BlockKind, BlockLayout, Codec, Dtype};

use super::profile::{Sample, SampleShape};

/// Tokens at the start of a sequence that lossy codecs keep exact.
pub(crate) const EXACT_TOKENS: u16 = 4;

/// A sequence split into blocks: one layer of a sample, or all layers of a model.
pub struct Blocks {
    /// The layout of every block.
    pub layout: BlockLayout,
    /// Tokens of each block but the last, which may have fewer.
    pub block_tokens: usize,
    shape: SampleShape,
    plain: Vec<Vec<u8>>,
}

impl Blocks {
    /// A sample as blocks of `block_tokens` tokens and numbers of this type.
    ///
    /// # Errors
    /// [`BlocksError`] when the sample has dimensions that no layout has.
    pub fn cut(sample: &Sample, dtype: Dtype, block_tokens: usize) -> Result<Self, BlocksError> {
        let SampleShape {
            heads,
            tokens,
            dims,
            ..
        } = sample.shape;
        let fits = |count: usize| u16::try_from(count).map_err(|_| BlocksError);
        let layout = BlockLayout {
            kind: BlockKind::Kv,
            dtype,
            layers: 1,
            kv_heads: fits(heads)?,
            head_size: fits(dims)?,
        };
        if block_tokens == 0 || u32::try_from(tokens).is_err() {
            return Err(BlocksError);
        }
        let plain = (0..tokens)
            .step_by(block_tokens)
            .map(|first| {
                let count = block_tokens.min(tokens - first);
                let mut bytes = Vec::new();
                for tensor in [&sample.keys, &sample.values] {
                    for head in tensor.chunks_exact(tokens * dims) {
                        let part = head.get(first * dims..(first + count) * dims);
                        part.unwrap_or_default()
                            .iter()
                            .for_each(|number| store(dtype, *number, &mut bytes));
                    }
                }
                bytes
            })
            .collect();
        Ok(Self {
            layout,
            block_tokens,
            shape: sample.shape,
            plain,
        })
    }

    /// Wraps whole blocks of `block_tokens` tokens, in order, as a model produced them.
    pub fn sealed(layout: BlockLayout, block_tokens: usize, plain: Vec<Vec<u8>>) -> Self {
        Self {
            layout,
            block_tokens,
            shape: SampleShape {
                heads: usize::from(layout.layers) * usize::from(layout.kv_heads),
                tokens: plain.len() * block_tokens,
                dims: usize::from(layout.head_size),
                queries: 0,
            },
            plain,
        }
    }

    /// Returns the leading blocks that fit in `bytes`, and at least one.
    #[must_use]
    pub fn beginning(&self, bytes: usize) -> Self {
        let each = self.plain.first().map_or(1, Vec::len).max(1);
        let plain: Vec<Vec<u8>> = self
            .plain
            .iter()
            .take((bytes / each).max(1))
            .cloned()
            .collect();
        let shape = SampleShape {
            tokens: self.shape.tokens.min(plain.len() * self.block_tokens),
            ..self.shape
        };
        Self {
            plain,
            shape,
            ..*self
        }
    }

    /// Returns the shape of the contents, counting the heads of all layers. A model's own blocks have no queries.
    pub const fn shape(&self) -> SampleShape {
        self.shape
    }

    /// The total size of the blocks' unencoded numbers, in bytes.
    pub fn plain_bytes(&self) -> usize {
        self.plain.iter().map(Vec::len).sum()
    }

    /// The blocks' unencoded bytes.
    pub fn plain(&self) -> &[Vec<u8>] {
        &self.plain
    }

    /// The compression ratio: original bytes over stored bytes.
    pub fn ratio(&self, back: &ReadBack) -> f64 {
        self.plain_bytes() as f64 / back.stored_bytes as f64
    }

    /// Returns the stored bits per number.
    pub fn bits(&self, back: &ReadBack) -> f64 {
        self.layout.dtype.bytes() as f64 * 8.0 / self.ratio(back)
    }

    /// The blocks, as an encoder takes them.
    pub fn raw(&self) -> impl Iterator<Item = RawBlock<'_>> {
        self.plain.iter().enumerate().map(|(at, plain)| {
            let tokens = self.tokens_of(at);
            RawBlock {
                exact_tokens: if at == 0 { EXACT_TOKENS } else { 0 },
                ..RawBlock::new(
                    self.layout,
                    u32::try_from(tokens).unwrap_or(u32::MAX),
                    plain,
                )
            }
        })
    }

    fn tokens_of(&self, at: usize) -> usize {
        self.block_tokens
            .min(self.shape.tokens - at * self.block_tokens)
    }

    /// Keys and values as arrays, from each block's decoded bytes.
    pub(crate) fn arrays(&self, decoded: &[Vec<u8>]) -> (Vec<f32>, Vec<f32>) {
        let SampleShape {
            heads,
            tokens,
            dims,
            ..
        } = self.shape;
        let mut tensors = [
            vec![0.0; heads * tokens * dims],
            vec![0.0; heads * tokens * dims],
        ];
        let heads_each = usize::from(self.layout.kv_heads).max(1);
        for (at, bytes) in decoded.iter().enumerate() {
            let width = to_usize(self.layout.dtype.bytes());
            let count = self.tokens_of(at);
            // A layer's keys head by head, then its values, then the next layer.
            for (part, numbers) in bytes.chunks_exact(count * dims * width).enumerate() {
                let head = part / (2 * heads_each) * heads_each + part % heads_each;
                let first = (head * tokens + at * self.block_tokens) * dims;
                let target = tensors
                    .get_mut(part / heads_each % 2)
                    .and_then(|tensor| tensor.get_mut(first..first + count * dims));
                for (target, number) in target
                    .unwrap_or_default()
                    .iter_mut()
                    .zip(numbers.chunks_exact(width))
                {
                    *target = load(self.layout.dtype, number);
                }
            }
        }
        let [keys, values] = tensors;
        (keys, values)
    }
}

/// Blocks after encoding and decoding.
#[derive(Default)]
pub struct ReadBack {
    /// The blocks' bytes, decoded.
    pub plain: Vec<Vec<u8>>,
    /// The codec that each block was stored with.
    pub rungs: Vec<&'static str>,
    /// Bytes of all payloads.
    pub stored_bytes: usize,
}

impl ReadBack {
    /// Decodes the next stored block and appends it.
    ///
    /// # Panics
    /// If the payload does not decode; see [`decode`].
    pub fn take(&mut self, decoder: &mut Decoder, stored: &Stored, plain_bytes: usize) {
        let mut plain = vec![0; plain_bytes];
        decode(decoder, stored, &mut plain);
        self.plain.push(plain);
        self.rungs.push(stored.encoded.codec.name());
        self.stored_bytes += stored.payload.len();
    }
}

/// One block's payload.
pub struct Stored {
    /// The encoder's result.
    pub encoded: Encoded,
    /// The encoded bytes.
    pub payload: Vec<u8>,
}

/// Encodes a block.
///
/// # Panics
/// Never on blocks that [`Blocks::cut`] made.
pub fn encode(encoder: &mut Encoder, codec: Codec, block: &RawBlock<'_>) -> Stored {
    let mut payload = Vec::new();
    #[expect(
        clippy::expect_used,
        reason = "the lab's blocks have the bytes that their layout asks for"
    )]
    let encoded = encoder
        .encode(codec, block, &mut payload)
        .expect("a whole block");
    Stored { encoded, payload }
}

/// Decodes a freshly encoded payload into `plain`.
///
/// # Panics
/// If the payload does not decode: the codec is then broken, and no measurement is valid.
pub fn decode(decoder: &mut Decoder, stored: &Stored, plain: &mut [u8]) {
    if stored.encoded.codec == Codec::Raw {
        plain.copy_from_slice(&stored.payload);
        return;
    }
    #[expect(
        clippy::expect_used,
        reason = "our own payload decodes, or no figure means anything"
    )]
    let frame = Frame::parse(&stored.payload).expect("a frame of ours");
    #[expect(
        clippy::expect_used,
        reason = "our own payload decodes, or no figure means anything"
    )]
    decoder
        .decode(&frame, &stored.payload, plain)
        .expect("a payload of ours");
}

/// Rounds a sample's keys and values to `dtype`.
pub(super) fn round(dtype: Dtype, sample: &mut Sample) {
    let mut bytes = Vec::new();
    for number in sample.keys.iter_mut().chain(&mut sample.values) {
        bytes.clear();
        store(dtype, *number, &mut bytes);
        *number = load(dtype, &bytes);
    }
}

fn store(dtype: Dtype, number: f32, out: &mut Vec<u8>) {
    match dtype {
        Dtype::Bf16 => out.extend_from_slice(&bf16::from_f32(number).to_le_bytes()),
        Dtype::F16 => out.extend_from_slice(&f16::from_f32(number).to_le_bytes()),
        Dtype::F32 => out.extend_from_slice(&number.to_le_bytes()),
    }
}

fn load(dtype: Dtype, bytes: &[u8]) -> f32 {
    match (dtype, bytes) {
        (Dtype::Bf16, [a, b]) => bf16::from_le_bytes([*a, *b]).to_f32(),
        (Dtype::F16, [a, b]) => f16::from_le_bytes([*a, *b]).to_f32(),
        (Dtype::F32, [a, b, c, d]) => f32::from_le_bytes([*a, *b, *c, *d]),
        _ => f32::NAN,
    }
}

/// Error for a sample that cannot be split into blocks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the number of heads, dimensions or tokens exceeds the limit of a block layout, or a block has no tokens"
)]
pub struct BlocksError;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::codecs::profile::Profile;

    #[test]
    fn cutting_and_joining_gives_the_sample_back() {
        let shape = SampleShape {
            heads: 3,
            tokens: 150,
            dims: 32,
            queries: 2,
        };
        let sample = Sample::generate(Profile::Qwen, shape, 1);
        for dtype in [Dtype::Bf16, Dtype::F32] {
            let blocks = Blocks::cut(&sample, dtype, 64).expect("small");
            assert_eq!(blocks.plain().len(), 3);
            let (keys, values) = blocks.arrays(blocks.plain());
            assert!(keys == sample.keys && values == sample.values);
            assert_eq!(blocks.beginning(1).plain(), &blocks.plain()[..1]);
            assert_eq!(blocks.beginning(usize::MAX).plain(), blocks.plain());
        }
    }

    #[test]
    fn a_models_blocks_are_the_heads_of_all_its_layers() {
        let layout = BlockLayout {
            kind: BlockKind::Kv,
            dtype: Dtype::F32,
            layers: 2,
            kv_heads: 3,
            head_size: 1,
        };
        // Each number encodes its layer, tensor, head and token, in payload order.
        let block = |first: u16| -> Vec<u8> {
            let mut bytes = Vec::new();
            for part in 0..12 {
                let (layer, tensor, head) = (part / 6, part / 3 % 2, part % 3);
                for token in first..first + 2 {
                    let number = 100 * (layer * 3 + head) + 10 * tensor + token;
                    bytes.extend_from_slice(&f32::from(number).to_le_bytes());
                }
            }
            bytes
        };
        let blocks = Blocks::sealed(layout, 2, vec![block(0), block(2)]);
        let (keys, values) = blocks.arrays(blocks.plain());
        let expected = |tensor: u16| -> Vec<f32> {
            let numbers = (0..6).flat_map(|head| (0..4).map(move |token| (head, token)));
            numbers
                .map(|(head, token)| f32::from(100 * head + 10 * tensor + token))
                .collect()
        };
        assert_eq!((keys, values), (expected(0), expected(1)));
        assert_eq!((blocks.shape().heads, blocks.shape().tokens), (6, 4));
    }
}
