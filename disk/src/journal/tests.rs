//! Tests of the entry log's file on simulated storage.

use std::assert_matches;

use parking_lot::Mutex;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::*;
use crate::simulation::Simulated;
use crate::{OpenError, Store};

const NAME: &str = "entries";

type Records = Vec<Vec<u8>>;

fn open(storage: &Arc<Simulated>) -> Journal {
    Journal::new(Arc::<Simulated>::clone(storage), File::Entries)
}

/// The records, unless the file is damaged.
fn load(storage: &Arc<Simulated>) -> Option<Records> {
    let mut records = Vec::new();
    let is_intact = open(storage).load(|record| {
        records.push(record.to_vec());
        true
    });
    is_intact.unwrap().then_some(records)
}

fn read(storage: &Arc<Simulated>) -> (Records, Damage) {
    let mut records = Vec::new();
    let damage = open(storage).read(|record| {
        records.push(record.to_vec());
        true
    });
    (records, damage.unwrap())
}

#[test]
fn a_flipped_bit_in_a_long_record_is_repaired() {
    let record = (0..=250).cycle().take(100_003).collect();
    let all = [Journal::with_locator(record), vec![1]];
    assert_eq!(all[0][100_003..], [37, 7, 0, 0]);
    // The length, the first chunks, the last ones, the locator and the checksum.
    let offsets = (40..48).chain([107, 108, 50_000]).chain(100_010..100_059);
    for at in offsets {
        let storage = written(&all);
        storage.damage(NAME, |bytes| bytes[at] ^= 1 << (at % 8));
        let (found, damage) = read(&storage);
        assert!(found == all && damage.repaired == 1, "{at}: {damage:?}");
    }
}

#[test]
fn a_destroyed_record_costs_no_other() {
    let storage = written(&[vec![1; 8], vec![2; 8], vec![3; 8]]);
    storage.damage(NAME, |bytes| bytes[60..70].fill(0xff));
    let (found, damage) = read(&storage);
    assert_eq!(found, [[1; 8], [3; 8]]);
    assert_eq!((damage.lost.len(), &damage.lost[0]), (1, &(60..80)));
}

/// A file whose first record is from a rewrite, and whose others are appended.
fn written(records: &[Vec<u8>]) -> Arc<Simulated> {
    let storage = Arc::new(Simulated::default());
    let mut journal = open(&storage);
    journal.rewrite(records.iter().take(1).cloned()).unwrap();
    commit(&mut journal, records.iter().skip(1).cloned()).unwrap();
    storage
}

/// Appends records and syncs them.
fn commit(journal: &mut Journal, records: impl Iterator<Item = Vec<u8>>) -> io::Result<()> {
    journal.append(records)?;
    let unused = Journal::new(Arc::clone(&journal.storage), File::Entries);
    let shared = Mutex::new(std::mem::replace(journal, unused));
    let outcome = Journal::sync(&shared);
    *journal = shared.into_inner();
    outcome
}

#[test]
fn records_that_are_not_synced_outlast_the_process() {
    let storage = Arc::new(Simulated::default());
    let mut journal = open(&storage);
    journal.rewrite([vec![1]].into_iter()).unwrap();
    journal.append([vec![2]].into_iter()).unwrap();
    assert_eq!(load(&storage).unwrap(), [[1], [2]]);
    storage.cut_power(|| false);
    assert_eq!(load(&storage).unwrap(), [[1]]);
}

fn records() -> impl Strategy<Value = Records> {
    prop::collection::vec(prop::collection::vec(any::<u8>(), 0..700), 1..4)
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

    #[test]
    fn synced_records_survive_errors_and_power_cuts(
        steps in prop::collection::vec((records(), 0..8_u32, 0..3_u32, any::<Option<u64>>()), 1..12),
    ) {
        let storage = Arc::new(Simulated::default());
        let (mut journal, mut all, mut synced) = (open(&storage), Records::new(), 0);
        for (group, after, failures, cut) in steps {
            all.extend(group.iter().cloned());
            storage.fail(after, failures);
            let outcome = if journal.needs_rewrite() {
                journal.rewrite(all.iter().cloned())
            } else {
                commit(&mut journal, group.into_iter())
            };
            storage.fail(0, 0);
            prop_assert_eq!(outcome.is_err(), journal.needs_rewrite());
            if outcome.is_ok() {
                synced = all.len();
            }
            if let Some(mut bits) = cut {
                storage.cut_power(|| {
                    bits = bits.rotate_left(1);
                    bits & 1 == 1
                });
                let found = load(&storage).unwrap();
                prop_assert!(found.len() >= synced && all.starts_with(&found));
                (journal, all) = (open(&storage), found);
            }
        }
    }

    #[test]
    fn damage_is_reported_or_changes_no_record(
        all in records(), at in any::<prop::sample::Index>(), bit in prop::option::of(0..8_u8),
    ) {
        let storage = written(&all);
        storage.damage(NAME, |bytes| {
            let at = at.index(bytes.len());
            match bit {
                Some(bit) => bytes[at] ^= 1 << bit,
                None => bytes.truncate(at),
            }
        });
        match load(&storage) {
            Some(found) => prop_assert_eq!(found, all),
            None => prop_assert_eq!(&storage.list().unwrap()[0].0, "entries.damaged"),
        }
    }

    #[test]
    fn a_flipped_bit_is_repaired(all in records(), at in any::<prop::sample::Index>(), bit in 0..8_u8) {
        let storage = written(&all);
        storage.damage(NAME, |bytes| *at.get_mut(bytes) ^= 1 << bit);
        let (found, damage) = read(&storage);
        prop_assert_eq!((found, damage.lost), (all, Vec::new()));
    }
}

