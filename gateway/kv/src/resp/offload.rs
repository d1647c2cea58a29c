//! Keeps work on large values from delaying the other tasks of the Redis threads. Those include replication, and a replica that is
//! silent for a second is removed.

use std::sync::LazyLock;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::sync::Semaphore;

/// Work on this many bytes or more gets a thread of its own.
pub(super) const INLINE_BYTES_MAX: usize = 64 << 10;
/// Work on this many bytes counts as one step of the task's scheduling budget.
const STEP_BYTES: usize = 1 << 10;

/// One permit for each core, so that the runtime's threads are not crowded out.
static THREADS: LazyLock<Semaphore> =
    LazyLock::new(|| Semaphore::new(std::thread::available_parallelism().map_or(1, usize::from)));

/// Runs work whose duration grows with `bytes`.
pub(super) async fn run<T>(bytes: usize, work: impl FnOnce() -> T) -> T {
    if bytes >= INLINE_BYTES_MAX && Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread
    {
        let _permit = THREADS.acquire().await;
        return tokio::task::block_in_place(work);
    }
    for _ in 0..bytes.min(INLINE_BYTES_MAX) / STEP_BYTES {
        tokio::task::consume_budget().await;
    }
    work()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_during_work_on_a_large_value() {
        let (sender, receiver) = std::sync::mpsc::channel();
        let work = super::run(super::INLINE_BYTES_MAX, move || {
            tokio::spawn(async move { sender.send(()) });
            receiver.recv_timeout(Duration::from_secs(60))
        });
        assert_eq!(tokio::spawn(work).await.unwrap(), Ok(()));
    }
}
