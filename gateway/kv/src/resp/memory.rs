//! Bounds the buffers of each connection, and of all connections together.

use std::sync::Arc;

use axum::http::StatusCode;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use ultrakv_gateway_core::problem::Problem;
use ultrakv_wire::resp::Reply;

use super::Outcome;
use super::error::failed;

/// All buffers, beyond their free bytes.
pub(super) const TOTAL_BYTES_MAX: usize = 512 << 20;
/// What each buffer may hold whatever the others do, so that small commands always work.
const FREE_BYTES: usize = 32 << 10;
/// A buffer that has more takes nothing further.
const BUFFER_BYTES_MAX: usize = 64 << 20;
/// Buffers larger than `LARGE_BYTES` leave `RESERVED_BYTES` of the total to the smaller ones.
const LARGE_BYTES: usize = 2 << 20;
const RESERVED_BYTES: usize = 128 << 20;

/// The bytes of one buffer, counted against the limits.
pub(super) struct Budget {
    total: Arc<Semaphore>,
    bytes: usize,
    permit: Option<OwnedSemaphorePermit>,
}

impl Budget {
    pub(super) fn new(total: &Arc<Semaphore>) -> Self {
        Self {
            total: Arc::clone(total),
            bytes: 0,
            permit: None,
        }
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn add(&mut self, more: usize) -> Outcome<()> {
        let bytes = self.bytes.saturating_add(more);
        let needed = bytes.saturating_sub(self.bytes.max(FREE_BYTES));
        if needed > 0 {
            self.acquire(needed, bytes > LARGE_BYTES)?;
        }
        self.bytes = bytes;
        Ok(())
    }

    /// The reply, if there is room for it.
    pub(super) fn hold(&mut self, reply: Reply) -> Outcome {
        self.add(reply.held_bytes())?;
        Ok(reply)
    }

    /// Starts from zero. Returns whether the buffer was large, and so must be freed.
    pub(super) fn clear(&mut self) -> bool {
        self.bytes = 0;
        self.permit.take().is_some()
    }

    fn acquire(&mut self, needed: usize, is_large: bool) -> Outcome<()> {
        if self.bytes > BUFFER_BYTES_MAX {
            let detail = "a reply, a transaction or the unread commands exceed 64 MiB";
            return Err(failed(
                Problem::new(StatusCode::PAYLOAD_TOO_LARGE, "buffer_full", detail)
                    .hint("name fewer keys in one command, or use SCAN in place of KEYS"),
            ));
        }
        let busy = || failed(Problem::busy("the memory for connections is exhausted"));
        if is_large && self.total.available_permits() < needed.saturating_add(RESERVED_BYTES) {
            return Err(busy());
        }
        let needed = u32::try_from(needed).unwrap_or(u32::MAX);
        let Ok(more) = Arc::clone(&self.total).try_acquire_many_owned(needed) else {
            return Err(busy());
        };
        match &mut self.permit {
            Some(permit) => permit.merge(more),
            None => self.permit = Some(more),
        }
        Ok(())
    }
}
