//! One request's response stream: pieces of text, then the complete response with its cache outcome.
//!
//! The stream enforces the request's own deadline and records its statistics exactly once, wherever the response came from.
//! Dropping the stream cancels the request.

use std::sync::Arc;
use std::time::Duration;

use ultrakv_actors::clock::{Deadline, Stopwatch};

use crate::backend::{Model, Placement};
use crate::process::Inner;
use crate::process::conversation::Conversation;
use crate::process::error::ProcessError;
use crate::process::flight::{FlightResult, Progress, Subscription};
use crate::process::generate::elapsed_us;
use crate::process::output::{CacheUse, ModelOutput, ProcessOutcome};
use crate::service_actor::RequestOutcome;

/// An event of a response stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProcessEvent {
    /// The next piece of generated text; never empty.
    Delta(String),
    /// The last event: the complete result.
    Done(ProcessOutcome),
}

/// The response stream of one request.
pub struct ProcessStream {
    inner: Arc<Inner>,
    service: String,
    deadline: Deadline,
    /// If set, every piece of the response moves the stream's deadline this far ahead.
    silence_max: Option<Duration>,
    stopwatch: Stopwatch,
    source: Source,
    first_us: Option<u64>,
    /// The conversation that the response is appended to.
    conversation: Option<Conversation>,
    /// The model server that gave the first event.
    pub(crate) placement: Option<Placement>,
}

/// The source and delivery state of the response.
enum Source {
    /// The response was found in the response cache.
    Stored(Arc<ModelOutput>),
    /// The response was found in the response cache, and its text has been delivered.
    Delivered(Arc<ModelOutput>),
    /// The response is being computed.
    Flight {
        subscription: Subscription,
        follows: bool,
    },
    /// The final result or an error has been delivered; nothing follows.
    Ended,
}

impl ProcessStream {
    /// Creates a stream that is not yet attached to a cached response or a running computation.
    pub(super) fn new(
        inner: Arc<Inner>,
        service: &str,
        deadline: Deadline,
        stopwatch: Stopwatch,
    ) -> Self {
        let service = service.to_owned();
        Self {
            inner,
            service,
            deadline,
            stopwatch,
            source: Source::Ended,
            first_us: None,
            silence_max: None,
            conversation: None,
            placement: None,
        }
    }

    /// Whether the response is known to be cached, or computed for another request.
    pub(crate) const fn is_shared(&self) -> bool {
        !matches!(self.source, Source::Flight { follows: false, .. })
    }

    /// Turns the remaining deadline into an idle timeout between pieces, if model servers generate the response. The embedded engine keeps
    /// its deadline, which bounds the CPU time of a request.
    pub(crate) fn keep_flowing(&mut self) {
        if let Model::Servers(_) = self.inner.model {
            self.silence_max = Some(self.inner.clock.remaining(self.deadline));
        }
    }

    /// Makes the stream append the response to a conversation before it ends.
    pub(super) fn set_conversation(&mut self, conversation: Conversation) {
        self.conversation = Some(conversation);
    }

    pub(super) fn set_cached(&mut self, output: ModelOutput) {
        self.source = Source::Stored(Arc::new(output));
    }

    pub(super) fn follow(&mut self, subscription: Subscription) {
        self.source = Source::Flight {
            subscription,
            follows: true,
        };
    }

    pub(super) fn wait_for(&mut self, subscription: Subscription) {
        self.source = Source::Flight {
            subscription,
            follows: false,
        };
    }

    /// Waits for the next piece of the response, or its end.
    ///
    /// # Errors
    /// What the computation failed with, or [`ProcessError::Deadline`]. After the end or an error
    /// there is nothing more: [`ProcessError::Lost`].
    pub async fn next(&mut self) -> Result<ProcessEvent, ProcessError> {
        let next = match self.advance().await {
            Ok(ProcessEvent::Done(outcome)) => self.add(outcome).await.map(ProcessEvent::Done),
            next => next,
        };
        match &next {
            Ok(ProcessEvent::Delta(_)) => {
                if let Some(silence_max) = self.silence_max {
                    self.deadline = self.inner.clock.deadline(silence_max);
                }
                let stopwatch = self.stopwatch;
                self.first_us.get_or_insert_with(|| elapsed_us(&stopwatch));
            }
            Ok(ProcessEvent::Done(outcome)) => self.count_success(outcome),
            Err(error) => self.count_failure(error),
        }
        next
    }

    /// Waits for the complete result, discarding the pieces.
    ///
    /// # Errors
    /// As [`ProcessStream::next`].
    pub async fn whole(mut self) -> Result<ProcessOutcome, ProcessError> {
        loop {
            if let ProcessEvent::Done(outcome) = self.next().await? {
                return Ok(outcome);
            }
        }
    }

