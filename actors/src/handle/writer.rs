//! Fills a block's reserved pages piece by piece, and commits them.
//!
//! Each piece is hashed while it is copied, or in the pages right afterwards. The checksum therefore covers what is stored even if
//! the source changes meanwhile, and costs no second pass over memory.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use metrics::Histogram;
use tokio::io::{AsyncRead, ReadBuf};
use ultrakv_base::{to_u64, to_usize};
use ultrakv_cache::{Checksum, PutRefusal};
use ultrakv_gpu::Target;

use super::gate::Permit;
use super::put::Link;
use super::{BlockPut, PutError, Stored};
use crate::RequestError;
use crate::clock::{Deadline, Stopwatch};
use crate::device::TierError;
use crate::shard::{Committed, Condition, Reservation, ShardPort};

/// A writer for the pages that are reserved for one block. Dropping the writer gives them back.
#[derive(Debug)]
pub struct BlockWriter {
    shard: Arc<ShardPort>,
    reservation: Reservation,
    permit: Permit,
    checksum: Checksum,
    written_bytes: u64,
    payload_bytes: u64,
    pub(super) timer: Option<(Stopwatch, Histogram)>,
    pub(super) link: Option<Link>,
    pub(super) condition: Condition,
}

/// A writer's pages, while a GPU or a disk fills them.
pub struct LentPages {
    parts: Vec<Box<dyn AsMut<[u8]> + Send>>,
    writer: Box<BlockWriter>,
}

impl Target for LentPages {
    fn parts(&mut self) -> Vec<&mut [u8]> {
        self.parts.parts()
    }
}

impl LentPages {
    /// Marks the pages as completely written, with the checksum that was taken over them.
    pub(super) fn filled_with(self, checksum: Checksum) -> Box<BlockWriter> {
        let Self { parts, mut writer } = self;
        drop(parts);
        writer.checksum = checksum;
        writer.written_bytes = writer.payload_bytes;
        writer
    }

    /// Marks the pages as completely written, and hashes their contents.
    pub async fn filled(self) -> Box<BlockWriter> {
        let Self {
            mut parts,
            mut writer,
        } = self;
        for part in parts.parts() {
            for chunk in part.chunks(Checksum::CHUNK_BYTES) {
                writer.checksum.update(chunk);
                tokio::task::consume_budget().await;
            }
        }
        writer.written_bytes = writer.payload_bytes;
        writer
    }
}

impl BlockWriter {
    pub(crate) fn new(
        shard: Arc<ShardPort>,
        mut reservation: Reservation,
        permit: Permit,
        put: &BlockPut,
    ) -> Self {
        if let Err(error) = reservation.pages().clear_padding(put.header.payload_bytes) {
            shard.tier_failed("failed to clear a page", &error);
        }
        Self {
            shard,
            reservation,
            permit,
            checksum: put.header.begin_checksum(&put.address.key),
            written_bytes: 0,
            payload_bytes: put.header.payload_bytes,
            timer: None,
            link: None,
            condition: Condition::None,
        }
    }

    /// Lends `fill` the next part of the block's reserved pages, at most [`Checksum::CHUNK_BYTES`]. `fill` returns how many bytes it wrote
    /// there.
    ///
    /// # Errors
    /// When the device fails; the block cannot be stored then.
    pub(crate) fn write_with(
        &mut self,
        mut fill: impl FnMut(&mut [u8]) -> usize,
    ) -> Result<(), TierError> {
        self.copy_with(|pages, checksum| {
            let written = fill(pages).min(pages.len());
            checksum.update(&pages[..written]);
            written
        })
    }

    /// As [`Self::write_with`], for a `fill` that adds what it writes to the block's checksum, as [`Checksum::copy`] does.
    pub fn copy_with(
        &mut self,
        mut fill: impl FnMut(&mut [u8], &mut Checksum) -> usize,
    ) -> Result<(), TierError> {
        let position = self.written_bytes;
        let left = to_usize(self.payload_bytes - position);
        let mut fill_and_hash = |pages: &mut [u8]| {
            let written = fill(pages, &mut self.checksum).min(pages.len());
            self.written_bytes += to_u64(written);
            written
        };
        let pages = self.reservation.pages();
        pages
            .write_with(
                position,
                left.min(Checksum::CHUNK_BYTES),
                &mut fill_and_hash,
            )
            .inspect_err(|error| self.shard.tier_failed("failed to write a block", error))
    }

    /// Lends all pages of a block of which nothing is written yet.
    ///
    /// # Errors
    /// When the device cannot hand its memory out.
    pub fn lend(mut self: Box<Self>) -> Result<LentPages, TierError> {
        let parts = self.reservation.pages().lend(self.payload_bytes)?;
        Ok(LentPages {
            parts,
            writer: self,
        })
    }

    /// Gives the block's reserved pages back, and returns a copy of the bytes written so far.
    ///
    /// # Errors
    /// When the device fails.
    pub fn into_written(mut self) -> Result<Vec<u8>, TierError> {
        Ok(self
            .reservation
            .pages()
            .extents(self.written_bytes)?
            .concat())
    }

