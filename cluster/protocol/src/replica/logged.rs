//! What a replica writes to its node's entry [`Log`], and how much of that is on disk.
//!
//! An owner logs a write when it commits it. A follower logs it when it prepares it, because it may be the replica that restores the
//! slot, and a kill may come before it hears of the commit.

use ultrakv_cache::{EntryClass, Now};

use super::environment::{Full, Page, Store};
use super::log::{Log, LogRecord};
use super::prepared::List;
use super::types::{Change, Key, Record, Seq, Stored, Version};
use crate::Epoch;

/// The bytes of entries that are read at once when a slot is logged again.
const PAGE_BYTES: usize = 1 << 20;

/// The progress of a replica's copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Mark {
    pub(super) committed: Seq,
    pub(super) is_complete: bool,
}

/// How much of a replica's store has been logged and synced to disk since the store was last cleared.
#[derive(Debug, Default)]
pub(super) struct Logging {
    /// The entry log's position after the replica's last record.
    pub(super) position: u64,
    /// Whether writes go to the slot's complete copy in the entry log, and not to the staged, incomplete one.
    pub(super) is_complete: bool,
    /// The last write that was logged before its commit.
    ahead: Option<Version>,
    pub(super) synced: Mark,
    /// A log position that is not synced yet, and the replica's progress that is on disk once it is.
    pub(super) pending: Option<(u64, Mark)>,
}

impl Logging {
    /// Updates the marks from the log's synced position, and returns whether more of this copy is on disk.
    pub(super) fn advance(&mut self, committed: Seq, synced: u64) -> bool {
        let before = self.synced;
        let present = Mark {
            committed,
            is_complete: self.is_complete,
        };
        if self.position <= synced {
            self.synced = present;
            self.pending = None;
        } else {
            if let Some((_, mark)) = self.pending.take_if(|(position, _)| *position <= synced) {
                self.synced = mark;
            }
            self.pending.get_or_insert((self.position, present));
        }
        self.synced != before
    }
}

/// A store whose changes are also logged.
pub(super) struct Logged<'a> {
    pub(super) store: &'a mut dyn Store,
    pub(super) log: &'a mut dyn Log,
    pub(super) slot: u16,
    pub(super) logging: &'a mut Logging,
    pub(super) is_cleared: bool,
}

/// Converts a change to its logged form.
fn convert_for_log(change: &mut Change, log: &dyn Log) {
    // A cached entry is not logged, but may replace one that is.
    if matches!(
        change,
        Change::Put {
            class: EntryClass::Cached,
            ..
        }
    ) {
        *change = Change::Delete;
    }
    change.convert_ttl(|ms| ms.saturating_add(log.unix_ms()));
}

impl Logged<'_> {
    fn append(&mut self, record: LogRecord) {
        self.logging.position = self.log.append(record).unwrap_or(self.logging.position);
    }

    fn write(&mut self, mut record: Record) {
        if let Some(mut parts) = record.parts() {
            for (_, change) in &mut parts {
                convert_for_log(change, self.log);
            }
            record.change = Change::group(&parts);
        } else {
            convert_for_log(&mut record.change, self.log);
        }
        self.append(LogRecord::Write {
            slot: self.slot,
            is_staged: !self.logging.is_complete,
            record,
        });
    }

    /// Whether a write that is being committed is in the log already.
    fn has_logged(&self, version: Version) -> bool {
        self.logging
            .ahead
            .is_some_and(|ahead| version.seq() <= ahead.seq())
    }

    /// Makes the staged copy the slot's copy.
    pub(super) fn complete(&mut self, epoch: Epoch) {
        self.logging.is_complete = true;
        self.append(LogRecord::Complete(self.slot, epoch));
    }

    /// Logs the prepared writes that the log lacks. If it has some that a new owner has dropped, it gets a new copy of the slot, which
    /// replaces the old one in one step.
    pub(super) fn write_prepared(&mut self, list: &List, epoch: Epoch, now: Now) {
        let is_listed = |ahead: Version| {
            let mut prepared = list.above(list.committed());
            ahead.seq() <= list.committed() || prepared.any(|write| write.version() == ahead)
        };
        if self.logging.ahead.take_if(|it| !is_listed(*it)).is_some() {
            self.stage_committed(now);
        }
        let logged = self.logging.ahead.map_or(list.committed(), Version::seq);
        for write in list.above(logged) {
            self.write(write.record(now));
            self.logging.ahead = Some(write.version());
        }
        if !self.logging.is_complete {
            self.complete(epoch);
        }
    }

    fn stage_committed(&mut self, now: Now) {
        self.logging.is_complete = false;
        let mut after = None;
        loop {
            let page = self.store.page(after.as_ref(), PAGE_BYTES, now);
            after = page.entries.last().map(|entry| entry.key.clone());
            for entry in page.entries {
                let change = Change::Put {
                    value: entry.value,
                    class: entry.class,
                    ttl_ms: entry.ttl_ms,
                };
                self.write(Record {
                    version: entry.version,
                    key: entry.key,
                    change,
                });
            }
            if page.is_last {
                return;
            }
        }
    }
}

impl Store for Logged<'_> {
    fn get(&mut self, key: &Key) -> Option<Stored> {
        self.store.get(key)
    }

    fn head(&mut self, key: &Key) -> Option<(Stored, usize)> {
        self.store.head(key)
    }

    fn removals(&mut self, key: &Key) -> Option<u32> {
        self.store.removals(key)
    }

    fn apply(
        &mut self,
        key: &Key,
        change: &Change,
        version: Version,
        now: Now,
    ) -> Result<(), Full> {
        self.store.apply(key, change, version, now)?;
        if !self.has_logged(version) {
            self.write(Record {
                version,
                key: key.clone(),
                change: change.clone(),
            });
        }
        Ok(())
    }

    /// Applies a commit's changes and logs them as one record, so that a torn log tail cannot split the commit.
    fn apply_all(
        &mut self,
        parts: &[(Key, Change)],
        version: Version,
        now: Now,
    ) -> Result<(), Full> {
        let Some((first, _)) = parts.first() else {
            return Ok(());
        };
        self.store.apply_all(parts, version, now)?;
        if !self.has_logged(version) {
            self.write(Record {
                version,
                key: first.group(),
                change: Change::group(parts),
            });
        }
        Ok(())
    }

    fn has_room(&mut self, key: &Key, value_bytes: usize, ahead_bytes: usize) -> bool {
        self.store.has_room(key, value_bytes, ahead_bytes)
    }

    fn has_reserve(&mut self, key: &Key, value_bytes: usize, ahead_bytes: usize) -> bool {
        self.store.has_reserve(key, value_bytes, ahead_bytes)
    }

    fn room_bytes(&self) -> u64 {
        self.store.room_bytes()
    }

    fn is_overfull(&self) -> bool {
        self.store.is_overfull()
    }

    fn page(&mut self, after: Option<&Key>, bytes_max: usize, now: Now) -> Page {
        self.store.page(after, bytes_max, now)
    }

    fn due(&mut self, now: Now, keys_max: usize) -> Vec<Key> {
        self.store.due(now, keys_max)
    }

    /// Clears the store and the log's staged copy. The log keeps its complete copy, which may still have to restore the slot.
    fn clear(&mut self) {
        self.store.clear();
        self.log.append(LogRecord::Unstage(self.slot));
        *self.logging = Logging::default();
        self.is_cleared = true;
    }
}
