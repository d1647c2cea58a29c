//! The replies and acknowledgements that wait until the entry log's file has their records, so that a kill cannot lose those.
//!
//! One write serves all that wait. It runs on a thread of its own, because even a write to the page cache can hang.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::sleep;
use ultrakv_actors::entry_runtime;

use super::EntryLog;

/// A write is *stalled* once it has run from one check to the next.
const STALL_CHECK_INTERVAL: Duration = Duration::from_millis(300);
/// The stalled intervals after which a client's reply leaves anyway.
const REPLY_STALLS_MAX: u32 = 10;

/// Who waits for a write.
#[derive(Clone, Copy)]
pub(in crate::entry::host) enum WaiterKind {
    /// It waits for no stalled write, because an owner removes a follower that is silent for a second.
    Follower,
    Client,
}

type Waiter = Box<dyn FnOnce() + Send>;

#[derive(Default)]
pub(super) struct Waiters {
    queue: Mutex<Queue>,
    has_begun_writing: Notify,
}

#[derive(Default)]
struct Queue {
    /// Each with the position that it waits for. The limits on requests in flight bound them.
    waiting: Vec<(u64, WaiterKind, Waiter)>,
    is_writing: bool,
    /// The intervals for which the running write has stalled. While the log lags, that of the last write counts too.
    stalls: u32,
    /// The number of writes that have ended.
    writes: u64,
}

impl EntryLog {
    /// Whether a reply must wait for the records up to this position: the file lacks them, and works.
    pub(in crate::entry) fn holds_up(&self, position: u64) -> bool {
        position > self.written.load(Ordering::SeqCst) && !self.status().is_failing
    }

    fn is_exhausted(&self, kind: WaiterKind, stalls: u32) -> bool {
        match kind {
            WaiterKind::Client if !self.is_lagging() => stalls >= REPLY_STALLS_MAX,
            WaiterKind::Client | WaiterKind::Follower => stalls > 0,
        }
    }

    /// Calls `waiter` once the file has the records up to a position, or has failed or stalled.
    pub(in crate::entry::host) fn after_write(
        self: &Arc<Self>,
        position: u64,
        kind: WaiterKind,
        waiter: Waiter,
    ) {
        let mut queue = self.waiters.queue.lock();
        if !queue.is_writing && !self.is_lagging() {
            queue.stalls = 0;
        }
        if self.is_exhausted(kind, queue.stalls) {
            drop(queue);
            return waiter();
        }
        queue.waiting.push((position, kind, waiter));
        let was_writing = std::mem::replace(&mut queue.is_writing, true);
        drop(queue);
        if !was_writing {
            self.waiters.has_begun_writing.notify_one();
            let log = Arc::clone(self);
            entry_runtime().spawn_blocking(move || log.write_for_waiters());
        }
    }

    /// Waits as [`Self::after_write`] does.
    pub(in crate::entry) async fn await_write(self: &Arc<Self>, position: u64) {
        if self.holds_up(position) {
            let (sender, written) = oneshot::channel::<()>();
            self.after_write(position, WaiterKind::Client, Box::new(move || drop(sender)));
            let _closed = written.await;
        }
    }

    fn write_for_waiters(&self) {
        loop {
            // The flush replaces a file that has failed, or marks the log as failing.
            let is_written = self.write(&mut self.journal.lock(), |_| ()) || self.flush();
            let written = self.written.load(Ordering::SeqCst);
            let mut queue = self.waiters.queue.lock();
            let is_served = |(position, ..): &mut (u64, _, _)| *position <= written || !is_written;
            let served = Vec::from_iter(queue.waiting.extract_if(.., is_served));
            let is_last = queue.waiting.is_empty();
            queue.is_writing = !is_last;
            if !self.is_lagging() {
                queue.stalls = 0;
            }
            queue.writes += 1;
            drop(queue);
            served.into_iter().for_each(|(.., waiter)| waiter());
            if is_last {
                return;
            }
        }
    }

    /// Releases the waiters whenever a write stalls.
    pub(super) async fn watch_writes(&self) -> ! {
        let waiters = &self.waiters;
        let running_write = || {
            let queue = waiters.queue.lock();
            queue.is_writing.then_some(queue.writes)
        };
        loop {
            waiters.has_begun_writing.notified().await;
            sleep(STALL_CHECK_INTERVAL).await;
            while let Some(write) = running_write() {
                sleep(STALL_CHECK_INTERVAL).await;
                let mut queue = waiters.queue.lock();
                if queue.writes == write {
                    queue.stalls += 1;
                    let stalls = queue.stalls;
                    let is_exhausted =
                        |(_, kind, _): &mut (_, WaiterKind, _)| self.is_exhausted(*kind, stalls);
                    let released = Vec::from_iter(queue.waiting.extract_if(.., is_exhausted));
                    drop(queue);
                    released.into_iter().for_each(|(.., waiter)| waiter());
                }
            }
        }
    }
}
