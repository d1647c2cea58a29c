//! Simulates a trace, with and without the cache's prefetcher, on a small node whose peers hold all other blocks. It reports
//! where requests find their blocks, how long they wait, and how much was fetched in vain.
//!
//! # Model
//! A request arrives, queues for a fixed time, and then reads its chain. Remote blocks arrive over one FIFO link, so prefetches
//! delay the demand fetches behind them. A request waits until its last remote block has arrived and the rest is computed. Every
//! block ever computed is held by some peer.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use ultrakv_base::{to_u64, to_usize};
use ultrakv_cache::policy::price;
use ultrakv_cache::prefetch::{
    Arrival, BlockLocation, BySource, Demand, FetchOutcome, LinkId, PrefetchConfig, PrefetchEffect,
    PrefetchEvent, PrefetchStats, Prefetcher, Source, Wanted,
};
use ultrakv_cache::{ArenaId, BlockAddress, BlockKey, Now, PolicyKind, Setup, Ticket};

use crate::cache::{Cache, Cost};
use crate::replay::ratio;
use crate::trace::{Request, Trace};

#[doc(hidden)]
#[deprecated = "use `NodeConfig`"]
pub use self::NodeConfig as Place;

const ARENA: ArenaId = ArenaId(0);
const LINK: LinkId = LinkId(0);

/// Interval between the prefetcher's ticks, in milliseconds.
const TICK_MS: u64 = 1_000;

/// Parameters of the simulated node, its link and its model.
#[derive(Clone, Copy, Debug)]
pub struct NodeConfig {
    /// The eviction policy.
    pub kind: PolicyKind,
    /// Capacity in blocks.
    pub capacity: usize,
    /// Bytes of a block.
    pub block_bytes: u64,
    /// Microseconds before the first byte of a load.
    pub latency_us: u64,
    /// Link bandwidth in bytes per microsecond.
    pub bandwidth: u64,
    /// Microseconds to compute a token at the start of a text.
    pub token_us: u64,
    /// Milliseconds that a request is queued before it is served.
    pub queue_ms: u64,
    /// The prefetcher's configuration; `None` disables prefetching.
    pub prefetch: Option<PrefetchConfig>,
}

impl NodeConfig {
    /// Returns a node that holds `capacity` blocks of a model with 128 KiB per token, has a 25 Gbit/s link, and computes 10 000
    /// tokens per second.
    pub fn new(capacity: usize, block_tokens: u32) -> Self {
        Self {
            kind: PolicyKind::LRU,
            capacity,
            block_bytes: u64::from(block_tokens) << 17,
            latency_us: 500,
            bandwidth: 3_125,
            token_us: 100,
            queue_ms: 100,
            prefetch: None,
        }
    }

    /// Enables prefetching with the default configuration for this cache size.
    #[must_use]
    pub fn with_prefetch(self) -> Self {
        let bytes = to_u64(self.capacity) * self.block_bytes;
        Self {
            prefetch: Some(PrefetchConfig::of_bytes(bytes)),
            ..self
        }
    }
}

/// The statistics of one reason for prefetching: request arrival, read-ahead or session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct SourceReport {
    /// The number of blocks that were requested for prefetching.
    pub asked_blocks: u64,
    /// Fraction of the prefetched blocks that were used, among those with a known outcome.
    pub accuracy: f64,
    /// The fraction of the needed remote blocks that were prefetched for this reason (arrival, read-ahead or session).
    pub coverage: f64,
    /// Fraction of the used blocks that arrived in time.
    pub timeliness: f64,
    /// Blocks that prefetches evicted and that were requested again.
    pub polluted_blocks: u64,
    /// Bytes that were prefetched but not used.
    pub wasted_bytes: u64,
}

/// The result of a replay: where requests found their blocks.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct Report {
    /// Blocks requested.
    pub blocks: u64,
    /// Blocks found in this node's memory, without a gap from the root.
    pub here: u64,
    /// Blocks that were remote when their request was served.
    pub there: u64,
    /// Blocks that had to be computed.
    pub computed: u64,
    /// Mean wait of a request after it left the queue, in milliseconds.
    pub wait_ms_mean: f64,
    /// The median wait after leaving the queue, among requests that reuse at least one block.
    pub wait_ms_median: f64,
    /// Bytes transferred over the link.
    pub link_bytes: u64,
    /// Bytes that were prefetched but not used.
    pub wasted_bytes: u64,
    /// Statistics by the reason for prefetching: request arrival, read-ahead or session.
    pub sources: BySourceReport,
}

