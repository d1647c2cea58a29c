//! Scripted replication scenarios, each with a fixed order of events.

use std::assert_matches;

use ultrakv_cache::Now;

use super::fixture::{TIMING, TestCluster, key, put};
use crate::replica::*;

fn founded(all: usize, members: usize) -> TestCluster {
    let mut cluster = TestCluster::new(all, members);
    cluster.run_fault_free(100);
    cluster
}

fn call(cluster: &mut TestCluster, at: usize, number: u8, op: Op) -> SlotResponse {
    let ticket = cluster.request(at, key(number), op);
    cluster.run_fault_free(50);
    cluster.responses[&ticket].clone()
}

fn value(cluster: &mut TestCluster, at: usize, number: u8) -> Option<u8> {
    match call(cluster, at, number, Op::Get) {
        SlotResponse::Found(found) => found.map(|found| found.value[0]),
        other => panic!("a read was answered {other:?}"),
    }
}

fn done(response: &SlotResponse) -> Version {
    match response {
        SlotResponse::Done { version, .. } => *version,
        other => panic!("a write was answered {other:?}"),
    }
}

#[test]
fn write_is_acknowledged_and_visible_only_when_every_member_has_it() {
    let mut cluster = founded(3, 3);
    let write = cluster.request(0, key(1), put(5, OnlyIf::Always, None));
    assert_eq!(cluster.wire.len(), 2);
    let read = cluster.request(0, key(1), Op::Get);
    assert_eq!(cluster.responses[&read], SlotResponse::Found(None));
    cluster.deliver(1, false);
    cluster.deliver(1, false);
    assert!(
        !cluster.responses.contains_key(&write),
        "one member lacks it"
    );
    cluster.run_fault_free(50);
    done(&cluster.responses[&write]);
    assert_eq!(value(&mut cluster, 0, 1), Some(5));
    cluster.check_agreement();
}

#[test]
fn commit_point_sent_early_leaves_nothing_for_a_tick() {
    let mut cluster = founded(3, 3);
    let (now, mut effects) = (cluster.now, Vec::new());
    cluster.request(0, key(1), put(5, OnlyIf::Always, None));
    cluster.nodes[0]
        .replica
        .send_commit_point(now, &mut effects);
    assert_eq!(effects, [], "the write is not committed yet");
    while !cluster.wire.is_empty() {
        cluster.deliver(0, false);
    }
    assert!(cluster.nodes[0].replica.is_restless());
    cluster.nodes[0]
        .replica
        .send_commit_point(now, &mut effects);
    for effect in effects {
        if let Effect::Send { to, message } = effect {
            cluster.wire.push((cluster.nodes[0].me, to, message));
        }
    }
    while !cluster.wire.is_empty() {
        cluster.deliver(0, false);
    }
    assert!(!cluster.nodes[0].replica.is_restless());
    cluster.check_agreement();
}

#[test]
fn conditions_are_decided_against_writes_before_them() {
    let mut cluster = founded(2, 2);
    let first = cluster.request(0, key(1), put(1, OnlyIf::Absent, None));
    let second = cluster.request(0, key(1), put(2, OnlyIf::Absent, None));
    let third = cluster.request(0, key(1), put(3, OnlyIf::Present, None));
    assert!(
        cluster.responses.is_empty(),
        "a refusal waits for what it rests on"
    );
    cluster.run_fault_free(50);
    let version = done(&cluster.responses[&first]);
    let refused = SlotResponse::Refused(Refusal::Condition {
        version: Some(version),
    });
    assert_eq!(cluster.responses[&second], refused);
    let version = done(&cluster.responses[&third]);
    assert_eq!(value(&mut cluster, 0, 1), Some(3));
    let swap = put(4, OnlyIf::Version(version.0), None);
    done(&call(&mut cluster, 0, 1, swap.clone()));
    assert_matches!(call(&mut cluster, 0, 1, swap), SlotResponse::Refused(_));
    let delete = Op::Delete {
        only_if: OnlyIf::Present,
    };
    done(&call(&mut cluster, 0, 1, delete.clone()));
    let absent = SlotResponse::Refused(Refusal::Condition { version: None });
    assert_eq!(call(&mut cluster, 0, 1, delete), absent);
    cluster.check_agreement();
}

