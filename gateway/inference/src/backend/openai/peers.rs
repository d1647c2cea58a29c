//! Shares the router's events and load between nodes, so that all route alike.
//!
//! Each node keeps one request open to every other, a long poll that completes as soon as something changes there.
//!
//! The hashes of new text travel with them, as a second MessagePack value that earlier releases ignore: a request has its position in
//! their log, and a response has the next position and the hashes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use ultrakv_actors::clock::Clock;
use ultrakv_cluster::{ClusterHandle, NodeId};
use xxhash_rust::xxh3::xxh3_64;

use super::novelty::Texts;
use super::router::{Event, Loads, Router};

/// A long poll completes after this time even if nothing changed.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// The load of a peer that does not respond within this time is ignored.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// For this long after its start, a node requests the peers' whole event logs, which include the events of its own previous run.
const HISTORY_PERIOD: Duration = Duration::from_secs(30);
/// The most routing events in one update to a peer, which makes an update at most 2 MiB.
const PAGE_EVENTS: usize = 256;

/// A position in the routing event log of one incarnation of a peer node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Cursor {
    boot: u64,
    next_event: u64,
    /// The peer's change counter as last seen; `None` while more events are waiting.
    changes: Option<u64>,
    wants_history: bool,
}

#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Update {
    cursor: Cursor,
    events: Vec<Event>,
    loads: Loads,
    has_connectors: bool,
}

/// A node's router, which chooses a model server for each request, with its change notifications for other nodes.
#[derive(Debug)]
pub(super) struct Routing {
    router: Mutex<Router>,
    pub(super) texts: Texts,
    changes: watch::Sender<u64>,
    clock: Clock,
}

impl Routing {
    pub(super) fn new(clock: Clock) -> Self {
        Self {
            router: Mutex::default(),
            texts: Texts::new(),
            changes: watch::Sender::new(0),
            clock,
        }
    }

    pub(super) fn now_ms(&self) -> u64 {
        self.clock.now().0
    }

    /// Calls the router with the time in milliseconds, without notifying other nodes.
    pub(super) fn with<T>(&self, call: impl FnOnce(&mut Router, u64) -> T) -> T {
        call(&mut self.router.lock(), self.clock.now().0)
    }

    /// Calls the router like `with`, and then notifies the other nodes.
    pub(super) fn change<T>(&self, call: impl FnOnce(&mut Router, u64) -> T) -> T {
        let result = self.with(call);
        self.changes.send_modify(|changes| *changes += 1);
        result
    }

    /// Serves a peer's long poll for routing events and load. `boot` identifies this run of the node.
    pub(super) async fn serve(self: Arc<Self>, boot: u64, request: Bytes) -> Bytes {
        let (mut cursor, mut next_text): (Cursor, Option<usize>) =
            decode(&request).unwrap_or_default();
        if cursor.boot != boot {
            cursor.boot = boot;
            cursor.next_event = 0;
            cursor.changes = None;
            next_text = next_text.and(Some(0));
        }
        let mut changes = self.changes.subscribe();
        let changed = changes.wait_for(|changes| Some(*changes) != cursor.changes);
        drop(tokio::time::timeout(POLL_TIMEOUT, changed).await);
        cursor.changes = Some(*changes.borrow());
        let update = self.with(|router, now_ms| update(router, cursor, now_ms));
        encode(
            &update,
            &next_text.map(|position| self.texts.published(position)),
        )
    }

    async fn follow(self: Arc<Self>, cluster: ClusterHandle, peer: NodeId, wants_history: bool) {
        let id = xxh3_64(peer.to_string().as_bytes());
        let mut cursor = Cursor {
            wants_history,
            ..Cursor::default()
        };
        let mut next_text = 0;
        loop {
            let request = encode(&cursor, &next_text);
            let deadline = cluster.clock().deadline(RESPONSE_TIMEOUT);
            let response = cluster.peers().call_router(peer, request, deadline).await;
            let update = response.and_then(|it| decode::<Update, (usize, Vec<u64>)>(&it));
            let Some((update, texts)) = update else {
                self.with(|router, _| router.peers.remove(&id));
                if !cluster.peers().others().contains(&peer) {
                    return;
                }
                tokio::time::sleep(POLL_TIMEOUT).await;
                continue;
            };
            cursor = update.cursor;
            if let Some((position, hashes)) = texts {
                next_text = position;
                self.texts.learn(&hashes);
            }
            let peers = self.with(|router, _| {
                update
                    .events
                    .into_iter()
                    .for_each(|event| router.apply(event, false));
                router.peers.insert(id, update.loads);
                if update.has_connectors {
                    router.assume_shared_cache();
                }
                router.peers.len()
            });
            // In a large cluster, a node sends some thousand requests a second at most.
            if let Ok(ms @ 4..) = u64::try_from(peers) {
                tokio::time::sleep(Duration::from_millis(ms)).await;
            }
        }
    }

