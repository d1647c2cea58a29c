//! Tests of remote reads: hedging, corruption, directory corrections, local copies on the second hit, and shared fetches.

use futures::future::join_all;

use super::*;
use crate::block::fetch::{Fetcher, FetcherParts, WantedBlock};
use crate::block::peer_limits::PeerLimits;

/// Creates a fetcher for a node, with `permits` permits per peer and a few more for overdue requests.
fn fetcher(member: &Member, permits: usize) -> (Arc<Fetcher>, Arc<PeerLimits>) {
    let parts = &member.parts;
    let peer_limits = Arc::new(PeerLimits::new(permits, 6));
    let fetcher = Fetcher::new(FetcherParts {
        me: parts.me,
        callers: Arc::clone(&parts.callers),
        clock: parts.clock.clone(),
        layout: Arc::clone(&parts.layout),
        reports: Arc::clone(&parts.reports),
        options: parts.options,
        peer_limits: Arc::clone(&peer_limits),
    });
    (Arc::new(fetcher), peer_limits)
}

/// Returns the blocks as fetch requests, with the holders that the directory lists.
fn wants(fixture: &Fixture, blocks: &[BlockAddress]) -> Vec<WantedBlock> {
    let want = |address: &BlockAddress| WantedBlock {
        address: *address,
        holders: fixture.members[B]
            .directory
            .holders(RecordLocation::of(address)),
        likely: Vec::new(),
        is_counted: false,
    };
    blocks.iter().map(want).collect()
}

#[tokio::test]
async fn block_is_stored_on_its_target_and_read_from_a_third_node() {
    let fixture = Fixture::start(options()).await;
    let chains: Vec<_> = (0..12).map(|seed| chain(seed, 40)).collect();
    for chain in &chains {
        fixture.put_chain(A, chain).await;
    }
    for address in chains.iter().flatten() {
        let at = fixture.map.targets(address.slot())[0];
        let index = (0..3).find(|index| node(*index) == at).unwrap();
        assert_eq!(fixture.held(index, std::slice::from_ref(address)).await, 1);
    }
    for chain in &chains {
        fixture.until_listed(chain, 1).await;
        for at in [A, B, C] {
            let (member, domain) = (&fixture.members[at], fixture.domain(at, 1));
            let matched = member
                .router
                .match_prefix(&domain, chain, fixture.deadline(at));
            assert_eq!(matched.await, Ok(40));
            let blocks = member
                .router
                .read_prefix(&domain, chain, fixture.deadline(at));
            let blocks = blocks.await.unwrap();
            assert_eq!(blocks.len(), 40);
            chain
                .iter()
                .zip(&blocks)
                .for_each(|(address, block)| assert_intact(address, block));
        }
    }
    let unknown = chain(999, 5);
    assert!(fixture.get(C, &unknown).await.iter().all(Option::is_none));
}

#[tokio::test]
async fn a_stalled_holder_is_hedged_by_another_one() {
    let fixture = Fixture::start(BlockOptions {
        copies: 2,
        ..options()
    })
    .await;
    // Stored on B and C, and read from A; C is tried last.
    let blocks = chain_at(&fixture, B, 0, 4);
    fixture.put_chain(A, &blocks).await;
    fixture.until_listed(&blocks, 2).await;
    fixture.map.set(C, NodeAvailability::Doubted);
    let stalls = [
        fixture.members[B].cache.stall_shard(0).await.unwrap(),
        fixture.members[B].cache.stall_shard(1).await.unwrap(),
    ];
    let watch = fixture.members[A].parts.clock.stopwatch();
    fixture.reads_all(A, &blocks).await;
    let took = watch.elapsed();
    assert!(took >= Duration::from_millis(20), "B was not asked first");
    drop(stalls);
}

