//! Tests of eviction diagnostics: the next victims, and why a block stays.

use std::assert_matches;

use super::*;
use crate::policy::PolicyKind;

/// A chain of three blocks, and single blocks that are hard-pinned, soft-pinned, leased and plain.
fn setup(policy: PolicyKind) -> (Fixture, LeaseId) {
    let config = ShardConfig {
        policy,
        ..config(32)
    };
    let mut fixture = Fixture::new(config);
    for number in 1..=3 {
        let parent = (number > 1).then(|| key(number - 1));
        let block = ReserveBlock {
            parent,
            run: key(1),
            depth: 9,
            ..Fixture::block(number, 2)
        };
        assert_eq!(fixture.put(block), STORED);
    }
    for number in 4..=7 {
        assert_eq!(fixture.put(Fixture::block(number, 1)), STORED);
    }
    assert_eq!(fixture.pin(4, Pin::Hard), PinOutcome::Done);
    assert_eq!(fixture.pin(5, Pin::Soft), PinOutcome::Done);
    let lease = fixture.get(6, Term::Held).unwrap().lease;
    (fixture, lease)
}

#[test]
fn status_gives_the_strongest_reason_a_block_stays() {
    for policy in PolicyKind::all() {
        let (fixture, _) = setup(policy);
        let status_of = |number: usize| fixture.shard.explain(&key(number)).expect("it is here");
        let check = |number: usize, can_go: bool, text: &str| {
            let status = status_of(number);
            let reason = status.reason();
            assert!(reason.contains(text), "{policy}: {number}: {reason}");
            assert_eq!(status.explanation.can_go, can_go, "{policy}: {number}");
        };
        check(1, false, "a block that follows it");
        check(3, true, "nothing holds it");
        check(4, false, "hard-pinned");
        check(5, true, "soft-pinned");
        check(6, false, "a reader holds it");
        assert_eq!(fixture.shard.explain(&key(8)), None);

        let BlockStatus {
            parent,
            depth,
            children,
            bytes,
            tokens,
            ..
        } = status_of(2);
        // The chain's first block was stored with depth 9.
        assert_eq!((parent, depth, children), (Some(key(1)), 10, 1));
        assert_eq!((bytes, tokens), (2 * u64::from(PAGE_BYTES), 16));
        assert_eq!(status_of(6).leases, 1);
    }
}

#[test]
fn preview_predicts_the_next_victim_without_side_effects() {
    for policy in PolicyKind::all() {
        let (mut fixture, lease) = setup(policy);
        fixture.release(lease);
        let stats = fixture.shard.stats();
        let next = fixture.shard.outlook(100);
        assert_eq!(fixture.shard.outlook(100), next, "{policy}");
        assert_eq!(fixture.shard.stats(), stats);
        let mut keys: Vec<BlockKey> = next.iter().map(|status| status.key).collect();
        assert_eq!(keys.pop(), Some(key(5)), "{policy}: soft pins go last");
        keys.sort_unstable();
        let mut expected = [3, 6, 7].map(key);
        expected.sort_unstable();
        assert_eq!(keys, expected, "{policy}");
        assert_eq!(fixture.shard.outlook(2), next[..2], "{policy}");

        let evicted = fixture.event(Event::Evict {
            ticket: TICKET,
            bytes_goal: 1,
            tokens_goal: 0,
            batch_max: 1,
            shrink: Shrink::default(),
        });
        assert_matches!(evicted[..], [Effect::Evicted { blocks: 1, .. }]);
        let victim = |status: &BlockStatus| fixture.shard.explain(&status.key).is_none();
        let victim: Vec<&BlockStatus> = next.iter().filter(|status| victim(status)).collect();
        // Adaptive may evict another block with an equal score.
        assert_eq!(victim.len(), 1, "{policy}");
        let [least, victim] = [&next[0], victim[0]].map(|status| status.explanation.score);
        assert!((victim - least).abs() <= f64::EPSILON, "{policy}");
        assert!(fixture.shard.policy_figures() != crate::PolicyStats::default());
    }
}
