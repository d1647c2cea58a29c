//! Admin routes that read and set each service's cache quota and report its usage.

use axum::Json as JsonResponse;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use ultrakv_base::to_u64;
use ultrakv_cluster::{QuotaRecord, ServiceUse};
use ultrakv_config::BlockEncoding;
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::extract::Json;
use ultrakv_gateway_core::limits::ResponseDeadline;
use ultrakv_gateway_core::problem::Problem;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::state::AppState;

/// Returns the quota routes.
pub(crate) fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new()
        .routes(routes!(quotas))
        .routes(routes!(set_quota, remove_quota))
}

/// Every service's quota and usage.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = QuotasAnswer)]
struct QuotasResponse {
    /// The quota and usage of each service, or of each share group.
    #[schema(value_type = Vec<Object>)]
    services: Vec<ServiceUse>,
}

/// A service's cluster-wide quota. An omitted field means no limit.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct QuotaBody {
    /// The service's quota of bytes for blocks and entries.
    bytes_max: Option<u64>,
    /// The service's quota of tokens in cached blocks.
    tokens_max: Option<u64>,
    /// The service's limit on requests per minute, over all of its clients.
    requests_per_minute_max: Option<u64>,
    /// The service's quota of bytes for hard-pinned blocks.
    pinned_bytes_max: Option<u64>,
}

/// Returns each service's cluster-wide quota and its usage on this node.
#[utoipa::path(get, path = "/v1/quotas", tag = "quotas",
    responses((status = 200, description = "Every service's quota and usage.", body = QuotasResponse)))]
async fn quotas(
    State(state): State<AppState>,
    _caller: Caller,
    ResponseDeadline(deadline): ResponseDeadline,
) -> Result<JsonResponse<QuotasResponse>, Problem> {
    let services = state.cluster.admin().service_uses(deadline).await?;
    Ok(JsonResponse(QuotasResponse { services }))
}

/// Sets a service's quota, replacing any earlier or configured one. Data over the new quota is evicted at once, least recently
/// used first.
#[utoipa::path(put, path = "/v1/quotas/{service}", tag = "quotas",
    params(("service" = String, Path, description = "The service's name.")),
    request_body = QuotaBody,
    responses(
        (status = 200, description = "Every service's quota and usage.", body = QuotasResponse),
        (status = 409, description = "There is no such service, or the quota is too small for a block.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
    ))]
async fn set_quota(
    State(state): State<AppState>,
    _caller: Caller,
    Path(service): Path<String>,
    ResponseDeadline(deadline): ResponseDeadline,
    Json(body): Json<QuotaBody>,
) -> Result<JsonResponse<QuotasResponse>, Problem> {
    let quota = QuotaRecord {
        bytes_max: body.bytes_max,
        tokens_max: body.tokens_max,
        requests_per_minute_max: body.requests_per_minute_max,
        pinned_bytes_max: body.pinned_bytes_max,
        ..QuotaRecord::default()
    };
    check_parts(&state, &service, &quota)?;
    let cluster = &state.cluster;
    cluster
        .admin()
        .quota_set(&service, Some(quota), deadline)
        .await?;
    tracing::info!(service, ?quota, "a quota was set");
    let services = cluster.admin().service_uses(deadline).await?;
    Ok(JsonResponse(QuotasResponse { services }))
}

/// Removes a service's quota. The configured quota, if any, applies again.
#[utoipa::path(delete, path = "/v1/quotas/{service}", tag = "quotas",
    params(("service" = String, Path, description = "The service's name.")),
    responses(
        (status = 200, description = "Every service's quota and usage.", body = QuotasResponse),
        (status = 409, description = "There is no such service.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
    ))]
async fn remove_quota(
    State(state): State<AppState>,
    _caller: Caller,
    Path(service): Path<String>,
    ResponseDeadline(deadline): ResponseDeadline,
) -> Result<JsonResponse<QuotasResponse>, Problem> {
    let cluster = &state.cluster;
    cluster.admin().quota_set(&service, None, deadline).await?;
    tracing::info!(service, "a quota was removed");
    let services = cluster.admin().service_uses(deadline).await?;
    Ok(JsonResponse(QuotasResponse { services }))
}

/// Logs a warning for each configured quota that is too small to hold a block.
pub(crate) fn warn_about_small_quotas(state: &AppState) {
    for (name, service) in &state.settings.services {
        let quota = QuotaRecord {
            bytes_max: service.bytes_max,
            tokens_max: service.tokens_max,
            ..QuotaRecord::default()
        };
        if let Err(problem) = check_parts(state, name, &quota) {
            tracing::warn!(
                code = "quota_invalid",
                service = name,
                "services.{name}: {}",
                problem.detail()
            );
        }
    }
}

/// Refuses a quota whose per-node share cannot hold one block of the model. A quota of zero is allowed.
fn check_parts(state: &AppState, service: &str, quota: &QuotaRecord) -> Result<(), Problem> {
    let known = state.settings.services.get(service);
    // The services of a share group add up their quotas.
    let is_alone = known.is_some_and(|service| service.share_group.is_none());
    if !is_alone {
        return Ok(());
    }
    let Some(engine) = state.engine.as_ref() else {
        return Ok(());
    };
    let info = engine.info();
    let parts = state.cluster.admin().quota_parts();
    let page_bytes = u64::from(state.settings.cache.page_bytes).max(1);
    let payload_bytes = match state
        .cluster
        .services()
        .storage(service)
        .map(|it| it.encoding())
    {
        None | Some(BlockEncoding::Raw | BlockEncoding::Late { .. }) => info.block_bytes,
        // A block's encoded size is known only when it is stored.
        Some(BlockEncoding::Exact { .. } | BlockEncoding::Lossy { .. }) => 1,
    };
    let block_bytes = payload_bytes
        .div_ceil(page_bytes)
        .saturating_mul(page_bytes);
    let block_tokens = to_u64(info.block_tokens);
    for (field, given, block) in [
        ("bytes_max", quota.bytes_max, block_bytes),
        ("tokens_max", quota.tokens_max, block_tokens),
    ] {
        let least = parts.saturating_mul(block);
        if given.is_some_and(|given| (1..least).contains(&given)) {
            let detail = format!(
                "{field} must be 0 or at least {least}: a block takes {block}, and the quota is split equally among {parts} nodes"
            );
            return Err(Problem::new(StatusCode::CONFLICT, "quota_too_small", detail).param(field));
        }
    }
    Ok(())
}
