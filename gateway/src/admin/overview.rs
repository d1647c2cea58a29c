//! The read-only route that gathers the statistics and the diagnosis of the whole cluster.

mod cluster_checks;
mod engine_checks;
mod gpu_checks;
mod loss_checks;
mod member_checks;
mod node_checks;
mod redis_checks;
mod sample;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::extract::State;
use bytes::Bytes;
use futures::FutureExt as _;
use futures::future::join_all;
use serde::Serialize;
use ultrakv_cluster::prompt::{EngineState, EngineStatus, MissCount};
use ultrakv_cluster::transport::mesh::StatsReporter;
use ultrakv_cluster::{ClusterHandle, ClusterStatus, ModelSavings, NodeId};
use ultrakv_gateway_core::auth::Caller;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::history::{self, HEADLINE_STEPS, History, OPERATION_LATENCY, Period};
use crate::overview::{
    Finding, NodeOverview, NodeStats, Overview, ServiceActivity, ServiceUsage, TaskCounts,
    TierUsage,
};
use crate::state::AppState;

/// The timeout for collecting this node's own statistics.
const SAMPLE_TIME: Duration = Duration::from_millis(2_500);

/// The timeout for fetching another node's statistics.
const GATHER_TIME: Duration = Duration::from_secs(3);

/// The role that is shown for a block member.
const BLOCKS_ROLE: &str = "blocks";

/// The timeout for counting the services' tasks.
const COUNT_TIME: Duration = Duration::from_millis(500);

/// The state of the overview route. It owns the reporter, so other nodes get statistics for as long as the admin listener is open.
#[derive(Clone)]
struct Sources {
    state: AppState,
    _reporter: Arc<StatsReporter>,
}

/// The overview, and the recent traffic of the nodes that reported it.
#[derive(Serialize)]
struct OverviewResponse {
    #[serde(flatten)]
    overview: Overview,
    recent: Vec<Period>,
    history: History,
}

/// Returns the overview route. From this call on, the node also reports its statistics to other nodes.
pub(crate) fn router(state: &AppState) -> OpenApiRouter<AppState> {
    let reported = state.clone();
    let reporter: Arc<StatsReporter> = Arc::new(move || report(reported.clone()).boxed());
    state.cluster.admin().serve_stats(Arc::downgrade(&reporter));
    OpenApiRouter::<Sources>::new()
        .routes(routes!(overview))
        .with_state(Sources {
            state: state.clone(),
            _reporter: reporter,
        })
}

/// This node's statistics as JSON; empty if its shards do not respond.
async fn report(state: AppState) -> Bytes {
    let stats = tokio::time::timeout(SAMPLE_TIME, sample::node(&state)).await;
    let stats = stats.ok().flatten();
    let json = stats.and_then(|stats| serde_json::to_vec(&stats).ok());
    json.map(Bytes::from).unwrap_or_default()
}

/// Returns the statistics of every node, and a diagnosis of the cluster.
///
/// A node that does not report within three seconds has null `stats`. Counters run from a node's start. `recent` summarises the
/// last 15 minutes and the last hour, and `history` has that hour in steps of 30 seconds, newest first.
#[utoipa::path(get, path = "/v1/overview", tag = "metrics",
    responses((status = 200, description = "Savings, engines, nodes, tiers, services, jobs and findings.", body = Object)))]
async fn overview(State(sources): State<Sources>, _caller: Caller) -> Json<OverviewResponse> {
    let state = &sources.state;
    let (mut overview, history) = gather(state).await;
    let deadline = state.clock.deadline(COUNT_TIME);
    join_all(overview.activity.iter_mut().map(|service| async move {
        let totals = state.tasks.totals(&service.name, deadline).await.ok();
        service.tasks = totals.map(|(open, ended)| TaskCounts {
            open,
            completed: ended.completed,
            failed: ended.failed,
        });
    }))
    .await;
    Json(OverviewResponse {
        overview,
        recent: history::periods(&history),
        history,
    })
}

/// The overview without the counts of tasks, and the sum of the nodes' histories.
pub(super) async fn gather(state: &AppState) -> (Overview, History) {
    let cluster = &state.cluster;
    let status = cluster.admin().status();
    let (ids, mut nodes): (Vec<_>, Vec<_>) = nodes(cluster, &status).into_iter().unzip();
    let reports = join_all(ids.into_iter().map(|id| stats_of(state, id))).await;
    let mut stalled = Vec::new();
    for (node, report) in nodes.iter_mut().zip(reports) {
        if report.as_ref().is_some_and(|json| json.is_empty()) {
            stalled.push(node.node_id.clone());
        }
        node.stats = report.and_then(|json| serde_json::from_slice(&json).ok());
    }
    let history = take_histories(&mut nodes);
    let mut overview = Overview {
        cluster: status.cluster.clone(),
        engines: take_engines(&mut nodes),
        jobs: cluster.admin().jobs(),
        findings: cluster_checks::findings(&status, &nodes, &stalled),
        ..Overview::default()
    };
    for node in &nodes {
        if let Some(stats) = &node.stats {
            add(&mut overview, &node.label, stats);
        }
    }
    overview.nodes = nodes;
    overview.models = ModelSavings::ranked(&overview.models);
    overview.misses = MissCount::ranked(std::mem::take(&mut overview.misses));
    let mut findings = engine_checks::findings(&overview);
    findings.extend(cluster_checks::capacity(&overview.nodes));
    findings.extend(member_checks::findings(cluster));
    overview.findings.extend(findings);
    overview.findings.sort_by_key(|finding| !finding.is_problem);
    (overview, history)
}

