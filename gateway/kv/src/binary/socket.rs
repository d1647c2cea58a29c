//! Socket I/O: buffered reads, vectored writes, a stall timeout, and file descriptors from the Unix socket.

use std::collections::VecDeque;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsRawFd as _, OwnedFd, RawFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use parking_lot::Mutex;
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags};
use tokio::io::{
    AsyncBufReadExt as _, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader,
    Interest, ReadBuf,
};
use tokio::net::UnixStream;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::timeout;
use ultrakv_base::to_u64;
use ultrakv_gateway_core::limits::body_too_slow;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gateway_core::server::{Stream, Transport};

use crate::upload::{Pools, Source};

/// Reads of at least this size bypass the buffer.
const BUFFER_BYTES: usize = 16 << 10;
/// The step in which a frame's body is allocated and read. All steps but the first count against the node's heap limit for uploads.
const BODY_STEP_BYTES: usize = 64 << 10;
/// The most slices in one vectored write.
const SLICES_MAX: usize = 128;
/// How long a write may stall while the cache needs the memory of the blocks that it has leased.
const URGENT_STALL: Duration = Duration::from_secs(1);
/// How long a closing connection discards input. Closing with unread bytes resets it, and the reset could overtake the error.
const LINGER: Duration = Duration::from_secs(2);

type FileSlot = Arc<Mutex<Option<OwnedFd>>>;

pub(super) struct Socket {
    stream: BufReader<Box<dyn Stream>>,
    file: FileSlot,
    /// The descriptor of a Unix socket, for as long as `stream` owns it.
    local: Option<RawFd>,
    queued: VecDeque<Bytes>,
    stall: Duration,
    /// Set while a frame is partly read.
    is_broken: bool,
}

impl Socket {
    pub(super) fn new(transport: Transport, stall: Duration) -> Self {
        let file = FileSlot::default();
        let local = match &transport {
            Transport::Local(stream) => Some(stream.as_raw_fd()),
            Transport::Network(_) => None,
        };
        let stream = match transport {
            Transport::Network(stream) => stream,
            Transport::Local(stream) => Box::new(LocalStream {
                stream,
                file: Arc::clone(&file),
            }),
        };
        Self {
            stream: BufReader::with_capacity(BUFFER_BYTES, stream),
            file,
            local,
            queued: VecDeque::new(),
            stall,
            is_broken: false,
        }
    }

    /// Waits until there is a byte to read; false when the client has closed the connection.
    pub(super) async fn has_more(&mut self) -> bool {
        self.stream
            .fill_buf()
            .await
            .is_ok_and(|bytes| !bytes.is_empty())
    }

    pub(super) const fn is_local(&self) -> bool {
        self.local.is_some()
    }

