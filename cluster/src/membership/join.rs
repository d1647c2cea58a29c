//! How a starting node enters its cluster: it founds one, joins one through its members, or resumes from its stored state.
//!
//! A node never founds a cluster twice, and never joins one that it was not told to join.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::watch;
use ultrakv_base::errors;
use ultrakv_cluster_protocol::metadata::{
    ClusterId, FieldName, Found, MemberJoin, MemberState, Outcome, Refusal, View,
};
use ultrakv_cluster_raft::ControlError;
use ultrakv_wire::NodeId;

use super::bootstrap::InitialMembers;
use super::version::ClusterTooOld;
use crate::local::LocalNode;
use crate::network::addresses::resolve;
use crate::plan::Origin;

/// The timeout of one attempt to enter the cluster.
pub(super) const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(3);

const ROLE_REFUSED: &str = "cluster.blocks_only is refused until every member is upgraded, and for a full member until it has left \
                            with `ultrakv node drain --leave`";

/// This incarnation's progress in entering its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The node has made no attempt to enter its cluster yet.
    Starting,
    /// The Raft store is empty, and the node has no cluster to join yet.
    Waiting,
    /// The node is trying to enter the cluster.
    Entering {
        /// Why the last attempt to enter the cluster failed, or what the node waits for.
        reason: String,
    },
    /// The node refuses its cluster, and must stop.
    TooOld(ClusterTooOld),
    /// The node is a member.
    Member,
    /// The node has left the cluster.
    Left,
}

/// This incarnation's way into its cluster, and its wish to step aside. It survives restarts of the reconciler.
pub(crate) struct Joining {
    pub(super) local: Arc<LocalNode>,
    /// This node's description, as it is sent when joining.
    pub(super) join_info: MemberJoin,
    pub(crate) origin: Mutex<Origin>,
    /// Set when this node founds a cluster whose other members are already running.
    pub(super) initial_members: OnceLock<InitialMembers>,
    /// The directory's limit in a cluster that this node founds.
    directory_bytes_max: u64,
    pub(crate) phase: watch::Sender<Phase>,
    /// Whether this node is about to stop, so that this incarnation must not be marked up again.
    pub(crate) stepping_aside: watch::Sender<bool>,
}

impl Joining {
    pub(crate) fn new(
        local: &Arc<LocalNode>,
        join_info: MemberJoin,
        origin: Origin,
        directory_bytes_max: u64,
    ) -> Self {
        Self {
            local: Arc::clone(local),
            join_info,
            origin: Mutex::new(origin),
            initial_members: OnceLock::new(),
            directory_bytes_max,
            phase: watch::Sender::new(Phase::Starting),
            stepping_aside: watch::Sender::new(false),
        }
    }

    /// Makes one attempt to enter the cluster, unless this incarnation is already registered.
    pub(super) async fn enter(&self, view: &View) {
        if self.refusal().is_some() {
            return;
        }
        let me = view.members().get(self.local.me);
        if let Some(me) = me.filter(|record| record.boot == self.local.boot) {
            let phase = if me.state == MemberState::Left {
                Phase::Left
            } else if self.local.may_serve(view) {
                Phase::Member
            } else {
                self.local.phase_before_raise(view)
            };
            self.set_phase(phase);
            return;
        }
        if *self.stepping_aside.borrow() {
            return;
        }
        let origin = self.origin.lock().clone();
        let tried = if self.local.consensus.is_pristine() {
            match origin {
                Origin::Found => self.found().await,
                Origin::FoundOrJoin(seeds) => self.found_or_join(&seeds).await,
                Origin::Join(seeds) => self.join(&seeds).await,
                Origin::Wait => {
                    self.set_phase(Phase::Waiting);
                    return;
                }
            }
        } else {
            self.rejoin(view, &origin).await
        };
        if let Err(reason) = tried
            && self.refusal().is_none()
        {
            tracing::warn!(
                code = "not_joined",
                reason,
                "this node has not joined its cluster yet; retrying"
            );
            self.set_phase(Phase::Entering { reason });
        }
    }

    /// Waits until this node learns that it was removed without a drain. It then has blocks, and hears of no more deletions
    /// until it has joined again.
    pub(crate) async fn forgotten(&self) {
        let mut phase = self.phase.subscribe();
        // The sender lives as long as `self`.
        let _ = phase
            .wait_for(|phase| *phase == Phase::Left && !self.local.was_drained())
            .await;
    }

    /// Why this node refuses its cluster, if it does.
    pub(crate) fn refusal(&self) -> Option<ClusterTooOld> {
        match *self.phase.borrow() {
            Phase::TooOld(error) => Some(error),
            _ => None,
        }
    }

    fn set_phase(&self, phase: Phase) {
        self.phase.send_if_modified(|known| {
            let is_changed = *known != phase;
            *known = phase;
            is_changed
        });
    }

