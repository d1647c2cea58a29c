//! Tests of the choice and the order of a backup's blocks.

use std::collections::BTreeSet;

use ultrakv_wire::DomainTag;

use super::*;
use crate::backup::archive::PinKind;

const NODES: [NodeId; 2] = [NodeId::from_u128(1), NodeId::from_u128(2)];

fn key(number: u32) -> [u8; 32] {
    number.to_le_bytes().repeat(8).try_into().unwrap()
}

fn block(number: u32, parent: Option<u32>) -> ListedBlock {
    ListedBlock {
        tag: DomainTag([7; 16]),
        key: key(number),
        run: Some(key(0)),
        parent: parent.map(key),
        depth: 3,
        pin: PinKind::None,
        bytes: 10,
    }
}

fn take_ready(catalog: &mut Catalog) -> Vec<(NodeId, ListedBlock)> {
    let mut taken = Vec::new();
    while catalog.can_take() {
        taken.extend(catalog.take().unwrap());
    }
    taken
}

fn take_all(catalog: &mut Catalog) -> Vec<(NodeId, ListedBlock)> {
    catalog.is_complete = true;
    take_ready(catalog)
}

#[test]
fn blocks_come_out_during_the_listing_but_never_before_their_parents_or_twice() {
    let mut catalog = Catalog::new(Path::new(""));
    let mut step = |blocks: &[(u32, Option<u32>)]| {
        let blocks = Vec::from_iter(
            blocks
                .iter()
                .map(|(number, parent)| block(*number, *parent)),
        );
        catalog.add(NODES[0], &blocks).unwrap();
        catalog.is_complete = blocks.is_empty();
        Vec::from_iter(
            take_ready(&mut catalog)
                .iter()
                .map(|(_, block)| block.key[0]),
        )
    };
    assert_eq!(
        step(&[(2, Some(1)), (1, None), (4, Some(3)), (9, Some(8))]),
        [1, 2]
    );
    assert_eq!(step(&[(1, None), (3, Some(2)), (8, Some(7))]), [3, 4]);
    assert_eq!(step(&[]), [8, 9]);
}

#[test]
fn shuffled_copies_beyond_memory_come_out_once_and_chain_by_chain() {
    const COUNT: u32 = 120_000;
    // Chains of 100 blocks, of which every second one continues the middle of the one before it.
    let parent = |number: u32| match number % 200 {
        0 => None,
        100 => Some(number - 50),
        _ => Some(number - 1),
    };
    let numbers = (0..COUNT).map(|step| step * 7_919 % COUNT);
    let blocks: Vec<_> = numbers
        .map(|number| block(number, parent(number)))
        .collect();
    let folder = tempfile::tempdir().unwrap();
    let mut catalog = Catalog::new(folder.path());
    catalog.add(NODES[0], &blocks[..70_000]).unwrap();
    catalog.add(NODES[1], &blocks[50_000..]).unwrap();
    let mut path = Vec::new();
    let mut seen = BTreeSet::new();
    for (_, block) in take_all(&mut catalog) {
        while path.last() != block.parent.as_ref() {
            path.pop()
                .expect("the parent is an ancestor of the block before");
        }
        path.push(block.key);
        assert!(seen.insert(block.key));
    }
    assert_eq!(seen.len(), blocks.len());
    assert_eq!(catalog.bytes, 10 * u64::from(COUNT));
}

#[test]
fn the_best_copy_is_chosen_and_cycles_lose_no_block() {
    let without_run = |number| ListedBlock {
        run: None,
        ..block(number, None)
    };
    let pinned = ListedBlock {
        pin: PinKind::Hard,
        ..block(3, Some(2))
    };
    let cycles = [(4, 5), (5, 6), (6, 5), (7, 7), (8, 5)]
        .map(|(number, parent)| block(number, Some(parent)));
    let mut catalog = Catalog::new(Path::new(""));
    catalog
        .add(
            NODES[0],
            &[without_run(1), without_run(2), block(3, Some(2))],
        )
        .unwrap();
    catalog
        .add(NODES[1], &[block(1, None), without_run(2), pinned])
        .unwrap();
    catalog.add(NODES[1], &cycles).unwrap();

    let mut taken = take_all(&mut catalog);
    taken.sort_by_key(|(_, block)| block.key);
    assert!(
        taken
            .iter()
            .map(|(_, block)| block.key)
            .eq([1, 3, 4, 5, 6, 7, 8].map(key))
    );
    assert!(taken.iter().all(|(node, _)| *node == NODES[1]));
    assert_eq!(taken[1].1.pin, PinKind::Hard);
    assert_eq!(catalog.unaddressable, 1);
}
