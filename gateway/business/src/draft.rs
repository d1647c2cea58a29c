//! Has the model write a text, for every service. Its reasoning and an enclosing fence are removed, a text that meets a limit is
//! marked as unfinished, and an empty one is an error.

use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderMap;
use ultrakv_actors::clock::{Clock, Deadline, Stopwatch};
use ultrakv_base::to_micros;
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_inference::api::events::keep_flowing;
use ultrakv_gateway_inference::backend::{ChatMessage, ChatRole};
use ultrakv_gateway_inference::process::{
    CacheControl, CacheUse, Finish, InferenceApi, KeepHints, ModelOutput, Priority, ProcessError,
    ProcessEvent, ProcessOutcome, ProcessRequest, ProcessStream, Processor, Prompt, Sampling,
};
use ultrakv_services::draft::{Cleaner, clean, opened_thinking};

use crate::references;
use crate::task::Fault;
use crate::warning::{CUT_BY_LENGTH, CUT_BY_TIME, PLACEHOLDER, Warning};

/// The tokens that a text may take for each word that it should have, and beyond. Models overshoot, and a Spanish word takes two.
const TOKENS_PER_WORD: u32 = 4;
const SPARE_TOKENS: u32 = 256;
/// The most time that is kept back for storing and sending a text that the deadline cut off.
const FINISHING_TIME: Duration = Duration::from_secs(5);

/// The model as the services use it.
#[derive(Clone)]
pub(crate) struct Drafter {
    pub(crate) processor: Processor,
    pub(crate) clock: Clock,
    /// Whether the model follows no instructions. Its text ends only at the limit, which is then no fault.
    pub(crate) is_placeholder: bool,
    /// Whether the operator has chosen the model. Otherwise it is the toy, which must not stand in for a real one.
    pub(crate) is_named: bool,
    /// Whether requests wait for a generation slot until their deadline.
    pub(crate) is_background: bool,
}

/// A generated text.
pub(crate) struct Draft {
    pub(crate) text: String,
    pub(crate) outcome: ProcessOutcome,
    pub(crate) warning: Option<Warning>,
}

pub(crate) enum DraftError {
    Process(ProcessError),
    /// The prompt does not fit the model's context, and has the reference documents with these names.
    References(ProcessError, String),
    Empty,
}

impl DraftError {
    /// Names the reference documents in the system text, if they may be the cause.
    pub(crate) fn with_references(self, system: Option<&str>) -> Self {
        let is_too_long = |error: &ProcessError| match error {
            ProcessError::Refused { reason } => ["context", "max_model_len", "model length"]
                .iter()
                .any(|it| reason.contains(it)),
            error => matches!(error, ProcessError::PromptTooLong { .. }),
        };
        match (self, system.and_then(references::named_in)) {
            (Self::Process(error), Some(names)) if is_too_long(&error) => {
                Self::References(error, names)
            }
            (error, _) => error,
        }
    }
}

pub(crate) enum DraftEvent {
    /// The next piece of text; empty if a token is held back.
    Text(String),
    /// The end: the text that was held back, and the whole.
    Done(String, Draft),
}

/// A text that is being written.
pub(crate) struct Drafting {
    drafter: Drafter,
    caller: Caller,
    request: ProcessRequest,
    deadline: Deadline,
    /// The headers of a client that reads a stream.
    pub(crate) streams_to: Option<HeaderMap>,
    pub(crate) may_be_empty: bool,
    stream: Option<ProcessStream>,
    /// Whether the model servers are asked to skip the reasoning.
    skips_thinking: bool,
    cleaner: Cleaner,
    pieces: u32,
    stopwatch: Stopwatch,
}

impl Drafter {
    /// The limit on a text's tokens: the caller's, or one that fits the words that it should have.
    pub(crate) fn tokens_max(&self, max_length: Option<u32>, target_words: Option<u32>) -> u32 {
        let limits = self.processor.limits();
        let fitting = target_words.map(|words| {
            if self.is_placeholder {
                words
            } else {
                words
                    .saturating_mul(TOKENS_PER_WORD)
                    .saturating_add(SPARE_TOKENS)
            }
        });
        let tokens = max_length.or(fitting).unwrap_or(limits.max_length_default);
        tokens.clamp(1, limits.max_length_max)
    }

    /// The request for a prompt. The system text comes first, so that the requests of a service share its keys and values.
    pub(crate) fn request(
        &self,
        system: Option<String>,
        prompt: String,
        sampling: Sampling,
    ) -> Result<ProcessRequest, ProcessError> {
        if !self.is_named {
            return Err(ProcessError::ModelUnnamed);
        }
        let messages = [(ChatRole::System, system), (ChatRole::User, Some(prompt))];
        let messages = messages.into_iter().filter_map(|(role, content)| {
            Some(ChatMessage {
                role,
                content: content?,
                name: None,
            })
        });
        Ok(ProcessRequest {
            api: InferenceApi::Process,
            prompt: self
                .processor
                .conversation_without_thinking(messages.collect())?,
            sampling,
            session_id: None,
            priority: Priority::default(),
            cache_salt: None,
            cache: CacheControl::Normal,
            hints: KeepHints::default(),
        })
    }

    pub(crate) fn begin(
        &self,
        caller: &Caller,
        request: ProcessRequest,
        mut deadline: Deadline,
    ) -> Drafting {
        if !self.is_placeholder {
            let left = self.clock.remaining(deadline);
            deadline = self
                .clock
                .deadline(left.saturating_sub(FINISHING_TIME.min(left / 10)));
        }
        Drafting {
            drafter: self.clone(),
            caller: caller.clone(),
            request,
            deadline,
            streams_to: None,
            may_be_empty: self.is_placeholder,
            stream: None,
            skips_thinking: true,
            cleaner: Cleaner::default(),
            pieces: 0,
            stopwatch: self.clock.stopwatch(),
        }
    }
}

