//! A backend over external `OpenAI`-compatible servers.
//!
//! [`dispatch`] tries a request on the servers that [`router`] and [`health`] choose, and [`transfer`] passes the response on as it
//! arrives. [`progress`] decides whether a response that has begun can continue elsewhere.

mod api;
mod attempt;
mod chunks;
mod decoded;
mod dispatch;
mod engine;
mod events;
mod explain;
mod fleet;
mod handover;
mod health;
mod keep;
mod listing;
mod manage;
mod media;
mod novelty;
mod object;
mod pattern;
mod peers;
mod prefix;
mod privacy;
mod probe;
mod progress;
mod prompt;
mod request;
mod router;
mod summary;
#[cfg(test)]
mod tests;
mod transfer;
mod weights;
mod wire;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;

use axum::http::{HeaderMap, StatusCode, header};
use futures::future::BoxFuture;
use parking_lot::Mutex;
use ultrakv_actors::clock::Clock;
use ultrakv_base::to_usize;
use ultrakv_cluster::{ClusterHandle, OnlyIf};
use ultrakv_config::ModelSettings;
use ultrakv_gateway_core::outbound::{Outbound, OutboundError, end_to_end, sanitize_headers};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

pub(crate) use self::api::Api;
use self::attempt::Job;
pub(crate) use self::chunks::events_of;
use self::decoded::Decoded;
use self::dispatch::{Dispatch, Pool, Stage, keep_best};
pub(crate) use self::explain::Explanation;
pub use self::fleet::ServerReport;
use self::fleet::{Fleet, Overrides, Server};
use self::health::RetryBudget;
pub(crate) use self::keep::{CacheUsage, Keep};
use self::listing::ListedModel;
pub(crate) use self::object::{Edit, Object, json_text};
use self::peers::Routing;
use self::prefix::Prefixes;
use self::progress::Progress;
pub(crate) use self::request::RawRequest;
use self::transfer::Transfer;
pub(crate) use self::wire::{Rejection, data_of, edit_data, event_end};
use super::ModelCard;
use crate::process::{ModelOutput, ProcessError};

/// Few prompts have fewer bytes for each token.
const TOKEN_BYTES_MIN: u64 = 3;

/// The model servers.
#[derive(Debug)]
pub struct Servers {
    card: ModelCard,
    salted: bool,
    fleet: Fleet,
    /// The operators' overrides of model servers, as last read from the cluster, with their version.
    overrides: tokio::sync::Mutex<(OnlyIf, Overrides)>,
    retries: Mutex<RetryBudget>,
    routing: Arc<Routing>,
}

/// The model server that a request was sent to, and the reason.
#[derive(Clone, Debug)]
pub(crate) struct Placement {
    pub(crate) server: String,
    /// A name that stays when DNS changes.
    pub(crate) server_id: String,
    pub(crate) reason: &'static str,
    /// The data-parallel rank, if the server has several.
    pub(crate) rank: Option<usize>,
}

impl fmt::Display for Placement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}; reason={}", self.server, self.reason)?;
        self.rank.map_or(Ok(()), |rank| write!(f, "; rank={rank}"))
    }
}

/// What the caller gets of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Form {
    /// The text of the first choice.
    Text,
    /// The server's events.
    Events { wants_usage: bool },
    /// The server's body.
    Whole,
}

impl Form {
    /// The most bytes that are kept of a response. Beyond them it is only passed on, which is impossible for its text.
    const fn buffer_bytes_max(self) -> usize {
        match self {
            Self::Text => 16 << 20,
            Self::Events { .. } | Self::Whole => 1 << 20,
        }
    }
}

/// How a relayed response's body arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum BodyKind {
    /// In one piece.
    Whole,
    /// In pieces that end with an event, unless that is very long.
    Events,
    /// In pieces of any kind.
    Long,
}

/// The beginning of a relayed response.
#[derive(Debug)]
pub(crate) struct ResponseHead {
    pub(crate) status: StatusCode,
    pub(crate) headers: HeaderMap,
    pub(crate) body: BodyKind,
    pub(crate) placement: Option<Placement>,
    pub(crate) explanation: Option<Arc<Explanation>>,
}

impl ResponseHead {
    /// Keeps those of a server's headers that are meant for a client.
    pub(crate) fn new(
        status: StatusCode,
        headers: &HeaderMap,
        body: BodyKind,
        placement: Option<Placement>,
    ) -> Self {
        let mut headers = end_to_end(headers);
        sanitize_headers(&mut headers);
        for name in [
            header::CONTENT_LENGTH,
            header::LOCATION,
            header::WWW_AUTHENTICATE,
        ] {
            headers.remove(name);
        }
        Self {
            status,
            headers,
            body,
            placement,
            explanation: None,
        }
    }
}

