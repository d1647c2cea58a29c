//! The members' entry logs, and which of them may restore a slot that has lost all its in-sync replicas.
//!
//! Every in-sync replica has synced each write that was acknowledged on disk. When a restart or the end of a tenure removes one,
//! its log stays *current* until the slot's next proposed change, and an owner proposes one before it acknowledges another such
//! write. The *last* replica has every other write too, so only its log may restore the slot. If that log is lost or its node is
//! forgotten, any current log may. The slot starts empty only when there is none.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use ultrakv_cache::SLOT_COUNT;
use ultrakv_wire::{BootId, Incarnation, NodeId};

use super::command::{SlotChange, SlotClaim};
use super::deletions::Deletions;
use super::erased::Remains;
use super::member::MemberState;
use super::outcome::{Done, FieldName, Outcome, Refusal};
use super::state::Core;
use super::view::View;
use crate::Epoch;
use crate::replica::SlotTarget;

/// What a member reports about its entry log.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryLogState {
    /// The entry log's id, which changes whenever the log starts empty.
    pub id: BootId,
    /// Whether the entry log cannot be written at the moment, or lags.
    pub is_failing: bool,
}

/// A sparse bitmap of slots, which omits zero words.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct SlotSet(BTreeMap<u16, u64>);

impl SlotSet {
    fn contains(&self, slot: u16) -> bool {
        let word = self.0.get(&(slot / 64));
        word.is_some_and(|word| word & (1 << (slot % 64)) != 0)
    }

    fn insert(&mut self, slot: u16) {
        *self.0.entry(slot / 64).or_default() |= 1 << (slot % 64);
    }