    /// Makes the block visible. Once the returned future was polled, the next block of the chain can be reserved without waiting for the
    /// outcome: a shard handles its messages in order.
    ///
    /// # Errors
    /// When bytes are missing, when the shard refuses, or when it did not reply.
    pub async fn commit(self, deadline: Deadline) -> Result<Stored, PutError> {
        let mut outcomes = Self::commit_run(vec![self], deadline).await?;
        outcomes
            .pop()
            .ok_or(RequestError::Stopped)?
            .map_err(Into::into)
    }

    /// Makes blocks that were reserved together visible, in order and in one step of the shard. Returns the outcome of each.
    ///
    /// # Errors
    /// When bytes are missing, or when the shard did not reply.
    ///
    /// # Panics
    /// When the shard has restarted between their reservations.
    pub async fn commit_run(
        mut run: Vec<Self>,
        deadline: Deadline,
    ) -> Result<Vec<Result<Stored, PutRefusal>>, PutError> {
        if run.iter().any(|it| it.written_bytes != it.payload_bytes) {
            return Err(PutRefusal::Malformed.into());
        }
        let count = run.len();
        let Some(last) = run.last_mut() else {
            return Ok(Vec::new());
        };
        let shard = Arc::clone(&last.shard);
        let incarnation = last.reservation.incarnation();
        let permit = last.permit.clone();
        let timer = last.timer.take();
        let link = last.link.take();
        let run = run.into_iter().map(|mut writer| {
            let checksum = writer.checksum.finish();
            let sample = writer.reservation.sample(checksum, writer.payload_bytes);
            (writer.reservation, checksum, sample, writer.condition)
        });
        let reply = Reservation::commit(&incarnation, run, permit)?;
        if let Some(link) = link.clone() {
            link.settle(true);
        }
        let committed = shard
            .wait_for_response(&incarnation, reply, deadline)
            .await?;
        if let Some((watch, seconds)) = timer {
            seconds.record_many(watch.elapsed(), count);
        }
        if let (Some(link), Some(Committed::Refused(_))) = (link, committed.last()) {
            link.settle(false);
        }
        let outcomes = committed.into_iter().map(|committed| match committed {
            Committed::Stored => Ok(Stored::Copies(1)),
            Committed::Known => Ok(Stored::Known),
            // Its domain was purged, or its condition ended, while it was written.
            Committed::Refused(PutRefusal::Gone) => Ok(Stored::NotAdmitted),
            Committed::Refused(why) => Err(why),
        });
        Ok(outcomes.collect())
    }

    /// Copies a whole payload, and commits it if it has the checksum of its header.
    pub(crate) async fn put(
        mut self,
        put: &BlockPut,
        deadline: Deadline,
    ) -> Result<Stored, PutError> {
        let mut rest = &*put.payload;
        while !rest.is_empty() {
            let copied = self.copy_with(|pages, checksum| {
                let piece = rest.split_off(..pages.len()).unwrap_or_default();
                checksum.copy(piece, pages);
                piece.len()
            });
            if copied.is_err() {
                return Ok(Stored::NotAdmitted);
            }
            // A chunk takes microseconds; the runtime decides when other tasks are due.
            tokio::task::consume_budget().await;
        }
        self.commit_as(put, deadline).await
    }

    /// As [`Self::put`], for a payload that is read from `source`.
    pub(super) async fn receive(
        mut self,
        put: &BlockPut,
        source: &mut (dyn AsyncRead + Send + Unpin),
        deadline: Deadline,
    ) -> Result<Stored, PutError> {
        let within = self.shard.clock.remaining(deadline);
        let read = poll_fn(|context| self.poll_receive(context, source));
        match tokio::time::timeout(within, read).await {
            Ok(Ok(true)) => self.commit_as(put, deadline).await,
            Ok(Ok(false)) | Err(_) => Err(RequestError::Deadline.into()),
            Ok(Err(_)) => Ok(Stored::NotAdmitted),
        }
    }

    /// Reads the rest of the payload, and returns whether `source` had all of it.
    fn poll_receive(
        &mut self,
        context: &mut Context<'_>,
        source: &mut (dyn AsyncRead + Send + Unpin),
    ) -> Poll<Result<bool, TierError>> {
        while self.written_bytes < self.payload_bytes {
            let before = self.written_bytes;
            let mut polled = Poll::Pending;
            self.write_with(|pages| {
                let mut pages = ReadBuf::new(pages);
                polled = Pin::new(&mut *source).poll_read(context, &mut pages);
                pages.filled().len()
            })?;
            if ready!(polled).is_err() || self.written_bytes == before {
                return Poll::Ready(Ok(false));
            }
        }
        Poll::Ready(Ok(true))
    }

    async fn commit_as(self, put: &BlockPut, deadline: Deadline) -> Result<Stored, PutError> {
        if self.checksum.finish() != put.header.checksum {
            return Err(PutRefusal::Malformed.into());
        }
        self.commit(deadline).await
    }
}
