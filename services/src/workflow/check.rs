//! Validates a definition and turns it into a [`Workflow`], which is valid by construction.

use std::collections::{BTreeMap, BTreeSet};
use ultrakv_base::errors;

use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::definition::{Definition, StepSource};
use super::expression::{self, Usage};
use super::problem::{Problem, ProblemKind};

/// The maximum number of steps in a workflow.
pub const STEPS_MAX: usize = 200;
/// The maximum size of a definition as JSON. It is stored with each run.
pub(crate) const DEFINITION_BYTES_MAX: usize = 256 * 1024;
/// The maximum iterations of a loop, and the limit of one that names none.
pub const ROUNDS_MAX: u64 = 1000;
/// The maximum retries of a step.
pub const RETRIES_MAX: u32 = 10;
/// The maximum timeout of an attempt, in seconds (one day).
pub(crate) const TIMEOUT_S_MAX: u64 = 86_400;
const NAME_CHARACTERS_MAX: usize = 64;

/// The type of a workflow step.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum StepType {
    /// A task performed by an agent.
    Task,
    /// Selects the next step by conditions.
    Condition,
    /// Runs nested steps concurrently, and continues when all are done.
    Parallel,
    /// A workflow step that runs nested steps in order.
    Sequence,
    /// A workflow step that runs nested steps in order, repeatedly.
    Loop,
    /// A call to a configured target.
    ApiCall,
    /// Generates a document.
    DocumentGeneration,
    /// Sends a notification.
    Notification,
}

impl StepType {
    /// All types, in the order in which the original service lists them.
    pub const ALL: [Self; 8] = [
        Self::Task,
        Self::Condition,
        Self::Parallel,
        Self::Sequence,
        Self::Loop,
        Self::ApiCall,
        Self::DocumentGeneration,
        Self::Notification,
    ];

    /// The step type's name in definitions.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Task => "task",
            Self::Condition => "condition",
            Self::Parallel => "parallel",
            Self::Sequence => "sequence",
            Self::Loop => "loop",
            Self::ApiCall => "api_call",
            Self::DocumentGeneration => "document_generation",
            Self::Notification => "notification",
        }
    }

    fn parse(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.name() == name)
    }

    /// Whether the type has nested steps.
    pub(crate) const fn has_nested_steps(self) -> bool {
        matches!(self, Self::Parallel | Self::Sequence | Self::Loop)
    }

    /// The fields of a step's output. A step that only leads to others has none.
    #[must_use]
    pub(crate) const fn output_fields(self) -> &'static [&'static str] {
        match self {
            Self::Task => &[
                "agent",
                "capability",
                "text",
                "cache_hit",
                "reused_tokens",
                "finish_reason",
                "warnings",
            ],
            Self::DocumentGeneration => &[
                "document_id",
                "title",
                "format",
                "word_count",
                "reused_tokens",
                "finish_reason",
                "warnings",
                "text",
            ],
            Self::ApiCall | Self::Notification => &["status", "body"],
            Self::Condition | Self::Parallel | Self::Sequence | Self::Loop => &[],
        }
    }

    pub(super) fn usage_of(self, parameter: &str) -> Usage {
        match (self, parameter) {
            (Self::Task, "inputs")
            | (Self::DocumentGeneration, "title" | "description" | "variables")
            | (Self::Notification, "message") => Usage::Text,
            (Self::ApiCall | Self::Notification, "path" | "endpoint") => Usage::Path,
            _ => Usage::Value,
        }
    }
}

/// A validated definition: every referenced step exists, there are no cycles, and every expression parses.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Definition", into = "Definition")]
pub struct Workflow {
    definition: Definition,
    steps: BTreeMap<String, (usize, StepType)>,
    /// For each step, the steps reachable from it, including itself.
    reach: BTreeMap<String, BTreeSet<String>>,
    /// The steps that join branches.
    pub(super) joins: BTreeSet<String>,
    /// The steps whose `outputs` an expression may read. Only they keep every output, since a run's size is limited.
    pub(super) collected: BTreeSet<String>,
}

