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

/// Connections that are being refused with an answer at the same time.
const REFUSALS_MAX: usize = 64;

/// How long one refusal may take.
const REFUSAL_TIME: Duration = Duration::from_millis(500);

/// Answers connections that got no place.
pub(crate) struct Refuser {
    answer: Arc<[u8]>,
    courtesy: Arc<Semaphore>,
}

impl Refuser {
    /// Sends `other` in place of the 503, on a listener that does not speak HTTP.
    pub(crate) fn new(door: &'static str, other: Option<&[u8]>) -> Self {
        Self {
            answer: match other {
                Some(bytes) => Arc::from(bytes),
                None => answer(door).into_bytes().into(),
            },
            courtesy: Arc::new(Semaphore::new(REFUSALS_MAX)),
        }
    }

    /// Says 503 and closes, or only closes.
    pub(crate) fn refuse(&self, mut stream: TcpStream, tasks: &TaskTracker) {
        let Ok(permit) = Arc::clone(&self.courtesy).try_acquire_owned() else {
            return;
        };
        let answer = Arc::clone(&self.answer);
        tasks.spawn(async move {
            let told = async {
                stream.write_all(&answer).await?;
                stream.shutdown().await?;
                // Closing with unread bytes would reset the connection, and the reset could overtake the answer.
                let mut unread = [0_u8; 1_024];
                while stream.read(&mut unread).await? > 0 {}
                Ok::<(), std::io::Error>(())
            };
            // A client that does not wait for the answer is refused all the same.
            let _ = tokio::time::timeout(REFUSAL_TIME, told).await;
            drop(permit);
        });
    }
}

/// The whole answer: the request was not read, so its shape cannot follow the request's path.
fn answer(door: &str) -> String {
    let problem = Problem::unavailable(
        "connections_full",
        format!("the {door} listener is at its connection limit, and no connection is idle"),
    )
    .hint(
        "reuse connections, retry after the time in Retry-After, or raise limits.connections_max",
    );
    let body = serde_json::to_string(&problem.body(None)).unwrap_or_default();
    format!(
        "HTTP/1.1 503 Service Unavailable\r\ncontent-type: {PROBLEM_JSON}\r\nretry-after: 1\r\n\
         connection: close\r\ncontent-length: {}\r\n\r\n{body}",
        body.len()
    )
}
