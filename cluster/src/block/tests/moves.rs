//! Tests of repair after a node loss, moves to new targets and drains, including throttling and resuming after interruptions.

use ultrakv_cache::{DomainLocation, EntryOwner, Quota};

use super::*;

pub(super) async fn until_drained(fixture: &Fixture, at: usize) {
    let mut changes = fixture.members[at].mover.changes();
    let drained = changes.wait_for(|progress| progress.is_drained);
    let drained = tokio::time::timeout(TIMEOUT, drained).await;
    assert!(
        drained.is_ok(),
        "{:?}",
        fixture.members[at].mover.progress()
    );
}

/// Stores chains that spread over all nodes, and returns their blocks.
async fn stored(
    fixture: &Fixture,
    seeds: std::ops::Range<u32>,
    copies: usize,
) -> Vec<BlockAddress> {
    let chains: Vec<_> = seeds.map(|seed| chain(seed, 40)).collect();
    for chain in &chains {
        fixture.put_chain(A, chain).await;
    }
    let blocks = chains.concat();
    fixture.until_listed(&blocks, copies).await;
    blocks
}

#[tokio::test]
async fn blocks_of_a_lost_node_are_repaired_only_after_the_delay() {
    let fixture = Fixture::start(BlockOptions {
        copies: 2,
        repair_after_ms: 300,
        ..options()
    })
    .await;
    let blocks = stored(&fixture, 0..5, 2).await;
    let watch = fixture.members[A].parts.clock.stopwatch();
    fixture.net.cut.lock().insert(node(B));
    fixture.map.set(B, NodeAvailability::Down);
    let living = |address: &BlockAddress| {
        let mut holders = fixture.holders(address);
        holders.remove(&node(B));
        holders.len()
    };
    assert!(
        blocks.iter().any(|address| living(address) == 1),
        "B held something"
    );
    fixture
        .until("repaired", || {
            blocks.iter().all(|address| living(address) == 2)
        })
        .await;
    assert!(
        watch.elapsed() >= Duration::from_millis(300),
        "{:?}",
        watch.elapsed()
    );
    assert_eq!(fixture.held(A, &blocks).await, blocks.len());
    assert_eq!(fixture.held(C, &blocks).await, blocks.len());
    fixture.reads_all(A, &blocks).await;
}

#[tokio::test]
async fn a_node_that_comes_back_in_time_costs_no_copy() {
    let fixture = Fixture::start(BlockOptions {
        copies: 2,
        repair_after_ms: 60_000,
        ..options()
    })
    .await;
    let blocks = stored(&fixture, 0..3, 2).await;
    fixture.map.set(B, NodeAvailability::Down);
    let mut changes = fixture.members[A].mover.changes();
    let rounds = changes.borrow().rounds;
    fixture.map.set(C, NodeAvailability::Up); // Each layout change triggers a round; wait for two.
    changes
        .wait_for(|progress| progress.rounds > rounds)
        .await
        .unwrap();
    fixture.map.set(B, NodeAvailability::Up);
    changes
        .wait_for(|progress| progress.rounds > rounds + 1)
        .await
        .unwrap();
    for member in &fixture.members {
        assert_eq!(member.mover.progress().moved_blocks, 0);
    }
    assert!(
        blocks
            .iter()
            .all(|address| fixture.holders(address).len() == 2)
    );
}

#[tokio::test]
async fn a_block_waits_for_its_first_target_while_that_is_away() {
    let fixture = Fixture::start(options()).await;
    let blocks = chain_at(&fixture, B, 0, 1);
    fixture.map.retarget(&[A]);
    fixture.put_chain(A, &blocks).await;
    fixture.until_listed(&blocks, 1).await;
    let mover = &fixture.members[A].mover;
    let mut changes = mover.changes();
    fixture.map.set(B, NodeAvailability::Down);
    fixture.map.retarget(&[A, B, C]);
    for availability in [NodeAvailability::Down, NodeAvailability::Starting] {
        // The round in progress may have started before the change; the next one cannot have.
        for _ in 0..2 {
            let rounds = changes.borrow_and_update().rounds;
            fixture.map.set(B, availability);
            let round = changes.wait_for(|progress| progress.rounds > rounds);
            tokio::time::timeout(TIMEOUT, round).await.unwrap().unwrap();
        }
        assert_eq!(mover.progress().moved_blocks, 0, "{availability:?}");
    }
    fixture.map.set(B, NodeAvailability::Up);
    let is_there = |address: &BlockAddress| fixture.holders(address).contains(&node(B));
    fixture.until("moved", || blocks.iter().all(is_there)).await;
}

