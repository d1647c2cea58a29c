//! HTTP/1.1 without TLS for relayed calls, with each connection polled on its caller's own task.
//!
//! The general client reads each connection in a task of its own, and hands over one chunk at a time. That costs a stream
//! of tokens an extra wake-up for each.

mod socket;

use std::future::poll_fn;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use axum::http::{HeaderMap, Request, StatusCode};
use bytes::{Bytes, BytesMut};
use http_body_util::Full;
use hyper::body::{Body as _, Incoming};
use hyper::client::conn::http1;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::net::TcpStream;
use tokio::task::coop;
use tokio::time::Instant;

use self::socket::Socket;
use super::endpoint::IDLE_MAX;

/// How long an idle connection is used again. Uvicorn closes it after five seconds, and a request that meets that would fail.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// At this interval, one request makes a new connection. A server that shuts down stops listening first, and may go on accepting
/// requests on its open connections until it is killed.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The limit on one read, on a response's head, and on the pieces of a body that are joined.
const READ_BYTES_MAX: usize = 64 << 10;

/// A connection to a server.
#[derive(Debug)]
pub(super) struct Connection {
    peer: SocketAddr,
    sender: http1::SendRequest<Full<Bytes>>,
    /// The future that reads and writes the socket; `None` once that is closed.
    driver: Option<http1::Connection<TokioIo<Socket>, Full<Bytes>>>,
}

impl Connection {
    /// Connects to the first of the addresses that accepts.
    pub(super) async fn open(addresses: &[SocketAddr], timeout: Duration) -> io::Result<Box<Self>> {
        let stream = tokio::time::timeout(timeout, TcpStream::connect(addresses)).await??;
        stream.set_nodelay(true)?;
        let peer = stream.peer_addr()?;
        let mut builder = http1::Builder::new();
        let handshake = builder
            .max_buf_size(READ_BYTES_MAX)
            .handshake(TokioIo::new(Socket(stream)));
        let (sender, driver) = handshake.await.map_err(io_error)?;
        let driver = Some(driver);
        Ok(Box::new(Self {
            peer,
            sender,
            driver,
        }))
    }

    /// Reads and writes the socket as far as it is ready. An error reaches the request or the body that it concerns.
    fn drive(&mut self, waker: &Waker) {
        let mut context = Context::from_waker(waker);
        self.driver
            .take_if(|it| Pin::new(it).poll(&mut context).is_ready());
    }

    /// Polls for something that only this connection produces.
    ///
    /// Handing it over wakes both sides, which are this one task. So they get its waker only when the socket has to be awaited.
    fn poll_for<T>(
        &mut self,
        context: &Context<'_>,
        mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        let mut polled = poll(&mut Context::from_waker(Waker::noop()));
        for waker in [Waker::noop(), context.waker()] {
            if polled.is_pending() {
                self.drive(waker);
                polled = poll(&mut Context::from_waker(Waker::noop()));
            }
        }
        polled
    }

    /// Whether it can take a request: the last one is complete, and the server has neither closed it nor sent more.
    fn is_idle(&mut self) -> bool {
        self.drive(Waker::noop());
        self.driver.is_some() && self.sender.is_ready()
    }
}

fn io_error(error: hyper::Error) -> io::Error {
    let kind = if error.is_parse() {
        ErrorKind::InvalidData
    } else {
        ErrorKind::Other
    };
    io::Error::new(kind, error)
}

/// The idle connections to one server.
#[derive(Debug, Default)]
pub(super) struct Pool {
    /// Each with the time since when it is idle.
    idle: Mutex<Vec<(Box<Connection>, Instant)>>,
    /// When it was last checked that the server listens; `None` if it did not.
    checked: Mutex<Option<Instant>>,
}

