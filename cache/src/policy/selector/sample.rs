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
use crate::policy::chance::Chance;
use crate::policy::ghosts::hash_of;
use crate::policy::{Facts, Newcomer, path};

/// Blocks sampled at most, but for what chance adds.
pub(super) const SAMPLED_MAX: u32 = 8_192;

/// With fewer than this a higher rate is taken, if there is one.
const SAMPLED_MIN: u32 = 1_024;

/// Uses that wait to be judged; with so many they are judged before the request is over.
const ASKED_MAX: usize = 4_096;

/// Which keys are sampled.
#[derive(Clone, Copy, Debug)]
struct Rate {
    seed: u64,
    /// One block in two to the power of this.
    halvings: u32,
}

impl Rate {
    fn takes(self, key: &BlockKey) -> bool {
        let hash = || Chance::new(self.seed ^ hash_of(key)).next();
        self.halvings == 0 || self.halvings <= hash().leading_zeros()
    }
}

/// A use of a sampled block.
#[derive(Clone, Copy, Debug)]
pub(super) struct Asked {
    pub(super) key: BlockKey,
    /// The nearest sampled block before it.
    pub(super) parent: Option<BlockKey>,
    pub(super) facts: Facts,
}

/// A sampled block that is here.
#[derive(Clone, Copy, Debug)]
struct Known {
    facts: Facts,
    /// Number of the latest request that asked for it.
    request: u64,
}

/// The latest block that was asked for and not stored. What follows it in its chain comes without a parent.
#[derive(Clone, Copy, Debug)]
struct Refused {
    depth: u32,
    /// The nearest sampled block up to it.
    nearest: Option<BlockKey>,
}

