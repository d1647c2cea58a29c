//! The Business Agents catalogue: the agents, their capabilities and inputs, and the prompts for the model. It runs nothing
//! itself.
//!
//! ```
//! use ultrakv_services::agents::{OutputLanguage, agent, prompt};
//!
//! let inputs = serde_json::json!({ "product": "Café de altura", "target_audience": "oficinas", "budget": "2 000 €" });
//! let capability = agent("marketing_001").and_then(|agent| agent.capability("campaign_planning")).expect("it is in the catalogue");
//! let prompt = prompt(capability, inputs.as_object().expect("an object"), OutputLanguage::Spanish)?;
//! assert!(prompt.text.contains("Café de altura"));
//! # Ok::<(), ultrakv_services::agents::AgentError>(())
//! ```

mod catalogue;
mod prompt;

use serde::Serialize;

pub use crate::analysis::OutputLanguage;
pub use catalogue::AGENTS;
#[cfg(test)]
pub(crate) use catalogue::AREAS;
#[cfg(test)]
pub(crate) use prompt::INPUT_CHARACTERS_MAX;
pub use prompt::{AgentError, Prompt, prompt, prompt_in};

/// A business agent in the catalogue.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Agent {
    /// The agent's identifier in routes: `marketing_001`.
    pub id: &'static str,
    /// The agent's name, in Spanish.
    pub name_es: &'static str,
    /// The agent's name, in English.
    pub name_en: &'static str,
    /// The business area that the agent works in.
    pub business_area: &'static str,
    /// The role description that begins the prompt. It is the same for all capabilities, so that their prompts share a prefix.
    pub role: &'static str,
    /// The agent's capabilities.
    pub capabilities: &'static [Capability],
}

/// A task that an agent can perform.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Capability {
    /// The capability's name in routes: `campaign_planning`.
    pub name: &'static str,
    /// The capability's description in Spanish.
    pub description_es: &'static str,
    /// The capability's description in English.
    pub description_en: &'static str,
    /// The inputs that the capability accepts.
    pub inputs: &'static [Input],
    /// The task instruction for the model.
    #[serde(skip)]
    pub task: &'static str,
    /// The section headings of the model's response, in order.
    pub sections: &'static [&'static str],
    /// The id of the agent that the capability belongs to.
    #[serde(skip)]
    pub agent: &'static str,
}

/// An input of a capability.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct Input {
    /// The input's name.
    pub name: &'static str,
    /// A description of the input.
    pub description: &'static str,
    /// Whether the input is required.
    pub required: bool,
}

/// Returns the agent with this identifier.
#[must_use]
pub fn agent(id: &str) -> Option<&'static Agent> {
    AGENTS.iter().find(|agent| agent.id == id)
}

impl Agent {
    /// A capability by name.
    #[must_use]
    pub fn capability(&self, name: &str) -> Option<&'static Capability> {
        self.capabilities
            .iter()
            .find(|capability| capability.name == name)
    }
}

#[cfg(test)]
mod tests;
