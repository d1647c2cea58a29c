//! The response of `/v1/overview`, which `ultrakv monitor`, `ultrakv doctor` and the web console read.
//!
//! Nodes send each other [`NodeStats`] as JSON, under a name that carries the format's version. Fields may be added to it, since
//! missing ones have defaults and unknown ones are ignored.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use ultrakv_cluster::prompt::{CurvePoint, EngineStatus, MissCount};
use ultrakv_cluster::{JobReport, ModelSavings};
pub use ultrakv_gateway_inference::backend::ServerReport;

use crate::history::History;

/// The overview of the whole cluster, as gathered by one node.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Overview {
    /// The cluster's name; none for a standalone node.
    pub cluster: Option<String>,
    /// Every member, and the responding node.
    pub nodes: Vec<NodeOverview>,
    /// Each tier, summed over the nodes with data.
    pub tiers: Vec<TierUsage>,
    /// Each service or share group, summed over the nodes with data.
    pub services: Vec<ServiceUsage>,
    /// What the cache has saved each service and model on the nodes with data, the most first.
    pub models: Vec<ModelSavings>,
    /// The engines that report to a node with data, or have fallen silent, by name.
    pub engines: Vec<EngineStatus>,
    /// Each model server, with the requests and tokens of all nodes with data.
    pub servers: Vec<ServerReport>,
    /// Each business service's traffic on the nodes with data, and its tasks.
    pub activity: Vec<ServiceActivity>,
    /// The missed tokens of all nodes with data, ranked by reason for each service and model.
    pub misses: Vec<MissCount>,
    /// The cluster's hit rate at other capacities.
    pub curve: Vec<CurvePoint>,
    /// The jobs that move slots, newest first.
    pub jobs: Vec<JobReport>,
    /// The diagnosis, problems first.
    pub findings: Vec<Finding>,
}

/// One node's row in the cluster overview.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeOverview {
    /// The node's id.
    pub node_id: String,
    /// The node's name and the start of its id, since names need not be unique.
    pub label: String,
    /// The node's state: `joining`, `up`, `draining` or `down`.
    pub state: String,
    /// The node's role: `leader`, `voter`, `learner`, or `blocks` for a block member; empty before it is a member.
    pub role: String,
    /// The number of slots that the node owns.
    pub slots_owned: u32,
    /// The number of slots that the node replicates for another owner.
    pub slots_followed: u32,
    /// The node's operations on blocks and entries in the last 15 minutes; none if it reported no history.
    pub(crate) recent_operations: Option<u64>,
    /// The node's statistics; none if it did not report them in time.
    pub stats: Option<NodeStats>,
}

/// The statistics that a node reports about itself.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeStats {
    /// The id of this run of the node. It changes when the node restarts, which also resets the counters.
    pub boot_id: String,
    /// The time since the node started.
    pub uptime_ms: u64,
    /// The node's counters.
    pub counters: Counters,
    /// The node's last hour. Only nodes exchange it; the overview has the sum. A node of an earlier release has none.
    #[serde(rename = "history_v1", skip_serializing_if = "Option::is_none")]
    pub(crate) history: Option<History>,
    /// The engines that have reported to the node. Only nodes exchange them; the overview has those of all.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(crate) engines: Vec<EngineStatus>,
    /// What the node has counted of the engines' savings, by service and model.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub models: Vec<ModelSavings>,
    /// The missed tokens that the node has counted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub misses: Vec<MissCount>,
    /// The cluster's hit rate at other capacities, on the one node that has it.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub curve: Vec<CurvePoint>,
    /// The model servers, as the reporting node sees them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub servers: Vec<ServerReport>,
    /// Each business service's traffic on this node.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub activity: Vec<ServiceActivity>,
    /// The usage of each of the node's storage tiers: GPU, host memory and disk.
    pub tiers: Vec<TierUsage>,
    /// The node's GPUs.
    pub gpus: Vec<GpuUsage>,
    /// Each service's usage of this node.
    pub services: Vec<ServiceUsage>,
    /// The findings of the node's own checks.
    pub findings: Vec<Finding>,
}

/// For each upper bound in microseconds, how many events took at most that long. The last bound includes all events.
pub type Histogram = BTreeMap<u64, u64>;

/// Counts since a node started.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Counters {
    /// Inference requests with a response or prefix hit.
    pub request_hits: u64,
    /// Inference requests with neither a response hit nor a prefix hit.
    pub request_misses: u64,
    /// Failed inference requests.
    pub request_errors: u64,
    /// Blocks that clients read.
    pub block_hits: u64,
    /// Blocks that clients tried to read and did not find.
    pub blocks_not_found: u64,
    /// Blocks that clients wrote and that were not cached.
    pub blocks_written: u64,
    /// Writes that reached the shards, including copies from other nodes.
    pub shard_writes: u64,
    /// An estimate of the shard writes whose key the shard had never seen before.
    pub shard_writes_first: u64,
    /// Blocks that the shards stored.
    pub blocks_stored: u64,
    /// Blocks that left the last tier, or were not admitted, for lack of space.
    pub blocks_discarded: u64,
    /// Blocks that expired.
    pub blocks_expired: u64,
    /// The latency of inference requests.
    pub request_latency: Histogram,
    /// The latency of operations on blocks and entries.
    pub operation_latency: Histogram,
}

