//! Block writes: reserve pages, fill them on the caller's task, then commit.
//!
//! The shard never touches the payload, and the block is invisible until its last byte is written.

use std::sync::Arc;

use bytes::Bytes;
use tokio::io::AsyncRead;
use ultrakv_cache::{
    BlockAddress, BlockHeader, BlockKey, Pin, PutRefusal, ReserveBlock, Retain, Term, Tip,
};

use super::{BlockWriter, CacheHandle};
use crate::clock::Deadline;
use crate::shard::{Condition, Reserved, WhenFull};
use crate::{Domain, RequestError};

/// The most that one block counts against its shard's gate, so that the largest does not shut out all other writers.
const GATE_BYTES_MAX: u64 = 64 << 20;

/// A block to store.
#[derive(Clone, Debug)]
pub struct BlockPut {
    /// The block's key, and the key of its run's first block.
    pub address: BlockAddress,
    /// The preceding block in the chain; `None` for the first.
    pub parent: Option<BlockKey>,
    /// The number of blocks before this block in its chain, or 0 if the writer does not know. A node that lacks the parent cannot derive
    /// the depth.
    pub depth: u32,
    /// The payload's header, made by [`BlockHeader::seal`].
    pub header: BlockHeader,
    /// The block's payload, of the length that its header specifies.
    pub payload: Bytes,
    /// Whether the block may be evicted.
    pub pin: Pin,
    /// The block's time to live in milliseconds; `None` for no expiry.
    pub ttl_ms: Option<u64>,
}

/// The outcome of a block write. Every variant is a success.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stored {
    /// The block is stored, in this many copies.
    Copies(u32),
    /// The block was already stored; the first commit's bytes stay.
    Known,
    /// The cache declined the block, or the device failed. The only cost is recomputation.
    NotAdmitted,
}

/// Why a block was not stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PutError {
    /// The shard refused the block.
    #[error(transparent)]
    Refused(#[from] PutRefusal),
    /// The shard did not reply. The block may or may not be stored, and retrying is safe.
    #[error(transparent)]
    Request(#[from] RequestError),
}

impl PutError {
    /// Returns a stable, machine-readable code.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Refused(why) => why.code(),
            Self::Request(error) => error.code(),
        }
    }
}

/// A shard's response to a request for pages.
#[derive(Debug)]
pub enum Admission {
    /// The shard reserved pages, which the writer fills with the block's payload.
    Pages(Box<BlockWriter>),
    /// No bytes are needed: the block is known, or not admitted.
    Settled(Stored),
}

impl CacheHandle {
    /// Stores a block. It becomes visible only once it is complete, and is visible when this returns. If the caller cancels, the
    /// pages are released.
    ///
    /// # Errors
    /// If the block was refused, or the shard did not reply.
    pub async fn put(
        &self,
        domain: &Domain,
        put: BlockPut,
        deadline: Deadline,
    ) -> Result<Stored, PutError> {
        if u64::try_from(put.payload.len()).ok() != Some(put.header.payload_bytes) {
            return Err(PutRefusal::Malformed.into());
        }
        let admission = self.reserve(domain, &put, deadline).await?;
        match admission {
            Admission::Pages(writer) => writer.put(&put, deadline).await,
            Admission::Settled(stored) => Ok(stored),
        }
    }

    /// As [`Self::put`], for a payload that is read from `source` into its pages. It is left unread if the block is not needed.
    ///
    /// # Errors
    /// As [`Self::put`], and if the payload does not arrive by the deadline.
    pub async fn receive(
        &self,
        domain: &Domain,
        put: &BlockPut,
        source: &mut (dyn AsyncRead + Send + Unpin),
        deadline: Deadline,
    ) -> Result<Stored, PutError> {
        let admission = self.reserve(domain, put, deadline).await?;
        match admission {
            Admission::Pages(writer) => writer.receive(put, source, deadline).await,
            Admission::Settled(stored) => Ok(stored),
        }
    }

    /// Reserves pages for a block whose bytes are still to come. The payload and the checksum of `put` are ignored.
    ///
    /// # Errors
    /// When the block was refused, or the shard did not reply.
    pub async fn reserve(
        &self,
        domain: &Domain,
        put: &BlockPut,
        deadline: Deadline,
    ) -> Result<Admission, PutError> {
        if put.pin != Pin::None {
            // If the block is known, the pin applies to the bytes that were stored first.
            self.bring_to_host(domain, put.address, deadline).await?;
        }
        self.reserve_if(domain, put, Condition::None, deadline)
            .await
    }

