//! Hands connections that speak the binary protocol to its handler, under the same limits and shutdown as HTTP connections.

use std::net::IpAddr;
use std::sync::Arc;

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use ultrakv_actors::clock::Deadline;

use super::activity::{Activity, InProgress, Phase};
use super::connection::{ConnectionPlan, time_up, when_woken};

/// A byte stream in both directions.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send + Sync {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send + Sync> Stream for T {}

/// How a client is connected.
pub enum Transport {
    /// A connection by TCP, with or without TLS.
    Network(Box<dyn Stream>),
    /// A connection by the Unix socket.
    Local(UnixStream),
}

/// Serves the binary protocol.
pub trait BinaryHandler: Send + Sync {
    /// Serves one connection to its end. The future is dropped when the connection's time is up.
    fn serve(&self, transport: Transport, client: Client) -> BoxFuture<'static, ()>;
}

/// The listener's side of one connection.
#[derive(Debug)]
pub struct Client {
    /// The client's address; loopback for the Unix socket.
    pub address: IpAddr,
    activity: Arc<Activity>,
}

impl Client {
    /// Marks the connection as busy until the result is dropped. It is closed if that takes much longer than the deadline.
    #[must_use]
    pub fn begin(&self, deadline: Deadline) -> InProgress {
        self.activity.begin(deadline)
    }

    /// Sets whether the connection stays open however long it is idle. It can still be closed to admit another one.
    pub fn keep_open(&self, is_kept: bool) {
        self.activity.keep_open(is_kept);
    }
}

/// Runs the handler until the connection ends, its time is up, or the listener closes and no request is in progress.
pub(super) async fn serve(
    transport: Transport,
    address: IpAddr,
    plan: &ConnectionPlan,
    activity: Arc<Activity>,
    header_deadline: Deadline,
) {
    let Some(handler) = &plan.binary else { return };
    let client = Client {
        address,
        activity: Arc::clone(&activity),
    };
    let ended = async {
        tokio::select! {
            _ = time_up(&activity, &plan.clock, header_deadline) => return,
            () = plan.draining.cancelled() => {}
        }
        while matches!(activity.phase(), Phase::Busy(_)) {
            activity.changed().await;
        }
    };
    tokio::select! {
        biased;
        () = handler.serve(transport, client) => {}
        _ = when_woken(plan.dropping.run_until_cancelled(ended)) => {}
    }
}
