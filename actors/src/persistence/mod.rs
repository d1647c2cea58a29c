//! The disk tier at run time: its handle, and the actor that writes to it.
//!
//! ```text
//!   ShardActor ── evicted pages, on loan ──► queue ── PersistenceActor ──► segments
//!        ▲                                     │                              │
//!        └──── promotion ◄──── reader ◄────────┴───────── reader threads ─────┘
//! ```
//!
//! All state is in the [`Store`], so a restart of the actor loses nothing. Writes run one at a time, in the actor; reads do not
//! pass through it.

mod actor;
mod meters;
mod read;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::{ArcSwap, ArcSwapOption};
use ractor::ActorRef;
use tokio::sync::{Semaphore, oneshot, watch};
use ultrakv_cache::{ArenaId, BlockKey, Codec, Listed, Pin};
use ultrakv_disk::{Folder, Journal, Observer, OpenError, Record, Report, Storage, Store, Summary};

pub(crate) use actor::PersistenceActor;
use actor::PersistenceMsg;
pub(crate) use read::DiskBlock;

use crate::clock::{Clock, Deadline};
use crate::{BlockLease, BlockPage, BlockWatcher, BootId, Domain, DomainTag, RequestError};

/// The default disk budget as a multiple of the memory budget. It is capped at `AVAILABLE_PERCENT` of the available disk space.
const MEMORY_MULTIPLE: u64 = 10;
const AVAILABLE_PERCENT: u64 = 80;
/// The most jobs that may wait in the persistence actor's mailbox.
const JOBS_MAX: usize = 256;

/// A handle to a node's disk tier; clones share it. The tier is empty and accepts nothing until [`Disk::load`] has finished.
#[derive(Clone, Debug)]
pub struct Disk {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    store: Arc<Store>,
    clock: Clock,
    /// The domain tag of each open arena. The disk stores tags, because arena numbers last only as long as the process.
    domains: ArcSwap<BTreeMap<ArenaId, DomainTag>>,
    announcer: ArcSwapOption<Announcer>,
    actor: ArcSwapOption<ActorRef<PersistenceMsg>>,
    /// Set while a `Write` message is pending.
    is_woken: AtomicBool,
    is_loaded: watch::Sender<bool>,
    jobs: Arc<Semaphore>,
    reads: read::Reads,
}

/// Reports the disk's blocks to the block watcher as those of one more shard, after the last real one.
#[derive(Debug)]
struct Announcer {
    /// The observer that is notified of the disk's blocks; `None` on a standalone node.
    watcher: Option<Arc<dyn BlockWatcher>>,
    shard: usize,
    incarnation: BootId,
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
}

impl Disk {
    /// Opens the disk tier's folder and checks its format. Without `bytes_max`, the budget is derived from `memory_bytes`. Does blocking
    /// I/O.
    ///
    /// # Errors
    /// If the folder cannot be used, or has a newer format.
    pub fn open(
        path: &Path,
        bytes_max: Option<u64>,
        memory_bytes: u64,
        clock: Clock,
    ) -> Result<Self, OpenError> {
        // If the folder cannot be used, these values remain and show the tier as not ready.
        meters::describe();
        meters::publish(&Report::default());
        Self::on(
            Arc::new(Folder::open(path)?),
            bytes_max,
            memory_bytes,
            clock,
        )
    }

    pub(crate) fn on(
        storage: Arc<dyn Storage>,
        bytes_max: Option<u64>,
        memory_bytes: u64,
        clock: Clock,
    ) -> Result<Self, OpenError> {
        let store = Store::open(storage, |available_bytes| {
            let wanted = memory_bytes.saturating_mul(MEMORY_MULTIPLE);
            bytes_max.unwrap_or(wanted.min(available_bytes / 100 * AVAILABLE_PERCENT))
        })?;
        let inner = Inner {
            store: Arc::new(store),
            clock,
            domains: ArcSwap::default(),
            announcer: ArcSwapOption::empty(),
            actor: ArcSwapOption::empty(),
            is_woken: AtomicBool::new(false),
            is_loaded: watch::Sender::new(false),
            jobs: Arc::new(Semaphore::new(JOBS_MAX)),
            reads: read::Reads::default(),
        };
        Ok(Self {
            inner: Arc::new(inner),
        })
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
        let disk = self.clone();
        let load = move |store: &Store| {
            let watch = disk.inner.clock.stopwatch();
            store.load(disk.now());
            let is_clean = match deleted {
                Some(keys) => {
                    keys.iter().for_each(|key| store.forget(key, disk.now()));
                    store.erase(&keys)
                }
                None => store.clear(),
            };
            if is_clean {
                disk.activate();
                let (blocks, seconds) = (store.report().blocks, watch.elapsed().as_secs_f64());
                tracing::info!(blocks, seconds, "the disk tier is loaded");
            }
            is_clean
        };
        self.run(Deadline::NEVER, load).await == Ok(true)
    }

