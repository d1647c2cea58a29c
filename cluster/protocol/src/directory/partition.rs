//! The directory records of one slot: which shard incarnations hold each block, and in which form.
//!
//! ```text
//! row, 32 bytes, two in a cache line:  key 16 │ lives 4 × 2 │ forms 4 × 1 │ state 4
//! ```
//!
//! A row stores four holders inline, since a block usually has one or two copies and only a hot one has more. Further holders, up
//! to [`HOLDERS_MAX`], are stored separately. A block without holders has no row.

use std::collections::BTreeMap;

use super::incarnation::{IncarnationNumber, LiveBits};
use super::key::{DirectoryKey, Form};
use super::table::{Entry, Table};

/// Lives that the directory names for one block; the rest are holders that nobody is sent to.
pub const HOLDERS_MAX: usize = 32;

const IN_ROW: usize = 4;

const STATE_TAKEN: u32 = 1;
const STATE_BESIDE: u32 = 1 << 1;
const STATE_LEN_SHIFT: u32 = 2;

/// One block.
#[derive(Clone, Copy, Debug)]
#[repr(align(32))]
pub(super) struct Row {
    key: DirectoryKey,
    lives: [IncarnationNumber; IN_ROW],
    forms: [u8; IN_ROW],
    /// From the lowest bit: whether the row is taken, whether holders lie beside it, and three bits of holders in it.
    state: u32,
}

const _: () = assert!(
    size_of::<Row>() == 32,
    "the promise is a record of at most 36 bytes"
);

impl Entry for Row {
    const GAP: Self = Self {
        key: DirectoryKey::MAX,
        lives: [0; IN_ROW],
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
        (self.state >> STATE_LEN_SHIFT & 7).try_into().unwrap_or(0)
    }

    #[inline]
    const fn has_beside(&self) -> bool {
        self.state & STATE_BESIDE != 0
    }

    const fn set(&mut self, bit: u32, on: bool) {
        self.state = if on {
            self.state | bit
        } else {
            self.state & !bit
        };
    }

    /// Whether both are held by the same lives in the same forms, as neighbours mostly are. With holders beside the row
    /// the answer is no.
    #[inline]
    pub(super) fn is_held_as(&self, other: &Self) -> bool {
        const HOLDERS: u32 = 7 << STATE_LEN_SHIFT | STATE_BESIDE;
        let both = (self.state ^ other.state) & HOLDERS | self.state & STATE_BESIDE;
        both == 0 && self.lives == other.lives && self.forms == other.forms
    }

    #[inline]
    fn holders(&self) -> impl Iterator<Item = Holder> {
        let pairs = self.lives.iter().zip(&self.forms).take(self.in_row());
        pairs.filter_map(|(life, form)| {
            Some(Holder {
                life: *life,
                form: Form::from_byte(*form)?,
            })
        })
    }
}

/// A life that has the block, and in which form.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Holder {
    pub(super) life: IncarnationNumber,
    pub(super) form: Form,
}

/// How the numbers of the whole directory change by one step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Tally {
    /// Blocks with a holder.
    pub(super) records: i64,
    /// Holders that lie beside their row.
    pub(super) beside: i64,
}

/// What became of an addition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Added {
    /// It is listed now, and was not.
    New,
    /// The life held it already; its form is the new one.
    Known,
    /// The life held it under its number from before an inventory.
    Renumbered,
    /// As many lives as can be named hold it already.
    HoldersFull,
    /// No memory is left for one block, or one holder beside its row, more.
    NoRoom,
}

/// What is to be written about one addition.
#[derive(Clone, Copy, Debug)]
pub(super) struct Addition {
    pub(super) key: DirectoryKey,
    pub(super) holder: Holder,
    /// The number of the same life from before an inventory.
    pub(super) before: Option<IncarnationNumber>,
    /// Whether the directory may list one block more.
    pub(super) room: bool,
}

/// The records of one slot.
#[derive(Clone, Debug)]
pub(super) struct Partition {
    rows: Table<Row>,
    /// Holders for which a row has no room; most slots have none.
    beside: BTreeMap<DirectoryKey, Vec<Holder>>,
}

impl Partition {
    /// Holders beyond this many lie beside their row.
    pub(super) const HOLDERS_IN_ROW: usize = IN_ROW;

    pub(super) const fn new() -> Self {
        Self {
            rows: Table::new(),
            beside: BTreeMap::new(),
        }
    }

    /// A partition of rows in order of their keys, each with its holders.
    pub(super) fn from_sorted(rows: &[(DirectoryKey, Vec<Holder>)]) -> Self {
        let mut made = Self::new();
        let bare = rows.iter().map(|(key, _)| Row::new(*key));
        made.rows = Table::from_sorted(bare, rows.len());
        for (key, holders) in rows {
            made.set_holders(*key, holders);
        }
        made
    }

