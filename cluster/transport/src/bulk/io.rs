//! TCP sockets, with or without TLS.

use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use rustls::pki_types::ServerName;
use socket2::{Domain, Protocol, SockRef, Socket, TcpKeepalive, Type};
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use ultrakv_wire::NodeId;

use super::{BulkLimits, BulkSecurity};

/// The server name that TLS requires. It is not verified, because certificates name nodes.
const SERVER_NAME: &str = "ultrakv";
/// The listen backlog. Connections are accepted faster than they arrive.
const BACKLOG: i32 = 1024;
/// Number of TCP keep-alive probes. The silence timeout is divided into as many intervals.
const PROBES: u32 = 3;

/// Limits on the time and bytes spent draining a refused peer's input.
const LINGER: std::time::Duration = std::time::Duration::from_millis(500);
const LINGER_BYTES_MAX: u64 = 64 << 10;

/// One TCP connection of the bulk transport, with or without TLS.
pub(super) enum Io {
    Plain(TcpStream),
    Tls(Box<TlsStream<TcpStream>>),
}

pub(super) fn listen(bind: SocketAddr) -> io::Result<TcpListener> {
    let socket = Socket::new(Domain::for_address(bind), Type::STREAM, Some(Protocol::TCP))?;
    if bind.is_ipv6() {
        socket.set_only_v6(false)?;
    }
    // A restarted node must be able to bind its port immediately.
    socket.set_reuse_address(true)?;
    socket.set_nonblocking(true)?;
    socket.bind(&bind.into())?;
    socket.listen(BACKLOG)?;
    TcpListener::from_std(socket.into())
}

/// Connects and authenticates both sides. The peer's id is `None` without TLS.
pub(super) async fn connect(
    security: &BulkSecurity,
    address: SocketAddr,
    limits: &BulkLimits,
) -> Result<(Io, Option<NodeId>), String> {
    let describe = |error: io::Error| error.to_string();
    let socket = TcpStream::connect(address).await.map_err(describe)?;
    prepare(&socket, limits).map_err(describe)?;
    let BulkSecurity::Tls(identity) = security else {
        return Ok((Io::Plain(socket), None));
    };
    let name = ServerName::try_from(SERVER_NAME).map_err(|error| error.to_string())?;
    let connector = TlsConnector::from(identity.client_config());
    let stream = connector.connect(name, socket).await.map_err(describe)?;
    authenticate(security, TlsStream::Client(stream))
}

/// Accepts a connection that a peer opened with [`connect`].
pub(super) async fn accept(
    security: &BulkSecurity,
    socket: TcpStream,
    limits: &BulkLimits,
) -> Result<(Io, Option<NodeId>), String> {
    prepare(&socket, limits).map_err(|error| error.to_string())?;
    let BulkSecurity::Tls(identity) = security else {
        return Ok((Io::Plain(socket), None));
    };
    let acceptor = TlsAcceptor::from(identity.server_config());
    match acceptor.accept(socket).into_fallible().await {
        Ok(stream) => authenticate(security, TlsStream::Server(stream)),
        Err((error, socket)) => {
            linger(socket).await;
            Err(error.to_string())
        }
    }
}

/// Drains the socket so that the peer learns why it was refused. Closing with unread bytes resets the connection, and the last
/// bytes sent are lost.
async fn linger(mut socket: TcpStream) {
    let unread = async {
        socket.shutdown().await?;
        let mut unread = (&mut socket).take(LINGER_BYTES_MAX);
        tokio::io::copy(&mut unread, &mut tokio::io::sink()).await
    };
    // The connection is closed either way.
    let _ = tokio::time::timeout(LINGER, unread).await;
}

fn authenticate(
    security: &BulkSecurity,
    stream: TlsStream<TcpStream>,
) -> Result<(Io, Option<NodeId>), String> {
    let BulkSecurity::Tls(identity) = security else {
        return Err("there is no identity".to_owned());
    };
    let certificates = stream.get_ref().1.peer_certificates().unwrap_or_default();
    let node = identity
        .peer(certificates)
        .map_err(|error| error.to_string())?;
    Ok((Io::Tls(Box::new(stream)), Some(node)))
}

fn prepare(socket: &TcpStream, limits: &BulkLimits) -> io::Result<()> {
    socket.set_nodelay(true)?;
    let socket = SockRef::from(socket);
    let every = limits.silence / PROBES;
    // The kernel counts keep-alives in whole seconds. A separate user timeout covers unacknowledged data.
    let every = every.max(std::time::Duration::from_secs(1));
    let probes = TcpKeepalive::new()
        .with_time(every)
        .with_interval(every)
        .with_retries(PROBES);
    socket.set_tcp_keepalive(&probes)?;
    socket.set_tcp_user_timeout(Some(limits.silence))
}

impl Io {
    fn socket(&self) -> &TcpStream {
        match self {
            Self::Plain(socket) => socket,
            Self::Tls(stream) => stream.get_ref().0,
        }
    }

    /// Registers the socket with the current runtime, so that its threads are the ones that wake for it.
    pub(super) fn move_to_current_runtime(&mut self) -> io::Result<()> {
        let socket = match self {
            Self::Plain(socket) => socket,
            Self::Tls(stream) => stream.get_mut().0,
        };
        let duplicate = SockRef::from(&*socket).try_clone()?;
        *socket = TcpStream::from_std(duplicate.into())?;
        Ok(())
    }

    /// Whether an idle connection is still open and has nothing to read.
    pub(super) fn is_quiet(&self) -> bool {
        let mut byte = [0];
        matches!(self.socket().try_read(&mut byte), Err(error) if error.kind() == io::ErrorKind::WouldBlock)
    }

    /// Waits until the peer closes a connection on which no data is expected. Never completes once data is readable.
    pub(super) async fn ended(&mut self) {
        let mut byte = [0];
        if matches!(self.socket().peek(&mut byte).await, Ok(1..)) {
            std::future::pending::<()>().await;
        }
    }
}

/// Dispatches a call to the plain or the TLS stream.
macro_rules! either {
    ($self:ident, $io:ident => $call:expr) => {
        match $self.get_mut() {
            Io::Plain(socket) => {
                let $io = Pin::new(socket);
                $call
            }
            Io::Tls(stream) => {
                let $io = Pin::new(stream.as_mut());
                $call
            }
        }
    };
}

impl AsyncRead for Io {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        either!(self, io => io.poll_read(context, buffer))
    }
}

impl AsyncWrite for Io {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        either!(self, io => io.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        either!(self, io => io.poll_write_vectored(context, pieces))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self, io => io.poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        either!(self, io => io.poll_shutdown(context))
    }
}
