//! Computes one flight on external model servers: acquires a slot, calls the servers, and caches the response.
//!
//! As in [`super::compute`], the task is shared by all waiting requests and ends when none is left. The servers manage their own
//! K/V blocks.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use async_recursion::async_recursion as boxed;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use ultrakv_base::to_u64;
use ultrakv_cache::EffectiveDomain;
use ultrakv_cluster::metadata::unnamed_salt;
use ultrakv_cluster::prompt::IN_MEMORY_SUFFIX;

use crate::admission::{GenerationPermit, SlotRequest, Spent, Work};
use crate::backend::{
    BodyKind, Completed, Failure, Form, RawRequest, ResponseHead, Servers, Sink, UpstreamEvent,
    UpstreamRequest,
};
use crate::process::compute::RequestContext;
use crate::process::error::ProcessError;
use crate::process::flight::{FlightResult, Lead};
use crate::process::generate::elapsed_us;
use crate::process::{CacheControl, Extension};

/// The `cache_salt` that model servers get for a caller's lossless domain, if its service has no salts that name it.
#[must_use]
pub fn server_salt(domain: &EffectiveDomain) -> String {
    unnamed_salt(domain)
}

/// How long the clients that share a response wait for one that has stopped reading.
const LAG_MAX: Duration = Duration::from_secs(5);

/// Passes the servers' response to a flight's readers.
struct FlightSink<'a> {
    context: &'a RequestContext,
    lead: &'a Lead,
    form: Form,
    /// The estimated tokens of the prompt.
    prompt_tokens: u64,
    /// The tokens computed so far. They are charged however the request ends, so that a client cannot avoid its quota by
    /// disconnecting early.
    tokens: u64,
    first_token_us: Option<u64>,
    has_head: bool,
}

impl Drop for FlightSink<'_> {
    fn drop(&mut self) {
        self.context.charge_quotas(self.tokens);
    }
}

impl Sink for FlightSink<'_> {
    fn report(&mut self, event: UpstreamEvent<'_>) {
        match event {
            UpstreamEvent::Head(head) => {
                self.has_head = true;
                self.lead.set_head(head);
            }
            UpstreamEvent::Data(bytes, tokens) => {
                if tokens > 0 {
                    self.first_token_us
                        .get_or_insert_with(|| elapsed_us(&self.context.stopwatch));
                }
                self.tokens += tokens;
                self.lead.push(bytes);
            }
            // Tokens already delivered stay charged, whichever server continues.
            _ if self.first_token_us.is_some() => {}
            UpstreamEvent::Sent => self.tokens = self.prompt_tokens,
            UpstreamEvent::Failed => self.tokens = 0,
        }
    }

    fn capacity(&mut self) -> Option<BoxFuture<'_, ()>> {
        (self.form != Form::Text && !self.lead.has_capacity())
            .then(|| self.lead.capacity(LAG_MAX).boxed())
    }
}

impl FlightSink<'_> {
    /// The error that ends the flight. The readers of a relayed response get the server's own error first.
    fn error_of(&self, failure: Failure, is_named: bool) -> ProcessError {
        let rejection = match failure {
            Failure::Error(error) => return error,
            Failure::Rejected(rejection) => rejection,
        };
        if self.form != Form::Text && !self.has_head {
            self.lead.set_head(ResponseHead::new(
                rejection.status,
                &rejection.headers,
                BodyKind::Whole,
                None,
            ));
            self.lead.push(rejection.body());
        } else if self.form != Form::Text {
            let name = if is_named { "event: error\n" } else { "" };
            // An error response may have several lines.
            let body = rejection
                .body()
                .to_vec()
                .into_iter()
                .filter(|byte| !b"\r\n".contains(byte));
            self.lead.push(
                [
                    name.as_bytes(),
                    b"data: ",
                    &body.collect::<Vec<_>>(),
                    b"\n\n",
                ]
                .concat(),
            );
        }
        if rejection.status.is_server_error() {
            // This reason is logged, and the server's message may quote the prompt.
            let reason = format!("its server responded with {}", rejection.status);
            return ProcessError::Model { reason };
        }
        let reason = rejection.message();
        ProcessError::Refused { reason }
    }
}

