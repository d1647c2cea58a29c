//! Tests of a tier with several folders, and of direct I/O.

use std::collections::BTreeSet;

use super::faults::Listed;
use super::*;
use crate::{Member, Stores};

pub(super) type Disks = [Arc<Simulated>; 5];

/// Disk 0 has the main folder, and `numbers` are the disks of the block folders.
fn open(disks: &Disks, numbers: &[usize]) -> Stores {
    let member = |number: usize| {
        let storage = Arc::<Simulated>::clone(&disks[number]);
        Member::open(
            number.to_string(),
            number.try_into().unwrap(),
            storage,
            || (),
        )
        .unwrap()
    };
    let others = numbers.iter().filter(|number| **number > 0);
    let others = others.map(|number| member(*number)).collect();
    Stores::new(member(0), numbers.contains(&0), others, Vec::new(), |_| {
        8 * MIB
    })
}

fn start_several(disks: &Disks, numbers: &[usize]) -> Stores {
    let stores = open(disks, numbers);
    assert!((0..stores.count()).all(|folder| stores.load(folder, Some(&[]), NOW)));
    assert!(stores.save_list());
    stores.iter().for_each(|store| store.activate(None));
    stores
}

/// Offers a block of one long chain, and returns its folder.
fn offer_link(stores: &Stores, number: u16) -> usize {
    let (mut record, payload) = block(number.into(), 0, 1_000);
    (record.slot, record.depth) = (77, number);
    let offered = stores.offer(record, vec![payload.into()], Worth::New.into(), NOW);
    offered.unwrap().unwrap()
}

/// Writes blocks of that chain, and returns the folder of each.
fn write_chain(stores: &Stores, numbers: std::ops::Range<u16>) -> Vec<usize> {
    let write = |number| {
        let folder = offer_link(stores, number);
        while stores.get(folder).write_queued(NOW) {}
        folder
    };
    numbers.map(write).collect()
}

/// The numbers of the blocks that can be read.
fn readable(stores: &Stores) -> Vec<u32> {
    let is_readable = |number: &u32| {
        let found = stores.find(&key(*number), NOW);
        let read = found.and_then(|(folder, _)| stores.get(folder).read(&key(*number), NOW));
        read.inspect(|(_, payload)| assert_eq!(*payload, block(*number, 0, 1_000).1))
            .is_some()
    };
    (0..200).filter(is_readable).collect()
}

/// The numbers of the blocks that are not in `folder`.
fn outside(folders: &[usize], folder: usize) -> Vec<u32> {
    let numbers = (0..).zip(folders).filter(|(_, its)| **its != folder);
    numbers.map(|(number, _)| number).collect()
}

pub(super) fn maintain(stores: &Stores, now_unix_ms: u64) {
    for folder in (0..stores.count()).rev() {
        stores.maintain(folder, now_unix_ms, 0);
        stores.watch(folder, 0);
    }
}

#[test]
fn a_chain_is_striped_over_the_folders_and_paging_covers_them_all() {
    let stores = start_several(&Disks::default(), &[1, 2, 3, 4]);
    for stripe in write_chain(&stores, 0..200).windows(4) {
        assert_eq!(
            BTreeSet::from_iter(stripe),
            BTreeSet::from([&1, &2, &3, &4])
        );
    }
    let (mut listed, mut cursor) = (Vec::new(), Some(0));
    while let Some(from) = cursor {
        let (folder, own) = stores.split_cursor(from);
        let (page, next) = stores.get(folder).list(own, 7);
        listed.extend(page.iter().map(|record| record.depth));
        cursor = stores.next_cursor(from, next);
    }
    listed.sort_unstable();
    assert_eq!(listed, Vec::from_iter(0..200));
}

#[test]
fn paging_continues_when_its_cursor_wraps() {
    let store = start(&Arc::new(Simulated::default()), MIB / 8);
    store.set_cursor_max(40);
    for number in 0..100 {
        write(&store, block(number, 0, 4_000));
        let (mut listed, mut cursor) = (0, Some(0));
        while let Some(from) = cursor {
            let page;
            (page, cursor) = store.list(from, 1);
            listed += page.len();
        }
        assert_eq!(u64::try_from(listed), Ok(store.report().blocks));
    }
}

#[test]
fn budgets_and_blocks_follow_the_sizes_of_the_disks() {
    let disks = Disks::default();
    disks[1].set_capacity(Some(30 * MIB));
    disks[2].set_capacity(Some(10 * MIB));
    let stores = start_several(&disks, &[1, 2]);
    write_chain(&stores, 0..200);
    let report = stores.report();
    let shares = report
        .folders
        .values()
        .map(|it| (it.limit_bytes, it.blocks));
    assert_eq!(Vec::from_iter(shares), [(6 * MIB, 150), (2 * MIB, 50)]);
    assert_eq!((report.limit_bytes, report.blocks), (8 * MIB, 200));
}

