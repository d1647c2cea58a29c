//! Runs one capability of an agent by prompting the model.

use serde_json::{Map, Value};
use ultrakv_actors::clock::Deadline;
use ultrakv_gateway_core::auth::Payer;
use ultrakv_services::agents::{AGENTS, Agent, Capability, Tongue, agent, prompt};
use ultrakv_services::export::Format;

use crate::task::Fault;
use crate::task::document::{Order, Writer, Written};

/// Who does what with what.
#[derive(Clone, Debug)]
pub struct Errand<'a> {
    /// What shall be done, and by whom.
    pub capability: &'static Capability,
    /// What it is done with.
    pub inputs: &'a Map<String, Value>,
    /// The language of the answer.
    pub tongue: Tongue,
    /// Tokens to generate at most.
    pub max_length: Option<u32>,
    /// Whose quotas what is computed for it is taken out of.
    pub payer: Option<Payer>,
}

/// The agent of an identifier, or the one of an area of business.
#[must_use]
pub fn find(name: &str) -> Option<&'static Agent> {
    let of_area = || AGENTS.iter().find(|agent| agent.business_area == name);
    agent(name).or_else(of_area)
}

/// The capability of that name, or why there is none.
///
/// # Errors
/// A fault that names what there is.
pub fn capability(agent_name: &str, name: &str) -> Result<&'static Capability, Fault> {
    let Some(agent) = find(agent_name) else {
        let known: Vec<&str> = AGENTS.iter().map(|agent| agent.id).collect();
        let detail = format!("there is no agent `{}`", cut(agent_name));
        return Err(Fault::new(
            "agent_unknown",
            detail,
            format!("the agents are: {}", known.join(", ")),
        ));
    };
    agent.capability(name).ok_or_else(|| {
        let known: Vec<&str> = agent.capabilities.iter().map(|known| known.name).collect();
        let detail = format!("`{}` has no capability `{}`", agent.id, cut(name));
        Fault::new(
            "capability_unknown",
            detail,
            format!("use one of: {}", known.join(", ")),
        )
    })
}

/// Has an agent do something, and gives what it wrote.
///
/// # Errors
/// When inputs are missing or unknown, or as [`Writer::write`].
pub async fn ask(
    writer: &Writer,
    service: &str,
    errand: Errand<'_>,
    deadline: Deadline,
) -> Result<Written, Fault> {
    let asked = prompt(errand.capability, errand.inputs, errand.tongue)
        .map_err(|error| Fault::new(error.code(), error.to_string(), error.hint()))?;
    // What is equal for all requests of the capability comes first, as the model's rules.
    let (system, about) = asked.text.split_at(asked.capability_prefix_bytes);
    let order = Order {
        system: Some(system.trim_end().to_owned()),
        prompt: about.trim_end().to_owned(),
        title: errand.capability.name.to_owned(),
        format: Format::Markdown,
        document_type: None,
        language: None,
        max_length: errand.max_length,
        temperature: None,
        priority: None,
        payer: errand.payer,
    };
    writer.write(service, &order, deadline, |_| {}).await
}

/// A name as it may be repeated to the caller, however long it was.
fn cut(name: &str) -> String {
    name.chars().take(64).collect()
}
