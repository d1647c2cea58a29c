//! Guards for borrowed pages: a reader's lasts until its last byte is dropped, a writer's until it commits.
//!
//! The shard is notified whatever happens to the task that holds a guard. Guards must never wait.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::oneshot;
use ultrakv_cache::Sample;
use ultrakv_cache::{BlockHeader, BlockKey, Checksum, Extents, LeaseId, Lent, ReservationId};

use super::message::{Commit, Committed, Condition, ShardMsg};
use super::port::Incarnation;
use super::state::pages;
use crate::RequestError;
use crate::device::{Claim, Region, TierError};
use crate::handle::Permit;

/// A lease and the claim on its pages, which end together when this is dropped.
#[derive(Debug)]
struct Loan {
    /// The reader's claim on the block's pages; `None` until the block is opened.
    claim: Option<Claim>,
    lease: LeaseId,
    incarnation: Arc<Incarnation>,
}

impl Drop for Loan {
    fn drop(&mut self) {
        // Drop the claim first: once the lease has ended, the shard may write to the pages.
        self.claim = None;
        self.incarnation.release(self.lease);
    }
}

/// A block's pages on loan to a reader, as they leave the shard.
#[derive(Debug)]
pub(crate) struct LentBlock {
    header: BlockHeader,
    ttl_ms: Option<u64>,
    pool: Arc<Region>,
    extents: Extents,
    loan: Loan,
}

impl LentBlock {
    pub(crate) fn new(lent: Lent, pool: Arc<Region>, incarnation: Arc<Incarnation>) -> Self {
        Self {
            header: lent.header,
            ttl_ms: lent.ttl_ms,
            pool,
            extents: lent.extents,
            loan: Loan {
                claim: None,
                lease: lent.lease,
                incarnation,
            },
        }
    }

    /// Opens the block for reading, unless its shard has stopped since. The loan lasts until the last clone of an extent is dropped.
    pub(crate) fn open(mut self) -> Result<Option<BlockLease>, TierError> {
        // The lease has protected the pages so far. Claiming them only here keeps the shard's step short.
        self.loan.claim = Claim::read(&self.pool, pages(&self.extents));
        let Some(claim) = &self.loan.claim else {
            return Ok(None);
        };
        let mut extents = claim.extents(self.header.payload_bytes)?;
        let loan = Arc::new(self.loan);
        for extent in &mut extents {
            *extent = Bytes::from_owner(OnLoan {
                bytes: std::mem::take(extent),
                _loan: Arc::clone(&loan),
            });
        }
        Ok(Some(BlockLease {
            header: self.header,
            extents,
            ttl_ms: self.ttl_ms,
        }))
    }
}

/// The owner of an extent's bytes, which keeps the loan alive.
struct OnLoan {
    bytes: Bytes,
    _loan: Arc<Loan>,
}

impl AsRef<[u8]> for OnLoan {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// A block that can be read for as long as its payload or a clone of it is held.
///
/// The bytes are the shard's own pages, which the lease protects from reuse, even across a restart of the shard. Dropping the last
/// clone releases the lease without waiting. Holding them takes capacity from the cache, so copy them for long-term storage.
#[derive(Clone, Debug)]
pub struct LeasedBlock {
    /// The header that describes the payload.
    pub header: BlockHeader,
    /// The block's bytes: `[layer][K, V][head][token][dim]`, little-endian.
    pub payload: Bytes,
    /// The block's remaining time to live when it was leased, in milliseconds; `None` for no limit. A copy must not outlive the block.
    pub ttl_ms: Option<u64>,
}

impl AsRef<[u8]> for LeasedBlock {
    fn as_ref(&self) -> &[u8] {
        &self.payload
    }
}

/// A leased block in the pieces in which it is stored. Unlike [`LeasedBlock`], it never costs a copy.
#[derive(Clone, Debug)]
pub struct BlockLease {
    /// The header that describes the payload.
    pub header: BlockHeader,
    /// The pieces of the block's payload, in order. The lease ends when the last clone of the last piece is dropped.
    pub extents: Vec<Bytes>,
    /// The block's remaining time to live when it was leased, in milliseconds; `None` for no limit.
    pub ttl_ms: Option<u64>,
}

/// Whether `extents` are the payload of this key and header. It yields to other tasks.
pub(crate) async fn is_intact(key: &BlockKey, header: &BlockHeader, extents: &[Bytes]) -> bool {
    let mut checksum = header.begin_checksum(key);
    for extent in extents {
        for chunk in extent.chunks(Checksum::CHUNK_BYTES) {
            checksum.update(chunk);
            tokio::task::consume_budget().await;
        }
    }
    checksum.finish() == header.checksum
}

/// A contiguous payload, and the pages that it may be a copy of.
struct HeldPayload {
    payload: Bytes,
    _extents: Vec<Bytes>,
}

impl AsRef<[u8]> for HeldPayload {
    fn as_ref(&self) -> &[u8] {
        &self.payload
    }
}

impl BlockLease {
    /// Samples the block's bytes as they are now.
    #[must_use]
    pub fn sample(&self) -> Sample {
        Sample::of(self.header.checksum, self.extents.iter().map(AsRef::as_ref))
    }