#[test]
fn a_folder_that_falls_behind_is_passed_over() {
    let stores = start_several(&Disks::default(), &[1, 2]);
    for number in 0..100 {
        offer_link(&stores, number);
        stores.get(2).write_queued(NOW);
    }
    assert_eq!(stores.get(1).report().queued_blocks, 3);
    assert_eq!(readable(&stores).len(), 100);
}

#[test]
fn folders_are_added_reordered_and_removed_and_one_that_was_away_returns_empty() {
    let disks = Disks::default();
    let released = start(&disks[0], MIB);
    (0..20).for_each(|number| write(&released, block(number, 0, 1_000)));

    let stores = start_several(&disks, &[0, 1, 2]);
    let folders = [vec![0; 20], write_chain(&stores, 20..100)].concat();
    assert_eq!(readable(&start_several(&disks, &[3, 2, 0, 1])).len(), 100);
    assert_eq!(
        readable(&start_several(&disks, &[0, 2])),
        outside(&folders, 1)
    );
    assert_eq!(
        readable(&start_several(&disks, &[0, 1, 2])),
        outside(&folders, 1)
    );

    maintain(&start_several(&disks, &[2]), NOW);
    assert_eq!(
        disks[0].list().unwrap().len(),
        1,
        "only the list of folders remains"
    );
    assert!(!readable(&start_several(&disks, &[2])).is_empty());
    assert_eq!(readable(&start_several(&disks, &[0])), [0; 0]);
    assert_eq!(readable(&start_several(&disks, &[0, 1, 2])), [0; 0]);
}

#[test]
fn a_block_deleted_while_its_disk_fails_stays_deleted() {
    for does_recover in [false, true] {
        let disks = Disks::default();
        let stores = start_several(&disks, &[1, 2]);
        let folders = write_chain(&stores, 0..200);
        maintain(&stores, NOW);
        disks[folders[0]].fail(0, u32::MAX);
        stores.forget(&key(0), NOW);
        assert!(!stores.get(folders[0]).erase(&[key(0)]));
        stores.mark_behind(folders[0]);
        assert!(stores.save_list());
        maintain(&stores, NOW);

        disks[folders[0]].fail(0, 0);
        if does_recover {
            maintain(&stores, NOW);
        }
        disks.iter().for_each(|disk| disk.cut_power(|| false));
        let (found, kept) = (
            readable(&start_several(&disks, &[1, 2])),
            outside(&folders, folders[0]),
        );
        assert!(!found.contains(&0) && kept.iter().all(|number| found.contains(number)));
        assert_eq!(found.len() > kept.len(), does_recover);
    }
}

#[test]
fn a_failed_or_stalled_folder_is_hidden_until_it_works_again() {
    let (disks, listed) = (Disks::default(), Arc::new(Listed::default()));
    let stores = start_several(&disks, &[1, 2]);
    stores
        .iter()
        .for_each(|store| store.activate(Some(Arc::<Listed>::clone(&listed))));
    let folders = write_chain(&stores, 0..100);
    let assert_visible = |numbers: Vec<u32>| {
        assert_eq!((readable(&stores), listed.0.lock().len()), (numbers, 100));
    };

    let call = stores.get(1).io();
    assert!(!stores.watch(1, 0) && !stores.watch(1, 4_999) && stores.watch(1, 5_000));
    stores.maintain(1, NOW, 6_000);
    assert_visible(outside(&folders, 1));
    drop(call);
    maintain(&stores, NOW);
    assert_visible((0..100).collect());

    disks[1].fail(0, u32::MAX);
    write_chain(&stores, 200..204);
    maintain(&stores, NOW);
    let report = stores.report();
    assert_eq!(
        (report.status, report.folders["1"].status),
        (Status::Ready, Status::Failed)
    );
    assert_eq!(readable(&stores), outside(&folders, 1));
    assert_eq!(write_chain(&stores, 204..208), [2; 4]);
    disks[1].fail(0, 0);
    maintain(&stores, NOW + 10_000);
    assert!(write_chain(&stores, 208..212).contains(&1));
}

