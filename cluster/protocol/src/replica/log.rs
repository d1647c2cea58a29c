//! The records of a node's entry log, and the copies of slots that they add up to.
//!
//! The log has the `kept` entries of each slot, and on a follower also its prepared writes. A joining replica writes to a *staged*
//! copy, which replaces the previous one only when it is complete. Any prefix of the log therefore has only complete copies.

use std::collections::BTreeMap;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use ultrakv_wire::{BootId, DomainTag, Incarnation, NodeId};

use super::append::Append;
use super::types::{Change, Key, Record};
use crate::Epoch;

/// A node's entry log, as its replicas use it. No method waits for the disk.
pub trait Log {
    /// Appends a record, and returns the log's position after it; `None` if it changes nothing.
    fn append(&mut self, record: LogRecord) -> Option<u64>;

    /// The position after the last record.
    fn position(&self) -> u64;

    /// The position up to which the entry log is synced to disk.
    fn synced(&self) -> u64;

    /// The current wall-clock time, in Unix milliseconds.
    fn unix_ms(&self) -> u64;

    /// Returns a slot's logged entries; `None` if there is no copy from after its founding. See [`LogImage::copy`].
    fn copy(&self, slot: u16, founded: Epoch) -> Option<Vec<Record>>;

    /// How the event's requests have asked to wait for the disks, if they have.
    fn disk_wait(&self) -> Option<DiskWait>;

    /// Whether a replica's node has an entry log.
    fn has_log(&self, member: Incarnation) -> bool;

    /// Whether a replica's disk is known to be too slow for a [`DiskWait::Preferred`].
    fn is_slow(&self, member: Incarnation) -> bool;

    /// Notes that a write has waited in vain for a replica's disk.
    fn note_slow(&mut self, member: Incarnation);
}

/// How the response to a write waits for the disks of the in-sync replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskWait {
    /// Each replica must have a log, and sync it.
    Required,
    /// Each replica that has a log must sync it.
    WhereLogged,
    /// As `Required`, but a write that is not on every disk in time gets [`super::SlotResponse::Replicated`].
    Preferred {
        /// The longest wait that the caller's deadline allows, in milliseconds.
        ms_max: u64,
    },
}

/// One record of the entry log. Files hold its MessagePack encoding, which must never change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum LogRecord {
    /// The entry log starts empty, with this id, for this member or for a standalone node.
    Start(BootId, Option<NodeId>),
    /// The node may use epochs up to this one.
    Reserve(Epoch),
    /// A write that is committed, or that a follower has prepared.
    Write {
        /// The slot that the logged write belongs to.
        slot: u16,
        /// Whether the write belongs to the slot's staged copy, which is still incomplete.
        is_staged: bool,
        /// The logged write. Its TTL counts from the Unix epoch.
        record: Record,
    },
    /// A slot's staged copy is discarded.
    Unstage(u16),
    /// A slot's staged copy is complete at this epoch, and replaces the previous copy.
    Complete(u16, Epoch),
    /// A slot's copy is discarded.
    Discard(u16),
}

type Entries = Arc<SlotCopy>;

#[derive(Clone, Default, PartialEq, Eq)]
struct SlotCopy {
    /// The last put of each key, with the version and the TTL that the key has now.
    puts: BTreeMap<Key, Record>,
    /// The bytes that were appended to a key since.
    appended: BTreeMap<Key, Vec<u8>>,
}

impl SlotCopy {
    /// A put for each entry, with its whole value.
    fn records(&self) -> impl Iterator<Item = Record> {
        self.puts.values().cloned().map(|mut put| {
            if let (Change::Put { value, .. }, Some(more)) =
                (&mut put.change, self.appended.get(&put.key))
            {
                *value = [&**value, more].concat().into();
            }
            put
        })
    }
}

impl std::fmt::Debug for SlotCopy {
    /// Prints only sizes, because entries are users' data.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.records()).finish()
    }
}

/// The state that results from replaying an entry log. It shares values with the entry table, and a clone shares whole slots.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogImage {
    start: Option<(BootId, Option<NodeId>)>,
    reserved: Epoch,
    copies: BTreeMap<u16, (Epoch, Entries)>,
    staged: BTreeMap<u16, Entries>,
}

impl LogImage {
    /// Applies a record, and returns whether it changed anything and so must be written to the file.
    pub fn apply(&mut self, record: &LogRecord) -> bool {
        self.apply_with(record, |_| ())
    }

