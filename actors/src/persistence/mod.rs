//! The disk tier at run time: its handle, and the actors that write to it. Each folder has its own queue, actor and reader threads.
//!
//! ```text
//!   ShardActor ── evicted pages, on loan ──► queue ── PersistenceActor ──► segments
//!        ▲                                     │                              │
//!        └─── reserved pages ◄─────────────────┴───────── reader threads ─────┘
//! ```
//!
//! All state is in the [`Stores`], so a restart of an actor loses nothing. A folder's writes run one at a time, in its actor; reads do
//! not pass through it.

mod actor;
mod delete;
mod main_folder;
mod meters;
mod open;
mod pace;
mod read;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use futures::future::join_all;
use tokio::sync::watch;
use ultrakv_cache::{ArenaId, BlockKey, Codec, Listed, RankedBlock, UserMark};
use ultrakv_config::PersistenceSettings;
use ultrakv_disk::{
    Claim, Declined, Deletion, Observer, OpenError, Record, Report, Store, Stores, Summary,
    TierPlan, Worth,
};

use actor::FolderPort;
pub(crate) use actor::PersistenceActor;
pub use main_folder::MainFolder;
pub use pace::ReadTimes;
pub(crate) use read::Found;

use crate::clock::{Clock, Deadline};
use crate::retention::Retention;
use crate::{BlockLease, BlockPage, BlockWatcher, BootId, Domain, DomainTag, RequestError};

/// The default disk budget as a multiple of the memory budget. It is capped at `AVAILABLE_PERCENT` of the available disk space.
const MEMORY_MULTIPLE: u64 = 10;
const AVAILABLE_PERCENT: u64 = 80;

/// A handle to a node's disk tier; clones share it. The tier is empty and accepts nothing until [`Disk::load`] has finished.
#[derive(Clone, Debug)]
pub struct Disk {
    inner: Arc<Inner>,
    moves_in_drain: bool,
}

#[derive(Debug)]
struct Inner {
    stores: Arc<Stores>,
    main: FolderPort,
    others: Vec<FolderPort>,
    clock: Clock,
    /// The domain tag of each open arena. The disk stores tags, because arena numbers last only as long as the process.
    domains: ArcSwap<BTreeMap<ArenaId, DomainTag>>,
    announcer: ArcSwapOption<Announcer>,
    is_loaded: watch::Sender<bool>,
    reads: read::Reads,
    retention: Arc<Retention>,
}

/// Reports the disk's blocks to the block watcher as those of one more shard, after the last real one.
#[derive(Debug)]
struct Announcer {
    /// The observer that is notified of the disk's blocks; `None` on a standalone node.
    watcher: Option<Arc<dyn BlockWatcher>>,
    shard: usize,
    incarnation: BootId,
    retention: Arc<Retention>,
}

impl Announcer {
    /// The watcher, unless a record's `slot` says that it need not know of the block.
    fn watcher_for(&self, slot: u16) -> Option<&dyn BlockWatcher> {
        let watcher = self.watcher.as_deref();
        watcher.filter(|_| slot & Record::UNLISTED == 0)
    }
}

impl Observer for Announcer {
    fn added(&self, key: &BlockKey, slot: u16, codec: Codec) {
        if let Some(watcher) = self.watcher_for(slot) {
            watcher.listed(self.shard, key, slot, codec);
        }
    }

    fn removed(&self, key: &BlockKey, slot: u16) {
        if let Some(watcher) = self.watcher_for(slot) {
            watcher.vanished(self.shard, key, slot);
        }
    }

    fn is_retained(&self, key: &BlockKey) -> bool {
        self.retention.contains(key)
    }
}

impl Disk {
    /// Opens the disk tier's folder and checks its format. Without a size in the settings, the budget is derived from `memory_bytes`.
    /// Does blocking I/O. The blocks are in the settings' `block_paths`, if there are any. These may include
    /// `path`. The tier runs without one that cannot be used.
    ///
    /// # Errors
    /// If `path` cannot be used, a folder has a newer format, or two block folders are the same.
    pub fn open(
        path: &Path,
        settings: &PersistenceSettings,
        memory_bytes: u64,
        clock: Clock,
    ) -> Result<Self, OpenError> {
        // If the folder cannot be used, these values remain and show the tier as not ready.
        meters::publish(&Report::default());
        let plan = TierPlan {
            bytes_max: settings
                .bytes_max
                .unwrap_or(memory_bytes.saturating_mul(MEMORY_MULTIPLE)),
            available_percent: settings.bytes_max.is_none().then_some(AVAILABLE_PERCENT),
            is_striped: settings.stripe,
            write_bytes_per_day: settings.write_bytes_per_day,
        };
        let stores = open::stores(path, &settings.block_paths, plan)?;
        Ok(Self {
            moves_in_drain: settings.drain,
            ..Self::on(stores, clock)
        })
    }