    async fn add(&mut self, outcome: ProcessOutcome) -> Result<ProcessOutcome, ProcessError> {
        if let Some(conversation) = self.conversation.take() {
            conversation.add(&self.inner, outcome.text()).await?;
        }
        Ok(outcome)
    }

    async fn advance(&mut self) -> Result<ProcessEvent, ProcessError> {
        match &mut self.source {
            Source::Ended => Err(ProcessError::Lost),
            Source::Stored(output) => {
                let output = Arc::clone(output);
                self.source = Source::Delivered(Arc::clone(&output));
                if output.text.is_empty() {
                    return Ok(self.done_from_stored(output));
                }
                Ok(ProcessEvent::Delta(output.text.clone()))
            }
            Source::Delivered(output) => {
                let output = Arc::clone(output);
                Ok(self.done_from_stored(output))
            }
            Source::Flight {
                subscription,
                follows,
            } => {
                let follows = *follows;
                let remaining = self.inner.clock.remaining(self.deadline);
                let next = tokio::time::timeout(remaining, subscription.next()).await;
                if self.placement.is_none() {
                    self.placement = subscription.placement();
                }
                match next {
                    Err(_elapsed) => Err(ProcessError::Deadline),
                    Ok(Err(error)) => Err(error),
                    Ok(Ok(Progress::Delta(text))) => Ok(ProcessEvent::Delta(text)),
                    Ok(Ok(Progress::Done(result))) => Ok(self.done_from_flight(result, follows)),
                }
            }
        }
    }

    fn done_from_stored(&self, output: Arc<ModelOutput>) -> ProcessEvent {
        let latency_us = elapsed_us(&self.stopwatch);
        ProcessEvent::Done(ProcessOutcome {
            cache: CacheUse::Response,
            coalesced: false,
            reused_tokens: output.prompt_tokens,
            computed_tokens: 0,
            first_token_us: self.first_us.unwrap_or(latency_us),
            latency_us,
            answer: output,
        })
    }

    /// Builds the final event. The request that started the computation reports what was computed; one that joined reports a response hit.
    fn done_from_flight(&self, result: FlightResult, follows: bool) -> ProcessEvent {
        let FlightResult {
            output,
            cache,
            first_token_us,
        } = result;
        let latency_us = elapsed_us(&self.stopwatch);
        let prompt_tokens = output.prompt_tokens;
        let found = follows || cache == CacheUse::Response;
        let reused_tokens = if found {
            prompt_tokens
        } else {
            output.reused_tokens
        };
        let first_us = self.first_us.unwrap_or(latency_us);
        ProcessEvent::Done(ProcessOutcome {
            cache: if found { CacheUse::Response } else { cache },
            coalesced: follows,
            reused_tokens,
            computed_tokens: prompt_tokens.saturating_sub(reused_tokens),
            // The first token may have no text, so the generating thread's time is more accurate.
            first_token_us: if follows {
                first_us
            } else {
                first_token_us.min(first_us)
            },
            latency_us,
            answer: output,
        })
    }

    fn count_success(&mut self, outcome: &ProcessOutcome) {
        self.source = Source::Ended;
        // The target is documented for use in `log.level`, so it does not follow the module path.
        tracing::debug!(
            target: "ultrakv_gateway::process",
            service = self.service,
            cache = outcome.cache.name(),
            reused_tokens = outcome.reused_tokens,
            computed_tokens = outcome.computed_tokens,
            latency_us = outcome.latency_us,
            "answered"
        );
        self.inner
            .recorder
            .record_success(outcome, self.inner.clock.now());
        let ended = RequestOutcome::Succeeded {
            cache: outcome.cache,
            reused: outcome.reused_tokens,
            computed: outcome.computed_tokens,
            generated: outcome.output().completion_tokens,
        };
        self.inner.services.ended(&self.service, ended);
    }

    fn count_failure(&mut self, error: &ProcessError) {
        if matches!(self.source, Source::Ended) {
            return;
        }
        // This also drops the subscription to the flight, because the stream is not read after an error.
        self.source = Source::Ended;
        self.inner.recorder.failed(error);
        self.inner
            .services
            .ended(&self.service, RequestOutcome::Failed);
    }
}

impl Drop for ProcessStream {
    fn drop(&mut self) {
        if !matches!(self.source, Source::Ended) {
            self.inner.recorder.record_abandoned();
            self.inner
                .services
                .ended(&self.service, RequestOutcome::Failed);
        }
    }
}
