//! A published state of the metadata, and the questions that it answers about members, services and slots.

use std::sync::Arc;

use ultrakv_wire::NodeId;

use super::access::Access;
use super::command::Command;
use super::deletions::MissedDeletions;
use super::jobs::{Job, Jobs};
use super::member::{MemberState, Members};
use super::services::Services;
use super::slots::Slots;
use super::state::Core;
use super::{BRANCHES_SINCE, ClusterId, released};
use crate::directory::Directory;

/// The metadata after one applied command. Cheap to clone and publish. The directory is shared and keeps changing.
#[derive(Clone, Debug, Default)]
pub struct View {
    pub(super) core: Core,
    pub(super) directory: Option<Arc<Directory>>,
}

impl View {
    /// The cluster's id; none before its founding.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        self.core.founded.map(|found| found.cluster)
    }

    /// The cluster's command version; 0 before the founding.
    #[must_use]
    pub const fn version(&self) -> u16 {
        self.core.version
    }

    /// The index of the last Raft log entry that was applied.
    #[must_use]
    pub const fn applied_index(&self) -> u64 {
        self.core.applied_index
    }

    /// A counter that grows with every change of the metadata, other than of the directory's records.
    #[must_use]
    pub const fn revision(&self) -> u64 {
        self.core.revision
    }

    /// The cluster's members.
    #[must_use]
    pub fn members(&self) -> &Members {
        &self.core.members
    }

    /// Services and their domains.
    #[must_use]
    pub fn services(&self) -> &Services {
        &self.core.services
    }

    /// The services and their domains, as a shared pointer.
    #[must_use]
    pub const fn shared_services(&self) -> &Arc<Services> {
        &self.core.services
    }

    /// The cluster's access tokens, service quotas and hard pins.
    #[must_use]
    pub fn access(&self) -> &Access {
        &self.core.access
    }

    /// The cluster's access tokens, service quotas and hard pins, as a shared pointer.
    #[must_use]
    pub const fn shared_access(&self) -> &Arc<Access> {
        &self.core.access
    }

    /// The long-running operations: joins, drains and rebalances.
    #[must_use]
    pub fn jobs(&self) -> &Jobs {
        &self.core.jobs
    }

    /// The deletions that a member missed before the cluster's log of deletions began, if any.
    #[must_use]
    pub fn missed_deletions(&self, node: NodeId) -> Option<&MissedDeletions> {
        self.core.disks.deletions.0.get(&node)
    }

    /// The [`Self::missed_deletions`] of the members that are not down.
    pub fn pending_deletions(&self) -> impl Iterator<Item = (NodeId, &MissedDeletions)> {
        let all = self.core.disks.deletions.0.iter();
        let all = all.map(|(node, missed)| (*node, missed));
        all.filter(|(node, _)| {
            self.members()
                .get(*node)
                .is_some_and(|it| it.state.is_alive())
        })
    }

    /// The drain that emptied a member, if the member stayed and was given no slots since.
    pub fn emptied(&self, node: NodeId) -> Option<&Job> {
        let record = self.members().get(node)?;
        let counts = self.slots().counts().get(&node);
        let has_part =
            counts.is_some_and(|counts| counts.target_owned + counts.target_following > 0);
        self.jobs().emptied(node, record.started_unix_ms, has_part)
    }

    /// The full members that share a quota: all but those that are down and have lost their place in the plan.
    pub fn quota_parts(&self) -> usize {
        let is_planned = |node| {
            let counts = self.slots().counts().get(&node);
            counts.is_some_and(|counts| counts.target_owned + counts.target_following > 0)
        };
        let members = self.members().full();
        let sharing = members.filter(|(node, it)| it.state.is_alive() || is_planned(*node));
        sharing.count().max(1)
    }

    /// The members with which `node` shares a quota. Block members share it among themselves, so that their number does not change the
    /// space for entries.
    pub fn quota_parts_at(&self, node: NodeId) -> usize {
        if !self.members().is_blocks_only(node) {
            return self.quota_parts();
        }
        let sharing = self
            .members()
            .blocks_only()
            .filter(|(_, it)| it.state.is_alive());
        sharing.count().max(1)
    }

    /// The command that sets the directory's limit, if it is another one and can be changed.
    pub(crate) fn directory_limit_change(&self, directory_bytes_max: u64) -> Option<Command> {
        let found = self.core.founded?;
        let is_due =
            self.version() >= BRANCHES_SINCE && found.directory_bytes_max != directory_bytes_max;
        is_due.then_some(released::set_directory_limit(found, directory_bytes_max))
    }

    /// The completed drain after which a member is to leave, if it has not left yet.
    pub fn leaving(&self, node: NodeId) -> Option<&Job> {
        let record = self.members().get(node);
        let record = record.filter(|record| record.state != MemberState::Left)?;
        self.jobs().leaving(node, record.started_unix_ms)
    }

    /// The slots' current replicas and targets. Keep a view, not a copy, to find out later what changed.
    #[must_use]
    pub fn slots(&self) -> &Slots {
        &self.core.slots
    }

    /// Which shard holds which block; none before the founding.
    #[must_use]
    pub const fn directory(&self) -> Option<&Arc<Directory>> {
        self.directory.as_ref()
    }
}
