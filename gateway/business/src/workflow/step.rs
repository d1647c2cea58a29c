//! Runs each kind of workflow step.

use std::sync::Arc;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use ultrakv_actors::clock::{Clock, Deadline};
use ultrakv_gateway_core::auth::Payer;
use ultrakv_gateway_inference::process::CacheControl;
use ultrakv_services::agents::OutputLanguage;
use ultrakv_services::draft::language_name;
use ultrakv_services::export::{DocumentType, FileFormat, Format, Locale};
use ultrakv_services::workflow::{Definition, Start, StepSource, StepType};

use super::agent;
use super::outbound::{OutboundStep, StepClient, StepFailure};
use crate::references::References;
use crate::task::document::{DOCUMENT, FullOrder, Writer, Written};
use crate::task::{Fault, NewTask, TaskError, TaskId, TaskOutput, Tasks};

/// Runs workflow steps.
#[derive(Clone)]
pub struct Steps {
    writer: Writer,
    client: Arc<dyn StepClient>,
    clock: Clock,
}

/// What all steps of a run have in common.
#[derive(Clone)]
pub(super) struct StepContext {
    pub(super) service: String,
    pub(super) task: TaskId,
    /// How often the step began, retries not counted.
    pub(super) runs: u32,
    pub(super) system: Option<String>,
    pub(super) language: Option<OutputLanguage>,
    pub(super) cache: CacheControl,
    pub(super) payer: Option<Payer>,
    pub(super) area: String,
    pub(super) tasks: Tasks,
}

/// The parameters of a `task` step.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct TaskParameters {
    capability: String,
    #[serde(default)]
    inputs: Map<String, Value>,
    max_length: Option<u32>,
}

/// The parameters of a `document_generation` step.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct DocumentParameters {
    title: String,
    #[serde(default)]
    description: String,
    document_type: Option<DocumentType>,
    #[serde(default)]
    variables: Map<String, Value>,
    format: Option<FileFormat>,
    language: Option<String>,
    max_length: Option<u32>,
}

impl Steps {
    /// Creates a step runner that generates text with `writer` and makes outbound calls with `client`.
    #[must_use]
    pub fn new(writer: Writer, client: Arc<dyn StepClient>, clock: Clock) -> Self {
        Self {
            writer,
            client,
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
        match start.step_type {
            StepType::Task => self.task(context, start, deadline).await,
            StepType::DocumentGeneration => self.document(context, start, deadline).await,
            StepType::ApiCall => {
                self.client
                    .call(outbound_step(context, start, deadline))
                    .await
            }
            StepType::Notification => {
                self.client
                    .notify(outbound_step(context, start, deadline))
                    .await
            }
            // The state machine handles these control steps itself.
            StepType::Condition | StepType::Parallel | StepType::Sequence | StepType::Loop => {
                Ok(Value::Null)
            }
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
            ..order
        };
        let written = self
            .writer
            .write_full(&context.service, order, deadline, |_| {});
        written.await.map_err(refused)
    }

    async fn task(
        &self,
        context: &StepContext,
        start: &Start,
        deadline: Deadline,
    ) -> Result<Value, StepFailure> {
        let parameters: TaskParameters = read(&start.parameters)?;
        let agent_name = start.agent_type.as_deref().unwrap_or_default();
        let capability =
            agent::capability(agent_name, &parameters.capability).map_err(permanent)?;
        let order =
            agent::order(capability, &parameters.inputs, context.language).map_err(permanent)?;
        let order = FullOrder {
            prompt: format!("{}\n\n{}", order.system.unwrap_or_default(), order.prompt),
            title: order.title,
            max_length: parameters.max_length,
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
        start: &Start,
        deadline: Deadline,
    ) -> Result<Value, StepFailure> {
        let parameters: DocumentParameters = read(&start.parameters)?;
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
            max_length: parameters.max_length,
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

/// Checks that the agents and capabilities of a workflow's steps exist. Names with expressions are checked when their step begins.
///
/// # Errors
/// The first step that could never succeed.
pub fn check(definition: &Definition) -> Result<(), (String, Fault)> {
    for step in definition
        .steps
        .iter()
        .filter(|step| step.step_type == StepType::Task.name())
    {
        let agent_name = step.agent_type.as_deref().unwrap_or_default();
        let capability = match step.parameters.get("capability") {
            Some(Value::String(name)) if name.contains("{{") => continue,
            Some(Value::String(name)) => name.as_str(),
            _ => "",
        };
        agent::capability(agent_name, capability).map_err(|fault| (step.name.clone(), fault))?;
    }
    Ok(())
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

fn outbound_step(context: &StepContext, start: &Start, deadline: Deadline) -> OutboundStep {
    OutboundStep {
        service: context.service.clone(),
        parameters: start.parameters.clone(),
        key: format!("{}/{}/{}", context.task, start.step, context.runs),
        deadline,
    }
}

fn read<T: DeserializeOwned>(parameters: &Map<String, Value>) -> Result<T, StepFailure> {
    serde_json::from_value(Value::Object(parameters.clone())).map_err(|error| {
        let hint = "correct the step's parameters; docs/services.md lists them";
        permanent(Fault::new(
            "step_parameters_invalid",
            error.to_string(),
            hint,
        ))
    })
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
        fault: Fault::new(error.code(), error.to_string(), error.hint()),
        may_retry: true,
    }
}

const fn permanent(fault: Fault) -> StepFailure {
    StepFailure {
        fault,
        may_retry: false,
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
