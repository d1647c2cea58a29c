//! The socket of a Redis client, with its buffers and timeouts. An idle connection holds almost no memory.

use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use tokio::io::{AsyncRead as _, AsyncReadExt as _, AsyncWrite as _, AsyncWriteExt as _, ReadBuf};
use tokio::time::{Sleep, sleep, timeout};
use ultrakv_actors::clock::Deadline;
use ultrakv_gateway_core::limits::body_too_slow;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gateway_core::server::{Client, InProgress, Stream};
use ultrakv_wire::resp::{Output, Parser};

use super::memory::{Budget, until_scarce};
use super::{Reply, Shared};
use crate::upload::Source;

/// The size of an active connection's read buffer; an idle one has `IDLE_READ_BYTES`.
const READ_BYTES: usize = 16 << 10;
const IDLE_READ_BYTES: usize = 256;
/// The maximum slices in one vectored write.
const SLICES_MAX: usize = 256;
/// How long a connection stays marked as busy.
/// Marking it for each batch of pipelined commands would cost a wake-up and a lock that all connections share.
const BUSY_TIME: Duration = Duration::from_millis(100);
/// How long a closing connection is drained, so that a TCP reset does not discard the last reply.
const CLOSE_TIME: Duration = Duration::from_secs(2);

/// Marks a Redis connection as busy. While the mark exists, the listener neither evicts the connection nor closes it for a shutdown.
struct Busy {
    _in_progress: InProgress,
    until: Deadline,
    timer: Pin<Box<Sleep>>,
}

pub(super) struct Connection<'a> {
    shared: &'a Shared,
    stream: Box<dyn Stream>,
    client: Client,
    busy: Option<Busy>,
    pub(super) parser: Parser,
    pub(super) input: BytesMut,
    input_budget: Budget,
    /// Whether the client has closed its side.
    has_ended: bool,
    pub(super) output: Output,
    pub(super) is_resp3: bool,
}

impl<'a> Connection<'a> {
    pub(super) fn new(shared: &'a Shared, stream: Box<dyn Stream>, client: Client) -> Self {
        Self {
            shared,
            stream,
            client,
            busy: None,
            parser: Parser::default(),
            input: BytesMut::new(),
            input_budget: Budget::new(&shared.state.redis.buffer_bytes),
            has_ended: false,
            output: Output::default(),
            is_resp3: false,
        }
    }

    pub(super) fn reply(&mut self, reply: Reply) {
        reply.encode(&mut self.output, self.is_resp3);
    }

    /// Lets the connection stay open while idle. Until then it has only `limits.header_timeout`.
    pub(super) fn keep_open(&self) {
        self.client.keep_open(true);
        drop(self.client.begin(Deadline::NEVER));
    }

    pub(super) fn mark_busy(&mut self) {
        if self.busy.is_none() {
            let state = &self.shared.state;
            let deadline = state.clock.deadline(state.settings.limits.request_timeout);
            self.busy = Some(Busy {
                _in_progress: self.client.begin(deadline),
                until: state.clock.deadline(BUSY_TIME),
                timer: Box::pin(sleep(BUSY_TIME)),
            });
        }
    }

    /// Clears an expired busy mark, so that a shutdown can close the connection between two batches of commands.
    pub(super) async fn end_window(&mut self) {
        let now = self.shared.state.clock.now();
        if self
            .busy
            .as_ref()
            .is_some_and(|busy| busy.until.passed(now))
        {
            self.busy = None;
            tokio::task::yield_now().await;
        }
    }

    /// Waits as an idle connection, which a shutdown may close. Returns false if the wait ended early because other connections
    /// need the memory of its input or transaction.
    pub(super) async fn pause(&mut self, time: Duration, has_transaction: bool) -> bool {
        self.busy = None;
        let is_counted = has_transaction || self.input_budget.is_counted();
        let wait = async {
            tokio::select! {
                () = sleep(time) => true,
                () = until_scarce(&self.shared.state.redis.buffer_bytes), if is_counted => false,
            }
        };
        let is_over = Box::pin(wait).await;
        self.mark_busy();
        is_over
    }

    /// Reads more input; false if the connection must end.
    pub(super) async fn receive(&mut self) -> bool {
        loop {
            if self.input.is_empty() && (self.input_budget.clear() || self.busy.is_none()) {
                self.input = BytesMut::new();
                self.parser = Parser::default();
                self.output = Output::default();
            }
            if let Some((more, uncounted)) = self.shortfall() {
                if let Err(error) = self.input_budget.add_soon(uncounted).await {
                    self.reply(error);
                    return false;
                }
                self.input.reserve(more);
            }
            let is_between_commands = self.input.is_empty();
            let read = self.stream.read_buf(&mut self.input);
            if !is_between_commands {
                let read = unless_stalled(self.shared, self.input_budget.is_counted(), read);
                return matches!(Box::pin(read).await, Some(Ok(1..)));
            }
            let Some(busy) = &mut self.busy else {
                return matches!(read.await, Ok(1..));
            };
            tokio::select! {
                biased;
                length = read => return matches!(length, Ok(1..)),
                () = busy.timer.as_mut() => {}
            }
            self.busy = None;
        }
    }

