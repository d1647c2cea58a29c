//! Tests of remote writes: where blocks are stored, when and how writes are acknowledged, and targets that refuse blocks.

use std::assert_matches;

use ultrakv_cache::{DomainLocation, EntryOwner, PutRefusal, Quota};

use super::*;

#[tokio::test]
async fn write_reports_its_copy_count_or_that_the_block_is_known() {
    let fixture = Fixture::start(BlockOptions {
        copies: 2,
        ..options()
    })
    .await;
    let blocks = chain_at(&fixture, B, 0, 2);
    let (router, domain) = (&fixture.members[A].router, fixture.domain(A, 1));
    let all = router.store(
        &domain,
        block(&blocks[0], None),
        Ack::All,
        fixture.deadline(A),
    );
    assert_eq!(all.await, Ok(Stored::Copies(2)));
    assert_eq!(
        fixture.held(B, &blocks[..1]).await + fixture.held(C, &blocks[..1]).await,
        2
    );
    let again = router.store(
        &domain,
        block(&blocks[0], None),
        Ack::All,
        fixture.deadline(A),
    );
    assert_eq!(again.await, Ok(Stored::Known));
    let one = router.put(&domain, block(&blocks[1], None), fixture.deadline(A));
    assert_eq!(one.await, Ok(Stored::Copies(1)));
    fixture.until_listed(&blocks, 2).await;
    assert_eq!(fixture.held(A, &blocks).await, 0);
}

#[tokio::test]
async fn a_block_that_one_target_lacked_counts_as_stored() {
    let fixture = Fixture::start(BlockOptions {
        copies: 2,
        ..options()
    })
    .await;
    let put = block(&chain_at(&fixture, A, 0, 1)[0], None);
    let (member, domain, deadline) = (
        &fixture.members[A],
        fixture.domain(A, 1),
        fixture.deadline(A),
    );
    member
        .cache
        .put(&domain, put.clone(), deadline)
        .await
        .unwrap();
    let writer = member
        .router
        .write(&domain, Placement::Slot(&put, Ack::All), deadline);
    let mut writer = writer.await.unwrap();
    let run = [put];
    assert!(
        writer.reserve(&run, deadline).await.unwrap().is_none(),
        "the second target is tried at once"
    );
    assert_eq!(
        writer.put(&run, deadline).await,
        Ok(vec![Stored::Copies(2)])
    );
}

#[tokio::test]
async fn ack_one_returns_while_the_other_copy_is_in_flight() {
    let fixture = Fixture::start(BlockOptions {
        copies: 2,
        ..options()
    })
    .await;
    let blocks = chain_at(&fixture, A, 0, 1);
    let stalls = [
        fixture.members[B].cache.stall_shard(0).await.unwrap(),
        fixture.members[B].cache.stall_shard(1).await.unwrap(),
    ];
    assert_eq!(
        fixture.put(A, block(&blocks[0], None)).await,
        Stored::Copies(1)
    );
    assert_eq!(fixture.held(A, &blocks).await, 1);
    drop(stalls);
    fixture.until_listed(&blocks, 2).await;
}

#[tokio::test]
async fn ack_committed_returns_when_every_node_finds_the_block() {
    let fixture = Fixture::start(options()).await;
    for at in [A, B] {
        // Once stored locally, and once on another node.
        let blocks = chain_at(&fixture, at, 0, 1);
        let (router, domain) = (&fixture.members[A].router, fixture.domain(A, 1));
        let put = || block(&blocks[0], None);
        fixture.members[at].log_sink.held.send_replace(true);
        let soon = fixture.members[A]
            .parts
            .clock
            .deadline(Duration::from_millis(200));
        let late = router.store(&domain, put(), Ack::Committed, soon).await;
        assert!(
            matches!(late, Err(PutError::Request(_))) || late == Ok(Stored::Copies(1)) && at == B,
            "{late:?}"
        );
        assert!(!fixture.holders(&blocks[0]).contains(&node(at)));
        fixture.members[at].log_sink.held.send_replace(false);
        let again = router.store(&domain, put(), Ack::Committed, fixture.deadline(A));
        assert_eq!(again.await, Ok(Stored::Known));
        assert!(fixture.holders(&blocks[0]).contains(&node(at)));
    }
}

