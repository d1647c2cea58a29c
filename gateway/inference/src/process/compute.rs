//! Computes one flight on the in-process model: rechecks the response cache, acquires a slot, restores the longest cached prefix,
//! generates, and stores the new blocks and the response.
//!
//! It runs as its own task, shared by all waiting requests, and ends when none is left. Cache errors never fail it: a failed
//! lookup counts as a miss. After one block is not stored, later blocks are not offered, because they would be unreachable.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use ultrakv_actors::clock::{Deadline, Now, Stopwatch};
use ultrakv_actors::{BlockPut, Domain, LeasedBlock};
use ultrakv_base::{to_millis, to_u64};
use ultrakv_cache::{KeySpace, Pin};
use ultrakv_cluster::EntryOptions;
use ultrakv_cluster::block::{Lookup, ReadRequest};
use ultrakv_cluster::prompt::PromptLookup;
use ultrakv_gateway_core::edge::spans::Span;
use ultrakv_gateway_core::limits::quota::Bucket;

use crate::admission::{GenerationPermit, SlotRequest, Work};
use crate::backend::{Backend, Generation};
use crate::process::canonical::RequestKey;
use crate::process::chain::Chain;
use crate::process::error::ProcessError;
use crate::process::flight::{FlightResult, Lead};
use crate::process::generate::{BLOCKS_IN_FLIGHT_MAX, GenerationEvent, Job, elapsed_us, generate};
use crate::process::output::{CacheUse, ModelOutput};
use crate::process::request::{CacheControl, ProcessRequest};
use crate::process::store::{WrittenChain, prefix_hash};
use crate::process::{Extension, Inner, response};

/// How long a cache lookup may take before the request is computed instead.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);
/// After waiting this long for a generation slot, the response cache is checked again,
/// because identical requests on other nodes may have finished.
pub(super) const RECHECK_AFTER: Duration = Duration::from_millis(20);
/// How long storing one block or one response may take before it is given up.
pub(super) const STORE_TIMEOUT: Duration = Duration::from_secs(2);

/// The context of a request in progress.
pub(super) struct RequestContext {
    pub(super) inner: Arc<Inner>,
    pub(super) service: String,
    pub(super) request: ProcessRequest,
    pub(super) extension: Extension,
    pub(super) domain: Domain,
    pub(super) key: RequestKey,
    /// Whether the response may be cached, if it ends normally.
    pub(super) is_kept: bool,
    pub(super) deadline: Deadline,
    /// The limit on the wait for a generation slot, in addition to the deadline.
    pub(super) wait_max: Option<Duration>,
    /// Whether the request is background work, with no interactive client waiting for it.
    pub(super) is_background: bool,
    /// The quotas that computed tokens are charged to.
    pub(super) quotas: Vec<Bucket>,
    /// Measures the time since the request arrived.
    pub(super) stopwatch: Stopwatch,
    /// The TTL of the request's cached response.
    pub(super) response_ttl: Duration,
}

/// A prompt's tokens and block chain.
struct TokenizedPrompt {
    tokens: Vec<u32>,
    chain: Chain,
}

/// A prompt ready to be computed.
struct Prepared {
    generation: Box<dyn Generation>,
    chain: Chain,
    permit: GenerationPermit,
}

impl RequestContext {
    /// Computes the response for all identical requests. Whatever happens, `lead` is settled when this returns or is dropped.
    pub(super) async fn compute(self, backend: Arc<dyn Backend>, lead: Lead) {
        let lead = Arc::new(lead);
        let abandoned = lead.abandoned();
        let result = tokio::select! {
            biased;
            () = abandoned.cancelled() => return self.inner.recorder.cancelled(),
            prepared = self.prepare(&backend, &lead) => prepared,
        };
        match result {
            Ok(Some((prepared, restored))) => self.run(prepared, restored, &lead).await,
            Ok(None) => {}
            Err(error) => lead.finish(Err(error)),
        }
    }

    /// Does everything before the first prefill chunk. Returns `None` if an identical request's response was found in the meantime.
    async fn prepare(
        &self,
        backend: &Arc<dyn Backend>,
        lead: &Lead,
    ) -> Result<Option<(Prepared, Vec<LeasedBlock>)>, ProcessError> {
        if let Some(found) = self.found_meanwhile().await {
            lead.finish(Ok(found));
            return Ok(None);
        }
        let (permit, prompt) = self.wait_for_slot(backend).await?;
        if permit.waited() >= RECHECK_AFTER
            && let Some(found) = self.found_meanwhile().await
        {
            drop(permit);
            lead.finish(Ok(found));
            return Ok(None);
        }
        let prepared = self.begin(backend, permit, prompt).await?;
        let restored = self.longest_prefix(&prepared.chain).await;
        Ok(Some((prepared, restored)))
    }

