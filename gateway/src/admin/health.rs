//! The health, metrics and status routes of the admin listener.
//!
//! Health responses are short and need no token; the other routes are for operators. All are read-only, and none exposes a
//! secret, a prompt or a key.

use axum::Json;
use axum::extract::{RawQuery, State};
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use serde::Serialize;
use ultrakv_actors::{ActorInfo, DiskReport, GpuReport, PrefetchReport};
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::outbound::TargetReport;
use ultrakv_gateway_inference::stats::{ReadinessStatus, StatsSnapshot};
use ultrakv_model::Engine;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::admin::cache::{CheckResponse, health_label};
use crate::state::AppState;
use crate::telemetry;

/// Returns the health, metrics and status routes.
pub(crate) fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new()
        .routes(routes!(livez))
        .routes(routes!(readyz))
        .routes(routes!(healthz))
        .routes(routes!(health))
        .routes(routes!(metrics))
        .routes(routes!(metrics_summary))
        .routes(routes!(version))
        .routes(routes!(status))
        .routes(routes!(actors))
        .routes(routes!(prefetch))
        .routes(routes!(outbound))
}

/// A one-word health status.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Word)]
struct ProbeStatus {
    /// The probe's result: `alive`, `healthy` or `unhealthy`.
    #[schema(example = "healthy")]
    status: &'static str,
}

/// The node's readiness.
#[derive(Debug, Serialize, ToSchema)]
struct Readiness {
    /// The node's readiness: `ready`; `degraded` (no quorum, so blocks are served but entries are not); `draining` (still serving, but
    /// about to stop); or `not_ready`.
    #[schema(example = "ready")]
    status: &'static str,
    /// What was checked; only with `?verbose`, or when a check fails.
    #[serde(skip_serializing_if = "Option::is_none")]
    checks: Option<Vec<CheckResponse>>,
    /// Warnings about settings and expiring certificates; only with `?verbose`.
    #[serde(skip_serializing_if = "Option::is_none")]
    warnings: Option<Vec<WarningResponse>>,
}

/// A warning about a setting that does not have its stated effect, or about an expiring certificate.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = WarningAnswer)]
struct WarningResponse {
    /// The stable code of this kind of warning.
    #[schema(example = "config.not_yet")]
    code: &'static str,
    /// The setting that the warning is about.
    key: String,
    /// Where the setting was defined.
    origin: String,
    /// The warning's text: what does not happen, and what happens instead.
    message: String,
    /// Advice on how to resolve the problem.
    hint: Option<String>,
}

/// The program's name and version.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = VersionAnswer)]
struct VersionResponse {
    /// The name of the program.
    #[schema(example = "ultrakv")]
    name: &'static str,
    /// The program's version.
    #[schema(example = "0.1.0")]
    version: &'static str,
    /// The node's name.
    node: String,
}

/// The node's status.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = StatusAnswer)]
struct StatusResponse {
    /// The cluster as this node sees it.
    #[schema(value_type = Object)]
    cluster: ultrakv_cluster::ClusterStatus,
    /// The served model.
    model: ModelResponse,
    /// The eviction policy.
    #[schema(example = "adaptive")]
    policy: String,
    /// Tokens in one block.
    block_tokens: u32,
    /// The bytes of memory that the node's cache uses.
    used_bytes: u64,
    /// The memory budget of the node's cache.
    limit_bytes: u64,
    /// The disk tier; null without one.
    #[schema(value_type = Option<Object>)]
    disk: Option<DiskReport>,
    /// Each GPU shard, and why other GPUs are not used.
    #[schema(value_type = Object)]
    gpu: GpuReport,
    /// Seconds since the gateway started.
    uptime_seconds: f64,
    /// Whether the node is shutting down.
    draining: bool,
    /// The number of warnings; `/readyz?verbose` lists them.
    warnings: usize,
}

/// The served model.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = ModelAnswer)]
struct ModelResponse {
    /// The model's name.
    name: String,
    /// The model's parameter count; null if external servers run the model.
    parameters: Option<u64>,
    /// The model's context length in tokens, if known.
    context_tokens: Option<usize>,
    /// Whether the model is the reference model, whose weights are random and whose text has no meaning.
    reference: bool,
}