/// The usage of one tier.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TierUsage {
    /// The storage tier's name: `gpu`, `host` or `disk`.
    pub name: String,
    /// The bytes in use in the storage tier.
    pub used_bytes: u64,
    /// The storage tier's budget.
    pub limit_bytes: u64,
    /// The number of blocks in the storage tier.
    pub blocks: u64,
}

/// The cache usage of one GPU.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct GpuUsage {
    /// The GPU's number on its node, and its product name.
    pub name: String,
    /// The GPU's status: `ready` or `lost`.
    pub status: String,
    /// The bytes of GPU memory that the cache uses.
    pub used_bytes: u64,
    /// The cache's memory budget on the GPU.
    pub limit_bytes: u64,
    /// The number of blocks that were read from the GPU.
    pub hits: u64,
}

/// The host memory usage of a service, or of a share group.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceUsage {
    /// The name of the service, or the names of a share group's services.
    pub name: String,
    /// The bytes of the service's blocks and entries.
    pub used_bytes: u64,
    /// The cluster-wide quota, if there is one.
    pub quota_bytes: Option<u64>,
    /// The number of the service's blocks.
    pub blocks: u64,
}

/// What a business service has done since its nodes started.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ServiceActivity {
    /// The service's name.
    pub name: String,
    /// The requests to its routes.
    pub requests: u64,
    /// Those with a status of 400 or above.
    pub errors: u64,
    /// The duration of all requests together.
    pub request_us: u64,
    /// The prompt tokens that the cache saved it from computing.
    pub tokens_saved: u64,
    /// Its tasks in the whole cluster; none in a node's statistics, or if they could not be read.
    pub tasks: Option<TaskCounts>,
}

/// The number of a service's tasks in each state.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct TaskCounts {
    /// Queued, running or paused tasks.
    pub open: usize,
    /// Tasks that succeeded.
    pub completed: u64,
    /// Tasks that failed.
    pub failed: u64,
}

/// One result of the diagnosis.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Finding {
    /// The finding's stable code.
    pub code: String,
    /// The check that made the finding: `caching`, `engines`, `memory`, `hits`, `gpu`, `quorum`, `certificates`, `round_trips`, `rdma`, `disk` or
    /// `upstreams`.
    pub check: String,
    /// False for an informational finding, which needs no action.
    pub is_problem: bool,
    /// The label of the node that the finding concerns; none if it concerns the cluster.
    pub node: Option<String>,
    /// A description of the finding.
    pub detail: String,
    /// Advice on what to change.
    pub advice: String,
}

impl Counters {
    /// Returns the sum of both sets of counters.
    #[must_use]
    pub fn plus(&self, other: &Self) -> Self {
        self.combine(other, u64::saturating_add)
    }

    /// Returns the counts since `earlier`.
    #[must_use]
    pub fn since(&self, earlier: &Self) -> Self {
        self.combine(earlier, u64::saturating_sub)
    }

    /// Blocks that clients needed and the cache lacked. Some clients try to read such a block; others look it up first, and
    /// then only write it.
    #[must_use]
    pub fn block_misses(&self) -> u64 {
        self.blocks_not_found.max(self.blocks_written)
    }

    fn combine(&self, other: &Self, with: fn(u64, u64) -> u64) -> Self {
        let count = |field: fn(&Self) -> u64| with(field(self), field(other));
        let histogram = |one: &Histogram, other: &Histogram| -> Histogram {
            let within = |histogram: &Histogram, bound: u64| {
                let bucket = histogram.range(..=bound).next_back();
                bucket.map_or(0, |(_, count)| *count)
            };
            let bounds = one.keys().chain(other.keys()).copied();
            bounds
                .map(|bound| (bound, with(within(one, bound), within(other, bound))))
                .collect()
        };
        Self {
            request_hits: count(|of| of.request_hits),
            request_misses: count(|of| of.request_misses),
            request_errors: count(|of| of.request_errors),
            block_hits: count(|of| of.block_hits),
            blocks_not_found: count(|of| of.blocks_not_found),
            blocks_written: count(|of| of.blocks_written),
            shard_writes: count(|of| of.shard_writes),
            shard_writes_first: count(|of| of.shard_writes_first),
            blocks_stored: count(|of| of.blocks_stored),
            blocks_discarded: count(|of| of.blocks_discarded),
            blocks_expired: count(|of| of.blocks_expired),
            request_latency: histogram(&self.request_latency, &other.request_latency),
            operation_latency: histogram(&self.operation_latency, &other.operation_latency),
        }
    }
}

impl Finding {
    pub(crate) fn problem(check: &str, code: &str, detail: String, advice: &str) -> Self {
        Self {
            code: code.to_owned(),
            check: check.to_owned(),
            is_problem: true,
            node: None,
            detail,
            advice: advice.to_owned(),
        }
    }

    pub(crate) fn notice(check: &str, code: &str, detail: String, advice: &str) -> Self {
        Self {
            is_problem: false,
            ..Self::problem(check, code, detail, advice)
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    #[test]
    fn statistics_of_version_1_stay_readable() {
        let golden: Value = serde_json::from_str(include_str!("overview/stats-v1.json")).unwrap();
        let stats: NodeStats = serde_json::from_value(golden.clone()).unwrap();
        assert_eq!(serde_json::to_value(&stats).unwrap(), golden);
    }
}
