//! The write budget, and the shares of domains.

use std::ops::Range;

use super::*;
use crate::{Claim, Declined, Member, Share, Stores, TierPlan};

/// With its row, a block takes 1 KiB.
const LENGTH: usize = 848;
const HOUR_MS: u64 = 60 * 60 * 1_000;
const LIMITED: DomainTag = DomainTag([9; 16]);

/// A tier of 1 MiB.
fn tier(storage: &Arc<Simulated>, day_bytes: u64, now_unix_ms: u64) -> Stores {
    let main = Member::open(String::new(), 0, Arc::<Simulated>::clone(storage), || ()).unwrap();
    let plan = TierPlan {
        bytes_max: MIB,
        write_bytes_per_day: Some(day_bytes),
        ..TierPlan::default()
    };
    let stores = Stores::with_plan(main, true, Vec::new(), plan);
    assert!(stores.load(0, Some(&[]), now_unix_ms));
    stores.get(0).activate(None);
    stores.maintain(0, now_unix_ms, 0);
    stores
}

/// Returns whether the block was admitted.
fn demote(stores: &Stores, number: u32, claim: Claim, change: impl Fn(&mut Record)) -> bool {
    let (mut record, payload) = block(number, 0, LENGTH);
    change(&mut record);
    let offered = stores.offer(record, vec![payload.into()], claim, NOW);
    while stores.get(0).write_queued(NOW) {}
    offered != Err(Declined)
}

fn admitted(stores: &Stores, numbers: Range<u32>, worth: Worth) -> usize {
    let is_admitted = |number: &u32| demote(stores, *number, worth.into(), |_| ());
    numbers.filter(is_admitted).count()
}

fn limited(stores: &Stores, number: u32, whole: u64) -> bool {
    let claim = Claim {
        worth: Worth::New,
        share: Some(Share { part: 1, whole }),
    };
    demote(stores, number, claim, |record| record.domain = LIMITED)
}

fn found(stores: &Stores, numbers: Range<u32>) -> usize {
    let is_found = |number: &u32| stores.get(0).read(&key(*number), NOW).is_some();
    numbers.filter(is_found).count()
}

#[test]
fn blocks_are_admitted_by_worth_as_the_budget_runs_low() {
    let stores = tier(&Arc::default(), 2 * MIB, NOW);
    assert_eq!(admitted(&stores, 0..3_000, Worth::New), 13 * 128);
    assert_eq!(stores.capacity_bytes(), MIB);
    assert_eq!(admitted(&stores, 3_000..3_200, Worth::Reused), 128);
    assert_eq!(stores.capacity_bytes(), 0);
    assert_eq!(stores.keepable_bytes(), 256 << 10);
    assert_eq!(admitted(&stores, 4_000..4_300, Worth::Kept), 256);
    assert_eq!(admitted(&stores, 5_000..5_100, Worth::Owed), 100);
    let report = stores.report();
    assert_eq!(report.write_budget_left_bytes, 0);
    assert_eq!((report.declined, report.dropped), (1_336 + 72 + 44, 0));
}

#[test]
fn a_new_tier_fills_once_whatever_its_budget() {
    let storage = Arc::default();
    let stores = tier(&storage, 16 << 10, NOW);
    assert_eq!(admitted(&stores, 0..2_000, Worth::New), 1_024);
    stores.maintain(0, NOW, 0);
    assert!(stores.get(0).clear());
    let stores = tier(&storage, 16 << 10, NOW);
    assert_eq!(admitted(&stores, 2_000..2_010, Worth::New), 0);
    assert_eq!(admitted(&stores, 3_000..3_010, Worth::Kept), 3);
}

