//! The shard extension's use of the entry log, and its claims of slots without an owner, which a log may have to restore.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering;

use ultrakv_actors::{DomainTag, ExtensionContext};
use ultrakv_cache::Now;
use ultrakv_cluster_protocol::Epoch;
use ultrakv_cluster_protocol::replica::{
    Change, DiskWait, Effect, Event, Log, LogRecord, Ownership, Record, Replica, World,
};
use ultrakv_wire::{Incarnation, NodeId};

use super::super::Shared;
use super::super::log::EntryLog;
use super::super::slot_states::SlotState;
use super::{EntryShard, mark};

/// For this long after a disk has kept a write waiting in vain, the writes that only prefer the disks do not wait for it.
const SLOW_DISK_MS: u64 = 5_000;

/// A shard's state that concerns the entry log.
#[derive(Debug, Default)]
pub(super) struct Logging {
    /// How the window that is being served waits for the disks.
    pub(super) disk_wait: Option<DiskWait>,
    /// When each node's disk last kept a write waiting in vain.
    slow_disks: BTreeMap<NodeId, Now>,
    /// The log position of the replica that handled the last event, and the highest of those whose acknowledgements are yet to be sent.
    pub(super) position: u64,
    pub(super) acknowledged: u64,
    /// The slots that wait for a sync, and the log's synced position when they were last notified.
    syncing: BTreeSet<u16>,
    synced: u64,
    pub(super) is_closed: bool,
}

/// The node's entry log, as a replica uses it while it handles one event.
struct ShardLog<'a> {
    log: &'a EntryLog,
    shared: &'a Shared,
    logging: &'a mut Logging,
    now: Now,
    retired: &'a BTreeSet<DomainTag>,
}

impl Log for ShardLog<'_> {
    fn append(&mut self, mut appended: LogRecord) -> Option<u64> {
        if let LogRecord::Write { record, .. } = &mut appended
            && self.retired.contains(&record.key.tag())
        {
            record.change = Change::Delete;
        }
        self.log.append(appended)
    }

    fn position(&self) -> u64 {
        self.log.position()
    }

    fn synced(&self) -> u64 {
        self.log.synced()
    }

    fn unix_ms(&self) -> u64 {
        self.shared.links.clock.unix().0
    }

    fn copy(&self, slot: u16, founded: Epoch) -> Option<Vec<Record>> {
        self.log.copy(slot, founded)
    }

    fn disk_wait(&self) -> Option<DiskWait> {
        self.logging.disk_wait
    }

    fn is_slow(&self, member: Incarnation) -> bool {
        let noted_at = self.logging.slow_disks.get(&member.node);
        noted_at.is_some_and(|at| self.now.since_ms(*at) < SLOW_DISK_MS)
            || member.node == self.shared.plan.me && self.log.is_lagging()
    }

    fn note_slow(&mut self, member: Incarnation) {
        let slow_disks = &mut self.logging.slow_disks;
        slow_disks.retain(|_, at| self.now.since_ms(*at) < SLOW_DISK_MS);
        slow_disks.insert(member.node, self.now);
    }

    fn has_log(&self, member: Incarnation) -> bool {
        self.shared.view.load().entry_log(member.node).is_some()
    }
}

/// This shard's replica of a slot.
pub(super) struct SlotReplica<'a> {
    pub(super) slot: u16,
    pub(super) replica: &'a mut Replica,
}

impl Logging {
    /// Hands an event to a replica, with the node's log if it has one.
    pub(super) fn handle(
        &mut self,
        shared: &Shared,
        retired: &BTreeSet<DomainTag>,
        target: SlotReplica<'_>,
        event: Event,
        world: &mut World<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let SlotReplica { slot, replica } = target;
        let Some(log) = shared.log.get() else {
            replica.handle(event, world, effects);
            return;
        };
        if self.is_closed {
            return;
        }
        let mut shard_log = ShardLog {
            log,
            shared,
            logging: self,
            now: world.now,
            retired,
        };
        replica.handle_logged((slot, event), &mut shard_log, world, effects);
        self.position = replica.log_position();
        let awaits_sync = replica.awaits_sync();
        mark(&mut self.syncing, slot, awaits_sync);
        if awaits_sync {
            log.request_sync();
        }
        let is_alone = |it: &Ownership| matches!(*it.in_sync, [one] if one.node == shared.plan.me);
        // A failed replica needs ticks, unlike one that is merely not in sync.
        let has_failed = !replica.is_member() && !replica.is_joining() && replica.is_restless();
        if has_failed
            && replica.ownership().is_some_and(is_alone)
            && !log.is_over_budget.swap(true, Ordering::Relaxed)
        {
            tracing::error!(
                code = "entries_unavailable",
                slot,
                "the entries on disk do not fit in memory; raise cache.entry_bytes_max and restart"
            );
        }
    }
}

impl EntryShard {
    /// Whether a slot has no owner, and this node's log is among those that could restore it.
    pub(super) fn could_restore(&self, state: &SlotState, ownership: &Ownership) -> bool {
        // A node is ready once every slot has an owner, so that must imply a plan.
        ownership.in_sync.is_empty()
            && !state.wish.plan.is_empty()
            && self.is_listed()
            && self
                .shared
                .view
                .load()
                .is_log_current(state.slot, self.me.node)
    }

    /// Claims a slot that has no owner, unless the slot waits for another node's log.
    pub(super) fn claim(&mut self, state: &SlotState, world: &mut ExtensionContext<'_>) {
        let slot = state.slot;
        let epoch = state.ownership.epoch;
        let retry_ms = self.shared.plan.timing.propose_ms;
        let last_claim = self.moves.claimed_at.get(&slot);
        if last_claim.is_some_and(|at| world.now.since_ms(*at) < retry_ms) {
            return;
        }
        let next = Epoch(epoch.0.saturating_add(1));
        let view = self.shared.view.load_full();
        let awaits_log = self.shared.log.get().is_some_and(|log| !log.reserve(next));
        if awaits_log && !view.is_sick(self.me.node) {
            return;
        }
        self.moves.claimed_at.insert(slot, world.now);
        if view.may_restore(slot, self.me.node) {
            self.feed(slot, Event::Ownership(state.ownership.clone()), world);
            let proposer = &self.shared.links.proposer;
            proposer.restore_slot(slot, epoch, self.me);
        } else if !view.is_restorable(slot) {
            self.shared.links.proposer.claim_slot(slot, epoch, self.me);
        }
    }

    /// Ticks the replicas that wait for the entry log to sync, if it has synced more since the last call.
    pub(super) fn follow_log(&mut self, world: &mut ExtensionContext<'_>) {
        let synced = self.shared.log.get().map_or(0, |log| log.synced());
        if std::mem::replace(&mut self.logging.synced, synced) != synced {
            for slot in std::mem::take(&mut self.logging.syncing) {
                self.feed(slot, Event::Tick, world);
            }
        }
    }
}
