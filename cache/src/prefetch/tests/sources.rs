//! Tests of what each source fetches, and of the resulting statistics.

use super::*;

#[test]
fn an_arrival_fetches_what_is_elsewhere_from_the_root_to_the_first_gap() {
    // Locations (H: here, T: there, N: nowhere), and the indices that are fetched.
    for (held, want) in [
        ("HHHH", [].as_slice()),
        ("TTTT", &[0, 1, 2, 3]),
        ("HTHT", &[1, 3]),
        ("HTNT", &[1]),
        ("NTTT", &[]),
        ("TTT", &[0, 1, 2]),
    ] {
        let mut fixture = Fixture::new(config());
        fixture.arrive(addresses(1, 0..4), None);
        let locations: Vec<BlockLocation> = held
            .chars()
            .map(|letter| match letter {
                'H' => BlockLocation::Here,
                'T' => REMOTE,
                _ => BlockLocation::Nowhere,
            })
            .collect();
        let (ticket, _) = fixture.query().unwrap();
        fixture.handle(PrefetchEvent::Located {
            ticket,
            held: locations,
        });
        let fetched: Vec<Wanted> = fixture
            .fetched()
            .into_iter()
            .flat_map(|(_, of)| of)
            .collect();
        let want: Vec<Wanted> = want
            .iter()
            .map(|index| Wanted {
                address: address(1, *index),
                parent: index.checked_sub(1).map(|before| address(1, before).key),
                depth: *index,
            })
            .collect();
        assert_eq!(fetched, want, "{held}");
    }
}

#[test]
fn loading_must_beat_computing() {
    // Microseconds per megabyte on the link and per computed token, and whether 4 blocks of 512 tokens are fetched.
    for (block_us, token_us, fetches) in [
        (1_000, 100, true),
        (100_000, 100, false),
        (100_000, 1_000, true),
        (1_000, 1, false),
    ] {
        let mut fixture = Fixture::new(config());
        for _ in 0..100 {
            let (links, now) = (&mut fixture.prefetcher.links, fixture.now);
            links.measured(LINK, BLOCK_BYTES, block_us, now);
            let (tokens, before) = (512, 0);
            let elapsed_us = 512 * token_us;
            fixture.handle(PrefetchEvent::Computed {
                tokens,
                before,
                elapsed_us,
            });
        }
        fixture.arrive(addresses(1, 0..4), None);
        fixture.locate(|_| REMOTE);
        let declined = fixture.tally(Source::Arrival).declined_blocks;
        let want = if fetches { (1, 0) } else { (0, 4) };
        assert_eq!(
            (fixture.fetched().len(), declined),
            want,
            "{block_us}, {token_us}"
        );
    }
}

#[test]
fn a_link_that_was_slow_is_tried_again_by_a_few_blocks() {
    let mut fixture = Fixture::new(config());
    let (links, now) = (&mut fixture.prefetcher.links, fixture.now);
    (0..100).for_each(|_| links.measured(LINK, BLOCK_BYTES, 10_000_000, now));
    fixture.arrive(addresses(1, 0..8), None);
    assert_eq!(fixture.locate(|_| REMOTE).len(), 0);
    fixture.pass(60_000);
    fixture.arrive(addresses(1, 0..8), None);
    fixture.locate(|_| REMOTE);
    assert_eq!(fixture.complete_fetches(STORED), addresses(1, 0..4));
    assert_eq!(fixture.tally(Source::Arrival).declined_blocks, 12);
}

#[test]
fn a_block_is_timely_late_wasted_or_known_and_nothing_else() {
    let mut fixture = Fixture::new(config());
    fixture.arrive(addresses(1, 0..6), None);
    fixture.locate(|_| REMOTE);
    let fetched = fixture.fetched();
    assert_eq!(fetched.len(), 1);
    // Block 0 is requested in flight. Block 1 is used, 2 is evicted, 3 expires, 4 was already present and 5 fails.
    fixture.demand(vec![address(1, 0)], REMOTE, true);
    let outcomes = vec![STORED, STORED, STORED, STORED, FetchOutcome::Known];
    fixture.handle(PrefetchEvent::Landed {
        ticket: fetched[0].0,
        landings: outcomes,
        elapsed_us: 1,
    });
    fixture.demand(vec![address(1, 1)], BlockLocation::Here, true);
    fixture.handle(PrefetchEvent::Evicted {
        key: address(1, 2).key,
        bytes: BLOCK_BYTES,
    });
    fixture.pass(config().hold_ms + 1);
    fixture.handle(PrefetchEvent::Tick);
    let want = Tally {
        asked_blocks: 6,
        stored_blocks: 4,
        stored_bytes: 4 * BLOCK_BYTES,
        known_blocks: 1,
        failed_blocks: 1,
        timely_blocks: 1,
        late_blocks: 1,
        evicted_blocks: 1,
        lapsed_blocks: 1,
        wasted_bytes: 3 * BLOCK_BYTES,
        ..Tally::default()
    };
    let tally = fixture.tally(Source::Arrival);
    assert_eq!(tally, want);
    assert!((tally.accuracy() - 0.4).abs() < 1e-9);
    assert!((tally.timeliness() - 0.5).abs() < 1e-9);
    // Another request needs a block that was not prefetched.
    fixture.demand(vec![address(2, 0)], REMOTE, true);
    let coverage = fixture.prefetcher.stats().coverage(Source::Arrival);
    assert!((coverage - 2.0 / 3.0).abs() < 1e-9);
    assert_eq!(fixture.prefetcher.at_risk_bytes(Source::Arrival), 0);
}