/// A report for each reason for prefetching: request arrival, read-ahead and session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub struct BySourceReport {
    /// Prefetches on request arrival.
    pub arrival: SourceReport,
    /// Read-ahead in a chain.
    pub read_ahead: SourceReport,
    /// Prefetches for sessions that are expected to continue.
    pub session: SourceReport,
}

impl Report {
    /// Returns the fraction of requested blocks that were found in this node's memory.
    pub fn here_ratio(&self) -> f64 {
        ratio(self.here, self.blocks)
    }
}

/// Replays a trace on a node.
pub fn replay(trace: &Trace, config: &NodeConfig) -> Report {
    let mut node = Node::new(trace, config);
    for (number, request) in trace.requests.iter().enumerate() {
        node.schedule(request.at_ms * 1_000, SimEvent::Arrives(number));
        let served_us = (request.at_ms + config.queue_ms) * 1_000;
        node.schedule(served_us, SimEvent::IsServed(number));
    }
    let first_ms = trace.requests.first().map_or(0, |request| request.at_ms);
    let last_ms = trace.requests.last().map_or(0, |request| request.at_ms);
    if config.prefetch.is_some() {
        let ticks = (first_ms..=last_ms).step_by(to_usize(TICK_MS));
        ticks.for_each(|at_ms| node.schedule(at_ms * 1_000, SimEvent::Tick));
    }
    while let Some(((at_us, _), event)) = node.events.pop_first() {
        node.now_us = at_us;
        node.handle(event);
    }
    node.report()
}

enum SimEvent {
    Arrives(usize),
    IsServed(usize),
    FetchCompleted(Ticket, Vec<Wanted>, u64),
    Tick,
}

struct Node<'a> {
    trace: &'a Trace,
    config: &'a NodeConfig,
    cache: Cache,
    prefetcher: Option<Prefetcher>,
    /// Blocks that have been computed on any node.
    computed: BTreeSet<BlockKey>,
    /// Arrival time of each block that is being prefetched, in microseconds.
    in_flight: BTreeMap<BlockKey, u64>,
    link_free_us: u64,
    link_bytes: u64,
    now_us: u64,
    events: BTreeMap<(u64, u64), SimEvent>,
    scheduled: u64,
    waits_us: Vec<u64>,
    waits_of_reuse_us: Vec<u64>,
    report: Report,
}

impl<'a> Node<'a> {
    fn new(trace: &'a Trace, config: &'a NodeConfig) -> Self {
        let mut cache = Cache::new(
            config.kind,
            &Setup::default(),
            config.capacity,
            1,
            Cost::Blocks,
        );
        cache.take_evicted();
        Self {
            trace,
            config,
            cache,
            prefetcher: config.prefetch.map(Prefetcher::new),
            computed: BTreeSet::new(),
            in_flight: BTreeMap::new(),
            link_free_us: 0,
            link_bytes: 0,
            now_us: 0,
            events: BTreeMap::new(),
            scheduled: 0,
            waits_us: Vec::new(),
            waits_of_reuse_us: Vec::new(),
            report: Report::default(),
        }
    }

    fn schedule(&mut self, at_us: u64, event: SimEvent) {
        self.scheduled += 1;
        self.events.insert((at_us, self.scheduled), event);
    }

    fn handle(&mut self, event: SimEvent) {
        match event {
            SimEvent::Arrives(number) => {
                let arrival = Arrival {
                    arena: ARENA,
                    chain: self.chain(number),
                    block_tokens: self.trace.block_tokens,
                    session: None,
                };
                self.notify(PrefetchEvent::Arrived(arrival));
            }
            SimEvent::IsServed(number) => self.serve(number),
            SimEvent::FetchCompleted(ticket, blocks, requested_us) => {
                self.complete_fetch(ticket, &blocks, requested_us)
            }
            SimEvent::Tick => self.notify(PrefetchEvent::Tick),
        }
    }

    fn chain(&self, number: usize) -> Vec<BlockAddress> {
        let request = self.trace.requests.get(number);
        let chain = request
            .into_iter()
            .flat_map(|request| keys(self.trace, request));
        chain.map(|key| BlockAddress { key, run: key }).collect()
    }

    fn held(&self, block: &BlockAddress) -> BlockLocation {
        if self.cache.holds(block) {
            BlockLocation::Here
        } else if self.computed.contains(&block.key) {
            BlockLocation::There {
                link: LINK,
                bytes: self.config.block_bytes,
            }
        } else {
            BlockLocation::Nowhere
        }
    }

