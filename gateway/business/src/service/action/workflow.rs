//! The `workflow` action: stores workflows, runs them, and reports the progress of each step.

use std::collections::BTreeSet;

use futures::FutureExt;
use futures::future::BoxFuture;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use ultrakv_gateway_core::problem::Problem;
use ultrakv_services::agents::OutputLanguage;
use ultrakv_services::draft::language_name;
use ultrakv_services::workflow::{Definition, Run, Workflow as Checked};

use super::{Action, ActionSignature, Call, Reply, view};
use crate::service::response::put;
use crate::task::{Fault, NewTask, TaskError, TaskId, TaskRecord};
use crate::warning::{PLACEHOLDER, translate};
use crate::workflow::{Order, RunOptions, StoredOrder, StoredWorkflow, WORKFLOW, forecast, run_of};

/// The maximum number of a definition's problems that one error reports.
const PROBLEMS_REPORTED_MAX: usize = 8;

/// The `workflow` action: stores workflows, runs them, and reports their progress.
pub(super) struct Workflow;

/// The operation on workflows that a route performs.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Operation {
    /// Stores a workflow definition.
    Create,
    /// Returns all stored workflows.
    List,
    /// Returns one workflow.
    Read,
    /// Deletes a workflow and cancels its runs.
    Delete,
    /// Runs a workflow.
    Execute,
    /// Pauses a workflow's runs.
    Pause,
    /// Resumes a workflow's runs.
    Resume,
    /// Returns a run of a workflow; by default the last.
    Status,
}

/// The parameters of the `workflow` action, from the `with` section of its route.
#[derive(Debug, Deserialize)]
struct Parameters {
    r#do: Operation,
    id: Option<String>,
    run: Option<String>,
    definition: Option<Value>,
    inputs: Option<Map<String, Value>>,
    area: Option<String>,
}

impl Action for Workflow {
    fn signature(&self) -> ActionSignature {
        ActionSignature {
            required: &["do"],
            optional: &["id", "run", "definition", "inputs", "area"],
            result_fields: &[],
        }
    }

    fn keeps_long_numbers(&self) -> bool {
        true
    }

    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>> {
        async move {
            let parameters: Parameters = call.parameters()?;
            let result = match parameters.r#do {
                Operation::Create => {
                    create(&call, parameters.definition.unwrap_or_default()).await?
                }
                Operation::Execute => execute(&call, parameters).await?,
                _ => perform(&call, parameters).await?,
            };
            Ok(Reply::Data(result))
        }
        .boxed()
    }
}

async fn create(call: &Call, definition: Value) -> Result<Value, Problem> {
    let definition: Definition =
        serde_path_to_error::deserialize(&definition).map_err(|error| {
            Problem::bad_request("workflow_invalid", error.to_string())
                .param(error.path().to_string())
        })?;
    let checked = Checked::new(definition).map_err(|problems| {
        let faults = problems
            .0
            .iter()
            .take(PROBLEMS_REPORTED_MAX)
            .map(|problem| {
                let kind = problem.kind;
                Fault::new(kind.code(), &*problem.detail).localized(call.language)
            });
        let faults: Vec<Fault> = faults.collect();
        let details: Vec<&str> = faults.iter().map(|fault| fault.detail.as_str()).collect();
        let hint = faults.first().map(|fault| fault.hint.clone());
        let problem = Problem::bad_request("workflow_invalid", details.join("; "))
            .hint(hint.unwrap_or_default())
            .spoken();
        match problems.0.first().and_then(|problem| problem.step.as_ref()) {
            Some(step) => problem.param(format!("steps.{step}")),
            None => problem.param("steps"),
        }
    })?;
    let definition = checked.definition().clone();
    forecast::check(checked, None, &call.state).await?;
    call.state
        .tasks
        .admit(&call.caller.service, 0, call.deadline)
        .await?;
    let store = call.state.workflows();
    let added = store.add(&call.caller.service, definition, call.deadline);
    Ok(workflow_json(call, &added.await?, None))
}

