//! The stores of several folders as one tier.
//!
//! Folder 0 is the main one, which has the state file and the entry log.

mod admission;
mod budget;
mod deletions;
mod member;
mod placement;

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::Mutex;
use ultrakv_base::to_usize;
use ultrakv_cache::BlockKey;

use admission::Marks;
use deletions::FolderList;
pub use member::Member;
use placement::Placement;

use crate::format::Record;
use crate::index::Summary;
use crate::missed::Deletion;
use crate::store::{Claim, Report, Status, Store, Trust, Worth};

/// How a tier uses its block folders.
#[derive(Clone, Copy, Debug, Default)]
pub struct TierPlan {
    /// The budget of all folders together. They share it in proportion to their available space.
    pub bytes_max: u64,
    /// The percentage of the available space to which the tier may grow, if that is limited.
    pub available_percent: Option<u64>,
    /// Whether each chain is spread over all folders, instead of staying in one.
    pub is_striped: bool,
    /// The bytes that may be written to each disk in a day; `None` for the disk's size.
    pub write_bytes_per_day: Option<u64>,
}

/// The write budget did not allow a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Declined;

/// The blocks in all of a node's folders. Folders are numbered from 0, and other numbers stand for the main folder too.
#[derive(Debug)]
pub struct Stores {
    main: Member,
    /// Whether the main folder is a block folder. If not, its budget is 0.
    is_main_used: bool,
    others: Vec<Member>,
    plan: TierPlan,
    list: FolderList,
    /// Its lock is held while a block is offered, so that only one folder gets it.
    placement: Mutex<Placement>,
    marks: Mutex<Marks>,
}

impl Stores {
    /// Combines folders. Call [`Stores::begin_deletion`] before each deletion.
    pub fn with_plan(
        main: Member,
        is_main_used: bool,
        others: Vec<Member>,
        plan: TierPlan,
    ) -> Self {
        let stores = Self {
            list: FolderList::of(&main),
            main,
            is_main_used,
            others,
            plan,
            placement: Mutex::default(),
            marks: Mutex::default(),
        };
        for member in stores.others.iter().filter(|member| member.is_open()) {
            stores.list.identify(member);
        }
        for folder in 0..stores.count() {
            stores
                .get(folder)
                .set_cursor_max(u32::MAX / stores.cursor_stride() - 1);
            stores.apply_budget(folder);
        }
        stores
    }

    /// As [`Stores::with_plan`], with striped chains. `unopened` has the name and the error of each block folder that could not be
    /// opened; a later start empties these. `budget` receives the available bytes of all block folders and returns their budget.
    pub fn new(
        main: Member,
        is_main_used: bool,
        mut others: Vec<Member>,
        unopened: Vec<(String, String)>,
        budget: impl FnOnce(u64) -> u64,
    ) -> Self {
        others.extend(
            unopened
                .into_iter()
                .map(|(name, error)| Member::absent(name, error)),
        );
        let mut stores = Self::with_plan(main, is_main_used, others, TierPlan::default());
        stores.plan.is_striped = true;
        stores.plan.bytes_max = budget(stores.available_bytes());
        stores.list.add_missed(&Deletion::All);
        (0..stores.count()).for_each(|folder| stores.apply_budget(folder));
        stores
    }

    /// The block folders, with their numbers.
    fn block_folders(&self) -> impl Iterator<Item = (usize, &Member)> {
        let all = std::iter::once(&self.main).chain(&self.others);
        all.enumerate().skip((!self.is_main_used).into())
    }

    fn member(&self, folder: usize) -> &Member {
        self.other(folder).unwrap_or(&self.main)
    }

    fn other(&self, folder: usize) -> Option<&Member> {
        self.others.get(folder.checked_sub(1)?)
    }

    const fn has_only_main(&self) -> bool {
        self.is_main_used && self.others.is_empty()
    }

    /// The number of folders.
    pub const fn count(&self) -> usize {
        1 + self.others.len()
    }

    /// The store of a folder.
    pub fn get(&self, folder: usize) -> &Store {
        &self.member(folder).store
    }

    /// The store of each folder, in order.
    pub fn iter(&self) -> impl Iterator<Item = &Store> {
        (0..self.count()).map(|folder| self.get(folder))
    }

