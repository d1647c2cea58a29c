//! The `workflow` action: stores workflows, runs them, and reports the progress of each step.

use std::collections::BTreeSet;

use futures::FutureExt;
use futures::future::BoxFuture;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use ultrakv_gateway_core::problem::Problem;
use ultrakv_services::agents::Tongue;
use ultrakv_services::workflow::{Definition, StepType, Workflow as Checked};

use super::{Action, ActionSignature, Call, Reply, view};
use crate::placeholder::stored_warnings;
use crate::task::{Card, Fault, NewTask, TaskError, TaskId};
use crate::workflow::{Kept, Order, WORKFLOW, check, run_of};

/// Problems of a definition that are told at once.
const PROBLEMS_TOLD_MAX: usize = 8;

/// The action.
pub(super) struct Workflow;

/// The operation on workflows that a route performs.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Operation {
    /// Keeps a definition.
    Create,
    /// Tells all that are kept.
    List,
    /// Tells one.
    Read,
    /// Deletes one; what runs of it is cancelled.
    Delete,
    /// Runs one.
    Execute,
    /// Has its runs rest.
    Pause,
    /// Has its runs go on.
    Resume,
    /// Tells its last run.
    Status,
}

/// What `with` says.
#[derive(Debug, Deserialize)]
struct Parameters {
    r#do: Operation,
    id: Option<String>,
    definition: Option<Value>,
    inputs: Option<Map<String, Value>>,
    area: Option<String>,
}

impl Action for Workflow {
    fn terms(&self) -> ActionSignature {
        ActionSignature {
            needs: &["do"],
            takes: &["id", "definition", "inputs", "area"],
            tells: &[],
        }
    }

    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>> {
        async move {
            let parameters: Parameters = call.parameters()?;
            let told = match parameters.r#do {
                Operation::Create => {
                    create(&call, parameters.definition.unwrap_or_default()).await?
                }
                _ => perform(&call, parameters).await?,
            };
            Ok(Reply::Data(told))
        }
        .boxed()
    }
}

async fn create(call: &Call, definition: Value) -> Result<Value, Problem> {
    let definition: Definition =
        serde_path_to_error::deserialize(&definition).map_err(|error| {
            Problem::bad_request("workflow_invalid", error.to_string())
                .hint("see /docs for the fields of a workflow and its steps")
                .param(error.path().to_string())
        })?;
    let checked = Checked::new(definition).map_err(|problems| {
        let told = problems.0.iter().take(PROBLEMS_TOLD_MAX).map(|problem| {
            let kind = problem.kind;
            Fault::new(kind.code(), &*problem.detail, kind.hint()).said_in(call.tongue)
        });
        let told: Vec<Fault> = told.collect();
        let details: Vec<&str> = told.iter().map(|fault| fault.detail.as_str()).collect();
        let hint = told.first().map(|fault| fault.hint.clone());
        let problem = Problem::bad_request("workflow_invalid", details.join("; "))
            .hint(hint.unwrap_or_default());
        match problems.0.first().and_then(|problem| problem.step.as_ref()) {
            Some(step) => problem.param(format!("steps.{step}")),
            None => problem.param("steps"),
        }
    })?;
    check(checked.definition())
        .map_err(|(step, fault)| Problem::from(fault).param(format!("steps.{step}")))?;
    let definition = checked.definition().clone();
    let shelf = call.state.workflows();
    let added = shelf.add(&call.caller.service, definition, call.deadline);
    Ok(told(call, &added.await?, None))
}

async fn perform(call: &Call, parameters: Parameters) -> Result<Value, TaskError> {
    let (tasks, shelf) = (&call.state.tasks, call.state.workflows());
    let (service, deadline) = (&call.caller.service, call.deadline);
    if let Operation::List = parameters.r#do {
        let area = parameters.area.as_deref();
        let all = shelf.list(service, deadline).await?;
        let wanted = all
            .iter()
            .filter(|kept| area.is_none_or(|area| kept.definition.business_area == area));
        let all: Vec<Value> = wanted.map(|kept| told(call, kept, None)).collect();
        return Ok(json!({ "total": all.len(), "workflows": all }));
    }
    let id = parameters.id.as_deref().and_then(TaskId::parse);
    let kept = shelf
        .get(service, id.ok_or(TaskError::WorkflowMissing)?, deadline)
        .await?;
    match parameters.r#do {
        Operation::Execute => execute(call, &kept, parameters.inputs.unwrap_or_default()).await,
        Operation::Pause => {
            let card = for_each_run(call, &kept, |run| tasks.pause(service, run, deadline));
            Ok(told(call, &kept, Some(&card.await?)))
        }
        Operation::Resume => {
            let card = for_each_run(call, &kept, |run| tasks.resume(service, run, deadline));
            Ok(told(call, &kept, Some(&card.await?)))
        }
        Operation::Delete => {
            cancel_runs(call, &kept).await?;
            shelf.delete(service, kept.id, deadline).await?;
            // One may have begun in between.
            cancel_runs(call, &kept).await?;
            Ok(told(call, &kept, None))
        }
        Operation::Status => {
            let card = match kept.last_run {
                Some(run) => Some(tasks.card(service, run, deadline).await?),
                None => None,
            };
            let mut told = told(call, &kept, card.as_ref());
            if let (Some(card), Some(told)) = (&card, told.as_object_mut()) {
                let steps = steps(call, card).await?;
                told.insert("warnings".to_owned(), json!(warnings(call, &kept, &steps)));
                told.insert("steps".to_owned(), steps);
            }
            Ok(told)
        }
        Operation::Create | Operation::List | Operation::Read => Ok(told(call, &kept, None)),
    }
}