    fn activate(&self) {
        self.drop_ended_domains();
        let (store, announcer) = (&self.inner.store, self.inner.announcer.load_full());
        store.activate(
            announcer
                .clone()
                .map(|announcer| -> Arc<dyn Observer> { announcer }),
        );
        if let Some(announcer) = announcer
            && let Some(watcher) = &announcer.watcher
        {
            watcher.began(announcer.shard, announcer.incarnation);
        }
        self.inner.is_loaded.send_replace(true);
    }

    fn drop_ended_domains(&self) -> u64 {
        let tags: Vec<DomainTag> = self.inner.domains.load().values().copied().collect();
        self.inner.store.retain_domains(&tags)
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

    /// Returns the journal, the file that holds the log of entries. Only one journal may be in use.
    #[must_use]
    pub fn journal(&self) -> Journal {
        self.inner.store.journal()
    }

    /// Returns the state that [`Disk::save_state`] saved before the node restarted. Does blocking I/O.
    #[must_use]
    pub fn saved_state(&self) -> Option<Vec<u8>> {
        self.inner.store.saved_state()
    }

    /// Saves a small state for the node's next start. Returns whether that start is guaranteed not to read an older state.
    pub async fn save_state(&self, state: Vec<u8>, deadline: Deadline) -> bool {
        let save = move |store: &Store| store.save_state(&state).is_ok();
        self.run(deadline, save).await == Ok(true)
    }

    /// Removes all blocks from the disk tier, and returns whether it succeeded.
    pub async fn clear(&self, deadline: Deadline) -> bool {
        self.run(deadline, Store::clear).await == Ok(true)
    }

    /// Returns the disk tier's current statistics.
    #[must_use]
    pub fn report(&self) -> Report {
        self.inner.store.report()
    }

    /// Whether this block of the domain is on disk. With `is_use`, it survives the next reclamation of its segment.
    #[must_use]
    pub fn holds(&self, domain: &Domain, key: &BlockKey, is_use: bool) -> bool {
        let is_here = self.find(key).is_some_and(|found| found.is_in(&domain.tag));
        if is_here && is_use {
            self.inner.store.touch(key);
        }
        is_here
    }

    /// The length of a block's payload, if the block is on disk.
    #[must_use]
    pub fn payload_bytes(&self, key: &BlockKey) -> Option<u64> {
        self.find(key).map(|found| found.length.into())
    }

    pub(crate) fn find(&self, key: &BlockKey) -> Option<Summary> {
        self.inner.store.find(key, self.now())
    }

    pub(crate) fn store(&self) -> &Store {
        &self.inner.store
    }

    /// Queues a shard's block for writing, and holds its lease until it is written. Never waits.
    pub(crate) fn demote(&self, block: &Listed, lease: BlockLease) {
        let Some(domain) = self.inner.domains.load().get(&block.arena).copied() else {
            return;
        };
        let (now, announcer) = (self.now(), self.inner.announcer.load());
        let watcher = announcer.as_ref().and_then(|it| it.watcher.as_ref());
        let is_listed = watcher.is_none_or(|watcher| watcher.is_listed(&block.key));
        let record = Record {
            key: block.key,
            run: block.run,
            parent: block.parent,
            slot: block.slot | if is_listed { 0 } else { Record::UNLISTED },
            depth: block.depth,
            domain,
            expires_unix_ms: lease.ttl_ms.map_or(u64::MAX, |ms| now.saturating_add(ms)),
            header: lease.header,
        };
        self.inner.store.offer(record, lease.extents, now);
        self.wake();
    }

    /// Makes a block unreadable; [`Disk::erase`] makes the removal durable.
    pub(crate) fn forget(&self, key: &BlockKey) {
        self.inner.store.forget(key, self.now());
    }

    /// Makes the removal of these blocks survive a restart. It removes none itself.
    ///
    /// # Errors
    /// If one of them could still return.
    pub async fn erase(&self, keys: Vec<BlockKey>, deadline: Deadline) -> Result<(), RequestError> {
        let is_erased = self.run(deadline, move |store| store.erase(&keys)).await?;
        is_erased.then_some(()).ok_or(RequestError::Stopped)
    }

    /// Removes the blocks of domains that were purged, and returns how many there were.
    pub(crate) async fn purge(&self, deadline: Deadline) -> Result<u64, RequestError> {
        let disk = self.clone();
        self.run(deadline, move |_| disk.drop_ended_domains()).await
    }

    /// Waits until the queued blocks are written to disk, and with `sync` until they are durable.
    pub(crate) async fn flush(&self, sync: bool, deadline: Deadline) -> Result<(), RequestError> {
        let now = self.now();
        while self
            .run(deadline, move |store| store.write_queued(now))
            .await?
        {}
        if sync {
            self.run(deadline, move |store| store.maintain(now)).await?;
        }
        Ok(())
    }

    /// The disk's incarnation in the directory, which is the node's.
    fn incarnation(&self) -> Result<BootId, RequestError> {
        let announcer = self.inner.announcer.load_full();
        Ok(announcer.ok_or(RequestError::Stopped)?.incarnation)
    }

    /// Reports one page of blocks to the watcher. The result has the next cursor but no blocks.
    pub(crate) fn announce(&self, from: u32, blocks_max: u32) -> Result<BlockPage, RequestError> {
        let (incarnation, next) = (
            self.incarnation()?,
            self.inner.store.announce(from, blocks_max),
        );
        Ok(BlockPage {
            life: incarnation,
            blocks: Vec::new(),
            next,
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
        let (records, next) = self
            .run(deadline, move |store| store.list(from, blocks_max))
            .await?;
        let listed = records.iter().filter_map(|record| self.listed(record));
        Ok(BlockPage {
            life: self.incarnation()?,
            blocks: listed.collect(),
            next,
        })
    }

    /// Returns the listing of one block, if it is on disk.
    pub(crate) async fn describe(
        &self,
        key: BlockKey,
        deadline: Deadline,
    ) -> Result<Option<Listed>, RequestError> {
        let record = self.run(deadline, move |store| store.describe(&key));
        Ok(record.await?.and_then(|record| self.listed(&record)))
    }

    fn listed(&self, record: &Record) -> Option<Listed> {
        let domains = self.inner.domains.load();
        Some(Listed {
            key: record.key,
            slot: record.slot & !Record::UNLISTED,
            run: record.run,
            parent: record.parent,
            depth: record.depth,
            arena: *domains.iter().find(|(_, tag)| **tag == record.domain)?.0,
            pin: Pin::None,
            ttl_ms: self.ttl_ms(record.expires_unix_ms),
            payload_bytes: record.header.payload_bytes,
            codec: record.header.codec,
        })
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

    async fn until<T>(
        &self,
        deadline: Deadline,
        future: impl Future<Output = T>,
    ) -> Result<T, RequestError> {
        let outcome = tokio::time::timeout(self.inner.clock.remaining(deadline), future).await;
        outcome.map_err(|_| RequestError::Deadline)
    }

    /// Runs a blocking job in the persistence actor, between two writes.
    async fn run<T: Send + 'static>(
        &self,
        deadline: Deadline,
        job: impl FnOnce(&Store) -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        let permit = Arc::clone(&self.inner.jobs).try_acquire_owned();
        let (permit, (reply, response)) =
            (permit.map_err(|_| RequestError::Busy)?, oneshot::channel());
        self.send(PersistenceMsg::Run(Box::new(move |store| {
            // The caller may have given up.
            let _ = reply.send(job(store));
            drop(permit);
        })));
        self.until(deadline, response)
            .await?
            .map_err(|_| RequestError::Stopped)
    }

    fn wake(&self) {
        if !self.inner.is_woken.swap(true, Ordering::SeqCst) {
            self.send(PersistenceMsg::Write);
        }
    }

    fn send(&self, message: PersistenceMsg) {
        if let Some(actor) = &*self.inner.actor.load() {
            // The caller of a dropped job gets `Stopped`, and a restarted actor checks the queue on startup.
            let _ = actor.send_message(message);
        }
    }
}
