//! Refuses a workflow, or its inputs, if a step would fail on them.

use ultrakv_config::Settings;
use ultrakv_gateway_core::outbound::Outbound;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gateway_inference::process::ProcessError;
use ultrakv_services::workflow::{Resolved, Run, RunError, StepSource, StepType, Workflow};

use super::parameters;
use crate::draft::DraftError;
use crate::task::Fault;

/// A fault, and the step that has it; no name if the inputs have.
struct Refusal(String, Fault);

impl From<RunError> for Refusal {
    fn from(error: RunError) -> Self {
        let fault = Fault {
            hint: error.hint().to_owned(),
            code: error.code,
            detail: error.detail,
            retry_after_s: None,
        };
        Self(error.step, fault)
    }
}

impl From<Refusal> for Problem {
    fn from(Refusal(step, mut fault): Refusal) -> Self {
        if step.is_empty() {
            return Self::from(fault).param("inputs");
        }
        fault.detail = format!("step `{step}`: {}", fault.detail);
        Self::from(fault).param(format!("steps.{step}"))
    }
}

/// Checks a workflow that is to be stored.
pub(crate) async fn of_workflow(workflow: Workflow, outbound: Outbound) -> Result<(), Problem> {
    off_thread(move || {
        workflow.forecast(&mut |step, kind, resolved| check(step, kind, resolved, &outbound))
    })
    .await
}

/// Checks a run that is to begin.
pub(crate) async fn of_run(
    run: Run,
    outbound: Outbound,
    settings: &Settings,
) -> Result<(), Problem> {
    let has_model = settings.model.is_named();
    off_thread(move || {
        run.forecast(&mut |step, kind, resolved| {
            if !has_model && matches!(kind, StepType::Task | StepType::DocumentGeneration) {
                let fault = DraftError::Process(ProcessError::ModelUnnamed).into();
                return Err(Refusal(step.name.clone(), fault));
            }
            check(step, kind, resolved, &outbound)
        })
    })
    .await
}

fn check(
    step: &StepSource,
    kind: StepType,
    resolved: Resolved,
    outbound: &Outbound,
) -> Result<(), Refusal> {
    let read = parameters::read((kind, step.agent_type.as_deref()), resolved, outbound);
    read.map(drop)
        .map_err(|fault| Refusal(step.name.clone(), fault))
}

/// Callers write the expressions, so a forecast may take seconds.
async fn off_thread(
    forecast: impl FnOnce() -> Result<(), Refusal> + Send + 'static,
) -> Result<(), Problem> {
    let ended = tokio::task::spawn_blocking(forecast).await;
    Ok(ended.map_err(|_panicked| Problem::internal("workflow_failed"))??)
}
