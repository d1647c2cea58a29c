//! The part of the cluster's overview that a service's token may see.

use serde::Serialize;
use ultrakv_cluster::ModelSavings;
use ultrakv_cluster::prompt::MissCount;
use ultrakv_gateway_core::auth::{Caller, Verb};

use crate::admin::overview;
use crate::history::{self, Period};
use crate::overview::TierUsage;
use crate::state::AppState;

/// The sums over the nodes that responded.
#[derive(Debug, Serialize)]
pub(super) struct ClusterStats {
    nodes: usize,
    nodes_with_data: usize,
    recent: Vec<Period>,
    tiers: Vec<TierUsage>,
    /// These two have only the services that the caller may read.
    models: Vec<ModelSavings>,
    misses: Vec<MissCount>,
}

impl ClusterStats {
    pub(super) async fn gather(state: &AppState, caller: &Caller) -> Self {
        let (mut overview, history) = overview::gather(state).await;
        let may_read = |service: &str| caller.check_service(service, Verb::Read).is_ok();
        overview.models.retain(|row| may_read(&row.service));
        overview.misses.retain(|row| may_read(&row.service));
        let with_data = overview.nodes.iter().filter(|node| node.stats.is_some());
        Self {
            nodes: overview.nodes.len(),
            nodes_with_data: with_data.count(),
            recent: history::periods(&history),
            tiers: overview.tiers,
            models: overview.models,
            misses: overview.misses,
        }
    }
}
