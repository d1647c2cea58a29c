//! Retains prompts on the nodes that hold their blocks, and lets operators list, pin and release them.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use serde::{Deserialize, Serialize};
use ultrakv_actors::{Deadline, Domain, DomainTag, RetainError, RetainedPrompt};
use ultrakv_cache::{BlockAddress, BlockKey};
use ultrakv_cluster_protocol::metadata::MemberState;
use ultrakv_wire::NodeId;

use crate::Prompts;
use crate::message::{Key, Request, Response, VERSION_MIN, words};

/// The longest time for which a client can have a prompt retained after its last use.
pub const KEEP_MS_MAX: u64 = 24 * 3_600_000;
/// The most blocks of a chain in one request, which must fit a frame together with the attachments.
const REQUEST_BLOCKS_MAX: usize = 65_536;
/// The most chains that a node lists.
pub(crate) const LISTED_MAX: usize = 2_048;
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);
const INTERVAL: Duration = Duration::from_secs(1);
/// The table of retained blocks is saved whole, so the interval grows by a second for each multiple of this many.
const SAVED_BLOCKS_PER_SECOND: usize = 20_000;

/// A retained prompt.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct RetainedRow {
    /// The prompt's id, in hexadecimal.
    pub id: String,
    /// The service that is charged for it.
    pub service: String,
    /// The model's name.
    pub model: String,
    /// The tokens of its longest chain on one node.
    pub tokens: u64,
    /// How long it is retained after each use.
    pub ttl_s: u64,
    /// When it is released; none if it is pinned.
    pub until_unix_ms: Option<u64>,
}

/// The prompts that the cluster retains.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct RetainedList {
    /// The pinned prompts, and then those that are released last.
    pub prompts: Vec<RetainedRow>,
    /// The bytes that each service retains.
    pub bytes: BTreeMap<String, u64>,
    /// The members that did not respond.
    pub silent: Vec<NodeId>,
}

impl Prompts {
    pub(crate) async fn retain_here(
        &self,
        tag: DomainTag,
        prompt: RetainedPrompt,
        chains: &[Vec<Key>],
    ) -> Result<(), RetainError> {
        let (cache, view) = (&self.node.cache, self.node.consensus.view());
        let domain = self.node.local.domain(tag).ok_or(RetainError::NotCached)?;
        let part =
            |bytes: u64, parts: usize| bytes / u64::try_from(parts.max(1)).unwrap_or(u64::MAX);
        let quota = view
            .access()
            .quota(&prompt.service)
            .and_then(|it| it.pinned_bytes_max);
        // Without quotas, no service can take another's share.
        let share = || part(cache.retained_bytes_max(), view.services().iter().count());
        // A draining member passes its prompts on, and so its part of the quota.
        let members = view.members().present();
        let draining = members.filter(|(_, it)| it.state == MemberState::Draining);
        let parts = view.quota_parts().saturating_sub(draining.count());
        let bytes_max = quota.map_or_else(share, |bytes| part(bytes, parts));
        let key = |words: &Key| {
            words
                .map(u64::to_be_bytes)
                .as_flattened()
                .try_into()
                .map(BlockKey::from_bytes)
        };
        let keys = |chain: &Vec<Key>| Vec::from_iter(chain.iter().flat_map(key));
        let (chains, deadline) = (
            Vec::from_iter(chains.iter().map(keys)),
            self.node.clock.deadline(TIMEOUT),
        );
        cache
            .retain(&domain, prompt, &chains, bytes_max, deadline)
            .await
    }