#[test]
fn promoted_member_keeps_acknowledged_writes_and_the_old_owner_serves_nothing() {
    let mut cluster = founded(3, 3);
    done(&call(&mut cluster, 0, 1, put(1, OnlyIf::Always, None)));
    let unknown = cluster.request(0, key(2), put(2, OnlyIf::Always, None));
    cluster.deliver(0, false); // One follower has it prepared.
    cluster.depose(0);
    let stale = cluster.request(0, key(1), Op::Get);
    assert_matches!(
        cluster.responses[&stale],
        SlotResponse::Retry(Delay::Behind)
    );
    cluster.run_fault_free(200);
    assert_matches!(cluster.responses[&unknown], SlotResponse::Unknown);
    let owner = cluster.owner();
    assert_ne!(owner, 0);
    assert_eq!(value(&mut cluster, owner, 1), Some(1));
    done(&call(&mut cluster, owner, 1, put(9, OnlyIf::Always, None)));
    let moved = call(&mut cluster, 0, 1, Op::Get);
    assert_eq!(
        moved,
        SlotResponse::Moved(cluster.raft.last().unwrap().clone())
    );
    cluster.check_agreement();
}

/// Advances time beyond the silence timeout while dropping all messages to and from one node.
fn pass_without(cluster: &mut TestCluster, silent: ultrakv_wire::Incarnation) {
    for _ in 0..40 {
        cluster
            .wire
            .retain(|(from, to, _)| *from != silent && *to != silent);
        cluster.now = cluster.now.add_ms(5);
        cluster.handle(0, Event::Tick);
        while let Some(index) = cluster.wire.iter().position(|(_, to, _)| *to != silent) {
            cluster.deliver(index, false);
        }
    }
}

#[test]
fn silent_member_is_removed_by_raft_before_a_write_is_acknowledged() {
    let mut cluster = founded(3, 3);
    let write = cluster.request(0, key(1), put(1, OnlyIf::Always, None));
    let silent = cluster.nodes[2].me;
    pass_without(&mut cluster, silent);
    assert!(!cluster.responses.contains_key(&write));
    let proposal = cluster.proposals.last().unwrap().clone();
    assert_eq!(proposal.why, ProposalReason::Remove(silent));
    assert_eq!(proposal.epoch, cluster.raft[0].epoch);
    cluster.decide(proposal);
    cluster.deliver_ownership(0, true);
    cluster.run_fault_free(50);
    done(&cluster.responses[&write]);
    assert_eq!(cluster.raft.last().unwrap().in_sync.len(), 2);
}

#[test]
fn joiner_copies_while_writes_stream_in_and_takes_the_slot_over() {
    let mut cluster = founded(3, 2);
    for number in 0..20 {
        done(&call(&mut cluster, 0, number, put(1, OnlyIf::Always, None)));
    }
    cluster.handle(2, Event::Join);
    let mut tickets = Vec::new();
    for number in (0..20).rev() {
        let write = cluster.request(0, key(number), put(2, OnlyIf::Always, None));
        cluster.run_fault_free(5);
        let only_if = OnlyIf::Always;
        let delete = cluster.request(0, key(19 - number), Op::Delete { only_if });
        cluster.run_fault_free(10);
        tickets.extend([write, delete]);
    }
    cluster.run_fault_free(500);
    for ticket in tickets {
        done(&cluster.responses[&ticket]);
    }
    let joiner = cluster.nodes[2].me;
    assert!(cluster.raft.last().unwrap().in_sync.contains(&joiner));
    cluster.check_agreement();
    cluster.handle(0, Event::HandOver { to: joiner });
    let late = cluster.request(0, key(1), Op::Get);
    assert_eq!(
        cluster.responses[&late],
        SlotResponse::Retry(Delay::HandingOver)
    );
    cluster.run_fault_free(100);
    assert_eq!(cluster.owner(), 2);
    done(&call(&mut cluster, 2, 3, put(7, OnlyIf::Always, None)));
    assert_eq!(value(&mut cluster, 2, 3), Some(7));
    let old = cluster.nodes[0].me;
    cluster.handle(2, Event::Dismiss { member: old });
    cluster.run_fault_free(50);
    assert!(!cluster.raft.last().unwrap().in_sync.contains(&old));
    assert!(cluster.nodes[0].store.entries.is_empty());
    cluster.check_agreement();
}

