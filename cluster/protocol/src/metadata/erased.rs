//! What an erasure cannot reach: backups, for which erased users are remembered as keyed digests, and the disks of former members.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use ultrakv_wire::NodeId;

use super::deletions::DeletedBlock;
use super::state::{Core, View};
use super::{Done, JobKind, MEMBERS_MAX, Outcome, TENANTS_SINCE};

/// The final reason of a drain whose node has erased its blocks before it leaves.
pub const DRAIN_ERASED: &str = "its blocks are erased";

/// The most names that are remembered. A user has four for each purge generation of the service.
const NAMES_MAX: usize = 1 << 18;
/// The first half of the key of a [`DeletedBlock`] that stands for an [`ErasedName`].
const NAME: [u8; 16] = *b"UltraKV named v1";

/// What identifies a user's data in a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[non_exhaustive]
pub enum ErasedName {
    /// The namespace of the user's entries.
    Entries([u8; 16]),
    /// The mark in the keys of the blocks that the service stored itself.
    Mark([u8; 8]),
    /// The user id of a salt that model servers got.
    Salt([u8; 16]),
}

impl ErasedName {
    /// The form in which a `DeletionsMissed` command without nodes records the name: the digest, then its kind and the time.
    #[must_use]
    pub fn recorded(self, at_unix_ms: u64) -> DeletedBlock {
        let (kind, digest) = match self {
            Self::Entries(namespace) => (0, namespace),
            Self::Mark(mark) => (1, u128::from(u64::from_le_bytes(mark)).to_le_bytes()),
            Self::Salt(user) => (2, user),
        };
        DeletedBlock::from_fields([
            NAME,
            digest,
            u128::to_le_bytes(kind),
            u128::from(at_unix_ms).to_le_bytes(),
        ])
    }

    fn of(DeletedBlock(key, run): &DeletedBlock) -> Option<(Self, u64)> {
        let digest = key.strip_prefix(&NAME)?;
        let (kind, time) = run.split_first_chunk()?;
        let name = match u128::from_le_bytes(*kind) {
            0 => Self::Entries(*digest.first_chunk()?),
            1 => Self::Mark(*digest.first_chunk()?),
            2 => Self::Salt(*digest.first_chunk()?),
            _ => return None,
        };
        Some((name, u64::from_le_bytes(*time.first_chunk()?)))
    }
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

    fn add(&mut self, name: ErasedName, at_unix_ms: u64) {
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
    pub(super) fn miss_deletions(
        &mut self,
        nodes: &[NodeId],
        blocks: &[DeletedBlock],
        index: u64,
    ) -> Outcome {
        if self.version >= TENANTS_SINCE && nodes.is_empty() {
            for (name, at_unix_ms) in blocks.iter().filter_map(ErasedName::of) {
                Arc::make_mut(&mut self.disks.remains.users).add(name, at_unix_ms);
            }
        }
        let members = self.members.present().map(|(node, _)| node);
        let members = members.filter(|node| nodes.contains(node));
        Arc::make_mut(&mut self.disks.deletions).add(members, blocks, index)
    }

    /// A former member confirms when it has joined again, or else an operator does.
    pub(super) fn confirm_deletions(&mut self, node: NodeId, index: u64) -> Outcome {
        let outcome = Arc::make_mut(&mut self.disks.deletions).confirm(node, index);
        let former = &mut self.disks.remains.former_members;
        if !former.contains(&node) {
            return outcome;
        }
        Arc::make_mut(former).retain(|it| *it != node);
        Outcome::Applied(Done::Set)
    }

    /// Notes a member that leaves, unless it has no files or has erased them.
    pub(super) fn note_files_of(&mut self, leaving: NodeId) {
        let started_unix_ms = self.members.get(leaving).map_or(0, |it| it.started_unix_ms);
        let is_erased = self.jobs.iter().any(|job| {
            let is_own = matches!(job.kind, JobKind::Drain { node, .. } if node == leaving);
            is_own && job.created_unix_ms >= started_unix_ms && job.reason == DRAIN_ERASED
        });
        if self.version < TENANTS_SINCE || is_erased || !self.disks.has_log(leaving) {
            return;
        }
        let former = Arc::make_mut(&mut self.disks.remains.former_members);
        former.retain(|it| *it != leaving);
        former.push(leaving);
        if former.len() > MEMBERS_MAX {
            former.remove(0);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_and_their_list_keep_their_golden_bytes() {
        let mut bytes = Vec::new();
        let mut list = ErasedUsers::default();
        for name in [
            ErasedName::Entries([1; 16]),
            ErasedName::Mark([2; 8]),
            ErasedName::Salt([3; 16]),
        ] {
            let block = name.recorded(9);
            assert_eq!(ErasedName::of(&block), Some((name, 9)));
            bytes.extend([block.0, block.1].as_flattened());
            list.add(name, 9);
        }
        bytes.extend(rmp_serde::to_vec(&list).unwrap());
        assert_eq!(bytes, include_bytes!("../../golden/erased-users-v1"));
    }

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
