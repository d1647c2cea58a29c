//! Cluster operations: the slot layout, the jobs that move slots, and joining and removing nodes.
//!
//! This module defines the operations and records them in the metadata. The rebalancer and the nodes carry them out.

mod error;

use serde::{Deserialize, Serialize};
use ultrakv_actors::RequestError;
use ultrakv_actors::clock::Deadline;
use ultrakv_cache::SLOT_COUNT;
use ultrakv_cluster_protocol::metadata::{
    Command, Job, JobCreate, JobId, JobState, MemberState, Outcome, Present,
};
use ultrakv_cluster_protocol::{metadata, placement};
use ultrakv_wire::{Incarnation, NodeId};

pub use self::error::OperateError;
use super::Admin;
use crate::membership::Phase;
use crate::plan::Origin;

/// How long a wait for a metadata change lasts before the condition is checked again.
const POLL_INTERVAL: std::time::Duration = std::time::Duration::from_millis(200);

/// The current and the target placement of the slots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LayoutReport {
    /// The node that produced the report.
    pub node_id: NodeId,
    /// The number of the plan that set the targets; 0 before the first plan.
    pub plan: u64,
    /// The number of slots whose replicas do not match the plan yet.
    pub unsettled: u32,
    /// Every member that has not left, ordered by id.
    pub nodes: Vec<NodeLayout>,
}

/// One node's current and target share of the slots.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeLayout {
    /// The node's id.
    pub node_id: NodeId,
    /// The node's configured name.
    pub name: String,
    /// The node's failure zone; empty if it has no label.
    pub zone: String,
    /// The node's membership state.
    pub state: MemberState,
    /// Slots that the node's capacity entitles it to own.
    pub quota: u32,
    /// Slots that the node owns.
    pub owned: u32,
    /// Slots for which the node is an in-sync follower.
    pub followers: u32,
    /// Slots that the plan assigns to the node as owner.
    pub target_owned: u32,
    /// The node's current or target slots that do not match the plan yet.
    pub unsettled: u32,
}

/// The kind of a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum JobKind {
    /// A job that gives a new member its share of the slots.
    Join,
    /// A job that moves a member's slots to the other members.
    Drain,
    /// A job that distributes the slots in proportion to the members' capacities.
    Rebalance,
}

impl JobKind {
    /// Returns the job kind's lowercase name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Join => "join",
            Self::Drain => "drain",
            Self::Rebalance => "rebalance",
        }
    }
}

/// A job and its progress.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JobReport {
    /// The job's id.
    pub id: JobId,
    /// The job's kind.
    pub kind: JobKind,
    /// The member that the job concerns; `None` for a cluster-wide job.
    pub node_id: Option<NodeId>,
    /// Whether the member leaves the cluster once it is drained.
    pub leave: bool,
    /// The job's state.
    pub state: JobState,
    /// The reason for the job's state: what the job is doing, waiting for or blocked by.
    pub reason: String,
    /// The number of the job's slots that are settled, out of `total`.
    pub done: u32,
    /// Slots that the job has to settle.
    pub total: u32,
    /// The maximum bytes per second that each node may send during the job; `None` to use each node's own setting.
    pub throttle_bytes_per_second: Option<u64>,
    /// When the job was requested.
    pub created_unix_ms: u64,
}

/// The result of joining a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinReport {
    /// The node that joined.
    pub node_id: NodeId,
    /// The cluster's name in its certificates.
    pub cluster: String,
    /// The number of members, including the new one.
    pub members: u32,
    /// The job that gives the node its slots; `None` if the cluster has not started one yet.
    pub job: Option<JobReport>,
}

/// The result of handing over a stopping node's slots.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SteppedAside {
    /// The number of the stopping node's slots that another member owns now.
    pub handed_over: u32,
    /// Slots that this node still owns, because they had no in-sync follower or the deadline passed. Followers take over the slots
    /// that they hold once this node's tenure expires.
    pub kept: u32,
    /// Slots for which this node is still an in-sync follower. Their owners detect the stop when it no longer responds.
    pub following: u32,
    /// Whether no other member was available to take the slots.
    pub alone: bool,
}

