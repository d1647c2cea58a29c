//! Admin routes that tune a running cache.
//!
//! A service's storage strategy is changed for the whole cluster. The limits and the eviction policy are changed only on the node
//! that receives the request, until it restarts. Reads return the values in effect.

mod shape;

use axum::Json as JsonResponse;
use axum::extract::State;
use axum::http::StatusCode;
use ultrakv_cache::PolicyKind;
use ultrakv_config::{Strategy, closest};
use ultrakv_gateway_business::clear::ClearScope;
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::extract::Json;
use ultrakv_gateway_core::limits::ResponseDeadline;
use ultrakv_gateway_core::problem::Problem;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use self::shape::{
    BudgetBody, BudgetResponse, PolicyBody, PolicyChanged, ServicePath, StrategyBody,
    StrategyResponse,
};
use super::cache::clear::{self, ClearResponse};
use crate::state::AppState;

/// Returns the tuning routes.
pub(crate) fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new()
        .routes(routes!(strategy, strategy_set))
        .routes(routes!(clear_service))
        .routes(routes!(budget, budget_set))
        .routes(routes!(policy_set))
}

/// Returns a service's storage strategy.
#[utoipa::path(get, path = "/v1/services/{name}/strategy", tag = "policy",
    params(("name" = String, Path, description = "The service.")),
    responses(
        (status = 200, description = "The service's strategy, and how it stores blocks.", body = StrategyResponse),
        (status = 404, description = "There is no such service.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
    ))]
async fn strategy(
    State(state): State<AppState>,
    _caller: Caller,
    ServicePath(name): ServicePath,
) -> Result<JsonResponse<StrategyResponse>, Problem> {
    check_service(&state, &name)?;
    Ok(JsonResponse(StrategyResponse::of(&state, name)))
}

/// Sets a service's storage and eviction strategy on every node; `null` restores each node's configured strategy.
///
/// The change survives restarts. Existing blocks are unchanged and stay readable, unless the accepted loss changes. In that case
/// new blocks get different keys, and the old blocks age out, or are found again if the strategy is changed back.
#[utoipa::path(put, path = "/v1/services/{name}/strategy", tag = "policy",
    params(("name" = String, Path, description = "The service.")),
    request_body = StrategyBody,
    responses(
        (status = 200, description = "The strategy is active on this node; the others follow within milliseconds.", body = StrategyResponse),
        (status = 400, description = "There is no such strategy, or an option is out of range.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
        (status = 404, description = "There is no such service.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
        (status = 409, description = "The strategy conflicts with this node's settings.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
    ))]
async fn strategy_set(
    State(state): State<AppState>,
    _caller: Caller,
    ResponseDeadline(deadline): ResponseDeadline,
    ServicePath(name): ServicePath,
    Json(body): Json<StrategyBody>,
) -> Result<JsonResponse<StrategyResponse>, Problem> {
    check_service(&state, &name)?;
    let strategy = body.strategy.as_deref().map(strategy_named).transpose()?;
    let options = body.options()?;
    let refuses = |own| state.settings.refuses_strategy(&name, own, options);
    if let Some(refused) = strategy.and_then(refuses) {
        let detail = format!("{}: {}", refused.key, refused.reason);
        return Err(
            Problem::new(StatusCode::CONFLICT, "strategy_refused", detail)
                .hint(refused.hint.unwrap_or_default())
                .param("strategy"),
        );
    }
    let order = strategy.map(|strategy| (strategy, options));
    state
        .cluster
        .admin()
        .set_strategy(&name, order, deadline)
        .await?;
    tracing::info!(service = name, ?order, "a strategy was set");
    Ok(JsonResponse(StrategyResponse::of(&state, name)))
}

/// Drops a service's blocks and cached entries on every node, and keeps its users' work.
#[utoipa::path(post, path = "/v1/services/{name}/clear/computed", tag = "policy",
    params(("name" = String, Path, description = "The service.")),
    responses(
        (status = 200, description = "Counts of what was dropped.", body = ClearResponse),
        (status = 404, description = "There is no such service.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
    ))]
async fn clear_service(
    State(state): State<AppState>,
    _caller: Caller,
    ResponseDeadline(deadline): ResponseDeadline,
    ServicePath(name): ServicePath,
) -> Result<JsonResponse<ClearResponse>, Problem> {
    check_service(&state, &name)?;
    clear::respond(&state, &name, ClearScope::Computed, deadline).await
}