    fn notify(&mut self, event: PrefetchEvent) {
        let Some(prefetcher) = &mut self.prefetcher else {
            return;
        };
        let mut effects = Vec::new();
        prefetcher.handle(event, Now(self.now_us / 1_000), &mut effects);
        for effect in effects {
            match effect {
                PrefetchEffect::Locate { ticket, blocks, .. } => {
                    let held = blocks.iter().map(|block| self.held(block)).collect();
                    self.notify(PrefetchEvent::Located { ticket, held });
                }
                PrefetchEffect::Fetch { ticket, blocks, .. } => {
                    let done_us = self.load(to_u64(blocks.len()));
                    for wanted in &blocks {
                        self.in_flight.insert(wanted.address.key, done_us);
                    }
                    let completion = SimEvent::FetchCompleted(ticket, blocks, self.now_us);
                    self.schedule(done_us, completion);
                }
            }
        }
    }

    /// Queues a load of `blocks` blocks on the link, and returns when it completes.
    fn load(&mut self, blocks: u64) -> u64 {
        let bytes = blocks * self.config.block_bytes;
        self.link_bytes += bytes;
        let begins_us = self.link_free_us.max(self.now_us);
        self.link_free_us = begins_us + bytes / self.config.bandwidth;
        self.link_free_us + self.config.latency_us
    }

    fn complete_fetch(&mut self, ticket: Ticket, blocks: &[Wanted], requested_us: u64) {
        let mut outcomes = Vec::new();
        for wanted in blocks {
            let key = wanted.address.key;
            self.in_flight.remove(&key);
            outcomes.push(if self.cache.holds(&wanted.address) {
                FetchOutcome::Known
            } else {
                let depth = to_usize(wanted.depth);
                match self
                    .cache
                    .bring(self.trace, &wanted.address, wanted.parent.as_ref(), depth)
                {
                    true => FetchOutcome::Stored {
                        bytes: self.config.block_bytes,
                    },
                    false => FetchOutcome::Failed,
                }
            });
        }
        let elapsed_us = self.now_us - requested_us;
        self.notify(PrefetchEvent::Landed {
            ticket,
            landings: outcomes,
            elapsed_us,
        });
        self.notify_evicted();
    }

    fn notify_evicted(&mut self) {
        for key in self.cache.take_evicted() {
            let bytes = self.config.block_bytes;
            self.notify(PrefetchEvent::Evicted { key, bytes });
        }
    }

    fn serve(&mut self, number: usize) {
        let blocks = self.chain(number);
        let held = blocks.iter().map(|block| self.held(block));
        let mut found: Vec<BlockLocation> = held
            .take_while(|held| *held != BlockLocation::Nowhere)
            .collect();
        let here = found
            .iter()
            .take_while(|held| **held == BlockLocation::Here)
            .count();
        // Local blocks after a gap become usable once the gap is fetched, so the whole reachable prefix counts.
        let reached = found.len();
        let mut demand_blocks = 0;
        let mut ready_us = self.now_us;
        for (block, held) in blocks.iter().zip(&found) {
            match (held, self.in_flight.get(&block.key)) {
                (BlockLocation::Here | BlockLocation::Nowhere, _) => {}
                (BlockLocation::There { .. }, Some(at_us)) => ready_us = ready_us.max(*at_us),
                (BlockLocation::There { .. }, None) => demand_blocks += 1,
            }
        }
        if demand_blocks > 0 {
            let done_us = self.load(demand_blocks);
            ready_us = ready_us.max(done_us);
        }
        let tokens = u64::from(self.trace.block_tokens);
        let left = u32::try_from((blocks.len() - reached) * to_usize(tokens)).unwrap_or(u32::MAX);
        let cost = price::recompute_cost(left, to_u64(reached) * tokens);
        let compute_us = whole_us(f64::from(cost) * ratio(self.config.token_us, 1));
        let wait_us = ready_us - self.now_us + compute_us;
        self.waits_us.push(wait_us);
        if reached > 0 {
            self.waits_of_reuse_us.push(wait_us);
        }
        let there = found
            .iter()
            .filter(|held| **held != BlockLocation::Here)
            .count();
        self.report.blocks += to_u64(blocks.len());
        self.report.here += to_u64(here);
        self.report.there += to_u64(there);
        self.report.computed += to_u64(blocks.len() - reached);
        self.computed.extend(blocks.iter().map(|block| block.key));
        found.truncate(reached);
        self.notify(PrefetchEvent::Demanded(Demand {
            arena: ARENA,
            blocks,
            found,
            is_whole: true,
            read_ahead_blocks_max: None,
        }));
        if left > 0 {
            self.notify(PrefetchEvent::Computed {
                tokens: left,
                before: to_u64(reached) * tokens,
                elapsed_us: compute_us,
            });
        }
        if let Some(request) = self.trace.requests.get(number) {
            self.cache.serve(self.trace, request);
        }
        self.notify_evicted();
    }

