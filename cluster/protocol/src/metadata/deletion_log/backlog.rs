//! Reads the deletions that a member has yet to apply, from its list and from the log.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use ultrakv_wire::{DomainTag, NodeId};

use super::blocks::{KeyPrefix, key_prefix};
use super::erasures::{UserErasures, erasures};
use crate::metadata::{Erasure, Keyring, MissedDeletions, View};

/// Which of a member's stores are meant.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum StoreKind {
    /// Any of them.
    Any,
    /// The files of the disk tier. A member that logs a deletion for those has made its blocks unreadable already.
    DiskFiles,
}

impl StoreKind {
    pub(super) fn includes(self, other: Self) -> bool {
        self == Self::Any || self == other
    }
}

/// The deletions that a store has yet to apply.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Backlog {
    /// The deleted blocks, by their domain if that is known.
    pub blocks: BTreeMap<Option<DomainTag>, Vec<KeyPrefix>>,
    /// The users whose blocks are erased.
    pub erasures: Vec<Erasure>,
    /// The namespaces of those users' entries.
    pub namespaces: BTreeSet<[u8; 16]>,
    /// Whether there are users whose namespaces are unknown: from before the log began, or of a service that is gone.
    pub lacks_namespaces: bool,
    /// The domains that were cleared.
    pub cleared: BTreeSet<DomainTag>,
    /// The domains whose records were dropped for lack of space. Any of their blocks and users may be among those.
    pub overflowed: BTreeSet<DomainTag>,
    /// Whether that holds for all domains.
    pub is_unknown: bool,
}

impl Backlog {
    pub(super) fn add_blocks(
        &mut self,
        domain: Option<DomainTag>,
        keys: impl Iterator<Item = KeyPrefix>,
    ) {
        let mut keys = keys.peekable();
        if keys.peek().is_some() {
            self.blocks.entry(domain).or_default().extend(keys);
        }
    }

    fn add_list(&mut self, list: &MissedDeletions) {
        self.is_unknown |= list.count().is_none();
        self.add_blocks(None, list.keys().map(|key| key_prefix(&key)));
        for erasure in list.erasures() {
            if let Some(domain) = erasure.cleared_domain() {
                self.cleared.insert(domain);
            } else {
                self.erasures.push(erasure);
                self.lacks_namespaces = true;
            }
        }
    }
}

impl View {
    /// The deletions after one position and up to another that a store of this node must apply. It may take a second.
    #[must_use]
    pub fn backlog(&self, node: NodeId, store: StoreKind, after: u64, until: u64) -> Backlog {
        let mut backlog = Backlog::default();
        let positions = after.saturating_add(1)..=until;
        // A list has only the position of its last item. One that has grown beyond `until` still has earlier items.
        if let Some(list) = self.missed_deletions(node)
            && list.index > after
        {
            backlog.add_list(list);
        }
        let Some(log) = &self.core.log else {
            return backlog;
        };
        log.blocks.collect(node, store, &positions, &mut backlog);
        let cleared = log
            .clearings
            .iter()
            .filter(|(_, at)| positions.contains(at));
        backlog.cleared.extend(cleared.map(|(domain, _)| *domain));
        for (keyring, _, salt) in self.erased_salts(&positions) {
            backlog.erasures.extend(erasures(keyring, &salt));
            let domain = keyring.effective(salt.as_bytes());
            backlog.namespaces.insert(domain.entry_name());
        }
        backlog.lacks_namespaces |= log.erasures.has_orphan_after(self.services(), after);
        backlog
    }

    /// The erased users at these positions: the keyring of each one's service, its position and its salt.
    fn erased_salts(&self, positions: &RangeInclusive<u64>) -> Vec<(&Keyring, u64, String)> {
        let Some(log) = &self.core.log else {
            return Vec::new();
        };
        let services = self.services().iter();
        let keyrings = BTreeMap::from_iter(services.map(|(_, sharing, keys)| (sharing, keys)));
        let mut users = Vec::new();
        for keyring in keyrings.into_values() {
            for (position, salt) in log.erasures.salts_at(keyring.secret(), positions) {
                users.push((keyring, position, salt));
            }
        }
        users
    }

    /// The positions of the records that a member which is not down has yet to apply; `None` if there is no such member.
    #[must_use]
    pub fn pending_positions(&self) -> Option<RangeInclusive<u64>> {
        let log = self.core.log.as_ref()?;
        let readers = log.readers.nodes();
        let alive = readers.filter(|node| self.members().is_alive(*node));
        Some(log.readers.applied_by(alive).checked_add(1)?..=log.end)
    }

    /// The position up to which all members that are not down have applied the log.
    #[must_use]
    pub fn deletions_settled(&self) -> u64 {
        let pending = self.pending_positions();
        pending.map_or(self.deletions_end(), |it| it.start() - 1)
    }

    /// The erasures at these positions, each with its position.
    #[must_use]
    pub fn erasures_at(&self, positions: &RangeInclusive<u64>) -> Vec<(Erasure, u64)> {
        let mut found = Vec::new();
        for (keyring, position, salt) in self.erased_salts(positions) {
            found.extend(
                erasures(keyring, &salt)
                    .into_iter()
                    .map(|it| (it, position)),
            );
        }
        found
    }

    /// The users that were erased since the log began.
    #[must_use]
    pub fn user_erasures(&self) -> Option<&UserErasures> {
        Some(&self.core.log.as_ref()?.erasures)
    }

    /// The position of the log's last record; 0 before the log begins.
    #[must_use]
    pub fn deletions_end(&self) -> u64 {
        self.core.log.as_ref().map_or(0, |log| log.end)
    }

    /// The number of deleted blocks that the log keeps.
    #[must_use]
    #[cfg(test)]
    pub(crate) fn logged_blocks(&self) -> usize {
        self.core.log.as_ref().map_or(0, |log| log.blocks.len())
    }

    /// The domains that a node will drop, because their records did not fit in the log. `None` stands for all.
    #[must_use]
    pub fn overflowed_domains(&self, node: NodeId) -> BTreeSet<Option<DomainTag>> {
        let Some(log) = &self.core.log else {
            return BTreeSet::new();
        };
        log.blocks.cut_after(node, self.deletions_applied(node))
    }
}