/// All validation problems of a definition.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the workflow has {} problems, the first: {}", .0.len(), .0.first().map_or("", |problem| problem.detail.as_str()))]
pub struct Problems(pub Vec<Problem>);

impl Workflow {
    /// Checks a definition.
    ///
    /// # Errors
    /// Every [`Problem`] found, not only the first.
    pub fn new(definition: Definition) -> Result<Self, Problems> {
        let mut found = Vec::new();
        let steps = check_steps(&definition, &mut found);
        if found.is_empty() {
            check_cycles(&definition, &mut found);
        }
        if !found.is_empty() {
            return Err(Problems(found));
        }
        let reach = reaches(&definition);
        let first = definition
            .steps
            .first()
            .and_then(|step| reach.get(&step.name));
        let unreachable = definition
            .steps
            .iter()
            .filter(|step| first.is_some_and(|first| !first.contains(&step.name)));
        for step in unreachable {
            add_problem(
                &mut found,
                ProblemKind::StepUnreachable,
                step,
                format!("step `{}` is unreachable", step.name),
            );
        }
        if found.is_empty() {
            Ok(Self {
                joins: joins(&definition),
                collected: collected(&definition),
                definition,
                steps,
                reach,
            })
        } else {
            Err(Problems(found))
        }
    }

    /// The validated definition.
    #[must_use]
    pub const fn definition(&self) -> &Definition {
        &self.definition
    }

    /// The first step's name.
    pub(crate) fn first(&self) -> Option<&str> {
        self.definition.steps.first().map(|step| step.name.as_str())
    }

    /// A step and its type.
    pub(crate) fn step(&self, name: &str) -> Option<(&StepSource, StepType)> {
        let (index, kind) = self.steps.get(name)?;
        Some((self.definition.steps.get(*index)?, *kind))
    }

    /// The steps reachable from `name`, including itself.
    pub(crate) fn reach(&self, name: &str) -> impl Iterator<Item = &str> {
        self.reach
            .get(name)
            .into_iter()
            .flatten()
            .map(String::as_str)
    }

    /// The steps that an iteration of a loop can run.
    pub(crate) fn body_of(&self, source: &StepSource) -> BTreeSet<&str> {
        let members = source.parallel_steps.iter();
        members.flat_map(|step| self.reach(step)).collect()
    }

    /// Whether an expression may read the body of a step's reply.
    #[must_use]
    pub fn reads_reply_of(&self, step: &str) -> bool {
        let mut expressions = self
            .definition
            .steps
            .iter()
            .flat_map(StepSource::expressions);
        expressions.any(|it| it.contains(step) && (it.contains("body") || !it.contains("status")))
    }

    /// The number of steps.
    #[must_use]
    pub const fn len(&self) -> usize {
        self.definition.steps.len()
    }

    /// Always false, since a valid workflow has steps.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.definition.steps.is_empty()
    }
}

impl TryFrom<Definition> for Workflow {
    type Error = Problems;

    fn try_from(definition: Definition) -> Result<Self, Problems> {
        Self::new(definition)
    }
}

impl From<Workflow> for Definition {
    fn from(workflow: Workflow) -> Self {
        workflow.definition
    }
}

fn add_problem(found: &mut Vec<Problem>, kind: ProblemKind, step: &StepSource, detail: String) {
    // Truncate the name, since its length may be the problem.
    let step = Some(step.name.chars().take(NAME_CHARACTERS_MAX).collect());
    found.push(Problem { kind, step, detail });
}

