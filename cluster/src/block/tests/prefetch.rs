//! Tests of prefetching from other nodes, through the prefetch actor, the router's sink and the directory.

use ultrakv_actors::PrefetchReport;
use ultrakv_cache::PLACEMENT_RUN_BLOCKS;

use super::*;

/// Enables prefetching on a node, for a model so slow that every load pays off.
pub(super) fn connect(fixture: &Fixture, at: usize) {
    let member = &fixture.members[at];
    member.parts.prefetch_through(&member.router);
    for _ in 0..50 {
        let result = member.cache.prefetch().computed(1, 0, 1_000_000);
        result.unwrap();
    }
}

fn arrive(fixture: &Fixture, at: usize, chain: &[BlockAddress]) {
    let prefetch = fixture.members[at].cache.prefetch();
    let result = prefetch.arrived(&fixture.domain(at, 1), chain.to_vec(), BLOCK_TOKENS, None);
    result.unwrap();
}

pub(super) async fn report(
    fixture: &Fixture,
    at: usize,
    condition: impl Fn(&PrefetchReport) -> bool,
) -> PrefetchReport {
    let mut reports = fixture.members[at].cache.prefetch().reports();
    let result = tokio::time::timeout(TIMEOUT, reports.wait_for(|it| condition(it))).await;
    match result {
        Ok(report) => *report.unwrap(),
        Err(_) => panic!(
            "never so: {:?}",
            fixture.members[at].cache.prefetch().report()
        ),
    }
}

async fn get_prefix(fixture: &Fixture, at: usize, chain: &[BlockAddress]) -> usize {
    let domain = fixture.domain(at, 1);
    let blocks = fixture.members[at]
        .router
        .read_prefix(&domain, chain, fixture.deadline(at))
        .await
        .unwrap();
    chain
        .iter()
        .zip(&blocks)
        .for_each(|(address, block)| assert_intact(address, block));
    blocks.len()
}

#[tokio::test]
async fn chain_is_prefetched_from_another_node_before_it_is_read() {
    let fixture = Fixture::start(options()).await;
    connect(&fixture, A);
    let chain = chain_at(&fixture, B, 0, 12);
    fixture.put_chain(B, &chain).await;
    fixture.until_listed(&chain, 1).await;
    assert_eq!(fixture.held(A, &chain).await, 0);
    arrive(&fixture, A, &chain);
    report(&fixture, A, |report| report.arrival.stored_blocks == 12).await;
    assert_eq!(fixture.held(A, &chain).await, 12);
    // The request itself no longer needs another node.
    fixture.net.cut.lock().insert(node(B));
    assert_eq!(get_prefix(&fixture, A, &chain).await, 12);
    let report = report(&fixture, A, |report| report.arrival.timely_blocks == 12).await;
    assert_eq!((report.missed_blocks, report.arrival.wasted_bytes), (0, 0));
}

/// Runs of a chain come from different nodes, so one may arrive before its parent block, or without it.
#[tokio::test]
async fn run_prefetched_without_its_parent_keeps_its_depth() {
    let fixture = Fixture::start(options()).await;
    connect(&fixture, A);
    let is_placed_on =
        |address: &BlockAddress, at| fixture.map.targets(address.slot())[0] == node(at);
    let mut chains = (0..).map(|seed| chain(seed, 18));
    let chain = chains
        .find(|chain| is_placed_on(&chain[0], B) && is_placed_on(&chain[PLACEMENT_RUN_BLOCKS], C))
        .unwrap();
    let (first, second) = chain.split_at(PLACEMENT_RUN_BLOCKS);
    fixture.put_chain(B, first).await;
    fixture.put_chain(C, second).await;
    fixture.until_listed(&chain, 1).await;
    fixture.net.cut.lock().insert(node(B));
    arrive(&fixture, A, &chain);
    report(&fixture, A, |report| report.arrival.stored_blocks == 2).await;
    assert_eq!(fixture.held(A, first).await, 0);
    for (depth, address) in chain.iter().enumerate().skip(PLACEMENT_RUN_BLOCKS) {
        let cache = &fixture.members[A].cache;
        let found = cache
            .explain(address.key, fixture.deadline(A))
            .await
            .unwrap();
        let (_, status) = found.expect("it is here");
        assert_eq!(usize::from(status.depth), depth);
    }
}

#[tokio::test]
async fn request_and_its_prefetch_share_one_fetch() {
    let fixture = Fixture::start(options()).await;
    connect(&fixture, A);
    let chain = chain_at(&fixture, B, 0, 4);
    fixture.put_chain(B, &chain).await;
    fixture.until_listed(&chain, 1).await;
    fixture.net.held.send_replace(true);
    arrive(&fixture, A, &chain);
    report(&fixture, A, |report| report.arrival.asked_blocks == 4).await;
    let request = get_prefix(&fixture, A, &chain);
    let release = async {
        tokio::task::yield_now().await;
        fixture.net.held.send_replace(false);
    };
    let (blocks, ()) = futures::join!(request, release);
    assert_eq!(blocks, 4);
    let report = report(&fixture, A, |report| report.arrival.late_blocks == 4).await;
    assert_eq!(report.arrival.timely_blocks, 0);
    // Apart from hedges, no block was requested twice.
    assert!(fixture.net.reads.load(Ordering::SeqCst) <= 2);
}

#[tokio::test]
async fn a_chain_that_is_read_piece_by_piece_is_read_ahead() {
    let fixture = Fixture::start(options()).await;
    connect(&fixture, A);
    let chain = chain_at(&fixture, B, 0, 12);
    fixture.put_chain(B, &chain).await;
    fixture.until_listed(&chain, 1).await;
    // The existence check teaches the prefetcher the order of the blocks.
    let domain = fixture.domain(A, 1);
    let request = fixture.members[A].router.locate(
        &domain,
        Lookup::named(&chain, Intent::Read),
        fixture.deadline(A),
    );
    assert_eq!(request.await.unwrap().leading().count(), 12);
    fixture.reads_all(A, &chain[..2]).await;
    report(&fixture, A, |report| report.read_ahead.stored_blocks >= 2).await;
    assert!(fixture.held(A, &chain[2..4]).await == 2);
    fixture.reads_all(A, &chain[2..4]).await;
    report(&fixture, A, |report| report.read_ahead.timely_blocks >= 2).await;
}

#[tokio::test]
async fn a_holder_that_is_gone_fails_the_fetch_and_nothing_else() {
    let fixture = Fixture::start(options()).await;
    connect(&fixture, A);
    let chain = chain_at(&fixture, B, 0, 4);
    fixture.put_chain(B, &chain).await;
    fixture.until_listed(&chain, 1).await;
    fixture.net.cut.lock().insert(node(B));
    arrive(&fixture, A, &chain);
    let result = report(&fixture, A, |report| report.arrival.failed_blocks == 4).await;
    assert_eq!(result.in_flight_bytes, 0);
    fixture.net.cut.lock().clear();
    assert_eq!(get_prefix(&fixture, A, &chain).await, 4);
    fixture.map.set(B, NodeAvailability::Down);
    arrive(&fixture, A, &chain);
    // The second report from now on is made after the arrival was processed.
    let mut reports = fixture.members[A].cache.prefetch().reports();
    reports.borrow_and_update();
    for _ in 0..2 {
        reports.changed().await.unwrap();
    }
    let requested_blocks = reports.borrow().arrival.asked_blocks;
    assert_eq!(
        requested_blocks, result.arrival.asked_blocks,
        "nobody to ask"
    );
}
