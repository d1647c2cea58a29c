//! Test nodes that run Raft and tenures in one process, on a network that can be slowed down or cut in one or both directions.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use openraft::async_runtime::WatchReceiver as _;
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::sync::mpsc;
use ultrakv_actors::{BootId, Clock, Deadline, Entropy};
use ultrakv_cluster_protocol::metadata::{
    Addresses, COMMANDS_VERSION, ClusterId, Command, Done, Found, MemberCapacity, MemberJoin,
    MemberState, Outcome, Secret, ServiceSet, Sharing, VersionRange,
};
use ultrakv_cluster_transport::peer::{Caller, MessageStream, PeerError, PeerMessage, Refused};
use ultrakv_wire::frame::Kind;
use ultrakv_wire::{Incarnation, NodeId};

use crate::handle::Inner;
use crate::log::MemoryDisk;
use crate::rpc::{Candidacy, VoteHead};
use crate::tenure::{TenurePlan, Tenures};
use crate::types::{RaftId, Vote};
use crate::{
    Consensus, ConsensusPlan, ControlError, RaftTiming, SnapshotRules, Storage, VoterRules,
};

/// Slower than the production timing, because tests share processors.
pub(crate) const TIMING: RaftTiming = RaftTiming {
    heartbeat: Duration::from_millis(100),
    election_min: Duration::from_millis(800),
    election_max: Duration::from_millis(1_600),
    snapshot: Duration::from_secs(60),
};

/// Timeout after which a test fails.
pub(crate) const TEST_TIMEOUT: Duration = Duration::from_secs(120);

pub(crate) fn id(number: u64) -> NodeId {
    NodeId::from_u128(number.into())
}

/// One running Raft node of a test cluster.
pub(crate) struct Node {
    pub(crate) consensus: Consensus,
    pub(crate) tenures: Tenures,
    pub(crate) incarnation: Incarnation,
}

impl Node {
    async fn stop(self: Arc<Self>) -> Weak<Inner> {
        self.tenures.shutdown().await;
        self.consensus.shutdown().await;
        Arc::downgrade(&self.consensus.inner)
    }

    pub(crate) fn is_held(&self) -> bool {
        self.tenures.cell().is_held()
    }

    /// A node's member state in this node's view.
    pub(crate) fn state_of(&self, number: u64) -> Option<MemberState> {
        let view = self.consensus.view();
        let record = view.members().get(id(number));
        record.map(|record| record.state)
    }

    pub(crate) fn has_service(&self, service: &str) -> bool {
        self.consensus.view().services().find(service).is_some()
    }

    /// A request for the vote of the member `to`, from a candidate whose log is as long as this node's.
    pub(crate) fn vote_request(&self, to: RaftId, vote: Vote, is_pre_vote: bool) -> PeerMessage {
        let metrics = self.consensus.inner.raft.data_metrics();
        let last_log_id = metrics.borrow_watched().last_log;
        let head = VoteHead {
            to,
            request: Candidacy { vote, last_log_id },
            is_pre_vote,
        };
        PeerMessage::new(Kind::RaftVote, &head, Bytes::new()).unwrap()
    }
}

/// The simulated network: the running nodes and the cut links.
#[derive(Default)]
pub(crate) struct Net {
    nodes: Mutex<BTreeMap<NodeId, Arc<Node>>>,
    cut: Mutex<BTreeSet<(NodeId, NodeId)>>,
    /// The recipients and kinds of all messages that the simulated network delivered.
    seen: Mutex<Vec<(NodeId, Kind)>>,
}

impl Net {
    fn carries(&self, from: NodeId, to: NodeId) -> bool {
        !self.cut.lock().contains(&(from, to))
    }

    fn node(&self, number: NodeId) -> Option<Arc<Node>> {
        self.nodes.lock().get(&number).cloned()
    }

    /// Drops all traffic from `from` to `to`.
    pub(crate) fn cut(&self, from: u64, to: u64) {
        self.cut.lock().insert((id(from), id(to)));
    }

