//! Serves other nodes' block requests: reads, writes, and actions on stored blocks.
//!
//! Requests, bytes and time are bounded, per peer and in total. Serving a request sends no block request to another node.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::io::AsyncReadExt as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use ultrakv_actors::clock::{Clock, Deadline};
use ultrakv_actors::{
    BlockLease, CacheHandle, Domain, DomainTag, Encoding, PutError, RequestError, Stored,
};
use ultrakv_base::errors;
use ultrakv_base::{to_u64, to_usize};
use ultrakv_cache::{EffectiveDomain, PinOutcome, PutRefusal};
use ultrakv_cluster_transport::peer::{Gathered, Payload, PeerMessage, Refused, discard};
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::{Kind, Limits, WireError};

use super::deleted::CopyTicket;
use super::environment::{BlockArenas, BlockLayout};
use super::feed::BlockReports;
use super::local::{Listing, LocalWriter, WriteTerms};
use super::message::{
    ActionRequest, AncestorsResponse, BlockAction, BlockReadRequest, BlockReadResponse,
    BlockWriteRequest, Code, CodesResponse, Found, MalformedList, Packed, Pieces, ProbeResponse,
    pack_addresses, pack_found, pin_of, unpack_addresses, unpack_puts,
};
use super::options::BlockOptions;
use super::remove::remove_here;
use super::router::BlockParts;
use super::telemetry;
use super::writer::ancestors_here;

/// The limit on peers whose requests are tracked at once. Idle peers are dropped first.
const PEERS_MAX: usize = 256;
/// The limit on a request's processing time, whatever timeout its sender gives.
const WITHIN_MS_MAX: u32 = 30_000;
/// A response has at most this fraction of the cache's budget, or one block. Its pages stay leased until they are sent, so a stalled
/// peer's eight connections hold an eighth of the cache.
const RESPONSES_PER_BUDGET: u64 = 64;
/// A response may have this many bytes however small the cache is.
const RESPONSE_BYTES_MIN: u64 = 256 << 10;
/// Writes that get pages before their bytes arrive have at most this, and this part of the cache's budget, since their senders may stall.
const ARRIVING_BYTES_MAX: u64 = 128 << 20;
const ARRIVING_DIVISOR: u64 = 8;

/// Serves [`Kind::BlockRead`], [`Kind::BlockWrite`] and [`Kind::BlockAsk`].
#[derive(Clone)]
pub struct BlockService {
    inner: Arc<Inner>,
}

struct Inner {
    me: NodeId,
    cache: CacheHandle,
    clock: Clock,
    arenas: Arc<dyn BlockArenas>,
    layout: Arc<dyn BlockLayout>,
    reports: Arc<BlockReports>,
    local: LocalWriter,
    options: BlockOptions,
    peers: Mutex<BTreeMap<NodeId, Arc<Semaphore>>>,
    arriving_bytes: Semaphore,
}

/// Returns a domain with only its arena and tag set. Requests carry block keys, so none is derived here.
pub(crate) const fn domain_of(tag: DomainTag, arena: ultrakv_cache::ArenaId) -> Domain {
    Domain::new(EffectiveDomain::from_bytes([0; 32]), arena, tag)
}

impl BlockService {
    pub(super) fn new(parts: &BlockParts) -> Self {
        let arriving_bytes = (parts.cache.bytes_max() / ARRIVING_DIVISOR).min(ARRIVING_BYTES_MAX);
        Self {
            inner: Arc::new(Inner {
                me: parts.me,
                cache: parts.cache.clone(),
                clock: parts.clock.clone(),
                arenas: Arc::clone(&parts.arenas),
                layout: Arc::clone(&parts.layout),
                reports: Arc::clone(&parts.reports),
                local: LocalWriter::new(parts),
                options: parts.options,
                peers: Mutex::default(),
                arriving_bytes: Semaphore::new(to_usize(arriving_bytes)),
            }),
        }
    }

    /// The budget of the writes that are received straight into pages.
    pub(crate) fn arriving_bytes(&self) -> &Semaphore {
        &self.inner.arriving_bytes
    }

    /// Serves one request of a peer.
    ///
    /// # Errors
    /// The refusal to send back, if the request is malformed or of another kind, or the peer has too many in progress.
    pub async fn serve(&self, peer: NodeId, request: PeerMessage) -> Result<PeerMessage, Refused> {
        let response = self.respond(peer, request, None).await;
        response.map(Gathered::into_message)
    }