impl Pool {
    /// An idle connection, or a new one in its place if it is time to check that the server still listens.
    pub(super) async fn take(&self, now: Instant) -> Option<Box<Connection>> {
        let idle = self.last_used(now)?;
        if !self.take_check(now) {
            return Some(idle);
        }
        match Box::pin(Connection::open(&[idle.peer], CHECK_INTERVAL)).await {
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                self.idle.lock().clear();
                *self.checked.lock() = None;
                None
            }
            new => Some(new.unwrap_or(idle)),
        }
    }

    /// Returns whether a check is due, which the caller must then make.
    fn take_check(&self, now: Instant) -> bool {
        let mut checked = self.checked.lock();
        let is_due = checked.is_none_or(|it| now - it >= CHECK_INTERVAL);
        if is_due {
            *checked = Some(now);
        }
        is_due
    }

    /// The connection that was used last, unless the server has closed it.
    fn last_used(&self, now: Instant) -> Option<Box<Connection>> {
        loop {
            let (mut connection, since) = self.idle.lock().pop()?;
            if now - since < IDLE_TIMEOUT && connection.is_idle() {
                return Some(connection);
            }
        }
    }

    fn put(&self, connection: Box<Connection>) {
        let mut idle = self.idle.lock();
        if idle.len() < IDLE_MAX {
            idle.push((connection, Instant::now()));
        }
    }

    pub(super) fn close_expired(&self) {
        self.idle
            .lock()
            .retain(|(_, since)| since.elapsed() < IDLE_TIMEOUT);
    }
}

/// A response's body. Its connection returns to the pool once all of it has been read.
#[derive(Debug)]
pub(super) struct Body {
    incoming: Incoming,
    /// `None` after the body's end.
    connection: Option<Box<Connection>>,
    /// An error that came behind data, which is returned first.
    error: Option<hyper::Error>,
    pool: Arc<Pool>,
}

/// Sends a request, and reads the head of its response.
pub(super) async fn exchange(
    mut connection: Box<Connection>,
    pool: &Arc<Pool>,
    request: Request<Full<Bytes>>,
) -> io::Result<(StatusCode, HeaderMap, Body)> {
    // It gets no waker, so it must not wait for the task's budget.
    let mut response = pin!(coop::unconstrained(connection.sender.send_request(request)));
    let response = poll_fn(|context| connection.poll_for(context, |it| response.as_mut().poll(it)));
    let (head, incoming) = response.await.map_err(io_error)?.into_parts();
    let body = Body {
        incoming,
        connection: Some(connection),
        error: None,
        pool: Arc::clone(pool),
    };
    Ok((head.status, head.headers, body))
}

impl Body {
    /// All the data that has arrived, or `None` at the end. Nothing is lost if the future is dropped.
    pub(super) async fn next(&mut self) -> io::Result<Option<Bytes>> {
        poll_fn(|context| self.poll_next(context)).await
    }

    fn poll_next(&mut self, context: &Context<'_>) -> Poll<io::Result<Option<Bytes>>> {
        let mut data = Bytes::new();
        while data.len() < READ_BYTES_MAX
            && let Some(connection) = &mut self.connection
        {
            match connection.poll_for(context, |it| Pin::new(&mut self.incoming).poll_frame(it)) {
                Poll::Pending if data.is_empty() => return Poll::Pending,
                Poll::Pending => break,
                Poll::Ready(Some(Ok(frame))) => {
                    append(&mut data, frame.into_data().unwrap_or_default())
                }
                Poll::Ready(Some(Err(error))) => {
                    self.connection = None;
                    self.error = Some(error);
                }
                Poll::Ready(None) => self.release(),
            }
        }
        if !data.is_empty() {
            return Poll::Ready(Ok(Some(data)));
        }
        Poll::Ready(self.error.take().map_or(Ok(None), |it| Err(io_error(it))))
    }

    fn release(&mut self) {
        if let Some(mut connection) = self.connection.take()
            && connection.is_idle()
        {
            self.pool.put(connection);
        }
    }
}