    pub(super) async fn reserve_if(
        &self,
        domain: &Domain,
        put: &BlockPut,
        condition: Condition,
        deadline: Deadline,
    ) -> Result<Admission, PutError> {
        let tip = self.inner.tips.lock().take(put.parent);
        let condition = match tip.ancestor(&()) {
            Some(ancestor) if condition == Condition::None => self.after(ancestor, put),
            _ => condition,
        };
        let run = std::slice::from_ref(put);
        let reserved = self.reserve_blocks(domain, run, condition, WhenFull::Wait, deadline);
        let link = Link {
            cache: self.clone(),
            tip,
            key: put.address.key,
        };
        match reserved.await.map(|mut run| run.pop()) {
            Ok(Some(Admission::Pages(mut writer))) => {
                // A block that expires must not look evicted to its successors.
                writer.link = put.ttl_ms.is_none().then_some(link);
                Ok(Admission::Pages(writer))
            }
            Ok(Some(Admission::Settled(stored))) => {
                link.settle(stored == Stored::Known);
                Ok(Admission::Settled(stored))
            }
            Ok(None) => unreachable!("a run has an outcome for its first block"),
            Err(error) => {
                // The writer may try again.
                if let Some(parent) = put.parent {
                    self.inner.tips.lock().insert(parent, link.tip);
                }
                Err(error)
            }
        }
    }

    /// Returns the condition for storing a block that is useless without `ancestor`: none if the block is pinned, or if there is a disk
    /// tier, where an evicted ancestor leaves no gap.
    fn after(&self, ancestor: BlockKey, put: &BlockPut) -> Condition {
        if put.pin == Pin::None && self.disk().is_none() {
            Condition::After(ancestor)
        } else {
            Condition::None
        }
    }

    /// Reserves pages for consecutive blocks of a chain at once, for [`BlockWriter::commit_run`]. Returns the outcomes of the
    /// leading ones, at least of the first: call again for the rest, unless the last was not admitted. With `needs_parent`, a full
    /// cache takes none if the first one's parent has been evicted.
    ///
    /// # Errors
    /// When the first block was refused, or the shard did not reply.
    pub async fn reserve_run(
        &self,
        domain: &Domain,
        run: &[BlockPut],
        needs_parent: bool,
        deadline: Deadline,
    ) -> Result<Vec<Admission>, PutError> {
        let Some(first) = run.first() else {
            return Ok(Vec::new());
        };
        let condition = match first.parent {
            Some(parent) if needs_parent => self.after(parent, first),
            _ => Condition::None,
        };
        self.reserve_blocks(domain, run, condition, WhenFull::Wait, deadline)
            .await
    }

    pub(super) async fn reserve_blocks(
        &self,
        domain: &Domain,
        run: &[BlockPut],
        condition: Condition,
        when_full: WhenFull,
        deadline: Deadline,
    ) -> Result<Vec<Admission>, PutError> {
        let shard = self.block_shard();
        let watch = shard.clock.stopwatch();
        let bytes = run.iter().map(|put| put.header.payload_bytes);
        let bytes = bytes.fold(0, u64::saturating_add).min(GATE_BYTES_MAX);
        // Promotions have a limit of their own, so that a slow disk does not shut writers out.
        let permit = match condition {
            Condition::OnDisk(..) => shard.gate.enter()?,
            _ => shard.gate.enter_with(bytes)?,
        };
        let contract_id = self.inner.coder.contract_id(domain.encoding());
        let blocks = run.iter().map(|put| ReserveBlock {
            key: put.address.key,
            run: put.address.run,
            parent: put.parent,
            depth: put.depth,
            arena: domain.arena,
            header: put.header,
            retain: Retain {
                pin: put.pin,
                ttl_ms: put.ttl_ms,
                leeway: contract_id,
            },
            // The reservation's guard always ends the term.
            term: Term::Held,
        });
        let blocks: Vec<ReserveBlock> = blocks.collect();
        let reserved = shard
            .reserve(&permit, &blocks, domain, condition, when_full, deadline)
            .await?;
        let conditions = std::iter::once(condition).chain(std::iter::repeat(Condition::None));
        let admissions = reserved.into_iter().zip(run).zip(conditions);
        let admissions = admissions.map(|((reserved, put), shared)| match reserved {
            Reserved::Pages(reservation) => {
                let mut writer =
                    BlockWriter::new(Arc::clone(shard), reservation, permit.clone(), put);
                writer.timer = Some((watch, self.inner.seconds.put.clone()));
                let own = condition.of_block(put.address.key, put.header.checksum);
                writer.condition = own.unwrap_or(shared);
                Ok(Admission::Pages(Box::new(writer)))
            }
            Reserved::Known => Ok(Admission::Settled(Stored::Known)),
            Reserved::NotAdmitted => {
                shard.not_admitted.increment();
                Ok(Admission::Settled(Stored::NotAdmitted))
            }
            Reserved::Refused(why) => Err(why.into()),
        });
        admissions.collect()
    }
}

/// A block's position in its chain, held until it is known whether the block is stored.
#[derive(Clone, Debug)]
pub(super) struct Link {
    cache: CacheHandle,
    tip: Tip<()>,
    key: BlockKey,
}

impl Link {
    pub(super) fn settle(mut self, is_stored: bool) {
        self.tip.push(self.key, is_stored.then_some(()));
        self.cache.inner.tips.lock().insert(self.key, self.tip);
    }
}
