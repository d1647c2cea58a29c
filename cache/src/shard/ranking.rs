//! Orders a shard's blocks as whole chains, by the scores of their leaves.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use ultrakv_base::to_u64;

use super::Shard;
use super::orders::Order;
use crate::event::Pin;
use crate::forest::BlockId;
use crate::key::BlockKey;
use crate::policy::{BlockUses, as_f64, path};
use crate::slab::Slab;

/// A block of [`Shard::chains_by_value`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RankedBlock {
    /// The block's key.
    pub key: BlockKey,
    /// The length of its payload.
    pub payload_bytes: u64,
    /// The checksum in its header.
    pub checksum: u64,
}

struct Leaf {
    id: BlockId,
    /// Hard pins are evicted after soft ones, and those after the rest.
    pin_rank: u8,
    /// The policy's score, and later the share of that policy's leaves that are evicted no later.
    score: f64,
    uses: BlockUses,
}

/// Reorders leaves that are sorted by score. Learned scores are rough, and lean towards long chains, of which few would fill a short
/// flush. So those within a factor of two count as equal, and their uses decide.
fn rank_similar_by_uses(mut leaves: &mut [Leaf]) {
    while let Some((best, others)) = leaves.split_last() {
        let first_similar = others.partition_point(|leaf| leaf.score < best.score / 2.0);
        let (worse, similar) = leaves.split_at_mut(first_similar);
        similar.sort_by_key(|leaf| (leaf.uses.hits, Reverse(leaf.uses.age)));
        leaves = worse;
    }
}

impl Shard {
    /// All visible blocks but replaced checkpoints as chains, the most valuable first. A chain ends at a leaf, and begins behind the
    /// blocks of earlier ones.
    pub fn chains_by_value(&self) -> Vec<Vec<RankedBlock>> {
        let ranked = |id: BlockId| {
            let header = self.table.records[id.0].header();
            RankedBlock {
                key: *self.forest.key(id),
                payload_bytes: header.payload_bytes,
                checksum: header.checksum,
            }
        };
        let mut leaves = self.ranked_leaves(&self.blocks_where(|_| true), rank_similar_by_uses);
        leaves.reverse();
        let visible = |chain: Vec<BlockId>| {
            chain
                .into_iter()
                .filter(|id| self.is_live(*id) && !self.is_replaced(*id))
                .map(ranked)
                .collect()
        };
        self.chains(leaves).map(visible).collect()
    }

    pub(super) fn blocks_where(&self, is_selected: impl Fn(BlockId) -> bool) -> Vec<BlockId> {
        let ids = (0..self.forest.slots()).map(BlockId);
        ids.filter(|id| self.table.records[id.0].is_stored() && is_selected(*id))
            .collect()
    }

    /// For each leaf in turn, the blocks up to it that no earlier leaf needed, parents first.
    pub(super) fn chains(&self, leaves: Vec<BlockId>) -> impl Iterator<Item = Vec<BlockId>> {
        let mut is_seen = Slab::<bool>::new();
        is_seen.grow_to(self.forest.slots());
        leaves.into_iter().map(move |leaf| {
            let mut chain =
                Vec::from_iter(path(&self.forest, leaf).take_while(|id| !is_seen[id.0]));
            for id in &chain {
                is_seen[id.0] = true;
            }
            chain.reverse();
            chain
        })
    }

    /// Returns the leaves among `blocks`, in eviction order.
    pub(super) fn leaves_by_score(&self, blocks: &[BlockId]) -> Vec<BlockId> {
        self.ranked_leaves(blocks, |_| {})
    }

    /// Sorts each policy's leaves by score, and passes them to `reorder`. Scores of different policies do not compare, so their leaves
    /// alternate in the result.
    fn ranked_leaves(&self, blocks: &[BlockId], reorder: fn(&mut [Leaf])) -> Vec<BlockId> {
        let mut by_policy = BTreeMap::<Order, Vec<Leaf>>::new();
        for &id in blocks.iter().filter(|id| self.forest.is_leaf(**id)) {
            by_policy
                .entry(self.order_of(id))
                .or_default()
                .push(self.leaf(id));
        }
        let mut all = Vec::new();
        for mut leaves in by_policy.into_values() {
            leaves.sort_by(|a, b| {
                a.score
                    .total_cmp(&b.score)
                    .then(b.uses.age.cmp(&a.uses.age))
            });
            reorder(&mut leaves);
            let total = as_f64(to_u64(leaves.len()));
            for (leaf, place) in leaves.iter_mut().zip(1..) {
                leaf.score = as_f64(place) / total;
            }
            all.append(&mut leaves);
        }
        all.sort_by(|a, b| {
            a.pin_rank
                .cmp(&b.pin_rank)
                .then(a.score.total_cmp(&b.score))
        });
        all.into_iter().map(|leaf| leaf.id).collect()
    }

    fn leaf(&self, id: BlockId) -> Leaf {
        let policy = self.policy(self.order_of(id));
        let pin_rank = match self.table.records[id.0].pin() {
            Pin::None => 0,
            Pin::Soft => 1,
            Pin::Hard => 2,
        };
        Leaf {
            id,
            pin_rank,
            score: policy.explain(&self.forest, id).score,
            uses: policy.uses(id),
        }
    }
}
