//! Samples the blocks, and the requests for them, on which the candidate policies are compared.
//!
//! # Source
//! Blocks are sampled by key hash, so every use of a sampled block is seen: Waldspurger, Park, Garthwaite, Ahmad, "Efficient MRC
//! construction with SHARDS", FAST 2015. We add that a block is linked to its nearest sampled ancestor, so a sampled chain is a
//! shorter chain and is evicted from its end.
//!
//! # Sampling rate
//! All blocks are sampled up to [`SAMPLED_MAX`]; beyond that one in two, one in four and so on. The sample at a higher rate
//! includes the sample at every lower rate.

use std::collections::BTreeMap;

use crate::forest::{BlockId, Forest};
use crate::key::BlockKey;
use crate::policy::ghosts::hash_of;
use crate::policy::rng::SplitMix64;
use crate::policy::{BlockInfo, IncomingBlock, path};

/// Maximum number of sampled blocks, apart from random variation.
pub(super) const SAMPLED_MAX: u32 = 8_192;

/// With fewer sampled blocks, the sampling rate is raised if possible.
const SAMPLED_MIN: u32 = 1_024;

/// Maximum pending accesses. At this limit they are evaluated before the request ends.
const ACCESSES_MAX: usize = 4_096;

/// Which keys are sampled.
#[derive(Clone, Copy, Debug)]
struct Rate {
    seed: u64,
    /// One block in two to the power of this.
    halvings: u32,
}

impl Rate {
    fn includes(self, key: &BlockKey) -> bool {
        let hash = || SplitMix64::new(self.seed ^ hash_of(key)).next();
        self.halvings == 0 || self.halvings <= hash().leading_zeros()
    }
}

/// A use of a sampled block.
#[derive(Clone, Copy, Debug)]
pub(super) struct Access {
    pub(super) key: BlockKey,
    /// Its nearest sampled ancestor.
    pub(super) parent: Option<BlockKey>,
    pub(super) info: BlockInfo,
}

/// A sampled block that is present.
#[derive(Clone, Copy, Debug)]
struct SampledBlock {
    info: BlockInfo,
    /// Number of the latest request that accessed it.
    request: u64,
}

/// The latest block that was not admitted. Its successor in the chain arrives without a parent.
#[derive(Clone, Copy, Debug)]
struct Refused {
    depth: u32,
    /// The nearest sampled block at or before it.
    nearest: Option<BlockKey>,
}

/// The sampled blocks, and their accesses since the last evaluation.
#[derive(Debug)]
pub(super) struct Sample {
    rate: Rate,
    /// Number of present blocks, sampled or not.
    present: u32,
    known: BTreeMap<u32, SampledBlock>,
    /// Total bytes of the sampled blocks.
    bytes: u64,
    /// Number of the request that is being served.
    request: u64,
    /// Pending accesses, parents before children.
    pub(super) accesses: Vec<Access>,
    refused: Option<Refused>,
}

impl Sample {
    pub(super) const fn new(seed: u64) -> Self {
        Self {
            rate: Rate { seed, halvings: 0 },
            present: 0,
            known: BTreeMap::new(),
            bytes: 0,
            request: 1,
            accesses: Vec::new(),
            refused: None,
        }
    }

    /// Number of sampled blocks that are present.
    pub(super) fn len(&self) -> usize {
        self.known.len()
    }

    /// Total bytes of the sampled blocks.
    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// One block in so many is sampled.
    pub(super) const fn one_in(&self) -> u32 {
        1 << self.rate.halvings
    }

    /// Whether the pending accesses must be evaluated now.
    pub(super) const fn is_full(&self) -> bool {
        self.accesses.len() >= ACCESSES_MAX
    }

    /// Whether blocks with this key are sampled.
    pub(super) fn includes(&self, key: &BlockKey) -> bool {
        self.rate.includes(key)
    }

    /// A request begins.
    pub(super) const fn begin(&mut self) {
        self.request += 1;
        self.refused = None;
    }

