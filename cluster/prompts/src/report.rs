//! Reports this node's lookups and stores to the observers, in batches, and counts the reasons that come back.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::broadcast;
use ultrakv_base::to_u64;
use ultrakv_cache::Now;
use ultrakv_wire::NodeId;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::Prompts;
use crate::message::{Request, Response};
use crate::miss::{Miss, MissReason};
use crate::observer::{Holders, Observer};
use crate::ticket::{PromptOutcome, Ticket};

/// The interval between batches, unless a gateway waits for a reason.
const INTERVAL: Duration = Duration::from_millis(100);
/// The interval at which an idle gateway asks for the models' names.
const IDLE_MS: u64 = 1_000;
const TIMEOUT: Duration = Duration::from_millis(500);
/// The most hashes in a batch, which must fit one frame. A report's other fields count as [`REPORT_HASHES`].
const HASHES_MAX: usize = 1 << 18;
const REPORT_HASHES: usize = 64;
/// The second observer has the history when the first fails.
const OBSERVERS: usize = 2;

/// Hashes some byte strings as one.
#[must_use]
pub fn hash_parts(parts: &[&[u8]]) -> u64 {
    parts
        .iter()
        .fold(0, |hash, part| xxh3_64_with_seed(part, hash))
}

/// Continues the hashes of a chain's prefixes with the names of more blocks. Unlike keys they do not depend on the model, only on `seed`.
pub fn extend_hashes(hashes: &mut Vec<u64>, seed: u64, names: &[&[u8]]) {
    let mut last = hashes.last().copied().unwrap_or(seed);
    hashes.extend(names.iter().map(|name| {
        last = xxh3_64_with_seed(name, last);
        last
    }));
}

/// A prompt that was looked up.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromptLookup {
    /// The model's name.
    pub model: String,
    /// A digest of the weights and the layout.
    pub space: u64,
    /// A hash of each prefix; see [`extend_hashes`].
    pub hashes: Vec<u64>,
    /// The tokens of one block.
    pub block_tokens: u32,
    /// The leading blocks that were cached.
    pub cached: usize,
    /// Those of them that have the attachments that a load needs.
    pub usable: usize,
    /// Whether the engine computes them nonetheless.
    pub is_too_slow: bool,
    /// The nodes that hold them, each with the depth at which its part ends.
    pub holders: Vec<(usize, NodeId)>,
    /// The nodes that did not respond.
    pub silent: Vec<NodeId>,
    /// What the engine has added. It is not sent while a member runs a release that cannot read it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub engine: Option<EngineLookup>,
}

/// What only the engine knows of a prompt.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineLookup {
    /// The leading blocks that its own cache has.
    pub local_blocks: usize,
    /// The tokens after the last block, which it always computes.
    pub tail_tokens: u32,
}

impl PromptLookup {
    /// The leading blocks that the engine's own cache has.
    pub(crate) fn local(&self) -> usize {
        self.engine
            .map_or(0, |it| it.local_blocks.min(self.hashes.len()))
    }
}

/// Consecutive blocks of a prompt that were stored or declined.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromptStore {
    /// As [`PromptLookup::space`].
    pub space: u64,
    /// The blocks' hashes; none for attachments.
    pub hashes: Vec<u64>,
    /// The depth of the first block.
    pub first: usize,
    /// The tokens of one block.
    pub block_tokens: u32,
    /// The bytes of one block.
    pub block_bytes: u64,
    /// How many of the blocks were not cached before.
    pub new_blocks: u64,
    /// The node that has them; `None` if they were declined.
    pub node: Option<NodeId>,
    /// Their time to live.
    pub ttl_ms: Option<u64>,
}

/// Reports with their times, on the sender's clock.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Batch {
    pub(crate) lookups: Vec<(u64, PromptLookup)>,
    pub(crate) stores: Vec<(u64, PromptStore)>,
    pub(crate) sent_ms: u64,
    /// The time since the sender's first report.
    pub(crate) reporting_ms: u64,
}

