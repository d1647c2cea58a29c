//! Scripted scenarios on whole nodes, one event at a time.

use std::assert_matches;
use std::sync::atomic::{AtomicU64, Ordering};

use ultrakv_cluster_transport::trace;
use ultrakv_cluster_transport::trace::Origin;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_node_reads_writes_touches_and_deletes_what_another_owns() {
    let fixture = Fixture::start(3, &[b"a", b"b"], node_plan).await;
    for at in 0..3 {
        let first = fixture.put(at, b"a", b"one").await.unwrap();
        assert_eq!(
            fixture.get((at + 1) % 3, b"a").await,
            Ok(Some(b"one".to_vec()))
        );
        let router = &fixture.members[at].router;
        let deadline = fixture.deadline(5_000);
        let absent = EntryOptions {
            only_if: OnlyIf::Absent,
            ..EntryOptions::kept(None)
        };
        let conflict = Err(EntryError::Conflict {
            version: Some(first),
        });
        assert_eq!(fixture.put_with(at, b"a", b"two", absent).await, conflict);
        let touched = router.touch(
            &fixture.domain,
            b"a",
            Some(60_000),
            OnlyIf::Version(first),
            deadline,
        );
        assert_eq!(touched.await, Ok(first));
        let found = router
            .get(&fixture.domain, b"a", deadline)
            .await
            .unwrap()
            .unwrap();
        assert!(
            found
                .ttl_ms
                .is_some_and(|ms| (50_000..=60_000).contains(&ms))
        );
        let deleted = router.delete(&fixture.domain, b"a", OnlyIf::Version(first), deadline);
        assert_eq!(deleted.await, Ok(true));
        assert_eq!(fixture.get(at, b"a").await, Ok(None));
        let touched = router.touch(&fixture.domain, b"a", None, OnlyIf::Always, deadline);
        assert_eq!(touched.await, Err(EntryError::Conflict { version: None }));
        let large = vec![0; RECORD_BYTES_MAX];
        let refused = Err(EntryRefusal::TooLarge.into());
        assert_eq!(fixture.put(at, b"a", &large).await, refused);
    }
    for at in 0..3 {
        batches_and_commits(&fixture, at).await;
    }
    fixture.until_stored(2, 0).await;
}

