//! Admin routes for prompts: those that are retained, and an anonymous trace of those that engines look up.

use std::time::Duration;

use axum::Json;
use axum::body::Body;
use axum::extract::{Path, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use futures::{StreamExt as _, stream};
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::sync::broadcast::error::RecvError;
use ultrakv_actors::Entropy;
use ultrakv_cluster::NodeId;
use ultrakv_cluster::prompt::{PromptLookup, RetainedList, hash_parts};
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::extract::Params;
use ultrakv_gateway_core::limits::ResponseDeadline;
use ultrakv_gateway_core::problem::Problem;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::state::AppState;

const TRACE_SECONDS_MAX: u64 = 24 * 3_600;

/// Returns the routes for prompts.
pub(crate) fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new()
        .routes(routes!(list))
        .routes(routes!(pin, release))
        .routes(routes!(trace))
}

/// The result of pinning or releasing a prompt.
#[derive(Debug, Serialize, ToSchema)]
struct PromptChange {
    /// The number of the prompt's chains that were changed.
    chains: usize,
    /// The members that did not respond. Repeat the request when they are back.
    #[schema(value_type = Vec<String>)]
    silent: Vec<NodeId>,
}

fn not_found() -> Problem {
    Problem::not_found("prompt_not_found", "no node retains a prompt with this id")
}

fn parse_id(id: &str) -> Result<u64, Problem> {
    u64::from_str_radix(id, 16).map_err(|_| not_found())
}

fn changed((chains, silent): (usize, Vec<NodeId>)) -> Result<Json<PromptChange>, Problem> {
    if chains == 0 && silent.is_empty() {
        Err(not_found())
    } else {
        Ok(Json(PromptChange { chains, silent }))
    }
}

/// Lists the prompts that the cluster retains.
#[utoipa::path(get, path = "/v1/prompts", tag = "cluster",
    responses((status = 200, description = "The prompts, each service's bytes, and the members that did not respond.", body = Object)))]
async fn list(
    State(state): State<AppState>,
    _caller: Caller,
    ResponseDeadline(deadline): ResponseDeadline,
) -> Json<RetainedList> {
    Json(state.cluster.prompts().retained_prompts(deadline).await)
}

/// Pins a retained prompt until it is released.
#[utoipa::path(put, path = "/v1/prompts/{id}", tag = "cluster", params(("id" = String, Path, description = "The prompt's id.")),
    responses(
        (status = 200, description = "What was pinned.", body = PromptChange),
        (status = 404, description = "There is no such prompt.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
    ))]
async fn pin(
    State(state): State<AppState>,
    _caller: Caller,
    ResponseDeadline(deadline): ResponseDeadline,
    Path(id): Path<String>,
) -> Result<Json<PromptChange>, Problem> {
    changed(
        state
            .cluster
            .prompts()
            .pin_prompt(parse_id(&id)?, deadline)
            .await,
    )
}

/// Releases a retained prompt. Its blocks stay cached until they are evicted.
#[utoipa::path(delete, path = "/v1/prompts/{id}", tag = "cluster", params(("id" = String, Path, description = "The prompt's id.")),
    responses(
        (status = 200, description = "What was released.", body = PromptChange),
        (status = 404, description = "There is no such prompt.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
    ))]
async fn release(
    State(state): State<AppState>,
    _caller: Caller,
    ResponseDeadline(deadline): ResponseDeadline,
    Path(id): Path<String>,
) -> Result<Json<PromptChange>, Problem> {
    changed(
        state
            .cluster
            .prompts()
            .release_prompt(parse_id(&id)?, true, deadline)
            .await,
    )
}

/// What to record.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct TraceParams {
    seconds: u64,
    model: Option<String>,
}

/// Records the prompts that are looked up at this node, in the format of `ultrakv lab`.
///
/// A block's id is a hash with a random seed, so the trace shows which prompts share a prefix and nothing else.
#[utoipa::path(get, path = "/v1/trace", tag = "metrics",
    params(("seconds" = u64, Query, description = "For how long, up to a day."),
        ("model" = Option<String>, Query, description = "The model; by default the first that is looked up.")),
    responses((status = 200, description = "A line for each prompt.", content_type = "application/x-ndjson", body = String)))]
async fn trace(
    State(state): State<AppState>,
    _caller: Caller,
    Params(params): Params<TraceParams>,
) -> Result<Response, Problem> {
    if !(1..=TRACE_SECONDS_MAX).contains(&params.seconds)
        || !state.cluster.prompts().explains_misses()
    {
        let detail = format!(
            "a trace takes 1 to {TRACE_SECONDS_MAX} seconds, and needs cache.explain_misses"
        );
        return Err(Problem::bad_request("query_invalid", detail));
    }
    let seed: [u8; 16] = Entropy::machine()
        .draw()
        .map_err(|_| Problem::internal("no_entropy"))?;
    let watch = state.clock.stopwatch();
    let mut block_tokens = None;
    let mut model = params.model;
    let line = move |lookup: PromptLookup| {
        let is_first = block_tokens.is_none();
        (*model.get_or_insert_with(|| lookup.model.clone()) == lookup.model).then_some(())?;
        (*block_tokens.get_or_insert(lookup.block_tokens) == lookup.block_tokens).then_some(())?;
        let header = is_first.then(|| {
            format!(
                "{{\"ultrakv_trace\":1,\"block_tokens\":{}}}\n",
                lookup.block_tokens
            )
        });
        let id =
            |hash: &u64| hash_parts(&[&seed, &hash.to_le_bytes(), &lookup.space.to_le_bytes()]);
        let at_ms = u64::try_from(watch.elapsed().as_millis()).ok()?;
        let line =
            json!({"timestamp": at_ms, "hash_ids": Vec::from_iter(lookup.hashes.iter().map(id))});
        Some(Ok::<_, !>(format!(
            "{}{line}\n",
            header.unwrap_or_default()
        )))
    };
    let lookups = stream::unfold(
        state.cluster.prompts().follow_lookups(),
        |mut lookups| async {
            loop {
                match lookups.recv().await {
                    Ok(lookup) => return Some((lookup, lookups)),
                    Err(RecvError::Lagged(prompts)) => tracing::warn!(
                        code = "trace_incomplete",
                        prompts,
                        "a trace lacks prompts, because it is read too slowly"
                    ),
                    Err(RecvError::Closed) => return None,
                }
            }
        },
    );
    let stopping = state.stats.draining.clone().cancelled_owned();
    let lookups = lookups.take_until(tokio::time::timeout(
        Duration::from_secs(params.seconds),
        stopping,
    ));
    let body = Body::from_stream(lookups.map(line).filter_map(std::future::ready));
    Ok(([(header::CONTENT_TYPE, "application/x-ndjson")], body).into_response())
}
