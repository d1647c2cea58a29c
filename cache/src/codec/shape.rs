//! The division of a block into layers, tensors (K, V or latent), tiles (one head) and segments (tokens that share scales).

use crate::layout::{BlockKind, BlockLayout};

/// Minimum tokens for per-channel scales. With fewer, two 16-bit numbers per channel cost more than they save.
const CHANNEL_TOKENS_MIN: usize = 48;
/// Minimum tokens for a lossy codec.
const LOSSY_TOKENS_MIN: usize = 8;
/// Minimum dimensions for a lossy codec.
const LOSSY_DIMS_MIN: usize = 16;
/// Maximum dimensions for a lossy codec: the size of the scratch space for one row.
pub(super) const LOSSY_DIMS_MAX: usize = 1024;
/// Maximum bytes of a tensor, because positions and lengths are 32-bit.
pub(super) const TENSOR_BYTES_MAX: usize = 1 << 31;

/// A tensor's role in attention.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    /// The tensor holds keys, or a latent that serves as keys and values. A few channels have large means.
    Key,
    /// The tensor holds attention values, which have no outlier channels.
    Value,
}

/// One tensor of one layer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Tensor {
    pub(super) role: Role,
    pub(super) heads: usize,
    pub(super) tokens: usize,
    pub(super) dims: usize,
    /// Leading tokens of each head that are stored exactly.
    pub(super) exact: usize,
}

impl Tensor {
    /// The number of tokens per head that the codec encodes, after those that are stored exactly.
    pub(super) const fn coded(&self) -> usize {
        self.tokens - self.exact
    }

    /// Number of values in one head's encoded tokens.
    pub(super) const fn coded_numbers(&self) -> usize {
        self.coded() * self.dims
    }

    /// Whether there are enough tokens for per-channel scales.
    pub(super) const fn by_channel(&self) -> bool {
        self.coded() >= CHANNEL_TOKENS_MIN
    }

    /// Splits the encoded tokens as evenly as possible into segments of at most `tokens_max` tokens, and returns their lengths in
    /// order.
    pub(super) fn segments(&self, tokens_max: usize) -> impl Iterator<Item = usize> + use<> {
        let tokens = self.coded();
        let count = tokens.div_ceil(tokens_max);
        (0..count).map(move |at| tokens * (at + 1) / count - tokens * at / count)
    }
}

/// The tensors of every layer of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Shape {
    pub(super) layers: usize,
    /// The size of one unencoded layer of the block, in bytes.
    pub(super) layer_bytes: usize,
    /// The first tensor of a layer.
    pub(super) first: Tensor,
    /// Whether a layer's key tensor is followed by a value tensor of the same size.
    pub(super) paired: bool,
}

impl Shape {
    /// The shape of `tokens` tokens of this layout; `None` if the layout is opaque, empty or too large.
    pub(super) fn of(layout: &BlockLayout, tokens: u32, exact: u16) -> Option<Self> {
        let paired = match layout.kind {
            BlockKind::Kv => true,
            BlockKind::Latent => false,
            BlockKind::Opaque => return None,
        };
        let all = usize::try_from(layout.payload_bytes(tokens)?).ok()?;
        let layers = usize::from(layout.layers);
        let tokens = usize::try_from(tokens).ok()?;
        if all == 0 || all / layers > TENSOR_BYTES_MAX {
            return None;
        }
        let first = Tensor {
            role: Role::Key,
            heads: usize::from(layout.kv_heads),
            tokens,
            dims: usize::from(layout.head_size),
            exact: usize::from(exact).min(tokens),
        };
        Some(Self {
            layers,
            layer_bytes: all / layers,
            first,
            paired,
        })
    }

    /// Whether lossy codecs support this shape: enough tokens, and an even number of dimensions within the limits.
    pub(super) const fn suits_lossy(&self) -> bool {
        let Tensor { dims, .. } = self.first;
        self.first.coded() >= LOSSY_TOKENS_MIN
            && dims >= LOSSY_DIMS_MIN
            && dims <= LOSSY_DIMS_MAX
            && dims.is_multiple_of(2)
    }

    /// The tensors of a layer, in order.
    pub(super) fn tensors(&self) -> impl Iterator<Item = Tensor> + use<> {
        let second = self.paired.then_some(Tensor {
            role: Role::Value,
            ..self.first
        });
        std::iter::once(self.first).chain(second)
    }

    /// Bytes of one tensor.
    pub(super) const fn tensor_bytes(&self) -> usize {
        if self.paired {
            self.layer_bytes / 2
        } else {
            self.layer_bytes
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_cover_all_tokens_evenly_and_within_the_limit() {
        for tokens in 1..600 {
            let tensor = Tensor {
                role: Role::Key,
                heads: 1,
                tokens: tokens + 3,
                dims: 16,
                exact: 3,
            };
            let lengths: Vec<usize> = tensor.segments(128).collect();
            assert_eq!(lengths.iter().sum::<usize>(), tokens);
            let (least, tokens_max) = (lengths.iter().min(), lengths.iter().max());
            assert!(
                tokens_max <= Some(&128) && tokens_max.unwrap() - least.unwrap() <= 1,
                "{lengths:?}"
            );
        }
    }
}
