//! Document generation by the model. The text is stored as Markdown.
//!
//! The service's own text comes first in the prompt, so that all its prompts share a prefix. Identical requests produce identical
//! prompts, so a repeated document is a cache hit on any node.

use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use ultrakv_actors::clock::{Clock, Deadline};
use ultrakv_config::Settings;
use ultrakv_gateway_core::auth::{Caller, Payer};
use ultrakv_gateway_inference::process::{
    CacheControl, CacheUse, Priority, ProcessError, ProcessRequest, Processor, Sampling,
};
use ultrakv_services::draft;
use ultrakv_services::export::{DocumentType, FileFormat, Format, Locale};

use super::error::TaskError;
use super::render::Rendering;
use super::task_record::Fault;
use super::work::{Job, OutputFile, Stop, TaskOutput, Work};
use crate::draft::{Draft, DraftError, Drafter};
use crate::references::References;
use crate::warning;

/// The task kind of document generation.
pub const DOCUMENT: &str = "document";
/// How long writing one document may take, including the wait for a generation slot.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// The first backoff when the generation queue is full; each further one is twice as long.
const BUSY_WAIT: Duration = Duration::from_millis(500);
/// The longest backoff when the generation queue is full.
const BUSY_WAIT_MAX: Duration = Duration::from_secs(15);
/// The share of a document's progress that is generation; the rest is rendering its file.
const WRITING_PART: f64 = 0.95;

/// The words that a document's default limit has space for.
const DOCUMENT_WORDS: u32 = 1_000;

/// The request for a document.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Order {
    /// The system text that every prompt of the service begins with.
    #[serde(default)]
    pub system: Option<String>,
    /// The prompt that describes the document's subject.
    pub prompt: String,
    /// The document's title.
    pub title: String,
    /// The output format.
    #[serde(default = "markdown")]
    pub format: Format,
    /// The document type.
    #[serde(default)]
    pub document_type: Option<DocumentType>,
    /// The document's language, as a language tag.
    #[serde(default)]
    pub language: Option<String>,
    /// The most tokens to generate for the document.
    #[serde(default)]
    pub max_length: Option<u32>,
    /// The sampling temperature; 0 is greedy.
    #[serde(default)]
    pub temperature: Option<f64>,
    /// The generation's priority: 1 goes first, 5 last.
    #[serde(default)]
    pub priority: Option<u8>,
    /// The caller whose quotas are charged for the computed tokens.
    #[serde(default)]
    pub payer: Option<Payer>,
}

const fn markdown() -> Format {
    Format::Markdown
}

/// An [`Order`] with the options that it has no field for. A stored order is read as one.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct FullOrder {
    pub(crate) system: Option<String>,
    pub(crate) prompt: String,
    pub(crate) title: String,
    /// Whether the title that the text gives itself replaces `title`.
    pub(crate) prefers_heading: bool,
    /// Markdown by default.
    pub(crate) format: Option<FileFormat>,
    pub(crate) document_type: Option<DocumentType>,
    pub(crate) language: Option<String>,
    pub(crate) locale: Locale,
    pub(crate) max_length: Option<u32>,
    pub(crate) temperature: Option<f64>,
    pub(crate) priority: Option<u8>,
    pub(crate) payer: Option<Payer>,
    #[serde(flatten, with = "super::stored_cache")]
    pub(crate) cache: CacheControl,
}

/// A document that the model generated.
#[derive(Clone, Debug)]
pub struct Written {
    /// The model's text.
    pub text: String,
    /// The document's metadata and token usage, as JSON.
    pub facts: Value,
    /// The document's files: the Markdown text, and the requested format if that is another.
    pub files: Vec<OutputFile>,
}

/// Generates documents with the model.
#[derive(Clone)]
pub struct Writer {
    drafter: Drafter,
    /// Whether a used-up quota is returned as an error, so that the caller can defer the task, instead of waited out.
    defers_on_quota: bool,
}

