//! The fixture shared by the prefetcher's tests: a prefetcher with its events and effects.

use std::collections::VecDeque;

use super::*;

mod random;
mod sources;

/// The domain of most tests.
const ARENA: ArenaId = ArenaId(1);

/// The link of most tests.
const LINK: LinkId = LinkId(9);

/// Bytes of every block in tests.
const BLOCK_BYTES: u64 = 1 << 20;

/// Block `index` of chain `chain`.
fn address(chain: u32, index: u32) -> BlockAddress {
    let key = |index: u32| {
        let mut bytes = [0; 32];
        bytes[..4].copy_from_slice(&chain.to_le_bytes());
        bytes[4..8].copy_from_slice(&index.to_le_bytes());
        BlockKey::from_bytes(bytes)
    };
    BlockAddress {
        key: key(index),
        run: key(index / 16 * 16),
    }
}

fn addresses(chain: u32, indices: std::ops::Range<u32>) -> Vec<BlockAddress> {
    indices.map(|index| address(chain, index)).collect()
}

/// A prefetcher with the effects of its last event.
struct Fixture {
    prefetcher: Prefetcher,
    now: Now,
    effects: Vec<PrefetchEffect>,
}

/// The prefetch limits for a cache of 512 blocks: up to 64 in flight or unused for each source (16 at first), and 8 in flight.
fn config() -> PrefetchConfig {
    PrefetchConfig::of_bytes(512 * BLOCK_BYTES)
}

impl Fixture {
    fn new(config: PrefetchConfig) -> Self {
        Self {
            prefetcher: Prefetcher::new(config),
            now: Now(1_000),
            effects: Vec::new(),
        }
    }

    fn handle(&mut self, event: PrefetchEvent) -> &[PrefetchEffect] {
        self.effects.clear();
        self.prefetcher.handle(event, self.now, &mut self.effects);
        self.prefetcher.ledger.check();
        self.prefetcher.sessions.check();
        assert!(self.prefetcher.in_flight_bytes() <= self.prefetcher.config.in_flight_bytes_max);
        &self.effects
    }

    fn pass(&mut self, ms: u64) {
        self.now = self.now.add_ms(ms);
    }

    fn arrive(&mut self, chain: Vec<BlockAddress>, session: Option<u64>) {
        let arrival = Arrival {
            arena: ARENA,
            chain,
            block_tokens: 512,
            session: session.map(SessionName),
        };
        self.handle(PrefetchEvent::Arrived(arrival));
    }

    /// Returns the ticket and blocks of the last event's location query.
    fn query(&self) -> Option<(Ticket, Vec<BlockAddress>)> {
        self.effects.iter().find_map(|effect| match effect {
            PrefetchEffect::Locate { ticket, blocks, .. } => Some((*ticket, blocks.clone())),
            PrefetchEffect::Fetch { .. } => None,
        })
    }

    /// Replies to the last event's location query.
    fn locate(&mut self, held: impl Fn(&BlockAddress) -> BlockLocation) -> &[PrefetchEffect] {
        let (ticket, blocks) = self.query().expect("a question was asked");
        let held = blocks.iter().map(held).collect();
        self.handle(PrefetchEvent::Located { ticket, held })
    }

    /// The blocks that the last event has fetched, with their tickets.
    fn fetched(&self) -> Vec<(Ticket, Vec<Wanted>)> {
        let fetch = |effect: &PrefetchEffect| match effect {
            PrefetchEffect::Fetch { ticket, blocks, .. } => Some((*ticket, blocks.clone())),
            PrefetchEffect::Locate { .. } => None,
        };
        self.effects.iter().filter_map(fetch).collect()
    }

    /// Completes the last event's fetches, and all that follow from them, with the same outcome. Returns their blocks.
    fn complete_fetches(&mut self, outcome: FetchOutcome) -> Vec<BlockAddress> {
        let mut fetched: VecDeque<_> = self.fetched().into();
        let mut completed = Vec::new();
        while let Some((ticket, blocks)) = fetched.pop_front() {
            let outcomes = vec![outcome; blocks.len()];
            completed.extend(blocks.iter().map(|wanted| wanted.address));
            self.handle(PrefetchEvent::Landed {
                ticket,
                landings: outcomes,
                elapsed_us: 1_000,
            });
            fetched.extend(self.fetched());
        }
        completed
    }

    fn demand(&mut self, blocks: Vec<BlockAddress>, found: BlockLocation, is_whole: bool) {
        let found = vec![found; blocks.len()];
        self.handle(PrefetchEvent::Demanded(Demand {
            arena: ARENA,
            blocks,
            found,
            is_whole,
            read_ahead_blocks_max: None,
        }));
    }

    fn tally(&self, source: Source) -> Tally {
        *self.prefetcher.stats().by_source.of(source)
    }
}

const REMOTE: BlockLocation = BlockLocation::There {
    link: LINK,
    bytes: BLOCK_BYTES,
};

const STORED: FetchOutcome = FetchOutcome::Stored { bytes: BLOCK_BYTES };
