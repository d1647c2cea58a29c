//! The directory records of one slot: which shard incarnations hold each block, and in which form.
//!
//! ```text
//! row, 32 bytes, two in a cache line:  key 16 │ incarnations 4 × 2 │ forms 4 × 1 │ state 4
//! ```
//!
//! A row stores four holders inline, since a block usually has one or two copies and only a hot one has more. Further holders, up
//! to [`HOLDERS_MAX`], are stored separately. A block without holders has no row.

use std::collections::BTreeMap;

use ultrakv_base::{DebugUnwrap as _, to_usize};

use super::incarnation::{IncarnationNumber, LiveBits};
use super::key::{DirectoryKey, Form};
use super::table::{Entry, Table};

/// Maximum holders listed for one block. Readers are never sent to further holders.
pub(crate) const HOLDERS_MAX: usize = 32;

const IN_ROW: usize = 4;

const STATE_TAKEN: u32 = 1;
const STATE_OVERFLOW: u32 = 1 << 1;
const STATE_LEN_SHIFT: u32 = 2;

/// The directory's record of one block.
#[derive(Clone, Copy, Debug)]
#[repr(align(32))]
pub(super) struct Row {
    key: DirectoryKey,
    incarnations: [IncarnationNumber; IN_ROW],
    forms: [u8; IN_ROW],
    /// The row's flags, from the lowest bit: whether the row is occupied, whether it has overflow holders, and three bits for the number of
    /// inline holders.
    state: u32,
}

const _: () = assert!(
    size_of::<Row>() == 32,
    "the promise is a record of at most 36 bytes"
);

impl Entry for Row {
    const GAP: Self = Self {
        key: DirectoryKey::MAX,
        incarnations: [0; IN_ROW],
        forms: [0; IN_ROW],
        state: 0,
    };

    #[inline]
    fn key(&self) -> DirectoryKey {
        self.key
    }

    #[inline]
    fn is_gap(&self) -> bool {
        self.state == 0
    }
}

impl Row {
    const fn new(key: DirectoryKey) -> Self {
        Self {
            key,
            state: STATE_TAKEN,
            ..Self::GAP
        }
    }

    #[inline]
    fn in_row(&self) -> usize {
        to_usize(self.state >> STATE_LEN_SHIFT & 7)
    }

    #[inline]
    const fn has_overflow(&self) -> bool {
        self.state & STATE_OVERFLOW != 0
    }

    const fn set(&mut self, bit: u32, on: bool) {
        self.state = if on {
            self.state | bit
        } else {
            self.state & !bit
        };
    }

    /// Whether both rows have the same holders in the same forms, as neighbouring blocks usually do. Always `false` with overflow
    /// holders.
    #[inline]
    pub(super) fn has_same_holders(&self, other: &Self) -> bool {
        const HOLDERS: u32 = 7 << STATE_LEN_SHIFT | STATE_OVERFLOW;
        let both = (self.state ^ other.state) & HOLDERS | self.state & STATE_OVERFLOW;
        both == 0 && self.incarnations == other.incarnations && self.forms == other.forms
    }

    #[inline]
    fn holders(&self) -> impl Iterator<Item = Holder> {
        let pairs = self
            .incarnations
            .iter()
            .zip(&self.forms)
            .take(self.in_row());
        pairs.filter_map(|(incarnation, form)| {
            Some(Holder {
                incarnation: *incarnation,
                form: Form::from_byte(*form)?,
            })
        })
    }
}

/// An incarnation that holds the block, and the form of its copy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Holder {
    pub(super) incarnation: IncarnationNumber,
    pub(super) form: Form,
}

/// Record counts of the whole directory, updated by each change.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Tally {
    /// The number of blocks that have a holder.
    pub(super) records: i64,
    /// The number of holders that do not fit in their block's row, and are stored in the overflow map.
    pub(super) overflow: i64,
}

/// The outcome of adding a block's holder to the directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Added {
    /// The holder was newly listed.
    New,
    /// The incarnation was already listed. Its form was updated.
    Known,
    /// The incarnation was already listed as a holder under its number from before an inventory.
    Renumbered,
    /// The block already has the maximum number of holders.
    HoldersFull,
    /// No memory is left for another block or overflow holder.
    NoCapacity,
}

/// The parameters for adding one holder of a block to the directory.
#[derive(Clone, Copy, Debug)]
pub(super) struct Addition {
    pub(super) key: DirectoryKey,
    pub(super) holder: Holder,
    /// The holder's earlier incarnation number, from before a running inventory.
    pub(super) before: Option<IncarnationNumber>,
    /// Whether the directory may list one block more.
    pub(super) has_capacity: bool,
}

/// The directory's records of one slot.
#[derive(Clone, Debug)]
pub(super) struct Partition {
    rows: Table<Row>,
    /// Holders that do not fit in their row. Most slots have none.
    overflow: BTreeMap<DirectoryKey, Vec<Holder>>,
}

impl Partition {
    /// Holders beyond this many are stored in the overflow map.
    pub(super) const HOLDERS_IN_ROW: usize = IN_ROW;

    pub(super) const fn new() -> Self {
        Self {
            rows: Table::new(),
            overflow: BTreeMap::new(),
        }
    }

    /// Builds a partition from rows in order of their keys, each with its holders.
    pub(super) fn from_sorted(rows: &[(DirectoryKey, Vec<Holder>)]) -> Self {
        let mut partition = Self::new();
        let bare = rows.iter().map(|(key, _)| Row::new(*key));
        partition.rows = Table::from_sorted(bare, rows.len());
        for (key, holders) in rows {
            partition.set_holders(*key, holders);
        }
        partition
    }

