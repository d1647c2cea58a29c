//! Benchmarks the transports between two nodes on this machine against plain sockets.
//!
//! `ultrakv-transport small` sends many small requests over QUIC and raw TCP; `ultrakv-transport bulk` fetches blocks over the bulk
//! transport, raw TCP and raw TLS. The raw baselines have no frames, checksums or deadlines, and use the same number of
//! connections and the same TLS library. Each output line is a JSON object, which `tests/show/benchmarks/transport-speed` evaluates.

use std::collections::BTreeMap;
use std::error::Error;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::{BoxFuture, try_join_all};
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use ultrakv_actors::clock::Clock;
use ultrakv_actors::{BootId, Entropy};
use ultrakv_cluster::NodeId;
use ultrakv_cluster::peer::{Callers, MessageStream, PeerMessage, Refused, Responder};
use ultrakv_cluster::transport::tls::{Authority, ClusterName, Credentials, Identity, Subject};
use ultrakv_cluster::transport::{
    AddressBook, BulkLimits, BulkPlan, BulkSecurity, BulkTransport, Incarnations, QuicLimits,
    QuicPlan, QuicTransport,
};
use ultrakv_cluster::wire::Kind;

type Failed = Box<dyn Error + Send + Sync>;

/// The size of a small request and of its response, without any envelope.
const SMALL_BYTES: usize = 64;
/// The duration of one measurement round. The transport and the baseline alternate in short rounds, so that other load on the machine
/// affects both alike.
const MEASURE: Duration = Duration::from_millis(500);
const ROUNDS: usize = 15;
/// The number of concurrent callers.
const SMALL_CALLERS: usize = 64;
const BULK_CALLERS: usize = 4;

fn main() -> Result<(), Failed> {
    let what = std::env::args().nth(1).unwrap_or_default();
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        match what.as_str() {
            "small" => small().await,
            "bulk" => bulk().await,
            _ => Err("ultrakv-transport small | bulk".into()),
        }
    })
}

/// Responds to every request with the same bytes.
struct FixedResponder(Bytes);

impl Responder for FixedResponder {
    fn answer(
        &self,
        _peer: NodeId,
        request: PeerMessage,
    ) -> BoxFuture<'_, Result<PeerMessage, Refused>> {
        let response = PeerMessage {
            kind: Kind::Answer,
            header: request.header,
            payload: self.0.clone(),
        };
        std::future::ready(Ok(response)).boxed()
    }

    fn take(&self, _peer: NodeId, _message: PeerMessage) {}

    fn stream(
        &self,
        _peer: NodeId,
        _first: PeerMessage,
        _stream: Box<dyn MessageStream>,
    ) -> BoxFuture<'_, ()> {
        std::future::ready(()).boxed()
    }
}

struct StaticAddresses(BTreeMap<NodeId, SocketAddr>);

impl AddressBook for StaticAddresses {
    fn addresses(&self, node: NodeId) -> Vec<SocketAddr> {
        self.0.get(&node).copied().into_iter().collect()
    }
}

/// Creates two node identities of one cluster.
fn identities() -> Result<[Identity; 2], Failed> {
    let now = Clock::machine().unix();
    let cluster = ClusterName::parse("lanes").ok_or("a good name")?;
    let (authority, issued) = Authority::create(cluster, now)?;
    let make = |node| -> Result<Identity, Failed> {
        let folder = tempfile::TempDir::new()?;
        let subject = Subject::Node(NodeId::from_u128(node));
        let of_node = authority.issue(&subject, 1, now)?;
        Credentials::write(folder.path(), &issued.cert_pem, &of_node, false)?;
        Ok(Identity::new(&Credentials::load(folder.path(), now)?)?)
    };
    Ok([make(1)?, make(2)?])
}

fn boot() -> Result<BootId, Failed> {
    Ok(BootId::draw(&Entropy::machine())?)
}

fn loopback() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 0))
}

/// The operation that one caller repeats.
type Operation =
    Box<dyn FnMut() -> Pin<Box<dyn Future<Output = Result<(), Failed>> + Send>> + Send>;