/// Returns this node's limits, and each shard's share and usage of them.
#[utoipa::path(get, path = "/v1/budget", tag = "policy",
    responses((status = 200, description = "Limits and usage.", body = BudgetResponse)))]
async fn budget(
    State(state): State<AppState>,
    _caller: Caller,
    ResponseDeadline(deadline): ResponseDeadline,
) -> Result<JsonResponse<BudgetResponse>, Problem> {
    let shards = state.cluster.cache().stats(deadline).await?;
    Ok(JsonResponse(BudgetResponse::new(
        &state.cluster.cache().budget(),
        &shards,
    )))
}

/// Changes this node's limits until it restarts. Omitted limits are unchanged, and entries keep their share of the bytes.
///
/// Blocks over the new limits are evicted at once, least valuable first and no more than necessary. Leased blocks follow when
/// their readers release them (see `is_settled`). If hard pins and kept entries would not fit, the change is rejected and nothing
/// is evicted.
#[utoipa::path(put, path = "/v1/budget", tag = "policy",
    request_body = BudgetBody,
    responses(
        (status = 200, description = "The new limits.", body = BudgetResponse),
        (status = 400, description = "These limits cannot be applied to a running node.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
        (status = 409, description = "Hard pins or kept entries exceed the new limits.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
    ))]
async fn budget_set(
    State(state): State<AppState>,
    _caller: Caller,
    ResponseDeadline(deadline): ResponseDeadline,
    Json(body): Json<BudgetBody>,
) -> Result<JsonResponse<BudgetResponse>, Problem> {
    let budget = body.change(state.cluster.cache().budget());
    let is_settled = state.cluster.cache().set_budget(budget, deadline).await?;
    tracing::info!(
        bytes = budget.bytes_max,
        tokens = budget.tokens_max,
        is_settled,
        "the budget was changed"
    );
    let shards = state.cluster.cache().stats(deadline).await?;
    Ok(JsonResponse(BudgetResponse::new(&budget, &shards)))
}

/// Changes this node's eviction policy until it restarts.
///
/// No block is evicted. Blocks whose service has no policy of its own are handed to the new policy in their previous eviction
/// order. The old policy's statistics are discarded.
#[utoipa::path(put, path = "/v1/policy", tag = "policy",
    request_body = PolicyBody,
    responses(
        (status = 200, description = "The active policy.", body = PolicyChanged),
        (status = 400, description = "There is no such policy.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
    ))]
async fn policy_set(
    State(state): State<AppState>,
    _caller: Caller,
    ResponseDeadline(deadline): ResponseDeadline,
    Json(body): Json<PolicyBody>,
) -> Result<JsonResponse<PolicyChanged>, Problem> {
    let policy = PolicyKind::named(&body.policy).ok_or_else(|| {
        let names = PolicyKind::names();
        no_such(
            "unknown_policy",
            "policy",
            &body.policy,
            &names.collect::<Vec<_>>(),
        )
    })?;
    let blocks = state.cluster.cache().set_policy(policy, deadline).await?;
    let policy = policy.descriptor().name;
    tracing::info!(policy, blocks, "the eviction policy was changed");
    Ok(JsonResponse(PolicyChanged { policy, blocks }))
}

fn check_service(state: &AppState, service: &str) -> Result<(), Problem> {
    let found = state.cluster.services().domain(service, None);
    found.map(drop).map_err(|unknown| {
        Problem::not_found(unknown.code(), unknown.to_string())
            .hint("`/v1/cluster/status` lists the services")
            .param("name")
    })
}

fn strategy_named(name: &str) -> Result<Strategy, Problem> {
    let names = Strategy::ALL.map(Strategy::name);
    Strategy::named(name).ok_or_else(|| no_such("unknown_strategy", "strategy", name, &names))
}

/// Returns the error for an unknown name, with the closest valid name as a hint.
fn no_such(code: &'static str, what: &'static str, given: &str, names: &[&'static str]) -> Problem {
    let all = names.join(", ");
    let hint = match closest(given, names.iter().copied()) {
        Some(near) => format!("did you mean `{near}`? Possible: {all}"),
        None => format!("possible: {all}"),
    };
    Problem::bad_request(code, format!("there is no {what} named {given:?}"))
        .hint(hint)
        .param(what)
}