#[test]
fn only_an_owner_without_entries_or_pending_writes_gives_up_its_slot() {
    let mut cluster = founded(3, 2);
    let moves = |cluster: &mut TestCluster, at: usize| {
        let (node, mut effects) = (&mut cluster.nodes[at], Vec::new());
        let is_moved = node
            .replica
            .move_if_empty(&mut node.store, Now(0), &mut effects);
        assert_eq!(
            is_moved,
            matches!(&*effects, [Effect::Propose(it)] if it.in_sync.is_empty())
        );
        is_moved
    };
    assert!(!moves(&mut cluster, 1), "a follower");
    cluster.request(0, key(1), put(1, OnlyIf::Always, None));
    assert!(!moves(&mut cluster, 0), "a write that is not committed");
    cluster.run_fault_free(50);
    assert!(!moves(&mut cluster, 0), "an entry");
    let only_if = OnlyIf::Always;
    done(&call(&mut cluster, 0, 1, Op::Delete { only_if }));
    assert!(moves(&mut cluster, 0));
    let late = cluster.request(0, key(1), put(2, OnlyIf::Always, None));
    assert_eq!(
        cluster.responses[&late],
        SlotResponse::Retry(Delay::HandingOver)
    );
}

#[test]
fn a_planned_move_takes_no_more_agreements_than_it_needs() {
    let mut cluster = founded(4, 3);
    done(&call(&mut cluster, 0, 1, put(1, OnlyIf::Always, None)));
    let incarnations = [0, 1, 2, 3].map(|at: usize| cluster.nodes[at].me);
    let members = |cluster: &TestCluster| cluster.raft.last().unwrap().in_sync.clone();

    // The joiner replaces a follower.
    cluster.plan([0, 1, 3], |_| true);
    let agreed = cluster.raft.len();
    cluster.handle(3, Event::Join);
    cluster.run_fault_free(100);
    assert_eq!(
        members(&cluster),
        [incarnations[0], incarnations[1], incarnations[3]]
    );
    assert_eq!(cluster.raft.len(), agreed + 1, "{:?}", cluster.raft);

    // The owner is replaced. It leaves with the hand-over, and not before the set is complete.
    cluster.plan([1, 2, 3], |_| true);
    cluster.handle(2, Event::Join);
    cluster.run_fault_free(100);
    assert_eq!(
        members(&cluster),
        [
            incarnations[0],
            incarnations[1],
            incarnations[3],
            incarnations[2]
        ]
    );
    cluster.handle(
        0,
        Event::HandOver {
            to: incarnations[1],
        },
    );
    cluster.run_fault_free(100);
    assert_eq!(
        members(&cluster),
        [incarnations[1], incarnations[3], incarnations[2]]
    );
    assert_eq!(cluster.raft.len(), agreed + 3, "{:?}", cluster.raft);
    assert_eq!(value(&mut cluster, 1, 1), Some(1));

    // No member is removed while a planned one is missing, even if that one is away.
    cluster.plan([3, 0], |at| at != 0);
    cluster.handle(
        1,
        Event::HandOver {
            to: incarnations[3],
        },
    );
    cluster.run_fault_free(100);
    assert_eq!(
        members(&cluster),
        [incarnations[3], incarnations[1], incarnations[2]]
    );

    // A planned member that is about to stop leaves with the hand-over.
    cluster.plan([3, 1, 2], |at| at != 3);
    cluster.handle(
        3,
        Event::HandOver {
            to: incarnations[1],
        },
    );
    cluster.run_fault_free(100);
    assert_eq!(members(&cluster), [incarnations[1], incarnations[2]]);
    cluster.check_agreement();
}

#[test]
fn no_member_is_removed_while_another_is_unsynced() {
    let mut cluster = founded(3, 3);
    done(&call(&mut cluster, 0, 1, put(1, OnlyIf::Always, None)));
    let [first, second, third] = [0, 1, 2].map(|at: usize| cluster.nodes[at].me);
    // A new epoch that the third node has not received.
    let renewed = Proposal {
        epoch: cluster.raft.last().unwrap().epoch,
        in_sync: vec![first, second, third],
        why: ProposalReason::Renew,
    };
    cluster.decide(renewed);
    cluster.deliver_ownership(0, true);
    cluster.wire.retain(|(_, to, _)| *to != third);
    while !cluster.wire.is_empty() {
        cluster.deliver(0, false);
        cluster.wire.retain(|(_, to, _)| *to != third);
    }
    cluster.plan([1, 2], |_| true);
    let proposals_before = cluster.proposals.len();
    cluster.handle(0, Event::Dismiss { member: second });
    assert_eq!(
        cluster.proposals.len(),
        proposals_before,
        "the third may have nothing"
    );
    cluster.handle(0, Event::HandOver { to: second });
    let proposal = cluster.proposals.last().unwrap();
    assert_eq!(proposal.why, ProposalReason::HandOver(second));
    assert_eq!(proposal.in_sync, [second, first, third]);
    cluster.run_fault_free(200);
    assert_eq!(cluster.owner(), 1);
    cluster.check_agreement();
}

