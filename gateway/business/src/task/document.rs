//! Document generation by the model. The generated text is stored unchanged, together with a file in the requested format.
//!
//! The service's own text comes first in the prompt, so that all its prompts share a prefix. Identical requests produce identical
//! prompts, so a repeated document is a cache hit on any node.

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use ultrakv_actors::clock::{Clock, Deadline};
use ultrakv_config::Settings;
use ultrakv_gateway_core::auth::{Caller, Payer};
use ultrakv_gateway_inference::backend::{ChatMessage, ChatRole};
use ultrakv_gateway_inference::process::{
    CacheControl, CacheUse, InferenceApi, KeepHints, Priority, ProcessError, ProcessEvent,
    ProcessOutcome, ProcessRequest, Processor, Sampling,
};
use ultrakv_services::analysis::OutputLanguage;
use ultrakv_services::export::{
    Document, DocumentType, ExportError, Format, SectionSource, Source, file_name, render, warnings,
};

use super::task_record::Fault;
use super::work::{Job, OutputFile, Stop, TaskOutput, Work};
use crate::placeholder;

/// The task kind of document generation.
pub const DOCUMENT: &str = "document";
/// How long writing one document may take, including the wait for a generation slot.
const WRITE_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// The first backoff when the generation queue is full; each further one is twice as long.
const BUSY_WAIT: Duration = Duration::from_millis(500);
/// The longest backoff when the generation queue is full.
const BUSY_WAIT_MAX: Duration = Duration::from_secs(15);
/// The characters of a document that its task record keeps as an excerpt.
const EXCERPT_CHARACTERS: usize = 200;
/// The share of a document's progress that is generation; the rest is rendering its file.
const WRITING_PART: f64 = 0.95;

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
    processor: Processor,
    clock: Clock,
    /// Whether an interactive client is waiting for the result.
    is_interactive: bool,
    /// Whether a used-up quota is returned as an error, so that the caller can defer the task, instead of waited out.
    defers_on_quota: bool,
    /// The warning that the model's text is a placeholder; `None` for a real model.
    placeholder: Option<&'static str>,
}

impl Writer {
    /// Creates a writer for background tasks, whose requests wait for a generation slot until their deadline.
    #[must_use]
    pub const fn new(processor: Processor, clock: Clock) -> Self {
        Self {
            processor,
            clock,
            is_interactive: false,
            defers_on_quota: false,
            placeholder: None,
        }
    }

    /// Marks each document as a placeholder in its `warnings` if these settings name no real model.
    #[must_use]
    pub fn with_settings(mut self, settings: &Settings) -> Self {
        self.placeholder = placeholder::warning(settings, OutputLanguage::English);
        self
    }

    /// Configures the document writer for interactive requests, which fail at once if the wait would be too long.
    #[must_use]
    pub fn awaited(mut self) -> Self {
        self.is_interactive = true;
        self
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
        let request = self.request(order).map_err(|error| fault(&error))?;
        let caller = Caller::paid_by(service, order.payer.as_ref());
        let mut wait = BUSY_WAIT;
        let outcome = loop {
            match self
                .generate(&caller, request.clone(), deadline, &progressed)
                .await
            {
                Ok(outcome) => break outcome,
                Err(error) if self.is_interactive && error.is_sent_away() => {
                    return Err(fault(&error));
                }
                Err(error @ ProcessError::QuotaUsedUp { .. }) if self.defers_on_quota => {
                    return Err(fault(&error));
                }
                Err(error) if error.retry_after_s().is_some() => {
                    let pause = match &error {
                        // A retry before then would fail too.
                        ProcessError::QuotaUsedUp {
                            room_in: retry_after,
                        } => wait.max(*retry_after),
                        _ => wait,
                    };
                    if self.clock.remaining(deadline) <= pause {
                        return Err(fault(&error));
                    }
                    tokio::time::sleep(pause).await;
                    wait = (wait * 2).min(BUSY_WAIT_MAX);
                }
                Err(error) => return Err(fault(&error)),
            }
        };
        let text = outcome.text().to_owned();
        let mut metadata = self.metadata(order, &outcome);
        let (files, losses) = files(order, &text, self.clock.unix().seconds()).await?;
        if let (Some(metadata), Some(file)) = (metadata.as_object_mut(), files.last()) {
            metadata.insert("file_name".to_owned(), json!(file.name));
            metadata.insert("size_bytes".to_owned(), json!(file.bytes.len()));
            let warnings = self
                .placeholder
                .map(str::to_owned)
                .into_iter()
                .chain(losses);
            metadata.insert("warnings".to_owned(), warnings.collect());
        }
        Ok(Written {
            text,
            facts: metadata,
            files,
        })
    }

    async fn generate(
        &self,
        caller: &Caller,
        request: ProcessRequest,
        deadline: Deadline,
        progressed: &(impl Fn(f64) + Send + Sync),
    ) -> Result<ProcessOutcome, ProcessError> {
        let most = request.sampling.tokens_max.unwrap_or(u32::MAX).max(1);
        let mut stream = if self.is_interactive {
            self.processor.open(caller, request, deadline).await?
        } else {
            let processor = &self.processor;
            processor.open_unhurried(caller, request, deadline).await?
        };
        let mut pieces = 0_u32;
        loop {
            match stream.next().await? {
                ProcessEvent::Delta(_) => {
                    pieces = pieces.saturating_add(1);
                    progressed(WRITING_PART * f64::from(pieces) / f64::from(most));
                }
                ProcessEvent::Done(outcome) => return Ok(outcome),
            }
        }
    }