    /// As [`Self::apply`]. If the record must be written, the key of each entry in it is passed to `on_key`.
    pub fn apply_with(&mut self, record: &LogRecord, on_key: impl FnMut(&Key)) -> bool {
        match *record {
            LogRecord::Start(id, node) => {
                self.start = Some((id, node));
                self.copies.clear();
                self.staged.clear();
                true
            }
            LogRecord::Reserve(epoch) => {
                let is_higher = epoch > self.reserved;
                self.reserved = self.reserved.max(epoch);
                is_higher
            }
            LogRecord::Write {
                slot,
                is_staged: true,
                ref record,
            } => write(self.staged.entry(slot).or_default(), record, on_key),
            LogRecord::Write {
                slot, ref record, ..
            } => {
                let copy = self.copies.get_mut(&slot);
                copy.is_some_and(|(_, entries)| write(entries, record, on_key))
            }
            LogRecord::Unstage(slot) => self.staged.remove(&slot).is_some(),
            LogRecord::Complete(slot, epoch) => {
                let entries = self.staged.remove(&slot).unwrap_or_default();
                self.copies.insert(slot, (epoch, entries));
                true
            }
            LogRecord::Discard(slot) => self.copies.remove(&slot).is_some(),
        }
    }

    /// Returns the shortest list of log records that replays to this state.
    pub fn records(&self) -> impl Iterator<Item = LogRecord> + '_ {
        let start = self.start.map(|(id, node)| LogRecord::Start(id, node));
        let copies = self.copies.iter().flat_map(|(slot, (epoch, entries))| {
            staging(*slot, entries).chain([LogRecord::Complete(*slot, *epoch)])
        });
        let staged = self.staged.iter();
        let staged = staged.flat_map(|(slot, entries)| staging(*slot, entries));
        let head = start.into_iter().chain([LogRecord::Reserve(self.reserved)]);
        head.chain(copies).chain(staged)
    }

    /// The log's id, if it belongs to this member, or with `None` to a standalone node.
    #[must_use]
    pub fn id(&self, node: Option<NodeId>) -> Option<BootId> {
        let (id, owner) = self.start?;
        (owner == node).then_some(id)
    }

    /// The member that the log belongs to; `None` for a standalone node.
    #[must_use]
    pub fn member(&self) -> Option<NodeId> {
        self.start?.1
    }

    /// The last put of each entry in the log's complete slot copies. Its value lacks what was appended since.
    pub fn entries(&self) -> impl Iterator<Item = &Record> {
        let copies = self.copies.values();
        copies.flat_map(|(_, entries)| entries.puts.values())
    }

    /// The keys of all entries, also of those in staged copies.
    pub fn keys(&self) -> impl Iterator<Item = &Key> {
        let complete = self.copies.values().map(|(_, entries)| entries);
        let all = complete.chain(self.staged.values());
        all.flat_map(|entries| entries.puts.keys())
    }

    /// The highest epoch that was reserved.
    #[must_use]
    pub const fn reserved(&self) -> Epoch {
        self.reserved
    }

    /// The entries of a slot; `None` if there is no copy from after its founding.
    #[must_use]
    pub fn copy(&self, slot: u16, founded: Epoch) -> Option<Vec<Record>> {
        let (completed, entries) = self.copies.get(&slot)?;
        (*completed >= founded).then(|| entries.records().collect())
    }

    /// The epoch at which the copy of a slot was completed, if there is one.
    #[must_use]
    pub fn completed(&self, slot: u16) -> Option<Epoch> {
        self.copies.get(&slot).map(|(epoch, _)| *epoch)
    }

    /// The records that delete a domain's entries from the copy of a slot.
    #[must_use]
    pub fn purge(&self, slot: u16, tag: DomainTag) -> Vec<LogRecord> {
        let Some((_, entries)) = self.copies.get(&slot) else {
            return Vec::new();
        };
        let mut first = Key {
            domain: [0; 32],
            name: Arc::default(),
        };
        let prefix = &mut first.domain[..tag.0.len()];
        prefix.copy_from_slice(&tag.0);
        let range = entries.puts.range(first..);
        let range = range.take_while(|(key, _)| key.tag() == tag);
        let deletions = range.map(|(_, put)| LogRecord::Write {
            slot,
            is_staged: false,
            record: Record {
                change: Change::Delete,
                ..put.clone()
            },
        });
        deletions.collect()
    }
}

fn staging(slot: u16, entries: &Entries) -> impl Iterator<Item = LogRecord> + '_ {
    entries.records().map(move |record| LogRecord::Write {
        slot,
        is_staged: true,
        record,
    })
}

/// Applies a write, and returns whether it had an effect. If so, it passes all its keys to `on_key`.
fn write(entries: &mut Entries, record: &Record, mut on_key: impl FnMut(&Key)) -> bool {
    let Some(parts) = record.parts() else {
        let has_effect = write_one(entries, record);
        if has_effect {
            on_key(&record.key);
        }
        return has_effect;
    };
    let version = record.version;
    let parts = Vec::from_iter(parts.into_iter().map(|(key, change)| Record {
        version,
        key,
        change,
    }));
    let mut has_effect = false;
    for part in &parts {
        has_effect |= write_one(entries, part);
    }
    if has_effect {
        for part in &parts {
            on_key(&part.key);
        }
    }
    has_effect
}

