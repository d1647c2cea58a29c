//! Passes a response that has begun on to the caller, as it arrives.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderValue, header};
use serde::de::IgnoredAny;

use super::attempt::{AttemptError, Opened, Ticket};
use super::chunks::events_of;
use super::events::EventReader;
use super::progress::Progress;
use super::request::Payload;
use super::summary::{Fields, Summary};
use super::wire::{Rejection, object};
use super::{BodyKind, Completed, Explanation, Form, ResponseHead, Sink, UpstreamEvent};
use crate::process::ProcessError;

/// How long a stream may be silent before the client gets a comment, so that proxies keep its connection open.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
/// A response may pause for this many times the `timeout` while its server works for others, since a full engine suspends requests.
const BUSY_PAUSE_FACTOR: u32 = 4;
/// How long the end of a body is awaited after its last event, so that the connection can be used again.
const END_TIMEOUT: Duration = Duration::from_millis(50);
/// The most bytes that are passed on after a stream's last event, and that a buffer keeps allocated.
const SPARE_BYTES_MAX: usize = 4_096;

/// The caller's side of a response, which may come from several servers in turn.
pub(super) struct Transfer<'a> {
    pub(super) sink: &'a mut dyn Sink,
    pub(super) form: Form,
    pub(super) progress: Progress,
    /// The request, for as long as it can be sent again.
    pub(super) payload: Option<Payload>,
    /// Whether a copy of the response is wanted for the cache.
    pub(super) is_kept: bool,
    pub(super) has_head: bool,
    pub(super) explanation: Option<Arc<Explanation>>,
}

