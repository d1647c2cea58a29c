//! One request to one model server, up to the beginning of its response, and what the router and the server's health learn from it.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::http::header;
use bytes::{Bytes, BytesMut};
use ultrakv_gateway_core::outbound::{Call, OutboundError, Reply};

use super::api::Api;
use super::dispatch::keep_best;
use super::events::has_output;
use super::fleet::Server;
use super::prefix::Prefixes;
use super::progress::Diverged;
use super::router::Usage;
use super::wire::Rejection;
use super::{Failure, Placement, Servers};
use crate::process::{ModelOutput, ProcessError};

/// The most bytes that are read of an error response.
const ERROR_BYTES_MAX: usize = 1 << 20;

/// Why a server gave no response.
pub(super) enum AttemptError {
    /// The request was not sent.
    Unsent,
    /// The model server hangs without responding.
    Silent,
    /// The response broke off, or is not in the API's protocol.
    Broken,
    Rejected(Box<Rejection>),
    /// No server can complete the response.
    Final(ProcessError),
    /// The server needs a prefiller, and none has served the request.
    Unpaired(Failure),
}

impl From<OutboundError> for AttemptError {
    fn from(error: OutboundError) -> Self {
        match error {
            OutboundError::Silent { .. } => Self::Silent,
            OutboundError::Broken { .. } => Self::Broken,
            _ => Self::Unsent,
        }
    }
}

impl From<Diverged> for AttemptError {
    fn from(_: Diverged) -> Self {
        tracing::warn!(
            code = "response_not_continued",
            "a broken response cannot be continued: the next server's output differs"
        );
        Self::Final(ProcessError::Lost)
    }
}

/// What routing knows of a request.
#[derive(Clone)]
pub(super) struct Job<'a> {
    pub(super) servers: &'a Servers,
    pub(super) api: Api,
    pub(super) model: String,
    /// The name of the only server that can serve the request.
    pub(super) stored_at: Option<String>,
    /// The data-parallel rank that the client has chosen.
    pub(super) rank: Option<usize>,
    pub(super) prompt: Prefixes,
    /// A generous estimate of the prompt's and the response's tokens.
    pub(super) context_tokens: usize,
    pub(super) is_stream: bool,
    /// Whether the client gets the server's own response, and not only its text.
    pub(super) is_relayed: bool,
    /// The most bytes of a response that is not a stream which are read before any is passed on.
    pub(super) buffer_bytes_max: usize,
}

impl Job<'_> {
    pub(super) fn now_ms(&self) -> u64 {
        self.servers.routing.now_ms()
    }

    /// The servers that may get the request, one for each data-parallel rank.
    pub(super) fn candidates(&self) -> Vec<Arc<Server>> {
        let servers = match &self.stored_at {
            Some(name) => self.servers.fleet.by_name(name),
            None => self.servers.candidates(&self.model),
        };
        let mut ranks: Vec<_> = servers.iter().flat_map(Server::ranks).collect();
        if let Some(rank) = self.rank {
            ranks.retain(|it| it.rank == rank || rank >= it.engine().ranks);
        }
        ranks
    }

    pub(super) fn context_of(&self, server: &Server) -> usize {
        server
            .listing()
            .context_tokens(&self.model)
            .unwrap_or(usize::MAX)
    }

    /// The estimated tokens by which a server's context is too short.
    pub(super) fn context_lack(&self, server: &Server) -> usize {
        self.context_tokens.saturating_sub(self.context_of(server))
    }

    /// Counts the request as sent to the best of these servers; `None` if all are full.
    pub(super) fn route(&self, mut servers: Vec<Arc<Server>>) -> Option<Ticket<'_>> {
        // Under the router's lock, so that no two requests take a server's last place.
        self.servers.routing.change(|router, now_ms| {
            keep_best(&mut servers, |it| it.status(now_ms).ok_or(()));
            servers.first()?.status(now_ms)?;
            let addresses: Vec<_> = servers.iter().map(|it| it.address).collect();
            let choice = router.choose(&self.prompt, &addresses, now_ms)?;
            let server = servers.swap_remove(choice.index);
            server.health().begin(now_ms);
            Some(Ticket {
                job: self,
                number: router.begin(choice, &self.prompt, self.is_stream, now_ms),
                server,
                reason: choice.reason,
                is_handed_over: false,
                has_response: AtomicBool::new(false),
            })
        })
    }

    /// Has the router count a failed request as load for a while, so that a server that fails fast does not look idle.
    pub(super) fn penalize(&self, server: &Server) {
        self.servers
            .routing
            .with(|router, now_ms| router.penalize(server.address.server, now_ms));
    }

    /// Records a failure that is the server's fault.
    pub(super) fn blame(&self, server: &Server) {
        self.penalize(server);
        if self.api.uses_engine() && server.health().failed(self.now_ms()) {
            tracing::warn!(
                code = "model_server_failing",
                server = server.name,
                "a model server keeps failing, and gets only trial requests"
            );
        }
    }
}