    /// Whether a drain hands over the blocks that are only on disk.
    #[must_use]
    pub const fn moves_in_drain(&self) -> bool {
        self.moves_in_drain
    }

    pub(crate) fn on(stores: Stores, clock: Clock) -> Self {
        let stores = Arc::new(stores);
        let port = |folder| FolderPort::new(folder, Arc::clone(&stores), clock.clone());
        let inner = Inner {
            main: port(0),
            others: (1..stores.count()).map(port).collect(),
            stores,
            clock,
            domains: ArcSwap::default(),
            announcer: ArcSwapOption::empty(),
            is_loaded: watch::Sender::new(false),
            reads: read::Reads::default(),
            retention: Arc::default(),
        };
        Self {
            inner: Arc::new(inner),
            moves_in_drain: true,
        }
    }

    /// Gives the disk tier the node's incarnation, shard count and block watcher. Called once.
    pub(crate) fn attach(
        &self,
        incarnation: BootId,
        shards: usize,
        watcher: Option<Arc<dyn BlockWatcher>>,
    ) {
        let announcer = Announcer {
            watcher,
            shard: shards,
            incarnation,
            retention: self.retention(),
        };
        self.inner.announcer.store(Some(Arc::new(announcer)));
    }

    /// Sets the domain of every open arena. Blocks of other domains are not stored or loaded.
    pub fn set_domains(&self, domains: BTreeMap<ArenaId, DomainTag>) {
        self.inner.domains.store(Arc::new(domains));
    }

    /// Loads the disk tier's index, and makes the blocks visible except for those `deleted` while this node was away; `None` deletes all
    /// blocks. Returns whether it succeeded; if not, nothing is visible and the call can be repeated.
    pub async fn load(&self, deleted: Option<Vec<BlockKey>>) -> bool {
        let watch = self.inner.clock.stopwatch();
        let deletion = deleted.as_deref().map_or(Deletion::All, Deletion::of);
        self.store().begin_deletion(&deletion);
        let deleted = Arc::new(deleted);
        let disk = self.clone();
        let load = move |folder, _: &Store| {
            let is_clean = disk.store().load(folder, deleted.as_deref(), disk.now());
            if disk.store().get(folder).is_active() {
                disk.drop_ended_domains();
            }
            is_clean
        };
        let Ok(failed) = self
            .in_each_folder(Deadline::NEVER, Deadline::NEVER, load)
            .await
        else {
            return false;
        };
        for folder in failed {
            let Deletion::Blocks(keys) = &deletion else {
                self.store().abandon(folder);
                continue;
            };
            keys.iter().for_each(|key| self.forget(key));
            self.store().mark_missed(folder, &deletion);
        }
        let disk = self.clone();
        let activate = move |main: &Store| {
            if let Some(saved) = main.saved_retained() {
                disk.inner.retention.restore(&saved);
            }
            // New folders have their ids now.
            let is_saved = disk.store().save_list();
            if is_saved {
                disk.activate();
                let blocks = disk.report().blocks;
                let seconds = watch.elapsed().as_secs_f64();
                tracing::info!(blocks, seconds, "the disk tier is loaded");
            }
            is_saved
        };
        self.inner.main.run(Deadline::NEVER, activate).await == Ok(true)
    }

    fn activate(&self) {
        self.drop_ended_domains();
        let announcer = self.inner.announcer.load_full();
        let observer = announcer
            .clone()
            .map(|announcer| -> Arc<dyn Observer> { announcer });
        // The main folder is last, because the tier is reported as loading until then.
        for folder in (0..self.store().count()).rev() {
            self.store().get(folder).activate(observer.clone());
        }
        if let Some(announcer) = announcer
            && let Some(watcher) = &announcer.watcher
        {
            watcher.began(announcer.shard, announcer.incarnation);
        }
        self.inner.is_loaded.send_replace(true);
    }

    fn drop_ended_domains(&self) -> u64 {
        let tags: Vec<DomainTag> = self.inner.domains.load().values().copied().collect();
        self.store()
            .iter()
            .map(|store| store.retain_domains(&tags))
            .sum()
    }

