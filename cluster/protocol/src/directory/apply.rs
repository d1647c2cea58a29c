//! The directory's single writer: applies batches in log order, and advances the sweep of invalidated records with each batch.
//!
//! It must not use the time or anything else that differs between replicas.

use std::sync::Arc;

use parking_lot::RwLockWriteGuard;
use ultrakv_base::{DebugUnwrap as _, to_u64};
use ultrakv_cache::SLOT_COUNT;
use ultrakv_wire::BootId;

use super::batch::{Change, Section};
use super::freeze::Frozen;
use super::incarnation::{
    DirectoryIncarnation, INCARNATIONS_MAX, IncarnationNumber, Incarnations, LiveBits,
};
use super::key::{DirectoryKey, RecordLocation};
use super::partition::{Added, Addition, Holder, Partition, Row, Tally};
use super::table::{Entry, Table};
use super::{Directory, DirectoryStats, OVERFLOW_CHARGE_BYTES, RECORD_CHARGE_BYTES};

/// Directory rows swept for invalidated holders per batch. A thousand take a few microseconds, and ten million are swept within 2 500
/// batches.
const SWEEP_ROWS: usize = 4_096;
/// Most partitions that a sweep visits per batch, which bounds its work when they are empty.
const SWEEP_PARTITIONS: usize = 512;
/// Rows that a sweep alters under one lock.
const SWEEP_LOCKED_ROWS: usize = 64;

/// The outcome of applying one section (a single update) of a directory batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub enum ReportOutcome {
    /// The section was the next in sequence and was applied.
    Applied,
    /// A duplicate: this section or a later one was already applied.
    Old,
    /// Earlier reports are missing. Nothing was applied, and the shard must send an inventory.
    Gap {
        /// The sequence number that the directory expected for the shard's next report.
        expected: u64,
    },
    /// The incarnation is unknown: invalidated, or never opened. Its shard must open it if it is still running.
    Unknown,
    /// No incarnation number is free. Invalidated numbers are freed as batches are applied, so the section should be sent again.
    #[serde(rename = "LivesFull")]
    IncarnationsFull,
}

/// The result of applying a batch of updates to the directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Applied {
    /// The outcome of each section that names an incarnation, in order.
    pub outcomes: Vec<(BootId, ReportOutcome)>,
    /// The number of block holders that the batch newly listed.
    pub added: u64,
    /// The number of block holders that the batch's reports and corrections removed.
    pub removed: u64,
    /// Additions refused for lack of memory, or because the block already has [`super::HOLDERS_MAX`] holders.
    pub refused: u64,
}

/// The cursor of a running sweep. Everything before it has been swept.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Sweep {
    pub(super) slot: u16,
    pub(super) key: DirectoryKey,
}

/// The directory state that only its single writer changes.
#[derive(Debug)]
pub(super) struct Writer {
    pub(super) bytes_max: u64,
    pub(super) tally: Tally,
    /// Sequence number of the last applied report, indexed by incarnation number.
    sequences: Box<[u64]>,
    /// The number of blocks that each incarnation is listed as holding, indexed by incarnation number.
    pub(super) held: Box<[u64]>,
    pub(super) sweep: Option<Sweep>,
    pub(super) frozen: Option<Arc<Frozen>>,
    refused: u64,
}

impl Writer {
    pub(super) fn new(bytes_max: u64) -> Self {
        Self {
            bytes_max,
            tally: Tally::default(),
            sequences: vec![0; INCARNATIONS_MAX].into_boxed_slice(),
            held: vec![0; INCARNATIONS_MAX].into_boxed_slice(),
            sweep: None,
            frozen: None,
            refused: 0,
        }
    }

    pub(super) fn charged_bytes(&self) -> u64 {
        let charge = |count: i64, bytes: u64| u64::try_from(count).debug_unwrap_or(0) * bytes;
        charge(self.tally.records, RECORD_CHARGE_BYTES)
            + charge(self.tally.overflow, OVERFLOW_CHARGE_BYTES)
    }

    /// Whether one more block fits in the directory, allowing for one overflow holder.
    fn has_capacity(&self) -> bool {
        self.charged_bytes() + RECORD_CHARGE_BYTES + OVERFLOW_CHARGE_BYTES <= self.bytes_max
    }

