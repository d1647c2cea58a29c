//! The readers of the deletion log: how far each has got, and which stores it has.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use ultrakv_wire::{BootId, NodeId};

use crate::metadata::{
    Done, FieldName, MEMBERS_MAX, Members, Outcome, Refusal, View, is_name, is_text,
};

/// How long deletions are logged for a member that has left with its files.
pub const ABSENCE_MAX_DAYS: u64 = 7;
const ABSENCE_MAX_MS: u64 = ABSENCE_MAX_DAYS * 24 * 60 * 60 * 1_000;
const SETTINGS_MAX: usize = 32;

/// The state of a member's disk tier.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum DiskState {
    /// It serves nothing yet.
    Loading,
    /// Deletions reach all its folders.
    Whole,
    /// A block folder is absent or failing, and gets its deletions from the main folder when it works again.
    Partial,
}

/// What a member publishes about its durable stores.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MemberStores {
    /// `None` if it has no disk tier.
    pub disk: Option<DiskState>,
    /// Whether it has a memory folder.
    pub has_memory_folder: bool,
    /// The values of the settings that must agree between members, by their keys.
    pub settings: BTreeMap<String, String>,
}

/// How far a durable store has applied the log. It is saved in the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cursor {
    /// Names the log, and the unbroken time for which the store's member has read it.
    log: BootId,
    position: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Presence {
    Member,
    /// It has left. Commands have no time, so the leader adds that.
    Left {
        at_unix_ms: Option<u64>,
    },
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Reader {
    /// The id in its stores' cursors: the incarnation that it had when it became a reader.
    log: BootId,
    /// Whether it was a member when the log began, so that its stores may have no cursor.
    is_inherited: bool,
    presence: Presence,
    /// `None` until it has published them.
    stores: Option<Arc<MemberStores>>,
    /// The position up to which it has confirmed its records.
    pub(super) applied: u64,
    /// The position of its last record.
    pub(super) due: u64,
}

impl Reader {
    const fn new(log: BootId, position: u64) -> Self {
        Self {
            log,
            is_inherited: false,
            presence: Presence::Member,
            stores: None,
            applied: position,
            due: position,
        }
    }

    pub(super) fn may_have_files(&self) -> bool {
        let stores = self.stores.as_deref();
        stores.is_none_or(|stores| stores.disk.is_some() || stores.has_memory_folder)
    }

    /// Whether it has left, and has no time of leaving or an old one.
    fn needs_expiry(&self, now_unix_ms: u64) -> bool {
        let Presence::Left { at_unix_ms } = self.presence else {
            return false;
        };
        at_unix_ms.is_none_or(|at| now_unix_ms.saturating_sub(at) >= ABSENCE_MAX_MS)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Readers(BTreeMap<NodeId, Reader>);

impl Readers {
    pub(super) fn inherit(members: &Members) -> Self {
        let readers = members.present().map(|(node, member)| {
            let reader = Reader {
                is_inherited: true,
                ..Reader::new(member.boot, 0)
            };
            (node, reader)
        });
        Self(readers.collect())
    }

    pub(super) fn get(&self, node: NodeId) -> Option<&Reader> {
        self.0.get(&node)
    }

    pub(super) fn nodes(&self) -> impl Iterator<Item = NodeId> {
        self.0.keys().copied()
    }

    /// The position up to which these nodes need no record any more.
    pub(super) fn applied_by(&self, nodes: impl Iterator<Item = NodeId>) -> u64 {
        let readers = nodes.filter_map(|node| self.get(node));
        let behind = readers.filter(|reader| reader.applied < reader.due);
        behind.map(|it| it.applied).min().unwrap_or(u64::MAX)
    }

    /// Those of these nodes that have yet to apply a record of theirs at this position.
    pub(super) fn behind(&self, nodes: impl Iterator<Item = NodeId>, position: u64) -> Vec<NodeId> {
        let is_behind = |node: &NodeId| self.get(*node).is_some_and(|it| it.applied < position);
        nodes.filter(is_behind).collect()
    }

    pub(super) fn set_due(&mut self, position: u64, is_concerned: impl Fn(NodeId) -> bool) {
        for (node, reader) in &mut self.0 {
            if is_concerned(*node) {
                reader.due = reader.due.max(position);
            }
        }
    }

    /// Returns whether that is further than before.
    pub(super) fn confirm(&mut self, node: NodeId, position: u64) -> bool {
        let Some(reader) = self.0.get_mut(&node) else {
            return false;
        };
        let is_further = position > reader.applied;
        reader.applied = reader.applied.max(position);
        is_further
    }

    /// Returns whether the node was a reader already.
    pub(super) fn join(&mut self, node: NodeId, boot: BootId, end: u64) -> bool {
        let was_reader = self.0.contains_key(&node);
        let reader = self.0.entry(node).or_insert(Reader::new(boot, end));
        reader.presence = Presence::Member;
        was_reader
    }

    /// Returns the former member that has been away longest, if there are too many now.
    pub(super) fn leave(&mut self, node: NodeId) -> Option<NodeId> {
        self.0.get_mut(&node)?.presence = Presence::Left { at_unix_ms: None };
        let times = self.0.iter().filter_map(|(node, it)| match it.presence {
            Presence::Left { at_unix_ms } => Some((at_unix_ms.unwrap_or(u64::MAX), *node)),
            Presence::Member => None,
        });
        if times.clone().count() <= MEMBERS_MAX {
            return None;
        }
        times.min().map(|(_, oldest)| oldest)
    }

    pub(super) fn remove(&mut self, node: NodeId) {
        self.0.remove(&node);
    }

    pub(super) fn publish(&mut self, node: NodeId, stores: MemberStores) -> Outcome {
        let Some(reader) = self.0.get_mut(&node) else {
            return Outcome::Refused(Refusal::UnknownMember);
        };
        let is_valid = |(key, value): (&String, &String)| is_name(key) && is_text(value);
        if stores.settings.len() > SETTINGS_MAX || !stores.settings.iter().all(is_valid) {
            let field = FieldName::Name;
            return Outcome::Refused(Refusal::Field { field });
        }
        reader.stores = Some(Arc::new(stores));
        Outcome::Applied(Done::Set)
    }

    pub(super) fn needs_expiry(&self, now_unix_ms: u64) -> bool {
        self.0.values().any(|it| it.needs_expiry(now_unix_ms))
    }

    /// Gives the time to those that have just left, and returns those that have been away for too long.
    pub(super) fn expire(&mut self, now_unix_ms: u64) -> Vec<NodeId> {
        let mut expired = Vec::new();
        for (node, reader) in &mut self.0 {
            if let Presence::Left { at_unix_ms } = &mut reader.presence {
                at_unix_ms.get_or_insert(now_unix_ms);
            }
            if reader.needs_expiry(now_unix_ms) {
                expired.push(*node);
            }
        }
        expired
    }
}

impl View {
    pub(super) fn reader(&self, node: NodeId) -> Option<&Reader> {
        self.core.log.as_ref()?.readers.get(node)
    }

    /// The stores that a member or a former member has published.
    #[must_use]
    pub fn stores_of(&self, node: NodeId) -> Option<&MemberStores> {
        self.reader(node)?.stores.as_deref()
    }

    /// Whether a node has a durable store, or has not said that it has none.
    #[must_use]
    pub fn may_have_files(&self, node: NodeId) -> bool {
        self.reader(node).is_none_or(Reader::may_have_files)
    }

    /// The members, and the former members for which deletions are still logged.
    #[must_use]
    pub fn deletion_readers(&self) -> Vec<NodeId> {
        let log = self.core.log.iter();
        log.flat_map(|log| log.readers.nodes()).collect()
    }

    /// The position up to which a node has confirmed its deletions.
    #[must_use]
    pub fn deletions_applied(&self, node: NodeId) -> u64 {
        self.reader(node).map_or(0, |reader| reader.applied)
    }

    /// The position of a node's last deletion. It is behind while that exceeds [`Self::deletions_applied`].
    #[must_use]
    pub fn deletions_due(&self, node: NodeId) -> u64 {
        let listed = self.missed_deletions(node).map_or(0, |list| list.index);
        listed.max(self.reader(node).map_or(0, |reader| reader.due))
    }

    /// The cursor for a store of this node that has applied the deletions up to a position; `None` before the log begins.
    #[must_use]
    pub fn cursor(&self, node: NodeId, position: u64) -> Option<Cursor> {
        let log = self.reader(node)?.log;
        Some(Cursor { log, position })
    }

    /// The position after which a store of this node must replay, given the cursor that it has saved. `None` means that the cursor
    /// names an unknown log, so that any of its blocks may have been deleted.
    #[must_use]
    pub fn replay_after(&self, node: NodeId, saved: Option<Cursor>) -> Option<u64> {
        // A full disk saves no later cursor, although it applies the deletions that its member confirms.
        let applied = self.deletions_applied(node);
        match (self.reader(node), saved) {
            (Some(reader), Some(saved)) if saved.log == reader.log => {
                Some(saved.position.max(applied))
            }
            (Some(reader), None) if reader.is_inherited => Some(applied),
            _ => None,
        }
    }
}