    /// Whether [`Disk::load`] has succeeded.
    #[must_use]
    pub fn is_loaded(&self) -> bool {
        *self.inner.is_loaded.borrow()
    }

    /// Waits until [`Disk::load`] has succeeded.
    ///
    /// # Errors
    /// At the deadline.
    pub async fn loaded(&self, deadline: Deadline) -> Result<(), RequestError> {
        let mut is_loaded = self.inner.is_loaded.subscribe();
        self.until(deadline, is_loaded.wait_for(|is| *is))
            .await
            .map(drop)
    }

    pub(crate) fn retention(&self) -> Arc<Retention> {
        Arc::clone(&self.inner.retention)
    }

    /// Saves the list of retained blocks for the node's next start, if it has changed.
    pub async fn save_retained(&self, deadline: Deadline) {
        let retention = self.retention();
        let save = move |main: &Store| {
            if retention
                .take_changes()
                .is_some_and(|it| !main.save_retained(&it))
            {
                retention.with(|table| table.is_changed = true);
            }
        };
        // The table stays marked as changed.
        let _busy = self.inner.main.run(deadline, save).await;
    }

    /// Returns the disk tier's current statistics.
    #[must_use]
    pub fn report(&self) -> Report {
        self.store().report()
    }

    /// Whether a folder is healthy, and so takes the blocks that its write budget allows.
    #[must_use]
    pub fn is_writable(&self) -> bool {
        self.store().is_writable()
    }

    /// Whether this block of the domain is on disk. With `is_use`, it survives the next reclamation of its segment.
    #[must_use]
    pub fn holds(&self, domain: &Domain, key: &BlockKey, is_use: bool) -> bool {
        let is_here = self.find_in(domain, key).is_some();
        if is_here && is_use {
            self.store().touch(key);
        }
        is_here
    }

    /// The length of a block's payload, if the block is on disk.
    #[must_use]
    pub fn payload_bytes(&self, key: &BlockKey) -> Option<u64> {
        self.find(key).map(|found| found.length.into())
    }

    pub(crate) fn find(&self, key: &BlockKey) -> Option<Summary> {
        Some(self.store().find(key, self.now())?.1)
    }

    pub(crate) fn store(&self) -> &Stores {
        &self.inner.stores
    }

    fn port(&self, folder: usize) -> &FolderPort {
        self.ports().nth(folder).unwrap_or(&self.inner.main)
    }

    fn ports(&self) -> impl Iterator<Item = &FolderPort> {
        std::iter::once(&self.inner.main).chain(&self.inner.others)
    }

    /// Chooses the folder for a block that is about to be demoted, given its `ancestors`, nearest first.
    pub(crate) fn place(&self, block: &Listed, ancestors: impl Iterator<Item = BlockKey>) {
        self.store()
            .place(&block.key, block.payload_bytes, ancestors, self.now());
    }

    /// Whether the cluster's directory needs a record of this block.
    fn is_listed(&self, key: &BlockKey) -> bool {
        let announcer = self.inner.announcer.load();
        let watcher = announcer.as_ref().and_then(|it| it.watcher.as_ref());
        watcher.is_none_or(|watcher| watcher.is_listed(key))
    }

    /// Whether the disk has this block of memory, in a form that [`Self::demote`] would not replace.
    pub(crate) fn has_copy(&self, block: &RankedBlock) -> bool {
        let found = self
            .find(&block.key)
            .filter(|found| found.has_checksum(block.checksum));
        found.is_some_and(|found| !found.is_unlisted() || !self.is_listed(&block.key))
    }

    /// Queues a shard's block for writing, and holds its lease until it is written. Never waits.
    pub(crate) fn demote(
        &self,
        block: &Listed,
        lease: BlockLease,
        mut claim: Claim,
    ) -> Result<(), Declined> {
        if UserMark::of(&block.key).is_in_memory() {
            return Ok(());
        }
        let Some(domain) = self.inner.domains.load().get(&block.arena).copied() else {
            return Ok(());
        };
        let is_retained = self.inner.retention.contains(&block.key);
        if is_retained {
            claim.worth = claim.worth.max(Worth::Kept);
        }
        let now = self.now();
        if self.inner.retention.is_expected(&block.key, now) {
            claim.worth = Worth::Owed;
        }
        let is_listed = self.is_listed(&block.key);
        // A block that was listed after it was written is written again, unless a crash in between must not lose it.
        if is_listed && self.find(&block.key).is_some_and(|it| it.is_unlisted()) && !is_retained {
            self.forget(&block.key);
        }
        let block = Listed {
            ttl_ms: lease.ttl_ms,
            ..*block
        };
        let record = Record::of(&block, lease.header, domain, is_listed, now);
        if let Some(folder) = self.store().offer(record, lease.extents, claim, now)? {
            self.port(folder).wake();
        }
        Ok(())
    }

