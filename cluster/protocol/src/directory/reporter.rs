//! A shard's bounded buffer of changes that wait to be reported to the directory. It never blocks the shard.
//!
//! The buffer is sorted by slot and key, and has one change per block. An addition and a removal that are both still pending
//! cancel out. Reports come out in slot order, so applying one takes each partition's lock once. When the buffer is full,
//! additions are dropped first: an unlisted block only loses a hint, but a listed block that is gone costs a reader a hop. A
//! removal that does not fit triggers a full inventory.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use ultrakv_wire::BootId;

use super::batch::{BATCH_RECORDS_MAX, Change, Section};
use super::key::{Form, RecordLocation};

/// The pending change of one block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum PendingChange {
    Add {
        form: Form,
        /// Whether the directory cannot have the block listed, so a later removal needs no report.
        fresh: bool,
    },
    Remove,
}

/// The progress of an inventory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Inventory {
    None,
    /// The inventory's opening section is still to be sent.
    Begun {
        /// Whether every block has already been added to the inventory.
        listed: bool,
    },
    /// The shard is adding the blocks that it holds to the inventory.
    Listing,
    /// Every block was added to the inventory. The closing section follows when no change is pending.
    Ending,
}

/// Counts of block changes dropped because the reporter's buffer was full.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Dropped {
    /// The number of block additions that were dropped and not reported.
    pub adds: u64,
    /// The number of block removals that were dropped and not reported. Each made an inventory due.
    pub removals: u64,
}

/// Buffers the block changes of one shard incarnation and turns them into reports to the directory.
#[derive(Clone, Debug)]
pub struct Reporter {
    boot: BootId,
    sequence: u64,
    waiting: BTreeMap<RecordLocation, PendingChange>,
    waiting_max: usize,
    /// Locations of pending additions, for finding one to drop quickly.
    adds: BTreeSet<RecordLocation>,
    /// The location at which the last report ended.
    cursor: Option<RecordLocation>,
    inventory: Inventory,
    inventory_due: bool,
    dropped: Dropped,
}

impl Reporter {
    /// Creates the reporter of an incarnation that has reported nothing yet. It buffers at most `waiting_max` changes of about 100
    /// bytes each.
    #[must_use]
    pub fn new(boot: BootId, waiting_max: usize) -> Self {
        Self {
            boot,
            sequence: 0,
            waiting: BTreeMap::new(),
            waiting_max: waiting_max.max(1),
            adds: BTreeSet::new(),
            cursor: None,
            inventory: Inventory::None,
            inventory_due: false,
            dropped: Dropped::default(),
        }
    }

    /// Records that the shard has a new block or, if `fresh` is false, has a block in another form.
    pub fn add(&mut self, location: RecordLocation, form: Form, fresh: bool) {
        let fresh = match self.waiting.get(&location) {
            // The directory may still list it from before the removal.
            Some(PendingChange::Remove) => false,
            Some(PendingChange::Add {
                fresh: was_fresh, ..
            }) => *was_fresh,
            None if self.waiting.len() < self.waiting_max => fresh,
            None => {
                self.dropped.adds += 1;
                return;
            }
        };
        self.put(location, PendingChange::Add { form, fresh });
    }

    /// Records that the shard no longer has a block.
    pub fn remove(&mut self, location: RecordLocation) {
        match self.waiting.get(&location) {
            Some(PendingChange::Add { fresh: true, .. }) => {
                self.waiting.remove(&location);
                self.adds.remove(&location);
                return;
            }
            Some(_) => {}
            None => {
                if self.waiting.len() >= self.waiting_max && !self.drop_add() {
                    self.dropped.removals += 1;
                    self.inventory_due = true;
                    return;
                }
            }
        }
        self.put(location, PendingChange::Remove);
    }

    /// How many more changes fit in the reporter's buffer before one is dropped. An inventory adds no more than this at once.
    #[must_use]
    pub fn remaining(&self) -> usize {
        self.waiting_max - self.waiting.len()
    }

    /// Returns the number of changes that wait to be reported.
    #[must_use]
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Counts of the changes dropped so far.
    #[must_use]
    pub const fn dropped(&self) -> Dropped {
        self.dropped
    }

