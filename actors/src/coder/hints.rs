//! Remembers the codec last chosen for each block shape and quality setting, as the start of the next search. Every block is
//! still checked against its contract.
//!
//! Trying every codec from the smallest costs several encodings per block, and neighbouring blocks usually end at the same one. A
//! search therefore starts one level coarser than the last result. Errors grow with each level, so if that level is too coarse,
//! all coarser ones are too.

use std::collections::BTreeMap;

use ultrakv_cache::{BlockLayout, Codec};

use super::encoding::Encoding;

/// Blocks from one comparison of the two exact rungs to the next: it costs a sixteenth of an encoding.
const LOOK_EVERY: u32 = 16;
/// Shapes and wishes remembered. A node has a model or a few, and as many wishes as its services have contracts; what is more begins at the
/// bottom each time.
const KNOWN_MAX: usize = 256;

/// The rungs below [`Codec::Planes`], in order.
const LOSSY: [Codec; 5] = [
    Codec::Int8,
    Codec::Fp8,
    Codec::Int4,
    Codec::Entropy,
    Codec::Archive,
];

/// What was learned.
#[derive(Debug, Default)]
pub(super) struct Hints(BTreeMap<(BlockLayout, Encoding), Hint>);

#[derive(Debug)]
struct Hint {
    taken: Codec,
    blocks: u32,
}

impl Hints {
    /// Where to begin; none to begin at the bottom, knowing nothing.
    pub(super) fn begin(&mut self, layout: BlockLayout, encoding: Encoding) -> Option<Codec> {
        let hint = self.0.get_mut(&(layout, encoding))?;
        hint.blocks = hint.blocks.wrapping_add(1);
        let looks = hint.blocks.is_multiple_of(LOOK_EVERY);
        match encoding {
            // Two exact rungs only: a look compares them.
            Encoding::Raw | Encoding::Late(_) | Encoding::Exact { .. } => {
                (!looks).then_some(hint.taken)
            }
            Encoding::Lossy(_) => {
                let mut further = LOSSY.into_iter().filter(|codec| *codec > hint.taken);
                Some(further.next().unwrap_or(hint.taken))
            }
        }
    }

    /// What a block became.
    pub(super) fn learn(&mut self, layout: BlockLayout, encoding: Encoding, taken: Codec) {
        if let Some(hint) = self.0.get_mut(&(layout, encoding)) {
            hint.taken = taken;
        } else if self.0.len() < KNOWN_MAX {
            let hint = Hint { taken, blocks: 0 };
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
    fn a_block_begins_one_rung_below_the_last_and_exact_rungs_are_compared_now_and_then() {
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
        let begun = (0..LOOK_EVERY).map(|_| hints.begin(LAYOUT, exact));
        assert_eq!(begun.filter(Option::is_none).count(), 1);
    }

    #[test]
    fn what_is_remembered_is_bounded() {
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
