//! Finds an agent's capability, and builds the order that runs it.

use serde_json::{Map, Value};
use ultrakv_services::agents::{AGENTS, Agent, Capability, OutputLanguage, agent, prompt_in};

use crate::task::Fault;
use crate::task::document::FullOrder;

/// Finds a built-in agent by its id, or else by its business area.
#[must_use]
pub fn find(name: &str) -> Option<&'static Agent> {
    let of_area = || AGENTS.iter().find(|agent| agent.business_area == name);
    agent(name).or_else(of_area)
}

/// As [`find`], with a fault that lists the agents.
pub(super) fn named(name: &str) -> Result<&'static Agent, Fault> {
    find(name).ok_or_else(|| {
        let known: Vec<&str> = AGENTS.iter().map(|agent| agent.id).collect();
        let detail = format!("there is no agent `{}`", cut(name));
        let hint = format!("the agents are: {}", known.join(", "));
        Fault::new("agent_unknown", detail).hint(hint)
    })
}

/// Returns the capability `name` of the agent `agent_name`.
///
/// # Errors
/// A fault that lists the valid agents or capabilities.
pub fn capability(agent_name: &str, name: &str) -> Result<&'static Capability, Fault> {
    let agent = named(agent_name)?;
    agent.capability(name).ok_or_else(|| {
        let known: Vec<&str> = agent.capabilities.iter().map(|known| known.name).collect();
        let detail = format!("`{}` has no capability `{}`", agent.id, cut(name));
        Fault::new("capability_unknown", detail).hint(format!("use one of: {}", known.join(", ")))
    })
}

/// The order that runs a capability, in the preferred language or else in that of the inputs.
pub(crate) fn order(
    capability: &Capability,
    inputs: &Map<String, Value>,
    language: Option<OutputLanguage>,
) -> Result<FullOrder, Fault> {
    let rendered = prompt_in(capability, inputs, language)
        .map_err(|error| Fault::new(error.code(), error.to_string()))?;
    // The part that all requests of the capability share comes first, as the system text.
    let (system, about) = rendered.text.split_at(rendered.capability_prefix_bytes);
    Ok(FullOrder {
        system: Some(system.trim_end().to_owned()),
        prompt: about.trim_end().to_owned(),
        title: capability.name.to_owned(),
        ..FullOrder::default()
    })
}

/// Truncates a name for an error message.
fn cut(name: &str) -> String {
    name.chars().take(64).collect()
}