    /// Sends the output; false if the client has disconnected or stalled. `is_counted` is whether the replies hold part of the
    /// shared memory budget.
    pub(super) async fn flush(&mut self, is_counted: bool) -> bool {
        // Most replies are written at once and need no timer.
        let at_once = poll_fn(|context| Poll::Ready(self.poll_progress(context))).await;
        match at_once {
            Poll::Ready(Ok(true)) => return true,
            Poll::Ready(Err(_)) => return false,
            _ => {}
        }
        loop {
            let shared = self.shared;
            let is_counted = is_counted || self.input_budget.is_counted();
            let progress = poll_fn(|context| self.poll_progress(context));
            match Box::pin(unless_stalled(shared, is_counted, progress)).await {
                Some(Ok(true)) => return true,
                Some(Ok(false)) => {}
                _ => return false,
            }
        }
    }

    pub(super) async fn close(mut self) {
        if !self.flush(true).await {
            return;
        }
        let Self {
            mut stream,
            input,
            input_budget,
            ..
        } = self;
        drop((input, input_budget));
        let linger = async move {
            stream.shutdown().await?;
            tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
        };
        let _closed_anyway = timeout(CLOSE_TIME, linger).await;
    }

    /// Discards the last `unread` bytes of a streamed value, and its line end.
    pub(super) async fn end_value(&mut self, mut unread: usize) -> Result<(), Problem> {
        loop {
            let skipped = unread.min(self.input.len());
            self.input.advance(skipped);
            unread -= skipped;
            if self.input.starts_with(b"\r\n") {
                self.input.advance(2);
                return Ok(());
            }
            if self.input.len() >= 2 {
                return Err(cut_short());
            }
            self.input.reserve(READ_BYTES);
            let stall = self.stall();
            match timeout(stall, self.stream.read_buf(&mut self.input)).await {
                Ok(Ok(1..)) => {}
                Ok(_) => return Err(cut_short()),
                Err(_) => return Err(body_too_slow()),
            }
        }
    }

    fn stall(&self) -> Duration {
        self.shared.state.settings.limits.header_timeout
    }

    /// Returns how much the input buffer must grow for the next read, and how much of that is not yet in its budget. Growth depends
    /// on the bytes received, never on an announced length.
    fn shortfall(&self) -> Option<(usize, usize)> {
        let length = self.input.len();
        let wanted = self.busy.as_ref().map_or(IDLE_READ_BYTES, |_| READ_BYTES);
        let more = wanted.max(length);
        let uncounted = (length + more).saturating_sub(self.input_budget.bytes());
        (self.input.capacity() - length < wanted / 4).then_some((more, uncounted))
    }

    fn poll_write(&mut self, context: &mut Context<'_>) -> Poll<io::Result<usize>> {
        let stream = Pin::new(&mut self.stream);
        if let Some(all) = self.output.contiguous() {
            return stream.poll_write(context, all);
        }
        let mut slices = [IoSlice::new(&[]); SLICES_MAX];
        let count = self.output.slices(&mut slices);
        stream.poll_write_vectored(context, &slices[..count])
    }

    /// Writes, or else reads ahead: many clients send a whole pipeline before they read a reply. True when all is sent.
    fn poll_progress(&mut self, context: &mut Context<'_>) -> Poll<io::Result<bool>> {
        if !self.output.is_empty()
            && let Poll::Ready(length) = self.poll_write(context)?
        {
            if length == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.output.advance(length);
            if !self.output.is_empty() {
                return Poll::Ready(Ok(false));
            }
        }
        if self.output.is_empty() && Pin::new(&mut self.stream).poll_flush(context)?.is_ready() {
            return Poll::Ready(Ok(true));
        }
        if self.has_ended || self.busy.is_none() {
            return Poll::Pending;
        }
        if let Some((more, uncounted)) = self.shortfall() {
            if self.input_budget.add(uncounted).is_err() {
                return Poll::Pending;
            }
            self.input.reserve(more);
        }
        let read = pin!(self.stream.read_buf(&mut self.input));
        let length = ready!(read.poll(context))?;
        self.has_ended = length == 0;
        Poll::Ready(Ok(false))
    }
}

impl Source for Connection<'_> {
    fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<Result<usize, Problem>> {
        let buffered = buffer.len().min(self.input.len());
        if buffered > 0 {
            self.input.copy_to_slice(&mut buffer[..buffered]);
            return Poll::Ready(Ok(buffered));
        }
        let mut buffer = ReadBuf::new(buffer);
        let read = ready!(Pin::new(&mut self.stream).poll_read(context, &mut buffer));
        Poll::Ready(match (read, buffer.filled().len()) {
            (Ok(()), length @ 1..) => Ok(length),
            _ => Err(cut_short()),
        })
    }
}

/// Waits for a client's progress: for `limits.header_timeout`, or less if it holds memory that others need.
async fn unless_stalled<F: Future>(
    shared: &Shared,
    is_counted: bool,
    progress: F,
) -> Option<F::Output> {
    tokio::select! {
        biased;
        output = timeout(shared.state.settings.limits.header_timeout, progress) => output.ok(),
        () = until_scarce(&shared.state.redis.buffer_bytes), if is_counted => None,
    }
}

fn cut_short() -> Problem {
    Problem::bad_request(
        "value_length",
        "the value does not have the announced length",
    )
}
