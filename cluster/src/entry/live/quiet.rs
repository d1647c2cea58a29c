//! Scripted scenarios on whole nodes, one event at a time.

use std::sync::atomic::{AtomicU64, Ordering};

use ultrakv_cluster_transport::trace;
use ultrakv_cluster_transport::trace::Origin;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn any_node_reads_writes_touches_and_deletes_what_another_owns() {
    let rig = Rig::start(3, &[b"a", b"b"], node_plan).await;
    for at in 0..3 {
        let first = rig.put(at, b"a", b"one").await.unwrap();
        assert_eq!(rig.get((at + 1) % 3, b"a").await, Ok(Some(b"one".to_vec())));
        let router = &rig.members[at].router;
        let deadline = rig.deadline(5_000);
        let absent = EntryOptions {
            only_if: OnlyIf::Absent,
            ..EntryOptions::kept(None)
        };
        let conflict = Err(EntryError::Conflict {
            version: Some(first),
        });
        assert_eq!(rig.put_with(at, b"a", b"two", absent).await, conflict);
        let touched = router.touch(
            &rig.domain,
            b"a",
            Some(60_000),
            OnlyIf::Version(first),
            deadline,
        );
        assert_eq!(touched.await, Ok(first));
        let found = router
            .get(&rig.domain, b"a", deadline)
            .await
            .unwrap()
            .unwrap();
        assert!(
            found
                .ttl_ms
                .is_some_and(|ms| (50_000..=60_000).contains(&ms))
        );
        let deleted = router.delete(&rig.domain, b"a", OnlyIf::Version(first), deadline);
        assert_eq!(deleted.await, Ok(true));
        assert_eq!(rig.get(at, b"a").await, Ok(None));
        let touched = router.touch(&rig.domain, b"a", None, OnlyIf::Always, deadline);
        assert_eq!(touched.await, Err(EntryError::Conflict { version: None }));
        let large = vec![0; RECORD_BYTES_MAX];
        let refused = Err(EntryRefusal::TooLarge.into());
        assert_eq!(rig.put(at, b"a", &large).await, refused);
    }
    for at in 0..3 {
        batches_and_commits(&rig, at).await;
    }
    rig.until_stored(2, 0).await;
}

