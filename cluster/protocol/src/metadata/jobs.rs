//! The records of long-running operations: joins, drains and rebalances.
//!
//! Updates are compare-and-set. If the leader that drives a job fails, the next one continues from these records.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use serde::{Deserialize, Serialize};
use ultrakv_base::to_u64;
use ultrakv_wire::NodeId;

use super::command::{JobCreate, JobUpdate};
use super::is_text;
use super::member::{MemberState, Members};
use super::outcome::{Bound, Done, FieldName, Outcome, Present, Refusal};

/// Maximum job records per cluster, including finished jobs.
pub const JOBS_MAX: usize = 256;

/// The id of a job, generated randomly by its requester.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct JobId(pub u128);

impl JobId {
    /// Reads an id as it is printed: 32 lower-case hexadecimal digits and nothing else.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        ultrakv_wire::hex_id::parse(text).map(Self)
    }
}

impl fmt::Display for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:032x}", self.0)
    }
}

impl fmt::Debug for JobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "JobId({self})")
    }
}

impl Serialize for JobId {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        ultrakv_wire::hex_id::serialize(self.0, serializer)
    }
}

impl<'de> Deserialize<'de> for JobId {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        ultrakv_wire::hex_id::deserialize(deserializer).map(Self)
    }
}

/// The kind of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobKind {
    /// A new member gets its share of the slots.
    Join {
        /// The new member that is to get its share of the slots.
        node: NodeId,
    },
    /// A member's slots go to others.
    Drain {
        /// The member that is being drained.
        node: NodeId,
        /// Whether the member leaves the cluster once it is drained.
        then_leave: bool,
    },
    /// Slots are redistributed over the current members.
    Rebalance,
}

impl JobKind {
    /// The member that the job concerns, if any.
    #[must_use]
    pub const fn node(&self) -> Option<NodeId> {
        match self {
            Self::Join { node } | Self::Drain { node, .. } => Some(*node),
            Self::Rebalance => None,
        }
    }
}

/// The state of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobState {
    /// The job is running, or waiting to run.
    Running,
    /// The job is being undone or stopped.
    Cancelling,
    /// The job completed.
    Done,
    /// The job failed.
    Failed,
    /// The job was stopped on request.
    Cancelled,
}

impl JobState {
    /// The state's lower-case name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Cancelling => "cancelling",
            Self::Done => "done",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
        }
    }

    /// Whether the job's state is final.
    #[must_use]
    pub const fn is_over(self) -> bool {
        matches!(self, Self::Done | Self::Failed | Self::Cancelled)
    }

    /// Whether a job update may move from this state to `to`. `Cancelling` is entered only by its own command and never returns to
    /// `Running`.
    const fn may_change_to(self, to: Self) -> bool {
        matches!(
            (self, to),
            (Self::Running, Self::Running | Self::Done | Self::Failed)
                | (
                    Self::Cancelling,
                    Self::Cancelling | Self::Done | Self::Failed | Self::Cancelled
                )
        )
    }
}

/// A long-running operation that moves slots: a join, drain or rebalance.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Job {
    /// The job's id.
    pub id: JobId,
    /// The kind of job.
    pub kind: JobKind,
    /// The job's state.
    pub state: JobState,
    /// Why the job is waiting, or its last error. May be empty.
    pub reason: String,
    /// The number of the job's slots that have reached their target nodes.
    pub done: u32,
    /// Slots that the job covers.
    pub total: u32,
    /// The most bytes per second that the job may move; `None` for no limit.
    pub throttle_bytes_s: Option<u64>,
    /// The job's creation time by the requester's clock. Because clocks differ and the order matters, it is raised to be later than every
    /// earlier job and no earlier than the start of any current incarnation. A drain is re-dated when its node restarts, and so is the most
    /// recent job if that is a rebalance.
    pub created_unix_ms: u64,
    /// The log index of the job's last change.
    pub changed_index: u64,
}

impl Job {
    /// Whether cancellation was requested.
    pub(crate) const fn is_cancel_requested(&self) -> bool {
        matches!(self.state, JobState::Cancelling | JobState::Cancelled)
    }

    fn is_valid(&self) -> bool {
        is_text(&self.reason) && self.done <= self.total && self.throttle_bytes_s != Some(0)
    }