    /// Whether a folder accepts blocks.
    pub fn is_writable(&self) -> bool {
        self.block_folders()
            .any(|(_, member)| member.store.is_writable())
    }

    /// The budgets of the folders that are healthy, and whose write budgets admit blocks.
    pub fn capacity_bytes(&self) -> u64 {
        self.iter().map(Store::capacity_bytes).sum()
    }

    /// The most bytes of a kept prompt that a folder's write budget allows now.
    pub fn keepable_bytes(&self) -> u64 {
        let writable = self.iter().filter(|store| store.is_writable());
        let each = writable.map(Store::keepable_bytes);
        if self.plan.is_striped {
            each.fold(0, u64::saturating_add)
        } else {
            each.max().unwrap_or(0)
        }
    }

    /// The block with this key, and its folder.
    pub fn find(&self, key: &BlockKey, now_unix_ms: u64) -> Option<(usize, Summary)> {
        let mut stores = self.iter().enumerate();
        stores.find_map(|(folder, store)| Some((folder, store.find(key, now_unix_ms)?)))
    }

    /// As [`Store::touch`].
    pub fn touch(&self, key: &BlockKey) {
        self.iter().for_each(|store| store.touch(key));
    }

    /// Lets a block survive the next reclamation, without counting a use.
    pub fn refresh(&self, key: &BlockKey) {
        self.iter().for_each(|store| store.refresh(key));
    }

    /// As [`Store::count_dropped`].
    pub fn count_dropped(&self, blocks: u64) {
        self.main.store.count_dropped(blocks);
    }

    /// As [`Store::forget`].
    pub fn forget(&self, key: &BlockKey, now_unix_ms: u64) {
        self.iter().for_each(|store| store.forget(key, now_unix_ms));
    }

    /// As [`Store::offer`]. Returns the folder that has the block to write, if any.
    ///
    /// # Errors
    /// If the block is not worth what is left of the folder's write budget.
    pub fn offer(
        &self,
        record: Record,
        payload: Vec<Bytes>,
        mut claim: Claim,
        now_unix_ms: u64,
    ) -> Result<Option<usize>, Declined> {
        let mut placement = self.placement.lock();
        let known = self.find(&record.key, now_unix_ms);
        if known.is_some_and(|(_, known)| known.has_checksum(record.header.checksum)) {
            // Its successors left memory just before it, and it must outlast them.
            self.refresh(&record.key);
            return Ok(None);
        }
        if known.is_some() {
            // It was encoded again, and must not lose the place that it has.
            claim.worth = if claim.worth < Worth::Kept {
                Worth::Needed
            } else {
                Worth::Owed
            };
        }
        self.forget(&record.key, now_unix_ms);
        let folder = placement.choose(self, &record, now_unix_ms).unwrap_or(0);
        let store = self.get(folder);
        self.marks.lock().admit(store, &record, claim)?;
        store.offer(record, payload, now_unix_ms);
        Ok(Some(folder))
    }

    /// Loads a folder's index without the `deleted` blocks; `None` deletes all. Returns whether none of them can return, once the list
    /// of folders is saved. Does blocking I/O.
    pub fn load(&self, folder: usize, deleted: Option<&[BlockKey]>, now_unix_ms: u64) -> bool {
        let member = self.member(folder);
        if !member.is_open() {
            return true;
        }
        let store = &member.store;
        store.load(now_unix_ms);
        if !store.is_loaded() {
            return false;
        }
        member.renew(now_unix_ms);
        self.apply_budget(folder);
        let is_clean = deleted.map_or_else(
            || store.clear(),
            |keys| {
                keys.iter().for_each(|key| store.forget(key, now_unix_ms));
                store.erase(keys)
            },
        );
        // A segment that could be neither read nor removed has unknown blocks.
        if folder > 0 && store.has_unremoved_segments() {
            self.abandon(folder);
            return false;
        }
        store.trust_if_caught_up();
        is_clean
    }

