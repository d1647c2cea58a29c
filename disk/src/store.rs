//! The store: its shared state, and the operations that do no I/O.
//!
//! A block is *queued* from [`Store::offer`] until it is written, and can be found and read all that time. One lock covers the
//! queue and the index, and the observer is called under it, so the observer sees changes in their true order.

mod health;
mod open;
mod read;
mod reclaim;
mod recover;
mod scrub;
mod share;
mod wear;
mod write;

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;
use parking_lot::Mutex;
use serde::Serialize;
use ultrakv_base::to_u64;
use ultrakv_cache::{BlockKey, Codec};

use health::Calls;
pub(crate) use health::Trust;
pub use open::OpenError;
use recover::Faults;
pub use share::Share;
use wear::Wear;
pub use wear::Worth;
use write::Writer;

use crate::format::{PAYLOAD_BYTES_MAX, Position, Record};
use crate::index::{DomainPrefix, Index, Summary};
use crate::missed::Missed;
use crate::storage::Storage;

/// Most reclamations that a block survives; each use earns one.
const CREDITS_MAX: u8 = 2;

/// Receives changes to the set of readable blocks. It is called under the store's lock, so it must return at once and not call the
/// store.
pub trait Observer: Debug + Send + Sync {
    /// Called when a block becomes readable.
    fn added(&self, key: &BlockKey, slot: u16, codec: Codec);

    /// Called when a block is no longer readable.
    fn removed(&self, key: &BlockKey, slot: u16);

    /// Whether a block must outlast the reclamation of its segment.
    fn is_retained(&self, _key: &BlockKey) -> bool {
        false
    }
}

/// What entitles a block to a write.
#[derive(Clone, Copy, Debug)]
pub struct Claim {
    /// The block's worth, as far as the caller knows it.
    pub worth: Worth,
    /// The share of the tier that the block's domain may fill; `None` for all of it.
    pub share: Option<Share>,
}

impl From<Worth> for Claim {
    fn from(worth: Worth) -> Self {
        Self { worth, share: None }
    }
}

/// The disk tier's operating state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    /// The disk tier's index is being read; no block is visible yet.
    #[default]
    Loading,
    /// The disk tier is reading and writing blocks.
    Ready,
    /// Writes failed repeatedly, or one of several disks does not respond. No block is accepted until [`Store::maintain`] finds that the disk works again.
    Failed,
}

/// The disk tier's statistics. Counters start at zero with the process.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct Report {
    /// The disk tier's operating state.
    pub status: Status,
    /// The last I/O error of a write.
    pub last_error: Option<String>,
    /// The number of segments that were found on disk at startup.
    pub segments_found: u64,
    /// How many of the segments found at the start have been loaded.
    pub segments_loaded: u64,
    /// The number of blocks on disk.
    pub blocks: u64,
    /// The total length of all segments on disk, in bytes.
    pub used_bytes: u64,
    /// The disk tier's budget in bytes.
    pub limit_bytes: u64,
    /// The number of blocks that wait to be written to disk.
    pub queued_blocks: u64,
    /// The number of blocks that were read from disk.
    pub hits: u64,
    /// The payload bytes of the blocks read from disk.
    pub read_bytes: u64,
    /// Bytes written to disk, including blocks kept from reclaimed segments.
    pub written_bytes: u64,
    /// The bytes that may be written in a day.
    pub write_budget_bytes: u64,
    /// The part of those that is not spent.
    pub write_budget_left_bytes: u64,
    /// Blocks that the write budget did not allow.
    pub declined: u64,
    /// Those of them that were stored again, and so would have been hits.
    pub declined_returns: u64,
    /// Blocks that left memory without being written, because the disk was too slow or had failed.
    pub dropped: u64,
    /// Blocks evicted from disk to stay within the budget.
    pub evicted: u64,
    /// Blocks that could not be read back intact.
    pub damaged: u64,
    /// The number of failed disk writes, syncs and file removals.
    pub write_errors: u64,
    /// The statistics of each block folder, by its path; empty if the main folder is the only one.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub folders: BTreeMap<String, Self>,
}