fn append(data: &mut Bytes, piece: Bytes) {
    if data.is_empty() {
        *data = piece;
        return;
    }
    let mut joined = BytesMut::from(std::mem::take(data));
    joined.extend_from_slice(&piece);
    *data = joined.freeze();
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::TcpListener;

    use super::*;

    async fn connect(listener: &TcpListener) -> Box<Connection> {
        let address = listener.local_addr().unwrap();
        Connection::open(&[address], Duration::MAX).await.unwrap()
    }

    fn request(body_bytes: usize) -> Request<Full<Bytes>> {
        Request::post("/").body(vec![0; body_bytes].into()).unwrap()
    }

    #[tokio::test]
    async fn idle_connections_are_given_up_when_the_server_stops_listening() {
        // No other test listens on this address, so none can take the port.
        let listener = TcpListener::bind("127.0.46.1:0").await.unwrap();
        let (pool, mut accepted) = (Pool::default(), Vec::new());
        for _ in 0..4 {
            pool.put(connect(&listener).await);
            accepted.push(listener.accept().await.unwrap());
        }
        let start = Instant::now();
        assert!(pool.take(start).await.is_some());
        drop(listener);
        assert!(pool.take(start).await.is_some());
        assert!(pool.take(start + CHECK_INTERVAL).await.is_none());
        assert!(pool.idle.lock().is_empty());
    }

    #[tokio::test]
    async fn a_refusal_is_read_although_the_server_does_not_take_the_request() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let connection = connect(&listener).await;
        let (mut server, _) = listener.accept().await.unwrap();
        let refuse = async {
            server.read_u8().await.unwrap();
            let refusal = b"HTTP/1.1 413 No\r\ncontent-length: 0\r\n\r\n";
            server.write_all(refusal).await.unwrap();
        };
        let pool = Arc::default();
        let (response, ()) = tokio::join!(exchange(connection, &pool, request(64 << 20)), refuse);
        let (status, _, mut body) = response.unwrap();
        assert_eq!((status.as_u16(), body.next().await.unwrap()), (413, None));
        assert!(pool.idle.lock().is_empty());
    }

    #[tokio::test]
    async fn a_refusal_is_read_although_the_server_has_reset_the_connection() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let connection = connect(&listener).await;
        let (server, _) = listener.accept().await.unwrap();
        server.writable().await.unwrap();
        // The runtime does not run again before the request is written, so the client has yet to learn of these events.
        server
            .try_write(b"HTTP/1.1 413 No\r\ncontent-length: 0\r\n\r\n")
            .unwrap();
        drop(server);
        let response = exchange(connection, &Arc::default(), request(64 << 20)).await;
        assert_eq!(response.unwrap().0, 413);
    }

    /// The body of a response, and whether the connection was pooled. The server closes it unless it `stays`.
    async fn received(response: String, stays: bool) -> io::Result<(String, bool)> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let connection = connect(&listener).await;
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await?;
            let _request = stream.read(&mut [0; 1_024]).await?;
            stream.write_all(response.as_bytes()).await?;
            if stays {
                stream.read_u8().await?;
            }
            io::Result::Ok(())
        });
        let (pool, mut text) = (Arc::default(), String::new());
        let (_, _, mut body) = exchange(connection, &pool, request(0)).await?;
        while let Some(piece) = body.next().await? {
            text.push_str(str::from_utf8(&piece).unwrap());
        }
        Ok((text, !pool.idle.lock().is_empty()))
    }

    #[tokio::test]
    async fn only_a_complete_response_is_accepted_and_only_a_clean_connection_is_kept() {
        let endless = "x".repeat(4 * READ_BYTES_MAX);
        for (rest, expected) in [
            ("200 OK\r\ncontent-length: 2\r\n\r\nhi", Some(("hi", true))),
            (
                "100 Continue\r\n\r\nHTTP/1.1 204 None\r\n\r\n",
                Some(("", true)),
            ),
            (
                "200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n",
                Some(("hi", true)),
            ),
            (
                "200 OK\r\ncontent-length: 2\r\n\r\nhi!",
                Some(("hi", false)),
            ),
            (
                "200 OK\r\nconnection: Close\r\ncontent-length: 2\r\n\r\nhi",
                Some(("hi", false)),
            ),
            ("200 OK\r\n\r\nhi", Some(("hi", false))),
            ("200 OK\r\ncontent-length: 3\r\n\r\nhi", None),
            (
                "200 OK\r\ncontent-length: 2\r\ncontent-length: 1\r\n\r\nhi",
                None,
            ),
            (
                "200 OK\r\ntransfer-encoding: chunked\r\n\r\n2\r\nhi\r\n",
                None,
            ),
            (
                "200 OK\r\ntransfer-encoding: chunked\r\n\r\n1\r\nhi\r\n0\r\n\r\n",
                None,
            ),
            (&format!("200 OK\r\nlong: {endless}\r\n\r\n"), None),
        ] {
            let stays = expected.is_some() && rest != "200 OK\r\n\r\nhi";
            let result = received(format!("HTTP/1.1 {rest}"), stays).await.ok();
            assert_eq!(
                result.as_ref().map(|it| (it.0.as_str(), it.1)),
                expected,
                "{rest:.99}"
            );
        }
    }
}