    /// Opens and loads a folder without which the tier was activated, and returns whether it did. Does blocking I/O.
    pub fn load_late(&self, folder: usize, now_unix_ms: u64) -> bool {
        let member = self.member(folder);
        if !member.store.is_active() || member.store.is_loaded() {
            return false;
        }
        if !member.is_open() {
            if !member.reopen() {
                return false;
            }
            self.list.identify(member);
        }
        self.load(folder, Some(&[]), now_unix_ms)
    }

    /// As [`Store::maintain`]. It also follows the available space, and takes a folder that works again back into use. `now_ms` is
    /// monotonic. Does blocking I/O.
    pub fn maintain(&self, folder: usize, now_unix_ms: u64, now_ms: u64) {
        let member = self.member(folder);
        let store = &member.store;
        if store.is_loaded() {
            member.measure();
            self.apply_budget(folder);
            store.set_room_elsewhere(self.has_room_beside(folder));
            store.maintain(now_unix_ms);
            store.resume_scrub();
        }
        if self.has_only_main() {
            return;
        }
        store.restore(now_ms);
        if !store.is_active() {
            return;
        }
        member.renew(now_unix_ms);
        if folder == 0 {
            let stale: Vec<&Store> = self
                .iter()
                .filter(|it| it.trust() == Trust::Stale)
                .collect();
            // Deletions stop reaching a block that the index does not have, so first make sure that it cannot return.
            if self.save_list() {
                stale.into_iter().for_each(Store::drop_stale_blocks);
            }
        }
    }

    /// Hides the blocks of one of several folders while its disk has failed or stalled, and returns whether it is stalled. To be called
    /// about once a second, also during I/O.
    pub fn watch(&self, folder: usize, now_ms: u64) -> bool {
        let member = self.member(folder);
        !self.has_only_main() && member.store.watch(&member.name, now_ms)
    }

    fn cursor_stride(&self) -> u32 {
        u32::try_from(self.count()).unwrap_or(1)
    }

    /// Splits a cursor over all folders into a folder and that folder's own cursor. The first cursor is 0.
    pub fn split_cursor(&self, cursor: u32) -> (usize, u32) {
        let stride = self.cursor_stride();
        (to_usize(cursor % stride), cursor / stride)
    }

    /// The cursor that follows `cursor`, given the next one of its folder.
    pub fn next_cursor(&self, cursor: u32, next: Option<u32>) -> Option<u32> {
        let stride = self.cursor_stride();
        let within = next.map(|next| next * stride + cursor % stride);
        within.or(Some(cursor % stride + 1).filter(|folder| *folder < stride))
    }

    /// The sums over all folders. The tier has failed only if every block folder has.
    pub fn report(&self) -> Report {
        let mut sum = self.main.store.report();
        if self.has_only_main() {
            return sum;
        }
        let mut folders = BTreeMap::new();
        if self.is_main_used {
            folders.insert(self.main.name.clone(), sum.clone());
        }
        for member in &self.others {
            let mut report = member.store.report();
            if !member.is_open() {
                report.status = Status::Failed;
            }
            sum.add(&report);
            folders.insert(member.name.clone(), report);
        }
        if sum.status != Status::Loading {
            let is_ready = folders
                .values()
                .any(|report| report.status == Status::Ready);
            sum.status = if is_ready {
                Status::Ready
            } else {
                Status::Failed
            };
        }
        let error = folders
            .values()
            .find_map(|report| report.last_error.clone());
        Report {
            last_error: error.or(sum.last_error),
            folders,
            ..sum
        }
    }
}

impl Report {
    const fn add(&mut self, other: &Self) {
        self.segments_found += other.segments_found;
        self.segments_loaded += other.segments_loaded;
        self.blocks += other.blocks;
        self.used_bytes += other.used_bytes;
        self.limit_bytes += other.limit_bytes;
        self.queued_blocks += other.queued_blocks;
        self.hits += other.hits;
        self.read_bytes += other.read_bytes;
        self.written_bytes += other.written_bytes;
        self.write_budget_bytes += other.write_budget_bytes;
        self.write_budget_left_bytes += other.write_budget_left_bytes;
        self.declined += other.declined;
        self.declined_returns += other.declined_returns;
        self.dropped += other.dropped;
        self.evicted += other.evicted;
        self.damaged += other.damaged;
        self.write_errors += other.write_errors;
    }
}
