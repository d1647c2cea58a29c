//! The rebalancer's handling of jobs: creates the automatic ones, and updates each job's progress and what it is waiting for.

use ultrakv_wire::{Incarnation, NodeId};

use super::{Steward, StewardWorld};
use crate::metadata::{
    Command, Job, JobCreate, JobKind, JobState, JobUpdate, MemberState, SlotCounts, View,
};

/// What a cancelled rebalance says.
pub(super) const STAYS: &str = "cancelled; what had not moved stays where it is";

/// What a drain says whose slots are elsewhere. The node itself may add why its blocks stay.
pub const DRAIN_BLOCKS: &str = "its slots are elsewhere; blocks are moving";

/// The last join of a member, if it was cancelled after the member came.
fn cancelled_join(view: &View, node: NodeId) -> Option<&Job> {
    let joins = view
        .jobs()
        .iter()
        .filter(|job| matches!(job.kind, JobKind::Join { node: joining } if joining == node));
    let last = joins.max_by_key(|job| (job.created_unix_ms, job.id));
    last.filter(|job| job.is_called_off())
}

/// Whether a member stays without slots because its join was cancelled, and they were not spread anew since.
pub(super) fn was_join_cancelled(view: &View, node: NodeId) -> bool {
    let is_spread_since = |cancelled: &Job| {
        view.jobs().iter().any(|job| {
            job.kind == JobKind::Rebalance && job.created_unix_ms >= cancelled.created_unix_ms
        })
    };
    cancelled_join(view, node).is_some_and(|job| !is_spread_since(job))
}

