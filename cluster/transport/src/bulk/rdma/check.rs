//! Tests and measures the RDMA links to other nodes, by reading a known pattern from them.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join_all, try_join_all};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};
use ultrakv_base::to_usize;
use ultrakv_wire::NodeId;

use super::device::Rail;
use super::{Rdma, Request, connect, ended, receive, write};
use crate::bulk::channel::{Channel, ReadError};
use crate::bulk::{BulkTransport, Shared, pool};

/// The length of the test pattern, which is that of a usual frame of blocks.
const PATTERN_BYTES: u32 = 4 << 20;
/// How much of the pattern a test reads.
const TEST_BYTES: u32 = 128 << 10;
/// A measurement lasts this long, or one frame, on each of this many connections.
const MEASURE_FOR: Duration = Duration::from_millis(200);
const MEASURE_CONNECTIONS: usize = 4;

/// The state of a node's RDMA.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RdmaReport {
    /// Why the node uses no device.
    pub problem: Option<String>,
    /// The devices in use.
    pub devices: Vec<RdmaDevice>,
    /// The links that were tested.
    pub links: Vec<RdmaLink>,
}

/// One RDMA device.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RdmaDevice {
    /// The device's name.
    pub name: String,
    /// Its port, address and MTU.
    pub description: String,
    /// Why it refused to register memory, if it did so last.
    pub problem: Option<String>,
}

/// The link through one device to one peer.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct RdmaLink {
    /// The peer.
    pub peer: NodeId,
    /// The name of this node's device; none for the TCP connections that a check compares with.
    pub device: Option<String>,
    /// Why the link is not used.
    pub problem: Option<String>,
    /// The rate at which this node read, if that was measured.
    pub gigabytes_per_second: Option<f64>,
}

/// Why the pattern was not read.
enum Failure {
    /// The peer did not respond on TCP, so nothing is known of RDMA.
    Peer(String),
    Rdma(String),
}

impl BulkTransport {
    /// The RDMA devices, and the last outcome on each link; `None` unless RDMA is enabled.
    #[must_use]
    pub fn rdma_report(&self) -> Option<RdmaReport> {
        let rdma = self.shared.rdma.get()?;
        let mut links = Vec::new();
        let peers = rdma.peers.lock();
        for (peer, known) in &*peers {
            links.extend(known.outcomes.iter().map(|(rail, outcome)| RdmaLink {
                peer: *peer,
                device: rdma.rails.get(*rail).map(|it| it.device.name().to_owned()),
                problem: outcome.clone().err(),
                gigabytes_per_second: None,
            }));
        }
        drop(peers);
        let devices = rdma.rails.iter().map(|rail| RdmaDevice {
            name: rail.device.name().to_owned(),
            description: rail.device.describe(),
            problem: rail.problem.lock().clone(),
        });
        Some(RdmaReport {
            problem: rdma.problem.clone(),
            devices: devices.collect(),
            links,
        })
    }

    /// Tests every link to these peers. It measures those to the first peer that has a working one, and TCP beside them.
    pub async fn check_rdma(&self, peers: &[NodeId]) -> Option<RdmaReport> {
        let shared = &self.shared;
        let rdma = self.shared.rdma.get()?;
        let tests = join_all(peers.iter().map(|peer| test(shared, rdma, *peer))).await;
        let mut report = self.rdma_report()?;
        let failed = peers.iter().zip(tests).filter(|(_, test)| test.is_err());
        report.links.extend(failed.map(|(peer, test)| RdmaLink {
            peer: *peer,
            problem: test.err(),
            ..RdmaLink::default()
        }));
        let working = report.links.iter().find(|link| link.problem.is_none());
        if let Some(peer) = working.map(|link| link.peer) {
            report.links.push(RdmaLink {
                peer,
                ..RdmaLink::default()
            });
            let links = report.links.iter_mut();
            for link in links.filter(|it| it.peer == peer && it.problem.is_none()) {
                let is_its = |rail: &&Arc<Rail>| Some(rail.device.name()) == link.device.as_deref();
                match measure(shared, peer, rdma.rails.iter().find(is_its)).await {
                    Ok(rate) => link.gigabytes_per_second = Some(rate),
                    Err(Failure::Peer(reason) | Failure::Rdma(reason)) => {
                        link.problem = Some(reason)
                    }
                }
            }
        }
        report.links.sort_by_key(|link| link.peer);
        Some(report)
    }
}

/// Tests the links to a peer, unless that is being done.
pub(super) fn test_in_background(shared: &Arc<Shared>, peer: NodeId) {
    let mark = move |shared: &Shared, is_testing: bool| {
        let mut peers = shared.rdma.get()?.peers.lock();
        let links = peers.entry(peer).or_default();
        Some(std::mem::replace(&mut links.is_testing, is_testing))
    };
    if mark(shared, true) == Some(false) {
        let shared = Arc::clone(shared);
        tokio::spawn(async move {
            if let Some(rdma) = shared.rdma.get()
                && test(&shared, rdma, peer).await.is_err()
            {
                tokio::time::sleep(shared.limits.backoff_max).await;
            }
            mark(&shared, false);
        });
    }
}

