//! Forwards proposals, linearizable reads and joins from any node to the leader. A founding node also uses it to ask any other
//! node whether that is in a cluster, and a member whether it was removed.
//!
//! It looks for the leader again until the deadline, and never resends a request that may have been applied.

use std::time::Duration;

use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use openraft::async_runtime::WatchReceiver as _;
use serde::{Deserialize, Serialize};
use ultrakv_actors::Deadline;
use ultrakv_base::DebugUnwrap as _;
use ultrakv_cluster_protocol::metadata::{
    COMMANDS_VERSION, ClusterId, Command, MemberJoin, MemberStart, Outcome, Refusal,
};
use ultrakv_cluster_transport::peer::{PeerError, PeerMessage, Refused};
use ultrakv_wire::frame::Kind;
use ultrakv_wire::{BootId, Incarnation, NodeId};

use super::control::ControlError;
use super::handle::Consensus;
use super::rpc::{encode_response, unreadable};
use super::types::RaftId;

/// The maximum encoded size of one call's commands; below the frame size limit.
const CALL_BYTES_MAX: usize = 2 << 20;
/// The time between log entries of batched commands, for each member beyond the first, and at most.
const BATCH_INTERVAL_PER_MEMBER: Duration = Duration::from_millis(60);
const BATCH_INTERVAL_MAX: Duration = Duration::from_secs(1);
/// The delay before a retry.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// How long a former leader's response is still awaited after the leadership has changed.
const GRACE_PERIOD: Duration = Duration::from_millis(100);
/// The part of the caller's timeout that is reserved for the response's way back.
const RESPONSE_MARGIN_MS: u64 = 10;

/// A request forwarded to another node, usually the leader.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum ForwardRequest {
    /// Commit the commands in the payload.
    Propose,
    /// Return the log index that a linearizable read must wait for.
    ReadPoint,
    /// Make a node a member, or register its new incarnation.
    Join {
        about: Box<MemberJoin>,
        /// The cluster that the node's store belongs to, unless the store is new.
        #[serde(default)]
        known: Option<ClusterId>,
        /// Whether a member has already forwarded the join request; it is not forwarded again.
        is_passed_on: bool,
    },
    /// Return whether the receiver is in a cluster. Any node may receive this.
    #[serde(rename = "Standing")]
    JoinStatus,
    /// As `Propose`, for [`Consensus::propose_batched`].
    ProposeBatched,
    /// Return whether the sender's incarnation, which was a member at this log index, is none any more. Any node may receive this.
    WasRemoved {
        cluster: ClusterId,
        boot: BootId,
        index: u64,
    },
    /// Return the id of the receiver's cluster. Any node may receive this.
    Cluster,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct ForwardHead {
    #[serde(rename = "ask")]
    request: ForwardRequest,
    /// How long the caller waits for the response to a forwarded request, in milliseconds.
    within_ms: u64,
}

/// The response to a forwarded request.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum Reply {
    /// The forwarded commands were committed, and their outcomes are in the payload.
    Outcomes,
    ReadPoint(u64),
    Joined(Box<Joined>),
    #[serde(rename = "Standing")]
    JoinStatus(JoinStatus),
    Failed(ControlError),
    WasRemoved(bool),
    Cluster(Option<ClusterId>),
}

/// The result of a join.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Joined {
    /// The id of the cluster that the node asked to join.
    pub cluster: ClusterId,
    /// The outcome of the join command: admitted or refused.
    pub outcome: Outcome,
    /// The log index that the node must apply to see its own membership.
    pub index: u64,
}

/// Whether a node is in a cluster, by its own report.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum JoinStatus {
    /// The node's Raft store belongs to a cluster.
    InOne,
    /// The node's Raft store is new.
    InNone,
    /// The node's Raft store is new, and the node is configured to create a cluster.
    Founds,
}

impl Consensus {
    /// Commits and applies commands through the leader, wherever that is, and returns their outcomes in order. Commands of one call
    /// are not atomic: they may be spread over several log entries, control commands first.
    ///
    /// # Errors
    /// [`ControlError`]; all but [`ControlError::Unknown`] and [`ControlError::Fatal`] mean that nothing was applied.
    pub async fn propose(
        &self,
        commands: Vec<Command>,
        deadline: Deadline,
    ) -> Result<Vec<Outcome>, ControlError> {
        self.propose_with(commands, false, deadline).await
    }

