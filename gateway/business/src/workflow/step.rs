//! Runs each kind of workflow step.

use std::num::NonZeroU32;
use std::sync::Arc;

use serde_json::{Value, json};
use ultrakv_actors::clock::{Clock, Deadline};
use ultrakv_gateway_core::auth::Payer;
use ultrakv_gateway_core::outbound::Outbound;
use ultrakv_gateway_inference::process::CacheControl;
use ultrakv_services::agents::{Capability, OutputLanguage};
use ultrakv_services::draft::language_name;
use ultrakv_services::export::{Format, Locale};
use ultrakv_services::workflow::{Resolved, Start, StepSource, Workflow, long_numbers};

use super::agent;
use super::calls::Attempt;
use super::parameters::{self, DocumentParameters, Parameters, TaskParameters};
use crate::references::References;
use crate::task::document::{DOCUMENT, FullOrder, Writer, Written};
use crate::task::render::file_error;
use crate::task::{Fault, NewTask, TaskError, TaskId, TaskOutput, Tasks};
use crate::warning::{CUT_BY_LENGTH, CUT_BY_TIME, has_warning};

/// Runs workflow steps.
#[derive(Clone)]
pub struct Steps {
    writer: Writer,
    outbound: Outbound,
    clock: Clock,
}

/// Why a step failed.
#[derive(Debug)]
pub(super) struct StepFailure {
    pub(super) fault: Fault,
    /// Whether another attempt may succeed.
    pub(super) may_retry: bool,
}

impl From<Fault> for StepFailure {
    fn from(fault: Fault) -> Self {
        Self {
            fault,
            may_retry: false,
        }
    }
}

/// What all steps of a run have in common.
#[derive(Clone)]
pub(super) struct StepContext {
    pub(super) service: String,
    pub(super) task: TaskId,
    pub(super) workflow: Arc<Workflow>,
    /// How often the step began, retries not counted.
    pub(super) runs: u32,
    pub(super) system: Option<String>,
    pub(super) language: Option<OutputLanguage>,
    pub(super) cache: CacheControl,
    pub(super) payer: Option<Payer>,
    pub(super) area: String,
    pub(super) tasks: Tasks,
}

impl Steps {
    /// Creates a step runner that generates text with `writer` and calls the targets of `outbound`.
    #[must_use]
    pub const fn new(writer: Writer, outbound: Outbound, clock: Clock) -> Self {
        Self {
            writer,
            outbound,
            clock,
        }
    }

    /// Makes one attempt at a step.
    pub(super) async fn perform(
        &self,
        context: &StepContext,
        start: &Start,
        deadline: Deadline,
    ) -> Result<Value, StepFailure> {
        let resolved = Resolved {
            values: start.parameters.clone(),
            ..Resolved::default()
        };
        let kind = (start.step_type, start.agent_type.as_deref());
        let attempt = Attempt {
            outbound: &self.outbound,
            workflow: &context.workflow,
            step: &start.step,
            key: format!("{}/{}/{}", context.task, start.step, context.runs),
            deadline,
        };
        match parameters::read(kind, resolved, &self.outbound)? {
            Parameters::Task(capability, it) => self.task(context, capability, it, deadline).await,
            Parameters::Document(it) => self.document(context, it, deadline).await,
            Parameters::Call(method, it) => attempt.call(method, it).await,
            Parameters::Message(it) => attempt.notify(&context.service, it).await,
            Parameters::None => Ok(Value::Null),
        }
    }

    /// Writes a step's text. Every step has the same system text, so that all share its keys and values.
    async fn write(
        &self,
        context: &StepContext,
        order: FullOrder,
        deadline: Deadline,
    ) -> Result<Written, StepFailure> {
        let references = References {
            tasks: &context.tasks,
            service: &context.service,
            deadline,
        };
        let order = FullOrder {
            system: references
                .before(context.system.clone())
                .await
                .map_err(transient)?,
            payer: context.payer.clone(),
            cache: context.cache,
            prompt: long_numbers::unwrap(&order.prompt),
            ..order
        };
        let is_length_chosen = order.max_length.is_some();
        let written = self
            .writer
            .write_full(&context.service, order, deadline, |_| {});
        let written = written.await.map_err(refused)?;
        let cause = if has_warning(&written.facts, CUT_BY_TIME) {
            "the text is unfinished, because its time ran out"
        } else if has_warning(&written.facts, CUT_BY_LENGTH) && !is_length_chosen {
            "the text is unfinished, because it reached the default length"
        } else {
            return file_error(&written.facts).map_or(Ok(written), |fault| Err(fault.into()));
        };
        let hint = "set the step's max_length, raise its timeout, or ask for less";
        Err(Fault::new("text_unfinished", cause).hint(hint).into())
    }

