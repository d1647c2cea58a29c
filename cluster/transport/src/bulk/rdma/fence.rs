//! A queue pair that owns the memory of its transfer.
//!
//! A device goes on after its caller has given up: an abandoned read lands late, and a peer reads reused pages without an error. So a
//! transfer takes the queue pair and the memory, and returns them only if it succeeds. On an error, a timeout or a cancellation, the
//! memory is released after the queue pair is fenced, and never if that fails.

use std::future::poll_fn;
use std::io;
use std::mem::ManuallyDrop;
use std::sync::Arc;

use tokio::task::spawn_blocking;

use super::device::{Endpoint, Extent, QueuePair, READS_MAX, Rail};

/// A queue pair without a transfer.
pub(crate) struct Connection {
    pub(super) rail: Arc<Rail>,
    queue_pair: Box<dyn QueuePair>,
}

impl Connection {
    pub(crate) async fn new(rail: &Arc<Rail>) -> io::Result<Self> {
        let rail = Arc::clone(rail);
        let create = move || {
            let queue_pair = rail.device.queue_pair()?;
            Ok(Self { rail, queue_pair })
        };
        spawn_blocking(create).await?
    }

    pub(crate) fn endpoint(&self) -> Endpoint {
        self.queue_pair.endpoint()
    }

    pub(crate) async fn connect(mut self, remote: Endpoint) -> io::Result<Self> {
        spawn_blocking(move || self.queue_pair.connect(remote).map(|()| self)).await?
    }

    /// Reads from the peer's extents into own ones, which `memory` keeps valid and registered.
    pub(crate) async fn read<T: Send + 'static>(
        self,
        reads: &[(Extent, Extent)],
        memory: T,
    ) -> io::Result<(Self, T)> {
        let mut transfer = Fenced(Some((self, memory)));
        if let Some((Self { queue_pair, .. }, _)) = &mut transfer.0 {
            for batch in reads.chunks(READS_MAX) {
                queue_pair.post(batch)?;
                poll_fn(|context| queue_pair.poll_completed(context)).await?;
            }
        }
        transfer.0.take().ok_or(io::ErrorKind::NotConnected.into())
    }

    /// Keeps `memory` for the peer to read during `offer`, whose result is whether the peer has finished doing so.
    pub(crate) async fn expose<T: Send + 'static, E>(
        self,
        memory: T,
        offer: impl Future<Output = Result<bool, E>>,
    ) -> Result<Option<Self>, E> {
        let mut transfer = Fenced(Some((self, memory)));
        let is_finished = offer.await?;
        let finished = transfer.0.take_if(|_| is_finished);
        Ok(finished.map(|(connection, _)| connection))
    }
}

/// A transfer that the device may still be working on.
struct Fenced<T: Send + 'static>(Option<(Connection, T)>);

impl<T: Send + 'static> Drop for Fenced<T> {
    fn drop(&mut self) {
        let Some((Connection { queue_pair, rail }, memory)) = self.0.take() else {
            return;
        };
        let memory = ManuallyDrop::new(memory);
        let fence = move || {
            if queue_pair.fence() {
                drop(ManuallyDrop::into_inner(memory));
            } else {
                let device = rail.device.name();
                tracing::error!(
                    code = "rdma_memory_lost",
                    device,
                    "an RDMA device did not stop a transfer, whose memory is lost until a restart"
                );
            }
        };
        // There is at most one for each connection. Unlike a task, a thread also runs while the runtime shuts down.
        let thread = std::thread::Builder::new().name("rdma-fence".to_owned());
        if let Err(error) = thread.spawn(fence) {
            tracing::error!(code = "rdma_memory_lost", %error, "failed to stop an RDMA transfer, whose memory is lost until a restart");
        }
    }
}
