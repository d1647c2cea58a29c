//! Which blocks a full store keeps.

use std::collections::BTreeSet;
use std::ops::Range;

use ultrakv_cache::Codec;

use super::*;
use crate::Observer;

/// With its row, a block takes 1 KiB.
const LENGTH: usize = 848;

/// Writes the `new` blocks, while the `used` ones are in use.
fn churn(store: &Store, new: Range<u32>, used: &[BlockKey]) {
    for number in new {
        offer(store, block(number, 0, LENGTH));
        if number % 8 == 7 {
            while store.write_queued(NOW) {}
            used.iter().for_each(|key| store.touch(key));
        }
    }
}

fn first_missing(store: &Store) -> Option<usize> {
    (0..).position(|number| store.find(&key(number), NOW).is_none())
}

#[test]
fn a_used_chain_of_many_segments_stays_whole_without_being_copied_and_after_a_restart() {
    let storage = Arc::new(Simulated::default());
    let store = start(&storage, MIB);
    churn(&store, 0..4_000, &Vec::from_iter((0..640).map(key)));
    assert_eq!(first_missing(&store), Some(640));
    assert!(store.report().written_bytes < 4_100 << 10);

    let store = start(&storage, MIB);
    churn(&store, 4_000..4_200, &[]);
    assert_eq!(first_missing(&store), Some(640));
    churn(&store, 4_200..6_000, &[]);
    assert_eq!(first_missing(&store), Some(0));
}

#[test]
fn the_budget_holds_when_every_block_is_in_use() {
    let storage = Arc::new(Simulated::default());
    let store = start(&storage, MIB);
    churn(&store, 0..2_000, &Vec::from_iter((0..2_000).map(key)));
    assert!((MIB * 9 / 10..=MIB).contains(&used_bytes(&storage)));
    assert!(store.read(&key(1_999), NOW).is_some());
}

#[test]
fn pages_cover_segments_that_are_kept_meanwhile() {
    let store = start(&Arc::new(Simulated::default()), MIB);
    let used = Vec::from_iter((0..900).filter(|number| number % 128 < 70).map(key));
    churn(&store, 0..1_200, &used);
    let (mut listed, mut cursor, mut next) = (BTreeSet::new(), Some(0), 1_200);
    while let Some(from) = cursor {
        let page;
        (page, cursor) = store.list(from, 5);
        listed.extend(page.iter().map(|record| record.key));
        let end = 2_000.min(next + 8);
        churn(&store, std::mem::replace(&mut next, end)..end, &used);
    }
    assert!(used.iter().all(|key| listed.contains(key)));
}

#[derive(Debug)]
struct Retained(BTreeSet<BlockKey>);

impl Observer for Retained {
    fn added(&self, _key: &BlockKey, _slot: u16, _codec: Codec) {}

    fn removed(&self, _key: &BlockKey, _slot: u16) {}

    fn is_retained(&self, key: &BlockKey) -> bool {
        self.0.contains(key)
    }
}

#[test]
fn retained_blocks_outlast_used_ones_and_a_power_cut() {
    let storage = Arc::new(Simulated::default());
    let store = start(&storage, MIB);
    let is_retained = |number: &u32| number % 8 < 5 && *number < 992;
    let retained = BTreeSet::from_iter((0..992).filter(is_retained).map(key));
    let used = Vec::from_iter((0..1_200).filter(|it| !is_retained(it)).map(key));
    store.activate(Some(Arc::new(Retained(retained.clone()))));
    churn(&store, 0..1_200, &used);
    storage.cut_power(|| false);
    let store = start(&storage, MIB);
    assert!(retained.iter().all(|key| store.read(key, NOW).is_some()));
}
