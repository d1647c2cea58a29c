//! Tests of pins, removal and leases across holders, and of isolation between domains.

use ultrakv_actors::RequestError;
use ultrakv_cache::PinOutcome;

use super::*;

async fn fixture_with_two_copies() -> (Fixture, Vec<BlockAddress>) {
    let fixture = Fixture::start(BlockOptions {
        copies: 2,
        ..options()
    })
    .await;
    let blocks = chain_at(&fixture, B, 0, 4);
    fixture.put_chain(A, &blocks).await;
    fixture.until_listed(&blocks, 2).await;
    (fixture, blocks)
}

async fn pinned(fixture: &Fixture, at: usize) -> usize {
    let cache = &fixture.members[at].cache;
    let mut pinned = 0;
    for shard in 0..cache.shards() {
        let page = cache
            .list_blocks(shard, 0, 1_000, fixture.deadline(at))
            .await;
        let blocks = page.unwrap().blocks;
        pinned += blocks
            .iter()
            .filter(|listed| listed.pin == Pin::Hard)
            .count();
    }
    pinned
}

#[tokio::test]
async fn pin_and_unpin_reach_every_holder() {
    let (fixture, mut blocks) = fixture_with_two_copies().await;
    blocks.push(chain(500, 1)[0]);
    let (router, domain) = (&fixture.members[A].router, fixture.domain(A, 1));
    for (pin, count) in [(Pin::Hard, 4), (Pin::None, 0)] {
        let outcomes = router.pin(&domain, &blocks, pin, fixture.deadline(A)).await;
        let mut expected = vec![PinOutcome::Done; 4];
        expected.push(PinOutcome::Absent);
        assert_eq!(outcomes, Ok(expected));
        for at in [B, C] {
            assert_eq!(pinned(&fixture, at).await, count);
        }
    }
}

#[tokio::test]
async fn removal_reaches_every_holder_or_returns_an_error() {
    let (fixture, blocks) = fixture_with_two_copies().await;
    let (router, domain) = (&fixture.members[A].router, fixture.domain(A, 1));
    fixture.net.cut.lock().insert(node(C));
    let removed = router.remove(&domain, &blocks, fixture.deadline(A)).await;
    assert_eq!(removed, Err(RequestError::Stopped));
    fixture.net.cut.lock().clear();
    let removed = router.remove(&domain, &blocks, fixture.deadline(A)).await;
    assert_eq!(removed, Ok(4));
    for at in [A, B, C] {
        assert!(fixture.get(at, &blocks).await.iter().all(Option::is_none));
    }
    fixture.until_consistent().await;
}

#[tokio::test]
async fn recent_block_is_removed_before_it_is_listed() {
    let fixture = Fixture::start(options()).await;
    let blocks = chain_at(&fixture, B, 0, 2);
    fixture.members[B].log_sink.held.send_replace(true);
    fixture.put_chain(A, &blocks).await;
    let (router, domain) = (&fixture.members[A].router, fixture.domain(A, 1));
    assert_eq!(
        router.remove(&domain, &blocks, fixture.deadline(A)).await,
        Ok(2)
    );
    assert_eq!(fixture.held(B, &blocks).await, 0);
    fixture.members[B].log_sink.held.send_replace(false);
    fixture.until_consistent().await;
}

#[tokio::test]
async fn blocks_of_another_domain_are_inaccessible_even_with_their_keys() {
    let (fixture, blocks) = fixture_with_two_copies().await;
    let (router, thief) = (&fixture.members[A].router, fixture.domain(A, 2));
    let deadline = fixture.deadline(A);
    let found = router
        .read_encoded(&thief, &blocks, deadline)
        .await
        .unwrap();
    assert!(found.iter().all(Option::is_none));
    assert_eq!(router.remove(&thief, &blocks, deadline).await, Ok(0));
    let outcomes = router.pin(&thief, &blocks, Pin::Hard, deadline).await;
    assert_eq!(outcomes, Ok(vec![PinOutcome::Absent; 4]));
    let exists = router
        .locate(
            &thief,
            Lookup::named(&blocks, Intent::Lease(1_000)),
            deadline,
        )
        .await;
    assert_eq!(exists.unwrap().are_cached(), [false; 4]);
    assert_eq!(pinned(&fixture, B).await + pinned(&fixture, C).await, 0);
    for at in [A, B, C] {
        fixture.reads_all(at, &blocks).await;
    }
}

#[tokio::test]
async fn lease_keeps_blocks_on_their_holders_until_it_expires() {
    let fixture = Fixture::start(options()).await;
    let (here, there) = (chain_at(&fixture, A, 0, 3), chain_at(&fixture, B, 0, 3));
    fixture.put_chain(A, &here).await;
    fixture.put_chain(A, &there).await;
    fixture.until_listed(&there, 1).await;
    let missing = chain(700, 1)[0];
    let requested = [&here[..], &there[..], &[missing], &there[..1]].concat();
    let (router, domain) = (&fixture.members[A].router, fixture.domain(A, 1));

    let hint = router
        .locate(
            &domain,
            Lookup::named(&requested, Intent::Read),
            fixture.deadline(A),
        )
        .await
        .unwrap();
    let expected = [true, true, true, true, true, true, false, true];
    assert_eq!(
        (hint.are_cached().as_slice(), hint.leading().count()),
        (&expected[..], 6)
    );
    assert!(hint.held.is_empty());
    let leases = || async {
        let stats = fixture.members[B]
            .cache
            .stats(fixture.deadline(B))
            .await
            .unwrap();
        stats.iter().map(|shard| shard.leases).sum::<u64>()
    };
    assert_eq!(leases().await, 0, "a hint costs no hop");

    let leased = router
        .locate(
            &domain,
            Lookup::named(&requested, Intent::Lease(300)),
            fixture.deadline(A),
        )
        .await
        .unwrap();
    assert_eq!(
        (leased.are_cached().as_slice(), leased.held.len()),
        (&expected[..], 3)
    );
    assert_eq!(leases().await, 3);
    let deadline = fixture.members[B].parts.clock.deadline(TIMEOUT);
    while leases().await > 0 {
        assert!(
            !deadline.passed(fixture.members[B].parts.clock.now()),
            "never over"
        );
        tokio::task::yield_now().await;
    }
    // A block whose holder does not confirm the lease counts as absent.
    fixture.net.cut.lock().insert(node(B));
    let leased = router
        .locate(
            &domain,
            Lookup::named(&requested, Intent::Lease(300)),
            fixture.deadline(A),
        )
        .await
        .unwrap();
    assert_eq!(leased.leading().count(), 3);
}

#[tokio::test]
async fn a_writer_sees_its_unlisted_block_only_until_it_is_removed() {
    let fixture = Fixture::start(options()).await;
    fixture.members[B].log_sink.held.send_replace(true);
    let blocks = chain_at(&fixture, B, 0, 1);
    fixture.put_chain(A, &blocks).await;
    let (router, domain) = (&fixture.members[A].router, fixture.domain(A, 1));
    let exists = || {
        router.locate(
            &domain,
            Lookup::named(&blocks, Intent::Read),
            fixture.deadline(A),
        )
    };
    assert_eq!(exists().await.unwrap().are_cached(), [true]);
    assert_eq!(
        router.remove(&domain, &blocks, fixture.deadline(A)).await,
        Ok(1)
    );
    assert_eq!(exists().await.unwrap().are_cached(), [false]);
}
