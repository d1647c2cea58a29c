//! The handle to a node's running Raft instance, through which all other code uses it.
//!
//! It starts and stops openraft and the background loops around it.

use std::collections::BTreeSet;
use std::io;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use openraft::async_runtime::WatchReceiver as _;
use openraft::errors::{Fatal, InitializeError, RaftError};
use openraft::storage::RaftLogStorage as _;
use openraft::{LinearizerOption, RaftLogReader as _, ReadPolicy, ServerState};
use parking_lot::Mutex;
use tokio::sync::{Notify, Semaphore, watch};
use ultrakv_actors::{Clock, Deadline, Entropy};
use ultrakv_base::{to_micros, to_millis};
use ultrakv_cluster_protocol::metadata::{
    Command, Found, MemberJoin, MemberState, Outcome, Refusal, View,
};
use ultrakv_cluster_transport::peer::{Callers, MessageStream, PeerMessage, Refused};
use ultrakv_wire::frame::Kind;
use ultrakv_wire::{Incarnation, NodeId};

use super::batcher::{self, Queue};
use super::control::ControlError;
use super::delays::Delays;
use super::elections::Promise;
use super::forward::JoinStatus;
use super::log::{Disk, LogError, LogStore, MemoryDisk};
use super::loops::Loops;
use super::machine::{MachineAdapter, TempFiles};
use super::network::{ClientContext, Network};
use super::registry::{Published, Registry};
use super::rpc::refuse;
use super::status::{RaftStatus, unacknowledged};
use super::timing::{RaftTiming, SnapshotRules, VoterRules};
use super::types::{Addresses, Raft, RaftId, RaftTypes, Vote};

/// Where the log, the vote and snapshots are stored.
#[derive(Clone)]
pub enum Storage {
    /// Raft's state is kept in memory only: for a single-node cluster that ends with its process.
    Memory,
    /// Raft's state is kept in this node's own folder, under `log` and `snapshots`.
    Folder(PathBuf),
    /// The Raft log is kept on the given [`Disk`], and snapshots in the given folder.
    Parts(Arc<dyn Disk>, PathBuf),
}

/// The configuration that Raft is started with.
#[derive(Clone)]
pub struct ConsensusPlan {
    /// This node, as its certificate names it.
    pub node: NodeId,
    /// Where the durable state is stored.
    pub storage: Storage,
    /// The heartbeat and election timing.
    pub timing: RaftTiming,
    /// When snapshots are taken and the log is truncated.
    pub snapshots: SnapshotRules,
    /// The rules for choosing voters.
    pub voters: VoterRules,
    /// The transport to other nodes.
    pub callers: Callers,
    /// The clock that Raft's timeouts use.
    pub clock: Clock,
    /// The source of the random disk id.
    pub entropy: Entropy,
}

/// Why consensus could not be started.
#[derive(Debug, thiserror::Error)]
pub enum ConsensusError {
    /// The store of the log and votes failed.
    #[error(transparent)]
    Log(#[from] LogError),
    /// The snapshot or its folder cannot be used.
    #[error("the metadata snapshot cannot be used")]
    Snapshot(#[source] io::Error),
    /// The timing settings cannot elect a leader.
    #[error("the election timeouts are inconsistent: {reason}")]
    Timing {
        /// Why the timing settings cannot elect a leader.
        reason: String,
    },
    /// The stored state cannot be restored.
    #[error("the stored state cannot be restored: {reason}")]
    Restore {
        /// Why the stored Raft state cannot be restored.
        reason: String,
    },
}

impl ConsensusError {
    /// The stable error code.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Log(error) => error.code(),
            Self::Snapshot(_) => "raft_snapshot",
            Self::Timing { .. } => "raft_timing",
            Self::Restore { .. } => "raft_restore",
        }
    }
}