/// Does something to every run of a workflow that has not ended. Answers the newest to which it could be done, or else why it cannot be done
/// to the last run.
async fn for_each_run<F: Future<Output = Result<Card, TaskError>>>(
    call: &Call,
    kept: &Kept,
    change: impl Fn(TaskId) -> F,
) -> Result<Card, TaskError> {
    let (tasks, service) = (&call.state.tasks, &call.caller.service);
    let open = tasks.unfinished(service, WORKFLOW, call.deadline).await?;
    let own = |card: &&Card| card.about.get("workflow_id") == Some(&json!(kept.id));
    let open = open.iter().filter(own).map(|card| card.id);
    let runs: BTreeSet<TaskId> = open.chain(kept.last_run).collect();
    let mut done = Err(TaskError::Missing);
    for run in runs {
        match change(run).await {
            Ok(card) => done = Ok(card),
            Err(why @ (TaskError::Over | TaskError::NotPaused | TaskError::Missing)) => {
                done = done.or(Err(why));
            }
            Err(error) => return Err(error),
        }
    }
    done
}

async fn cancel_runs(call: &Call, kept: &Kept) -> Result<(), TaskError> {
    let (tasks, service) = (&call.state.tasks, &call.caller.service);
    match for_each_run(call, kept, |run| tasks.cancel(service, run, call.deadline)).await {
        Ok(_) | Err(TaskError::Over | TaskError::Missing) => Ok(()),
        Err(error) => Err(error),
    }
}

async fn execute(call: &Call, kept: &Kept, inputs: Map<String, Value>) -> Result<Value, TaskError> {
    let (tasks, service, deadline) = (&call.state.tasks, &call.caller.service, call.deadline);
    let workflow = Checked::new(kept.definition.clone()).map_err(|_| TaskError::Unreadable)?;
    let order = Order {
        workflow,
        inputs,
        system: call.service.system.clone(),
        in_spanish: call.tongue == Tongue::Spanish,
        payer: call.caller.payer(),
    };
    let input = serde_json::to_vec(&order).map_err(|_| TaskError::Unreadable)?;
    let new = NewTask {
        kind: WORKFLOW,
        input: input.into(),
        about: json!({ "title": kept.definition.name, "workflow_id": kept.id }),
        area: kept.definition.business_area.clone(),
        priority: 3,
        is_once: false,
    };
    let card = tasks.create(service, new, deadline).await?;
    let shelf = call.state.workflows();
    let noted = shelf.note_run(service, (kept.id, card.id), deadline).await;
    if let Err(TaskError::WorkflowMissing) = noted {
        // It was deleted meanwhile, and nobody could stop this run any more.
        cancel_runs(call, kept).await?;
    }
    noted.map(|()| told(call, kept, Some(&card)))
}

/// A workflow and its last run.
fn told(call: &Call, kept: &Kept, run: Option<&Card>) -> Value {
    let status = run.map_or("created", |card| card.status.name());
    json!({
        "workflow_id": kept.id,
        "name": kept.definition.name,
        "description": kept.definition.description,
        "business_area": kept.definition.business_area,
        "definition": kept.definition,
        "created_at": view::instant(kept.created_ms),
        "runs": kept.runs,
        "status": status,
        "execution_id": run.map(|card| card.id).or(kept.last_run),
        "progress": run.map(|card| card.progress),
        "started_at": run.and_then(|card| card.began_ms).map(view::instant),
        "completed_at": run.and_then(|card| card.ended_ms).map(view::instant),
        "attempt": run.map(|card| card.attempt),
        "node": run.and_then(Card::node),
        "error": run.and_then(|card| view::error(card, call.tongue)),
    })
}

/// The distinct warnings of the steps that generate text. The outputs of other steps come from other servers.
fn warnings<'a>(call: &Call, kept: &Kept, steps: &'a Value) -> BTreeSet<&'a str> {
    let generating = [StepType::Task, StepType::DocumentGeneration].map(StepType::name);
    let defined = kept.definition.steps.iter();
    defined
        .filter(|step| generating.contains(&step.step_type.as_str()))
        .filter_map(|step| steps.get(&step.name)?.get("output"))
        .flat_map(|output| stored_warnings(output, call.tongue))
        .collect()
}

/// What is known of each step of a run, as it was last saved.
async fn steps(call: &Call, card: &Card) -> Result<Value, TaskError> {
    let saved = call
        .state
        .tasks
        .saved(&call.caller.service, card, call.deadline);
    let Some(saved) = saved.await? else {
        return Ok(json!({}));
    };
    let run = run_of(&saved)?;
    let steps = run.records().iter().map(|(name, record)| {
        let told = json!({
            "runs": record.runs,
            "skips": record.skips,
            "failures": record.failures,
            "started_at": record.began_ms.map(view::instant),
            "completed_at": record.ended_ms.map(view::instant),
            "error": record.error,
            "output": run.outputs().get(name),
        });
        (name.clone(), told)
    });
    Ok(Value::Object(steps.collect()))
}
