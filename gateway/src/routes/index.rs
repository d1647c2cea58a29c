//! The main listener's index route: what this server is, and where to go next.

use axum::Json;
use serde::Serialize;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::state::AppState;

/// Returns the index route.
pub(crate) fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new().routes(routes!(index))
}

/// The server's name and version, and its entry points.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = IndexAnswer)]
struct IndexResponse {
    /// The server's product name; always `UltraKV`.
    name: &'static str,
    /// A description of the server.
    description: &'static str,
    /// The node's version.
    version: &'static str,
    /// The path of the API browser.
    docs: &'static str,
    /// The path of the API's schema.
    openapi: &'static str,
    /// The path of the health check.
    health: &'static str,
    /// The path of the model list.
    models: &'static str,
    /// The path of the cache statistics.
    stats: &'static str,
}

/// Returns the server's name and version, with links to its documentation.
#[utoipa::path(get, path = "/", tag = "documentation",
    responses((status = 200, description = "The server's name, version and entry points.", body = IndexResponse)))]
async fn index() -> Json<IndexResponse> {
    Json(IndexResponse {
        name: "UltraKV",
        description: "A distributed KV cache for language model inference.",
        version: env!("CARGO_PKG_VERSION"),
        docs: "/docs",
        openapi: "/openapi.json",
        health: "/health",
        models: "/v1/models",
        stats: "/api/v1/kv-cache/stats",
    })
}
