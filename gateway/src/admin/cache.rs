//! The cache routes: statistics, health, clearing, erasing and a self-test.
//!
//! The names and shapes are those that the original system documented but never served; the nested details are UltraKV's.
//! Clearing affects only the caller's service.

pub(super) mod clear;
mod response;
mod settings;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use futures::TryFutureExt as _;
use ultrakv_cluster::prompt::ErasureReport;
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::extract;
use ultrakv_gateway_core::limits::ResponseDeadline;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gateway_inference::process::server_salt;
use ultrakv_gateway_inference::stats::StatsSnapshot;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

pub(crate) use self::response::{CheckResponse, health_label};
use self::response::{HealthResponse, ShortHealth, StatsResponse};
use self::settings::SettingsResponse;
use crate::admin::self_test;
use crate::state::AppState;

/// Returns the cache and health routes.
pub(crate) fn router() -> OpenApiRouter<AppState> {
    cache().routes(routes!(health)).routes(routes!(health_test))
}

/// Returns the routes under `/api/v1/kv-cache`.
pub(crate) fn cache() -> OpenApiRouter<AppState> {
    OpenApiRouter::new()
        .routes(routes!(stats))
        .merge(clear::router())
        .routes(routes!(erase))
        .routes(routes!(cache_health))
        .routes(routes!(self_test::test))
}

/// Returns cache and inference statistics.
#[utoipa::path(
    get,
    path = "/api/v1/kv-cache/stats",
    tag = "cache",
    responses((status = 200, description = "Statistics since the node started.", body = StatsResponse)),
)]
async fn stats(
    State(state): State<AppState>,
    caller: Caller,
) -> Result<Json<StatsResponse>, Problem> {
    let node_stats = StatsSnapshot::gather(&state.stats).await;
    if node_stats.shards.is_none() {
        return Err(Problem::unavailable(
            "shards_silent",
            "the shards did not respond in time",
        ));
    }
    let service = state.processor.services().stats(&caller.service).await;
    let settings = SettingsResponse::of(&state, &caller.service);
    let gpus = state.cluster.cache().gpu_report().devices;
    let mut models = state.cluster.model_lookups();
    models.retain(|model| model.service == caller.service);
    let mut response = StatsResponse::new(&node_stats, gpus, service, settings, models);
    response.misses = state.cluster.prompts().miss_counts();
    response
        .misses
        .retain(|count| count.service == caller.service);
    Ok(Json(response))
}

/// The user to erase.
#[derive(Debug, serde::Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
struct EraseBody {
    /// The `cache_salt` of the user's requests.
    #[schema(min_length = 1, example = "user-4711")]
    cache_salt: String,
}

#[derive(Debug, serde::Serialize)]
struct EraseResponse {
    #[serde(flatten)]
    report: ErasureReport,
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<&'static str>,
}

/// Erases all that the caller's service stored under a `cache_salt`.
///
/// When the response arrives, the user's blocks, cached responses and conversations are gone from the memory and the files of all nodes
/// that are up. The others erase them when they return.
#[utoipa::path(
    post,
    path = "/api/v1/kv-cache/erase",
    tag = "cache",
    request_body = EraseBody,
    responses((status = 200, description = "The number of deleted `entries`, and the `pending_nodes`, which are down or have a failing disk.", body = Object)),
)]
async fn erase(
    State(state): State<AppState>,
    caller: Caller,
    ResponseDeadline(deadline): ResponseDeadline,
    extract::Json(EraseBody { cache_salt }): extract::Json<EraseBody>,
) -> Result<Json<EraseResponse>, Problem> {
    if cache_salt.is_empty() {
        let problem =
            Problem::bad_request("field_invalid", "cache_salt is empty").param("cache_salt");
        return Err(
            problem.hint("name a user's salt, or clear the service's cache with /clear/computed")
        );
    }
    let (cluster, salt) = (&state.cluster, Some(cache_salt.as_str()));
    let (plain, numbers) = (
        cluster.domain(&caller.service, salt)?,
        cluster.numbers_domain(&caller.service, salt)?,
    );
    let delete = |domain| {
        cluster
            .delete_own_entries(domain, deadline)
            .map_err(|error| error.to_string())
    };
    let entries = async {
        // Earlier releases cached responses in the lossy domain.
        let lossy = match numbers.effective == plain.effective {
            true => 0,
            false => delete(&numbers).await?,
        };
        Ok(lossy + delete(&plain).await?)
    };
    let report = cluster
        .prompts()
        .erase(&caller.service, &cache_salt, server_salt, entries, deadline)
        .await?;
    tracing::info!(
        service = caller.service,
        pending = report.pending_nodes.len(),
        "a user was erased"
    );
    let is_unsalted = state.processor.has_servers() && !state.settings.model.server_salt;
    let warning = is_unsalted.then_some(
        "model.server_salt is false, so the model servers' blocks belong to no user, and remain",
    );
    Ok(Json(EraseResponse { report, warning }))
}

/// Returns a detailed health report of the cache.
#[utoipa::path(
    get,
    path = "/api/v1/kv-cache/health",
    tag = "cache",
    responses(
        (status = 200, description = "The node is healthy.", body = HealthResponse),
        (status = 503, description = "The node is unhealthy; `checks` says why.", body = HealthResponse),
    ),
)]
async fn cache_health(State(state): State<AppState>) -> (StatusCode, Json<HealthResponse>) {
    let node_stats = StatsSnapshot::gather(&state.stats).await;
    let gpu = state.cluster.cache().gpu_report().status;
    (
        status(&node_stats),
        Json(HealthResponse::new(&node_stats, gpu)),
    )
}

/// Returns a one-word health status, for load balancers.
#[utoipa::path(
    get,
    path = "/health",
    tag = "cache",
    responses(
        (status = 200, description = "The node is healthy.", body = ShortHealth),
        (status = 503, description = "The node is unhealthy.", body = ShortHealth),
    ),
)]
async fn health(State(state): State<AppState>) -> (StatusCode, Json<ShortHealth>) {
    let node_stats = StatsSnapshot::gather(&state.stats).await;
    (
        status(&node_stats),
        Json(ShortHealth {
            status: health_label(node_stats.ready()),
        }),
    )
}

/// An alias of `/health`, for compatibility.
#[utoipa::path(
    get,
    path = "/health/test",
    tag = "cache",
    responses(
        (status = 200, description = "The node is healthy.", body = ShortHealth),
        (status = 503, description = "The node is unhealthy.", body = ShortHealth),
    ),
)]
async fn health_test(state: State<AppState>) -> (StatusCode, Json<ShortHealth>) {
    health(state).await
}

fn status(node_stats: &StatsSnapshot) -> StatusCode {
    if node_stats.ready() {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    }
}
