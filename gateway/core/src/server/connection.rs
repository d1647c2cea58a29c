//! Serves one connection, detecting HTTP/1.1, HTTP/2 or the binary protocol from its first bytes.
//!
//! hyper's header timer starts only once the protocol is known, so it would never close a silent connection. The timeouts are
//! therefore enforced here, for both HTTP versions.

use std::net::{Ipv4Addr, SocketAddr};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::http::header;
use axum::http::{Request, Response};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use hyper::body::{Frame, Incoming, SizeHint};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto::Builder;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio_util::sync::CancellationToken;
use tower::ServiceExt;
use ultrakv_actors::clock::{Clock, Deadline};
use ultrakv_wire::client::{ALPN, MAGIC};

use super::activity::{Activity, IdleList, InProgress, Phase};
use super::binary::{self, BinaryHandler, Transport};
use super::tls::Tls;
use super::{KEEP_ALIVE, RESPONSE_GRACE};

/// The most bytes a request's head may have.
const HEAD_BYTES_MAX: usize = 64 << 10;

/// Requests one HTTP/2 connection may have in progress.
const STREAMS_MAX: u32 = 128;

/// How long a closing connection may take to flush its remaining output.
const LINGER: Duration = Duration::from_secs(2);

/// How long the timeout watcher sleeps after a connection's state changes, so that fast requests do not each wake it and set a timer.
const WATCH_PAUSE: Duration = Duration::from_millis(100);

/// The remote address of a connection.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Peer(pub SocketAddr);

/// The configuration shared by all connections of a listener.
#[derive(Clone)]
pub(crate) struct ConnectionPlan {
    pub(crate) name: &'static str,
    pub(crate) router: Router,
    /// The handler of the binary protocol; `None` if only HTTP is served.
    pub(crate) binary: Option<Arc<dyn BinaryHandler>>,
    /// Whether HTTP is served; if not, every connection goes to `binary`.
    pub(crate) serves_http: bool,
    /// The TLS configuration; `None` for plain HTTP.
    pub(crate) tls: Option<Tls>,
    pub(crate) clock: Clock,
    pub(crate) header_timeout: Duration,
    pub(crate) request_timeout: Duration,
    pub(crate) draining: CancellationToken,
    pub(crate) dropping: CancellationToken,
}

/// Counts a plain connection to a listener that has TLS, for as long as it is open.
struct WithoutTls(metrics::Gauge);

impl WithoutTls {
    fn count(listener: &'static str) -> Self {
        metrics::counter!("ultrakv_tls_skipped_total", "door" => listener).increment(1);
        let open = metrics::gauge!("ultrakv_tls_skipped_open", "door" => listener);
        open.increment(1);
        Self(open)
    }
}

impl Drop for WithoutTls {
    fn drop(&mut self) {
        self.0.decrement(1);
    }
}

/// Serves a connection to its end.
pub(crate) async fn serve(
    stream: TcpStream,
    peer: SocketAddr,
    plan: ConnectionPlan,
    idle: IdleList,
) {
    let activity = Activity::new(idle);
    let header_deadline = plan.clock.deadline(plan.header_timeout);
    let mut first = [0];
    if plan.tls.is_some() || (plan.serves_http && plan.binary.is_some()) {
        let peeked = stream.peek(&mut first);
        let Some(Ok(1)) = await_handshake(peeked, &plan, &activity, header_deadline).await else {
            return;
        };
    }
    let [first] = first;
    let Some(tls) = plan.tls.clone().filter(|tls| tls.applies_to(first)) else {
        let _counted = plan.tls.as_ref().map(|_| WithoutTls::count(plan.name));
        if !plan.serves_http || first == MAGIC {
            let transport = Transport::Network(Box::new(stream));
            return binary::serve(transport, peer.ip(), &plan, activity, header_deadline).await;
        }
        return serve_http(stream, peer, plan, activity, header_deadline).await;
    };
    let handshake = tls.accept(stream, first);
    let Some(result) = await_handshake(handshake, &plan, &activity, header_deadline).await else {
        return;
    };
    match result {
        Ok(stream) if !plan.serves_http || stream.get_ref().1.alpn_protocol() == Some(ALPN) => {
            let transport = Transport::Network(Box::new(stream));
            binary::serve(transport, peer.ip(), &plan, activity, header_deadline).await;
        }
        Ok(stream) => serve_http(stream, peer, plan, activity, header_deadline).await,
        Err(error) => {
            tracing::debug!(door = plan.name, %peer, %error, "TLS handshake with a client failed");
            metrics::counter!("ultrakv_tls_failed_total", "door" => plan.name).increment(1);
        }
    }
}

/// Serves a connection of the Unix socket to its end.
pub(super) async fn serve_local(stream: UnixStream, plan: ConnectionPlan, idle: IdleList) {
    let transport = Transport::Local(stream);
    let address = Ipv4Addr::LOCALHOST.into();
    let header_deadline = plan.clock.deadline(plan.header_timeout);
    binary::serve(
        transport,
        address,
        &plan,
        Activity::new(idle),
        header_deadline,
    )
    .await;
}

/// Awaits a connection's first byte or TLS handshake. Returns `None` on shutdown, eviction or timeout.
async fn await_handshake<T>(
    handshake: impl Future<Output = T>,
    plan: &ConnectionPlan,
    activity: &Activity,
    deadline: Deadline,
) -> Option<T> {
    tokio::select! {
        biased;
        () = plan.draining.cancelled() => None,
        () = activity.evicted() => None,
        result = handshake => Some(result),
        () = tokio::time::sleep(plan.clock.remaining(deadline)) => None,
    }
}