    /// As [`Self::serve`], with the blocks of a read left in their leased pages. Those of a write come from `payload` if there is one.
    pub(crate) async fn respond(
        &self,
        peer: NodeId,
        request: PeerMessage,
        payload: Option<Payload<'_>>,
    ) -> Result<Gathered, Refused> {
        let inner = &self.inner;
        let Some(_permit) = inner.acquire_permit(peer) else {
            telemetry::count(telemetry::REFUSED, 1);
            return Err(busy(
                "this node works on as many block requests of yours as it may",
            ));
        };
        match request.kind {
            Kind::BlockRead => inner.read(&request).await,
            Kind::BlockWrite => inner
                .write(peer, &request, payload)
                .await
                .map(Gathered::from),
            Kind::BlockAsk => inner.act(&request).await.map(Gathered::from),
            kind => Err(Refused {
                code: "kind_unexpected".to_owned(),
                message: format!("a request of kind {kind:?} is none about blocks"),
                hint: "report it with the versions of both nodes".to_owned(),
            }),
        }
    }
}

impl std::fmt::Debug for BlockService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BlockService")
            .field("me", &self.inner.me)
            .finish_non_exhaustive()
    }
}

impl Inner {
    /// Acquires a request permit for a peer; `None` if the peer is at its limit.
    fn acquire_permit(&self, peer: NodeId) -> Option<OwnedSemaphorePermit> {
        let permits = self
            .options
            .peer_requests_max
            .clamp(1, Semaphore::MAX_PERMITS);
        let mut peers = self.peers.lock();
        if !peers.contains_key(&peer) && peers.len() >= PEERS_MAX {
            peers.retain(|_, permit| permit.available_permits() < permits);
            if peers.len() >= PEERS_MAX {
                return None;
            }
        }
        let semaphore = peers
            .entry(peer)
            .or_insert_with(|| Arc::new(Semaphore::new(permits)));
        Arc::clone(semaphore).try_acquire_owned().ok()
    }

    fn deadline(&self, within_ms: u32) -> Deadline {
        let within = Duration::from_millis(within_ms.min(WITHIN_MS_MAX).into());
        self.clock.deadline(within)
    }

    async fn read(&self, request: &PeerMessage) -> Result<Gathered, Refused> {
        let header: BlockReadRequest = request.header().map_err(unreadable)?;
        let addresses = unpack_addresses(&header.addresses).map_err(|_| malformed_list())?;
        // Take the marks before querying the shards, so that a block that appears after this is in a later report.
        let incarnations = self.reports.marks();
        let bytes_max = (self.cache.bytes_max() / RESPONSES_PER_BUDGET)
            .max(RESPONSE_BYTES_MIN)
            .min(self.options.frame_bytes_max);
        let mut found = vec![Found::Unsure; addresses.len()];
        let mut pieces = Vec::new();
        if let Some(arena) = self.arenas.arena(header.domain)
            && !self.layout.is_catching_up()
        {
            let deadline = self.deadline(header.within_ms);
            let domain = domain_of(header.domain, arena);
            let wanted = &addresses[..self.frame_length(&addresses, bytes_max)];
            if let Ok(blocks) = self
                .cache
                .lend(&domain, wanted, !header.is_counted, deadline)
                .await
            {
                (found, pieces) = choose(blocks, &header, bytes_max);
                found.resize(addresses.len(), Found::Later);
            }
        }
        let response = BlockReadResponse {
            found: pack_found(&found),
            incarnations,
        };
        let response = PeerMessage::response(&response, Bytes::new()).map_err(unreadable)?;
        Ok(Gathered::new(response, pieces))
    }

    /// Returns how many of these blocks to look up for one frame, so that none is read from another tier only to be requested again.
    fn frame_length(&self, addresses: &[ultrakv_cache::BlockAddress], bytes_max: u64) -> usize {
        if !self.cache.has_other_tiers() {
            return addresses.len();
        }
        let mut bytes = 0;
        let fitting = addresses.iter().take_while(|address| {
            let is_first = bytes == 0;
            bytes += self.cache.payload_bytes_outside(&address.key).unwrap_or(0);
            is_first || bytes <= bytes_max
        });
        fitting.count()
    }

