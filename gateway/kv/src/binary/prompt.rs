//! The options that concern a whole prompt: its retention, its trace, and the reports from which misses are explained.

use serde::Deserialize;
use serde_json::json;
use ultrakv_actors::RetainedPrompt;
use ultrakv_cache::TTL_ADMITTED;
use ultrakv_cache::placement::Affinity;
use ultrakv_cluster::prompt::{PromptLookup, PromptStore, Ticket, hash_parts};
use ultrakv_cluster::{ClusterHandle, NodeId};
use ultrakv_gateway_core::edge::spans::Span;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_wire::client::{Item, KEYS_MAX, Kind};

use super::locate::Placement;
use super::namespace::Request;
use super::session::to_json;
use super::store::{NOT_STORED, STORED};
use crate::KvState;

/// The characters of a model's name that are kept with a retained prompt.
const MODEL_CHARS_MAX: usize = 128;

/// The option `prompt`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct PromptOptions {
    ticket: Option<String>,
    traceparent: Option<String>,
    /// `LOCATE`: the engine computes the prompt whatever is cached.
    too_slow: bool,
    /// `STORE`: the policy may not decline the blocks.
    pub(super) admit: bool,
    /// `STORE`: when the request began for which the blocks were computed.
    began_unix_ms: Option<u64>,
    /// `EXPECT`: how long to retain the chain; 0 releases it.
    pub(super) keep_ms: Option<u64>,
    /// `EXPECT`: more chains of the prompt follow.
    partial: bool,
}

impl Request {
    fn ticket(&self, cluster: &ClusterHandle) -> Option<Ticket> {
        cluster.prompts().read_ticket(self.prompt.ticket.as_ref()?)
    }

    fn tokens_of(&self, blocks: usize) -> u64 {
        u64::try_from(blocks).unwrap_or(0) * u64::from(self.tokens)
    }

    /// Whether the blocks' user was erased while they were computed.
    pub(super) fn is_erased(&self, cluster: &ClusterHandle) -> bool {
        let began = self.user.as_ref().zip(self.prompt.began_unix_ms);
        began.is_some_and(|(user, at)| cluster.prompts().is_erased_since(self.domain.tag, user, at))
    }

    /// The request's span in the caller's trace.
    pub(super) fn span(&self, kind: Kind) -> Option<Span> {
        let name = match kind {
            Kind::Load => "ultrakv.load",
            Kind::Store => "ultrakv.store",
            Kind::Expect => "ultrakv.keep",
            _ => "ultrakv.lookup",
        };
        let mut span = Span::under(self.prompt.traceparent.as_ref()?, name)?;
        if !self.items.is_empty() {
            span.set("ultrakv.blocks", self.items.len());
            span.set(
                "ultrakv.bytes",
                self.items
                    .iter()
                    .map(|item| item.length)
                    .fold(0, u64::saturating_add),
            );
        }
        Some(span)
    }

    /// Counts a lookup that asks for it, and has its miss explained. The chain goes on with the keys `unresolved`.
    pub(super) fn count_lookup(
        &self,
        cluster: &ClusterHandle,
        unresolved: &[&[u8]],
        found: &Placement,
        usable: usize,
    ) {
        let Some((service, model)) = &self.count_as else {
            return;
        };
        let wanted = self.blocks() + unresolved.len() - self.start;
        let hit = if self.prompt.too_slow { 0 } else { usable };
        cluster.count_lookup(
            service,
            model,
            (self.tokens_of(hit), self.tokens_of(wanted - hit)),
        );
        if !cluster.prompts().explains_misses() {
            return;
        }
        let mut lookup = PromptLookup::default();
        lookup.model.clone_from(model);
        lookup.space = self.space;
        lookup.block_tokens = self.tokens;
        lookup.cached = self.start + found.cached();
        lookup.usable = self.start + usable;
        lookup.hashes = self.hashes_with(unresolved);
        lookup.is_too_slow = self.prompt.too_slow;
        lookup.silent.clone_from(&found.silent);
        let mut end = self.start;
        for (node, blocks) in &found.holders {
            end += blocks;
            lookup.holders.push((end, *node));
        }
        cluster
            .prompts()
            .report_lookup(service, lookup, self.ticket(cluster));
    }