/// The state that the handle's clones and loops share.
pub(super) struct Inner {
    pub(super) id: RaftId,
    pub(super) raft: Raft,
    pub(super) client_context: Arc<ClientContext>,
    pub(super) published: Arc<Published>,
    pub(super) queue: Arc<Queue>,
    pub(super) timing: RaftTiming,
    pub(super) snapshots: SnapshotRules,
    pub(super) rules: VoterRules,
    pub(super) promise: Promise,
    /// This member's vote, while it is a voter whose election is due. Until it gets a majority of pre-votes, openraft still names
    /// the leader of that vote.
    pub(super) abandoned_vote: Mutex<Option<Vote>>,
    /// The last non-member that addressed this node under a former disk id, and when.
    pub(super) foreign_peer: Mutex<Option<(NodeId, u64)>>,
    /// A semaphore that lets only one snapshot be received at a time.
    pub(super) receiving: Semaphore,
    pub(super) temp_files: Arc<TempFiles>,
    /// Closed while nothing reads the log.
    log_readers: watch::Sender<()>,
    pub(super) reconcile_voters: Notify,
    /// See [`Consensus::allow_shrinking`].
    pub(super) may_shrink: AtomicBool,
    pub(super) fatal: watch::Sender<Option<String>>,
    is_pristine: bool,
    /// Whether this node is configured to create a cluster.
    is_founder: AtomicBool,
    /// Whether Raft was shut down on purpose.
    is_shut_down: AtomicBool,
}

/// A handle to this node's running Raft instance; clones share it.
#[derive(Clone)]
pub struct Consensus {
    pub(super) inner: Arc<Inner>,
    loops: Arc<Loops>,
}

ultrakv_actors::impl_send_sync!(Consensus: inner, loops);

impl std::fmt::Debug for Consensus {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Consensus")
            .field("id", &self.inner.id)
            .finish_non_exhaustive()
    }
}

/// A log store, and the state machine restored from its snapshot.
type Opened = (LogStore, MachineAdapter<Registry>);

/// Returns the log's folder within the Raft folder.
#[must_use]
pub fn log_folder(folder: &Path) -> PathBuf {
    folder.join("log")
}

/// Opens the stored state. This blocks.
fn open(plan: &ConsensusPlan, published: &Arc<Published>) -> Result<Opened, ConsensusError> {
    let registry = Registry::new(Arc::clone(published));
    let on = |disk| LogStore::open_on(disk, &plan.entropy, plan.clock.clone());
    let (log, snapshots) = match &plan.storage {
        Storage::Memory => {
            return Ok((
                on(Arc::new(MemoryDisk::new()))?,
                MachineAdapter::forgetful(registry),
            ));
        }
        Storage::Folder(folder) => {
            // Before the log is opened, which flushes the folder that both are in.
            let snapshots = folder.join("snapshots");
            let mut private = std::fs::DirBuilder::new();
            private.recursive(true).mode(0o700);
            private
                .create(&snapshots)
                .map_err(ConsensusError::Snapshot)?;
            let log = LogStore::open(&log_folder(folder), &plan.entropy, plan.clock.clone())?;
            log.probe(&plan.clock, plan.timing.append_timeout())?;
            (log, snapshots)
        }
        Storage::Parts(disk, snapshots) => (on(Arc::clone(disk))?, snapshots.clone()),
    };
    let feeder = MachineAdapter::open(&snapshots, log.purged(), registry)
        .map_err(ConsensusError::Snapshot)?;
    Ok((log, feeder))
}

/// Lets the only voter lead again at once after a restart. No other member can be elected meanwhile.
async fn resume_as_only_voter(raft: &Raft, id: RaftId) -> Result<(), Fatal<RaftTypes>> {
    let is_only_voter = raft.with_raft_state(move |state| {
        let voters = state.membership_state.effective().voter_ids();
        // A learner may be the leader, and this member is then bound by its promise.
        state.vote_ref().leader_id().node_id == id && voters.eq([id])
    });
    if is_only_voter.await? {
        raft.trigger().elect(false).await?;
    }
    Ok(())
}

