//! A folder's persistence actor: writes the queue to disk, runs other writes in between, and does periodic maintenance.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use arc_swap::ArcSwapOption;
use bytes::Bytes;
use parking_lot::Mutex;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::sync::{Semaphore, oneshot, watch};
use tokio::task::{JoinError, JoinHandle, spawn_blocking};
use tokio::time::timeout;
use ultrakv_disk::{Record, Store, Stores, Summary};

use super::pace::Pace;
use super::{Disk, meters};
use crate::RequestError;
use crate::clock::{Clock, Deadline};

/// Time between two rounds of a folder's maintenance. What was written is synced by the next round.
const TICK: Duration = Duration::from_secs(1);
/// The most jobs that may wait in a persistence actor's mailbox.
const JOBS_MAX: usize = 256;
/// The most threads that read from one folder.
pub(super) const READERS_MAX: usize = 16;

pub(crate) enum PersistenceMsg {
    /// Blocks are queued for writing. At most one such message is pending.
    Write,
    /// Runs a blocking job. Each job holds a permit.
    Run(Box<dyn FnOnce(&Store) + Send>),
    Tick,
}

impl ractor::Message for PersistenceMsg {}

/// Access to one folder's actor and reader threads.
#[derive(Debug)]
pub(super) struct FolderPort {
    pub(super) folder: usize,
    stores: Arc<Stores>,
    clock: Clock,
    actor: ArcSwapOption<ActorRef<PersistenceMsg>>,
    /// Set while a `Write` message is pending.
    is_woken: AtomicBool,
    is_stalled: watch::Sender<bool>,
    jobs: Arc<Semaphore>,
    readers: Arc<Semaphore>,
    pub(super) pace: Mutex<Pace>,
    /// Whether a probe of the folder's pace has ended.
    pub(super) was_probed: watch::Sender<bool>,
}

impl FolderPort {
    pub(super) fn new(folder: usize, stores: Arc<Stores>, clock: Clock) -> Self {
        Self {
            folder,
            stores,
            clock,
            actor: ArcSwapOption::empty(),
            is_woken: AtomicBool::new(false),
            is_stalled: watch::Sender::new(false),
            jobs: Arc::new(Semaphore::new(JOBS_MAX)),
            readers: Arc::new(Semaphore::new(READERS_MAX)),
            pace: Mutex::default(),
            was_probed: watch::Sender::new(false),
        }
    }