fn check_steps(
    definition: &Definition,
    found: &mut Vec<Problem>,
) -> BTreeMap<String, (usize, StepType)> {
    let mut steps = BTreeMap::new();
    let bytes = serde_json::to_vec(definition).map_or(usize::MAX, |json| json.len());
    if definition.steps.is_empty() {
        let detail = "the workflow has no steps".to_owned();
        found.push(Problem {
            kind: ProblemKind::WorkflowWithoutSteps,
            step: None,
            detail,
        });
    }
    if definition.steps.len() > STEPS_MAX || bytes > DEFINITION_BYTES_MAX {
        let detail = format!(
            "the workflow has {} steps in {bytes} bytes",
            definition.steps.len()
        );
        found.push(Problem {
            kind: ProblemKind::WorkflowTooLarge,
            step: None,
            detail,
        });
        return steps;
    }
    for (index, step) in definition.steps.iter().enumerate() {
        let kind = StepType::parse(&step.step_type);
        match kind {
            Some(kind) => {
                if steps.insert(step.name.clone(), (index, kind)).is_some() {
                    add_problem(
                        found,
                        ProblemKind::StepNameTwice,
                        step,
                        format!("two steps are named `{}`", step.name),
                    );
                }
                check_shape(step, kind, found);
            }
            None => {
                let given: String = step.step_type.chars().take(32).collect();
                add_problem(
                    found,
                    ProblemKind::StepTypeUnknown,
                    step,
                    format!("`{given}` is not a step type"),
                );
            }
        }
    }
    let names: BTreeSet<&str> = definition
        .steps
        .iter()
        .map(|step| step.name.as_str())
        .collect();
    for step in &definition.steps {
        for target in step.targets().filter(|target| !names.contains(target)) {
            let target: String = target.chars().take(NAME_CHARACTERS_MAX).collect();
            add_problem(
                found,
                ProblemKind::StepUnknown,
                step,
                format!("`{}` leads to `{target}`, which is not a step", step.name),
            );
        }
    }
    steps
}

fn check_shape(step: &StepSource, kind: StepType, found: &mut Vec<Problem>) {
    let name = &step.name;
    let letters = name
        .chars()
        .all(|letter| letter.is_alphanumeric() || letter == '_' || letter == '-');
    let begins = name
        .chars()
        .next()
        .is_some_and(|letter| !letter.is_numeric() && letter != '-');
    let branches = step
        .conditions
        .iter()
        .filter(|condition| condition.next_step().is_some())
        .count();
    let rounds = rounds(step);
    let tests = [
        (
            !letters || !begins || name.chars().count() > NAME_CHARACTERS_MAX,
            ProblemKind::StepNameMalformed,
        ),
        (
            kind.has_nested_steps() && step.parallel_steps.is_empty(),
            ProblemKind::StepsWithinMissing,
        ),
        (
            !kind.has_nested_steps() && !step.parallel_steps.is_empty(),
            ProblemKind::StepsWithinMisplaced,
        ),
        (
            kind == StepType::Condition && branches == 0,
            ProblemKind::ConditionsMissing,
        ),
        (
            kind != StepType::Condition && branches > 0,
            ProblemKind::BranchMisplaced,
        ),
        (
            kind == StepType::Loop && rounds.is_none(),
            ProblemKind::LoopLimitOutOfRange,
        ),
        (
            step.max_retries > RETRIES_MAX,
            ProblemKind::RetriesOutOfRange,
        ),
        (
            !(1..=TIMEOUT_S_MAX).contains(&step.timeout),
            ProblemKind::TimeoutOutOfRange,
        ),
    ];
    for (_, kind) in tests.into_iter().filter(|(applies, _)| *applies) {
        let shown: String = name.chars().take(NAME_CHARACTERS_MAX).collect();
        add_problem(
            found,
            kind,
            step,
            format!("step `{shown}`: {}", errors::hint(kind.code())),
        );
    }
    let conditions = step
        .conditions
        .iter()
        .map(|condition| expression::check(condition.expression()));
    let parameters = step.parameters.values().map(expression::check_all);
    for error in conditions.chain(parameters).filter_map(Result::err) {
        add_problem(
            found,
            ProblemKind::ExpressionMalformed,
            step,
            format!("step `{name}`: {error}"),
        );
    }
}

/// Returns a loop's iteration limit, or `None` if the given one is out of range. A loop that nothing ends must not begin.
pub(crate) fn rounds(step: &StepSource) -> Option<u64> {
    match step.parameters.get("max_iterations") {
        None if step.conditions.is_empty() => Some(0),
        None => Some(ROUNDS_MAX),
        Some(value) => Value::as_u64(value).filter(|rounds| (1..=ROUNDS_MAX).contains(rounds)),
    }
}