impl Consensus {
    /// Opens the stored state and starts Raft. A node whose store is new waits until it creates a cluster ([`Consensus::found`]) or
    /// joins one ([`Consensus::join`]).
    pub async fn start(plan: ConsensusPlan) -> Result<Self, ConsensusError> {
        let published = Published::new();
        let opening = plan.clone();
        let into = Arc::clone(&published);
        let opened = tokio::task::spawn_blocking(move || open(&opening, &into)).await;
        let (mut log, feeder) = opened.map_err(|error| ConsensusError::Restore {
            reason: error.to_string(),
        })??;
        let id = RaftId {
            node: plan.node,
            disk: log.disk_id(),
        };
        let restore = |error: &dyn std::fmt::Display| ConsensusError::Restore {
            reason: error.to_string(),
        };
        let voted = log.get_log_reader().await.read_vote().await;
        let is_pristine = voted.map_err(|error| restore(&error))?.is_none();
        let config = plan.timing.config(plan.snapshots).validate();
        let config = config.map_err(|error| ConsensusError::Timing {
            reason: error.to_string(),
        })?;
        let client_context = Arc::new(ClientContext {
            me: id,
            delays: Delays::new(plan.node, plan.clock.clone(), plan.timing.heartbeat),
            callers: plan.callers,
            clock: plan.clock,
            heartbeat: plan.timing.heartbeat,
            is_muted: AtomicBool::new(false),
            learners: Mutex::default(),
        });
        let temp_files = feeder.temp_files();
        let log_readers = log.readers();
        let network = Network(Arc::clone(&client_context));
        let raft = Raft::new(id, config.into(), network, log, feeder).await;
        let raft = raft.map_err(|error| restore(&error))?;
        let resumed = resume_as_only_voter(&raft, id).await;
        resumed.map_err(|error| restore(&error))?;
        let inner = Arc::new(Inner {
            id,
            raft,
            promise: Promise::new(client_context.clock.clone(), plan.timing.election_max),
            client_context,
            published,
            queue: Arc::default(),
            timing: plan.timing,
            snapshots: plan.snapshots,
            rules: plan.voters,
            abandoned_vote: Mutex::default(),
            foreign_peer: Mutex::default(),
            receiving: Semaphore::new(1),
            temp_files,
            log_readers,
            reconcile_voters: Notify::new(),
            may_shrink: AtomicBool::new(false),
            fatal: watch::Sender::new(None),
            is_pristine,
            is_founder: AtomicBool::new(false),
            is_shut_down: AtomicBool::new(false),
        });
        let handle = Self {
            inner,
            loops: Arc::default(),
        };
        handle.start_loops();
        Ok(handle)
    }

    /// Starts the background loops.
    fn start_loops(&self) {
        let raft = self.inner.raft.clone();
        let queue = Arc::clone(&self.inner.queue);
        self.loops.supervise("raft-batcher", move || {
            batcher::run(raft.clone(), Arc::clone(&queue))
        });
        self.spawn_loop("raft-watch", |this| async move { this.inner.watch().await });
        self.spawn_loop("raft-voters", |this| async move { this.reconcile().await });
        self.spawn_loop("raft-log-cutter", |this| async move {
            this.inner.compact_log().await;
        });
        self.spawn_loop("raft-stand", |this| async move {
            this.inner.pace_elections().await
        });
    }

