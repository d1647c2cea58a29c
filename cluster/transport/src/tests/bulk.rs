//! Tests of the bulk transport: delivery between two nodes, limits, and refusal of bad peers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use ultrakv_actors::clock::Clock;
use ultrakv_actors::{BootId, Deadline, Entropy};
use ultrakv_wire::NodeId;
use ultrakv_wire::frame::{Cover, Decoder, Encoded, Envelope, Kind, Limits, request_for};

use super::fixture::{
    Ca, Instruction, ScriptedResponder, TestAddresses, WAIT, forged, frame, id, now, test_message,
};
use super::untrusted::trusting_any_server;
use crate::hello::Hello;
use crate::peer::{Caller as _, PeerError, PeerMessage, Refused};
use crate::{BulkLimits, BulkPlan, BulkSecurity, BulkTransport, Incarnations};

pub(super) struct Node {
    pub(super) id: NodeId,
    pub(super) transport: BulkTransport,
    pub(super) taken: UnboundedReceiver<(NodeId, PeerMessage)>,
    book: Arc<TestAddresses>,
    pub(super) responder: Arc<ScriptedResponder>,
    pub(super) clock: Clock,
}

impl Node {
    fn start(security: BulkSecurity, node: u128, limits: BulkLimits, bind: &str) -> Self {
        let (responder, taken) = ScriptedResponder::new();
        let (book, clock) = (Arc::new(TestAddresses::default()), Clock::machine());
        let plan = BulkPlan {
            security,
            boot: BootId::draw(&Entropy::machine()).unwrap(),
            incarnations: Incarnations::default(),
            bind: bind.parse().unwrap(),
            limits,
            clock: clock.clone(),
        };
        let transport = BulkTransport::start(
            plan,
            Arc::<ScriptedResponder>::clone(&responder),
            Arc::<TestAddresses>::clone(&book),
        );
        Self {
            id: id(node),
            transport: transport.unwrap(),
            taken,
            book,
            responder,
            clock,
        }
    }

    fn add_peer(&self, other: &Self) {
        let address = other.transport.local_addr();
        self.book.0.lock().insert(other.id, vec![address]);
    }

    pub(super) fn deadline(&self) -> Deadline {
        self.clock.deadline(WAIT)
    }

    async fn call(
        &self,
        peer: NodeId,
        instruction: Instruction,
        payload: impl Into<Bytes>,
    ) -> Result<PeerMessage, PeerError> {
        self.transport
            .call(peer, test_message(instruction, payload), self.deadline())
            .await
    }

    async fn is_served_by(&self, other: &Self) {
        let response = self
            .call(other.id, Instruction::Echo, "still there?")
            .await
            .unwrap();
        assert_eq!(response.payload, "still there?");
        assert_eq!(response.header::<NodeId>().unwrap(), self.id);
    }
}

const ANY_PORT: &str = "127.0.0.1:0";

fn tls(ca: &Ca, node: u128) -> BulkSecurity {
    BulkSecurity::Tls(ca.identity(node))
}

fn plain(node: u128) -> BulkSecurity {
    BulkSecurity::Plain { node: id(node) }
}

/// Two nodes; the first knows the second's address.
pub(super) fn pair(limits: BulkLimits) -> (Ca, Node, Node) {
    let ca = Ca::new("blue");
    let one = Node::start(tls(&ca, 1), 1, limits, ANY_PORT);
    let two = Node::start(tls(&ca, 2), 2, limits, ANY_PORT);
    one.add_peer(&two);
    (ca, one, two)
}

pub(super) fn code(error: PeerError) -> String {
    match error {
        PeerError::Refused { refused, .. } => {
            assert!(!refused.hint.is_empty() && !refused.message.is_empty());
            refused.code
        }
        other => other.code().to_owned(),
    }
}

