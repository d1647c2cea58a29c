//! HTTP/1.1 without TLS for relayed calls, on the caller's own task.
//!
//! The general client reads each connection in a task of its own, and hands over one chunk at a time. That costs a stream
//! of tokens an extra wake-up for each, and larger buffers. Hyper's own connection, polled on the caller's task, also streams
//! fewer tokens for each CPU second and takes more memory, as `tests/show/benchmarks/gateway-cost` shows.
//!
//! # Source
//! RFC 9112, sections 6.3 (message body length) and 7.1 (chunked transfer coding).

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use bytes::{Buf, Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio::time::Instant;
use ultrakv_base::to_usize;

use super::endpoint::IDLE_MAX;

/// How long an idle connection is used again. Uvicorn closes it after five seconds, and a request that meets that would fail.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
/// At this interval, one request makes a new connection. A server that shuts down stops listening first, and may go on accepting
/// requests on its open connections until it is killed.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The space for one read: at first, and while reads keep filling it. The second also limits a response's head.
const READ_BYTES: (usize, usize) = (2 << 10, 64 << 10);
const HEADERS_MAX: usize = 100;

/// The idle connections to one server.
#[derive(Debug, Default)]
pub(super) struct Pool {
    /// Each with the time since when it is idle.
    idle: Mutex<Vec<(TcpStream, Instant)>>,
    /// When it was last checked that the server listens; `None` if it did not.
    checked: Mutex<Option<Instant>>,
}

impl Pool {
    /// An idle connection, or a new one in its place if it is time to check that the server still listens.
    pub(super) async fn take(&self, now: Instant) -> Option<TcpStream> {
        let stream = self.last_used(now)?;
        if !self.take_check(now) {
            return Some(stream);
        }
        match Box::pin(connect(&[stream.peer_addr().ok()?], CHECK_INTERVAL)).await {
            Err(error) if error.kind() == ErrorKind::ConnectionRefused => {
                self.idle.lock().clear();
                *self.checked.lock() = None;
                None
            }
            new => Some(new.unwrap_or(stream)),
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
    fn last_used(&self, now: Instant) -> Option<TcpStream> {
        loop {
            let (stream, since) = self.idle.lock().pop()?;
            let is_open = stream
                .try_read(&mut [0])
                .is_err_and(|it| it.kind() == ErrorKind::WouldBlock);
            if is_open && now - since < IDLE_TIMEOUT {
                return Some(stream);
            }
        }
    }

    fn put(&self, stream: TcpStream) {
        let mut idle = self.idle.lock();
        if idle.len() < IDLE_MAX {
            idle.push((stream, Instant::now()));
        }
    }

    pub(super) fn close_expired(&self) {
        self.idle
            .lock()
            .retain(|(_, since)| since.elapsed() < IDLE_TIMEOUT);
    }
}

/// Connects to the first of the addresses that accepts.
pub(super) async fn connect(addresses: &[SocketAddr], timeout: Duration) -> io::Result<TcpStream> {
    let stream = tokio::time::timeout(timeout, TcpStream::connect(addresses)).await??;
    stream.set_nodelay(true)?;
    Ok(stream)
}

/// What comes next in a body.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    Data { left: u64, is_chunk: bool },
    DataUntilClose,
    ChunkSize,
    ChunkEnd,
    Trailer,
    Nothing,
}

/// A response's body. Its connection returns to the pool once all of it has been read.
#[derive(Debug)]
pub(super) struct Body {
    stream: Option<TcpStream>,
    pool: Option<Arc<Pool>>,
    buffer: BytesMut,
    read_bytes: usize,
    next: Next,
}

/// Sends a request, and reads the head of its response.
pub(super) async fn exchange(
    mut stream: TcpStream,
    pool: &Arc<Pool>,
    head: &[u8],
    body: &[u8],
) -> io::Result<(StatusCode, HeaderMap, Body)> {
    // A server may refuse a request before it has read it all, and then close the connection or stop reading.
    let (mut reading, mut writing) = stream.split();
    let mut request = Buf::chain(head, body);
    let is_refused = async {
        let mut start = [0; "HTTP/1.1 4".len()];
        reading.peek(&mut start).await.is_ok() && matches!(start, [.., b'4' | b'5'])
    };
    let is_sent = tokio::select! {
        biased;
        sent = writing.write_all_buf(&mut request) => sent.is_ok(),
        true = is_refused => false,
    };
    let buffer = BytesMut::new();
    let read_bytes = READ_BYTES.0;
    let mut body = Body {
        stream: Some(stream),
        pool: None,
        buffer,
        read_bytes,
        next: Next::Nothing,
    };
    loop {
        match parse_head(&mut body.buffer)? {
            Some((status, ..)) if status.is_informational() => {}
            Some((status, headers, is_kept)) => {
                body.next = framing(status, &headers)?;
                body.pool = (is_sent && is_kept).then(|| Arc::clone(pool));
                return Ok((status, headers, body));
            }
            None if body.read().await? => {}
            None => return Err(ErrorKind::UnexpectedEof.into()),
        }
    }
}

fn invalid<E>(_: E) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, "the response is not valid HTTP/1.1")
}

