//! The cluster's one log of deletions, from [`super::LOG_SINCE`] on.
//!
//! A *record* is a clearing, an erasure, or a deletion of blocks that some members did not confirm. Records have growing *positions*.
//! Each member is a *reader* of the log, and stays one for [`ABSENCE_MAX_DAYS`] after it has left with its files. A record of blocks
//! names the readers that must apply it; the other kinds are for all. A record is dropped once they have, except that erasures stay
//! for restores.
//!
//! A reader confirms with [`super::Command::DeletionsApplied`]. Each of its durable stores also saves a [`Cursor`].

mod backlog;
mod blocks;
mod commands;
mod engines;
mod erasures;
mod readers;
mod revoked;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use backlog::{Backlog, StoreKind};
pub(super) use blocks::BlockDeletion;
pub use blocks::{KeyPrefix, key_prefix};
pub use commands::ErasureCommands;
pub(super) use erasures::ErasedUser;
pub use erasures::{After, ErasureMark, IN_MEMORY_SUFFIX, Since, UserErasures, user_of};
pub use readers::{ABSENCE_MAX_DAYS, Cursor, DiskState, MemberStores};
pub use revoked::RevokedTokens;
use serde::{Deserialize, Serialize};
use ultrakv_wire::{DomainTag, NodeId};

use self::blocks::DeletedBlocks;
use self::readers::Readers;
use super::change::Change;
use super::deletions::DeletedBlock;
use super::member::{MemberState, Members};
use super::state::Core;
use super::{Done, Outcome, Refusal};

/// Clones share the records.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DeletionLog {
    /// The position of the last record.
    end: u64,
    readers: Readers,
    blocks: DeletedBlocks,
    /// The position of each domain's last clearing.
    clearings: BTreeMap<DomainTag, u64>,
    erasures: UserErasures,
    pub(super) revoked: RevokedTokens,
}

impl DeletionLog {
    /// Begins the log at a Raft index, so that its positions follow those of the members' lists.
    pub(super) fn begin(index: u64, members: &Members) -> Self {
        Self {
            end: index,
            readers: Readers::inherit(members),
            ..Self::default()
        }
    }

    pub(super) fn may_have_files(&self, node: NodeId) -> bool {
        self.readers.get(node).is_some_and(|it| it.may_have_files())
    }

    /// Takes the next position, for a record that these readers must apply.
    fn append(&mut self, is_concerned: impl Fn(NodeId) -> bool) -> u64 {
        self.end += 1;
        self.readers.set_due(self.end, is_concerned);
        self.end
    }

    /// Drops the records that all their readers have applied.
    fn trim(&mut self) {
        self.blocks.trim(&self.readers);
        let applied = self.readers.applied_by(self.readers.nodes());
        self.clearings.retain(|_, position| *position > applied);
    }
}

impl Core {
    fn log_mut(&mut self) -> Option<&mut DeletionLog> {
        self.log.as_mut().map(Arc::make_mut)
    }

    fn has_left(&self, node: NodeId) -> bool {
        let member = self.members.get(node);
        member.is_none_or(|member| member.state == MemberState::Left)
    }

    pub(super) fn change_log(&mut self, change: Change) -> Outcome {
        let Some(log) = self.log.as_mut().map(Arc::make_mut) else {
            return Outcome::Refused(Refusal::NotFounded);
        };
        match change {
            Change::Delete(deletion) => {
                let position = log.append(|node| deletion.missed_by.contains(&node));
                log.blocks.add(position, deletion, &mut log.readers);
            }
            Change::Clear(domain) => {
                let position = log.append(|_| true);
                log.clearings.insert(domain, position);
            }
            Change::Erase(user) => self.erase(user),
            Change::PublishStores {
                incarnation,
                stores,
            } => {
                if !self.members.is_present(incarnation) {
                    return Outcome::Refused(Refusal::OtherIncarnation);
                }
                return log.readers.publish(incarnation.node, stores);
            }
            Change::ExpireFormerMembers { now_unix_ms } => {
                for node in log.readers.expire(now_unix_ms) {
                    self.remove_reader(node);
                }
            }
        }
        Outcome::Applied(Done::Set)
    }