impl Admin {
    /// Returns the current and the target placement of the slots.
    #[must_use]
    pub fn layout(&self) -> LayoutReport {
        let local = &self.local;
        let view = local.consensus.view();
        let slots = view.slots();
        let counts = slots.counts();
        let of = |node: NodeId| counts.get(&node).copied().unwrap_or_default();
        let planned = |node| placement::Quota {
            owned: of(node).target_owned,
            following: of(node).target_following,
        };
        let nodes = placement::plan_nodes(view.members());
        let quotas = placement::quotas(&nodes, self.copies(), SLOT_COUNT.into(), planned);
        let quotas = quotas.unwrap_or_default();
        let nodes = view.members().present().map(|(node_id, record)| {
            let counts = of(node_id);
            NodeLayout {
                node_id,
                name: record.name.clone(),
                zone: record.zone.clone(),
                state: record.state,
                quota: quotas.get(&node_id).map_or(0, |quota| quota.owned),
                owned: counts.owned,
                followers: counts.following,
                target_owned: counts.target_owned,
                unsettled: counts.arriving + counts.leaving,
            }
        });
        LayoutReport {
            node_id: local.me,
            plan: slots.plan(),
            unsettled: slots.unsettled(),
            nodes: nodes.collect(),
        }
    }

    fn copies(&self) -> usize {
        let member = self.plan.member.as_ref();
        member.map_or(1, |member| member.rebalancer.copies)
    }

    /// Returns all jobs in the metadata, newest first.
    #[must_use]
    pub fn jobs(&self) -> Vec<JobReport> {
        let view = self.local.consensus.view();
        let mut jobs: Vec<_> = view.jobs().iter().collect();
        jobs.sort_by_key(|job| std::cmp::Reverse((job.created_unix_ms, job.id)));
        jobs.into_iter().map(|job| self.report(job)).collect()
    }

    /// Returns a job by its id.
    ///
    /// # Errors
    /// If the metadata has no such job.
    pub fn job(&self, id: JobId) -> Result<JobReport, OperateError> {
        let view = self.local.consensus.view();
        let job = view.jobs().get(id).map(|job| self.report(job));
        job.ok_or(OperateError::UnknownJob(id))
    }

    /// Starts moving a member's slots and blocks to the other members. With `leave`, the member then leaves the cluster.
    ///
    /// # Errors
    /// If the member is unknown, no other member can take its slots, a conflicting job is running, there is no majority, or the
    /// deadline passes.
    pub async fn drain(
        &self,
        node: NodeId,
        leave: bool,
        throttle_bytes_per_second: Option<u64>,
        deadline: Deadline,
    ) -> Result<JobReport, OperateError> {
        self.refresh_metadata(deadline).await?;
        let state = self.member(node)?;
        let needed = "up, draining or down";
        if state == MemberState::Joining {
            return Err(OperateError::WrongState {
                node,
                state,
                needed,
            });
        }
        if !self.has_another(node) {
            return Err(OperateError::LastMember(node));
        }
        let kind = metadata::JobKind::Drain {
            node,
            then_leave: leave,
        };
        self.create_job(kind, throttle_bytes_per_second, deadline)
            .await
    }

    /// Starts distributing the slots in proportion to the members' capacities.
    ///
    /// # Errors
    /// On a standalone node, or if another job is moving slots, there is no majority, or the deadline passes.
    pub async fn rebalance(
        &self,
        throttle_bytes_per_second: Option<u64>,
        deadline: Deadline,
    ) -> Result<JobReport, OperateError> {
        if self.cluster_name.is_none() {
            return Err(OperateError::NoCluster);
        }
        self.refresh_metadata(deadline).await?;
        let kind = metadata::JobKind::Rebalance;
        self.create_job(kind, throttle_bytes_per_second, deadline)
            .await
    }

    /// Requests cancellation of a job. A rebalance stops where it is; a join or a drain is undone.
    ///
    /// # Errors
    /// If the job is unknown or has ended, there is no majority, or the deadline passes.
    pub async fn job_cancel(
        &self,
        id: JobId,
        deadline: Deadline,
    ) -> Result<JobReport, OperateError> {
        self.change_job(id, Command::JobCancel { id }, deadline)
            .await
    }

    /// Changes a job's transfer rate limit; `None` uses each node's own setting.
    pub async fn job_throttle(
        &self,
        id: JobId,
        throttle_bytes_per_second: Option<u64>,
        deadline: Deadline,
    ) -> Result<JobReport, OperateError> {
        let command = Command::JobThrottle {
            id,
            bytes_s: throttle_bytes_per_second,
        };
        self.change_job(id, command, deadline).await
    }