/// The blocks in one folder.
#[derive(Debug)]
pub struct Store {
    /// Used through [`Store::io`], which records the running calls.
    storage: Mutex<Arc<dyn Storage>>,
    calls: Mutex<Calls>,
    /// Whether the store has been activated. It lets lookups return without the lock, which loading holds for a long time.
    is_active: AtomicBool,
    state: Mutex<State>,
    /// The writer's state. Its lock is held for all writing, and taken before `state`.
    writer: Mutex<Writer>,
}

/// A block that is queued for writing.
#[derive(Debug)]
struct Block {
    record: Record,
    payload: Vec<Bytes>,
}

#[derive(Debug, Default)]
struct State {
    index: Index,
    queued: BTreeMap<BlockKey, Arc<Block>>,
    /// The keys of the blocks that are queued for writing, oldest first. Keys that were forgotten meanwhile are skipped.
    order: VecDeque<BlockKey>,
    /// Rows that are out of the index but still valid on disk, where a restart would find them.
    erasures: BTreeMap<Position, BlockKey>,
    observer: Option<Arc<dyn Observer>>,
    report: Report,
    wear: Wear,
    /// The share of each domain that had one when it last offered a block.
    shares: BTreeMap<DomainPrefix, Share>,
    trust: Trust,
    /// The deletions that the files may lack. Their blocks are left out when the index is loaded.
    missed: Arc<Missed>,
    /// Whether the index has every block of the folder.
    is_loaded: bool,
    /// Whether a scrub is still to be finished.
    needs_scrub: bool,
    is_stalled: bool,
    /// Whether the last error puts the disk's reads in doubt too, unlike a lack of space or of permission.
    is_broken: bool,
    /// Whether the blocks are misses for now, and no new ones are accepted. A tier's only folder is hidden only while its disk is gone.
    is_hidden: bool,
}

impl State {
    fn find(&self, key: &BlockKey, now_unix_ms: u64) -> Option<Summary> {
        let queued = self.queued.get(key);
        let queued = queued.map(|block| Summary::new(&block.record, 0, 0));
        let summary = queued.or_else(|| Some(self.index.find(key)?.1))?;
        (!self.is_hidden && now_unix_ms < summary.expires_unix_ms).then_some(summary)
    }

    const fn status(&self) -> Status {
        match self.report.status {
            Status::Ready if self.is_hidden => Status::Failed,
            status => status,
        }
    }

    fn drop_queue(&mut self) {
        let keys: Vec<BlockKey> = self.queued.keys().copied().collect();
        self.report.dropped += to_u64(keys.len());
        keys.iter().for_each(|key| self.dequeue(key));
    }

    /// Takes a row out of the index.
    fn remove(&mut self, position: Position) -> Option<Summary> {
        let summary = self.index.take(position)?;
        if let Some(observer) = &self.observer {
            observer.removed(&summary.key, summary.slot);
        }
        Some(summary)
    }

    /// Takes a row out of the index, and has it erased on disk.
    fn discard(&mut self, position: Position) {
        if let Some(summary) = self.remove(position) {
            self.erasures.insert(position, summary.key);
        }
    }

    fn dequeue(&mut self, key: &BlockKey) {
        if let (Some(block), Some(observer)) = (self.queued.remove(key), &self.observer) {
            observer.removed(key, block.record.slot);
        }
    }

    fn forget(&mut self, key: &BlockKey, now_unix_ms: u64) {
        self.dequeue(key);
        match self.index.find(key) {
            Some((position, row)) if now_unix_ms < row.expires_unix_ms => self.discard(position),
            // An expired row is skipped by a restart too.
            Some((position, _)) => _ = self.remove(position),
            None => {}
        }
    }
}

impl Store {
    /// Makes the loaded blocks visible, and starts to accept new ones. The observer is notified of later changes only; see
    /// [`Store::announce`].
    pub fn activate(&self, observer: Option<Arc<dyn Observer>>) {
        let mut state = self.state.lock();
        state.observer = observer;
        state.report.status = Status::Ready;
        self.is_active.store(true, Ordering::SeqCst);
    }

