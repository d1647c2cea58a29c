//! Tests of the guarantees of meters and local buckets, with time as an argument.

use std::assert_matches;

use proptest::prelude::*;
use ultrakv_cache::Now;
use ultrakv_config::Rate;

use super::local_bucket::{LocalBuckets, LocalDecision};
use super::meter::Meter;
use super::{ClientKey, portion};
use crate::tests::members::Members;

fn client(number: u64) -> ClientKey {
    let mut key = [0; 16];
    key[..8].copy_from_slice(&number.to_le_bytes());
    ClientKey(key)
}

#[test]
fn full_bucket_is_granted_at_once_and_then_refills_one_by_one() {
    let mut meter = Meter::new(16, 0);
    let (rate, me) = (Rate::per_minute(100), client(1));
    for left in (0..100).rev() {
        let draw = meter.draw(&me, rate, Now(5), |_| 1);
        assert_eq!((draw.taken, draw.left), (1, left));
    }
    let refused = meter.draw(&me, rate, Now(5), |_| 1);
    assert_eq!(
        (refused.taken, refused.wait_ms, refused.full_ms),
        (0, 600, 60_000)
    );
    assert_eq!(meter.draw(&me, rate, Now(604), |_| 1).taken, 0);
    assert_eq!(meter.draw(&me, rate, Now(605), |_| 1).taken, 1);
    assert_eq!(meter.draw(&client(2), rate, Now(605), |_| 1).taken, 1);
    assert_eq!(
        meter.draw(&me, rate, Now(120_000), |_| 1).left,
        99,
        "full again"
    );
}

#[test]
fn debt_is_refilled_before_anything_is_granted_again() {
    let mut meter = Meter::new(16, 0);
    let (rate, me) = (Rate::per_minute(100), client(1));
    let mut check = |now, used, left, wait_ms| {
        let draw = meter.charge(&me, rate, Now(now), used);
        assert_eq!((draw.left, draw.wait_ms), (left, wait_ms), "at {now}");
        assert_eq!(draw.allowance().is_granted, left > 0);
    };
    check(0, 0, 100, 0);
    check(0, 99, 1, 0);
    // One was left, and a request used 151.
    check(0, 151, 0, 90_600);
    check(90_000, 0, 0, 600);
    check(90_600, 0, 1, 0);
    check(150_000, 0, 100, 0);
}

#[test]
fn a_refused_request_does_not_cancel_a_debt_of_up_to_a_window() {
    for (used, wait_ms) in [(150, 30_600), (1_000, 60_000)] {
        let mut meter = Meter::new(16, 0);
        let (rate, me) = (Rate::per_minute(100), client(1));
        meter.charge(&me, rate, Now(0), used);
        let mut draw = |now| meter.draw(&me, rate, Now(now), |_| 1);
        assert_eq!(draw(0).wait_ms, wait_ms);
        assert_eq!((draw(wait_ms - 1).taken, draw(wait_ms).taken), (0, 1));
    }
}

#[test]
fn node_caches_a_grant_for_a_second_and_a_refusal_until_it_ends() {
    let (mut meter, mut buckets) = (Meter::new(16, 0), LocalBuckets::new(16, 0));
    let (rate, me) = (Rate::per_minute(60), client(1));
    let granted = |known| match known {
        LocalDecision::Settled(allowance) | LocalDecision::RenewalDue(allowance) => {
            Some(allowance.is_granted)
        }
        LocalDecision::CountLocally | LocalDecision::Unknown => None,
    };
    assert_eq!(granted(buckets.allowance(&me, Now(0))), None);
    buckets.record_balance(&me, &meter.charge(&me, rate, Now(0), 59), Now(0));
    assert_eq!(granted(buckets.allowance(&me, Now(999))), Some(true));
    assert_eq!(granted(buckets.allowance(&me, Now(1_000))), None);
    buckets.record_balance(&me, &meter.charge(&me, rate, Now(1_000), 7), Now(1_000));
    assert_eq!(granted(buckets.allowance(&me, Now(6_999))), Some(false));
    assert_eq!(granted(buckets.allowance(&me, Now(7_000))), None);
    buckets.mark_lender_unreachable(&me, Now(7_000));
    assert_eq!(
        buckets.allowance(&me, Now(7_999)),
        LocalDecision::CountLocally
    );
}

