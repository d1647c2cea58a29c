//! Hands a shard's blocks to its successor in another process, which maps the same memory.

use super::store::Denied;
use super::{Backing, Shard};
use crate::arena::Extents;
use crate::block::BlockHeader;
use crate::effect::{Effect, Listed, PutRefusal};
use crate::event::{ContractId, Pin, ReserveBlock, Retain, Term};
use crate::forest::BlockId;
use crate::key::BlockKey;
use crate::reservation::Reservation;
use crate::slab::Slab;
use crate::time::Now;

/// Stands for the first block of a run that is not known.
const UNKNOWN_RUN: BlockKey = BlockKey::from_bytes([0; 32]);

/// All that a shard needs to take over a block whose payload is in its memory already.
#[derive(Clone, Debug, PartialEq)]
pub struct SavedBlock {
    /// The block's key, place in its chain, arena, pin and time to live.
    pub listed: Listed,
    /// The header that describes the payload.
    pub header: BlockHeader,
    /// The part of the pool that has the payload.
    pub part: u8,
    /// The payload's pages, numbered from the start of that part.
    pub extents: Extents,
    /// The quality contract under which the block may shrink.
    pub contract_id: ContractId,
    /// The uses that its policy has counted.
    pub hits: u8,
    /// Whether a cluster's directory has a record of the block. The shard does not read this.
    pub is_in_directory: bool,
}

impl SavedBlock {
    /// A block without a contract or hits.
    pub const fn new(listed: Listed, header: BlockHeader, part: u8, extents: Extents) -> Self {
        Self {
            listed,
            header,
            part,
            extents,
            contract_id: ContractId::NONE,
            hits: 0,
            is_in_directory: true,
        }
    }
}

/// The restored blocks whose payloads no reader has verified yet.
#[derive(Debug, Default)]
pub(super) struct Unverified {
    flags: Slab<bool>,
    /// No block from this id on has a flag.
    end: u32,
    count: u32,
}

impl Unverified {
    fn insert(&mut self, id: BlockId) {
        self.flags.grow_to(id.0);
        self.flags[id.0] = true;
        self.end = self.end.max(id.0 + 1);
        self.count += 1;
    }

    pub(super) fn contains(&self, id: BlockId) -> bool {
        id.0 < self.end && self.flags[id.0]
    }

    pub(super) fn remove(&mut self, id: BlockId) {
        if self.contains(id) {
            self.flags[id.0] = false;
            self.count -= 1;
        }
    }
}

impl Shard {
    /// Says that the [shared pool](Self::share_pool) is allocated as a whole, so that a discard only clears pages.
    pub const fn set_memory_fixed(&mut self) {
        self.backing = Backing::Fixed;
    }

    /// Says that each part of the shared pool may hold old bytes before these pages, for [`Self::discard_free_pages`] to clear.
    pub fn assume_written(&mut self, ends: &[u32]) {
        self.regions.open_shared(self.empty_pool());
        self.regions
            .change_shared(|pool| pool.assume_resident(ends));
    }

    /// Visits the most valuable chains that have at most `blocks_max` blocks together, in eviction order and parents first.
    ///
    /// # Errors
    /// The first one of `visit`.
    pub fn save<E>(
        &mut self,
        blocks_max: usize,
        now: Now,
        mut visit: impl FnMut(SavedBlock) -> Result<(), E>,
    ) -> Result<(), E> {
        self.now = self.now.max(now);
        self.saved_order(blocks_max)
            .into_iter()
            .try_for_each(|id| visit(self.saved(id)))
    }

    fn saved_order(&self, blocks_max: usize) -> Vec<BlockId> {
        let mut best_first = self.leaves_by_score(&self.blocks_where(|_| true));
        best_first.reverse();
        let mut leaves = Vec::new();
        let mut blocks = 0;
        for chain in self.chains(best_first) {
            blocks += chain.len();
            if blocks > blocks_max {
                break;
            }
            leaves.extend(chain.last());
        }
        leaves.reverse();
        self.chains(leaves)
            .flatten()
            .filter(|id| self.is_live(*id))
            .collect()
    }