#[tokio::test]
async fn readers_do_not_queue_behind_a_stalled_holder_whose_latency_is_still_measured() {
    const PERMITS: usize = 24;
    let fixture = Fixture::start(BlockOptions {
        copies: 2,
        ..options()
    })
    .await;
    // Stored on B and C, and read from A; C is tried last.
    let chains: Vec<_> = (0..4)
        .map(|part| chain_at(&fixture, B, part * 1_000, 16))
        .collect();
    for chain in &chains {
        fixture.put_chain(A, chain).await;
    }
    let blocks = chains.concat();
    fixture.until_listed(&blocks, 2).await;
    fixture.map.set(C, NodeAvailability::Doubted);
    let stalls = [
        fixture.members[B].cache.stall_shard(0).await.unwrap(),
        fixture.members[B].cache.stall_shard(1).await.unwrap(),
    ];
    let (fetcher, peer_limits) = fetcher(&fixture.members[A], PERMITS);
    let (domain, wants) = (fixture.domain(A, 1), wants(&fixture, &blocks));
    // A read that waited for a permit would wait until its deadline.
    let soon = TIMEOUT / 4;
    let (last, others) = wants.split_last().unwrap();
    let reads = others
        .iter()
        .map(|want| fetcher.fetch(&domain, std::slice::from_ref(want), fixture.deadline(A)));
    let found = tokio::time::timeout(soon, join_all(reads)).await;
    let found = found.expect("they waited for B's turns").concat();
    assert_eq!(found.iter().flatten().count(), others.len());
    // Other requests to B need not wait until it has responded.
    let permits = join_all((0..PERMITS).map(|_| peer_limits.acquire(node(B))));
    let permits = tokio::time::timeout(soon, permits).await;
    let permits = permits.expect("B keeps its turns");
    // Nor does a reader wait for a permit while other requests hold them all.
    let read = fetcher.fetch(&domain, std::slice::from_ref(last), fixture.deadline(A));
    let found = tokio::time::timeout(soon, read).await;
    assert!(found.expect("it waited for a turn")[0].is_some());
    drop(permits);
    let refused = fixture.net.refused.load(Ordering::SeqCst);
    assert_eq!(refused, 0, "B had more of A's questions than it takes");

    // From here on, B is slower than the longest hedge delay.
    let slow = Duration::from_millis(100);
    tokio::time::sleep(slow).await;
    drop(stalls);
    let learnt = async {
        while fetcher.latency.delay() < slow {
            tokio::task::yield_now().await;
        }
    };
    let learnt = tokio::time::timeout(soon, learnt).await;
    assert!(learnt.is_ok(), "{:?}", fetcher.latency.delay());
}

#[tokio::test]
async fn read_waiting_for_the_local_limit_is_not_hedged() {
    const PERMITS: usize = 2;
    let fixture = Fixture::start(BlockOptions {
        copies: 2,
        reads_in_flight_max: 1,
        ..options()
    })
    .await;
    // Stored on B and C, and read from A; C is tried last.
    let blocks = chain_at(&fixture, B, 0, 2);
    fixture.put_chain(A, &blocks).await;
    fixture.until_listed(&blocks, 2).await;
    fixture.map.set(C, NodeAvailability::Doubted);
    let (fetcher, peer_limits) = fetcher(&fixture.members[A], PERMITS);
    let (domain, mut wants) = (fixture.domain(A, 1), wants(&fixture, &blocks));
    // Only B is listed for the first block, whose read takes the only in-flight permit.
    wants[0].holders.retain(|holder| holder.node() == node(B));
    fixture.net.held.send_replace(true);
    let first = fetcher.fetch(&domain, &wants[..1], fixture.deadline(A));
    let second = async {
        while fixture.net.reads.load(Ordering::SeqCst) == 0 {
            tokio::task::yield_now().await;
        }
        fetcher
            .fetch(&domain, &wants[1..], fixture.deadline(A))
            .await
    };
    let quiet = async {
        // Longer than any hedge delay. A hedged request would hold a permit for C by then.
        tokio::time::sleep(Duration::from_millis(400)).await;
        let permits = join_all((0..PERMITS).map(|_| peer_limits.acquire(node(C))));
        let permits = tokio::time::timeout(TIMEOUT / 4, permits).await;
        fixture.net.held.send_replace(false);
        permits.is_ok()
    };
    let (first, second, is_quiet) = futures::join!(first, second, quiet);
    assert!(is_quiet, "C was asked for what this node could not take");
    assert!(first[0].is_some() && second[0].is_some());
}

