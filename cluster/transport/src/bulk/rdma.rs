//! RDMA reads on bulk connections: the receiver of a frame reads its block bytes from the sender's memory.
//!
//! A connection gets a queue pair once a test read has shown that its peer is reachable through a device. The queue pair is set up on
//! the connection, and ends with it or at its first error; the connection then carries the bytes itself. No memory is remotely writable.
//!
//! # Shape
//! The messages are frames of kind `Hello`, which a node without this module refuses.
//!
//! ```text
//!   Connect { endpoint } ──►                     Offer { extents } ──►
//!            ◄── endpoint                                                 the receiver reads the extents
//!                                                   ◄── Pulled(whether that succeeded)
//!                                                the frame ──►            with the bytes only if it did not
//! ```

mod check;
pub(crate) mod device;
mod fence;
mod transfer;
mod verbs;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use ultrakv_base::{DebugUnwrap as _, to_usize};
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::Kind;

pub use self::check::{RdmaDevice, RdmaLink, RdmaReport};
use self::device::{Device, Endpoint, Extent, Rail};
pub(crate) use self::fence::Connection;
pub(super) use self::transfer::{Received, receive, send};
use super::channel::{Channel, ReadError, encode, open};
use super::{BulkSecurity, BulkTransport, Shared};
use crate::hello::{refused, refused_frame};
use crate::peer::{Gathered, PeerMessage, Refused};
use crate::telemetry::RdmaMetrics;

/// The settings of RDMA.
#[derive(Clone, Debug, Default)]
pub struct RdmaOptions {
    /// The names of the devices to use; all with an active port if empty.
    pub devices: Vec<String>,
    /// The index of the source address in each port's GID table; by default that of a routable RoCE v2 address.
    pub gid_index: Option<u8>,
    /// The traffic class of RoCE packets: DSCP times four, plus ECN.
    pub traffic_class: u8,
    /// The limit on the bytes that this node reads each second.
    pub bytes_per_second: Option<u64>,
}

/// A request that the transport serves itself.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Connects a new queue pair. The response is its [`Endpoint`].
    Connect {
        /// The name of the dialling node's device, and its index there.
        device: (String, u32),
        endpoint: Endpoint,
    },
    /// Requests this many bytes of the test pattern.
    Pattern(u32),
}

/// A message that precedes a frame whose block bytes are read by RDMA.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Transfer {
    Offer(Vec<Extent>),
    Pulled(bool),
}

impl Request {
    pub(super) fn of(message: &PeerMessage) -> Option<Self> {
        (message.kind == Kind::Hello).then(|| message.header().ok())?
    }
}

/// A node's RDMA devices, and what it knows of the links to its peers.
pub(super) struct Rdma {
    rails: Vec<Arc<Rail>>,
    /// Why there is no device.
    problem: Option<String>,
    peers: Mutex<BTreeMap<NodeId, Links>>,
    next_rail: AtomicUsize,
    bytes_per_second: Option<u64>,
    /// When the bytes that were admitted so far have been read at that rate.
    admitted_until: tokio::sync::Mutex<Instant>,
    pattern: Mutex<Bytes>,
    meters: RdmaMetrics,
}

/// The links to one peer.
#[derive(Default)]
struct Links {
    /// The outcome of the last test or transfer, by the index of the rail.
    outcomes: BTreeMap<usize, Result<(), String>>,
    is_testing: bool,
}

impl BulkTransport {
    /// Loads libibverbs, and reads block bytes by RDMA from now on where that works. [`Self::rdma_report`] has the reason where it does
    /// not. Only the first call has an effect.
    pub fn enable_rdma(&self, options: &RdmaOptions) {
        self.use_rdma(verbs::open(options), options.bytes_per_second);
    }

    pub(crate) fn use_rdma(
        &self,
        devices: Result<Vec<Arc<dyn Device>>, String>,
        bytes_per_second: Option<u64>,
    ) {
        let devices = match self.shared.security {
            BulkSecurity::Tls(_) => devices,
            BulkSecurity::Plain { .. } => Err("RDMA is set up only over mutual TLS".to_owned()),
        };
        let problem = devices.as_ref().err().cloned();
        if let Some(problem) = &problem {
            tracing::warn!(
                code = "rdma_unavailable",
                problem,
                "RDMA is not available, so blocks travel by TCP"
            );
        }
        let devices = devices.into_iter().flatten().enumerate();
        self.shared.rdma.get_or_init(|| Rdma {
            rails: devices.map(|(index, it)| Rail::new(index, it)).collect(),
            problem,
            peers: Mutex::default(),
            next_rail: AtomicUsize::new(0),
            bytes_per_second,
            admitted_until: Instant::now().into(),
            pattern: Mutex::default(),
            meters: RdmaMetrics::new(),
        });
    }
}

impl Rdma {
    pub(super) fn forget(&self, peer: NodeId) {
        self.peers.lock().remove(&peer);
    }

    fn record(&self, peer: NodeId, rail: &Rail, outcome: Result<(), String>) {
        let mut peers = self.peers.lock();
        let outcomes = &mut peers.entry(peer).or_default().outcomes;
        let before = outcomes.insert(rail.index, outcome.clone());
        drop(peers);
        if let Err(reason) = outcome {
            self.meters.failures.increment(1);
            if before.is_none_or(|it| it.is_ok()) {
                let device = rail.device.name();
                tracing::warn!(code = "rdma_link_failed", %peer, device, reason, "RDMA failed, so blocks travel by TCP");
            }
        }
    }

