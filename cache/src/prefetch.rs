//! The prefetcher: decides which blocks to fetch before a request needs them, and how many bytes to risk on that.
//!
//! Like a [`Shard`](crate::Shard), a [`Prefetcher`] is a deterministic state machine that an actor drives: events in, effects
//! out.
//!
//! # The three sources
//! 1. **Arrival**: a request's whole chain is known when it arrives, often long before it is served. Its remote blocks are
//!    fetched from the root up to the first block that no node has, if loading is faster than computing (`estimate` has the
//!    formula). A link that has been idle for a while is probed with a few blocks regardless.
//! 2. **Read-ahead**: when a chain is read piece by piece, the usual successors of the last piece are fetched as far as they are
//!    likely. The window grows with every block that is used and halves with every one that is not.
//! 3. **Session**: a conversation is fetched before its next turn, if a client announces that turn.
//!
//! # Limits
//! Bytes in flight are limited for all sources together, and more tightly for read-ahead and sessions; the more certain source
//! goes first. A source's in-flight and unused bytes are limited by its allowance, which the `throttle` derives from its
//! accuracy. Every table and queue has a named limit.
//!
//! # Source
//! CachedAttention (Gao et al., USENIX ATC 2024) fetches the cached text of queued requests. Adaptive read-ahead: Gill, Bathen,
//! "AMP: adaptive multi-stream prefetching in a shared cache", FAST 2007. The rest is our own.

use std::collections::{BTreeMap, BTreeSet};

mod config;
mod edges;
mod estimate;
mod event;
mod ledger;
mod plan;
mod send;
mod sessions;
mod source;
mod stats;
mod throttle;

pub use config::PrefetchConfig;
pub use event::{
    Arrival, BlockLocation, Demand, FetchOutcome, LinkId, PrefetchEffect, PrefetchEvent,
    SessionHint, SessionName, Wanted,
};
pub use source::{BySource, Source};
pub use stats::{PrefetchStats, Tally};

use edges::Edges;
use estimate::{Links, Prefill};
use ledger::{Ledger, Verdict};
use plan::{Planned, Queues};
use sessions::Sessions;
use throttle::{Grant, PROBE_BLOCKS, Throttle};
use ultrakv_base::{to_u64, to_usize};

use crate::event::{ArenaId, Ticket};
use crate::key::{BlockAddress, BlockKey};
use crate::policy::rng::SplitMix64;
use crate::time::Now;

/// Maximum pending location queries.
const QUERIES_MAX: usize = 1_024;

/// Maximum blocks per location query. Of a longer chain, only the beginning is prefetched.
const QUERY_BLOCKS_MAX: usize = 4_096;

/// Timeout of a location query.
const QUERY_TIMEOUT_MS: u64 = 10_000;

/// Timeout of a fetch.
const FETCH_TIMEOUT_MS: u64 = 30_000;

/// Blocks fetched to measure a link that may have become faster.
const TRIAL_BLOCKS: usize = 4;

/// How long a block of an arrived request may wait for prefetch budget.
const ARRIVAL_WAIT_MS: u64 = 30_000;

/// How long a read-ahead block may wait for prefetch budget.
const READ_AHEAD_WAIT_MS: u64 = 5_000;

/// Initial read-ahead window, in blocks.
const WINDOW_FIRST: u32 = 4;

/// Maximum due conversations handled per tick.
const SESSIONS_PER_TICK: usize = 16;

/// Maximum expired blocks handled per event.
const EXPIRIES_PER_EVENT: usize = 256;

/// A pending location query.
#[derive(Debug)]
struct LocateQuery {
    source: Source,
    arena: ArenaId,
    blocks: Vec<BlockAddress>,
    /// The parent of the query's first block.
    before: Option<BlockKey>,
    /// The depth of the query's first block in its chain, as far as that is known.
    depth: u32,
    block_tokens: u32,
    until: Now,
    sent_at: Now,
}

/// A fetch in flight.
#[derive(Debug)]
struct Flight {
    link: LinkId,
    blocks: Vec<(BlockKey, u64)>,
    /// Bytes in flight on the link when this fetch began, including its own.
    queued_bytes: u64,
    until: Now,
    begun: Now,
}

/// The prefetch state machine of one node. The module documentation describes its sources and limits.
#[derive(Debug)]
pub struct Prefetcher {
    config: PrefetchConfig,
    ledger: Ledger,
    throttles: BySource<Throttle>,
    queues: Queues,
    links: Links,
    prefill: Prefill,
    edges: Edges,
    sessions: Sessions,
    queries: BTreeMap<Ticket, LocateQuery>,
    flights: BTreeMap<Ticket, Flight>,
    next_ticket: u64,
    window: u32,
    /// Upper limit of the read-ahead window: the largest that any requester has allowed.
    window_max: u32,
    rng: SplitMix64,
}

