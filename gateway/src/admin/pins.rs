//! Admin routes for hard pins: named blocks that are never evicted from any node that holds them.

use axum::Json as Answer;
use axum::extract::State;
use serde::{Deserialize, Serialize};
use ultrakv_actors::Domain;
use ultrakv_cache::{BlockKey, PinOutcome};
use ultrakv_config::DEFAULT_SERVICE;
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::extract::Json;
use ultrakv_gateway_core::limits::AnswerBy;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gateway_kv::name;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::state::AppState;

/// Blocks of one request: each is read to know its size.
const KEYS_MAX: usize = 256;

/// The routes of this family.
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
struct PinAnswer {
    /// For each key: `pinned`, `absent` (no node has the block), or `no_room` (the service's pin quota, or the pin capacity of
    /// the nodes that hold the block, is exhausted).
    pins: Vec<&'static str>,
}

/// The result of unpinning.
#[derive(Debug, Serialize, ToSchema)]
struct UnpinAnswer {
    /// The number of blocks that were unpinned.
    unpinned: usize,
}

/// Every hard pin.
#[derive(Debug, Serialize, ToSchema)]
struct PinsAnswer {
    /// The pins, ordered by owner and then by key.
    #[schema(value_type = Vec<Object>)]
    pins: Vec<ultrakv_cluster::PinReport>,
}

impl PinBody {
    /// The blocks that are meant.
    fn resolve(&self, state: &AppState) -> Result<(&str, Domain, Vec<BlockKey>), Problem> {
        if !(1..=KEYS_MAX).contains(&self.keys.len()) {
            let told = format!(
                "a request pins 1 to {KEYS_MAX} blocks, not {}",
                self.keys.len()
            );
            return Err(Problem::bad_request("batch_size", told)
                .hint("split the batch")
                .param("keys"));
        }
        let service = self.service.as_deref().unwrap_or(DEFAULT_SERVICE);
        let domain = state.cluster.domain(service, self.salt.as_deref());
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
    responses((status = 200, description = "Each pin's owner, key, size and creation time.", body = PinsAnswer)))]
async fn pins(State(state): State<AppState>, _caller: Caller) -> Answer<PinsAnswer> {
    Answer(PinsAnswer {
        pins: state.cluster.pins(),
    })
}

/// Pins blocks on every node that has them or receives them later, until they are unpinned or their service is purged.
#[utoipa::path(put, path = "/v1/pins", tag = "cluster", request_body = PinBody,
    responses(
        (status = 200, description = "The result for each key.", body = PinAnswer),
        (status = 404, description = "There is no such service.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
        (status = 409, description = "The cluster rejected the change; `code` says why.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
    ))]
async fn pin(
    State(state): State<AppState>,
    _caller: Caller,
    AnswerBy(deadline): AnswerBy,
    Json(body): Json<PinBody>,
) -> Result<Answer<PinAnswer>, Problem> {
    let (service, domain, keys) = body.resolve(&state)?;
    let outcomes = state.cluster.pin(service, &domain, &keys, deadline).await?;
    let word = |outcome| match outcome {
        PinOutcome::Done => "pinned",
        PinOutcome::Absent => "absent",
        PinOutcome::QuotaFull => "no_room",
    };
    tracing::info!(service, blocks = keys.len(), "blocks were pinned");
    Ok(Answer(PinAnswer {
        pins: outcomes.into_iter().map(word).collect(),
    }))
}

/// Unpins blocks. They stay cached until they are evicted.
#[utoipa::path(delete, path = "/v1/pins", tag = "cluster", request_body = PinBody,
    responses(
        (status = 200, description = "The number of blocks that were unpinned.", body = UnpinAnswer),
        (status = 404, description = "There is no such service.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
        (status = 409, description = "The cluster rejected the change; `code` says why.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
    ))]
async fn unpin(
    State(state): State<AppState>,
    _caller: Caller,
    AnswerBy(deadline): AnswerBy,
    Json(body): Json<PinBody>,
) -> Result<Answer<UnpinAnswer>, Problem> {
    let (service, domain, keys) = body.resolve(&state)?;
    let unpinned = state
        .cluster
        .unpin(service, &domain, &keys, deadline)
        .await?;
    tracing::info!(service, unpinned, "blocks were unpinned");
    Ok(Answer(UnpinAnswer { unpinned }))
}