#[tokio::test]
async fn chains_stay_whole_from_drain_to_drain_though_children_are_listed_before_their_parents() {
    let fixture = Fixture::start(options()).await;
    fixture.map.retarget(&[A]);
    let chains: Vec<_> = (0..16).map(|seed| chain(seed, 40)).collect();
    // Store from the end, so that children are listed first; then from the root, which links them.
    for depth in (0..40_usize).rev().chain(0..40) {
        for chain in &chains {
            let parent = depth.checked_sub(1).map(|before| chain[before].key);
            let mut put = block(&chain[depth], parent);
            put.depth = u32::try_from(depth).unwrap();
            let (domain, deadline) = (fixture.domain(A, 1), fixture.deadline(A));
            fixture.members[A]
                .cache
                .put(&domain, put, deadline)
                .await
                .unwrap();
        }
    }
    let blocks = chains.concat();
    for (from, to) in [(A, B), (B, C)] {
        fixture.map.retarget(&[to]);
        fixture.map.set(from, NodeAvailability::Draining);
        fixture.members[from].mover.drain(true);
        until_drained(&fixture, from).await;
        assert_eq!(fixture.held(to, &blocks).await, blocks.len());
        fixture.net.cut.lock().insert(node(from));
    }
}

#[tokio::test]
async fn drain_moves_every_block_despite_mover_restarts() {
    let fixture = Fixture::start(BlockOptions {
        frame_blocks_max: 8,
        ..options()
    })
    .await;
    let blocks = stored(&fixture, 0..20, 1).await;
    let held = fixture.held(A, &blocks).await;
    assert!(held > 50, "{held}");
    fixture.map.set(A, NodeAvailability::Draining);
    let watch = fixture.members[A].parts.clock.stopwatch();
    // A job's rate limit replaces the node's own, also across restarts of the mover.
    fixture.members[A].parts.throttle.limit(Some(400 << 10));
    fixture.members[A].mover.drain(true);
    for _ in 0..3 {
        fixture.kill(A, "node/cluster/mover").await;
    }
    until_drained(&fixture, A).await;
    let progress = fixture.members[A].mover.progress();
    assert_eq!((progress.left_blocks, progress.stranded_blocks), (0, 0));
    assert_eq!(usize::try_from(progress.moved_blocks).unwrap(), held);
    let least =
        Duration::from_millis(u64::try_from(held * PAYLOAD_BYTES).unwrap() * 1_000 / (400 << 10));
    assert!(
        watch.elapsed() >= least / 2,
        "{:?} of {least:?}",
        watch.elapsed()
    );
    fixture.net.cut.lock().insert(node(A));
    assert_eq!(
        fixture.held(B, &blocks).await + fixture.held(C, &blocks).await,
        blocks.len()
    );
    fixture.reads_all(C, &blocks).await;
}

#[tokio::test]
async fn drain_waits_for_a_target_and_ends_when_cancelled() {
    let fixture = Fixture::start(options()).await;
    stored(&fixture, 0..5, 1).await;
    fixture.map.set(A, NodeAvailability::Draining);
    for at in [B, C] {
        fixture.net.cut.lock().insert(node(at));
    }
    fixture.members[A].mover.drain(true);
    let mut changes = fixture.members[A].mover.changes();
    let tried = changes.wait_for(|progress| progress.rounds > 0 && progress.left_blocks > 0);
    tokio::time::timeout(TIMEOUT, tried).await.unwrap().unwrap();
    assert!(!fixture.members[A].mover.progress().is_drained);
    fixture.net.cut.lock().clear();
    until_drained(&fixture, A).await;
    fixture.members[A].mover.drain(false);
    let progress = fixture.members[A].mover.progress();
    assert!(!progress.is_draining && !progress.is_drained);
}

#[tokio::test]
async fn drain_reports_shortfalls_and_ends_when_they_are_resolved() {
    let fixture = Fixture::start(options()).await;
    let blocks = chain_at(&fixture, A, 0, 3);
    fixture.put_chain(A, &blocks).await;
    fixture.until_listed(&blocks, 1).await;
    for at in [B, C] {
        let location = DomainLocation {
            arena: fixture.domain(at, 1).arena,
            owner: EntryOwner([1; 16]),
        };
        let zero_quota = Quota {
            bytes_max: 0,
            tokens_max: None,
            policy: None,
        };
        fixture.members[at]
            .cache
            .set_quotas(&[(location, zero_quota)]);
    }
    fixture.map.set(A, NodeAvailability::Draining);
    fixture.members[A].mover.drain(true);
    let mut changes = fixture.members[A].mover.changes();
    let reported = changes.wait_for(|progress| progress.lacks.quota > 0);
    let reported = *tokio::time::timeout(TIMEOUT, reported)
        .await
        .unwrap()
        .unwrap();
    assert!(
        !reported.is_drained && reported.left_blocks > 0,
        "{reported:?}"
    );
    assert_eq!((reported.lacks.room, reported.lacks.pin_room), (0, 0));
    for at in [B, C] {
        fixture.members[at].cache.set_quotas(&[]);
    }
    until_drained(&fixture, A).await;
    assert_eq!(
        fixture.members[A].mover.progress().lacks,
        Shortfall::default()
    );
}