/// A request, and how its response is wanted.
#[derive(Debug)]
pub(crate) struct UpstreamRequest<'a> {
    pub(crate) raw: RawRequest,
    pub(crate) form: Form,
    /// An opaque salt that determines which requests may share prefixes, and reveals nothing else.
    pub(crate) salt: &'a str,
    /// The cluster, and the service that sends the request.
    pub(crate) tenant: Option<(&'a ClusterHandle, &'a str)>,
    pub(crate) is_reproducible: bool,
    /// Whether a copy of the response is wanted for the cache.
    pub(crate) is_kept: bool,
    /// Whether the engine may save the prompt.
    pub(crate) may_store: bool,
}

/// Progress of a request to the model servers.
pub(crate) enum UpstreamEvent<'a> {
    /// The request was sent to a server, which may be processing it.
    Sent,
    /// No server is processing the request any more.
    Failed,
    /// A relayed response begins.
    Head(ResponseHead),
    /// The next bytes of the response, and the tokens that they stand for.
    Data(&'a [u8], u64),
}

/// Receives a response as it arrives.
pub(crate) trait Sink: Send {
    fn report(&mut self, event: UpstreamEvent<'_>);

    /// If the sink has too much, returns a future that completes once it takes more.
    fn capacity(&mut self) -> Option<BoxFuture<'_, ()>> {
        None
    }
}

/// A server's response.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Completed {
    /// The model server's output. For a relayed request, its text is the whole response as JSON, if that was kept.
    pub(crate) output: ModelOutput,
    /// Whether every choice ended normally, so that the response may be cached.
    pub(crate) is_cacheable: bool,
    /// The bytes that end a relayed response. The sink has not got them, so that the response can be cached first.
    pub(crate) last: Vec<u8>,
    /// Whether those bytes end a stream that the server itself reports as failed.
    pub(crate) is_failed: bool,
}

/// Why no server gave a response.
#[derive(Debug)]
pub(crate) enum Failure {
    Rejected(Box<Rejection>),
    Error(ProcessError),
}

impl Servers {
    /// Sets up the model servers that the settings name; `None` if they name none.
    ///
    /// # Errors
    /// [`OutboundError::UnknownTarget`] for a name that no target has.
    pub fn new(
        settings: &ModelSettings,
        outbound: &Outbound,
    ) -> Result<Option<Self>, OutboundError> {
        if settings.servers.is_empty() {
            return Ok(None);
        }
        let card = ModelCard {
            name: settings.name.clone().unwrap_or_default(),
            context_tokens: settings
                .context_tokens_max
                .and_then(|tokens| usize::try_from(tokens).ok()),
            gpu: false,
        };
        Ok(Some(Self {
            card,
            salted: settings.server_salt,
            fleet: Fleet::new(&settings.servers, outbound)?,
            overrides: tokio::sync::Mutex::default(),
            retries: Mutex::default(),
            routing: Arc::new(Routing::new(Clock::machine())),
        }))
    }

    /// Returns the model's public metadata.
    #[must_use]
    pub const fn card(&self) -> &ModelCard {
        &self.card
    }

    /// The models that the servers list, by name, each with its longest context.
    pub(crate) fn models(&self) -> BTreeMap<String, ListedModel> {
        let servers = self.fleet.servers.load();
        let mut models: Vec<_> = servers
            .iter()
            .flat_map(|it| it.listing().models.clone())
            .collect();
        models.sort_by_key(|it| it.context_tokens);
        models.into_iter().map(|it| (it.name.clone(), it)).collect()
    }

    /// Whether a model is served, if need be after asking the servers again.
    ///
    /// # Errors
    /// If it may be the model of a server that has not responded yet.
    pub(crate) async fn serves(&self, model: &str) -> Result<bool, ProcessError> {
        if model == self.card.name || self.fleet.lists(model) {
            return Ok(true);
        }
        self.fleet.list_again().await;
        match self.fleet.lists(model) {
            false if self.fleet.has_unlisted() => Err(ProcessError::ServersAway),
            is_listed => Ok(is_listed),
        }
    }

    pub(crate) fn names(&self) -> BTreeSet<String> {
        self.fleet.names()
    }

    fn candidates(&self, model: &str) -> Vec<Arc<Server>> {
        self.fleet
            .candidates(model, model == self.card.name, |it| it.is_current)
    }

    /// The servers that had a model, and now respond with an error when asked for their models.
    fn last_resorts(&self, model: &str) -> Vec<Arc<Server>> {
        self.fleet.candidates(model, model == self.card.name, |it| {
            it.was_listed && it.has_error
        })
    }

