//! This node's identity, metadata and cache: what the cluster's components all build on.

pub(crate) mod purge;
pub(crate) mod quotas;
mod services;
pub(crate) mod view;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use arc_swap::ArcSwap;
use ultrakv_actors::{BootId, CacheHandle, Clock, Entropy};
use ultrakv_cache::Quota;
use ultrakv_cluster_protocol::metadata::{Command, JobKind, MemberState, VersionRange, View};
use ultrakv_cluster_raft::Consensus;
use ultrakv_wire::{Incarnation, NodeId};

use crate::block::CopyGate;
use crate::domains::Domains;
use crate::entry::EntryHost;
use crate::network::transports::Transports;

/// The timeout for committing a proposal that a later pass would repeat.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(1);

pub(crate) struct LocalNode {
    pub(crate) me: NodeId,
    pub(crate) boot: BootId,
    /// The cluster versions at which this node serves.
    pub(crate) versions: VersionRange,
    /// Every service of the settings, and its share group when it has one.
    pub(crate) services: BTreeMap<String, Option<String>>,
    /// The services' quotas from the settings.
    pub(crate) quotas: BTreeMap<String, Quota>,
    /// Set once an attempt to make room in the full table of services has failed.
    pub(crate) has_refused_services: AtomicBool,
    pub(crate) consensus: Consensus,
    pub(crate) cache: CacheHandle,
    pub(crate) host: EntryHost,
    /// `None` on a standalone node.
    pub(crate) transports: Option<Arc<Transports>>,
    pub(crate) domains: Arc<ArcSwap<Domains>>,
    pub(crate) copies: Arc<CopyGate>,
    pub(crate) clock: Clock,
    pub(crate) entropy: Entropy,
}

impl LocalNode {
    /// Whether this is no standalone node.
    pub(crate) const fn is_member(&self) -> bool {
        self.transports.is_some()
    }

    pub(crate) const fn incarnation(&self) -> Incarnation {
        Incarnation {
            node: self.me,
            boot: self.boot,
        }
    }

    /// Whether the cluster has reached the version from which this node serves.
    pub(crate) const fn may_serve(&self, view: &View) -> bool {
        view.version() >= self.versions.min
    }

    pub(crate) fn other_members(&self) -> Vec<NodeId> {
        let view = self.consensus.view();
        let members = view.members().present().map(|(node, _)| node);
        members.filter(|node| *node != self.me).collect()
    }

    /// Whether this incarnation is up in the metadata.
    pub(crate) fn is_up(&self) -> bool {
        let view = self.consensus.view();
        let me = view.members().get(self.me);
        me.is_some_and(|me| me.boot == self.boot && me.state == MemberState::Up)
    }

    /// Whether this incarnation has been asked to drain.
    pub(crate) fn was_drained(&self) -> bool {
        let view = self.consensus.view();
        let started_unix_ms = view
            .members()
            .get(self.me)
            .map_or(0, |me| me.started_unix_ms);
        let mut jobs = view
            .jobs()
            .iter()
            .filter(|job| job.created_unix_ms >= started_unix_ms);
        jobs.any(|job| matches!(job.kind, JobKind::Drain { node, .. } if node == self.me))
    }

    /// Whether the memory folder is still to be restored.
    pub(crate) fn awaits_memory(&self) -> bool {
        self.cache
            .memory_folder()
            .is_some_and(|it| !it.is_restored())
    }

    /// Proposes commands. If they are not committed, a later pass proposes them again.
    pub(crate) async fn propose(&self, commands: Vec<Command>) {
        let deadline = self.clock.deadline(PROPOSE_TIMEOUT);
        match self.consensus.propose(commands, deadline).await {
            Ok(outcomes) => {
                for outcome in outcomes.iter().filter(|outcome| !outcome.is_applied()) {
                    tracing::debug!(?outcome, "a metadata update from this node had no effect");
                }
            }
            Err(error) => {
                tracing::debug!(%error, "failed to commit this node's metadata update; retrying");
            }
        }
    }
}
