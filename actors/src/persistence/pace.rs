//! How quickly each folder reads, and so how long a load would wait for the disks.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use ultrakv_cache::BlockKey;
use ultrakv_disk::Summary;

use super::actor::READERS_MAX;
use super::{Disk, Found};
use crate::Domain;
use crate::clock::Deadline;
use crate::telemetry::float;

/// A read weighs e times less after this long. A pause of any length counts as twice this, so that one read does not outweigh all others.
const FADE_SECONDS: f64 = 2.0;
/// A folder that has been idle for this long has no loads left.
const IDLE_US: u64 = 250_000;
/// A folder that has been idle for this long is timed again, since no engine reads from one that seems slow.
const STALE_US: u64 = 5_000_000;
/// The bytes that are read to time a folder, unless one block is larger.
const PROBE_BYTES_MAX: u64 = 32 << 20;

/// How long a load would spend on the disks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReadTimes {
    /// Until the disks have done the reads of other loads.
    pub wait: Duration,
    /// Each block's part of the time after that; zero for one that needs no disk.
    pub blocks: Vec<Duration>,
}

/// The time that a folder has lately been busy, and the bytes that it read meanwhile.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Pace {
    busy_seconds: f64,
    bytes: f64,
    /// Their quotient when a read last ended.
    byte_seconds: Option<f64>,
    running_bytes: u64,
    /// What the loads that have begun still have to read.
    expected_bytes: u64,
    at_us: u64,
    /// When the running probe began.
    probed_us: Option<u64>,
}

impl Pace {
    fn advance(&mut self, now_us: u64) {
        let elapsed_us = now_us.saturating_sub(self.at_us);
        let seconds = float(elapsed_us) / 1e6;
        let weight = (-seconds.min(2.0 * FADE_SECONDS) / FADE_SECONDS).exp();
        self.bytes *= weight;
        self.busy_seconds *= weight;
        if self.running_bytes > 0 {
            self.busy_seconds += seconds;
        } else if elapsed_us > IDLE_US {
            self.expected_bytes = 0;
        }
        self.at_us = now_us;
    }

    pub(super) fn begin_read(&mut self, bytes: u64, now_us: u64) {
        self.advance(now_us);
        self.running_bytes += bytes;
    }

    /// A read that failed says nothing about the rate.
    pub(super) fn end_read(&mut self, bytes: u64, is_read: bool, now_us: u64) {
        self.advance(now_us);
        self.running_bytes -= bytes;
        self.expected_bytes = self.expected_bytes.saturating_sub(bytes);
        if is_read {
            self.bytes += float(bytes);
            self.byte_seconds = Some(self.busy_seconds / self.bytes.max(1.0));
        }
    }

    fn expect(&mut self, bytes: u64, now_us: u64) {
        self.advance(now_us);
        self.expected_bytes = self.expected_bytes.saturating_add(bytes);
    }

    /// Returns whether the caller should time the folder. The next callers then need not.
    fn claim_probe(&mut self, now_us: u64) -> bool {
        let is_stale = self.byte_seconds.is_none() || now_us.saturating_sub(self.at_us) > STALE_US;
        let is_due = is_stale && self.running_bytes == 0;
        if is_due {
            // The probe counts as a read until its own have begun.
            self.begin_read(1, now_us);
            self.probed_us = Some(now_us);
        }
        is_due
    }

    /// Whether the first probe will soon tell the pace. One that has run for long shows a slow disk by itself.
    fn is_first_probe_running(&self, now_us: u64) -> bool {
        let is_young = |began_us: u64| now_us.saturating_sub(began_us) < IDLE_US;
        self.byte_seconds.is_none() && self.probed_us.is_some_and(is_young)
    }

    /// The seconds of a byte, and those of the reads that come before a new one.
    fn estimate(mut self, now_us: u64) -> (f64, f64) {
        self.advance(now_us);
        // Reads that do not end show a disk to be at least this slow.
        let at_least = self.busy_seconds / (self.bytes + float(self.running_bytes)).max(1.0);
        let byte_seconds = self.byte_seconds.unwrap_or(0.0).max(at_least);
        let queued_bytes = self.expected_bytes.max(self.running_bytes);
        (byte_seconds, float(queued_bytes) * byte_seconds)
    }
}

/// A block that only a disk has, with its index among the caller's.
type Written = (usize, Summary);

fn total_bytes(blocks: &[Written]) -> u64 {
    blocks.iter().map(|(_, it)| u64::from(it.length)).sum()
}

fn duration(seconds: f64) -> Duration {
    Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)
}

impl Disk {
    /// The blocks that would be read from each folder. Those that are `None` are in memory.
    fn by_folder(
        &self,
        domain: &Domain,
        keys: &[Option<BlockKey>],
    ) -> BTreeMap<usize, Vec<Written>> {
        let mut folders = BTreeMap::<_, Vec<_>>::new();
        for (index, key) in keys.iter().enumerate() {
            if let Some(key) = key
                && let Some(Found { folder, summary }) = self.find_in(domain, key)
                && summary.is_written()
            {
                folders.entry(folder).or_default().push((index, summary));
            }
        }
        folders
    }

    /// Notes that a load of these blocks has begun, so that later ones expect to wait for it.
    pub(crate) fn expect_reads(&self, domain: &Domain, keys: &[Option<BlockKey>]) {
        let now_us = self.inner.clock.boot_us();
        for (folder, blocks) in self.by_folder(domain, keys) {
            let bytes = total_bytes(&blocks);
            self.port(folder).pace.lock().expect(bytes, now_us);
        }
    }

