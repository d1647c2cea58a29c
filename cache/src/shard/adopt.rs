//! Switches the eviction policy of a running shard. The new policy receives every block in the old policy's eviction order.

use ultrakv_base::to_u64;

use super::Shard;
use super::orders::Order;
use super::store::admit;
use crate::event::{ArenaId, Pin};
use crate::forest::BlockId;
use crate::policy::{Lru, Policy, PolicyKind, Rank, as_f64};
use crate::quota::{Account, DomainLocation, Quota};

impl Shard {
    /// Switches the policy and returns the number of blocks registered with the new one. Only the eviction order carries over: each
    /// leaf is admitted with its ancestors as if a request had stored it, starting with the next victim.
    ///
    /// Takes about a microsecond per block, during which the shard does nothing else.
    pub(super) fn adopt(&mut self, policy: PolicyKind) -> u64 {
        self.config.policy = policy;
        for (location, quota) in self.quotas.all() {
            self.update_account(location, quota);
        }
        self.rebuild_policy()
    }

    /// Rebuilds the shard's shared eviction policy from all blocks, except those of domains with a policy of their own. Returns their number.
    pub(super) fn rebuild_policy(&mut self) -> u64 {
        let mut next = self.config.policy.make(&self.config.policy_setup);
        let blocks =
            self.register_blocks(next.as_mut(), true, |id| self.order_of(id) == Order::Common);
        self.policy = next;
        blocks
    }

    /// Creates or updates a domain's account, ordering its blocks with the quota's policy. Returns whether blocks have left the
    /// shard's policy, which must then be [rebuilt](Self::rebuild_policy).
    pub(super) fn update_account(&mut self, location: DomainLocation, quota: Quota) -> bool {
        let own = quota.policy.filter(|own| *own != self.config.policy);
        if let Some(account) = self.quotas.get_mut(location.arena)
            && account.own == own
        {
            account.quota = quota;
            return false;
        }
        let mut order = own
            .unwrap_or(PolicyKind::LRU)
            .make(&self.config.policy_setup);
        let blocks = self.register_blocks(order.as_mut(), true, |id| {
            self.arena_of(id) == location.arena
        });
        let becomes_separate = own.is_some() && self.order_in(location.arena) == Order::Common;
        if own.is_none() {
            self.rejoin(location.arena);
        }
        // Until there are observations, assume that every domain needs the space that it has.
        let held = f64::from(self.usage.blocks);
        if self.has_one_order() {
            self.working.blocks = held / 2.0;
        }
        let working = self.working.blocks * as_f64(blocks) / held.max(1.0);
        self.quotas.insert(Account {
            location,
            quota,
            own,
            order,
            working,
        });
        becomes_separate && blocks > 0
    }

    /// Registers a domain's blocks with the shard's policy, if the domain was separate until now.
    pub(super) fn rejoin(&mut self, arena: ArenaId) {
        if self.order_in(arena) != Order::Common {
            let mut common = std::mem::replace(&mut self.policy, Box::new(Lru::new()));
            self.register_blocks(common.as_mut(), false, |id| self.arena_of(id) == arena);
            self.policy = common;
        }
    }

    /// Registers the selected blocks with a policy and returns their number. Only a fresh policy sees each chain as a new request,
    /// so that the clock of one in use does not advance.
    fn register_blocks(
        &self,
        next: &mut dyn Policy,
        is_fresh: bool,
        is_selected: impl Fn(BlockId) -> bool,
    ) -> u64 {
        let blocks = self.blocks_where(is_selected);
        for chain in self.chains(self.leaves_by_score(&blocks)) {
            if is_fresh {
                next.begin(self.now);
            }
            for id in chain {
                let header = self.table.records[id.0].header();
                admit(next, &self.forest, id, &header, &self.info_of(id));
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
        to_u64(blocks.len())
    }
}
