//! Validation problems of a workflow definition, with their codes and hints.

use serde::Serialize;

/// A validation problem in a definition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Problem {
    /// The kind of validation problem.
    pub kind: ProblemKind,
    /// The workflow step that the validation problem concerns, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub step: Option<String>,
    /// A description of the problem.
    pub detail: String,
}

/// The kind of a validation problem. Serialised as its code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "the hints say it")]
pub enum ProblemKind {
    WorkflowWithoutSteps,
    WorkflowTooLarge,
    StepNameMalformed,
    StepNameTwice,
    StepTypeUnknown,
    StepUnknown,
    StepUnreachable,
    StepsInACycle,
    StepsWithinMissing,
    StepsWithinMisplaced,
    ConditionsMissing,
    BranchMisplaced,
    ExpressionMalformed,
    LoopLimitOutOfRange,
    RetriesOutOfRange,
    TimeoutOutOfRange,
}

impl ProblemKind {
    /// A stable, machine-readable code.
    #[must_use]
    pub const fn code(self) -> &'static str {
        self.row().0
    }

    /// A suggested fix for the caller.
    #[must_use]
    pub const fn hint(self) -> &'static str {
        self.row().1
    }

    const fn row(self) -> (&'static str, &'static str) {
        match self {
            Self::WorkflowWithoutSteps => (
                "workflow_without_steps",
                "give the workflow at least one step",
            ),
            Self::WorkflowTooLarge => (
                "workflow_too_large",
                "use at most 200 steps and 256 KiB, or split the workflow",
            ),
            Self::StepNameMalformed => (
                "step_name_malformed",
                "name the step with 1 to 64 letters, digits, `_` or `-`, not beginning with a digit",
            ),
            Self::StepNameTwice => ("step_name_twice", "give each step a unique name"),
            Self::StepTypeUnknown => (
                "step_type_unknown",
                "choose task, condition, parallel, sequence, loop, api_call, document_generation or notification",
            ),
            Self::StepUnknown => ("step_unknown", "name a step of this workflow"),
            Self::StepUnreachable => (
                "step_unreachable",
                "link to the step from another step, or remove it",
            ),
            Self::StepsInACycle => (
                "steps_in_a_cycle",
                "use a loop step to repeat steps; it has an iteration limit",
            ),
            Self::StepsWithinMissing => (
                "steps_within_missing",
                "list the nested steps in parallel_steps",
            ),
            Self::StepsWithinMisplaced => (
                "steps_within_misplaced",
                "use parallel_steps only in parallel, sequence and loop steps; use next_steps in the others",
            ),
            Self::ConditionsMissing => (
                "conditions_missing",
                "give the condition at least one expression with a next_step",
            ),
            Self::BranchMisplaced => (
                "branch_misplaced",
                "use next_step only in the conditions of a condition step",
            ),
            Self::ExpressionMalformed => (
                "expression_malformed",
                "write a Jinja expression of at most 1000 characters",
            ),
            Self::LoopLimitOutOfRange => (
                "loop_limit_out_of_range",
                "set parameters.max_iterations from 1 to 1000",
            ),
            Self::RetriesOutOfRange => ("retries_out_of_range", "set max_retries from 0 to 10"),
            Self::TimeoutOutOfRange => (
                "timeout_out_of_range",
                "set timeout from 1 to 86400 seconds",
            ),
        }
    }
}