    /// Records a stored block, which implies a miss.
    pub(super) fn admit(&mut self, forest: &Forest, id: BlockId, info: &BlockInfo) {
        self.present += 1;
        let key = forest.key(id);
        if !self.includes(key) {
            return;
        }
        let parent = match forest.parent(id) {
            Some(parent) => self.nearest(forest, parent),
            None => self
                .refused_before(info.depth)
                .and_then(|refused| refused.nearest),
        };
        let known = SampledBlock {
            info: *info,
            request: self.request,
        };
        self.known.insert(id.0, known);
        self.bytes += info.bytes;
        self.accesses.push(Access {
            key: *key,
            parent,
            info: *info,
        });
    }

    /// Records a miss on a block that was not admitted.
    pub(super) fn refuse(&mut self, forest: &Forest, incoming: &IncomingBlock<'_>) {
        let IncomingBlock {
            key, facts: info, ..
        } = *incoming;
        let parent = match incoming.parent {
            Some(parent) => self.nearest(forest, parent),
            None if incoming.is_orphan => match self.refused_before(info.depth) {
                Some(refused) => refused.nearest,
                None => return, // Its ancestors are unknown.
            },
            None => None,
        };
        let is_sampled = self.includes(key);
        if is_sampled {
            let key = *key;
            self.accesses.push(Access { key, parent, info });
        }
        self.refused = Some(Refused {
            depth: info.depth,
            nearest: if is_sampled { Some(*key) } else { parent },
        });
    }

    /// Records a use of a block and its ancestors. Each counts once per request.
    pub(super) fn touch(&mut self, forest: &Forest, id: BlockId) {
        let first = self.accesses.len();
        for id in path(forest, id) {
            let key = forest.key(id);
            if !self.rate.includes(key) {
                continue;
            }
            let Some(known) = self.known.get_mut(&id.0) else {
                continue;
            };
            let after = self
                .accesses
                .get_mut(first..)
                .and_then(<[Access]>::last_mut);
            if let Some(after) = after {
                after.parent = Some(*key);
            }
            if std::mem::replace(&mut known.request, self.request) == self.request {
                break; // This request has already counted all its ancestors too.
            }
            self.accesses.push(Access {
                key: *key,
                parent: None,
                info: known.info,
            });
        }
        if let Some(chain) = self.accesses.get_mut(first..) {
            chain.reverse();
        }
    }

    /// Updates a block's size and cost after it was re-encoded.
    pub(super) fn revise(&mut self, id: BlockId, info: &BlockInfo) {
        if let Some(known) = self.known.get_mut(&id.0) {
            self.bytes = self.bytes - known.info.bytes + info.bytes;
            known.info = *info;
        }
    }

    /// Records a block's removal.
    pub(super) fn remove(&mut self, id: BlockId) {
        self.present -= 1;
        if let Some(known) = self.known.remove(&id.0) {
            self.bytes -= known.info.bytes;
        }
    }

    /// Changes the rate if too many or too few blocks are sampled. Returns whether it did, which invalidates earlier evaluations.
    pub(super) fn adjust_rate(&mut self, forest: &Forest) -> bool {
        let Rate { seed, halvings } = self.rate;
        let sampled = self.present >> halvings;
        if sampled <= SAMPLED_MAX && (halvings == 0 || SAMPLED_MIN <= sampled) {
            return false;
        }
        let halvings = (0..u32::BITS).find(|halvings| self.present >> halvings <= SAMPLED_MAX / 2);
        let rate = Rate {
            seed,
            halvings: halvings.unwrap_or(0),
        };
        self.rate = rate;
        self.known
            .retain(|id, _| rate.includes(forest.key(BlockId(*id))));
        self.bytes = self.known.values().map(|known| known.info.bytes).sum();
        self.accesses.clear();
        true
    }

    /// The nearest sampled block from this one upwards.
    fn nearest(&self, forest: &Forest, id: BlockId) -> Option<BlockKey> {
        let is_sampled =
            |id: &BlockId| self.includes(forest.key(*id)) && self.known.contains_key(&id.0);
        path(forest, id).find(is_sampled).map(|id| *forest.key(id))
    }

