//! The follower role: prepares writes in order and commits them after the owner. It replaces its list only with the owner's
//! complete list.

use ultrakv_base::to_u64;
use ultrakv_wire::Incarnation;

use super::environment::World;
use super::machine::{Replica, Role};
use super::message::{Effect, Message, Progress};
use super::prepared::Prepared;
use super::types::{Record, Seq};
use crate::Epoch;

impl Replica {
    /// Handles [`Message::Sync`], in which the owner of a new epoch sends its whole list of prepared writes.
    ///
    /// The writes that the owner has committed are in our list at the same positions, because we were in sync when they were
    /// committed, so they are committed from our list. The owner's list replaces the rest: any write that it lacks was never
    /// acknowledged.
    pub(super) fn on_sync(
        &mut self,
        from: Incarnation,
        epoch: Epoch,
        committed: Seq,
        records: Vec<Record>,
        world: &mut World<'_>,
        effects: &mut Vec<Effect>,
    ) {
        match self.role {
            Role::Follower { is_synced: true } => {
                self.on_append(from, epoch, committed, records, world, effects);
            }
            Role::Follower { is_synced: false } => {
                let end = records
                    .last()
                    .map_or(committed, |record| record.version.seq());
                let lacks = self.list.last() < committed || end < self.list.committed();
                if lacks && !self.faults.boot_id_ignored() {
                    self.role = Role::Failed { proposed_at: None };
                    send(from, Message::Void { epoch }, effects);
                    return;
                }
                if lacks {
                    self.list = super::prepared::List::after(committed); // Injected bug.
                }
                if !self.commit_through(committed, world, effects) {
                    return;
                }
                self.list.replace(records, world.now);
                self.role = Role::Follower { is_synced: true };
                self.ack(from, epoch, world, effects);
            }
            Role::Failed { .. } => send(from, Message::Void { epoch }, effects),
            Role::Idle | Role::Owner(_) | Role::Joining(_) => {}
        }
    }

    /// Handles the owner's next writes.
    pub(super) fn on_append(
        &mut self,
        from: Incarnation,
        epoch: Epoch,
        committed: Seq,
        records: Vec<Record>,
        world: &mut World<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let is_ready = match &self.role {
            Role::Follower { is_synced } => *is_synced,
            Role::Joining(joining) => joining.has_base(),
            Role::Idle | Role::Owner(_) | Role::Failed { .. } => false,
        };
        if !is_ready {
            return;
        }
        for record in records {
            // Committing after each record keeps the list as short as the owner's, even if the message has many committed writes.
            let is_next = record.version.seq() == self.list.last().next();
            let write = Prepared::new(record, world.now);
            if is_next && self.list.has_capacity(write.bytes()) {
                self.list.push(write);
            }
            if !self.commit_through(committed, world, effects) {
                return;
            }
        }
        if self.commit_through(committed, world, effects) {
            self.ack(from, epoch, world, effects);
        }
    }

    /// Commits the local writes up to the owner's commit point. Returns `false` if this replica dropped out because a write did not
    /// fit.
    fn commit_through(
        &mut self,
        committed: Seq,
        world: &mut World<'_>,
        effects: &mut Vec<Effect>,
    ) -> bool {
        while self.list.committed() < committed {
            match self.list.commit_next(world.store, world.now) {
                Ok(Some(write)) => {
                    if let Role::Joining(joining) = &mut self.role {
                        joining.applied(&write);
                    }
                }
                Ok(None) => break,
                Err(_) => {
                    self.drop_out(world, effects);
                    return false;
                }
            }
        }
        true
    }

    /// Drops out of the slot because a write did not fit.
    fn drop_out(&mut self, world: &mut World<'_>, effects: &mut Vec<Effect>) {
        if matches!(self.role, Role::Joining(_)) {
            self.drop_copy(world);
        } else {
            self.fail(effects);
        }
    }

    pub(super) fn ack(
        &self,
        to: Incarnation,
        epoch: Epoch,
        world: &World<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let (copy, is_whole) = match &self.role {
            Role::Joining(joining) => (joining.copy(), joining.is_whole()),
            _ => (0, false),
        };
        let prepared_bytes = to_u64(self.list.bytes());
        let progress = Progress {
            through: self.list.last(),
            committed: self.list.committed(),
            copy,
            is_whole,
            room_bytes: world.store.room_bytes().saturating_sub(prepared_bytes),
        };
        let message = Message::Ack { epoch, progress };
        send(to, message, effects);
    }
}

pub(super) fn send(to: Incarnation, message: Message, effects: &mut Vec<Effect>) {
    effects.push(Effect::Send { to, message });
}
