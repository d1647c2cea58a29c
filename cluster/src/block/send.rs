//! Sends blocks and actions to other nodes, within each peer's limit, and remembers where blocks went.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use ultrakv_actors::clock::{Clock, Deadline};
use ultrakv_actors::{BlockPut, Domain, DomainTag, RequestError};
use ultrakv_cache::{BlockAddress, BlockKey};
use ultrakv_cluster_transport::peer::{Callers, Gathered, PeerError, PeerMessage};
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::Kind;

use super::local::{Listing, WriteTerms};
use super::message::{
    ActionRequest, BlockAction, BlockWriteRequest, Code, CodesResponse, Packed, pack_addresses,
    pack_puts,
};
use super::options::BlockOptions;
use super::peer_limits::PeerLimits;
use super::recent::RecentWrites;
use super::router::BlockParts;

/// The link speed assumed for the timeout of a remote write, about 0.5 Gbit/s.
const SLOW_LINK_BYTES_PER_MS: u64 = 64 << 10;

/// Sends blocks and actions to other nodes.
pub(super) struct Sender {
    clock: Clock,
    callers: Callers,
    options: BlockOptions,
    peer_limits: Arc<PeerLimits>,
    recent_writes: Mutex<RecentWrites>,
}

impl Sender {
    pub(super) fn new(parts: &BlockParts, peer_limits: Arc<PeerLimits>) -> Self {
        Self {
            clock: parts.clock.clone(),
            callers: Arc::clone(&parts.callers),
            options: parts.options,
            peer_limits,
            recent_writes: Mutex::default(),
        }
    }

    /// Returns the node that a block was recently written to.
    pub(super) fn recent_writes(&self, key: &BlockKey) -> Option<NodeId> {
        self.recent_writes.lock().get(key)
    }

    /// Records that another node holds a block, which the directory may not list yet.
    pub(super) fn record_write(&self, key: BlockKey, node: NodeId) {
        self.recent_writes.lock().record(key, node);
    }

    /// Sends a client's blocks to another node, and leaves enough time to store them here instead.
    pub(super) async fn send_in_time(
        &self,
        node: NodeId,
        domain: &Domain,
        blocks: &[BlockPut],
        mut terms: WriteTerms,
    ) -> Result<Vec<Code>, PeerError> {
        let left = self.clock.remaining(terms.deadline) * 3 / 4;
        let bytes: u64 = blocks.iter().map(|put| put.header.payload_bytes).sum();
        let most =
            Duration::from_millis(self.options.write_ms_max + bytes / SLOW_LINK_BYTES_PER_MS);
        terms.deadline = self.clock.deadline(left.min(most));
        let codes = self.send(node, domain, blocks, terms).await?;
        for (put, _) in blocks
            .iter()
            .zip(&codes)
            .filter(|(_, code)| code.is_stored())
        {
            self.record_write(put.address.key, node);
        }
        Ok(codes)
    }

    /// Sends blocks to another node in one frame, and returns a code for each.
    pub(super) async fn send(
        &self,
        node: NodeId,
        domain: &Domain,
        blocks: &[BlockPut],
        terms: WriteTerms,
    ) -> Result<Vec<Code>, PeerError> {
        let WriteTerms {
            listing, deadline, ..
        } = terms;
        let within = self.clock.remaining(deadline).as_millis();
        let request = BlockWriteRequest {
            domain: domain.tag,
            encoding: Packed(domain.encoding().pack().to_vec()),
            blocks: pack_puts(blocks),
            committed: listing == Listing::Committed,
            listed: listing == Listing::Required,
            settled: terms.copy.map(|ticket| ticket.settled),
            within_ms: u32::try_from(within).unwrap_or(u32::MAX),
        };
        let pieces = blocks.iter().map(|put| put.payload.clone()).collect();
        let codes = self.call(node, Kind::BlockWrite, &request, pieces, deadline);
        let codes: CodesResponse = codes.await?;
        Code::unpack(&codes.codes, blocks.len()).map_err(|_| PeerError::Deadline { peer: node })
    }

    /// Has another node apply an action to these blocks.
    pub(super) async fn act<R: serde::de::DeserializeOwned>(
        &self,
        node: NodeId,
        domain: DomainTag,
        act: BlockAction,
        addresses: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<R, PeerError> {
        let within = self.clock.remaining(deadline).as_millis();
        let request = ActionRequest {
            domain,
            act,
            addresses: pack_addresses(addresses),
            within_ms: u32::try_from(within).unwrap_or(u32::MAX),
        };
        self.call(node, Kind::BlockAsk, &request, Vec::new(), deadline)
            .await
    }

    /// Sends another node a request whose response has no payload.
    async fn call<R: serde::de::DeserializeOwned>(
        &self,
        node: NodeId,
        kind: Kind,
        request: &impl serde::Serialize,
        pieces: Vec<Bytes>,
        deadline: Deadline,
    ) -> Result<R, PeerError> {
        let protocol = |error| PeerError::Protocol { peer: node, error };
        let message = PeerMessage::new(kind, request, Bytes::new()).map_err(protocol)?;
        let message = Gathered::new(message, pieces);
        let wait = self.clock.remaining(deadline);
        let limits = &self.peer_limits;
        let permit = match kind {
            Kind::BlockWrite => tokio::time::timeout(wait, limits.acquire(node)).await,
            _ => tokio::time::timeout(wait, limits.acquire_small(node)).await,
        };
        let _permit = permit.map_err(|_| PeerError::Busy { peer: node })?;
        let response = self.callers.call_gathered(node, message, deadline).await?;
        response.header().map_err(protocol)
    }
}

/// Converts a peer error to the error that the client APIs report.
pub(super) const fn request_error(error: &PeerError) -> RequestError {
    match error {
        PeerError::Busy { .. } => RequestError::Busy,
        PeerError::Deadline { .. } => RequestError::Deadline,
        PeerError::Refused { .. }
        | PeerError::Unreachable { .. }
        | PeerError::Lost { .. }
        | PeerError::Protocol { .. } => RequestError::Stopped,
    }
}