    /// Like [`Consensus::propose`], for commands that nothing waits for. Each log entry costs every member a flush, so the leader
    /// collects such commands for longer the more members there are.
    pub async fn propose_batched(
        &self,
        commands: Vec<Command>,
        deadline: Deadline,
    ) -> Result<Vec<Outcome>, ControlError> {
        self.propose_with(commands, true, deadline).await
    }

    async fn propose_with(
        &self,
        commands: Vec<Command>,
        is_batched: bool,
        deadline: Deadline,
    ) -> Result<Vec<Outcome>, ControlError> {
        if commands.is_empty() {
            return Ok(Vec::new());
        }
        loop {
            let failed = match self.leader() {
                Some(leader) if leader == self.node() => {
                    match self.enqueue(commands.clone(), is_batched, deadline).await {
                        Ok(outcomes) => return Ok(outcomes),
                        Err(error) => error,
                    }
                }
                Some(leader) => match self
                    .propose_there(leader, &commands, is_batched, deadline)
                    .await
                {
                    Ok(outcomes) => return Ok(outcomes),
                    Err(error) => error,
                },
                None => ControlError::Unavailable,
            };
            self.wait_before_retry(failed, deadline).await?;
        }
    }

    /// Like [`Consensus::propose`], but only if this node is the leader: for commands that must never be forwarded or retried.
    pub(crate) async fn propose_here(
        &self,
        commands: Vec<Command>,
        deadline: Deadline,
    ) -> Result<Vec<Outcome>, ControlError> {
        self.enqueue(commands, false, deadline).await
    }

    async fn enqueue(
        &self,
        commands: Vec<Command>,
        is_batched: bool,
        deadline: Deadline,
    ) -> Result<Vec<Outcome>, ControlError> {
        if let Some(error) = self.stopped() {
            return Err(error);
        }
        if self.leading().is_none() {
            return Err(ControlError::NotLeader {
                leader: self.leader(),
            });
        }
        if let Some(refused) = self.too_new(&commands) {
            return Ok(refused);
        }
        let followers = if is_batched {
            self.view().members().present().skip(1).count().max(1)
        } else {
            0
        };
        let interval = BATCH_INTERVAL_PER_MEMBER * u32::try_from(followers).debug_unwrap_or(0);
        let mut ticket = self
            .inner
            .queue
            .push(commands, interval.min(BATCH_INTERVAL_MAX))?;
        let left = self.clock().remaining(deadline);
        match tokio::time::timeout(left, ticket.response()).await {
            Ok(response) => response,
            Err(_) => Err(ticket.cancel()),
        }
    }

    /// Refuses all commands if one needs a newer version than the cluster's. Such a command must not even enter the log, since a
    /// member that does not know it would stop.
    fn too_new(&self, commands: &[Command]) -> Option<Vec<Outcome>> {
        let present = self.view().version();
        let needed = commands.iter().map(Command::since).max()?;
        // Before the cluster is created there is no version, and no other node reads the log.
        let refusal = Refusal::VersionNotReached { needed, present };
        let is_too_new = present > 0 && needed > present;
        is_too_new.then(|| vec![Outcome::Refused(refusal); commands.len()])
    }

    /// Waits until this node has applied everything that was acknowledged anywhere before this call, so that reads of the view are
    /// linearizable. Returns that log index.
    ///
    /// # Errors
    /// [`ControlError`]; a retry is always safe.
    pub async fn read_point(&self, deadline: Deadline) -> Result<u64, ControlError> {
        loop {
            let result = match self.leader() {
                Some(leader) if leader == self.node() => self.read_point_here(deadline).await,
                Some(leader) => {
                    let reply =
                        self.forward(leader, ForwardRequest::ReadPoint, Bytes::new(), deadline);
                    match reply.await {
                        Ok((Reply::ReadPoint(index), _)) => Ok(index),
                        other => Err(failure(other)),
                    }
                }
                None => Err(ControlError::Unavailable),
            };
            match result {
                Ok(index) => {
                    self.wait_applied(index, deadline).await?;
                    return Ok(index);
                }
                Err(ControlError::Unknown) => {
                    self.wait_before_retry(ControlError::Deadline, deadline)
                        .await?
                }
                Err(error) => self.wait_before_retry(error, deadline).await?,
            }
        }
    }

    #[boxed]
    async fn read_point_here(&self, deadline: Deadline) -> Result<u64, ControlError> {
        if self.leading().is_none() {
            return Err(ControlError::NotLeader { leader: None });
        }
        let left = self.clock().remaining(deadline);
        let confirmed = self.confirm_leadership();
        tokio::time::timeout(left, confirmed)
            .await
            .unwrap_or(Err(ControlError::Deadline))
    }

