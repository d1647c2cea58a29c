//! Retains prompts on the nodes that hold their blocks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use ultrakv_actors::{Deadline, Domain, DomainTag, RetainError, RetainedPrefix, RetainedPrompt};
use ultrakv_base::to_u64;
use ultrakv_cache::{BlockAddress, BlockKey};
use ultrakv_cluster_protocol::metadata::MemberState;
use ultrakv_wire::NodeId;

use crate::Prompts;
use crate::message::{Key, Request, Response, block_key, words};

/// The longest time for which a client can have a prompt retained after its last use.
pub const KEEP_MS_MAX: u64 = 24 * 3_600_000;
/// The most blocks of a chain in one request, which must fit a frame together with the attachments.
const REQUEST_BLOCKS_MAX: usize = 65_536;
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);
const INTERVAL: Duration = Duration::from_secs(1);
/// The table of retained blocks is saved whole, so the interval grows by a second for each multiple of this many.
const SAVED_BLOCKS_PER_SECOND: usize = 40_000;

/// One chain of a prompt that is to be retained.
#[derive(Clone, Copy, Debug, Default)]
pub struct PromptChain<'a> {
    /// The blocks, from the first on.
    pub blocks: &'a [BlockAddress],
    /// The node of each leading block.
    pub holders: &'a [NodeId],
    /// The attachments without which the chain cannot be loaded. The last holder has them.
    pub attachments: &'a [BlockAddress],
    /// The bytes of a block and of an attachment, if they are not stored yet and only their quota is to be reserved.
    pub reserved_bytes: Option<(u32, u32)>,
}

/// One member's part of a [`PromptChain`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ChainPart {
    domain: DomainTag,
    prompt: Arc<RetainedPrompt>,
    blocks: Vec<Key>,
    attachments: Vec<Key>,
    reserved_bytes: Option<(u32, u32)>,
}