#[tokio::test]
async fn unreachable_holder_adds_no_delay() {
    let fixture = Fixture::start(BlockOptions {
        copies: 2,
        ..options()
    })
    .await;
    let blocks = chain_at(&fixture, B, 0, 4);
    fixture.put_chain(A, &blocks).await;
    fixture.until_listed(&blocks, 2).await;
    fixture.net.cut.lock().insert(node(B));
    fixture.reads_all(A, &blocks).await;
    fixture.net.cut.lock().insert(node(C));
    assert!(fixture.get(A, &blocks).await.iter().all(Option::is_none));
    fixture.net.cut.lock().clear();
    fixture.reads_all(A, &blocks).await;
}

#[tokio::test]
async fn a_holder_that_is_declared_down_is_waited_for_no_more() {
    let fixture = Fixture::start(options()).await;
    let blocks = named_at(&fixture, B, 4);
    fixture.put_chain(A, &blocks).await;
    fixture.until_listed(&blocks, 1).await;
    // B accepts the request and never responds.
    fixture.net.held.send_replace(true);
    let watch = fixture.members[A].parts.clock.stopwatch();
    let declared = async {
        while fixture.net.reads.load(Ordering::SeqCst) == 0 {
            tokio::task::yield_now().await;
        }
        fixture.map.set(B, NodeAvailability::Down);
    };
    let (found, ()) = futures::join!(fixture.get(A, &blocks), declared);
    assert!(found.iter().all(Option::is_none));
    assert!(watch.elapsed() < TIMEOUT / 2, "{:?}", watch.elapsed());
    fixture.net.held.send_replace(false);
    fixture.map.set(B, NodeAvailability::Up);
    fixture.reads_all(A, &blocks).await;
}

#[tokio::test]
async fn damaged_responses_are_misses_and_never_wrong_bytes() {
    const CASES: u64 = 6_000;
    let fixture = Fixture::start(options()).await;
    let blocks = chain_at(&fixture, B, 0, 3);
    fixture.put_chain(B, &blocks).await;
    fixture.until_listed(&blocks, 1).await;
    let (fetcher, _) = fetcher(&fixture.members[A], 4);
    let wants = wants(&fixture, &blocks);
    let mut draws = 7_u64;
    *fixture.net.corruption.lock() = Some(Box::new(move |message| {
        let mut draw = |below: usize| {
            draws = draws
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            usize::try_from(draws >> 33).unwrap() % below.max(1)
        };
        // Flip one to three bits anywhere, or truncate or extend the message.
        let (mut header, mut bytes) = (message.header.to_vec(), message.payload.to_vec());
        let of = if draw(2) == 0 {
            &mut header
        } else {
            &mut bytes
        };
        match draw(6) {
            0 => of.truncate(draw(of.len())),
            1 => of.extend_from_slice(&[9; 5][..=draw(5)]),
            _ => {
                for _ in 0..=draw(3) {
                    let at = draw(of.len());
                    of[at] ^= 1 << draw(8);
                }
            }
        }
        (message.header, message.payload) = (header.into(), bytes.into());
    }));
    let domain = fixture.domain(A, 1);
    let (mut right, mut missed) = (0, 0);
    for case in 0..CASES {
        let wants = &wants[..=usize::try_from(case % 3).unwrap()];
        let found = fetcher.fetch(&domain, wants, fixture.deadline(A)).await;
        for (want, block) in wants.iter().zip(found) {
            match block {
                Some(block) => {
                    assert_intact(&want.address, &block);
                    right += 1;
                }
                None => missed += 1,
            }
        }
    }
    // Damage to one block of several, or to an unused field, leaves the other blocks intact.
    assert!(missed > CASES / 2 && right > 100, "{missed} {right}");
}

#[tokio::test]
async fn record_of_a_holders_previous_incarnation_is_corrected_by_the_reader() {
    let fixture = Fixture::start(options()).await;
    let blocks = chain_at(&fixture, B, 0, 5);
    fixture.put_chain(B, &blocks).await;
    fixture.until_listed(&blocks, 1).await;
    // B cannot report that its shards restarted, so only a reader can correct the directory.
    fixture.members[B].log_sink.held.send_replace(true);
    fixture.kill_shard(B, 0).await;
    fixture.kill_shard(B, 1).await;
    assert!(fixture.get(C, &blocks).await.iter().all(Option::is_none));
    fixture
        .until("corrected", || {
            blocks
                .iter()
                .all(|address| fixture.holders(address).is_empty())
        })
        .await;
    fixture.members[B].log_sink.held.send_replace(false);
    fixture.until_consistent().await;
}