    /// Joins the cluster of the first seed that responds, and waits until this node is a member.
    ///
    /// # Errors
    /// If this node has no certificates or is already a member, or if no seed responds or admits it.
    pub async fn join(
        &self,
        seeds: &[String],
        deadline: Deadline,
    ) -> Result<JoinReport, OperateError> {
        let local = &self.local;
        let Some(cluster) = self.cluster_name.clone() else {
            return Err(OperateError::NoCluster);
        };
        if *self.joining.phase.borrow() == Phase::Member {
            return Err(OperateError::Member { cluster });
        }
        for seed in seeds {
            let port = seed
                .rsplit_once(':')
                .map(|(host, port)| (host, port.parse::<u16>()));
            if !matches!(port, Some((host, Ok(_))) if !host.is_empty()) {
                return Err(OperateError::BadSeed { seed: seed.clone() });
            }
        }
        let mut phase = self.joining.phase.subscribe();
        *self.joining.origin.lock() = Origin::Join(seeds.to_vec());
        // Wakes the reconciler, which starts the join.
        self.joining.stepping_aside.send_if_modified(|_| true);
        let left = local.clock.remaining(deadline);
        let joined = phase.wait_for(|phase| matches!(phase, Phase::Member | Phase::TooOld(_)));
        if tokio::time::timeout(left, joined).await.is_err() {
            let phase = self.joining.phase.borrow().clone();
            let reason = match phase {
                Phase::Entering { reason } => reason,
                _ => "no answer in time".to_owned(),
            };
            return Err(OperateError::NoSeed { reason });
        }
        if let Some(error) = self.joining.refusal() {
            return Err(error.into());
        }
        // The join job is created a few commits later, once the node is up.
        let is_mine = |job: &JobReport| job.kind == JobKind::Join && job.node_id == Some(local.me);
        let is_assigned = || {
            if self.plan.is_blocks_only() {
                return self.local.is_up();
            }
            let view = local.consensus.view();
            let counts = view.slots().counts().get(&local.me);
            counts.is_some_and(|counts| counts.target_owned + counts.target_following > 0)
                || self
                    .jobs()
                    .iter()
                    .any(|job| is_mine(job) && !job.state.is_over())
        };
        self.wait_until(is_assigned, deadline).await?;
        let view = local.consensus.view();
        Ok(JoinReport {
            node_id: local.me,
            cluster,
            members: u32::try_from(view.members().present().count()).unwrap_or(u32::MAX),
            job: self.jobs().into_iter().find(is_mine),
        })
    }

    /// Removes a drained member from the cluster, and returns the new layout.
    ///
    /// # Errors
    /// If the member is unknown, the last one or not drained, there is no majority, or the deadline passes.
    pub async fn leave(
        &self,
        node: NodeId,
        deadline: Deadline,
    ) -> Result<LayoutReport, OperateError> {
        self.refresh_metadata(deadline).await?;
        let state = self.member(node)?;
        if !self.has_another(node) {
            return Err(OperateError::LastMember(node));
        }
        let view = self.local.consensus.view();
        let counts = view.slots().counts().get(&node);
        let holds = counts.is_some_and(|counts| counts.owned + counts.following > 0);
        if state != MemberState::Draining || holds {
            return Err(OperateError::WrongState {
                node,
                state,
                needed: "draining and without slots",
            });
        }
        self.remove_member(node, deadline).await
    }

    /// Removes a member that is permanently down, and returns the new layout. Data that only this member held is lost.
    /// For a former member, it confirms that its files are deleted.
    ///
    /// # Errors
    /// If the member is unknown or not down, there is no majority, or the deadline passes.
    pub async fn remove_dead(
        &self,
        node: NodeId,
        deadline: Deadline,
    ) -> Result<LayoutReport, OperateError> {
        self.refresh_metadata(deadline).await?;
        let view = self.local.consensus.view();
        if self.member(node).is_err() && view.unerased_members().contains(&node) {
            self.commit_command(Command::DeletionsApplied { node, index: 0 }, deadline)
                .await?;
            return Ok(self.layout());
        }
        let state = self.member(node)?;
        if state != MemberState::Down {
            return Err(OperateError::WrongState {
                node,
                state,
                needed: "down",
            });
        }
        self.remove_member(node, deadline).await
    }

