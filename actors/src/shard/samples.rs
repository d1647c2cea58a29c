//! The block shard's side of the checks of blocks in memory.

use ultrakv_cache::Sample;
use ultrakv_cache::{ArenaId, BlockKey};

use super::lease::LentBlock;
use super::state::ShardState;

/// A block that was loaded with less than a full check.
pub(crate) struct Unhashed {
    pub(crate) key: BlockKey,
    pub(crate) arena: ArenaId,
    pub(crate) block: LentBlock,
}

impl ShardState {
    /// Gives restored blocks their samples, and removes those without one, which are damaged.
    pub(super) fn record_verified(&mut self, results: Vec<(BlockKey, Option<Sample>)>) {
        let mut are_intact = Vec::with_capacity(results.len());
        for (key, sample) in results {
            if let Some(sample) = sample {
                self.shard.restore_sample(&key, sample);
            }
            are_intact.push((key, sample.is_some()));
        }
        self.run(|shard, effects| shard.record_verified(&are_intact, effects));
    }

    pub(super) fn take_samples(&mut self, blocks: Vec<(BlockKey, u64)>) -> Vec<Option<Sample>> {
        let take = |(key, checksum)| self.shard.take_sample(&key, checksum);
        blocks.into_iter().map(take).collect()
    }

    pub(super) fn lend_unhashed(&mut self, (bytes_max, blocks_max): (u64, usize)) -> Vec<Unhashed> {
        let mut blocks = Vec::new();
        for (key, lent) in self.shard.lend_due(bytes_max, blocks_max) {
            let arena = lent.arena;
            blocks.extend(
                self.lend(lent, arena)
                    .map(|block| Unhashed { key, arena, block }),
            );
        }
        blocks
    }
}