    /// Removes the blocks of domains that were purged, and returns how many there were.
    pub(crate) async fn purge(&self, deadline: Deadline) -> Result<u64, RequestError> {
        let disk = self.clone();
        self.inner
            .main
            .run(deadline, move |_| disk.drop_ended_domains())
            .await
    }

    /// Waits until the queued blocks are written to disk, and with `sync` until they are durable.
    pub(crate) async fn flush(&self, sync: bool, deadline: Deadline) -> Result<(), RequestError> {
        let mut flushes = Vec::new();
        for port in self.ports().filter(|port| !port.is_late()) {
            flushes.push(port.flush(sync, deadline));
        }
        join_all(flushes).await.into_iter().collect()
    }

    /// The disk's incarnation in the directory, which is the node's.
    fn incarnation(&self) -> Result<BootId, RequestError> {
        let announcer = self.inner.announcer.load_full();
        Ok(announcer.ok_or(RequestError::Stopped)?.incarnation)
    }

    /// Reports one page of blocks to the watcher. The result has the next cursor but no blocks.
    pub(crate) fn announce(&self, from: u32, blocks_max: u32) -> Result<BlockPage, RequestError> {
        let incarnation = self.incarnation()?;
        let (folder, cursor) = self.store().split_cursor(from);
        let next = self.store().get(folder).announce(cursor, blocks_max);
        Ok(BlockPage {
            boot: incarnation,
            blocks: Vec::new(),
            next: self.store().next_cursor(from, next),
        })
    }

    /// Lists up to `blocks_max` of the disk tier's blocks, starting at cursor `from`.
    pub(crate) async fn list(
        &self,
        from: u32,
        blocks_max: u32,
        deadline: Deadline,
    ) -> Result<BlockPage, RequestError> {
        self.loaded(deadline).await?;
        let (folder, cursor) = self.store().split_cursor(from);
        let port = self.port(folder);
        let list = port.run(deadline, move |store| store.list(cursor, blocks_max));
        let (records, next) = port
            .unless_stalled(list)
            .await
            .transpose()?
            .unwrap_or_default();
        let listed = records.iter().filter_map(|record| self.listed(record));
        Ok(BlockPage {
            boot: self.incarnation()?,
            blocks: listed.collect(),
            next: self.store().next_cursor(from, next),
        })
    }

    /// Returns the listing of one block, if it is on disk.
    pub(crate) async fn describe(
        &self,
        key: BlockKey,
        deadline: Deadline,
    ) -> Result<Option<Listed>, RequestError> {
        let Some((folder, _)) = self.store().find(&key, self.now()) else {
            return Ok(None);
        };
        let record = self
            .port(folder)
            .run(deadline, move |store| store.describe(&key));
        Ok(record.await?.and_then(|record| self.listed(&record)))
    }

    fn listed(&self, record: &Record) -> Option<Listed> {
        let domains = self.inner.domains.load();
        let (arena, _) = domains.iter().find(|(_, tag)| **tag == record.domain)?;
        Some(record.listed(*arena, self.now()))
    }

    pub(crate) fn ttl_ms(&self, expires_unix_ms: u64) -> Option<u64> {
        let expires = Some(expires_unix_ms).filter(|at| *at < u64::MAX);
        expires.map(|at| at.saturating_sub(self.now()))
    }

    /// Returns the wall-clock time in Unix milliseconds. Expiry on disk uses this clock, the only one that runs across restarts.
    fn now(&self) -> u64 {
        self.inner.clock.unix().0
    }

    pub(crate) fn deadline(&self, within: Duration) -> Deadline {
        self.inner.clock.deadline(within)
    }

    pub(crate) async fn until<T>(
        &self,
        deadline: Deadline,
        future: impl Future<Output = T>,
    ) -> Result<T, RequestError> {
        let outcome = tokio::time::timeout(self.inner.clock.remaining(deadline), future).await;
        outcome.map_err(|_| RequestError::Deadline)
    }
}