async fn batches_and_commits(rig: &Rig, at: usize) {
    let (router, deadline) = (&rig.members[at].router, rig.deadline(10_000));
    let (a, b) = (Bytes::from_static(b"a"), Bytes::from_static(b"b"));
    let put = EntryCall::Put {
        value: Bytes::new(),
        options: EntryOptions::kept(None),
    };
    let calls = vec![(b, EntryCall::Get), (a, put)];
    let replies = router.batch(&rig.domain, calls, deadline).await;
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
    // This cluster has not reached the version that allows several steps.
    for other in [EntryChange::Delete, EntryChange::Keep] {
        let several = router.commit(&rig.domain, steps(other), deadline);
        assert_eq!(several.await, Err(EntryError::Unavailable));
    }
    for expected in [Ok(()), Err(EntryError::Conflict { version: None })] {
        let last = steps(EntryChange::Keep).split_off(1);
        let one = router.commit(&rig.domain, last, deadline);
        assert_eq!(one.await, expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn salts_of_one_domain_stay_apart() {
    let rig = Rig::start(1, &[b"a"], node_plan).await;
    rig.put(0, b"a", b"one").await.unwrap();
    let mut salted = rig.domain;
    salted.effective = DomainSecret::from_bytes([9; 32]).effective(0, b"salt");
    let router = &rig.members[0].router;
    let found = router.get(&salted, b"a", rig.deadline(5_000)).await;
    assert_eq!(found, Ok(None));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_entry_whose_time_is_over_goes_from_every_node() {
    let rig = Rig::start(3, &[b"a", b"b"], node_plan).await;
    rig.put_with(1, b"a", b"one", EntryOptions::kept(Some(40)))
        .await
        .unwrap();
    rig.put(2, b"b", b"two").await.unwrap();
    for at in 0..3 {
        rig.until_stored(at, 1).await;
    }
    assert_eq!(rig.get(0, b"a").await, Ok(None));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_joins_has_everything_before_it_owns_it() {
    let names: Vec<String> = (0..3_000)
        .map(|number| format!("{{tag}}{number}"))
        .collect();
    let rig = Rig::start(2, &[b"{tag}"], node_plan).await;
    rig.register.plan(|_| vec![id(0)]);
    rig.until_settled().await;
    let value = vec![7; 1_000];
    let writes = names.iter().map(|name| rig.put(1, name.as_bytes(), &value));
    for written in futures::future::join_all(writes).await {
        written.unwrap();
    }
    rig.until_stored(1, 0).await;
    rig.register.plan(|_| vec![id(1)]);
    // Writes go on meanwhile.
    for round in 0..200_u32 {
        rig.put(0, b"{tag}late", &round.to_le_bytes())
            .await
            .unwrap();
    }
    rig.until_settled().await;
    rig.until_stored(1, 3_001).await;
    rig.until_stored(0, 0).await;
    for name in names.iter().step_by(97) {
        assert_eq!(rig.get(0, name.as_bytes()).await, Ok(Some(value.clone())));
    }
    let last = 199_u32.to_le_bytes().to_vec();
    assert_eq!(rig.get(0, b"{tag}late").await, Ok(Some(last)));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retired_domain_is_gone_from_owner_and_followers_and_never_comes_back() {
    let rig = Rig::start(3, &[b"a", b"b"], node_plan).await;
    rig.put(0, b"a", b"one").await.unwrap();
    rig.put(0, b"b", b"two").await.unwrap();
    let mut other = rig.domain;
    other.tag = DomainTag([8; 16]);
    let router = &rig.members[0].router;
    let options = EntryOptions::kept(None);
    let kept = router.put(&other, b"a", Bytes::new(), options, rig.deadline(5_000));
    kept.await.unwrap();
    for at in 0..3 {
        rig.until_stored(at, 3).await;
    }
    for (at, member) in rig.members.iter().enumerate() {
        let dropped = member
            .host
            .retire(rig.domain.tag, rig.deadline(5_000))
            .await;
        assert_eq!(dropped, Ok(2), "node {at}");
        assert_eq!(rig.stored(at).await, 1);
    }
    assert_eq!(rig.get(1, b"a").await, Ok(None));
    assert_eq!(
        rig.put(1, b"a", b"late").await,
        Err(EntryError::DomainPurged)
    );
    let again = rig.members[0]
        .host
        .retire(rig.domain.tag, rig.deadline(5_000))
        .await;
    assert_eq!(again, Ok(2), "harmless");
    let found = router.get(&other, b"a", rig.deadline(5_000)).await;
    assert!(found.unwrap().is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_whose_answer_is_lost_is_in_doubt_and_not_sent_again() {
    let rig = Rig::start(2, &[b"a"], node_plan).await;
    rig.until_heard(&[b"a"]).await;
    rig.put(0, b"a", b"one").await.unwrap();
    rig.net.change(|faults| faults.answers_lost = 1);
    let asked = rig.net.asked.load(Ordering::SeqCst);
    let unknown = rig.put(1, b"a", b"two").await;
    assert!(
        matches!(unknown, Err(EntryError::OutcomeUnknown(_))),
        "{unknown:?}"
    );
    assert_eq!(rig.net.asked.load(Ordering::SeqCst), asked + 1);
    // A read is asked again.
    rig.net.change(|faults| faults.answers_lost = 1);
    assert_eq!(rig.get(1, b"a").await, Ok(Some(b"two".to_vec())));
    assert_eq!(rig.net.asked.load(Ordering::SeqCst), asked + 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_an_owner_or_a_tenure_nothing_is_said_to_be_absent() {
    let rig = Rig::start(2, &[b"a"], node_plan).await;
    rig.put(0, b"a", b"one").await.unwrap();
    // A name of a slot that nobody was given.
    assert_eq!(rig.get(0, b"b").await, Err(EntryError::Unavailable));
    rig.members[0].tenure.set(false);
    for at in 0..2 {
        // Until the router gives up: an attempt that the caller's deadline cuts short has another error.
        assert_eq!(rig.get(at, b"a").await, Err(EntryError::Unavailable));
        assert_eq!(
            rig.put(at, b"a", b"two").await,
            Err(EntryError::Unavailable)
        );
    }
    rig.members[0].tenure.set(true);
    assert_eq!(rig.get(1, b"a").await, Ok(Some(b"one".to_vec())));
}

/// Writes 64 entries of 1 000 bytes into one slot; how many were refused for want of room.
async fn fill(rig: &Rig) -> usize {
    let mut refused = 0;
    for number in 0..64_u8 {
        let name = [&b"{a}"[..], &[number]].concat();
        match rig.put(1, &name, &[number; 1_000]).await {
            Ok(_) => {}
            Err(EntryError::Refused(EntryRefusal::Full)) => refused += 1,
            Err(other) => panic!("{other}"),
        }
    }
    refused
}

fn copies(rig: &Rig) -> usize {
    let word = rig.register.word(entry_slot(b"{a}"));
    word.ownership.in_sync.len()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_quota_refuses_kept_entries_and_loses_no_copy() {
    let small = |clock: &Clock| {
        let mut plan = node_plan(clock);
        plan.budget.entry_bytes_max = 64 << 10;
        plan
    };
    let rig = Rig::with(PATIENT, 2, &[b"{a}"], small).await;
    let refused = fill(&rig).await;
    assert!(
        (30..50).contains(&refused),
        "{refused} of 64 refused by half a quota"
    );
    // An overwrite of the same size, and a delete, always have room.
    rig.put(0, b"{a}\0", &[9; 1_000]).await.unwrap();
    assert_eq!(copies(&rig), 2, "the owner refuses before a follower must");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_with_less_room_than_the_owner_keeps_its_copy() {
    let started = AtomicU64::new(0);
    let uneven = |clock: &Clock| {
        let mut plan = node_plan(clock);
        let is_owner = started.fetch_add(1, Ordering::SeqCst) == 0;
        plan.budget.entry_bytes_max = if is_owner { 1 << 20 } else { 64 << 10 };
        plan
    };
    let rig = Rig::with(PATIENT, 2, &[b"{a}"], uneven).await;
    let refused = fill(&rig).await;
    assert!((30..50).contains(&refused), "{refused} of 64 refused");
    assert_eq!(copies(&rig), 2);
    // Where something goes there is room again, of which the owner hears.
    let router = &rig.members[0].router;
    let delete = router.delete(&rig.domain, b"{a}\0", OnlyIf::Always, rig.deadline(5_000));
    assert_eq!(delete.await, Ok(true));
    let deadline = rig.deadline(20_000);
    while rig.put(0, b"{a}late", &[9; 1_000]).await.is_err() {
        assert!(!deadline.passed(rig.clock.now()), "never any room again");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(copies(&rig), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_question_reaches_the_new_owner_though_its_asker_heard_nothing() {
    let rig = Rig::start(3, &[b"a"], node_plan).await;
    rig.put(2, b"a", b"one").await.unwrap();
    rig.register.forget(id(2));
    rig.register.plan(|_| vec![id(1), id(0)]);
    rig.until_settled().await;
    // Node 0 owns it no more; its replica says who does.
    assert_eq!(rig.get(2, b"a").await, Ok(Some(b"one".to_vec())));
    rig.put(2, b"a", b"two").await.unwrap();
    assert_eq!(rig.get(1, b"a").await, Ok(Some(b"two".to_vec())));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slots_that_move_make_way_for_clients_and_not_for_what_nodes_ask_by_themselves() {
    let rig = Rig::start(3, &[b"a"], node_plan).await;
    // The owner is asked without a pause while another follower's place is given away, or given back: many questions at once, so that
    // a turn has some however late it comes.
    let moved = async |targets: &[usize]| {
        let ask = || futures::future::join_all((0..30).map(|_| rig.get(0, b"a")));
        ask().await;
        rig.register
            .plan(|_| targets.iter().map(|at| id(*at)).collect());
        let asking = async { while ask().await.iter().all(Result::is_ok) {} };
        tokio::select! {
            () = rig.until_settled() => {}
            () = asking => panic!("it stays where it is, and answers"),
        }
        rig.register.waited.load(Ordering::SeqCst)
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