#[tokio::test]
async fn a_record_of_a_block_that_its_holder_lost_is_corrected_and_its_return_is_not() {
    let fixture = Fixture::start(options()).await;
    let blocks = chain_at(&fixture, B, 0, 5);
    fixture.put_chain(B, &blocks).await;
    fixture.until_listed(&blocks, 1).await;
    fixture.members[B].log_sink.held.send_replace(true);
    let (cache, domain) = (&fixture.members[B].cache, fixture.domain(B, 1));
    let removed = cache.remove(&domain, &blocks, fixture.deadline(B)).await;
    assert_eq!(removed, Ok(5));
    assert!(fixture.get(C, &blocks).await.iter().all(Option::is_none));
    fixture
        .until("corrected", || {
            blocks
                .iter()
                .all(|address| fixture.holders(address).is_empty())
        })
        .await;
    fixture.put_chain(B, &blocks).await;
    fixture.members[B].log_sink.held.send_replace(false);
    fixture.until_consistent().await;
    fixture.reads_all(C, &blocks).await;
}

#[tokio::test]
async fn second_fetch_makes_a_listed_copy_that_keeps_its_ttl() {
    let fixture = Fixture::start(options()).await;
    let blocks = chain_at(&fixture, B, 0, 16);
    let mut parent = None;
    for address in &blocks {
        let mut put = block(address, parent);
        put.ttl_ms = Some(6_000);
        fixture.put(A, put).await;
        parent = Some(address.key);
    }
    fixture.until_listed(&blocks, 1).await;
    let domain = fixture.domain(C, 1);
    let router = &fixture.members[C].router;
    for hit in 0..2 {
        assert_eq!(fixture.held(C, &blocks).await, 0, "after {hit}");
        let found = router
            .read_prefix(&domain, &blocks, fixture.deadline(C))
            .await;
        assert_eq!(found.unwrap().len(), 16);
    }
    fixture.until_listed(&blocks, 2).await;
    fixture.net.cut.lock().insert(node(B));
    fixture.reads_all(C, &blocks).await;
    fixture.net.cut.lock().clear();
    // No block outlives the writer's TTL, including its copies.
    fixture
        .until("expired", || {
            blocks
                .iter()
                .all(|address| fixture.holders(address).is_empty())
        })
        .await;
    assert_eq!(fixture.held(C, &blocks).await, 0);
}

#[tokio::test]
async fn many_callers_of_one_block_are_one_request_also_when_the_first_leaves() {
    let fixture = Fixture::start(options()).await;
    let blocks = named_at(&fixture, B, 3);
    fixture.put_chain(A, &blocks).await;
    fixture.until_listed(&blocks, 1).await;
    fixture.net.held.send_replace(true);
    let first = tokio::time::timeout(Duration::from_millis(50), fixture.get(C, &blocks)).await;
    assert!(first.is_err(), "the answer is held back");
    let many = join_all((0..30).map(|_| fixture.get(C, &blocks)));
    let release = async {
        tokio::task::yield_now().await;
        fixture.net.held.send_replace(false);
    };
    let (many, ()) = futures::join!(many, release);
    for found in many {
        for (address, block) in blocks.iter().zip(found) {
            assert_intact(address, &block.unwrap());
        }
    }
    assert_eq!(fixture.net.reads.load(Ordering::SeqCst), 1);
}

#[tokio::test]
async fn a_caller_with_more_time_does_not_miss_with_the_first_ones_deadline() {
    let fixture = Fixture::start(options()).await;
    let blocks = chain_at(&fixture, B, 0, 3);
    fixture.put_chain(A, &blocks).await;
    fixture.until_listed(&blocks, 1).await;
    fixture.net.held.send_replace(true);
    let (router, domain) = (&fixture.members[C].router, fixture.domain(C, 1));
    let soon = fixture.members[C]
        .parts
        .clock
        .deadline(Duration::from_millis(60));
    let hasty = async {
        let found = router.read_encoded(&domain, &blocks, soon).await;
        fixture.net.held.send_replace(false);
        found.unwrap()
    };
    let (hasty, patient) = futures::join!(hasty, fixture.get(C, &blocks));
    assert!(hasty.iter().all(Option::is_none));
    assert!(patient.iter().all(Option::is_some));
}