#[test]
fn million_new_clients_take_bounded_memory_and_evict_no_offender() {
    let mut meter = Meter::new(1 << 12, 7);
    let (rate, offender) = (Rate::per_minute(100), client(u64::MAX));
    assert_eq!(meter.bytes(), 0);
    meter.draw(&offender, rate, Now(1_000), |available| available);
    for number in 0..1_000_000 {
        // A million requests in twenty seconds.
        meter.draw(&client(number), rate, Now(1_000 + number / 50_000), |_| 1);
    }
    assert_eq!(meter.bytes(), (1 << 12) * 24);
    assert_eq!(meter.draw(&offender, rate, Now(1_020), |_| 1).taken, 0);
}

proptest! {
    /// The bound on granted tokens holds for any timing of requests and any size of loans.
    #[test]
    fn no_interval_grants_more_than_a_bucket_plus_its_refill(
        requests in 1_u32..200,
        draws in proptest::collection::vec((0_u64..3_000, 1_u32..20), 1..300),
    ) {
        let mut meter = Meter::new(16, 0);
        let rate = Rate::per_minute(requests);
        let (mut now, mut taken) = (0, Vec::new());
        for (pause, wanted) in draws {
            now += pause;
            let draw = meter.draw(&client(1), rate, Now(now), |_| wanted);
            prop_assert!(draw.taken <= wanted);
            prop_assert_eq!(draw.wait_ms == 0, draw.left > 0);
            taken.push((now, u64::from(draw.taken)));
        }
        for (first, (from, _)) in taken.iter().enumerate() {
            let mut sum = 0;
            for (until, count) in &taken[first..] {
                sum += count;
                // One more for the division of a window into whole microseconds.
                let allowed = u64::from(requests) + (until - from) * u64::from(requests) / 60_000 + 1;
                prop_assert!(sum <= allowed, "{} in {} ms", sum, until - from);
            }
        }
    }

    /// A client that uses several nodes gets as much as from one, except for a few tokens left in local buckets.
    #[test]
    fn borrowers_together_give_no_more_than_the_rate_and_hardly_less(
        requests in 10_u32..500,
        nodes in 2_u32..6,
        picks in proptest::collection::vec(any::<u32>(), 1_500),
    ) {
        let mut meter = Meter::new(16, 0);
        let mut buckets: Vec<LocalBuckets> = (0..nodes).map(|_| LocalBuckets::new(16, 0)).collect();
        let rate = Rate { requests, window: std::time::Duration::from_secs(86_400) };
        let (me, now) = (client(1), Now(1));
        let mut granted = 0;
        for pick in picks {
            let at = usize::try_from(pick % nodes).unwrap();
            let known = match buckets[at].spend(&me, now) {
                LocalDecision::Unknown => {
                    let loan = meter.draw(&me, rate, now, |left| portion(left, nodes));
                    buckets[at].put(&me, &loan, now);
                    buckets[at].spend(&me, now)
                }
                known => known,
            };
            let LocalDecision::Settled(allowance) = known else {
                panic!("{known:?}")
            };
            granted += u32::from(allowance.is_granted);
        }
        prop_assert!(granted <= requests);
        prop_assert_eq!(granted, requests, "all purses are spent in the end");
    }
}

#[test]
fn a_refusal_is_remembered_and_a_loan_ends() {
    let mut buckets = LocalBuckets::new(16, 0);
    let mut meter = Meter::new(16, 0);
    let (rate, me) = (Rate::per_minute(1), client(1));
    let loan = meter.draw(&me, rate, Now(0), |_| 1);
    buckets.put(&me, &loan, Now(0));
    assert_matches!(buckets.spend(&me, Now(8_499)), LocalDecision::Settled(allowance) if allowance.is_granted);
    let nothing = meter.draw(&me, rate, Now(10_000), |_| 1);
    assert_eq!((nothing.taken, nothing.wait_ms), (0, 50_000));
    buckets.put(&me, &nothing, Now(10_000));
    assert_matches!(buckets.spend(&me, Now(59_999)), LocalDecision::Settled(allowance) if allowance.wait_ms == 1);
    assert_eq!(buckets.spend(&me, Now(60_000)), LocalDecision::Unknown);
    let loan = meter.draw(&me, rate, Now(60_000), |_| 1);
    buckets.put(&me, &loan, Now(60_000));
    assert_eq!(
        buckets.spend(&me, Now(70_000)),
        LocalDecision::Unknown,
        "too late"
    );
    buckets.mark_lender_unreachable(&me, Now(70_000));
    assert_eq!(buckets.spend(&me, Now(70_999)), LocalDecision::CountLocally);
    assert_eq!(buckets.spend(&me, Now(71_000)), LocalDecision::Unknown);
}