    /// Decides how a failed task stops. If its caller's quota is used up and refills in time, the task is deferred, so that it does
    /// not block tasks that have quota.
    fn stop(&self, job: &Job, fault: Fault) -> Stop {
        let pause = match fault.retry_after_s {
            Some(seconds) if fault.code == "quota_used_up" => Duration::from_secs(seconds.into()),
            _ => return fault.into(),
        };
        let now_ms = self.clock.unix().0;
        let began_ms = job.card.began_ms.unwrap_or(now_ms);
        let deferred_for = Duration::from_millis(now_ms.saturating_sub(began_ms));
        if deferred_for.saturating_add(pause) < WRITE_TIMEOUT {
            Stop::Later(pause)
        } else {
            fault.into()
        }
    }

    fn request(&self, order: &Order) -> Result<ProcessRequest, ProcessError> {
        let message = |role, content: &String| ChatMessage {
            role,
            content: content.clone(),
            name: None,
        };
        let system = order.system.iter();
        let mut messages: Vec<ChatMessage> = system
            .map(|system| message(ChatRole::System, system))
            .collect();
        messages.push(message(ChatRole::User, &order.prompt));
        let limits = self.processor.limits();
        let most = order.max_length.unwrap_or(limits.max_length_default);
        let priority = order.priority.map(u64::from);
        Ok(ProcessRequest {
            door: InferenceApi::Process,
            prompt: self.processor.conversation(messages)?,
            sampling: Sampling {
                tokens_max: Some(most.clamp(1, limits.max_length_max)),
                temperature: order.temperature.unwrap_or(0.7),
                top_p: 1.0,
                seed: None,
                stop: Vec::new(),
            },
            session_id: None,
            priority: priority.and_then(Priority::from_number).unwrap_or_default(),
            cache_salt: None,
            cache: CacheControl::Normal,
            hints: KeepHints::default(),
        })
    }

    fn metadata(&self, order: &Order, outcome: &ProcessOutcome) -> Value {
        let output = outcome.output();
        json!({
            "title": order.title,
            "format": order.format,
            "document_type": order.document_type,
            "language": order.language,
            "word_count": output.text.split_whitespace().count(),
            "excerpt": output.text.chars().take(EXCERPT_CHARACTERS).collect::<String>(),
            "model": self.processor.model().name,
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

    fn run(&self, job: Job) -> BoxFuture<'static, Result<TaskOutput, Stop>> {
        let writer = Self {
            defers_on_quota: true,
            ..self.clone()
        };
        async move {
            let order: Order = job.order()?;
            let deadline = writer.clock.deadline(WRITE_TIMEOUT);
            let progressed = |part| job.progressed(part);
            let written = writer.write(&job.service, &order, deadline, progressed);
            let written = written.await.map_err(|fault| writer.stop(&job, fault))?;
            Ok(TaskOutput {
                result: written.facts,
                files: written.files,
            })
        }
        .boxed()
    }
}

/// Returns the Markdown file and, if another format was requested, that file too, with the warnings of its export.
async fn files(
    order: &Order,
    text: &str,
    created_s: u64,
) -> Result<(Vec<OutputFile>, Vec<String>), Fault> {
    let mut losses = Vec::new();
    let mut files = vec![OutputFile {
        name: file_name(&order.title, Format::Markdown),
        media_type: Format::Markdown.media_type().to_owned(),
        bytes: Bytes::copy_from_slice(text.as_bytes()),
    }];
    if order.format != Format::Markdown {
        let source = Source {
            title: order.title.clone(),
            sections: vec![SectionSource {
                heading: String::new(),
                content: text.to_owned(),
            }],
            document_type: order.document_type,
            language: order.language.clone(),
            created_s: Some(created_s),
            ..Source::default()
        };
        let format = order.format;
        let export = move || {
            let document = Document::read(&source)?;
            Ok((
                render(&document, format)?,
                warnings(&document, format, OutputLanguage::English),
            ))
        };
        let (file, warnings) = off_thread(export).await?;
        files.push(OutputFile {
            name: file.name,
            media_type: file.media_type.to_owned(),
            bytes: file.bytes.into(),
        });
        losses = warnings;
    }
    Ok((files, losses))
}

/// Runs document parsing or rendering on a blocking thread, and converts its error or panic into a [`Fault`].
pub(crate) async fn off_thread<T: Send + 'static>(
    compute: impl FnOnce() -> Result<T, ExportError> + Send + 'static,
) -> Result<T, Fault> {
    match tokio::task::spawn_blocking(compute).await {
        Ok(outcome) => {
            outcome.map_err(|error| Fault::new(error.code(), error.to_string(), error.hint()))
        }
        Err(panicked) => {
            tracing::error!(%panicked, "document rendering panicked");
            let hint = "try another format, and report this with the document";
            Err(Fault::new(
                "export_failed",
                "the document could not be rendered",
                hint,
            ))
        }
    }
}

fn fault(error: &ProcessError) -> Fault {
    if let ProcessError::Model { reason } = error {
        tracing::error!(%reason, "the model failed to generate a document");
    }
    Fault {
        retry_after_s: error.retry_after_s(),
        ..Fault::new(error.code(), error.to_string(), error.hint())
    }
}
