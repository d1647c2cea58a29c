//! The cache routes: statistics, health, clearing, erasing and a self-test.
//!
//! The names and shapes are those that the original system documented but never served; the nested details are UltraKV's.
//! Clearing affects only the caller's service.

pub(super) mod clear;
mod cluster;
mod erase;
mod response;
mod settings;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use serde::Deserialize;
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::extract::Params;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gateway_inference::stats::StatsSnapshot;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use self::cluster::ClusterStats;
pub(crate) use self::response::{CheckResponse, health_label};
use self::response::{HealthResponse, ShortHealth, StatsResponse};
use self::settings::SettingsResponse;
use crate::admin::self_test;
use crate::history;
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
        .routes(routes!(erase::erase))
        .routes(routes!(cache_health))
        .routes(routes!(self_test::test))
}

#[derive(Deserialize)]
struct StatsQuery {
    #[serde(default)]
    cluster: bool,
}

/// Returns cache and inference statistics.
#[utoipa::path(
    get,
    path = "/api/v1/kv-cache/stats",
    tag = "cache",
    params(("cluster" = Option<bool>, Query, description = "Adds `cluster`, for which every node is asked.")),
    responses((status = 200, description = "Statistics since the node started.", body = StatsResponse)),
)]
async fn stats(
    State(state): State<AppState>,
    caller: Caller,
    Params(query): Params<StatsQuery>,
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
    let mut models = state.cluster.admin().model_savings();
    models.retain(|model| model.service == caller.service);
    let mut response = StatsResponse::new(&node_stats, gpus, service, settings, models);
    response.misses = state.cluster.prompts().miss_counts();
    response
        .misses
        .retain(|count| count.service == caller.service);
    if let Some(history) = state.history.read().await {
        response.recent = history::periods(&history);
    }
    if query.cluster {
        response.cluster = Some(ClusterStats::gather(&state, &caller).await);
    }
    Ok(Json(response))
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