impl Drafting {
    pub(crate) async fn next(&mut self) -> Result<DraftEvent, DraftError> {
        loop {
            let (outcome, warning) = match self.next_of_model().await {
                Ok(ProcessEvent::Delta(piece)) => {
                    self.pieces = self.pieces.saturating_add(1);
                    return Ok(DraftEvent::Text(self.cleaner.push(&piece).to_owned()));
                }
                Ok(ProcessEvent::Done(outcome)) => {
                    let is_cut = outcome.output().finish == Finish::Length;
                    (outcome, is_cut.then_some(CUT_BY_LENGTH))
                }
                Err(ProcessError::Deadline)
                    if !self.drafter.is_placeholder
                        && !clean(self.cleaner.output()).trim().is_empty() =>
                {
                    (self.outcome_so_far(), Some(CUT_BY_TIME))
                }
                Err(ProcessError::Refused { reason })
                    if self.pieces == 0 && self.relax(&reason) =>
                {
                    continue;
                }
                Err(error) => return Err(DraftError::Process(error)),
            };
            let text = clean(self.cleaner.output());
            if text.trim().is_empty() && !self.may_be_empty {
                if outcome.cache != CacheUse::Response || !self.request.cache.reads() {
                    return Err(DraftError::Empty);
                }
                // Otherwise the cached output would fail every retry.
                self.request.cache = CacheControl::NoCache;
                self.stream = None;
                continue;
            }
            let warning = self
                .drafter
                .is_placeholder
                .then_some(PLACEHOLDER)
                .or(warning);
            let rest = self.cleaner.rest(&text).to_owned();
            return Ok(DraftEvent::Done(
                rest,
                Draft {
                    text,
                    outcome,
                    warning,
                },
            ));
        }
    }

    /// Writes the whole text. `progressed` receives the share of the limit that is used.
    pub(crate) async fn whole(mut self, progressed: impl Fn(f64)) -> Result<Draft, DraftError> {
        let limit = f64::from(self.request.sampling.tokens_max.unwrap_or(u32::MAX));
        loop {
            match self.next().await? {
                DraftEvent::Text(_) => progressed((f64::from(self.pieces) / limit).min(1.0)),
                DraftEvent::Done(_, draft) => return Ok(draft),
            }
        }
    }

    async fn next_of_model(&mut self) -> Result<ProcessEvent, ProcessError> {
        if let Some(stream) = &mut self.stream {
            return stream.next().await;
        }
        let Drafter {
            processor,
            is_background,
            ..
        } = &self.drafter;
        let caller = &self.caller;
        let request = self.request.clone();
        let deadline = self.deadline;
        let mut stream = match (self.skips_thinking, is_background) {
            (true, _) => {
                processor
                    .open_without_thinking(caller, request, deadline, *is_background)
                    .await?
            }
            (false, true) => processor.open_unhurried(caller, request, deadline).await?,
            (false, false) => processor.open(caller, request, deadline).await?,
        };
        if let Some(headers) = &self.streams_to {
            keep_flowing(&mut stream, headers);
        }
        self.cleaner = Cleaner::default();
        self.pieces = 0;
        if let Prompt::Rendered(prompt) = &self.request.prompt {
            self.cleaner
                .push(opened_thinking(prompt).unwrap_or_default());
        }
        self.stream.insert(stream).next().await
    }

    /// Removes from the request what a server has refused, and returns whether there was any such thing. If the limit does not fit
    /// the server's context, then the context is the lower limit.
    fn relax(&mut self, reason: &str) -> bool {
        self.stream = None;
        if reason.contains("chat_template_kwargs") {
            return std::mem::take(&mut self.skips_thinking);
        }
        let is_too_long = ["context length", "max_model_len"]
            .iter()
            .any(|it| reason.contains(it));
        is_too_long && self.request.sampling.tokens_max.take().is_some()
    }

    /// The outcome of a generation that was cut off, which reported no usage.
    fn outcome_so_far(&self) -> ProcessOutcome {
        let output = ModelOutput {
            text: self.cleaner.output().to_owned(),
            prompt_tokens: 0,
            completion_tokens: self.pieces,
            finish: Finish::Length,
            reused_tokens: 0,
        };
        ProcessOutcome {
            answer: Arc::new(output),
            cache: CacheUse::None,
            coalesced: false,
            reused_tokens: 0,
            computed_tokens: 0,
            first_token_us: 0,
            latency_us: to_micros(self.stopwatch.elapsed()),
        }
    }
}

impl From<DraftError> for Fault {
    fn from(error: DraftError) -> Self {
        let error = match error {
            DraftError::Process(error) => error,
            DraftError::References(error, names) => {
                let detail =
                    format!("{error}; the prompt begins with the reference documents {names}");
                return Self::new(error.code(), detail).hint(
                    "shorten or delete a reference document, or use a model with a longer context",
                );
            }
            DraftError::Empty => return Self::new("text_empty", "the model wrote no text"),
        };
        if let ProcessError::Model { reason } = &error {
            tracing::error!(code = "generation_failed", %reason, "the model failed to generate a document");
        }
        Self {
            retry_after_s: error.retry_after_s(),
            ..Self::new(error.code(), error.to_string())
        }
    }
}
