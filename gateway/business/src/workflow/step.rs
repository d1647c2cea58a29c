//! Runs each kind of workflow step.

use std::sync::Arc;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};
use ultrakv_actors::clock::{Clock, Deadline};
use ultrakv_gateway_core::auth::Payer;
use ultrakv_services::agents::Tongue;
use ultrakv_services::export::{DocumentType, Format};
use ultrakv_services::workflow::{Definition, Start, StepSource, StepType};

use super::agent;
use super::outside::{Errand, Outside, Refused};
use crate::task::document::{DOCUMENT, Order, Writer};
use crate::task::{Done, Fault, NewTask, TaskId, Tasks};

/// Characters of a text that a step's output tells whole; of a longer one it tells the beginning, and the document has the rest.
const OUTPUT_CHARACTERS_MAX: usize = 12_000;

/// Does steps.
#[derive(Clone)]
pub struct Steps {
    writer: Writer,
    outside: Arc<dyn Outside>,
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
    pub(super) in_spanish: bool,
    pub(super) payer: Option<Payer>,
    pub(super) area: String,
    pub(super) tasks: Tasks,
}

/// What a `task` says.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct TaskParameters {
    capability: String,
    #[serde(default)]
    inputs: Map<String, Value>,
    max_length: Option<u32>,
}

/// What a `document_generation` says.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct DocumentParameters {
    title: String,
    #[serde(default)]
    description: String,
    document_type: Option<DocumentType>,
    #[serde(default)]
    variables: Map<String, Value>,
    format: Option<Format>,
    language: Option<String>,
    max_length: Option<u32>,
}

impl Steps {
    /// Steps that write through `writer` and reach others through `outside`.
    #[must_use]
    pub fn new(writer: Writer, outside: Arc<dyn Outside>, clock: Clock) -> Self {
        Self {
            writer,
            outside,
            clock,
        }
    }

    /// Makes one attempt at a step.
    pub(super) async fn perform(
        &self,
        around: &StepContext,
        start: &Start,
        deadline: Deadline,
    ) -> Result<Value, Refused> {
        match start.step_type {
            StepType::Task => self.task(around, start, deadline).await,
            StepType::DocumentGeneration => self.document(around, start, deadline).await,
            StepType::ApiCall => self.outside.call(errand(around, start, deadline)).await,
            StepType::Notification => self.outside.notify(errand(around, start, deadline)).await,
            // The run leads through these by itself.
            StepType::Condition | StepType::Parallel | StepType::Sequence | StepType::Loop => {
                Ok(Value::Null)
            }
        }
    }

    async fn task(
        &self,
        around: &StepContext,
        start: &Start,
        deadline: Deadline,
    ) -> Result<Value, Refused> {
        let parameters: TaskParameters = read(&start.parameters)?;
        let agent_name = start.agent_type.as_deref().unwrap_or_default();
        let capability = agent::capability(agent_name, &parameters.capability).map_err(for_good)?;
        let errand = agent::Errand {
            capability,
            inputs: &parameters.inputs,
            tongue: if around.in_spanish {
                Tongue::Spanish
            } else {
                Tongue::English
            },
            max_length: parameters.max_length,
            payer: around.payer.clone(),
        };
        let written = agent::ask(&self.writer, &around.service, errand, deadline);
        let written = written.await.map_err(refused)?;
        Ok(json!({
            "agent": capability.agent,
            "capability": capability.name,
            "text": shortened(&written.text),
            "cache_hit": written.facts.get("cache_hit"),
            "warnings": written.facts.get("warnings"),
        }))
    }

