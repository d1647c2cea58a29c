//! The prefetch actor: feeds messages to the cache's prefetcher and runs its location queries and fetches.
//!
//! After a restart, the prefetcher has no history; fetches started earlier still arrive as copies, but are not counted. The
//! running actor never waits: slow work runs in separate tasks, bounded by the port's permits and by a deadline.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use ractor::{Actor, ActorProcessingErr, ActorRef};
use ultrakv_base::to_micros;
use ultrakv_cache::prefetch::{
    BlockLocation, FetchOutcome, PrefetchEffect, PrefetchEvent, Prefetcher, Wanted,
};
use ultrakv_cache::{ArenaId, BlockAddress, Ticket};

use super::handle::{EventPermit, PrefetchPort};
use super::meters::PrefetchMeters;
use super::report::PrefetchReport;
use super::sink::PrefetchLocation;
use crate::Domain;
use crate::clock::Clock;
use crate::plan::PrefetchPlan;

/// Interval of the tick, which checks for sessions that are due and publishes statistics.
const TICK: Duration = Duration::from_millis(250);

/// Timeout of a fetch. The prefetcher's own timeout is longer.
const FETCH_WITHIN: Duration = Duration::from_secs(10);

/// Limit on remembered domains. The oldest arena is dropped first.
const DOMAINS_MAX: usize = 4_096;

/// A message to the prefetch actor.
pub(crate) enum PrefetchMsg {
    /// An event for the prefetcher, with its domain if it has one.
    Event {
        domain: Option<Domain>,
        event: PrefetchEvent,
        permit: EventPermit,
    },
    /// Keys of removed blocks are queued in the port. At most one such message is pending.
    BlocksRemoved,
    /// The result of a location query or a fetch, with the arena and size of a fetched block, if any.
    Completed(PrefetchEvent, Option<(ArenaId, u64)>),
    /// The prefetch actor's periodic tick, which checks for sessions that are due and publishes statistics.
    Tick,
    /// Makes the actor panic while it handles a message, for fault injection.
    #[cfg(any(test, feature = "chaos"))]
    Panic,
}

impl ractor::Message for PrefetchMsg {}

/// The prefetch actor. Its fields are shared by all incarnations.
#[derive(Clone)]
pub(crate) struct PrefetchActor {
    pub(crate) port: Arc<PrefetchPort>,
    pub(crate) clock: Clock,
    pub(crate) plan: PrefetchPlan,
}

/// The state of one incarnation of the prefetch actor.
pub(crate) struct PrefetchState {
    prefetcher: Prefetcher,
    domains: BTreeMap<ArenaId, Domain>,
    /// The size of the most recently fetched block of each domain.
    block_bytes: BTreeMap<ArenaId, u64>,
    effects: Vec<PrefetchEffect>,
    meters: PrefetchMeters,
}

impl Actor for PrefetchActor {
    type Msg = PrefetchMsg;
    type State = PrefetchState;
    type Arguments = ();

    async fn pre_start(
        &self,
        myself: ActorRef<PrefetchMsg>,
        (): (),
    ) -> Result<PrefetchState, ActorProcessingErr> {
        self.port.begin(myself.clone());
        // Removals from before this incarnation are irrelevant to it.
        drop(self.port.take_removed());
        myself.send_after(TICK, || PrefetchMsg::Tick);
        Ok(PrefetchState {
            prefetcher: Prefetcher::new(self.plan.config),
            domains: BTreeMap::new(),
            block_bytes: BTreeMap::new(),
            effects: Vec::new(),
            meters: PrefetchMeters::new(),
        })
    }

    async fn handle(
        &self,
        myself: ActorRef<PrefetchMsg>,
        message: PrefetchMsg,
        state: &mut PrefetchState,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            PrefetchMsg::Event {
                domain,
                event,
                permit,
            } => {
                state.track_domain(domain, &event);
                self.feed(&myself, state, event);
                drop(permit);
            }
            PrefetchMsg::BlocksRemoved => {
                for key in self.port.take_removed() {
                    let bytes = self.plan.block_bytes;
                    self.feed(&myself, state, PrefetchEvent::Evicted { key, bytes });
                }
            }
            PrefetchMsg::Completed(event, block_size) => {
                // Do not record the size for a domain that has been dropped in the meantime.
                let block_size = block_size.filter(|(arena, _)| state.domains.contains_key(arena));
                state.block_bytes.extend(block_size);
                self.feed(&myself, state, event);
            }
            PrefetchMsg::Tick => {
                self.feed(&myself, state, PrefetchEvent::Tick);
                self.publish(state);
                myself.send_after(TICK, || PrefetchMsg::Tick);
            }
            #[cfg(any(test, feature = "chaos"))]
            #[expect(clippy::panic, reason = "the message orders it")]
            PrefetchMsg::Panic => panic!("told to panic"),
        }
        Ok(())
    }
}

