//! The actions `agents` (lists the agents and their capabilities) and `agent` (runs one capability synchronously).

use futures::FutureExt;
use futures::future::BoxFuture;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use ultrakv_gateway_core::problem::Problem;
use ultrakv_services::agents::{AGENTS, Agent, Capability, OutputLanguage};

use super::{Action, ActionSignature, Call, Reply};
use crate::warning::stored_warnings;
use crate::workflow::agent;

/// The `agents` action: lists the built-in agents and their capabilities.
pub(super) struct Agents;

/// The `agent` action: runs one capability of an agent and waits for its result.
pub(super) struct RunAgent;

/// The parameters of the `agents` action, from the `with` section of its route.
#[derive(Debug, Deserialize)]
struct AgentsParameters {
    id: Option<String>,
}

/// The parameters of the `agent` action, from the `with` section of its route.
#[derive(Debug, Deserialize)]
struct Parameters {
    id: String,
    capability: String,
    inputs: Option<Map<String, Value>>,
    max_length: Option<u32>,
}

impl Action for Agents {
    fn signature(&self) -> ActionSignature {
        ActionSignature {
            required: &[],
            optional: &["id"],
            result_fields: &["agents", "agent", "total"],
        }
    }

    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>> {
        async move {
            let wanted: AgentsParameters = match &call.with {
                Value::Null => AgentsParameters { id: None },
                _ => call.parameters()?,
            };
            let one = wanted.id.map(|id| match agent::find(&id) {
                Some(agent) => Ok(agent_json(agent, call.language)),
                None => Err(unknown()),
            });
            let all: Vec<Value> = AGENTS
                .iter()
                .map(|agent| agent_json(agent, call.language))
                .collect();
            Ok(Reply::Data(json!({
                "agent": one.transpose()?,
                "total": all.len(),
                "agents": all,
            })))
        }
        .boxed()
    }
}

impl Action for RunAgent {
    fn signature(&self) -> ActionSignature {
        ActionSignature {
            required: &["id", "capability"],
            optional: &["inputs", "max_length"],
            result_fields: &[
                "agent",
                "capability",
                "text",
                "finish_reason",
                "cache_hit",
                "cache",
                "prompt_tokens",
                "completion_tokens",
                "reused_tokens",
                "model",
                "execution_time",
                "warnings",
            ],
        }
    }

    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>> {
        async move {
            let parameters: Parameters = call.parameters()?;
            let capability = agent::capability(&parameters.id, &parameters.capability);
            let capability = capability.map_err(|fault| {
                let problem = Problem::from(fault);
                Problem::not_found(problem.code(), problem.detail()).hint(problem.body(None).hint)
            })?;
            let inputs = parameters.inputs.unwrap_or_default();
            let mut order = agent::order(capability, &inputs, call.preferred_language())?;
            order.system = call.references().before(order.system).await?;
            order.max_length = parameters.max_length;
            order.payer = call.caller.payer();
            order.cache = call.cache;
            let watch = call.state.clock.stopwatch();
            let writer = call.state.writer();
            let service = &call.caller.service;
            let written = writer
                .write_full(service, order, call.deadline, |_| {})
                .await?;
            let warnings = json!(stored_warnings(&written.facts, call.language));
            let mut result = written.facts;
            if let Some(result) = result.as_object_mut() {
                result.insert("warnings".to_owned(), warnings);
                result.insert("agent".to_owned(), json!(capability.agent));
                result.insert("capability".to_owned(), json!(capability.name));
                result.insert("text".to_owned(), json!(written.text));
                result.insert(
                    "execution_time".to_owned(),
                    json!(watch.elapsed().as_secs_f64()),
                );
            }
            Ok(Reply::Data(result))
        }
        .boxed()
    }
}

fn unknown() -> Problem {
    Problem::not_found("agent_unknown", "there is no such agent")
}

/// Describes an agent as JSON, in the caller's language.
fn agent_json(agent: &Agent, language: OutputLanguage) -> Value {
    let capabilities: Vec<Value> = agent
        .capabilities
        .iter()
        .map(|capability| capability_json(capability, language))
        .collect();
    let name = match language {
        OutputLanguage::Spanish => agent.name_es,
        OutputLanguage::English => agent.name_en,
    };
    json!({
        "id": agent.id,
        "name": name,
        "business_area": agent.business_area,
        "capabilities": capabilities,
    })
}

fn capability_json(capability: &Capability, language: OutputLanguage) -> Value {
    let description = match language {
        OutputLanguage::Spanish => capability.description_es,
        OutputLanguage::English => capability.description_en,
    };
    json!({
        "name": capability.name,
        "description": description,
        "inputs": capability.inputs,
        "sections": capability.sections,
    })
}
