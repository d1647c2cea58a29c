//! Entry logs on simulated disks, stops of all nodes at once, and the check that no acknowledged write is lost.
//!
//! In one kind of run, every write asks for `ack=disk`, and a node that ends loses what it has not synced. In the other, no write waits
//! for a sync, and nodes are only killed.

use std::collections::BTreeMap;

use ultrakv_cluster::entry::{
    Change, DiskWait, Event, Key, Log, LogImage, LogRecord, Record, Version,
};
use ultrakv_cluster::{Epoch, Incarnation};

use super::bug::Bug;
use super::coverage::CoverageEvent;
use super::oracle::InvariantFailure;
use super::process::Process;
use super::scheduler::SimAction;
use super::world::World;
use crate::network::NodeIndex;
use crate::rng::Rng;

/// The probability of a power cut at each scheduler tick, per million.
const POWER_CUT_PPM: u32 = 10_000;
/// The probability that a node's disk finishes a sync at each tick, per million.
const SYNC_PPM: u32 = 500_000;

/// A node's entry log.
#[derive(Debug, Default)]
pub(super) struct SimulatedLog {
    image: LogImage,
    on_disk: LogImage,
    unsynced: Vec<LogRecord>,
    /// The writes that have reached the disk since the last crash.
    written: Vec<(u16, Record)>,
    position: u64,
    synced: u64,
    /// The wall clock, which all nodes share.
    pub(super) unix_ms: u64,
    is_only_killed: bool,
}

impl SimulatedLog {
    pub(super) fn new(is_only_killed: bool) -> Self {
        Self {
            is_only_killed,
            ..Self::default()
        }
    }

    /// Persists the first `count` unsynced records of the entry log, and drops the rest.
    fn write(&mut self, count: usize) {
        for record in self.unsynced.drain(..).take(count) {
            self.on_disk.apply(&record);
            if let LogRecord::Write { slot, record, .. } = record {
                self.written.push((slot, record));
            }
        }
    }

    /// Simulates the end of the log's process. Of the unsynced records, all survive a kill, and a random prefix a power cut.
    ///
    /// The deletions on its disk are added to `deleted`: a restore applies them even if they were only prepared.
    pub(super) fn crash(&mut self, rng: &mut Rng, deleted: &mut Versions) {
        let count = self
            .unsynced
            .iter()
            .take_while(|_| self.is_only_killed || rng.bernoulli_ppm(500_000));
        let count = count.count();
        self.write(count);
        for (slot, record) in self.written.drain(..) {
            let parts = record.parts();
            for (key, change) in parts.unwrap_or_else(|| vec![(record.key, record.change)]) {
                if change == Change::Delete {
                    deleted.record(slot, key, record.version);
                }
            }
        }
        self.image = self.on_disk.clone();
        self.synced = self.position;
    }
}

impl Log for SimulatedLog {
    fn append(&mut self, record: LogRecord) -> Option<u64> {
        self.image.apply(&record).then(|| {
            self.unsynced.push(record);
            self.position += 1;
            self.position
        })
    }

    fn position(&self) -> u64 {
        self.position
    }

    fn synced(&self) -> u64 {
        self.synced
    }

    fn unix_ms(&self) -> u64 {
        self.unix_ms
    }

    fn copy(&self, slot: u16, founded: Epoch) -> Option<Vec<Record>> {
        self.image.copy(slot, founded)
    }

    fn disk_wait(&self) -> Option<DiskWait> {
        (!self.is_only_killed).then_some(DiskWait::Required)
    }

    fn is_slow(&self, _: Incarnation) -> bool {
        false
    }

    fn note_slow(&mut self, _: Incarnation) {}

    fn has_log(&self, _: Incarnation) -> bool {
        true
    }
}

impl Process {
    /// Discards the entry log's slot copies that no slot needs, and sometimes finishes a sync.
    pub(super) fn tick_log(&mut self) {
        let Some(log) = &mut self.log else {
            return;
        };
        let node = self.incarnation.node;
        for slot in 0..self.setup.slots {
            let completed = log.image.completed(slot).zip(self.table.view());
            if completed.is_some_and(|(epoch, view)| !view.needs_copy(slot, node, epoch)) {
                log.append(LogRecord::Discard(slot));
            }
        }
        if !self.rng.bernoulli_ppm(SYNC_PPM) {
            return;
        }
        log.synced = log.position;
        // With the bug, the records reach the disk only when the kernel writes them back.
        if !self.setup.has(Bug::SyncSkipped) || self.rng.bernoulli_ppm(10_000) {
            log.write(usize::MAX);
        }
        for slot in 0..self.setup.slots {
            let hosted = self.replicas.get(&slot);
            if hosted.is_some_and(|hosted| hosted.replica.awaits_sync()) {
                self.queue_event(slot, Event::Tick);
            }
        }
    }
}

/// The highest version of each key of each slot.
#[derive(Debug, Default)]
pub(super) struct Versions(BTreeMap<u16, BTreeMap<Key, Version>>);

impl Versions {
    pub(super) fn record(&mut self, slot: u16, key: Key, version: Version) {
        let highest = self
            .0
            .entry(slot)
            .or_default()
            .entry(key)
            .or_insert(version);
        *highest = version.max(*highest);
    }

    fn get(&self, slot: u16, key: &Key) -> Option<Version> {
        self.0.get(&slot)?.get(key).copied()
    }
}

impl World {
    /// Occasionally stops all nodes at once, even while they recover from the previous power cut. They restart one by one.
    pub(super) fn maybe_cut_power(&mut self) {
        if !self.setup.has_logs || !self.scheduler.rng().bernoulli_ppm(POWER_CUT_PPM) {
            return;
        }
        let now = self.net.now();
        self.trace.line(now, None, || "power cut".to_owned());
        self.coverage.record(CoverageEvent::PowerCut);
        self.is_power_cut |= !self.setup.is_only_killed;
        for node_index in self.running() {
            self.end(node_index);
            let at = now.plus(self.scheduler.rng().between(20_000, 1_200_000));
            self.scheduler.schedule(at, SimAction::Start(node_index));
        }
    }

    /// Checks that a serving owner has every write that was acknowledged on disk up to its epoch, or a later write of the same key.
    pub(super) fn check_no_lost_writes(
        &self,
        node_index: NodeIndex,
        slot: u16,
    ) -> Result<(), InvariantFailure> {
        let hosted = self
            .process(node_index)
            .and_then(|it| it.replicas.get(&slot));
        let Some(hosted) = hosted.filter(|hosted| hosted.replica.is_open()) else {
            return Ok(());
        };
        // A slot may start empty after the loss of a disk.
        let ownership = hosted.replica.ownership();
        let ownership = ownership.filter(|_| self.coverage.count(CoverageEvent::DiskLost) > 0);
        let epochs = ownership.map_or(Epoch(0), |it| it.founded)..=hosted.replica.epoch();
        for (key, acknowledged) in self.on_disk.0.get(&slot).into_iter().flatten() {
            let stored = hosted.store.entries().get(key).map(|stored| stored.version);
            let found = stored.or_else(|| self.oracle.deleted.get(slot, key));
            if epochs.contains(&acknowledged.epoch()) && found < Some(*acknowledged) {
                let what = format!(
                    "{acknowledged:?} was acknowledged on disk, but node {node_index} serves {stored:?}"
                );
                return Err(InvariantFailure::of(slot, what));
            }
        }
        Ok(())
    }
}
