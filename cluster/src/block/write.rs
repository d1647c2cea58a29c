//! Writes blocks to the target nodes of their slots. A block is never given up while this node could store it instead.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{FuturesUnordered, StreamExt as _};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use ultrakv_actors::clock::{Clock, Deadline};
use ultrakv_actors::{BlockPut, CacheHandle, Domain, DomainTag, PutError, RequestError, Stored};
use ultrakv_cache::{BlockAddress, BlockKey, PutRefusal};
use ultrakv_cluster_transport::peer::{Callers, Gathered, PeerError, PeerMessage};
use ultrakv_cluster_transport::trace;
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::{Kind, Limits};

use super::environment::BlockLayout;
use super::feed::BlockReports;
use super::local::{Listing, LocalWriter, WriteTerms};
use super::message::{
    ActionRequest, BlockAction, BlockWriteRequest, Code, CodesResponse, Packed, pack_addresses,
    pack_puts,
};
use super::options::{Ack, BlockOptions};
use super::peer_limits::PeerLimits;
use super::recent::RecentWrites;
use super::router::BlockParts;
use super::telemetry;

/// The limit on copies that continue in the background.
const BACKGROUND_BYTES_MAX: usize = 256 << 20;

/// The link speed assumed for the timeout of a remote write, about 0.5 Gbit/s.
const SLOW_LINK_BYTES_PER_MS: u64 = 64 << 10;

/// Writes blocks to this node and to others.
#[derive(Clone)]
pub(super) struct Writer {
    me: NodeId,
    pub(super) local: LocalWriter,
    clock: Clock,
    callers: Callers,
    layout: Arc<dyn BlockLayout>,
    options: BlockOptions,
    peer_limits: Arc<PeerLimits>,
    recent_writes: Arc<Mutex<RecentWrites>>,
    /// Permits, in KiB, for copies that continue after their write was acknowledged.
    background: Arc<Semaphore>,
}

/// The result of writing a block to one node.
struct Written {
    node: NodeId,
    code: Code,
    /// The error, if the outcome of the block's write is unknown.
    error: Option<RequestError>,
}

impl Writer {
    pub(super) fn new(parts: &BlockParts, peer_limits: Arc<PeerLimits>) -> Self {
        Self {
            me: parts.me,
            local: LocalWriter::new(parts),
            clock: parts.clock.clone(),
            callers: Arc::clone(&parts.callers),
            layout: Arc::clone(&parts.layout),
            options: parts.options,
            peer_limits,
            recent_writes: Arc::default(),
            background: Arc::new(Semaphore::new(
                ultrakv_actors::buffer_limit::pool_bytes(BACKGROUND_BYTES_MAX) >> 10,
            )),
        }
    }

    /// The nodes that should get a new block of a slot: its first targets that can be written to.
    pub(super) fn targets(&self, slot: u16) -> Vec<NodeId> {
        let mut targets = self.layout.targets(slot);
        targets.retain(|node| self.layout.is_up(*node));
        targets.truncate(self.options.copies.max(1));
        targets
    }

