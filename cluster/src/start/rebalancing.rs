//! The rebalance actor: plans slot moves and jobs while this node is the leader.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::MissedTickBehavior;
use ultrakv_actors::{ChildSpec, Node};
use ultrakv_cluster_protocol::metadata::{Command, JobId};
use ultrakv_cluster_protocol::rebalance::{Rebalancer, RebalancerContext, RebalancerRules, Upkeep};
use ultrakv_cluster_raft::Consensus;

use crate::membership::{Joining, ReconcilerParts};
use crate::plan::ClusterPlan;
use ultrakv_actors::supervise::{Failed, worker};

/// The longest interval between the rebalancer's planning passes.
const PASS_INTERVAL: Duration = Duration::from_millis(250);
/// The pause between the rebalancer's planning passes, so that a burst of changes is handled together. A pass visits every slot, and while
/// slots move there is a change every few milliseconds. No request waits for a pass.
const PASS_PAUSE: Duration = Duration::from_millis(100);
/// The timeout for committing the commands of a rebalancer's planning pass.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn child(plan: &ClusterPlan, node: &Node, parts: &ReconcilerParts) -> ChildSpec {
    let rules = plan
        .member
        .as_ref()
        .map_or_else(RebalancerRules::default, |member| member.rebalancer);
    let member = plan.member.as_ref();
    let upkeep = member.map(|it| {
        Upkeep::new(it.forget_after_ms, it.directory_bytes_max)
            .shrinking_on_stop(it.shrinks_on_stop)
    });
    let node = node.clone();
    let consensus = parts.local.consensus.clone();
    let joining = Arc::clone(&parts.joining);
    worker("rebalance", "RebalanceActor", move || {
        rebalancer(
            rules,
            upkeep,
            node.clone(),
            consensus.clone(),
            Arc::clone(&joining),
        )
    })
}

/// Runs the rebalancer while this node is the leader.
async fn rebalancer(
    rules: RebalancerRules,
    upkeep: Option<Upkeep>,
    node: Node,
    consensus: Consensus,
    joining: Arc<Joining>,
) -> Failed {
    let mut changes = consensus.changes();
    let mut present: Option<(u64, Rebalancer)> = None;
    let mut due = tokio::time::interval(PASS_INTERVAL);
    due.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut seen = None;
    loop {
        tokio::time::sleep(PASS_PAUSE).await;
        let is_due = tokio::select! {
            biased;
            _ = due.tick() => true,
            _ = changes.changed() => false,
        };
        let revision = Some(consensus.view().revision());
        // Ignore changes of only the directory's records, which happen constantly.
        if !is_due && seen == revision {
            continue;
        }
        seen = revision;
        if joining.awaits_initial_members() {
            continue;
        }
        let Some(term) = consensus.leading() else {
            present = None;
            continue;
        };
        let mut rebalancer = match present.take() {
            Some((known, rebalancer)) if known == term => rebalancer,
            _ => Rebalancer::new(rules).with_upkeep(upkeep),
        };
        let node = node.clone();
        let at = consensus.clone();
        // Plan on a blocking thread, so that no request waits: a pass visits every slot, and a node failure needs a new plan for
        // all of them.
        let planned = tokio::task::spawn_blocking(move || {
            let commands = plan_once(&mut rebalancer, &node, &at);
            (rebalancer, commands)
        });
        let (mut rebalancer, commands) = match planned.await {
            Ok(planned) => planned,
            Err(error) => return format!("the rebalancer's planning task failed: {error}"),
        };
        if !commands.is_empty() {
            let deadline = consensus.clock().deadline(PROPOSE_TIMEOUT);
            if let Err(error) = consensus.propose(commands, deadline).await {
                tracing::debug!(%error, "failed to commit the rebalancer's commands; planning again");
                rebalancer.plan_again();
            }
        }
        present = Some((term, rebalancer));
    }
}

/// Runs one planning pass, and returns the commands to propose.
fn plan_once(rebalancer: &mut Rebalancer, node: &Node, consensus: &Consensus) -> Vec<Command> {
    let mut draw = || {
        // Without entropy the id is 0, and the metadata refuses a job whose id is already taken.
        let drawn = node.entropy().draw().unwrap_or_default();
        JobId(u128::from_le_bytes(drawn))
    };
    let mut world = RebalancerContext {
        now: consensus.clock().now(),
        unix_ms: consensus.clock().unix().0,
        draw: &mut draw,
    };
    rebalancer.decide(&consensus.view(), &mut world)
}