impl Prefetcher {
    /// Creates a prefetcher with no history.
    pub fn new(config: PrefetchConfig) -> Self {
        Self {
            ledger: Ledger::default(),
            throttles: BySource::make(|_| Throttle::new(config.at_risk_bytes_max)),
            queues: Queues::default(),
            links: Links::default(),
            prefill: Prefill::default(),
            edges: Edges::default(),
            sessions: Sessions::default(),
            queries: BTreeMap::new(),
            flights: BTreeMap::new(),
            next_ticket: 0,
            window: WINDOW_FIRST.min(config.read_ahead_blocks_max),
            window_max: config.read_ahead_blocks_max,
            rng: SplitMix64::new(config.seed),
            config,
        }
    }

    /// Handles an event and appends the resulting actions to `effects`, in order.
    pub fn handle(&mut self, event: PrefetchEvent, now: Now, effects: &mut Vec<PrefetchEffect>) {
        match event {
            PrefetchEvent::Arrived(arrival) => self.arrived(arrival, now, effects),
            PrefetchEvent::Located { ticket, held } => self.located(ticket, &held, now),
            PrefetchEvent::Listed { arena, chain } => self.learn(arena, &chain),
            PrefetchEvent::Demanded(demand) => self.demanded(&demand, now, effects),
            PrefetchEvent::Landed {
                ticket,
                landings: outcomes,
                elapsed_us,
            } => self.fetch_done(ticket, &outcomes, Some(elapsed_us), now),
            PrefetchEvent::Evicted { key, bytes } => {
                let verdict = self.ledger.evict(key, bytes);
                self.record_verdict(verdict, now);
            }
            PrefetchEvent::Computed {
                tokens,
                before,
                elapsed_us,
            } => self.prefill.measured(tokens, before, elapsed_us),
            PrefetchEvent::Hinted {
                arena,
                session,
                hint,
            } => self.sessions.hint(arena, session, hint, now),
            PrefetchEvent::Purged { arena } => self.purged(arena),
            PrefetchEvent::Tick => self.tick(now, effects),
        }
        for _ in 0..EXPIRIES_PER_EVENT {
            let Some(verdict) = self.ledger.expire_one(now) else {
                break;
            };
            self.record_verdict(Some(verdict), now);
        }
        self.pump(now, effects);
    }

    /// Returns the prefetch statistics.
    pub const fn stats(&self) -> &PrefetchStats {
        &self.ledger.stats
    }

    /// The bytes that all prefetch sources together have in flight.
    pub fn in_flight_bytes(&self) -> u64 {
        self.ledger.in_flight_bytes()
    }

    /// Bytes of a prefetch source that are in flight, or stored but not used yet.
    pub const fn at_risk_bytes(&self, source: Source) -> u64 {
        self.ledger.at_risk_bytes(source)
    }

    /// Bytes that a prefetch source may have in flight or stored unused; 0 while its throttle allows only probes.
    pub const fn allowance_bytes(&self, source: Source) -> u64 {
        self.throttles.of(source).allowance_bytes()
    }

    /// Whether the prefetcher needs to see requests for single blocks: it is tracking prefetched blocks, or knows successors to
    /// read ahead.
    pub fn is_curious(&self) -> bool {
        !self.ledger.is_empty() || (self.config.read_ahead_blocks_max > 0 && !self.edges.is_empty())
    }

    /// Changes [`PrefetchConfig::read_ahead_blocks_max`]. With 0, the order of blocks is not learned either.
    pub const fn set_read_ahead_blocks_max(&mut self, blocks: u32) {
        self.config.read_ahead_blocks_max = blocks;
    }

    fn learn(&mut self, arena: ArenaId, chain: &[BlockAddress]) {
        if self.config.read_ahead_blocks_max > 0 {
            self.edges.learn(arena, chain);
        }
    }

    fn arrived(&mut self, arrival: Arrival, now: Now, effects: &mut Vec<PrefetchEffect>) {
        self.learn(arrival.arena, &arrival.chain);
        if self.config.session {
            self.sessions.arrive(&arrival, now);
        }
        if self.config.arrival {
            let query = LocateQuery {
                source: Source::Arrival,
                arena: arrival.arena,
                blocks: arrival.chain,
                before: None,
                depth: 0,
                block_tokens: arrival.block_tokens,
                until: now.add_ms(ARRIVAL_WAIT_MS),
                sent_at: now,
            };
            self.send_query(query, effects);
        }
    }

