//! The rebalancer's handling of jobs: creates the automatic ones, and updates each job's progress and what it is waiting for.

use ultrakv_wire::{Incarnation, NodeId};

use super::{Rebalancer, RebalancerContext};
use crate::metadata::{
    Command, Job, JobCreate, JobKind, JobState, JobUpdate, MemberState, SlotCounts, View,
};

/// The status text of a rebalance job that was cancelled.
pub(super) const CANCELLED_REASON: &str = "cancelled; what had not moved stays where it is";

/// The status text of a drain job whose slots have moved. The node may append why its blocks have not.
pub const DRAIN_BLOCKS: &str = "its slots are elsewhere; blocks are moving";

/// A member's last join job, if it was cancelled.
fn cancelled_join(view: &View, node: NodeId) -> Option<&Job> {
    let joins = view
        .jobs()
        .iter()
        .filter(|job| matches!(job.kind, JobKind::Join { node: joining } if joining == node));
    let last = joins.max_by_key(|job| (job.created_unix_ms, job.id));
    last.filter(|job| job.is_cancel_requested())
}

/// Whether a member stays without slots because its join was cancelled and there was no rebalance since.
pub(super) fn was_join_cancelled(view: &View, node: NodeId) -> bool {
    let is_rebalanced_since = |cancelled: &Job| {
        view.jobs().iter().any(|job| {
            job.kind == JobKind::Rebalance && job.created_unix_ms >= cancelled.created_unix_ms
        })
    };
    cancelled_join(view, node).is_some_and(|job| !is_rebalanced_since(job))
}

/// The state of the most recent job if it is a cancelled rebalance and no job of another kind is running.
pub(super) fn halt(view: &View) -> Option<JobState> {
    let mut running = view.jobs().running();
    if running.any(|job| job.kind != JobKind::Rebalance) {
        return None;
    }
    let jobs = view.jobs().iter();
    let last = jobs.max_by_key(|job| (job.created_unix_ms, job.id));
    let last = last.filter(|job| job.kind == JobKind::Rebalance && job.is_cancel_requested());
    last.map(|job| job.state)
}

/// The next status to record for a job: state, reason, done and total.
struct JobStatus {
    state: JobState,
    reason: String,
    done: u32,
    total: u32,
}

impl JobStatus {
    fn running(job: &Job, reason: &str, done: u32, total: u32) -> Self {
        Self {
            state: job.state,
            reason: reason.to_owned(),
            done: done.min(total),
            total,
        }
    }

    fn finished(state: JobState, reason: &str, job: &Job) -> Self {
        Self {
            state,
            reason: reason.to_owned(),
            done: if state == JobState::Done {
                job.total
            } else {
                job.done
            },
            total: job.total,
        }
    }
}

impl Rebalancer {
    /// Creates a join job, visible to operators, for each member that is up but has no slots in the existing plan.
    pub(super) fn create_join_jobs(
        view: &View,
        context: &mut RebalancerContext<'_>,
        commands: &mut Vec<Command>,
    ) {
        if view.slots().plan() == 0 {
            return;
        }
        let counts = view.slots().counts();
        for (node, record) in view.members().full() {
            let has_slots = counts
                .get(&node)
                .is_some_and(|count| count.target_owned + count.target_following > 0);
            let has_job = view
                .jobs()
                .running()
                .any(|job| job.kind.node() == Some(node));
            // A member that was left without slots on request gets them from a rebalance, which is its own job.
            let is_left_out = cancelled_join(view, node).is_some()
                || was_emptied(view, node, record.started_unix_ms)
                || view.leaving(node).is_some();
            let is_new = record.state == MemberState::Up && !has_slots && !has_job;
            if is_new && !is_left_out && !view.is_sick(node) {
                commands.push(Command::JobCreate(JobCreate {
                    id: (context.draw)(),
                    kind: JobKind::Join { node },
                    throttle_bytes_s: None,
                    at_unix_ms: context.unix_ms,
                }));
            }
        }
    }