#[test]
fn the_budget_outlasts_a_restart_and_refills_with_time() {
    let storage = Arc::default();
    let stores = tier(&storage, 2 * MIB, NOW);
    admitted(&stores, 0..3_000, Worth::New);
    stores.maintain(0, NOW, 0);
    storage.damage("wear", |bytes| {
        assert_eq!(bytes, include_bytes!("../../golden/wear-v1"));
    });
    let stores = tier(&storage, 2 * MIB, NOW);
    assert_eq!(admitted(&stores, 3_000..3_100, Worth::New), 0);
    // Five blocks' worth has refilled, which would make no whole prompt.
    stores.maintain(0, NOW + HOUR_MS / 16, 0);
    assert_eq!(admitted(&stores, 3_100..3_200, Worth::New), 0);
    let stores = tier(&storage, 2 * MIB, NOW + 3 * HOUR_MS);
    assert_eq!(admitted(&stores, 4_000..5_000, Worth::New), 256);
}

#[test]
fn the_ancestors_of_an_admitted_block_follow_it_and_a_declined_one_gets_in_when_it_returns() {
    let stores = tier(&Arc::default(), 2 * MIB, NOW);
    admitted(&stores, 0..13 * 128 - 1, Worth::New);
    let chain = |numbers: Range<u32>| {
        let linked = |number: &u32| {
            let link = |record: &mut Record| record.parent = Some(key(number - 1));
            demote(&stores, *number, Worth::New.into(), link)
        };
        numbers.rev().filter(linked).count()
    };
    assert_eq!(chain(5_000..5_020), 20);
    assert_eq!(chain(6_000..6_020), 0);
    assert_eq!(chain(6_000..6_020), 20);
    assert_eq!(stores.report().declined_returns, 20);
}

#[test]
fn the_copies_of_reclamation_count() {
    let stores = tier(&Arc::default(), 64 * MIB, NOW);
    for number in 0..3_000 {
        admitted(&stores, number..number + 1, Worth::New);
        if number % 4 == 0 {
            stores.touch(&key(number));
        }
    }
    let report = stores.report();
    let spent_bytes = report.write_budget_bytes - report.write_budget_left_bytes;
    assert!(report.written_bytes > 3_300 << 10);
    assert!(spent_bytes.abs_diff(report.written_bytes) < spent_bytes / 50);
}

#[test]
fn a_domain_at_its_share_replaces_only_its_own_blocks() {
    // So many of its blocks come between so many of the other domain's.
    for (own, other) in [(8, 1), (1, 2), (1, 8)] {
        let stores = tier(&Arc::default(), u64::MAX, NOW);
        let turns = 640 / other;
        for turn in 0..turns {
            assert!((turn * own..(turn + 1) * own).all(|it| limited(&stores, 10_000 + it, 32)));
            admitted(&stores, turn * other..(turn + 1) * other, Worth::New);
        }
        let end = 10_000 + turns * own;
        assert_eq!(found(&stores, 0..640), 640);
        assert_eq!(found(&stores, end - 16..end), 16);
        assert!(found(&stores, 10_000..end) <= 32 + 16);
    }
}

#[test]
fn a_kept_block_that_was_encoded_again_keeps_its_place_without_a_budget() {
    let stores = tier(&Arc::default(), 16 << 10, NOW);
    admitted(&stores, 0..2_000, Worth::Kept);
    let (record, payload) = block(1_000, 1, LENGTH);
    let offered = stores.offer(record, vec![payload.into()], Worth::Kept.into(), NOW);
    assert_eq!((offered, stores.report().declined), (Ok(Some(0)), 976));
}

#[test]
fn what_is_stored_above_a_new_share_stays() {
    let stores = tier(&Arc::default(), u64::MAX, NOW);
    assert!((0..800).all(|number| limited(&stores, number, 1)));
    assert!((800..900).all(|number| limited(&stores, number, 8)));
    assert_eq!(found(&stores, 120..900), 780);
}

#[test]
fn a_domain_at_its_share_leaves_half_of_the_write_budget_to_the_others() {
    let stores = tier(&Arc::default(), 4 * MIB, NOW);
    let admitted_limited = (0..5_000).filter(|number| limited(&stores, *number, 4));
    assert!((2_048..2_080).contains(&admitted_limited.count()));
    assert_eq!(admitted(&stores, 10_000..11_000, Worth::New), 1_000);
}
