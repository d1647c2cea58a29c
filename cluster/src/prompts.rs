//! Connects the crate for prompts to this node's membership and entries.

use std::sync::Arc;

use futures::future::BoxFuture;
use ultrakv_actors::{ChildSpec, Deadline, Domain, DomainTag};
use ultrakv_cache::{BlockKey, INTERNAL_PREFIX};
use ultrakv_wire::NodeId;

use crate::block::{BlockLayout as _, BlockMover, BlockParts, NodeAvailability, domain_of};
use crate::deletion::stores::Stores;
use crate::domains::Tenant;
use crate::entry::{EntryAck, EntryError, EntrySlots, OnlyIf};
use crate::handle::ClusterHandle;
use crate::membership::layout::ClusterView;
use crate::membership::worker::worker;
use crate::prompt::{LocalView, NodeParts, Prompts};

const SCAN_COUNT: usize = 1_024;

struct Local {
    view: ClusterView,
    mover: Option<BlockMover>,
}

impl LocalView for Local {
    fn responds(&self, node: NodeId) -> bool {
        self.view.standing(node) <= NodeAvailability::Starting
    }

    fn domain(&self, tag: DomainTag) -> Option<Domain> {
        Some(domain_of(tag, self.view.domains.load().arena(tag)?))
    }

    fn send_chain<'a>(&'a self, node: NodeId, keys: &'a [BlockKey]) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            if let Some(mover) = &self.mover {
                mover.send_chain(node, keys).await;
            }
        })
    }
}

/// Creates a node's state for prompts.
pub(crate) fn new(
    stores: &Stores,
    blocks: &BlockParts,
    view: &ClusterView,
    mover: Option<BlockMover>,
) -> Arc<Prompts> {
    let local = &stores.local;
    Prompts::new(NodeParts {
        me: local.me,
        consensus: local.consensus.clone(),
        cache: local.cache.clone(),
        callers: Arc::clone(&blocks.callers),
        local: Arc::new(Local {
            view: view.clone(),
            mover,
        }),
        erased: Arc::clone(&stores.erased),
        clock: local.clock.clone(),
        entropy: local.entropy.clone(),
    })
}

/// The actor that maintains that state.
pub(crate) fn child(prompts: &Arc<Prompts>) -> ChildSpec {
    let prompts = Arc::clone(prompts);
    worker("prompts", "PromptActor", move || {
        let run = Arc::clone(&prompts).run();
        async move { match run.await {} }
    })
}

impl ClusterHandle {
    /// The reasons for misses, the capacity curve, and the retention and erasure of prompts.
    #[must_use]
    pub fn prompts(&self) -> &Arc<Prompts> {
        &self.inner.prompts
    }

    /// The service for which this cluster's gateway gave a salt to a model server.
    #[must_use]
    pub fn tenant(&self, cache_salt: &str) -> Option<Tenant> {
        self.inner.local.domains.load().tenant(cache_salt)
    }

    /// Deletes a domain's cached responses and conversations, and returns their number.
    ///
    /// # Errors
    /// If a slot cannot be read or written.
    pub async fn delete_own_entries(
        &self,
        domain: &Domain,
        deadline: Deadline,
    ) -> Result<usize, EntryError> {
        let entries = self.entries(EntryAck::DiskIfWorking);
        let mut deleted = 0;
        for slots in [EntrySlots::All, EntrySlots::Copies] {
            let mut next = Some(0);
            while let Some(cursor) = next {
                let (cursor, names) = entries
                    .scan((domain, slots), cursor, SCAN_COUNT, deadline)
                    .await?;
                let own = names
                    .iter()
                    .filter(|name| name.starts_with(INTERNAL_PREFIX));
                for names in Vec::from_iter(own).chunks(64) {
                    let deletions = names
                        .iter()
                        .map(|name| entries.delete(domain, name, OnlyIf::Always, deadline));
                    let existed = futures::future::try_join_all(deletions).await?;
                    deleted += existed.into_iter().filter(|existed| *existed).count();
                }
                next = Some(cursor).filter(|cursor| *cursor != 0);
            }
        }
        Ok(deleted)
    }
}