    /// The sequence number of the last report. A holder includes it when it responds that it lacks a block.
    #[must_use]
    pub const fn sequence(&self) -> u64 {
        self.sequence
    }

    /// Whether an inventory should begin, because the directory may list blocks that the shard no longer has.
    #[must_use]
    pub const fn inventory_due(&self) -> bool {
        self.inventory_due
    }

    /// Makes an inventory due, because the directory missed a report or one was lost.
    pub const fn require_inventory(&mut self) {
        self.inventory_due = true;
    }

    /// Begins an inventory. The caller then adds every block that the shard holds, as [`Reporter::remaining`] allows, and ends it.
    /// Pending changes are discarded because the inventory supersedes them.
    pub fn begin_inventory(&mut self) {
        self.waiting.clear();
        self.adds.clear();
        self.inventory = Inventory::Begun { listed: false };
        self.inventory_due = false;
    }

    /// Ends the inventory, once every block was added.
    pub fn end_inventory(&mut self) {
        self.inventory = match self.inventory {
            Inventory::None => Inventory::None,
            Inventory::Begun { .. } => Inventory::Begun { listed: true },
            Inventory::Listing | Inventory::Ending => Inventory::Ending,
        };
    }

    /// Returns the next section to send, of at most `records_max` records, or `None` if there is nothing to report.
    ///
    /// Sections must reach the directory in this order. A lost one leaves a gap, and the directory then requests an inventory.
    pub fn cut(&mut self, records_max: usize) -> Option<Section> {
        let boot = self.boot;
        let changes_max = records_max.min(BATCH_RECORDS_MAX).checked_sub(1)?;
        if let Inventory::Begun { listed } = self.inventory {
            self.inventory = if listed {
                Inventory::Ending
            } else {
                Inventory::Listing
            };
            let sequence = self.next();
            return Some(Section::InventoryBegin { boot, sequence });
        }
        if self.waiting.is_empty() {
            if self.inventory != Inventory::Ending {
                return None;
            }
            self.inventory = Inventory::None;
            let sequence = self.next();
            return Some(Section::InventoryEnd { boot, sequence });
        }
        let changes = self.take(changes_max);
        if changes.is_empty() {
            return None;
        }
        let sequence = self.next();
        Some(Section::Report {
            boot,
            sequence,
            changes,
        })
    }

    /// Takes up to `count` pending changes, starting where the last report ended and wrapping around, so that no slot starves.
    fn take(&mut self, count: usize) -> Vec<Change> {
        let after = self.cursor.map_or(Bound::Unbounded, Bound::Excluded);
        let later = self.waiting.range((after, Bound::Unbounded));
        let until = self.cursor.map_or(Bound::Unbounded, Bound::Included);
        let earlier = self
            .cursor
            .map(|_| self.waiting.range((Bound::Unbounded, until)));
        let both = later.chain(earlier.into_iter().flatten());
        let changes: Vec<Change> = both
            .take(count)
            .map(|(location, waiting)| change(*location, *waiting))
            .collect();
        for change in &changes {
            self.waiting.remove(&change.location());
            self.adds.remove(&change.location());
        }
        self.cursor = changes.last().map(Change::location).or(self.cursor);
        changes
    }

    fn put(&mut self, location: RecordLocation, waiting: PendingChange) {
        if matches!(waiting, PendingChange::Add { .. }) {
            self.adds.insert(location);
        } else {
            self.adds.remove(&location);
        }
        self.waiting.insert(location, waiting);
    }

    /// Drops the pending addition with the highest location. Returns `false` if there is none.
    fn drop_add(&mut self) -> bool {
        let dropped = self.adds.pop_last();
        if let Some(location) = dropped {
            self.waiting.remove(&location);
            self.dropped.adds += 1;
        }
        dropped.is_some()
    }

    const fn next(&mut self) -> u64 {
        self.sequence += 1;
        self.sequence
    }
}

const fn change(location: RecordLocation, waiting: PendingChange) -> Change {
    match waiting {
        PendingChange::Add { form, .. } => Change::added(location, form),
        PendingChange::Remove => Change::removed(location),
    }
}

#[cfg(test)]
mod tests;
