//! Chooses the folder of each block.
//!
//! A prompt is worth nothing beyond a missing block, so a chain stays in one folder: a block goes where its nearest placed ancestor
//! is, and the ancestors between them are assigned there too. Only the first branches from a block follow it. That keeps a growing
//! conversation together, and spreads the many that continue one system prompt.

use std::collections::BTreeMap;

use ultrakv_base::{DebugUnwrap as _, to_u64, to_usize};
use ultrakv_cache::BlockKey;

use super::Stores;
use crate::format::Record;
use crate::index::locate;
use crate::scale;
use crate::store::Worth;

/// A folder is passed over if its queue is longer than twice the shortest one, plus this.
const QUEUE_SLACK_BLOCKS: usize = 2;
/// The size of the table of assignments. A block whose assignment is overwritten follows its parent.
const ASSIGNMENTS: usize = 1 << 20;
/// The branches that follow a block: its continuation, and one that replaces it, as the next turn may replace an answer.
const FOLLOWERS_MAX: u8 = 2;
/// The units of a folder's load that fill its budget once.
const LOAD_UNITS: u64 = 1 << 40;

/// The folder that was chosen for a block.
#[derive(Clone, Copy, Debug)]
struct Assignment {
    /// The bits of the key's hash that its place in the table does not have.
    tag: u32,
    folder: u16,
    /// The number of branches from the block that were placed after it.
    branches: u8,
}

#[derive(Debug, Default)]
pub(super) struct Placement {
    /// Empty until its first use.
    assignments: Vec<Option<Assignment>>,
    /// How far each folder is ahead of the least loaded one, in assigned bytes for each byte of its budget.
    loads: BTreeMap<usize, u64>,
}

/// A folder that accepts blocks.
#[derive(Clone, Copy)]
struct Writable {
    folder: usize,
    queued_blocks: usize,
    limit_bytes: u64,
    has_room: bool,
    declined: Option<Worth>,
}

impl Writable {
    const fn keeps_up_with(&self, idlest: &Self) -> bool {
        self.queued_blocks <= 2 * idlest.queued_blocks + QUEUE_SLACK_BLOCKS
    }
}

/// A key's place in a table of this length, and its tag.
pub(super) fn place_and_tag(key: &BlockKey, length: usize) -> (usize, u32) {
    let (_, hash) = locate(key);
    let place = to_usize(hash % to_u64(length));
    (place, u32::try_from(hash >> 32).debug_unwrap_or(0))
}

impl Stores {
    /// Assigns a folder to a block of `bytes` that is about to be offered, and to its `ancestors`, which come nearest first. Without
    /// this, only the block's parent is considered.
    pub fn place(
        &self,
        key: &BlockKey,
        bytes: u64,
        ancestors: impl Iterator<Item = BlockKey>,
        now_unix_ms: u64,
    ) {
        if self.keeps_chains_together() {
            self.placement
                .lock()
                .place(self, key, bytes, ancestors, now_unix_ms);
        }
    }

    fn keeps_chains_together(&self) -> bool {
        !self.plan.is_striped && self.block_folders().count() > 1
    }

    fn writable(&self) -> Vec<Writable> {
        let folders = self.block_folders().filter_map(|(folder, member)| {
            Some(Writable {
                folder,
                queued_blocks: member.store.queue_length()?,
                limit_bytes: member.store.limit_bytes(),
                has_room: member.has_room(),
                declined: member.store.declined_worth(),
            })
        });
        folders.collect()
    }
}

impl Placement {
    pub(super) fn choose(
        &mut self,
        stores: &Stores,
        record: &Record,
        now_unix_ms: u64,
    ) -> Option<usize> {
        if !stores.keeps_chains_together() {
            return stripe(&stores.writable(), record);
        }
        let parent = record.parent.into_iter();
        self.place(
            stores,
            &record.key,
            record.stored_bytes(),
            parent,
            now_unix_ms,
        )
    }

