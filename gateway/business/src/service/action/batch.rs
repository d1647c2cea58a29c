//! The `batch` action: sends several requests to the service itself, each handled as if it had been sent alone.

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use ultrakv_gateway_core::problem::Problem;

use super::systems::operation;
use super::{Action, ActionSignature, Call, Reply};
use crate::service::pass::{pass, told};

/// Jobs of one batch that are worked on at the same time: a batch leaves room for others.
const JOBS_CONCURRENT_MAX: usize = 4;

/// The action.
pub(super) struct Batch;

/// The field that a text is sent in where the profile names no other.
const FIELD: &str = "content";

/// What `with` says: jobs, or texts that all are asked the same about.
#[derive(Debug, Deserialize)]
struct Parameters {
    jobs: Option<Vec<Job>>,
    operation: Option<String>,
    field: Option<String>,
    texts: Option<Vec<String>>,
}

/// One job.
#[derive(Debug, Deserialize)]
struct Job {
    operation: String,
    input: Map<String, Value>,
}

impl Action for Batch {
    fn terms(&self) -> ActionSignature {
        ActionSignature {
            needs: &[],
            takes: &["jobs", "operation", "field", "texts"],
            tells: &["results", "total", "completed", "failed"],
        }
    }

    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>> {
        async move {
            let results: Vec<Value> = stream::iter(jobs(call.parameters()?))
                .map(|job| one(&call, job))
                .buffered(JOBS_CONCURRENT_MAX)
                .collect()
                .await;
            let completed = results.iter().filter(|it| it["status"] == "completed");
            let completed = completed.count();
            Ok(Reply::Data(json!({
                "total": results.len(),
                "completed": completed,
                "failed": results.len() - completed,
                "results": results,
            })))
        }
        .boxed()
    }
}

fn jobs(parameters: Parameters) -> Vec<Job> {
    let Parameters {
        jobs,
        operation,
        field,
        texts,
    } = parameters;
    let operation = operation.unwrap_or_default();
    let field = field.unwrap_or_else(|| FIELD.to_owned());
    let texts = texts.into_iter().flatten();
    let same = texts.map(|text| Job {
        operation: operation.clone(),
        input: Map::from_iter([(field.clone(), text.into())]),
    });
    jobs.into_iter().flatten().chain(same).collect()
}

/// What came of one job; its refusal is an answer too.
async fn one(call: &Call, job: Job) -> Value {
    let Job {
        operation: name,
        input,
    } = job;
    let asked = match call.state.catalogue.find(&call.service.name) {
        Some(service) => operation(service, &name, input),
        None => Err(Problem::internal("service_unknown")),
    };
    let (ok, answer) = match asked {
        Ok(passed) => {
            let (status, answer) = pass(call, passed).await;
            (status.is_success(), answer)
        }
        Err(problem) => (false, told(call, problem).1),
    };
    let (result, error) = if ok {
        (answer.get("data").cloned().unwrap_or(answer), Value::Null)
    } else {
        (Value::Null, answer)
    };
    json!({
        "operation": name,
        "status": if ok { "completed" } else { "failed" },
        "result": result,
        "error": error,
    })
}
