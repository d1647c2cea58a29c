//! Connects the crate for prompts to this node's view of the cluster and its blocks.

use std::sync::Arc;

use futures::future::BoxFuture;
use ultrakv_actors::{ChildSpec, Domain, DomainTag};
use ultrakv_cache::BlockKey;
use ultrakv_wire::NodeId;

use crate::block::{BlockLayout as _, BlockMover, BlockParts, NodeAvailability, domain_of};
use crate::local::view::ClusterView;
use crate::prompt::{LocalView, NodeParts, Prompts};
use crate::stores::Stores;
use ultrakv_actors::supervise::worker;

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
    let earlier_erasures = || stores.user_erasures(&local.consensus.view());
    Prompts::new(NodeParts {
        me: local.me,
        boot: local.boot,
        consensus: local.consensus.clone(),
        cache: local.cache.clone(),
        callers: Arc::clone(&blocks.callers),
        local: Arc::new(Local {
            view: view.clone(),
            mover,
        }),
        erased: Arc::clone(&stores.erased),
        earlier_erasures: (!local.is_member()).then(earlier_erasures),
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
