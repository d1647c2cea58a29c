//! The rebalance actor: plans slot moves and jobs while this node is the leader.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::MissedTickBehavior;
use ultrakv_actors::{ChildSpec, Node};
use ultrakv_cluster_protocol::metadata::{Command, JobId};
use ultrakv_cluster_protocol::rebalance::{Steward, StewardRules, StewardWorld};
use ultrakv_cluster_raft::Consensus;

use crate::membership::ReconcilerShared;
use crate::membership::worker::{Failed, duty};
use crate::start::plan::ClusterPlan;

/// The leader looks after the cluster at least this often.
const STEWARD_EVERY: Duration = Duration::from_millis(250);
/// Between two of its looks, so that a burst of changes is taken in together: a look visits every slot, and while slots move
/// every few milliseconds bring a change. Nobody waits for one.
const STEWARD_REST: Duration = Duration::from_millis(100);
/// The time for having what it decides agreed on.
const STEWARD_WITHIN: Duration = Duration::from_secs(2);

pub(super) fn child(
    plan: &ClusterPlan,
    node: &Node,
    directed: &Arc<ReconcilerShared>,
) -> ChildSpec {
    let rules = plan
        .member
        .as_ref()
        .map_or_else(StewardRules::default, |member| member.steward);
    let (node, directed) = (node.clone(), Arc::clone(directed));
    duty("rebalance", "RebalanceActor", move || {
        steward(rules, node.clone(), Arc::clone(&directed))
    })
}

/// Looks after the cluster while this node leads it.
async fn steward(rules: StewardRules, node: Node, directed: Arc<ReconcilerShared>) -> Failed {
    let consensus = &directed.consensus;
    let mut changes = consensus.changes();
    let mut present: Option<(u64, Steward)> = None;
    let mut due = tokio::time::interval(STEWARD_EVERY);
    due.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut seen = None;
    loop {
        tokio::time::sleep(STEWARD_REST).await;
        let is_due = tokio::select! {
            biased;
            _ = due.tick() => true,
            _ = changes.changed() => false,
        };
        let revision = Some(consensus.view().revision());
        // The directory's records, which change all the time, are none of its business.
        if !is_due && seen == revision {
            continue;
        }
        seen = revision;
        if directed.awaits_initial_members() {
            continue;
        }
        let Some(term) = consensus.leading() else {
            present = None;
            continue;
        };
        let mut steward = match present.take() {
            Some((known, steward)) if known == term => steward,
            _ => Steward::new(rules),
        };
        let (node, at) = (node.clone(), consensus.clone());
        // A look visits every slot, and the death of a node asks for a plan of all of them: no request may wait for that.
        let looked = tokio::task::spawn_blocking(move || {
            let commands = see_to(&mut steward, &node, &at);
            (steward, commands)
        });
        let (mut steward, commands) = match looked.await {
            Ok(looked) => looked,
            Err(error) => return format!("the rebalancer's planning task failed: {error}"),
        };
        if !commands.is_empty() {
            let deadline = consensus.clock().deadline(STEWARD_WITHIN);
            if let Err(error) = consensus.propose(commands, deadline).await {
                tracing::debug!(%error, "failed to commit the rebalancer's commands; planning again");
                steward.plan_again();
            }
        }
        present = Some((term, steward));
    }
}

/// One look of the leader after the cluster.
fn see_to(steward: &mut Steward, node: &Node, consensus: &Consensus) -> Vec<Command> {
    let mut draw = || {
        // Without randomness there is no id of its own, and the metadata refuses what has another job's.
        let drawn = node.entropy().draw().unwrap_or_default();
        JobId(u128::from_le_bytes(drawn))
    };
    let mut world = StewardWorld {
        now: consensus.clock().now(),
        unix_ms: consensus.clock().unix().0,
        draw: &mut draw,
    };
    steward.decide(&consensus.view(), &mut world)
}
