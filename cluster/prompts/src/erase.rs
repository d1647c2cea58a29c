//! Erases all that was stored under one `cache_salt`, or clears a service.
//!
//! Each is a record in the cluster's log of deletions, so a member that is down applies it when it returns. While a running member has
//! yet to apply an erasure, the user's blocks have other keys on all nodes, so that none is read.

use std::time::Duration;

use serde::Serialize;
use tokio::time::timeout;
use ultrakv_actors::{Deadline, DomainTag};
use ultrakv_cache::EffectiveDomain;
use ultrakv_cluster_protocol::metadata::DiskState;
use ultrakv_cluster_protocol::metadata::{Command, DeletedBlock, Erasure, MissedDeletions, View};
use ultrakv_cluster_raft::ControlError;
use ultrakv_wire::NodeId;

use crate::{Prompts, UncoveredEngine};

/// How long a call waits for a member whose disk tier is loading, before it names the member as pending.
const LOADING_WAIT: Duration = Duration::from_secs(2);

/// Why an erasure is not confirmed. Parts of the user's data may remain.
#[derive(Clone, Debug, thiserror::Error)]
#[error("the erasure is not confirmed: {0}")]
pub struct EraseError(pub String);

impl From<ControlError> for EraseError {
    fn from(error: ControlError) -> Self {
        Self(error.to_string())
    }
}

/// The result of an erasure.
#[derive(Clone, Debug, Serialize)]
pub struct ErasureReport {
    /// The cached responses and conversations that were deleted.
    pub entries: usize,
    /// The members that are down, or that have a disk that is loading, absent or failing. They finish the erasure when they can.
    pub pending_nodes: Vec<NodeId>,
    /// The former members that left without erasing their files.
    pub former_nodes: Vec<NodeId>,
    /// The blocks that were erased, counted on each node that had them. [`Prompts::add_coverage`] sets this and the next fields.
    pub blocks: usize,
    /// The members that have erased the user, but did not send their count.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub uncounted_nodes: Vec<NodeId>,
    /// The number of engines that have evicted the user's pages from their own caches.
    pub confirmed_engines: usize,
    /// The engines for which the erasure cannot vouch.
    pub uncovered_engines: Vec<UncoveredEngine>,
    /// The server's id of each engine that reports.
    #[serde(skip)]
    pub server_ids: Vec<String>,
    /// The position in the log of deletions that an engine must reach.
    #[serde(skip)]
    pub(crate) position: u64,
    #[serde(skip)]
    pub(crate) erasures: Vec<DeletedBlock>,
}

/// An erasure or a clearing that is committed.
struct Committed<'a> {
    /// Its position in the log, or a later one.
    position: u64,
    /// What stands for it in the members' lists, if it does not fit in a record.
    erasures: &'a [Erasure],
}

impl Committed<'_> {
    fn is_applied_by(&self, view: &View, node: NodeId) -> bool {
        let is_listed = |list: &MissedDeletions| {
            list.count().is_none() || list.erasures().any(|it| self.erasures.contains(&it))
        };
        let due = self.position.min(view.deletions_due(node));
        !view.missed_deletions(node).is_some_and(is_listed) && view.deletions_applied(node) >= due
    }
}

fn disk_state(view: &View, node: NodeId) -> Option<DiskState> {
    view.stores_of(node)?.disk
}

/// Whether a call may end although this member has yet to apply its record.
fn is_excused(view: &View, node: NodeId, has_waited: bool) -> bool {
    // Only a recorded erasure changes the user's keys, so that a running member cannot serve the blocks.
    let has_lost_records = !view.overflowed_domains(node).is_empty()
        || view
            .missed_deletions(node)
            .is_some_and(|list| list.count().is_none());
    let is_loading = disk_state(view, node) == Some(DiskState::Loading);
    let is_held_up = view.is_sick(node) || is_loading && has_waited;
    !view.members().is_alive(node) || is_held_up && !has_lost_records
}

