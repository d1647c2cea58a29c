//! The inference pipeline (the *process path*): checks the response cache, tokenizes the prompt, restores its longest cached
//! prefix, generates the rest, and stores the new blocks and the response.
//!
//! [`Processor`] is the single entry point for every API, and is independent of HTTP and JSON. It reaches blocks and entries
//! through the cluster handle, the model through a backend, and generation slots through admission control.
//!
//! ```text
//! open ── cached response? ── yes ─────────────────────────────────────────► response
//!              │ no
//!              ├─ identical request in progress ── follow it ──────────────► its response
//!              └─ new flight: slot ─ tokens ─ prefix ─ prefill ─ decode ─ store ─► response
//!                                 └─ or external model servers ────────────┘
//! ```

mod batch;
mod canonical;
mod chain;
mod classify;
mod compute;
mod conversation;
mod embed;
mod error;
mod extension;
mod flight;
mod generate;
mod hints;
mod output;
mod request;
mod response;
mod span;
mod stats;
mod store;
mod stream;
#[cfg(test)]
mod tests;
mod upstream;

use std::sync::Arc;
use std::time::Duration;

pub use error::{Fault, ProcessError};
pub(crate) use extension::Extension;
use futures::FutureExt as _;
pub use output::{CacheUse, Finish, ModelOutput, ProcessOutcome};
pub use request::{
    CacheControl, InferenceApi, KeepHints, NEXT_USE_MS_MAX, Priority, ProcessRequest, Prompt,
    Sampling,
};
pub use stats::{LATENCY_BOUNDS_US, LatencyStats, ProcessStats};
pub use stats::{ms, seconds};
pub(crate) use stream::Piece;
pub use stream::{ProcessEvent, ProcessStream};
use ultrakv_actors::clock::{Clock, Deadline};
use ultrakv_actors::{Domain, Node, StartError};
use ultrakv_cache::{KeyInputs, opaque_key};
use ultrakv_cluster::{ClusterHandle, trace};
use ultrakv_config::Settings;
use ultrakv_gateway_core::auth::{Caller, Measure};
use ultrakv_gateway_core::limits::quota::{Bucket, buckets};
use ultrakv_gateway_core::problem::Problem;
pub use upstream::server_salt;

use crate::admission::{Admission, AdmissionPlan};
use crate::backend::{ChatMessage, Model, ModelCard, RawRequest, Servers};
use crate::gateway_actor;
use crate::process::canonical::RequestKey;
use crate::process::compute::RequestContext;
use crate::process::flight::{FlightKey, Flights, Joined};
use crate::process::response::ResponseLookup;
use crate::process::stats::Recorder;
use crate::service_actor::Services;

/// The settings of the inference pipeline.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProcessLimits {
    /// Whether anything is read from or written to the cache. If not, every request is computed, but identical concurrent requests still
    /// share one computation.
    pub cache: bool,
    /// Whether responses are cached.
    pub response_cache: bool,
    /// The TTL of a cached response.
    pub response_ttl: Duration,
    /// `max_length` where a request of `process` gives none.
    pub max_length_default: u32,
    /// The largest `max_length`.
    pub max_length_max: u32,
    /// How long a conversation's history is kept after its last message.
    pub session_ttl: Duration,
    /// The maximum length of a request's text, in characters.
    pub text_chars_max: u32,
    /// Whether callers are held to their own quotas of tokens.
    pub quotas: bool,
}

impl ProcessLimits {
    /// Takes the limits from the settings.
    #[must_use]
    pub fn from_settings(settings: &Settings) -> Self {
        let Settings {
            cache,
            limits,
            process: settings,
            ..
        } = settings;
        Self {
            cache: cache.enabled,
            response_cache: settings.response_cache,
            response_ttl: settings.response_ttl,
            max_length_default: settings.default_max_length,
            max_length_max: settings.max_length_max,
            session_ttl: settings.session_ttl,
            text_chars_max: settings.text_chars_max,
            quotas: limits.rates,
        }
    }
}

/// The handle of the inference pipeline. Cheap to clone; clones share everything.
#[derive(Clone)]
pub struct Processor {
    inner: Arc<Inner>,
}

ultrakv_actors::impl_send_sync!(Processor: inner);

/// The processor's state, which all its clones share.
struct Inner {
    cluster: ClusterHandle,
    model: Model,
    model_identity: Vec<u8>,
    admission: Admission,
    services: Services,
    flights: Flights,
    recorder: Recorder,
    limits: ProcessLimits,
    clock: Clock,
    started_unix_s: u64,
}