    /// Spawns a background loop. Its handle shares the state but not the loops, which would otherwise keep themselves alive.
    fn spawn_loop<L>(&self, name: &'static str, run: fn(Self) -> L)
    where
        L: Future<Output = ()> + Send + 'static,
    {
        let inner = Arc::clone(&self.inner);
        self.loops.supervise(name, move || {
            run(Self {
                inner: Arc::clone(&inner),
                loops: Arc::default(),
            })
        });
    }

    /// Creates a cluster with this node as its only member, in the up state. Steps that a crash left incomplete are repeated.
    ///
    /// # Errors
    /// [`ControlError`]; and [`Refusal`] in the outcome of the first command that was refused.
    pub async fn found(
        &self,
        found: Found,
        about: MemberJoin,
        deadline: Deadline,
    ) -> Result<Result<(), Refusal>, ControlError> {
        let incarnation = Incarnation {
            node: about.node,
            boot: about.boot,
        };
        let members = std::collections::BTreeMap::from([(self.inner.id, Addresses::default())]);
        match self.inner.raft.initialize(members).await {
            Ok(()) | Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
            Err(error) => {
                return Err(ControlError::Fatal {
                    reason: error.to_string(),
                });
            }
        }
        self.read_point(deadline).await?;
        let up = Command::member_state(incarnation, MemberState::Joining, MemberState::Up);
        let commands = vec![Command::Found(found), Command::MemberJoin(about), up];
        for outcome in self.propose(commands, deadline).await? {
            match outcome {
                Outcome::Refused(Refusal::FoundedAlready) | Outcome::Applied(_) => {}
                Outcome::Refused(refusal) => return Ok(Err(refusal)),
                Outcome::Stale(_) => return Ok(Err(Refusal::OtherIncarnation)),
            }
        }
        Ok(Ok(()))
    }

    /// This member's Raft id.
    #[must_use]
    pub fn id(&self) -> RaftId {
        self.inner.id
    }

    /// This node's id.
    #[must_use]
    pub fn node(&self) -> NodeId {
        self.inner.id.node
    }

    /// Whether the store was new at the start, so that the node has to create or join a cluster.
    #[must_use]
    pub fn is_pristine(&self) -> bool {
        self.inner.is_pristine
    }

    /// From now on, reports to other nodes that this node is about to create a cluster.
    pub fn announce_founding(&self) {
        self.inner.is_founder.store(true, Ordering::SeqCst);
    }

    /// Whether this node is in a cluster, which includes having received log entries but not yet applied any.
    pub(super) fn own_membership_status(&self) -> JoinStatus {
        let has_log = self
            .inner
            .raft
            .metrics()
            .borrow_watched()
            .last_log_index
            .is_some();
        if !self.inner.is_pristine || has_log {
            JoinStatus::InOne
        } else if self.inner.is_founder.load(Ordering::SeqCst) {
            JoinStatus::Founds
        } else {
            JoinStatus::InNone
        }
    }

    /// The newest metadata that this node applied.
    #[must_use]
    pub fn view(&self) -> Arc<View> {
        self.inner.published.view()
    }

    /// Returns a non-member that addresses this node as a member under a former disk id. That means this node lost the disk and
    /// created a second cluster instead of rejoining the first. Both clusters serve, and neither sees the other's writes.
    #[must_use]
    pub fn foreign_node(&self) -> Option<NodeId> {
        let last_contact = *self.inner.foreign_peer.lock();
        // A leader sends such a message with every heartbeat, until its cluster has forgotten this node.
        let window_us = to_micros(self.inner.timing.election_max).saturating_mul(10);
        let is_recent = |at_us: u64| self.clock().boot_us().saturating_sub(at_us) < window_us;
        last_contact
            .filter(|(_, at_us)| is_recent(*at_us))
            .map(|(node, _)| node)
    }

    /// Subscribes to the index of the last log entry that is applied to the view.
    #[must_use]
    pub fn changes(&self) -> watch::Receiver<u64> {
        self.inner.published.changes()
    }

    /// The index of the last log entry that is applied to the view.
    #[must_use]
    pub fn applied_index(&self) -> u64 {
        self.inner.published.applied_index()
    }

    /// Waits until the view includes the log entry `index`.
    ///
    /// # Errors
    /// [`ControlError::Deadline`] if that takes too long.
    pub async fn wait_applied(&self, index: u64, deadline: Deadline) -> Result<(), ControlError> {
        let mut changes = self.changes();
        let left = self.clock().remaining(deadline);
        let reached = tokio::time::timeout(left, changes.wait_for(|applied| *applied >= index));
        match reached.await {
            Ok(Ok(_)) => Ok(()),
            _ => Err(ControlError::Deadline),
        }
    }

    /// The leader, as far as this node knows; `None` if this node is the leader but has no quorum, or a voter that has given it up.
    #[must_use]
    pub fn leader(&self) -> Option<NodeId> {
        let server = self.inner.raft.server_metrics();
        let server = server.borrow_watched();
        let leader = server.current_leader?;
        let is_gone = if leader == self.inner.id {
            self.is_without_quorum()
        } else {
            *self.inner.abandoned_vote.lock() == Some(server.vote)
        };
        (!is_gone).then_some(leader.node)
    }

    /// The term in which this node is the leader with a quorum, as far as it knows.
    #[must_use]
    pub fn leading(&self) -> Option<u64> {
        if self.is_without_quorum() {
            return None;
        }
        self.leads()
    }

    fn is_without_quorum(&self) -> bool {
        self.inner.client_context.is_muted.load(Ordering::SeqCst)
    }

    /// The term in which this node is the leader, with or without a quorum.
    pub(crate) fn leads(&self) -> Option<u64> {
        let server = self.inner.raft.server_metrics();
        let server = server.borrow_watched();
        let leads = server.state == ServerState::Leader;
        leads.then_some(server.vote.leader_id().term)
    }

    /// Waits until this node's role or the known leader changes, but no longer than `timeout`.
    pub(crate) async fn leadership_changed(&self, timeout: Duration) {
        let mut metrics = self.inner.raft.server_metrics();
        let known = metrics.borrow_watched().clone();
        let changed = metrics.wait_until(|now| {
            now.state != known.state || now.current_leader != known.current_leader
        });
        if let Ok(Err(_)) = tokio::time::timeout(timeout, changed).await {
            // Raft has stopped, and a caller's loop must not spin.
            tokio::time::sleep(timeout).await;
        }
    }

    /// Confirms this node's leadership with messages sent after this call, and waits until everything committed by then is applied
    /// here, which includes the logs of all earlier leaders. Returns that log index.
    pub(crate) async fn confirm_leadership(&self) -> Result<u64, ControlError> {
        let term = self.leads();
        let term = term.ok_or(ControlError::NotLeader { leader: None })?;
        let option =
            LinearizerOption::from(ReadPolicy::ReadIndex).with_wait_timeout(self.round_timeout());
        tokio::select! {
            biased;
            confirmed = self.inner.raft.ensure_linearizable(option) => match confirmed {
                Ok(read_point) => Ok(read_point.index()),
                Err(RaftError::APIError(_)) => Err(ControlError::NotLeader { leader: None }),
                Err(RaftError::Fatal(fatal)) => Err(ControlError::Fatal { reason: fatal.to_string() }),
            },
            // openraft would wait for a deposed leader's first entry until another leader has overwritten it.
            () = self.deposed(term) => Err(ControlError::NotLeader { leader: self.leader() }),
        }
    }

    /// Waits until this node is no longer the leader in this term.
    async fn deposed(&self, term: u64) {
        let mut metrics = self.inner.raft.server_metrics();
        let leads = |state, of: u64| state == ServerState::Leader && of == term;
        let over = metrics.wait_until(|server| !leads(server.state, server.vote.leader_id().term));
        if over.await.is_err() {
            std::future::pending::<()>().await; // Raft is stopping, and the caller has a deadline.
        }
    }

    /// Refuses all votes for the longest election timeout. Every vote that was requested earlier has been cast when this returns, so
    /// the next leadership confirmation would detect a new leader.
    pub(crate) async fn withhold_votes(&self) {
        self.inner.promise.renew_after_votes().await;
    }

    /// The Raft status as this node sees it.
    #[must_use]
    pub fn status(&self) -> RaftStatus {
        let metrics = self.inner.raft.metrics().borrow_watched().clone();
        let index = |id: Option<super::types::LogId>| id.map_or(0, |id| id.index);
        let membership = metrics.membership_config.membership();
        RaftStatus {
            id: self.inner.id,
            role: metrics.state.into(),
            term: metrics.current_term,
            leader: self.leader(),
            is_without_quorum: self.is_without_quorum(),
            last_index: metrics.last_log_index.unwrap_or(0),
            applied_index: self.applied_index(),
            snapshot_index: index(metrics.snapshot),
            purged_index: index(metrics.purged),
            voters: membership
                .voter_ids()
                .collect::<BTreeSet<_>>()
                .into_iter()
                .collect(),
            learners: membership.non_write_voter_ids().collect(),
            is_joint: membership.get_joint_config().len() > 1,
            millis_since_quorum_ack: unacknowledged(&metrics).map(to_millis),
            fatal: self.inner.fatal.borrow().clone(),
        }
    }

    /// Subscribes to the reason why Raft stopped permanently; the node must then stop.
    #[must_use]
    pub fn fatal(&self) -> watch::Receiver<Option<String>> {
        self.inner.fatal.subscribe()
    }

    pub(super) fn stopped(&self) -> Option<ControlError> {
        if self.inner.is_shut_down.load(Ordering::SeqCst) {
            return Some(ControlError::Unavailable);
        }
        let reason = self.inner.fatal.borrow().clone();
        reason.map(|reason| ControlError::Fatal { reason })
    }

    /// This node's clock.
    #[must_use]
    pub fn clock(&self) -> &Clock {
        &self.inner.client_context.clock
    }

    /// The heartbeat and election timing.
    #[must_use]
    pub fn timing(&self) -> RaftTiming {
        self.inner.timing
    }

    /// What is added to failure timeouts at the moment, because this node or a peer is slow.
    pub(crate) fn slack(&self) -> Duration {
        self.delays().slack()
    }

    /// How long a round of tenures, or a request for one, is waited for.
    pub(crate) fn round_timeout(&self) -> Duration {
        self.inner.timing.election_max + self.slack()
    }

    pub(crate) fn delays(&self) -> &Delays {
        &self.inner.client_context.delays
    }

    pub(crate) fn callers(&self) -> &Callers {
        &self.inner.client_context.callers
    }

    /// Handles another node's request of the kinds [`Kind::RaftAppend`], [`Kind::RaftVote`] and [`Kind::Forward`].
    ///
    /// # Errors
    /// [`Refused`], also for any other kind.
    pub async fn serve(&self, peer: NodeId, request: PeerMessage) -> Result<PeerMessage, Refused> {
        match request.kind {
            Kind::RaftAppend => self.inner.append(peer, request).await,
            Kind::RaftVote => self.inner.vote(peer, &request).await,
            Kind::Forward => self.handle_forward(peer, request).await,
            _ => Err(refuse(
                "raft_other_kind",
                "this is no question for consensus",
                "compare the versions of both nodes",
            )),
        }
    }

    /// Receives a snapshot that a peer sends over a stream of kind [`Kind::RaftSnapshot`].
    pub async fn serve_stream(
        &self,
        peer: NodeId,
        first: PeerMessage,
        stream: Box<dyn MessageStream>,
    ) {
        self.inner.receive_snapshot(peer, first, stream).await;
    }

    /// Stops Raft on this node, waits until it has closed its store, and fails the queued proposals.
    pub async fn shutdown(&self) {
        self.inner.is_shut_down.store(true, Ordering::SeqCst);
        self.loops.stop().await;
        self.inner.queue.close();
        if let Err(error) = self.inner.raft.try_shutdown().await {
            tracing::warn!(code = "raft_stop_failed", %error, "consensus did not shut down cleanly");
        }
        // openraft waits only for its main task.
        self.inner.log_readers.closed().await;
    }
}