    /// The response of an identical request that finished after this one's first lookup.
    async fn found_meanwhile(&self) -> Option<FlightResult> {
        let found =
            self.inner
                .cached_response(&self.service, &self.request, self.domain, &self.key);
        let output = found.await?;
        Some(FlightResult {
            output: Arc::new(output),
            cache: CacheUse::Response,
            first_token_us: elapsed_us(&self.stopwatch),
        })
    }

    /// Waits for a generation slot. The prompt is tokenized first,
    /// so that the request's cost is known and a session's blocks can be prefetched during the wait.
    async fn wait_for_slot(
        &self,
        backend: &Arc<dyn Backend>,
    ) -> Result<(GenerationPermit, TokenizedPrompt), ProcessError> {
        let admission = &self.inner.admission;
        let queue_permit = admission.queue_permit(&self.service)?;
        let prompt = self.encode(backend).await?;
        self.announce_arrival(prompt.chain.matchable(), backend.key_inputs().block_tokens);
        let slot_request = self.slot_request(self.work(backend, &prompt).await);
        let permit = admission.admit(queue_permit, slot_request).await?;
        Ok((permit, prompt))
    }

    pub(super) const fn slot_request(&self, work: Work) -> SlotRequest {
        SlotRequest {
            priority: self.request.priority,
            work,
            deadline: self.deadline,
            wait_max: self.wait_max,
            is_background: self.is_background,
        }
    }

    /// The tokens of the prompt that are not cached, and those that may be generated.
    async fn work(&self, backend: &Arc<dyn Backend>, prompt: &TokenizedPrompt) -> Work {
        let inner = &self.inner;
        let chain = prompt.chain.matchable();
        let cached = if inner.limits.cache && !chain.is_empty() {
            let deadline = inner.clock.deadline(LOOKUP_TIMEOUT).min(self.deadline);
            let matched =
                inner
                    .cluster
                    .blocks()
                    .locate(&self.domain, Lookup::prefix(&chain), deadline);
            // This is only an estimate, so a failure counts as a miss.
            matched.await.map_or(0, |found| found.holders.len())
        } else {
            0
        };
        let block_tokens = u64::from(backend.key_inputs().block_tokens);
        let cached = to_u64(cached) * block_tokens;
        let prompt_tokens = to_u64(prompt.tokens.len());
        Work {
            prompt_tokens: prompt_tokens.saturating_sub(cached),
            output_tokens: self.output_tokens_max(),
        }
    }

    /// The most tokens that the request may generate.
    pub(super) fn output_tokens_max(&self) -> u64 {
        let requested = self.request.sampling.tokens_max;
        requested
            .unwrap_or(self.inner.limits.max_length_default)
            .into()
    }

    /// Tokenizes the prompt on a blocking thread.
    async fn encode(&self, backend: &Arc<dyn Backend>) -> Result<TokenizedPrompt, ProcessError> {
        let backend = Arc::clone(backend);
        let domain = self.domain;
        let prompt = self.request.prompt.clone();
        let prompts = self.inner.cluster.prompts();
        let salt = self.request.cache_salt.as_ref();
        let user = salt.and_then(|salt| prompts.user_keys(&self.service, salt));
        let encoded = tokio::task::spawn_blocking(move || {
            let tokens = backend.encode(&prompt)?;
            let inputs = *backend.key_inputs();
            let space = KeySpace::new(&domain.effective, &inputs).for_user(user);
            let chain = Chain::new(space, inputs, &tokens);
            Ok(TokenizedPrompt { tokens, chain })
        });
        encoded.await.unwrap_or_else(|panicked| {
            tracing::error!(code = "panic", %panicked, "tokenizing a prompt panicked");
            Err(ProcessError::Lost)
        })
    }