impl Processor {
    /// Starts the pipeline on a node, and attaches its actors to the node's supervision tree.
    ///
    /// # Errors
    /// If an actor does not start.
    pub async fn start(
        node: &Node,
        cluster: ClusterHandle,
        model: Model,
        settings: &Settings,
    ) -> Result<Self, StartError> {
        let admission =
            Admission::new(AdmissionPlan::from_settings(settings, node.clock().clone()));
        let services = Services::new(settings);
        let names: Vec<String> = settings.services.keys().cloned().collect();
        node.attach(gateway_actor::branch(&admission, &services, &names))
            .await?;
        let limits = ProcessLimits::from_settings(settings);
        cluster
            .prompts()
            .set_upgrades_salts(settings.model.upgrade_salts);
        cluster
            .prompts()
            .set_explains_misses(settings.insight.explain_misses);
        cluster
            .cache()
            .prefetch()
            .set_reads_ahead(settings.cache.remote_read_ahead);
        Ok(Self::from_parts(
            cluster,
            model,
            admission,
            services,
            limits,
            node.clock().clone(),
        ))
    }

    /// Whether a duration in this service's `prompt_cache_retention` guarantees nothing.
    pub(crate) fn is_retention_hint(&self, service: &str) -> bool {
        self.inner.services.is_retention_hint(service)
    }

    /// Creates a pipeline whose actors the caller starts.
    fn from_parts(
        cluster: ClusterHandle,
        model: Model,
        admission: Admission,
        services: Services,
        limits: ProcessLimits,
        clock: Clock,
    ) -> Self {
        let inner = Inner {
            cluster,
            model_identity: identity(&model),
            model,
            admission,
            services,
            flights: Flights::default(),
            recorder: Recorder::new(),
            limits,
            started_unix_s: clock.unix().seconds(),
            clock,
        };
        Self {
            inner: Arc::new(inner),
        }
    }

    /// Runs a request and returns its complete result. Dropping the future cancels the request: unless another request waits for
    /// the same response, the generation stops within one chunk or token.
    ///
    /// # Errors
    /// Any [`ProcessError`].
    pub async fn run(
        &self,
        caller: &Caller,
        request: ProcessRequest,
        deadline: Deadline,
    ) -> Result<ProcessOutcome, ProcessError> {
        self.open(caller, request, deadline).await?.whole().await
    }

    /// Starts an interactive request and returns its response stream. The request is refused if it would exceed its service's wait
    /// limit.
    ///
    /// # Errors
    /// [`ProcessError::UnknownService`] or [`ProcessError::QuotaUsedUp`]; other errors are returned by the stream.
    pub async fn open(
        &self,
        caller: &Caller,
        request: ProcessRequest,
        deadline: Deadline,
    ) -> Result<ProcessStream, ProcessError> {
        self.open_extended(caller, request, Extension::None, deadline)
            .await
    }

    pub(crate) async fn open_extended(
        &self,
        caller: &Caller,
        request: ProcessRequest,
        extension: Extension,
        deadline: Deadline,
    ) -> Result<ProcessStream, ProcessError> {
        self.begin(caller, request, extension, deadline, false)
            .await
    }

    /// Whether external servers run the model.
    #[must_use]
    pub fn has_servers(&self) -> bool {
        matches!(self.inner.model, Model::Servers(_))
    }

    /// The external servers, if they run the model.
    #[must_use]
    pub fn servers(&self) -> Option<&Servers> {
        match &self.inner.model {
            Model::Own(_) => None,
            Model::Servers(servers) => Some(servers),
        }
    }

    /// Returns the external servers, for a route that needs them.
    ///
    /// # Errors
    /// 404 if the node runs the model itself.
    pub fn require_servers(&self) -> Result<&Servers, Problem> {
        self.servers().ok_or_else(|| {
            Problem::not_found("model_not_found", "this route needs model servers")
                .hint("set model.servers")
        })
    }

    /// A secret of a service that is the same on every node, until the service is purged.
    pub(crate) fn service_key(
        &self,
        service: &str,
        purpose: &[u8],
    ) -> Result<[u8; 32], ProcessError> {
        let domain = self.inner.cluster.services().domain(service, None)?;
        Ok(*opaque_key(&domain.effective, purpose).as_bytes())
    }

    /// Like [`Processor::open`], for background work: the request waits for a generation slot until its deadline,
    /// regardless of the service's wait limit.
    pub async fn open_unhurried(
        &self,
        caller: &Caller,
        request: ProcessRequest,
        deadline: Deadline,
    ) -> Result<ProcessStream, ProcessError> {
        self.begin(caller, request, Extension::None, deadline, true)
            .await
    }