#[test]
fn displaced_blocks_count_as_pollution_up_to_the_unused_bytes() {
    let mut fixture = Fixture::new(config());
    fixture.arrive(addresses(1, 0..2), None);
    fixture.locate(|_| REMOTE);
    fixture.complete_fetches(STORED);
    // Two prefetched blocks are unused, so two of three evictions are charged to them.
    for index in 0..3 {
        let key = address(7, index).key;
        fixture.handle(PrefetchEvent::Evicted {
            key,
            bytes: BLOCK_BYTES,
        });
    }
    fixture.demand(addresses(7, 0..3), REMOTE, true);
    assert_eq!(fixture.tally(Source::Arrival).polluted_blocks, 2);
    fixture.demand(addresses(7, 0..3), REMOTE, true);
    assert_eq!(
        fixture.tally(Source::Arrival).polluted_blocks,
        2,
        "told once"
    );
}

#[test]
fn queued_blocks_are_fetched_when_budget_frees_unless_already_demanded() {
    let mut fixture = Fixture::new(config());
    fixture.arrive(addresses(1, 0..16), None);
    fixture.locate(|_| REMOTE);
    let first = fixture.fetched();
    let count = |fetched: &[(Ticket, Vec<Wanted>)]| -> usize {
        fetched.iter().map(|(_, blocks)| blocks.len()).sum()
    };
    assert_eq!(count(&first), 8, "as many as may be on their way");
    fixture.demand(addresses(1, 8..14), REMOTE, true);
    fixture.handle(PrefetchEvent::Landed {
        ticket: first[0].0,
        landings: vec![STORED; 8],
        elapsed_us: 8_000,
    });
    let fetched_blocks: Vec<_> = fixture
        .fetched()
        .into_iter()
        .flat_map(|(_, of)| of)
        .collect();
    let fetched_blocks: Vec<_> = fetched_blocks.iter().map(|wanted| wanted.address).collect();
    assert_eq!(fetched_blocks, addresses(1, 14..16));
}

#[test]
fn a_chain_that_is_read_piece_by_piece_is_read_ahead() {
    let mut fixture = Fixture::new(PrefetchConfig {
        arrival: false,
        session: false,
        ..config()
    });
    fixture.arrive(addresses(1, 0..12), None);
    assert_eq!(fixture.query(), None, "arrivals are off, and only teach");
    fixture.demand(addresses(1, 0..2), BlockLocation::Here, true);
    assert_eq!(fixture.query(), None, "nothing else will be asked for");
    fixture.demand(addresses(1, 0..2), BlockLocation::Here, false);
    let (_, blocks) = fixture.query().unwrap();
    assert_eq!(blocks, addresses(1, 2..6));
    fixture.locate(|_| REMOTE);
    let fetched = fixture.fetched();
    let first = fetched[0].1[0];
    assert_eq!((first.parent, first.depth), (Some(address(1, 1).key), 2));
    fixture.complete_fetches(STORED);
    // The blocks are used, so the window grows. Then some expire, so it shrinks.
    fixture.demand(addresses(1, 2..6), BlockLocation::Here, false);
    let (_, blocks) = fixture.query().unwrap();
    assert_eq!(blocks, addresses(1, 6..12));
    fixture.locate(|_| REMOTE);
    fixture.complete_fetches(STORED);
    fixture.pass(config().hold_ms + 1);
    fixture.handle(PrefetchEvent::Tick);
    fixture.demand(addresses(1, 0..1), BlockLocation::Here, false);
    assert_eq!(fixture.query().unwrap().1, addresses(1, 1..2));
    let window_max = fixture.prefetcher.config.read_ahead_blocks_max;
    assert!(fixture.prefetcher.window <= window_max);
}

