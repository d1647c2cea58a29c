//! Several eviction policies in one shard: which one tracks a block, and which picks the next victim.
//!
//! Scores of different policies are not comparable. The policies therefore share the capacity by working set, as they would under
//! a single LRU: the victim comes from the policy with the most blocks per recently used or stored block. Nothing is reserved, so
//! an idle policy loses its blocks.

use super::{Shard, rank_of};
use crate::event::{ArenaId, Pin};
use crate::forest::{BlockId, Forest};
use crate::policy::{IncomingBlock, Policy, Rank, as_f64, victim_excluding};
use crate::slab::Slab;

/// Counts the distinct blocks that were recently used or stored, only while the shard has several policies. A window ends when the
/// count exceeds the blocks that the shard holds; the count is then halved.
#[derive(Debug, Default)]
pub(super) struct WorkingSet {
    pub(super) blocks: f64,
    window: u8,
    /// For each block, the next counting window in which it may be counted, so that it counts once per window.
    counts_in: Slab<u8>,
}

/// Identifies one of a shard's eviction policies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Order {
    /// The shard's policy, shared by all domains without their own.
    Common,
    /// One domain's own policy.
    Separate(ArenaId),
}

impl Shard {
    pub(super) fn arena_of(&self, id: BlockId) -> ArenaId {
        self.regions[self.table.records[id.0].arena].id
    }

    pub(super) fn order_in(&self, arena: ArenaId) -> Order {
        let own = self.quotas.get(arena).and_then(|account| account.own);
        own.map_or(Order::Common, |_| Order::Separate(arena))
    }

    pub(super) fn order_of(&self, id: BlockId) -> Order {
        if self.quotas.is_empty() {
            return Order::Common;
        }
        self.order_in(self.arena_of(id))
    }

    pub(super) fn policy(&self, order: Order) -> &dyn Policy {
        if let Order::Separate(arena) = order
            && let Some(account) = self.quotas.get(arena)
        {
            return account.order.as_ref();
        }
        self.policy.as_ref()
    }

    pub(super) fn policy_mut(&mut self, order: Order) -> (&mut dyn Policy, &Forest) {
        if let Order::Separate(arena) = order
            && let Some(account) = self.quotas.get_mut(arena)
        {
            return (account.order.as_mut(), &self.forest);
        }
        (self.policy.as_mut(), &self.forest)
    }

    /// Calls `notify` on every policy that tracks the block: the shard's, its domain's, or both.
    pub(super) fn notify_policies(
        &mut self,
        id: BlockId,
        notify: impl Fn(&mut dyn Policy, &Forest),
    ) {
        if !self.quotas.is_empty()
            && let Some(account) = self.quotas.get_mut(self.arena_of(id))
        {
            notify(account.order.as_mut(), &self.forest);
            if account.own.is_some() {
                return;
            }
        }
        notify(self.policy.as_mut(), &self.forest);
    }

    pub(super) fn has_one_order(&self) -> bool {
        self.quotas.separate().next().is_none()
    }

    /// Starts a request that uses these blocks. Every policy's request clock advances, whichever domain made the request.
    pub(super) fn begin_request(&mut self, blocks: &[BlockId]) {
        self.cut_next = None;
        self.policy.begin(self.now);
        if self.has_one_order() {
            return;
        }
        for account in self.quotas.separate_mut() {
            account.order.begin(self.now);
        }
        for id in blocks {
            let next = self.working.window.wrapping_add(1);
            self.working.counts_in.grow_to(id.0);
            if std::mem::replace(&mut self.working.counts_in[id.0], next) != next {
                self.count_working(self.order_of(*id));
            }
        }
    }

    /// Adds one used or offered block to an eviction policy's working set.
    pub(super) fn count_working(&mut self, order: Order) {
        if self.has_one_order() {
            return;
        }
        if self.working.blocks > f64::from(self.usage.blocks) {
            self.working.window = self.working.window.wrapping_add(1);
            self.working.blocks /= 2.0;
            self.quotas
                .separate_mut()
                .for_each(|account| account.working /= 2.0);
        }
        self.working.blocks += 1.0;
        if let Order::Separate(arena) = order
            && let Some(account) = self.quotas.get_mut(arena)
        {
            account.working += 1.0;
        }
    }

    /// Returns all policies in the order in which they must evict: most blocks per working-set block first.
    pub(super) fn orders_by_crowding(&self) -> Vec<Order> {
        let crowding = |blocks, working: f64| as_f64(blocks) / working.max(f64::EPSILON);
        let mut blocks = u64::from(self.usage.blocks);
        let mut working = self.working.blocks;
        let mut orders = Vec::new();
        for account in self.quotas.separate() {
            let held = self.use_of(&account.location).blocks;
            orders.push((
                crowding(held, account.working),
                Order::Separate(account.location.arena),
            ));
            blocks = blocks.saturating_sub(held);
            working -= account.working;
        }
        orders.push((crowding(blocks, working), Order::Common));
        orders.sort_by(|a, b| b.0.total_cmp(&a.0));
        orders.into_iter().map(|(_, order)| order).collect()
    }

    /// Whether the incoming block's policy admits it at the cost of `victim`. If the victim is marked or belongs to another
    /// policy, every reachable block is admitted.
    pub(super) fn admits(
        &mut self,
        order: Order,
        incoming: &IncomingBlock<'_>,
        victim: BlockId,
    ) -> bool {
        let is_rival = self.order_of(victim) == order && !self.marks.is_marked(victim);
        let own = is_rival.then_some(victim);
        let (policy, forest) = self.policy_mut(order);
        let rival = match own {
            None if incoming.is_orphan => policy.victim(forest, Some(incoming)),
            own => own,
        };
        rival.is_none_or(|rival| policy.admits(forest, incoming, rival))
    }

    /// Returns the next victim other than `excluded`. Only the incoming block's own policy is given that block.
    pub(super) fn victim(
        &mut self,
        incoming: Option<(Order, &IncomingBlock<'_>)>,
        excluded: Option<BlockId>,
    ) -> Option<BlockId> {
        if let Some(marked) = self.marked_victim(None, excluded) {
            return Some(marked);
        }
        let rank = excluded.map_or(Rank::Normal, |id| rank_of(self.table.records[id.0].pin()));
        let victim_of = |shard: &mut Self, order| {
            let incoming = incoming.and_then(|(own, incoming)| (own == order).then_some(incoming));
            let (policy, forest) = shard.policy_mut(order);
            victim_excluding(policy, forest, incoming, excluded, || rank)
        };
        if self.has_one_order() {
            return victim_of(self, Order::Common);
        }
        let mut pinned = None;
        for order in self.orders_by_crowding() {
            let victim = victim_of(self, order);
            if victim.is_some_and(|id| self.table.records[id.0].pin() == Pin::None) {
                return victim;
            }
            pinned = pinned.or(victim);
        }
        pinned
    }
}