impl Transfer<'_> {
    /// Prepares for another server after a failure. Returns false if none can continue the response.
    pub(super) fn resume(&mut self) -> bool {
        if !self.has_head && self.form != Form::Text {
            self.progress.reset();
        }
        self.payload.is_some() && self.progress.resume()
    }

    pub(super) async fn run(
        &mut self,
        ticket: &Ticket<'_>,
        mut opened: Opened,
    ) -> Result<Completed, AttemptError> {
        let api = ticket.job.api;
        if !opened.is_events && api.has_choices() && opened.is_end {
            let fields = Fields::parse(&opened.bytes).ok_or(AttemptError::Broken)?;
            if fields.is_error() {
                return Err(AttemptError::Rejected(Box::new(Rejection::inside(
                    &opened.bytes,
                    false,
                ))));
            }
            if !fields.has_choices() {
                return Err(AttemptError::Broken);
            }
            if self.form == Form::Whole {
                return Ok(self.whole(ticket, &opened, Some(&fields)));
            }
            // The server does not stream.
            opened.bytes = events_of(object(&opened.bytes).unwrap_or_default(), true).into();
            opened.is_events = true;
            opened.reply.headers.insert(
                header::CONTENT_TYPE,
                HeaderValue::from_static("text/event-stream"),
            );
        }
        if opened.is_events {
            return self.events(ticket, opened).await;
        }
        if !opened.is_end {
            return self.long(ticket, opened).await;
        }
        let fields = Fields::parse(&opened.bytes);
        let content_type = opened.reply.headers.get(header::CONTENT_TYPE);
        let is_json = content_type.is_some_and(|it| it.as_bytes().starts_with(b"application/json"));
        if is_json
            && fields.is_none()
            && serde_json::from_slice::<IgnoredAny>(&opened.bytes).is_err()
        {
            return Err(AttemptError::Broken);
        }
        Ok(self.whole(ticket, &opened, fields.as_ref()))
    }

    fn send_head(&mut self, ticket: &Ticket<'_>, opened: &Opened, body: BodyKind) {
        if self.form != Form::Text && !self.has_head {
            self.has_head = true;
            let mut head = ResponseHead::new(
                opened.reply.status,
                &opened.reply.headers,
                body,
                Some(ticket.placement()),
            );
            head.explanation.clone_from(&self.explanation);
            self.sink.report(UpstreamEvent::Head(head));
        }
    }

    fn whole(
        &mut self,
        ticket: &Ticket<'_>,
        opened: &Opened,
        fields: Option<&Fields<'_>>,
    ) -> Completed {
        let mut summary = Summary::default();
        if ticket.job.api.uses_engine()
            && let Some(fields) = fields
        {
            summary.add(fields);
        }
        self.send_head(ticket, opened, BodyKind::Whole);
        let mut copy = String::new();
        if self.is_kept && summary.is_normal() {
            copy = String::from_utf8(opened.bytes.to_vec()).unwrap_or_default();
        }
        let output = summary.output(copy);
        // A prefiller's whole response is its first token.
        let is_first_token = self.form == Form::Whole && ticket.job.is_stream;
        if is_first_token {
            ticket.first_token();
        }
        ticket.succeeded(&output, summary.fingerprint.as_deref(), is_first_token);
        Completed {
            is_cacheable: !output.text.is_empty(),
            output,
            last: opened.bytes.to_vec(),
            is_failed: false,
        }
    }

    /// Passes on a body that is too long to be read first.
    async fn long(
        &mut self,
        ticket: &Ticket<'_>,
        mut opened: Opened,
    ) -> Result<Completed, AttemptError> {
        if self.form == Form::Text || self.has_head {
            tracing::error!(
                code = "response_too_long",
                "a model server's response is too long"
            );
            return Err(AttemptError::Final(ProcessError::Lost));
        }
        self.send_head(ticket, &opened, BodyKind::Long);
        self.payload = None;
        let mut summary = Summary::default();
        let mut next = Some(std::mem::take(&mut opened.bytes));
        while let Some(piece) = next {
            if ticket.job.api.uses_engine() {
                summary.scan(&piece);
            }
            self.sink.report(UpstreamEvent::Data(&piece, 0));
            drop(piece);
            if let Some(capacity) = self.sink.capacity() {
                capacity.await;
            }
            let piece = tokio::time::timeout(ticket.server.target.timeout(), opened.reply.next());
            next = piece.await.map_err(|_| AttemptError::Silent)??;
        }
        let output = summary.output(String::new());
        ticket.succeeded(&output, None, false);
        Ok(Completed {
            output,
            is_cacheable: false,
            last: Vec::new(),
            is_failed: false,
        })
    }

    async fn events(
        &mut self,
        ticket: &Ticket<'_>,
        mut opened: Opened,
    ) -> Result<Completed, AttemptError> {
        let mut reader = EventReader::new(ticket.job.api, self.form);
        let step = KEEP_ALIVE.min(ticket.server.target.timeout() / 4);
        let mut is_first = true;
        let mut tick = pin!(tokio::time::sleep(step));
        let mut pause = None;
        let mut piece = Some(std::mem::take(&mut opened.bytes));
        loop {
            if let Some(bytes) = piece.take() {
                pause = None;
                self.read(ticket, &opened, &mut reader, &bytes)?;
                if std::mem::take(&mut is_first) && (!opened.is_end || reader.is_complete()) {
                    ticket.first_token();
                }
                if reader.is_done || opened.is_end {
                    return self.finish(ticket, opened, reader).await;
                }
                if let Some(capacity) = self.sink.capacity() {
                    capacity.await;
                }
            }
            tokio::select! {
                biased;
                next = opened.reply.next() => {
                    // What a server sends after the last choice is not worth failing for.
                    let next = if reader.summary.is_finished() { next.unwrap_or_default() } else { next? };
                    opened.is_end = next.is_none();
                    piece = Some(next.unwrap_or_default());
                }
                () = &mut tick => {
                    tick.set(tokio::time::sleep(step));
                    // Data does not reset the timer, so the first tick after it counts as no pause.
                    let paused = pause.map_or(Duration::ZERO, |it: Duration| it + step);
                    pause = Some(paused);
                    self.check_pause(ticket, &mut reader, paused)?;
                }
            }
        }
    }

    fn read(
        &mut self,
        ticket: &Ticket<'_>,
        opened: &Opened,
        reader: &mut EventReader,
        bytes: &[u8],
    ) -> Result<(), AttemptError> {
        let result = reader.read(bytes, opened.is_end, &mut self.progress);
        if reader.tokens > 0 {
            ticket.server.health().produced(ticket.job.now_ms());
        }
        if !reader.ready.is_empty() {
            self.send_head(ticket, opened, BodyKind::Events);
        }
        self.flush(reader);
        if reader.is_passed() && !self.progress.can_resume() {
            self.payload = None;
        }
        result
    }

    fn flush(&mut self, reader: &mut EventReader) {
        self.sink.report(UpstreamEvent::Data(
            &reader.ready,
            std::mem::take(&mut reader.tokens),
        ));
        reader.ready.clear();
        reader.ready.shrink_to(SPARE_BYTES_MAX);
    }

    /// Fails if a stream has paused for too long, and otherwise keeps the client's connection open.
    fn check_pause(
        &mut self,
        ticket: &Ticket<'_>,
        reader: &mut EventReader,
        paused: Duration,
    ) -> Result<(), AttemptError> {
        let job = ticket.job;
        let server = &ticket.server;
        job.probe_if_due(server, false);
        let is_silent = server.health().silence_ms(job.now_ms()) >= server.timeout_ms();
        let factor = if is_silent { 1 } else { BUSY_PAUSE_FACTOR };
        if paused >= server.target.timeout() * factor {
            return Err(AttemptError::Silent);
        }
        if paused >= KEEP_ALIVE && self.has_head && !reader.is_inside_event {
            reader.ready.append(&mut reader.held);
            reader.ready.extend_from_slice(b":\n\n");
            self.flush(reader);
        }
        Ok(())
    }

    async fn finish(
        &mut self,
        ticket: &Ticket<'_>,
        mut opened: Opened,
        mut reader: EventReader,
    ) -> Result<Completed, AttemptError> {
        if !reader.is_complete() {
            return Err(AttemptError::Broken);
        }
        let is_passed = reader.is_passed();
        let rest = async {
            while !opened.is_end
                && let Ok(Some(bytes)) = opened.reply.next().await
                && bytes.len() + reader.held.len() <= SPARE_BYTES_MAX
            {
                reader.held.extend_from_slice(&bytes);
            }
        };
        drop(tokio::time::timeout(END_TIMEOUT, rest).await);
        let text = self.progress.finish()?;
        let summary = &reader.summary;
        let mut last = reader.held;
        if is_passed {
            self.send_head(ticket, &opened, BodyKind::Events);
        } else if self.form == Form::Text {
            last.clear();
        } else {
            // The server streams although it was not asked to.
            opened.reply.headers.insert(
                header::CONTENT_TYPE,
                HeaderValue::from_static("application/json"),
            );
            self.send_head(ticket, &opened, BodyKind::Whole);
            last = text.clone().into_bytes();
        }
        let output = summary.output(text);
        if reader.is_failed {
            tracing::warn!(
                code = "model_server_failed",
                server = ticket.server.name,
                "a model server ended its stream as failed"
            );
            ticket.job.blame(&ticket.server);
        } else {
            ticket.succeeded(&output, summary.fingerprint.as_deref(), true);
        }
        if self.form == Form::Text && summary.is_filtered {
            let reason = "its content filter ended the response".to_owned();
            return Err(AttemptError::Final(ProcessError::Refused { reason }));
        }
        // Without a marked end, a choice may be missing.
        let is_whole = summary.is_normal() && (reader.is_done || summary.has_usage());
        Ok(Completed {
            is_cacheable: is_whole && !output.text.is_empty(),
            output,
            last,
            is_failed: reader.is_failed && is_passed,
        })
    }
}