    /// Like [`Processor::open`] or, for background work, [`Processor::open_unhurried`], and has model servers skip the model's
    /// reasoning phase. A server that lacks the switch may refuse the request.
    pub async fn open_without_thinking(
        &self,
        caller: &Caller,
        request: ProcessRequest,
        deadline: Deadline,
        is_background: bool,
    ) -> Result<ProcessStream, ProcessError> {
        let extension = self.servers().map_or(Extension::None, |servers| {
            let raw = RawRequest::of(&servers.card().name, &request.prompt, &request.sampling);
            Extension::Request(Box::new(raw.without_thinking()))
        });
        self.begin(caller, request, extension, deadline, is_background)
            .await
    }

    async fn begin(
        &self,
        caller: &Caller,
        request: ProcessRequest,
        extension: Extension,
        deadline: Deadline,
        is_background: bool,
    ) -> Result<ProcessStream, ProcessError> {
        let inner = &self.inner;
        let stopwatch = inner.clock.stopwatch();
        let salt = request.cache_salt.as_deref();
        let services = inner.cluster.services();
        let domain = services.numbers_domain(&caller.service, salt);
        let domain = domain.map_err(ProcessError::from);
        let domain = domain.inspect_err(|error| inner.recorder.failed(error))?;
        let lookup = inner.look_up(caller, &request, &extension, domain).await;
        let mut stream =
            ProcessStream::new(Arc::clone(inner), &caller.service, deadline, stopwatch);
        stream.span = span::begin(&self.model().name, &request.prompt, &extension);
        let ResponseLookup {
            key,
            is_kept,
            found,
        } = lookup;
        if let Some(output) = found {
            stream.set_cached(output);
            return Ok(stream);
        }
        let quotas = inner.quotas_of(caller).await;
        let quotas = quotas.inspect_err(|error| inner.recorder.failed(error))?;
        let joins = request.is_shareable() && request.cache.reads();
        let joined = if joins {
            inner
                .flights
                .join(inner.flight_key(&key, &extension, domain, is_background, deadline))
        } else {
            let (lead, subscription) = inner.flights.start_private();
            Joined::Lead(lead, subscription)
        };
        match joined {
            Joined::Follow(subscription) => stream.follow(subscription),
            Joined::Lead(lead, subscription) => {
                stream.wait_for(subscription);
                let inner = Arc::clone(inner);
                let own_ttl = inner.services.response_ttl(&caller.service);
                let wait_max = inner.services.wait_max(&caller.service);
                let is_private_relay = !joins && matches!(extension, Extension::Relay(_));
                let context = RequestContext {
                    is_kept,
                    response_ttl: own_ttl.unwrap_or(inner.limits.response_ttl),
                    inner,
                    service: caller.service.clone(),
                    request,
                    extension,
                    domain,
                    key,
                    deadline,
                    wait_max: wait_max.filter(|_| !is_background),
                    is_background,
                    quotas,
                    stopwatch,
                };
                // The flight is traced as part of the request that began it, not of later followers.
                let computation = match self.inner.model.clone() {
                    Model::Own(backend) => trace::propagate(context.compute(backend, lead)).boxed(),
                    Model::Servers(servers) => {
                        trace::propagate(context.compute_upstream(servers, lead)).boxed()
                    }
                };
                if is_private_relay {
                    stream.drive(computation)
                } else {
                    drop(tokio::spawn(computation))
                }
            }
        }
        Ok(stream)
    }

    /// Converts a conversation into a prompt, rendered with the chat template if the model runs in this process.
    ///
    /// # Errors
    /// [`ProcessError::Unsuitable`] when the model's template refuses it.
    pub fn conversation(&self, messages: Vec<ChatMessage>) -> Result<Prompt, ProcessError> {
        match &self.inner.model {
            Model::Own(backend) => backend.render_chat(&messages).map(Prompt::Rendered),
            Model::Servers(_) => Ok(Prompt::Chat(messages)),
        }
    }

    /// As [`Processor::conversation`], for a response without a reasoning phase.
    pub fn conversation_without_thinking(
        &self,
        messages: Vec<ChatMessage>,
    ) -> Result<Prompt, ProcessError> {
        match &self.inner.model {
            Model::Own(backend) => backend
                .render_chat_without_thinking(&messages)
                .map(Prompt::Rendered),
            Model::Servers(_) => Ok(Prompt::Chat(messages)),
        }
    }

    /// Returns the metadata of the served model.
    #[must_use]
    pub fn model(&self) -> &ModelCard {
        self.inner.model.card()
    }

    /// Whether a request with this use of the cache involves a GPU of this node.
    pub(crate) fn uses_gpu(&self, cache: CacheUse) -> bool {
        let is_embedded = matches!(self.inner.model, Model::Own(_));
        let is_cached = cache == CacheUse::Prefix && is_embedded && self.inner.has_blocks_on_gpu();
        is_cached || self.model().gpu && cache != CacheUse::Response
    }