    /// Makes this node a member, or registers its new incarnation. The call is the same for a new node, a restart and a node that
    /// lost its disk. It contacts `via` when no leader is known, and is idempotent.
    pub async fn join(
        &self,
        via: &[NodeId],
        about: MemberJoin,
        deadline: Deadline,
    ) -> Result<Joined, ControlError> {
        let others = Vec::from_iter(via.iter().copied().filter(|seed| *seed != self.node()));
        let mut seeds = others.into_iter().cycle();
        let mut previous = None;
        loop {
            // The leader that a restarted node remembers may be gone, and the present one does not know its new address.
            let leader = self.leader();
            let untried_leader = leader.filter(|_| leader != previous);
            let to = untried_leader.or_else(|| seeds.next()).or(leader);
            previous = to;
            let known = self.view().cluster();
            let joined = match to {
                Some(to) if to == self.node() => self.admit(about.clone(), known, deadline).await,
                Some(to) => {
                    let request = ForwardRequest::Join {
                        about: Box::new(about.clone()),
                        known,
                        is_passed_on: false,
                    };
                    match self.forward(to, request, Bytes::new(), deadline).await {
                        Ok((Reply::Joined(joined), _)) => Ok(*joined),
                        other => Err(failure(other)),
                    }
                }
                None => Err(ControlError::Unavailable),
            };
            match joined {
                Ok(joined) => return Ok(joined),
                // A join is idempotent.
                Err(ControlError::Unknown) => {
                    self.wait_before_retry(ControlError::Unavailable, deadline)
                        .await?
                }
                Err(error) => self.wait_before_retry(error, deadline).await?,
            }
        }
    }

    /// The leader's side of a join. Raft itself learns of the node from the member table.
    async fn admit(
        &self,
        mut about: MemberJoin,
        known: Option<ClusterId>,
        deadline: Deadline,
    ) -> Result<Joined, ControlError> {
        // The member that passed the join on may not know the original.
        let incarnations = self.callers().incarnations();
        let is_duplicate = incarnations.admit(about.node, about.boot).await.is_err();
        self.read_point_here(deadline).await?;
        let view = self.view();
        let cluster = view.cluster().ok_or(ControlError::Unavailable)?;
        let former = view
            .members()
            .present()
            .find(|(node, _)| *node == about.node);
        let refused = |refusal| Joined {
            cluster,
            outcome: Outcome::Refused(refusal),
            index: self.applied_index(),
        };
        // The logs of two clusters must not be mixed.
        if known.is_some_and(|known| known != cluster) {
            return Ok(refused(Refusal::OtherCluster));
        }
        // A node asks for the version from which it serves, so a leader that cannot reach that refuses it. This one raises the
        // version once all members have registered, so it must admit them below it.
        if about.versions.min <= COMMANDS_VERSION {
            about.versions.min = about.versions.min.min(view.version());
        }
        let command = match former {
            // Two processes with one certificate would replace each other's incarnations forever.
            _ if is_duplicate => return Ok(refused(Refusal::MemberThere)),
            Some((_, record)) if record.disk != about.disk && record.state.is_alive() => {
                return Ok(refused(Refusal::MemberThere));
            }
            Some((_, record)) if record.boot != about.boot => Command::MemberStart(MemberStart {
                replaces: record.boot,
                about,
            }),
            _ => Command::MemberJoin(about),
        };
        let outcomes = self.propose_here(vec![command], deadline).await?;
        let outcome = outcomes.into_iter().next().ok_or(ControlError::Unknown)?;
        self.inner.reconcile_voters.notify_one();
        Ok(Joined {
            cluster,
            outcome,
            index: self.applied_index(),
        })
    }

    /// Queries whether a node is in a cluster.
    ///
    /// # Errors
    /// The node did not respond in time, or its response is invalid.
    pub async fn join_status(
        &self,
        node: NodeId,
        deadline: Deadline,
    ) -> Result<JoinStatus, ControlError> {
        match self
            .forward(node, ForwardRequest::JoinStatus, Bytes::new(), deadline)
            .await
        {
            Ok((Reply::JoinStatus(status), _)) => Ok(status),
            other => Err(failure(other)),
        }
    }

