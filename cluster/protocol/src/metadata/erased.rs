//! What an erasure cannot reach: backups, and the files of former members. The names here are of users who were erased before the
//! deletion log began.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use ultrakv_wire::NodeId;

use super::state::Core;
use super::view::View;
use super::{Done, JobKind, MEMBERS_MAX, Outcome, TENANTS_SINCE};

/// The most names that are remembered. A user has four for each purge generation of the service.
const NAMES_MAX: usize = 1 << 18;

/// What identifies a user's data in a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ErasedName {
    /// The namespace of the user's entries.
    Entries([u8; 16]),
    /// The mark in the keys of the blocks that the service stored itself.
    Mark([u8; 8]),
    /// The user id of a salt that model servers got.
    Salt([u8; 16]),
}

/// The names of erased users, each with the time of its last erasure.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ErasedUsers {
    names: BTreeMap<ErasedName, u64>,
    /// The time of the latest erasure that was dropped for lack of space.
    dropped_unix_ms: Option<u64>,
}

impl ErasedUsers {
    /// Whether no erasure was recorded.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.names.is_empty() && self.dropped_unix_ms.is_none()
    }

    /// The names that were erased at this time or later.
    pub fn since(&self, unix_ms: u64) -> impl Iterator<Item = ErasedName> {
        self.names
            .iter()
            .filter(move |(_, at)| **at >= unix_ms)
            .map(|(name, _)| *name)
    }

    /// Whether [`Self::since`] has all of them.
    #[must_use]
    pub fn is_complete_since(&self, unix_ms: u64) -> bool {
        self.dropped_unix_ms < Some(unix_ms)
    }

    /// Adds the erasures of another list.
    pub fn merge(&mut self, other: &Self) {
        self.dropped_unix_ms = self.dropped_unix_ms.max(other.dropped_unix_ms);
        for (name, at_unix_ms) in &other.names {
            self.add(*name, *at_unix_ms);
        }
    }

    pub(super) fn add(&mut self, name: ErasedName, at_unix_ms: u64) {
        let at = self.names.entry(name).or_default();
        *at = at_unix_ms.max(*at);
        if self.names.len() > NAMES_MAX {
            // The oldest eighth goes at once, so that few erasures pay for the search.
            let mut times = Vec::from_iter(self.names.values().copied());
            let (_, &mut last, _) = times.select_nth_unstable(NAMES_MAX / 8);
            self.names.retain(|_, at| *at > last);
            self.dropped_unix_ms = self.dropped_unix_ms.max(Some(last));
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Remains {
    users: Arc<ErasedUsers>,
    /// The latest [`MEMBERS_MAX`] members that left with their files.
    former_members: Arc<Vec<NodeId>>,
}

impl Remains {
    pub(super) fn is_empty(&self) -> bool {
        self.users.is_empty() && self.former_members.is_empty()
    }
}

impl View {
    /// The users that were erased.
    #[must_use]
    pub const fn erased_users(&self) -> &Arc<ErasedUsers> {
        &self.core.disks.remains.users
    }

    /// The former members that have not confirmed that they erased their files.
    #[must_use]
    pub fn unerased_members(&self) -> &[NodeId] {
        &self.core.disks.remains.former_members
    }
}

impl Core {
    pub(super) fn exclude_from_restores(&mut self, names: Vec<(ErasedName, u64)>) -> Outcome {
        for (name, at_unix_ms) in names {
            Arc::make_mut(&mut self.disks.remains.users).add(name, at_unix_ms);
        }
        Outcome::Applied(Done::Set)
    }

    /// Returns whether the node was noted.
    pub(super) fn forget_files_of(&mut self, node: NodeId) -> bool {
        let former = &mut self.disks.remains.former_members;
        let was_noted = former.contains(&node);
        if was_noted {
            Arc::make_mut(former).retain(|it| *it != node);
        }
        was_noted
    }

    /// Notes a member that leaves, unless it has no files or has erased them. Returns whether it did.
    pub(super) fn note_files_of(&mut self, leaving: NodeId) -> bool {
        let started_unix_ms = self.members.get(leaving).map_or(0, |it| it.started_unix_ms);
        let is_erased = self.jobs.iter().any(|job| {
            let is_own = matches!(job.kind, JobKind::Drain { node, .. } if node == leaving);
            is_own && job.created_unix_ms >= started_unix_ms && job.has_erased_files()
        });
        let has_files = match &self.log {
            Some(log) => log.may_have_files(leaving),
            None => self.disks.has_log(leaving),
        };
        if self.version < TENANTS_SINCE || is_erased || !has_files {
            return false;
        }
        let former = Arc::make_mut(&mut self.disks.remains.former_members);
        former.retain(|it| *it != leaving);
        former.push(leaving);
        if former.len() > MEMBERS_MAX {
            former.remove(0);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_list_knows_from_when_it_is_complete() {
        let mut list = ErasedUsers::default();
        for at in (0_u64..).take(NAMES_MAX + 1) {
            assert!(list.is_complete_since(0));
            list.add(ErasedName::Mark(at.to_be_bytes()), at);
        }
        assert!(!list.is_complete_since(32_768));
        assert!(list.is_complete_since(32_769));
        assert_eq!(list.since(0).count(), NAMES_MAX - 32_768);
    }
}