async fn batches_and_commits(fixture: &Fixture, at: usize) {
    let (router, deadline) = (&fixture.members[at].router, fixture.deadline(10_000));
    let (a, b) = (Bytes::from_static(b"a"), Bytes::from_static(b"b"));
    let put = EntryCall::Put {
        value: Bytes::new(),
        options: EntryOptions::kept(None),
    };
    let calls = [(b, EntryCall::Get), (a, put)];
    let replies = router.batch(&fixture.domain, &calls, deadline).await;
    let [
        Ok(EntryReply::Found(None)),
        Ok(EntryReply::Written(version)),
    ] = replies[..]
    else {
        panic!("{replies:?}");
    };
    let steps = |other: EntryChange| {
        let step = |name: &'static str, expected: Option<u64>, change: EntryChange| EntryStep {
            name: Bytes::from(name),
            expected,
            change,
        };
        vec![
            step("{a}2", None, other),
            step("a", Some(version), EntryChange::Delete),
        ]
    };
    let mut stale = steps(EntryChange::Keep);
    stale[0].expected = Some(version);
    let several = router.commit(&fixture.domain, stale, deadline).await;
    assert!(
        matches!(several, Err(EntryError::Conflict { .. })),
        "{several:?}"
    );
    for expected in [Ok(()), Err(EntryError::Conflict { version: None })] {
        let last = steps(EntryChange::Keep).split_off(1);
        let one = router.commit(&fixture.domain, last, deadline);
        assert_eq!(one.await.map(drop), expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn salts_of_one_domain_stay_apart() {
    let fixture = Fixture::start(1, &[b"a"], node_plan).await;
    fixture.put(0, b"a", b"one").await.unwrap();
    let mut salted = fixture.domain;
    salted.effective = DomainSecret::from_bytes([9; 32]).effective(0, b"salt");
    let router = &fixture.members[0].router;
    let found = router.get(&salted, b"a", fixture.deadline(5_000)).await;
    assert_eq!(found, Ok(None));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn expired_entry_is_removed_from_every_node() {
    let fixture = Fixture::start(3, &[b"a", b"b"], node_plan).await;
    fixture
        .put_with(1, b"a", b"one", EntryOptions::kept(Some(40)))
        .await
        .unwrap();
    fixture.put(2, b"b", b"two").await.unwrap();
    for at in 0..3 {
        fixture.until_stored(at, 1).await;
    }
    assert_eq!(fixture.get(0, b"a").await, Ok(None));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_joins_has_everything_before_it_owns_it() {
    let names: Vec<String> = (0..3_000)
        .map(|number| format!("{{tag}}{number}"))
        .collect();
    let fixture = Fixture::start(2, &[b"{tag}"], node_plan).await;
    fixture.register.plan(|_| vec![id(0)]);
    fixture.until_settled().await;
    let value = vec![7; 1_000];
    let writes = names
        .iter()
        .map(|name| fixture.put(1, name.as_bytes(), &value));
    for written in futures::future::join_all(writes).await {
        written.unwrap();
    }
    fixture.until_stored(1, 0).await;
    fixture.register.plan(|_| vec![id(1)]);
    // Writes continue meanwhile.
    for round in 0..200_u32 {
        fixture
            .put(0, b"{tag}late", &round.to_le_bytes())
            .await
            .unwrap();
    }
    fixture.until_settled().await;
    fixture.until_stored(1, 3_001).await;
    fixture.until_stored(0, 0).await;
    for name in names.iter().step_by(97) {
        assert_eq!(
            fixture.get(0, name.as_bytes()).await,
            Ok(Some(value.clone()))
        );
    }
    let last = 199_u32.to_le_bytes().to_vec();
    assert_eq!(fixture.get(0, b"{tag}late").await, Ok(Some(last)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retired_domain_is_gone_from_owner_and_followers_and_never_comes_back() {
    let fixture = Fixture::start(3, &[b"a", b"b"], node_plan).await;
    fixture.put(0, b"a", b"one").await.unwrap();
    fixture.put(0, b"b", b"two").await.unwrap();
    let mut other = fixture.domain;
    other.tag = DomainTag([8; 16]);
    let router = &fixture.members[0].router;
    let options = EntryOptions::kept(None);
    let kept = router.put(&other, b"a", Bytes::new(), options, fixture.deadline(5_000));
    kept.await.unwrap();
    for at in 0..3 {
        fixture.until_stored(at, 3).await;
    }
    for (at, member) in fixture.members.iter().enumerate() {
        let dropped = member
            .host
            .retire(fixture.domain.tag, fixture.deadline(5_000))
            .await;
        assert_eq!(dropped, Ok(2), "node {at}");
        assert_eq!(fixture.stored(at).await, 1);
    }
    assert_eq!(fixture.get(1, b"a").await, Ok(None));
    assert_eq!(
        fixture.put(1, b"a", b"late").await,
        Err(EntryError::DomainPurged)
    );
    let again = fixture.members[0]
        .host
        .retire(fixture.domain.tag, fixture.deadline(5_000))
        .await;
    assert_eq!(again, Ok(2), "harmless");
    let found = router.get(&other, b"a", fixture.deadline(5_000)).await;
    assert!(found.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_whose_response_is_lost_is_in_doubt_and_not_resent() {
    let fixture = Fixture::start(2, &[b"a"], node_plan).await;
    fixture.until_propagated(&[b"a"]).await;
    fixture.put(0, b"a", b"one").await.unwrap();
    fixture.net.change(|faults| faults.responses_lost = 1);
    let requests = fixture.net.requests.load(Ordering::SeqCst);
    let unknown = fixture.put(1, b"a", b"two").await;
    assert_matches!(unknown, Err(EntryError::OutcomeUnknown(_)));
    assert_eq!(fixture.net.requests.load(Ordering::SeqCst), requests + 1);
    // A read is retried.
    fixture.net.change(|faults| faults.responses_lost = 1);
    assert_eq!(fixture.get(1, b"a").await, Ok(Some(b"two".to_vec())));
    assert_eq!(fixture.net.requests.load(Ordering::SeqCst), requests + 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn entry_is_not_reported_absent_without_an_owner_or_a_tenure() {
    let fixture = Fixture::start(2, &[b"a"], node_plan).await;
    fixture.put(0, b"a", b"one").await.unwrap();
    // A name in a slot that has no owner.
    assert_eq!(fixture.get(0, b"b").await, Err(EntryError::Unavailable));
    fixture.members[0].tenure.set(false);
    for at in 0..2 {
        // These wait until the router gives up. An attempt that the caller's deadline cuts short has a different error.
        assert_eq!(fixture.get(at, b"a").await, Err(EntryError::Unavailable));
        assert_eq!(
            fixture.put(at, b"a", b"two").await,
            Err(EntryError::Unavailable)
        );
    }
    fixture.members[0].tenure.set(true);
    assert_eq!(fixture.get(1, b"a").await, Ok(Some(b"one".to_vec())));
}

/// Writes 64 entries of 1 000 bytes into one slot, and returns how many were refused for lack of capacity.
async fn fill(fixture: &Fixture) -> usize {
    let mut refused = 0;
    for number in 0..64_u8 {
        let name = [&b"{a}"[..], &[number]].concat();
        match fixture.put(1, &name, &[number; 1_000]).await {
            Ok(_) => {}
            Err(EntryError::Refused(EntryRefusal::Full)) => refused += 1,
            Err(other) => panic!("{other}"),
        }
    }
    refused
}

fn copies(fixture: &Fixture) -> usize {
    let state = fixture.register.slot_state(entry_slot(b"{a}"));
    state.ownership.in_sync.len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_quota_refuses_kept_entries_and_loses_no_copy() {
    let small = |clock: &Clock| {
        let mut plan = node_plan(clock);
        plan.budget.entry_bytes_max = 32 << 10;
        plan
    };
    let fixture = Fixture::with(LENIENT_TIMING, 2, &[b"{a}"], small).await;
    let refused = fill(&fixture).await;
    assert!((30..50).contains(&refused), "{refused} of 64 refused");
    // An overwrite of the same size, and a delete, always fit.
    fixture.put(0, b"{a}\0", &[9; 1_000]).await.unwrap();
    assert_eq!(
        copies(&fixture),
        2,
        "the owner refuses before a follower must"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_with_less_capacity_than_the_owner_keeps_its_copy() {
    let started = AtomicU64::new(0);
    let uneven = |clock: &Clock| {
        let mut plan = node_plan(clock);
        let is_owner = started.fetch_add(1, Ordering::SeqCst) == 0;
        plan.budget.entry_bytes_max = if is_owner { 1 << 20 } else { 32 << 10 };
        plan
    };
    let fixture = Fixture::with(LENIENT_TIMING, 2, &[b"{a}"], uneven).await;
    let refused = fill(&fixture).await;
    assert!((30..50).contains(&refused), "{refused} of 64 refused");
    assert_eq!(copies(&fixture), 2);
    // A delete frees capacity on the follower, which the owner then learns.
    let router = &fixture.members[0].router;
    let delete = router.delete(
        &fixture.domain,
        b"{a}\0",
        OnlyIf::Always,
        fixture.deadline(5_000),
    );
    assert_eq!(delete.await, Ok(true));
    let deadline = fixture.deadline(20_000);
    while fixture.put(0, b"{a}late", &[9; 1_000]).await.is_err() {
        assert!(
            !deadline.passed(fixture.clock.now()),
            "never any room again"
        );
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(copies(&fixture), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn request_reaches_the_new_owner_though_its_sender_has_stale_metadata() {
    let fixture = Fixture::start(3, &[b"a"], node_plan).await;
    fixture.put(2, b"a", b"one").await.unwrap();
    fixture.register.forget(id(2));
    fixture.register.plan(|_| vec![id(1), id(0)]);
    fixture.until_settled().await;
    // Node 0 is no longer the owner; its replica redirects to the new one.
    assert_eq!(fixture.get(2, b"a").await, Ok(Some(b"one".to_vec())));
    fixture.put(2, b"a", b"two").await.unwrap();
    assert_eq!(fixture.get(1, b"a").await, Ok(Some(b"two".to_vec())));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slot_moves_yield_to_clients_but_not_to_internal_requests() {
    let fixture = Fixture::start(3, &[b"a"], node_plan).await;
    // Send requests to the owner continuously while a follower is removed or added again. Many are sent at once, so that every step
    // has some, however late it runs.
    let moved = async |targets: &[usize]| {
        let read_many = || futures::future::join_all((0..30).map(|_| fixture.get(0, b"a")));
        read_many().await;
        fixture
            .register
            .plan(|_| targets.iter().map(|at| id(*at)).collect());
        let reading = async { while read_many().await.iter().all(Result::is_ok) {} };
        tokio::select! {
            () = fixture.until_settled() => {}
            () = reading => panic!("it stays where it is, and answers"),
        }
        fixture.register.waited.load(Ordering::SeqCst)
    };
    assert_eq!(moved(&[0, 1]).await, 0, "nodes ask");
    let client = Origin {
        trace: 1,
        span: 1,
        flags: 0,
        request: "client".into(),
    };
    assert!(trace::within(client, moved(&[0, 1, 2])).await > 0);
}
