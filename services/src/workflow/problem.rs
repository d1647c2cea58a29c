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
        match self {
            Self::WorkflowWithoutSteps => "workflow_without_steps",
            Self::WorkflowTooLarge => "workflow_too_large",
            Self::StepNameMalformed => "step_name_malformed",
            Self::StepNameTwice => "step_name_twice",
            Self::StepTypeUnknown => "step_type_unknown",
            Self::StepUnknown => "step_unknown",
            Self::StepUnreachable => "step_unreachable",
            Self::StepsInACycle => "steps_in_a_cycle",
            Self::StepsWithinMissing => "steps_within_missing",
            Self::StepsWithinMisplaced => "steps_within_misplaced",
            Self::ConditionsMissing => "conditions_missing",
            Self::BranchMisplaced => "branch_misplaced",
            Self::ExpressionMalformed => "expression_malformed",
            Self::LoopLimitOutOfRange => "loop_limit_out_of_range",
            Self::RetriesOutOfRange => "retries_out_of_range",
            Self::TimeoutOutOfRange => "timeout_out_of_range",
        }
    }
}