    /// Cuts both directions between a node and each of `others`.
    pub(crate) fn cut_off(&self, number: u64, others: impl IntoIterator<Item = u64>) {
        for other in others {
            self.cut(number, other);
            self.cut(other, number);
        }
    }

    pub(crate) fn heal(&self) {
        self.cut.lock().clear();
    }

    pub(crate) fn seen(&self, to: NodeId, kind: Kind) -> usize {
        let seen = self.seen.lock();
        seen.iter().filter(|seen| **seen == (to, kind)).count()
    }
}

/// One node's endpoint on the network.
struct Port {
    me: NodeId,
    net: Arc<Net>,
    clock: Clock,
}

async fn serve(node: &Node, peer: NodeId, request: PeerMessage) -> Result<PeerMessage, Refused> {
    match request.kind {
        Kind::Tenure => node.tenures.serve(peer, &request).await,
        _ => node.consensus.serve(peer, request).await,
    }
}

impl Caller for Port {
    fn call(
        &self,
        peer: NodeId,
        request: PeerMessage,
        deadline: Deadline,
    ) -> BoxFuture<'_, Result<PeerMessage, PeerError>> {
        let (me, net) = (self.me, Arc::clone(&self.net));
        let left = self.clock.remaining(deadline);
        let exchange = async move {
            if !net.carries(me, peer) {
                return std::future::pending().await;
            }
            let Some(node) = net.node(peer) else {
                return Err(PeerError::Unreachable {
                    peer,
                    reason: "it does not run".to_owned(),
                });
            };
            net.seen.lock().push((peer, request.kind));
            // The peer keeps handling the request after the caller stops waiting.
            let response = tokio::spawn(async move { serve(&node, me, request).await }).await;
            if !net.carries(peer, me) {
                return std::future::pending().await;
            }
            match response {
                Ok(response) => response.map_err(|refused| PeerError::Refused { peer, refused }),
                Err(_) => Err(PeerError::Lost {
                    peer,
                    reason: "it stopped".to_owned(),
                }),
            }
        };
        async move {
            let response = tokio::time::timeout(left, exchange).await;
            response.unwrap_or(Err(PeerError::Deadline { peer }))
        }
        .boxed()
    }

    fn post(&self, _peer: NodeId, _message: PeerMessage) -> bool {
        false
    }

    fn open(
        &self,
        peer: NodeId,
        first: PeerMessage,
        _deadline: Deadline,
    ) -> BoxFuture<'_, Result<Box<dyn MessageStream>, PeerError>> {
        let (me, net) = (self.me, Arc::clone(&self.net));
        async move {
            let unreachable = || PeerError::Unreachable {
                peer,
                reason: "cut".to_owned(),
            };
            let node = net.node(peer).filter(|_| net.carries(me, peer));
            let node = node.ok_or_else(unreachable)?;
            net.seen.lock().push((peer, first.kind));
            let (ours, theirs) = pipe(&net, me, peer);
            tokio::spawn(async move {
                node.consensus.serve_stream(me, first, theirs).await;
            });
            Ok(ours)
        }
        .boxed()
    }
}

/// Returns both ends of a stream: the opener's and the acceptor's.
pub(crate) fn pipe(
    net: &Arc<Net>,
    me: NodeId,
    peer: NodeId,
) -> (Box<dyn MessageStream>, Box<dyn MessageStream>) {
    let (there, from_here) = mpsc::channel(4);
    let (back, from_there) = mpsc::channel(4);
    let end = |from, to, out, into| Pipe {
        from,
        to,
        net: Arc::clone(net),
        out,
        into,
    };
    (
        Box::new(end(me, peer, there, from_there)),
        Box::new(end(peer, me, back, from_here)),
    )
}

struct Pipe {
    from: NodeId,
    to: NodeId,
    net: Arc<Net>,
    out: mpsc::Sender<PeerMessage>,
    into: mpsc::Receiver<PeerMessage>,
}