    /// How many requests the working servers of a model take at once from this node.
    pub(crate) fn capacity(&self, model: &str) -> usize {
        let mut servers = self.candidates(model);
        keep_best(&mut servers, |it| (it.is_down(), it.is_prefill));
        servers.iter().map(|it| it.target.calls_max()).sum()
    }

    /// Gets a response from one of the servers. Dropping the future ends the generation.
    pub(crate) async fn generate(
        &self,
        mut request: UpstreamRequest<'_>,
        sink: &mut dyn Sink,
    ) -> Result<Completed, Failure> {
        let forbids_save = self.protect(&mut request).map_err(Failure::Error)?;
        let form = request.form;
        let is_kept = request.is_kept;
        let salt = self.salted.then_some(request.salt);
        let (job, explanation) = {
            let parts = prompt::parts(&request.raw);
            (
                self.job(&request, salt, &parts),
                self.explain(&request, &parts).map(Arc::new),
            )
        };
        request.raw.transfer_params = explanation
            .as_ref()
            .map(|it| it.transfer_params())
            .unwrap_or_default();
        if forbids_save {
            request.raw.forbid_save();
        }
        let prefilled = match job.prefill_request(&request.raw) {
            Some(prefill) => Box::pin(handover::prefill(&job, prefill, salt, sink)).await,
            None => None,
        };
        let cached_tokens = prefilled.as_ref().map(|it| it.cached_tokens);
        let mut dispatch = Dispatch::new(&job, Pool::Any);
        dispatch.reason = cached_tokens.map(|_| "prefilled").or(dispatch.reason);
        let mut transfer = Transfer {
            sink,
            form,
            progress: Progress::new(form, request.is_reproducible, is_kept),
            payload: Some(
                request
                    .raw
                    .into_payload(salt, prefilled.and_then(|it| it.params)),
            ),
            is_kept,
            has_head: false,
            explanation,
        };
        let mut completed = run(dispatch, &mut transfer).await?;
        // Tokens that the prefill server computed are not a cache hit, although the decode server loaded them.
        let reused = &mut completed.output.reused_tokens;
        *reused = cached_tokens.map_or(*reused, |tokens| tokens.min(*reused));
        if let Some((explanation, (cluster, service))) = transfer.explanation.zip(request.tenant) {
            explanation.count(cluster, service, &job.model, &completed.output);
        }
        Ok(completed)
    }

    fn job(
        &self,
        request: &UpstreamRequest<'_>,
        salt: Option<&str>,
        parts: &[prompt::Part<'_>],
    ) -> Job<'_> {
        let raw = &request.raw;
        // A server that has only counted a prompt's tokens does not have it.
        let space = if raw.api.uses_engine() {
            salt.unwrap_or_default()
        } else {
            raw.api.path()
        };
        let seed = xxh3_64_with_seed(raw.model.as_bytes(), xxh3_64(space.as_bytes()));
        let mut decoded = Decoded::default();
        for (_, part) in parts {
            decoded.push(part);
        }
        let prompt = Prefixes::new(seed, &decoded.text);
        let tokens = prompt.bytes / TOKEN_BYTES_MIN + u64::from(raw.tokens_max().unwrap_or(0));
        Job {
            servers: self,
            api: raw.api,
            model: raw.model.clone(),
            stored_at: raw.server.clone(),
            rank: raw.rank(),
            context_tokens: to_usize(tokens * u64::from(raw.api.generates())),
            prompt,
            is_stream: raw.is_stream(),
            is_relayed: request.form != Form::Text,
            buffer_bytes_max: request.form.buffer_bytes_max(),
        }
    }
}

/// Tries servers until one has completed the response, or none can.
async fn run(
    mut dispatch: Dispatch<'_>,
    transfer: &mut Transfer<'_>,
) -> Result<Completed, Failure> {
    while let Some(payload) = &transfer.payload {
        // Boxed, so that a long stream does not keep the memory of this step.
        let (ticket, opened) = Box::pin(dispatch.open(payload, transfer.sink)).await?;
        match transfer.run(&ticket, opened).await {
            Ok(completed) => {
                dispatch.succeeded(&ticket.server);
                return Ok(completed);
            }
            Err(error) => {
                transfer.sink.report(UpstreamEvent::Failed);
                let stage = if transfer.has_head || transfer.progress.has_content() {
                    Stage::Midway
                } else {
                    Stage::Opening
                };
                dispatch.failed(&ticket, error, stage)?;
            }
        }
        if !transfer.resume() {
            break;
        }
    }
    match dispatch.take_stream_error() {
        // Only a relayed response can carry the server's own error.
        Some(error) if transfer.form != Form::Text => Err(Failure::Rejected(error)),
        _ => Err(Failure::Error(ProcessError::Lost)),
    }
}