    fn send_query(&mut self, mut query: LocateQuery, effects: &mut Vec<PrefetchEffect>) {
        query.blocks.truncate(QUERY_BLOCKS_MAX);
        if query.blocks.is_empty() {
            return;
        }
        if self.queries.len() >= QUERIES_MAX {
            let tally = self.ledger.stats.by_source.of_mut(query.source);
            tally.held_back_blocks += to_u64(query.blocks.len());
            return;
        }
        let ticket = self.ticket();
        effects.push(PrefetchEffect::Locate {
            ticket,
            arena: query.arena,
            blocks: query.blocks.clone(),
        });
        self.queries.insert(ticket, query);
    }

    fn located(&mut self, ticket: Ticket, held: &[BlockLocation], now: Now) {
        let Some(query) = self.queries.remove(&ticket) else {
            return;
        };
        // Blocks after the first missing one are useless.
        let reached = query.blocks.iter().zip(held);
        let reached = reached.take_while(|(_, held)| **held != BlockLocation::Nowhere);
        let mut wanted = Vec::new();
        let mut before = query.before;
        let mut blocks = 0_u32;
        let mut first = None;
        for (address, held) in reached {
            if let BlockLocation::There { link, bytes } = *held {
                first.get_or_insert(blocks);
                wanted.push(Planned {
                    arena: query.arena,
                    wanted: Wanted {
                        address: *address,
                        parent: before,
                        depth: query.depth.saturating_add(blocks),
                    },
                    link,
                    bytes,
                    until: query.until,
                });
            }
            before = Some(address.key);
            blocks = blocks.saturating_add(1);
        }
        wanted.retain(|planned| !self.ledger.is_tracked(&planned.wanted.address.key));
        let is_worth_it = query.source == Source::ReadAhead
            || query.block_tokens == 0
            || self.loads_faster(&wanted, first.unwrap_or(0)..blocks, query.block_tokens);
        self.plan(query.source, wanted, is_worth_it, now);
    }

    /// Queues blocks of one chain for fetching, as far as that is worthwhile and allowed.
    fn plan(&mut self, source: Source, mut wanted: Vec<Planned>, is_worth_it: bool, now: Now) {
        let bytes_max = self.config.in_flight_bytes_max_of(source);
        let bytes_max = bytes_max.min(self.config.at_risk_bytes_max);
        // A block that can never be sent must not block the queue, and the blocks after it are useless.
        let sendable = wanted.iter().position(|planned| planned.bytes > bytes_max);
        let sendable = sendable.unwrap_or(wanted.len());
        let tally = self.ledger.stats.by_source.of_mut(source);
        tally.held_back_blocks += to_u64(wanted.len() - sendable);
        wanted.truncate(sendable);
        if !is_worth_it {
            let first = wanted.first().map(|planned| planned.link);
            let is_trial = first.is_some_and(|link| self.links.begin_trial(link, now));
            let kept = if is_trial { TRIAL_BLOCKS } else { 0 };
            tally.declined_blocks += to_u64(wanted.len().saturating_sub(kept));
            wanted.truncate(kept);
        }
        if wanted.is_empty() {
            return;
        }
        let throttle = self.throttles.of_mut(source);
        match throttle.grant(now, &mut self.rng) {
            Grant::Bytes(_) => tally.held_back_blocks += self.queues.push(source, wanted),
            Grant::Probe => {
                let probed = to_usize(PROBE_BLOCKS);
                self.queues.probe(source, &wanted, probed);
                tally.held_back_blocks += to_u64(wanted.len().saturating_sub(probed));
            }
            Grant::Closed => tally.held_back_blocks += to_u64(wanted.len()),
        }
    }

    /// Whether fetching `wanted` is faster than recomputing the blocks of `range`. The range includes local blocks that are useless
    /// without the fetched ones.
    fn loads_faster(
        &self,
        wanted: &[Planned],
        range: std::ops::Range<u32>,
        block_tokens: u32,
    ) -> bool {
        let mut by_link: BTreeMap<LinkId, u64> = BTreeMap::new();
        for planned in wanted {
            *by_link.entry(planned.link).or_default() += planned.bytes;
        }
        let loads = by_link.into_iter();
        let load_us = loads
            .map(|(link, bytes)| self.links.load_us(link, bytes))
            .fold(0.0, f64::max);
        let count = range.end.saturating_sub(range.start);
        let before = u64::from(range.start) * u64::from(block_tokens);
        let tokens = count.saturating_mul(block_tokens);
        load_us < self.prefill.compute_us(tokens, before)
    }