#[test]
fn entries_expire_only_by_the_owners_delete() {
    let mut cluster = founded(2, 2);
    done(&call(&mut cluster, 0, 1, put(1, OnlyIf::Always, Some(300))));
    cluster.now = cluster.now.add_ms(400);
    let read = cluster.request(0, key(1), Op::Get);
    assert!(
        !cluster.responses.contains_key(&read),
        "absent only when all know"
    );
    assert_eq!(cluster.nodes[1].store.entries.len(), 1);
    cluster.run_fault_free(50);
    assert_eq!(cluster.responses[&read], SlotResponse::Found(None));
    assert!(cluster.nodes[1].store.entries.is_empty());
    done(&call(&mut cluster, 0, 1, put(2, OnlyIf::Absent, Some(300))));
    let touch = Op::Touch {
        ttl_ms: None,
        only_if: OnlyIf::Always,
    };
    done(&call(&mut cluster, 0, 1, touch));
    cluster.run_fault_free(500);
    assert_eq!(value(&mut cluster, 0, 1), Some(2));
    cluster.check_agreement();
}

#[test]
fn new_incarnation_is_not_a_member_and_starts_empty() {
    let mut cluster = founded(3, 3);
    done(&call(&mut cluster, 0, 1, put(1, OnlyIf::Always, None)));
    cluster.restart(0);
    cluster.run_fault_free(100);
    assert!(!cluster.nodes[0].replica.is_member());
    cluster.handle(0, Event::Join);
    cluster.run_fault_free(300);
    assert!(cluster.nodes[0].replica.is_member());
    cluster.check_agreement();
}

#[test]
fn write_that_a_member_cannot_hold_is_refused_and_no_copy_is_lost() {
    let mut cluster = founded(3, 3);
    let refused = SlotResponse::Refused(Refusal::Full);
    let write = |value| put(value, OnlyIf::Always, None);
    cluster.nodes[2].store.entries_max = 1;
    done(&call(&mut cluster, 0, 1, write(1)));
    assert_eq!(call(&mut cluster, 0, 2, write(1)), refused);
    // Overwrites of the same size and deletes pass, and the delete frees capacity.
    done(&call(&mut cluster, 0, 1, write(2)));
    let only_if = OnlyIf::Always;
    done(&call(&mut cluster, 0, 1, Op::Delete { only_if }));
    done(&call(&mut cluster, 0, 2, write(3)));
    assert_eq!(call(&mut cluster, 0, 3, write(1)), refused);

    // Capacity that is freed without a write to this slot is discovered by a probe.
    cluster.nodes[2].store.entries_max = 2;
    assert_eq!(call(&mut cluster, 0, 3, write(1)), refused);
    done(&call(&mut cluster, 0, 3, write(1)));
    assert_eq!(cluster.raft.last().unwrap().in_sync.len(), 3);
    cluster.check_agreement();
}

#[test]
fn full_member_that_stops_responding_is_removed() {
    let mut cluster = founded(3, 3);
    cluster.nodes[2].store.entries_max = 1;
    done(&call(&mut cluster, 0, 1, put(1, OnlyIf::Always, None)));
    let silent = cluster.nodes[2].me;
    let write = cluster.request(0, key(2), put(1, OnlyIf::Always, None));
    assert_eq!(
        cluster.responses[&write],
        SlotResponse::Refused(Refusal::Full)
    );
    pass_without(&mut cluster, silent);
    let proposal = cluster.proposals.last().unwrap().clone();
    assert_eq!(proposal.why, ProposalReason::Remove(silent));
    cluster.decide(proposal);
    cluster.deliver_ownership(0, true);
    cluster.run_fault_free(50);
    done(&call(&mut cluster, 0, 2, put(1, OnlyIf::Always, None)));
}

#[test]
fn reported_capacity_applies_to_every_slot_of_a_member() {
    let mut cluster = founded(3, 2);
    let [member, joiner] = [1, 2].map(|at: usize| cluster.nodes[at].me);
    cluster.nodes[0].capacities.record(joiner, 0);
    cluster.handle(2, Event::Join);
    done(&call(&mut cluster, 0, 1, put(1, OnlyIf::Always, None)));
    cluster.nodes[0].capacities.record(member, 0);
    let refused = SlotResponse::Refused(Refusal::Full);
    assert_eq!(
        call(&mut cluster, 0, 2, put(1, OnlyIf::Always, None)),
        refused
    );
    done(&call(&mut cluster, 0, 2, put(1, OnlyIf::Always, None)));
    cluster.check_agreement();
}