    /// Advances every unfinished job by one step.
    pub(super) fn advance_jobs(
        &mut self,
        view: &View,
        context: &RebalancerContext<'_>,
        commands: &mut Vec<Command>,
    ) {
        let counts = view.slots().counts();
        let counts_of = |node| counts.get(&node).copied().unwrap_or_default();
        for job in view.jobs().running() {
            let status = match job.kind {
                JobKind::Join { node } => join(view, job, counts_of(node)),
                JobKind::Drain { node, .. } => {
                    let may_return = self.may_return(view, node, context.now);
                    drain(view, job, node, counts_of(node), may_return, commands)
                }
                JobKind::Rebalance => self.rebalance(view, job, commands),
            };
            self.report_status(job, status, context, commands);
        }
        for job in view.jobs().iter().filter(|job| job.state == JobState::Done) {
            leave_after_drain(view, job, commands);
        }
        self.reported.retain(|id, _| view.jobs().get(*id).is_some());
    }

    /// Whether a member that is down is still within the grace period for restarts.
    fn may_return(&self, view: &View, node: NodeId, now: ultrakv_cache::Now) -> bool {
        let record = view.members().get(node);
        let since = record.and_then(|record| self.down.get(&super::incarnation_of((node, record))));
        since.is_some_and(|since| now.since_ms(*since) < self.rules.grace_ms)
    }

    fn rebalance(&self, view: &View, job: &Job, commands: &mut Vec<Command>) -> JobStatus {
        let unsettled = view.slots().unsettled();
        let total = job.total.max(unsettled);
        if job.state == JobState::Cancelling {
            return match halt(view) {
                Some(_) if self.is_planning => JobStatus::running(
                    job,
                    "cancelling; slots stay where they are",
                    total - unsettled,
                    total,
                ),
                Some(_) => JobStatus::finished(JobState::Cancelled, CANCELLED_REASON, job),
                None => JobStatus::finished(
                    JobState::Cancelled,
                    "cancelled; another job is moving slots",
                    job,
                ),
            };
        }
        let emptied = view.members().present().filter(|(node, record)| {
            record.state == MemberState::Draining
                && was_emptied(view, *node, record.started_unix_ms)
        });
        let before = commands.len();
        commands.extend(emptied.map(|(node, record)| {
            let boot = record.boot;
            Command::member_state(
                Incarnation { node, boot },
                MemberState::Draining,
                MemberState::Up,
            )
        }));
        if commands.len() > before {
            return JobStatus::running(
                job,
                "emptied members are receiving slots again",
                job.done,
                total,
            );
        }
        if unsettled == 0 && !self.is_planning {
            return JobStatus {
                state: JobState::Done,
                reason: String::new(),
                done: total,
                total,
            };
        }
        JobStatus::running(job, "slots are moving", total - unsettled, total)
    }

    /// Proposes a job's new status: immediately if its state or reason changed, otherwise rate-limited.
    fn report_status(
        &mut self,
        job: &Job,
        status: JobStatus,
        context: &RebalancerContext<'_>,
        commands: &mut Vec<Command>,
    ) {
        let is_progress = (job.done, job.total) != (status.done, status.total);
        let is_changed = job.state != status.state || job.reason != status.reason;
        let is_early = self
            .reported
            .get(&job.id)
            .is_some_and(|at| context.now.since_ms(*at) < self.rules.report_ms);
        if !is_changed && (!is_progress || is_early) {
            return;
        }
        self.reported.insert(job.id, context.now);
        commands.push(Command::JobUpdate(JobUpdate {
            id: job.id,
            changed_index: job.changed_index,
            state: status.state,
            reason: status.reason,
            done: status.done,
            total: status.total,
        }));
    }
}

/// Removes a member whose drain has finished and that is to leave.
fn leave_after_drain(view: &View, job: &Job, commands: &mut Vec<Command>) {
    let JobKind::Drain {
        node,
        then_leave: true,
    } = job.kind
    else {
        return;
    };
    let Some(record) = view.members().get(node) else {
        return;
    };
    // A node that rejoined under the same id is not the one that was drained.
    if record.state == MemberState::Left || record.started_unix_ms > job.created_unix_ms {
        return;
    }
    let boot = record.boot;
    let incarnation = Incarnation { node, boot };
    commands.push(match record.state {
        // It was down when its drain ended, and came back at the same moment. A member that is up cannot leave.
        MemberState::Up => {
            Command::member_state(incarnation, MemberState::Up, MemberState::Draining)
        }
        _ => Command::member_leave(incarnation),
    });
}

