//! Shared test fixtures: certificate authorities, nodes with a transport, and a scripted responder.

use std::collections::BTreeMap;
use std::mem::DropGuard;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::sync::{Notify, mpsc};
use ultrakv_actors::clock::Clock;
use ultrakv_actors::{BootId, Deadline, UnixMs};
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::{Cover, Encoded, Envelope, Kind, Limits};
use xxhash_rust::xxh3::xxh3_64;

use crate::peer::{
    Caller as _, Gathered, MessageStream, Payload, PayloadResponder, PeerError, PeerMessage,
    Refused, Responder,
};
use crate::tls::{Authority, ClusterName, Credentials, Identity, Subject};
use crate::{AddressBook, QuicLimits, QuicPlan, QuicTransport};

/// The tests' timeout, long enough for the busiest machine.
pub(super) const WAIT: Duration = Duration::from_secs(120);
const DAY_MS: u64 = 86_400_000;

/// A test certificate authority.
pub(super) struct Ca {
    pub(super) authority: Authority,
    pem: String,
    pub(super) key_pem: String,
}

impl Ca {
    pub(super) fn new(cluster: &str) -> Self {
        Self::at(cluster, now())
    }

    fn at(cluster: &str, at: UnixMs) -> Self {
        let cluster = ClusterName::parse(cluster).unwrap();
        let (authority, issued) = Authority::create(cluster, at).unwrap();
        Self {
            authority,
            pem: issued.cert_pem,
            key_pem: issued.key_pem,
        }
    }

    pub(super) fn identity(&self, node: u128) -> Identity {
        self.issue(&Subject::Node(id(node)), 1, now())
    }

    /// A certificate that was valid for a day, two days ago.
    pub(super) fn expired(cluster: &str, node: u128) -> (Self, Identity) {
        let at = UnixMs(now().0 - 3 * DAY_MS);
        let ca = Self::at(cluster, at);
        let identity = ca.issue(&Subject::Node(id(node)), 1, at);
        (ca, identity)
    }

    /// A node's certificates, for another process.
    pub(super) fn folder(&self, node: u128) -> TempDir {
        let subject = Subject::Node(id(node));
        let issued = self.authority.issue(&subject, 1, now()).unwrap();
        let folder = TempDir::new().unwrap();
        Credentials::write(folder.path(), &self.pem, &issued, false).unwrap();
        folder
    }

    fn issue(&self, subject: &Subject, days: u32, at: UnixMs) -> Identity {
        let issued = self.authority.issue(subject, days, at).unwrap();
        let folder = TempDir::new().unwrap();
        Credentials::write(folder.path(), &self.pem, &issued, false).unwrap();
        Identity::new(&Credentials::load(folder.path(), at).unwrap()).unwrap()
    }
}

pub(super) fn now() -> UnixMs {
    Clock::machine().unix()
}

pub(super) fn id(node: u128) -> NodeId {
    NodeId::from_u128(node)
}

/// An address book that the test fills.
#[derive(Default)]
pub(super) struct TestAddresses(pub(super) Mutex<BTreeMap<NodeId, Vec<SocketAddr>>>);

impl AddressBook for TestAddresses {
    fn addresses(&self, node: NodeId) -> Vec<SocketAddr> {
        self.0.lock().get(&node).cloned().unwrap_or_default()
    }
}

/// The behaviour that a test request selects in the responder.
#[derive(Debug, serde::Serialize, serde::Deserialize)]
pub(super) enum Instruction {
    /// The test responder echoes the request's payload.
    Echo,
    /// The test responder responds when the test signals `go`. `dropped` is notified when the handler ends or is cancelled.
    Wait,
    /// The test responder panics before returning its future.
    Panic,
    /// The test responder panics while its future is polled.
    PanicLater,
    /// The test responder refuses the request.
    Refuse,
    /// The test responder responds with this many bytes.
    Bytes(usize),
}

/// A responder that follows the [`Instruction`] in each request.
pub(super) struct ScriptedResponder {
    pub(super) go: Arc<Notify>,
    pub(super) waiting: Arc<Notify>,
    pub(super) dropped: Arc<Notify>,
    taken: mpsc::UnboundedSender<(NodeId, PeerMessage)>,
    pub(super) early_bytes: tokio::sync::Semaphore,
}

impl ScriptedResponder {
    pub(super) fn new() -> (Arc<Self>, mpsc::UnboundedReceiver<(NodeId, PeerMessage)>) {
        let (taken, posts) = mpsc::unbounded_channel();
        let new = Self {
            go: Arc::default(),
            waiting: Arc::default(),
            dropped: Arc::default(),
            early_bytes: tokio::sync::Semaphore::new(0),
            taken,
        };
        (Arc::new(new), posts)
    }
}

impl PayloadResponder for ScriptedResponder {
    /// Reads only the first four bytes.
    fn respond_early<'a>(
        &'a self,
        peer: NodeId,
        mut request: PeerMessage,
        mut payload: Payload<'a>,
    ) -> BoxFuture<'a, Result<Gathered, Refused>> {
        Box::pin(async move {
            let start = tokio::io::AsyncReadExt::read_u32(&mut payload)
                .await
                .unwrap();
            request.payload = start.to_be_bytes().to_vec().into();
            self.respond(peer, request).await
        })
    }
}

impl Responder for ScriptedResponder {
    fn payload_responder(&self) -> Option<(&dyn PayloadResponder, &tokio::sync::Semaphore)> {
        Some((self, &self.early_bytes))
    }

