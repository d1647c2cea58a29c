//! The stores of several folders as one tier: sharing the budget, choosing a folder for each block, and keeping deletions safe.
//!
//! Folder 0 is the main one, which has the state file and the entry log. It also lists the ids of the other folders whose files hold no
//! deleted block. A deletion that cannot reach a folder takes it off that list instead, and a start empties every folder that is not on
//! it. So only the main folder must work for a deletion to succeed.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use ultrakv_cache::BlockKey;
use ultrakv_wire::Entropy;

use crate::format::{File, Record, index, wide};
use crate::index::Summary;
use crate::storage::Storage;
use crate::store::{OpenError, Report, Status, Store, Trust};

const ID_BYTES: usize = 16;
/// A block goes to the shortest queue if that of its own folder is longer than twice that one, plus this.
const QUEUE_SLACK_BLOCKS: usize = 2;

/// One open folder of [`Stores`].
#[derive(Debug)]
pub struct Member {
    name: String,
    store: Store,
    device: u64,
    available_bytes: u64,
    /// The id that was found in the folder.
    saved_id: Option<Vec<u8>>,
    id: Vec<u8>,
}

impl Member {
    /// As [`Store::open`]. Folders with the same `device` share their free space. Calls `progress` for each file. Does blocking I/O.
    ///
    /// # Errors
    /// [`OpenError`].
    pub fn open(
        name: String,
        device: u64,
        storage: Arc<dyn Storage>,
        progress: impl Fn(),
    ) -> Result<Self, OpenError> {
        let (store, available_bytes) = Store::scan(storage, progress)?;
        let id: [u8; ID_BYTES] = Entropy::machine().draw().map_err(io::Error::other)?;
        Ok(Self {
            name,
            device,
            available_bytes,
            saved_id: store.saved(File::Id),
            id: id.to_vec(),
            store,
        })
    }
}

/// The blocks in all of a node's folders. Folders are numbered from 0, and other numbers stand for the main folder too.
#[derive(Debug)]
pub struct Stores {
    main: Member,
    /// Whether the main folder is a block folder. If not, its budget is 0.
    is_main_used: bool,
    others: Vec<Member>,
    /// The reports of the folders that could not be opened.
    unopened: BTreeMap<String, Report>,
    /// The list of folders on disk; `None` if it is unknown.
    saved_list: Mutex<Option<Vec<u8>>>,
    /// Held while a block is offered, so that only one folder gets it.
    offering: Mutex<()>,
}

impl Stores {
    /// Combines folders; `unopened` has the name and the error of each block folder that could not be opened. `budget` receives the
    /// available bytes of all block folders and returns their budget, which they share in proportion to those bytes. Does blocking I/O.
    pub fn new(
        main: Member,
        is_main_used: bool,
        mut others: Vec<Member>,
        unopened: Vec<(String, String)>,
        budget: impl FnOnce(u64) -> u64,
    ) -> Self {
        let list = main.store.saved(File::Folders).unwrap_or_default();
        for member in &mut others {
            let is_listed = |id: &Vec<u8>| list.chunks(ID_BYTES).any(|listed| listed == id);
            match member.saved_id.take().filter(is_listed) {
                Some(id) => member.id = id,
                None => member.store.distrust(Trust::Stale),
            }
        }
        let unopened = unopened.into_iter().map(|(name, error)| {
            let report = Report {
                status: Status::Failed,
                last_error: Some(error),
                ..Report::default()
            };
            (name, report)
        });
        let mut stores = Self {
            main,
            is_main_used,
            others,
            unopened: unopened.collect(),
            saved_list: Mutex::default(),
            offering: Mutex::default(),
        };
        stores.share(budget);
        stores
    }