    async fn task(
        &self,
        context: &StepContext,
        capability: &Capability,
        parameters: TaskParameters,
        deadline: Deadline,
    ) -> Result<Value, StepFailure> {
        let order = agent::order(capability, &parameters.inputs, context.language)?;
        let order = FullOrder {
            prompt: format!("{}\n\n{}", order.system.unwrap_or_default(), order.prompt),
            title: order.title,
            max_length: parameters.max_length.map(NonZeroU32::get),
            ..FullOrder::default()
        };
        let written = self.write(context, order, deadline).await?;
        let metadata = &written.facts;
        Ok(json!({
            "agent": capability.agent,
            "capability": capability.name,
            "text": written.text,
            "cache_hit": metadata.get("cache_hit"),
            "reused_tokens": metadata.get("reused_tokens"),
            "finish_reason": metadata.get("finish_reason"),
            "warnings": metadata.get("warnings"),
        }))
    }

    async fn document(
        &self,
        context: &StepContext,
        parameters: DocumentParameters,
        deadline: Deadline,
    ) -> Result<Value, StepFailure> {
        context
            .tasks
            .admit(&context.service, 0, deadline)
            .await
            .map_err(transient)?;
        let began_ms = self.clock.unix().0;
        let format = parameters.format.unwrap_or(Format::Markdown.into());
        let order = FullOrder {
            prompt: prompt(&parameters, context.language),
            title: parameters.title.clone(),
            format: Some(format),
            document_type: parameters.document_type,
            locale: Locale::new(parameters.language.clone(), None),
            language: parameters.language,
            max_length: parameters.max_length.map(NonZeroU32::get),
            ..FullOrder::default()
        };
        let written = self.write(context, order, deadline).await?;
        let metadata = &written.facts;
        let new = NewTask {
            kind: DOCUMENT,
            input: bytes::Bytes::new(),
            about: json!({
                "title": parameters.title, "description": parameters.description, "workflow_run": context.task,
            }),
            area: context.area.clone(),
            priority: 3,
            is_once: false,
        };
        let done = TaskOutput {
            result: metadata.clone(),
            files: written.files,
        };
        let recorded = context
            .tasks
            .record(&context.service, new, (done, began_ms), deadline);
        let record = recorded.await.map_err(transient)?;
        Ok(json!({
            "document_id": record.id,
            "title": parameters.title,
            "format": format,
            "word_count": metadata.get("word_count"),
            "reused_tokens": metadata.get("reused_tokens"),
            "finish_reason": metadata.get("finish_reason"),
            "warnings": metadata.get("warnings"),
            "text": written.text,
        }))
    }
}

/// Whether a step of unknown outcome may be repeated: steps that only compute may, and so may calls that are marked `repeatable` or
/// have an idempotent method (RFC 9110, section 9.2.2).
pub(super) fn may_repeat(step: &StepSource) -> bool {
    let repeatable = step.parameters.get("repeatable").and_then(Value::as_bool);
    let method = step.parameters.get("method").and_then(Value::as_str);
    let method = method.unwrap_or("GET").to_ascii_uppercase();
    match step.step_type.as_str() {
        "notification" => repeatable.unwrap_or(false),
        "api_call" => repeatable
            .unwrap_or_else(|| ["GET", "HEAD", "PUT", "DELETE"].contains(&method.as_str())),
        _ => true,
    }
}

/// Builds the document's prompt, which follows the service's system text.
fn prompt(parameters: &DocumentParameters, preferred: Option<OutputLanguage>) -> String {
    let mut lines = vec![format!("Write this document: {}", parameters.title)];
    if let Some(kind) = parameters.document_type {
        lines.push(format!("Type: {}", kind.label("en")));
    }
    let guessed = language_name(
        &format!("{} {}", parameters.title, parameters.description),
        preferred,
    );
    lines.push(format!(
        "Language: {}",
        parameters.language.as_deref().unwrap_or(guessed)
    ));
    if !parameters.description.is_empty() {
        lines.push(format!("About: {}", parameters.description));
    }
    for (name, value) in &parameters.variables {
        let value = value
            .as_str()
            .map_or_else(|| value.to_string(), str::to_owned);
        lines.push(format!("{name}: {value}"));
    }
    lines.join("\n")
}

fn transient(error: TaskError) -> StepFailure {
    StepFailure {
        fault: Fault::new(error.code(), error.to_string()),
        may_retry: true,
    }
}

/// Converts a fault into a step failure. Input that the model or a format rejects is permanent; overload and interruptions may be
/// retried.
fn refused(fault: Fault) -> StepFailure {
    const TRANSIENT: [&str; 10] = [
        "text_empty",
        "busy",
        "quota_used_up",
        "deadline",
        "deadline_unreachable",
        "model_unreachable",
        "stopped",
        "computation_lost",
        "generation_failed",
        "export_failed",
    ];
    let may_retry = TRANSIENT.contains(&&*fault.code);
    StepFailure { fault, may_retry }
}