#[tokio::test]
async fn payloads_of_every_size_go_there_and_back_with_and_without_tls() {
    let ca = Ca::new("blue");
    for security in [[tls(&ca, 1), tls(&ca, 2)], [plain(1), plain(2)]] {
        let [one, two] = security;
        let one = Node::start(one, 1, BulkLimits::default(), ANY_PORT);
        let two = Node::start(two, 2, BulkLimits::default(), ANY_PORT);
        one.add_peer(&two);
        for size in [0, 1, 16_000, 16_384, 2 << 20, 80 << 20] {
            let payload = Bytes::from(vec![u8::try_from(size % 251).unwrap(); size]);
            let response = one
                .call(two.id, Instruction::Echo, payload.clone())
                .await
                .unwrap();
            assert_eq!(response.payload.len(), size);
            assert!(
                response.payload == payload,
                "{size} bytes came back changed"
            );
        }
        let large = one
            .call(two.id, Instruction::Echo, vec![0; (256 << 20) + 1])
            .await;
        assert_eq!(large.unwrap_err().code(), "peer_protocol");
        assert_eq!(one.transport.peers()[0].connections, 1, "one was enough");
        assert!(
            !one.transport
                .post(two.id, test_message(Instruction::Echo, ""))
        );
        let stream = one
            .transport
            .open(two.id, test_message(Instruction::Echo, ""), one.deadline())
            .await;
        assert!(stream.err().unwrap().is_unsent());
    }
}

#[tokio::test]
async fn requests_share_a_bounded_pool() {
    let limits = BulkLimits {
        connections_per_peer_max: 3,
        calls_per_peer_max: 40,
        ..BulkLimits::default()
    };
    let (_ca, one, two) = pair(limits);
    let requests = (0..40_u32).map(|number| {
        let one = &one;
        async move {
            let payload = Bytes::from(number.to_le_bytes().repeat(10_000));
            let response = one
                .call(id(2), Instruction::Echo, payload.clone())
                .await
                .unwrap();
            assert_eq!(response.payload, payload);
        }
    });
    join_all(requests).await;
    let state = &one.transport.peers()[0];
    assert!((1..=3).contains(&state.connections), "{state:?}");
    assert_eq!(state.calls, 0);

    let many = (0..41).map(|_| one.call(two.id, Instruction::Echo, ""));
    let refused = join_all(many).await;
    let refused: Vec<_> = refused.into_iter().filter_map(Result::err).collect();
    assert_eq!(refused, [PeerError::Busy { peer: two.id }]);
}

#[tokio::test]
async fn a_peer_gets_as_many_requests_at_once_as_it_accepts_connections() {
    for (inbound_per_peer_max, expected) in [(64, 32), (16, 8)] {
        let ca = Ca::new("blue");
        let limits = BulkLimits {
            inbound_per_peer_max,
            answer_within: 10 * WAIT,
            handshake_within: WAIT,
            ..BulkLimits::default()
        };
        let one = Node::start(
            tls(&ca, 1),
            1,
            BulkLimits {
                handshake_within: WAIT,
                ..BulkLimits::default()
            },
            ANY_PORT,
        );
        let two = Node::start(tls(&ca, 2), 2, limits, ANY_PORT);
        one.add_peer(&two);
        let calls = join_all((0..40).map(|_| one.call(two.id, Instruction::Wait, "")));
        let connections = || {
            one.transport
                .peers()
                .first()
                .map_or(0, |peer| peer.connections)
        };
        let release = async {
            while connections() < expected {
                tokio::task::yield_now().await;
            }
            loop {
                two.responder.go.notify_waiters();
                tokio::task::yield_now().await;
            }
        };
        let responses = tokio::select! {
            responses = calls => responses,
            () = release => unreachable!(),
        };
        assert!(responses.iter().all(Result::is_ok), "{responses:?}");
        assert_eq!(connections(), expected);
    }
}

#[tokio::test]
async fn refusals_panics_and_lateness_end_one_request_each() {
    let limits = BulkLimits {
        answer_within: Duration::from_secs(2),
        ..BulkLimits::default()
    };
    let (_ca, one, two) = pair(limits);
    for (instruction, expected) in [
        (Instruction::Refuse, "told_so"),
        (Instruction::Panic, "lane_panic"),
        (Instruction::PanicLater, "lane_panic"),
        (Instruction::Wait, "lane_late"),
        (
            Instruction::Bytes((256 << 20) + 1),
            "wire_payload_too_large",
        ),
    ] {
        let error = one.call(two.id, instruction, "").await.unwrap_err();
        assert_eq!(code(error), expected);
        one.is_served_by(&two).await;
    }
    assert_eq!(
        one.transport.peers()[0].connections,
        1,
        "one connection bore it all"
    );
}

