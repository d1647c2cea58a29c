//! Takes a cut of the cluster's entries, and keeps it for as long as a backup reads it.
//!
//! While all members hold new writes, no write that follows another can be in the cut without it. A transaction that is under way is
//! there as it would be after a crash: with its locks, and with the record that decides them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use ultrakv_actors::{Deadline, DomainTag};
use ultrakv_cache::{SLOT_COUNT, entry_slot};
use ultrakv_cluster_protocol::metadata::CUTS_SINCE;
use ultrakv_cluster_protocol::replica::{CopyEntry, Key};
use ultrakv_wire::NodeId;

use super::Archives;
use super::peer::{Request, unpack};
use super::{BackupError, RETRY_FOR};
use crate::entry::{CutId, CutStep};
use crate::local::LocalNode;

/// How long one attempt may hold writes, and for how long it waits for slots that are changing their owners.
const HOLD_TIMEOUT: Duration = Duration::from_secs(2);
const MOVES_TIMEOUT: Duration = Duration::from_millis(500);
const MOVES_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// The pause between attempts, in which writes go on.
const ATTEMPT_PAUSE: Duration = Duration::from_secs(1);
const RENEW_INTERVAL: Duration = Duration::from_secs(10);

/// The cluster's entries at one moment. The members free them when this is dropped.
pub struct Cut {
    cluster: Archives,
    pub(super) id: CutId,
    /// The member that has each slot.
    holders: BTreeMap<u16, NodeId>,
    _alive: oneshot::Sender<()>,
}

/// The members that take part in a cut.
#[derive(Clone)]
struct Members {
    local: Arc<LocalNode>,
    id: CutId,
    nodes: Vec<NodeId>,
}

impl Members {
    /// Takes a step on all of them, and returns the slots that it adds.
    async fn step(
        &self,
        step: CutStep,
        deadline: Deadline,
    ) -> Result<Vec<(u16, NodeId)>, BackupError> {
        let request = &Request::Cut(self.id, step);
        let ask = async |node: NodeId| {
            let response = self.local.ask_member(node, request, deadline).await?;
            let slots: Vec<u16> = unpack(node, &response)?;
            Ok(Vec::from_iter(slots.into_iter().map(|slot| (slot, node))))
        };
        let added = join_all(self.nodes.iter().copied().map(ask)).await;
        Ok(Result::<Vec<_>, BackupError>::from_iter(added)?.concat())
    }

    /// Renews the cut until `alive` is closed, and then ends it. A member that misses a step lets the cut expire.
    async fn keep(self, mut alive: oneshot::Receiver<()>) {
        let deadline = || self.local.clock.deadline(RENEW_INTERVAL);
        while timeout(RENEW_INTERVAL, &mut alive).await.is_err() {
            let _missed = self.step(CutStep::Renew, deadline()).await;
        }
        let _missed = self.step(CutStep::End, deadline()).await;
    }
}

fn unavailable(reason: &str) -> BackupError {
    BackupError::Unavailable(reason.to_owned())
}

impl Cut {
    /// Tries for as long as a failover may take.
    pub(super) async fn take(
        cluster: &Archives,
        domains: BTreeSet<DomainTag>,
    ) -> Result<Self, BackupError> {
        let clock = &cluster.local.clock;
        let until = clock.deadline(RETRY_FOR);
        loop {
            let cut = Self::attempt(cluster, domains.clone()).await;
            if cut.is_ok() || until.passed(clock.now()) {
                return cut;
            }
            sleep(ATTEMPT_PAUSE).await;
        }
    }

    async fn attempt(
        cluster: &Archives,
        domains: BTreeSet<DomainTag>,
    ) -> Result<Self, BackupError> {
        let local = &cluster.local;
        let view = local.consensus.view();
        if view.version() < CUTS_SINCE {
            return Err(unavailable("the upgrade of the members is not finished"));
        }
        let unserved = || unavailable("a slot has no owner that serves its entries");
        if view.slots().ownerless() > 0 {
            return Err(unserved());
        }
        let random = local
            .entropy
            .draw()
            .map_err(|error| unavailable(&error.to_string()))?;
        let full = view.members().full().map(|(node, _)| node);
        let members = Members {
            local: Arc::clone(local),
            id: CutId::from_le_bytes(random),
            nodes: full.filter(|node| view.members().is_alive(*node)).collect(),
        };
        // This changes nothing, and keeps a member that hangs from holding up the writes of the others.
        members
            .step(CutStep::End, local.clock.deadline(HOLD_TIMEOUT))
            .await?;
        let (alive, is_alive) = oneshot::channel();
        tokio::spawn(members.clone().keep(is_alive));
        let deadline = local.clock.deadline(HOLD_TIMEOUT);
        members.step(CutStep::Hold(domains), deadline).await?;
        let mut holders = BTreeMap::from_iter(members.step(CutStep::Add, deadline).await?);
        let moves_deadline = local.clock.deadline(MOVES_TIMEOUT);
        while holders.len() < usize::from(SLOT_COUNT) {
            if moves_deadline.passed(local.clock.now()) {
                return Err(unserved());
            }
            sleep(MOVES_POLL_INTERVAL).await;
            holders.extend(members.step(CutStep::Add, deadline).await?);
        }
        members.step(CutStep::Release, deadline).await?;
        Ok(Self {
            cluster: cluster.clone(),
            id: members.id,
            holders,
            _alive: alive,
        })
    }

    pub(super) fn holder(&self, slot: u16) -> Option<NodeId> {
        self.holders.get(&slot).copied()
    }

    /// Reads one entry.
    ///
    /// # Errors
    /// If the member that has its slot cannot be read.
    pub async fn get(&self, key: Key) -> Result<Option<CopyEntry>, BackupError> {
        let node = self.holder(entry_slot(&key.name));
        let node = node.ok_or_else(|| unavailable("a slot is missing"))?;
        let request = Request::CutEntry(self.id, key);
        unpack(node, &self.cluster.call_member(node, &request).await?)
    }
}

impl std::fmt::Debug for Cut {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cut")
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}