/// Measures the total operations per second of all callers.
async fn rate(operations: &mut Vec<Operation>) -> Result<f64, Failed> {
    let clock = Clock::machine();
    let stopwatch = clock.stopwatch();
    let done = Arc::new(AtomicU64::new(0));
    let callers = operations.drain(..).map(|mut operation| {
        let done = Arc::clone(&done);
        tokio::spawn(async move {
            while stopwatch.elapsed() < MEASURE {
                operation().await?;
                done.fetch_add(1, Ordering::Relaxed);
            }
            Ok::<Operation, Failed>(operation)
        })
    });
    let back = try_join_all(callers).await?;
    let seconds = stopwatch.elapsed().as_secs_f64();
    for operation in back {
        operations.push(operation?);
    }
    let done = u32::try_from(done.load(Ordering::Relaxed))?;
    Ok(f64::from(done) / seconds)
}

fn median(mut rates: Vec<f64>) -> f64 {
    rates.sort_by(f64::total_cmp);
    rates.get(rates.len() / 2).copied().unwrap_or_default()
}

/// Measures the transport and the baseline alternately, so that a busy machine affects both. Returns both medians and the median of
/// the ratios.
async fn compare(
    transport: &mut Vec<Operation>,
    raw: &mut Vec<Operation>,
) -> Result<(f64, f64, f64), Failed> {
    let (mut transport_rates, mut raw_rates, mut ratios) = (Vec::new(), Vec::new(), Vec::new());
    // The first round of each warms up connections and congestion windows.
    rate(transport).await?;
    rate(raw).await?;
    for _ in 0..ROUNDS {
        let (transport, raw) = (rate(transport).await?, rate(raw).await?);
        transport_rates.push(transport);
        raw_rates.push(raw);
        ratios.push(transport / raw);
    }
    Ok((median(transport_rates), median(raw_rates), median(ratios)))
}

fn transport_operations(
    transport: &Callers,
    to: NodeId,
    clock: &Clock,
    callers: usize,
) -> Vec<Operation> {
    let operation = |_| -> Operation {
        let (transport, clock) = (Arc::clone(transport), clock.clone());
        Box::new(move || {
            let (transport, clock) = (Arc::clone(&transport), clock.clone());
            Box::pin(async move {
                let request = PeerMessage::new(Kind::BlockRead, &"x", Bytes::new())?;
                let deadline = clock.deadline(Duration::from_secs(10));
                transport.call(to, request, deadline).await?;
                Ok(())
            })
        })
    };
    (0..callers).map(operation).collect()
}

trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// Creates baseline callers that exchange fixed-size requests and responses, each on its own connection.
async fn raw_operations(
    identities: Option<&[Identity; 2]>,
    response: Bytes,
    callers: usize,
) -> Result<Vec<Operation>, Failed> {
    let listener = TcpListener::bind(loopback()).await?;
    let address = listener.local_addr()?;
    let server = identities.map(|[_, server]| TlsAcceptor::from(server.server_config()));
    let length = response.len();
    tokio::spawn(async move {
        while let Ok((socket, _)) = listener.accept().await {
            let (response, server) = (response.clone(), server.clone());
            tokio::spawn(async move {
                socket.set_nodelay(true)?;
                let mut socket: Box<dyn Socket> = match server {
                    Some(server) => Box::new(server.accept(socket).await?),
                    None => Box::new(socket),
                };
                let mut request = [0; SMALL_BYTES];
                loop {
                    socket.read_exact(&mut request).await?;
                    socket.write_all(&response).await?;
                    socket.flush().await?;
                }
                #[expect(unreachable_code, reason = "it gives the block its type")]
                Ok::<(), std::io::Error>(())
            });
        }
    });
    let mut operations = Vec::new();
    for _ in 0..callers {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        let socket: Box<dyn Socket> = match identities {
            Some([client, _]) => {
                let connector = TlsConnector::from(client.client_config());
                Box::new(
                    connector
                        .connect(ServerName::try_from("x")?, socket)
                        .await?,
                )
            }
            None => Box::new(socket),
        };
        let connection = Arc::new(tokio::sync::Mutex::new((socket, vec![0; length])));
        let operation: Operation = Box::new(move || {
            let connection = Arc::clone(&connection);
            Box::pin(async move {
                let mut connection = connection.lock().await;
                let (socket, buffer) = &mut *connection;
                socket.write_all(&[7; SMALL_BYTES]).await?;
                socket.flush().await?;
                socket.read_exact(buffer).await?;
                Ok(())
            })
        });
        operations.push(operation);
    }
    Ok(operations)
}