    /// Prefetches a row that will be read soon.
    #[inline]
    pub(super) fn prefetch(&self, key: DirectoryKey) {
        self.rows.prefetch(key);
    }

    #[inline]
    pub(super) fn row(&self, key: DirectoryKey) -> Option<&Row> {
        self.rows.get(key)
    }

    pub(super) fn rows_from(&self, key: DirectoryKey) -> impl Iterator<Item = &Row> {
        self.rows.iter_from(key)
    }

    pub(super) fn rows(&self) -> &Table<Row> {
        &self.rows
    }

    pub(super) fn replace_rows(&mut self, rows: Table<Row>) -> Table<Row> {
        std::mem::replace(&mut self.rows, rows)
    }

    /// Every holder of a row in order, including invalidated ones.
    #[inline]
    pub(super) fn holders<'a>(&'a self, row: &'a Row) -> impl Iterator<Item = Holder> + 'a {
        let overflow = if row.has_overflow() {
            self.overflow_of(row.key)
        } else {
            &[]
        };
        row.holders().chain(overflow.iter().copied())
    }

    fn overflow_of(&self, key: DirectoryKey) -> &[Holder] {
        self.overflow.get(&key).map_or(&[], Vec::as_slice)
    }

    /// The bytes of memory that the partition's tables take.
    pub(super) fn bytes(&self) -> usize {
        let overflow = self.overflow.values();
        let overflow =
            overflow.map(|list| list.capacity() * size_of::<Holder>() + OVERFLOW_LIST_BYTES);
        size_of::<Self>() + self.rows.bytes() + overflow.sum::<usize>()
    }

    /// Lists a holder. The caller must have reserved capacity for one more row.
    pub(super) fn add(
        &mut self,
        addition: &Addition,
        live: &LiveBits,
        tally: &mut Tally,
        dropped: &mut Vec<IncarnationNumber>,
    ) -> Added {
        let Addition {
            key,
            holder,
            before,
            has_capacity,
        } = *addition;
        let row = self.rows.get(key);
        let is_listed = row.is_some();
        if !is_listed && !has_capacity {
            return Added::NoCapacity;
        }
        let mut holders: Vec<Holder> = row
            .map(|row| self.holders(row).collect())
            .unwrap_or_default();
        let same =
            |incarnation: IncarnationNumber| move |held: &Holder| held.incarnation == incarnation;
        let outcome = if let Some(at) = holders.iter().position(same(holder.incarnation)) {
            replace(&mut holders, at, holder);
            Added::Known
        } else if let Some(at) = before.and_then(|before| holders.iter().position(same(before))) {
            dropped.extend(before);
            replace(&mut holders, at, holder);
            Added::Renumbered
        } else {
            holders.retain(|held| {
                let is_live = live.is_live(held.incarnation);
                if !is_live {
                    dropped.push(held.incarnation);
                }
                is_live
            });
            if holders.len() == HOLDERS_MAX {
                Added::HoldersFull
            } else if holders.len() >= IN_ROW && !has_capacity {
                Added::NoCapacity
            } else {
                holders.push(holder);
                Added::New
            }
        };
        if !is_listed {
            self.rows.insert(Row::new(key));
        }
        tally.records += i64::from(!is_listed);
        tally.overflow += self.set_holders(key, &holders);
        outcome
    }

    /// Removes the matching holders of a block, and the block itself if none remain.
    pub(super) fn remove_holders(
        &mut self,
        key: DirectoryKey,
        mut should_remove: impl FnMut(IncarnationNumber) -> bool,
        tally: &mut Tally,
    ) {
        let Some(row) = self.rows.get(key) else {
            return;
        };
        let count = self.holders(row).count();
        let holders: Vec<Holder> = self
            .holders(row)
            .filter(|held| !should_remove(held.incarnation))
            .collect();
        if holders.len() == count {
            return;
        }
        tally.overflow += self.set_holders(key, &holders);
        if holders.is_empty() {
            tally.records -= 1;
            self.rows.remove(key);
        }
    }

    /// Sets a row's holders, and returns the change in the number of overflow holders.
    fn set_holders(&mut self, key: DirectoryKey, holders: &[Holder]) -> i64 {
        let (inline, spilled) = holders.split_at(holders.len().min(IN_ROW));
        let Some(row) = self.rows.get_mut(key) else {
            return 0;
        };
        row.incarnations = [0; IN_ROW];
        row.forms = [0; IN_ROW];
        for ((incarnation, form), held) in
            row.incarnations.iter_mut().zip(&mut row.forms).zip(inline)
        {
            *incarnation = held.incarnation;
            *form = held.form.to_byte();
        }
        let len = u32::try_from(inline.len()).debug_unwrap_or(0);
        row.state = row.state & !(7 << STATE_LEN_SHIFT) | len << STATE_LEN_SHIFT;
        let had = row.has_overflow();
        row.set(STATE_OVERFLOW, !spilled.is_empty());
        if !had && spilled.is_empty() {
            return 0;
        }
        let before = if spilled.is_empty() {
            self.overflow.remove(&key)
        } else {
            self.overflow.insert(key, spilled.to_vec())
        };
        count(spilled.len()) - count(before.map_or(0, |before| before.len()))
    }
}

/// Overhead of an overflow list: one map entry at the map's worst fill.
const OVERFLOW_LIST_BYTES: usize = 96;

fn replace(holders: &mut [Holder], at: usize, holder: Holder) {
    if let Some(held) = holders.get_mut(at) {
        *held = holder;
    }
}

fn count(len: usize) -> i64 {
    i64::try_from(len).debug_unwrap_or(i64::MAX)
}
