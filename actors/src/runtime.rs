//! The runtime for entry traffic: Redis clients, and the links that replicate entries.

use std::sync::LazyLock;

use tokio::runtime::{Builder, Handle, Runtime};

/// The Tokio runtime for small entry requests. It lasts as long as the process, because its tasks start timers of the shards.
static RUNTIME: LazyLock<Option<Runtime>> = LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let mut builder = Builder::new_multi_thread();
    builder
        .worker_threads(
            crate::buffer_limit::threads_max()
                .unwrap_or(cores)
                .div_ceil(2),
        )
        .thread_name("resp");
    builder.enable_all().build().ok()
});

/// Returns the runtime for small entry requests, which has a thread for half of the cores. Waking another thread costs more than
/// such a request, so a few busy threads are faster than many that sleep.
///
/// # Panics
/// If the threads cannot be started and the caller is not in a runtime, which would be used instead.
#[must_use]
pub fn entry_runtime() -> Handle {
    let runtime = RUNTIME.as_ref();
    runtime.map_or_else(Handle::current, |it| it.handle().clone())
}