#[test]
fn without_read_ahead_no_order_is_learned_and_single_reads_need_no_event() {
    let mut fixture = Fixture::new(config());
    fixture.prefetcher.set_read_ahead_blocks_max(0);
    fixture.arrive(addresses(1, 0..8), None);
    fixture.demand(addresses(1, 0..4), BlockLocation::Here, false);
    assert_eq!(fixture.query(), None);
    assert!(fixture.prefetcher.edges.is_empty() && !fixture.prefetcher.is_curious());
    fixture.prefetcher.set_read_ahead_blocks_max(4);
    fixture.demand(addresses(1, 0..4), BlockLocation::Here, false);
    assert!(fixture.prefetcher.is_curious());
}

#[test]
fn requester_overrides_the_read_ahead_limit() {
    let mut fixture = Fixture::new(PrefetchConfig {
        arrival: false,
        session: false,
        read_ahead_blocks_max: 2,
        ..config()
    });
    fixture.arrive(addresses(1, 0..30), None);
    let mut ahead = |indices: std::ops::Range<u32>, read_ahead_blocks_max| {
        fixture.handle(PrefetchEvent::Demanded(Demand {
            arena: ARENA,
            found: vec![BlockLocation::Here; indices.len()],
            blocks: addresses(1, indices),
            is_whole: false,
            read_ahead_blocks_max,
        }));
        let (_, blocks) = fixture.query()?;
        fixture.locate(|_| REMOTE);
        fixture.complete_fetches(STORED);
        Some(blocks.len())
    };
    assert_eq!(ahead(0..2, Some(0)), None);
    assert_eq!(ahead(0..2, Some(5)), Some(2));
    assert_eq!(ahead(2..4, Some(5)), Some(4), "beyond the prefetcher's own");
    assert_eq!(ahead(4..8, Some(5)), Some(5));
    assert_eq!(ahead(8..13, None), Some(2));
}

/// Ticks once a second until a location query is issued, for up to `timeout_ms`. Returns the seconds waited.
fn ticks_until_query(fixture: &mut Fixture, timeout_ms: u64) -> Option<u64> {
    (0..timeout_ms / 1_000).find(|_| {
        fixture.pass(1_000);
        fixture.handle(PrefetchEvent::Tick);
        fixture.query().is_some()
    })
}

#[test]
fn a_conversation_is_fetched_only_before_an_announced_turn() {
    let mut fixture = Fixture::new(PrefetchConfig {
        arrival: false,
        ..config()
    });
    fixture.arrive(addresses(5, 0..4), Some(5));
    assert_eq!(ticks_until_query(&mut fixture, 600_000), None);
    fixture.handle(PrefetchEvent::Hinted {
        arena: ARENA,
        session: SessionName(5),
        hint: SessionHint::Due { ms: 5_000 },
    });
    ticks_until_query(&mut fixture, 5_000).unwrap();
    assert_eq!(fixture.query().unwrap().1, addresses(5, 0..4));
    fixture.locate(|_| REMOTE);
    fixture.complete_fetches(STORED);
    fixture.arrive(addresses(5, 0..6), Some(5));
    fixture.demand(addresses(5, 0..6), BlockLocation::Here, true);
    assert_eq!(fixture.tally(Source::Session).timely_blocks, 4);
}

#[test]
fn hints_raise_and_lapse_conversations() {
    let mut fixture = Fixture::new(PrefetchConfig {
        arrival: false,
        ..config()
    });
    let hint = |session, hint| PrefetchEvent::Hinted {
        arena: ARENA,
        session: SessionName(session),
        hint,
    };
    fixture.arrive(addresses(1, 0..4), Some(7));
    fixture.handle(hint(7, SessionHint::Due { ms: 20_000 }));
    fixture.handle(hint(8, SessionHint::Due { ms: 1_000 }));
    let waited = ticks_until_query(&mut fixture, 60_000).unwrap();
    assert!((17..20).contains(&waited), "{waited}");
    fixture.locate(|_| REMOTE);
    assert_eq!(fixture.fetched().len(), 1);
    // The conversation has ended: no further prefetch, although the hint has not expired.
    fixture.handle(hint(7, SessionHint::Over));
    assert_eq!(ticks_until_query(&mut fixture, 60_000), None);
    assert_eq!(fixture.prefetcher.sessions.tracked(), 0);
    // A hint too far in the future is ignored.
    fixture.arrive(addresses(1, 0..4), Some(7));
    fixture.handle(hint(7, SessionHint::Due { ms: 3_600_000 }));
    assert_eq!(ticks_until_query(&mut fixture, 60_000), None);
}

#[test]
fn named_conversations_stay_separate_despite_shared_blocks() {
    let mut fixture = Fixture::new(config());
    fixture.arrive(addresses(1, 0..4), Some(1));
    fixture.arrive(addresses(1, 0..4), Some(2));
    assert_eq!(fixture.prefetcher.sessions.tracked(), 2);
    fixture.arrive(addresses(1, 0..5), Some(2));
    assert_eq!(fixture.prefetcher.sessions.tracked(), 2);
    fixture.arrive(addresses(1, 0..6), None);
    assert_eq!(fixture.prefetcher.sessions.tracked(), 2, "it has no name");
}

