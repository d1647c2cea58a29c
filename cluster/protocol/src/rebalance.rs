//! The rebalancer on the leader: plans slot moves, advances jobs, and raises the cluster's command version.
//!
//! It is a pure function from the metadata and the time to commands. All of them are compare-and-set, so a later leader continues
//! where this one stopped. Once a plan is staged, the replicas move the slots themselves; nothing here waits for them.
//!
//! # Which members the plan includes
//! - A member that is up, unless its join was cancelled, it was drained and there was no rebalance since, or it is due to leave.
//! - A member that has slots in the plan and is away (down, restarting, or stepping aside for a restart without a drain), but
//!   only during the grace period for restarts.
//! - Never a block member, or one that is being drained.
//!
//! Slots are rebalanced automatically whenever this set changes. Cancelling a rebalance suspends that until another job is
//! requested, another member joins, or copies would be missing.

mod jobs;
#[cfg(test)]
mod tests;
mod upkeep;

use std::collections::{BTreeMap, BTreeSet};

pub use jobs::DRAIN_BLOCKS;
use ultrakv_cache::Now;
use ultrakv_wire::{Incarnation, NodeId};
pub use upkeep::Upkeep;

use crate::metadata::{Command, JobId, JobKind, JobState, MemberRecord, MemberState, View};
use crate::placement::{self, PlanNode, Share};

/// The rebalancer's settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RebalancerRules {
    /// Copies of each slot's entries, if there are that many nodes.
    pub copies: usize,
    /// How long a member may be away before its slots are planned for other members, in milliseconds.
    pub grace_ms: u64,
    /// Minimum interval between progress updates of a job, in milliseconds.
    pub report_ms: u64,
}

impl Default for RebalancerRules {
    fn default() -> Self {
        Self {
            copies: 3,
            grace_ms: 30_000,
            report_ms: 1_000,
        }
    }
}

/// The inputs of one decision besides the metadata.
pub struct RebalancerContext<'a> {
    /// The time on this node's monotonic clock.
    pub now: Now,
    /// The wall-clock time, in Unix milliseconds.
    pub unix_ms: u64,
    /// Generates the id of a new job.
    pub draw: &'a mut dyn FnMut() -> JobId,
}

/// The rebalancer for one period of leadership.
#[derive(Debug)]
pub struct Rebalancer {
    rules: RebalancerRules,
    upkeep: Option<Upkeep>,
    /// When this rebalancer first saw each incarnation not up, or sick.
    away: BTreeMap<Incarnation, Now>,
    /// When this rebalancer first saw each incarnation down.
    down: BTreeMap<Incarnation, Now>,
    /// When each job's progress was last reported.
    reported: BTreeMap<JobId, Now>,
    /// The inputs of the last plan, so that it is not computed twice.
    planned: Option<(Vec<PlanNode>, u64, Option<JobState>)>,
    is_planning: bool,
}

impl Rebalancer {
    /// Creates a rebalancer without history, so a member that is away gets the full grace period.
    #[must_use]
    pub const fn new(rules: RebalancerRules) -> Self {
        Self {
            rules,
            upkeep: None,
            away: BTreeMap::new(),
            down: BTreeMap::new(),
            reported: BTreeMap::new(),
            planned: None,
            is_planning: false,
        }
    }

    /// Returns the commands to propose now. Call it after every metadata change, and periodically.
    pub fn decide(&mut self, view: &View, context: &mut RebalancerContext<'_>) -> Vec<Command> {
        self.track_away(view, context.now);
        let mut commands = Vec::new();
        self.update_plan(view, context.now, &mut commands);
        // While a new plan is being staged, slots do not count as settled, even if they match the current plan.
        self.is_planning = !commands.is_empty();
        Self::create_join_jobs(view, context, &mut commands);
        self.advance_jobs(view, context, &mut commands);
        self.keep_up(view, context.now, &mut commands);
        commands
    }