fn join(view: &View, job: &Job, counts: SlotCounts) -> JobStatus {
    let total = counts.target_owned + counts.target_following;
    let done = total.saturating_sub(counts.arriving);
    if job.state == JobState::Cancelling {
        return JobStatus::finished(
            JobState::Cancelled,
            "cancelled; its slots are moving back",
            job,
        );
    }
    let Some(record) = job.kind.node().and_then(|node| view.members().get(node)) else {
        return JobStatus::finished(JobState::Failed, "the node is no longer a member", job);
    };
    match record.state {
        MemberState::Left => JobStatus::finished(JobState::Failed, "the node left", job),
        MemberState::Down => JobStatus::running(job, "the node is down", done, total),
        _ if total > 0 && view.slots().unsettled() == 0 => JobStatus {
            state: JobState::Done,
            reason: String::new(),
            done: total,
            total,
        },
        _ if total == 0 => JobStatus::running(job, "waiting for the slot plan", done, total),
        _ => JobStatus::running(job, "slots are moving", done, total),
    }
}

fn drain(
    view: &View,
    job: &Job,
    node: NodeId,
    counts: SlotCounts,
    may_return: bool,
    commands: &mut Vec<Command>,
) -> JobStatus {
    let Some(record) = view.members().get(node) else {
        return JobStatus::finished(JobState::Failed, "the node is no longer a member", job);
    };
    let incarnation = Incarnation {
        node,
        boot: record.boot,
    };
    let mut transition = |from, to| commands.push(Command::member_state(incarnation, from, to));
    if job.state == JobState::Cancelling {
        if record.state == MemberState::Draining {
            transition(MemberState::Draining, MemberState::Up);
            return JobStatus::running(
                job,
                "the node is receiving slots again",
                job.done,
                job.total,
            );
        }
        return JobStatus::finished(JobState::Cancelled, "cancelled", job);
    }
    if matches!(record.state, MemberState::Up) {
        transition(MemberState::Up, MemberState::Draining);
    }
    let held = counts.owned + counts.following;
    let total = job
        .total
        .max(held)
        .max(counts.target_owned + counts.target_following);
    let done = total.saturating_sub(held);
    let is_only = view
        .members()
        .successors(node)
        .all(|record| record.state != MemberState::Up);
    match record.state {
        MemberState::Left => JobStatus::finished(JobState::Done, "the node left", job),
        _ if is_only => {
            JobStatus::running(job, "no other node is up to take its slots", done, total)
        }
        // The node may only be restarting, and a drain that ended now would not apply to its next incarnation.
        MemberState::Down if held == 0 && may_return => {
            JobStatus::running(job, "the node is down and may come back", done, total)
        }
        MemberState::Down if held == 0 => JobStatus::finished(
            JobState::Done,
            "the node is down; its blocks were not moved",
            job,
        ),
        MemberState::Down => JobStatus::running(
            job,
            "the node is down and has the only copy of some slots",
            done,
            total,
        ),
        // Only its blocks remain, which the node itself must move and report.
        _ if held == 0 && job.reason.starts_with(DRAIN_BLOCKS) => {
            JobStatus::running(job, &job.reason, done, total)
        }
        _ if held == 0 => JobStatus::running(job, DRAIN_BLOCKS, done, total),
        _ => JobStatus::running(job, "slots are moving", done, total),
    }
}

/// Whether this incarnation of a member was drained without leaving. It gets slots again with the next rebalance.
fn was_emptied(view: &View, node: NodeId, started_unix_ms: u64) -> bool {
    view.jobs().iter().any(|job| {
        let emptied = JobKind::Drain {
            node,
            then_leave: false,
        };
        job.kind == emptied && job.state == JobState::Done && job.created_unix_ms >= started_unix_ms
    })
}