#[test]
fn a_source_that_is_never_right_stops_and_one_that_is_right_again_comes_back() {
    let mut fixture = Fixture::new(PrefetchConfig {
        session: false,
        ..config()
    });
    let round = |fixture: &mut Fixture, chain: u32, is_used: bool| {
        fixture.arrive(addresses(chain, 0..8), None);
        fixture.locate(|_| REMOTE);
        let mut landed = fixture.complete_fetches(STORED);
        while let Some(block) = landed.pop() {
            if is_used {
                fixture.demand(vec![block], BlockLocation::Here, true);
            } else {
                let (key, bytes) = (block.key, BLOCK_BYTES);
                fixture.handle(PrefetchEvent::Evicted { key, bytes });
            }
            // The freed budget is used at once.
            landed.extend(fixture.complete_fetches(STORED));
        }
        // Blocks that got no budget in time are dropped before the next request.
        fixture.pass(ARRIVAL_WAIT_MS);
    };
    (0..200).for_each(|chain| round(&mut fixture, chain, false));
    let tally = fixture.tally(Source::Arrival);
    assert_eq!(fixture.prefetcher.allowance_bytes(Source::Arrival), 0);
    assert!(tally.held_back_blocks > 1_000, "{tally:?}");
    // Only probes were fetched: at most a fifth of all blocks after the first windows.
    assert!(tally.asked_blocks < 400, "{tally:?}");
    (200..1_000).for_each(|chain| round(&mut fixture, chain, true));
    let allowance = fixture.prefetcher.allowance_bytes(Source::Arrival);
    assert_eq!(allowance, config().at_risk_bytes_max);
}

#[test]
fn missing_replies_time_out_and_release_the_budget() {
    let mut fixture = Fixture::new(config());
    fixture.arrive(addresses(1, 0..8), None);
    fixture.locate(|_| REMOTE);
    let lost = fixture.fetched();
    assert!(fixture.prefetcher.in_flight_bytes() > 0);
    fixture.pass(FETCH_TIMEOUT_MS);
    fixture.handle(PrefetchEvent::Tick);
    assert_eq!(fixture.prefetcher.in_flight_bytes(), 0);
    assert_eq!(fixture.tally(Source::Arrival).failed_blocks, 8);
    fixture.handle(PrefetchEvent::Landed {
        ticket: lost[0].0,
        landings: vec![STORED; 8],
        elapsed_us: 1,
    });
    assert_eq!(fixture.tally(Source::Arrival).stored_blocks, 0, "too late");
    // Location queries time out too.
    for chain in 0..2_000 {
        fixture.arrive(addresses(chain, 0..1), None);
    }
    assert_eq!(fixture.prefetcher.queries.len(), QUERIES_MAX);
    fixture.pass(QUERY_TIMEOUT_MS);
    fixture.handle(PrefetchEvent::Tick);
    assert!(fixture.prefetcher.queries.is_empty());
}

#[test]
fn block_larger_than_the_budget_does_not_stall_the_queue() {
    let mut fixture = Fixture::new(config());
    fixture.arrive(addresses(1, 0..3), None);
    let large = address(1, 0);
    fixture.locate(|block| {
        if *block == large {
            BlockLocation::There {
                link: LINK,
                bytes: 1 << 40,
            }
        } else {
            REMOTE
        }
    });
    assert_eq!(fixture.fetched().len(), 0, "and too slow to load besides");
    fixture.arrive(addresses(2, 0..3), None);
    fixture.locate(|_| REMOTE);
    assert_eq!(fixture.fetched().len(), 1);
}

#[test]
fn a_purged_domain_is_forgotten() {
    let mut fixture = Fixture::new(config());
    fixture.arrive(addresses(1, 0..16), Some(1));
    fixture.locate(|_| REMOTE);
    let (ticket, blocks) = fixture.fetched().remove(0);
    fixture.handle(PrefetchEvent::Landed {
        ticket,
        landings: vec![STORED; blocks.len()],
        elapsed_us: 1,
    });
    fixture.handle(PrefetchEvent::Purged { arena: ARENA });
    fixture.complete_fetches(FetchOutcome::Failed);
    assert_eq!(fixture.prefetcher.sessions.tracked(), 0);
    assert_eq!(
        fixture.prefetcher.at_risk_bytes(Source::Arrival),
        fixture.prefetcher.in_flight_bytes()
    );
    assert_eq!(fixture.tally(Source::Arrival).purged_blocks, 8);
}
