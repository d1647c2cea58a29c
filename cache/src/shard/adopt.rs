//! Switches the eviction policy of a running shard. The new policy receives every block in the old policy's eviction order.

use super::orders::Order;
use super::{Shard, count, rank_of};
use crate::event::{ArenaId, Pin};
use crate::forest::BlockId;
use crate::policy::{Facts, Lru, Policy, PolicyKind, Rank, as_f64, path, price};
use crate::quota::{Account, DomainPlace, Quota};

impl Shard {
    /// Swaps the policy; answers how many blocks the new one was told of. What the old one had counted is gone, but for the
    /// order: each leaf comes with what leads to it, as if a request had stored it, the one that would go first earliest.
    ///
    /// About a microsecond a block, which the shard's other work waits for.
    pub(super) fn adopt(&mut self, policy: PolicyKind) -> u64 {
        self.config.policy = policy;
        for (place, quota) in self.quotas.all() {
            self.keep_account(place, quota);
        }
        self.renew()
    }

    /// Makes the shard's policy anew, of the blocks that are not apart; answers how many they are.
    pub(super) fn renew(&mut self) -> u64 {
        let mut next = self.config.policy.make(&self.config.policy_setup);
        let blocks = self.introduce(next.as_mut(), true, |id| self.order_of(id) == Order::Common);
        self.policy = next;
        blocks
    }

    /// Has a domain's account say what its quota does, with its blocks in the order that this asks for. Answers whether blocks have left the
    /// shard's order, which must be [renewed](Self::renew) then.
    pub(super) fn keep_account(&mut self, place: DomainPlace, quota: Quota) -> bool {
        let own = quota.policy.filter(|own| *own != self.config.policy);
        if let Some(account) = self.quotas.get_mut(place.arena)
            && account.own == own
        {
            account.quota = quota;
            return false;
        }
        let mut order = own
            .unwrap_or(PolicyKind::LRU)
            .make(&self.config.policy_setup);
        let blocks = self.introduce(order.as_mut(), true, |id| self.arena_of(id) == place.arena);
        let goes_apart = own.is_some() && self.order_in(place.arena) == Order::Common;
        if own.is_none() {
            self.rejoin(place.arena);
        }
        // Until they have been watched for a while, all are taken to need the room that they have.
        let held = f64::from(self.usage.blocks);
        if self.has_one_order() {
            self.working.blocks = held / 2.0;
        }
        let working = self.working.blocks * as_f64(blocks) / held.max(1.0);
        self.quotas.insert(Account {
            place,
            quota,
            own,
            order,
            working,
        });
        goes_apart && blocks > 0
    }

    /// Tells the shard's policy of a domain's blocks, if that has been apart until now.
    pub(super) fn rejoin(&mut self, arena: ArenaId) {
        if self.order_in(arena) != Order::Common {
            let mut common = std::mem::replace(&mut self.policy, Box::new(Lru::new()));
            self.introduce(common.as_mut(), false, |id| self.arena_of(id) == arena);
            self.policy = common;
        }
    }

    /// Tells a policy of the blocks of some domains; answers how many they are. For one that is in use no time goes by meanwhile.
    fn introduce(
        &self,
        next: &mut dyn Policy,
        is_fresh: bool,
        is_meant: impl Fn(BlockId) -> bool,
    ) -> u64 {
        let ids = (0..self.forest.slots()).map(BlockId);
        let stored = ids.filter(|id| self.table.records[id.0].is_stored());
        let blocks: Vec<BlockId> = stored.filter(|id| is_meant(*id)).collect();
        let mut told = vec![false; usize::try_from(self.forest.slots()).unwrap_or(0)];
        let mut is_new = |id: BlockId| {
            let place = usize::try_from(id.0).ok();
            let place = place.and_then(|place| told.get_mut(place));
            place.is_some_and(|told| !std::mem::replace(told, true))
        };
        for leaf in self.leaves_by_score(&blocks) {
            if is_fresh {
                next.begin(self.now);
            }
            let mut chain: Vec<BlockId> = path(&self.forest, leaf)
                .take_while(|id| is_new(*id))
                .collect();
            while let Some(id) = chain.pop() {
                next.admit(&self.forest, id, &self.facts_of(id));
            }
        }
        for &id in &blocks {
            let record = &self.table.records[id.0];
            match record.pin() {
                _ if record.leases > 0 => next.suspend(id),
                Pin::Hard => next.suspend(id),
                Pin::Soft => next.resume(id, Rank::Last),
                Pin::None => {}
            }
        }
        count(blocks.len())
    }

    /// Those of some blocks that no other follows, the first to go first.
    fn leaves_by_score(&self, blocks: &[BlockId]) -> Vec<BlockId> {
        let leaves = blocks.iter().copied().filter(|id| self.forest.is_leaf(*id));
        let scored = leaves.map(|id| {
            let rank = rank_of(self.table.records[id.0].pin());
            let policy = self.policy(self.order_of(id));
            (rank, policy.explain(&self.forest, id).score, id)
        });
        let mut scored: Vec<_> = scored.collect();
        scored.sort_by(|a, b| a.0.cmp(&b.0).then(a.1.total_cmp(&b.1)).then(a.2.cmp(&b.2)));
        scored.into_iter().map(|(_, _, id)| id).collect()
    }

    /// What a block that is here takes and saves.
    pub(super) fn facts_of(&self, id: BlockId) -> Facts {
        let depth = u32::from(self.forest.depth(id));
        let tokens = self.table.records[id.0].tokens();
        let extents = self.table.extents(id, self.config.page_bytes);
        Facts {
            bytes: self.bytes_of(&extents),
            depth,
            cost: price::recompute_cost(tokens, u64::from(depth) * u64::from(tokens)),
        }
    }
}
