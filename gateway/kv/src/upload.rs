//! Receives one block from any transport, straight into reserved pages where that is possible.
//!
//! Reserved pages are taken from the cache before the bytes are there, so they are lent only to fast senders, and only a quarter
//! of the budget at a time. A sender that slows down is moved to the heap, where it costs what it has really sent and holds up
//! no other. Blocks that need a codec or belong to another node are collected on the heap from the start.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use ultrakv_actors::clock::Deadline;
use ultrakv_actors::{Admission, BlockPut, BlockWriter, Domain, PutError, RequestError, Stored};
use ultrakv_cache::{Checksum, PutRefusal};
use ultrakv_cluster::block::Ack;
use ultrakv_gateway_core::limits::body_too_slow;
use ultrakv_gateway_core::problem::Problem;

use crate::KvState;

/// A sender is fast while it delivers `STRIDE_BYTES` within `STRIDE_TIME`.
const STRIDE_BYTES: usize = 1 << 20;
const STRIDE_TIME: Duration = Duration::from_millis(250);
/// An upload waits for its share of the quarter a millisecond for so many bytes, and two seconds at most. Then it goes to the
/// heap, where small blocks cost little.
const SHARE_WAIT_BYTES_PER_MS: u64 = 16 << 10;
const SHARE_WAIT_MS_MAX: u64 = 2_000;
/// Bytes of all uploads and long frames on the heap.
const HEAP_BYTES_MAX: usize = 512 << 20;
/// How often, and after what pause, a block is offered again to a shard that other transfers keep full.
const RETRIES_MAX: u32 = 50;
const RETRY_PAUSE: Duration = Duration::from_millis(10);

/// Where a block's bytes come from.
pub(crate) trait Source: Send {
    /// Reads at least one byte into `buffer`, which is not empty, and returns how many.
    fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<Result<usize, Problem>>;
}

/// A block that is already in memory.
impl Source for Bytes {
    fn poll_read(
        &mut self,
        _context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<Result<usize, Problem>> {
        let length = buffer.len().min(self.len());
        self.copy_to_slice(buffer.split_at_mut(length).0);
        Poll::Ready(Ok(length))
    }
}

/// The node-wide bounds on bytes that are being received.
#[derive(Clone)]
pub(crate) struct Pools {
    fast_kib: Arc<Semaphore>,
    fast_kib_max: u32,
    heap_bytes: Arc<Semaphore>,
}

impl Pools {
    pub(crate) fn new(budget_bytes: u64) -> Self {
        let fast_kib_max = kib(budget_bytes / 4).max(1);
        let permits = usize::try_from(fast_kib_max).unwrap_or(Semaphore::MAX_PERMITS);
        Self {
            fast_kib: Arc::new(Semaphore::new(permits)),
            fast_kib_max,
            heap_bytes: Arc::new(Semaphore::new(HEAP_BYTES_MAX)),
        }
    }

    async fn share(&self, bytes: u64) -> Option<OwnedSemaphorePermit> {
        let share =
            Arc::clone(&self.fast_kib).acquire_many_owned(kib(bytes).min(self.fast_kib_max));
        let wait = Duration::from_millis((bytes / SHARE_WAIT_BYTES_PER_MS).min(SHARE_WAIT_MS_MAX));
        timeout(wait, share).await.ok()?.ok()
    }