    fn share(&mut self, budget: impl FnOnce(u64) -> u64) {
        let used: Vec<&Member> = self.block_folders().collect();
        let space = |member: &&Member| {
            let sharers = used.iter().filter(|other| other.device == member.device);
            (member.available_bytes / wide(sharers.count())).max(1)
        };
        let spaces: Vec<u64> = used.iter().map(space).collect();
        // A folder that could not be opened keeps an average share, so that the others are not overfilled.
        let (opened, all) = (wide(used.len()), wide(used.len() + self.unopened.len()));
        let sum = spaces.iter().copied().fold(0, u64::saturating_add);
        let total = scale(sum, all, opened);
        let bytes_max = budget(total);
        let shares = spaces.iter().map(|space| scale(bytes_max, *space, total));
        let shares = (!self.is_main_used).then_some(0).into_iter().chain(shares);
        let cursor_max = u32::MAX / self.cursor_stride() - 1;
        let members = std::iter::once(&mut self.main).chain(&mut self.others);
        for (member, share) in members.zip(shares) {
            member.store.set_limits(share, cursor_max);
        }
    }

    fn block_folders(&self) -> impl Iterator<Item = &Member> {
        let main = Some(&self.main).filter(|_| self.is_main_used);
        main.into_iter().chain(&self.others)
    }

    fn other(&self, folder: usize) -> Option<&Member> {
        self.others.get(folder.checked_sub(1)?)
    }

    const fn has_only_main(&self) -> bool {
        self.is_main_used && self.others.is_empty()
    }

    /// The number of open folders.
    pub const fn count(&self) -> usize {
        1 + self.others.len()
    }

    /// The store of a folder.
    pub fn get(&self, folder: usize) -> &Store {
        &self.other(folder).unwrap_or(&self.main).store
    }

    /// The store of each folder, in order.
    pub fn iter(&self) -> impl Iterator<Item = &Store> {
        (0..self.count()).map(|folder| self.get(folder))
    }

