//! Tests of what an absent, full or read-only disk costs, in whole prompts.

use ultrakv_cache::UserMark;

use super::faults::Listed;
use super::several::{Disks, maintain};
use super::*;
use crate::missed::MISSED_MAX;
use crate::{Deletion, Member, Stores, TierPlan};

const PROMPTS: u32 = 60;
const PROMPT_BLOCKS: u32 = 8;
const BUDGET: u64 = 4 * MIB;
/// The block that all prompts continue. It is in use, and so stays in memory.
const SYSTEM_PROMPT: u32 = u32::MAX;

/// Starts with the main folder on disk 0 and four block folders, of which one may be `absent` at first.
fn start_without(disks: &Disks, absent: Option<usize>) -> Stores {
    let member = |number: usize| {
        let storage: Arc<dyn Storage> = Arc::<Simulated>::clone(&disks[number]);
        let device = number.try_into().unwrap();
        if absent != Some(number) {
            return Member::open(number.to_string(), device, storage, || ()).unwrap();
        }
        let member = Member::absent(number.to_string(), "not mounted".to_owned());
        member.with_opener(move || Ok((device, Arc::clone(&storage))))
    };
    let plan = TierPlan {
        bytes_max: BUDGET,
        available_percent: Some(80),
        ..TierPlan::default()
    };
    let stores = Stores::with_plan(member(0), false, (1..5).map(member).collect(), plan);
    // As on a member that has missed the deletion of another member's block.
    let deleted = [key(SYSTEM_PROMPT)];
    stores.begin_deletion(&Deletion::of(&deleted));
    assert!((0..5).all(|folder| stores.load(folder, Some(&deleted), NOW)));
    assert!(stores.save_list());
    stores.iter().for_each(|store| store.activate(None));
    maintain(&stores, NOW);
    stores
}

/// Writes one block of a prompt, whose ancestors are in memory.
fn demote(stores: &Stores, prompt: u32, depth: u32) {
    let first = prompt * PROMPT_BLOCKS;
    let (record, payload) = block(first + depth, 0, 2_000);
    let ancestors = (first..first + depth).rev().chain([SYSTEM_PROMPT]);
    stores.place(&record.key, 2_000, ancestors.map(key), NOW);
    let offered = stores.offer(record, vec![payload.into()], Worth::New.into(), NOW);
    let folder = offered.unwrap().unwrap();
    while stores.get(folder).write_queued(NOW) {}
}

/// Writes each prompt in two turns, with a restart between them.
fn filled() -> Disks {
    let disks = Disks::default();
    for depths in [[3, 2, 1, 0], [6, 4, 7, 5]] {
        let stores = start_without(&disks, None);
        for depth in depths {
            (0..PROMPTS).for_each(|prompt| demote(&stores, prompt, depth));
        }
    }
    disks
}

fn whole_prompts(stores: &Stores) -> usize {
    let is_readable = |number| {
        let found = stores.find(&key(number), NOW);
        found.is_some_and(|(folder, _)| stores.get(folder).read(&key(number), NOW).is_some())
    };
    let blocks = |prompt: &u32| prompt * PROMPT_BLOCKS..(prompt + 1) * PROMPT_BLOCKS;
    (0..PROMPTS)
        .filter(|prompt| blocks(prompt).all(is_readable))
        .count()
}

#[test]
fn an_absent_disk_costs_its_share_of_the_prompts_until_it_returns() {
    let disks = filled();
    for absent in 1..5 {
        assert_eq!(whole_prompts(&start_without(&disks, Some(absent))), 45);
    }
    let stores = start_without(&disks, Some(1));
    let listed = Arc::new(Listed::default());
    stores.get(1).activate(Some(Arc::<Listed>::clone(&listed)));
    assert!(stores.load_late(1, NOW));
    maintain(&stores, NOW);
    assert_eq!(whole_prompts(&stores), 60);
    assert_eq!(listed.0.lock().len(), 15 * 8);
    assert_eq!(stores.report().limit_bytes, BUDGET);
}

fn has_first_payload(disk: &Simulated) -> bool {
    let payload = block(0, 0, 2_000).1;
    let mut is_found = false;
    for (name, _) in disk.list().unwrap() {
        disk.damage(&name, |bytes| {
            is_found |= bytes.windows(payload.len()).any(|it| it == payload)
        });
    }
    is_found
}

fn erasure_of_first_block() -> Deletion {
    Deletion::Users([UserMark::of(&key(0))].into())
}

/// Deletes the first block while its disk is absent, and returns the prompts that are whole once it is back.
fn delete_in_absence(deletion: &Deletion, main_capacity: Option<u64>, is_restarted: bool) -> usize {
    let disks = filled();
    let (folder, _) = start_without(&disks, None).find(&key(0), NOW).unwrap();
    let mut stores = start_without(&disks, Some(folder));
    disks[0].set_capacity(main_capacity);
    stores.begin_deletion(deletion);
    assert!(stores.save_list());
    if is_restarted {
        disks[0].cut_power(|| false);
        start_without(&disks, Some(folder));
        stores = start_without(&disks, None);
    }
    stores.load_late(folder, NOW);
    assert!(stores.get(folder).is_writable());
    assert_eq!(stores.find(&key(0), NOW), None);
    maintain(&stores, NOW);
    assert!(matches!(deletion, Deletion::Blocks(_)) || !has_first_payload(&disks[folder]));
    assert!(stores.get(folder).missed().unwrap().is_empty());
    let whole = whole_prompts(&stores);
    assert_eq!(start_without(&disks, None).find(&key(0), NOW), None);
    whole
}