#[tokio::test]
async fn abandoned_request_frees_its_connection_on_response_or_timeout() {
    let limits = BulkLimits {
        connections_per_peer_max: 1,
        drain_within: Duration::from_secs(1),
        answer_within: 10 * WAIT,
        ..BulkLimits::default()
    };
    let (_ca, one, two) = pair(limits);
    // Connect first, so that the request has been sent when its caller gives up.
    one.is_served_by(&two).await;
    for responds in [true, false] {
        let deadline = one.clock.deadline(Duration::from_secs(1));
        let late = one.transport.call(
            two.id,
            test_message(Instruction::Wait, vec![1; 1 << 20]),
            deadline,
        );
        assert_eq!(late.await.unwrap_err().code(), "peer_deadline");
        two.responder.waiting.notified().await;
        assert_eq!(
            one.transport.peers()[0].calls,
            1,
            "it still takes its place"
        );
        if responds {
            two.responder.go.notify_one();
        }
        one.is_served_by(&two).await;
        assert_eq!(one.transport.peers()[0].connections, 1);
        let dropped = timeout(WAIT, two.responder.dropped.notified()).await;
        assert!(dropped.is_ok(), "it is worked on for nobody");
    }
}

#[tokio::test]
async fn restarted_peer_is_called_without_an_error() {
    let (ca, one, two) = pair(BulkLimits::default());
    one.is_served_by(&two).await;
    let address = two.transport.local_addr().to_string();
    two.transport.close(two.deadline()).await;
    drop(two);
    let down = one.call(id(2), Instruction::Echo, "").await.unwrap_err();
    assert!(!matches!(down, PeerError::Deadline { .. }), "{down}");
    let two = Node::start(tls(&ca, 2), 2, BulkLimits::default(), &address);
    let again = async {
        while one.call(id(2), Instruction::Echo, "").await.is_err() {
            tokio::task::yield_now().await;
        }
    };
    timeout(WAIT, again).await.unwrap();
    one.is_served_by(&two).await;
}

#[tokio::test]
async fn closing_transport_completes_requests_in_flight() {
    let (_ca, one, two) = pair(BulkLimits::default());
    one.is_served_by(&two).await;
    let request = one.call(two.id, Instruction::Wait, "last");
    let closes = async {
        two.responder.waiting.notified().await;
        let closed = two.transport.close(two.deadline());
        let release = async {
            let own = two.call(one.id, Instruction::Echo, "").await.unwrap_err();
            assert!(own.is_unsent(), "{own}");
            two.responder.go.notify_one();
        };
        tokio::join!(closed, release)
    };
    let (response, _) = tokio::join!(request, closes);
    assert_eq!(response.unwrap().payload, "last");
    assert!(one.call(two.id, Instruction::Echo, "").await.is_err());
}

#[tokio::test]
async fn request_goes_only_to_the_intended_node() {
    let (_ca, one, two) = pair(BulkLimits::default());
    one.book
        .0
        .lock()
        .insert(id(3), vec![two.transport.local_addr()]);
    let error = one.call(id(3), Instruction::Echo, "").await.unwrap_err();
    assert!(
        error.is_unsent() && error.to_string().contains("answered instead"),
        "{error}"
    );
    let bare = Node::start(plain(4), 4, BulkLimits::default(), ANY_PORT);
    bare.add_peer(&two);
    one.add_peer(&bare);
    for error in [
        bare.call(two.id, Instruction::Echo, "").await.unwrap_err(),
        one.call(bare.id, Instruction::Echo, "").await.unwrap_err(),
    ] {
        assert!(
            error.is_unsent(),
            "with and without TLS do not mix: {error}"
        );
    }
    one.is_served_by(&two).await;
}

trait AsyncStream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> AsyncStream for T {}

/// Opens a raw connection without a transport and exchanges hellos. Fails if it is refused.
async fn raw(
    config: rustls::ClientConfig,
    address: SocketAddr,
    node: u128,
) -> Result<Box<dyn AsyncStream>, String> {
    let describe = |error: std::io::Error| error.to_string();
    let socket = TcpStream::connect(address).await.map_err(describe)?;
    let connector = TlsConnector::from(Arc::new(config));
    let name = ServerName::try_from("x").unwrap();
    let mut stream = connector.connect(name, socket).await.map_err(describe)?;
    let envelope = Envelope {
        kind: Kind::Hello,
        node: id(node),
        request: 1,
    };
    let hello = Hello::new(BootId::from_u128(9));
    let hello = Encoded::new(envelope, &hello, Bytes::new(), Limits::BULK).unwrap();
    stream.write_all(&hello.to_vec()).await.map_err(describe)?;
    match response(&mut stream).await? {
        (Kind::Answer, _) => Ok(Box::new(stream)),
        (_, refused) => Err(refused.unwrap().code),
    }
}