    /// Hands this node's slots and its vote to other members before it stops. Returns once they have them, or at the deadline. The
    /// node stays a member.
    pub async fn step_aside(&self, deadline: Deadline) -> SteppedAside {
        let local = &self.local;
        self.joining.stepping_aside.send_replace(true);
        self.tenures.step_aside();
        let held = || {
            let view = local.consensus.view();
            let mine = view.slots().counts().get(&local.me);
            mine.map_or((0, 0), |counts| (counts.owned, counts.following))
        };
        let (before, _) = held();
        if !self.has_successor() {
            return SteppedAside {
                handed_over: 0,
                kept: before,
                following: 0,
                alone: true,
            };
        }
        let mut changes = local.consensus.changes();
        loop {
            changes.mark_unchanged();
            let is_marked = self.mark_draining(deadline).await;
            let (kept, following) = held();
            let left = local.clock.remaining(deadline);
            // Also wait for slots without an in-sync follower, since their targets are copying them. If all members are stopping,
            // none waits.
            let is_free = kept + following == 0 && !local.consensus.awaits_vote_handover();
            let is_done = is_marked && is_free || !self.has_successor();
            if is_done || left.is_zero() {
                return SteppedAside {
                    handed_over: before.saturating_sub(kept),
                    kept,
                    following,
                    alone: false,
                };
            }
            // The next iteration checks the state, whether a change or the timeout ended the wait.
            drop(tokio::time::timeout(left.min(POLL_INTERVAL), changes.changed()).await);
        }
    }

    /// Commits this node's `Draining` state if it is still up, so that it is assigned nothing more. Returns false if the commit failed.
    async fn mark_draining(&self, deadline: Deadline) -> bool {
        let local = &self.local;
        let view = local.consensus.view();
        let me = view.members().get(local.me);
        let is_up = me.is_some_and(|me| me.boot == local.boot && me.state == MemberState::Up);
        if !is_up {
            return true;
        }
        let command =
            Command::member_state(local.incarnation(), MemberState::Up, MemberState::Draining);
        let deadline = deadline.min(local.clock.deadline(POLL_INTERVAL));
        let proposed = local.consensus.propose(vec![command], deadline).await;
        if let Err(error) = &proposed {
            tracing::debug!(%error, "failed to commit that this node steps aside; retrying");
        }
        proposed.is_ok()
    }

    /// Waits until the local metadata is up to date, so that no request is refused because of stale state.
    async fn refresh_metadata(&self, deadline: Deadline) -> Result<(), OperateError> {
        let seen = self.local.consensus.read_point(deadline).await;
        seen.map(|_| ()).map_err(OperateError::from)
    }

    fn member(&self, node: NodeId) -> Result<MemberState, OperateError> {
        let view = self.local.consensus.view();
        let record = view.members().get(node);
        match record.map(|record| record.state) {
            None | Some(MemberState::Left) => Err(OperateError::UnknownNode(node)),
            Some(state) => Ok(state),
        }
    }

    /// Returns whether another member that is up could take `node`'s slots.
    fn has_another(&self, node: NodeId) -> bool {
        self.has_other(node, |state| state == MemberState::Up)
    }

    /// Returns whether another member could take this node's slots, now or once it has finished joining.
    fn has_successor(&self) -> bool {
        self.has_other(self.local.me, |state| {
            matches!(state, MemberState::Up | MemberState::Joining)
        })
    }

    fn has_other(&self, node: NodeId, is_eligible: impl Fn(MemberState) -> bool) -> bool {
        let view = self.local.consensus.view();
        view.members()
            .successors(node)
            .any(|record| is_eligible(record.state))
    }

    async fn create_job(
        &self,
        kind: metadata::JobKind,
        throttle_bytes_s: Option<u64>,
        deadline: Deadline,
    ) -> Result<JobReport, OperateError> {
        let local = &self.local;
        let id = local.entropy.draw().map(u128::from_le_bytes);
        let id = JobId(id.map_err(|_| RequestError::Stopped)?);
        let create = Command::JobCreate(JobCreate {
            id,
            kind,
            throttle_bytes_s,
            at_unix_ms: local.clock.unix().0,
        });
        self.commit_command(create, deadline).await?;
        self.job(id)
    }