    /// Adds `bytes` of the heap to what `held` covers.
    pub(crate) fn take_heap(
        &self,
        bytes: usize,
        held: &mut Option<OwnedSemaphorePermit>,
    ) -> Result<(), Problem> {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let Ok(more) = Arc::clone(&self.heap_bytes).try_acquire_many_owned(bytes) else {
            return Err(Problem::busy(
                "the memory for blocks in transit is exhausted",
            ));
        };
        match held {
            Some(held) => held.merge(more),
            None => *held = Some(more),
        }
        Ok(())
    }
}

fn kib(bytes: u64) -> u32 {
    u32::try_from(bytes.div_ceil(1 << 10)).unwrap_or(u32::MAX)
}

/// Where the bytes go.
enum Sink {
    Pages(Box<BlockWriter>),
    /// Can be longer than what was received.
    Heap(Vec<u8>),
    /// The outcome is known already; the bytes only pass through this buffer.
    Discard(Stored, Vec<u8>),
}

/// One block on its way in. Dropping it stores nothing.
pub(crate) struct Upload<'a> {
    state: &'a KvState,
    domain: &'a Domain,
    put: BlockPut,
    ack: Ack,
    deadline: Deadline,
    sink: Sink,
    length: usize,
    received: usize,
    /// The checksum that the client can compute; none if it sends none.
    checksum: Option<Checksum>,
    /// Held while the sender is fast.
    share: Option<OwnedSemaphorePermit>,
    heap: Option<OwnedSemaphorePermit>,
}

impl<'a> Upload<'a> {
    /// Finds room for the block that `put` describes. Its header is unsealed and its payload empty.
    pub(crate) async fn begin(
        state: &'a KvState,
        domain: &'a Domain,
        put: BlockPut,
        ack: Ack,
        deadline: Deadline,
    ) -> Result<Self, PutError> {
        let share = state.pools.share(put.header.payload_bytes).await;
        let admission = if share.is_some() && ack != Ack::Committed {
            retry(state, deadline, || {
                state.cluster.reserve(domain, &put, deadline)
            })
            .await?
        } else {
            None
        };
        let (sink, share) = match admission {
            Some(Admission::Pages(writer)) => (Sink::Pages(writer), share),
            Some(Admission::Settled(stored)) => (Sink::Discard(stored, Vec::new()), None),
            None => (Sink::Heap(Vec::new()), share),
        };
        Ok(Self {
            state,
            domain,
            length: usize::try_from(put.header.payload_bytes).unwrap_or(usize::MAX),
            put,
            ack,
            deadline,
            sink,
            received: 0,
            checksum: None,
            share,
            heap: None,
        })
    }

    /// The outcome, if it does not depend on the bytes.
    pub(crate) const fn settled(&self) -> Option<Stored> {
        match self.sink {
            Sink::Discard(stored, _) => Some(stored),
            Sink::Pages(_) | Sink::Heap(_) => None,
        }
    }

    /// Whether a commit only has to tell the shard, and the block is so small that this is much of its cost.
    pub(crate) const fn is_quick_to_commit(&self) -> bool {
        matches!(self.sink, Sink::Pages(_)) && self.length <= STRIDE_BYTES
    }

    /// Reads the whole block. It gives up if no byte arrives for `stall`. With `is_checked` it also computes the checksum
    /// that [`Self::check`] compares.
    pub(crate) async fn receive(
        &mut self,
        source: &mut dyn Source,
        is_checked: bool,
        stall: Duration,
    ) -> Result<(), Problem> {
        self.checksum = is_checked.then(Checksum::default);
        loop {
            let is_fast = self.share.is_some();
            let (stride, wait) = if is_fast {
                (STRIDE_BYTES, STRIDE_TIME)
            } else {
                (1, stall)
            };
            let until = self.length.min(self.received + stride);
            match timeout(
                wait,
                poll_fn(|context| self.poll_until(context, source, until)),
            )
            .await
            {
                Ok(read) => read?,
                Err(_) if is_fast => self.slow_down()?,
                Err(_) => return Err(body_too_slow()),
            }
            if self.received == self.length {
                return Ok(());
            }
            // Shared memory is always ready, and other tasks must get their turn.
            tokio::task::yield_now().await;
        }
    }

    /// Waits for something else of the sender's, without holding pages for long.
    pub(crate) async fn wait_for<T>(
        &mut self,
        sent: impl Future<Output = Result<T, Problem>>,
    ) -> Result<T, Problem> {
        let mut sent = pin!(sent);
        if let Ok(outcome) = timeout(STRIDE_TIME, &mut sent).await {
            return outcome;
        }
        self.slow_down()?;
        sent.await
    }