    fn stale(&self) -> Outcome {
        Outcome::Stale(Present::Job(Box::new(self.clone())))
    }
}

/// Every job by its id.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Jobs(BTreeMap<JobId, Job>);

impl Jobs {
    /// Returns the job with this id.
    #[must_use]
    pub fn get(&self, id: JobId) -> Option<&Job> {
        self.0.get(&id)
    }

    /// Every job, including finished ones, in id order.
    pub fn iter(&self) -> impl Iterator<Item = &Job> {
        self.0.values()
    }

    /// The unfinished jobs, in id order.
    pub fn running(&self) -> impl Iterator<Item = &Job> {
        self.iter().filter(|job| !job.state.is_over())
    }

    /// The lowest rate limit among the unfinished jobs.
    #[must_use]
    pub fn throttle_bytes_s(&self) -> Option<u64> {
        self.running().filter_map(|job| job.throttle_bytes_s).min()
    }

    /// The drain of a member that is under way.
    pub fn draining(&self, node: NodeId) -> Option<&Job> {
        self.running()
            .find(|job| job.kind.node() == Some(node) && matches!(job.kind, JobKind::Drain { .. }))
    }

    /// Returns the completed drain that emptied a member, without removing it, in the incarnation that started at
    /// `started_unix_ms`. A later rebalance supersedes the drain, unless it was cancelled before the member got any slot.
    pub(super) fn emptied(
        &self,
        node: NodeId,
        started_unix_ms: u64,
        has_slots: bool,
    ) -> Option<&Job> {
        let emptying = JobKind::Drain {
            node,
            then_leave: false,
        };
        let spread = self.iter().filter(|job| {
            job.kind == JobKind::Rebalance && (has_slots || !job.is_cancel_requested())
        });
        let since = spread.fold(started_unix_ms, |since, job| since.max(job.created_unix_ms));
        self.iter().find(|job| {
            job.kind == emptying && job.state == JobState::Done && job.created_unix_ms >= since
        })
    }

    /// Returns the completed drain after which a member is to leave, in the incarnation that started at `started_unix_ms`.
    pub(super) fn leaving(&self, node: NodeId, started_unix_ms: u64) -> Option<&Job> {
        let leaving = JobKind::Drain {
            node,
            then_leave: true,
        };
        self.iter().find(|job| {
            job.kind == leaving
                && job.state == JobState::Done
                && job.created_unix_ms >= started_unix_ms
        })
    }

    /// Re-dates a drain so that it applies to its member's new incarnation, which started after every job. If the most recent job
    /// is a rebalance, it stays the most recent: after a cancelled one, slots stay where they are until another job is requested.
    pub(super) fn carry_over(&mut self, drain: JobId, started_unix_ms: u64) {
        let last = self.iter().max_by_key(|job| (job.created_unix_ms, job.id));
        let last = last.filter(|job| job.kind == JobKind::Rebalance);
        let last = last.map(|job| (job.id, started_unix_ms.saturating_add(1)));
        for (id, at_unix_ms) in last.into_iter().chain([(drain, started_unix_ms)]) {
            if let Some(job) = self.0.get_mut(&id) {
                job.created_unix_ms = at_unix_ms;
            }
        }
    }

    /// The latest creation time of any job. Later jobs and incarnations are dated after it.
    pub(super) fn latest_unix_ms(&self) -> u64 {
        let created = self.iter().map(|job| job.created_unix_ms);
        created.max().unwrap_or(0)
    }

    pub(super) fn is_valid(&self) -> bool {
        self.0.len() <= JOBS_MAX
            && self
                .0
                .iter()
                .all(|(id, job)| *id == job.id && job.is_valid())
            && self.running().all(|job| {
                self.conflicting(&job.kind)
                    .map(|conflicting| conflicting.id)
                    == Some(job.id)
            })
    }

    /// Returns the unfinished job with the same subject: the same member, or the whole cluster.
    fn conflicting(&self, kind: &JobKind) -> Option<&Job> {
        self.running().find(|job| job.kind.node() == kind.node())
    }

