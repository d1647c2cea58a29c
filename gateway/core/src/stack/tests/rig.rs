//! Test fixture: a listener with test routes, and a client that writes raw bytes.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::DropGuard;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::routing::{get, post};
use axum::{Extension, Json, Router};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use ultrakv_actors::clock::Clock;
use ultrakv_cluster::{Allowance, ClientKey};
use ultrakv_config::{LimitSettings, Rate};

use crate::auth::tokens::Tokens;
use crate::auth::{Access, Caller, ListenerKind};
use crate::extract;
use crate::limits::Limits;
use crate::limits::rate::{Counting, RateGate};
use crate::server::{BoundListener, ListenerPlan, RunningListener};
use crate::stack::Stack;

/// A timeout longer than any step of these tests takes; a test that reaches it has failed.
const TIMEOUT: Duration = Duration::from_secs(60);

pub(super) struct RigPlan {
    pub(super) body_bytes_max: u64,
    pub(super) requests_concurrent_max: u32,
    pub(super) connections_max: usize,
    pub(super) header_timeout: Duration,
    pub(super) request_timeout: Duration,
    pub(super) tokens: Option<&'static str>,
    /// Requests that a client may make before it is rate limited.
    pub(super) requests_max: u32,
}

impl Default for RigPlan {
    fn default() -> Self {
        Self {
            body_bytes_max: 1 << 20,
            requests_concurrent_max: 64,
            connections_max: 64,
            header_timeout: Duration::from_secs(30),
            request_timeout: Duration::from_secs(30),
            tokens: None,
            requests_max: u32::MAX,
        }
    }
}

/// A listener that serves the test routes.
pub(super) struct Rig {
    listener: Arc<RunningListener>,
    waiting: mpsc::UnboundedReceiver<&'static str>,
    release: watch::Sender<bool>,
}

/// The state of the `/wait` route: a channel for its events, and the signal that releases it.
#[derive(Clone)]
struct Gate {
    events: mpsc::UnboundedSender<&'static str>,
    release: watch::Receiver<bool>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Echo {
    text: String,
}

/// Counts each client's requests and never forgets one.
struct FixedQuota(Mutex<BTreeMap<[u8; 16], u32>>, u32);

impl Counting for FixedQuota {
    fn count<'a>(&'a self, client: &'a ClientKey, _rate: Rate) -> BoxFuture<'a, Allowance> {
        let mut clients = self.0.lock();
        let used = clients.entry(client.0).or_default();
        let is_granted = *used < self.1;
        *used += u32::from(is_granted);
        let left = self.1 - *used;
        Box::pin(async move {
            Allowance {
                is_granted,
                left,
                wait_ms: if left == 0 { 1_500 } else { 0 },
                full_ms: 60_000,
            }
        })
    }

    fn charge<'a>(
        &'a self,
        client: &'a ClientKey,
        rate: Rate,
        _used: u32,
    ) -> BoxFuture<'a, Allowance> {
        self.count(client, rate)
    }
}

async fn echo(extract::Json(echo): extract::Json<Echo>) -> Json<Echo> {
    Json(echo)
}

async fn who(caller: Caller) -> String {
    caller.service
}

async fn wait(Extension(mut gate): Extension<Gate>) -> &'static str {
    let abandoned = DropGuard::new(gate.events.clone(), |events| {
        let _ = events.send("abandoned");
    });
    gate.events.send("waiting").expect("the test listens");
    gate.release
        .wait_for(|released| *released)
        .await
        .expect("the rig lives");
    DropGuard::dismiss(abandoned);
    "released"
}

async fn panics() -> &'static str {
    panic!("a secret of the handler")
}

impl Rig {
    pub(super) fn start(plan: RigPlan) -> Self {
        let (events, waiting) = mpsc::unbounded_channel();
        let (release, released) = watch::channel(false);
        let routes = Router::new()
            .route("/echo", post(echo))
            .route("/who", get(who))
            .route("/wait", get(wait))
            .route("/panic", get(panics))
            .route("/health", get(async || "healthy"))
            .layer(Extension(Gate {
                events,
                release: released,
            }));
        let clock = Clock::machine();
        let settings = LimitSettings {
            body_bytes_max: plan.body_bytes_max,
            requests_concurrent_max: plan.requests_concurrent_max,
            request_timeout: plan.request_timeout,
            ..ultrakv_config::Settings::default().limits
        };
        let services = BTreeSet::from(["default".to_owned()]);
        let tokens = plan
            .tokens
            .map(|file| Tokens::parse(file, &services).expect("well formed"));
        let counting = Arc::new(FixedQuota(Mutex::default(), plan.requests_max));
        let stack = Stack {
            listener: ListenerKind::Http,
            rates: RateGate::new(
                ListenerKind::Http,
                &ultrakv_config::Settings::default(),
                counting,
            ),
            access: Access::by_tokens(services, tokens),
            limits: Limits::new(ListenerKind::Http, clock.clone(), &settings),
            clock: clock.clone(),
        };
        let paths = ["/echo", "/who", "/wait"].map(str::to_owned).to_vec();
        let bound = BoundListener::bind(ListenerPlan {
            name: "http",
            bind: SocketAddr::from(([127, 0, 0, 1], 0)),
            tls: None,
            connections_max: plan.connections_max,
            header_timeout: plan.header_timeout,
            request_timeout: plan.request_timeout,
            connections: crate::server::OpenConnections::default(),
        });
        let listener = bound
            .and_then(BoundListener::listen)
            .expect("a free port")
            .open(stack.around(routes, paths), clock);
        Self {
            listener: Arc::new(listener),
            waiting,
            release,
        }
    }