    pub(super) fn sequence(&self, number: IncarnationNumber) -> u64 {
        self.sequences
            .get(usize::from(number))
            .copied()
            .unwrap_or(0)
    }

    pub(super) fn set_sequence(&mut self, number: IncarnationNumber, sequence: u64) {
        if let Some(last) = self.sequences.get_mut(usize::from(number)) {
            *last = sequence;
        }
    }

    pub(super) fn add_held(&mut self, number: IncarnationNumber) {
        if let Some(held) = self.held.get_mut(usize::from(number)) {
            *held += 1;
        }
    }

    fn remove_held(&mut self, number: IncarnationNumber) {
        if let Some(held) = self.held.get_mut(usize::from(number)) {
            *held -= 1;
        }
    }

    pub(super) fn stats(&self, incarnations: &Incarnations) -> DirectoryStats {
        let numbered = (0..).zip(self.held.iter());
        let mut holders = 0;
        let mut invalid_holders = 0;
        for (number, held) in numbered {
            if incarnations.live.is_live(number) {
                holders += held;
            } else {
                invalid_holders += held;
            }
        }
        DirectoryStats {
            records: u64::try_from(self.tally.records).debug_unwrap_or(0),
            holders,
            void_holders: invalid_holders,
            incarnations: to_u64(incarnations.currents().count()),
            charged_bytes: self.charged_bytes(),
            bytes_max: self.bytes_max,
            refused: self.refused,
        }
    }
}

impl Directory {
    /// Applies the sections of one batch in order, then a bounded part of the sweep.
    ///
    /// The caller must apply batches in log order. Concurrent calls are serialized.
    pub fn apply(&self, sections: &[Section]) -> Applied {
        let mut applied = Applied::default();
        let mut writer = self.writer.lock();
        for section in sections {
            self.section(&mut writer, section, &mut applied);
        }
        self.sweep(&mut writer);
        writer.refused += applied.refused;
        applied
    }

    fn section(&self, writer: &mut Writer, section: &Section, applied: &mut Applied) {
        match section {
            Section::Open(incarnation) => {
                let outcome = self.open(writer, *incarnation);
                applied.outcomes.push((incarnation.boot, outcome));
            }
            Section::Close(node) => self.incarnations.write().close(*node),
            Section::Report {
                boot,
                sequence,
                changes,
            } => {
                let outcome = self.advance_sequence(writer, *boot, *sequence, false);
                applied.outcomes.push((*boot, outcome));
                if outcome == ReportOutcome::Applied {
                    self.changes(writer, *boot, changes, applied);
                }
            }
            Section::InventoryBegin { boot, sequence } => {
                let outcome = self.begin_inventory(writer, *boot, *sequence);
                applied.outcomes.push((*boot, outcome));
            }
            Section::InventoryEnd { boot, sequence } => {
                let outcome = self.advance_sequence(writer, *boot, *sequence, false);
                applied.outcomes.push((*boot, outcome));
                if outcome == ReportOutcome::Applied {
                    self.incarnations.write().end_inventory(*boot);
                }
            }
            Section::Correction {
                boot,
                sequence,
                place: location,
            } => self.correct(writer, *boot, *sequence, *location, applied),
        }
    }

    /// Checks that a section is the next in sequence and, if so, advances the sequence number.
    fn advance_sequence(
        &self,
        writer: &mut Writer,
        boot: BootId,
        sequence: u64,
        after_gap: bool,
    ) -> ReportOutcome {
        let Some(number) = self
            .incarnations
            .read()
            .current(boot)
            .map(|current| current.number)
        else {
            return ReportOutcome::Unknown;
        };
        let Some(last) = writer.sequences.get_mut(usize::from(number)) else {
            return ReportOutcome::Unknown;
        };
        if sequence <= *last {
            return ReportOutcome::Old;
        }
        if sequence - *last > 1 && !after_gap {
            return ReportOutcome::Gap {
                expected: *last + 1,
            };
        }
        *last = sequence;
        ReportOutcome::Applied
    }

    fn open(&self, writer: &mut Writer, incarnation: DirectoryIncarnation) -> ReportOutcome {
        let mut incarnations = self.incarnations.write();
        let is_known = incarnations.current(incarnation.boot).is_some();
        if !is_known && !incarnations.open(incarnation) {
            return ReportOutcome::IncarnationsFull;
        }
        let number = incarnations
            .current(incarnation.boot)
            .filter(|_| !is_known)
            .map(|current| current.number);
        if let Some(number) = number {
            writer.set_sequence(number, 0);
        }
        ReportOutcome::Applied
    }