    /// Whether [`Store::activate`] was called.
    pub fn is_active(&self) -> bool {
        self.is_active.load(Ordering::SeqCst)
    }

    /// Whether offered blocks are accepted.
    pub fn is_writable(&self) -> bool {
        self.queue_length().is_some()
    }

    /// The number of queued blocks; `None` if no more are accepted.
    pub(crate) fn queue_length(&self) -> Option<usize> {
        let state = self.is_active().then(|| self.state.lock())?;
        (state.status() == Status::Ready).then(|| state.queued.len())
    }

    /// The budget in force.
    pub(crate) fn limit_bytes(&self) -> u64 {
        self.state.lock().report.limit_bytes
    }

    /// The block with this key, unless it has expired.
    pub fn find(&self, key: &BlockKey, now_unix_ms: u64) -> Option<Summary> {
        let state = self.is_active().then(|| self.state.lock())?;
        state.find(key, now_unix_ms)
    }

    /// Counts a use of a block, which lets it survive one more reclamation.
    pub fn touch(&self, key: &BlockKey) {
        self.add_credit(key, CREDITS_MAX);
    }

    /// Lets a block survive the next reclamation, without counting a use.
    pub(crate) fn refresh(&self, key: &BlockKey) {
        self.add_credit(key, 1);
    }

    fn add_credit(&self, key: &BlockKey, credits_max: u8) {
        let index = &mut self.state.lock().index;
        let position = index.find(key).map(|(position, _)| position);
        if let Some(summary) = position.and_then(|position| index.get_mut(position)) {
            summary.credits += u8::from(summary.credits < credits_max);
        }
    }

    /// Queues a block, unless it is already stored or cannot be stored. The payload is dropped once written, so the caller bounds
    /// the queue by limiting the memory that it lends.
    pub fn offer(&self, record: Record, payload: Vec<Bytes>, now_unix_ms: u64) {
        let key = record.key;
        let mut state = self.state.lock();
        let known = state.find(&key, now_unix_ms);
        if known.is_some_and(|known| known.has_checksum(record.header.checksum)) {
            return;
        }
        // It was encoded again, or stored again while the index was loading.
        state.forget(&key, now_unix_ms);
        let bytes_max = PAYLOAD_BYTES_MAX.min(state.report.limit_bytes / 2);
        if state.status() != Status::Ready || record.header.payload_bytes > bytes_max {
            state.report.dropped += 1;
            return;
        }
        if let Some(observer) = &state.observer {
            observer.added(&key, record.slot, record.header.codec);
        }
        state
            .queued
            .insert(key, Arc::new(Block { record, payload }));
        state.order.push_back(key);
    }

    /// Counts blocks that left memory without being offered.
    pub fn count_dropped(&self, blocks: u64) {
        self.state.lock().report.dropped += blocks;
    }

    /// Makes a block unreadable at once. It could return after a restart until [`Store::erase`] has succeeded.
    pub fn forget(&self, key: &BlockKey, now_unix_ms: u64) {
        self.state.lock().forget(key, now_unix_ms);
    }

    /// Reports the blocks in at most `rows_max` rows to the observer, and returns the next cursor. Paging from cursor 0 to the end
    /// covers every block that was stored throughout.
    pub fn announce(&self, cursor: u32, rows_max: u32) -> Option<u32> {
        let state = self.state.lock();
        let observer = state.observer.as_ref()?;
        let (rows, next) = state.index.page(cursor, rows_max);
        for (_, row) in rows {
            observer.added(&row.key, row.slot, row.codec);
        }
        for block in state.queued.values().filter(|_| next.is_none()) {
            let record = &block.record;
            observer.added(&record.key, record.slot, record.header.codec);
        }
        next
    }

    /// Returns the current statistics.
    pub fn report(&self) -> Report {
        let state = self.state.lock();
        Report {
            status: state.status(),
            blocks: if state.is_hidden {
                0
            } else {
                state.index.blocks
            },
            used_bytes: state.index.bytes,
            queued_blocks: to_u64(state.queued.len()),
            write_budget_bytes: state.wear.day_bytes,
            write_budget_left_bytes: state.wear.left_bytes(),
            ..state.report.clone()
        }
    }
}