    pub(super) async fn found(&self) -> Result<(), String> {
        let draw = self
            .local
            .entropy
            .draw()
            .map_err(|error| error.to_string())?;
        let found = Found {
            cluster: ClusterId(u128::from_le_bytes(draw)),
            version: self.local.versions.max,
            directory_bytes_max: self.directory_bytes_max,
            at_unix_ms: self.join_info.at_unix_ms,
        };
        let deadline = self.local.clock.deadline(ATTEMPT_TIMEOUT);
        let founded = self
            .local
            .consensus
            .found(found, self.join_info.clone(), deadline)
            .await;
        match founded {
            Ok(Ok(())) => Ok(()),
            Ok(Err(refusal)) => Err(refusal.to_string()),
            Err(error) => Err(error.to_string()),
        }
    }

    async fn join(&self, seeds: &[String]) -> Result<(), String> {
        let via = self.dial_seeds(seeds).await?;
        self.request_admission(&via).await
    }

    /// Returns the nodes that respond at these addresses, or why none does.
    pub(super) async fn dial_seeds(&self, seeds: &[String]) -> Result<Vec<NodeId>, String> {
        let transports = self
            .local
            .transports
            .as_ref()
            .ok_or("this node has no certificates to join a cluster with")?;
        let deadline = self.local.clock.deadline(ATTEMPT_TIMEOUT);
        // Dial all seeds concurrently, so that unresponsive ones do not use up the time for one that responds.
        let dialled = seeds.iter().map(|seed| async move {
            let addresses = resolve(seed).await.into_iter();
            let introduced = addresses.map(|address| transports.quic.introduce(address, deadline));
            (seed, join_all(introduced).await)
        });
        let mut via = Vec::new();
        let mut reasons = Vec::new();
        for (seed, introduced) in join_all(dialled).await {
            for introduced in introduced {
                match introduced {
                    Ok(node) => via.push(node),
                    Err(error) => reasons.push(format!("{seed}: {error}")),
                }
            }
        }
        if via.is_empty() {
            if reasons.is_empty() {
                reasons.push("no seed's name can be resolved".to_owned());
            }
            return Err(reasons.join("; "));
        }
        Ok(via)
    }

    /// Rejoins through the members in the existing store, and falls back to the seeds in case all of them have moved.
    async fn rejoin(&self, view: &View, origin: &Origin) -> Result<(), String> {
        let members = view.members().full().map(|(node, _)| node);
        let via: Vec<NodeId> = members.filter(|node| *node != self.local.me).collect();
        let rejoined = self.request_admission(&via).await;
        match (rejoined, origin) {
            (Err(_), Origin::Join(seeds)) if self.local.transports.is_some() => {
                self.join(seeds).await
            }
            // Resume a founding that a crash interrupted between the first vote and the `Found` command.
            (Err(_), Origin::Found) if view.cluster().is_none() => self.found().await,
            (Err(_), Origin::FoundOrJoin(seeds)) => match self.join(seeds).await {
                Err(_) if view.cluster().is_none() => self.found().await,
                joined => joined,
            },
            (rejoined, _) => rejoined,
        }
    }

    pub(super) async fn request_admission(&self, via: &[NodeId]) -> Result<(), String> {
        let deadline = self.local.clock.deadline(ATTEMPT_TIMEOUT);
        let joined = self
            .local
            .consensus
            .join(via, self.join_info.clone(), deadline)
            .await;
        let joined = joined.map_err(|error| match error {
            // This error describes a seed, not this node.
            ControlError::NotLeader { .. } => ControlError::Unavailable,
            error => error,
        });
        let joined = joined.map_err(|error| format!("{error} ({})", errors::hint(error.code())))?;
        match joined.outcome {
            Outcome::Applied(_) => {
                let applied = self
                    .local
                    .consensus
                    .wait_applied(joined.index, deadline)
                    .await;
                applied.map_err(|error| error.to_string())
            }
            Outcome::Refused(Refusal::Field {
                field: FieldName::Shard,
            }) if self.join_info.capacity.is_blocks_only() => Err(ROLE_REFUSED.to_owned()),
            Outcome::Refused(Refusal::VersionNotSpoken { version })
                if version < self.local.versions.min =>
            {
                let needed = self.local.versions.min;
                let error = ClusterTooOld { version, needed };
                self.set_phase(Phase::TooOld(error));
                Err(error.to_string())
            }
            Outcome::Refused(refusal) => Err(format!(
                "{}: {refusal} ({})",
                refusal.code(),
                errors::hint(refusal.code())
            )),
            // Another incarnation of this node registered in between; the next attempt sees it.
            Outcome::Stale(_) => {
                Err("another incarnation of this node registered first".to_owned())
            }
        }
    }
}