#[test]
fn a_hung_folder_keeps_its_blocks_until_it_is_abandoned() {
    let (disks, listed) = (Disks::default(), Arc::new(Listed::default()));
    let stores = start_several(&disks, &[1, 2]);
    stores
        .iter()
        .for_each(|store| store.activate(Some(Arc::<Listed>::clone(&listed))));
    let kept = outside(&write_chain(&stores, 0..100), 1);
    let _call = stores.get(1).io();
    for now_ms in [0, 5_000, 86_400_000] {
        stores.watch(1, now_ms);
        stores.maintain(0, NOW, now_ms);
        assert_eq!(listed.0.lock().len(), 100);
    }
    stores.abandon(1);
    stores.maintain(0, NOW, 0);
    assert_eq!(*listed.0.lock(), kept.iter().copied().map(key).collect());
    assert_eq!(readable(&start_several(&disks, &[1, 2])), kept);
}

#[test]
fn a_folder_that_cannot_be_loaded_is_emptied_before_it_is_used() {
    let disks = Disks::default();
    let folders = write_chain(&start_several(&disks, &[1, 2]), 0..100);
    let stores = open(&disks, &[1, 2]);
    disks[1].fail(0, u32::MAX);
    let loaded = [0, 1, 2].map(|folder| stores.load(folder, Some(&[]), NOW));
    assert_eq!(loaded, [true, false, true]);
    stores.abandon(1);
    stores.iter().for_each(|store| store.activate(None));
    maintain(&stores, NOW);
    disks[1].fail(0, 0);
    assert!(!stores.get(1).is_writable());
    maintain(&stores, NOW);
    assert!(stores.get(1).is_writable());
    assert_eq!(
        readable(&start_several(&disks, &[1, 2])),
        outside(&folders, 1)
    );
}

/// The files in `golden/folders-v1` must never change.
#[test]
fn the_list_of_folders_is_read_and_written_as_its_golden_files() {
    let disks = Disks::default();
    for (disk, file) in disks.iter().zip([File::Folders, File::Id]) {
        let name = file.name();
        let expected = fs::read(format!(
            "{}/golden/folders-v1/{name}",
            env!("CARGO_MANIFEST_DIR")
        ))
        .unwrap();
        start(disk, MIB).save(file, &[9; 16]).unwrap();
        disk.damage(&name, |bytes| assert_eq!(*bytes, expected, "{name}"));
    }
    write(&start(&disks[1], MIB), block(1, 0, 1_000));
    assert_eq!(readable(&start_several(&disks, &[1])), [1]);
}

#[test]
fn payloads_of_any_alignment_are_the_same_through_direct_and_buffered_io() {
    let path = tempfile::tempdir().unwrap();
    let folder = Folder::open(path.path()).unwrap();
    let noise = block(0, 0, 10 << 20).1;
    let noise = &noise[noise.as_ptr().align_offset(4_096)..];
    let mut expected = Vec::new();
    for length in [1 << 17, 24, (9 << 20) + 1, 4_071, 1 << 16, 70_000, 1] {
        let (offset, payload) = (expected.len().try_into().unwrap(), &noise[..length]);
        let (first, rest) = payload.split_at(length / 2);
        folder
            .write("1.blocks", offset, &[&[], first, rest])
            .unwrap();
        expected.extend_from_slice(payload);
        let mut pages = vec![0; length + 8_192];
        let aligned = pages.as_ptr().align_offset(4_096);
        for start in [aligned, aligned + 1] {
            let target = &mut pages[start..][..length];
            target.fill(0);
            let (first, rest) = target.split_at_mut(length / 2);
            folder
                .read_payload_into("1.blocks", offset, &mut [first, rest])
                .unwrap();
            assert!(target == payload);
        }
        let length = length.try_into().unwrap();
        assert!(folder.read_payload("1.blocks", offset, length).unwrap() == payload);
        let beyond = folder
            .read_payload("1.blocks", offset + 1, length)
            .unwrap_err();
        assert_eq!(beyond.kind(), std::io::ErrorKind::UnexpectedEof);
    }
    assert!(fs::read(path.path().join("1.blocks")).unwrap() == expected);
}

#[test]
fn a_folder_that_was_replaced_under_the_node_is_not_taken_for_the_old_one() {
    let root = tempfile::tempdir().unwrap();
    let (path, moved) = (root.path().join("cache"), root.path().join("moved"));
    let store = start(&Arc::new(Folder::open(&path).unwrap()), 64 * MIB);
    (0..2).for_each(|number| write(&store, block(number, 0, 1 << 17)));
    fs::rename(&path, &moved).unwrap();
    fs::create_dir(&path).unwrap();
    store.forget(&key(0), NOW);
    assert!(store.erase(&[key(0)]));
    drop(store);
    let store = start(&Arc::new(Folder::open(&moved).unwrap()), 64 * MIB);
    assert_eq!(store.find(&key(0), NOW), None);
    assert!(store.read(&key(1), NOW) == Some(block(1, 0, 1 << 17)));
}