    /// Whether a folder accepts blocks.
    pub fn is_writable(&self) -> bool {
        self.block_folders()
            .any(|member| member.store.is_writable())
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
    pub fn offer(&self, record: Record, payload: Vec<Bytes>, now_unix_ms: u64) -> Option<usize> {
        let _offering = self.offering.lock();
        let known = self.find(&record.key, now_unix_ms);
        if known.is_some_and(|(_, known)| known.has_checksum(record.header.checksum)) {
            // Its successors left memory just before it, and it must outlast them.
            self.refresh(&record.key);
            return None;
        }
        self.forget(&record.key, now_unix_ms);
        let folder = self.choose(&record).unwrap_or(0);
        self.get(folder).offer(record, payload, now_unix_ms);
        Some(folder)
    }

    /// Stripes each chain over the writable folders in proportion to their budgets, but passes over a folder that falls behind.
    fn choose(&self, record: &Record) -> Option<usize> {
        let stores = self.iter().enumerate().skip((!self.is_main_used).into());
        let stores = stores
            .filter_map(|(folder, store)| Some((store.queue_length()?, folder, store.bytes_max)));
        let writable: Vec<(usize, usize, u64)> = stores.collect();
        let (shortest, idlest, _) = writable.iter().copied().min()?;
        // With their bits reversed, consecutive numbers are spread evenly over the range.
        let fraction = record.slot.wrapping_add(record.depth).reverse_bits();
        let total = writable.iter().map(|(.., bytes)| bytes).sum();
        let (point, mut end) = (scale(total, 2 * u64::from(fraction) + 1, 1 << 17), 0);
        let own = writable.into_iter().find(|(.., bytes)| {
            end += bytes;
            point < end
        });
        let own = own.filter(|(queued, ..)| *queued <= 2 * shortest + QUEUE_SLACK_BLOCKS);
        Some(own.map_or(idlest, |(_, folder, _)| folder))
    }

    /// Loads a folder's index without the `deleted` blocks; `None` deletes all. Returns whether none of them can return. Does blocking
    /// I/O.
    pub fn load(&self, folder: usize, deleted: Option<&[BlockKey]>, now_unix_ms: u64) -> bool {
        let (store, other) = (self.get(folder), self.other(folder));
        store.load(now_unix_ms);
        if let Some(member) = other {
            store.renew(&member.id, now_unix_ms);
        }
        let is_clean = deleted.map_or_else(
            || store.clear(),
            |keys| {
                keys.iter().for_each(|key| store.forget(key, now_unix_ms));
                store.erase(keys)
            },
        );
        // A segment that could be neither read nor removed has unknown blocks.
        is_clean && !(other.is_some() && store.has_unremoved_segments())
    }

    /// Records that a folder other than the main one has erasures pending. [`Stores::save_list`] then makes those deletions durable.
    pub fn mark_behind(&self, folder: usize) {
        if let Some(member) = self.other(folder) {
            member.store.distrust(Trust::Behind);
        }
    }

    /// As [`Stores::mark_behind`], but all of the folder's blocks are deleted.
    pub fn abandon(&self, folder: usize) {
        if let Some(member) = self.other(folder) {
            member.store.distrust(Trust::Stale);
        }
    }

    /// Saves the list of folders if it has changed, or else removes it. Returns whether one of the two succeeded. Does blocking I/O.
    pub fn save_list(&self) -> bool {
        let (mut saved, main) = (self.saved_list.lock(), &self.main.store);
        let current = self
            .others
            .iter()
            .filter(|member| member.store.trust() == Trust::Current);
        let list: Vec<u8> = current.flat_map(|member| &member.id).copied().collect();
        if saved.as_ref() == Some(&list) {
            return true;
        }
        // After a removal this is a retry, whose error was reported.
        let is_retry = saved.take().is_some_and(|saved| saved.is_empty());
        if !list.is_empty() {
            match main.save(File::Folders, &list) {
                Ok(()) => *saved = Some(list),
                Err(_) if is_retry => {}
                Err(error) => main.record_error("failed to save the list of block folders", &error),
            }
        }
        if saved.is_none() && main.io().remove(&File::Folders.name()).is_ok() {
            *saved = Some(Vec::new());
        }
        saved.is_some()
    }

    /// As [`Store::maintain`], and takes a folder that works again back into use. `now_ms` is monotonic. Does blocking I/O.
    pub fn maintain(&self, folder: usize, now_unix_ms: u64, now_ms: u64) {
        let (store, other) = (self.get(folder), self.other(folder));
        store.maintain(now_unix_ms);
        if self.has_only_main() {
            return;
        }
        store.restore(now_ms);
        match other {
            _ if !store.is_active() => {}
            Some(member) => store.renew(&member.id, now_unix_ms),
            None => {
                let others = self.iter().skip(1);
                let stale: Vec<&Store> = others.filter(|it| it.trust() == Trust::Stale).collect();
                // Deletions stop reaching a block that the directory does not list, so first make sure that it cannot return.
                if self.save_list() {
                    stale.into_iter().for_each(Store::drop_stale_blocks);
                }
            }
        }
    }

    /// Hides the blocks of one of several folders if its disk has failed or stalled, abandons it if that lasts, and returns whether it is
    /// stalled. To be called about once a second, also during I/O.
    pub fn watch(&self, folder: usize, now_ms: u64) -> bool {
        let member = self.other(folder).unwrap_or(&self.main);
        let is_stalled = !self.has_only_main() && member.store.watch(&member.name, now_ms);
        if member.store.is_lost(now_ms) {
            self.abandon(folder);
        }
        is_stalled
    }

    fn cursor_stride(&self) -> u32 {
        u32::try_from(self.count()).unwrap_or(1)
    }

    /// Splits a cursor over all folders into a folder and that folder's own cursor. The first cursor is 0.
    pub fn split_cursor(&self, cursor: u32) -> (usize, u32) {
        let stride = self.cursor_stride();
        (index(cursor % stride), cursor / stride)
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
        if self.has_only_main() && self.unopened.is_empty() {
            return sum;
        }
        let mut folders = self.unopened.clone();
        if self.is_main_used {
            folders.insert(self.main.name.clone(), sum.clone());
        }
        for member in &self.others {
            let report = member.store.report();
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
        self.dropped += other.dropped;
        self.evicted += other.evicted;
        self.damaged += other.damaged;
        self.write_errors += other.write_errors;
    }
}

/// `value × numerator / denominator`; 0 if the denominator is.
fn scale(value: u64, numerator: u64, denominator: u64) -> u64 {
    let quotient = (u128::from(value) * u128::from(numerator)).checked_div(denominator.into());
    u64::try_from(quotient.unwrap_or(0)).unwrap_or(u64::MAX)
}