async fn small() -> Result<(), Failed> {
    let [one, two] = identities()?;
    let clock = Clock::machine();
    let response = Bytes::from(vec![7; SMALL_BYTES]);
    let (from, to) = (one.node(), two.node());
    let start = |identity, book: BTreeMap<NodeId, SocketAddr>| -> Result<QuicTransport, Failed> {
        let plan = QuicPlan {
            identity,
            boot: boot()?,
            bind: loopback(),
            limits: QuicLimits::default(),
            clock: clock.clone(),
        };
        let responder = Arc::new(FixedResponder(response.clone()));
        Ok(QuicTransport::start(
            plan,
            responder,
            Arc::new(StaticAddresses(book)),
        )?)
    };
    let two = start(two, BTreeMap::new())?;
    let one = start(one, BTreeMap::from([(to, two.local_addr()?)]))?;
    let transport: Callers = Arc::new(one);
    let mut transport_ops = transport_operations(&transport, to, &clock, SMALL_CALLERS);
    let mut raw = raw_operations(None, response.clone(), SMALL_CALLERS).await?;
    let (quic, tcp, ratio) = compare(&mut transport_ops, &mut raw).await?;
    println!(
        "{{\"what\": \"small\", \"callers\": {SMALL_CALLERS}, \"quic\": {quic:.0}, \"tcp\": {tcp:.0}, \"ratio\": {ratio:.3}}}"
    );
    let mut one = transport_operations(&transport, to, &clock, 1);
    let mut raw = raw_operations(None, response, 1).await?;
    let (quic, tcp, ratio) = compare(&mut one, &mut raw).await?;
    println!(
        "{{\"what\": \"small\", \"callers\": 1, \"quic\": {quic:.0}, \"tcp\": {tcp:.0}, \"ratio\": {ratio:.3}}}"
    );
    debug_assert!(from != to);
    Ok(())
}

async fn bulk() -> Result<(), Failed> {
    for mebibytes in [1, 2, 4] {
        for secure in [false, true] {
            bulk_of(mebibytes, secure).await?;
        }
    }
    Ok(())
}

async fn bulk_of(mebibytes: usize, secure: bool) -> Result<(), Failed> {
    let both = identities()?;
    let clock = Clock::machine();
    let block = Bytes::from(vec![7; mebibytes << 20]);
    let start = |identity: &Identity, book| -> Result<BulkTransport, Failed> {
        let security = if secure {
            BulkSecurity::Tls(identity.clone())
        } else {
            BulkSecurity::Plain {
                node: identity.node(),
            }
        };
        let plan = BulkPlan {
            security,
            boot: boot()?,
            incarnations: Incarnations::default(),
            bind: loopback(),
            limits: BulkLimits::default(),
            clock: clock.clone(),
        };
        let responder = Arc::new(FixedResponder(block.clone()));
        Ok(BulkTransport::start(
            plan,
            responder,
            Arc::new(StaticAddresses(book)),
        )?)
    };
    let [one, two] = &both;
    let to = two.node();
    let two = start(two, BTreeMap::new())?;
    let one = start(one, BTreeMap::from([(to, two.local_addr())]))?;
    let transport: Callers = Arc::new(one);
    let mut transport_ops = transport_operations(&transport, to, &clock, BULK_CALLERS);
    let mut raw = raw_operations(secure.then_some(&both), block.clone(), BULK_CALLERS).await?;
    let (transport, raw, ratio) = compare(&mut transport_ops, &mut raw).await?;
    let gigabytes = f64::from(u32::try_from(block.len())?) / 1e9;
    let (transport, raw) = (transport * gigabytes, raw * gigabytes);
    println!(
        "{{\"what\": \"bulk\", \"tls\": {secure}, \"mebibytes\": {mebibytes}, \"lane_gbs\": {transport:.3}, \"raw_gbs\": {raw:.3}, \"ratio\": {ratio:.3}}}"
    );
    Ok(())
}