    /// Converts a lease to a contiguous block that keeps the lease, even if it has several extents.
    pub(crate) fn into_held(self) -> LeasedBlock {
        let extents = self.extents.clone();
        let mut block = LeasedBlock::from(self);
        block.payload = Bytes::from_owner(HeldPayload {
            payload: block.payload,
            _extents: extents,
        });
        block
    }
}

impl From<LeasedBlock> for BlockLease {
    fn from(block: LeasedBlock) -> Self {
        Self {
            header: block.header,
            extents: vec![block.payload],
            ttl_ms: block.ttl_ms,
        }
    }
}

impl From<BlockLease> for LeasedBlock {
    /// Converts a lease to a contiguous block. Several extents are copied together, which ends the lease.
    fn from(lease: BlockLease) -> Self {
        let payload = match <[Bytes; 1]>::try_from(lease.extents) {
            Ok([only]) => only,
            Err(several) => several.concat().into(),
        };
        Self {
            header: lease.header,
            payload,
            ttl_ms: lease.ttl_ms,
        }
    }
}

/// Pages on loan to a writer, which fills and commits them. Dropping the reservation aborts it.
#[derive(Debug)]
pub(crate) struct Reservation {
    claim: Option<Claim>,
    id: ReservationId,
    incarnation: Arc<Incarnation>,
    /// Whether a GPU may load the block, which then checks its sample.
    is_sampled: bool,
    committed: bool,
}

impl Reservation {
    pub(crate) fn new(
        id: ReservationId,
        claim: Claim,
        incarnation: Arc<Incarnation>,
        is_sampled: bool,
    ) -> Self {
        Self {
            claim: Some(claim),
            id,
            incarnation,
            is_sampled,
            committed: false,
        }
    }

    /// The writer's claim on the reserved pages.
    pub(crate) fn pages(&mut self) -> &mut Claim {
        let claim = self.claim.as_mut();
        claim.unwrap_or_else(|| unreachable!("the claim ends only with the reservation"))
    }

    /// Samples the filled pages, if that is of use. Their first `payload_bytes` have this checksum.
    pub(crate) fn sample(&mut self, checksum: u64, payload_bytes: u64) -> Option<Sample> {
        if !self.is_sampled {
            return None;
        }
        let extents = self.pages().extents(payload_bytes).ok()?;
        Some(Sample::of(checksum, extents.iter().map(AsRef::as_ref)))
    }

    pub(super) const fn id(&self) -> ReservationId {
        self.id
    }

    /// The shard incarnation that reserved the pages.
    pub(crate) fn incarnation(&self) -> Arc<Incarnation> {
        Arc::clone(&self.incarnation)
    }

    /// Commits blocks that were reserved together, each with its checksum and sample, to make them visible. Returns the receiver of the outcomes.
    pub(crate) fn commit(
        incarnation: &Incarnation,
        run: impl Iterator<Item = (Self, u64, Option<Sample>, Condition)>,
        permit: Permit,
    ) -> Result<oneshot::Receiver<Vec<Committed>>, RequestError> {
        // Each writer's claim ends here, before the shard may lend the pages to a reader.
        let run = run.map(|(mut reservation, checksum, sample, condition)| {
            assert!(
                std::ptr::eq(&*reservation.incarnation, incarnation),
                "reserved in another life"
            );
            reservation.committed = true;
            Commit {
                reservation: reservation.id,
                checksum,
                sample,
                condition,
            }
        });
        let run = run.collect();
        let (reply, response) = oneshot::channel();
        incarnation.run_or_send(ShardMsg::Commit { run, permit, reply })?;
        Ok(response)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        // Drop the claim first: after the abort, the shard may give the pages to another writer.
        self.claim = None;
        if !self.committed {
            // An incarnation that has ended has nothing to abort.
            let _ = self.incarnation.send(ShardMsg::Abort {
                reservation: self.id,
            });
        }
    }
}

#[cfg(test)]
mod tests {
    use ultrakv_cache::BlockLayout;

    use super::*;

    #[test]
    fn a_held_block_of_several_extents_keeps_them() {
        let page = Bytes::from(vec![7]);
        let lease = BlockLease {
            header: BlockHeader::unsealed(BlockLayout::OPAQUE, 1, 2),
            extents: vec![page.clone(); 2],
            ttl_ms: None,
        };
        let held = lease.into_held();
        assert!(*held.payload == [7, 7] && !page.is_unique());
        drop(held);
        assert!(page.is_unique());
    }
}
