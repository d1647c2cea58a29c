//! The log's writer thread: writes all queued jobs in order, flushes once, and then acknowledges them.
//!
//! It is a separate thread because a flush can block indefinitely, which a runtime thread must not do.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use ultrakv_actors::Clock;
use ultrakv_base::{to_micros, to_usize};

use super::disk::Pair;
use super::{Disk, DiskError, LogError};

/// Capacity of the job queue. Raft waits for each of its jobs, so few are ever queued.
const QUEUE_MAX: usize = 256;
/// The most write jobs that share one flush.
const GROUP_MAX: usize = 64;
/// Purged keys removed in one step. A job that arrives meanwhile waits for the step.
const LEFTOVERS_STEP: usize = 16;
/// Pause between removal steps. This thread has a raised priority and would otherwise hold a core until thousands of keys are removed.
const LEFTOVERS_PAUSE: Duration = Duration::from_millis(5);
/// The number of buckets in the flush latency histogram: bucket n holds flushes of less than 2^n µs.
const BUCKETS: usize = 32;

/// The pairs to put and the keys to remove in one atomic write.
type Step = (Vec<Pair>, Vec<Vec<u8>>);

/// A write request. Its steps are written one by one and become durable together.
struct Job {
    /// The steps of the write request. Each is written atomically, in this order.
    steps: Vec<Step>,
    /// Keys to remove in the background. A crash may leave them on disk.
    leftovers: Vec<Vec<u8>>,
    /// The channel that signals when the write is durable. `None` for a hint, which becomes durable with the next flush.
    done: Option<oneshot::Sender<Result<(), LogError>>>,
}

/// Histogram of flush latencies, with power-of-two buckets.
#[derive(Clone, Debug, Default)]
pub(crate) struct FlushStats {
    buckets: [u64; BUCKETS],
}

impl FlushStats {
    fn record(&mut self, took_us: u64) {
        let bits = u64::BITS - took_us.leading_zeros();
        let bucket = to_usize(bits).min(BUCKETS - 1);
        if let Some(count) = self.buckets.get_mut(bucket) {
            *count += 1;
        }
    }

    /// How many flushes were measured.
    #[must_use]
    pub(crate) fn count(&self) -> u64 {
        self.buckets.iter().sum()
    }

    /// Returns the flush latency in µs at a quantile given in thousandths, rounded up to a power of two, or 0 without samples.
    #[must_use]
    pub(crate) fn under_us(&self, per_mille: u64) -> u64 {
        let wanted = (self.count() * per_mille).div_ceil(1000);
        let mut seen = 0;
        for (bits, count) in self.buckets.iter().enumerate() {
            seen += count;
            if seen >= wanted && seen > 0 {
                return 1 << bits;
            }
        }
        0
    }
}

/// Handle to the writer thread.
pub(super) struct Writer {
    queue: Option<SyncSender<Job>>,
    thread: Option<JoinHandle<()>>,
    stats: Arc<Mutex<FlushStats>>,
}

impl Writer {
    pub(super) fn start(disk: Arc<dyn Disk>, clock: Clock) -> Result<Self, LogError> {
        let (queue, jobs) = sync_channel(QUEUE_MAX);
        let stats = Arc::new(Mutex::new(FlushStats::default()));
        let thread_stats = Arc::clone(&stats);
        let thread = thread::Builder::new()
            .name("raft-log".into())
            .spawn(move || write_all(&*disk, &clock, &jobs, &thread_stats))
            .map_err(|source| DiskError {
                doing: "start the writer thread",
                source,
            })?;
        Ok(Self {
            queue: Some(queue),
            thread: Some(thread),
            stats,
        })
    }

    pub(super) fn stats(&self) -> FlushStats {
        self.stats.lock().clone()
    }

