//! Block reads: prefix matches, and taking and releasing leases.

use ultrakv_base::{DebugUnwrap as _, to_u64, to_usize};

use super::Shard;
use crate::effect::{Effect, Lent};
use crate::event::Pin;
use crate::event::{LeaseId, Term, Ticket};
use crate::forest::BlockId;
use crate::key::BlockKey;
use crate::lease::{AllocationId, Claim, Claims};
use crate::record::LEASES_PER_BLOCK_MAX;
use crate::shard::rank_of;
use crate::time::Now;

impl Shard {
    /// Whether a block could be leased at `now`. This does not count as a use.
    pub fn contains(&self, key: &BlockKey, now: Now) -> bool {
        self.find_live(key)
            .is_some_and(|id| now < self.table.records[id.0].expires())
    }

    pub(super) fn match_chain(
        &mut self,
        ticket: Ticket,
        chain: &[BlockKey],
        term: Option<Term>,
    ) -> Effect {
        let (blocks, _) = self.forest.match_where(chain, |id| self.is_live(id));
        let matched = chain.get(..blocks).debug_unwrap_or_default();
        let lease = term
            .filter(|_| blocks > 0)
            .and_then(|term| self.lease_all(matched, term));
        Effect::Matched {
            ticket,
            blocks,
            lease,
        }
    }

    /// One lease on all of `keys`, or none when one of them cannot be leased.
    fn lease_all(&mut self, keys: &[BlockKey], term: Term) -> Option<LeaseId> {
        let mut claims = Vec::with_capacity(keys.len());
        for key in keys {
            match self
                .find_live(key)
                .and_then(|id| self.claim(id, claims.len()))
            {
                Some(claim) => claims.push(claim),
                None => {
                    claims.into_iter().for_each(|claim| self.unclaim(claim));
                    self.counters.refused += 1;
                    return None;
                }
            }
        }
        let until = self.until(term);
        Some(self.leases.open(Claims::Many(claims.into()), until))
    }

    pub(super) fn lend(
        &mut self,
        keys: &[BlockKey],
        is_use: bool,
        term: Term,
    ) -> Vec<Option<Lent>> {
        let until = self.until(term);
        let mut found = Vec::with_capacity(keys.len());
        let lend = |key| {
            let id = self.find_live(key)?;
            let lent = self.lend_one(id, until)?;
            found.push(id);
            Some(lent)
        };
        let lent = keys.iter().map(lend).collect();
        if is_use {
            self.counters.lookups += to_u64(keys.len());
            self.counters.hits += to_u64(found.len());
            self.count_use(found);
        }
        lent
    }

    /// Leases a block without recording a use.
    pub(super) fn lend_one(&mut self, id: BlockId, until: Option<Now>) -> Option<Lent> {
        let claim = self.claim(id, 0)?;
        let lease = self.leases.open(Claims::One(claim), until);
        let record = &self.table.records[id.0];
        Some(Lent {
            header: record.header(),
            arena: self.regions[record.arena].id,
            ttl_ms: self.ttl_ms(record.expires()),
            extents: self.table.extents(id, self.config.page_bytes),
            lease,
        })
    }

    /// Counts a use of these blocks as [`crate::Event::Get`] does, but leases nothing. Returns which of them are present.
    pub fn use_blocks(&mut self, keys: &[BlockKey], now: Now) -> Vec<bool> {
        let is_present = self.touch_blocks(keys, now);
        self.counters.lookups += to_u64(keys.len());
        self.counters.hits += to_u64(is_present.iter().filter(|is| **is).count());
        is_present
    }

    /// As [`Self::use_blocks`], for a use that an engine's own cache has served, and that the shard's counters leave out.
    pub fn touch_blocks(&mut self, keys: &[BlockKey], now: Now) -> Vec<bool> {
        self.now = self.now.max(now);
        let mut found = Vec::with_capacity(keys.len());
        let mut is_present = Vec::with_capacity(keys.len());
        for key in keys {
            let id = self.find_live(key);
            is_present.push(id.is_some());
            found.extend(id);
        }
        self.count_use(found);
        is_present
    }

    /// Ends leases as [`crate::Event::Release`] does, at the cost of one event.
    pub fn release_all(&mut self, leases: &[LeaseId], effects: &mut Vec<Effect>) {
        leases.iter().for_each(|lease| self.release(*lease));
        self.settle(false, effects);
    }

    pub(super) fn touch(&mut self, keys: &[BlockKey]) {
        self.count_use(self.find_all(keys));
    }

    /// Records that one request uses these blocks.
    fn count_use(&mut self, blocks: Vec<BlockId>) {
        self.begin_request(&blocks);
        for id in self.ends(blocks) {
            // The request still has to load the chain, or to extend it. Its engine marks it again afterwards.
            self.marks.clear(id);
            self.notify_policies(id, |policy, forest| policy.touch(forest, id));
        }
    }

    /// Passes a client's hint to the policy.
    pub(super) fn expect_use(&mut self, keys: &[BlockKey], ms: u64) {
        for id in self.ends(self.find_all(keys)) {
            let now = self.now;
            self.notify_policies(id, |policy, _| policy.expect_use(id, now, ms));
        }
    }

    pub(super) fn find_all(&self, keys: &[BlockKey]) -> Vec<BlockId> {
        keys.iter().filter_map(|key| self.find_live(key)).collect()
    }

    /// Returns the last block of each linked piece of a chain. A policy applies its events to the ancestors too.
    fn ends(&self, mut blocks: Vec<BlockId>) -> Vec<BlockId> {
        blocks.dedup_by(|next, end| {
            let is_child = self.forest.parent(*next) == Some(*end);
            if is_child {
                *end = *next;
            }
            is_child
        });
        blocks
    }

    pub(super) fn release(&mut self, lease: LeaseId) {
        self.demoting.release(lease);
        if let Some(claims) = self.leases.close(lease) {
            claims
                .as_slice()
                .iter()
                .for_each(|claim| self.unclaim(*claim));
        }
    }

    /// Claims a block for a lease, unless a limit on claims is reached. `pending` claims are not in the lease table yet.
    fn claim(&mut self, id: BlockId, pending: usize) -> Option<Claim> {
        let claims_max = to_usize(self.config.leases_max);
        let record = &mut self.table.records[id.0];
        if claims_max <= self.leases.claims() + pending || record.leases == LEASES_PER_BLOCK_MAX {
            return None;
        }
        record.leases += 1;
        let is_first = record.leases == 1 && record.pin() != Pin::Hard;
        let allocation = AllocationId {
            arena: record.arena,
            first: record.first(),
        };
        if is_first {
            self.notify_policies(id, |policy, _| policy.suspend(id));
        }
        Some(Claim {
            block: id,
            allocation,
        })
    }

    /// Releases a claim, on a present block or on the pages of a removed one.
    fn unclaim(&mut self, claim: Claim) {
        let Claim { block, allocation } = claim;
        let record = &mut self.table.records[block.0];
        if record.is_stored()
            && (allocation
                == AllocationId {
                    arena: record.arena,
                    first: record.first(),
                })
        {
            record.leases -= 1;
            let pin = record.pin();
            if record.leases == 0 && pin != Pin::Hard {
                self.notify_policies(block, |policy, _| policy.resume(block, rank_of(pin)));
            }
            return;
        }
        if let Some(remains) = self.remains.get_mut(&allocation) {
            remains.leases -= 1;
            if remains.leases == 0
                && let Some(remains) = self.remains.remove(&allocation)
            {
                self.free(allocation.arena, &remains.extents, remains.tokens);
            }
        }
    }
}
