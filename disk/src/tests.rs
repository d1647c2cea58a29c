//! Tests of the store on simulated and real folders.

mod budgets;
mod faults;
mod fuzz;
mod reclaim;
mod several;
mod sick;

use std::assert_matches;
use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::sync::Arc;

use bytes::Bytes;
use ultrakv_cache::{BlockHeader, BlockKey, BlockLayout};
use ultrakv_wire::DomainTag;

use crate::format::{File, Position};
use crate::simulation::Simulated;
use crate::{Folder, OpenError, Record, Status, Storage, Store, VERSION, Worth};

const NOW: u64 = 1_000;
const MIB: u64 = 1 << 20;
const DOMAIN: DomainTag = DomainTag([7; 16]);

fn key(number: u32) -> BlockKey {
    BlockKey::from_bytes(*blake3::hash(&number.to_le_bytes()).as_bytes())
}

/// A block whose bytes depend on its number and its version.
fn block(number: u32, version: u8, length: usize) -> (Record, Vec<u8>) {
    let (key, mut payload) = (key(number), vec![0; length]);
    let mut hasher = blake3::Hasher::new_keyed(key.as_bytes());
    hasher.update(&[version]).finalize_xof().fill(&mut payload);
    let record = Record {
        key,
        run: Some(key),
        parent: None,
        slot: key.slot(),
        depth: 0,
        domain: DOMAIN,
        expires_unix_ms: u64::MAX,
        header: BlockHeader::seal(BlockLayout::OPAQUE, 16, &key, &payload),
    };
    (record, payload)
}

fn start<S: Storage + 'static>(storage: &Arc<S>, bytes_max: u64) -> Store {
    let store = Store::open(Arc::<S>::clone(storage), |_| bytes_max).unwrap();
    store.load(NOW);
    store.activate(None);
    store
}

fn offer(store: &Store, (record, payload): (Record, Vec<u8>)) {
    let mut payload = Bytes::from(payload);
    let first = payload.split_to(payload.len() / 3);
    store.offer(record, vec![first, payload], NOW);
}

fn write(store: &Store, block: (Record, Vec<u8>)) {
    offer(store, block);
    while store.write_queued(NOW) {}
}

fn used_bytes(storage: &Simulated) -> u64 {
    storage.list().unwrap().iter().map(|(_, bytes)| bytes).sum()
}

#[test]
fn a_block_is_readable_while_queued_when_written_and_after_a_restart() {
    let path = tempfile::tempdir().unwrap();
    let path = path.path().join("new/cache");
    let store = start(&Arc::new(Folder::open(&path).unwrap()), 64 * MIB);
    let big = block(1, 0, 3 << 20);
    offer(&store, big.clone());
    assert_eq!(store.read(&key(1), NOW).as_ref(), Some(&big));
    write(&store, block(2, 0, 1));
    assert_eq!(store.read(&key(1), NOW).as_ref(), Some(&big));
    store.save_state(b"first").unwrap();
    store.save_state(b"2nd").unwrap();
    let refusal = Folder::open(&path).unwrap_err();
    assert_eq!(refusal.to_string(), "another node uses the folder");
    drop(store);

    let entries = fs::read_dir(&path).unwrap();
    for file in entries
        .map(|entry| entry.unwrap().path())
        .chain([path.clone()])
    {
        let mode = fs::metadata(&file).unwrap().permissions().mode();
        assert_eq!(mode & 0o077, 0, "{file:?}");
    }
    fs::write(path.join("12.index"), "not ours").unwrap();
    let store = start(&Arc::new(Folder::open(&path).unwrap()), 64 * MIB);
    store.maintain(NOW);
    assert_eq!(store.read(&key(1), NOW), Some(big));
    assert_eq!(store.read(&key(2), NOW), Some(block(2, 0, 1)));
    assert_eq!(store.saved_state().unwrap(), b"2nd");
    assert!(path.join("12.index").exists());
}

#[test]
fn the_budget_holds_and_blocks_in_use_outlive_the_others() {
    let storage = Arc::new(Simulated::default());
    let store = start(&storage, MIB);
    for number in 0..1_000 {
        write(&store, block(number, 0, 4_000));
        store.touch(&key(0));
        assert!(used_bytes(&storage) <= MIB);
    }
    let report = store.report();
    assert_eq!(report.used_bytes, used_bytes(&storage));
    assert_eq!(report.blocks + report.evicted, 1_000);
    assert!(report.blocks * 4_000 > MIB * 9 / 10, "{report:?}");
    assert_eq!(store.read(&key(0), NOW), Some(block(0, 0, 4_000)));
    assert_eq!(store.read(&key(1), NOW), None);
    assert!(store.read(&key(999), NOW).is_some());

    start(&storage, MIB / 2).maintain(NOW);
    assert!(used_bytes(&storage) <= MIB / 2);
}