    fn report(mut self) -> Report {
        let stats = self.prefetcher.as_ref().map(Prefetcher::stats);
        let stats = stats.copied().unwrap_or_default();
        let waits = self.waits_us.iter();
        let all_us: u64 = waits.sum();
        self.waits_of_reuse_us.sort_unstable();
        let middle = self.waits_of_reuse_us.get(self.waits_of_reuse_us.len() / 2);
        let wasted = Source::ALL.map(|source| stats.by_source.of(source).wasted_bytes);
        Report {
            wait_ms_mean: ratio(all_us, 1_000 * to_u64(self.waits_us.len())),
            wait_ms_median: ratio(middle.copied().unwrap_or(0), 1_000),
            link_bytes: self.link_bytes,
            wasted_bytes: wasted.iter().sum(),
            sources: sources(&stats),
            ..self.report
        }
    }
}

fn sources(stats: &PrefetchStats) -> BySourceReport {
    let BySource {
        arrival,
        read_ahead,
        session,
    } = BySource::make(|source| {
        let tally = stats.by_source.of(source);
        SourceReport {
            asked_blocks: tally.asked_blocks,
            accuracy: tally.accuracy(),
            coverage: stats.coverage(source),
            timeliness: tally.timeliness(),
            polluted_blocks: tally.polluted_blocks,
            wasted_bytes: tally.wasted_bytes,
        }
    });
    BySourceReport {
        arrival,
        read_ahead,
        session,
    }
}

fn keys<'a>(trace: &'a Trace, request: &'a Request) -> impl Iterator<Item = BlockKey> + 'a {
    let indices = request.blocks.iter();
    let indices = indices.filter_map(|block| usize::try_from(*block).ok());
    indices.filter_map(|index| trace.keys.get(index).copied())
}

fn whole_us(us: f64) -> u64 {
    to_u64(crate::replay::whole(us))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::generate::{Mix, generate};

    fn both(mix: Mix, share: f64) -> (Report, Report) {
        let trace = generate(mix, 11, 3_000);
        let config = NodeConfig::new(trace.capacity(share), trace.block_tokens);
        (
            replay(&trace, &config),
            replay(&trace, &config.with_prefetch()),
        )
    }

    #[test]
    fn the_same_trace_on_the_same_node_gives_the_same_report() {
        let trace = generate(Mix::Chat, 5, 1_000);
        let config = NodeConfig::new(trace.capacity(0.05), trace.block_tokens).with_prefetch();
        assert_eq!(replay(&trace, &config), replay(&trace, &config));
    }

    #[test]
    fn every_block_is_found_here_elsewhere_or_computed() {
        let (off, on) = both(Mix::Chat, 0.05);
        // Local blocks after a gap count as neither hit nor fetched, so the three counts need not add up to the total.
        for report in [off, on] {
            assert!(report.here + report.there + report.computed <= report.blocks);
        }
        assert_eq!(off.computed, on.computed, "prefetching computes nothing");
        assert_eq!((off.blocks, off.wasted_bytes), (on.blocks, 0));
    }

    #[test]
    fn prefetching_raises_local_hits_and_cuts_waits_for_chat() {
        let (off, on) = both(Mix::Chat, 0.05);
        assert!(on.here_ratio() > off.here_ratio() + 0.03, "{off:?}\n{on:?}");
        assert!(on.wait_ms_mean < off.wait_ms_mean, "{off:?}\n{on:?}");
        assert!(on.sources.arrival.accuracy > 0.9, "{on:?}");
    }

    #[test]
    fn a_request_that_is_served_at_once_leaves_arrivals_nothing_to_win() {
        let trace = generate(Mix::Chat, 11, 2_000);
        let config = NodeConfig {
            queue_ms: 0,
            ..NodeConfig::new(trace.capacity(0.05), trace.block_tokens)
        };
        let off = replay(&trace, &config);
        let on = replay(&trace, &config.with_prefetch());
        assert!(on.sources.arrival.timeliness < 0.1, "{on:?}");
        assert!(on.wait_ms_mean < off.wait_ms_mean * 1.05, "{off:?}\n{on:?}");
    }
}
