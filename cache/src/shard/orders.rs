//! Several eviction policies in one shard: which one tracks a block, and which picks the next victim.
//!
//! Scores of different policies are not comparable. The policies therefore share the capacity by working set, as they would under
//! a single LRU: the victim comes from the policy with the most blocks per recently used or stored block. Nothing is reserved, so
//! an idle policy loses its blocks.

use super::{Shard, rank_of};
use crate::event::{ArenaId, Pin};
use crate::forest::{BlockId, Forest};
use crate::policy::{Newcomer, Policy, Rank, as_f64, victim_sparing};
use crate::slab::Slab;

/// The different blocks that all orders used or stored lately, counted only while there are several orders. A window ends when they are
/// as many as the shard holds, and from then on they count half.
#[derive(Debug, Default)]
pub(super) struct WorkingSet {
    pub(super) blocks: f64,
    window: u8,
    /// For each block, the window after the last one in which it counted.
    counts_in: Slab<u8>,
}

/// One order of eviction of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Order {
    /// The shard's own, of all domains that are not apart.
    Common,
    /// That of one domain.
    Apart(ArenaId),
}

impl Shard {
    pub(super) fn arena_of(&self, id: BlockId) -> ArenaId {
        self.regions[self.table.records[id.0].arena].id
    }

    pub(super) fn order_in(&self, arena: ArenaId) -> Order {
        let own = self.quotas.get(arena).and_then(|account| account.own);
        own.map_or(Order::Common, |_| Order::Apart(arena))
    }

    pub(super) fn order_of(&self, id: BlockId) -> Order {
        if self.quotas.is_empty() {
            return Order::Common;
        }
        self.order_in(self.arena_of(id))
    }

    pub(super) fn policy(&self, order: Order) -> &dyn Policy {
        if let Order::Apart(arena) = order
            && let Some(account) = self.quotas.get(arena)
        {
            return account.order.as_ref();
        }
        self.policy.as_ref()
    }

    pub(super) fn policy_mut(&mut self, order: Order) -> (&mut dyn Policy, &Forest) {
        if let Order::Apart(arena) = order
            && let Some(account) = self.quotas.get_mut(arena)
        {
            return (account.order.as_mut(), &self.forest);
        }
        (self.policy.as_mut(), &self.forest)
    }

    /// Has every policy that knows a block take note of something: the shard's, its domain's, or both.
    pub(super) fn note(&mut self, id: BlockId, note: impl Fn(&mut dyn Policy, &Forest)) {
        if !self.quotas.is_empty()
            && let Some(account) = self.quotas.get_mut(self.arena_of(id))
        {
            note(account.order.as_mut(), &self.forest);
            if account.own.is_some() {
                return;
            }
        }
        note(self.policy.as_mut(), &self.forest);
    }

    pub(super) fn has_one_order(&self) -> bool {
        self.quotas.apart().next().is_none()
    }

    /// A request begins that uses these blocks; time goes by in requests for every policy, whoever makes them.
    pub(super) fn begin_request(&mut self, blocks: &[BlockId]) {
        self.policy.begin(self.now);
        if self.has_one_order() {
            return;
        }
        for account in self.quotas.apart_mut() {
            account.order.begin(self.now);
        }
        for id in blocks {
            let next = self.working.window.wrapping_add(1);
            self.working.counts_in.reach(id.0);
            if std::mem::replace(&mut self.working.counts_in[id.0], next) != next {
                self.count_working(self.order_of(*id));
            }
        }
    }

    /// One more block of an order was used, or offered to be stored.
    pub(super) fn count_working(&mut self, order: Order) {
        if self.has_one_order() {
            return;
        }
        if self.working.blocks > f64::from(self.usage.blocks) {
            self.working.window = self.working.window.wrapping_add(1);
            self.working.blocks /= 2.0;
            self.quotas
                .apart_mut()
                .for_each(|account| account.working /= 2.0);
        }
        self.working.blocks += 1.0;
        if let Order::Apart(arena) = order
            && let Some(account) = self.quotas.get_mut(arena)
        {
            account.working += 1.0;
        }
    }

    /// Every order, the one whose turn it is to give way first.
    pub(super) fn orders_in_turn(&self) -> Vec<Order> {
        let crowding = |blocks, working: f64| as_f64(blocks) / working.max(f64::EPSILON);
        let (mut blocks, mut working) = (u64::from(self.usage.blocks), self.working.blocks);
        let mut orders = Vec::new();
        for account in self.quotas.apart() {
            let held = self.use_of(&account.place).blocks;
            orders.push((
                crowding(held, account.working),
                Order::Apart(account.place.arena),
            ));
            blocks = blocks.saturating_sub(held);
            working -= account.working;
        }
        orders.push((crowding(blocks, working), Order::Common));
        orders.sort_by(|a, b| b.0.total_cmp(&a.0));
        orders.into_iter().map(|(_, order)| order).collect()
    }

    /// Whether a newcomer's order wants it at the cost of `victim`. At another order's cost it wants all that can be reached.
    pub(super) fn admits(
        &mut self,
        order: Order,
        newcomer: &Newcomer<'_>,
        victim: BlockId,
    ) -> bool {
        let own = Some(victim).filter(|victim| self.order_of(*victim) == order);
        let (policy, forest) = self.policy_mut(order);
        let rival = match own {
            None if newcomer.is_orphan => policy.victim(forest, Some(newcomer)),
            own => own,
        };
        rival.is_none_or(|rival| policy.admits(forest, newcomer, rival))
    }

    /// The block to go next, other than `spared`. Only its own order hears of the newcomer.
    pub(super) fn victim(
        &mut self,
        newcomer: Option<(Order, &Newcomer<'_>)>,
        spared: Option<BlockId>,
    ) -> Option<BlockId> {
        let rank = spared.map_or(Rank::Normal, |id| rank_of(self.table.records[id.0].pin()));
        let victim_of = |shard: &mut Self, order| {
            let newcomer = newcomer.and_then(|(own, newcomer)| (own == order).then_some(newcomer));
            let (policy, forest) = shard.policy_mut(order);
            victim_sparing(policy, forest, newcomer, spared, || rank)
        };
        if self.has_one_order() {
            return victim_of(self, Order::Common);
        }
        let mut pinned = None;
        for order in self.orders_in_turn() {
            let victim = victim_of(self, order);
            if victim.is_some_and(|id| self.table.records[id.0].pin() == Pin::None) {
                return victim;
            }
            pinned = pinned.or(victim);
        }
        pinned
    }
}