#[test]
fn member_that_cannot_hold_in_flight_writes_leaves_and_a_full_owner_refuses() {
    let mut cluster = founded(3, 3);
    cluster.nodes[2].store.entries_max = 1;
    let first = cluster.request(0, key(1), put(1, OnlyIf::Always, None));
    let second = cluster.request(0, key(2), put(1, OnlyIf::Always, None));
    cluster.run_fault_free(200);
    done(&cluster.responses[&first]);
    done(&cluster.responses[&second]);
    assert_eq!(cluster.raft.last().unwrap().in_sync.len(), 2);
    cluster.nodes[0].store.entries_max = 2;
    let refused = call(&mut cluster, 0, 3, put(1, OnlyIf::Always, None));
    assert_eq!(refused, SlotResponse::Refused(Refusal::Full));
    cluster.check_agreement();
}

#[test]
fn a_full_list_refuses_more_and_messages_keep_their_form() {
    let mut cluster = founded(2, 2);
    let tickets: Vec<u64> = (0..=PREPARED_MAX)
        .map(|_| cluster.request(0, key(1), put(1, OnlyIf::Always, Some(9000))))
        .collect();
    let busy = SlotResponse::Retry(Delay::Busy);
    assert_eq!(cluster.responses[tickets.last().unwrap()], busy);
    for (_, _, message) in &cluster.wire {
        let bytes = rmp_serde::to_vec_named(message).unwrap();
        let back: Message = rmp_serde::from_slice(&bytes).unwrap();
        assert_eq!(back, *message);
    }
    cluster.run_fault_free(50);
    done(&cluster.responses[&tickets[0]]);
    let version = Version::new(crate::Epoch(3), Seq(8)).unwrap();
    assert_eq!((version.epoch(), version.seq()), (crate::Epoch(3), Seq(8)));
    assert_eq!(Version::new(crate::Epoch(1 << 20), Seq(1)), None);
    assert_eq!(Version::new(crate::Epoch(1), Seq(1 << 44)), None);
}

#[test]
fn a_joiner_that_was_given_up_when_it_had_everything_begins_again() {
    let mut cluster = founded(2, 1);
    call(&mut cluster, 0, 1, put(1, OnlyIf::Always, None));
    cluster.handle(1, Event::Join);
    let joiner = cluster.nodes[1].me;
    // The joiner receives everything, but its acknowledgements are lost.
    while let Some((from, _, message)) = cluster.wire.first() {
        if *from == joiner && matches!(message, Message::Ack { .. }) {
            cluster.wire.remove(0);
        } else {
            cluster.deliver(0, false);
        }
    }
    assert_eq!(cluster.nodes[1].store.entries.len(), 1);
    assert!(cluster.nodes[1].replica.is_joining());
    // Its acknowledgement of the next write becomes overdue.
    cluster.request(0, key(1), put(2, OnlyIf::Always, None));
    cluster.wire.clear();
    for _ in 0..10 {
        cluster.now = cluster.now.add_ms(TIMING.silence_ms_max / 5);
        cluster.handle(0, Event::Tick);
        cluster.wire.clear();
    }
    assert_eq!(cluster.raft.last().unwrap().in_sync.len(), 1);
    cluster.run_fault_free(300);
    assert_eq!(cluster.raft.last().unwrap().in_sync.len(), 2);
    assert_eq!(value(&mut cluster, 0, 1), Some(2));
}

#[test]
fn an_idle_slot_admits_a_joiner_after_others_have_died_while_joining() {
    // The owner has the first request of each, and then perhaps the report of a complete copy.
    for (deaths, messages, next) in [(1, 3, 2), (2, 1, 1)] {
        let mut cluster = founded(3, 1);
        call(&mut cluster, 0, 1, put(1, OnlyIf::Always, None));
        for _ in 0..deaths {
            cluster.handle(1, Event::Join);
            (0..messages).for_each(|_| cluster.deliver(0, false));
            cluster.restart(1);
            cluster.deliver_ownership(1, true);
            cluster.wire.clear();
        }
        cluster.handle(next, Event::Join);
        cluster.run_fault_free(4 * TIMING.silence_ms_max);
        assert_eq!(cluster.raft.last().unwrap().in_sync.len(), 2, "{messages}");
    }
}
