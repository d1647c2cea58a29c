//! The route that erases a user, and says what it could not reach.

use axum::extract::State;
use axum::{Extension, Json};
use futures::TryFutureExt as _;
use serde::{Deserialize, Serialize};
use ultrakv_cluster::prompt::ErasureReport;
use ultrakv_gateway_core::audit::AuditResult;
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::extract;
use ultrakv_gateway_core::limits::ResponseDeadline;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gateway_inference::process::server_salt;

use crate::state::AppState;

/// The user to erase.
#[derive(Debug, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub(super) struct EraseBody {
    /// The `cache_salt` of the user's requests.
    #[schema(min_length = 1, max_length = 1024, example = "user-4711")]
    cache_salt: String,
}

#[derive(Debug, Serialize)]
pub(super) struct EraseResponse {
    #[serde(flatten)]
    report: ErasureReport,
    uncovered_engines: Vec<UncoveredEngine>,
    /// Set if the user's blocks may remain on a node, other than until a member returns.
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
}

#[derive(Debug, Serialize)]
struct UncoveredEngine {
    engine: String,
    reason: Reason,
}

#[derive(Clone, Copy, Debug, Serialize)]
#[serde(rename_all = "snake_case")]
enum Reason {
    /// Its blocks on the nodes are erased, but it has a cache of its own.
    OwnCache,
    /// The gateway does not tell it the user.
    NoSalt,
    /// It does not tell the nodes the user.
    NoUser,
}

impl EraseResponse {
    fn new(state: &AppState, report: ErasureReport) -> Self {
        let mut warnings = Vec::new();
        let mut reason = Reason::OwnCache;
        if state.processor.has_servers() && !state.settings.model.server_salt {
            reason = Reason::NoSalt;
            warnings.push("model.server_salt is false, so the model servers' blocks belong to no user, and remain".to_owned());
        }
        let servers = state
            .processor
            .servers()
            .into_iter()
            .flat_map(|it| it.reports());
        let mut uncovered_engines = Vec::from_iter(servers.map(|it| UncoveredEngine {
            engine: it.name,
            reason,
        }));
        for engine in &report.engines_without_users {
            warnings.push(format!("blocks without a user remain from {engine}"));
            uncovered_engines.push(UncoveredEngine {
                engine: engine.clone(),
                reason: Reason::NoUser,
            });
        }
        if let Some(node) = report.former_nodes.first() {
            warnings.push(format!(
                "the nodes in former_nodes left with their files: start them again, or delete the files and confirm each as in `ultrakv node forget {node}`"
            ));
        }
        Self {
            report,
            uncovered_engines,
            warning: (!warnings.is_empty()).then(|| warnings.join("; ")),
        }
    }
}

/// Erases all that the caller's service stored under a `cache_salt`.
///
/// When the response arrives, the user's blocks, cached responses and conversations are gone from the memory and the files of all nodes
/// that are up. The `pending_nodes` erase them when they return. It does not reach the `former_nodes` and the `uncovered_engines`.
#[utoipa::path(
    post,
    path = "/api/v1/kv-cache/erase",
    tag = "cache",
    request_body = EraseBody,
    responses((status = 200, description = "The numbers of erased `blocks` and `entries`, and what was not reached.", body = Object)),
)]
pub(super) async fn erase(
    State(state): State<AppState>,
    caller: Caller,
    ResponseDeadline(deadline): ResponseDeadline,
    extract::Json(EraseBody { cache_salt }): extract::Json<EraseBody>,
) -> Result<(Extension<AuditResult>, Json<EraseResponse>), Problem> {
    if cache_salt.is_empty() {
        let problem =
            Problem::bad_request("field_invalid", "cache_salt is empty").param("cache_salt");
        return Err(
            problem.hint("name a user's salt, or clear the service's cache with /clear/computed")
        );
    }
    extract::check_salt(&cache_salt, "cache_salt")?;
    let cluster = &state.cluster;
    let plain = cluster
        .services()
        .domain(&caller.service, Some(&cache_salt))?;
    let numbers = cluster
        .services()
        .numbers_domain(&caller.service, Some(&cache_salt))?;
    let delete = |domain| {
        cluster
            .entries()
            .delete_own(domain, deadline)
            .map_err(|error| error.to_string())
    };
    let entries = async {
        // Earlier releases cached responses in the lossy domain.
        let lossy = if numbers.effective == plain.effective {
            0
        } else {
            delete(&numbers).await?
        };
        Ok(lossy + delete(&plain).await?)
    };
    let prompts = cluster.prompts();
    let mut report = prompts
        .erase(&caller.service, &cache_salt, server_salt, entries, deadline)
        .await?;
    prompts.add_coverage(&mut report, deadline).await;
    tracing::info!(
        service = caller.service,
        blocks = report.blocks,
        entries = report.entries,
        pending = report.pending_nodes.len(),
        "a user was erased"
    );
    let response = EraseResponse::new(&state, report);
    Ok((Extension(AuditResult::of(&response)), Json(response)))
}
