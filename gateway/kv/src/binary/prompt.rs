//! The options that concern a whole prompt: its retention, its trace, and the reports from which misses are explained.

use serde::Deserialize;
use ultrakv_actors::Clock;
use ultrakv_base::to_u64;
use ultrakv_cache::{Now, TTL_ADMITTED};
use ultrakv_cluster::prompt::{EngineLookup, PromptLookup, PromptStore, Ticket};
use ultrakv_cluster::{ClusterHandle, ModelSavings, NodeId};
use ultrakv_gateway_core::edge::spans::Span;
use ultrakv_wire::client::{Item, Kind};

use super::checkpoint::Tails;
use super::hold::HoldOptions;
use super::locate::Placement;
use super::namespace::Request;
use super::store::Outcome;

/// Version 2 adds `engine`, `prefix` and `reserve`, version 3 `hold` and `late`, version 4 `spans` and `tails`, version 5 `began`, and
/// version 6 `disk`, and `reported` with the request `REPORT`.
pub(super) const OPTIONS_VERSION: u32 = 6;

/// When a request began, as two durations that the client has measured on one clock.
#[derive(Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields)]
struct Began {
    /// From the response to the connection's `HELLO`. No delay on the network makes this too late, but the clocks may drift apart.
    after_hello_ms: i64,
    /// Until this frame was sent. No drift makes this too late, but a delay may.
    ago_ms: u64,
}

/// The option `prompt`.
#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct PromptOptions {
    ticket: Option<String>,
    traceparent: Option<String>,
    /// `LOCATE`: the engine computes the prompt whatever is cached.
    pub(super) too_slow: bool,
    /// `LOCATE`: the engine reports the tokens that it loads and computes, so the lookup does not count them.
    reported: bool,
    /// `STORE`: the policy may not decline the blocks.
    pub(super) admit: bool,
    /// `STORE`: when the request began for which the blocks were computed.
    began: Option<Began>,
    /// The same from a client of 0.3.0, by its wall clock.
    began_unix_ms: Option<u64>,
    /// That time on this node's monotonic clock; `None` if it was before the node started, or is not given.
    #[serde(skip)]
    pub(super) began_at: Option<Now>,
    /// `EXPECT`: how long to retain the chain; 0 releases it.
    pub(super) keep_ms: Option<u64>,
    /// `EXPECT`: more chains of the prompt follow.
    pub(super) partial: bool,
    /// `EXPECT`: it is no error if only a prefix is retained.
    pub(super) prefix: bool,
    /// `EXPECT`: the bytes of a part of a block and of an attachment, if the chain is not stored yet.
    pub(super) reserve: Option<(u32, u32)>,
    /// `LOCATE`: what the engine has or computes whatever is cached.
    pub(super) engine: Option<EngineLookup>,
    /// `EXPECT`: how much of the chain the engine holds.
    pub(super) hold: Option<HoldOptions>,
    /// `STORE`: the request has ended, so the blocks must not have been deleted since it began.
    pub(super) late: bool,
    /// `LOCATE`, `EXPECT`: for each attachment, the last blocks of which a turn needs it. A lookup with them is a turn's.
    pub(super) spans: Vec<usize>,
    /// `LOCATE`: the positions inside blocks at which a turn could resume.
    pub(super) tails: Option<Tails>,
    /// `LOCATE`: the response says how long the hit would take on this node's disks.
    pub(super) disk: bool,
}

impl PromptOptions {
    pub(super) const fn has_began(&self) -> bool {
        self.began.is_some() || self.began_unix_ms.is_some()
    }

    /// Sets `began_at` to the earliest time that the options allow, on a connection whose `HELLO` was served at `hello_at`.
    pub(super) fn locate_began(&mut self, hello_at: Now, clock: &Clock) {
        let began_ms = match (self.began, self.began_unix_ms) {
            (Some(began), _) => {
                let by_hello = hello_at.0.checked_add_signed(began.after_hello_ms);
                by_hello.min(clock.now().0.checked_sub(began.ago_ms))
            }
            (None, Some(began_unix_ms)) => {
                let (now, unix) = clock.now_and_unix();
                now.0.saturating_add(began_unix_ms).checked_sub(unix.0)
            }
            (None, None) => None,
        };
        self.began_at = began_ms.map(Now);
    }
}

