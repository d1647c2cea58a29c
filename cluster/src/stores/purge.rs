//! Carries out purges on this node: frees the data of ended domains, and then confirms the purge.
//!
//! A purge is confirmed only once this node can serve none of its data.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::task::JoinHandle;
use ultrakv_actors::{DomainTag, RequestError};
use ultrakv_base::to_u64;
use ultrakv_cluster_protocol::metadata::{Command, PurgeConfirm, View};

use super::STEP_TIMEOUT;
use super::Stores;
use crate::domains::EndedDomain;
use crate::local::LocalNode;

/// The timeout for freeing one domain. The remainder is retried.
const FREE_TIMEOUT: Duration = Duration::from_secs(1);
/// The limit on purge results that are kept for their callers.
const REPORTS_MAX: usize = 1_024;

/// The data that a purge dropped on this node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Purged {
    pub(crate) blocks: u64,
    pub(crate) entries: u64,
}

/// The purges on this node. They survive restarts of the reconciler.
pub(crate) struct Purges {
    local: Arc<LocalNode>,
    stores: Arc<Stores>,
    /// What they dropped here, by domain and the generation that followed.
    pub(crate) purged: Mutex<BTreeMap<(String, u64), Purged>>,
    leftovers: Mutex<Leftovers>,
}

/// Ended domains that are still to be freed.
#[derive(Default)]
struct Leftovers {
    waiting: Vec<EndedDomain>,
    /// The task that frees the ended domains; at most one runs at a time.
    task: Option<JoinHandle<()>>,
}

impl Leftovers {
    fn is_idle(&self) -> bool {
        self.task.as_ref().is_none_or(JoinHandle::is_finished)
    }
}

impl Purges {
    pub(crate) fn new(stores: &Arc<Stores>) -> Self {
        Self {
            local: Arc::clone(&stores.local),
            stores: Arc::clone(stores),
            purged: Mutex::default(),
            leftovers: Mutex::default(),
        }
    }

    /// Whether nothing is left to be freed.
    pub(crate) fn are_finished(&self) -> bool {
        let leftovers = self.leftovers.lock();
        leftovers.waiting.is_empty() && leftovers.is_idle()
    }

    /// Applies the metadata's domains, and frees the ended ones in the background, so that a stuck shard does not delay slot handovers.
    pub(crate) fn follow_domains(self: &Arc<Self>, view: &View, is_leaving: bool) {
        let before = self.local.domains.load_full();
        let (mut now, ended) =
            before.follow(view.shared_services(), || self.local.cache.open_arena());
        now.are_served = self.local.may_serve(view);
        if let Some(disk) = self.local.cache.disk() {
            disk.set_domains(if is_leaving {
                BTreeMap::new()
            } else {
                now.tags()
            });
        }
        // Publish first, so that from here on this node's client APIs no longer address an old generation.
        self.local.domains.store(Arc::new(now));
        let mut leftovers = self.leftovers.lock();
        leftovers.waiting.extend(ended);
        if leftovers.is_idle() && !leftovers.waiting.is_empty() {
            leftovers.task = Some(tokio::spawn(Arc::clone(self).free_all()));
        }
    }

    /// Frees the pending domains. Those that time out wait for a later pass.
    async fn free_all(self: Arc<Self>) {
        let mut left = Vec::new();
        while left.is_empty() {
            let waiting = {
                let mut leftovers = self.leftovers.lock();
                if leftovers.waiting.is_empty() {
                    // Clear this under the lock, so that domains added from here on start a new task.
                    leftovers.task = None;
                    return;
                }
                std::mem::take(&mut leftovers.waiting)
            };
            for ended in waiting {
                match self.free(&ended).await {
                    Some(purged) => self.confirm(&ended, purged).await,
                    None => left.push(ended),
                }
            }
        }
        let mut leftovers = self.leftovers.lock();
        leftovers.waiting.append(&mut left);
        leftovers.task = None;
    }

    /// Drops the blocks and cached entries of a domain that goes on.
    pub(crate) async fn drop_computed(&self, tag: DomainTag) -> Result<Purged, RequestError> {
        let Some(arena) = self.local.domains.load().arena(tag) else {
            return Ok(Purged::default());
        };
        let entries = self
            .local
            .host
            .drop_cached(tag, self.local.clock.deadline(STEP_TIMEOUT))
            .await?;
        let blocks = self.local.cache.forget_arena(arena).await?;
        self.local
            .cache
            .release_retained(|_, _, domain, _| domain == tag)
            .await;
        Ok(Purged {
            blocks: to_u64(blocks),
            entries,
        })
    }

    /// Frees an ended domain; `None` if it did not finish in time.
    async fn free(&self, ended: &EndedDomain) -> Option<Purged> {
        let deadline = self.local.clock.deadline(FREE_TIMEOUT);
        let freed = self.local.cache.purge(ended.held.arena, deadline).await;
        let entries = self.local.host.retire(ended.held.tag, deadline).await;
        let is_saved = self.stores.save_disk_state(deadline).await;
        self.local
            .cache
            .release_retained(|_, _, domain, _| domain == ended.held.tag)
            .await;
        match (freed, entries) {
            _ if !is_saved => None,
            (Ok(freed), Ok(entries)) => Some(Purged {
                blocks: freed.blocks,
                entries,
            }),
            (Err(error), _) | (_, Err(error)) => {
                tracing::warn!(code = "purge_unfinished", %error, domain = ended.sharing.label(), "a purge is not finished yet");
                None
            }
        }
    }

    async fn confirm(&self, ended: &EndedDomain, purged: Purged) {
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
        let view = self.local.consensus.view();
        let waits = view
            .services()
            .keyring(&ended.sharing)
            .is_some_and(|keyring| {
                let mut waiting = keyring.waiting_for(generation);
                waiting.any(|incarnation| incarnation == self.local.incarnation())
            });
        if waits {
            self.local
                .propose(vec![Command::PurgeConfirm(PurgeConfirm {
                    sharing: ended.sharing.clone(),
                    generation,
                    incarnation: self.local.incarnation(),
                })])
                .await;
        }
    }
}