    fn erase(&mut self, user: ErasedUser) {
        let Some(log) = self.log.as_mut().map(Arc::make_mut) else {
            return;
        };
        let position = log.append(|_| true);
        log.erasures.add(position, user);
        while let Some(dropped) = log.erasures.make_room() {
            let behind = log.readers.behind(log.readers.nodes(), dropped.position);
            let domain = dropped.domain(&self.services);
            log.blocks
                .cut(domain, behind, StoreKind::Any, dropped.position);
        }
    }

    /// Adds to the members' lists.
    pub(super) fn list_missed(
        &mut self,
        nodes: &[NodeId],
        blocks: &[DeletedBlock],
        index: u64,
    ) -> Outcome {
        let position = self.position_in_lists(nodes, index);
        let is_listed = |node: &NodeId| match &self.log {
            Some(log) => log.readers.get(*node).is_some(),
            None => !self.has_left(*node),
        };
        let mut nodes = Vec::from_iter(nodes.iter().copied().filter(is_listed));
        nodes.sort_unstable();
        nodes.dedup();
        Arc::make_mut(&mut self.disks.deletions).add(nodes.into_iter(), blocks, position)
    }

    /// The position of an addition to some members' lists, in the Raft log entry at `index`.
    fn position_in_lists(&mut self, nodes: &[NodeId], index: u64) -> u64 {
        match self.log_mut() {
            Some(log) => log.append(|node| nodes.contains(&node)),
            None => index,
        }
    }

    /// Records that a member has applied all its deletions up to a position.
    pub(super) fn confirm_deletions(&mut self, node: NodeId, position: u64) -> Outcome {
        let outcome = Arc::make_mut(&mut self.disks.deletions).confirm(node, position);
        let mut is_changed = false;
        // A member that was forgotten while it ran may still confirm, but will miss later erasures.
        if self.log.is_none() || !self.has_left(node) {
            is_changed = self.forget_files_of(node);
        }
        if let Some(log) = self.log_mut() {
            is_changed |= log.readers.confirm(node, position.min(log.end));
            log.trim();
        }
        if is_changed {
            return Outcome::Applied(Done::Set);
        }
        outcome
    }

    /// An operator has deleted the files of a former member. It stays a reader, so that a mistake costs no cache.
    pub(super) fn confirm_files_deleted(&mut self, node: NodeId) -> Outcome {
        self.forget_files_of(node);
        Outcome::Applied(Done::Set)
    }

    /// Makes a node that has joined a reader. `was_member` says that it may have blocks from before.
    pub(super) fn add_reader(&mut self, node: NodeId, was_member: bool, index: u64) {
        let boot = self.members.get(node).map(|member| member.boot);
        let mut was_reader = false;
        if let Some((log, boot)) = self.log_mut().zip(boot) {
            was_reader = log.readers.join(node, boot, log.end);
        }
        if was_reader {
            // It is a member again, so an erasure names it as long as it is behind.
            self.forget_files_of(node);
        } else if was_member {
            // Nobody recorded deletions for it while it was no reader.
            let position = self.position_in_lists(&[node], index);
            Arc::make_mut(&mut self.disks.deletions).add_unknown(node, position);
        }
    }

    /// Keeps logging for a member that leaves only if it takes files with it.
    pub(super) fn retire_reader(&mut self, node: NodeId) {
        let has_files = self.note_files_of(node);
        match self.log_mut() {
            Some(log) if has_files => {
                if let Some(oldest) = log.readers.leave(node) {
                    self.remove_reader(oldest);
                }
            }
            _ => self.remove_reader(node),
        }
    }

    fn remove_reader(&mut self, node: NodeId) {
        Arc::make_mut(&mut self.disks.deletions).0.remove(&node);
        if let Some(log) = self.log_mut() {
            log.readers.remove(node);
            log.trim();
        }
    }

    /// Starts the log of a cluster that replaces this one, with one reader. The others may have applied records that this replica lacks.
    pub(super) fn keep_only_reader(&mut self, survivor: NodeId) {
        let cluster = self.founded.map(|found| found.cluster);
        let Some(log) = self.log_mut() else {
            return;
        };
        if let Some(cluster) = cluster {
            log.revoked.add_predecessor(cluster);
        }
        let others = Vec::from_iter(log.readers.nodes().filter(|node| *node != survivor));
        for node in others {
            self.remove_reader(node);
        }
    }
}