    /// Long-polls every other cluster member for its routing events and load. Never returns.
    pub(super) async fn follow_all(self: &Arc<Self>, cluster: &ClusterHandle) {
        let mut tasks = JoinSet::new();
        let started = cluster.clock().stopwatch();
        let mut followed = BTreeMap::<NodeId, AbortHandle>::new();
        loop {
            while tasks.try_join_next().is_some() {}
            followed.retain(|_, task| !task.is_finished());
            for peer in cluster.peers().others() {
                followed.entry(peer).or_insert_with(|| {
                    tasks.spawn(Arc::clone(self).follow(
                        cluster.clone(),
                        peer,
                        started.elapsed() < HISTORY_PERIOD,
                    ))
                });
            }
            tokio::time::sleep(POLL_TIMEOUT).await;
        }
    }
}

fn encode(routing: &impl Serialize, texts: &impl Serialize) -> Bytes {
    let mut bytes = rmp_serde::to_vec(routing).unwrap_or_default();
    bytes.extend(rmp_serde::to_vec(texts).unwrap_or_default());
    bytes.into()
}

fn decode<R: DeserializeOwned, T: DeserializeOwned>(mut bytes: &[u8]) -> Option<(R, Option<T>)> {
    let routing = rmp_serde::from_read(&mut bytes).ok()?;
    Some((routing, rmp_serde::from_slice(bytes).ok()))
}

fn update(router: &Router, mut cursor: Cursor, now_ms: u64) -> Update {
    let mut events = Vec::new();
    let first = router
        .log
        .partition_point(|logged| logged.number < cursor.next_event);
    for logged in router.log.range(first..) {
        if events.len() == PAGE_EVENTS {
            cursor.changes = None;
            break;
        }
        if logged.is_own || cursor.wants_history {
            events.push(logged.event.clone());
        }
        cursor.next_event = logged.number + 1;
    }
    cursor.wants_history &= cursor.changes.is_none();
    Update {
        cursor,
        events,
        loads: router.own_loads(now_ms),
        has_connectors: router.has_connectors(),
    }
}

#[cfg(test)]
mod tests {
    use super::super::prefix::Prefixes;
    use super::super::router::{Address, Load};
    use super::*;

    #[test]
    fn a_new_node_gets_all_events_in_pages_and_then_only_the_peers_own() {
        let mut router = Router::default();
        let add = |router: &mut Router, count| {
            (0..count).for_each(|it| router.apply(Event::Withdrawn(it, Vec::new()), it % 2 == 0));
        };
        let mut cursor = Cursor {
            wants_history: true,
            ..Cursor::default()
        };
        for (added, expected) in [(300, 256), (0, 44), (10, 5), (0, 0)] {
            add(&mut router, added);
            cursor.changes = Some(0);
            let update = update(&router, cursor, 0);
            assert_eq!(update.events.len(), expected);
            cursor = update.cursor;
        }
    }

    #[test]
    fn version_1_keeps_its_golden_bytes() {
        let prefixes = Prefixes {
            digests: vec![6],
            bytes: 7,
        };
        let update = Update {
            cursor: Cursor {
                boot: 1,
                next_event: 2,
                changes: Some(3),
                wants_history: true,
            },
            events: vec![
                Event::Sent(Address { server: 4, host: 5 }, prefixes.clone()),
                Event::Computed(5, prefixes),
                Event::Withdrawn(4, vec![6]),
                Event::Timed {
                    server: 4,
                    bytes: 7,
                    ms: 8,
                },
                Event::Checked {
                    server: None,
                    age: 9,
                    is_hit: true,
                },
            ],
            loads: [(
                4,
                Load {
                    pending: 7,
                    active: 1,
                },
            )]
            .into(),
            has_connectors: false,
        };
        let golden = b"\x94\x94\x01\x02\x03\xc3\x95\x81\xa4Sent\x92\x92\x04\x05\x92\x91\x06\x07\
            \x81\xa8Computed\x92\x05\x92\x91\x06\x07\x81\xa9Withdrawn\x92\x04\x91\x06\
            \x81\xa5Timed\x93\x04\x07\x08\x81\xa7Checked\x93\xc0\x09\xc3\x81\x04\x92\x07\x01\xc2";
        assert_eq!(rmp_serde::to_vec(&update).unwrap(), golden);
        let with_texts = encode(&update, &(2, [8, 9]));
        assert_eq!(with_texts, [&golden[..], b"\x92\x02\x92\x08\x09"].concat());
        assert_eq!(
            rmp_serde::from_slice::<Update>(&with_texts).unwrap(),
            update
        );
        assert_eq!(decode::<_, usize>(golden), Some((update, None)));
    }
}