impl Writer {
    /// Creates a writer for background tasks, whose requests wait for a generation slot until their deadline.
    #[must_use]
    pub const fn new(processor: Processor, clock: Clock) -> Self {
        let drafter = Drafter {
            processor,
            clock,
            is_placeholder: false,
            is_named: true,
            is_background: true,
        };
        Self {
            drafter,
            defers_on_quota: false,
        }
    }

    /// Refuses to write if these settings name no model, and marks each document as a placeholder if they name a toy.
    #[must_use]
    pub fn with_settings(mut self, settings: &Settings) -> Self {
        self.drafter.is_placeholder = warning::is_placeholder(settings);
        self.drafter.is_named = settings.model.is_named();
        self
    }

    /// Configures the document writer for interactive requests, which fail at once if the wait would be too long.
    #[must_use]
    pub fn awaited(mut self) -> Self {
        self.drafter.is_background = false;
        self
    }

    pub(crate) const fn drafter(&self) -> &Drafter {
        &self.drafter
    }

    /// Writes a document for a service. `progressed` receives the progress, 0..1.
    ///
    /// # Errors
    /// If the model or the format rejects the input, or the deadline passes. A full queue is an error only for interactive
    /// requests; others wait.
    pub async fn write(
        &self,
        service: &str,
        order: &Order,
        deadline: Deadline,
        progressed: impl Fn(f64) + Send + Sync,
    ) -> Result<Written, Fault> {
        let order = order.clone();
        let full = FullOrder {
            system: order.system,
            prompt: order.prompt,
            title: order.title,
            format: Some(order.format.into()),
            document_type: order.document_type,
            locale: Locale::new(order.language.clone(), None),
            language: order.language,
            max_length: order.max_length,
            temperature: order.temperature,
            priority: order.priority,
            payer: order.payer,
            ..FullOrder::default()
        };
        self.write_full(service, full, deadline, progressed).await
    }

    /// As [`Self::write`].
    pub(crate) async fn write_full(
        &self,
        service: &str,
        mut order: FullOrder,
        deadline: Deadline,
        progressed: impl Fn(f64) + Send + Sync,
    ) -> Result<Written, Fault> {
        let request = self.request(&order).map_err(DraftError::Process)?;
        let caller = Caller::paid_by(service, order.payer.as_ref());
        let draft = self.draft(&caller, request, deadline, progressed).await;
        let draft = draft.map_err(|error| error.with_references(order.system.as_deref()))?;
        if order.prefers_heading
            && let Some(title) = draft::title(&draft.text)
        {
            order.title = title;
        }
        let format = order.format.unwrap_or(Format::Markdown.into());
        let metadata = self.metadata(&order, format, &draft);
        let warnings = Vec::from_iter(draft.warning.map(|[english, _]| english.to_owned()));
        let rendering = Rendering::new(self.drafter.clock.unix().seconds(), order.locale);
        let output = rendering.document(metadata, &draft.text, warnings).await?;
        Ok(Written {
            text: draft.text,
            facts: output.result,
            files: output.files,
        })
    }

    /// Generates the text, and waits out a full queue.
    async fn draft(
        &self,
        caller: &Caller,
        request: ProcessRequest,
        deadline: Deadline,
        progressed: impl Fn(f64) + Send + Sync,
    ) -> Result<Draft, DraftError> {
        let mut wait = BUSY_WAIT;
        loop {
            let drafting = self.drafter.begin(caller, request.clone(), deadline);
            let error = match drafting.whole(|part| progressed(WRITING_PART * part)).await {
                Err(DraftError::Process(error)) => error,
                ended => return ended,
            };
            let (pause, is_final) = match &error {
                // A retry before then would fail too.
                ProcessError::QuotaUsedUp { room_in: after } => {
                    (wait.max(*after), self.defers_on_quota)
                }
                _ => (wait, error.retry_after_s().is_none()),
            };
            if is_final
                || !self.drafter.is_background && error.is_sent_away()
                || self.drafter.clock.remaining(deadline) <= pause
            {
                return Err(DraftError::Process(error));
            }
            tokio::time::sleep(pause).await;
            wait = (wait * 2).min(BUSY_WAIT_MAX);
        }
    }

