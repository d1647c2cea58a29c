//! Receives a block, or a run of small ones, from any transport, directly into reserved pages where possible.
//!
//! Pages are reserved before the bytes arrive, so only fast senders get them, and only a quarter of the budget at a time. A sender
//! that slows down is moved to the heap, where it uses memory only for the bytes received and delays no other sender. Blocks that
//! need a codec or belong to another node go to reused buffers instead of pages.

mod gpu;
mod parallel;
mod parts;
mod pools;

use std::cell::RefCell;
use std::future::poll_fn;
use std::pin::pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout, timeout_at};
use ultrakv_actors::clock::Deadline;
use ultrakv_actors::device::Buffer;
use ultrakv_actors::{Admission, BlockPut, BlockWriter, PutError, RequestError, Stored};
use ultrakv_base::to_usize;
use ultrakv_cache::{Checksum, PutRefusal};
use ultrakv_cluster::block::ChainWriter;
use ultrakv_gateway_core::limits::body_too_slow;
use ultrakv_gateway_core::problem::Problem;

pub(crate) use self::parts::UploadPart;
pub(crate) use self::pools::Pools;
use crate::KvState;

/// The size of a stride, the unit of an upload's progress. A sender counts as fast while it delivers each within `STRIDE_TIME`.
pub(crate) const STRIDE_BYTES: usize = 1 << 20;
const STRIDE_TIME: Duration = Duration::from_millis(250);
/// How often an upload is retried while other transfers keep a shard full.
const RETRIES_MAX: u32 = 50;
const RETRY_PAUSE: Duration = Duration::from_millis(10);

thread_local! {
    /// A staging buffer for bytes that go to reserved pages. It stays in the CPU cache, so the kernel writes it and the checksums
    /// read it faster than the pages.
    static RECEIVE_BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; Checksum::CHUNK_BYTES]);
}

/// The source of an uploaded block's bytes.
pub(crate) trait Source: Send {
    /// Reads at least one byte into `buffer`, which is not empty, and returns how many.
    fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<Result<usize, Problem>>;

    /// Copies at least one byte into `pages` and adds it to the checksum, in one pass, and returns how many. None if it cannot.
    fn copy_at_once(&mut self, _pages: &mut [u8], _checksum: &mut Checksum) -> Option<usize> {
        None
    }
}

/// A block that is already in memory.
impl Source for Bytes {
    fn poll_read(
        &mut self,
        _context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<Result<usize, Problem>> {
        let length = buffer.len().min(self.len());
        self.copy_to_slice(&mut buffer[..length]);
        Poll::Ready(Ok(length))
    }

    fn copy_at_once(&mut self, pages: &mut [u8], checksum: &mut Checksum) -> Option<usize> {
        let piece = self.split_to(pages.len().min(self.len()));
        checksum.copy(&piece, pages);
        Some(piece.len())
    }
}

/// The destination of an uploaded block's bytes.
enum Sink {
    Pages(Box<BlockWriter>),
    /// A buffer of the block's length, and the checksum of the bytes received.
    Buffer(Buffer, Box<Checksum>),
    /// A heap buffer, which can be longer than the bytes received.
    Heap(Vec<u8>),
    /// The block's outcome is known already, so the uploaded bytes are dropped.
    Discard(Stored),
}

/// One block of an upload.
struct Incoming {
    sink: Sink,
    length: usize,
    received: usize,
}

/// An upload of consecutive blocks. Dropping it stores nothing.
pub(crate) struct Upload<'a> {
    state: &'a KvState,
    /// The blocks' write requests, with unsealed headers and empty payloads.
    puts: Vec<BlockPut>,
    blocks: Vec<Incoming>,
    /// The index of the block that is being received.
    current: usize,
    deadline: Deadline,
    /// The running checksum to compare with the client's; `None` if the client sends none.
    checksum: Option<Checksum>,
    /// The upload's share of the reservable memory, held while the sender is fast.
    share: Option<OwnedSemaphorePermit>,
    /// The deadline for the current `STRIDE_BYTES` of the upload. A sender that misses it counts as slow and is buffered on the heap.
    stride_ends: Instant,
    heap: Option<OwnedSemaphorePermit>,
}