#[test]
fn expired_and_purged_blocks_are_gone_and_their_segments_removed() {
    let storage = Arc::new(Simulated::default());
    let store = start(&storage, MIB);
    let (mut expiring, mut purged) = (block(1, 0, 20_000), block(2, 0, 20_000));
    expiring.0.expires_unix_ms = NOW + 10;
    purged.0.domain = DomainTag([8; 16]);
    write(&store, expiring);
    write(&store, purged);
    assert!(store.find(&key(1), NOW + 9).is_some());
    assert_eq!(store.read(&key(1), NOW + 10), None);
    assert_eq!(store.retain_domains(&[DOMAIN]), 1);
    assert_eq!(store.find(&key(2), NOW), None);
    store.maintain(NOW + 10);
    assert_eq!(storage.list().unwrap(), []);
}

#[test]
fn pages_cover_every_block_that_stays() {
    let store = start(&Arc::new(Simulated::default()), MIB);
    (0..300).for_each(|number| write(&store, block(number, 0, 4_000)));
    offer(&store, block(300, 0, 10));
    let (mut listed, mut cursor) = (Vec::new(), Some(0));
    while let Some(from) = cursor {
        let page;
        (page, cursor) = store.list(from, 3);
        listed.extend(page.iter().map(|record| record.key));
    }
    let keys = (0..=300).map(key);
    let held: Vec<_> = keys.filter(|key| store.find(key, NOW).is_some()).collect();
    assert!((200..300).contains(&held.len()));
    assert_eq!(listed, held);
}

#[test]
fn a_full_disk_lowers_the_budget_and_a_broken_one_fails_until_it_works_again() {
    let storage = Arc::new(Simulated::default());
    let store = start(&storage, MIB);
    storage.set_capacity(Some(MIB / 2));
    (0..500).for_each(|number| write(&store, block(number, 0, 4_000)));
    let report = store.report();
    assert_eq!((report.status, report.write_errors), (Status::Ready, 1));
    assert!(
        report.limit_bytes <= MIB / 2 && report.blocks > 100,
        "{report:?}"
    );

    storage.fail(0, u32::MAX);
    write(&store, block(500, 0, 4_000));
    store.maintain(NOW);
    assert_eq!(store.report().status, Status::Failed);
    assert_eq!(store.find(&key(500), NOW), None);
    store.forget(&key(450), NOW);
    assert!(!store.erase(&[key(450)]), "it is still on the disk");
    assert!(store.erase(&[key(0)]), "it is not on the disk");

    storage.fail(0, 0);
    storage.set_capacity(None);
    store.maintain(NOW + 10_000);
    assert!(store.erase(&[key(450)]));
    write(&store, block(501, 0, 4_000));
    assert!(store.read(&key(501), NOW).is_some());
    assert_eq!(store.report().limit_bytes, MIB);
}

#[test]
fn a_row_of_a_failed_write_is_not_taken_for_erased() {
    let storage = Arc::new(Simulated::default());
    let store = start(&storage, MIB);
    (0..4).for_each(|number| offer(&store, block(number, 0, 10)));
    // Half of the index is written, and cannot be removed.
    storage.fail(1, 2);
    store.write_queued(NOW);
    store.forget(&key(0), NOW);
    assert!(!store.erase(&[key(0)]));
    store.maintain(NOW);
    assert!(store.erase(&[key(0)]));
    assert_eq!(start(&storage, MIB).find(&key(0), NOW), None);
}

#[test]
fn an_erasure_that_a_restart_finds_survives_a_power_cut() {
    let storage = Arc::new(Simulated::default());
    let store = start(&storage, MIB);
    write(&store, block(0, 0, 10));
    store.maintain(NOW);
    store.forget(&key(0), NOW);
    // The row is overwritten, but neither synced nor removed.
    storage.fail(1, 2);
    assert!(!store.erase(&[key(0)]));
    assert!(start(&storage, MIB).erase(&[key(0)]));
    storage.cut_power(|| false);
    assert_eq!(start(&storage, MIB).find(&key(0), NOW), None);
}

