//! This node's view of slots and incarnations: the latest state of each slot from any source, and the changes that each shard has
//! not applied yet.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use arc_swap::{ArcSwap, ArcSwapOption, Guard};
use parking_lot::Mutex;
use tokio::sync::watch;
use ultrakv_actors::{BootId, DomainTag};
use ultrakv_cache::{SLOT_COUNT, near};
use ultrakv_cluster_protocol::Epoch;
use ultrakv_cluster_protocol::replica::{Ownership, SlotTarget};
use ultrakv_wire::NodeId;

/// A slot's committed ownership and its target in the plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SlotState {
    /// The slot's number.
    pub slot: u16,
    /// The committed ownership of the slot's entries.
    pub ownership: Ownership,
    /// The nodes that should hold the slot.
    pub wish: SlotTarget,
}

/// The live members and retired domains, according to the metadata.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct LiveMembers {
    /// The incarnations of this node's shards that the metadata lists, by shard.
    pub incarnations: BTreeMap<usize, BootId>,
    /// Nodes that may be given slots.
    pub alive: BTreeSet<NodeId>,
    /// Purged domain generations, whose entries are invalid.
    pub retired: BTreeSet<DomainTag>,
}

/// The slot changes that one shard has not applied yet.
#[derive(Debug, Default)]
struct SlotUpdates {
    slots: Mutex<BTreeSet<u16>>,
    is_due: AtomicBool,
}

/// The latest known state of every slot.
#[derive(Debug)]
pub(in crate::entry) struct SlotStates {
    slots: Vec<ArcSwapOption<SlotState>>,
    /// What every request checks, in one load: a slot's latest epoch times two, plus one if its owner is on `me`.
    epochs: Vec<AtomicU64>,
    me: NodeId,
    /// A lock that is held while a slot's state is compared with its predecessor and replaced.
    writing: Mutex<()>,
    live_members: ArcSwap<LiveMembers>,
    updates: Vec<SlotUpdates>,
    changes: watch::Sender<()>,
}

impl SlotStates {
    pub(super) fn new(me: NodeId, shards: usize) -> Self {
        Self {
            slots: (0..SLOT_COUNT).map(|_| ArcSwapOption::empty()).collect(),
            epochs: (0..SLOT_COUNT).map(|_| AtomicU64::new(0)).collect(),
            me,
            writing: Mutex::default(),
            live_members: ArcSwap::default(),
            updates: (0..shards).map(|_| SlotUpdates::default()).collect(),
            changes: watch::Sender::new(()),
        }
    }

    pub(in crate::entry) fn get(&self, slot: u16) -> Option<Arc<SlotState>> {
        self.slots.get(usize::from(slot))?.load_full()
    }

    /// As [`Self::get`], and cheaper for a short use.
    pub(super) fn peek(&self, slot: u16) -> Option<Guard<Option<Arc<SlotState>>>> {
        self.slots.get(usize::from(slot)).map(ArcSwapOption::load)
    }

    /// Prefetches into the CPU cache what a request for a slot will read.
    pub(in crate::entry) fn prefetch(&self, slot: u16) {
        let index = usize::from(slot);
        if let Some((state, epoch)) = self.slots.get(index).zip(self.epochs.get(index)) {
            near::prefetch(state);
            near::prefetch(epoch);
        }
    }

    /// Returns a slot's latest known epoch; 0 if it has never had an owner.
    pub(super) fn epoch(&self, slot: u16) -> Epoch {
        let known = self.epochs.get(usize::from(slot));
        Epoch(known.map_or(0, |known| known.load(Ordering::SeqCst) / 2))
    }

    /// Returns a slot's latest known epoch, if this node owns the slot.
    pub(in crate::entry) fn owned_epoch(&self, slot: u16) -> Option<Epoch> {
        let known = self.epochs.get(usize::from(slot))?.load(Ordering::SeqCst);
        (known % 2 == 1).then_some(Epoch(known / 2))
    }

    /// Stores a slot state unless a newer one is known; one with the same epoch may change the target. Returns whether anything
    /// changed.
    pub(super) fn learn(&self, state: SlotState, shard: usize) -> bool {
        self.replace(state.slot, shard, |known| {
            let is_changed = known.is_none_or(|known| {
                known.ownership.epoch <= state.ownership.epoch && *known != state
            });
            is_changed.then_some(state)
        })
    }

    /// Stores an ownership that a replica reported, if it is newer than the known one. The target is kept, since the metadata knows
    /// it better than a replica. Returns whether anything changed.
    pub(super) fn learn_ownership(&self, slot: u16, ownership: Ownership, shard: usize) -> bool {
        self.replace(slot, shard, |known| {
            let is_changed = known.is_none_or(|known| known.ownership.epoch < ownership.epoch);
            is_changed.then(|| SlotState {
                slot,
                ownership,
                wish: known.map_or_else(SlotTarget::default, |known| known.wish.clone()),
            })
        })
    }

    fn replace(
        &self,
        slot: u16,
        shard: usize,
        newer: impl FnOnce(Option<&SlotState>) -> Option<SlotState>,
    ) -> bool {
        let index = usize::from(slot);
        let Some((cell, epoch)) = self.slots.get(index).zip(self.epochs.get(index)) else {
            return false;
        };
        let writing = self.writing.lock();
        let known = cell.load_full();
        let newer = newer(known.as_deref());
        let is_changed = newer.is_some();
        if let Some(state) = newer {
            let is_owned = state.ownership.owner().is_some_and(|it| it.node == self.me);
            let doubled = state.ownership.epoch.0.saturating_mul(2);
            epoch.store(doubled | u64::from(is_owned), Ordering::SeqCst);
            cell.store(Some(Arc::new(state)));
        }
        drop(writing);
        if is_changed && let Some(updates) = self.updates.get(shard) {
            updates.slots.lock().insert(slot);
            updates.is_due.store(true, Ordering::SeqCst);
        }
        is_changed
    }