    fn begin_inventory(&self, writer: &mut Writer, boot: BootId, sequence: u64) -> ReportOutcome {
        // Checked first: if no number is free, the sequence must not advance, so that the section can be sent again.
        if !self.incarnations.read().has_free() {
            return ReportOutcome::IncarnationsFull;
        }
        let outcome = self.advance_sequence(writer, boot, sequence, true);
        if outcome == ReportOutcome::Applied
            && let Some(number) = self.incarnations.write().begin_inventory(boot)
        {
            writer.set_sequence(number, sequence);
        }
        outcome
    }

    /// Applies the changes of one report, taking one lock for consecutive changes in a partition.
    fn changes(
        &self,
        writer: &mut Writer,
        boot: BootId,
        changes: &[Change],
        applied: &mut Applied,
    ) {
        let incarnations = self.incarnations.read();
        let Some(current) = incarnations.current(boot).copied() else {
            return;
        };
        let live = incarnations.live.clone();
        let numbers = (current.number, current.before);
        drop(incarnations);
        for group in changes.chunk_by(|left, right| left.location().slot == right.location().slot) {
            let Some(first) = group.first() else {
                continue;
            };
            let adds = group
                .iter()
                .filter(|change| matches!(change, Change::Add { .. }))
                .count();
            let keys = group.iter().map(|change| change.location().key);
            let Some(mut locked) = self.write(writer, first.location().slot, adds, keys) else {
                continue;
            };
            for change in group {
                apply_change(
                    writer,
                    &mut locked.partition,
                    &live,
                    numbers,
                    change,
                    applied,
                );
            }
        }
    }

    fn correct(
        &self,
        writer: &mut Writer,
        boot: BootId,
        sequence: u64,
        location: RecordLocation,
        applied: &mut Applied,
    ) {
        let incarnations = self.incarnations.read();
        // Ignore the correction if a later report was applied, because that may have listed the block again.
        let current = incarnations
            .current(boot)
            .copied()
            .filter(|current| writer.sequence(current.number) <= sequence);
        drop(incarnations);
        let Some(current) = current else {
            return;
        };
        let Some(mut locked) = self.write(writer, location.slot, 0, [location.key].into_iter())
        else {
            return;
        };
        remove_holder(
            writer,
            &mut locked.partition,
            location.key,
            (current.number, current.before),
            applied,
        );
    }

