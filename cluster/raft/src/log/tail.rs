//! A cache of the newest log entries, so that replicating and applying them needs no disk read or decoding.
//!
//! It holds only entries that are durable and have not been truncated.

use std::collections::VecDeque;

use openraft::EntryPayload;
use parking_lot::Mutex;
use ultrakv_base::DebugUnwrap as _;

use crate::types::{Entry, LogId};

/// Limits on cached entries and their bytes. Entries for a member that is further behind are read from disk.
const ITEMS_MAX: usize = 1024;
const BYTES_MAX: usize = 8 << 20;

#[derive(Default)]
struct CachedEntries {
    /// The cached Raft log entries, without gaps. If not empty, the last one is the last entry of the log.
    entries: VecDeque<Entry>,
    bytes: usize,
}

/// Cache of the newest log entries.
#[derive(Default)]
pub(super) struct Tail(Mutex<CachedEntries>);

fn bytes(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(batch) => batch.bytes().len(),
        EntryPayload::Blank | EntryPayload::Membership(_) => 0,
    }
}

impl CachedEntries {
    fn end(&self) -> Option<u64> {
        let last = self.entries.back()?;
        last.log_id.index.checked_add(1)
    }

    fn push(&mut self, entry: Entry) {
        if self.end().is_some_and(|end| end != entry.log_id.index) {
            *self = Self::default();
        }
        self.bytes += bytes(&entry);
        self.entries.push_back(entry);
        while self.entries.len() > ITEMS_MAX || self.bytes > BYTES_MAX {
            self.pop_front();
        }
    }

    fn pop_front(&mut self) {
        if let Some(first) = self.entries.pop_front() {
            self.bytes = self.bytes.checked_sub(bytes(&first)).debug_unwrap_or(0);
        }
    }
}

impl Tail {
    /// Adds entries that have become durable.
    pub(super) fn push(&self, entries: Vec<Entry>) {
        let mut cached = self.0.lock();
        for entry in entries {
            cached.push(entry);
        }
    }

    /// Clears the cache before the log is truncated.
    pub(super) fn clear(&self) {
        *self.0.lock() = CachedEntries::default();
    }

    /// Drops the entries up to and including `upto`.
    pub(super) fn purge(&self, upto: LogId) {
        let mut cached = self.0.lock();
        while cached
            .entries
            .front()
            .is_some_and(|first| first.log_id.index <= upto.index)
        {
            cached.pop_front();
        }
    }

    /// Returns the cached entries in `from..to`, up to about `bytes_max` bytes but at least one entry. Returns `None` if `from` is
    /// not cached, so the disk must be read.
    pub(super) fn read(&self, from: u64, to: u64, bytes_max: usize) -> Option<Vec<Entry>> {
        let cached = self.0.lock();
        let first = cached.entries.front()?.log_id.index;
        if cached.end().is_none_or(|end| from >= end) {
            return None;
        }
        let skipped = usize::try_from(from.checked_sub(first)?).ok()?;
        let mut found = Vec::new();
        let mut taken = 0;
        for entry in cached.entries.iter().skip(skipped) {
            if entry.log_id.index >= to || taken >= bytes_max {
                break;
            }
            taken += bytes(entry);
            found.push(entry.clone());
        }
        Some(found)
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;
    use crate::types::Batch;

    fn entry(index: u64, bytes: usize) -> Entry {
        let batch = Batch::new(Bytes::from(vec![7; bytes])).unwrap();
        Entry {
            log_id: openraft::testing::log_id::<crate::types::RaftTypes>(1, 1.into(), index),
            payload: EntryPayload::Normal(batch),
        }
    }

    fn indexes(found: Option<Vec<Entry>>) -> Option<Vec<u64>> {
        found.map(|found| found.iter().map(|entry| entry.log_id.index).collect())
    }

    #[test]
    fn the_newest_items_are_read_and_older_ones_left_to_the_disk() {
        let tail = Tail::default();
        assert_eq!(indexes(tail.read(0, 9, usize::MAX)), None);
        tail.push((5..9).map(|index| entry(index, 10)).collect());
        assert_eq!(indexes(tail.read(4, 9, usize::MAX)), None, "begins before");
        assert_eq!(indexes(tail.read(9, 12, usize::MAX)), None, "begins behind");
        assert_eq!(indexes(tail.read(5, 7, usize::MAX)), Some(vec![5, 6]));
        assert_eq!(indexes(tail.read(7, 99, usize::MAX)), Some(vec![7, 8]));
        assert_eq!(indexes(tail.read(5, 9, 15)), Some(vec![5, 6]));
        assert_eq!(indexes(tail.read(5, 9, 1)), Some(vec![5]), "one at least");
        tail.purge(entry(6, 0).log_id);
        assert_eq!(indexes(tail.read(6, 9, usize::MAX)), None);
        assert_eq!(indexes(tail.read(7, 9, usize::MAX)), Some(vec![7, 8]));
        tail.push(vec![entry(20, 10)]);
        assert_eq!(indexes(tail.read(8, 21, usize::MAX)), None, "a hole");
        assert_eq!(indexes(tail.read(20, 21, usize::MAX)), Some(vec![20]));
        tail.clear();
        assert_eq!(indexes(tail.read(20, 21, usize::MAX)), None);
    }

    #[test]
    fn it_is_bounded_by_number_and_by_bytes() {
        let tail = Tail::default();
        tail.push((0..5_000).map(|index| entry(index, 0)).collect());
        assert_eq!(indexes(tail.read(3_975, 5_000, usize::MAX)), None);
        let cached = tail.read(3_976, 5_000, usize::MAX);
        assert_eq!(cached.map(|cached| cached.len()), Some(ITEMS_MAX));
        tail.push((5_000..5_300).map(|index| entry(index, 60 << 10)).collect());
        let cached = (4_000..5_300).find_map(|from| tail.read(from, 5_300, usize::MAX));
        let kept_bytes: usize = cached.unwrap().iter().map(bytes).sum();
        assert!((BYTES_MAX - (60 << 10)..=BYTES_MAX).contains(&kept_bytes));
    }
}