    /// Queries the id of a node's cluster; `None` if it is in none, or does not respond.
    pub async fn cluster_of(&self, node: NodeId, deadline: Deadline) -> Option<ClusterId> {
        match self
            .forward(node, ForwardRequest::Cluster, Bytes::new(), deadline)
            .await
        {
            Ok((Reply::Cluster(cluster), _)) => cluster,
            _ => None,
        }
    }

    /// Asks a peer whether this incarnation, which is a member in its own view, has been removed since. False if that is unknown.
    pub(crate) async fn was_removed(
        &self,
        me: Incarnation,
        peer: NodeId,
        deadline: Deadline,
    ) -> bool {
        let view = self.view();
        if !view.members().is_present(me) {
            return false;
        }
        let Some(cluster) = view.cluster() else {
            return false;
        };
        let request = ForwardRequest::WasRemoved {
            cluster,
            boot: me.boot,
            index: view.applied_index(),
        };
        let reply = self.forward(peer, request, Bytes::new(), deadline).await;
        matches!(reply, Ok((Reply::WasRemoved(true), _)))
    }

    fn has_removed(&self, member: Incarnation, cluster: ClusterId, index: u64) -> bool {
        let view = self.view();
        view.cluster() == Some(cluster)
            && view.applied_index() > index
            && !view.members().is_present(member)
    }

    #[boxed]
    async fn propose_there(
        &self,
        leader: NodeId,
        commands: &[Command],
        is_batched: bool,
        deadline: Deadline,
    ) -> Result<Vec<Outcome>, ControlError> {
        if let Some(refused) = self.too_new(commands) {
            return Ok(refused);
        }
        let payload = rmp_serde::to_vec(commands).map_err(|_| ControlError::TooLarge)?;
        if payload.len() > CALL_BYTES_MAX {
            return Err(ControlError::TooLarge);
        }
        let request = if is_batched {
            ForwardRequest::ProposeBatched
        } else {
            ForwardRequest::Propose
        };
        match self
            .forward(leader, request, payload.into(), deadline)
            .await
        {
            Ok((Reply::Outcomes, payload)) => {
                rmp_serde::from_slice(&payload).map_err(|_| ControlError::Unknown)
            }
            other => Err(failure(other)),
        }
    }

    #[boxed]
    async fn forward(
        &self,
        leader: NodeId,
        request: ForwardRequest,
        payload: Bytes,
        deadline: Deadline,
    ) -> Result<(Reply, Bytes), ControlError> {
        let left = self.clock().remaining(deadline).as_millis();
        let head = ForwardHead {
            request,
            within_ms: u64::try_from(left).unwrap_or(u64::MAX),
        };
        let message = PeerMessage::new(Kind::Forward, &head, payload);
        let message = message.map_err(|_| ControlError::TooLarge)?;
        let response = tokio::select! {
            biased;
            response = self.callers().call(leader, message, deadline) => response,
            // Otherwise the call would wait for a dead leader until the deadline.
            () = self.leader_replaced(leader) => return Err(ControlError::Unknown),
        };
        let response = response.map_err(|error| match error {
            PeerError::Busy { .. } => ControlError::Busy,
            PeerError::Unreachable { .. } | PeerError::Refused { .. } => ControlError::Unavailable,
            PeerError::Deadline { .. } | PeerError::Lost { .. } | PeerError::Protocol { .. } => {
                ControlError::Unknown
            }
        })?;
        let reply = response.header().map_err(|_| ControlError::Unknown)?;
        Ok((reply, response.payload))
    }

    /// Completes once `leader` is no longer the known leader and a grace period has passed. Never completes for a node that is not
    /// the known leader now.
    async fn leader_replaced(&self, leader: NodeId) {
        let mut metrics = self.inner.raft.server_metrics();
        let leads = |now: Option<RaftId>| now.is_some_and(|now| now.node == leader);
        let is_known = leads(metrics.borrow_watched().current_leader);
        let over = metrics.wait_until(|server| !leads(server.current_leader));
        if !is_known || over.await.is_err() {
            std::future::pending::<()>().await;
        }
        tokio::time::sleep(GRACE_PERIOD).await;
    }

    /// Waits briefly before a retry, or returns the error if a retry is pointless.
    async fn wait_before_retry(
        &self,
        failed: ControlError,
        deadline: Deadline,
    ) -> Result<(), ControlError> {
        let is_retryable = matches!(
            failed,
            ControlError::NotLeader { .. }
                | ControlError::Unavailable
                | ControlError::Busy
                | ControlError::Deadline
        );
        if let Some(error) = self.stopped() {
            return Err(error);
        }
        let left = self.clock().remaining(deadline);
        if !is_retryable || left.is_zero() {
            return Err(failed);
        }
        self.leadership_changed(RETRY_DELAY.min(left)).await;
        tokio::time::sleep(Duration::from_millis(1)).await;
        Ok(())
    }