#[test]
fn a_loan_is_renewed_before_it_ends_and_a_lender_that_died_is_not_waited_for() {
    let (mut buckets, mut meter) = (LocalBuckets::new(16, 0), Meter::new(16, 0));
    let (rate, me) = (Rate::per_minute(1_000), client(1));
    let mut lend = |buckets: &mut LocalBuckets, at: u64, requests: u32| {
        let loan = meter.draw(&me, rate, Now(at), |_| requests);
        buckets.put(&me, &loan, Now(at));
    };
    lend(&mut buckets, 0, 10);
    assert_matches!(buckets.spend(&me, Now(8_000)), LocalDecision::Settled(_));
    assert_matches!(buckets.spend(&me, Now(9_000)), LocalDecision::RenewalDue(_));
    assert_matches!(buckets.spend(&me, Now(9_100)), LocalDecision::Settled(_));
    // The lender did not respond: the rest of the loan is spent, and then a share is counted locally.
    buckets.mark_lender_unreachable(&me, Now(9_500));
    assert_matches!(buckets.spend(&me, Now(9_999)), LocalDecision::Settled(_));
    assert_eq!(buckets.spend(&me, Now(10_000)), LocalDecision::CountLocally);
    assert_eq!(buckets.spend(&me, Now(11_000)), LocalDecision::Unknown);

    lend(&mut buckets, 11_000, 10);
    assert_matches!(
        buckets.spend(&me, Now(20_000)),
        LocalDecision::RenewalDue(_)
    );
    lend(&mut buckets, 20_100, 5);
    let granted =
        (0..20).filter(|_| matches!(buckets.spend(&me, Now(20_200)), LocalDecision::Settled(_)));
    assert_eq!(granted.count(), 5, "nothing is kept beside the new loan");
}

#[tokio::test(flavor = "multi_thread")]
async fn client_gets_no_more_by_using_several_members() {
    let cluster = Members::start(2).await;
    // No token is refilled while the test runs.
    let rate = Rate {
        requests: 40,
        window: std::time::Duration::from_secs(86_400),
    };
    // Some clients' meters are on one member, and some on the other.
    for number in 0..8 {
        let mut granted = 0;
        for round in 0..200 {
            let member = &cluster.members[round % 2].cluster;
            let allowance = member.rates().count(&client(number), rate).await;
            granted += u32::from(allowance.is_granted);
        }
        // On a very busy machine, tokens can expire after ten seconds in a local bucket.
        assert!((20..=40).contains(&granted), "client {number}: {granted}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn usage_at_one_member_is_visible_at_the_other() {
    let cluster = Members::start(2).await;
    let rate = Rate {
        requests: 40,
        window: std::time::Duration::from_secs(86_400),
    };
    // Some clients' meters are on one member, and some on the other.
    for number in 0..8 {
        let [one, other] = [0, 1].map(|index| &cluster.members[index].cluster);
        assert!(
            one.rates()
                .charge(&client(number), rate, 0)
                .await
                .is_granted
        );
        assert!(
            one.rates()
                .charge(&client(number), rate, 39)
                .await
                .is_granted
        );
        let spent = other.rates().charge(&client(number), rate, 50).await;
        assert!(!spent.is_granted, "client {number}: {spent:?}");
        assert!(spent.wait_ms > 86_400_000, "what was too much is owed");
        let seen = other.rates().charge(&client(number), rate, 0).await;
        assert!(!seen.is_granted, "client {number}: {seen:?}");
    }
}

#[test]
fn messages_keep_their_golden_bytes() {
    crate::golden::check::<super::LoanRequest>("rate", rmp_serde::to_vec_named);
    crate::golden::check::<super::Draw>("rate.response", rmp_serde::to_vec_named);
}