    /// Forces a new plan after the last decision was not committed. Otherwise unchanged inputs would never produce that plan again.
    pub fn plan_again(&mut self) {
        self.planned = None;
    }

    fn track_away(&mut self, view: &View, now: Now) {
        let incarnations = |predicate: fn(MemberState) -> bool| -> BTreeSet<Incarnation> {
            let members = view.members().present();
            let members = members.filter(|(_, record)| predicate(record.state));
            members.map(incarnation_of).collect()
        };
        let mut away = incarnations(|state| state != MemberState::Up);
        let members = view.members().present();
        away.extend(
            members
                .filter(|(node, _)| view.is_sick(*node))
                .map(incarnation_of),
        );
        track_since(&mut self.away, &away, now);
        track_since(
            &mut self.down,
            &incarnations(|state| state == MemberState::Down),
            now,
        );
    }

    /// A member's share in a plan made now.
    fn share(&self, view: &View, (node, record): (NodeId, &MemberRecord), now: Now) -> Share {
        let mut jobs = view.jobs().running();
        let is_drained = jobs.any(|job| {
            job.state == JobState::Running
                && matches!(job.kind, JobKind::Drain { node: drained, .. } if drained == node)
        });
        match record.state {
            MemberState::Left => Share::Nothing,
            _ if is_drained => Share::Nothing,
            MemberState::Up if jobs::was_join_cancelled(view, node) => Share::Nothing,
            MemberState::Up if view.emptied(node).is_some() || view.leaving(node).is_some() => {
                Share::Nothing
            }
            _ => match self.away.get(&incarnation_of((node, record))) {
                None => Share::Full,
                Some(since) if now.since_ms(*since) < self.rules.grace_ms => Share::Present,
                Some(_) => Share::Nothing,
            },
        }
    }

    fn update_plan(&mut self, view: &View, now: Now, commands: &mut Vec<Command>) {
        let must_empty_stopping = self.must_empty_stopping(view);
        let nodes: Vec<PlanNode> = view
            .members()
            .full()
            .map(|(node, record)| PlanNode {
                node,
                capacity_bytes: record.capacity.bytes_max,
                zone: record.zone.clone(),
                share: match record.state {
                    MemberState::Draining if must_empty_stopping => Share::Nothing,
                    _ => self.share(view, (node, record), now),
                },
            })
            .collect();
        let halt = jobs::halt(view);
        let is_stopping = halt == Some(JobState::Cancelling);
        let inputs = (nodes, view.slots().plan(), halt);
        // While a rebalance is being cancelled, some slots still move, so their placement is checked again.
        if self.planned.as_ref() == Some(&inputs) && !is_stopping {
            return;
        }
        let nodes = &inputs.0;
        let copies = self.rules.copies;
        let present = placement::present(view.slots());
        let next = if is_stopping {
            Some(placement::halted(nodes, view.slots()))
        } else if halt.is_some() && placement::is_fully_replicated(nodes, copies, &present) {
            None
        } else {
            // If no node may be assigned slots, there is no new plan and the current one stays.
            placement::plan(nodes, copies, &present).ok()
        };
        if let Some(next) = next {
            let stages = placement::stages(view.slots().plan(), &present, &next);
            commands.extend(stages.into_iter().map(Command::SlotsStage));
        }
        self.planned = Some(inputs);
    }
}

fn incarnation_of((node, record): (NodeId, &MemberRecord)) -> Incarnation {
    let boot = record.boot;
    Incarnation { node, boot }
}

/// Records when each of `incarnations` was first seen, and forgets all other incarnations.
fn track_since(
    known: &mut BTreeMap<Incarnation, Now>,
    incarnations: &BTreeSet<Incarnation>,
    now: Now,
) {
    known.retain(|incarnation, _| incarnations.contains(incarnation));
    for incarnation in incarnations {
        known.entry(*incarnation).or_insert(now);
    }
}