/// Takes a complete head from the buffer, and returns whether the server keeps the connection open too.
fn parse_head(buffer: &mut BytesMut) -> io::Result<Option<(StatusCode, HeaderMap, bool)>> {
    if buffer.is_empty() {
        return Ok(None);
    }
    let mut lines = [httparse::EMPTY_HEADER; HEADERS_MAX];
    let mut head = httparse::Response::new(&mut lines);
    let httparse::Status::Complete(length) = head.parse(buffer).map_err(invalid)? else {
        return Ok(None);
    };
    let status = StatusCode::from_u16(head.code.unwrap_or(0)).map_err(invalid)?;
    let mut headers = HeaderMap::with_capacity(head.headers.len());
    for line in &*head.headers {
        let name = HeaderName::from_bytes(line.name.as_bytes()).map_err(invalid)?;
        headers.append(name, HeaderValue::from_bytes(line.value).map_err(invalid)?);
    }
    let is_kept = head.version == Some(1) && !has_word(&headers, &header::CONNECTION, "close");
    buffer.advance(length);
    Ok(Some((status, headers, is_kept)))
}

fn has_word(headers: &HeaderMap, name: &HeaderName, word: &str) -> bool {
    let mut words = headers
        .get_all(name)
        .iter()
        .flat_map(|line| line.as_bytes().split(|byte| *byte == b','));
    words.any(|it| it.trim_ascii().eq_ignore_ascii_case(word.as_bytes()))
}

fn framing(status: StatusCode, headers: &HeaderMap) -> io::Result<Next> {
    if matches!(status, StatusCode::NO_CONTENT | StatusCode::NOT_MODIFIED) {
        return Ok(Next::Nothing);
    }
    if has_word(headers, &header::TRANSFER_ENCODING, "chunked") {
        return Ok(Next::ChunkSize);
    }
    let mut lengths = headers.get_all(header::CONTENT_LENGTH).iter();
    match lengths.next() {
        None => Ok(Next::DataUntilClose),
        Some(length) if lengths.all(|it| it == length) => {
            let left = length.to_str().map_err(invalid)?.parse().map_err(invalid)?;
            Ok(Next::Data {
                left,
                is_chunk: false,
            })
        }
        Some(_) => Err(invalid(())),
    }
}

impl Body {
    /// All the data that has arrived, or `None` at the end. Nothing is lost if the future is dropped.
    pub(super) async fn next(&mut self) -> io::Result<Option<Bytes>> {
        loop {
            let data = decode(&mut self.buffer, &mut self.next)?;
            if self.next == Next::Nothing
                && let Some((pool, stream)) = self.pool.take().zip(self.stream.take())
                && self.buffer.is_empty()
            {
                pool.put(stream);
            }
            if !data.is_empty() || self.next == Next::Nothing {
                return Ok((!data.is_empty()).then(|| data.freeze()));
            }
            if !self.read().await? {
                let is_end = self.next == Next::DataUntilClose;
                return is_end
                    .then_some(None)
                    .ok_or_else(|| ErrorKind::UnexpectedEof.into());
            }
        }
    }

    /// Returns false if the server has closed the connection.
    async fn read(&mut self) -> io::Result<bool> {
        let stream = self
            .stream
            .as_mut()
            .filter(|_| self.buffer.len() < READ_BYTES.1);
        let stream = stream.ok_or_else(|| invalid(()))?;
        if self.buffer.is_empty() && !self.buffer.try_reclaim(self.read_bytes) {
            self.buffer = BytesMut::new();
        }
        self.buffer.reserve(self.read_bytes);
        let count = stream.read_buf(&mut self.buffer).await?;
        self.read_bytes = (2 * count).clamp(READ_BYTES.0, READ_BYTES.1);
        Ok(count > 0)
    }
}