    fn place(
        &mut self,
        stores: &Stores,
        key: &BlockKey,
        bytes: u64,
        ancestors: impl Iterator<Item = BlockKey>,
        now_unix_ms: u64,
    ) -> Option<usize> {
        if let Some(folder) = self.folder_of(stores, key, now_unix_ms) {
            return Some(folder);
        }
        let mut branch = vec![*key];
        let mut followed = None;
        for ancestor in ancestors {
            if let Some(folder) = self.folder_of(stores, &ancestor, now_unix_ms) {
                let branches = self.assignment(&ancestor).map_or(0, |it| it.branches);
                followed = (branches < FOLLOWERS_MAX).then_some(folder);
                self.assign(&ancestor, folder, branches.saturating_add(1));
                break;
            }
            branch.push(ancestor);
        }
        let folder = followed.or_else(|| self.least_loaded(&stores.writable()))?;
        for key in &branch {
            self.assign(key, folder, 0);
        }
        let branch_bytes = bytes.saturating_mul(to_u64(branch.len()));
        let added = scale(
            LOAD_UNITS,
            branch_bytes,
            stores.get(folder).limit_bytes().max(1),
        );
        let load = self.loads.entry(folder).or_default();
        *load = load.saturating_add(added).min(LOAD_UNITS);
        Some(folder)
    }

    /// The folder that has a block or is to get it, if that accepts blocks.
    fn folder_of(&self, stores: &Stores, key: &BlockKey, now_unix_ms: u64) -> Option<usize> {
        let assigned = self.assignment(key).map(|it| usize::from(it.folder));
        let folder = assigned.or_else(|| Some(stores.find(key, now_unix_ms)?.0))?;
        stores.get(folder).is_writable().then_some(folder)
    }

    fn assignment(&self, key: &BlockKey) -> Option<Assignment> {
        let (place, tag) = place_and_tag(key, ASSIGNMENTS);
        self.assignments.get(place)?.filter(|it| it.tag == tag)
    }

    fn assign(&mut self, key: &BlockKey, folder: usize, branches: u8) {
        self.assignments.resize(ASSIGNMENTS, None);
        let (place, tag) = place_and_tag(key, ASSIGNMENTS);
        if let (Some(cell), Ok(folder)) = (self.assignments.get_mut(place), folder.try_into()) {
            *cell = Some(Assignment {
                tag,
                folder,
                branches,
            });
        }
    }

    /// The folder for a new branch, preferably one that has write budget left, and need not evict.
    fn least_loaded(&mut self, writable: &[Writable]) -> Option<usize> {
        let idlest = writable.iter().min_by_key(|it| it.queued_blocks)?;
        let load = |it: &Writable| self.loads.get(&it.folder).copied().unwrap_or(0);
        let candidates = writable.iter().filter(|it| it.keeps_up_with(idlest));
        let chosen = candidates.min_by_key(|it| (it.declined, !it.has_room, load(it)))?;
        // A folder that was out of use does not get all new branches when it returns.
        let least = writable.iter().map(load).min()?;
        for load in self.loads.values_mut() {
            *load = load.saturating_sub(least);
        }
        Some(chosen.folder)
    }
}

/// Stripes each chain over the folders in proportion to their budgets, but passes over a folder that falls behind.
fn stripe(writable: &[Writable], record: &Record) -> Option<usize> {
    let idlest = writable.iter().min_by_key(|it| it.queued_blocks)?;
    // With their bits reversed, consecutive numbers are spread evenly over the range.
    let fraction = record.slot.wrapping_add(record.depth).reverse_bits();
    let total = writable.iter().map(|it| it.limit_bytes).sum();
    let point = scale(total, 2 * u64::from(fraction) + 1, 1 << 17);
    let mut end = 0;
    let own = writable.iter().find(|it| {
        end += it.limit_bytes;
        point < end
    });
    Some(
        own.filter(|it| it.keeps_up_with(idlest))
            .unwrap_or(idlest)
            .folder,
    )
}
