//! The rebalancer (*steward*) on the leader: plans slot moves, advances jobs, and raises the cluster's command version.
//!
//! It is a pure function from the metadata and the time to commands. All of them are compare-and-set, so a later leader continues
//! where this one stopped. Once a plan is staged, the replicas move the slots themselves; nothing here waits for them.
//!
//! # Which members the plan includes
//! - A member that is up, unless its join was cancelled, it was drained and there was no rebalance since, or it is due to leave.
//! - A member that has slots in the plan and is away (down, restarting, or stepping aside for a restart without a drain), but
//!   only during the grace period for restarts.
//! - Never a member that is being drained.
//!
//! Slots are rebalanced automatically whenever this set changes. Cancelling a rebalance suspends that until another job is
//! requested, another member joins, or copies would be missing.

mod jobs;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

pub use jobs::DRAIN_BLOCKS;
use ultrakv_cache::Now;
use ultrakv_wire::{Incarnation, NodeId};

use crate::metadata::{
    COMMANDS_VERSION, Command, JobId, JobKind, JobState, MemberRecord, MemberState, View,
};
use crate::placement::{self, PlanNode, Share};

/// What the steward is told once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StewardRules {
    /// Nodes that hold each slot's entries, when there are as many.
    pub copies: usize,
    /// How long a member may be away before its part of the plan goes to others, in milliseconds.
    pub grace_ms: u64,
    /// A job's progress is told at most this often, in milliseconds.
    pub report_ms: u64,
}

impl Default for StewardRules {
    fn default() -> Self {
        Self {
            copies: 3,
            grace_ms: 30_000,
            report_ms: 1_000,
        }
    }
}

/// What one decision is made with, besides the metadata.
pub struct StewardWorld<'a> {
    /// The time on this node's monotonic clock.
    pub now: Now,
    /// The time for people.
    pub unix_ms: u64,
    /// Draws the id of a new job.
    pub draw: &'a mut dyn FnMut() -> JobId,
}

/// One leadership's steward.
#[derive(Debug)]
pub struct Steward {
    rules: StewardRules,
    /// Since when each life is not up, as this steward has seen it.
    away: BTreeMap<Incarnation, Now>,
    /// Since when each life is down, likewise.
    down: BTreeMap<Incarnation, Now>,
    /// When each job's progress was told last.
    reported: BTreeMap<JobId, Now>,
    /// What the last plan was made from, so that nothing is planned twice.
    planned: Option<(Vec<PlanNode>, u64, Option<JobState>)>,
    is_planning: bool,
}

impl Steward {
    /// A steward that has seen nothing yet: whoever is away gets the whole grace from it.
    #[must_use]
    pub const fn new(rules: StewardRules) -> Self {
        Self {
            rules,
            away: BTreeMap::new(),
            down: BTreeMap::new(),
            reported: BTreeMap::new(),
            planned: None,
            is_planning: false,
        }
    }

    /// What is to be proposed now; asked again after every change of the metadata, and now and then.
    pub fn decide(&mut self, view: &View, world: &mut StewardWorld<'_>) -> Vec<Command> {
        self.note_away(view, world.now);
        let mut commands = Vec::new();
        self.see_to_plan(view, world.now, &mut commands);
        // While a plan is on its way nothing is where it is to be, whatever the present one says.
        self.is_planning = !commands.is_empty();
        Self::see_to_joins(view, world, &mut commands);
        self.see_to_jobs(view, world, &mut commands);
        commands.extend(raise(view));
        commands
    }

    /// What was decided last was not agreed on. The plan in it is made again: nothing else would bring it back while all stays as it is.
    pub fn plan_again(&mut self) {
        self.planned = None;
    }

    fn note_away(&mut self, view: &View, now: Now) {
        let lives = |is_so: fn(MemberState) -> bool| -> BTreeSet<Incarnation> {
            let members = view.members().present();
            let members = members.filter(|(_, record)| is_so(record.state));
            members.map(life_of).collect()
        };
        note(&mut self.away, &lives(|is| is != MemberState::Up), now);
        note(&mut self.down, &lives(|is| is == MemberState::Down), now);
    }

    /// What a member may be given in a plan that is made now.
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
            MemberState::Up => Share::Full,
            MemberState::Joining | MemberState::Draining | MemberState::Down => {
                let since = self.away.get(&life_of((node, record)));
                let since = since.copied().unwrap_or(now);
                if now.since_ms(since) < self.rules.grace_ms {
                    Share::Present
                } else {
                    Share::Nothing
                }
            }
        }
    }

    fn see_to_plan(&mut self, view: &View, now: Now, commands: &mut Vec<Command>) {
        let nodes: Vec<PlanNode> = view
            .members()
            .present()
            .map(|(node, record)| PlanNode {
                node,
                capacity_bytes: record.capacity.bytes_max,
                zone: record.zone.clone(),
                share: self.share(view, (node, record), now),
            })
            .collect();
        let halt = jobs::halt(view);
        let is_stopping = halt == Some(JobState::Cancelling);
        let made_from = (nodes, view.slots().plan(), halt);
        // While a spread stops, some slots still change hands: where they are is looked at anew.
        if self.planned.as_ref() == Some(&made_from) && !is_stopping {
            return;
        }
        let (nodes, copies) = (&made_from.0, self.rules.copies);
        let present = placement::present(view.slots());
        let next = if is_stopping {
            Some(placement::halted(nodes, view.slots()))
        } else if halt.is_some() && placement::is_whole(nodes, copies, &present) {
            None
        } else {
            // Without a node that may be given slots there is no plan, and the present one stays.
            placement::plan(nodes, copies, &present).ok()
        };
        if let Some(next) = next {
            let stages = placement::stages(view.slots().plan(), &present, &next);
            commands.extend(stages.into_iter().map(Command::SlotsStage));
        }
        self.planned = Some(made_from);
    }
}

fn life_of((node, record): (NodeId, &MemberRecord)) -> Incarnation {
    let boot = record.boot;
    Incarnation { node, boot }
}

/// Notes since when lives are so, and forgets those that are not.
fn note(known: &mut BTreeMap<Incarnation, Now>, lives: &BTreeSet<Incarnation>, now: Now) {
    known.retain(|life, _| lives.contains(life));
    for life in lives {
        known.entry(*life).or_insert(now);
    }
}

/// The cluster's next version, once every member's binary understands it: commands that came with it are refused until then.
fn raise(view: &View) -> Option<Command> {
    let (from, to) = (view.version(), view.version().checked_add(1)?);
    let mut members = view.members().present();
    let is_due = from > 0
        && to <= COMMANDS_VERSION
        && members.all(|(_, record)| record.versions.contains(to));
    is_due.then_some(Command::VersionRaise { from, to })
}