impl RequestContext {
    /// Computes the response for all identical requests on the model servers. Whatever happens,
    /// `lead` is settled when this returns or is dropped.
    pub(super) async fn compute_upstream(mut self, servers: Arc<Servers>, lead: Lead) {
        let abandoned = lead.abandoned();
        let extension = std::mem::take(&mut self.extension);
        let (raw, form) = match extension {
            Extension::Relay(request) if request.is_stream() => {
                let wants_usage = request.wants_usage();
                (*request, Form::Events { wants_usage })
            }
            Extension::Relay(request) => (*request, Form::Whole),
            Extension::Request(request) => (*request, Form::Text),
            _ => (
                RawRequest::of(
                    &servers.card().name,
                    &self.request.prompt,
                    &self.request.sampling,
                ),
                Form::Text,
            ),
        };
        let result = tokio::select! {
            biased;
            result = self.call_servers(&servers, raw, form, &lead) => result,
            // A private relay runs in its reader's task, and is dropped with it.
            () = abandoned.cancelled(), if form == Form::Text || !lead.is_private() => return self.inner.recorder.cancelled(),
        };
        let (completed, first_token_us) = match result {
            Ok(result) => result,
            Err(error) => return lead.finish(Err(error)),
        };
        if completed.is_failed {
            lead.push(completed.last);
            let reason = "its server ended the stream as failed".to_owned();
            return lead.finish(Err(ProcessError::Model { reason }));
        }
        if completed.is_cacheable && self.is_kept {
            self.keep_response(&completed.output).boxed().await;
        }
        lead.push(completed.last);
        lead.finish(Ok(FlightResult::computed(completed.output, first_token_us)));
    }

    /// Waits for a slot of the request's model, and then for one of the node.
    async fn enter(
        &self,
        servers: &Servers,
        raw: &RawRequest,
        request: SlotRequest,
    ) -> Result<Vec<GenerationPermit>, ProcessError> {
        let node = &self.inner.admission;
        let mut permits = Vec::new();
        // Without a server, the request fails soon anyway.
        if let capacity @ 1.. = servers.capacity(&raw.model)
            && raw.server.is_none()
        {
            permits.push(
                node.of_model(&raw.model, capacity)
                    .enter(&self.service, request)
                    .await?,
            );
        }
        permits.push(node.enter(&self.service, request).await?);
        Ok(permits)
    }

    /// The `cache_salt` that the servers get.
    fn salt_for(&self, raw: &RawRequest) -> Result<String, ProcessError> {
        let cluster = &self.inner.cluster;
        let own = self.request.cache_salt.as_deref();
        let prompts = cluster.prompts();
        let mut salt = match prompts.named_salt(&self.service, own.unwrap_or_default()) {
            Some(salt) => salt,
            None => server_salt(&cluster.services().domain(&self.service, own)?.effective),
        };
        if raw.keep.as_ref().is_some_and(|it| it.is_in_memory) {
            salt.push_str(IN_MEMORY_SUFFIX);
        }
        Ok(salt)
    }

    /// Returns the servers' response and the time to its first token.
    #[boxed]
    async fn call_servers(
        &self,
        servers: &Servers,
        raw: RawRequest,
        form: Form,
        lead: &Lead,
    ) -> Result<(Completed, u64), ProcessError> {
        let work = Work {
            prompt_tokens: to_u64(raw.prompt_tokens()),
            output_tokens: self.output_tokens_max(),
        };
        let permits = self.enter(servers, &raw, self.slot_request(work)).await?;
        let started_us = elapsed_us(&self.stopwatch);
        self.inner
            .recorder
            .generations_started
            .fetch_add(1, Ordering::Relaxed);
        let salt = self.salt_for(&raw)?;
        let api = raw.api;
        let request = UpstreamRequest {
            raw,
            form,
            salt: &salt,
            tenant: Some((&self.inner.cluster, &self.service)),
            is_reproducible: self.request.sampling.is_reproducible(),
            is_kept: self.is_kept,
            may_store: self.request.cache != CacheControl::NoStore,
        };
        let mut sink = FlightSink {
            context: self,
            lead,
            form,
            prompt_tokens: work.prompt_tokens,
            tokens: 0,
            first_token_us: None,
            has_head: false,
        };
        let completed = match servers.generate(request, &mut sink).await {
            Ok(completed) => completed,
            Err(failure) => {
                // Free the slots before the client can see the failure.
                drop(permits);
                return Err(sink.error_of(failure, !api.has_choices()));
            }
        };
        let response = &completed.output;
        // If the server reports no usage, the estimate is charged.
        if response.prompt_tokens > 0 {
            let computed = response.prompt_tokens - response.reused_tokens;
            sink.tokens = u64::from(computed) + u64::from(response.completion_tokens);
        }
        let finished_us = elapsed_us(&self.stopwatch);
        // Without a stream, all the time is counted as decoding.
        let decoding_us = sink.first_token_us.unwrap_or(started_us);
        let spent = Spent {
            prompt_tokens: work.prompt_tokens,
            prefill: Duration::from_micros(decoding_us.saturating_sub(started_us)),
            output_tokens: response.completion_tokens.into(),
            decode: Duration::from_micros(finished_us.saturating_sub(decoding_us)),
            is_complete: true,
        };
        if api.uses_engine() {
            permits.into_iter().for_each(|permit| permit.done(&spent));
        }
        Ok((completed, sink.first_token_us.unwrap_or(finished_us)))
    }
}