impl<'a> Upload<'a> {
    /// Begins the upload of the leading blocks of a run of a chain. [`Self::len`] returns how many were accepted. Without
    /// `writer`, it reserves no pages.
    pub(crate) async fn begin(
        state: &'a KvState,
        writer: Option<&ChainWriter>,
        run: Vec<BlockPut>,
        deadline: Deadline,
    ) -> Result<Self, PutError> {
        let share = state
            .pools
            .share(run.iter().map(|put| put.header.payload_bytes).sum())
            .await;
        let mut admissions = None;
        if share.is_some()
            && let Some(writer) = writer
        {
            admissions = retry(state, deadline, || writer.reserve(&run, deadline)).await?;
        }
        Ok(Self::new(state, run, admissions, share, deadline))
    }

    fn new(
        state: &'a KvState,
        mut puts: Vec<BlockPut>,
        admissions: Option<Vec<Admission>>,
        share: Option<OwnedSemaphorePermit>,
        deadline: Deadline,
    ) -> Self {
        puts.truncate(admissions.as_ref().map_or(usize::MAX, Vec::len));
        let mut admissions = admissions.into_iter().flatten();
        let mut heap = None;
        let blocks = puts.iter().map(|put| {
            let length = to_usize(put.header.payload_bytes);
            let sink = match admissions.next() {
                Some(Admission::Pages(writer)) => Sink::Pages(writer),
                Some(Admission::Settled(stored)) => Sink::Discard(stored),
                None => {
                    let buffer = share
                        .as_ref()
                        .and_then(|_| state.pools.take_buffer(length, &mut heap));
                    let checksum = || Box::new(put.header.begin_checksum(&put.address.key));
                    buffer.map_or(Sink::Heap(Vec::new()), |it| Sink::Buffer(it, checksum()))
                }
            };
            Incoming {
                sink,
                length,
                received: 0,
            }
        });
        let blocks: Vec<Incoming> = blocks.collect();
        let keeps_nothing = blocks.iter().all(|it| matches!(it.sink, Sink::Discard(_)));
        Self {
            state,
            share: if keeps_nothing { None } else { share },
            puts,
            blocks,
            current: 0,
            deadline,
            checksum: None,
            stride_ends: Instant::now() + STRIDE_TIME,
            heap,
        }
    }

    /// Returns the number of blocks that the upload accepts.
    pub(crate) const fn len(&self) -> usize {
        self.blocks.len()
    }

    /// Whether the next run may be received during this one's commit: it is encoded or sent from buffers, and those are not scarce.
    pub(crate) fn may_overlap(&self) -> bool {
        let mut sinks = self.blocks.iter().map(|block| &block.sink);
        sinks.any(|sink| matches!(sink, Sink::Buffer(..))) && self.state.pools.is_mostly_free()
    }

    /// Goes on to the next block of a run.
    pub(crate) const fn next_block(&mut self) {
        self.current += 1;
    }

    /// The block's outcome, if it does not depend on the bytes.
    pub(crate) fn settled(&self) -> Option<Stored> {
        match self.blocks.get(self.current)?.sink {
            Sink::Discard(stored) => Some(stored),
            Sink::Pages(_) | Sink::Buffer(..) | Sink::Heap(_) => None,
        }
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
        while let Some(block) = self.blocks.get(self.current) {
            let is_fast = self.share.is_some();
            // A fast sender must deliver a stride in time, and a slow one any byte.
            let step = if is_fast { STRIDE_BYTES } else { 1 };
            let until = block.length.min(block.received + step);
            let is_last = until == block.length;
            let wait = if is_fast {
                self.stride_ends.saturating_duration_since(Instant::now())
            } else {
                stall
            };
            match timeout(
                wait,
                poll_fn(|context| self.poll_until(context, source, until)),
            )
            .await
            {
                Ok(read) if is_last => return read,
                Ok(read) => read?,
                Err(_) if is_fast => self.move_to_heap()?,
                Err(_) => return Err(body_too_slow()),
            }
            // Shared memory is always ready, so yield to let other tasks run.
            tokio::task::yield_now().await;
            self.stride_ends = Instant::now() + STRIDE_TIME;
        }
        Ok(())
    }