fn write_one(entries: &mut Entries, record: &Record) -> bool {
    let key = &record.key;
    let append = Append::in_change(&record.key, &record.change);
    let is_put = matches!(record.change, Change::Put { .. }) && append.is_none();
    let is_base = |put: &Record| append.is_none_or(|it| it.base == put.version);
    if !is_put && !entries.puts.get(key).is_some_and(is_base) {
        return false;
    }
    let SlotCopy { puts, appended } = Arc::make_mut(entries);
    match record.change {
        Change::Put { .. } if is_put => {
            appended.remove(key);
            puts.insert(key.clone(), record.clone());
        }
        Change::Delete => {
            appended.remove(key);
            puts.remove(key);
        }
        Change::Put { ttl_ms, .. } | Change::Expire { ttl_ms } => {
            let Some(put) = puts.get_mut(key) else {
                return false;
            };
            if let Change::Put { ttl_ms: expiry, .. } = &mut put.change {
                *expiry = ttl_ms;
            }
            if let Some(append) = append {
                put.version = record.version;
                appended
                    .entry(key.clone())
                    .or_default()
                    .extend(append.bytes);
            }
        }
    }
    true
}

#[cfg(test)]
mod tests {
    use ultrakv_cache::EntryClass;

    use super::super::types::Version;
    use super::*;

    fn record(tag: u8, change: Change) -> Record {
        let key = Key {
            domain: [tag; 32],
            name: Arc::from(&b"name"[..]),
        };
        Record {
            version: Version(9),
            key,
            change,
        }
    }

    fn put(tag: u8, ttl_ms: Option<u64>) -> Record {
        let change = Change::Put {
            value: Arc::from(&b"value"[..]),
            class: EntryClass::Kept,
            ttl_ms,
        };
        record(tag, change)
    }

    /// Returns a log with records of each kind. It leaves a complete copy of slot 5, and an incomplete one that is staged.
    fn log() -> Vec<LogRecord> {
        let write = |is_staged, record| LogRecord::Write {
            slot: 5,
            is_staged,
            record,
        };
        vec![
            LogRecord::Start(BootId::from_u128(1), Some(NodeId::from_u128(2))),
            LogRecord::Reserve(Epoch(3)),
            write(true, put(9, None)),
            LogRecord::Unstage(5),
            write(true, put(1, None)),
            write(true, put(2, None)),
            LogRecord::Complete(5, Epoch(4)),
            write(false, put(3, None)),
            write(false, record(2, Change::Delete)),
            write(false, record(1, Change::Expire { ttl_ms: Some(7) })),
            write(true, put(8, None)),
            LogRecord::Complete(6, Epoch(4)),
            LogRecord::Discard(6),
        ]
    }

    fn image(records: impl IntoIterator<Item = LogRecord>) -> LogImage {
        let mut image = LogImage::default();
        for record in records {
            assert!(image.apply(&record), "{record:?}");
        }
        image
    }

    #[test]
    fn only_complete_copies_count_and_compaction_keeps_the_result() {
        let mut found = image(log());
        assert_eq!(image(found.records()), found);
        let entries = vec![put(1, Some(7)), put(3, None)];
        assert_eq!(found.copy(5, Epoch(4)), Some(entries));
        assert_eq!((found.copy(5, Epoch(5)), found.completed(6)), (None, None));
        for deletion in found.purge(5, DomainTag([1; 16])) {
            found.apply(&deletion);
        }
        assert_eq!(found.copy(5, Epoch(1)), Some(vec![put(3, None)]));
    }

    #[test]
    fn version_1_is_encoded_as_its_golden_file() {
        let bytes = rmp_serde::to_vec(&log()).unwrap();
        assert_eq!(bytes, include_bytes!("log-v1.bin"));
        let decoded: Vec<LogRecord> = rmp_serde::from_slice(&bytes).unwrap();
        assert_eq!(decoded, log());
    }

    #[test]
    fn an_append_extends_its_base_once_and_survives_compaction() {
        let with_value = |value| Record {
            version: Version(10),
            ..record(
                3,
                Change::Put {
                    value,
                    class: EntryClass::Kept,
                    ttl_ms: Some(2),
                },
            )
        };
        let append = LogRecord::Write {
            slot: 5,
            is_staged: false,
            record: with_value(Append::encode(&put(3, None).key, Version(9), 5, b"s")),
        };
        let mut found = image(log().into_iter().chain([append.clone()]));
        assert!(!found.apply(&append));
        let entries = vec![put(1, Some(7)), with_value(Arc::from(&b"values"[..]))];
        assert_eq!(image(found.records()).copy(5, Epoch(4)), Some(entries));
    }

    #[test]
    fn a_group_is_applied_as_its_parts() {
        let parts = [put(2, None), record(1, Change::Delete)].map(|part| (part.key, part.change));
        let group = LogRecord::Write {
            slot: 5,
            is_staged: false,
            record: Record {
                key: parts[0].0.group(),
                ..record(2, Change::group(&parts))
            },
        };
        let found = image(log().into_iter().chain([group]));
        let entries = vec![put(2, None), put(3, None)];
        assert_eq!(found.copy(5, Epoch(4)), Some(entries));
    }
}