/// The supervision tree.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = ActorsAnswer)]
struct ActorsResponse {
    /// Every actor, parents before their children.
    #[schema(value_type = Vec<Object>)]
    actors: Vec<ActorInfo>,
}

/// Liveness probe: the process responds. This does not imply readiness.
#[utoipa::path(get, path = "/livez", tag = "health",
    responses((status = 200, description = "The process is alive.", body = ProbeStatus)))]
async fn livez() -> Json<ProbeStatus> {
    Json(ProbeStatus { status: "alive" })
}

/// Readiness probe: whether the node can serve requests.
#[utoipa::path(get, path = "/readyz", tag = "health",
    params(
        ("verbose" = Option<String>, Query, description = "Also lists the checks and the warnings."),
        ("degraded" = Option<String>, Query, description = "With `ok`, a degraded node, which serves only blocks, also returns 200. \
            With `joined`, a ready or degraded node returns 200 once it has joined and copied its slots since its start."),
    ),
    responses(
        (status = 200, description = "The node is ready.", body = Readiness),
        (status = 503, description = "The node is not ready, or is degraded; `checks` says why.", body = Readiness),
    ))]
async fn readyz(
    State(state): State<AppState>,
    RawQuery(query): RawQuery,
) -> (StatusCode, Json<Readiness>) {
    let query = query.unwrap_or_default();
    let has_option = |option| query.split('&').any(|part| part == option);
    let must_have_joined = has_option("degraded=joined");
    let mut stats = StatsSnapshot::gather(&state.stats).await;
    if must_have_joined && !state.cluster.admin().has_joined() {
        stats.checks.push(ultrakv_cluster::Check {
            name: "joined",
            ok: false,
            entries_only: false,
            detail: "since its start, the node has not joined and got its slots and its memory"
                .to_owned(),
        });
    }
    let readiness = stats.readiness();
    let ready = readiness == ReadinessStatus::Ready;
    let is_verbose =
        |part: &str| part == "verbose" || part.starts_with("verbose=") && part != "verbose=false";
    let verbose = query.split('&').any(is_verbose);
    let accepts_degraded = must_have_joined || has_option("degraded=ok");
    let serves = ready || accepts_degraded && readiness == ReadinessStatus::Degraded;
    let response = Readiness {
        status: readiness.name(),
        checks: (verbose || !ready).then(|| stats.checks.iter().map(CheckResponse::from).collect()),
        warnings: verbose.then(|| warnings(&state)),
    };
    (status_code(serves), Json(response))
}

/// Returns the result of `/readyz` as a one-word status.
#[utoipa::path(get, path = "/healthz", tag = "health",
    responses(
        (status = 200, description = "The node is healthy.", body = ProbeStatus),
        (status = 503, description = "The node is unhealthy.", body = ProbeStatus),
    ))]
async fn healthz(state: State<AppState>) -> (StatusCode, Json<ProbeStatus>) {
    health(state).await
}

/// Returns the result of `/readyz` as a one-word status.
#[utoipa::path(get, path = "/health", tag = "health",
    responses(
        (status = 200, description = "The node is healthy.", body = ProbeStatus),
        (status = 503, description = "The node is unhealthy.", body = ProbeStatus),
    ))]
async fn health(State(state): State<AppState>) -> (StatusCode, Json<ProbeStatus>) {
    let ready = StatsSnapshot::gather(&state.stats).await.ready();
    (
        status_code(ready),
        Json(ProbeStatus {
            status: health_label(ready),
        }),
    )
}

/// Returns all metrics in the Prometheus text format.
#[utoipa::path(get, path = "/metrics", tag = "metrics",
    responses((status = 200, description = "Metrics in the Prometheus text format.", content_type = "text/plain", body = String)))]
async fn metrics(State(state): State<AppState>, _caller: Caller) -> impl IntoResponse {
    let stats = StatsSnapshot::gather(&state.stats).await;
    let recorded = state.recorded.render();
    let gpus = state.cluster.cache().gpu_report();
    let business = telemetry::services::stats(&state.stats).await;
    let models = state.cluster.admin().model_savings();
    let certificates = &state.certificates;
    let text = telemetry::render(&recorded, &stats, &business, &models, &gpus, certificates);
    ([(header::CONTENT_TYPE, telemetry::TEXT_FORMAT)], text)
}

