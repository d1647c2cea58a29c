//! Tests that the tenure is checked after a read and, with the `sabotage` feature, that the oracle detects injected bugs.

use std::cell::Cell;
use std::rc::Rc;

use ultrakv_cache::Now;
use ultrakv_wire::{BootId, Incarnation, NodeId};

use super::fixture::{MapStore, TIMING, key};
use crate::Epoch;
use crate::replica::*;

/// A store whose `get` ends the tenure, as if the reader had paused past its expiry.
struct TenureEndingStore {
    store: MapStore,
    is_held: Rc<Cell<bool>>,
}

impl Store for TenureEndingStore {
    fn get(&mut self, key: &Key) -> Option<Stored> {
        self.is_held.set(false);
        self.store.get(key)
    }

    fn apply(
        &mut self,
        key: &Key,
        change: &Change,
        version: Version,
        now: Now,
    ) -> Result<(), Full> {
        self.store.apply(key, change, version, now)
    }

    fn has_room(&mut self, key: &Key, value_bytes: usize, ahead_bytes: usize) -> bool {
        self.store.has_room(key, value_bytes, ahead_bytes)
    }

    fn room_bytes(&self) -> u64 {
        self.store.room_bytes()
    }

    fn page(&mut self, after: Option<&Key>, bytes_max: usize, now: Now) -> Page {
        self.store.page(after, bytes_max, now)
    }

    fn due(&mut self, now: Now, keys_max: usize) -> Vec<Key> {
        self.store.due(now, keys_max)
    }

    fn clear(&mut self) {
        self.store.clear();
    }
}

struct SharedTenure(Rc<Cell<bool>>);

impl Tenure for SharedTenure {
    fn is_held(&mut self) -> bool {
        self.0.get()
    }
}

fn one() -> Incarnation {
    Incarnation {
        node: NodeId::from_u128(1),
        boot: BootId::from_u128(1),
    }
}

/// Returns the response of a sole owner whose tenure ends during a read.
fn read_across_the_end(mut replica: Replica) -> SlotResponse {
    let is_held = Rc::new(Cell::new(true));
    let mut store = TenureEndingStore {
        store: MapStore::default(),
        is_held: Rc::clone(&is_held),
    };
    let mut tenure = SharedTenure(is_held);
    let mut world = World {
        now: Now(1),
        store: &mut store,
        tenure: &mut tenure,
        wish: &SlotTarget::default(),
        rooms: &mut PeerCapacities::default(),
    };
    let ownership = Ownership {
        epoch: Epoch(1),
        founded: Epoch(1),
        in_sync: vec![one()],
    };
    let mut effects = Vec::new();
    replica.handle(Event::Ownership(ownership), &mut world, &mut effects);
    let request = Request {
        ticket: 1,
        epoch: Epoch(1),
        key: key(1),
        op: Op::Get,
    };
    replica.handle(Event::Requests(vec![request]), &mut world, &mut effects);
    match effects.pop() {
        Some(Effect::Answer {
            answer: response, ..
        }) => response,
        other => panic!("a read was answered {other:?}"),
    }
}

#[test]
fn tenure_is_checked_after_the_value_is_read() {
    let response = read_across_the_end(Replica::new(one(), TIMING));
    assert_eq!(response, SlotResponse::Retry(Delay::NoTenure));
}

#[cfg(feature = "sabotage")]
mod bugs {
    use proptest::test_runner::{Config, TestError, TestRng, TestRunner};

    use super::super::fixture::TestCluster;
    use super::super::random::{run, steps};
    use super::*;

    const CASES_MAX: u32 = 4000;

    /// Whether the oracle fails on any of the random event orders of a fixed seed.
    fn is_detected(make: fn(Incarnation) -> Replica) -> bool {
        let config = Config {
            cases: CASES_MAX,
            failure_persistence: None,
            max_shrink_iters: 0,
            ..Config::default()
        };
        let seed = TestRng::deterministic_rng(config.rng_algorithm);
        let mut runner = TestRunner::new_with_rng(config, seed);
        let found = runner.run(&steps(), |steps| {
            run(&mut TestCluster::of(4, 3, make), steps);
            Ok(())
        });
        matches!(found, Err(TestError::Fail(..)))
    }

    fn with(faults: InjectedFaults, me: Incarnation) -> Replica {
        Replica::sabotaged(me, TIMING, faults)
    }

    #[test]
    fn an_unchecked_epoch_is_found() {
        assert!(is_detected(|me| with(
            InjectedFaults {
                epoch_unchecked: true,
                ..InjectedFaults::NONE
            },
            me
        )));
    }

    #[test]
    fn early_response_is_detected() {
        assert!(is_detected(|me| with(
            InjectedFaults {
                answer_early: true,
                ..InjectedFaults::NONE
            },
            me
        )));
    }

    #[test]
    fn a_forgotten_boot_id_is_found() {
        assert!(is_detected(|me| with(
            InjectedFaults {
                boot_forgotten: true,
                ..InjectedFaults::NONE
            },
            me
        )));
    }

    #[test]
    fn tenure_checked_first_leaks_a_stale_value() {
        let faults = InjectedFaults {
            tenure_first: true,
            ..InjectedFaults::NONE
        };
        let response = read_across_the_end(with(faults, one()));
        assert_eq!(response, SlotResponse::Found(None));
    }

    #[test]
    fn without_a_bug_nothing_is_found() {
        assert!(!is_detected(|me| with(InjectedFaults::NONE, me)));
    }
}