    /// Releases what has expired or was purged, and saves the rest.
    pub(crate) async fn expire_retained(&self) -> Infallible {
        let (cache, mut unsaved_s, mut known) = (&self.node.cache, 0, Vec::new());
        loop {
            tokio::time::sleep(INTERVAL).await;
            self.publish_curve();
            let blocks = cache.expire_retained().await;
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

    /// Retains a chain on the holder of each block for `prompt.ttl_ms` after each use, and `attachments` on the last holder.
    ///
    /// # Errors
    /// [`RetainError`].
    pub async fn retain(
        self: &Arc<Self>,
        domain: &Domain,
        prompt: RetainedPrompt,
        chain: &[BlockAddress],
        holders: &[NodeId],
        attachments: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<(), RetainError> {
        let last = holders.last().filter(|_| holders.len() == chain.len());
        let last = *last.ok_or(RetainError::NotCached)?;
        let mut keys: BTreeMap<NodeId, Vec<Key>> = BTreeMap::new();
        for (node, address) in holders.iter().zip(chain) {
            keys.entry(*node).or_default().push(words(&address.key));
        }
        let parts = keys.iter().flat_map(|(node, keys)| {
            let parts = keys.chunks(REQUEST_BLOCKS_MAX).enumerate();
            parts.map(move |(index, keys)| (*node, index, keys.to_vec()))
        });
        let calls = Vec::from_iter(parts)
            .into_iter()
            .map(|(node, index, keys)| {
                let attached = attachments.iter().filter(|_| node == last && index == 0);
                let chains = attached
                    .map(|it| vec![words(&it.key)])
                    .chain([keys])
                    .collect();
                self.call(
                    node,
                    Request::Retain(domain.tag, prompt.clone(), chains),
                    deadline,
                )
            });
        // Parts that were retained stay so, since an earlier call may have promised them.
        join_all(calls)
            .await
            .into_iter()
            .try_for_each(|response| match response {
                Some(Response::Retained(refusal)) => refusal.map_or(Ok(()), Err),
                _ => Err(RetainError::Unavailable),
            })
    }

    /// The response of each member.
    async fn query_all(
        self: &Arc<Self>,
        request: &Request,
        deadline: Deadline,
    ) -> Vec<(NodeId, Option<Response>)> {
        let view = self.node.consensus.view();
        let members = view
            .members()
            .present()
            .filter(|(_, it)| it.versions.max >= VERSION_MIN);
        let deadline = deadline.min(self.node.clock.deadline(TIMEOUT / 4));
        join_all(members.map(|(node, _)| async move {
            match self.responds(node) {
                true => (node, self.call(node, request.clone(), deadline).await),
                false => (node, None),
            }
        }))
        .await
    }

    async fn change_prompt(
        self: &Arc<Self>,
        request: &Request,
        deadline: Deadline,
    ) -> (usize, Vec<NodeId>) {
        let (mut chains, mut silent) = (0, Vec::new());
        for (node, response) in self.query_all(request, deadline).await {
            match response {
                Some(Response::Changed(count)) => chains += count,
                _ => silent.push(node),
            }
        }
        (chains, silent)
    }

    /// Stops retaining a prompt, whose blocks stay until they are evicted. Returns the number of its chains, and the members that did
    /// not respond.
    pub async fn release_prompt(
        self: &Arc<Self>,
        id: u64,
        even_pinned: bool,
        deadline: Deadline,
    ) -> (usize, Vec<NodeId>) {
        self.change_prompt(&Request::Release(id, even_pinned), deadline)
            .await
    }

    /// Retains a retained prompt until an operator releases it. Returns the same as [`Self::release_prompt`].
    pub async fn pin_prompt(self: &Arc<Self>, id: u64, deadline: Deadline) -> (usize, Vec<NodeId>) {
        self.change_prompt(&Request::Pin(id), deadline).await
    }

    /// Lists the retained prompts.
    pub async fn retained_prompts(self: &Arc<Self>, deadline: Deadline) -> RetainedList {
        let (mut list, mut rows) = (RetainedList::default(), BTreeMap::<u64, RetainedRow>::new());
        for (node, response) in self.query_all(&Request::List, deadline).await {
            let Some(Response::Listed(chains, bytes)) = response else {
                list.silent.push(node);
                continue;
            };
            for (service, bytes) in bytes {
                *list.bytes.entry(service).or_default() += bytes;
            }
            for chain in chains {
                let prompt = chain.prompt;
                // The chain that is released last comes first.
                let row = rows.entry(prompt.id).or_insert_with(|| RetainedRow {
                    id: format!("{:016x}", prompt.id),
                    service: prompt.service,
                    model: prompt.model,
                    tokens: 0,
                    ttl_s: prompt.ttl_ms / 1_000,
                    until_unix_ms: chain.until_unix_ms,
                });
                row.tokens = row
                    .tokens
                    .max(u64::from(chain.blocks) * u64::from(prompt.block_tokens));
            }
        }
        list.prompts = rows.into_values().collect();
        list.prompts
            .sort_by_key(|row| std::cmp::Reverse(row.until_unix_ms.unwrap_or(u64::MAX)));
        list
    }
}
