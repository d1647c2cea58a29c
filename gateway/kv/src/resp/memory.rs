//! Bounds the buffers of each connection, and of all connections together.

use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{sleep, timeout};
use ultrakv_gateway_core::problem::Problem;

use super::error::failed;
use super::{Outcome, Reply};

/// The limit for the buffers of all Redis connections together, excluding the `FREE_BYTES` of each.
const TOTAL_BYTES_MAX: usize = 512 << 20;
/// The bytes that each buffer may hold regardless of the total, so that small commands always work.
const FREE_BYTES: usize = 32 << 10;
/// A buffer above this size cannot grow further. The largest value fits with its command.
const BUFFER_BYTES_MAX: usize = 65 << 20;
/// Buffers larger than `LARGE_BYTES` leave [`reserved_bytes`] of the total to the smaller ones.
const LARGE_BYTES: usize = 2 << 20;
/// How long a connection that holds buffer memory may stall before it is closed, once half of the reserved bytes is in use.
const SCARCE_STALL: Duration = Duration::from_millis(250);
/// How long a smaller buffer waits for stalled connections to release memory.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// The limit for all buffers in this process. The largest value fits even where memory is short.
pub(super) fn total_bytes() -> usize {
    ultrakv_actors::buffer_limit::pool_bytes(TOTAL_BYTES_MAX).max(2 * BUFFER_BYTES_MAX)
}

fn reserved_bytes() -> usize {
    total_bytes() / 4
}

/// Completes when a connection without progress must give up its memory.
pub(super) async fn until_scarce(total: &Semaphore) {
    sleep(SCARCE_STALL).await;
    while total.available_permits() >= reserved_bytes() / 2 {
        sleep(SCARCE_STALL).await;
    }
}

fn refuse_beyond_limit(bytes: usize) -> Outcome<()> {
    if bytes <= BUFFER_BYTES_MAX {
        return Ok(());
    }
    let detail = "a reply, a transaction or the unread commands exceed 64 MiB";
    Err(failed(Problem::new(
        StatusCode::PAYLOAD_TOO_LARGE,
        "buffer_full",
        detail,
    )))
}

/// The bytes of one buffer of a Redis connection, counted against the memory limits.
pub(super) struct Budget {
    total: Arc<Semaphore>,
    bytes: usize,
    permit: Option<OwnedSemaphorePermit>,
    /// Whether a wait for memory has timed out. A buffer waits in vain only once, however many replies follow.
    has_waited: bool,
}

impl Budget {
    pub(super) fn new(total: &Arc<Semaphore>) -> Self {
        Self {
            total: Arc::clone(total),
            bytes: 0,
            permit: None,
            has_waited: false,
        }
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether this buffer holds part of the memory budget that all connections share.
    pub(super) const fn is_counted(&self) -> bool {
        self.permit.is_some()
    }

    pub(super) fn add(&mut self, more: usize) -> Outcome<()> {
        let (bytes, needed) = self.grown(more);
        if needed > 0 {
            self.acquire(needed, bytes > LARGE_BYTES)?;
        }
        self.bytes = bytes;
        Ok(())
    }

    /// As [`Self::add`], but a smaller buffer waits briefly for memory.
    pub(super) async fn add_soon(&mut self, more: usize) -> Outcome<()> {
        let Err(error) = self.add(more) else {
            return Ok(());
        };
        let ((bytes @ ..=LARGE_BYTES, needed), false) = (self.grown(more), self.has_waited) else {
            return Err(error);
        };
        let needed = u32::try_from(needed).unwrap_or(u32::MAX);
        let permit = timeout(WAIT_MAX, Arc::clone(&self.total).acquire_many_owned(needed));
        let Ok(Ok(permit)) = Box::pin(permit).await else {
            self.has_waited = true;
            return Err(error);
        };
        self.keep(permit);
        self.bytes = bytes;
        Ok(())
    }

    /// Returns the buffer's size after adding `more` bytes, and how many of those must come from the shared budget.
    fn grown(&self, more: usize) -> (usize, usize) {
        let bytes = self.bytes.saturating_add(more);
        (bytes, bytes.saturating_sub(self.bytes.max(FREE_BYTES)))
    }

    /// Adds a reply to the budget and returns it, or fails if it does not fit.
    pub(super) fn hold(&mut self, reply: Reply) -> Outcome {
        // A buffer's last item may take it beyond the limit, and so may the last of a list.
        let last = match &reply {
            Reply::Array(items) => items.last().map_or(0, Reply::held_bytes),
            _ => 0,
        };
        let others = reply.held_bytes() - last;
        // Such a reply never fits, so its error must not suggest a retry.
        if matches!(reply, Reply::Array(_)) {
            refuse_beyond_limit(others)?;
        }
        self.add(others)?;
        self.add(last)?;
        Ok(reply)
    }

    /// Takes over another buffer's bytes and permit.
    pub(super) fn absorb(&mut self, other: Self) {
        self.bytes = self.bytes.saturating_add(other.bytes);
        if let Some(permit) = other.permit {
            self.keep(permit);
        }
    }

    /// Resets the budget. Returns whether the buffer was large, and so must be freed.
    pub(super) fn clear(&mut self) -> bool {
        self.bytes = 0;
        self.has_waited = false;
        self.permit.take().is_some()
    }

    fn acquire(&mut self, needed: usize, is_large: bool) -> Outcome<()> {
        refuse_beyond_limit(self.bytes)?;
        let busy = || failed(Problem::busy("the memory for connections is exhausted"));
        if is_large && self.total.available_permits() < needed.saturating_add(reserved_bytes()) {
            return Err(busy());
        }
        let needed = u32::try_from(needed).unwrap_or(u32::MAX);
        let Ok(more) = Arc::clone(&self.total).try_acquire_many_owned(needed) else {
            return Err(busy());
        };
        self.keep(more);
        Ok(())
    }

    fn keep(&mut self, more: OwnedSemaphorePermit) {
        match &mut self.permit {
            Some(permit) => permit.merge(more),
            None => self.permit = Some(more),
        }
    }
}