    /// Wakes the tasks that wait for a slot state to change.
    pub(super) fn notify(&self) {
        self.changes.send_replace(());
    }

    /// Returns a receiver that is notified of every later change.
    pub(in crate::entry) fn changes(&self) -> watch::Receiver<()> {
        self.changes.subscribe()
    }

    /// Moves the slots whose latest state a shard has not applied yet into `slots`.
    pub(super) fn move_updates(&self, shard: usize, slots: &mut BTreeSet<u16>) {
        if let Some(updates) = self.updates.get(shard)
            && updates.is_due.load(Ordering::SeqCst)
        {
            updates.is_due.store(false, Ordering::SeqCst);
            let mut taken = std::mem::take(&mut *updates.slots.lock());
            slots.append(&mut taken);
        }
    }

    /// Marks all known slots of a restarted shard as updated.
    pub(super) fn mark_all_updated(&self, shard: usize, is_in_shard: impl Fn(u16) -> bool) {
        if let Some(updates) = self.updates.get(shard) {
            let known =
                (0..SLOT_COUNT).filter(|slot| is_in_shard(*slot) && self.get(*slot).is_some());
            updates.slots.lock().extend(known);
            updates.is_due.store(true, Ordering::SeqCst);
        }
    }

    pub(in crate::entry) fn live_members(&self) -> Arc<LiveMembers> {
        self.live_members.load_full()
    }

    /// Returns the live members, if they have been replaced since `known`.
    pub(super) fn live_members_after(&self, known: &Arc<LiveMembers>) -> Option<Arc<LiveMembers>> {
        let latest = self.live_members.load();
        (!Arc::ptr_eq(&latest, known)).then(|| Guard::into_inner(latest))
    }

    /// Replaces the live members, and returns whether anything changed. Domains that were retired locally stay retired.
    pub(super) fn set_live_members(&self, live_members: LiveMembers) -> bool {
        let known = self.live_members();
        if known.incarnations == live_members.incarnations
            && known.alive == live_members.alive
            && known.retired.is_superset(&live_members.retired)
        {
            return false;
        }
        self.update_live_members(|known| {
            let mut retired = std::mem::take(&mut known.retired);
            *known = live_members;
            retired.append(&mut known.retired);
            known.retired = retired;
        });
        true
    }

    pub(super) fn retire(&self, tag: DomainTag) {
        self.update_live_members(|live_members| {
            live_members.retired.insert(tag);
        });
    }

    pub(super) fn update_live_members(&self, change: impl FnOnce(&mut LiveMembers)) {
        let writing = self.writing.lock();
        let mut live_members = LiveMembers::clone(&self.live_members.load());
        change(&mut live_members);
        self.live_members.store(Arc::new(live_members));
        drop(writing);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(epoch: u64, plan: &[u128]) -> SlotState {
        let plan = plan.iter().map(|id| NodeId::from_u128(*id)).collect();
        SlotState {
            slot: 3,
            ownership: Ownership {
                epoch: Epoch(epoch),
                founded: Epoch(1),
                in_sync: Vec::new(),
            },
            wish: SlotTarget::new(&plan, |_| true),
        }
    }

    #[test]
    fn only_newer_state_replaces_a_slot_and_its_shard_gets_each_update_once() {
        let states = SlotStates::new(NodeId::from_u128(1), 2);
        assert!(states.learn(state(2, &[1]), 1));
        assert!(!states.learn(state(2, &[1]), 1), "the same");
        assert!(!states.learn(state(1, &[2]), 1), "an older one");
        assert!(states.learn(state(2, &[2]), 1), "another plan");
        assert!(states.learn(state(3, &[2]), 1));
        assert_eq!(states.get(3).as_deref(), Some(&state(3, &[2])));
        // A replica reports the ownership before the metadata does, but only the metadata sets the target.
        assert!(!states.learn_ownership(3, state(3, &[]).ownership, 1));
        assert!(states.learn_ownership(3, state(4, &[]).ownership, 1));
        assert_eq!(states.get(3).as_deref(), Some(&state(4, &[2])));
        assert_eq!([3, 4].map(|slot| states.epoch(slot)), [Epoch(4), Epoch(0)]);
        let updates = |shard| {
            let mut slots = BTreeSet::new();
            states.move_updates(shard, &mut slots);
            slots
        };
        assert_eq!(updates(0), BTreeSet::new());
        assert_eq!(updates(1), BTreeSet::from([3]));
        assert_eq!(updates(1), BTreeSet::new());
        states.mark_all_updated(1, |slot| slot < 10);
        assert_eq!(updates(1), BTreeSet::from([3]), "to its next life");
        let beyond = SlotState {
            slot: SLOT_COUNT,
            ..state(1, &[])
        };
        assert!(!states.learn(beyond, 0));
    }

    #[test]
    fn locally_retired_domain_stays_retired() {
        let states = SlotStates::new(NodeId::from_u128(1), 1);
        let tag = |byte| DomainTag([byte; 16]);
        states.retire(tag(1));
        let live_members = LiveMembers {
            retired: [tag(2)].into(),
            ..LiveMembers::default()
        };
        assert!(states.set_live_members(live_members.clone()));
        assert!(
            !states.set_live_members(live_members),
            "the same again is no news"
        );
        assert_eq!(
            states.live_members().retired,
            BTreeSet::from([tag(1), tag(2)])
        );
    }
}