/// Returns the key metrics in one line.
#[utoipa::path(get, path = "/metrics/summary", tag = "metrics",
    responses((status = 200, description = "A one-line, human-readable summary.", content_type = "text/plain", body = String)))]
async fn metrics_summary(State(state): State<AppState>, _caller: Caller) -> String {
    telemetry::summary(&StatsSnapshot::gather(&state.stats).await)
}

/// Returns the program's name and version.
#[utoipa::path(get, path = "/version", tag = "node",
    responses((status = 200, description = "Name and version.", body = VersionResponse)))]
async fn version(State(state): State<AppState>, _caller: Caller) -> Json<VersionResponse> {
    Json(VersionResponse {
        name: "ultrakv",
        version: env!("CARGO_PKG_VERSION"),
        node: state.settings.node.name.clone(),
    })
}

/// Returns the node's status: cluster, model and memory.
#[utoipa::path(get, path = "/status", tag = "node",
    responses((status = 200, description = "The cluster, the model and memory.", body = StatusResponse)))]
async fn status(State(state): State<AppState>, _caller: Caller) -> Json<StatusResponse> {
    let stats = StatsSnapshot::gather(&state.stats).await;
    let model = state.processor.model();
    let engine = state.engine.as_ref().map(Engine::info);
    Json(StatusResponse {
        cluster: state.cluster.admin().status(),
        model: ModelResponse {
            name: model.name.clone(),
            parameters: engine.map(|engine| engine.parameters),
            context_tokens: model.context_tokens,
            reference: engine.is_some_and(|engine| engine.reference),
        },
        policy: state.settings.cache.policy_name().to_owned(),
        block_tokens: state.settings.cache.block_tokens,
        used_bytes: stats.cache().usage.bytes,
        limit_bytes: stats.bytes_max,
        disk: stats.disk,
        gpu: state.cluster.cache().gpu_report(),
        uptime_seconds: stats.uptime_seconds,
        draining: stats.draining,
        warnings: warnings(&state).len(),
    })
}

/// The supervision tree: every actor, its state and its restarts.
#[utoipa::path(get, path = "/v1/actors", tag = "node",
    responses((status = 200, description = "Every actor, parents before their children.", body = ActorsResponse)))]
async fn actors(State(state): State<AppState>, _caller: Caller) -> Json<ActorsResponse> {
    Json(ActorsResponse {
        actors: state.cluster.admin().actors(),
    })
}

/// Returns this node's prefetch statistics by source: accuracy, coverage, timeliness and waste.
#[utoipa::path(get, path = "/v1/prefetch", tag = "node",
    responses((status = 200, description = "Statistics since the prefetch actor last started.", body = Object)))]
async fn prefetch(State(state): State<AppState>, _caller: Caller) -> Json<PrefetchReport> {
    Json(state.cluster.cache().prefetch().report())
}

/// The servers that this node calls.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = OutboundAnswer)]
struct OutboundResponse {
    /// Every configured target, by name.
    targets: Vec<TargetReport>,
}

/// Returns the status of the servers that this node calls: circuit breakers, calls and failures.
#[utoipa::path(get, path = "/v1/outbound", tag = "node",
    responses((status = 200, description = "Every configured target.", body = OutboundResponse)))]
async fn outbound(State(state): State<AppState>, _caller: Caller) -> Json<OutboundResponse> {
    Json(OutboundResponse {
        targets: state.outbound.reports(),
    })
}

fn warnings(state: &AppState) -> Vec<WarningResponse> {
    let expiring = state.certificates.warnings(state.clock.unix());
    let all = state.warnings.iter().chain(&expiring);
    all.map(WarningResponse::from).collect()
}

const fn status_code(ready: bool) -> StatusCode {
    if ready {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    }
}

impl From<&ultrakv_config::Warning> for WarningResponse {
    fn from(warning: &ultrakv_config::Warning) -> Self {
        Self {
            code: warning.code,
            key: warning.key.clone(),
            origin: warning.origin.to_string(),
            message: warning.message.clone(),
            hint: warning.hint.clone(),
        }
    }
}