impl Request {
    pub(super) fn ticket(&self, cluster: &ClusterHandle) -> Option<Ticket> {
        cluster.prompts().read_ticket(self.prompt.ticket.as_ref()?)
    }

    pub(super) fn tokens_of(&self, blocks: usize) -> u64 {
        to_u64(blocks) * u64::from(self.tokens)
    }

    /// Whether the blocks' user was erased, or their tenant cleared, while they were computed.
    pub(super) fn is_erased(&self, cluster: &ClusterHandle) -> bool {
        if self.tenant.as_ref().is_some_and(|tenant| tenant.is_cleared) {
            return true;
        }
        let user = self.user.as_ref().filter(|_| self.prompt.has_began());
        let began = self.prompt.began_at;
        user.is_some_and(|user| {
            cluster
                .prompts()
                .is_erased_since(self.domain.tag, user, began)
        })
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
        if self.is_encoder_output {
            self.count_encoder_lookup(usable == wanted);
            return;
        }
        let service = self.tenant.as_ref().map_or(service, |it| &it.service);
        let mut savings = ModelSavings {
            service: service.clone(),
            model: model.clone(),
            ..ModelSavings::default()
        };
        if !self.prompt.reported {
            let engine = self.prompt.engine.unwrap_or_default();
            let local = engine.local_blocks.saturating_sub(self.start);
            let hit = if self.prompt.too_slow { 0 } else { usable };
            savings.hit_tokens = self.tokens_of(hit.saturating_sub(local));
            savings.missed_tokens = self.tokens_of(wanted.saturating_sub(hit.max(local)));
        }
        cluster.admin().count_savings(&savings);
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
        lookup.engine = self.prompt.engine;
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

    /// An item is of use only if it is whole. An engine reports one that it skips by a lookup with `too_slow`.
    fn count_encoder_lookup(&self, is_whole: bool) {
        if self.prompt.too_slow {
            metrics::counter!("ultrakv_encoder_skips_total").increment(1);
            return;
        }
        let result = if is_whole { "hit" } else { "miss" };
        metrics::counter!("ultrakv_encoder_lookups_total", "result" => result).increment(1);
    }

    /// Reports consecutive items that were offered to a node. Those without an outcome follow one that was declined.
    pub(super) fn report_store(
        &self,
        cluster: &ClusterHandle,
        node: Option<NodeId>,
        items: &[Item],
        outcomes: &[Outcome],
    ) {
        if self.is_encoder_output || !cluster.prompts().explains_misses() {
            return;
        }
        // A block is reported with its last part. Each part of an attachment is reported by itself.
        let ends_block = |item: &Item| (item.position() + 1).is_multiple_of(self.parts);
        let parts = if self.is_joined() { self.parts } else { 1 };
        let new = items.iter().zip(outcomes);
        let new =
            new.map(|(item, outcome)| u64::from(ends_block(item) && *outcome == Outcome::Stored));
        let new_blocks = new.sum();
        let stored = outcomes
            .iter()
            .take_while(|it| **it != Outcome::NotStored)
            .count();
        let (stored, declined) = items.split_at(stored.min(items.len()));
        for (items, node) in [(stored, node), (declined, None)] {
            let Some(first) = items.iter().find(|item| ends_block(item)) else {
                continue;
            };
            let blocks = items.iter().filter(|item| ends_block(item)).count();
            let mut store = PromptStore {
                space: self.space,
                first: first.position() / self.parts,
                node,
                block_tokens: self.tokens,
                block_bytes: std::iter::repeat_n(first.length, parts).sum(),
                ttl_ms: self.ttl_ms.filter(|ms| *ms != TTL_ADMITTED),
                new_blocks: node.map_or(0, |_| new_blocks),
                ..PromptStore::default()
            };
            if self.attachments.is_empty()
                && let Some(hashes) = self.hashes().get(store.first..store.first + blocks)
            {
                store.hashes = hashes.to_vec();
            }
            cluster.prompts().report_store(store);
        }
    }
}
