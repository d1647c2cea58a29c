//! The control-plane runtime: Raft, tenures and the QUIC transport run on their own threads, at a higher priority where the
//! system allows it.
//!
//! Heartbeats thus never wait behind computing, copying or serving, and a fully loaded node is not declared dead. Nothing
//! long-running may run on these threads.

use std::future::Future;
use std::io;
use std::sync::Once;

use tokio::runtime::{Builder, Handle, Runtime};

/// The number of threads of the control runtime: two, so that one is free while the other is busy with a long batch.
const THREADS: usize = 2;
/// The control threads' `nice` value. Setting it needs `CAP_SYS_NICE`, or an `RLIMIT_NICE` of 30.
const NICE: i32 = -10;

/// The runtime for latency-critical control tasks. Dropping it stops its threads without waiting for them.
pub(crate) struct ControlRuntime {
    /// The Tokio runtime; `None` only during the drop.
    runtime: Option<Runtime>,
    handle: Handle,
}

impl ControlRuntime {
    /// Starts the control runtime's threads. Only a cluster member logs that their priority could not be raised: a standalone node has no
    /// peers that could declare it down.
    ///
    /// # Errors
    /// If the threads cannot be created.
    pub(crate) fn start(is_member: bool) -> io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(THREADS)
            .thread_name("control")
            .on_thread_start(move || raise_priority(is_member))
            .enable_all()
            .build()?;
        Ok(Self {
            handle: runtime.handle().clone(),
            runtime: Some(runtime),
        })
    }

    /// Runs a future, and every task that it spawns, on this runtime. Returns `None` if it panicked.
    pub(crate) async fn run<F>(&self, work: F) -> Option<F::Output>
    where
        F: Future + Send + 'static,
        F::Output: Send + 'static,
    {
        self.handle.spawn(work).await.ok()
    }
}

impl Drop for ControlRuntime {
    /// Shuts down in the background, because dropping a runtime blocks until its threads end, which a task must not do.
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Raises the calling thread's priority. On Linux, setting the priority of "this process" affects only the calling thread.
fn raise_priority(is_member: bool) {
    static LOGGED: Once = Once::new();
    if let Err(error) = rustix::process::setpriority_process(None, NICE)
        && is_member
    {
        LOGGED.call_once(|| {
            tracing::info!(
                %error,
                "cannot raise the priority of the consensus threads, so a fully loaded node may be declared down; \
                 set its nice limit to 30 (`ulimit -e`, LimitNICE in systemd, ulimits.nice in Compose) or grant it CAP_SYS_NICE"
            );
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn work_runs_on_its_own_threads_and_they_end_within_a_task() {
        let control = ControlRuntime::start(true).unwrap();
        let name = || std::thread::current().name().map(str::to_owned);
        let ran = control.run(async move {
            let spawned = tokio::spawn(async move { name() });
            spawned.await.unwrap()
        });
        assert_eq!(ran.await, Some(Some("control".to_owned())));
        drop(control);
    }
}