/// Serves HTTP until the connection ends or times out.
async fn serve_http(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    peer: SocketAddr,
    plan: ConnectionPlan,
    activity: Arc<Activity>,
    header_deadline: Deadline,
) {
    let service = {
        let router = plan.router;
        let clock = plan.clock.clone();
        let activity = Arc::clone(&activity);
        let within = plan.request_timeout;
        service_fn(move |request: Request<Incoming>| {
            let deadline = clock.deadline(within);
            handle_request(
                router.clone(),
                request,
                peer,
                deadline,
                activity.begin(deadline),
                (clock.clone(), within),
            )
        })
    };
    let builder = builder();
    let mut connection = pin!(builder.serve_connection(TokioIo::new(stream), service));

    let ended = async {
        tokio::select! {
            biased;
            () = plan.dropping.cancelled() => CloseReason::Drop,
            () = plan.draining.cancelled() => match activity.phase() {
                Phase::New => CloseReason::Drop,
                Phase::Idle => CloseReason::Close,
                Phase::Busy(_) => CloseReason::Drain,
            },
            reason = time_up(&activity, &plan.clock, header_deadline) => reason,
        }
    };
    let reason = tokio::select! {
        biased;
        // Connection errors are ignored: a reset by the client is a normal close.
        _ = connection.as_mut() => return,
        Some(reason) = when_woken(ended) => reason,
    };
    let linger = match reason {
        CloseReason::Drop => return,
        CloseReason::Close => LINGER,
        // The listener's shutdown deadline ends this wait.
        CloseReason::Drain => Duration::MAX,
    };
    connection.as_mut().graceful_shutdown();
    tokio::select! {
        biased;
        () = plan.dropping.cancelled() => {}
        _ = connection.as_mut() => {}
        () = tokio::time::sleep(linger) => {}
    }
}

/// Awaits a future, polling it only when its own waker fires rather than whenever the enclosing task is woken.
pub(super) async fn when_woken<F: Future>(future: F) -> Option<F::Output> {
    FuturesUnordered::from_iter([future]).next().await
}

/// Why the server closes a connection.
pub(super) enum CloseReason {
    /// The connection can be dropped at once, without a graceful shutdown.
    Drop,
    /// The connection was idle for too long; buffered output may still be flushed.
    Close,
    /// The listener is shutting down; requests in progress may finish.
    Drain,
}

/// Waits until the connection times out or is evicted.
pub(super) async fn time_up(
    activity: &Activity,
    clock: &Clock,
    header_deadline: Deadline,
) -> CloseReason {
    loop {
        let (left, reason) = match activity.phase() {
            Phase::New => (clock.remaining(header_deadline), CloseReason::Drop),
            Phase::Idle if activity.is_kept() => (Duration::MAX, CloseReason::Close),
            Phase::Idle => (KEEP_ALIVE, CloseReason::Close),
            Phase::Busy(deadline) => (
                clock.remaining(deadline) + RESPONSE_GRACE,
                CloseReason::Drop,
            ),
        };
        let is_late = async {
            let has_changed = tokio::time::timeout(left, activity.changed()).await.is_ok();
            if has_changed {
                tokio::time::sleep(WATCH_PAUSE).await;
            }
            !has_changed
        };
        tokio::select! {
            biased;
            () = activity.evicted() => {
                // A request that began in the same instant keeps its connection.
                if !matches!(activity.phase(), Phase::Busy(_)) {
                    return CloseReason::Drop;
                }
            }
            is_late = is_late => {
                // A stream may have extended its deadline meanwhile.
                if is_late && !matches!(activity.phase(), Phase::Busy(deadline) if !clock.remaining(deadline).is_zero()) {
                    return reason;
                }
            }
        }
    }
}

/// Sends one request through the router.
async fn handle_request(
    router: Router,
    request: Request<Incoming>,
    peer: SocketAddr,
    deadline: Deadline,
    in_progress: InProgress,
    timeout: (Clock, Duration),
) -> Result<Response<ResponseBody>, !> {
    let mut request = request.map(Body::new);
    request.extensions_mut().insert(Peer(peer));
    request.extensions_mut().insert(deadline);
    if crate::limits::is_backup(request.method(), request.uri().path()) {
        request
            .extensions_mut()
            .insert(in_progress.timer(timeout.0.clone()));
    }
    let response = router.oneshot(request).await?;
    let content_type = response.headers().get(header::CONTENT_TYPE);
    let is_stream =
        content_type.is_some_and(|value| value.as_bytes().starts_with(b"text/event-stream"));
    Ok(response.map(|body| ResponseBody {
        body,
        in_progress,
        timeout: is_stream.then_some(timeout),
    }))
}

/// Returns the HTTP/1.1 and HTTP/2 connection builder with its limits.
fn builder() -> Builder<TokioExecutor> {
    let mut builder = Builder::new(TokioExecutor::new());
    builder
        .http1()
        .header_read_timeout(None)
        .max_buf_size(HEAD_BYTES_MAX)
        .half_close(false);
    builder
        .http2()
        .max_concurrent_streams(STREAMS_MAX)
        .max_header_list_size(u32::try_from(HEAD_BYTES_MAX).unwrap_or(u32::MAX));
    builder
}

/// A response body that keeps its request counted as in progress until it is dropped.
struct ResponseBody {
    body: Body,
    in_progress: InProgress,
    /// For an event stream, the timeout that starts again with every frame.
    timeout: Option<(Clock, Duration)>,
}

impl hyper::body::Body for ResponseBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        if let Some((clock, timeout)) = &self.timeout
            && frame.is_ready()
        {
            self.in_progress.extend(clock.deadline(*timeout));
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