    fn saved(&self, id: BlockId) -> SavedBlock {
        let record = &self.table.records[id.0];
        let pool = self.regions.pool(record.arena);
        let part = pool
            .part_of(record.first())
            .unwrap_or_else(|| unreachable!("parts are counted in a byte"));
        let extents = pool.within_part(self.table.extents(id, self.config.page_bytes));
        SavedBlock {
            contract_id: record.contract_id(),
            hits: self.policy(self.order_of(id)).uses(id).hits,
            ..SavedBlock::new(self.listed(id), record.header(), part, extents)
        }
    }

    /// Takes over blocks in the order of [`Self::save`]. Later ones evict earlier ones if the limits require it. A block is left out if
    /// it is present already, or if its pages are not free. No [`Effect::Appeared`] is emitted.
    pub fn restore(&mut self, blocks: &[SavedBlock], now: Now, effects: &mut Vec<Effect>) {
        self.now = self.now.max(now);
        for saved in blocks {
            if self.restore_block(saved, effects).is_err() {
                self.counters.refused += 1;
            }
        }
        self.settle(false, effects);
    }

    fn restore_block(
        &mut self,
        saved: &SavedBlock,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Denied> {
        let listed = &saved.listed;
        let block = ReserveBlock {
            key: listed.key,
            run: listed.run.unwrap_or(UNKNOWN_RUN),
            parent: listed.parent,
            depth: listed.depth.into(),
            arena: listed.arena,
            header: saved.header,
            retain: Retain {
                pin: Pin::None,
                ttl_ms: listed.ttl_ms,
                leeway: saved.contract_id,
            },
            term: Term::Held,
        };
        let need = self.need(&block)?;
        if self.forest.find(&block.key).is_some() || self.bytes_of(&saved.extents) != need.bytes {
            return Err(PutRefusal::Malformed.into());
        }
        let arena = self.region_for(block.arena, effects)?;
        let parent = block.parent.and_then(|parent| self.forest.find(&parent));
        self.make_quota_space(block.arena, &need, parent)?;
        while !self.fits(&need) {
            self.evict_block(parent).ok_or(PutRefusal::NoRoom)?;
        }
        let extents = self
            .regions
            .allocate(arena, |pool| pool.allocate_at(saved.part, &saved.extents));
        let extents = extents.ok_or(PutRefusal::Malformed)?;
        self.charge(arena, &need, Pin::None);

        // Each chain is a request of its own, which gives it its place in the eviction order.
        if parent.is_none_or(|parent| !self.forest.is_leaf(parent)) {
            self.begin_request(&[]);
        }
        self.count_working(self.order_in(block.arena));
        let id = self.store(&Reservation {
            block,
            arena,
            extents,
            is_recast: false,
            is_invalidated: false,
            is_late_save: false,
            sample: None,
            until: None,
        });
        if listed.run.is_none() {
            self.table.records[id.0].slot = listed.slot;
            self.demoting.runs.remove(&id.0);
        }
        self.notify_policies(id, |policy, _| policy.restore_hits(id, saved.hits));
        if listed.pin != Pin::None {
            self.pin(&listed.key, listed.pin);
        }
        self.unverified.insert(id);
        Ok(())
    }

    /// The positions of the restored blocks among these whose payloads must be verified before they are used.
    pub fn unverified_among(&self, keys: &[BlockKey]) -> Vec<usize> {
        if self.unverified.count == 0 {
            return Vec::new();
        }
        let is_unverified = |key| {
            self.forest
                .find(key)
                .is_some_and(|id| self.unverified.contains(id))
        };
        keys.iter()
            .enumerate()
            .filter_map(|(at, key)| is_unverified(key).then_some(at))
            .collect()
    }

    /// Records for restored blocks whether their payloads are intact, and removes those that are not.
    pub fn record_verified(&mut self, results: &[(BlockKey, bool)], effects: &mut Vec<Effect>) {
        for (key, is_intact) in results {
            match self
                .forest
                .find(key)
                .filter(|id| self.unverified.contains(*id))
            {
                Some(id) if *is_intact => self.unverified.remove(id),
                Some(id) => self.drop_block(id, false),
                None => {}
            }
        }
        self.settle(false, effects);
    }
}