/// Tests and records each link to a peer. If the peer is unreachable, its links count as untested.
async fn test(shared: &Arc<Shared>, rdma: &Rdma, peer: NodeId) -> Result<(), String> {
    for rail in &rdma.rails {
        let read = async {
            let mut channel = open(shared, peer, Some(rail)).await?;
            let payload = read_pattern(shared, &mut channel, peer, TEST_BYTES).await?;
            let expected = pattern(shared, rdma, TEST_BYTES);
            if expected.is_ok_and(|it| it == payload) {
                Ok(())
            } else {
                Err(Failure::Rdma("the test read wrong bytes".to_owned()))
            }
        };
        match within(shared, read).await {
            Ok(()) => rdma.record(peer, rail, Ok(())),
            Err(Failure::Rdma(reason)) => rdma.record(peer, rail, Err(reason)),
            Err(Failure::Peer(reason)) => {
                rdma.peers.lock().entry(peer).or_default().outcomes.clear();
                return Err(reason);
            }
        }
    }
    Ok(())
}

/// Returns the GB/s of reads from a peer, through a rail or else by TCP.
async fn measure(
    shared: &Arc<Shared>,
    peer: NodeId,
    rail: Option<&Arc<Rail>>,
) -> Result<f64, Failure> {
    let channels = (0..MEASURE_CONNECTIONS).map(|_| open(shared, peer, rail));
    let mut channels = within(shared, try_join_all(channels)).await?;
    let mut rate = 0.0;
    // The first round registers the buffers.
    for duration in [Duration::ZERO, MEASURE_FOR] {
        let began = Instant::now();
        let reads = channels.iter_mut().map(|channel| async move {
            let mut frames = 0_u32;
            while frames == 0 || began.elapsed() < duration {
                read_pattern(shared, channel, peer, PATTERN_BYTES).await?;
                frames += 1;
            }
            Ok(f64::from(frames) * f64::from(PATTERN_BYTES))
        });
        let bytes = within(shared, try_join_all(reads)).await?;
        rate = bytes.iter().sum::<f64>() / began.elapsed().as_secs_f64() / 1e9;
    }
    Ok(rate)
}

async fn within<T>(
    shared: &Shared,
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let outcome = timeout(shared.limits.transfer_within, work).await;
    outcome.unwrap_or_else(|_| Err(Failure::Rdma("the test did not end in time".to_owned())))
}

/// Dials a connection of its own, with a queue pair on `rail`.
async fn open(
    shared: &Arc<Shared>,
    peer: NodeId,
    rail: Option<&Arc<Rail>>,
) -> Result<Channel, Failure> {
    let mut channel = pool::dial(shared, peer).await.map_err(Failure::Peer)?;
    if let Some(rail) = rail {
        let connected = connect(shared, &mut channel, rail).await;
        let connected = connected.map_err(|fault| lost(peer, fault))?;
        connected.map_err(Failure::Rdma)?;
    }
    Ok(channel)
}

/// Reads the start of the peer's pattern. It must come by RDMA if the connection has a queue pair.
async fn read_pattern(
    shared: &Shared,
    channel: &mut Channel,
    peer: NodeId,
    bytes: u32,
) -> Result<Bytes, Failure> {
    let rail = channel.rdma.as_ref().map(|it| it.rail.index);
    let exchange = async {
        let request = Request::Pattern(bytes);
        write(shared, channel, shared.next_request(), &request).await?;
        let received = receive(shared, channel, peer, None).await?;
        received.ok_or_else(ended)
    };
    let received = exchange.await.map_err(|fault| lost(peer, fault))?;
    if received.is_pulled {
        return Ok(received.message.payload);
    }
    let Some(rail) = rail else {
        return Ok(received.message.payload);
    };
    // A read that failed has recorded its reason.
    let peers = shared.rdma.get().map(|rdma| rdma.peers.lock());
    let recorded = peers.and_then(|it| it.get(&peer)?.outcomes.get(&rail)?.clone().err());
    let reason = recorded.filter(|_| channel.rdma.is_none());
    let unregistered = || "the peer could not register its memory".to_owned();
    Err(Failure::Rdma(reason.unwrap_or_else(unregistered)))
}

fn lost(peer: NodeId, fault: ReadError) -> Failure {
    Failure::Peer(fault.for_peer(peer).to_string())
}

/// Returns the start of the test pattern, in which no two pages are equal.
pub(super) fn pattern(shared: &Shared, rdma: &Rdma, bytes: u32) -> io::Result<Bytes> {
    let length = |bytes: u32| to_usize(bytes.min(PATTERN_BYTES));
    let mut pattern = rdma.pattern.lock();
    if pattern.is_empty() {
        let mut buffer = shared.buffers.take(length(PATTERN_BYTES))?;
        for (word, number) in buffer.as_mut().as_chunks_mut().0.iter_mut().zip(1_u64..) {
            *word = number.to_le_bytes();
        }
        *pattern = buffer.into();
    }
    Ok(pattern.slice(..length(bytes)))
}