    /// Compares what was received with the client's XXH3-64 of it.
    pub(crate) fn check(&self, expected: u64) -> Result<(), Problem> {
        if self.checksum.as_ref().map(Checksum::finish) == Some(expected) {
            return Ok(());
        }
        let detail = "the received bytes do not match the checksum";
        Err(Problem::bad_request("checksum_mismatch", detail)
            .hint(
                "send the block again; if this persists, check the client's XXH3-64 implementation",
            )
            .documented_as("E004"))
    }

    /// Stores what was received.
    pub(crate) async fn commit(self) -> Result<Stored, PutError> {
        let mut payload = match self.sink {
            Sink::Pages(writer) => return writer.commit(self.deadline).await,
            Sink::Discard(stored, _) => return Ok(stored),
            Sink::Heap(payload) => payload,
        };
        payload.truncate(self.received);
        let mut put = self.put;
        let mut checksum = put.header.begin_checksum(&put.address.key);
        for chunk in payload.chunks(Checksum::CHUNK_BYTES) {
            checksum.update(chunk);
            tokio::task::consume_budget().await;
        }
        put.header.checksum = checksum.finish();
        put.payload = payload.into();
        let (cluster, deadline) = (&self.state.cluster, self.deadline);
        let put = || cluster.put_with(self.domain, put.clone(), self.ack, deadline);
        retry(self.state, deadline, put).await
    }

    fn poll_until(
        &mut self,
        context: &mut Context<'_>,
        source: &mut dyn Source,
        until: usize,
    ) -> Poll<Result<(), Problem>> {
        while self.received < until {
            let wanted = (self.length - self.received).min(Checksum::CHUNK_BYTES);
            let mut polled = Poll::Pending;
            let mut read = |buffer: &mut [u8]| {
                polled = source.poll_read(context, buffer);
                let Poll::Ready(Ok(length)) = polled else {
                    return 0;
                };
                if let Some(checksum) = &mut self.checksum {
                    checksum.update(buffer.split_at(length).0);
                }
                length
            };
            match &mut self.sink {
                Sink::Pages(writer) => writer
                    .write_with(read)
                    .map_err(|error| device_failed(&error))?,
                Sink::Heap(payload) => {
                    let end = self.received + wanted;
                    self.state
                        .pools
                        .take_heap(end - payload.len(), &mut self.heap)?;
                    payload.resize(end, 0);
                    read(payload.split_at_mut(self.received).1);
                }
                Sink::Discard(_, buffer) => {
                    buffer.resize(wanted, 0);
                    read(buffer);
                }
            }
            self.received += ready!(polled)?;
        }
        Poll::Ready(Ok(()))
    }

    /// Gives up the pages and the share of a sender that is not fast.
    fn slow_down(&mut self) -> Result<(), Problem> {
        self.sink = match std::mem::replace(&mut self.sink, Sink::Heap(Vec::new())) {
            Sink::Pages(writer) => {
                self.state.pools.take_heap(self.received, &mut self.heap)?;
                Sink::Heap(
                    writer
                        .into_written()
                        .map_err(|error| device_failed(&error))?,
                )
            }
            sink => sink,
        };
        self.share = None;
        Ok(())
    }
}

fn device_failed(error: &impl ToString) -> Problem {
    Problem::unavailable("device_failed", error.to_string())
}

/// Tries again for a moment while a shard is kept full, which transfers in progress do for as long as they last.
async fn retry<T, F: Future<Output = Result<T, PutError>>>(
    state: &KvState,
    deadline: Deadline,
    attempt: impl Fn() -> F,
) -> Result<T, PutError> {
    for _ in 0..RETRIES_MAX {
        match attempt().await {
            Err(PutError::Refused(PutRefusal::NoRoom) | PutError::Request(RequestError::Busy))
                if state.clock.remaining(deadline) > 2 * RETRY_PAUSE =>
            {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
            outcome => return outcome,
        }
    }
    attempt().await
}