async fn perform(call: &Call, parameters: Parameters) -> Result<Value, TaskError> {
    let tasks = &call.state.tasks;
    let store = call.state.workflows();
    let service = &call.caller.service;
    let deadline = call.deadline;
    if let Operation::List = parameters.r#do {
        let area = parameters.area.as_deref();
        let all = store.list(service, deadline).await?;
        let wanted = all
            .iter()
            .filter(|stored| area.is_none_or(|area| stored.definition.business_area == area));
        let all: Vec<Value> = wanted
            .map(|stored| workflow_json(call, stored, None))
            .collect();
        return Ok(json!({ "total": all.len(), "workflows": all }));
    }
    let stored = find(call, &parameters).await?;
    match parameters.r#do {
        Operation::Pause => {
            let record = for_each_run(call, &stored, |run| tasks.pause(service, run, deadline));
            Ok(workflow_json(call, &stored, Some(&record.await?)))
        }
        Operation::Resume => {
            let record = for_each_run(call, &stored, |run| tasks.resume(service, run, deadline));
            Ok(workflow_json(call, &stored, Some(&record.await?)))
        }
        Operation::Delete => {
            cancel_runs(call, &stored).await?;
            store.delete(service, stored.id, deadline).await?;
            // One may have begun in between.
            cancel_runs(call, &stored).await?;
            Ok(workflow_json(call, &stored, None))
        }
        Operation::Status => status(call, &stored, parameters.run.as_deref()).await,
        Operation::Create | Operation::Execute | Operation::List | Operation::Read => {
            Ok(workflow_json(call, &stored, None))
        }
    }
}

async fn find(call: &Call, parameters: &Parameters) -> Result<StoredWorkflow, TaskError> {
    let id = parameters.id.as_deref().and_then(TaskId::parse);
    let id = id.ok_or(TaskError::WorkflowMissing)?;
    let store = call.state.workflows();
    store.get(&call.caller.service, id, call.deadline).await
}

async fn status(
    call: &Call,
    stored: &StoredWorkflow,
    wanted: Option<&str>,
) -> Result<Value, TaskError> {
    let tasks = &call.state.tasks;
    let service = &call.caller.service;
    let Some(id) = wanted
        .map(|id| view::id(Some(id)))
        .transpose()?
        .or(stored.last_run)
    else {
        return Ok(workflow_json(call, stored, None));
    };
    let read_run = async {
        let record = tasks.read_record(service, id, call.deadline).await?;
        if !is_run_of(&record, stored) {
            return Err(TaskError::Missing);
        }
        tasks
            .current_checkpoint(service, &record, call.deadline)
            .await
    };
    let (record, saved) = match read_run.await {
        // The workflow outlasts its runs.
        Err(TaskError::Missing) if wanted.is_none() => {
            let mut result = workflow_json(call, stored, None);
            put(&mut result, "status", "expired".into());
            return Ok(result);
        }
        read => read?,
    };
    let run = saved.as_deref().map(run_of).transpose()?;
    let steps = run
        .as_ref()
        .map_or_else(|| json!({}), |run| steps(run, call.language));
    let mut warnings = run
        .map(|run| warnings(&run, call.language))
        .unwrap_or_default();
    warnings.extend(view::waiting_reason(&record, call).map(str::to_owned));
    let mut result = workflow_json(call, stored, Some(&record));
    put(&mut result, "warnings", warnings.into());
    put(&mut result, "steps", steps);
    Ok(result)
}

fn is_run_of(record: &TaskRecord, stored: &StoredWorkflow) -> bool {
    record.about.get("workflow_id") == Some(&json!(stored.id))
}

/// Applies `change` to every unfinished run of a workflow. Returns the newest run for which it succeeded, or else the reason why it
/// failed.
async fn for_each_run<F: Future<Output = Result<TaskRecord, TaskError>>>(
    call: &Call,
    stored: &StoredWorkflow,
    change: impl Fn(TaskId) -> F,
) -> Result<TaskRecord, TaskError> {
    let tasks = &call.state.tasks;
    let service = &call.caller.service;
    let open = tasks.unfinished(service, WORKFLOW, call.deadline).await?;
    let open = open
        .iter()
        .filter(|it| is_run_of(it, stored))
        .map(|record| record.id);
    let runs: BTreeSet<TaskId> = open.chain(stored.last_run).collect();
    let mut done = Err(TaskError::Missing);
    for run in runs {
        match change(run).await {
            Ok(record) => done = Ok(record),
            Err(why @ (TaskError::Over | TaskError::NotPaused | TaskError::Missing)) => {
                done = done.or(Err(why));
            }
            Err(error) => return Err(error),
        }
    }
    done
}

async fn cancel_runs(call: &Call, stored: &StoredWorkflow) -> Result<(), TaskError> {
    let tasks = &call.state.tasks;
    let service = &call.caller.service;
    match for_each_run(call, stored, |run| {
        tasks.cancel(service, run, call.deadline)
    })
    .await
    {
        Ok(_) | Err(TaskError::Over | TaskError::Missing) => Ok(()),
        Err(error) => Err(error),
    }
}

