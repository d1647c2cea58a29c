//! Coverage counters, and the minimum that a batch must exercise. A fault that had no effect fails the run.

use std::collections::BTreeMap;

use serde::Serialize;

/// A fault or event that a batch of runs must exercise.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum CoverageEvent {
    /// Messages were lost by their link.
    Loss,
    /// Messages overtook older ones of their link.
    Reorder,
    /// Messages were duplicated.
    Duplicate,
    /// Links had long tail delays.
    Tail,
    /// A process was paused while its clock kept running.
    Pause,
    /// A process was suspended in the middle of a request.
    Stall,
    /// A process crashed and restarted with its disk.
    Crash,
    /// A machine rebooted with its disk, and with a reset clock.
    Reboot,
    /// A machine lost its disk and came back as another node.
    DiskLost,
    /// One direction between two nodes was cut.
    OneWay,
    /// Two halves were connected only through one node.
    Bridge,
    /// Two groups were partitioned from each other.
    Partition,
    /// The leader was cut off from all other nodes.
    LeaderIsolated,
    /// A node joined.
    Join,
    /// A node was drained.
    Drain,
    /// A drain was cancelled.
    Undrain,
    /// A drained node left.
    Leave,
    /// A shard restarted as a new incarnation while its node kept running.
    ShardRestart,
    /// Slot plans followed each other faster than slots move.
    Storm,
    /// Clocks ran at different rates.
    Drift,
    /// An in-sync member became its slot's owner because the previous one was lost.
    Promotion,
    /// A slot was handed over according to the plan.
    HandOver,
    /// A joining replica became an in-sync member of its slot.
    JoinDone,
    /// An in-sync member of a slot was removed by the slot's owner.
    Removal,
    /// A client was redirected.
    Moved,
    /// A write's outcome stayed unknown.
    UnknownWrite,
    /// A read waited for a write.
    ParkedRead,
    /// A compare-and-set found an unexpected value.
    Conflict,
    /// An entry expired.
    Expiry,
    /// The leader changed.
    LeaderChange,
    /// A node was declared down.
    NodeDown,
    /// A node that was down came back in the same incarnation.
    Comeback,
    /// All nodes ended at once, and lost what they had not synced.
    PowerCut,
    /// A slot was restored from an entry log.
    Restore,
}

impl CoverageEvent {
    /// The faults, as opposed to the events that they cause.
    pub(crate) const FAULTS: [Self; 21] = [
        Self::Loss,
        Self::Reorder,
        Self::Duplicate,
        Self::Tail,
        Self::Pause,
        Self::Stall,
        Self::Crash,
        Self::Reboot,
        Self::DiskLost,
        Self::OneWay,
        Self::Bridge,
        Self::Partition,
        Self::LeaderIsolated,
        Self::Join,
        Self::Drain,
        Self::Undrain,
        Self::Leave,
        Self::ShardRestart,
        Self::Storm,
        Self::Drift,
        Self::PowerCut,
    ];
    /// The events that faults and plans cause.
    pub(crate) const EVENTS: [Self; 13] = [
        Self::Promotion,
        Self::HandOver,
        Self::JoinDone,
        Self::Removal,
        Self::Moved,
        Self::UnknownWrite,
        Self::ParkedRead,
        Self::Conflict,
        Self::Expiry,
        Self::LeaderChange,
        Self::NodeDown,
        Self::Comeback,
        Self::Restore,
    ];
}

/// Counts of the faults and events that occurred.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Coverage(BTreeMap<CoverageEvent, u64>);

impl Coverage {
    /// Counts one occurrence.
    pub fn record(&mut self, event: CoverageEvent) {
        self.add(event, 1);
    }

    /// Counts `times` occurrences.
    pub fn add(&mut self, event: CoverageEvent, times: u64) {
        if times > 0 {
            *self.0.entry(event).or_default() += times;
        }
    }

    /// Adds another run's counts.
    pub fn merge(&mut self, other: &Self) {
        for (event, times) in &other.0 {
            self.add(*event, *times);
        }
    }

    /// Returns how often an event occurred.
    #[must_use]
    pub fn count(&self, event: CoverageEvent) -> u64 {
        self.0.get(&event).copied().unwrap_or(0)
    }

    /// Returns every event that occurred, with its count.
    pub fn iter(&self) -> impl Iterator<Item = (CoverageEvent, u64)> {
        self.0.iter().map(|(event, times)| (*event, *times))
    }

    /// Returns the number of fault kinds that had an effect.
    #[must_use]
    pub fn faults(&self) -> usize {
        let faults = CoverageEvent::FAULTS.iter();
        faults.filter(|event| self.count(**event) > 0).count()
    }

    /// Returns the faults and events that never occurred.
    #[must_use]
    pub fn missing(&self) -> Vec<CoverageEvent> {
        let all = CoverageEvent::FAULTS
            .iter()
            .chain(&CoverageEvent::EVENTS)
            .copied();
        all.filter(|event| self.count(*event) == 0).collect()
    }
}