#[tokio::test]
async fn writer_finds_its_blocks_before_the_directory_lists_them() {
    let fixture = Fixture::start(BlockOptions {
        copy_on_second_hit: false,
        ..options()
    })
    .await;
    let blocks = chain_at(&fixture, B, 0, 20);
    fixture.members[B].log_sink.held.send_replace(true);
    fixture.put_chain(A, &blocks).await;
    assert_eq!(fixture.members[A].directory.stats().records, 0);
    let (router, domain) = (&fixture.members[A].router, fixture.domain(A, 1));
    let matched = router
        .match_prefix(&domain, &blocks, fixture.deadline(A))
        .await;
    assert_eq!(matched, Ok(20));
    let found = router
        .read_prefix(&domain, &blocks, fixture.deadline(A))
        .await;
    assert_eq!(found.unwrap().len(), 20);
    fixture.reads_all(A, &blocks).await;
    let exists = router
        .locate(
            &domain,
            Lookup::named(&blocks, Intent::Lease(100)),
            fixture.deadline(A),
        )
        .await;
    assert_eq!(exists.unwrap().leading().count(), 20);
    assert_eq!(fixture.members[A].directory.stats().records, 0);
}

#[tokio::test]
async fn block_that_no_target_accepts_is_stored_locally_and_found_remotely() {
    let fixture = Fixture::start(options()).await;
    let blocks = chain_at(&fixture, B, 0, 3);
    fixture.net.cut.lock().insert(node(B));
    fixture.put_chain(A, &blocks).await;
    assert_eq!(fixture.held(A, &blocks).await, 3);
    fixture.until_listed(&blocks, 1).await;
    fixture.reads_all(C, &blocks).await;
}

#[tokio::test]
async fn full_target_causes_a_local_write_and_a_bad_block_is_never_stored() {
    let fixture = Fixture::with_bytes(options(), 128 << 10).await;
    // Lease all of B's capacity.
    let mut leases = Vec::new();
    for seed in 0.. {
        let full = chain_at(&fixture, B, seed * 1_000, 16);
        let (cache, domain) = (&fixture.members[B].cache, fixture.domain(B, 1));
        let mut refused = 0;
        for address in &full {
            let put = cache
                .put(&domain, block(address, None), fixture.deadline(B))
                .await;
            refused += usize::from(put == Err(PutError::Refused(PutRefusal::NoRoom)));
        }
        let lent = cache
            .get(&domain, &full, fixture.deadline(B))
            .await
            .unwrap();
        leases.extend(lent.into_iter().flatten());
        if refused == full.len() {
            break;
        }
    }
    let blocks = chain_at(&fixture, B, 77_000, 2);
    let (router, domain) = (&fixture.members[A].router, fixture.domain(A, 1));
    let put = router
        .put(&domain, block(&blocks[0], None), fixture.deadline(A))
        .await;
    assert_matches!(put, Ok(Stored::Copies(1)));
    assert_eq!(fixture.held(A, &blocks[..1]).await, 1);
    drop(leases);

    let mut bad = block(&blocks[1], None);
    bad.header.checksum ^= 1;
    let put = router.put(&domain, bad, fixture.deadline(A)).await;
    assert_eq!(put, Err(PutError::Refused(PutRefusal::Malformed)));
    assert_eq!(
        fixture.held(A, &blocks[1..]).await + fixture.held(B, &blocks[1..]).await,
        0
    );
}

#[tokio::test]
async fn exhausted_quota_is_reported_for_local_and_remote_targets() {
    let fixture = Fixture::start(options()).await;
    for at in [A, B, C] {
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
    let (router, domain) = (&fixture.members[A].router, fixture.domain(A, 1));
    for at in [A, B] {
        let blocks = chain_at(&fixture, at, 0, 1);
        let put = router
            .put(&domain, block(&blocks[0], None), fixture.deadline(A))
            .await;
        assert_eq!(put, Err(PutError::Refused(PutRefusal::Quota)));
    }
}

#[tokio::test]
async fn write_without_a_response_returns_an_error() {
    let fixture = Fixture::start(options()).await;
    let blocks = chain_at(&fixture, A, 0, 1);
    let stalls = [
        fixture.members[A].cache.stall_shard(0).await.unwrap(),
        fixture.members[A].cache.stall_shard(1).await.unwrap(),
    ];
    let (router, domain) = (&fixture.members[A].router, fixture.domain(A, 1));
    let soon = fixture.members[A]
        .parts
        .clock
        .deadline(Duration::from_millis(50));
    let put = router.put(&domain, block(&blocks[0], None), soon).await;
    assert_eq!(put, Err(PutError::Request(RequestError::Deadline)));
    drop(stalls);
}