async fn execute(call: &Call, parameters: Parameters) -> Result<Value, Problem> {
    let stored = &find(call, &parameters).await?;
    let inputs = parameters.inputs.unwrap_or_default();
    let tasks = &call.state.tasks;
    let service = &call.caller.service;
    let deadline = call.deadline;
    let workflow = Checked::new(stored.definition.clone()).map_err(|_| TaskError::Unreadable)?;
    // A step's own text may be the English of a template, so Spanish inputs decide for the whole run.
    let given = Vec::from_iter(inputs.values().filter_map(Value::as_str)).join("\n");
    let in_spanish = language_name(&given, call.preferred_language()) == "Spanish";
    let run = Run::new(workflow.clone(), inputs.clone())
        .map_err(|error| Fault::new(error.code(), error.to_string()))?;
    let warnings = run.warnings(call.language);
    forecast::check(workflow.clone(), Some(inputs.clone()), &call.state).await?;
    let order = Order {
        workflow,
        inputs,
        system: call.service.system.clone(),
        in_spanish,
        payer: call.caller.payer(),
    };
    let options = RunOptions {
        in_english: call.preferred_language() == Some(OutputLanguage::English),
        cache: call.cache,
    };
    let input =
        serde_json::to_vec(&StoredOrder { order, options }).map_err(|_| TaskError::Unreadable)?;
    let new = NewTask {
        kind: WORKFLOW,
        input: input.into(),
        about: json!({ "title": stored.definition.name, "workflow_id": stored.id }),
        area: stored.definition.business_area.clone(),
        priority: 3,
        is_once: false,
    };
    let record = tasks.create(service, new, deadline).await?;
    let store = call.state.workflows();
    let recorded = store
        .note_run(service, (stored.id, record.id), deadline)
        .await;
    if let Err(TaskError::WorkflowMissing) = recorded {
        // The workflow was deleted in the meantime, so nothing else could cancel this run.
        cancel_runs(call, stored).await?;
    }
    recorded?;
    let mut result = workflow_json(call, stored, Some(&record));
    put(&mut result, "warnings", warnings.into());
    Ok(result)
}

/// Returns the JSON view of a workflow and its last run.
fn workflow_json(call: &Call, stored: &StoredWorkflow, run: Option<&TaskRecord>) -> Value {
    let status = run.map_or("created", |record| record.status.name());
    let mut shown = json!({
        "workflow_id": stored.id,
        "name": stored.definition.name,
        "description": stored.definition.description,
        "business_area": stored.definition.business_area,
        "definition": stored.definition,
        "created_at": view::instant(stored.created_ms),
        "runs": stored.runs,
        "status": status,
        "execution_id": run.map(|record| record.id).or(stored.last_run),
        "progress": run.map(|record| record.progress),
        "started_at": run.and_then(|record| record.began_ms).map(view::instant),
        "completed_at": run.and_then(|record| record.ended_ms).map(view::instant),
        "attempt": run.map(|record| record.attempt),
        "node": run.and_then(TaskRecord::node),
        "error": run.and_then(|record| view::error(record, call.language)),
    });
    if let Some(record) = run {
        let expires_at = record.expires_ms().map(view::instant);
        put(&mut shown, "expires_at", expires_at.into());
    }
    shown
}

/// The run's own warnings, and those about its texts with the names of their steps.
fn warnings(run: &Run, language: OutputLanguage) -> Vec<String> {
    let mut warnings = run.warnings(language);
    for (warning, steps) in run.output_warnings() {
        let text = translate(warning, language).unwrap_or(warning);
        warnings.push(if PLACEHOLDER.contains(&warning) {
            text.to_owned()
        } else {
            format!("{text} (`{}`)", Vec::from_iter(steps).join("`, `"))
        });
    }
    warnings
}

/// Returns the counts, times, error and output of each step of a workflow run as JSON.
fn steps(run: &Run, language: OutputLanguage) -> Value {
    let localized = |reason: &String| {
        Fault::new("step_failed", reason)
            .hint("")
            .localized(language)
            .detail
    };
    let steps = run.records().iter().map(|(name, step_record)| {
        let step = json!({
            "runs": step_record.runs,
            "skips": step_record.skips,
            "failures": step_record.failures,
            "started_at": step_record.began_ms.map(view::instant),
            "completed_at": step_record.ended_ms.map(view::instant),
            "error": step_record.error.as_ref().map(localized),
            "output": run.outputs().get(name),
        });
        (name.clone(), step)
    });
    Value::Object(steps.collect())
}