/// Finds cycles among the steps. Loop steps repeat without a back edge, so they form none.
fn check_cycles(definition: &Definition, found: &mut Vec<Problem>) {
    let by_name: BTreeMap<&str, &StepSource> = definition
        .steps
        .iter()
        .map(|step| (step.name.as_str(), step))
        .collect();
    // Repeatedly remove steps without predecessors (Kahn's algorithm). The rest are in a cycle or follow one.
    let mut in_degree: BTreeMap<&str, usize> = by_name.keys().map(|name| (*name, 0)).collect();
    for target in definition.steps.iter().flat_map(StepSource::targets) {
        in_degree.entry(target).and_modify(|count| *count += 1);
    }
    let mut free: Vec<&str> = in_degree
        .iter()
        .filter(|(_, count)| **count == 0)
        .map(|(name, _)| *name)
        .collect();
    let mut left: BTreeSet<&str> = by_name.keys().copied().collect();
    while let Some(name) = free.pop() {
        left.remove(name);
        for target in by_name
            .get(name)
            .into_iter()
            .flat_map(|step| step.targets())
        {
            if let Some(count) = in_degree.get_mut(target) {
                *count -= 1;
                if *count == 0 {
                    free.push(target);
                }
            }
        }
    }
    if let Some(step) = left.iter().next().and_then(|name| by_name.get(name)) {
        let names: Vec<&str> = left.iter().copied().take(8).collect();
        add_problem(
            found,
            ProblemKind::StepsInACycle,
            step,
            format!("steps form a cycle: {}", names.join(", ")),
        );
    }
}

/// Computes the steps reachable from each step. The graph is acyclic, so each step is computed after its successors.
fn reaches(definition: &Definition) -> BTreeMap<String, BTreeSet<String>> {
    let by_name: BTreeMap<&str, &StepSource> = definition
        .steps
        .iter()
        .map(|step| (step.name.as_str(), step))
        .collect();
    let mut settled: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    let mut stack: Vec<&str> = by_name.keys().copied().collect();
    while let Some(name) = stack.last().copied() {
        let targets = || {
            by_name
                .get(name)
                .into_iter()
                .flat_map(|step| step.targets())
        };
        let open: Vec<&str> = targets()
            .filter(|target| !settled.contains_key(*target))
            .collect();
        if open.is_empty() {
            let mut all: BTreeSet<String> = targets()
                .filter_map(|target| settled.get(target))
                .flatten()
                .cloned()
                .collect();
            all.insert(name.to_owned());
            settled.insert(name.to_owned(), all);
            stack.pop();
        } else {
            stack.extend(open);
        }
    }
    settled
}

/// The steps that follow one step, and that another one names too. A member of a sequence or a loop runs in its place, and is none.
fn joins(definition: &Definition) -> BTreeSet<String> {
    let mut mentions = BTreeMap::<&str, usize>::new();
    for step in &definition.steps {
        for target in BTreeSet::from_iter(step.targets()) {
            *mentions.entry(target).or_default() += 1;
        }
    }
    let ordered = definition
        .steps
        .iter()
        .filter(|step| step.step_type != StepType::Parallel.name());
    for member in ordered.flat_map(|step| &step.parallel_steps) {
        mentions.remove(member.as_str());
    }
    let followers = definition.steps.iter().flat_map(StepSource::successors);
    followers
        .filter(|name| mentions.get(name) > Some(&1))
        .map(str::to_owned)
        .collect()
}

/// The steps that an expression names together with `outputs`.
fn collected(definition: &Definition) -> BTreeSet<String> {
    let expressions = definition.steps.iter().flat_map(StepSource::expressions);
    let readers = Vec::from_iter(expressions.filter(|it| it.contains("outputs")));
    let is_in_name = |letter: char| letter.is_alphanumeric() || matches!(letter, '_' | '-');
    let words = readers
        .iter()
        .flat_map(|it| it.split(|letter| !is_in_name(letter)));
    let words = BTreeSet::from_iter(words);
    let names = definition.steps.iter().map(|step| &step.name);
    names
        .filter(|name| words.contains(name.as_str()))
        .cloned()
        .collect()
}