    /// Queues a job. The returned receiver completes when the job is durable.
    pub(super) fn submit(
        &self,
        steps: Vec<Step>,
    ) -> Result<oneshot::Receiver<Result<(), LogError>>, LogError> {
        let (done, receiver) = oneshot::channel();
        self.send(Job {
            steps,
            leftovers: Vec::new(),
            done: Some(done),
        })?;
        Ok(receiver)
    }

    /// Queues a write that is applied in order and becomes durable with the next flush.
    pub(super) fn hint(&self, step: Step) -> Result<(), LogError> {
        self.send(Job {
            steps: vec![step],
            leftovers: Vec::new(),
            done: None,
        })
    }

    /// Schedules keys for gradual removal between jobs. Removing many at once would stall all writes.
    pub(super) fn remove_later(&self, leftovers: Vec<Vec<u8>>) -> Result<(), LogError> {
        self.send(Job {
            steps: Vec::new(),
            leftovers,
            done: None,
        })
    }

    fn send(&self, job: Job) -> Result<(), LogError> {
        let queue = self.queue.as_ref().ok_or(LogError::Closed)?;
        queue.try_send(job).map_err(|_| LogError::Closed)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.queue = None;
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Purged keys awaiting background removal.
#[derive(Default)]
struct Leftovers(VecDeque<Vec<u8>>);

impl Leftovers {
    fn remove_some(&mut self, disk: &dyn Disk) -> Result<(), DiskError> {
        let mut some = self.0.drain(..LEFTOVERS_STEP.min(self.0.len()));
        some.try_for_each(|key| disk.write(Vec::new(), vec![key]))
    }

    /// Waits for the next job, and removes purged keys while idle.
    fn next_job(&mut self, disk: &dyn Disk, jobs: &Receiver<Job>) -> Option<Job> {
        while !self.0.is_empty() {
            match jobs.recv_timeout(LEFTOVERS_PAUSE) {
                Ok(job) => return Some(job),
                Err(RecvTimeoutError::Disconnected) => return None,
                Err(RecvTimeoutError::Timeout) => {
                    // Flush, because the disk may move live data and reuse its old location.
                    if let Err(error) = self.remove_some(disk).and_then(|()| disk.flush()) {
                        // The next write fails too, and its caller gets the error.
                        tracing::warn!(
                            code = "raft_purge_failed", %error,
                            "failed to remove purged log entries; they remain until the next start"
                        );
                        self.0.clear();
                    }
                }
            }
        }
        jobs.recv().ok()
    }
}

fn write_all(disk: &dyn Disk, clock: &Clock, jobs: &Receiver<Job>, stats: &Mutex<FlushStats>) {
    let mut leftovers = Leftovers::default();
    while let Some(first) = leftovers.next_job(disk, jobs) {
        let mut waiting = Vec::new();
        let mut written = Ok(());
        let group = std::iter::once(first).chain(jobs.try_iter().take(GROUP_MAX - 1));
        for job in group {
            waiting.extend(job.done);
            leftovers.0.extend(job.leftovers);
            for (put, remove) in job.steps {
                written = written.and_then(|()| disk.write(put, remove));
            }
        }
        if waiting.is_empty() && written.is_ok() {
            continue;
        }
        let flushing = clock.stopwatch();
        let outcome = written.and_then(|()| disk.flush());
        let took = flushing.elapsed();
        stats.lock().record(to_micros(took));
        metrics::histogram!("ultrakv_raft_flush_seconds").record(took.as_secs_f64());
        let outcome = outcome.and_then(|()| {
            for done in waiting.drain(..) {
                let _ = done.send(Ok(()));
            }
            leftovers.remove_some(disk)
        });
        if let Err(error) = outcome {
            tracing::error!(code = "raft_log_failed", %error, "the Raft log store failed; this member is stopping");
            // The durable state is now unknown, so stop writing. Later jobs find the queue closed.
            for done in waiting {
                let _ = done.send(Err(LogError::Disk(DiskError {
                    doing: error.doing,
                    source: error.source.kind().into(),
                })));
            }
            return;
        }
    }
}