    /// Reports consecutive items that were offered to a node. Those without an outcome follow one that was declined.
    pub(super) fn report_store(
        &self,
        cluster: &ClusterHandle,
        node: Option<NodeId>,
        items: &[Item],
        outcomes: &[u8],
    ) {
        if !cluster.prompts().explains_misses() {
            return;
        }
        // A block is reported with its last part. Each part of an attachment is reported by itself.
        let ends_block = |item: &Item| (item.position() + 1).is_multiple_of(self.parts);
        let parts = if self.is_joined() { self.parts } else { 1 };
        let new = items.iter().zip(outcomes);
        let new = new.map(|(item, outcome)| u64::from(ends_block(item) && *outcome == STORED));
        let new_blocks = new.sum();
        let stored = outcomes.iter().take_while(|it| **it != NOT_STORED).count();
        let (stored, declined) = items.split_at(stored.min(items.len()));
        for (items, node) in [(stored, node), (declined, None)] {
            let Some(first) = items.iter().find(|item| ends_block(item)) else {
                continue;
            };
            let blocks = items.iter().filter(|item| ends_block(item)).count();
            let mut store = PromptStore::default();
            store.space = self.space;
            store.first = first.position() / self.parts;
            store.node = node;
            store.block_tokens = self.tokens;
            store.block_bytes = std::iter::repeat_n(first.length, parts).sum();
            store.ttl_ms = self.ttl_ms.filter(|ms| *ms != TTL_ADMITTED);
            store.new_blocks = node.map_or(0, |_| new_blocks);
            let hashes = self.hashes().get(store.first..store.first + blocks);
            store.hashes = hashes
                .filter(|_| self.attachments.is_empty())
                .unwrap_or_default()
                .to_vec();
            cluster.prompts().report_store(store);
        }
    }

    /// Serves an `EXPECT` with `keep_ms`, and responds with the prompt's id.
    pub(super) async fn retain(&self, state: &KvState, caller: &str) -> Result<Vec<u8>, Problem> {
        let (cluster, chain) = (&state.cluster, self.addresses());
        let ticket = self.ticket(cluster);
        let service = ticket.as_ref().map_or(caller, Ticket::service);
        let model = self.count_as.as_ref().map_or("", |(_, model)| model);
        let last = self
            .hashes()
            .last()
            .map(|hash| hash.to_le_bytes())
            .unwrap_or_default();
        let id = hash_parts(&[&last, service.as_bytes(), model.as_bytes()]);
        let response = to_json(&json!({"id": format!("{id:016x}")}));
        let Some(ttl_ms @ 1..) = self.prompt.keep_ms else {
            cluster
                .prompts()
                .release_prompt(id, false, self.deadline)
                .await;
            return Ok(response);
        };
        let mut prompt = RetainedPrompt::default();
        prompt.id = id;
        service.clone_into(&mut prompt.service);
        prompt.ttl_ms = ttl_ms;
        prompt.block_tokens = self.part_tokens();
        prompt.model = model
            .chars()
            .filter(|it| !it.is_control())
            .take(MODEL_CHARS_MAX)
            .collect();
        let mut attachments = Vec::new();
        for name in &self.attachments {
            let (addresses, found) = self.find_attachments(cluster, chain, name).await?;
            attachments.extend(
                self.last_attachments(&addresses, &found)
                    .take(KEYS_MAX / 2 / self.attachments.len()),
            );
        }
        let found = cluster
            .locate_chain(&self.domain, (chain, 0), Affinity::None, self.deadline)
            .await?;
        let outcome = cluster
            .prompts()
            .retain(
                &self.domain,
                prompt,
                chain,
                &found.holders,
                &attachments,
                self.deadline,
            )
            .await;
        if let Some(ticket) = ticket.filter(|_| outcome.is_err() || !self.prompt.partial) {
            cluster
                .prompts()
                .report_retention(&ticket, outcome.map(|()| self.tokens_of(self.blocks())));
        }
        Ok(outcome.map(|()| response)?)
    }
}