    fn answer(
        &self,
        peer: NodeId,
        request: PeerMessage,
    ) -> BoxFuture<'_, Result<PeerMessage, Refused>> {
        let instruction: Instruction = request.header().unwrap();
        assert!(!matches!(instruction, Instruction::Panic), "as it was told");
        async move {
            let reply = |payload| Ok(PeerMessage::response(&peer, payload).unwrap());
            match instruction {
                Instruction::Echo => reply(request.payload),
                Instruction::Wait => {
                    let _on_drop = DropGuard::new(Arc::clone(&self.dropped), |it| it.notify_one());
                    self.waiting.notify_one();
                    self.go.notified().await;
                    reply(request.payload)
                }
                Instruction::Panic | Instruction::PanicLater => {
                    tokio::task::yield_now().await;
                    panic!("as it was told")
                }
                Instruction::Refuse => Err(Refused {
                    code: "told_so".to_owned(),
                    message: "it was told to refuse".to_owned(),
                    hint: "say something else".to_owned(),
                }),
                Instruction::Bytes(bytes) => reply(Bytes::from(vec![7; bytes])),
            }
        }
        .boxed()
    }

    fn take(&self, peer: NodeId, message: PeerMessage) {
        assert!(message.payload != "panic", "as it was told");
        self.taken.send((peer, message)).unwrap();
    }

    fn stream(
        &self,
        _peer: NodeId,
        first: PeerMessage,
        mut stream: Box<dyn MessageStream>,
    ) -> BoxFuture<'_, ()> {
        async move {
            stream.send(first).await.unwrap();
            while let Ok(Some(message)) = stream.receive().await {
                if stream.send(message).await.is_err() {
                    return;
                }
            }
        }
        .boxed()
    }
}

/// A node with a QUIC transport.
pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) transport: QuicTransport,
    pub(super) book: Arc<TestAddresses>,
    pub(super) responder: Arc<ScriptedResponder>,
    pub(super) posts: mpsc::UnboundedReceiver<(NodeId, PeerMessage)>,
    pub(super) clock: Clock,
}

impl Node {
    pub(super) fn start(ca: &Ca, node: u128, limits: QuicLimits) -> Self {
        Self::start_at(ca, node, limits, "127.0.0.1:0".parse().unwrap())
    }

    pub(super) fn start_at(ca: &Ca, node: u128, limits: QuicLimits, bind: SocketAddr) -> Self {
        Self::start_as(ca.identity(node), limits, bind)
    }

    pub(super) fn start_as(identity: Identity, limits: QuicLimits, bind: SocketAddr) -> Self {
        let id = identity.node();
        let (responder, posts) = ScriptedResponder::new();
        let (book, clock) = (Arc::new(TestAddresses::default()), Clock::machine());
        let boot = ultrakv_actors::Entropy::machine();
        let plan = QuicPlan {
            identity,
            boot: BootId::draw(&boot).unwrap(),
            bind,
            limits,
            clock: clock.clone(),
        };
        let transport = QuicTransport::start(
            plan,
            Arc::<ScriptedResponder>::clone(&responder),
            Arc::<TestAddresses>::clone(&book),
        );
        Self {
            id,
            transport: transport.unwrap(),
            book,
            responder,
            posts,
            clock,
        }
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.transport.local_addr().unwrap()
    }

    pub(super) fn add_peer(&self, other: &Self) {
        self.book.0.lock().insert(other.id, vec![other.address()]);
    }

    pub(super) fn deadline(&self) -> Deadline {
        self.clock.deadline(WAIT)
    }

    pub(super) async fn call(
        &self,
        peer: NodeId,
        instruction: Instruction,
        payload: impl Into<Bytes>,
    ) -> Result<PeerMessage, PeerError> {
        let request = test_message(instruction, payload);
        self.transport.call(peer, request, self.deadline()).await
    }

    /// Asserts that this well-behaved node is served by `other`.
    pub(super) async fn is_served_by(&self, other: &Self) {
        let response = self
            .call(other.id, Instruction::Echo, "still there?")
            .await
            .unwrap();
        assert_eq!(response.payload, "still there?");
        assert_eq!(response.header::<NodeId>().unwrap(), self.id);
    }
}

pub(super) fn test_message(instruction: Instruction, payload: impl Into<Bytes>) -> PeerMessage {
    PeerMessage::new(Kind::Entry, &instruction, payload.into()).unwrap()
}

/// Two nodes that know each other.
pub(super) fn pair(limits: QuicLimits) -> (Node, Node) {
    let ca = Ca::new("blue");
    let (one, two) = (Node::start(&ca, 1, limits), Node::start(&ca, 2, limits));
    one.add_peer(&two);
    two.add_peer(&one);
    (one, two)
}

/// Encodes a frame as a node would send it, with the given checksum coverage.
pub(super) fn frame(cover: Cover, node: u128, kind: Kind, payload: &[u8]) -> Vec<u8> {
    let envelope = Envelope {
        kind,
        node: id(node),
        request: 77,
    };
    let payload = Bytes::copy_from_slice(payload);
    let limits = Limits {
        cover,
        ..Limits::BULK
    };
    Encoded::new(envelope, &Instruction::Echo, payload, limits)
        .unwrap()
        .to_vec()
}

/// Overwrites bytes of a frame's head at `at`, and recomputes its checksums.
pub(super) fn forged(cover: Cover, mut frame: Vec<u8>, at: usize, bytes: &[u8]) -> Vec<u8> {
    let header_bytes = u32::from_le_bytes(frame[8..12].try_into().unwrap());
    frame[at..at + bytes.len()].copy_from_slice(bytes);
    let check = xxh3_64(&frame[..40]).to_le_bytes();
    frame[40..48].copy_from_slice(&check);
    let end = frame.len() - 8;
    let covered = match cover {
        Cover::Whole => end,
        Cover::Head => 48 + usize::try_from(header_bytes).unwrap(),
    };
    let check = xxh3_64(&frame[..covered]).to_le_bytes();
    frame[end..].copy_from_slice(&check);
    frame
}
