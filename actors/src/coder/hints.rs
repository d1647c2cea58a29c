//! Remembers the codec last chosen for each block shape and quality setting, as the start of the next search. Every block is
//! still checked against its contract.
//!
//! Trying every codec from the smallest costs several encodings per block, and neighbouring blocks usually end at the same one. A
//! search therefore starts one level coarser than the last result. Errors grow with each level, so if that level is too coarse,
//! all coarser ones are too.

use std::collections::BTreeMap;

use ultrakv_cache::{BlockLayout, Codec};

use super::encoding::Encoding;

/// The two lossless codecs are compared once per this many blocks, which costs a sixteenth of an encoding per block.
const COMPARE_EVERY: u32 = 16;
/// Most pairs of layout and encoding that are remembered. A node has few models, and one encoding per contract; further pairs
/// always search from the coarsest codec.
const KNOWN_MAX: usize = 256;

/// The codecs coarser than [`Codec::Planes`], from finest to coarsest.
const LOSSY: [Codec; 5] = [
    Codec::Int8,
    Codec::Fp8,
    Codec::Int4,
    Codec::Entropy,
    Codec::Archive,
];

/// The codec last chosen for each layout and encoding.
#[derive(Debug, Default)]
pub(super) struct Hints(BTreeMap<(BlockLayout, Encoding), Hint>);

#[derive(Debug)]
struct Hint {
    chosen: Codec,
    blocks: u32,
}

impl Hints {
    /// Returns the codec to start the search with, or `None` for a full search.
    pub(super) fn begin(&mut self, layout: BlockLayout, encoding: Encoding) -> Option<Codec> {
        let hint = self.0.get_mut(&(layout, encoding))?;
        hint.blocks = hint.blocks.wrapping_add(1);
        let should_compare = hint.blocks.is_multiple_of(COMPARE_EVERY);
        match encoding {
            // There are only two lossless codecs; `None` makes the worker compare them.
            Encoding::Raw | Encoding::Late(_) | Encoding::Exact { .. } => {
                (!should_compare).then_some(hint.chosen)
            }
            Encoding::Lossy(_) => {
                let mut further = LOSSY.into_iter().filter(|codec| *codec > hint.chosen);
                Some(further.next().unwrap_or(hint.chosen))
            }
        }
    }

    /// Records the codec that was chosen for a block.
    pub(super) fn learn(&mut self, layout: BlockLayout, encoding: Encoding, chosen: Codec) {
        if let Some(hint) = self.0.get_mut(&(layout, encoding)) {
            hint.chosen = chosen;
        } else if self.0.len() < KNOWN_MAX {
            let hint = Hint { chosen, blocks: 0 };
            self.0.insert((layout, encoding), hint);
        }
    }
}

#[cfg(test)]
mod tests {
    use ultrakv_cache::{BlockKind, Dtype};

    use super::*;
    use crate::coder::Quality;

    const LAYOUT: BlockLayout = BlockLayout {
        kind: BlockKind::Kv,
        dtype: Dtype::Bf16,
        layers: 1,
        kv_heads: 1,
        head_size: 64,
    };

    #[test]
    fn search_starts_one_level_coarser_and_lossless_codecs_are_compared_periodically() {
        let lossy = Encoding::Lossy(Quality {
            error_ppm: 10_000,
            coarsest: Codec::Entropy,
        });
        let mut hints = Hints::default();
        assert_eq!(hints.begin(LAYOUT, lossy), None);
        hints.learn(LAYOUT, lossy, Codec::Int8);
        assert_eq!(hints.begin(LAYOUT, lossy), Some(Codec::Fp8));
        hints.learn(LAYOUT, lossy, Codec::Planes);
        assert_eq!(hints.begin(LAYOUT, lossy), Some(Codec::Int8));

        let exact = Encoding::Exact {
            coarsest: Codec::Planes,
        };
        assert_eq!(hints.begin(LAYOUT, exact), None, "another wish");
        hints.learn(LAYOUT, exact, Codec::Exponent);
        let begun = (0..COMPARE_EVERY).map(|_| hints.begin(LAYOUT, exact));
        assert_eq!(begun.filter(Option::is_none).count(), 1);
    }

    #[test]
    fn hints_are_bounded() {
        let mut hints = Hints::default();
        for error_ppm in 0..1_000 {
            let lossy = Encoding::Lossy(Quality {
                error_ppm,
                coarsest: Codec::Int4,
            });
            hints.learn(LAYOUT, lossy, Codec::Int8);
        }
        assert_eq!(hints.0.len(), KNOWN_MAX);
    }
}
