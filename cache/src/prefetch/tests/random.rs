//! Randomized tests: for any event sequence, budgets hold, statistics add up, and equal seeds give equal results.

use proptest::prelude::*;

use super::*;
use crate::prefetch::send::FETCH_BLOCKS_MAX;

/// One step of a random scenario.
#[derive(Clone, Copy, Debug)]
enum Step {
    Arrive {
        chain: u32,
        blocks: u32,
        named: bool,
    },
    Locate {
        kind: u32,
    },
    CompleteFetch {
        kind: u32,
    },
    Demand {
        chain: u32,
        from: u32,
        blocks: u32,
        kind: u32,
        whole: bool,
    },
    Evict {
        chain: u32,
        index: u32,
    },
    Compute {
        us: u32,
    },
    Hint {
        session: u32,
        kind: u32,
    },
    Purge,
    Pass {
        ms: u32,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let chain = 0_u32..12;
    prop_oneof![
        4 => (chain.clone(), 1_u32..40, any::<bool>())
            .prop_map(|(chain, blocks, named)| Step::Arrive { chain, blocks, named }),
        6 => (0_u32..4).prop_map(|kind| Step::Locate { kind }),
        6 => (0_u32..5).prop_map(|kind| Step::CompleteFetch { kind }),
        4 => (chain.clone(), 0_u32..20, 1_u32..20, 0_u32..3, any::<bool>())
            .prop_map(|(chain, from, blocks, kind, whole)| Step::Demand { chain, from, blocks, kind, whole }),
        3 => (chain, 0_u32..40).prop_map(|(chain, index)| Step::Evict { chain, index }),
        1 => (1_u32..1_000_000).prop_map(|us| Step::Compute { us }),
        1 => (0_u32..12, 0_u32..3).prop_map(|(session, kind)| Step::Hint { session, kind }),
        1 => Just(Step::Purge),
        3 => (0_u32..40_000).prop_map(|ms| Step::Pass { ms }),
    ]
}

/// A simulated environment for a prefetcher, with its pending queries and fetches.
struct World {
    fixture: Fixture,
    queries: VecDeque<(Ticket, usize)>,
    fetching: VecDeque<(Ticket, usize)>,
    all: Vec<PrefetchEffect>,
}

fn arrived(chain: u32, blocks: u32, named: bool) -> PrefetchEvent {
    PrefetchEvent::Arrived(Arrival {
        arena: ARENA,
        chain: addresses(chain, 0..blocks),
        block_tokens: 512 * (chain % 3),
        session: named.then_some(SessionName(u64::from(chain))),
    })
}

fn demanded(kind: u32, blocks: u32) -> Vec<BlockLocation> {
    let held = match kind {
        0 => BlockLocation::Here,
        1 => REMOTE,
        _ => BlockLocation::Nowhere,
    };
    (0..blocks).map(|_| held).collect()
}

fn hinted(session: u32, kind: u32) -> PrefetchEvent {
    PrefetchEvent::Hinted {
        arena: ARENA,
        session: SessionName(u64::from(session)),
        hint: match kind {
            0 => SessionHint::Over,
            _ => SessionHint::Due {
                ms: 5_000 * u64::from(kind),
            },
        },
    }
}

impl World {
    fn new(config: PrefetchConfig) -> Self {
        Self {
            fixture: Fixture::new(config),
            queries: VecDeque::new(),
            fetching: VecDeque::new(),
            all: Vec::new(),
        }
    }

    fn event(&mut self, step: Step) -> PrefetchEvent {
        match step {
            Step::Arrive {
                chain,
                blocks,
                named,
            } => arrived(chain, blocks, named),
            Step::Locate { kind } => {
                let (ticket, blocks) = self.queries.pop_front().unwrap_or((Ticket(0), 3));
                let held = |index: usize| match (kind, index % 5) {
                    (0, _) | (2, 3) => REMOTE,
                    (1, 0) | (3, 4) => BlockLocation::Nowhere,
                    (3, 1) => BlockLocation::There {
                        link: LinkId(2),
                        bytes: BLOCK_BYTES,
                    },
                    _ => BlockLocation::Here,
                };
                PrefetchEvent::Located {
                    ticket,
                    held: (0..blocks).map(held).collect(),
                }
            }
            Step::CompleteFetch { kind } => {
                let (ticket, blocks) = self.fetching.pop_front().unwrap_or((Ticket(0), 3));
                let outcome = |index: usize| match (kind, index % 3) {
                    (0 | 1, _) | (2, 0) => STORED,
                    (2, 1) => FetchOutcome::Known,
                    _ => FetchOutcome::Failed,
                };
                let reported = if kind == 4 { blocks / 2 } else { blocks };
                let outcomes = (0..reported).map(outcome).collect();
                PrefetchEvent::Landed {
                    ticket,
                    landings: outcomes,
                    elapsed_us: 777,
                }
            }
            Step::Demand {
                chain,
                from,
                blocks,
                kind,
                whole,
            } => PrefetchEvent::Demanded(Demand {
                arena: ARENA,
                blocks: addresses(chain, from..from + blocks),
                found: demanded(kind, blocks),
                is_whole: whole,
                read_ahead_blocks_max: None,
            }),
            Step::Evict { chain, index } => PrefetchEvent::Evicted {
                key: address(chain, index).key,
                bytes: BLOCK_BYTES,
            },
            Step::Compute { us } => PrefetchEvent::Computed {
                tokens: 512,
                before: 0,
                elapsed_us: u64::from(us),
            },
            Step::Hint { session, kind } => hinted(session, kind),
            Step::Purge => PrefetchEvent::Purged { arena: ARENA },
            Step::Pass { ms } => {
                self.fixture.pass(u64::from(ms));
                PrefetchEvent::Tick
            }
        }
    }

    fn step(&mut self, step: Step) {
        let event = self.event(step);
        let effects = self.fixture.handle(event).to_vec();
        for effect in &effects {
            match effect {
                PrefetchEffect::Locate { ticket, blocks, .. } => {
                    self.queries.push_back((*ticket, blocks.len()));
                }
                PrefetchEffect::Fetch { ticket, blocks, .. } => {
                    assert!(!blocks.is_empty() && blocks.len() <= FETCH_BLOCKS_MAX);
                    self.fetching.push_back((*ticket, blocks.len()));
                }
            }
        }
        self.all.extend(effects);
        let prefetcher = &self.fixture.prefetcher;
        for source in Source::ALL {
            let at_risk = prefetcher.at_risk_bytes(source);
            assert!(at_risk <= prefetcher.config.at_risk_bytes_max, "{source:?}");
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn budgets_hold_and_stats_add_up_after_every_event(
        steps in prop::collection::vec(step(), 1..300),
        cache_blocks in 0_u64..600,
        seed in any::<u64>(),
    ) {
        let config = PrefetchConfig {
            hold_ms: 20_000,
            seed,
            ..PrefetchConfig::of_bytes(cache_blocks * BLOCK_BYTES)
        };
        // The fixture checks the ledger, the sessions and the bytes in flight after every event.
        let (mut world, mut again) = (World::new(config), World::new(config));
        for step in &steps {
            world.step(*step);
            again.step(*step);
        }
        prop_assert_eq!(&world.all, &again.all);
        prop_assert_eq!(world.fixture.prefetcher.stats(), again.fixture.prefetcher.stats());
        // Once all fetches and hold times have expired, nothing is at risk.
        for _ in 0..40 {
            world.step(Step::Pass { ms: 40_000 });
        }
        for source in Source::ALL {
            prop_assert_eq!(world.fixture.prefetcher.at_risk_bytes(source), 0);
        }
    }
}
