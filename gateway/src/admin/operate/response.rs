//! The response bodies of the cluster routes: the cluster's own reports, with OpenAPI schemas.

use serde::Serialize;
use ultrakv_cluster::{JobReport, JoinReport, LayoutReport, NodeLayout};
use utoipa::ToSchema;

/// The current and the planned assignment of slots.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = LayoutAnswer)]
pub(super) struct LayoutResponse {
    /// The responding node.
    node_id: String,
    /// The number of the current plan for assigning slots to nodes; 0 before the first.
    plan: u64,
    /// Slots that do not match the plan yet.
    unsettled: u32,
    /// Every member that has not left, ordered by id.
    nodes: Vec<NodeLayoutResponse>,
}

/// One node's part of the layout.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = NodeLayoutAnswer)]
struct NodeLayoutResponse {
    /// The id of the node that this part of the slot layout describes.
    #[schema(example = "5b0f1c2d3e4f5a6b7c8d9e0f1a2b3c4d")]
    node_id: String,
    /// The node's configured name.
    #[schema(example = "node-1")]
    name: String,
    /// The node's failure zone; empty when it has no label.
    zone: String,
    /// The node's state: `joining`, `up`, `draining` or `down`.
    #[schema(example = "up")]
    state: String,
    /// The number of slots that the node's capacity entitles it to own.
    quota: u32,
    /// The number of slots that the node owns, of 16 384.
    owned: u32,
    /// The number of slots of which the node is an in-sync replica for another owner.
    followers: u32,
    /// The number of slots that the plan assigns to the node.
    target_owned: u32,
    /// The number of the node's current or planned slots that do not match the plan yet.
    unsettled: u32,
}

/// The cluster's jobs.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = JobsAnswer)]
pub(super) struct JobsResponse {
    /// The cluster's jobs that move slots, newest first.
    jobs: Vec<JobResponse>,
}

/// A job that moves slots between nodes, and its progress.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = JobAnswer)]
pub(super) struct JobResponse {
    /// The job's id.
    #[schema(example = "3f0b1c2d3e4f5a6b7c8d9e0f1a2b3c4d")]
    id: String,
    /// The job's kind: `join`, `drain` or `rebalance`.
    #[schema(example = "drain")]
    kind: &'static str,
    /// The member that the job concerns; null if it concerns all.
    node_id: Option<String>,
    /// Whether the member leaves the cluster once it is drained.
    leave: bool,
    /// The job's state: `running`, `cancelling`, `done`, `cancelled` or `failed`.
    #[schema(example = "running")]
    state: &'static str,
    /// The reason for the job's state.
    reason: String,
    /// The number of the job's slots that already match the plan, of `total`.
    done: u32,
    /// The number of slots that the job has to bring in line with the plan.
    total: u32,
    /// The job's transfer limit per node, in bytes per second; null if each node's own setting applies.
    throttle_bytes_per_second: Option<u64>,
    /// When the job was created.
    created_unix_ms: u64,
}

/// The result of joining a cluster.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = JoinAnswer)]
pub(super) struct JoinResponse {
    /// The id of the node that joined, which is the responding node.
    node_id: String,
    /// The cluster's name, as in its certificates.
    cluster: String,
    /// The number of members, including the new one.
    members: u32,
    /// The job that moves slots to the node; null if none has started.
    job: Option<JobResponse>,
}

impl From<LayoutReport> for LayoutResponse {
    fn from(report: LayoutReport) -> Self {
        let LayoutReport {
            node_id,
            plan,
            unsettled,
            nodes,
        } = report;
        Self {
            node_id: node_id.to_string(),
            plan,
            unsettled,
            nodes: nodes.into_iter().map(NodeLayoutResponse::from).collect(),
        }
    }
}

impl From<NodeLayout> for NodeLayoutResponse {
    fn from(layout: NodeLayout) -> Self {
        let NodeLayout {
            node_id,
            name,
            zone,
            state,
            quota,
            owned,
            followers,
            target_owned,
            unsettled,
        } = layout;
        Self {
            node_id: node_id.to_string(),
            name,
            zone,
            state: state.to_string(),
            quota,
            owned,
            followers,
            target_owned,
            unsettled,
        }
    }
}

impl From<Vec<JobReport>> for JobsResponse {
    fn from(jobs: Vec<JobReport>) -> Self {
        Self {
            jobs: jobs.into_iter().map(JobResponse::from).collect(),
        }
    }
}

impl From<JobReport> for JobResponse {
    fn from(report: JobReport) -> Self {
        let JobReport {
            id,
            kind,
            node_id,
            leave,
            state,
            reason,
            done,
            total,
            throttle_bytes_per_second,
            created_unix_ms,
        } = report;
        Self {
            id: id.to_string(),
            kind: kind.name(),
            node_id: node_id.map(|node| node.to_string()),
            leave,
            state: state.name(),
            reason,
            done,
            total,
            throttle_bytes_per_second,
            created_unix_ms,
        }
    }
}

impl From<JoinReport> for JoinResponse {
    fn from(report: JoinReport) -> Self {
        let JoinReport {
            node_id,
            cluster,
            members,
            job,
        } = report;
        Self {
            node_id: node_id.to_string(),
            cluster,
            members,
            job: job.map(JobResponse::from),
        }
    }
}

#[cfg(test)]
mod tests {
    use ultrakv_cluster::metadata::MemberState;
    use ultrakv_cluster::{JobId, JobKind, JobState, NodeId};

    use super::*;

    /// Each response serializes exactly like the report that it was built from.
    #[test]
    fn responses_serialize_like_their_reports() {
        let node_id = NodeId::from_u128(7);
        let job = JobReport {
            id: JobId(3),
            kind: JobKind::Drain,
            node_id: Some(node_id),
            leave: true,
            state: JobState::Running,
            reason: "9 slots are moving".to_owned(),
            done: 1,
            total: 10,
            throttle_bytes_per_second: Some(1 << 20),
            created_unix_ms: 1_700_000_000_000,
        };
        let written = serde_json::to_value(JobResponse::from(job.clone())).expect("plain data");
        assert_eq!(written, serde_json::to_value(&job).expect("plain data"));
        let joined = JoinReport {
            node_id,
            cluster: "blue".to_owned(),
            members: 2,
            job: Some(job),
        };
        let written = serde_json::to_value(JoinResponse::from(joined.clone())).expect("plain data");
        assert_eq!(written, serde_json::to_value(&joined).expect("plain data"));
        let layout = LayoutReport {
            node_id,
            plan: 4,
            unsettled: 2,
            nodes: vec![NodeLayout {
                node_id,
                name: "node-1".to_owned(),
                zone: "rack-1".to_owned(),
                state: MemberState::Draining,
                quota: 1,
                owned: 2,
                followers: 3,
                target_owned: 0,
                unsettled: 2,
            }],
        };
        let written =
            serde_json::to_value(LayoutResponse::from(layout.clone())).expect("plain data");
        assert_eq!(written, serde_json::to_value(&layout).expect("plain data"));
    }
}