impl MessageStream for Pipe {
    fn send(&mut self, message: PeerMessage) -> BoxFuture<'_, Result<(), PeerError>> {
        async move {
            let lost = |reason: &str| PeerError::Lost {
                peer: self.to,
                reason: reason.to_owned(),
            };
            if !self.net.carries(self.from, self.to) {
                return Err(lost("cut"));
            }
            self.net.seen.lock().push((self.to, message.kind));
            let sent = self.out.send(message).await;
            sent.map_err(|_| lost("ended"))
        }
        .boxed()
    }

    fn receive(&mut self) -> BoxFuture<'_, Result<Option<PeerMessage>, PeerError>> {
        async move { Ok(self.into.recv().await) }.boxed()
    }
}

/// A test cluster: nodes, their disks and their network.
pub(crate) struct TestCluster {
    pub(crate) net: Arc<Net>,
    pub(crate) clock: Clock,
    pub(crate) snapshots: SnapshotRules,
    pub(crate) voters: VoterRules,
    /// The version at which a cluster is founded.
    pub(crate) version: u16,
    folder: TempDir,
    disks: BTreeMap<u64, Storage>,
    boots: u128,
}

impl TestCluster {
    pub(crate) fn new() -> Self {
        Self {
            net: Arc::default(),
            clock: Clock::machine(),
            snapshots: SnapshotRules::default(),
            voters: VoterRules {
                every: Duration::from_millis(100),
                ..VoterRules::default()
            },
            version: COMMANDS_VERSION,
            folder: tempfile::tempdir().unwrap(),
            disks: BTreeMap::new(),
            boots: 100,
        }
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.folder.path().join(name)
    }

    /// Counts the partly received or partly written files in a node's snapshot directory.
    pub(crate) fn temp_snapshots(&self, number: u64) -> usize {
        let Some(Storage::Parts(_, folder)) = self.disks.get(&number) else {
            return 0;
        };
        let files = std::fs::read_dir(folder).unwrap();
        let names = files.map(|file| file.unwrap().path());
        names
            .filter(|name| name.extension().is_some_and(|end| end == "aside"))
            .count()
    }

    pub(crate) fn deadline(&self) -> Deadline {
        self.clock.deadline(TEST_TIMEOUT)
    }

    /// Sets the storage that a node starts on.
    pub(crate) fn store(&mut self, number: u64, storage: Storage) {
        self.disks.insert(number, storage);
    }

    /// Discards a node's disk.
    pub(crate) fn lose_disk(&mut self, number: u64) {
        self.disks.remove(&number);
    }

    /// Starts a node on the disk that it had, or on a new one.
    pub(crate) async fn start(&mut self, number: u64) -> Arc<Node> {
        self.boots += 1;
        let boots = self.boots;
        let snapshots = self.path(&format!("{number}-{boots}"));
        let storage = self
            .disks
            .entry(number)
            .or_insert_with(|| Storage::Parts(Arc::new(MemoryDisk::new()), snapshots));
        let plan = ConsensusPlan {
            node: id(number),
            storage: storage.clone(),
            timing: TIMING,
            snapshots: self.snapshots,
            voters: self.voters,
            callers: Arc::new(Port {
                me: id(number),
                net: Arc::clone(&self.net),
                clock: self.clock.clone(),
            }),
            clock: self.clock.clone(),
            entropy: Entropy::machine(),
        };
        let consensus = Consensus::start(plan).await.unwrap();
        let incarnation = Incarnation {
            node: id(number),
            boot: BootId::from_u128(boots),
        };
        let plan = TenurePlan::new(incarnation);
        let tenures = Tenures::start(consensus.clone(), plan, consensus.changes());
        let node = Arc::new(Node {
            consensus,
            tenures,
            incarnation,
        });
        self.net.nodes.lock().insert(id(number), Arc::clone(&node));
        node
    }

    /// Stops a node and makes it unreachable. Waits until its shared state has been dropped.
    pub(crate) async fn stop(&self, node: Arc<Node>) {
        self.net.nodes.lock().remove(&node.incarnation.node);
        let inner = Arc::clone(&node).stop().await;
        drop(node);
        until("nothing of a node remains", || inner.strong_count() == 0).await;
    }