    async fn change_job(
        &self,
        id: JobId,
        command: Command,
        deadline: Deadline,
    ) -> Result<JobReport, OperateError> {
        self.refresh_metadata(deadline).await?;
        let job = self.job(id)?;
        if job.state.is_over() {
            return Err(OperateError::JobOver {
                id,
                state: job.state,
            });
        }
        self.commit_command(command, deadline).await?;
        self.job(id)
    }

    async fn remove_member(
        &self,
        node: NodeId,
        deadline: Deadline,
    ) -> Result<LayoutReport, OperateError> {
        let boot = {
            let view = self.local.consensus.view();
            let record = view.members().get(node);
            record.map(|record| record.boot)
        };
        let boot = boot.ok_or(OperateError::UnknownNode(node))?;
        let incarnation = Incarnation { node, boot };
        self.commit_command(Command::member_leave(incarnation), deadline)
            .await?;
        self.wait_until(|| !self.is_departed_voter(node), deadline)
            .await?;
        Ok(self.layout())
    }

    /// Returns whether a node has left but is still a voter, so that stopping it could cost the cluster its majority.
    fn is_departed_voter(&self, node: NodeId) -> bool {
        self.member(node).is_err() && self.local.consensus.status().has_voter(node)
    }

    /// Builds a job's report. A job after which a node leaves is reported as running until that node can safely be switched off.
    fn report(&self, job: &Job) -> JobReport {
        let mut report = JobReport::of(job);
        if let (JobState::Done, true, Some(node)) = (report.state, report.leave, report.node_id) {
            let view = self.local.consensus.view();
            if view.leaving(node).is_some() || self.is_departed_voter(node) {
                report.state = JobState::Running;
                "the node is leaving".clone_into(&mut report.reason);
            }
        }
        report
    }

    /// Waits until `holds` returns true, checking it after each metadata change.
    async fn wait_until(
        &self,
        holds: impl Fn() -> bool,
        deadline: Deadline,
    ) -> Result<(), RequestError> {
        let local = &self.local;
        let mut changes = local.consensus.changes();
        while !holds() {
            let left = local.clock.remaining(deadline);
            if left.is_zero() {
                return Err(RequestError::Deadline);
            }
            if let Ok(Err(_)) =
                tokio::time::timeout(left.min(POLL_INTERVAL), changes.changed()).await
            {
                return Err(RequestError::Stopped);
            }
        }
        Ok(())
    }

    /// Commits one command, and waits until this node has applied it.
    pub(crate) async fn commit_command(
        &self,
        command: Command,
        deadline: Deadline,
    ) -> Result<(), OperateError> {
        let consensus = &self.local.consensus;
        let outcomes = consensus.propose(vec![command], deadline).await?;
        let outcome = outcomes.into_iter().next();
        consensus.read_point(deadline).await?;
        match outcome {
            Some(Outcome::Applied(_)) => Ok(()),
            Some(Outcome::Refused(refusal)) => Err(refusal.into()),
            Some(Outcome::Stale(Present::Job(job))) if job.state.is_over() => {
                Err(OperateError::JobOver {
                    id: job.id,
                    state: job.state,
                })
            }
            Some(Outcome::Stale(Present::Job(job))) => Err(OperateError::JobRunning(job.id)),
            // A concurrent change won. The caller can read the new state and retry.
            Some(Outcome::Stale(_)) | None => Err(RequestError::Busy.into()),
        }
    }
}

impl JobReport {
    /// Converts a job to its report for operators.
    fn of(job: &Job) -> Self {
        let (kind, leave) = match job.kind {
            metadata::JobKind::Join { .. } => (JobKind::Join, false),
            metadata::JobKind::Drain { then_leave, .. } => (JobKind::Drain, then_leave),
            metadata::JobKind::Rebalance => (JobKind::Rebalance, false),
        };
        Self {
            id: job.id,
            kind,
            node_id: job.kind.node(),
            leave,
            state: job.state,
            reason: job.reason.clone(),
            done: job.done,
            total: job.total,
            throttle_bytes_per_second: job.throttle_bytes_s,
            created_unix_ms: job.created_unix_ms,
        }
    }
}

#[cfg(test)]
mod tests;