    async fn write(
        &self,
        peer: NodeId,
        request: &PeerMessage,
        mut payload: Option<Payload<'_>>,
    ) -> Result<PeerMessage, Refused> {
        let header: BlockWriteRequest = request.header().map_err(unreadable)?;
        let length = to_u64(request.payload.len());
        let length = payload.as_ref().map_or(length, Payload::limit);
        let mut buffered = Pieces::new(&request.payload);
        let blocks = unpack_puts(&header.blocks, length).map_err(|_| malformed_list())?;
        let deadline = self.deadline(header.within_ms);
        let Some(arena) = self.arenas.arena(header.domain) else {
            return codes_response(&vec![Code::NotAdmitted; blocks.len()]);
        };
        let copy = header
            .settled
            .map(|settled| CopyTicket { settled, deadline });
        // A member that is down may not know of the deletions that it has missed.
        if copy.is_some() && self.layout.is_down(peer) {
            return codes_response(&vec![Code::Deleted; blocks.len()]);
        }
        let encoding = <[u8; 6]>::try_from(&*header.encoding.0).ok();
        let encoding = encoding.and_then(Encoding::unpack).unwrap_or_default();
        let domain = domain_of(header.domain, arena).for_made(encoding);
        count_offered(
            &self.cache,
            &self.reports,
            &*self.layout,
            &domain,
            &blocks,
            deadline,
        )
        .await;
        let count = blocks.len();
        let mut codes = Vec::with_capacity(count);
        // Store in order, so that a parent in the same request precedes its child.
        for mut put in blocks {
            let listing = match (header.committed, header.listed && codes.is_empty()) {
                (true, _) => Listing::Committed,
                (false, true) => Listing::Required,
                (false, false) => Listing::Optional,
            };
            let terms = WriteTerms {
                listing,
                copy,
                deadline,
            };
            let Some(payload) = &mut payload else {
                let piece = buffered.next(put.header.payload_bytes);
                put.payload = piece.map_err(|_| malformed_list())?;
                let stored = self.local.put(&domain, put, terms).await;
                codes.push(stored.unwrap_or(Code::Unsure));
                continue;
            };
            let mut block = payload.take(put.header.payload_bytes);
            let store = self.cache.receive(&domain, &put, &mut block, deadline);
            let stored = self.local.store(&domain, put.address, store, terms);
            codes.push(stored.await.unwrap_or(Code::Unsure));
            let rest = tokio::time::timeout(self.clock.remaining(deadline), discard(block));
            if !matches!(rest.await, Ok(Ok(()))) {
                break;
            }
        }
        codes.resize(count, Code::Unsure);
        codes_response(&codes)
    }

    async fn act(&self, request: &PeerMessage) -> Result<PeerMessage, Refused> {
        let header: ActionRequest = request.header().map_err(unreadable)?;
        let addresses = unpack_addresses(&header.addresses).map_err(|_| malformed_list())?;
        let deadline = self.deadline(header.within_ms);
        // Checked before the arena is looked up, or a load that ends in between would be missed.
        let is_loading = self.cache.is_loading();
        let Some(arena) = self.arenas.arena(header.domain) else {
            let code = match header.act {
                // The blocks may be in the files, and would return after a deletion that was acknowledged.
                BlockAction::Remove if is_loading => Code::Unsure,
                _ => Code::Absent,
            };
            return codes_response(&vec![code; addresses.len()]);
        };
        let domain = domain_of(header.domain, arena);
        if let BlockAction::Probe {
            stored_at,
            turnover,
        } = header.act
        {
            if let Some((node, first)) = stored_at.zip(addresses.first()) {
                self.reports.announced.lock().record(first.key, node);
            }
            let response = self.probe(&domain, &addresses, turnover, deadline).await;
            let response = response.map_err(|error| busy(&error.to_string()))?;
            return PeerMessage::response(&response, Bytes::new()).map_err(unreadable);
        }
        if let (BlockAction::Ancestors, Some(first)) = (header.act, addresses.first()) {
            let found = ancestors_here(&self.cache, &domain, first.key, deadline).await;
            let addresses = pack_addresses(&found.map_err(|error| busy(&error.to_string()))?);
            let response = AncestorsResponse { addresses };
            return PeerMessage::response(&response, Bytes::new()).map_err(unreadable);
        }
        let done = act_here(&self.local, &domain, header.act, &addresses, deadline).await;
        let codes = done.unwrap_or_else(|_| vec![Code::Unsure; addresses.len()]);
        codes_response(&codes)
    }

