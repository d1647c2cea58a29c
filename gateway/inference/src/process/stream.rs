//! One request's response stream: pieces of text, then the complete response with its cache outcome.
//!
//! The stream enforces the request's own deadline and records its statistics exactly once, wherever the response came from.
//! Dropping the stream cancels the request.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Sleep;
use ultrakv_actors::clock::{Clock, Deadline, Stopwatch};
use ultrakv_gateway_core::edge::spans::RequestSpan;

use crate::backend::{Model, ResponseHead};
use crate::process::conversation::Conversation;
use crate::process::error::ProcessError;
use crate::process::flight::{FlightResult, Progress, Subscription};
use crate::process::generate::elapsed_us;
use crate::process::output::{CacheUse, ModelOutput, ProcessOutcome};
use crate::process::{Inner, span};
use crate::service_actor::RequestOutcome;

/// An event of a response stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ProcessEvent {
    /// The next piece of generated text; never empty.
    Delta(String),
    /// The last event: the complete result.
    Done(ProcessOutcome),
}

/// As [`ProcessEvent`], for a relayed response, whose pieces need not be text.
pub(crate) enum Piece {
    Bytes(Vec<u8>),
    Done(ProcessOutcome),
}

/// The response stream of one request.
pub struct ProcessStream {
    inner: Arc<Inner>,
    service: String,
    deadline: Deadline,
    /// If set, every piece of the response moves the stream's deadline this far ahead.
    silence_max: Option<Duration>,
    /// The timer, and the deadline that it is set to. It is set again only when it fires, so that a piece costs no timer.
    timer: Option<(Pin<Box<Sleep>>, Deadline)>,
    stopwatch: Stopwatch,
    source: Source,
    first_us: Option<u64>,
    pub(super) span: Option<RequestSpan>,
    /// The conversation that the response is appended to.
    conversation: Option<Conversation>,
    /// The beginning of a relayed response; `None` for one from the cache.
    pub(crate) head: Option<Arc<ResponseHead>>,
    /// A computation that no other request can join runs in its reader's task. The lock only keeps the stream `Sync`.
    computation: Mutex<Option<BoxFuture<'static, ()>>>,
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
            span: None,
            silence_max: None,
            timer: None,
            conversation: None,
            head: None,
            computation: Mutex::new(None),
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

    pub(super) fn drive(&mut self, computation: BoxFuture<'static, ()>) {
        *self.computation.get_mut() = Some(computation);
    }

    fn cancel_computation(&mut self) {
        if self.computation.get_mut().take().is_some() {
            self.inner.recorder.cancelled();
        }
    }

    /// Waits for the next piece of the response, or its end.
    ///
    /// # Errors
    /// What the computation failed with, or [`ProcessError::Deadline`]. After the end or an error
    /// there is nothing more: [`ProcessError::Lost`].
    pub async fn next(&mut self) -> Result<ProcessEvent, ProcessError> {
        match self.next_piece().await? {
            Piece::Bytes(text) => String::from_utf8(text)
                .map(ProcessEvent::Delta)
                .map_err(|_| ProcessError::Lost),
            Piece::Done(outcome) => Ok(ProcessEvent::Done(outcome)),
        }
    }

    pub(crate) async fn next_piece(&mut self) -> Result<Piece, ProcessError> {
        let next = match self.advance().await {
            Ok(Piece::Done(outcome)) => self.add(outcome).await.map(Piece::Done),
            next => next,
        };
        match &next {
            Ok(Piece::Bytes(_)) => {
                if let Some(silence_max) = self.silence_max {
                    self.deadline = self.inner.clock.deadline(silence_max);
                }
                let stopwatch = self.stopwatch;
                self.first_us.get_or_insert_with(|| elapsed_us(&stopwatch));
            }
            Ok(Piece::Done(outcome)) => self.count_success(outcome),
            Err(error) => self.count_failure(error),
        }
        next
    }

    /// Waits for the complete result, discarding the pieces.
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

    async fn advance(&mut self) -> Result<Piece, ProcessError> {
        match &mut self.source {
            Source::Ended => Err(ProcessError::Lost),
            Source::Stored(output) => {
                let output = Arc::clone(output);
                self.source = Source::Delivered(Arc::clone(&output));
                if output.text.is_empty() {
                    return Ok(self.done_from_stored(output));
                }
                Ok(Piece::Bytes(output.text.clone().into()))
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
                let computation = self.computation.get_mut();
                let next = async {
                    let computed = std::future::poll_fn(|context| {
                        poll_computation(computation, subscription, context)
                    });
                    match computed.await {
                        Some(progress) => progress,
                        None => subscription.next().await,
                    }
                };
                let next = tokio::select! {
                    biased;
                    next = next => next,
                    () = until(self.deadline, &self.inner.clock, &mut self.timer) => Err(ProcessError::Deadline),
                };
                if self.head.is_none() && self.first_us.is_none() {
                    self.head = subscription.head();
                }
                match next? {
                    Progress::Delta(text) => Ok(Piece::Bytes(text)),
                    Progress::Done(result) => Ok(self.done_from_flight(result, follows)),
                }
            }
        }
    }

    fn done_from_stored(&self, output: Arc<ModelOutput>) -> Piece {
        let latency_us = elapsed_us(&self.stopwatch);
        Piece::Done(ProcessOutcome {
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
    fn done_from_flight(&self, result: FlightResult, follows: bool) -> Piece {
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
        Piece::Done(ProcessOutcome {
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
        if let Some(span) = self.span.take() {
            span::count(&span, outcome);
        }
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
        // The status of a response that has begun does not show the failure.
        let has_begun =
            self.first_us.is_some() && self.head.as_ref().is_none_or(|it| it.status.is_success());
        if let Some(span) = self.span.take()
            && has_begun
        {
            span.fail(error.code());
        }
        // This also drops the subscription to the flight, because the stream is not read after an error.
        self.source = Source::Ended;
        self.cancel_computation();
        self.inner.recorder.failed(error);
        self.inner
            .services
            .ended(&self.service, RequestOutcome::Failed);
    }
}

/// Waits for a deadline, with a timer that may be set to an earlier one.
async fn until(deadline: Deadline, clock: &Clock, timer: &mut Option<(Pin<Box<Sleep>>, Deadline)>) {
    loop {
        let set = || {
            (
                Box::pin(tokio::time::sleep(clock.remaining(deadline))),
                deadline,
            )
        };
        let (sleep, set_to) = timer.get_or_insert_with(set);
        sleep.await;
        if *set_to == deadline {
            return;
        }
        *timer = None;
    }
}

/// Runs a computation until it has produced something; `None` once it has ended.
fn poll_computation(
    computation: &mut Option<BoxFuture<'static, ()>>,
    subscription: &mut Subscription,
    context: &mut Context<'_>,
) -> Poll<Option<Result<Progress, ProcessError>>> {
    if computation
        .as_mut()
        .is_none_or(|it| it.as_mut().poll(context).is_ready())
    {
        *computation = None;
        return Poll::Ready(None);
    }
    subscription
        .unread()
        .map_or(Poll::Pending, |progress| Poll::Ready(Some(progress)))
}

impl Drop for ProcessStream {
    fn drop(&mut self) {
        if !matches!(self.source, Source::Ended) {
            self.cancel_computation();
            self.inner.recorder.record_abandoned();
            self.inner
                .services
                .ended(&self.service, RequestOutcome::Failed);
        }
    }
}