async fn response(
    stream: &mut (impl AsyncRead + Unpin),
) -> Result<(Kind, Option<Refused>), String> {
    let mut decoder = Decoder::new(Limits::BULK);
    loop {
        if let Some(frame) = decoder.next_frame().unwrap() {
            return Ok((frame.envelope.kind, frame.header().ok()));
        }
        let read = timeout(WAIT, stream.read_buf(decoder.buffer_mut()))
            .await
            .unwrap();
        if read.map_err(|error| error.to_string())? == 0 {
            return Err("the end".to_owned());
        }
    }
}

#[tokio::test]
async fn untrusted_and_impersonating_peers_are_refused_while_a_good_peer_is_served() {
    let limits = BulkLimits {
        inbound_per_peer_max: 1,
        ..BulkLimits::default()
    };
    let (ca, good, served) = pair(limits);
    let address = served.transport.local_addr();
    for (what, config) in ca.untrusted_clients(2) {
        let node = if what == "the node's own" { 2 } else { 7 };
        assert!(raw(config, address, node).await.is_err(), "{what} came in");
        good.is_served_by(&served).await;
    }
    let own = || trusting_any_server(&ca.identity(7).client_config());
    let impersonation = raw(own(), address, 8).await.err().unwrap();
    assert_eq!(impersonation, "wire_header", "the hello names another node");
    let mut first = raw(own(), address, 7).await.unwrap();
    let second = raw(own(), address, 7).await.err().unwrap();
    assert_eq!(second, "lane_connections_full");
    first
        .write_all(&frame(Cover::Head, 8, Kind::Entry, b"in another's name"))
        .await
        .unwrap();
    let (_, refused) = response(&mut first).await.unwrap();
    assert_eq!(refused.unwrap().code, "lane_wrong_node");
    assert_eq!(response(&mut first).await.unwrap_err(), "the end");
    good.is_served_by(&served).await;
}

#[tokio::test]
async fn invalid_frames_are_refused_with_a_code_and_end_their_connection() {
    let limits = BulkLimits {
        transfer_within: Duration::from_millis(1_500),
        ..BulkLimits::default()
    };
    let (ca, good, served) = pair(limits);
    let address = served.transport.local_addr();
    let whole = frame(Cover::Head, 7, Kind::Entry, b"payload");
    let mut damaged = whole.clone();
    damaged[49] ^= 1;
    let huge = forged(Cover::Head, whole.clone(), 12, &u32::MAX.to_le_bytes());
    for (bytes, expected) in [
        (
            forged(Cover::Head, whole.clone(), 4, &0_u16.to_le_bytes()),
            "wire_version",
        ),
        (
            forged(Cover::Head, whole.clone(), 4, &2_u16.to_le_bytes()),
            "wire_version",
        ),
        (damaged, "wire_checksum"),
        (huge[..48].to_vec(), "wire_payload_too_large"),
        (b"GET / HTTP/1.1\r\n\r\n".to_vec(), "wire_magic"),
        (whole[..20].to_vec(), ""),
    ] {
        let config = trusting_any_server(&ca.identity(7).client_config());
        let mut stream = raw(config, address, 7).await.unwrap();
        stream.write_all(&bytes).await.unwrap();
        stream.flush().await.unwrap();
        if !expected.is_empty() {
            let (kind, refused) = response(&mut stream).await.unwrap();
            assert_eq!(kind, Kind::Refusal);
            assert_eq!(refused.unwrap().code, expected);
        }
        // A frame that does not arrive in time gets no response; the connection just ends.
        drop(response(&mut stream).await.unwrap_err());
        good.is_served_by(&served).await;
    }
    let config = trusting_any_server(&ca.identity(7).client_config());
    let mut stream = raw(config, address, 7).await.unwrap();
    for _ in 0..3 {
        let unknown = forged(Cover::Head, whole.clone(), 6, &999_u16.to_le_bytes());
        stream.write_all(&unknown).await.unwrap();
        let (_, refused) = response(&mut stream).await.unwrap();
        assert_eq!(refused.unwrap().code, "wire_unknown_kind", "and it goes on");
    }
}