    async fn probe(
        &self,
        domain: &Domain,
        addresses: &[ultrakv_cache::BlockAddress],
        turnover: f64,
        deadline: Deadline,
    ) -> Result<ProbeResponse, RequestError> {
        let held = self.cache.contains(addresses, deadline).await?;
        let children = match addresses.iter().zip(&held).rfind(|(_, is_held)| **is_held) {
            Some((last, _)) => self.cache.children(last.key, deadline).await?,
            None => 0,
        };
        let capacity = self.cache.capacity(domain, deadline).await?;
        let mut loads = self.reports.loads.lock();
        loads.catch_up(domain, &capacity, turnover);
        let load = loads.own(domain, &capacity, 0);
        drop(loads);
        let known = self.reports.announced.lock();
        let announced = (0..)
            .zip(addresses)
            .filter_map(|(index, address)| Some((index, known.get(&address.key)?)));
        Ok(ProbeResponse {
            held: Packed(held.into_iter().map(u8::from).collect()),
            children,
            announced: announced.collect(),
            load,
        })
    }
}

/// Applies an action to a domain's local blocks.
#[boxed]
pub(super) async fn act_here(
    local: &LocalWriter,
    domain: &Domain,
    act: BlockAction,
    addresses: &[ultrakv_cache::BlockAddress],
    deadline: Deadline,
) -> Result<Vec<Code>, RequestError> {
    let cache = &local.cache;
    let is_done = match act {
        BlockAction::Lease(ms) => cache.lease(domain, addresses, ms, deadline).await?,
        BlockAction::Expect(ms) => {
            // Keys are secret, and a hint changes nothing readable, so the blocks' domain need not be checked.
            cache.expect(domain, addresses, ms, deadline).await?;
            vec![true; addresses.len()]
        }
        BlockAction::Use => {
            // The sender only guesses the holders, so the other blocks are no misses.
            let held = addresses
                .iter()
                .zip(cache.contains(addresses, deadline).await?);
            let held = Vec::from_iter(held.filter_map(|(it, is_held)| is_held.then_some(*it)));
            if !held.is_empty() {
                cache.touch(domain, &held, deadline).await?;
            }
            vec![true; addresses.len()]
        }
        BlockAction::EngineHit => cache.count_engine_hit(domain, addresses, deadline).await?,
        BlockAction::Remove => remove_here(local, domain, addresses, deadline).await?,
        BlockAction::Pin(number) => {
            let (found, owned) = find_here(cache, domain, addresses, deadline).await?;
            let pin = pin_of(number).unwrap_or_default();
            let mut outcomes = cache.pin(domain, &owned, pin, deadline).await?.into_iter();
            let code = |is_found: bool| {
                if is_found {
                    outcomes.next().map_or(Code::Absent, code_of_pin)
                } else {
                    Code::Absent
                }
            };
            return Ok(found.into_iter().map(code).collect());
        }
        BlockAction::Probe { .. } | BlockAction::Ancestors => vec![false; addresses.len()],
    };
    let code = |is_done: bool| if is_done { Code::Done } else { Code::Absent };
    Ok(is_done.into_iter().map(code).collect())
}

/// Whether this node has each block in the domain, and those that it has. Removal and pinning do not check domains themselves.
pub(super) async fn find_here(
    cache: &CacheHandle,
    domain: &Domain,
    addresses: &[ultrakv_cache::BlockAddress],
    deadline: Deadline,
) -> Result<(Vec<bool>, Vec<ultrakv_cache::BlockAddress>), RequestError> {
    // Also check the other tiers before host memory, or a block that is demoted from a GPU meanwhile would be found in neither.
    let mut found = Vec::with_capacity(addresses.len());
    for address in addresses {
        found.push(cache.holds_outside(domain, &address.key, false));
    }
    let resident = cache
        .lend_resident(domain, addresses, false, deadline)
        .await?;
    let later = held_here(cache, domain, addresses, &resident, false);
    for (is_found, is_found_later) in found.iter_mut().zip(later) {
        *is_found |= is_found_later;
    }
    let owned: Vec<_> = addresses
        .iter()
        .zip(&found)
        .filter(|(_, is_found)| **is_found)
        .map(|(address, _)| *address)
        .collect();
    Ok((found, owned))
}