#[test]
fn a_disk_that_returns_loses_only_what_was_deleted_meanwhile() {
    for deletion in [Deletion::of(&[key(0)]), erasure_of_first_block()] {
        assert_eq!(delete_in_absence(&deletion, None, false), 59);
        assert_eq!(delete_in_absence(&deletion, None, true), 59);
        assert_eq!(delete_in_absence(&deletion, Some(0), false), 59);
    }
}

#[test]
fn a_disk_whose_missed_deletions_could_not_be_recorded_returns_empty() {
    assert_eq!(
        delete_in_absence(&Deletion::of(&[key(0)]), Some(0), true),
        45
    );
    let many = (1_000..).take(MISSED_MAX).chain([0]).map(key);
    assert_eq!(
        delete_in_absence(&Deletion::Blocks(many.collect()), None, false),
        45
    );
}

#[test]
fn a_restart_before_a_disk_has_caught_up_loses_only_the_deleted_block() {
    let disks = filled();
    let stores = start_without(&disks, None);
    let (folder, _) = stores.find(&key(0), NOW).unwrap();
    stores.forget(&key(0), NOW);
    stores.mark_missed(folder, &Deletion::of(&[key(0)]));
    assert!(stores.save_list());
    let stores = start_without(&disks, None);
    assert_eq!(whole_prompts(&stores), 59);

    demote(&stores, 0, 0);
    assert_eq!(whole_prompts(&start_without(&disks, None)), 60);
}

#[test]
fn a_start_on_full_disks_loses_nothing_and_the_budget_returns_with_the_space() {
    let disks = filled();
    disks.iter().for_each(|disk| disk.set_capacity(Some(0)));
    start_without(&disks, None);
    let stores = start_without(&disks, None);
    assert!(stores.report().limit_bytes < BUDGET / 2);
    disks.iter().for_each(|disk| disk.set_capacity(None));
    maintain(&stores, NOW);
    maintain(&stores, NOW);
    assert_eq!(stores.report().limit_bytes, BUDGET);
    assert_eq!(whole_prompts(&stores), 60);
}

#[test]
fn a_full_disk_evicts_nothing_while_another_has_room() {
    for is_measured_first in [false, true] {
        let disks = filled();
        let stores = start_without(&disks, None);
        disks[1].set_capacity(Some(0));
        if is_measured_first {
            maintain(&stores, NOW);
        }
        for prompt in PROMPTS..2 * PROMPTS {
            (0..PROMPT_BLOCKS).for_each(|depth| demote(&stores, prompt, depth));
        }
        maintain(&stores, NOW);
        assert!(!stores.get(1).is_writable());
        assert_eq!(whole_prompts(&stores), 60);

        disks[1].set_capacity(None);
        maintain(&stores, NOW + 10_000);
        assert!(stores.get(1).is_writable());
    }
}

#[test]
fn disks_that_fill_up_together_go_on_replacing_blocks() {
    let disks = filled();
    let stores = start_without(&disks, None);
    disks.iter().for_each(|disk| disk.set_capacity(Some(0)));
    maintain(&stores, NOW);
    maintain(&stores, NOW + 10_000);
    assert!((1..5).all(|folder| stores.get(folder).is_writable()));
}

#[test]
fn a_much_larger_disk_does_not_empty_the_others() {
    let disks = filled();
    disks[4].set_capacity(Some(1 << 60));
    let stores = start_without(&disks, None);
    assert_eq!(whole_prompts(&stores), 60);
    // A new block replaces an old one, and not a segment of them.
    for number in 1_000..1_020 {
        write(stores.get(1), block(number, 0, 2_000));
        maintain(&stores, NOW);
    }
    assert!(stores.get(1).report().blocks >= 14 * 8 - 1);
}

#[test]
fn a_program_that_takes_all_freed_space_does_not_drain_the_store() {
    let storage = Arc::new(Simulated::default());
    let store = start(&storage, MIB);
    (0..200).for_each(|number| write(&store, block(number, 0, 4_000)));
    storage.set_capacity(Some(0));
    for second in 0..300 {
        write(&store, block(200 + second, 0, 4_000));
        store.maintain(NOW + u64::from(second) * 1_000);
    }
    assert!(store.report().blocks >= 190, "{:?}", store.report());
    storage.set_capacity(None);
    store.maintain(NOW + 400_000);
    assert!(store.is_writable());
    assert_eq!(store.report().limit_bytes, MIB);
}

#[test]
fn a_read_only_disk_is_read_and_finishes_an_erasure_afterwards() {
    let disks = filled();
    let stores = start_without(&disks, None);
    let (folder, _) = stores.find(&key(0), NOW).unwrap();
    disks[folder].set_read_only(true);
    stores.forget(&key(0), NOW);
    assert!(!stores.get(folder).scrub());
    stores.mark_missed(folder, &erasure_of_first_block());
    maintain(&stores, NOW);
    assert_eq!(stores.get(folder).report().status, Status::Failed);
    assert_eq!(whole_prompts(&stores), 59);
    assert!(has_first_payload(&disks[folder]));

    disks[folder].set_read_only(false);
    maintain(&stores, NOW + 10_000);
    assert!(!has_first_payload(&disks[folder]));
    assert_eq!(whole_prompts(&start_without(&disks, None)), 59);
}