    async fn document(
        &self,
        around: &StepContext,
        start: &Start,
        deadline: Deadline,
    ) -> Result<Value, Refused> {
        let parameters: DocumentParameters = read(&start.parameters)?;
        let began_ms = self.clock.unix().0;
        let order = Order {
            system: around.system.clone(),
            prompt: prompt(&parameters),
            title: parameters.title.clone(),
            format: parameters.format.unwrap_or(Format::Markdown),
            document_type: parameters.document_type,
            language: parameters.language,
            max_length: parameters.max_length,
            temperature: None,
            priority: None,
            payer: around.payer.clone(),
        };
        let written = self.writer.write(&around.service, &order, deadline, |_| {});
        let written = written.await.map_err(refused)?;
        let new = NewTask {
            kind: DOCUMENT,
            input: bytes::Bytes::new(),
            about: json!({
                "title": parameters.title, "description": parameters.description, "workflow_run": around.task,
            }),
            area: around.area.clone(),
            priority: 3,
            is_once: false,
        };
        let done = Done {
            result: written.facts.clone(),
            files: written.files,
        };
        let recorded = around
            .tasks
            .record(&around.service, new, (done, began_ms), deadline);
        let card = recorded.await.map_err(|error| Refused {
            fault: Fault::new(error.code(), error.to_string(), error.hint()),
            may_retry: true,
        })?;
        Ok(json!({
            "document_id": card.id,
            "title": parameters.title,
            "format": order.format,
            "word_count": written.facts.get("word_count"),
            "warnings": written.facts.get("warnings"),
            "text": shortened(&written.text),
        }))
    }
}

/// What is wrong with the steps of a workflow beyond its shape: agents and capabilities that there are not. Names with expressions are
/// looked at when their step begins.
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

/// Whether a step may be done a second time when nobody knows whether it was done: what only computes may, and a call that says so or
/// whose method means it (RFC 9110, section 9.2.2).
pub(super) fn may_repeat(step: &StepSource) -> bool {
    let said = step.parameters.get("repeatable").and_then(Value::as_bool);
    let method = step.parameters.get("method").and_then(Value::as_str);
    let method = method.unwrap_or("GET").to_ascii_uppercase();
    match step.step_type.as_str() {
        "notification" => said.unwrap_or(false),
        "api_call" => {
            said.unwrap_or_else(|| ["GET", "HEAD", "PUT", "DELETE"].contains(&method.as_str()))
        }
        _ => true,
    }
}

fn errand(around: &StepContext, start: &Start, deadline: Deadline) -> Errand {
    Errand {
        service: around.service.clone(),
        parameters: start.parameters.clone(),
        key: format!("{}/{}/{}", around.task, start.step, around.runs),
        deadline,
    }
}

fn read<T: DeserializeOwned>(parameters: &Map<String, Value>) -> Result<T, Refused> {
    serde_json::from_value(Value::Object(parameters.clone())).map_err(|error| {
        let hint = "correct the step's parameters; docs/services.md lists them";
        for_good(Fault::new(
            "step_parameters_invalid",
            error.to_string(),
            hint,
        ))
    })
}

/// What the document's prompt says after the service's own words.
fn prompt(parameters: &DocumentParameters) -> String {
    let mut lines = vec![format!("Write this document: {}", parameters.title)];
    if let Some(kind) = parameters.document_type {
        lines.push(format!("Type: {}", kind.label("en")));
    }
    if let Some(language) = &parameters.language {
        lines.push(format!("Language: {language}"));
    }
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

const fn for_good(fault: Fault) -> Refused {
    Refused {
        fault,
        may_retry: false,
    }
}

/// What the model or a format refuses stays refused; what was busy or broke off may do better.
fn refused(fault: Fault) -> Refused {
    const PASSING: [&str; 8] = [
        "busy",
        "quota_used_up",
        "deadline",
        "deadline_unreachable",
        "stopped",
        "computation_lost",
        "generation_failed",
        "export_failed",
    ];
    let may_retry = PASSING.contains(&&*fault.code);
    Refused { fault, may_retry }
}

fn shortened(text: &str) -> String {
    text.chars().take(OUTPUT_CHARACTERS_MAX).collect()
}
