//! A workflow definition as the caller sends it. [`super::check`] validates it.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

/// The default number of retries of a step, as documented by the original service.
pub(crate) const RETRIES_DEFAULT: u32 = 3;
/// The default timeout of a step in seconds, as documented by the original service.
pub(crate) const TIMEOUT_S_DEFAULT: u64 = 300;

/// A workflow as a caller sends it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Definition {
    /// The workflow's name.
    pub name: String,
    /// A description of the workflow.
    #[serde(default)]
    pub description: String,
    /// The business area that the workflow belongs to.
    #[serde(default)]
    pub business_area: String,
    /// The steps. A run starts with the first.
    pub steps: Vec<StepSource>,
    /// Variables that expressions can use, by name.
    #[serde(default)]
    pub variables: Map<String, Value>,
}

/// A step as a caller sends it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct StepSource {
    /// The name by which other workflow steps refer to the step.
    pub name: String,
    /// The step's type; see [`super::StepType`].
    pub step_type: String,
    /// A description of the step.
    #[serde(default)]
    pub description: String,
    /// The agent that performs the step, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub agent_type: Option<String>,
    /// The step's parameters. Strings may contain `{{ expressions }}`.
    #[serde(default)]
    pub parameters: Map<String, Value>,
    /// For `condition`, the branches, of which the first true one is taken. For `loop`, the conditions for another iteration. For
    /// other types, guards: the step is skipped unless all hold.
    #[serde(default)]
    pub conditions: Vec<Condition>,
    /// The successors, run in order. For `condition`, they run only if no branch is taken.
    #[serde(default)]
    pub next_steps: Vec<String>,
    /// The nested steps: concurrent for `parallel`, in order for `sequence` and `loop`.
    #[serde(default)]
    pub parallel_steps: Vec<String>,
    /// How often a failed attempt is repeated.
    #[serde(default = "retries_default")]
    pub max_retries: u32,
    /// Seconds that an attempt may take.
    #[serde(default = "timeout_default")]
    pub timeout: u64,
}

const fn retries_default() -> u32 {
    RETRIES_DEFAULT
}

const fn timeout_default() -> u64 {
    TIMEOUT_S_DEFAULT
}

impl StepSource {
    /// Creates a step with this name and type, and defaults for the rest.
    #[must_use]
    pub fn new(name: &str, step_type: &str) -> Self {
        Self {
            name: name.to_owned(),
            step_type: step_type.to_owned(),
            description: String::new(),
            agent_type: None,
            parameters: Map::new(),
            conditions: Vec::new(),
            next_steps: Vec::new(),
            parallel_steps: Vec::new(),
            max_retries: RETRIES_DEFAULT,
            timeout: TIMEOUT_S_DEFAULT,
        }
    }

    /// The expressions in the step's parameters and conditions.
    pub(crate) fn expressions(&self) -> impl Iterator<Item = String> {
        let conditions = self.conditions.iter().map(|it| it.expression().to_owned());
        self.parameter_expressions().chain(conditions)
    }

    pub(crate) fn parameter_expressions(&self) -> impl Iterator<Item = String> {
        self.parameters.values().flat_map(super::expression::all_in)
    }

    /// The names of all steps that this step refers to.
    pub(crate) fn targets(&self) -> impl Iterator<Item = &str> {
        let branches = self.conditions.iter().filter_map(Condition::next_step);
        let named = self
            .parallel_steps
            .iter()
            .chain(&self.next_steps)
            .map(String::as_str);
        branches.chain(named)
    }

    /// The names of the steps that may follow this step, without the nested ones.
    pub(crate) fn successors(&self) -> impl Iterator<Item = &str> {
        let branches = self.conditions.iter().filter_map(Condition::next_step);
        branches.chain(self.next_steps.iter().map(String::as_str))
    }
}

/// A condition: an expression, optionally with the step to run if it is true.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged, deny_unknown_fields)]
pub enum Condition {
    /// A condition that is only an expression, without a branch target.
    Holds(String),
    /// An expression with a branch target.
    Branch {
        /// The expression that decides whether the branch is taken.
        expression: String,
        /// The step to run if the expression is true.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        next_step: Option<String>,
    },
}

impl Condition {
    /// The condition's expression.
    #[must_use]
    pub fn expression(&self) -> &str {
        match self {
            Self::Holds(expression) | Self::Branch { expression, .. } => expression,
        }
    }

    /// The step to run if the condition is true.
    #[must_use]
    pub fn next_step(&self) -> Option<&str> {
        match self {
            Self::Holds(_) => None,
            Self::Branch { next_step, .. } => next_step.as_deref(),
        }
    }
}