impl Prompts {
    /// Erases the blocks that a service stored under a `cache_salt`, and those in any domain under the salts that stand for it on model
    /// servers. `delete_entries` deletes the rest. It returns when the bytes are gone from all stores that the report does not name.
    ///
    /// # Errors
    /// [`EraseError`]; repeating the call is safe.
    pub async fn erase(
        &self,
        service: &str,
        cache_salt: &str,
        server_salt: fn(&EffectiveDomain) -> String,
        delete_entries: impl Future<Output = Result<usize, String>>,
        deadline: Deadline,
    ) -> Result<ErasureReport, EraseError> {
        let record = || {
            let view = self.node.consensus.view();
            let Some((_, keyring)) = view.services().find(service) else {
                return Err(EraseError(format!("there is no service named {service:?}")));
            };
            let now_unix_ms = self.node.clock.unix().0;
            Ok(view.record_erasure(keyring, cache_salt, server_salt, now_unix_ms))
        };
        let first = record()?;
        let committed = self
            .commit(first.commands, &first.erasures, deadline)
            .await?;
        let entries = delete_entries.await.map_err(EraseError)?;
        // A member that cannot confirm must not keep the others from finishing.
        let _unconfirmed = self.await_members(&committed, self.soon(deadline)).await;
        // The second round finds what was being stored or backed up during the first, and compacts the logs after the deletions. Its
        // record replaces the first.
        let second = record()?;
        let committed = self
            .commit(second.commands, &second.erasures, deadline)
            .await?;
        let pending_nodes = self.await_members(&committed, deadline).await?;
        Ok(ErasureReport {
            entries,
            pending_nodes,
            former_nodes: self.node.consensus.view().unerased_members().to_vec(),
            blocks: 0,
            uncounted_nodes: Vec::new(),
            confirmed_engines: 0,
            uncovered_engines: Vec::new(),
            server_ids: Vec::new(),
            position: committed.position,
            erasures: second.erasures.iter().map(Into::into).collect(),
        })
    }

    /// Has every member drop a domain's blocks and cached entries. Returns the members that do some of that later.
    ///
    /// # Errors
    /// [`EraseError`]; repeating the call is safe.
    pub async fn clear(
        &self,
        domain: DomainTag,
        deadline: Deadline,
    ) -> Result<Vec<NodeId>, EraseError> {
        let clearing = [Erasure::clearing(domain)];
        let commands = vec![Command::record_clearing(domain)];
        let committed = self.commit(commands, &clearing, deadline).await?;
        self.await_members(&committed, deadline).await
    }

    /// A quarter of the time that is left.
    fn soon(&self, deadline: Deadline) -> Deadline {
        let clock = &self.node.clock;
        clock.deadline(clock.remaining(deadline) / 4)
    }

    async fn commit<'a>(
        &self,
        commands: Vec<Command>,
        erasures: &'a [Erasure],
        deadline: Deadline,
    ) -> Result<Committed<'a>, EraseError> {
        let consensus = &self.node.consensus;
        consensus.propose(commands, deadline).await?;
        let index = consensus.read_point(deadline).await?;
        consensus.wait_applied(index, deadline).await?;
        let position = consensus.view().deletions_end();
        Ok(Committed { position, erasures })
    }

    /// Waits until all members have applied a record or are excused. Returns those with a store that it has not reached.
    async fn await_members(
        &self,
        committed: &Committed<'_>,
        deadline: Deadline,
    ) -> Result<Vec<NodeId>, EraseError> {
        let clock = &self.node.clock;
        let loading_until = clock.deadline(LOADING_WAIT.min(clock.remaining(deadline) / 2));
        let mut changes = self.node.consensus.changes();
        loop {
            changes.mark_unchanged();
            let view = self.node.consensus.view();
            let has_waited = loading_until.passed(clock.now());
            let members = || view.members().present().map(|(node, _)| node);
            let is_behind = |node: &NodeId| !committed.is_applied_by(&view, *node);
            let mut behind = members().filter(is_behind);
            let Some(awaited) = behind.find(|node| !is_excused(&view, *node, has_waited)) else {
                let is_partial =
                    |node: &NodeId| disk_state(&view, *node) == Some(DiskState::Partial);
                return Ok(members()
                    .filter(|node| is_behind(node) || is_partial(node))
                    .collect());
            };
            let until = if has_waited { deadline } else { loading_until };
            let changed = timeout(clock.remaining(until), changes.changed()).await;
            if matches!(changed, Ok(Err(_))) || deadline.passed(clock.now()) {
                let why = format!("node {awaited} is still erasing");
                return Err(EraseError(why));
            }
        }
    }
}