    /// Stores a block on its target nodes, or locally if that fails.
    pub(super) async fn put(
        &self,
        domain: &Domain,
        put: BlockPut,
        ack: Ack,
        deadline: Deadline,
    ) -> Result<Stored, PutError> {
        if u64::try_from(put.payload.len()).ok() != Some(put.header.payload_bytes) {
            return Err(PutRefusal::Malformed.into());
        }
        let transport_bytes_max = u64::from(Limits::BULK.payload_bytes_max);
        let mut targets = self.targets(put.address.slot());
        if put.header.payload_bytes > transport_bytes_max {
            targets.retain(|node| *node == self.me);
        }
        let kib = put.header.payload_bytes.div_ceil(1 << 10);
        let kib = u32::try_from(kib).unwrap_or(u32::MAX);
        let is_here = targets.contains(&self.me);
        let listing = match ack {
            Ack::Committed => Listing::Committed,
            Ack::One | Ack::All => Listing::Required,
        };
        let awaited = WriteTerms::for_client(listing, deadline);
        // Unless this node is the only target, a write may arrive after the client's response, and after a deletion that followed it.
        let copy = (targets != [self.me]).then(|| self.local.begin_copy());
        let mut writes: FuturesUnordered<BoxFuture<'static, Written>> = targets
            .into_iter()
            .map(|node| self.write(node, *domain, put.clone(), WriteTerms { copy, ..awaited }))
            .collect();
        let mut summary = WriteSummary::default();
        let mut was_deleted = false;
        while let Some(mut written) = writes.next().await {
            if written.code == Code::Deleted {
                // The client is still waiting, so it stores the block anew. The other nodes will refuse their copies too.
                was_deleted = true;
                written = self
                    .write(written.node, *domain, put.clone(), awaited)
                    .await;
            }
            summary.add(&written);
            if ack != Ack::All && summary.copies > 0 && !was_deleted {
                break;
            }
        }
        if summary.copies == 0 && !is_here && summary.may_store_locally() {
            let written = self.write(self.me, *domain, put, awaited).await;
            telemetry::count(
                telemetry::STORED_OFF_TARGET,
                u64::from(written.code == Code::Done),
            );
            summary.add(&written);
        }
        if !writes.is_empty() {
            let permit = Arc::clone(&self.background).try_acquire_many_owned(kib);
            let rest = async move { while writes.next().await.is_some() {} };
            match permit {
                // The other copies continue in the background, until the deadline at most.
                Ok(permit) => {
                    tokio::spawn(trace::propagate(async move {
                        rest.await;
                        drop(permit);
                    }));
                }
                // The background limit is reached, so this writer waits for its copies, which applies backpressure.
                Err(_) => rest.await,
            }
        }
        summary.into_outcome()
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
    pub(super) async fn send_with_timeout(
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

    /// Writes to one node, this one or another.
    fn write(
        &self,
        node: NodeId,
        domain: Domain,
        put: BlockPut,
        terms: WriteTerms,
    ) -> BoxFuture<'static, Written> {
        let writer = self.clone();
        Box::pin(async move {
            let (code, error) = if node == writer.me {
                match writer.local.put(&domain, put, terms).await {
                    Ok(code) => (code, None),
                    Err(error) => (Code::Unsure, Some(error)),
                }
            } else {
                match writer.send_with_timeout(node, &domain, &[put], terms).await {
                    Ok(codes) => (codes.first().copied().unwrap_or(Code::Unsure), None),
                    Err(error) => (Code::Unsure, Some(request_error(&error))),
                }
            };
            Written { node, code, error }
        })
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

/// Adds blocks that this node was offered to its load.
pub(super) async fn count_offered(
    cache: &CacheHandle,
    reports: &BlockReports,
    domain: &Domain,
    blocks: &[BlockPut],
    deadline: Deadline,
) {
    // Failing to count the load only makes the placement of a later branch less accurate.
    if let Ok(capacity) = cache.capacity(domain, deadline).await {
        let bytes = blocks.iter().map(|put| put.header.payload_bytes).sum();
        reports.loads.lock().own(domain, &capacity, bytes);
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

/// The combined result of writing a block to all its nodes.
#[derive(Default)]
struct WriteSummary {
    copies: u32,
    stored: u32,
    /// The most informative failure so far among the writes of the block.
    failure: Option<Code>,
    error: Option<RequestError>,
}

impl WriteSummary {
    fn add(&mut self, written: &Written) {
        match written.code {
            Code::Done => {
                self.copies += 1;
                self.stored += 1;
            }
            Code::Known => self.copies += 1,
            code => {
                tracing::debug!(node = %written.node, ?code, "a copy was not stored");
                if self.failure.is_none_or(|known| known == Code::Unsure) {
                    self.failure = Some(code);
                }
                self.error = self.error.or(written.error);
            }
        }
    }

    /// Returns whether a failed write may be stored locally instead. It may not if the block or its pin is at fault, or if a policy
    /// declined it, since it would evict better blocks here too.
    fn may_store_locally(&self) -> bool {
        !matches!(
            self.failure,
            Some(Code::Malformed | Code::PinQuota | Code::NotAdmitted)
        )
    }

    fn into_outcome(self) -> Result<Stored, PutError> {
        if self.stored > 0 {
            return Ok(Stored::Copies(self.copies));
        }
        if self.copies > 0 {
            return Ok(Stored::Known);
        }
        match self.failure {
            Some(Code::NotAdmitted) => Ok(Stored::NotAdmitted),
            Some(Code::TooLarge) => Err(PutRefusal::TooLarge.into()),
            Some(Code::NoCapacity) => Err(PutRefusal::NoRoom.into()),
            Some(Code::Quota) => Err(PutRefusal::Quota.into()),
            Some(Code::PinQuota) => Err(PutRefusal::PinQuota.into()),
            Some(Code::Malformed) => Err(PutRefusal::Malformed.into()),
            _ => Err(self.error.unwrap_or(RequestError::Stopped).into()),
        }
    }
}
