//! Carries out purges on this node: frees the data of ended domains, and then confirms the purge.
//!
//! A purge is confirmed only once this node can serve none of its data.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use ultrakv_cluster_protocol::metadata::{Command, PurgeConfirm, View};

use super::{Reconciler, ReconcilerShared};
use crate::domains::Ended;

/// The time for freeing one domain; what is left is tried again.
const FREE_WITHIN: Duration = Duration::from_secs(1);
/// Reports of purges that are kept for who asked.
const REPORTS_MAX: usize = 1_024;

/// What a purge dropped on this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Purged {
    pub(crate) blocks: u64,
    pub(crate) entries: u64,
}

/// Domains that ended and are to be freed, whichever life of the director saw them end.
#[derive(Default)]
pub(crate) struct Leftovers {
    waiting: Vec<Ended>,
    /// Who frees them; at most one at a time.
    task: Option<JoinHandle<()>>,
}

impl Leftovers {
    /// Whether nothing is left to be freed.
    pub(crate) fn is_empty(&self) -> bool {
        self.waiting.is_empty() && self.is_idle()
    }

    fn is_idle(&self) -> bool {
        self.task.as_ref().is_none_or(JoinHandle::is_finished)
    }
}

impl Reconciler {
    /// Takes in the domains of the metadata, and has those freed that ended. Nobody waits for that here: a shard that is stuck
    /// takes its time, and slots may have to change hands meanwhile.
    pub(super) fn follow_domains(&self, view: &View) {
        let directed = &self.directed;
        let before = directed.domains.load_full();
        let (now, ended) = before.follow(view.shared_services(), || directed.cache.open_arena());
        if let Some(disk) = directed.cache.disk() {
            disk.set_domains(now.tags());
        }
        // Published first: from here on nothing of an old generation is named by this node's doors.
        directed.domains.store(Arc::new(now));
        let mut leftovers = directed.leftovers.lock();
        leftovers.waiting.extend(ended);
        if leftovers.is_idle() && !leftovers.waiting.is_empty() {
            leftovers.task = Some(tokio::spawn(free_all(Arc::clone(directed))));
        }
    }
}

/// Frees what waits. What could not be freed in time waits for another turn.
async fn free_all(directed: Arc<ReconcilerShared>) {
    let mut left = Vec::new();
    while left.is_empty() {
        let waiting = {
            let mut leftovers = directed.leftovers.lock();
            if leftovers.waiting.is_empty() {
                // Under the lock, so that whatever comes from here on is taken up by another.
                leftovers.task = None;
                return;
            }
            std::mem::take(&mut leftovers.waiting)
        };
        for ended in waiting {
            match directed.free(&ended).await {
                Some(purged) => directed.confirm(&ended, purged).await,
                None => left.push(ended),
            }
        }
    }
    let mut leftovers = directed.leftovers.lock();
    leftovers.waiting.append(&mut left);
    leftovers.task = None;
}

impl ReconcilerShared {
    /// Frees a domain that ended; nothing when that was not done in time.
    async fn free(&self, ended: &Ended) -> Option<Purged> {
        let deadline = self.clock.deadline(FREE_WITHIN);
        let freed = self.cache.purge(ended.held.arena, deadline).await;
        let entries = self.host.retire(ended.held.tag, deadline).await;
        let is_saved = self.save_disk_state(deadline).await;
        match (freed, entries) {
            _ if !is_saved => None,
            (Ok(freed), Ok(entries)) => Some(Purged {
                blocks: freed.blocks,
                entries,
            }),
            (Err(error), _) | (_, Err(error)) => {
                tracing::warn!(%error, domain = ended.sharing.label(), "a purge is not finished yet");
                None
            }
        }
    }

    async fn confirm(&self, ended: &Ended, purged: Purged) {
        let Some(generation) = ended.next else {
            return;
        };
        tracing::info!(
            domain = ended.sharing.label(),
            generation,
            blocks = purged.blocks,
            entries = purged.entries,
            "domain purged"
        );
        {
            let mut reports = self.purged.lock();
            while reports.len() >= REPORTS_MAX {
                reports.pop_first();
            }
            reports.insert((ended.sharing.label(), generation), purged);
        }
        let view = self.consensus.view();
        let waits = view
            .services()
            .keyring(&ended.sharing)
            .is_some_and(|keyring| {
                let mut waiting = keyring.waiting_for(generation);
                waiting.any(|life| life == self.life())
            });
        if waits {
            self.propose(vec![Command::PurgeConfirm(PurgeConfirm {
                sharing: ended.sharing.clone(),
                generation,
                life: self.life(),
            })])
            .await;
        }
    }
}