    fn remove(&mut self, slot: u16) {
        let word = self.0.remove(&(slot / 64)).unwrap_or(0) & !(1 << (slot % 64));
        if word != 0 {
            self.0.insert(slot / 64, word);
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct MemberLog {
    state: EntryLogState,
    current: SlotSet,
    last: SlotSet,
}

/// What the metadata knows about the members' disks.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Disks {
    pub(super) deletions: Arc<Deletions>,
    logs: Arc<BTreeMap<NodeId, MemberLog>>,
    /// Omitted while empty, which it is before [`super::TENANTS_SINCE`].
    #[serde(default, skip_serializing_if = "Remains::is_empty")]
    pub(super) remains: Remains,
}

impl Disks {
    pub(super) fn is_empty(&self) -> bool {
        self.deletions.is_empty() && self.logs.is_empty() && self.remains.is_empty()
    }

    pub(super) fn has_log(&self, node: NodeId) -> bool {
        self.logs.contains_key(&node)
    }

    pub(super) fn forget_log(&mut self, node: NodeId) {
        Arc::make_mut(&mut self.logs).remove(&node);
    }

    fn has_current(&self, slot: u16) -> bool {
        self.logs.values().any(|log| log.current.contains(slot))
    }

    fn is_current(&self, slot: u16, node: NodeId) -> bool {
        let log = self.logs.get(&node);
        log.is_some_and(|log| log.current.contains(slot))
    }

    fn may_restore(&self, slot: u16, node: NodeId) -> bool {
        let mut logs = self.logs.iter();
        self.is_current(slot, node)
            && logs.all(|(other, log)| *other == node || !log.last.contains(slot))
    }

    /// Marks all entry logs as outdated for a slot if a change to it was applied: only the in-sync replicas' are then known to be current.
    fn outdate(&mut self, slot: u16, outcome: &Outcome) {
        if outcome.is_applied() && self.has_current(slot) {
            for log in Arc::make_mut(&mut self.logs).values_mut() {
                log.current.remove(slot);
                log.last.remove(slot);
            }
        }
    }
}

impl View {
    /// A member's entry log; `None` if it has reported none.
    #[must_use]
    pub fn entry_log(&self, node: NodeId) -> Option<EntryLogState> {
        self.core.disks.logs.get(&node).map(|log| log.state)
    }

    /// Whether any member has reported an entry log.
    #[must_use]
    pub fn has_entry_logs(&self) -> bool {
        !self.core.disks.logs.is_empty()
    }

    /// The members that give up their entries because their logs fail, as if they were about to stop.
    #[must_use]
    pub fn sick_members(&self) -> BTreeSet<NodeId> {
        let nodes = self.core.disks.logs.keys().copied();
        nodes.filter(|node| self.is_sick(*node)).collect()
    }

    /// Whether a member is one of the [`Self::sick_members`].
    #[must_use]
    pub fn is_sick(&self, node: NodeId) -> bool {
        self.has_failing_log(node) && self.may_give_up_entries(node)
    }

    /// Whether a majority of the full members is up and healthy without this one. No more copies are then given up than the cluster may
    /// lose to members that are down.
    #[must_use]
    pub fn may_give_up_entries(&self, node: NodeId) -> bool {
        let healthy = self.members().full().filter(|(other, record)| {
            *other != node && record.state == MemberState::Up && !self.has_failing_log(*other)
        });
        2 * healthy.count() > self.members().full().count()
    }

    fn has_failing_log(&self, node: NodeId) -> bool {
        self.entry_log(node).is_some_and(|log| log.is_failing)
    }

    /// The nodes that should hold a slot's entries, given the [`Self::sick_members`]. One of those still starts a slot that has no
    /// replica, and keeps one that no other planned node can take.
    #[must_use]
    pub fn entry_target(&self, slot: u16, sick: &BTreeSet<NodeId>) -> Option<SlotTarget> {
        let record = self.slots().get(slot)?;
        let is_healthy = |node: &NodeId| {
            let member = self.members().get(*node).filter(|_| !sick.contains(node));
            member.is_some_and(|member| member.state == MemberState::Up)
        };
        let may_leave = !sick.is_empty()
            && !record.ownership.in_sync.is_empty()
            && record.targets.iter().any(is_healthy);
        Some(if may_leave {
            SlotTarget::new(&record.targets, is_healthy)
        } else {
            record.target(self.members())
        })
    }

    /// Whether a slot must not start empty, because some log can restore it.
    #[must_use]
    pub fn is_restorable(&self, slot: u16) -> bool {
        self.core.disks.has_current(slot)
    }

    /// Whether a node has left a slot's in-sync set with a log that is still current.
    #[must_use]
    pub fn is_log_current(&self, slot: u16, node: NodeId) -> bool {
        self.core.disks.is_current(slot, node)
    }

    /// Whether a node may restore a slot, once that has no in-sync replica.
    #[must_use]
    pub fn may_restore(&self, slot: u16, node: NodeId) -> bool {
        self.core.disks.may_restore(slot, node)
    }

    /// Whether some slot waits for this node to restore it.
    #[must_use]
    pub fn awaits_log(&self, node: NodeId) -> bool {
        let log = self.core.disks.logs.get(&node);
        log.is_some_and(|log| !log.last.0.is_empty())
    }

    /// Whether a node can still need the copy of a slot that it completed at an epoch. A stale view errs towards `true`.
    #[must_use]
    pub fn needs_copy(&self, slot: u16, node: NodeId, completed: Epoch) -> bool {
        self.slots().get(slot).is_some_and(|record| {
            let mut members = record.ownership.in_sync.iter();
            record.ownership.epoch <= completed
                || members.any(|member| member.node == node)
                || self.is_log_current(slot, node)
        })
    }
}

impl Core {
    pub(super) fn are_disks_valid(&self) -> bool {
        let mut nodes = self.disks.logs.keys();
        self.disks.deletions.is_valid() && nodes.all(|node| self.members.get(*node).is_some())
    }

    pub(super) fn set_log(
        &mut self,
        incarnation: Incarnation,
        state: Option<EntryLogState>,
    ) -> Outcome {
        if !self.members.is_present(incarnation) {
            return Outcome::Refused(Refusal::OtherIncarnation);
        }
        let logs = Arc::make_mut(&mut self.disks.logs);
        let known = logs.remove(&incarnation.node);
        if let Some(state) = state {
            let same = known.filter(|known| known.state.id == state.id);
            let (current, last) = same.map(|log| (log.current, log.last)).unwrap_or_default();
            let log = MemberLog {
                state,
                current,
                last,
            };
            logs.insert(incarnation.node, log);
        }
        Outcome::Applied(Done::Set)
    }

    /// Records the slots for which a node's log is current, before its replicas, or those of one shard, leave their in-sync sets.
    pub(super) fn record_removal(&mut self, node: NodeId, shard: Option<BootId>, may_empty: bool) {
        let Some(mut log) = self.disks.logs.get(&node).cloned() else {
            return;
        };
        let is_removed = |member: &Incarnation| {
            member.node == node && shard.is_none_or(|boot| boot == member.boot)
        };
        // An owner without a log acknowledges deletions without proposing a change first.
        let has_log = |member: &Incarnation| self.disks.logs.contains_key(&member.node);
        for (slot, record) in self.slots.iter() {
            let members = &record.ownership.in_sync;
            let is_last = members.len() == 1;
            let leaves = members.iter().any(is_removed) && (may_empty || !is_last);
            if leaves && members.iter().all(has_log) {
                log.current.insert(slot);
                if is_last {
                    log.last.insert(slot);
                }
            }
        }
        Arc::make_mut(&mut self.disks.logs).insert(node, log);
    }

    pub(super) fn change_slot(&mut self, change: &SlotChange) -> Outcome {
        let outcome = Arc::make_mut(&mut self.slots).change(change, &self.members);
        self.disks.outdate(change.slot, &outcome);
        outcome
    }

    pub(super) fn claim_slot(&mut self, claim: &SlotClaim) -> Outcome {
        if self.disks.has_current(claim.slot) {
            return self.slots.stale(claim.slot);
        }
        Arc::make_mut(&mut self.slots).claim(claim, &self.members, self.version)
    }

    pub(super) fn restore_slot(&mut self, claim: &SlotClaim) -> Outcome {
        if !self.disks.may_restore(claim.slot, claim.member.node) {
            return self.slots.stale(claim.slot);
        }
        let outcome = Arc::make_mut(&mut self.slots).restore(claim, &self.members);
        self.disks.outdate(claim.slot, &outcome);
        outcome
    }

    pub(super) fn resume_slots(&mut self, node: NodeId, epoch: Epoch) -> Outcome {
        let Some(log) = Arc::make_mut(&mut self.disks.logs).get_mut(&node) else {
            return Outcome::Refused(Refusal::UnknownMember);
        };
        if !Arc::make_mut(&mut self.slots).resume(epoch) {
            let field = FieldName::Slot;
            return Outcome::Refused(Refusal::Field { field });
        }
        for slot in 0..SLOT_COUNT {
            log.current.insert(slot);
            log.last.insert(slot);
        }
        Outcome::Applied(Done::Set)
    }
}
