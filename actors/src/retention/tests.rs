//! Tests of the table of retained blocks.

use std::collections::BTreeMap;
use std::sync::Arc;

use proptest::prelude::*;

use super::table::RESERVATION_MS;
use super::*;
use crate::DomainTag;

fn key(byte: u8) -> BlockKey {
    BlockKey::from_bytes([byte; 32])
}

fn account(service: &str) -> Account<'_> {
    Account {
        service,
        domain: DomainTag([7; 16]),
        service_bytes_max: 60,
        node_bytes_max: 80,
        node_blocks_max: 100,
    }
}

fn sized(blocks: &[u8], bytes: u64) -> Vec<Block> {
    blocks
        .iter()
        .map(|byte| Block {
            key: key(*byte),
            bytes,
        })
        .collect()
}

/// Retains blocks of 10 bytes, under the id of the last.
fn keep_for(
    table: &mut Table,
    service: &str,
    blocks: &[u8],
    ttl_ms: u64,
    now: u64,
) -> RetainedPrefix {
    let prompt = RetainedPrompt {
        id: blocks[blocks.len() - 1].into(),
        service: service.to_owned(),
        model: "m".to_owned(),
        block_tokens: 16,
        ttl_ms,
    };
    let chain = sized(blocks, 10);
    let kept = table.reserve(&account(service), &chain, now);
    table.promise(&Arc::new(prompt), &chain[..kept.blocks], now);
    kept
}

fn keep(table: &mut Table, blocks: &[u8], now: u64) -> RetainedPrefix {
    keep_for(table, "a", blocks, 100, now)
}

fn ids(table: &Table) -> Vec<u64> {
    table.chains().map(|it| it.prompt.id).collect()
}

#[test]
fn a_chain_is_kept_as_far_as_it_fits_and_a_refusal_renews() {
    let table = &mut Table::default();
    assert_eq!(keep(table, &[1, 2, 3], 0), RetainedPrefix::whole(3));
    assert_eq!(
        keep(table, &[1, 4, 5, 6, 7], 0),
        RetainedPrefix::cut(4, RetainError::Quota)
    );
    assert_eq!(
        keep_for(table, "b", &[8, 9, 10], 100, 0),
        RetainedPrefix::cut(2, RetainError::Full)
    );
    assert_eq!(
        keep(table, &[1, 2, 11], 50),
        RetainedPrefix::cut(2, RetainError::Quota)
    );
    assert_eq!(table.expire(149).len(), 6);
    assert_eq!(table.expire(150), [2, 1].map(key));
}

#[test]
fn a_conversation_is_one_prompt_for_operators_and_each_turn_for_its_client() {
    let table = &mut Table::default();
    keep_for(table, "a", &[1], 1_000, 0);
    for turn in 2..=5 {
        keep(table, &[1, 2, 3, 4, 5][..turn], 0);
    }
    assert_eq!(ids(table), [1, 5]);
    assert_eq!(table.withdraw(5), 1);
    assert_eq!(table.expire(0), [key(5)]);
    assert_eq!(table.pin(4), 1);
    assert_eq!(table.withdraw(4), 0);
    assert_eq!(table.release_where(|_, _, _, is_pinned| is_pinned), 1);
    assert_eq!(table.expire(0), [4, 3, 2].map(key));
    assert_eq!(ids(table), [1]);
}

#[test]
fn a_read_renews_only_what_it_passes_and_nothing_that_was_released() {
    let table = &mut Table::default();
    keep(table, &[1, 2, 3], 0);
    table.renew([1, 2, 9].map(key).into_iter(), 50);
    assert_eq!(table.expire(100), [key(3)]);
    keep(table, &[1, 4], 100);
    table.withdraw(3);
    table.renew([1, 2].map(key).into_iter(), 150);
    assert_eq!(table.expire(200), [2, 4, 1].map(key));
}

#[test]
fn a_reservation_is_charged_until_it_lapses_or_the_sizes_are_known() {
    let table = &mut Table::default();
    assert_eq!(
        table.reserve(&account("a"), &sized(&[1, 2, 3], 20), 0),
        RetainedPrefix::whole(3)
    );
    assert_eq!(
        keep(table, &[9], 0),
        RetainedPrefix::cut(0, RetainError::Quota)
    );
    assert!(ids(table).is_empty());
    keep_for(table, "a", &[1, 2], 2 * RESERVATION_MS, 0);
    assert_eq!(table.expire(RESERVATION_MS), [key(3)]);
    assert_eq!(table.bytes_by_service["a"], 20);
}

#[test]
fn a_head_that_comes_after_its_tail_stays_as_long() {
    let table = &mut Table::default();
    keep(table, &[3, 4], 0);
    keep_for(table, "a", &[1, 2], 5, 10);
    keep(table, &[1, 2, 3, 4], 10);
    assert_eq!(table.expire(109), []);
    assert_eq!(table.expire(110).len(), 4);
}

#[test]
fn both_versions_of_the_file_open() {
    let version_2 = include_bytes!("../../golden/retained-v2");
    for golden in [&include_bytes!("../../golden/retained-v1")[..], version_2] {
        let retention = Retention::default();
        retention.restore(golden);
        assert_eq!(retention.take_changes().unwrap(), version_2);
        assert_eq!(retention.take_changes(), None);
        assert_eq!(retention.with(|table| table.expire(99)), []);
        assert_eq!(retention.with(|table| table.expire(100)), [2, 1].map(key));
    }
}

proptest! {
    #[test]
    fn no_block_goes_before_its_promise_ends(steps in prop::collection::vec((2_u8..32, 1_u64..60, 0_u8..4), 1..60)) {
        let mut table = Table::default();
        let mut promised = BTreeMap::<u8, u64>::new();
        for ((last, ttl_ms, action), now) in steps.into_iter().zip((0..).step_by(7)) {
            // A path in a binary tree.
            let mut path = Vec::from_iter(std::iter::successors(Some(last), |it| Some(it / 2).filter(|it| *it > 1)));
            path.reverse();
            match action {
                0 => table = file::decode(&file::encode(table.runs).unwrap()).unwrap(),
                1 => table.renew(path.into_iter().map(key), now),
                _ => {
                    let kept = keep_for(&mut table, "a", &path, ttl_ms, now);
                    for block in &path[..kept.blocks] {
                        let until = promised.entry(*block).or_default();
                        *until = (now + ttl_ms).max(*until);
                    }
                }
            }
            table.expire(now);
            prop_assert!(promised.iter().all(|(block, until)| *until <= now || table.contains(&key(*block))));
            prop_assert_eq!(table.bytes_by_service.values().sum::<u64>(), 10 * u64::try_from(table.len()).unwrap());
        }
        table.expire(500);
        prop_assert_eq!(table.len(), 0);
    }
}
