//! The `batch` action: sends several requests to the service itself, each handled as if it had been sent alone.

use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, stream};
use serde::Deserialize;
use serde_json::{Map, Value, json};
use ultrakv_gateway_core::problem::Problem;

use super::systems::operation;
use super::{Action, ActionSignature, Call, Reply};
use crate::service::pass::{call_internal, problem_response};

/// The jobs of one batch that run concurrently, limited so that a batch leaves capacity for other requests.
const JOBS_CONCURRENT_MAX: usize = 4;

/// The `batch` action: sends several requests to the service itself, each handled as if it had been sent alone.
pub(super) struct Batch;

/// The default name of the request field that carries each text of a batch; a profile may name another.
const FIELD: &str = "content";

/// The `with` parameters: a list of jobs, or texts that all get the same operation.
#[derive(Debug, Deserialize)]
struct Parameters {
    jobs: Option<Vec<Job>>,
    operation: Option<String>,
    field: Option<String>,
    texts: Option<Vec<String>>,
}

/// One job of a batch: an operation and its input.
#[derive(Debug, Deserialize)]
struct Job {
    operation: String,
    input: Map<String, Value>,
}

impl Action for Batch {
    fn signature(&self) -> ActionSignature {
        ActionSignature {
            required: &[],
            optional: &["jobs", "operation", "field", "texts"],
            result_fields: &["results", "total", "completed", "failed"],
        }
    }

    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>> {
        async move {
            let results: Vec<Value> = stream::iter(jobs(call.parameters()?))
                .map(|job| run_job(&call, job))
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

/// Runs one job and returns its result. A failure is reported in the result.
async fn run_job(call: &Call, job: Job) -> Value {
    let Job {
        operation: name,
        input,
    } = job;
    let request = match call.state.catalogue.find(&call.service.name) {
        Some(service) => operation(service, &name, input),
        None => Err(Problem::internal("service_unknown")),
    };
    let (ok, body) = match request {
        Ok(internal) => {
            let (status, body) = call_internal(call, internal).await;
            (status.is_success(), body)
        }
        Err(problem) => (false, problem_response(call, problem).1),
    };
    let (result, error) = if ok {
        (body.get("data").cloned().unwrap_or(body), Value::Null)
    } else {
        (Value::Null, body)
    };
    json!({
        "operation": name,
        "status": if ok { "completed" } else { "failed" },
        "result": result,
        "error": error,
    })
}