#[test]
fn compaction_is_due_at_a_bounded_length_and_a_full_disk_keeps_the_old_file() {
    let storage = Arc::new(Simulated::default());
    let mut journal = open(&storage);
    let record = || std::iter::once(vec![7; 1 << 20]);
    journal.rewrite(record()).unwrap();
    while !journal.needs_rewrite() {
        journal.append(record()).unwrap();
        assert!(journal.bytes() < 12 << 20);
    }
    storage.set_capacity(Some(journal.bytes()));
    assert!(journal.rewrite(record()).is_err());
    assert_eq!(load(&storage).unwrap().len(), 10);
    storage.set_capacity(None);
    journal.rewrite(record()).unwrap();
    assert_eq!(storage.list().unwrap().len(), 1);
    assert_eq!(load(&storage).unwrap().len(), 1);
}

#[test]
fn a_newer_format_is_refused() {
    let storage = Arc::new(Simulated::default());
    let header = File::Entries.header(VERSION + 1);
    storage.write(NAME, 0, &[&header]).unwrap();
    let opened = Store::open(storage, |bytes| bytes);
    assert_matches!(opened, Err(OpenError::Newer { .. }));
}

/// The golden file must never change: users have such files.
#[test]
fn version_1_is_read_and_written_as_its_golden_file() {
    let all = vec![b"first".to_vec(), Vec::new(), b"third".to_vec()];
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/golden/v1/entries");
    let storage = written(&all);
    let golden = std::fs::read(path).unwrap();
    storage.damage(NAME, |bytes| assert_eq!(*bytes, golden));
    assert_eq!(load(&storage), Some(all));
}

/// Compacts the records 1 and 2 into 3, and calls `meanwhile` while the snapshot is being written.
fn compact(storage: &Arc<Simulated>, mut meanwhile: impl FnMut(&mut Journal)) -> (Journal, bool) {
    let mut journal = open(storage);
    journal.rewrite([vec![1], vec![2]].into_iter()).unwrap();
    let compaction = journal.begin_compaction().unwrap();
    let journal = Mutex::new(journal);
    let snapshot = std::iter::once(vec![3]).inspect(|_| meanwhile(&mut journal.lock()));
    let is_compacted = compaction.run(snapshot, &journal).is_ok();
    (journal.into_inner(), is_compacted)
}

#[test]
fn a_compaction_keeps_what_is_appended_meanwhile_wherever_it_fails() {
    let later = [vec![4; 5 << 20], vec![], vec![5; 9]];
    for calls in 0.. {
        let storage = Arc::new(Simulated::default());
        let (mut journal, is_compacted) = compact(&storage, |journal| {
            commit(journal, later.iter().cloned()).unwrap();
            storage.fail(calls, 1);
        });
        storage.fail(0, 0);
        let mut expected = if is_compacted {
            vec![vec![3]]
        } else {
            vec![vec![1], vec![2]]
        };
        expected.extend(later.clone());
        if commit(&mut journal, [vec![6]].into_iter()).is_ok() {
            expected.push(vec![6]);
        }
        storage.cut_power(|| false);
        assert!(load(&storage) == Some(expected), "after {calls} calls");
        assert_eq!(storage.list().unwrap().len(), 1);
        if is_compacted {
            assert!(calls > 5 && journal.can_append());
            break;
        }
    }
}

#[test]
fn a_compaction_does_not_undo_a_rewrite() {
    let storage = Arc::new(Simulated::default());
    let rewritten = [vec![8], vec![9]];
    let (_, is_compacted) = compact(&storage, |it| {
        it.rewrite(rewritten.iter().cloned()).unwrap()
    });
    assert!(!is_compacted);
    assert_eq!(load(&storage).unwrap(), rewritten);
}
