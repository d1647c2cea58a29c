//! Admin routes that inspect eviction: each shard's policy, statistics and next victims, and the status of one block or entry.
//!
//! Inspecting a block does not count as a use. One more route evicts chosen blocks. Each node reports only its own shards.

mod response;

use axum::Json;
use axum::extract::State;
use serde::{Deserialize, Serialize};
use ultrakv_actors::NEXT_MAX;
use ultrakv_actors::clock::Deadline;
use ultrakv_cache::BlockKey;
use ultrakv_config::DEFAULT_SERVICE;
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::extract::{Json as JsonBody, Params};
use ultrakv_gateway_core::limits::ResponseDeadline;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gateway_kv::name;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use self::response::{ArenaServices, BlockStatusResponse, PolicyResponse};
use crate::state::AppState;

/// The default number of eviction candidates listed per shard.
const NEXT_DEFAULT: usize = 16;

/// Returns the policy routes.
pub(crate) fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new()
        .routes(routes!(policy))
        .routes(routes!(explain))
        .routes(routes!(evict))
}

/// The query parameters of `/v1/policy`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct PolicyParams {
    /// The number of eviction candidates to list per shard.
    next: Option<usize>,
}

/// The query parameters of `/v1/policy/explain`.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct ExplainParams {
    /// A block's key, or a name.
    key: String,
    /// The service that the name belongs to.
    service: Option<String>,
    /// The salt that separates names inside the service.
    salt: Option<String>,
    /// Restricts the lookup to a block or to an entry.
    kind: Option<Kind>,
}

/// The kind of item that a name refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Kind {
    Block,
    Entry,
}

/// Returns each local shard's eviction policy: its statistics, its classes, and the next blocks to be evicted, with reasons.
///
/// The listed blocks are the leaves that would be evicted if nothing changed, in eviction order. Blocks that would become leaves
/// only after those evictions are not listed. `adaptive` samples candidates at random, so it lists the lowest scores among the
/// candidates left from earlier samples and the first 4 096 leaves.
#[utoipa::path(get, path = "/v1/policy", tag = "policy",
    params(("next" = Option<usize>, Query, maximum = 256, description = "Eviction candidates to list per shard; 16 by default.")),
    responses((status = 200, description = "A report for each shard.", body = PolicyResponse)))]
async fn policy(
    State(state): State<AppState>,
    _caller: Caller,
    ResponseDeadline(deadline): ResponseDeadline,
    Params(params): Params<PolicyParams>,
) -> Result<Json<PolicyResponse>, Problem> {
    let next = params.next.unwrap_or(NEXT_DEFAULT);
    if next > NEXT_MAX {
        let detail = format!("at most {NEXT_MAX} blocks per shard can be listed, not {next}");
        return Err(Problem::bad_request("next_invalid", detail).param("next"));
    }
    let reports = state.cluster.cache().policies(next, deadline).await?;
    let arena_services = ArenaServices::of(&state.cluster);
    Ok(Json(PolicyResponse::new(
        &state.settings,
        &arena_services,
        reports,
    )))
}

/// Explains the eviction status of a block or an entry: its class, its score, the score's inputs, and whether it is evictable.
/// For a block it also lists the nodes that hold its chain.
///
/// `key` is either a block's key (64 hexadecimal digits, as listed by `/v1/policy`) or the name of a service's block or entry. If
/// both have that name, the block is used. An entry is found on any node, but only its class is reported, and the lookup counts
/// as a use.
#[utoipa::path(get, path = "/v1/policy/explain", tag = "policy",
    params(
        ("key" = String, Query, description = "A block's key, or the name of a block or an entry."),
        ("service" = Option<String>, Query, description = "The service that the name belongs to; `default` if omitted."),
        ("salt" = Option<String>, Query, description = "The salt that separates names inside the service."),
        ("kind" = Option<String>, Query, description = "Whether the name refers to a `block` or an `entry`; either if omitted."),
    ),
    responses(
        (status = 200, description = "The eviction status.", body = BlockStatusResponse),
        (status = 404, description = "No block or entry with that key or name was found.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
    ))]
