//! Clears a service's cache, with or without the work that its users have stored.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use ultrakv_actors::clock::Deadline;
use ultrakv_cluster::{NodeId, PurgeReport};
use ultrakv_config::{Profile, Settings};
use ultrakv_gateway_core::problem::Problem;

use crate::corpus::Corpus;
use crate::references::References;
use crate::service::store::ServiceStore;
use crate::task::{TaskFilter, Tasks};
use crate::workflow::WorkflowStore;

/// What clearing deletes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "snake_case")]
pub enum ClearScope {
    /// Blocks and `cached` entries, which can be computed again.
    #[default]
    Computed,
    /// Those, and all `kept` entries with the users' work.
    All,
}

/// The work that one service has stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, utoipa::ToSchema)]
pub struct WorkCounts {
    /// Documents, exports and workflow runs.
    tasks: usize,
    workflows: usize,
    references: usize,
    corpus_documents: usize,
    /// Stored responses, such as Gamma's content and sessions.
    results: usize,
}

/// The result of clearing.
#[derive(Clone, Debug, Serialize)]
pub struct Cleared {
    /// The blocks and entries that this node dropped.
    #[serde(flatten)]
    pub report: PurgeReport,
    /// What was cleared.
    pub scope: ClearScope,
    /// The work of each service that lost some; `None` if it could not be counted in time.
    pub deleted_work: Option<BTreeMap<String, WorkCounts>>,
    /// The members that are down or sick, and drop their blocks later.
    pub pending_nodes: Vec<NodeId>,
}

/// Clears a service and its share group.
///
/// # Errors
/// If the service is unknown, or a member did not confirm in time.
pub async fn clear(
    tasks: &Tasks,
    settings: &Settings,
    service: &str,
    scope: ClearScope,
    deadline: Deadline,
) -> Result<Cleared, Problem> {
    let cluster = tasks.records().cluster();
    let cleared = match scope {
        ClearScope::Computed => {
            let (report, pending_nodes) = cluster.admin().clear_computed(service, deadline).await?;
            Cleared {
                report,
                scope,
                deleted_work: Some(BTreeMap::new()),
                pending_nodes,
            }
        }
        ClearScope::All => {
            let soon = cluster
                .clock()
                .deadline(cluster.clock().remaining(deadline) / 3);
            let deleted_work = count_group(tasks, settings, service, soon).await.ok();
            let report = cluster.admin().purge(service, deadline).await?;
            Cleared {
                report,
                scope,
                deleted_work,
                pending_nodes: Vec::new(),
            }
        }
    };
    tracing::info!(
        service,
        ?scope,
        generation = cleared.report.generation,
        blocks = cleared.report.blocks,
        work = ?cleared.deleted_work,
        "cache cleared"
    );
    Ok(cleared)
}

async fn count_group(
    tasks: &Tasks,
    settings: &Settings,
    service: &str,
    deadline: Deadline,
) -> Result<BTreeMap<String, WorkCounts>, Problem> {
    let cluster = tasks.records().cluster();
    let tag = cluster.services().domain(service, None)?.tag;
    let mut counts = BTreeMap::new();
    for (name, service) in &settings.services {
        if let Some(profile) = &service.profile
            && cluster
                .services()
                .domain(name, None)
                .is_ok_and(|it| it.tag == tag)
        {
            counts.insert(name.clone(), count(tasks, profile, deadline).await?);
        }
    }
    counts.retain(|_, counts| *counts != WorkCounts::default());
    Ok(counts)
}

async fn count(
    tasks: &Tasks,
    profile: &Profile,
    deadline: Deadline,
) -> Result<WorkCounts, Problem> {
    let cluster = tasks.records().cluster();
    let service = &profile.name;
    let references = References {
        tasks,
        service,
        deadline,
    };
    Ok(WorkCounts {
        tasks: tasks
            .list(service, &TaskFilter::default(), deadline)
            .await?
            .total,
        workflows: WorkflowStore::new(tasks.clone())
            .list(service, deadline)
            .await?
            .len(),
        references: references.list().await?.len(),
        corpus_documents: Corpus::of(cluster, service, deadline)?.keys().await?.len(),
        results: ServiceStore::of(cluster, service, deadline)?
            .kept_names(profile, |_| true)
            .await?
            .len(),
    })
}