    /// Returns a short fingerprint of the weights and numerics; equal fingerprints give equal responses.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        let digest = blake3::hash(&self.inner.model_identity).to_hex();
        format!(
            "fp_{}",
            digest.as_str().chars().take(12).collect::<String>()
        )
    }

    /// Returns when the pipeline started, in Unix seconds.
    #[must_use]
    pub(crate) fn started_unix_s(&self) -> u64 {
        self.inner.started_unix_s
    }

    /// Returns the current time in Unix seconds, for responses that carry it.
    #[must_use]
    pub fn unix_s(&self) -> u64 {
        self.inner.clock.unix().seconds()
    }

    pub(crate) fn clock(&self) -> &Clock {
        &self.inner.clock
    }

    /// Returns the pipeline's settings.
    #[must_use]
    pub fn limits(&self) -> ProcessLimits {
        self.inner.limits
    }

    /// Returns the handle of the services' statistics and limits.
    #[must_use]
    pub fn services(&self) -> &Services {
        &self.inner.services
    }

    /// Returns the pipeline's current statistics.
    #[must_use]
    pub fn stats(&self) -> ProcessStats {
        let inner = &self.inner;
        let mut stats = inner.recorder.snapshot(inner.clock.now());
        stats.generations_active = inner.admission.running();
        stats.generations_queued = inner.admission.queued();
        stats
    }

    /// The requests that failed on this side, or for a lack of capacity. [`ProcessStats::errors`] also has the callers' mistakes.
    #[must_use]
    pub fn failures(&self) -> u64 {
        self.inner
            .recorder
            .failures
            .load(std::sync::atomic::Ordering::Relaxed)
    }
}

impl Inner {
    /// The key is derived in the caller's domain, so a follower is entitled to the result. It also separates interactive from
    /// background requests, and long deadlines from short ones, because a flight is refused if it would be too late for its leader.
    fn flight_key(
        &self,
        key: &RequestKey,
        extension: &Extension,
        domain: Domain,
        is_background: bool,
        deadline: Deadline,
    ) -> FlightKey {
        let timeout_class = magnitude(self.clock.remaining(deadline));
        let mut flight = blake3::Hasher::new();
        flight
            .update(key.as_bytes())
            .update(&[u8::from(!is_background), timeout_class]);
        if let Extension::Relay(request) = extension {
            request.hash_delivery(&mut flight);
        }
        *opaque_key(&domain.effective, flight.finalize().as_bytes()).as_bytes()
    }

    /// Returns the caller's token quotas, or fails if one of them is used up.
    async fn quotas_of(&self, caller: &Caller) -> Result<Vec<Bucket>, ProcessError> {
        if !self.limits.quotas {
            return Ok(Vec::new());
        }
        let quotas = buckets(caller, Measure::Tokens);
        for (client, rate) in &quotas {
            let allowance = self.cluster.rates().charge(client, *rate, 0).await;
            if !allowance.is_granted {
                let room_in = Duration::from_millis(allowance.wait_ms);
                return Err(ProcessError::QuotaUsedUp { room_in });
            }
        }
        Ok(quotas)
    }

    /// Whether blocks that are read here are also kept on a GPU.
    fn has_blocks_on_gpu(&self) -> bool {
        let gpus = self.cluster.cache().gpus();
        gpus.iter()
            .any(|gpu| gpu.loss().is_none() && gpu.used() > 0)
    }
}

/// Returns the bit length of a duration's seconds. Durations of equal magnitude differ by less than a factor of two.
fn magnitude(time: Duration) -> u8 {
    let digits = u64::BITS - time.as_secs().leading_zeros();
    u8::try_from(digits).unwrap_or(u8::MAX)
}

/// Encodes everything about a model that affects its responses: its served name, and the inputs that determine its blocks. For
/// external servers it has only the name, and their weights are added to each key.
fn identity(model: &Model) -> Vec<u8> {
    let name = model.card().name.as_bytes();
    let (inputs, text) = match model {
        Model::Own(backend) => (backend.key_inputs(), backend.text_identity()),
        Model::Servers(_) => return [b"servers of ", name].concat(),
    };
    let KeyInputs {
        weights,
        adapter,
        rope,
        layout,
        block_tokens,
    } = inputs;
    let mut identity = Vec::new();
    for fixed in [weights, adapter, rope, &text] {
        identity.extend_from_slice(fixed);
    }
    identity.extend_from_slice(&layout.encode());
    identity.extend_from_slice(&block_tokens.to_le_bytes());
    // Last, because it alone has no fixed length.
    identity.extend_from_slice(name);
    identity
}
