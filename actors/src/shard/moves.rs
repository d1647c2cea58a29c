//! Chooses the blocks that move to other pages unchanged: to empty the chunks beyond the budget, or to become contiguous.

use std::sync::atomic::Ordering;

use ultrakv_cache::{BlockKey, ContractId, Effect, Event, Lent};

use super::actor::unexpected_effect;
use super::message::Candidate;
use super::state::ShardState;

/// Scattered blocks compacted per batch. This is enough to keep up, since few blocks are scattered.
const GATHER_BLOCKS_MAX: u32 = 8;

impl ShardState {
    /// Leases the next batch, unless the last one is still being moved. `scattered` blocks have several extents.
    pub(super) fn blocks_to_move(&mut self, scattered: u64) -> Vec<Candidate> {
        if self.link.port.shrinking.load(Ordering::SeqCst) {
            return Vec::new();
        }
        let mut blocks = Vec::new();
        if self.shard.has_emptying_chunks() {
            self.run(|shard, effects| blocks = shard.lend_stranded(effects));
            if blocks.is_empty() && self.shard.is_emptying_chunks() {
                self.link.eviction.check_again(&self.link.port);
            }
        } else if scattered > 0 {
            blocks = self.lend_scattered();
        }
        let candidate = |(key, lent): (BlockKey, Lent)| {
            let arena = lent.arena;
            Some(Candidate {
                key,
                is_first: false,
                contract_id: ContractId::NONE,
                block: self.lend(lent, arena)?,
            })
        };
        blocks.into_iter().filter_map(candidate).collect()
    }

    fn lend_scattered(&mut self) -> Vec<(BlockKey, Lent)> {
        match self.call(|ticket| Event::Gather {
            ticket,
            blocks_max: GATHER_BLOCKS_MAX,
        }) {
            Effect::Scattered { blocks, .. } => blocks,
            other => unexpected_effect(&other),
        }
    }
}