    /// The bytes of the current block that have yet to be read.
    pub(crate) fn unread_bytes(&self) -> usize {
        self.blocks
            .get(self.current)
            .map_or(0, |block| block.length - block.received)
    }

    /// Awaits other input from the sender. If that outlasts the current stride, the upload frees its pages and moves to a heap buffer.
    pub(crate) async fn wait_for<T>(
        &mut self,
        sent: impl Future<Output = Result<T, Problem>>,
    ) -> Result<T, Problem> {
        let mut sent = pin!(sent);
        if let Ok(outcome) = timeout_at(self.stride_ends, &mut sent).await {
            return outcome;
        }
        self.move_to_heap()?;
        sent.await
    }

    /// Compares what was received with the client's XXH3-64 of it.
    pub(crate) fn check(&self, expected: u64) -> Result<(), Problem> {
        if self.checksum.as_ref().map(Checksum::finish) == Some(expected) {
            return Ok(());
        }
        let detail = "the received bytes do not match the checksum";
        Err(Problem::bad_request("checksum_mismatch", detail))
    }

    /// Stores the first `count` blocks of [`Self::begin`].
    pub(crate) async fn commit(
        mut self,
        writer: &mut ChainWriter,
        count: usize,
    ) -> Result<Vec<Stored>, PutError> {
        self.puts.truncate(count);
        let mut admissions = Vec::new();
        let mut collected = Vec::new();
        for (put, block) in self.puts.iter().zip(self.blocks) {
            admissions.push(match block.sink {
                Sink::Pages(pages) => Some(Admission::Pages(pages)),
                Sink::Discard(stored) => Some(Admission::Settled(stored)),
                Sink::Buffer(buffer, checksum) => {
                    collected.push(with_payload(put.clone(), buffer.into(), &checksum));
                    None
                }
                Sink::Heap(payload) => {
                    collected.push(sealed(put.clone(), payload).await);
                    None
                }
            });
        }
        if collected.is_empty() {
            let admissions = admissions.into_iter().flatten().collect();
            return writer.commit(&self.puts, admissions, self.deadline).await;
        }
        let mut outcomes = writer.put(&collected, self.deadline).await;
        for _ in 0..RETRIES_MAX {
            if !may_retry(self.state, self.deadline, outcomes.as_ref().err().copied()).await {
                break;
            }
            outcomes = writer.put(&collected, self.deadline).await;
        }
        let mut outcomes = outcomes?.into_iter();
        let outcomes = admissions.into_iter().map(|admission| match admission {
            Some(Admission::Settled(stored)) => stored,
            _ => outcomes.next().unwrap_or(Stored::NotAdmitted),
        });
        Ok(outcomes.collect())
    }

