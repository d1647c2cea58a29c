//! Admin routes that list, add, drain and remove model servers.

use axum::Json as JsonResponse;
use axum::extract::{Path, State};
use serde::{Deserialize, Serialize};
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::extract::Json;
use ultrakv_gateway_core::limits::ResponseDeadline;
use ultrakv_gateway_core::problem::{Problem, ProblemBody};
use ultrakv_gateway_inference::backend::{ServerReport, Servers};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::state::AppState;

pub(crate) fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new()
        .routes(routes!(list))
        .routes(routes!(put, remove))
}

/// The model servers.
#[derive(Debug, Serialize, ToSchema)]
struct ServerList {
    /// Each server's state, models and load, and the requests and tokens of this node.
    #[schema(value_type = Vec<Object>)]
    servers: Vec<ServerReport>,
}

/// The state of a model server.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ServerBody {
    /// Whether the model server gets no new requests.
    #[serde(default)]
    draining: bool,
}

fn server_list(state: &AppState) -> JsonResponse<ServerList> {
    let servers = state.processor.servers().map(Servers::reports);
    JsonResponse(ServerList {
        servers: servers.unwrap_or_default(),
    })
}

/// Lists the model servers.
#[utoipa::path(get, path = "/v1/model-servers", tag = "node",
    responses((status = 200, description = "The servers.", body = ServerList)))]
async fn list(State(state): State<AppState>, _caller: Caller) -> JsonResponse<ServerList> {
    server_list(&state)
}

/// Adds a model server, drains one, or ends its draining. The other nodes follow within a second.
#[utoipa::path(put, path = "/v1/model-servers/{name}", tag = "node", request_body = ServerBody,
    params(("name" = String, Path, description = "A listed name, or `TARGET@IP:PORT` for a new server.")),
    responses(
        (status = 200, description = "The servers.", body = ServerList),
        (status = 404, description = "`model.servers` is not set.", content_type = "application/problem+json", body = inline(ProblemBody)),
    ))]
async fn put(
    State(state): State<AppState>,
    _caller: Caller,
    ResponseDeadline(deadline): ResponseDeadline,
    Path(name): Path<String>,
    Json(body): Json<ServerBody>,
) -> Result<JsonResponse<ServerList>, Problem> {
    let servers = state.processor.require_servers()?;
    servers
        .put(&state.cluster, &name, body.draining, deadline)
        .await?;
    Ok(server_list(&state))
}

/// Removes a model server that was added here. Its requests in progress continue.
#[utoipa::path(delete, path = "/v1/model-servers/{name}", tag = "node",
    params(("name" = String, Path, description = "The server's name.")),
    responses(
        (status = 200, description = "The servers.", body = ServerList),
        (status = 404, description = "No such server was added.", content_type = "application/problem+json", body = inline(ProblemBody)),
    ))]
async fn remove(
    State(state): State<AppState>,
    _caller: Caller,
    ResponseDeadline(deadline): ResponseDeadline,
    Path(name): Path<String>,
) -> Result<JsonResponse<ServerList>, Problem> {
    let servers = state.processor.require_servers()?;
    servers.remove(&state.cluster, &name, deadline).await?;
    Ok(server_list(&state))
}