#[test]
fn each_flipped_bit_costs_at_most_the_blocks_that_it_touches() {
    for name in [File::Index(1).name(), File::Blocks(1).name()] {
        for at in 24..24 + 2 * 176 {
            let storage = Arc::new(Simulated::default());
            let store = start(&storage, MIB);
            (0..2).for_each(|number| write(&store, block(number, 0, 176)));
            storage.damage(&name, |bytes| bytes[at] ^= 1 << (at % 8));
            let (store, hit) = (start(&storage, MIB), u32::from(at < 24 + 176));
            assert_eq!(store.read(&key(hit), NOW), Some(block(hit, 0, 176)));
            assert_eq!(store.read(&key(1 - hit), NOW), None);
            assert_eq!(store.find(&key(1 - hit), NOW), None);
            assert_eq!(store.report().damaged, 1);
        }
    }
}

#[test]
fn a_row_is_valid_only_where_it_was_written() {
    let (record, _) = block(1, 0, 10);
    let at = |segment, row| Position { segment, row };
    let row = record.encode(at(2, 3), 24).try_into().unwrap();
    assert_eq!(Record::decode(&row, at(2, 3)), Some((record, 24)));
    assert_eq!(Record::decode(&row, at(2, 4)), None);
    assert_eq!(Record::decode(&row, at(3, 3)), None);
}

#[test]
fn a_newer_format_is_refused_and_left_alone() {
    for file in [File::Index(5), File::Blocks(5), File::State] {
        let storage = Arc::new(Simulated::default());
        let header = file.header(VERSION + 1);
        storage.write(&file.name(), 0, &[&header]).unwrap();
        let refusal = Store::open(Arc::<Simulated>::clone(&storage), |_| MIB).unwrap_err();
        assert_matches!(refusal, OpenError::Newer { found: 2, .. });
        assert!(refusal.to_string().starts_with(&file.name()));
        assert_eq!(used_bytes(&storage), 24);
    }
}

/// The files in `golden/v1` must never change: users have such files.
#[test]
fn version_1_is_read_and_written_as_its_golden_files() {
    let (mut child, written) = (block(2, 0, 40), Arc::new(Simulated::default()));
    (child.0.run, child.0.parent) = (Some(key(1)), Some(key(1)));
    (child.0.slot, child.0.depth) = (key(1).slot(), 1);
    child.0.expires_unix_ms = 4_102_444_800_000;
    let store = start(&written, MIB);
    for block in [block(1, 0, 30), block(3, 0, 20), child.clone()] {
        write(&store, block);
    }
    store.forget(&key(3), NOW);
    assert!(store.erase(&[key(3)]));
    store.save_state(b"state").unwrap();

    let golden = Arc::new(Simulated::default());
    for (name, _) in written.list().unwrap() {
        let path = format!("{}/golden/v1/{name}", env!("CARGO_MANIFEST_DIR"));
        let expected = fs::read(path).unwrap();
        written.damage(&name, |bytes| assert_eq!(*bytes, expected, "{name}"));
        golden.write(&name, 0, &[&expected]).unwrap();
    }
    let store = start(&golden, MIB);
    assert_eq!(store.read(&key(1), NOW), Some(block(1, 0, 30)));
    assert_eq!(store.read(&key(2), NOW), Some(child));
    assert_eq!(store.read(&key(3), NOW), None);
    assert_eq!(store.saved_state().unwrap(), b"state");
}

/// The files in `golden/rows-v2` must never change either.
#[test]
fn an_unlisted_block_is_read_and_written_as_its_golden_files() {
    let (mut unlisted, written) = (block(1, 0, 30), Arc::new(Simulated::default()));
    unlisted.0.slot |= Record::UNLISTED;
    write(&start(&written, MIB), unlisted.clone());
    let golden = Arc::new(Simulated::default());
    for (name, _) in written.list().unwrap() {
        let path = format!("{}/golden/rows-v2/{name}", env!("CARGO_MANIFEST_DIR"));
        let expected = fs::read(path).unwrap();
        written.damage(&name, |bytes| assert_eq!(*bytes, expected, "{name}"));
        golden.write(&name, 0, &[&expected]).unwrap();
    }
    assert_eq!(start(&golden, MIB).read(&key(1), NOW), Some(unlisted));
}