    /// Times a folder as soon as it has blocks, so that no lookup has to wait for that.
    pub(super) fn time_new_folder(&self, folder: usize) {
        if !*self.port(folder).was_probed.borrow() {
            self.probe_if_due(folder, self.store().get(folder).largest_blocks(READERS_MAX));
        }
    }

    fn probe_if_due(&self, folder: usize, blocks: Vec<Summary>) {
        let now_us = self.inner.clock.boot_us();
        if !blocks.is_empty() && self.port(folder).pace.lock().claim_probe(now_us) {
            tokio::spawn(self.clone().probe(folder, blocks));
        }
    }

    /// Estimates a load of these blocks. It waits for folders that are not timed yet, for up to a quarter of the time left.
    pub(crate) async fn read_times(
        &self,
        domain: &Domain,
        keys: &[Option<BlockKey>],
        deadline: Deadline,
    ) -> ReadTimes {
        let folders = self.by_folder(domain, keys);
        let clock = &self.inner.clock;
        let mut untimed = Vec::new();
        for (folder, blocks) in &folders {
            let first = blocks.iter().take(READERS_MAX);
            self.probe_if_due(*folder, first.map(|(_, summary)| *summary).collect());
            let port = self.port(*folder);
            if port.pace.lock().is_first_probe_running(clock.boot_us()) {
                untimed.push(port.was_probed.subscribe());
            }
        }
        if !untimed.is_empty() {
            let probes = untimed
                .iter_mut()
                .map(async |it| it.wait_for(|was| *was).await.is_ok());
            let _slow = tokio::time::timeout(clock.remaining(deadline) / 4, join_all(probes)).await;
        }
        let mut seconds = vec![0.0; keys.len()];
        let mut wait_seconds = 0.0_f64;
        let mut longest_seconds = 0.0_f64;
        for (folder, blocks) in &folders {
            let pace = *self.port(*folder).pace.lock();
            let (byte_seconds, queue_seconds) = pace.estimate(clock.boot_us());
            wait_seconds = wait_seconds.max(queue_seconds);
            longest_seconds = longest_seconds.max(float(total_bytes(blocks)) * byte_seconds);
            for (index, summary) in blocks {
                seconds[*index] = f64::from(summary.length) * byte_seconds;
            }
        }
        // The folders read side by side.
        let share = longest_seconds / seconds.iter().sum::<f64>().max(f64::MIN_POSITIVE);
        ReadTimes {
            wait: duration(wait_seconds),
            blocks: seconds.iter().map(|it| duration(it * share)).collect(),
        }
    }

    /// Reads a folder's blocks at once, as a load would, only to time it.
    async fn probe(self, folder: usize, blocks: Vec<Summary>) {
        let port = self.port(folder);
        let mut reads = Vec::new();
        let mut bytes = 0;
        for summary in blocks {
            bytes += u64::from(summary.length);
            if reads.is_empty() || bytes <= PROBE_BYTES_MAX {
                reads.push(port.fetch(summary));
            }
        }
        join_all(reads).await;
        let now_us = self.inner.clock.boot_us();
        let mut pace = port.pace.lock();
        pace.end_read(1, false, now_us);
        pace.probed_us = None;
        drop(pace);
        port.was_probed.send_replace(true);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GB: u64 = 1_000_000_000;

    /// Reads two halves of a gigabyte side by side, and returns when they ended.
    fn read_gigabyte(pace: &mut Pace, began_us: u64, within_us: u64) -> u64 {
        pace.begin_read(GB / 2, began_us);
        pace.begin_read(GB / 2, began_us);
        pace.end_read(GB / 2, true, began_us + within_us);
        pace.end_read(GB / 2, true, began_us + within_us);
        began_us + within_us
    }

    /// The milliseconds of a gigabyte, and of the wait before it.
    fn millis(pace: &Pace, now_us: u64) -> (f64, f64) {
        let (byte_seconds, wait_seconds) = pace.estimate(now_us);
        ((byte_seconds * 1e12).round(), (wait_seconds * 1e3).round())
    }

    #[test]
    fn idle_time_does_not_count_and_a_load_that_has_stopped_is_not_waited_for() {
        let mut pace = Pace::default();
        read_gigabyte(&mut pace, 0, 500_000);
        let now_us = read_gigabyte(&mut pace, 60_000_000, 500_000);
        assert_eq!(millis(&pace, now_us), (500.0, 0.0));
        pace.expect(4 * GB, now_us);
        let now_us = read_gigabyte(&mut pace, now_us, 500_000);
        assert_eq!(millis(&pace, now_us), (500.0, 1_500.0));
        assert_eq!(millis(&pace, now_us + 1_000_000), (500.0, 0.0));
    }

    #[test]
    fn a_stall_shows_before_its_read_ends_and_is_forgotten_after_a_few_probes() {
        let mut pace = Pace::default();
        let began_us = read_gigabyte(&mut pace, 0, 500_000);
        pace.begin_read(1 << 20, began_us);
        let mut now_us = began_us + 10_000_000;
        assert!(millis(&pace, now_us).0 > 50_000.0);
        assert!(!pace.claim_probe(now_us));
        pace.end_read(1 << 20, true, now_us);
        for _ in 0..3 {
            now_us += STALE_US + 1;
            assert!(pace.claim_probe(now_us) && !pace.claim_probe(now_us));
            now_us = read_gigabyte(&mut pace, now_us, 500_000);
            pace.end_read(1, false, now_us);
        }
        assert!(millis(&pace, now_us).0 < 550.0);
    }
}