/// Whether spreading slots was called off, and how far that is: nobody asked for another job since, and none is under way.
pub(super) fn halt(view: &View) -> Option<JobState> {
    let mut running = view.jobs().running();
    if running.any(|job| job.kind != JobKind::Rebalance) {
        return None;
    }
    let jobs = view.jobs().iter();
    let last = jobs.max_by_key(|job| (job.created_unix_ms, job.id));
    let last = last.filter(|job| job.kind == JobKind::Rebalance && job.is_called_off());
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

    fn over(state: JobState, reason: &str, job: &Job) -> Self {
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

impl Steward {
    /// A member that came up and has no part in a plan that others have one in: its join is a job, so that people see it.
    pub(super) fn see_to_joins(
        view: &View,
        world: &mut StewardWorld<'_>,
        commands: &mut Vec<Command>,
    ) {
        if view.slots().plan() == 0 {
            return;
        }
        let counts = view.slots().counts();
        for (node, record) in view.members().present() {
            let has_part = counts
                .get(&node)
                .is_some_and(|count| count.target_owned + count.target_following > 0);
            let is_asked = view
                .jobs()
                .running()
                .any(|job| job.kind.node() == Some(node));
            // Who has none because somebody asked for that is taken in by a rebalance, which is a job by itself.
            let is_left_out = cancelled_join(view, node).is_some()
                || was_emptied(view, node, record.started_unix_ms)
                || view.leaving(node).is_some();
            let is_new = record.state == MemberState::Up && !has_part && !is_asked;
            if is_new && !is_left_out {
                commands.push(Command::JobCreate(JobCreate {
                    id: (world.draw)(),
                    kind: JobKind::Join { node },
                    throttle_bytes_s: None,
                    at_unix_ms: world.unix_ms,
                }));
            }
        }
    }

    /// Carries every job that is not over one step on.
    pub(super) fn see_to_jobs(
        &mut self,
        view: &View,
        world: &StewardWorld<'_>,
        commands: &mut Vec<Command>,
    ) {
        let counts = view.slots().counts();
        let of = |node| counts.get(&node).copied().unwrap_or_default();
        for job in view.jobs().running() {
            let word = match job.kind {
                JobKind::Join { node } => join(view, job, of(node)),
                JobKind::Drain { node, .. } => {
                    let may_return = self.may_return(view, node, world.now);
                    drain(view, job, (node, of(node)), may_return, commands)
                }
                JobKind::Rebalance => self.rebalance(view, job, commands),
            };
            self.tell(job, word, world, commands);
        }
        for job in view.jobs().iter().filter(|job| job.state == JobState::Done) {
            see_to_leaving(view, job, commands);
        }
        self.reported.retain(|id, _| view.jobs().get(*id).is_some());
    }

    /// Whether a member that is down still has the time that one gets to start again.
    fn may_return(&self, view: &View, node: NodeId, now: ultrakv_cache::Now) -> bool {
        let record = view.members().get(node);
        let since = record.and_then(|record| self.down.get(&super::life_of((node, record))));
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
                Some(_) => JobStatus::over(JobState::Cancelled, STAYS, job),
                None => JobStatus::over(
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
            Command::MemberState {
                life: Incarnation { node, boot },
                from: MemberState::Draining,
                to: MemberState::Up,
            }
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

    /// Proposes what a job has to say: at once when it is over or has another reason, else not too often.
    fn tell(
        &mut self,
        job: &Job,
        word: JobStatus,
        world: &StewardWorld<'_>,
        commands: &mut Vec<Command>,
    ) {
        let is_progress = (job.done, job.total) != (word.done, word.total);
        let is_news = job.state != word.state || job.reason != word.reason;
        let is_early = self
            .reported
            .get(&job.id)
            .is_some_and(|at| world.now.since_ms(*at) < self.rules.report_ms);
        if !is_news && (!is_progress || is_early) {
            return;
        }
        self.reported.insert(job.id, world.now);
        commands.push(Command::JobUpdate(JobUpdate {
            id: job.id,
            changed_index: job.changed_index,
            state: word.state,
            reason: word.reason,
            done: word.done,
            total: word.total,
        }));
    }
}

/// A member whose drain is over and that is to leave, leaves.
fn see_to_leaving(view: &View, job: &Job, commands: &mut Vec<Command>) {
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
    // A node that came again under the same id is not the one that was drained.
    if record.state == MemberState::Left || record.started_unix_ms > job.created_unix_ms {
        return;
    }
    let boot = record.boot;
    let life = Incarnation { node, boot };
    commands.push(match record.state {
        // It was down when its drain ended, and came back at the same moment. Nobody leaves who is up.
        MemberState::Up => Command::MemberState {
            life,
            from: MemberState::Up,
            to: MemberState::Draining,
        },
        _ => Command::MemberLeave { life },
    });
}

fn join(view: &View, job: &Job, counts: SlotCounts) -> JobStatus {
    let total = counts.target_owned + counts.target_following;
    let done = total.saturating_sub(counts.arriving);
    if job.state == JobState::Cancelling {
        return JobStatus::over(
            JobState::Cancelled,
            "cancelled; its slots are moving back",
            job,
        );
    }
    let Some(record) = job.kind.node().and_then(|node| view.members().get(node)) else {
        return JobStatus::over(JobState::Failed, "the node is no longer a member", job);
    };
    match record.state {
        MemberState::Left => JobStatus::over(JobState::Failed, "the node left", job),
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
    (node, counts): (NodeId, SlotCounts),
    may_return: bool,
    commands: &mut Vec<Command>,
) -> JobStatus {
    let Some(record) = view.members().get(node) else {
        return JobStatus::over(JobState::Failed, "the node is no longer a member", job);
    };
    let life = Incarnation {
        node,
        boot: record.boot,
    };
    let mut go = |from, to| commands.push(Command::MemberState { life, from, to });
    if job.state == JobState::Cancelling {
        if record.state == MemberState::Draining {
            go(MemberState::Draining, MemberState::Up);
            return JobStatus::running(
                job,
                "the node is receiving slots again",
                job.done,
                job.total,
            );
        }
        return JobStatus::over(JobState::Cancelled, "cancelled", job);
    }
    if matches!(record.state, MemberState::Up) {
        go(MemberState::Up, MemberState::Draining);
    }
    let held = counts.owned + counts.following;
    let total = job
        .total
        .max(held)
        .max(counts.target_owned + counts.target_following);
    let done = total.saturating_sub(held);
    let is_only = view
        .members()
        .present()
        .all(|(other, record)| other == node || record.state != MemberState::Up);
    match record.state {
        MemberState::Left => JobStatus::over(JobState::Done, "the node left", job),
        _ if is_only => {
            JobStatus::running(job, "no other node is up to take its slots", done, total)
        }
        // It may only be starting again: what is over now would not hold for its next life.
        MemberState::Down if held == 0 && may_return => {
            JobStatus::running(job, "the node is down and may come back", done, total)
        }
        MemberState::Down if held == 0 => JobStatus::over(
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
        // What is left are its blocks, which only the node itself can bring away and report.
        _ if held == 0 && job.reason.starts_with(DRAIN_BLOCKS) => {
            JobStatus::running(job, &job.reason, done, total)
        }
        _ if held == 0 => JobStatus::running(job, DRAIN_BLOCKS, done, total),
        _ => JobStatus::running(job, "slots are moving", done, total),
    }
}

/// Whether a member was emptied and stayed: it takes slots again when they are spread anew.
fn was_emptied(view: &View, node: NodeId, started_unix_ms: u64) -> bool {
    view.jobs().iter().any(|job| {
        let emptied = JobKind::Drain {
            node,
            then_leave: false,
        };
        job.kind == emptied && job.state == JobState::Done && job.created_unix_ms >= started_unix_ms
    })
}