impl Prompts {
    /// As [`Self::retain_prefix`].
    ///
    /// # Errors
    /// [`RetainError`], unless the whole chain is retained.
    pub async fn retain(
        self: &Arc<Self>,
        domain: &Domain,
        prompt: RetainedPrompt,
        chain: &[BlockAddress],
        holders: &[NodeId],
        attachments: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<(), RetainError> {
        let chain = PromptChain {
            blocks: chain,
            holders,
            attachments,
            reserved_bytes: None,
        };
        let kept = self.retain_prefix(domain, prompt, chain, deadline).await;
        kept.limit.map_or(Ok(()), Err)
    }

    /// Retains as much of a chain as its holders can, for `prompt.ttl_ms` after each use.
    pub async fn retain_prefix(
        self: &Arc<Self>,
        domain: &Domain,
        prompt: RetainedPrompt,
        chain: PromptChain<'_>,
        deadline: Deadline,
    ) -> RetainedPrefix {
        let prompt = Arc::new(prompt);
        let mut by_holder: BTreeMap<NodeId, Vec<(usize, Key)>> = BTreeMap::new();
        for (depth, (node, address)) in chain.holders.iter().zip(chain.blocks).enumerate() {
            by_holder
                .entry(*node)
                .or_default()
                .push((depth, words(&address.key)));
        }
        let mut calls = Vec::new();
        for (node, blocks) in &by_holder {
            for blocks in blocks.chunks(REQUEST_BLOCKS_MAX) {
                let is_last = blocks
                    .last()
                    .is_some_and(|(depth, _)| depth + 1 == chain.blocks.len());
                let attachments = if is_last { chain.attachments } else { &[] };
                let part = ChainPart {
                    domain: domain.tag,
                    prompt: Arc::clone(&prompt),
                    blocks: blocks.iter().map(|(_, key)| *key).collect(),
                    attachments: attachments.iter().map(|it| words(&it.key)).collect(),
                    reserved_bytes: chain.reserved_bytes,
                };
                calls.push(async move {
                    let kept = self.send_part(*node, part, deadline).await;
                    let (depth, _) = blocks.get(kept.blocks)?;
                    Some(RetainedPrefix::cut(*depth, kept.limit?))
                });
            }
        }
        let cuts = join_all(calls).await.into_iter().flatten();
        let held = chain.holders.len();
        let kept = match cuts.min_by_key(|cut| cut.blocks) {
            Some(cut) => cut,
            None if held == 0 || held < chain.blocks.len() => {
                RetainedPrefix::cut(held, RetainError::NotCached)
            }
            None => RetainedPrefix::whole(held),
        };
        let step = if chain.reserved_bytes.is_some() {
            "reserve"
        } else {
            "keep"
        };
        let code = kept.limit.map_or("ok", |limit| limit.code());
        metrics::counter!("ultrakv_retention_requests_total", "service" => prompt.service.clone(), "step" => step, "code" => code)
            .increment(1);
        kept
    }

    /// Renews those of these attachments that their chain's holders retain.
    pub async fn renew_attachments(
        self: &Arc<Self>,
        holders: &[NodeId],
        attachments: &[BlockAddress],
        deadline: Deadline,
    ) {
        let keys = Vec::from_iter(
            attachments
                .iter()
                .take(REQUEST_BLOCKS_MAX)
                .map(|it| words(&it.key)),
        );
        for node in BTreeSet::from_iter(holders) {
            self.call(*node, Request::Renew(keys.clone()), deadline)
                .await;
        }
    }

    async fn send_part(
        self: &Arc<Self>,
        node: NodeId,
        part: ChainPart,
        deadline: Deadline,
    ) -> RetainedPrefix {
        match self.call(node, Request::RetainPrefix(part), deadline).await {
            Some(Response::RetainedPrefix(kept)) => kept,
            _ => RetainedPrefix::cut(0, RetainError::Unavailable),
        }
    }

    pub(crate) async fn retain_part(&self, part: &ChainPart) -> RetainedPrefix {
        if self.is_about_to_leave() {
            return RetainedPrefix::cut(0, RetainError::Unavailable);
        }
        let Some(domain) = self.node.local.domain(part.domain) else {
            return RetainedPrefix::cut(0, RetainError::NotCached);
        };
        let cache = &self.node.cache;
        let quota = self.quota_here(&part.prompt.service);
        let deadline = self.node.clock.deadline(TIMEOUT);
        let retain = |keys: Vec<BlockKey>, reserved_bytes| async move {
            match reserved_bytes {
                Some(bytes) => {
                    cache.reserve_retained(&domain, &part.prompt.service, &keys, bytes, quota)
                }
                None => {
                    cache
                        .retain_prefix(&domain, &part.prompt, &keys, quota, deadline)
                        .await
                }
            }
        };
        let (block_bytes, attachment_bytes) = part.reserved_bytes.unzip();
        let kept = retain(part.blocks.iter().map(block_key).collect(), block_bytes).await;
        if kept.limit.is_some() {
            return kept;
        }
        for key in &part.attachments {
            if let Some(limit) = retain(vec![block_key(key)], attachment_bytes).await.limit {
                return RetainedPrefix::cut(0, limit);
            }
        }
        kept
    }

    /// Retains all of these chains or none.
    pub(crate) async fn retain_here(
        &self,
        tag: DomainTag,
        prompt: RetainedPrompt,
        chains: &[Vec<Key>],
    ) -> Result<(), RetainError> {
        let domain = self.node.local.domain(tag).ok_or(RetainError::NotCached)?;
        let quota = self.quota_here(&prompt.service);
        let chains = Vec::from_iter(
            chains
                .iter()
                .map(|chain| chain.iter().map(block_key).collect()),
        );
        let deadline = self.node.clock.deadline(TIMEOUT);
        self.node
            .cache
            .retain(&domain, prompt, &chains, quota, deadline)
            .await
    }

    /// The bytes that a service may retain on this node.
    fn quota_here(&self, service: &str) -> u64 {
        let view = self.node.consensus.view();
        let part = |bytes: u64, parts: usize| bytes / to_u64(parts.max(1));
        let Some(quota) = view
            .access()
            .quota(service)
            .and_then(|it| it.pinned_bytes_max)
        else {
            // Without quotas, no service can take another's share.
            return part(
                self.node.cache.retained_bytes_max(),
                view.services().iter().count(),
            );
        };
        // A draining member passes its prompts on, and so its part of the quota.
        let is_blocks_only = view.members().is_blocks_only(self.node.me);
        let sharing = view
            .members()
            .present()
            .filter(|(_, it)| it.capacity.is_blocks_only() == is_blocks_only);
        let draining = sharing.filter(|(_, it)| it.state == MemberState::Draining);
        part(
            quota,
            view.quota_parts_at(self.node.me)
                .saturating_sub(draining.count()),
        )
    }

    #[expect(clippy::as_conversions, reason = "a gauge is a float")]
    fn publish_retained(&self) {
        for (service, bytes) in self.node.cache.retained_bytes() {
            let quota = self
                .quota_here(&service)
                .min(self.node.cache.retained_bytes_max());
            let labels = [("service", service)];
            metrics::gauge!("ultrakv_retained_bytes", &labels).set(bytes as f64);
            metrics::gauge!("ultrakv_retained_limit_bytes", &labels).set(quota as f64);
        }
    }

    /// Releases what has expired or was purged, and saves the rest.
    pub(crate) async fn expire_retained(&self) -> ! {
        let cache = &self.node.cache;
        let mut unsaved_s = 0;
        let mut known = Vec::new();
        loop {
            tokio::time::sleep(INTERVAL).await;
            self.publish_curve();
            let blocks = cache.expire_retained().await;
            self.publish_retained();
            let view = self.node.consensus.view();
            let domains = view.services().iter().filter(|_| blocks > 0);
            let current =
                Vec::from_iter(domains.map(|(.., keyring)| keyring.tag(keyring.generation)));
            // The table is loaded only once the view has all services.
            if current != known {
                cache
                    .release_retained(|_, _, tag, _| blocks > 0 && !current.contains(&tag))
                    .await;
                known = current;
            }
            unsaved_s += 1;
            if let Some(disk) = cache
                .disk()
                .filter(|it| it.is_loaded() && unsaved_s > blocks / SAVED_BLOCKS_PER_SECOND)
            {
                disk.save_retained(self.node.clock.deadline(TIMEOUT)).await;
                unsaved_s = 0;
            }
        }
    }
}