    /// Handles a request that another node forwarded.
    pub(super) async fn handle_forward(
        &self,
        peer: NodeId,
        message: PeerMessage,
    ) -> Result<PeerMessage, Refused> {
        let head: ForwardHead = message.header().map_err(|error| unreadable(&error))?;
        let within_ms = head.within_ms.saturating_sub(RESPONSE_MARGIN_MS);
        let deadline = self.clock().deadline(Duration::from_millis(within_ms));
        let (reply, payload) = match head.request {
            kind @ (ForwardRequest::Propose | ForwardRequest::ProposeBatched) => {
                match rmp_serde::from_slice(&message.payload) {
                    Ok(commands) => match self
                        .enqueue(
                            commands,
                            matches!(kind, ForwardRequest::ProposeBatched),
                            deadline,
                        )
                        .await
                    {
                        Ok(outcomes) => match rmp_serde::to_vec(&outcomes) {
                            Ok(outcomes) => (Reply::Outcomes, outcomes.into()),
                            Err(_) => (Reply::Failed(ControlError::Unknown), Bytes::new()),
                        },
                        Err(error) => (Reply::Failed(error), Bytes::new()),
                    },
                    Err(_) => (Reply::Failed(ControlError::TooLarge), Bytes::new()),
                }
            }
            ForwardRequest::ReadPoint => {
                let index = self.read_point_here(deadline).await;
                (
                    index.map_or_else(Reply::Failed, Reply::ReadPoint),
                    Bytes::new(),
                )
            }
            ForwardRequest::WasRemoved {
                cluster,
                boot,
                index,
            } => {
                let is_removed = self.has_removed(Incarnation { node: peer, boot }, cluster, index);
                (Reply::WasRemoved(is_removed), Bytes::new())
            }
            ForwardRequest::Cluster => (Reply::Cluster(self.view().cluster()), Bytes::new()),
            ForwardRequest::JoinStatus => (
                Reply::JoinStatus(self.own_membership_status()),
                Bytes::new(),
            ),
            ForwardRequest::Join {
                about,
                known,
                is_passed_on,
            } => {
                let joined = self.handle_join(peer, *about, known, is_passed_on, deadline);
                let joined = joined.await;
                let joined = joined.map(Box::new);
                (
                    joined.map_or_else(Reply::Failed, Reply::Joined),
                    Bytes::new(),
                )
            }
        };
        encode_response(&reply, payload)
    }

    /// Handles a join. A joining node knows no leader, so the member that it contacts forwards the request.
    async fn handle_join(
        &self,
        peer: NodeId,
        about: MemberJoin,
        known: Option<ClusterId>,
        is_passed_on: bool,
        deadline: Deadline,
    ) -> Result<Joined, ControlError> {
        // A node may only join as itself; a forwarding member has already checked its certificate.
        if !is_passed_on && about.node != peer {
            return Err(ControlError::NotLeader { leader: None });
        }
        match self.leader() {
            Some(leader) if leader == self.node() => self.admit(about, known, deadline).await,
            Some(leader) if !is_passed_on => {
                let request = ForwardRequest::Join {
                    about: Box::new(about),
                    known,
                    is_passed_on: true,
                };
                match self.forward(leader, request, Bytes::new(), deadline).await {
                    Ok((Reply::Joined(joined), _)) => Ok(*joined),
                    other => Err(failure(other)),
                }
            }
            leader => Err(ControlError::NotLeader { leader }),
        }
    }
}

/// Converts a failed or unexpected response into an error.
fn failure(response: Result<(Reply, Bytes), ControlError>) -> ControlError {
    match response {
        // A fatal error on the other node is not fatal here, and the request may have been applied.
        Ok((Reply::Failed(ControlError::Fatal { .. }), _)) => ControlError::Unknown,
        Ok((Reply::Failed(error), _)) | Err(error) => error,
        Ok(_) => ControlError::Unknown,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_keep_their_golden_bytes() {
        crate::golden::check::<ForwardHead>("forward", rmp_serde::to_vec_named);
        crate::golden::check::<Reply>("forward.response", rmp_serde::to_vec_named);
    }
}