    /// Decides how a failed task stops. If its caller's quota is used up and refills in time, the task is deferred, so that it does
    /// not block tasks that have quota.
    fn stop(&self, job: &Job, fault: Fault) -> Stop {
        let pause = match fault.retry_after_s {
            Some(seconds) if fault.code == "quota_used_up" => Duration::from_secs(seconds.into()),
            _ => return fault.into(),
        };
        let now_ms = self.drafter.clock.unix().0;
        let began_ms = job.card.began_ms.unwrap_or(now_ms);
        let deferred_for = Duration::from_millis(now_ms.saturating_sub(began_ms));
        if deferred_for.saturating_add(pause) < WRITE_TIMEOUT {
            Stop::Later(pause)
        } else {
            fault.into()
        }
    }

    fn request(&self, order: &FullOrder) -> Result<ProcessRequest, ProcessError> {
        let words = (!self.drafter.is_placeholder).then_some(DOCUMENT_WORDS);
        let sampling = Sampling {
            tokens_max: Some(self.drafter.tokens_max(order.max_length, words)),
            temperature: order.temperature.unwrap_or(0.7),
            top_p: 1.0,
            seed: None,
            stop: Vec::new(),
        };
        let priority = order.priority.map(u64::from);
        Ok(ProcessRequest {
            priority: priority.and_then(Priority::from_number).unwrap_or_default(),
            cache: order.cache,
            ..self
                .drafter
                .request(order.system.clone(), order.prompt.clone(), sampling)?
        })
    }

    fn metadata(&self, order: &FullOrder, format: FileFormat, draft: &Draft) -> Value {
        let outcome = &draft.outcome;
        let output = draft.outcome.output();
        json!({
            "title": order.title,
            "format": format,
            "document_type": order.document_type,
            "language": order.language,
            "model": self.drafter.processor.model().name,
            "cache_hit": outcome.cache == CacheUse::Response,
            "cache": outcome.cache.name(),
            "prompt_tokens": output.prompt_tokens,
            "completion_tokens": output.completion_tokens,
            "reused_tokens": outcome.reused_tokens,
            "finish_reason": output.finish.name(),
        })
    }
}

impl Work for Writer {
    fn kind(&self) -> &'static str {
        DOCUMENT
    }

    fn is_kept(&self) -> bool {
        true
    }

    fn run(&self, job: Job) -> BoxFuture<'static, Result<TaskOutput, Stop>> {
        let writer = Self {
            defers_on_quota: true,
            ..self.clone()
        };
        async move {
            let mut order: FullOrder = job.order()?;
            let deadline = writer.drafter.clock.deadline(WRITE_TIMEOUT);
            let references = References {
                tasks: &job.tasks,
                service: &job.service,
                deadline,
            };
            order.system = references
                .before(order.system)
                .await
                .map_err(|error| match error {
                    TaskError::Entry(_) => Stop::Later(BUSY_WAIT_MAX),
                    error => Fault::new(error.code(), error.to_string()).into(),
                })?;
            let progressed = |part| job.progressed(part);
            let written = writer.write_full(&job.service, order, deadline, progressed);
            let written = written.await.map_err(|fault| writer.stop(&job, fault))?;
            Ok(TaskOutput {
                result: written.facts,
                files: written.files,
            })
        }
        .boxed()
    }
}

/// The document type with this name, if there is one.
pub(crate) fn document_type(name: &str) -> Option<DocumentType> {
    let name = name.to_lowercase().replace("presentación", "presentation");
    serde_json::from_value(name.into()).ok()
}