    /// Starts the generation, on a thread that may block.
    async fn begin(
        &self,
        backend: &Arc<dyn Backend>,
        permit: GenerationPermit,
        TokenizedPrompt { tokens, chain }: TokenizedPrompt,
    ) -> Result<Prepared, ProcessError> {
        let backend = Arc::clone(backend);
        let sampling = self.request.sampling.clone();
        let filters = match self.extension {
            Extension::Filters(filters) => Some(filters),
            _ => None,
        };
        let begun = tokio::task::spawn_blocking(move || {
            let mut generation = backend.begin(&tokens, &sampling)?;
            if let Some(filters) = filters {
                generation.set_filters(filters)?;
            }
            Ok(Prepared {
                generation,
                chain,
                permit,
            })
        });
        begun.await.unwrap_or_else(|panicked| {
            tracing::error!(code = "panic", %panicked, "starting a generation panicked");
            Err(ProcessError::Lost)
        })
    }

    async fn longest_prefix(&self, chain: &Chain) -> Vec<LeasedBlock> {
        let matchable = chain.matchable();
        if matchable.is_empty() || !self.inner.limits.cache {
            return Vec::new();
        }
        let inner = &self.inner;
        let deadline = inner.clock.deadline(LOOKUP_TIMEOUT).min(self.deadline);
        let mut lookup = PromptLookup {
            hashes: matchable.iter().map(prefix_hash).collect(),
            ..PromptLookup::default()
        };
        let _span = Span::step("ultrakv.load");
        let cluster = &inner.cluster;
        let read = ReadRequest::prefix(&self.domain, &matchable, deadline);
        match cluster.blocks().read(read).all().await {
            Ok(blocks) => {
                let blocks = Vec::from_iter(blocks.into_iter().flatten().map(LeasedBlock::from));
                lookup.cached = blocks.len();
                let usable = chain.usable(blocks, self.domain.encoding().takes_loss());
                if cluster.prompts().explains_misses() {
                    lookup.model.clone_from(&inner.model.card().name);
                    lookup.usable = usable.len();
                    lookup.block_tokens = chain.inputs().block_tokens;
                    cluster.prompts().report_lookup(&self.service, lookup, None);
                }
                usable
            }
            Err(error) => {
                inner.record_lookup_failure("prefix", error.code());
                Vec::new()
            }
        }
    }

    /// Runs the generation and handles the blocks and the output that it produces.
    async fn run(&self, prepared: Prepared, restored: Vec<LeasedBlock>, lead: &Arc<Lead>) {
        let Prepared {
            generation,
            chain,
            permit,
        } = prepared;
        let mut written = WrittenChain {
            addresses: chain.matchable(),
            writer: None,
        };
        let (event_tx, mut event_rx) = mpsc::channel(BLOCKS_IN_FLIGHT_MAX);
        let blocks_unwanted = CancellationToken::new();
        if self.request.cache == CacheControl::NoStore || !self.inner.limits.cache {
            blocks_unwanted.cancel();
        }
        let job = Job {
            generation,
            chain,
            restored,
            candidates: self.extension.candidates(),
            lead: Arc::clone(lead),
            events: event_tx,
            blocks_unwanted: blocks_unwanted.clone(),
            stopwatch: self.stopwatch,
        };
        self.inner
            .recorder
            .generations_started
            .fetch_add(1, Ordering::Relaxed);
        let thread = tokio::task::spawn_blocking(move || generate(job, permit));
        while let Some(event) = event_rx.recv().await {
            match event {
                GenerationEvent::Block(block) => {
                    // The addresses of the prompt's blocks are known already.
                    if usize::try_from(block.depth) == Ok(written.addresses.len()) {
                        written.addresses.push(block.address);
                    }
                    self.put(&mut written, block, &blocks_unwanted).await;
                }
                GenerationEvent::Finished {
                    output,
                    first_token_us,
                } => {
                    self.finish_flight(output, first_token_us, lead).await;
                }
                GenerationEvent::Prefilled {
                    tokens,
                    before,
                    elapsed_us,
                } => {
                    let elapsed = Duration::from_micros(elapsed_us);
                    self.inner
                        .cluster
                        .cache()
                        .computed(tokens, before.into(), elapsed);
                }
                GenerationEvent::Failed(error) => lead.finish(Err(error)),
                GenerationEvent::Abandoned => self.inner.recorder.cancelled(),
            }
        }
        match thread.await {
            Ok(tokens) => self.charge_quotas(tokens),
            Err(panicked) => {
                tracing::error!(code = "panic", %panicked, "a generation panicked");
                lead.finish(Err(ProcessError::Lost));
            }
        }
        self.expect_next_use(&written.addresses).await;
    }