#[tokio::test]
async fn noise_and_half_handshakes_do_not_block_other_peers() {
    let limits = BulkLimits {
        handshakes_max: 8,
        handshake_within: Duration::from_secs(5),
        connections_max: 2,
        ..BulkLimits::default()
    };
    let ca = Ca::new("blue");
    let served = Node::start(tls(&ca, 2), 2, limits, "0.0.0.0:0");
    let port = served.transport.local_addr().port();
    let good = Node::start(tls(&ca, 1), 1, BulkLimits::default(), ANY_PORT);
    let address = SocketAddr::from(([127, 0, 0, 1], port));
    good.book.0.lock().insert(served.id, vec![address]);
    good.is_served_by(&served).await;
    // Silence, half a TLS hello and noise, all from one address, which gets a quarter of the handshake permits.
    let mut halves = Vec::new();
    for number in 0..60_usize {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind("127.0.0.2:0".parse().unwrap()).unwrap();
        let mut socket = socket.connect(address).await.unwrap();
        let sent: &[u8] = [&b""[..], b"\x16\x03\x01\x02\x00\x01\x00", &[0xa5; 4096]][number % 3];
        drop(socket.write_all(sent).await);
        halves.push(socket);
    }
    let new = Node::start(tls(&ca, 3), 3, BulkLimits::default(), ANY_PORT);
    new.book.0.lock().insert(served.id, vec![address]);
    timeout(limits.handshake_within, new.is_served_by(&served))
        .await
        .unwrap();
    good.is_served_by(&served).await;
    // Both connection permits are taken now.
    let third = Node::start(tls(&ca, 4), 4, BulkLimits::default(), ANY_PORT);
    third.book.0.lock().insert(served.id, vec![address]);
    let error = third
        .call(served.id, Instruction::Echo, "")
        .await
        .unwrap_err();
    assert!(
        error.to_string().contains("too many connections"),
        "{error}"
    );
    // The stalled handshakes are closed after their timeout.
    for mut socket in halves {
        let mut bytes = Vec::new();
        drop(timeout(WAIT, socket.read_to_end(&mut bytes)).await.unwrap());
    }
    good.is_served_by(&served).await;
}

#[tokio::test]
async fn a_reloaded_certificate_serves_both_sides_of_new_connections() {
    let (ca, expired) = Ca::expired("blue", 1);
    let limits = BulkLimits::default();
    let one = Node::start(BulkSecurity::Tls(expired.clone()), 1, limits, ANY_PORT);
    let two = Node::start(tls(&ca, 2), 2, limits, ANY_PORT);
    one.add_peer(&two);
    two.add_peer(&one);
    assert!(expired.reload(ca.folder(1).path(), now()).unwrap());
    one.is_served_by(&two).await;
    two.is_served_by(&one).await;
}

#[tokio::test]
async fn a_write_is_served_as_it_arrives_and_a_stalled_one_delays_no_other() {
    const LENGTH: usize = 1 << 20;
    let (ca, good, served) = pair(BulkLimits::default());
    served.responder.early_bytes.add_permits(LENGTH);
    let echoed = async || {
        let message =
            PeerMessage::new(Kind::BlockWrite, &Instruction::Echo, vec![7; LENGTH].into());
        let response = good
            .transport
            .call(served.id, message.unwrap(), good.deadline());
        response.await.unwrap().payload.len()
    };
    assert_eq!([echoed().await, echoed().await], [4, 4]);

    let (kind, node, header) = (
        Kind::BlockWrite,
        id(7),
        test_message(Instruction::Wait, "").header,
    );
    let request = request_for(2, &header);
    let [head, _] = Encoded::around(
        Envelope {
            kind,
            node,
            request,
        },
        &header,
        LENGTH,
    )
    .unwrap();
    let config = trusting_any_server(&ca.identity(7).client_config());
    let mut stream = raw(config, served.transport.local_addr(), 7).await.unwrap();
    stream
        .write_all(&[&head[..], &[0; 8]].concat())
        .await
        .unwrap();
    stream.flush().await.unwrap();
    timeout(WAIT, served.responder.waiting.notified())
        .await
        .unwrap();
    assert_eq!(echoed().await, LENGTH, "beyond the budget, it is buffered");

    served.responder.go.notify_one();
    // The rest of the payload, and a wrong trailer.
    stream.write_all(&vec![0; LENGTH]).await.unwrap();
    stream.flush().await.unwrap();
    assert_eq!(
        response(&mut stream).await.unwrap().1.unwrap().code,
        "wire_checksum"
    );
    assert_eq!(echoed().await, 4);
}