/// Adds blocks that this node was offered to its load.
async fn count_offered(
    cache: &CacheHandle,
    reports: &BlockReports,
    layout: &dyn BlockLayout,
    domain: &Domain,
    blocks: &[ultrakv_actors::BlockPut],
    deadline: Deadline,
) {
    // Failing to count the load only makes the placement of a later branch less accurate.
    if let Ok(capacity) = cache.capacity(domain, deadline).await {
        let bytes = blocks.iter().map(|put| put.header.payload_bytes).sum();
        let capacity = layout.counted(capacity);
        reports.loads.lock().own(domain, &capacity, bytes);
    }
}

/// For each block, whether it is `resident` or in another tier. With `is_use`, that tier keeps it longer.
pub(super) fn held_here<B>(
    cache: &CacheHandle,
    domain: &Domain,
    addresses: &[ultrakv_cache::BlockAddress],
    resident: &[Option<B>],
    is_use: bool,
) -> Vec<bool> {
    let blocks = addresses.iter().zip(resident);
    blocks
        .map(|(address, block)| {
            block.is_some() || cache.holds_outside(domain, &address.key, is_use)
        })
        .collect()
}

const fn code_of_pin(outcome: PinOutcome) -> Code {
    match outcome {
        PinOutcome::Done => Code::Done,
        PinOutcome::Absent => Code::Absent,
        PinOutcome::QuotaFull => Code::PinQuota,
    }
}

/// Returns the result for each block of a read, and the pages of those that fit in the response.
fn choose(
    blocks: Vec<Option<BlockLease>>,
    request: &BlockReadRequest,
    frame_bytes_max: u64,
) -> (Vec<Found>, Vec<Bytes>) {
    let transport_bytes_max = u64::from(Limits::BULK.payload_bytes_max);
    let bytes_max = request
        .bytes_max
        .min(frame_bytes_max)
        .min(transport_bytes_max);
    let mut bytes = 0_u64;
    let mut lent = Vec::new();
    let found = blocks.into_iter().map(|block| {
        let Some(block) = block else {
            return Found::Absent;
        };
        let length = block.header.payload_bytes;
        if !request.codecs.contains(&block.header.codec.code()) || length > transport_bytes_max {
            return Found::Unsure;
        }
        if bytes > 0 && bytes.saturating_add(length) > bytes_max {
            return Found::Later;
        }
        bytes = bytes.saturating_add(length);
        let found = Found::Here(block.header, block.ttl_ms);
        lent.extend(block.extents);
        found
    });
    (found.collect(), lent)
}

pub(super) const fn code_of(stored: &Result<Stored, PutError>) -> Code {
    match stored {
        Ok(Stored::Copies(_)) => Code::Done,
        Ok(Stored::Known) => Code::Known,
        Ok(Stored::NotAdmitted) => Code::NotAdmitted,
        Err(PutError::Refused(PutRefusal::TooLarge)) => Code::TooLarge,
        Err(PutError::Refused(PutRefusal::NoRoom)) => Code::NoCapacity,
        Err(PutError::Refused(PutRefusal::Quota)) => Code::Quota,
        Err(PutError::Refused(PutRefusal::PinQuota)) => Code::PinQuota,
        Err(PutError::Refused(PutRefusal::Malformed)) => Code::Malformed,
        Err(_) => Code::Unsure,
    }
}

fn codes_response(codes: &[Code]) -> Result<PeerMessage, Refused> {
    let response = CodesResponse {
        codes: Code::pack(codes),
    };
    PeerMessage::response(&response, Bytes::new()).map_err(unreadable)
}

fn busy(message: &str) -> Refused {
    Refused {
        code: "busy".to_owned(),
        message: message.to_owned(),
        hint: "ask another holder, or again after a moment".to_owned(),
    }
}

fn malformed_list() -> Refused {
    Refused {
        code: "blocks_unreadable".to_owned(),
        message: MalformedList.to_string(),
        hint: "report it with the versions of both nodes".to_owned(),
    }
}

#[expect(clippy::needless_pass_by_value, reason = "for map_err")]
fn unreadable(error: WireError) -> Refused {
    Refused {
        code: error.code().to_owned(),
        message: error.to_string(),
        hint: errors::hint(error.code()).to_owned(),
    }
}