    /// Asks the memory for a row that will be read soon.
    #[inline]
    pub(super) fn ask(&self, key: DirectoryKey) {
        self.rows.ask(key);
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

    /// Every holder of a row, void ones among them, in order.
    #[inline]
    pub(super) fn holders<'a>(&'a self, row: &'a Row) -> impl Iterator<Item = Holder> + 'a {
        let beside = if row.has_beside() {
            self.beside_of(row.key)
        } else {
            &[]
        };
        row.holders().chain(beside.iter().copied())
    }

    fn beside_of(&self, key: DirectoryKey) -> &[Holder] {
        self.beside.get(&key).map_or(&[], Vec::as_slice)
    }

    /// Bytes of memory of the tables.
    pub(super) fn bytes(&self) -> usize {
        let beside = self.beside.values();
        let beside =
            beside.map(|list| list.capacity() * size_of::<Holder>() + HOLDERS_BESIDE_BYTES);
        size_of::<Self>() + self.rows.bytes() + beside.sum::<usize>()
    }

    /// Lists a holder. The caller made room in the table for one row more.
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
            room,
        } = *addition;
        let row = self.rows.get(key);
        let is_listed = row.is_some();
        if !is_listed && !room {
            return Added::NoRoom;
        }
        let mut holders: Vec<Holder> = row
            .map(|row| self.holders(row).collect())
            .unwrap_or_default();
        let same = |life: IncarnationNumber| move |held: &Holder| held.life == life;
        let outcome = if let Some(at) = holders.iter().position(same(holder.life)) {
            replace(&mut holders, at, holder);
            Added::Known
        } else if let Some(at) = before.and_then(|before| holders.iter().position(same(before))) {
            dropped.extend(before);
            replace(&mut holders, at, holder);
            Added::Renumbered
        } else {
            holders.retain(|held| {
                let lives = live.is_live(held.life);
                if !lives {
                    dropped.push(held.life);
                }
                lives
            });
            if holders.len() == HOLDERS_MAX {
                Added::HoldersFull
            } else if holders.len() >= IN_ROW && !room {
                Added::NoRoom
            } else {
                holders.push(holder);
                Added::New
            }
        };
        if !is_listed {
            self.rows.insert(Row::new(key));
        }
        tally.records += i64::from(!is_listed);
        tally.beside += self.set_holders(key, &holders);
        outcome
    }

    /// Strikes holders off a block. Where nobody is left, the block goes.
    pub(super) fn strike(
        &mut self,
        key: DirectoryKey,
        mut strike: impl FnMut(IncarnationNumber) -> bool,
        tally: &mut Tally,
    ) {
        let Some(row) = self.rows.get(key) else {
            return;
        };
        let count = self.holders(row).count();
        let holders: Vec<Holder> = self
            .holders(row)
            .filter(|held| !strike(held.life))
            .collect();
        if holders.len() == count {
            return;
        }
        tally.beside += self.set_holders(key, &holders);
        if holders.is_empty() {
            tally.records -= 1;
            self.rows.remove(key);
        }
    }

    /// Writes the holders of a row; the answer is by how many more lie beside it than before.
    fn set_holders(&mut self, key: DirectoryKey, holders: &[Holder]) -> i64 {
        let (near, far) = holders.split_at(holders.len().min(IN_ROW));
        let Some(row) = self.rows.get_mut(key) else {
            return 0;
        };
        (row.lives, row.forms) = ([0; IN_ROW], [0; IN_ROW]);
        for ((life, form), held) in row.lives.iter_mut().zip(&mut row.forms).zip(near) {
            (*life, *form) = (held.life, held.form.to_byte());
        }
        let len = u32::try_from(near.len()).unwrap_or(0);
        row.state = row.state & !(7 << STATE_LEN_SHIFT) | len << STATE_LEN_SHIFT;
        let had = row.has_beside();
        row.set(STATE_BESIDE, !far.is_empty());
        if !had && far.is_empty() {
            return 0;
        }
        let before = if far.is_empty() {
            self.beside.remove(&key)
        } else {
            self.beside.insert(key, far.to_vec())
        };
        count(far.len()) - count(before.map_or(0, |before| before.len()))
    }
}

/// What a list of holders beside a row costs besides the holders: a map's entry at its worst fill.
const HOLDERS_BESIDE_BYTES: usize = 96;

fn replace(holders: &mut [Holder], at: usize, holder: Holder) {
    if let Some(held) = holders.get_mut(at) {
        *held = holder;
    }
}

fn count(len: usize) -> i64 {
    i64::try_from(len).unwrap_or(i64::MAX)
}
