//! The route that erases a user, and says what it could not reach.

use std::collections::BTreeMap;

use axum::extract::State;
use axum::{Extension, Json};
use futures::TryFutureExt as _;
use serde::{Deserialize, Serialize};
use ultrakv_cluster::prompt::{ErasureReport, UncoveredReason};
use ultrakv_gateway_core::audit::AuditResult;
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::extract;
use ultrakv_gateway_core::limits::ResponseDeadline;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gateway_inference::backend::ServerReport;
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
    /// Set if the user's blocks may remain on a node, other than until a member returns.
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
}

/// Names the gateway's servers whose engines do not all report.
fn add_unreported(report: &mut ErasureReport, servers: &[ServerReport]) {
    // Several servers may have been given one id.
    let mut missing = BTreeMap::<String, usize>::new();
    for server in servers {
        if let Some(id) = &server.server_id {
            *missing.entry(id.clone()).or_default() += server.ranks;
        }
    }
    for id in &report.server_ids {
        if let Some(ranks) = missing.get_mut(id) {
            *ranks = ranks.saturating_sub(1);
        }
    }
    for server in servers {
        let id = server.server_id.as_ref();
        if id.and_then(|id| missing.get(id)) != Some(&0) {
            let detail = "not all engines of this server are known to report";
            report.add_uncovered(&server.name, UncoveredReason::OwnCache, detail);
        }
    }
}

impl EraseResponse {
    fn new(state: &AppState, mut report: ErasureReport) -> Self {
        let mut warnings = Vec::new();
        for it in &report.uncovered_engines {
            if it.reason == UncoveredReason::NoUser {
                warnings.push(format!("blocks without a user remain from {}", it.engine));
            }
        }
        let servers = state.processor.servers().map(|it| it.reports());
        let servers = servers.unwrap_or_default();
        if state.processor.has_servers() && !state.settings.model.server_salt {
            warnings.push("model.server_salt is false, so the model servers' blocks belong to no user, and remain".to_owned());
            for server in &servers {
                let detail = "the gateway does not tell it the user";
                report.add_uncovered(&server.name, UncoveredReason::NoSalt, detail);
            }
        } else {
            add_unreported(&mut report, &servers);
        }
        if let Some(node) = report.former_nodes.first() {
            warnings.push(format!(
                "the nodes in former_nodes left with their files: start them again, or delete the files and confirm each as in `ultrakv node forget {node}`"
            ));
        }
        Self {
            report,
            warning: (!warnings.is_empty()).then(|| warnings.join("; ")),
        }
    }
}

/// Erases all that the caller's service stored under a `cache_salt`.
///
/// When the response arrives, the user's blocks, cached responses and conversations are gone from the memory and the files of all nodes
/// that are up, and the `confirmed_engines` have evicted the user's pages. The `pending_nodes` erase when they return. It cannot vouch for
/// the `former_nodes` and the `uncovered_engines`.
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
