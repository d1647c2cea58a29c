//! The actions `agents` (lists the agents and their capabilities) and `agent` (runs one capability synchronously).

use futures::FutureExt;
use futures::future::BoxFuture;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use ultrakv_gateway_core::problem::Problem;
use ultrakv_services::agents::{AGENTS, Agent, Capability, Tongue};

use super::{Action, ActionSignature, Call, Reply};
use crate::placeholder::stored_warnings;
use crate::workflow::agent::{self, Errand};

/// `agents`.
pub(super) struct Agents;

/// The `agent` action.
pub(super) struct RunAgent;

/// The `with` parameters of `agents`.
#[derive(Debug, Deserialize)]
struct AgentsParameters {
    id: Option<String>,
}

/// What `with` says to `agent`.
#[derive(Debug, Deserialize)]
struct Parameters {
    id: String,
    capability: String,
    inputs: Option<Map<String, Value>>,
    max_length: Option<u32>,
}

impl Action for Agents {
    fn terms(&self) -> ActionSignature {
        ActionSignature {
            needs: &[],
            takes: &["id"],
            tells: &["agents", "agent", "total"],
        }
    }

    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>> {
        async move {
            let wanted: AgentsParameters = match &call.with {
                Value::Null => AgentsParameters { id: None },
                _ => call.parameters()?,
            };
            let one = wanted.id.map(|id| match agent::find(&id) {
                Some(agent) => Ok(told(agent, call.tongue)),
                None => Err(unknown()),
            });
            let all: Vec<Value> = AGENTS
                .iter()
                .map(|agent| told(agent, call.tongue))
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
    fn terms(&self) -> ActionSignature {
        ActionSignature {
            needs: &["id", "capability"],
            takes: &["inputs", "max_length"],
            tells: &[
                "agent",
                "capability",
                "text",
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
            let errand = Errand {
                capability,
                inputs: &inputs,
                tongue: call.tongue,
                max_length: parameters.max_length,
                payer: call.caller.payer(),
            };
            let watch = call.state.clock.stopwatch();
            let (writer, service) = (call.state.writer(), &call.caller.service);
            let written = agent::ask(&writer, service, errand, call.deadline).await?;
            let warnings = json!(stored_warnings(&written.facts, call.tongue));
            let mut told = written.facts;
            if let Some(told) = told.as_object_mut() {
                told.insert("warnings".to_owned(), warnings);
                told.insert("agent".to_owned(), json!(capability.agent));
                told.insert("capability".to_owned(), json!(capability.name));
                told.insert("text".to_owned(), json!(written.text));
                told.insert(
                    "execution_time".to_owned(),
                    json!(watch.elapsed().as_secs_f64()),
                );
            }
            Ok(Reply::Data(told))
        }
        .boxed()
    }
}

fn unknown() -> Problem {
    Problem::not_found("agent_unknown", "there is no such agent")
        .hint("list the agents to find a valid id")
}

/// An agent, in the caller's language.
fn told(agent: &Agent, tongue: Tongue) -> Value {
    let capabilities: Vec<Value> = agent
        .capabilities
        .iter()
        .map(|capability| told_capability(capability, tongue))
        .collect();
    let name = match tongue {
        Tongue::Spanish => agent.name_es,
        Tongue::English => agent.name_en,
    };
    json!({
        "id": agent.id,
        "name": name,
        "business_area": agent.business_area,
        "capabilities": capabilities,
    })
}

fn told_capability(capability: &Capability, tongue: Tongue) -> Value {
    let description = match tongue {
        Tongue::Spanish => capability.description_es,
        Tongue::English => capability.description_en,
    };
    json!({
        "name": capability.name,
        "description": description,
        "inputs": capability.inputs,
        "sections": capability.sections,
    })
}