    pub(crate) fn join_request(&self, node: &Node) -> MemberJoin {
        MemberJoin {
            node: node.incarnation.node,
            disk: node.consensus.id().disk,
            boot: node.incarnation.boot,
            name: "node".to_owned(),
            binary: "1".to_owned(),
            versions: VersionRange {
                min: 1,
                max: COMMANDS_VERSION,
            },
            addresses: Addresses::default(),
            capacity: MemberCapacity {
                shards: 1,
                bytes_max: 1,
                tokens_max: None,
            },
            zone: String::new(),
            at_unix_ms: 1,
        }
    }

    pub(crate) async fn found(&self, node: &Node) {
        self.found_as(node, ClusterId(7)).await;
    }

    pub(crate) async fn found_as(&self, node: &Node, cluster: ClusterId) {
        let found = Found {
            cluster,
            version: self.version,
            directory_bytes_max: 64 << 20,
            at_unix_ms: 1,
        };
        let join_request = self.join_request(node);
        let founded = node
            .consensus
            .found(found, join_request, self.deadline())
            .await;
        assert_eq!(founded, Ok(Ok(())));
    }

    pub(crate) async fn join(&self, node: &Node, via: u64) {
        let (via, join_request) = ([id(via)], self.join_request(node));
        let joined = node
            .consensus
            .join(&via, join_request, self.deadline())
            .await;
        let joined = joined.unwrap();
        assert!(joined.outcome.is_applied(), "{joined:?}");
        let up = Command::member_state(node.incarnation, MemberState::Joining, MemberState::Up);
        let outcomes = node.consensus.propose(vec![up], self.deadline()).await;
        assert!(outcomes.unwrap().iter().all(Outcome::is_applied));
    }

    /// Starts nodes 1 to `count`, and waits until all are up and the number of voters is as expected.
    pub(crate) async fn cluster(&mut self, count: u64) -> Vec<Arc<Node>> {
        let mut nodes = vec![self.start(1).await];
        self.found(&nodes[0]).await;
        for number in 2..=count {
            let node = self.start(number).await;
            self.join(&node, 1).await;
            nodes.push(node);
        }
        let voters = [0, 1, 1, 3, 3, 5];
        let voters = voters[usize::try_from(count).unwrap()];
        for node in &nodes {
            until("the voters are as they should be", || {
                let status = node.consensus.status();
                status.voters.len() == voters && !status.is_joint && node.is_held()
            })
            .await;
        }
        nodes
    }

    pub(crate) async fn write(&self, node: &Node, name: &str) -> Result<(), ControlError> {
        let outcomes = node.consensus.propose(vec![service(name)], self.deadline());
        let outcomes = outcomes.await?;
        assert_eq!(outcomes, [Outcome::Applied(Done::Set)], "{name}");
        Ok(())
    }
}

pub(crate) fn service(name: &str) -> Command {
    Command::ServiceSet(ServiceSet {
        service: name.to_owned(),
        sharing: Sharing::Alone(name.to_owned()),
        secret: Secret::from_bytes([7; 32]),
    })
}

/// Waits for a condition, and fails the test on timeout.
pub(crate) async fn until(what: &str, mut condition: impl FnMut() -> bool) {
    let waiting = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
    };
    let result = tokio::time::timeout(TEST_TIMEOUT, waiting).await;
    assert!(result.is_ok(), "it never came that {what}");
}

/// Waits until all `nodes` agree on a leader, and returns its number.
pub(crate) async fn leader_of(nodes: &[&Arc<Node>]) -> u64 {
    let mut found = None;
    until("all agree on a leader", || {
        let leaders: BTreeSet<_> = nodes.iter().map(|node| node.consensus.leader()).collect();
        let terms: BTreeSet<_> = nodes
            .iter()
            .map(|node| node.consensus.status().term)
            .collect();
        found = leaders.first().copied().flatten();
        leaders.len() == 1 && terms.len() == 1 && found.is_some()
    })
    .await;
    u64::try_from(found.unwrap().to_u128()).unwrap()
}