    /// Charges computed tokens, in the background, to the quotas of the request that started the computation, and not to those that joined.
    pub(super) fn charge_quotas(&self, tokens: u64) {
        let tokens = u32::try_from(tokens).unwrap_or(u32::MAX);
        // Without a runtime, the node is shutting down and charges nothing.
        let Ok(runtime) = Handle::try_current() else {
            return;
        };
        for &(client, rate) in &self.quotas {
            let cluster = self.inner.cluster.clone();
            runtime.spawn(async move { cluster.rates().charge(&client, rate, tokens).await });
        }
    }

    fn is_erased(&self) -> bool {
        let salt = self.request.cache_salt.as_deref();
        self.inner.is_erased(&self.domain, salt, &self.stopwatch)
    }

    async fn put(&self, written: &mut WrittenChain, block: BlockPut, unwanted: &CancellationToken) {
        let inner = &self.inner;
        let hints = self.request.hints;
        let block = BlockPut {
            pin: if hints.pin { Pin::Soft } else { Pin::None },
            ttl_ms: hints.ttl_ms,
            ..block
        };
        if unwanted.is_cancelled() || self.is_erased() {
            return;
        }
        let deadline = inner.clock.deadline(STORE_TIMEOUT);
        match written
            .put(&inner.cluster, &self.domain, block, deadline)
            .await
        {
            Ok(true) => {
                inner.recorder.blocks_stored.fetch_add(1, Ordering::Relaxed);
                return;
            }
            Ok(false) => tracing::debug!("the cache did not admit a block"),
            Err(error) => tracing::warn!(code = error.code(), "a block could not be stored"),
        }
        inner
            .recorder
            .blocks_refused
            .fetch_add(1, Ordering::Relaxed);
        // Without this block, the later ones are unreachable.
        unwanted.cancel();
    }

    /// Finishes a computation that identical requests share. The response is cached first, so that any later request finds it.
    async fn finish_flight(&self, output: ModelOutput, first_token_us: u64, lead: &Lead) {
        self.keep_response(&output).await;
        lead.finish(Ok(FlightResult::computed(output, first_token_us)));
    }

    pub(super) async fn keep_response(&self, output: &ModelOutput) {
        let inner = &self.inner;
        if self.is_kept
            && !self.is_erased()
            && let Some(value) = response::encode(output)
        {
            let (domain, key) =
                inner.response_entry(&self.service, &self.request, self.domain, &self.key);
            let options = EntryOptions::cached(Some(to_millis(self.response_ttl)));
            let deadline = inner.clock.deadline(STORE_TIMEOUT);
            let put = inner
                .cluster
                .entries()
                .put(&domain, &key, value, options, deadline);
            if let Err(error) = put.await {
                tracing::warn!(code = error.code(), "a response could not be stored");
            }
        }
    }
}

impl Inner {
    /// Whether a request's user was erased after it began, so that it must store nothing.
    pub(super) fn is_erased(&self, domain: &Domain, salt: Option<&str>, began: &Stopwatch) -> bool {
        let Some(salt) = salt else {
            return false;
        };
        let age_ms = elapsed_us(began).div_ceil(1_000);
        let began = Now(self.clock.now().0.saturating_sub(age_ms));
        let prompts = self.cluster.prompts();
        prompts.is_erased_since(domain.tag, salt, Some(began))
    }

    /// Returns the cached response to a request, if there is one and the request may read it.
    pub(super) async fn cached_response(
        &self,
        service: &str,
        request: &ProcessRequest,
        domain: Domain,
        key: &RequestKey,
    ) -> Option<ModelOutput> {
        let reads = self.keeps_responses() && request.is_shareable() && request.cache.reads();
        if !reads {
            return None;
        }
        let deadline = self.clock.deadline(LOOKUP_TIMEOUT);
        let (domain, key) = self.response_entry(service, request, domain, key);
        match self.cluster.entries().get(&domain, &key, deadline).await {
            Ok(entry) => response::decode(&entry?.value),
            Err(error) => {
                self.record_lookup_failure("response", error.code());
                None
            }
        }
    }

    pub(super) fn writes_response(&self, request: &ProcessRequest) -> bool {
        self.keeps_responses() && request.is_shareable() && request.cache != CacheControl::NoStore
    }

    fn keeps_responses(&self) -> bool {
        self.limits.cache && self.limits.response_cache
    }

    fn record_lookup_failure(&self, what: &'static str, code: &'static str) {
        self.recorder
            .lookups_in_doubt
            .fetch_add(1, Ordering::Relaxed);
        tracing::warn!(what, code, "a cache lookup failed and counts as a miss");
    }
}