async fn explain(
    State(state): State<AppState>,
    _caller: Caller,
    ResponseDeadline(deadline): ResponseDeadline,
    Params(params): Params<ExplainParams>,
) -> Result<Json<BlockStatusResponse>, Problem> {
    name::check(params.key.as_bytes(), "key")?;
    if params.kind != Some(Kind::Entry)
        && let Ok(key) = params.key.parse()
        && let Some(found) = explain_block(&state, key, deadline).await?
    {
        return Ok(Json(found));
    }
    let service = params.service.as_deref().unwrap_or(DEFAULT_SERVICE);
    let domain = state
        .cluster
        .services()
        .domain(service, params.salt.as_deref());
    let domain = domain.map_err(|unknown| {
        Problem::not_found(unknown.code(), unknown.to_string())
            .hint("`/v1/cluster/status` lists the services")
            .param("service")
    })?;
    if params.kind != Some(Kind::Entry) {
        let key = name::key(&domain, params.key.as_bytes());
        if let Some(found) = explain_block(&state, key, deadline).await? {
            return Ok(Json(found));
        }
    }
    if params.kind != Some(Kind::Block) {
        let entry = state
            .cluster
            .entries()
            .get(&domain, params.key.as_bytes(), deadline)
            .await?;
        if let Some(entry) = entry {
            return Ok(Json(BlockStatusResponse::of_entry(
                service, params.key, &entry,
            )));
        }
    }
    Err(not_found(service, params.kind))
}

/// Blocks to evict.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct EvictBody {
    /// Keys as listed by `/v1/policy`, 1 to 256.
    #[schema(min_items = 1, max_items = 256)]
    keys: Vec<String>,
}

/// The result of an eviction.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = EvictAnswer)]
struct EvictResponse {
    /// The keys of the blocks that were evicted.
    evicted: Vec<String>,
}

/// Evicts chosen blocks from this node's host memory.
///
/// Blocks that are absent, hard-pinned, leased or followed by another cached block are skipped. Nothing is written to disk, and
/// copies in other tiers or on other nodes stay.
#[utoipa::path(post, path = "/v1/policy/evict", tag = "policy", request_body = EvictBody,
    responses((status = 200, description = "The blocks that were evicted.", body = EvictResponse)))]
async fn evict(
    State(state): State<AppState>,
    _caller: Caller,
    ResponseDeadline(deadline): ResponseDeadline,
    JsonBody(body): JsonBody<EvictBody>,
) -> Result<Json<EvictResponse>, Problem> {
    let count = body.keys.len();
    if !(1..=NEXT_MAX).contains(&count) {
        let detail = format!("a request evicts 1 to {NEXT_MAX} blocks, not {count}");
        return Err(Problem::bad_request("batch_size", detail).param("keys"));
    }
    let keys: Result<Vec<BlockKey>, _> = body.keys.iter().map(|key| key.parse()).collect();
    let keys = keys.map_err(|_| {
        Problem::bad_request("field_invalid", "a key is not 64 hexadecimal digits").param("keys")
    })?;
    let evicted = state.cluster.cache().evict_chosen(&keys, deadline).await?;
    Ok(Json(EvictResponse {
        evicted: evicted.iter().map(ToString::to_string).collect(),
    }))
}

/// Returns the eviction status of a block, if it is on this node.
async fn explain_block(
    state: &AppState,
    key: BlockKey,
    deadline: Deadline,
) -> Result<Option<BlockStatusResponse>, Problem> {
    let Some((shard, status)) = state.cluster.cache().explain(key, deadline).await? else {
        return Ok(None);
    };
    let mut response =
        BlockStatusResponse::of_block(&ArenaServices::of(&state.cluster), shard, &status);
    let parts = state.cluster.admin().chain_parts(key, deadline).await?;
    response.chain = parts.into_iter().map(Into::into).collect();
    Ok(Some(response))
}

fn not_found(service: &str, kind: Option<Kind>) -> Problem {
    let what = match kind {
        Some(Kind::Block) => "no block on this node",
        Some(Kind::Entry) => "no entry",
        None => "no block on this node and no entry",
    };
    let detail = format!("there is {what} with that key or name in `{service}`");
    Problem::not_found("explain_missing", detail).param("key")
}