impl PrefetchState {
    /// Records the domain of an event, or forgets a purged one.
    fn track_domain(&mut self, domain: Option<Domain>, event: &PrefetchEvent) {
        if let PrefetchEvent::Purged { arena } = event {
            self.domains.remove(arena);
            self.block_bytes.remove(arena);
        }
        if let Some(domain) = domain {
            self.domains.insert(domain.arena, domain);
            if self.domains.len() > DOMAINS_MAX {
                self.domains.pop_first();
                self.block_bytes
                    .retain(|arena, _| self.domains.contains_key(arena));
            }
        }
    }
}

impl PrefetchActor {
    fn feed(
        &self,
        myself: &ActorRef<PrefetchMsg>,
        state: &mut PrefetchState,
        event: PrefetchEvent,
    ) {
        let now = self.clock.now();
        let mut effects = std::mem::take(&mut state.effects);
        let ahead = if self.port.reads_ahead.load(Ordering::Relaxed) {
            self.plan.config.read_ahead_blocks_max
        } else {
            0
        };
        state.prefetcher.set_read_ahead_blocks_max(ahead);
        state.prefetcher.handle(event, now, &mut effects);
        for effect in effects.drain(..) {
            match effect {
                PrefetchEffect::Locate {
                    ticket,
                    arena,
                    blocks,
                } => self.locate(myself, state, ticket, arena, &blocks),
                PrefetchEffect::Fetch {
                    ticket,
                    arena,
                    blocks,
                    ..
                } => self.fetch(myself, state, ticket, arena, blocks),
            }
        }
        state.effects = effects;
        let needs_demand_events = state.prefetcher.is_curious();
        self.port
            .needs_demand_events
            .store(needs_demand_events, Ordering::Relaxed);
    }

    /// Locates blocks through the prefetch sink, which reaches other nodes. Its local view may be a few milliseconds stale; errors surface
    /// when a block is fetched or requested.
    fn locate(
        &self,
        myself: &ActorRef<PrefetchMsg>,
        state: &PrefetchState,
        ticket: Ticket,
        arena: ArenaId,
        blocks: &[BlockAddress],
    ) {
        let bytes = state.block_bytes.get(&arena).copied();
        let bytes = bytes.unwrap_or(self.plan.block_bytes);
        let locations = self.port.sink.get().map(|sink| sink.locate(blocks));
        let locations = locations.unwrap_or_default().into_iter();
        let held = locations.map(|location| match location {
            PrefetchLocation::Here => BlockLocation::Here,
            PrefetchLocation::There(link) => BlockLocation::There { link, bytes },
            PrefetchLocation::Nowhere => BlockLocation::Nowhere,
        });
        let held = held.collect();
        send_result(myself, PrefetchEvent::Located { ticket, held }, None);
    }

    fn fetch(
        &self,
        myself: &ActorRef<PrefetchMsg>,
        state: &PrefetchState,
        ticket: Ticket,
        arena: ArenaId,
        blocks: Vec<Wanted>,
    ) {
        let sink = self.port.sink.get().map(Arc::clone);
        let permit = Arc::clone(&self.port.fetches).try_acquire_owned().ok();
        let domain = state.domains.get(&arena).copied();
        let (Some(sink), Some(permit), Some(domain)) = (sink, permit, domain) else {
            let landed = PrefetchEvent::Landed {
                ticket,
                landings: Vec::new(),
                elapsed_us: 0,
            };
            return send_result(myself, landed, None);
        };
        let clock = self.clock.clone();
        let actor = myself.clone();
        let deadline = clock.deadline(FETCH_WITHIN);
        // Bounded by the permit and by its deadline.
        tokio::spawn(async move {
            let watch = clock.stopwatch();
            let outcomes = sink.fetch(domain, blocks, deadline).await;
            let elapsed_us = to_micros(watch.elapsed());
            drop(permit);
            let block_size = outcomes.iter().find_map(|outcome| match outcome {
                FetchOutcome::Stored { bytes } => Some((arena, *bytes)),
                FetchOutcome::Known | FetchOutcome::Failed => None,
            });
            let landed = PrefetchEvent::Landed {
                ticket,
                landings: outcomes,
                elapsed_us,
            };
            send_result(&actor, landed, block_size);
        });
    }

    fn publish(&self, state: &mut PrefetchState) {
        let dropped_events = self.port.dropped_events.load(Ordering::Relaxed);
        let report = PrefetchReport::of(&state.prefetcher, dropped_events);
        self.port.report.send_replace(report);
        state.meters.publish(report);
    }
}

/// Sends a result to the actor's mailbox. The result is dropped if the incarnation has ended.
fn send_result(
    actor: &ActorRef<PrefetchMsg>,
    event: PrefetchEvent,
    block_size: Option<(ArenaId, u64)>,
) {
    let _ = actor.send_message(PrefetchMsg::Completed(event, block_size));
}