    /// Runs a blocking job in the actor, between two writes. Fails with `Stopped` when the disk is stalled.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        deadline: Deadline,
        job: impl FnOnce(&Store) -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        let run = async {
            let permit = Arc::clone(&self.jobs).try_acquire_owned();
            let permit = permit.map_err(|_| RequestError::Busy)?;
            let (reply, response) = oneshot::channel();
            self.send(PersistenceMsg::Run(Box::new(move |store| {
                // The caller may have given up.
                let _ = reply.send(job(store));
                drop(permit);
            })));
            let response = timeout(self.clock.remaining(deadline), response).await;
            response
                .map_err(|_| RequestError::Deadline)?
                .map_err(|_| RequestError::Stopped)
        };
        self.unless_stalled(run)
            .await
            .unwrap_or(Err(RequestError::Stopped))
    }

    /// Whether the tier was activated without this folder, so that nothing waits for it.
    pub(super) fn is_late(&self) -> bool {
        let store = self.stores.get(self.folder);
        store.is_active() && !store.is_loaded()
    }

    /// As [`Store::scrub`]. It runs beside the actor, because it can take minutes.
    pub(super) async fn scrub(&self) -> Result<bool, RequestError> {
        if self.is_late() {
            return Ok(false);
        }
        let folder = self.folder;
        let scrub = self.work(move |stores| stores.get(folder).scrub());
        let outcome = self.unless_stalled(scrub).await;
        outcome.and_then(Result::ok).ok_or(RequestError::Stopped)
    }

    /// Reads a block into a new buffer, as [`Self::read`].
    pub(super) async fn fetch(&self, summary: Summary) -> Option<(Record, Bytes)> {
        let fetch = move |store: &Store, now_unix_ms| store.fetch(&summary.key, now_unix_ms);
        self.read(summary, fetch).await
    }

    /// Runs the read of a block with [`Self::on_reader`], and times it. The future must be run to its end.
    pub(super) async fn read<T: Send + 'static>(
        &self,
        summary: Summary,
        read: impl FnOnce(&Store, u64) -> Option<T> + Send + 'static,
    ) -> Option<T> {
        if !summary.is_written() {
            return self.on_reader(read).await?;
        }
        let bytes = summary.length.into();
        self.pace.lock().begin_read(bytes, self.clock.boot_us());
        let block = self.on_reader(read).await.flatten();
        let now_us = self.clock.boot_us();
        self.pace.lock().end_read(bytes, block.is_some(), now_us);
        block
    }

    /// Runs a job on one of the folder's reader threads, with the Unix time in milliseconds. Returns `None` when the disk is stalled;
    /// a job that has begun then keeps what it owns until it ends.
    pub(super) async fn on_reader<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Store, u64) -> T + Send + 'static,
    ) -> Option<T> {
        let run = async {
            let permit = Arc::clone(&self.readers).acquire_owned().await.ok()?;
            let stores = Arc::clone(&self.stores);
            let folder = self.folder;
            let now = self.clock.unix().0;
            let thread = spawn_blocking(move || {
                let _thread = permit;
                job(stores.get(folder), now)
            });
            thread.await.ok()
        };
        self.unless_stalled(run).await?
    }

    /// As [`Disk::flush`], for this folder. A stalled one has dropped its queue, so it is not waited for.
    pub(super) async fn flush(&self, sync: bool, deadline: Deadline) -> Result<(), RequestError> {
        let now = self.clock.unix().0;
        let flush = async {
            while self
                .run(deadline, move |store| store.write_queued(now))
                .await?
            {}
            if sync {
                self.run(deadline, move |store| store.maintain(now)).await?;
            }
            Ok(())
        };
        self.unless_stalled(flush).await.unwrap_or(Ok(()))
    }

    /// The future's output; `None` as soon as the disk is stalled.
    pub(super) async fn unless_stalled<T>(&self, future: impl Future<Output = T>) -> Option<T> {
        let mut is_stalled = self.is_stalled.subscribe();
        tokio::select! {
            biased;
            _ = is_stalled.wait_for(|is| *is) => None,
            output = future => Some(output),
        }
    }

    pub(super) fn wake(&self) {
        if !self.is_woken.swap(true, Ordering::SeqCst) {
            self.send(PersistenceMsg::Write);
        }
    }

    fn send(&self, message: PersistenceMsg) {
        if let Some(actor) = &*self.actor.load() {
            // The caller of a dropped job gets `Stopped`, and a restarted actor checks the queue on startup.
            let _ = actor.send_message(message);
        }
    }

    /// Runs blocking work, and watches the disk meanwhile.
    async fn work<T: Send + 'static>(
        &self,
        job: impl FnOnce(&Stores) -> T + Send + 'static,
    ) -> Result<T, JoinError> {
        let stores = Arc::clone(&self.stores);
        let mut task = spawn_blocking(move || job(&stores));
        loop {
            match timeout(TICK, &mut task).await {
                Ok(outcome) => return outcome,
                Err(_) => self.watch(),
            }
        }
    }

    /// Checks the disk's health, and publishes the metrics.
    fn watch(&self) {
        let is_stalled = self.stores.watch(self.folder, self.clock.now().0);
        self.is_stalled
            .send_if_modified(|was| std::mem::replace(was, is_stalled) != is_stalled);
        meters::publish(&self.stores.report());
    }
}

/// The actor of a disk tier's folder, given by its number.
pub(crate) struct PersistenceActor(pub(crate) Disk, pub(crate) usize);

impl Actor for PersistenceActor {
    type Msg = PersistenceMsg;
    /// The latest background sync.
    type State = Option<JoinHandle<()>>;
    type Arguments = ();

    async fn pre_start(
        &self,
        myself: ActorRef<PersistenceMsg>,
        (): (),
    ) -> Result<Self::State, ActorProcessingErr> {
        let port = self.0.port(self.1);
        port.actor.store(Some(Arc::new(myself.clone())));
        myself.send_message(PersistenceMsg::Write)?;
        myself.send_message(PersistenceMsg::Tick)?;
        Ok(None)
    }

    async fn handle(
        &self,
        myself: ActorRef<PersistenceMsg>,
        message: PersistenceMsg,
        syncing: &mut Self::State,
    ) -> Result<(), ActorProcessingErr> {
        let disk = &self.0;
        let folder = self.1;
        let port = disk.port(folder);
        let now = disk.now();
        match message {
            PersistenceMsg::Write => {
                port.is_woken.store(false, Ordering::SeqCst);
                // One batch at a time, so that jobs are not starved.
                if port
                    .work(move |stores| stores.get(folder).write_queued(now))
                    .await?
                {
                    port.wake();
                }
                if syncing.as_ref().is_none_or(JoinHandle::is_finished) {
                    let stores = Arc::clone(&port.stores);
                    *syncing = Some(spawn_blocking(move || {
                        stores.get(folder).sync_full_segment()
                    }));
                }
            }
            PersistenceMsg::Run(job) => port.work(move |stores| job(stores.get(folder))).await?,
            PersistenceMsg::Tick => {
                let tier = disk.clone();
                let maintain = move |stores: &Stores| {
                    if stores.load_late(folder, now) {
                        tier.drop_ended_domains();
                    }
                    stores.maintain(folder, now, tier.inner.clock.now().0);
                };
                port.work(maintain).await?;
                port.watch();
                disk.time_new_folder(folder);
                myself.send_after(TICK, || PersistenceMsg::Tick);
            }
        }
        Ok(())
    }
}
