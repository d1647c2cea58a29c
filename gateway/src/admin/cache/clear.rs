//! The routes that clear the caller's service. Each scope has a path, since an earlier release would ignore a parameter and delete all.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use serde::Serialize;
use ultrakv_actors::clock::Deadline;
use ultrakv_cluster::NodeId;
use ultrakv_gateway_business::clear::{self as clearing, ClearScope, WorkCounts};
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::limits::ResponseDeadline;
use ultrakv_gateway_core::problem::Problem;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::state::AppState;

pub(super) fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new()
        .routes(routes!(clear))
        .routes(routes!(clear_computed))
        .routes(routes!(clear_all))
}

/// The result of clearing a cache.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = ClearAnswer)]
pub(crate) struct ClearResponse {
    /// The service that was named.
    service: String,
    /// The owner of the cleared cache; a share group is cleared as a whole.
    shares: String,
    /// The domain's generation, which grows when all is cleared. Data stored under earlier generations is unreachable.
    generation: u64,
    /// The number of blocks that this node dropped. Both counts are 0 if counting took a quarter of the timeout.
    blocks: u64,
    /// The number of entries that this node dropped.
    entries: u64,
    /// What was cleared.
    scope: ClearScope,
    /// The work of each service that lost some; `null` if it could not be counted in time.
    deleted_work: Option<BTreeMap<String, WorkCounts>>,
    /// The members that are down or sick, and drop their blocks later.
    #[schema(value_type = Vec<String>)]
    pending_nodes: Vec<NodeId>,
    /// Set if blocks that model servers stored for the service may remain.
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<&'static str>,
}

/// Clears the caller's cache, as `/clear/computed` does.
#[utoipa::path(
    post,
    path = "/api/v1/kv-cache/clear",
    tag = "cache",
    responses((status = 200, description = "Counts of what was deleted.", body = ClearResponse)),
)]
async fn clear(
    State(state): State<AppState>,
    caller: Caller,
    ResponseDeadline(deadline): ResponseDeadline,
) -> Result<Json<ClearResponse>, Problem> {
    respond(&state, &caller.service, ClearScope::Computed, deadline).await
}

/// Drops what can be computed again: the blocks and cached entries of the caller's service and its share group.
#[utoipa::path(
    post,
    path = "/api/v1/kv-cache/clear/computed",
    tag = "cache",
    responses((status = 200, description = "Counts of what was deleted.", body = ClearResponse)),
)]
async fn clear_computed(
    State(state): State<AppState>,
    caller: Caller,
    ResponseDeadline(deadline): ResponseDeadline,
) -> Result<Json<ClearResponse>, Problem> {
    respond(&state, &caller.service, ClearScope::Computed, deadline).await
}

/// Deletes all that the caller's service and its share group have stored, with their users' work.
#[utoipa::path(
    post,
    path = "/api/v1/kv-cache/clear/all",
    tag = "cache",
    responses((status = 200, description = "Counts of what was deleted.", body = ClearResponse)),
)]
async fn clear_all(
    State(state): State<AppState>,
    caller: Caller,
    ResponseDeadline(deadline): ResponseDeadline,
) -> Result<Json<ClearResponse>, Problem> {
    respond(&state, &caller.service, ClearScope::All, deadline).await
}

pub(crate) async fn respond(
    state: &AppState,
    service: &str,
    scope: ClearScope,
    deadline: Deadline,
) -> Result<Json<ClearResponse>, Problem> {
    let cleared = clearing::clear(&state.tasks, &state.settings, service, scope, deadline).await?;
    let is_named = state.settings.model.server_salt
        && state.cluster.prompts().named_salt(service, "").is_some();
    let warning = "blocks that model servers store under another service remain; see model.server_salt and model.upgrade_salts";
    Ok(Json(ClearResponse {
        warning: (state.processor.has_servers() && !is_named).then_some(warning),
        service: cleared.report.service,
        shares: cleared.report.shares,
        generation: cleared.report.generation,
        blocks: cleared.report.blocks,
        entries: cleared.report.entries,
        scope: cleared.scope,
        deleted_work: cleared.deleted_work,
        pending_nodes: cleared.pending_nodes,
    }))
}
