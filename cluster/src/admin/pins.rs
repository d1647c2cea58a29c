//! Hard pins: blocks that an operator protects from eviction. Pins are replicated, so they also apply to new and returning
//! holders.
//!
//! This module records pins and applies them at the current holders. A node that gets a block later pins it by itself, from the
//! metadata.

use ultrakv_actors::clock::{Deadline, UnixMs};
use ultrakv_actors::{Domain, RequestError};
use ultrakv_cache::{BlockAddress, BlockKey, Pin, PinOutcome};
use ultrakv_cluster_protocol::metadata::{Command, Done, Outcome, PinKey, PinSet, Refusal};

use crate::admin::access::AccessError;
use crate::domains::UnknownService;
use crate::handle::ClusterHandle;

/// Why blocks were not pinned, or not unpinned.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PinError {
    /// No such service.
    #[error(transparent)]
    Unknown(#[from] UnknownService),
    /// It was not agreed on.
    #[error(transparent)]
    Access(#[from] AccessError),
    /// No answer came from a holder.
    #[error("a node that may hold a block did not respond: {0}")]
    Request(#[from] RequestError),
}

impl PinError {
    /// A stable name for machines.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Unknown(error) => error.code(),
            Self::Access(error) => error.code(),
            Self::Request(error) => error.code(),
        }
    }

    /// What the caller can do about it.
    #[must_use]
    pub const fn hint(&self) -> &'static str {
        match self {
            Self::Unknown(error) => error.hint(),
            Self::Access(error) => error.hint(),
            Self::Request(_) => "repeat the request, which is safe",
        }
    }
}

/// One hard pin.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct PinReport {
    /// Whose block it is: `service a`, or `share group g`.
    pub shares: String,
    /// The block's key, in hexadecimal digits.
    pub key: String,
    /// Bytes that it holds.
    pub bytes: u64,
    /// When it was pinned.
    pub at_unix_ms: UnixMs,
}

impl ClusterHandle {
    /// Keeps blocks that were stored under names of a service, each a run of its own, on every node that has them or gets them
    /// later; until they are unpinned or the service is purged. What became of each, in order: one that is nowhere is not
    /// pinned, nor one for which the service's quota or its holders' room for pins is too small.
    ///
    /// # Errors
    /// [`PinError`]; some may be pinned, and asking again is harmless.
    pub async fn pin(
        &self,
        service: &str,
        domain: &Domain,
        keys: &[BlockKey],
        deadline: Deadline,
    ) -> Result<Vec<PinOutcome>, PinError> {
        let blocks = &self.inner.blocks;
        let mut outcomes = Vec::with_capacity(keys.len());
        for key in keys {
            // One after the other, since each may be large; it is read to know its size, and that it is there.
            let found = blocks.get(domain, &[address(key)], deadline).await?;
            let found = found.into_iter().flatten().next();
            let outcome = match found.map(|block| block.header.payload_bytes) {
                Some(bytes) => {
                    self.pin_one(service, domain, (key, bytes), deadline)
                        .await?
                }
                None => PinOutcome::Absent,
            };
            outcomes.push(outcome);
        }
        Ok(outcomes)
    }

    async fn pin_one(
        &self,
        service: &str,
        domain: &Domain,
        (key, bytes): (&BlockKey, u64),
        deadline: Deadline,
    ) -> Result<PinOutcome, PinError> {
        match self.record(service, key, Some(bytes), deadline).await {
            Err(PinError::Access(AccessError::Refused(Refusal::Full { .. }))) => {
                return Ok(PinOutcome::QuotaFull);
            }
            recorded => recorded?,
        };
        let blocks = &self.inner.blocks;
        let addresses = [address(key)];
        let held = blocks.pin(domain, &addresses, Pin::Hard, deadline).await?;
        let outcome = held.first().copied().unwrap_or(PinOutcome::Absent);
        if outcome != PinOutcome::Done {
            // Nobody keeps it, so nobody is to be told so.
            self.record(service, key, None, deadline).await?;
        }
        Ok(outcome)
    }

    /// Lets blocks go that were pinned; answers how many were.
    ///
    /// # Errors
    /// [`PinError`]; some may be unpinned, and asking again is harmless.
    pub async fn unpin(
        &self,
        service: &str,
        domain: &Domain,
        keys: &[BlockKey],
        deadline: Deadline,
    ) -> Result<usize, PinError> {
        let mut unpinned = 0;
        for key in keys {
            unpinned += usize::from(self.record(service, key, None, deadline).await?);
        }
        let addresses: Vec<BlockAddress> = keys.iter().map(address).collect();
        let blocks = &self.inner.blocks;
        blocks.pin(domain, &addresses, Pin::None, deadline).await?;
        Ok(unpinned)
    }

    /// Every hard pin, as this node knows them.
    #[must_use]
    pub fn pins(&self) -> Vec<PinReport> {
        let view = self.inner.directed.consensus.view();
        let pins = view.access().pins();
        pins.map(|(pin, record)| PinReport {
            shares: pin.sharing.label(),
            key: BlockKey::from_bytes(pin.key).to_string(),
            bytes: record.bytes,
            at_unix_ms: UnixMs(record.at_unix_ms),
        })
        .collect()
    }

    /// Has a pin agreed on, or its end; whether that changed anything.
    async fn record(
        &self,
        service: &str,
        key: &BlockKey,
        bytes: Option<u64>,
        deadline: Deadline,
    ) -> Result<bool, PinError> {
        let directed = &self.inner.directed;
        let (sharing, _) = {
            let domains = directed.domains.load();
            let (sharing, generation) = domains.find(service)?;
            (sharing.clone(), generation)
        };
        let command = Command::PinSet(PinSet {
            pin: PinKey {
                sharing,
                key: *key.as_bytes(),
            },
            bytes,
            at_unix_ms: directed.clock.unix().0,
        });
        let outcomes = directed.consensus.propose(vec![command], deadline).await;
        let outcome = outcomes.map_err(AccessError::from)?.into_iter().next();
        match outcome {
            Some(Outcome::Refused(refusal)) => Err(AccessError::from(refusal).into()),
            outcome => Ok(outcome == Some(Outcome::Applied(Done::Set))),
        }
    }
}

/// Names tell nothing of neighbours, so each block is a run of its own.
const fn address(key: &BlockKey) -> BlockAddress {
    BlockAddress {
        key: *key,
        run: *key,
    }
}

#[cfg(test)]
mod tests;