    /// Fails once a local client has shut its side down, after which its memory may hold anything. Unlike a read, it sees past
    /// requests that are still unread.
    #[expect(
        unsafe_code,
        reason = "the runtime learns of a shutdown only some time later"
    )]
    pub(super) fn check_client(&self) -> Result<(), Problem> {
        let mut socket = libc::pollfd {
            fd: self.local.ok_or_else(lost)?,
            events: libc::POLLRDHUP,
            revents: 0,
        };
        // SAFETY: one valid structure, and no wait.
        let ready = unsafe { libc::poll(&raw mut socket, 1, 0) };
        if ready == 0 { Ok(()) } else { Err(lost()) }
    }

    /// Whether a frame was only partly read, so that the next frame boundary is unknown.
    pub(super) const fn is_broken(&self) -> bool {
        self.is_broken
    }

    /// Takes the file descriptor that the client last passed over the Unix socket.
    pub(super) fn take_file(&self) -> Option<OwnedFd> {
        self.file.lock().take()
    }

    pub(super) async fn read_array<const N: usize>(&mut self) -> Result<[u8; N], Problem> {
        let mut bytes = [0; N];
        self.read_exact(&mut bytes).await?;
        Ok(bytes)
    }

    /// Reads the body of a frame. Memory is taken as the bytes arrive, not as they are announced.
    pub(super) async fn read_body(
        &mut self,
        length: usize,
        pools: &Pools,
    ) -> Result<(Vec<u8>, Option<OwnedSemaphorePermit>), Problem> {
        let mut body = Vec::new();
        let mut heap = None;
        self.is_broken = true;
        while body.len() < length {
            let start = body.len();
            let step = BODY_STEP_BYTES.min(length - body.len());
            if start > 0 {
                pools.take_heap(step, &mut heap)?;
            }
            body.resize(start + step, 0);
            self.read_exact(&mut body[start..]).await?;
        }
        self.is_broken = false;
        Ok((body, heap))
    }

    pub(super) async fn skip(&mut self, mut bytes: u64) -> Result<(), Problem> {
        let step = |bytes: u64| {
            usize::try_from(bytes).map_or(BODY_STEP_BYTES, |bytes| bytes.min(BODY_STEP_BYTES))
        };
        let mut buffer = Vec::new();
        while bytes > 0 {
            buffer.resize(step(bytes), 0);
            self.read_exact(&mut buffer).await?;
            bytes -= to_u64(buffer.len());
        }
        Ok(())
    }

    async fn read_exact(&mut self, buffer: &mut [u8]) -> Result<(), Problem> {
        let read = timeout(self.stall, self.stream.read_exact(buffer)).await;
        read.map_err(|_| body_too_slow())?.map_err(|_| lost())?;
        Ok(())
    }

    /// Adds bytes to what the next [`Self::flush`] sends.
    pub(super) fn queue(&mut self, bytes: Bytes) {
        self.queued.push_back(bytes);
    }

    /// Sends what is queued, and lets go of each piece as soon as it is out. It gives up on a client that reads nothing for the
    /// stall time, or for a second while `is_urgent`.
    pub(super) async fn flush(&mut self, is_urgent: impl Fn() -> bool) -> Result<(), Problem> {
        let mut stalled = Duration::ZERO;
        while !self.queued.is_empty() {
            let slices = self.queued.iter().take(SLICES_MAX);
            let slices: Vec<IoSlice<'_>> = slices.map(|piece| IoSlice::new(piece)).collect();
            match timeout(URGENT_STALL, self.stream.write_vectored(&slices)).await {
                Ok(Ok(written @ 1..)) => {
                    self.consume(written);
                    stalled = Duration::ZERO;
                }
                Err(_) if stalled + URGENT_STALL < self.stall && !is_urgent() => {
                    stalled += URGENT_STALL
                }
                _ => {
                    // Half a block may be out, so nothing may follow it: close the stream, and leave one that refuses writes.
                    self.queued.clear();
                    self.local = None;
                    self.stream = BufReader::with_capacity(1, Box::new(tokio::io::duplex(1).0));
                    return Err(lost());
                }
            }
        }
        let flushed = timeout(self.stall, self.stream.flush()).await;
        flushed.ok().and_then(Result::ok).ok_or_else(lost)
    }

    fn consume(&mut self, mut written: usize) {
        while let Some(piece) = self.queued.front_mut() {
            if piece.len() > written {
                return piece.advance(written);
            }
            written -= piece.len();
            self.queued.pop_front();
        }
    }

    pub(super) async fn close(mut self) {
        let close = async {
            self.stream.shutdown().await?;
            tokio::io::copy_buf(&mut self.stream, &mut tokio::io::sink()).await
        };
        // The connection ends either way.
        let _ = timeout(LINGER, close).await;
    }
}

impl Source for Socket {
    fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<Result<usize, Problem>> {
        let mut buffer = ReadBuf::new(buffer);
        let read = ready!(Pin::new(&mut self.stream).poll_read(context, &mut buffer));
        Poll::Ready(match (read, buffer.filled().len()) {
            (Ok(()), length @ 1..) => Ok(length),
            _ => Err(lost()),
        })
    }
}

fn lost() -> Problem {
    Problem::bad_request(
        "connection_lost",
        "the connection ended or stalled in the middle of a request",
    )
}

/// A Unix stream that keeps the file descriptor that arrives with the bytes. A read ends at a message that has one, so with
/// one descriptor for each `REGISTER`, none is replaced before its frame is handled.
struct LocalStream {
    stream: UnixStream,
    file: FileSlot,
}

impl LocalStream {
    fn receive(&self, buffer: &mut [u8]) -> io::Result<usize> {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        let mut slices = [IoSliceMut::new(buffer)];
        let received = rustix::net::recvmsg(
            &self.stream,
            &mut slices,
            &mut control,
            RecvFlags::CMSG_CLOEXEC,
        )?;
        for message in control.drain() {
            if let RecvAncillaryMessage::ScmRights(files) = message {
                files.for_each(|file| *self.file.lock() = Some(file));
            }
        }
        Ok(received.bytes)
    }
}

impl AsyncRead for LocalStream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            ready!(self.stream.poll_read_ready(context))?;
            match self.stream.try_io(Interest::READABLE, || {
                self.receive(buffer.initialize_unfilled())
            }) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                received => return Poll::Ready(received.map(|length| buffer.advance(length))),
            }
        }
    }
}

impl AsyncWrite for LocalStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
