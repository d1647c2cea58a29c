//! Refuses a workflow, or its inputs, if a step would fail on them.

use serde_json::{Map, Value};
use tokio::task::spawn_blocking;
use ultrakv_base::errors;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gateway_inference::process::ProcessError;
use ultrakv_services::workflow::{RunError, StepSource, StepType, Workflow};

use super::parameters;
use crate::BusinessState;
use crate::draft::DraftError;
use crate::task::Fault;

/// A fault, and the step that has it; no name if the inputs have.
struct StepFault(String, Fault);

impl From<RunError> for StepFault {
    fn from(error: RunError) -> Self {
        let fault = Fault {
            hint: errors::hint(&error.code).to_owned(),
            code: error.code,
            detail: error.detail,
            retry_after_s: None,
        };
        Self(error.step, fault)
    }
}

impl From<StepFault> for Problem {
    fn from(StepFault(step, mut fault): StepFault) -> Self {
        if step.is_empty() {
            return Self::from(fault).param("inputs");
        }
        fault.detail = format!("step `{step}`: {}", fault.detail);
        Self::from(fault).param(format!("steps.{step}"))
    }
}

/// Checks a workflow that is to be stored, or with `inputs` a run that is to begin.
pub(crate) async fn check(
    workflow: Workflow,
    inputs: Option<Map<String, Value>>,
    state: &BusinessState,
) -> Result<(), Problem> {
    let outbound = state.outbound.clone();
    let lacks_model = inputs.is_some() && !state.settings.model.is_named();
    let mut check_step = move |step: &StepSource, kind, resolved| {
        let refusal = |fault| StepFault(step.name.clone(), fault);
        if lacks_model && matches!(kind, StepType::Task | StepType::DocumentGeneration) {
            return Err(refusal(
                DraftError::Process(ProcessError::ModelUnnamed).into(),
            ));
        }
        let read = parameters::read((kind, step.agent_type.as_deref()), resolved, &outbound);
        read.map(drop).map_err(refusal)
    };
    // Callers write the expressions, so a forecast may take seconds.
    let ended = spawn_blocking(move || workflow.forecast(inputs.as_ref(), &mut check_step)).await;
    Ok(ended
        .map_err(|_panicked| Fault::new("task_broke_off", "the workflow could not be checked"))??)
}
