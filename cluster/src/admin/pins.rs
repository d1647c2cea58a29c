//! Hard pins: blocks that an operator protects from eviction. Pins are replicated, so they also apply to new and returning
//! holders.
//!
//! This module records pins and applies them at the current holders. A node that gets a block later pins it by itself, from the
//! metadata.

use ultrakv_actors::clock::{Deadline, UnixMs};
use ultrakv_actors::{Domain, RequestError};
use ultrakv_cache::{BlockAddress, BlockKey, Pin, PinOutcome};
use ultrakv_cluster_protocol::metadata::{Command, Done, Outcome, PinKey, PinSet, Refusal};

use super::Admin;
use crate::admin::access::AccessError;
use crate::block::{Destination, ReadRequest};
use crate::domains::UnknownService;

/// Why pinning or unpinning failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PinError {
    /// The pin request names a service that does not exist.
    #[error(transparent)]
    Unknown(#[from] UnknownService),
    /// The change of the pin could not be committed.
    #[error(transparent)]
    Access(#[from] AccessError),
    /// A node that holds the block did not respond.
    #[error("a node that may hold a block did not respond: {0}")]
    Request(#[from] RequestError),
}

impl PinError {
    /// Returns a stable, machine-readable error code.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Unknown(error) => error.code(),
            Self::Access(error) => error.code(),
            Self::Request(error) => error.code(),
        }
    }
}

/// One hard pin.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct PinReport {
    /// The block's domain: `service a`, or `share group g`.
    pub shares: String,
    /// The block's key, in hexadecimal digits.
    pub key: String,
    /// The block's size in bytes.
    pub bytes: u64,
    /// When the block was pinned.
    pub at_unix_ms: UnixMs,
}

impl Admin {
    /// Pins a service's named blocks, each of which is its own run, on every current and future holder until they are unpinned or
    /// the service is purged. Returns one outcome per key. A block is not pinned if it is absent, or exceeds the service's quota or
    /// its holders' capacity for pins.
    ///
    /// # Errors
    /// [`PinError`]; some blocks may be pinned, and retrying is safe.
    pub async fn pin(
        &self,
        service: &str,
        domain: &Domain,
        keys: &[BlockKey],
        deadline: Deadline,
    ) -> Result<Vec<PinOutcome>, PinError> {
        let blocks = &self.blocks;
        let mut outcomes = Vec::with_capacity(keys.len());
        for key in keys {
            // Read each block to check that it exists and get its size; one at a time, since each may be large.
            let mut read = ReadRequest::named(domain, &[address(key)], deadline);
            read.destination = Destination::Cluster;
            let found = blocks.read(read).all().await?;
            let found = found.into_iter().flatten().next();
            let outcome = match found.map(|block| block.header.payload_bytes) {
                Some(bytes) => self.pin_one(service, domain, key, bytes, deadline).await?,
                None => PinOutcome::Absent,
            };
            outcomes.push(outcome);
        }
        self.save_changes(deadline).await?;
        Ok(outcomes)
    }

    async fn pin_one(
        &self,
        service: &str,
        domain: &Domain,
        key: &BlockKey,
        bytes: u64,
        deadline: Deadline,
    ) -> Result<PinOutcome, PinError> {
        match self.commit_pin(service, key, Some(bytes), deadline).await {
            Err(PinError::Access(AccessError::Refused(Refusal::Full { .. }))) => {
                return Ok(PinOutcome::QuotaFull);
            }
            recorded => recorded?,
        };
        let blocks = &self.blocks;
        let addresses = [address(key)];
        let held = blocks.pin(domain, &addresses, Pin::Hard, deadline).await?;
        let outcome = held.first().copied().unwrap_or(PinOutcome::Absent);
        if outcome != PinOutcome::Done {
            // No holder pinned the block, so remove the pin from the metadata.
            self.commit_pin(service, key, None, deadline).await?;
        }
        Ok(outcome)
    }

    /// Unpins blocks, and returns how many were pinned.
    ///
    /// # Errors
    /// [`PinError`]; some blocks may be unpinned, and retrying is safe.
    pub async fn unpin(
        &self,
        service: &str,
        domain: &Domain,
        keys: &[BlockKey],
        deadline: Deadline,
    ) -> Result<usize, PinError> {
        let mut unpinned = 0;
        for key in keys {
            unpinned += usize::from(self.commit_pin(service, key, None, deadline).await?);
        }
        let addresses: Vec<BlockAddress> = keys.iter().map(address).collect();
        let blocks = &self.blocks;
        blocks.pin(domain, &addresses, Pin::None, deadline).await?;
        self.save_changes(deadline).await?;
        Ok(unpinned)
    }

    /// Returns all hard pins in this node's metadata.
    #[must_use]
    pub fn pins(&self) -> Vec<PinReport> {
        let view = self.local.consensus.view();
        let pins = view.access().pins();
        pins.map(|(pin, record)| PinReport {
            shares: pin.sharing.label(),
            key: BlockKey::from_bytes(pin.key).to_string(),
            bytes: record.bytes,
            at_unix_ms: UnixMs(record.at_unix_ms),
        })
        .collect()
    }

    /// Commits a pin, or its removal if `bytes` is `None`. Returns whether the metadata changed.
    async fn commit_pin(
        &self,
        service: &str,
        key: &BlockKey,
        bytes: Option<u64>,
        deadline: Deadline,
    ) -> Result<bool, PinError> {
        let local = &self.local;
        let (sharing, _) = {
            let domains = local.domains.load();
            let (sharing, generation) = domains.find(service)?;
            (sharing.clone(), generation)
        };
        let command = Command::PinSet(PinSet {
            pin: PinKey {
                sharing,
                key: *key.as_bytes(),
            },
            bytes,
            at_unix_ms: local.clock.unix().0,
        });
        let outcomes = local.consensus.propose(vec![command], deadline).await;
        let outcome = outcomes.map_err(AccessError::from)?.into_iter().next();
        match outcome {
            Some(Outcome::Refused(refusal)) => Err(AccessError::from(refusal).into()),
            outcome => Ok(outcome == Some(Outcome::Applied(Done::Set))),
        }
    }
}

/// Returns a named block's address. A name does not identify neighbouring blocks, so each block is its own run.
const fn address(key: &BlockKey) -> BlockAddress {
    BlockAddress {
        key: *key,
        run: *key,
    }
}

#[cfg(test)]
mod tests;
