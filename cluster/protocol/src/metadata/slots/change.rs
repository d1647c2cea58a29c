//! The rules for changing a slot's record, and the effect on it when an incarnation ends.

use std::sync::Arc;

use ultrakv_cache::SLOT_COUNT;
use ultrakv_wire::{Incarnation, NodeId};

use super::super::EMPTY_MOVES_SINCE;
use super::super::command::{SlotChange, SlotClaim};
use super::super::member::{MemberState, Members};
use super::super::outcome::{Done, FieldName, Outcome, Present, Refusal};
use super::{SlotRecord, Slots, SlotsStage, are_few_and_distinct};
use crate::Epoch;
use crate::replica::Ownership;

const fn refused(field: FieldName) -> Outcome {
    Outcome::Refused(Refusal::Field { field })
}

fn stale(record: &SlotRecord) -> Outcome {
    Outcome::Stale(Present::Slot(Box::new(record.ownership.clone())))
}

/// Removes the matching replicas and raises the epoch. Returns whether any was removed.
fn remove_replicas(
    ownership: &mut Ownership,
    is_removed: impl Fn(&Incarnation) -> bool,
    may_empty: bool,
) -> bool {
    let members = &ownership.in_sync;
    if !members.iter().any(&is_removed) || (!may_empty && members.iter().all(&is_removed)) {
        return false;
    }
    ownership.in_sync.retain(|member| !is_removed(member));
    ownership.epoch = next(ownership.epoch);
    true
}

/// The next epoch. Saturation is never reached: entry versions stop at the millionth epoch.
const fn next(epoch: Epoch) -> Epoch {
    Epoch(epoch.0.saturating_add(1))
}

impl Slots {
    /// Sets a slot's in-sync replicas, if the command names the current epoch.
    pub(in super::super) fn change(&mut self, change: &SlotChange, members: &Members) -> Outcome {
        let Some(record) = self.get(change.slot) else {
            return refused(FieldName::Slot);
        };
        let present = &record.ownership;
        let wanted = &change.in_sync;
        if !are_few_and_distinct(wanted.iter().map(|member| member.node)) {
            return refused(FieldName::InSync);
        }
        if present.epoch != change.epoch {
            return stale(record);
        }
        if wanted.is_empty() && !present.in_sync.is_empty() {
            // Without a new epoch the owner would not serve again.
            return match self.planned_replicas(change.slot, members) {
                Some(planned) => self.found(change.slot, planned),
                None => self.set(change.slot, |_| {}),
            };
        }
        let is_member = |member: &Incarnation| present.in_sync.contains(member);
        // The owner must hold every acknowledged write, so it must already be in sync.
        if !wanted.first().is_some_and(is_member) {
            return refused(FieldName::InSync);
        }
        let mut candidates = wanted.iter().filter(|member| !is_member(member));
        if !candidates.all(|candidate| members.is_alive_shard(*candidate)) {
            return stale(record);
        }
        // A replica that is down stayed only because no other had the data. Drop it once another does.
        let is_down = |member: &Incarnation| {
            let record = members.get(member.node);
            record.is_some_and(|record| record.state == MemberState::Down)
        };
        let mut in_sync = wanted.clone();
        if !in_sync.iter().all(is_down) {
            in_sync.retain(|member| !is_down(member));
        }
        self.set(change.slot, |ownership| ownership.in_sync = in_sync)
    }

    /// Gives a slot that has no in-sync replica to the claiming shard. The slot starts empty.
    pub(in super::super) fn claim(
        &mut self,
        claim: &SlotClaim,
        members: &Members,
        version: u16,
    ) -> Outcome {
        let SlotClaim {
            slot,
            epoch,
            member,
        } = *claim;
        let Some(record) = self.get(slot) else {
            return refused(FieldName::Slot);
        };
        let present = &record.ownership;
        let first = record.targets.iter().find(|node| members.is_alive(**node));
        let is_due = present.epoch == epoch
            && present.in_sync.is_empty()
            && first == Some(&member.node)
            && members.is_alive_shard(member);
        if !is_due {
            return stale(record);
        }
        let planned = self.planned_replicas(slot, members);
        let planned =
            planned.filter(|it| version >= EMPTY_MOVES_SINCE && it.first() == Some(&member));
        self.found(slot, planned.unwrap_or_else(|| vec![member]))
    }

    /// Starts a slot empty on these replicas.
    fn found(&mut self, slot: u16, in_sync: Vec<Incarnation>) -> Outcome {
        self.set(slot, |ownership| {
            ownership.founded = ownership.epoch;
            ownership.in_sync = in_sync;
        })
    }