    fn demanded(&mut self, demand: &Demand, now: Now, effects: &mut Vec<PrefetchEffect>) {
        let found = demand.found.iter().copied();
        let found = found.chain(std::iter::repeat(BlockLocation::Nowhere));
        for (block, found) in demand.blocks.iter().zip(found) {
            let verdict = self.ledger.demand(&block.key, found);
            self.record_verdict(verdict, now);
        }
        if !self.queues.is_empty() {
            let keys: BTreeSet<BlockKey> = demand.blocks.iter().map(|block| block.key).collect();
            // The request fetches them itself now.
            self.queues.drop_demanded(&keys);
        }
        if !demand.is_whole {
            // A whole chain was already learned when its request arrived.
            self.learn(demand.arena, &demand.blocks);
        }
        let last = demand.blocks.last().filter(|_| !demand.is_whole);
        if let Some(last) = last
            && self.config.read_ahead_blocks_max > 0
        {
            let limit = demand
                .read_ahead_blocks_max
                .unwrap_or(self.config.read_ahead_blocks_max);
            self.window_max = self.window_max.max(limit);
            let ahead = self
                .edges
                .ahead(demand.arena, last.key, self.window.min(limit));
            let query = LocateQuery {
                source: Source::ReadAhead,
                arena: demand.arena,
                before: Some(last.key),
                // The chain is read piece by piece, so its depth is at least this piece's length.
                depth: u32::try_from(demand.blocks.len()).unwrap_or(u32::MAX),
                blocks: ahead,
                block_tokens: 0,
                until: now.add_ms(READ_AHEAD_WAIT_MS),
                sent_at: now,
            };
            let mut ahead = query.blocks.iter();
            if ahead.any(|block| !self.ledger.is_tracked(&block.key)) {
                self.send_query(query, effects);
            }
        }
    }

    fn fetch_done(
        &mut self,
        ticket: Ticket,
        outcomes: &[FetchOutcome],
        elapsed_us: Option<u64>,
        now: Now,
    ) {
        let Some(flight) = self.flights.remove(&ticket) else {
            return;
        };
        let outcomes = outcomes.iter().copied();
        let outcomes = outcomes.chain(std::iter::repeat(FetchOutcome::Failed));
        let mut sent = 0;
        let mut received = 0;
        let expires = flight.until.max(now.add_ms(self.config.hold_ms));
        for ((key, bytes), outcome) in flight.blocks.iter().zip(outcomes) {
            sent += bytes;
            received += if outcome == FetchOutcome::Failed {
                0
            } else {
                *bytes
            };
            let verdict = self.ledger.finish_fetch(*key, outcome, expires);
            self.record_verdict(verdict, now);
        }
        self.links.done(flight.link, sent);
        if received == sent
            && sent > 0
            && let Some(elapsed_us) = elapsed_us
        {
            self.links
                .measured(flight.link, flight.queued_bytes, elapsed_us, now);
        }
    }

    fn purged(&mut self, arena: ArenaId) {
        self.sessions.purge(arena);
        self.edges.purge(arena);
        self.queues.purge(arena);
        self.ledger.purge(arena);
        self.queries.retain(|_, query| query.arena != arena);
    }

    fn tick(&mut self, now: Now, effects: &mut Vec<PrefetchEffect>) {
        self.queries
            .retain(|_, query| now.since_ms(query.sent_at) < QUERY_TIMEOUT_MS);
        let late = |(ticket, flight): (&Ticket, &Flight)| {
            (now.since_ms(flight.begun) >= FETCH_TIMEOUT_MS).then_some(*ticket)
        };
        let late: Vec<Ticket> = self.flights.iter().filter_map(late).collect();
        for ticket in late {
            self.fetch_done(ticket, &[], None, now);
        }
        for _ in 0..SESSIONS_PER_TICK {
            let Some(due) = self.sessions.due(now) else {
                break;
            };
            let query = LocateQuery {
                source: Source::Session,
                arena: due.arena,
                blocks: due.chain,
                before: None,
                depth: 0,
                block_tokens: due.block_tokens,
                until: due.until,
                sent_at: now,
            };
            self.send_query(query, effects);
        }
    }

    fn record_verdict(&mut self, verdict: Option<Verdict>, now: Now) {
        let Some(Verdict { source, is_used }) = verdict else {
            return;
        };
        self.throttles.of_mut(source).record(is_used, now);
        if source == Source::ReadAhead {
            self.window = if is_used {
                (self.window + 1).min(self.window_max)
            } else {
                (self.window / 2).max(1).min(self.window_max)
            };
        }
    }

    const fn ticket(&mut self) -> Ticket {
        self.next_ticket += 1;
        Ticket(self.next_ticket)
    }
}

#[cfg(test)]
mod tests;