/// Takes a body's data from the buffer, as far as it is there.
fn decode(buffer: &mut BytesMut, next: &mut Next) -> io::Result<BytesMut> {
    let mut data = BytesMut::new();
    loop {
        *next = match *next {
            Next::Data {
                left: 0,
                is_chunk: true,
            } => Next::ChunkEnd,
            Next::Data {
                left: 0,
                is_chunk: false,
            } => Next::Nothing,
            Next::Nothing => return Ok(data),
            _ if buffer.is_empty() => return Ok(data),
            Next::DataUntilClose => return Ok(buffer.split()),
            Next::Data { left, is_chunk } => {
                let count = to_usize(left).min(buffer.len());
                data.unsplit(buffer.split_to(count));
                Next::Data {
                    left: left - u64::try_from(count).map_err(invalid)?,
                    is_chunk,
                }
            }
            Next::ChunkSize => {
                let httparse::Status::Complete((length, left)) =
                    httparse::parse_chunk_size(buffer).map_err(invalid)?
                else {
                    return Ok(data);
                };
                buffer.advance(length);
                if left == 0 {
                    Next::Trailer
                } else {
                    Next::Data {
                        left,
                        is_chunk: true,
                    }
                }
            }
            line @ (Next::ChunkEnd | Next::Trailer) => {
                let Some(end) = memchr::memchr(b'\n', buffer) else {
                    return Ok(data);
                };
                let is_empty = buffer.starts_with(b"\r\n");
                buffer.advance(end + 1);
                match (line, is_empty) {
                    (Next::ChunkEnd, true) => Next::ChunkSize,
                    (Next::ChunkEnd, false) => return Err(invalid(())),
                    (_, true) => Next::Nothing,
                    (_, false) => Next::Trailer,
                }
            }
        };
    }
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn a_chunked_body_is_decoded_however_it_is_cut() {
        let sent = b"3\r\none\r\nA;x=1\r\n\r\ntwo\r\n0\r\n\r\n0\r\ntrailer: 1\r\n\r\n";
        for size in 1..=sent.len() {
            let (mut buffer, mut next, mut data) = (BytesMut::new(), Next::ChunkSize, Vec::new());
            for piece in sent.chunks(size) {
                assert_ne!(next, Next::Nothing);
                buffer.extend_from_slice(piece);
                data.extend(decode(&mut buffer, &mut next).unwrap());
            }
            assert_eq!((&*data, next), (&b"one\r\ntwo\r\n0\r\n"[..], Next::Nothing));
        }
    }

    #[tokio::test]
    async fn idle_connections_are_given_up_when_the_server_stops_listening() {
        // No other test listens on this address, so none can take the port.
        let listener = TcpListener::bind("127.0.46.1:0").await.unwrap();
        let (pool, mut accepted) = (Pool::default(), Vec::new());
        for _ in 0..4 {
            let stream = TcpStream::connect(listener.local_addr().unwrap()).await;
            pool.put(stream.unwrap());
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
        let stream = TcpStream::connect(listener.local_addr().unwrap()).await;
        let (mut server, _) = listener.accept().await.unwrap();
        server.write_all(b"HTTP/1.1 413 No\r\n\r\n").await.unwrap();
        let (pool, body) = (Arc::default(), vec![0; 64 << 20]);
        let (status, _, body) = exchange(stream.unwrap(), &pool, b"a", &body).await.unwrap();
        assert!(status == 413 && body.pool.is_none());
    }

    /// The body of a response after which the server closes, and whether the connection was pooled.
    async fn received(response: String) -> io::Result<(String, bool)> {
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let stream = connect(&[listener.local_addr()?], Duration::MAX).await?;
        tokio::spawn(async move {
            let (mut stream, _) = listener.accept().await?;
            stream.read_exact(&mut [0; 2]).await?;
            stream.write_all(response.as_bytes()).await
        });
        let (pool, mut text) = (Arc::default(), String::new());
        let (_, _, mut body) = exchange(stream, &pool, b"a", b"b").await?;
        while let Some(piece) = body.next().await? {
            text.push_str(str::from_utf8(&piece).unwrap());
        }
        Ok((text, !pool.idle.lock().is_empty()))
    }

    #[tokio::test]
    async fn only_a_complete_response_is_accepted_and_only_a_clean_connection_is_kept() {
        let endless = "x".repeat(4 * READ_BYTES.1);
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
            let result = received(format!("HTTP/1.1 {rest}")).await.ok();
            assert_eq!(
                result.as_ref().map(|it| (it.0.as_str(), it.1)),
                expected,
                "{rest:.99}"
            );
        }
    }
}