    /// Waits until the rate limit lets `bytes` be read.
    async fn admit(&self, bytes: u64) {
        let Some(rate) = self.bytes_per_second else {
            return;
        };
        let duration = Duration::from_nanos(bytes.saturating_mul(1_000_000_000) / rate.max(1));
        // Readers queue for the lock, so one that gives up has used nothing.
        let mut until = self.admitted_until.lock().await;
        // Timers have a resolution of a millisecond.
        if *until > Instant::now() + Duration::from_millis(1) {
            tokio::time::sleep_until(*until).await;
        }
        *until = Instant::now().max(*until) + duration;
    }
}

/// Gives a dialled connection a queue pair on the next rail that reaches its peer. The first use of a peer starts the tests.
pub(super) async fn connect_if_tested(
    shared: &Arc<Shared>,
    channel: &mut Channel,
    peer: NodeId,
) -> Result<(), ReadError> {
    if channel.rdma.is_some() {
        return Ok(());
    }
    let Some(rdma) = shared.rdma.get() else {
        return Ok(());
    };
    let outcomes = rdma.peers.lock().get(&peer).map(|it| it.outcomes.clone());
    let outcomes = outcomes.unwrap_or_default();
    if outcomes.len() < rdma.rails.len() {
        check::test_in_background(shared, peer);
    }
    let works = |rail: &&Arc<Rail>| outcomes.get(&rail.index).is_some_and(Result::is_ok);
    let working: Vec<_> = rdma.rails.iter().filter(works).collect();
    let next = rdma.next_rail.fetch_add(1, Ordering::Relaxed);
    if let Some(rail) = working.get(next % working.len().max(1))
        && let Err(reason) = connect(shared, channel, rail).await?
    {
        rdma.record(peer, rail, Err(reason));
    }
    Ok(())
}

/// Tests the links again that have failed.
pub(super) fn test_failed_links(shared: &Arc<Shared>) {
    let Some(rdma) = shared.rdma.get() else {
        return;
    };
    let peers = rdma.peers.lock();
    let has_failed = |links: &Links| links.outcomes.values().any(Result::is_err);
    let failed = peers.iter().filter(|(_, links)| has_failed(links));
    let failed: Vec<_> = failed.map(|(peer, _)| *peer).collect();
    drop(peers);
    for peer in failed {
        check::test_in_background(shared, peer);
    }
}

/// Sets up a queue pair on a dialled connection. The outer error is that of the connection.
async fn connect(
    shared: &Shared,
    channel: &mut Channel,
    rail: &Arc<Rail>,
) -> Result<Result<(), String>, ReadError> {
    let connection = match Connection::new(rail).await {
        Ok(connection) => connection,
        Err(error) => return Ok(Err(error.to_string())),
    };
    let index = u32::try_from(rail.index).debug_unwrap_or(0);
    let request = Request::Connect {
        device: (rail.device.name().to_owned(), index),
        endpoint: connection.endpoint(),
    };
    write(shared, channel, shared.next_request(), &request).await?;
    let response = read(channel).await?;
    if response.kind == Kind::Refusal {
        let refusal = response.header::<Refused>()?;
        return Ok(Err(match refusal.code.as_str() {
            UNAVAILABLE => format!("the peer cannot use RDMA: {}", refusal.message),
            _ => format!("the peer refused, as a release without RDMA does: {refusal}"),
        }));
    }
    let connected = connection.connect(response.header()?).await;
    let connected = connected.map_err(|error| error.to_string());
    Ok(connected.map(|connection| channel.rdma = Some(connection)))
}

/// The code of a refusal to use RDMA.
const UNAVAILABLE: &str = "rdma_unavailable";

/// Serves a peer's request.
pub(super) async fn serve(
    shared: &Shared,
    channel: &mut Channel,
    request: Request,
) -> Result<Gathered, Refused> {
    let unavailable = |reason: String| refused(UNAVAILABLE, reason, "run `ultrakv doctor --rdma`");
    let rdma = shared.rdma.get();
    let rdma = rdma.ok_or_else(|| unavailable("cluster.rdma is not set".to_owned()))?;
    let (response, pieces) = match request {
        Request::Connect { device, endpoint } => {
            // Equal names are on the same rail of a rail-optimised network.
            let named = rdma.rails.iter().find(|it| it.device.name() == device.0);
            let index = to_usize(device.1) % rdma.rails.len().max(1);
            let rail = named.or(rdma.rails.get(index));
            let rail = rail.ok_or_else(|| unavailable(rdma.problem.clone().unwrap_or_default()))?;
            let connected = async { Connection::new(rail).await?.connect(endpoint).await };
            let connection = connected.await.map_err(|it| unavailable(it.to_string()))?;
            let endpoint = channel.rdma.insert(connection).endpoint();
            (PeerMessage::response(&endpoint, Bytes::new()), Vec::new())
        }
        Request::Pattern(bytes) => {
            let pattern = check::pattern(shared, rdma, bytes);
            let pattern = pattern.map_err(|it| unavailable(it.to_string()))?;
            (PeerMessage::response(&(), Bytes::new()), vec![pattern])
        }
    };
    let response = response.map_err(|error| refused_frame(&error))?;
    Ok(Gathered::new(response, pieces))
}

/// Writes one of this module's messages.
async fn write(
    shared: &Shared,
    channel: &mut Channel,
    request: u64,
    header: &(impl Serialize + Sync),
) -> Result<(), ReadError> {
    let message = PeerMessage::new(Kind::Hello, header, Bytes::new())?;
    let frame = encode(shared.me(), request, &message)?;
    Ok(channel.write(frame).await?)
}

/// Reads the message that the peer owes.
async fn read(channel: &mut Channel) -> Result<PeerMessage, ReadError> {
    let (frame, _) = channel.read(None).await?.ok_or_else(ended)?;
    Ok(open(frame).1)
}

fn ended() -> ReadError {
    ReadError::Lost("ended by the peer".to_owned())
}