impl Batch {
    pub(crate) fn hashes(&self) -> usize {
        let stored = self.stores.iter().map(|(_, it)| it.hashes.len());
        stored
            .chain(self.lookups.iter().map(|(_, it)| it.hashes.len()))
            .sum()
    }
}

#[derive(Debug, Default)]
pub(crate) struct Queue {
    batch: Batch,
    /// The service and the ticket of each lookup.
    owners: Vec<(String, Option<Ticket>)>,
    hashes: usize,
}

impl Prompts {
    /// The responding members that have run for longest, and so have the longest history.
    pub(crate) fn observers(&self) -> Vec<NodeId> {
        let view = self.node.consensus.view();
        let members = view.members().present();
        let members = members.filter(|(node, _)| self.responds(*node));
        let mut members = Vec::from_iter(members.map(|(node, it)| (it.started_unix_ms, node)));
        members.sort_unstable();
        Vec::from_iter(members.into_iter().map(|(_, node)| node).take(OBSERVERS))
    }

    pub(crate) fn responds(&self, node: NodeId) -> bool {
        node == self.node.me || self.node.local.responds(node)
    }

    /// Applies a batch, as an observer.
    pub(crate) fn observe(&self, batch: &Batch) -> Response {
        let view = self.node.consensus.view();
        let now = self.node.clock.now();
        let members = view
            .members()
            .present()
            .filter(|(node, _)| self.responds(*node));
        let holders =
            members.map(|(node, it)| (node, hash_parts(&[&it.boot.to_u128().to_le_bytes()])));
        let holders: Holders = holders.collect();
        let shape = self.shape();
        let mut observer = self.observer.lock();
        if observer.is_none() && !(batch.lookups.is_empty() && batch.stores.is_empty()) {
            *observer = Some(Observer::new(self.node.cache.bytes_max(), batch, now));
        }
        let observed = observer
            .as_mut()
            .map(|it| (it.observe(batch, &holders, shape, now), it.models(now)));
        let (misses, models) = observed.unwrap_or_default();
        Response::Observed(misses, models)
    }

    /// Queues a report, unless the queue is full.
    fn enqueue(&self, hashes: usize, is_urgent: bool, add: impl FnOnce(&mut Queue, u64)) -> bool {
        let mut queue = self.queue.lock();
        if queue.hashes + hashes + REPORT_HASHES > HASHES_MAX {
            return false;
        }
        queue.hashes += hashes + REPORT_HASHES;
        add(&mut queue, self.node.clock.now().0);
        if is_urgent || queue.hashes > HASHES_MAX / 2 {
            self.urgent.notify_one();
        }
        true
    }

    pub(crate) async fn send_reports(self: &Arc<Self>) -> ! {
        let mut first = None;
        let mut sent = None::<Now>;
        loop {
            let _due = tokio::time::timeout(INTERVAL, self.urgent.notified()).await;
            let mut queue = std::mem::take(&mut *self.queue.lock());
            let now = self.node.clock.now();
            let is_due = sent.is_none_or(|sent| now.since_ms(sent) >= IDLE_MS);
            if queue.hashes > 0 {
                queue.batch.reporting_ms = now.since_ms(*first.get_or_insert(now));
            } else if !(is_due && self.wants_models.load(Ordering::Relaxed)) {
                continue;
            }
            queue.batch.sent_ms = now.0;
            sent = Some(now);
            let batch = Arc::new(queue.batch);
            let mut misses = self.query_observers(&batch).await.into_iter();
            for ((_, lookup), (service, ticket)) in batch.lookups.iter().zip(queue.owners) {
                let miss = misses.next().unwrap_or_else(|| unexplained(lookup));
                self.conclude(&service, &lookup.model, ticket, miss);
            }
        }
    }

