//! A test network of channels that drops, duplicates, delays and thereby reorders messages, as configured.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use ultrakv_actors::clock::{Clock, Deadline};
use ultrakv_cluster_transport::peer::{Caller, MessageStream, PeerError, PeerMessage};
use ultrakv_wire::NodeId;
use xxhash_rust::xxh3::xxh3_64;

use super::super::{EntryHost, EntryRouter};

/// The faults to inject.
#[derive(Clone, Debug, Default)]
pub(super) struct Faults {
    /// The percentage of messages that are lost.
    pub(super) lost: u64,
    /// The percentage of messages that arrive twice.
    pub(super) repeated: u64,
    pub(super) delay_ms_max: u64,
    /// The links that are cut, as sender and receiver.
    pub(super) cut: BTreeSet<(NodeId, NodeId)>,
    /// The number of upcoming responses to drop.
    pub(super) responses_lost: u64,
}

#[derive(Clone)]
struct TestNode {
    host: EntryHost,
    router: EntryRouter,
}

pub(super) struct Net {
    clock: Clock,
    nodes: Mutex<BTreeMap<NodeId, TestNode>>,
    faults: Mutex<Faults>,
    rng_counter: AtomicU64,
    /// The number of requests that reached a node.
    pub(super) requests: AtomicU64,
}

/// Whether and when a message arrives.
enum Delivery {
    Arrives(u64),
    Lost,
}

impl Net {
    pub(super) fn new(clock: Clock) -> Self {
        Self {
            clock,
            nodes: Mutex::default(),
            faults: Mutex::default(),
            rng_counter: AtomicU64::new(1),
            requests: AtomicU64::new(0),
        }
    }

    pub(super) fn join(&self, id: NodeId, host: EntryHost, router: EntryRouter) {
        self.nodes.lock().insert(id, TestNode { host, router });
    }

    pub(super) fn change(&self, change: impl FnOnce(&mut Faults)) {
        change(&mut self.faults.lock());
    }

    /// Cuts a node off, both ways.
    pub(super) fn isolate(&self, id: NodeId) {
        let others: Vec<NodeId> = self.nodes.lock().keys().copied().collect();
        self.change(|faults| {
            for other in others {
                faults.cut.extend([(id, other), (other, id)]);
            }
        });
    }

    pub(super) fn draw(&self, below: u64) -> u64 {
        let counter = self.rng_counter.fetch_add(1, Ordering::Relaxed);
        xxh3_64(&counter.to_le_bytes()) % below
    }

    fn delivery(&self, from: NodeId, to: NodeId) -> Delivery {
        let faults = self.faults.lock().clone();
        if faults.cut.contains(&(from, to)) || self.draw(100) < faults.lost {
            return Delivery::Lost;
        }
        Delivery::Arrives(self.draw(faults.delay_ms_max + 1))
    }
}

/// One node's connection to the test network.
pub(super) struct TestCaller {
    net: Arc<Net>,
    me: NodeId,
}

impl TestCaller {
    pub(super) const fn new(net: Arc<Net>, me: NodeId) -> Self {
        Self { net, me }
    }
}

async fn delay(ms: u64) {
    if ms > 0 {
        tokio::time::sleep(Duration::from_millis(ms)).await;
    }
}

impl Caller for TestCaller {
    fn call(
        &self,
        peer: NodeId,
        request: PeerMessage,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<PeerMessage, PeerError>> {
        let (net, me) = (Arc::clone(&self.net), self.me);
        async move {
            let lost = || PeerError::Lost {
                peer,
                reason: "told to".to_owned(),
            };
            let unreachable = || PeerError::Unreachable {
                peer,
                reason: "told to".to_owned(),
            };
            let Delivery::Arrives(ms) = net.delivery(me, peer) else {
                // A transport detects the loss, either before or after it sends.
                return Err(if net.draw(2) == 0 {
                    unreachable()
                } else {
                    lost()
                });
            };
            delay(ms).await;
            let node = net
                .nodes
                .lock()
                .get(&peer)
                .cloned()
                .ok_or_else(unreachable)?;
            net.requests.fetch_add(1, Ordering::SeqCst);
            let left = net.clock.remaining(deadline);
            // The request is processed even if its caller has gone.
            let served = tokio::spawn(async move { node.router.serve_entry(me, request).await });
            let response = tokio::time::timeout(left, served).await;
            let response = response
                .map_err(|_| PeerError::Deadline { peer })?
                .map_err(|_| lost())?;
            let mut is_lost = false;
            net.change(|faults| {
                is_lost = faults.responses_lost > 0;
                faults.responses_lost = faults.responses_lost.saturating_sub(1);
            });
            match net.delivery(peer, me) {
                Delivery::Arrives(ms) if !is_lost => delay(ms).await,
                _ => return Err(lost()),
            }
            response.map_err(|refused| PeerError::Refused { peer, refused })
        }
        .boxed()
    }

    fn post(&self, peer: NodeId, message: PeerMessage) -> bool {
        let repeated = self.net.faults.lock().repeated;
        let copies = 1 + u64::from(self.net.draw(100) < repeated);
        for _ in 0..copies {
            let Delivery::Arrives(ms) = self.net.delivery(self.me, peer) else {
                continue;
            };
            let (net, me, message) = (Arc::clone(&self.net), self.me, message.clone());
            tokio::spawn(async move {
                delay(ms).await;
                let node = net.nodes.lock().get(&peer).cloned();
                if let Some(node) = node {
                    node.host.take_note(me, &message);
                }
            });
        }
        true
    }

    fn open(
        &self,
        peer: NodeId,
        _: PeerMessage,
        _: Deadline,
    ) -> BoxFuture<'_, Result<Box<dyn MessageStream>, PeerError>> {
        async move { Err(PeerError::Busy { peer }) }.boxed()
    }
}