/// The sampled blocks, and what was asked of them since it was last judged.
#[derive(Debug)]
pub(super) struct Sample {
    rate: Rate,
    /// Blocks that are here, sampled or not.
    present: u32,
    known: BTreeMap<u32, Known>,
    /// Of the known ones together.
    bytes: u64,
    /// Number of the request that is being served.
    request: u64,
    /// Blocks come after those that they follow.
    pub(super) asked: Vec<Asked>,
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
            asked: Vec::new(),
            refused: None,
        }
    }

    /// Sampled blocks that are here.
    pub(super) fn len(&self) -> usize {
        self.known.len()
    }

    /// What they take.
    pub(super) const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// One block in so many is sampled.
    pub(super) const fn one_in(&self) -> u32 {
        1 << self.rate.halvings
    }

    /// Whether what was asked for has to be judged now.
    pub(super) const fn is_full(&self) -> bool {
        self.asked.len() >= ASKED_MAX
    }

    /// Whether blocks with this key are sampled.
    pub(super) fn takes(&self, key: &BlockKey) -> bool {
        self.rate.takes(key)
    }

    /// A request begins.
    pub(super) const fn begin(&mut self) {
        self.request += 1;
        self.refused = None;
    }

    /// A block was stored, so somebody had asked for it in vain.
    pub(super) fn admit(&mut self, forest: &Forest, id: BlockId, facts: &Facts) {
        self.present += 1;
        let key = forest.key(id);
        if !self.takes(key) {
            return;
        }
        let parent = match forest.parent(id) {
            Some(parent) => self.nearest(forest, parent),
            None => self
                .refused_before(facts.depth)
                .and_then(|refused| refused.nearest),
        };
        let known = Known {
            facts: *facts,
            request: self.request,
        };
        self.known.insert(id.0, known);
        self.bytes += facts.bytes;
        self.asked.push(Asked {
            key: *key,
            parent,
            facts: *facts,
        });
    }

    /// A block was asked for in vain and not stored either.
    pub(super) fn refuse(&mut self, forest: &Forest, newcomer: &Newcomer<'_>) {
        let Newcomer { key, facts, .. } = *newcomer;
        let parent = match newcomer.parent {
            Some(parent) => self.nearest(forest, parent),
            None if newcomer.is_orphan => match self.refused_before(facts.depth) {
                Some(refused) => refused.nearest,
                None => return, // Nobody knows what leads to it.
            },
            None => None,
        };
        let is_sampled = self.takes(key);
        if is_sampled {
            let key = *key;
            self.asked.push(Asked { key, parent, facts });
        }
        self.refused = Some(Refused {
            depth: facts.depth,
            nearest: if is_sampled { Some(*key) } else { parent },
        });
    }

    /// A block was used, and all before it; each counts once a request.
    pub(super) fn touch(&mut self, forest: &Forest, id: BlockId) {
        let first = self.asked.len();
        for id in path(forest, id) {
            let key = forest.key(id);
            if !self.rate.takes(key) {
                continue;
            }
            let Some(known) = self.known.get_mut(&id.0) else {
                continue;
            };
            let after = self.asked.get_mut(first..).and_then(<[Asked]>::last_mut);
            if let Some(after) = after {
                after.parent = Some(*key);
            }
            if std::mem::replace(&mut known.request, self.request) == self.request {
                break; // And so were all above it.
            }
            self.asked.push(Asked {
                key: *key,
                parent: None,
                facts: known.facts,
            });
        }
        if let Some(chain) = self.asked.get_mut(first..) {
            chain.reverse();
        }
    }

    /// A block is stored in another form.
    pub(super) fn revise(&mut self, id: BlockId, facts: &Facts) {
        if let Some(known) = self.known.get_mut(&id.0) {
            self.bytes = self.bytes - known.facts.bytes + facts.bytes;
            known.facts = *facts;
        }
    }

    /// A block goes.
    pub(super) fn leave(&mut self, id: BlockId) {
        self.present -= 1;
        if let Some(known) = self.known.remove(&id.0) {
            self.bytes -= known.facts.bytes;
        }
    }

    /// Takes another rate when too many or too few blocks are sampled. Answers whether it did: what was judged so far was another
    /// sample.
    pub(super) fn fit(&mut self, forest: &Forest) -> bool {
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
            .retain(|id, _| rate.takes(forest.key(BlockId(*id))));
        self.bytes = self.known.values().map(|known| known.facts.bytes).sum();
        self.asked.clear();
        true
    }

    /// The nearest sampled block from this one upwards.
    fn nearest(&self, forest: &Forest, id: BlockId) -> Option<BlockKey> {
        let is_sampled =
            |id: &BlockId| self.takes(forest.key(*id)) && self.known.contains_key(&id.0);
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

    const FACTS: Facts = Facts {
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
        sample.admit(forest, id, &FACTS);
        id
    }

    #[test]
    fn few_blocks_are_all_sampled_and_of_many_about_as_many() {
        let (mut forest, mut sample) = (Forest::new(), Sample::new(7));
        let mut ids = Vec::new();
        for number in 0..100_000 {
            ids.push(store(&mut forest, &mut sample, number, None));
            sample.fit(&forest);
            sample.asked.clear();
            let sampled = u32::try_from(sample.len()).unwrap();
            if number < SAMPLED_MAX {
                assert_eq!(sampled, number + 1);
            } else {
                assert!((3_700..8_800).contains(&sampled), "{sampled} of {number}");
            }
        }
        assert_eq!(sample.one_in(), 16);
        for id in ids {
            sample.leave(id);
            sample.fit(&forest);
            forest.remove(id);
        }
        assert_eq!((sample.one_in(), sample.bytes()), (1, 0));
    }

    #[test]
    fn what_is_sampled_of_a_chain_is_a_chain() {
        let (mut forest, mut sample) = (Forest::new(), Sample::new(7));
        sample.rate.halvings = 2;
        let mut last = store(&mut forest, &mut sample, 0, None);
        for number in 1..200 {
            last = store(&mut forest, &mut sample, number, Some(number - 1));
        }
        let expected: Vec<BlockKey> = (0..200).map(key).filter(|key| sample.takes(key)).collect();
        assert!(20 < expected.len() && expected.len() < 90);
        let check = |sample: &mut Sample| {
            let parents = std::iter::once(None).chain(expected.iter().copied().map(Some));
            let asked = std::mem::take(&mut sample.asked);
            assert_eq!(asked.len(), expected.len());
            for ((asked, key), parent) in asked.iter().zip(&expected).zip(parents) {
                assert_eq!((asked.key, asked.parent), (*key, parent));
            }
        };
        check(&mut sample); // As they were stored,
        sample.touch(&forest, last);
        assert!(sample.asked.is_empty(), "the same request");
        sample.begin();
        sample.touch(&forest, last);
        check(&mut sample); // and as they were used.
    }

    #[test]
    fn blocks_that_are_refused_are_asked_for_all_the_same() {
        let (mut forest, mut sample) = (Forest::new(), Sample::new(7));
        let root = store(&mut forest, &mut sample, 0, None);
        let refuse = |sample: &mut Sample, number: u32, parent| {
            let newcomer = Newcomer {
                key: &key(number),
                parent,
                is_orphan: parent.is_none(),
                facts: Facts {
                    depth: number,
                    ..FACTS
                },
            };
            sample.refuse(&forest, &newcomer);
        };
        refuse(&mut sample, 1, Some(root));
        refuse(&mut sample, 2, None);
        refuse(&mut sample, 9, None); // Nothing that was asked for leads to it.
        let parents: Vec<_> = sample.asked.iter().map(|asked| asked.parent).collect();
        assert_eq!(parents, [None, Some(key(0)), Some(key(1))]);
        assert_eq!((sample.len(), sample.bytes()), (1, 2));
    }
}