/// A request that counts as in progress on a server, until the ticket is dropped.
pub(super) struct Ticket<'a> {
    pub(super) job: &'a Job<'a>,
    number: u64,
    pub(super) server: Arc<Server>,
    pub(super) reason: &'static str,
    /// Whether the prompt comes straight from a prefiller, so that its cached tokens say nothing about any cache.
    pub(super) is_handed_over: bool,
    has_response: AtomicBool,
}

/// A successful response that has begun.
pub(super) struct Opened {
    pub(super) reply: Reply,
    pub(super) is_events: bool,
    /// What was read so far: a stream up to its first token, and otherwise the whole body if it fits.
    pub(super) bytes: Bytes,
    pub(super) is_end: bool,
}

impl Ticket<'_> {
    pub(super) async fn send(&self, call: &Call) -> Result<Opened, AttemptError> {
        let opened = self.open(call).await;
        self.has_response.store(true, Ordering::Relaxed);
        opened
    }

    async fn open(&self, call: &Call) -> Result<Opened, AttemptError> {
        let mut reply = self.server.call(call).await?;
        if !reply.status.is_success() {
            let body = read(&mut reply, |bytes| bytes.len() > ERROR_BYTES_MAX);
            let body = tokio::time::timeout(self.server.target.timeout(), body).await;
            let (body, _) = body.ok().and_then(Result::ok).unwrap_or_default();
            let rejection = Rejection::new(reply.status, reply.headers, body);
            return Err(AttemptError::Rejected(Box::new(rejection)));
        }
        let content_type = reply.headers.get(header::CONTENT_TYPE);
        let is = |kind: &[u8]| content_type.is_some_and(|it| it.as_bytes().starts_with(kind));
        let is_events = is(b"text/event-stream")
            || self.job.is_stream && self.job.api.generates() && !is(b"application/json");
        let is_enough = |bytes: &[u8]| {
            bytes.len() > self.job.buffer_bytes_max || is_events && has_output(bytes)
        };
        let (bytes, is_end) = read(&mut reply, is_enough).await?;
        Ok(Opened {
            reply,
            is_events,
            bytes,
            is_end,
        })
    }

    pub(super) fn placement(&self) -> Placement {
        Placement {
            server: self.server.name.clone(),
            server_id: self.server.id.clone(),
            reason: self.reason,
            rank: self.server.chosen_rank(),
        }
    }

    /// Records that the server has computed the prompt just now.
    pub(super) fn first_token(&self) {
        self.job.servers.routing.change(|router, now_ms| {
            router.first_token(self.number, now_ms);
            router.computed(self.number, &self.job.prompt);
        });
    }

    pub(super) fn withdraw(&self) {
        let Job {
            servers, prompt, ..
        } = self.job;
        servers
            .routing
            .with(|router, _| router.withdraw(self.number, prompt));
    }

    /// Learns from a complete response. `has_begun` says whether its first token was recorded.
    pub(super) fn succeeded(
        &self,
        output: &ModelOutput,
        fingerprint: Option<&str>,
        has_begun: bool,
    ) {
        let Job {
            servers,
            prompt,
            model,
            ..
        } = self.job;
        self.server.count(output, self.reason);
        if !self.job.api.uses_engine() {
            return;
        }
        self.server.health().succeeded(self.job.now_ms());
        if fingerprint.is_some_and(|it| self.server.listing().update_fingerprint(model, it)) {
            servers.fleet.epoch.renew();
        }
        servers.routing.with(|router, _| {
            if !has_begun {
                router.computed(self.number, prompt);
            }
            if output.prompt_tokens > 0 && !self.is_handed_over {
                let usage = Usage {
                    bytes: prompt.bytes,
                    tokens: output.prompt_tokens.into(),
                    cached_tokens: output.reused_tokens.into(),
                };
                router.check(self.number, usage);
            }
        });
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let servers = self.job.servers;
        servers.routing.change(|router, _| router.end(self.number));
        let calls_max = self.server.calls_max();
        let mut health = self.server.health();
        health.end(*self.has_response.get_mut(), self.job.now_ms());
        if health.calls + 1 >= calls_max {
            servers.fleet.freed.notify_waiters();
        }
    }
}

/// Reads a body until it is enough, and returns whether it has ended too.
async fn read(
    reply: &mut Reply,
    is_enough: impl Fn(&[u8]) -> bool,
) -> Result<(Bytes, bool), OutboundError> {
    let mut bytes = BytesMut::new();
    while let Some(piece) = reply.next().await? {
        bytes.extend_from_slice(&piece);
        if is_enough(&bytes) {
            return Ok((bytes.freeze(), false));
        }
    }
    Ok((bytes.freeze(), true))
}
