//! Property tests: events in a random order, then a fault-free period in which the replicas must converge.

use std::assert_matches;

use proptest::prelude::*;

use super::fixture::{TestCluster, key, put};
use crate::replica::*;

/// One random event: its kind, and two numbers that select its target and argument.
pub(super) type Step = (u8, u16, u8);

fn op(number: u8) -> Op {
    match number % 8 {
        0 | 1 => Op::Get,
        2 => put(number, OnlyIf::Always, Some(30)),
        3 => put(number, OnlyIf::Absent, None),
        4 => put(number, OnlyIf::Present, None),
        5 => Op::Delete {
            only_if: OnlyIf::Always,
        },
        6 => Op::Touch {
            ttl_ms: Some(40),
            only_if: OnlyIf::Always,
        },
        _ => put(number, OnlyIf::Always, None),
    }
}

fn step(cluster: &mut TestCluster, (kind, selector, argument): Step) {
    let selector = usize::from(selector);
    let at = selector % cluster.nodes.len();
    match kind {
        0..=29 => {
            cluster.request(at, key(argument / 8 % 4), op(argument));
        }
        30..=39 => {
            let owner = cluster.owner();
            cluster.request(owner, key(argument / 8 % 4), op(argument));
        }
        40..=69 if !cluster.wire.is_empty() => {
            let index = selector % cluster.wire.len();
            cluster.deliver(index, argument % 8 == 0);
        }
        75..=78 if !cluster.wire.is_empty() => {
            let index = selector % cluster.wire.len();
            cluster.wire.swap_remove(index);
        }
        79..=84 => {
            cluster.now = cluster.now.add_ms(u64::from(argument % 32));
            cluster.handle(at, Event::Tick);
        }
        85..=88 if !cluster.proposals.is_empty() => {
            let index = selector % cluster.proposals.len();
            let proposal = cluster.proposals.swap_remove(index);
            cluster.decide(proposal);
        }
        89..=92 => cluster.deliver_ownership(at, argument % 2 == 0),
        93 => cluster.depose(at),
        94 => cluster.restart(at),
        95 | 96 => cluster.handle(at, Event::Join),
        70..=74 | 97 => {
            let (owner, to) = (cluster.owner(), cluster.nodes[at].me);
            cluster.handle(owner, Event::HandOver { to });
        }
        98 => {
            let event = if argument % 2 == 0 {
                Event::Leave
            } else {
                let member = cluster.nodes[usize::from(argument) % cluster.nodes.len()].me;
                Event::Dismiss { member }
            };
            cluster.handle(at, event);
        }
        99 => {
            // Another plan: some nodes, beginning with any, of which some are up.
            let all = cluster.nodes.len();
            let count = usize::from(argument) % (all + 1);
            let up = argument / 8;
            cluster.plan((at..at + count).map(|node| node % all), |node| {
                up >> node & 3 != 0
            });
        }
        _ => cluster.run_fault_free(10),
    }
}

/// Generates steps. [`step`] determines the weight of each kind.
pub(super) fn steps() -> impl Strategy<Value = Vec<Step>> {
    prop::collection::vec((0_u8..100, any::<u16>(), any::<u8>()), 0..400)
}

/// Runs all steps, then a fault-free period in which the owner must respond and all members must agree.
pub(super) fn run(cluster: &mut TestCluster, steps: Vec<Step>) {
    cluster.run_fault_free(20);
    for next in steps {
        step(cluster, next);
    }
    cluster.run_fault_free(600);
    for number in 0..4 {
        let owner = cluster.owner();
        let read = cluster.request(owner, key(number), Op::Get);
        cluster.run_fault_free(60);
        let response = &cluster.responses[&read];
        assert_matches!(
            response,
            SlotResponse::Found(_),
            "the owner answers: {response:?}"
        );
    }
    cluster.run_fault_free(200);
    cluster.check_agreement();
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    #[test]
    fn acknowledged_writes_survive_and_uncommitted_ones_stay_invisible(
        all in 3_usize..=5,
        members in 1_usize..=3,
        steps in steps(),
    ) {
        run(&mut TestCluster::new(all, members), steps);
    }
}
