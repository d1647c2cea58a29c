//! Tests of the commands of version 3.

use ultrakv_cache::{BlockAddress, BlockKey};

use super::super::deletions::DELETIONS_MAX;
use super::*;

const BLOCK: BlockAddress = BlockAddress {
    key: BlockKey::from_bytes([1; 32]),
    run: BlockKey::from_bytes([2; 32]),
};

const KEYS: KeySource = KeySource {
    secret: Secret::from_bytes([6; 32]),
    generation: 2,
};

fn missed(nodes: &[u128], blocks: usize) -> Command {
    Command::DeletionsMissed {
        nodes: nodes.iter().copied().map(NodeId::from_u128).collect(),
        blocks: vec![(&BLOCK).into(); blocks],
    }
}

fn of_version_3(members: u128) -> Rig {
    let mut rig = Rig::of(members);
    assert_eq!(rig.refused(&missed(&[1], 1)), "cluster_version_not_reached");
    for (from, to) in [(1, 2), (2, 3)] {
        rig.assert_applied(&Command::VersionRaise { from, to });
    }
    rig
}

fn list(state: &State, node: u128) -> Option<MissedDeletions> {
    state
        .view()
        .missed_deletions(NodeId::from_u128(node))
        .cloned()
}

#[test]
fn a_list_lasts_through_snapshots_until_all_of_it_is_applied() {
    let mut rig = of_version_3(2);
    rig.assert_applied(&missed(&[2, 9], 1));
    let (node, index) = (NodeId::from_u128(2), list(&rig.state, 2).unwrap().index);
    rig.assert_applied(&missed(&[2], 1));
    let (mut freeze, mut rebuild) = (rig.state.freeze().unwrap(), Rebuild::new());
    while let Some(chunk) = freeze.next_chunk() {
        rebuild.push(&chunk).unwrap();
    }
    let mut state = rebuild.finish().unwrap();
    assert_eq!((list(&state, 1), list(&state, 9)), (None, None));

    state.apply(100, &Command::DeletionsApplied { node, index });
    let left = list(&state, 2).unwrap();
    assert_eq!(left.blocks(), Some(vec![BLOCK; 2]));
    state.apply(
        101,
        &Command::DeletionsApplied {
            node,
            index: left.index,
        },
    );
    assert_eq!(list(&state, 2), None);
}

#[test]
fn beyond_the_limit_the_longest_list_stands_for_all_blocks() {
    let mut rig = of_version_3(2);
    rig.assert_applied(&missed(&[1], DELETIONS_MAX));
    rig.assert_applied(&missed(&[2, 1], 1));
    assert_eq!(list(&rig.state, 1).unwrap().blocks(), None);
    assert_eq!(list(&rig.state, 2).unwrap().blocks(), Some(vec![BLOCK]));
}

/// Logs hold these bytes, so they must never change.
#[test]
fn the_commands_of_version_3_are_encoded_as_their_golden_file() {
    let Command::ServiceSet(set) = service("chat", 5) else {
        unreachable!()
    };
    let (node, index) = (NodeId::from_u128(2), 7);
    let commands = vec![
        Command::DomainRestore {
            sharing: set.sharing.clone(),
            generation: 4,
            keys: KEYS,
        },
        Command::ServiceRestore {
            set,
            generation: 4,
            restored: Some(KEYS),
        },
        missed(&[2], 1),
        Command::DeletionsApplied { node, index },
    ];
    let golden = include_bytes!("commands-v3.bin");
    assert_eq!(rmp_serde::to_vec(&commands).unwrap(), golden);
    assert_eq!(
        rmp_serde::from_slice::<Vec<Command>>(golden).unwrap(),
        commands
    );
}
