//! Background loops that belong to a handle: restarted when they panic, and stopped with the handle.

use std::panic::AssertUnwindSafe;
use std::time::Duration;

use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::task::JoinSet;

/// Delay before a loop that panicked is restarted.
const RESTART_DELAY: Duration = Duration::from_millis(100);

/// The background loops of one Raft handle. Dropping it ends them; [`Loops::stop`] also waits for their end.
#[derive(Debug, Default)]
pub(crate) struct Loops(Mutex<JoinSet<()>>);

impl Loops {
    /// Spawns a loop and restarts it after each panic, until it returns.
    pub(crate) fn supervise<F, L>(&self, name: &'static str, mut start: F)
    where
        F: FnMut() -> L + Send + 'static,
        L: Future<Output = ()> + Send + 'static,
    {
        self.0.lock().spawn(async move {
            while AssertUnwindSafe(start()).catch_unwind().await.is_err() {
                tracing::error!(
                    code = "panic",
                    name,
                    "a cluster background loop panicked; restarting it"
                );
                metrics::counter!("ultrakv_cluster_loop_panics_total", "loop" => name).increment(1);
                tokio::time::sleep(RESTART_DELAY).await;
            }
        });
    }

    /// Aborts every loop and waits until all have ended.
    pub(crate) async fn stop(&self) {
        let mut tasks = std::mem::take(&mut *self.0.lock());
        tasks.shutdown().await;
    }
}