#[tokio::test]
async fn blocks_beyond_a_full_response_are_requested_again() {
    let fixture = Fixture::start(BlockOptions {
        frame_bytes_max: 3 * 512,
        frame_blocks_max: 10,
        copy_on_second_hit: false,
        ..options()
    })
    .await;
    let blocks = named_at(&fixture, B, 16);
    fixture.put_chain(A, &blocks).await;
    fixture.until_listed(&blocks, 1).await;
    fixture.reads_all(C, &blocks).await;
    // Two frames of 10 and 6 addresses, with three blocks per response.
    assert_eq!(fixture.net.reads.load(Ordering::SeqCst), 4 + 2);
}

#[tokio::test]
async fn another_domain_and_a_purged_one_read_nothing_and_correct_nothing() {
    let fixture = Fixture::start(options()).await;
    let blocks = chain_at(&fixture, B, 0, 4);
    fixture.put_chain(A, &blocks).await;
    fixture.until_listed(&blocks, 1).await;
    // C still knows the domain; B has purged it but not reported that yet.
    let kept = fixture.members[B].tags.0.lock().remove(&DomainTag([1; 16]));
    assert!(fixture.get(C, &blocks).await.iter().all(Option::is_none));
    fixture.members[B]
        .tags
        .0
        .lock()
        .insert(DomainTag([1; 16]), kept.unwrap());
    fixture.reads_all(C, &blocks).await;

    let purge = fixture.members[B]
        .cache
        .purge(kept.unwrap(), fixture.deadline(B));
    assert_eq!(purge.await.unwrap().blocks, 4);
    fixture.until_consistent().await;
    assert!(fixture.get(C, &blocks).await.iter().all(Option::is_none));
}

/// Random stores, reads and removals from every node while shards die and links are cut: every block returned is correct.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reads_are_correct_under_random_faults() {
    for seed in 0..4_u64 {
        let fixture = Fixture::with_bytes(
            BlockOptions {
                copies: 2,
                repair_after_ms: 10,
                ..options()
            },
            96 << 10,
        )
        .await;
        let chains: Vec<_> = (0..8).map(|number| chain(number, 20)).collect();
        let mut state = seed.wrapping_mul(977).wrapping_add(3);
        let mut draw = |below: usize| {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1);
            usize::try_from(state >> 33).unwrap() % below
        };
        let mut found = 0;
        for _ in 0..400 {
            let (at, chain) = (draw(3), &chains[draw(8)]);
            let (member, domain) = (&fixture.members[at], fixture.domain(at, 1));
            let soon = member.parts.clock.deadline(Duration::from_millis(300));
            match draw(40) {
                0 => fixture.kill_shard(at, draw(2)).await,
                1 => {
                    let mut cut = fixture.net.cut.lock();
                    if !cut.remove(&node(at)) && cut.is_empty() {
                        cut.insert(node(at));
                    }
                }
                2 => {
                    let _ = member
                        .router
                        .remove(&domain, &chain[draw(20)..], soon)
                        .await;
                }
                3..=15 => {
                    let from = draw(20);
                    let parent = from.checked_sub(1).map(|before| chain[before].key);
                    let _ = member
                        .router
                        .put(&domain, block(&chain[from], parent), soon)
                        .await;
                }
                _ => {
                    let from = draw(20);
                    if let Ok(blocks) = member
                        .router
                        .read_encoded(&domain, &chain[from..], soon)
                        .await
                    {
                        for (address, block) in chain[from..].iter().zip(blocks) {
                            if let Some(block) = block {
                                assert_intact(address, &block);
                                found += 1;
                            }
                        }
                    }
                }
            }
        }
        assert!(found > 50, "seed {seed}: {found} blocks were found");
        fixture.net.cut.lock().clear();
        fixture.until_consistent().await;
    }
}