    /// Gives an owner to a slot that has none. Unlike a claim, it keeps the founding epoch, so the slot's earlier entries stay valid.
    pub(in super::super) fn restore(&mut self, claim: &SlotClaim, members: &Members) -> Outcome {
        let is_due = self.get(claim.slot).is_some_and(|record| {
            record.ownership.epoch == claim.epoch && record.ownership.in_sync.is_empty()
        });
        if !is_due || !members.is_alive_shard(claim.member) {
            return self.stale(claim.slot);
        }
        self.set(claim.slot, |ownership| {
            ownership.in_sync = vec![claim.member]
        })
    }

    /// Sets every slot's epoch, as if all had been claimed at epoch 1. Returns `false` and changes nothing if one was claimed already.
    pub(in super::super) fn resume(&mut self, epoch: Epoch) -> bool {
        if self.iter().any(|(_, record)| record.ownership.epoch.0 > 0) {
            return false;
        }
        for slot in 0..SLOT_COUNT {
            self.update(slot, |record| {
                record.ownership.founded = Epoch(1);
                record.ownership.epoch = epoch.max(Epoch(1));
            });
        }
        self.revision += 1;
        true
    }

    /// The outcome of a command that does not fit the slot's record.
    pub(in super::super) fn stale(&self, slot: u16) -> Outcome {
        self.get(slot).map_or(refused(FieldName::Slot), stale)
    }

    fn set(&mut self, slot: u16, change: impl FnOnce(&mut Ownership)) -> Outcome {
        let changed = self.update(slot, |record| {
            let ownership = &mut record.ownership;
            ownership.epoch = next(ownership.epoch);
            change(ownership);
            ownership.clone()
        });
        let Some(ownership) = changed else {
            return refused(FieldName::Slot);
        };
        self.revision += 1;
        Outcome::Applied(Done::Slot(Box::new(ownership)))
    }

    /// Sets the targets of a range of slots, if the command names the current plan.
    pub(in super::super) fn stage(&mut self, stage: &SlotsStage, members: &Members) -> Outcome {
        if stage.plan != self.plan {
            return Outcome::Stale(Present::Plan(self.plan));
        }
        let Some(lists) = stage.lists() else {
            return refused(FieldName::Targets);
        };
        if usize::from(SLOT_COUNT - stage.first.min(SLOT_COUNT)) < lists.len() {
            return refused(FieldName::Slot);
        }
        let is_present = |node: &NodeId| {
            let record = members.get(*node);
            record.is_some_and(|record| record.state != MemberState::Left)
        };
        if !stage.nodes.iter().all(is_present) {
            return Outcome::Refused(Refusal::UnknownMember);
        }
        for (slot, targets) in (stage.first..SLOT_COUNT).zip(lists) {
            // A record that stays as it is must not look changed.
            let record = self.get(slot);
            if record.is_some_and(|record| record.targets != targets) {
                self.update(slot, |record| record.targets = targets);
            }
        }
        self.plan += 1;
        self.revision += 1;
        Outcome::Applied(Done::Set)
    }

    /// Removes a node whose tenure expired from every slot that has other in-sync replicas.
    pub(in super::super) fn suspend(&mut self, node: NodeId) {
        self.remove_replicas(|member| member.node == node, false);
    }

    /// Removes a node whose data is lost from every slot.
    pub(in super::super) fn forget_node(&mut self, node: NodeId) {
        self.remove_replicas(|member| member.node == node, true);
    }

    /// Removes a shard incarnation whose data is lost from every slot.
    pub(in super::super) fn forget_shard(&mut self, incarnation: Incarnation) {
        self.remove_replicas(|member| *member == incarnation, true);
    }

    fn remove_replicas(&mut self, is_removed: impl Fn(&Incarnation) -> bool, may_empty: bool) {
        let mut changed = false;
        for chunk in &mut self.chunks {
            // Check first, to avoid copying an unaffected chunk.
            let mut members = chunk.iter().flat_map(|record| &record.ownership.in_sync);
            if !members.any(&is_removed) {
                continue;
            }
            for record in Arc::make_mut(chunk) {
                if record.ownership.in_sync.iter().any(&is_removed) {
                    self.totals.remove(record);
                    changed |= remove_replicas(&mut record.ownership, &is_removed, may_empty);
                    self.totals.add(record);
                }
            }
        }
        self.revision += u64::from(changed);
    }
}