    /// The block that was refused last, if one at this depth may follow it.
    fn refused_before(&self, depth: u32) -> Option<Refused> {
        self.refused
            .filter(|refused| refused.depth.checked_add(1) == Some(depth))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::forest::Inserted;

    const INFO: BlockInfo = BlockInfo {
        bytes: 2,
        depth: 0,
        cost: 1.0,
    };

    fn key(number: u32) -> BlockKey {
        BlockKey::from_bytes(*blake3::hash(&number.to_le_bytes()).as_bytes())
    }

    fn store(
        forest: &mut Forest,
        sample: &mut Sample,
        number: u32,
        parent: Option<u32>,
    ) -> BlockId {
        let Inserted::New(id) = forest.insert(&key(number), parent.map(key).as_ref()) else {
            panic!("keys are new")
        };
        sample.admit(forest, id, &INFO);
        id
    }

    #[test]
    fn sample_size_stays_bounded() {
        let (mut forest, mut sample) = (Forest::new(), Sample::new(7));
        let mut ids = Vec::new();
        for number in 0..100_000 {
            ids.push(store(&mut forest, &mut sample, number, None));
            sample.adjust_rate(&forest);
            sample.accesses.clear();
            let sampled = u32::try_from(sample.len()).unwrap();
            if number < SAMPLED_MAX {
                assert_eq!(sampled, number + 1);
            } else {
                assert!((3_700..8_800).contains(&sampled), "{sampled} of {number}");
            }
        }
        assert_eq!(sample.one_in(), 16);
        for id in ids {
            sample.remove(id);
            sample.adjust_rate(&forest);
            forest.remove(id);
        }
        assert_eq!((sample.one_in(), sample.bytes()), (1, 0));
    }

    #[test]
    fn sampled_blocks_of_a_chain_form_a_chain() {
        let (mut forest, mut sample) = (Forest::new(), Sample::new(7));
        sample.rate.halvings = 2;
        let mut last = store(&mut forest, &mut sample, 0, None);
        for number in 1..200 {
            last = store(&mut forest, &mut sample, number, Some(number - 1));
        }
        let expected: Vec<BlockKey> = (0..200)
            .map(key)
            .filter(|key| sample.includes(key))
            .collect();
        assert!(20 < expected.len() && expected.len() < 90);
        let check = |sample: &mut Sample| {
            let parents = std::iter::once(None).chain(expected.iter().copied().map(Some));
            let accesses = std::mem::take(&mut sample.accesses);
            assert_eq!(accesses.len(), expected.len());
            for ((accesses, key), parent) in accesses.iter().zip(&expected).zip(parents) {
                assert_eq!((accesses.key, accesses.parent), (*key, parent));
            }
        };
        check(&mut sample); // As they were stored,
        sample.touch(&forest, last);
        assert!(sample.accesses.is_empty(), "the same request");
        sample.begin();
        sample.touch(&forest, last);
        check(&mut sample); // and as they were used.
    }

    #[test]
    fn refused_blocks_count_as_accesses() {
        let (mut forest, mut sample) = (Forest::new(), Sample::new(7));
        let root = store(&mut forest, &mut sample, 0, None);
        let refuse = |sample: &mut Sample, number: u32, parent| {
            let incoming = IncomingBlock {
                key: &key(number),
                parent,
                is_orphan: parent.is_none(),
                facts: BlockInfo {
                    depth: number,
                    ..INFO
                },
            };
            sample.refuse(&forest, &incoming);
        };
        refuse(&mut sample, 1, Some(root));
        refuse(&mut sample, 2, None);
        refuse(&mut sample, 9, None); // No accessed block leads to it.
        let parents: Vec<_> = sample
            .accesses
            .iter()
            .map(|accesses| accesses.parent)
            .collect();
        assert_eq!(parents, [None, Some(key(0)), Some(key(1))]);
        assert_eq!((sample.len(), sample.bytes()), (1, 2));
    }
}