    pub(super) fn address(&self) -> SocketAddr {
        self.listener.address()
    }

    pub(super) async fn connect(&self) -> Connection {
        let stream = TcpStream::connect(self.address())
            .await
            .expect("the door is open");
        Connection {
            stream,
            received: Vec::new(),
        }
    }

    /// Waits until a request is inside `/wait`.
    pub(super) async fn waiting(&mut self) {
        self.expect_event("waiting").await;
    }

    /// Waits until a request inside `/wait` has ended without a response.
    pub(super) async fn abandoned(&mut self) {
        self.expect_event("abandoned").await;
    }

    async fn expect_event(&mut self, expected: &str) {
        let event = tokio::time::timeout(TIMEOUT, self.waiting.recv()).await;
        assert_eq!(event.expect("in time"), Some(expected));
    }

    /// Lets the requests inside `/wait` respond.
    pub(super) fn release(&self) {
        self.release.send_replace(true);
    }

    pub(super) fn close(&self, grace: Duration) -> JoinHandle<bool> {
        let listener = Arc::clone(&self.listener);
        tokio::spawn(async move { listener.close(grace).await })
    }

    /// Waits until the listener refuses connections.
    pub(super) async fn assert_refuses(&self) {
        let refused = async {
            while TcpStream::connect(self.address()).await.is_ok() {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(TIMEOUT, refused)
            .await
            .expect("the door closes");
    }
}

/// A client's end of a connection.
pub(super) struct Connection {
    stream: TcpStream,
    received: Vec<u8>,
}

impl Connection {
    pub(super) async fn send(&mut self, text: &str) {
        self.send_bytes(text.as_bytes()).await;
    }

    pub(super) async fn send_bytes(&mut self, bytes: &[u8]) {
        self.stream.write_all(bytes).await.expect("the door reads");
    }

    pub(super) async fn request(&mut self, text: &str) -> RawResponse {
        self.send(text).await;
        self.response().await
    }

    /// Reads one complete response, delimited by its content-length.
    pub(super) async fn response(&mut self) -> RawResponse {
        loop {
            if let Some((response, length)) = RawResponse::parse(&self.received) {
                self.received.drain(..length);
                return response;
            }
            assert!(
                self.read().await > 0,
                "closed after {:?}",
                String::from_utf8_lossy(&self.received)
            );
        }
    }

    /// Waits for the connection to close and asserts that no response was sent before.
    pub(super) async fn assert_closed(&mut self) {
        while self.read().await > 0 {}
        // An HTTP/2 connection opens with the server's settings, which are not a response.
        let received = String::from_utf8_lossy(&self.received);
        assert!(!received.contains("HTTP/1.1"), "{received}");
    }

    async fn read(&mut self) -> usize {
        let read = self.stream.read_buf(&mut self.received);
        let read = tokio::time::timeout(TIMEOUT, read)
            .await
            .expect("something happens in time");
        // A reset counts as a close.
        read.unwrap_or(0)
    }
}

#[derive(Debug)]
pub(super) struct RawResponse {
    pub(super) status: u16,
    headers: Vec<(String, String)>,
    body: Vec<u8>,
}

impl RawResponse {
    /// Parses the first complete response in `bytes`, and returns it with its length in bytes.
    fn parse(bytes: &[u8]) -> Option<(Self, usize)> {
        let head_end = bytes.windows(4).position(|window| window == b"\r\n\r\n")? + 4;
        let head = std::str::from_utf8(&bytes[..head_end]).expect("heads are ASCII");
        let mut lines = head.split("\r\n");
        let status = lines.next()?.split(' ').nth(1)?.parse().expect("a status");
        let header = |line: &str| {
            let (name, value) = line.split_once(':')?;
            Some((name.to_ascii_lowercase(), value.trim().to_owned()))
        };
        let mut response = Self {
            status,
            headers: lines.filter_map(header).collect(),
            body: Vec::new(),
        };
        let length = response
            .header("content-length")
            .expect("a length")
            .parse()
            .unwrap_or(0);
        response.body = bytes.get(head_end..head_end + length)?.to_vec();
        Some((response, head_end + length))
    }

    pub(super) fn header(&self, name: &str) -> Option<&str> {
        self.headers
            .iter()
            .find(|(found, _)| found == name)
            .map(|(_, value)| value.as_str())
    }

    pub(super) fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    pub(super) fn json(&self) -> Value {
        serde_json::from_slice(&self.body).expect("the body is JSON")
    }
}
