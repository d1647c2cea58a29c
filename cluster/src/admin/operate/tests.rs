//! Tests of cluster operations on a single node, and of their reports and errors.

use crate::ClusterHandle;
use crate::storage::Folders;
use std::time::Duration;

use ultrakv_actors::{Entropy, Node, NodePlan};
use ultrakv_base::errors;
use ultrakv_cache::Budget;
use ultrakv_cluster_protocol::metadata::Refusal;

use super::*;
use crate::plan::ClusterPlan;

async fn start_single_node() -> (Node, ClusterHandle, Deadline) {
    let node = Node::start(NodePlan::host(Budget::of_bytes(1 << 20), 4096, 1))
        .await
        .unwrap();
    let plan = ClusterPlan {
        node_name: "one".to_owned(),
        version: "1.2.3".to_owned(),
        services: [("default".to_owned(), None)].into(),
        storages: [].into(),
        quotas: [].into(),
        member: None,
        reports: None,
    };
    let cluster = ClusterHandle::start(plan, Folders::default(), &node)
        .await
        .unwrap();
    // On a busy machine, the start can return before the node owns all slots.
    cluster.wait_until_settled(Duration::from_secs(120)).await;
    let deadline = cluster.clock().deadline(Duration::from_secs(60));
    (node, cluster, deadline)
}

#[tokio::test]
async fn a_cluster_of_one_owns_every_slot_and_moves_none() {
    let (_node, cluster, deadline) = start_single_node().await;
    let admin = cluster.admin();
    let layout = admin.layout();
    let own = layout.node_id;
    assert_eq!(own, admin.status().node_id);
    assert_eq!((layout.unsettled, layout.nodes.len()), (0, 1));
    assert!(layout.plan > 0);
    let node = &layout.nodes[0];
    assert_eq!((node.name.as_str(), node.node_id), ("one", own));
    assert_eq!(
        (node.quota, node.owned, node.target_owned, node.followers),
        (16_384, 16_384, 16_384, 0)
    );

    assert_eq!(admin.jobs(), []);
    let absent = OperateError::UnknownJob(JobId(7));
    assert_eq!(admin.job(JobId(7)), Err(absent.clone()));
    assert_eq!(
        admin.job_cancel(JobId(7), deadline).await,
        Err(absent.clone())
    );
    assert_eq!(
        admin.job_throttle(JobId(7), Some(1), deadline).await,
        Err(absent)
    );

    let last = OperateError::LastMember(own);
    for leave in [false, true] {
        let drained = admin.drain(own, leave, None, deadline).await;
        assert_eq!(drained, Err(last.clone()));
    }
    assert_eq!(admin.leave(own, deadline).await, Err(last));
    let forgotten = admin.remove_dead(own, deadline).await.unwrap_err();
    assert_eq!(forgotten.code(), "member_state");
    let non_member = NodeId::draw(&Entropy::seeded(1)).unwrap();
    let unknown = OperateError::UnknownNode(non_member);
    assert_eq!(
        admin.drain(non_member, false, None, deadline).await,
        Err(unknown.clone())
    );
    assert_eq!(
        admin.leave(non_member, deadline).await,
        Err(unknown.clone())
    );
    assert_eq!(admin.remove_dead(non_member, deadline).await, Err(unknown));

    let none = OperateError::NoCluster;
    assert_eq!(admin.rebalance(None, deadline).await, Err(none.clone()));
    let seeds = ["node-1:7802".to_owned()];
    assert_eq!(admin.join(&seeds, deadline).await, Err(none));

    let aside = admin.step_aside(deadline).await;
    assert_eq!(
        (aside.handed_over, aside.kept, aside.alone),
        (0, 16_384, true)
    );
    assert_eq!(admin.status().slots_owned, 16_384, "and serves on");
}

#[test]
fn reports_round_trip() {
    let node = NodeId::from_u128(7);
    let job = JobReport {
        id: JobId(3),
        kind: JobKind::Drain,
        node_id: Some(node),
        leave: true,
        state: JobState::Running,
        reason: "moving".to_owned(),
        done: 1,
        total: 9,
        throttle_bytes_per_second: Some(1 << 20),
        created_unix_ms: 1_700_000_000_000,
    };
    let text = serde_json::to_string(&job).unwrap();
    for part in [
        "\"id\":\"00000000000000000000000000000003\"",
        "\"kind\":\"drain\"",
        "\"state\":\"running\"",
        "\"node_id\":\"00000000000000000000000000000007\"",
    ] {
        assert!(text.contains(part), "{text}");
    }
    assert_eq!(serde_json::from_str::<JobReport>(&text).unwrap(), job);
    for state in [
        JobState::Cancelling,
        JobState::Running,
        JobState::Done,
        JobState::Cancelled,
        JobState::Failed,
    ] {
        let text = serde_json::to_string(&state).unwrap();
        assert_eq!(text, format!("\"{}\"", state.name()));
    }
    for kind in [JobKind::Join, JobKind::Drain, JobKind::Rebalance] {
        assert_eq!(
            serde_json::to_string(&kind).unwrap(),
            format!("\"{}\"", kind.name())
        );
    }
}

#[test]
fn every_error_has_a_code_a_message_and_a_hint() {
    let node = NodeId::from_u128(7);
    let id = JobId(3);
    let errors = [
        OperateError::NoCluster,
        OperateError::LastMember(node),
        OperateError::UnknownNode(node),
        OperateError::UnknownJob(id),
        OperateError::JobRunning(id),
        OperateError::JobOver {
            id,
            state: JobState::Done,
        },
        OperateError::WrongState {
            node,
            state: MemberState::Up,
            needed: "down",
        },
        OperateError::Member {
            cluster: "blue".to_owned(),
        },
        OperateError::BadSeed {
            seed: "x".to_owned(),
        },
        OperateError::NoSeed {
            reason: "node-1:7802: refused".to_owned(),
        },
        OperateError::NoQuorum,
        OperateError::Refused(Refusal::OtherIncarnation),
        OperateError::Request(RequestError::Deadline),
    ];
    let codes: std::collections::BTreeSet<_> = errors.iter().map(OperateError::code).collect();
    assert_eq!(codes.len(), errors.len(), "each has its own");
    for error in &errors {
        assert!(
            !error.to_string().is_empty() && !errors::hint(error.code()).is_empty(),
            "{error:?}"
        );
        assert!(!error.to_string().ends_with('.'), "{error}");
    }
    assert_eq!(
        errors[5].to_string(),
        "job 00000000000000000000000000000003 has already ended: it is done"
    );
}
