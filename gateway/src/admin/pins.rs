//! Admin routes for hard pins: named blocks that are never evicted from any node that holds them.

use axum::Json as JsonResponse;
use axum::extract::State;
use serde::{Deserialize, Serialize};
use ultrakv_actors::Domain;
use ultrakv_cache::{BlockKey, PinOutcome};
use ultrakv_config::DEFAULT_SERVICE;
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::extract::{self, Json};
use ultrakv_gateway_core::limits::ResponseDeadline;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gateway_kv::name;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::state::AppState;

/// The maximum blocks per request, since each is read to find its size.
const KEYS_MAX: usize = 256;

/// Returns the pin routes.
pub(crate) fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new().routes(routes!(pins, pin, unpin))
}

/// Blocks, identified by the names that their service gave them.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct PinBody {
    /// The service that the names belong to; `default` if omitted.
    service: Option<String>,
    /// The salt that separates names inside the service.
    salt: Option<String>,
    /// Names of blocks, 1 to 256.
    #[schema(min_items = 1, max_items = 256, example = json!(["system-prompt/0"]))]
    keys: Vec<String>,
}

/// The result of each pin.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PinAnswer)]
struct PinResponse {
    /// The result for each key: `pinned`, `absent` (no node has the block), or `no_room` (the service's pin quota, or the pin capacity of
    /// the nodes that hold the block, is exhausted).
    pins: Vec<&'static str>,
}

/// The result of unpinning.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = UnpinAnswer)]
struct UnpinResponse {
    /// The number of blocks that were unpinned.
    unpinned: usize,
}

/// Every hard pin.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PinsAnswer)]
struct PinsResponse {
    /// The pins, ordered by owner and then by key.
    #[schema(value_type = Vec<Object>)]
    pins: Vec<ultrakv_cluster::PinReport>,
}

impl PinBody {
    /// Validates the request and resolves it to a service, a domain and block keys.
    fn resolve(&self, state: &AppState) -> Result<(&str, Domain, Vec<BlockKey>), Problem> {
        if !(1..=KEYS_MAX).contains(&self.keys.len()) {
            let detail = format!(
                "a request pins 1 to {KEYS_MAX} blocks, not {}",
                self.keys.len()
            );
            return Err(Problem::bad_request("batch_size", detail).param("keys"));
        }
        let service = self.service.as_deref().unwrap_or(DEFAULT_SERVICE);
        extract::check_salt(self.salt.as_deref().unwrap_or_default(), "salt")?;
        let domain = state
            .cluster
            .services()
            .domain(service, self.salt.as_deref());
        let domain = domain.map_err(|unknown| {
            Problem::not_found(unknown.code(), unknown.to_string())
                .hint("`/v1/cluster/status` lists the services")
                .param("service")
        })?;
        let mut keys = Vec::with_capacity(self.keys.len());
        for (index, key) in self.keys.iter().enumerate() {
            name::check(key.as_bytes(), &format!("keys[{index}]"))?;
            keys.push(name::key(&domain, key.as_bytes()));
        }
        Ok((service, domain, keys))
    }
}

/// Lists the cluster's hard pins.
#[utoipa::path(get, path = "/v1/pins", tag = "cluster",
    responses((status = 200, description = "Each pin's owner, key, size and creation time.", body = PinsResponse)))]
async fn pins(State(state): State<AppState>, _caller: Caller) -> JsonResponse<PinsResponse> {
    JsonResponse(PinsResponse {
        pins: state.cluster.admin().pins(),
    })
}

/// Pins blocks on every node that has them or receives them later, until they are unpinned or their service is purged.
#[utoipa::path(put, path = "/v1/pins", tag = "cluster", request_body = PinBody,
    responses(
        (status = 200, description = "The result for each key.", body = PinResponse),
        (status = 404, description = "There is no such service.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
        (status = 409, description = "The cluster rejected the change; `code` says why.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
    ))]
async fn pin(
    State(state): State<AppState>,
    _caller: Caller,
    ResponseDeadline(deadline): ResponseDeadline,
    Json(body): Json<PinBody>,
) -> Result<JsonResponse<PinResponse>, Problem> {
    let (service, domain, keys) = body.resolve(&state)?;
    let outcomes = state
        .cluster
        .admin()
        .pin(service, &domain, &keys, deadline)
        .await?;
    let label = |outcome| match outcome {
        PinOutcome::Done => "pinned",
        PinOutcome::Absent => "absent",
        PinOutcome::QuotaFull => "no_room",
    };
    tracing::info!(service, blocks = keys.len(), "blocks were pinned");
    Ok(JsonResponse(PinResponse {
        pins: outcomes.into_iter().map(label).collect(),
    }))
}

/// Unpins blocks. They stay cached until they are evicted.
#[utoipa::path(delete, path = "/v1/pins", tag = "cluster", request_body = PinBody,
    responses(
        (status = 200, description = "The number of blocks that were unpinned.", body = UnpinResponse),
        (status = 404, description = "There is no such service.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
        (status = 409, description = "The cluster rejected the change; `code` says why.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
    ))]
async fn unpin(
    State(state): State<AppState>,
    _caller: Caller,
    ResponseDeadline(deadline): ResponseDeadline,
    Json(body): Json<PinBody>,
) -> Result<JsonResponse<UnpinResponse>, Problem> {
    let (service, domain, keys) = body.resolve(&state)?;
    let unpinned = state
        .cluster
        .admin()
        .unpin(service, &domain, &keys, deadline)
        .await?;
    tracing::info!(service, unpinned, "blocks were unpinned");
    Ok(JsonResponse(UnpinResponse { unpinned }))
}