#[tokio::test]
async fn drain_ends_despite_declined_blocks_which_count_against_its_rate_limit() {
    let fixture = Fixture::start(options()).await;
    let blocks = chain_at(&fixture, A, 0, 3);
    fixture.put_chain(A, &blocks).await;
    fixture.until_listed(&blocks, 1).await;
    // A node declines blocks of an unknown domain, just as a full cache declines blocks less valuable than its own.
    for at in [B, C] {
        fixture.members[at]
            .tags
            .0
            .lock()
            .remove(&DomainTag([1; 16]));
    }
    fixture.members[A].parts.throttle.limit(Some(1 << 10));
    let watch = fixture.members[A].parts.clock.stopwatch();
    fixture.map.set(A, NodeAvailability::Draining);
    fixture.members[A].mover.drain(true);
    until_drained(&fixture, A).await;
    let progress = fixture.members[A].mover.progress();
    assert_eq!((progress.left_blocks, progress.stranded_blocks), (0, 3));
    assert_eq!((progress.moved_blocks, progress.moved_bytes), (0, 0));
    // They were sent twice before the refusal was trusted: 1.5 KiB each time.
    let took = watch.elapsed();
    assert!(took >= Duration::from_millis(1_500), "{took:?}");
}

#[tokio::test]
async fn a_drain_ends_though_every_copy_is_evicted_and_every_round_finds_a_new_block() {
    let fixture = Fixture::start(options()).await;
    let blocks = chain_at(&fixture, A, 0, 8);
    fixture.put(A, block(&blocks[0], None)).await;
    fixture.until_listed(&blocks[..1], 1).await;
    // Each response to the mover waits until the test releases it.
    let held = fixture.net.held.clone();
    held.send_replace(true);
    *fixture.net.corruption.lock() = Some(Box::new(move |_| {
        held.send_replace(true);
    }));
    fixture.members[A].mover.drain(true);
    for (moved, pair) in (0..).zip(blocks.windows(2)) {
        let (sent, next) = pair.split_at(1);
        tokio::select! {
            () = fixture.until_listed(sent, 2) => {}
            () = until_drained(&fixture, A) => {
                assert_eq!(fixture.members[A].mover.progress().moved_blocks, moved.max(1));
                return;
            }
        }
        let (domain, deadline) = (fixture.domain(B, 1), fixture.deadline(B));
        let cache = &fixture.members[B].cache;
        cache.remove(&domain, sent, deadline).await.unwrap();
        let is_evicted = || fixture.holders(&sent[0]).len() == 1;
        fixture.until("evicted", is_evicted).await;
        fixture.put(A, block(&next[0], Some(sent[0].key))).await;
        fixture.net.held.send_replace(false);
    }
    panic!("not drained: {:?}", fixture.members[A].mover.progress());
}

#[tokio::test]
async fn new_targets_get_their_named_blocks() {
    let fixture = Fixture::start(options()).await;
    let blocks: Vec<_> = (0..100).flat_map(|seed| chain(seed, 1)).collect();
    for address in &blocks {
        fixture.put(A, block(address, None)).await;
    }
    // First A stops being a target, and B and C share its slots. Then all slots go to A.
    for nodes in [&[B, C][..], &[A], &[C]] {
        fixture.map.retarget(nodes);
        let is_there = |address: &BlockAddress| {
            let owner = fixture.map.targets(address.slot())[0];
            fixture.holders(address).contains(&owner)
        };
        fixture.until("moved", || blocks.iter().all(is_there)).await;
    }
    for at in [A, C] {
        assert_eq!(fixture.held(at, &blocks).await, blocks.len());
    }
    fixture.net.cut.lock().extend([node(A), node(B)]);
    fixture.reads_all(C, &blocks).await;
}

#[tokio::test]
async fn pins_and_times_to_live_move_along() {
    let fixture = Fixture::start(options()).await;
    let blocks = chain_at(&fixture, A, 0, 2);
    let mut put = block(&blocks[0], None);
    (put.pin, put.ttl_ms) = (Pin::Hard, Some(600_000));
    fixture.put(A, put).await;
    fixture.put(A, block(&blocks[1], Some(blocks[0].key))).await;
    fixture.until_listed(&blocks, 1).await;
    fixture.map.retarget(&[B]);
    fixture.members[A].mover.drain(true);
    fixture.until_listed(&blocks, 2).await;
    let mut listed = Vec::new();
    for shard in 0..2 {
        let page = fixture.members[B]
            .cache
            .list_blocks(shard, 0, 10, fixture.deadline(B))
            .await;
        listed.extend(page.unwrap().blocks);
    }
    listed.sort_by_key(|listed| listed.parent.is_some());
    let [head, next] = &listed[..] else {
        panic!("{listed:?}")
    };
    assert_eq!((head.pin, next.pin), (Pin::Hard, Pin::None));
    assert!(head.ttl_ms.is_some_and(|ms| (1..=600_000).contains(&ms)));
    assert_eq!((next.parent, next.run), (Some(head.key), Some(head.key)));
}