/// Moves the nodes' engines into one list. An engine that has changed nodes counts with its last report.
fn take_engines(nodes: &mut [NodeOverview]) -> Vec<EngineStatus> {
    let stats = nodes.iter_mut().filter_map(|node| node.stats.as_mut());
    let mut all = Vec::from_iter(stats.flat_map(|stats| std::mem::take(&mut stats.engines)));
    all.sort_by_key(|engine| engine.last_seen_ms);
    let mut latest = BTreeMap::new();
    for engine in all {
        let key = (engine.report.name.clone(), engine.report.id.clone());
        latest.entry(key).or_insert(engine);
    }
    let engines = latest.into_values();
    engines
        .filter(|it| it.state != EngineState::Stopped)
        .collect()
}

/// Moves the nodes' histories into their sum, so that the response holds one whatever the size of the cluster.
fn take_histories(nodes: &mut [NodeOverview]) -> History {
    let mut sum = History::default();
    for node in nodes {
        if let Some(history) = node.stats.as_mut().and_then(|stats| stats.history.take()) {
            node.recent_operations = Some(history.sum(OPERATION_LATENCY, HEADLINE_STEPS));
            sum.add(history);
        }
    }
    sum
}

/// Returns a node's statistics as JSON: empty if its shards do not respond, and `None` if the node itself does not.
async fn stats_of(state: &AppState, node: NodeId) -> Option<Bytes> {
    let cluster = &state.cluster;
    if node == cluster.node_id() {
        return Some(report(state.clone()).boxed().await);
    }
    let deadline = cluster.clock().deadline(GATHER_TIME);
    cluster.admin().stats_of(node, deadline).await.ok()
}

/// The members by name, without statistics. This node is among them even before it has joined.
fn nodes(cluster: &ClusterHandle, status: &ClusterStatus) -> Vec<(NodeId, NodeOverview)> {
    let label = |name: &str, id: NodeId| {
        let id = id.to_string();
        format!("{name} ({id:.6})")
    };
    let layout = cluster.admin().layout();
    let mut nodes = Vec::new();
    for member in &status.members {
        let id = member.node_id;
        let slots = layout.nodes.iter().find(|node| node.node_id == id);
        let node = NodeOverview {
            node_id: id.to_string(),
            label: label(&member.name, id),
            state: format!("{:?}", member.state).to_lowercase(),
            role: if member.capacity.is_blocks_only() {
                BLOCKS_ROLE.to_owned()
            } else {
                format!("{:?}", member.role).to_lowercase()
            },
            slots_owned: slots.map_or(0, |slots| slots.owned),
            slots_followed: slots.map_or(0, |slots| slots.followers),
            recent_operations: None,
            stats: None,
        };
        nodes.push((id, node));
    }
    if nodes.iter().all(|(id, _)| *id != status.node_id) {
        let node = NodeOverview {
            node_id: status.node_id.to_string(),
            label: label(&status.node_name, status.node_id),
            state: "joining".to_owned(),
            ..NodeOverview::default()
        };
        nodes.push((status.node_id, node));
    }
    nodes.sort_by(|(_, one), (_, other)| one.label.cmp(&other.label));
    nodes
}

/// Adds a node's tiers, services, model servers and findings to the cluster's.
fn add(overview: &mut Overview, label: &str, stats: &NodeStats) {
    overview.models.extend_from_slice(&stats.models);
    overview.misses.extend_from_slice(&stats.misses);
    if overview.curve.is_empty() {
        overview.curve.clone_from(&stats.curve);
    }
    for tier in &stats.tiers {
        match overview.tiers.iter_mut().find(|sum| sum.name == tier.name) {
            Some(sum) => sum.add(tier),
            None => overview.tiers.push(tier.clone()),
        }
    }
    for service in &stats.services {
        match overview
            .services
            .iter_mut()
            .find(|sum| sum.name == service.name)
        {
            Some(sum) => sum.add(service),
            None => overview.services.push(service.clone()),
        }
    }
    for service in &stats.activity {
        match overview
            .activity
            .iter_mut()
            .find(|sum| sum.name == service.name)
        {
            Some(sum) => sum.add(service),
            None => overview.activity.push(service.clone()),
        }
    }
    for server in &stats.servers {
        match overview
            .servers
            .iter_mut()
            .find(|it| it.name == server.name)
        {
            Some(sum) => {
                sum.requests += server.requests;
                sum.prompt_tokens += server.prompt_tokens;
                sum.cached_tokens += server.cached_tokens;
            }
            None => overview.servers.push(server.clone()),
        }
    }
    let findings = stats.findings.iter().map(|finding| Finding {
        node: Some(label.to_owned()),
        ..finding.clone()
    });
    overview.findings.extend(findings);
}

impl TierUsage {
    const fn add(&mut self, other: &Self) {
        self.used_bytes = self.used_bytes.saturating_add(other.used_bytes);
        self.limit_bytes = self.limit_bytes.saturating_add(other.limit_bytes);
        self.blocks = self.blocks.saturating_add(other.blocks);
    }
}

impl ServiceUsage {
    const fn add(&mut self, other: &Self) {
        self.used_bytes = self.used_bytes.saturating_add(other.used_bytes);
        self.blocks = self.blocks.saturating_add(other.blocks);
    }
}

impl ServiceActivity {
    const fn add(&mut self, other: &Self) {
        self.requests = self.requests.saturating_add(other.requests);
        self.errors = self.errors.saturating_add(other.errors);
        self.request_us = self.request_us.saturating_add(other.request_us);
        self.tokens_saved = self.tokens_saved.saturating_add(other.tokens_saved);
    }
}