    /// Creates a job. When the table is full, the jobs in `kept` are evicted last.
    pub(super) fn create(
        &mut self,
        create: &JobCreate,
        members: &Members,
        kept: &BTreeSet<JobId>,
        index: u64,
    ) -> Outcome {
        let existing = self.get(create.id);
        if let Some(existing) = existing {
            // The same kind means a duplicate command. Anything else is a different job with this id.
            return if existing.kind == create.kind {
                Outcome::Applied(Done::Already)
            } else {
                existing.stale()
            };
        }
        if create.throttle_bytes_s == Some(0) {
            return refused(FieldName::Throttle);
        }
        let is_member = |node| {
            let record = members.get(node);
            record.is_some_and(|record| record.state != MemberState::Left)
        };
        if !create.kind.node().is_none_or(is_member) {
            return Outcome::Refused(Refusal::UnknownMember);
        }
        if let Some(conflicting) = self.conflicting(&create.kind) {
            return conflicting.stale();
        }
        if !self.ensure_capacity(kept) {
            let what = Bound::Jobs;
            let max = to_u64(JOBS_MAX);
            return Outcome::Refused(Refusal::Full { what, max });
        }
        let start_times = members.iter().map(|(_, record)| record.started_unix_ms);
        let began = start_times.max().unwrap_or(0);
        let earliest = began.max(self.latest_unix_ms().saturating_add(1));
        let job = Job {
            id: create.id,
            kind: create.kind,
            state: JobState::Running,
            reason: String::new(),
            done: 0,
            total: 0,
            throttle_bytes_s: create.throttle_bytes_s,
            created_unix_ms: create.at_unix_ms.max(earliest),
            changed_index: index,
        };
        self.0.insert(job.id, job);
        Outcome::Applied(Done::Set)
    }

    /// Evicts the job that finished first if the table is full. Returns whether there is capacity for another.
    fn ensure_capacity(&mut self, kept: &BTreeSet<JobId>) -> bool {
        if self.0.len() < JOBS_MAX {
            return true;
        }
        let over = self.iter().filter(|job| job.state.is_over());
        let oldest = over.min_by_key(|job| (kept.contains(&job.id), job.changed_index, job.id));
        let oldest = oldest.map(|job| job.id);
        oldest.is_some_and(|id| self.0.remove(&id).is_some())
    }

    pub(super) fn update(&mut self, update: &JobUpdate, index: u64) -> Outcome {
        let Some(job) = self.0.get_mut(&update.id) else {
            return Outcome::Refused(Refusal::UnknownJob);
        };
        if job.changed_index != update.changed_index || job.state.is_over() {
            return job.stale();
        }
        if !is_text(&update.reason) {
            return refused(FieldName::Reason);
        }
        if update.done > update.total {
            return refused(FieldName::Progress);
        }
        if !job.state.may_change_to(update.state) {
            return refused(FieldName::JobState);
        }
        job.state = update.state;
        job.reason.clone_from(&update.reason);
        job.done = update.done;
        job.total = update.total;
        job.changed_index = index;
        Outcome::Applied(Done::Set)
    }

    pub(super) fn cancel(&mut self, id: JobId, index: u64) -> Outcome {
        match self.0.get_mut(&id) {
            None => Outcome::Refused(Refusal::UnknownJob),
            Some(job) if job.state.is_over() => job.stale(),
            Some(job) if job.state == JobState::Cancelling => Outcome::Applied(Done::Already),
            Some(job) => {
                job.state = JobState::Cancelling;
                job.changed_index = index;
                Outcome::Applied(Done::Set)
            }
        }
    }

    pub(super) fn throttle(&mut self, id: JobId, bytes_s: Option<u64>, index: u64) -> Outcome {
        if bytes_s == Some(0) {
            return refused(FieldName::Throttle);
        }
        match self.0.get_mut(&id) {
            None => Outcome::Refused(Refusal::UnknownJob),
            Some(job) if job.state.is_over() => job.stale(),
            Some(job) if job.throttle_bytes_s == bytes_s => Outcome::Applied(Done::Already),
            Some(job) => {
                job.throttle_bytes_s = bytes_s;
                job.changed_index = index;
                Outcome::Applied(Done::Set)
            }
        }
    }
}

const fn refused(field: FieldName) -> Outcome {
    Outcome::Refused(Refusal::Field { field })
}
