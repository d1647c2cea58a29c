//! `POST /api/v1/kv-cache/process/batch`: generates text for several prompts and returns the results in order.

use axum::extract::State;
use axum::http::{HeaderMap, HeaderValue, header};
use axum::response::{IntoResponse, Response};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use ultrakv_base::to_micros;
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::edge::{RequestId, log_partial_failure};
use ultrakv_gateway_core::extract::{Document, Json};
use ultrakv_gateway_core::limits::ResponseDeadline;
use ultrakv_gateway_core::problem::{Problem, ProblemBody};
use utoipa::ToSchema;

use super::request::{Parsed, ProcessBody, parse_fields};
use super::response::{ProcessResponseBody, RequestIds};
use super::{PROMPT, limits};
use crate::api::fields::Fields;
use crate::api::request_head::cache_control;
use crate::process::{ProcessRequest, Processor, ms};

/// The most requests in one batch, as the original system documents.
const REQUESTS_MAX: usize = 100;

/// Histogram: the number of requests per batch. The metric's name comes from the original system.
const BATCH_SIZE: &str = "kv_cache_batch_size";
const BATCH_SECONDS: &str = "kv_cache_batch_duration_seconds";

/// A batch of requests.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = BatchRequest)]
#[expect(
    dead_code,
    reason = "this type documents the body; `read` reads it field by field"
)]
pub(crate) struct BatchBody {
    /// 1 to 100 requests as `process` takes them, without `stream` and `continues`.
    #[schema(min_items = 1, max_items = 100)]
    requests: Vec<ProcessBody>,
}

/// The results, in request order.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = BatchAnswer)]
pub(crate) struct BatchResponse {
    /// One result for each request of the batch.
    results: Vec<BatchResult>,
    /// The number of the batch's requests that succeeded.
    succeeded: usize,
    /// The number of the batch's requests that failed.
    failed: usize,
    /// Time from the batch's arrival to its last response, in milliseconds.
    latency_ms: f64,
}

/// The result of one request.
#[derive(Debug, Serialize, ToSchema)]
pub(crate) struct BatchResult {
    /// The request's index in the batch, from 0.
    index: usize,
    /// Whether the request succeeded.
    success: bool,
    /// The response, on success.
    #[serde(rename = "answer")]
    response: Option<ProcessResponseBody>,
    /// The problem, on failure.
    error: Option<ProblemBody>,
}

/// Generates text for a batch of prompts.
///
/// Identical reproducible requests are computed once. Results are in request order; a request that fails has a problem as its
/// result and does not affect the others. A batch counts as one request against the client's rate limit, but each of its requests
/// queues for a generation slot separately.
#[utoipa::path(
    post,
    path = "/api/v1/kv-cache/process/batch",
    tag = "process",
    request_body = BatchBody,
    responses((status = 200, description = "The result of each request.", body = BatchResponse)),
)]
pub(crate) async fn process_batch(
    State(processor): State<Processor>,
    caller: Caller,
    ResponseDeadline(deadline): ResponseDeadline,
    request_id: RequestId,
    headers: HeaderMap,
    Json(Document(body)): Json<Document>,
) -> Result<Response, Problem> {
    let stopwatch = processor.clock().stopwatch();
    let cache = cache_control(&headers);
    let items = read(body)?;
    metrics::histogram!(BATCH_SIZE).record(u32::try_from(items.len()).unwrap_or(u32::MAX));
    let mut results = Vec::with_capacity(items.len());
    let mut requests = Vec::new();
    for (index, item) in items.into_iter().enumerate() {
        let fields = Fields::nested(item, format!("requests[{index}]."));
        let parsed =
            fields.and_then(|fields| parse_fields(fields, cache, limits(processor.limits())));
        match parsed.and_then(require_standalone) {
            Ok(request) => {
                results.push(Err(request.session_id.clone()));
                requests.push(request);
            }
            Err(problem) => results.push(Ok(problem)),
        }
    }
    let mut outcomes = processor
        .run_all(&caller, requests, deadline)
        .await
        .into_iter();
    let results = results.into_iter().enumerate().map(|(index, result)| {
        let outcome = match result {
            Ok(problem) => Err(problem),
            Err(session_id) => {
                let ids = RequestIds {
                    request_id: request_id.as_str().to_owned(),
                    session_id,
                };
                let outcome = outcomes.next();
                let outcome = outcome.ok_or_else(|| Problem::internal("batch_unfinished"));
                outcome.and_then(|outcome| {
                    let outcome = outcome.map_err(|error| error.problem(PROMPT))?;
                    Ok(ProcessResponseBody::new(&outcome, &ids, &processor))
                })
            }
        };
        if let Err(problem) = &outcome {
            log_partial_failure(problem);
        }
        BatchResult {
            index,
            success: outcome.is_ok(),
            error: outcome.as_ref().err().map(|problem| problem.body(None)),
            response: outcome.ok(),
        }
    });
    let results: Vec<BatchResult> = results.collect();
    let succeeded = results.iter().filter(|result| result.success).count();
    let elapsed = stopwatch.elapsed();
    metrics::histogram!(BATCH_SECONDS).record(elapsed);
    let response = BatchResponse {
        succeeded,
        failed: results.len() - succeeded,
        results,
        latency_ms: ms(to_micros(elapsed)),
    };
    let no_store = [(header::CACHE_CONTROL, HeaderValue::from_static("no-store"))];
    Ok((no_store, axum::Json(response)).into_response())
}

/// The requests of a batch, as they were sent.
fn read(body: Value) -> Result<Vec<Value>, Problem> {
    let mut fields = Fields::of(body)?;
    let requests = fields.required("requests")?;
    let items = match requests {
        Value::Array(items) if (1..=REQUESTS_MAX).contains(&items.len()) => items,
        other => {
            let expected = format!("a list of 1 to {REQUESTS_MAX} requests");
            return Err(fields.invalid("requests", &expected, &other));
        }
    };
    fields.end(&["requests"])?;
    Ok(items)
}

/// Rejects a request that streams or continues a conversation, which a batch does not support.
fn require_standalone(parsed: Parsed) -> Result<ProcessRequest, Problem> {
    if parsed.stream == Some(true) || parsed.continues {
        let detail = "a request in a batch cannot stream or continue a conversation";
        return Err(Problem::bad_request("field_invalid", detail)
            .hint("send it alone to /api/v1/kv-cache/process"));
    }
    Ok(parsed.request)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_batch_is_a_list_of_a_bounded_number_of_requests() {
        let check = |body: Value, expected: Result<usize, &str>| {
            let read = read(body).map(|items| items.len());
            assert_eq!(read.map_err(|problem| problem.code()), expected);
        };
        check(json!({"requests": [1, 2]}), Ok(2));
        check(json!({"requests": []}), Err("field_invalid"));
        check(json!({"requests": vec![1; 101]}), Err("field_invalid"));
        check(json!({"requests": {}}), Err("field_invalid"));
        check(json!({}), Err("field_missing"));
        check(json!({"requests": [1], "max": 1}), Err("field_unknown"));
    }
}
