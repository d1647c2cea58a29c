//! Tests of which entry log may restore a slot.

use std::sync::Arc;

use super::*;
use crate::Epoch;

/// The shard of a node in its incarnation `boot`.
fn shard(node: u128, boot: u128) -> Incarnation {
    incarnation(node, 100 + boot)
}

fn set_log(incarnation: Incarnation, id: u128) -> Command {
    let state = Some(EntryLogState {
        id: BootId::from_u128(id),
        is_failing: false,
    });
    Command::entry_log_set(incarnation, state)
}

/// Registers an incarnation's log and shard.
fn register(rig: &mut Rig, node: u128, boot: u128, log: u128) {
    rig.assert_applied(&set_log(incarnation(node, boot), log));
    rig.assert_applied(&Command::shard_start(
        incarnation(node, boot),
        0,
        shard(node, boot).boot,
    ));
}

fn restart(rig: &mut Rig, node: u128, boot: u128, log: u128) {
    rig.assert_applied(&start(node, boot, boot - 1));
    register(rig, node, boot, log);
}

fn claim(rig: &Rig, member: Incarnation) -> SlotClaim {
    let view = rig.state.view();
    SlotClaim {
        slot: 0,
        epoch: view.slots().get(0).unwrap().ownership.epoch,
        member,
    }
}

fn claims(rig: &mut Rig, member: Incarnation) -> bool {
    let command = Command::SlotClaim(claim(rig, member));
    rig.apply(&command).is_applied()
}

fn restores(rig: &mut Rig, member: Incarnation) -> bool {
    let command = Command::SlotRestore(claim(rig, member));
    rig.apply(&command).is_applied()
}

fn change(rig: &mut Rig, in_sync: Vec<Incarnation>) {
    let SlotClaim { slot, epoch, .. } = claim(rig, in_sync[0]);
    let change = SlotChange {
        slot,
        epoch,
        in_sync,
    };
    assert!(rig.apply(&Command::SlotChange(change)).is_applied());
}

/// Two nodes that held slot 0, after the first has restarted.
fn pair() -> Rig {
    let mut rig = Rig::of(2);
    for (from, to) in [(1, 2), (2, 3)] {
        rig.assert_applied(&Command::VersionRaise { from, to });
    }
    register(&mut rig, 1, 1, 7);
    register(&mut rig, 2, 1, 7);
    let targets: Arc<[NodeId]> = Arc::from([1, 2].map(NodeId::from_u128));
    rig.assert_applied(&Command::SlotsStage(SlotsStage::new(0, 0, &[targets])));
    assert!(claims(&mut rig, shard(1, 1)));
    change(&mut rig, vec![shard(1, 1), shard(2, 1)]);
    restart(&mut rig, 1, 2, 7);
    rig
}

#[test]
fn only_the_last_replica_restores_a_slot_also_after_a_snapshot_and_another_restart() {
    let mut rig = pair();
    assert!(!restores(&mut rig, shard(1, 2)));
    restart(&mut rig, 2, 2, 7);
    let (mut freeze, mut rebuild) = (rig.state.freeze().unwrap(), Rebuild::new());
    while let Some(chunk) = freeze.next_chunk() {
        rebuild.push(&chunk).unwrap();
    }
    rig.state = rebuild.finish().unwrap();
    restart(&mut rig, 2, 3, 7);
    assert!(!claims(&mut rig, shard(1, 2)) && !restores(&mut rig, shard(1, 2)));
    assert!(restores(&mut rig, shard(2, 3)));
    assert!(!rig.state.view().is_restorable(0));
}

#[test]
fn without_the_last_log_a_current_one_restores_the_slot_and_an_outdated_one_does_not() {
    for (is_outdated, is_forgotten) in [(false, false), (false, true), (true, false), (true, true)]
    {
        let mut rig = pair();
        if is_outdated {
            change(&mut rig, vec![shard(2, 1)]);
        }
        if is_forgotten {
            rig.mark_down(incarnation(2, 1));
            rig.assert_applied(&Command::member_leave(incarnation(2, 1)));
        } else {
            restart(&mut rig, 2, 2, 8);
            assert!(!restores(&mut rig, shard(2, 2)));
        }
        assert_eq!(claims(&mut rig, shard(1, 2)), is_outdated);
        assert_eq!(restores(&mut rig, shard(1, 2)), !is_outdated);
    }
}

/// Raft logs hold these bytes, so they must never change.
#[test]
fn the_commands_are_encoded_as_their_golden_file() {
    let (member, epoch) = (shard(1, 1), Epoch(5));
    let commands = vec![
        set_log(incarnation(1, 1), 7),
        Command::SlotRestore(SlotClaim {
            slot: 3,
            epoch,
            member,
        }),
        Command::SlotsResume {
            node: member.node,
            epoch,
        },
    ];
    let bytes = rmp_serde::to_vec(&commands).unwrap();
    assert_eq!(bytes, include_bytes!("commands-v3-logs.bin"));
    let decoded: Vec<Command> = rmp_serde::from_slice(&bytes).unwrap();
    assert_eq!(decoded, commands);
}
