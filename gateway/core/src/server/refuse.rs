//! Sends a 503 to connections beyond the connection limit.
//!
//! At most [`REFUSALS_MAX`] connections at a time get this response. The rest are just closed, so that refusals cannot exhaust
//! the node during a flood.

use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio_util::task::TaskTracker;

use crate::problem::{PROBLEM_JSON, Problem};

/// The maximum number of refusal responses being sent at the same time.
const REFUSALS_MAX: usize = 64;

/// How long one refusal may take.
const REFUSAL_TIME: Duration = Duration::from_millis(500);

/// Sends a refusal to connections that got no permit.
pub(crate) struct Refuser {
    response: Arc<[u8]>,
    permits: Arc<Semaphore>,
}

impl Refuser {
    /// Creates a refuser that responds with an HTTP 503, or with the bytes of `other` on a listener that does not speak HTTP.
    pub(crate) fn new(listener: &'static str, other: Option<&[u8]>) -> Self {
        Self {
            response: match other {
                Some(bytes) => Arc::from(bytes),
                None => response(listener).into_bytes().into(),
            },
            permits: Arc::new(Semaphore::new(REFUSALS_MAX)),
        }
    }

    /// Sends the refusal and closes the connection, or only closes it if too many refusals are in progress.
    pub(crate) fn refuse(&self, mut stream: TcpStream, tasks: &TaskTracker) {
        let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() else {
            return;
        };
        let response = Arc::clone(&self.response);
        tasks.spawn(async move {
            let send = async {
                stream.write_all(&response).await?;
                stream.shutdown().await?;
                // Closing with unread bytes would reset the connection, and the reset could overtake the response.
                let mut unread = [0_u8; 1_024];
                while stream.read(&mut unread).await? > 0 {}
                Ok::<(), std::io::Error>(())
            };
            // A client that does not wait for the response is still refused.
            let _ = tokio::time::timeout(REFUSAL_TIME, send).await;
            drop(permit);
        });
    }
}

/// Returns the complete 503 response. The request is not read, so the error format cannot depend on its path.
fn response(listener: &str) -> String {
    let problem = Problem::unavailable(
        "connections_full",
        format!("the {listener} listener is at its connection limit, and no connection is idle"),
    );
    let body = serde_json::to_string(&problem.body(None)).unwrap_or_default();
    format!(
        "HTTP/1.1 503 Service Unavailable\r\ncontent-type: {PROBLEM_JSON}\r\nretry-after: 1\r\n\
         connection: close\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )
}