    /// Locks a partition for writing, with capacity for `more` rows. As there is only one writer, the slow work is done before
    /// taking the write lock: building a larger table, prefetching the rows, and saving a copy for a snapshot.
    fn write(
        &self,
        writer: &Writer,
        slot: u16,
        more: usize,
        keys: impl Iterator<Item = DirectoryKey>,
    ) -> Option<LockedPartition<'_>> {
        let cell = self.cell(slot)?;
        let partition = cell.read();
        if let Some(frozen) = &writer.frozen {
            frozen.save(slot, &partition);
        }
        let resized = partition.rows().resized(more);
        if resized.is_none() {
            keys.for_each(|key| partition.prefetch(key));
        }
        drop(partition);
        let mut partition = cell.write();
        let former = resized.map(|rows| partition.replace_rows(rows));
        Some(LockedPartition {
            partition,
            _former: former,
        })
    }

    /// Removes invalidated holders from the next rows. A number is freed once a sweep that began after its invalidation has covered
    /// all rows.
    fn sweep(&self, writer: &mut Writer) {
        let Some(mut sweep) = writer.sweep.or_else(|| self.begin_sweep()) else {
            return;
        };
        let live = self.incarnations.read().live.clone();
        let mut rows = SWEEP_ROWS;
        for _ in 0..SWEEP_PARTITIONS {
            if rows == 0 {
                break;
            }
            let Some(cell) = self.cell(sweep.slot) else {
                break;
            };
            let partition = cell.read();
            let mut invalid_keys = Vec::new();
            let mut next = None;
            for row in partition.rows_from(sweep.key) {
                if rows == 0 || invalid_keys.len() == SWEEP_LOCKED_ROWS {
                    next = Some(row.key());
                    break;
                }
                rows -= 1;
                if partition
                    .holders(row)
                    .any(|holder| !live.is_live(holder.incarnation))
                {
                    invalid_keys.push(row.key());
                }
            }
            drop(partition);
            self.sweep_rows(writer, sweep.slot, &invalid_keys, &live);
            sweep = match next {
                Some(key) => Sweep { key, ..sweep },
                None => Sweep {
                    slot: sweep.slot + 1,
                    key: DirectoryKey::default(),
                },
            };
        }
        let done = sweep.slot >= SLOT_COUNT;
        if done {
            self.incarnations.write().end_sweep();
        }
        writer.sweep = (!done).then_some(sweep);
    }

    fn begin_sweep(&self) -> Option<Sweep> {
        let begun = self.incarnations.write().begin_sweep();
        begun.then_some(Sweep {
            slot: 0,
            key: DirectoryKey::default(),
        })
    }

    fn sweep_rows(
        &self,
        writer: &mut Writer,
        slot: u16,
        invalid_keys: &[DirectoryKey],
        live: &LiveBits,
    ) {
        if invalid_keys.is_empty() {
            return;
        }
        let Some(mut locked) = self.write(writer, slot, 0, invalid_keys.iter().copied()) else {
            return;
        };
        for key in invalid_keys {
            let mut tally = writer.tally;
            let is_invalid = |number| {
                let is_invalid = !live.is_live(number);
                if is_invalid {
                    writer.remove_held(number);
                }
                is_invalid
            };
            locked
                .partition
                .remove_holders(*key, is_invalid, &mut tally);
            writer.tally = tally;
        }
    }

    /// Returns the shard incarnation with this boot id, and the sequence number of its last applied report.
    #[must_use]
    pub fn incarnation(&self, boot: BootId) -> Option<(DirectoryIncarnation, u64)> {
        let writer = self.writer.lock();
        let incarnations = self.incarnations.read();
        let number = incarnations.current(boot)?.number;
        incarnations
            .incarnation(number)
            .map(|incarnation| (incarnation, writer.sequence(number)))
    }
}

/// A write-locked partition. Fields are dropped in order, so the table that a resize replaced, which can be slow to free, is freed
/// after the lock is released.
struct LockedPartition<'a> {
    partition: RwLockWriteGuard<'a, Partition>,
    _former: Option<Table<Row>>,
}

/// An incarnation's number, and its number from before a running inventory.
type Numbers = (IncarnationNumber, Option<IncarnationNumber>);

fn apply_change(
    writer: &mut Writer,
    partition: &mut Partition,
    live: &LiveBits,
    numbers: Numbers,
    change: &Change,
    applied: &mut Applied,
) {
    let (location, form) = match *change {
        Change::Add {
            place: location,
            form,
        } => (location, form),
        Change::Remove { place: location } => {
            return remove_holder(writer, partition, location.key, numbers, applied);
        }
    };
    let (number, before) = numbers;
    let mut tally = writer.tally;
    let mut dropped = Vec::new();
    let addition = Addition {
        key: location.key,
        holder: Holder {
            incarnation: number,
            form,
        },
        before,
        has_capacity: writer.has_capacity(),
    };
    let added = partition.add(&addition, live, &mut tally, &mut dropped);
    writer.tally = tally;
    dropped
        .into_iter()
        .for_each(|number| writer.remove_held(number));
    match added {
        Added::New => {
            applied.added += 1;
            writer.add_held(number);
        }
        Added::Renumbered => writer.add_held(number),
        Added::Known => {}
        Added::HoldersFull | Added::NoCapacity => applied.refused += 1,
    }
}

fn remove_holder(
    writer: &mut Writer,
    partition: &mut Partition,
    key: DirectoryKey,
    numbers: Numbers,
    applied: &mut Applied,
) {
    let (number, before) = numbers;
    let mut tally = writer.tally;
    let mut lost = Vec::new();
    partition.remove_holders(
        key,
        |held| {
            let is_match = held == number || Some(held) == before;
            if is_match {
                lost.push(held);
            }
            is_match
        },
        &mut tally,
    );
    writer.tally = tally;
    applied.removed += u64::from(!lost.is_empty());
    lost.into_iter()
        .for_each(|number| writer.remove_held(number));
}