    /// Returns the first observer's reasons, or else the second's.
    async fn query_observers(self: &Arc<Self>, batch: &Arc<Batch>) -> Vec<Miss> {
        let deadline = self.node.clock.deadline(TIMEOUT);
        let calls = Vec::from_iter(self.observers().into_iter().map(|observer| {
            let prompts = Arc::clone(self);
            let request = Request::Observe(Arc::clone(batch));
            tokio::spawn(async move { prompts.call(observer, request, deadline).await })
        }));
        for call in calls {
            if let Ok(Some(Response::Observed(misses, models))) = call.await {
                self.models.store(Arc::new(models));
                return misses;
            }
        }
        Vec::new()
    }

    fn conclude(self: &Arc<Self>, service: &str, model: &str, ticket: Option<Ticket>, miss: Miss) {
        let Some((ticket, text)) = ticket.and_then(|it| it.text.map(|text| (it, text))) else {
            return self.count_miss(service, model, &miss);
        };
        let miss = miss.refined(text);
        self.count_miss(ticket.service(), model, &miss);
        let outcome = PromptOutcome {
            miss: Some(miss),
            ..PromptOutcome::default()
        };
        self.notify(&ticket, outcome);
    }
}

fn unexplained(lookup: &PromptLookup) -> Miss {
    let tokens = |blocks: usize| to_u64(blocks) * u64::from(lookup.block_tokens);
    let hit = lookup.usable.max(lookup.local());
    let missed = lookup.hashes.len().saturating_sub(hit);
    Miss::of(tokens(hit), MissReason::Unknown, tokens(missed))
}

impl Prompts {
    /// Sets whether this node reports lookups and stores. At first it does not.
    pub fn set_explains_misses(&self, explains: bool) {
        self.explains.store(explains, Ordering::Relaxed);
    }

    /// Whether this node reports lookups and stores.
    #[must_use]
    pub fn explains_misses(&self) -> bool {
        self.explains.load(Ordering::Relaxed)
    }

    /// Has the missed tokens of a lookup explained and counted, in the background.
    pub fn report_lookup(
        self: &Arc<Self>,
        service: &str,
        mut lookup: PromptLookup,
        ticket: Option<Ticket>,
    ) {
        lookup.model.truncate(lookup.model.floor_char_boundary(256));
        if self.traces.receiver_count() > 0 {
            let _no_recorder = self.traces.send(lookup.clone());
        }
        let size = lookup.hashes.len() + 8 * (lookup.holders.len() + lookup.silent.len());
        let is_urgent = ticket.is_some();
        let mut report = Some((lookup, ticket));
        self.enqueue(size, is_urgent, |queue, at| {
            if let Some((lookup, ticket)) = report.take() {
                queue.batch.lookups.push((at, lookup));
                queue.owners.push((service.to_owned(), ticket));
            }
        });
        if let Some((lookup, ticket)) = report {
            self.conclude(service, &lookup.model, ticket, unexplained(&lookup));
        }
    }

    /// Adds a store to the history, in the background.
    pub fn report_store(&self, mut store: PromptStore) {
        store.block_bytes = store
            .block_bytes
            .next_multiple_of(self.node.cache.page_bytes().into());
        let add = |queue: &mut Queue, at, store| queue.batch.stores.push((at, store));
        self.enqueue(store.hashes.len(), false, |queue, at| add(queue, at, store));
    }

    /// The lookups that this node reports from now on.
    #[must_use]
    pub fn follow_lookups(&self) -> broadcast::Receiver<PromptLookup> {
        self.traces.subscribe()
    }

    /// Whether engines look up the prompts of a model whose name matches. The first calls say no.
    pub fn is_looked_up(&self, is_match: impl Fn(&str) -> bool) -> bool {
        if !self.wants_models.load(Ordering::Relaxed) {
            self.wants_models.store(true, Ordering::Relaxed);
        }
        self.models.load().iter().any(|model| is_match(model))
    }
}