    fn poll_until(
        &mut self,
        context: &mut Context<'_>,
        source: &mut dyn Source,
        until: usize,
    ) -> Poll<Result<(), Problem>> {
        let is_checked = self.checksum.is_some();
        while let Some(block) = self
            .blocks
            .get_mut(self.current)
            .filter(|it| it.received < until)
        {
            let wanted = (block.length - block.received).min(Checksum::CHUNK_BYTES);
            let mut read =
                |source: &mut dyn Source, buffer: &mut [u8]| -> Poll<Result<usize, Problem>> {
                    let length = ready!(source.poll_read(context, buffer))?;
                    if let Some(checksum) = &mut self.checksum {
                        checksum.update(&buffer[..length]);
                    }
                    Poll::Ready(Ok(length))
                };
            let polled = match &mut block.sink {
                Sink::Pages(writer) => {
                    let mut polled = Poll::Pending;
                    let fill = |pages: &mut [u8], stored: &mut Checksum| {
                        if !is_checked && let Some(length) = source.copy_at_once(pages, stored) {
                            polled = Poll::Ready(Ok(length));
                            return length;
                        }
                        RECEIVE_BUFFER.with_borrow_mut(|buffer| {
                            polled = read(source, &mut buffer[..pages.len()]);
                            let Poll::Ready(Ok(length)) = polled else {
                                return 0;
                            };
                            stored.copy(&buffer[..length], pages);
                            length
                        })
                    };
                    writer
                        .copy_with(fill)
                        .map_err(|error| device_failed(&error))?;
                    polled
                }
                Sink::Buffer(buffer, stored) => {
                    let rest = &mut buffer.as_mut()[block.received..];
                    let piece = &mut rest[..wanted];
                    if !is_checked && let Some(length) = source.copy_at_once(piece, stored) {
                        Poll::Ready(Ok(length))
                    } else {
                        let length = ready!(read(source, piece))?;
                        stored.update(&piece[..length]);
                        Poll::Ready(Ok(length))
                    }
                }
                Sink::Heap(payload) => {
                    let end = block.received + wanted;
                    self.state
                        .pools
                        .take_heap(end - payload.len(), &mut self.heap)?;
                    payload.resize(end, 0);
                    read(source, &mut payload[block.received..])
                }
                Sink::Discard(_) => {
                    RECEIVE_BUFFER.with_borrow_mut(|buffer| read(source, &mut buffer[..wanted]))
                }
            };
            block.received += ready!(polled)?;
        }
        Poll::Ready(Ok(()))
    }

    /// Moves a slow sender's bytes to the heap, and releases its pages and its share.
    fn move_to_heap(&mut self) -> Result<(), Problem> {
        for block in &mut self.blocks {
            block.sink = match std::mem::replace(&mut block.sink, Sink::Heap(Vec::new())) {
                Sink::Pages(writer) => {
                    self.state.pools.take_heap(block.received, &mut self.heap)?;
                    Sink::Heap(
                        writer
                            .into_written()
                            .map_err(|error| device_failed(&error))?,
                    )
                }
                Sink::Buffer(buffer, _) => {
                    let unused = buffer.capacity() - block.received;
                    drop(self.heap.as_mut().and_then(|heap| heap.split(unused)));
                    Sink::Heap(buffer.as_ref()[..block.received].to_vec())
                }
                sink => sink,
            };
        }
        self.share = None;
        Ok(())
    }
}

/// Attaches the collected payload to a block and computes its checksum.
async fn sealed(put: BlockPut, payload: Vec<u8>) -> BlockPut {
    let mut checksum = put.header.begin_checksum(&put.address.key);
    hash(&payload, &mut checksum).await;
    with_payload(put, payload.into(), &checksum)
}

async fn hash(payload: &[u8], checksum: &mut Checksum) {
    for chunk in payload.chunks(Checksum::CHUNK_BYTES) {
        checksum.update(chunk);
        tokio::task::consume_budget().await;
    }
}

fn with_payload(mut put: BlockPut, payload: Bytes, checksum: &Checksum) -> BlockPut {
    put.header.checksum = checksum.finish();
    put.payload = payload;
    put
}

fn device_failed(error: &impl ToString) -> Problem {
    Problem::unavailable("device_failed", error.to_string())
}

/// Retries briefly while a shard is full, since transfers in progress hold memory only until they end.
async fn retry<T, F: Future<Output = Result<T, PutError>>>(
    state: &KvState,
    deadline: Deadline,
    attempt: impl Fn() -> F,
) -> Result<T, PutError> {
    for _ in 0..RETRIES_MAX {
        let outcome = attempt().await;
        if !may_retry(state, deadline, outcome.as_ref().err().copied()).await {
            return outcome;
        }
    }
    attempt().await
}

/// Returns whether an attempt with this error should be retried, and if so, sleeps for the retry pause first.
async fn may_retry(state: &KvState, deadline: Deadline, error: Option<PutError>) -> bool {
    let is_full = matches!(
        error,
        Some(PutError::Refused(PutRefusal::NoRoom) | PutError::Request(RequestError::Busy))
    );
    let may_retry = is_full && state.clock.remaining(deadline) > 2 * RETRY_PAUSE;
    if may_retry {
        tokio::time::sleep(RETRY_PAUSE).await;
    }
    may_retry
}
