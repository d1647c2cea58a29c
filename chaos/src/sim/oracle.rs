//! The invariant checker. It records what the consensus and the slots have committed, and reports contradictions after every
//! step. It sees all state and must not change any.

use std::collections::BTreeMap;
use std::sync::Arc;

use ultrakv_cluster::entry::{Change, Key, Ownership, Version};
use ultrakv_cluster::{Epoch, Incarnation};

use super::disk::Versions;
use super::messages::Shared;
use super::process::Process;
use super::store::Applied;
use super::twins;
use crate::network::{NodeIndex, Us};

/// A violated invariant, and the slot concerned.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct InvariantFailure {
    pub(super) slot: Option<u16>,
    pub(super) what: String,
    /// Whether the violation is one of liveness: nothing forbidden happened, but something that was due did not.
    pub(super) is_missing: bool,
    /// When the violation occurred, if that differs from when it was detected.
    pub(super) at: Option<Us>,
}

impl InvariantFailure {
    pub(super) fn of(slot: u16, what: String) -> Self {
        Self {
            slot: Some(slot),
            what,
            is_missing: false,
            at: None,
        }
    }

    pub(super) const fn anywhere(what: String) -> Self {
        Self {
            slot: None,
            what,
            is_missing: false,
            at: None,
        }
    }
}

/// A write without its TTL.
#[derive(Clone, Debug, PartialEq, Eq)]
enum WriteKind {
    Put(Arc<[u8]>),
    Delete,
    Expire,
}

type Write = (Version, Key, WriteKind);

/// A record of everything that any node has committed.
#[derive(Default)]
pub(super) struct Oracle {
    /// The writes by slot and founding epoch, then by sequence number.
    writes: BTreeMap<(u16, Epoch), BTreeMap<u64, Write>>,
    records: BTreeMap<(u16, Epoch), Ownership>,
    /// The epoch that each replica was last seen at.
    epochs: BTreeMap<(u16, Incarnation), Epoch>,
    leaders: BTreeMap<u64, NodeIndex>,
    log: BTreeMap<u64, Shared>,
    pub(super) deleted: Versions,
}

impl Oracle {
    /// Records that a member applied a log command, and returns whether it is the first to do so.
    pub(super) fn committed(
        &mut self,
        index: u64,
        command: &Shared,
    ) -> Result<bool, InvariantFailure> {
        match self.log.get(&index) {
            Some(known) if known == command => Ok(false),
            Some(known) => Err(InvariantFailure::anywhere(format!(
                "two commands at log index {index}: {known:?} and {command:?}"
            ))),
            None => {
                self.log.insert(index, Arc::clone(command));
                Ok(true)
            }
        }
    }

    /// Records a term's leader, and returns whether no later term has had one: a node that was suspended right after its election
    /// may already be deposed.
    pub(super) fn record_leader(
        &mut self,
        term: u64,
        node_index: NodeIndex,
    ) -> Result<bool, InvariantFailure> {
        let known = *self.leaders.entry(term).or_insert(node_index);
        if known == node_index {
            let latest = self.leaders.last_key_value();
            return Ok(latest.is_none_or(|(latest, _)| *latest == term));
        }
        let what = format!("nodes {known} and {node_index} both lead term {term}");
        Err(InvariantFailure::anywhere(what))
    }

    /// Checks one replica of a process after a step.
    pub(super) fn check_replica(
        &mut self,
        process: &mut Process,
        slot: u16,
    ) -> Result<(), InvariantFailure> {
        let shard = process.shard;
        let Some(hosted) = process.replicas.get_mut(&slot) else {
            return Ok(());
        };
        let replica = &hosted.replica;
        let Some(ownership) = replica.ownership() else {
            return Ok(());
        };
        if replica.committed() > replica.last() {
            let what = format!(
                "{shard:?} committed {:?}, prepared only {:?}",
                replica.committed(),
                replica.last()
            );
            return Err(InvariantFailure::of(slot, what));
        }
        self.check_record(slot, shard, ownership)?;
        let founded = ownership.founded;
        for applied in hosted.store.take_applied() {
            // A twin has its key's version, and is checked against that key below.
            if applied.key.domain != twins::TWINS {
                self.check_write(slot, founded, applied)?;
            }
        }
        if hosted.replica.is_member() && !twins::agree(hosted.store.entries()) {
            let what = format!("{shard:?} holds only a part of a commit");
            return Err(InvariantFailure::of(slot, what));
        }
        let mut entries = hosted.store.entries().values();
        if hosted.replica.is_member()
            && let Some(old) = entries.find(|stored| stored.version.epoch() < founded)
        {
            let what = format!(
                "{shard:?} holds {:?}, from before its slot was founded at {founded:?}",
                old.version
            );
            return Err(InvariantFailure::of(slot, what));
        }
        Ok(())
    }

    fn check_record(
        &mut self,
        slot: u16,
        shard: Incarnation,
        ownership: &Ownership,
    ) -> Result<(), InvariantFailure> {
        let last = self.epochs.entry((slot, shard)).or_default();
        if ownership.epoch < *last {
            let what = format!("{shard:?} went from {last:?} back to {:?}", ownership.epoch);
            return Err(InvariantFailure::of(slot, what));
        }
        *last = ownership.epoch;
        let known = self.records.entry((slot, ownership.epoch));
        let known = known.or_insert_with(|| ownership.clone());
        if known != ownership {
            let what = format!("two records of one epoch: {known:?} and {ownership:?}");
            return Err(InvariantFailure::of(slot, what));
        }
        Ok(())
    }

    fn check_write(
        &mut self,
        slot: u16,
        founded: Epoch,
        applied: Applied,
    ) -> Result<(), InvariantFailure> {
        let kind = match applied.change {
            Change::Put { value, .. } => WriteKind::Put(value),
            Change::Delete => WriteKind::Delete,
            Change::Expire { .. } => WriteKind::Expire,
        };
        if kind == WriteKind::Delete {
            self.deleted
                .record(slot, applied.key.clone(), applied.version);
        }
        let write = (applied.version, applied.key, kind);
        let writes = self.writes.entry((slot, founded)).or_default();
        let known = writes.entry(applied.version.seq().0);
        let known = known.or_insert_with(|| write.clone());
        if *known != write {
            let what =
                format!("two writes committed with one sequence number: {known:?} and {write:?}");
            return Err(InvariantFailure::of(slot, what));
        }
        Ok(())
    }
}
