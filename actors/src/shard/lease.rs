//! Guards for borrowed pages: a reader's lasts until its last byte is dropped, a writer's until it commits.
//!
//! The shard is notified whatever happens to the task that holds a guard. Guards must never wait.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::oneshot;
use ultrakv_cache::{BlockHeader, LeaseId, ReservationId};

use super::message::{Commit, Committed, Condition, ShardMsg};
use super::port::Life;
use crate::RequestError;
use crate::device::{Claim, TierError};
use crate::handle::Permit;

/// A lease and the claim on its pages, which end together when this is dropped.
#[derive(Debug)]
pub(crate) struct Loan {
    /// Taken at the drop only.
    claim: Option<Claim>,
    lease: LeaseId,
    life: Arc<Life>,
}

impl Loan {
    pub(crate) fn new(lease: LeaseId, life: Arc<Life>, claim: Claim) -> Self {
        Self {
            claim: Some(claim),
            lease,
            life,
        }
    }
}

impl Drop for Loan {
    fn drop(&mut self) {
        // The claim first: once the shard hears of the lease's end it may write to the pages.
        self.claim = None;
        self.life.release(self.lease);
    }
}

/// A block's pages on loan to a reader, as they leave the shard.
#[derive(Debug)]
pub(crate) struct LentBlock {
    header: BlockHeader,
    ttl_ms: Option<u64>,
    loan: Loan,
}

impl LentBlock {
    pub(crate) fn new(header: BlockHeader, ttl_ms: Option<u64>, loan: Loan) -> Self {
        Self {
            header,
            ttl_ms,
            loan,
        }
    }

    /// The block as its reader sees it. The loan lasts until the last clone of an extent is dropped.
    pub(crate) fn open(self) -> Result<Option<BlockLease>, TierError> {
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

/// What the payload's bytes keep alive.
struct OnLoan {
    bytes: Bytes,
    _loan: Arc<Loan>,
}

impl AsRef<[u8]> for OnLoan {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// A block that its holder may read for as long as it keeps the payload or a clone of it.
///
/// The bytes are the shard's own pages, which the lease keeps from being reused, also over a
/// restart of the shard. Dropping the last clone releases the lease, without waiting. Whoever
/// stores them for long keeps room from the cache: copy instead.
#[derive(Clone, Debug)]
pub struct LeasedBlock {
    /// What the payload is.
    pub header: BlockHeader,
    /// The block's bytes: `[layer][K, V][head][token][dim]`, little-endian.
    pub payload: Bytes,
    /// Milliseconds it had left when it was lent; none for no limit. A copy of it must not outlive it.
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
    /// What the payload is.
    pub header: BlockHeader,
    /// The payload, in order. The lease ends when the last clone of the last piece is dropped.
    pub extents: Vec<Bytes>,
    /// Milliseconds it had left when it was lent; none for no limit.
    pub ttl_ms: Option<u64>,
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
    /// Several extents are copied together, which ends the lease.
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

/// Pages on loan to a writer, who fills and commits them, or drops this.
#[derive(Debug)]
pub(crate) struct Reservation {
    claim: Option<Claim>,
    id: ReservationId,
    life: Arc<Life>,
    committed: bool,
}

impl Reservation {
    pub(crate) fn new(id: ReservationId, claim: Claim, life: Arc<Life>) -> Self {
        Self {
            claim: Some(claim),
            id,
            life,
            committed: false,
        }
    }

    /// The claim on its pages.
    pub(crate) fn pages(&mut self) -> &mut Claim {
        let claim = self.claim.as_mut();
        claim.unwrap_or_else(|| unreachable!("the claim ends only with the reservation"))
    }

    pub(super) const fn id(&self) -> ReservationId {
        self.id
    }

    /// The life of the shard that gave the pages.
    pub(crate) fn life(&self) -> Arc<Life> {
        Arc::clone(&self.life)
    }

    /// Asks to make blocks that were reserved together visible, each with its checksum; gives where the answer will come.
    pub(crate) fn commit(
        life: &Life,
        run: impl Iterator<Item = (Self, u64, Condition)>,
        permit: Permit,
    ) -> Result<oneshot::Receiver<Vec<Committed>>, RequestError> {
        // Each writer's claim ends here, before the shard may lend the pages to a reader.
        let run = run.map(|(mut reservation, checksum, condition)| {
            assert!(
                std::ptr::eq(&*reservation.life, life),
                "reserved in another life"
            );
            reservation.committed = true;
            Commit {
                reservation: reservation.id,
                checksum,
                condition,
            }
        });
        let (run, (reply, answer)) = (run.collect(), oneshot::channel());
        life.run_or_send(ShardMsg::Commit { run, permit, reply })?;
        Ok(answer)
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        // The claim first: once the shard hears of the end it may give the pages to another writer.
        self.claim = None;
        if !self.committed {
            // A life that is over has nothing left to abort.
            let _ = self.life.send(ShardMsg::Abort {
                reservation: self.id,
            });
        }
    }
}
