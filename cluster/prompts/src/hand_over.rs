//! The last step of a drain: the members that have received the blocks of retained prompts retain them instead.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::join_all;
use ultrakv_actors::{DomainTag, RetainError, RetainedChain};
use ultrakv_cache::BlockKey;
use ultrakv_cluster_protocol::metadata::MemberState;

use crate::Prompts;
use crate::message::{Request, Response, VERSION_MIN, words};
use crate::retain::TIMEOUT;

/// The most chains that are offered at once.
const CHAINS_MAX: usize = 64;

impl Prompts {
    /// Starts handing over, once a drain has copied this node's blocks. Returns whether no retained prompt is left.
    pub fn begin_hand_over(&self) -> bool {
        self.is_handing_over.store(true, Ordering::SeqCst);
        self.node.cache.retained_paths(1).is_empty()
    }

    /// Offers the retained chains to the other members, until none is left or a member does not respond.
    pub(crate) async fn hand_over(self: &Arc<Self>) {
        while self.is_handing_over.load(Ordering::SeqCst) {
            let view = self.node.consensus.view();
            let me = view.members().get(self.node.me);
            if me.is_some_and(|me| me.state == MemberState::Up) {
                return self.is_handing_over.store(false, Ordering::SeqCst);
            }
            let paths = self.node.cache.retained_paths(CHAINS_MAX);
            let offers = paths.iter().map(|(chain, tag, keys)| async move {
                self.offer(chain, *tag, keys).await?;
                Some((*keys.last()?, chain.prompt.id))
            });
            let ended = BTreeSet::from_iter(join_all(offers).await.into_iter().flatten());
            self.node
                .cache
                .release_retained(|key, prompt, _, _| ended.contains(&(*key, prompt.id)))
                .await;
            if ended.len() < CHAINS_MAX {
                return;
            }
        }
    }

    /// Offers a chain to one member after another, until one that has its blocks retains it. `None` if the outcome is unknown.
    async fn offer(
        self: &Arc<Self>,
        chain: &RetainedChain,
        tag: DomainTag,
        keys: &[BlockKey],
    ) -> Option<()> {
        let (view, prompt) = (self.node.consensus.view(), &chain.prompt);
        let members = view.members().present().filter(|(node, it)| {
            it.state == MemberState::Up && it.versions.max >= VERSION_MIN && self.responds(*node)
        });
        let request = Request::Retain(tag, prompt.clone(), vec![keys.iter().map(words).collect()]);
        let mut reason = RetainError::NotCached;
        for node in Vec::from_iter(members.map(|(node, _)| node)) {
            let deadline = self.node.clock.deadline(TIMEOUT);
            match self.call(node, request.clone(), deadline).await? {
                Response::Retained(None) if chain.until_unix_ms.is_some() => return Some(()),
                Response::Retained(None) => {
                    let pinned = self.call(node, Request::Pin(prompt.id), deadline);
                    return pinned.await.map(drop);
                }
                Response::Retained(Some(error)) if error != RetainError::NotCached => {
                    reason = error
                }
                _ => {}
            }
        }
        tracing::warn!(
            prompt = format!("{:016x}", prompt.id),
            service = prompt.service,
            code = reason.code(),
            "no other member can keep a prompt of this drained node"
        );
        Some(())
    }
}
