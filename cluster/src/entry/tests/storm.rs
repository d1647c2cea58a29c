//! A stress test: clients on every node, with continual node and network faults.

use std::assert_matches;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;
use ultrakv_checker::history::{History, Op, Outcome, Us};
use ultrakv_checker::linear;

use super::register::Register;
use super::*;

const NAMES: [&[u8]; 6] = [b"one", b"two", b"three", b"four", b"{five}a", b"{five}b"];

/// The state that all clients of the load share.
#[derive(Default)]
struct Load {
    values: AtomicU64,
    is_over: AtomicBool,
    history: Mutex<History>,
    /// Each key's versions that any client read or wrote, with their values.
    versions: Mutex<[BTreeSet<(u64, u64)>; NAMES.len()]>,
    /// The number of operations that were not refused.
    completed: AtomicU64,
}

impl Load {
    /// Waits until the clients have completed this many more operations.
    async fn wait_for_progress(&self, operations: u64) {
        let goal = self.completed.load(Ordering::SeqCst) + operations;
        let progress = async {
            while self.completed.load(Ordering::SeqCst) < goal {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let result = tokio::time::timeout(Duration::from_secs(120), progress).await;
        result.expect("the load does not go on");
    }
}

/// A client of one member, which records its operations in the load's history.
struct Client {
    fixture: Arc<Fixture>,
    load: Arc<Load>,
    member: usize,
    /// The version and value that this client last read or wrote, for each key.
    last: [Option<(u64, u64)>; NAMES.len()],
}

impl Client {
    fn new(fixture: &Arc<Fixture>, load: &Arc<Load>, member: usize) -> Self {
        Self {
            fixture: Arc::clone(fixture),
            load: Arc::clone(load),
            member,
            last: Default::default(),
        }
    }

    /// Sends random operations until the test ends.
    async fn run(mut self) {
        while !self.load.is_over.load(Ordering::SeqCst) {
            let key = usize::try_from(self.fixture.net.draw(6)).unwrap();
            let value = self.load.values.fetch_add(1, Ordering::SeqCst);
            let op = match (self.fixture.net.draw(10), self.last[key]) {
                (..5, _) => Op::Read,
                (8.., Some((_, last))) => Op::CompareAndSet {
                    expected: Some(last),
                    value,
                },
                _ => Op::Write(value),
            };
            self.call(key, op, 2_000).await;
        }
    }

    /// Sends and records one operation. The checker goes by the order of events, so the history has no times.
    async fn call(&mut self, key: usize, op: Op, within_ms: u64) -> Outcome {
        let [client, number] = [self.member, key].map(|index| u32::try_from(index).unwrap());
        let call = self.load.history.lock().invoke(client, number, op, Us(0));
        let newest = self.load.versions.lock()[key].last().copied();
        let outcome = match self.send(key, op, within_ms).await {
            Ok(outcome) => outcome,
            Err(EntryError::OutcomeUnknown(_)) => Outcome::Unknown,
            Err(EntryError::Conflict { .. }) => Outcome::Conflict,
            Err(EntryError::Request(_) | EntryError::Unavailable) => Outcome::Refused,
            Err(other) => panic!("{other}"),
        };
        self.load.history.lock().complete(call, outcome, Us(0));
        let counts = u64::from(outcome != Outcome::Refused);
        self.load.completed.fetch_add(counts, Ordering::SeqCst);
        if matches!(outcome, Outcome::Done | Outcome::Value(_)) {
            let seen = self.last[key];
            assert!(seen >= newest, "{seen:?} came after {newest:?}");
            self.load.versions.lock()[key].extend(seen);
        }
        outcome
    }

    async fn send(&mut self, key: usize, op: Op, within_ms: u64) -> Result<Outcome, EntryError> {
        let (router, domain) = (
            &self.fixture.members[self.member].router,
            &self.fixture.domain,
        );
        let (name, deadline) = (NAMES[key], self.fixture.deadline(within_ms));
        let last = &mut self.last[key];
        let (value, only_if) = match (op, *last) {
            (Op::Write(value), _) => (value, OnlyIf::Always),
            // Values are unique, so a version stands for its value.
            (Op::CompareAndSet { value, .. }, Some((version, _))) => {
                (value, OnlyIf::Version(version))
            }
            _ => {
                let found = router.get(domain, name, deadline).await?;
                let number = |bytes: &[u8]| u64::from_le_bytes(bytes.try_into().unwrap());
                *last = found.map(|found| (found.version, number(&found.value)));
                return Ok(Outcome::Value(last.map(|(_, value)| value)));
            }
        };
        let options = EntryOptions {
            only_if,
            ..EntryOptions::kept(None)
        };
        let bytes = Bytes::copy_from_slice(&value.to_le_bytes());
        let version = router.put(domain, name, bytes, options, deadline).await?;
        *last = Some((version, value));
        Ok(Outcome::Done)
    }
}

/// Runs a fault scenario on a cluster under load, and checks the history and the final state.
async fn run_scenario(faults: net::Faults, scenario: impl AsyncFn(&Fixture, &Load)) {
    let fixture = Arc::new(Fixture::start(3, &NAMES, node_plan).await);
    let load = Arc::new(Load::default());
    fixture.net.change(|now| *now = faults);
    let clients = (0..6).map(|number| tokio::spawn(Client::new(&fixture, &load, number % 3).run()));
    let clients: Vec<_> = clients.collect();
    scenario(&fixture, &load).await;
    load.is_over.store(true, Ordering::SeqCst);
    for client in clients {
        client.await.unwrap();
    }
    fixture.net.change(|now| *now = net::Faults::default());
    fixture.until_settled().await;
    // Add the final values, read from every node, to the history.
    for member in 0..3 {
        let mut client = Client::new(&fixture, &load, member);
        for key in 0..NAMES.len() {
            let outcome = client.call(key, Op::Read, 5_000).await;
            assert_matches!(outcome, Outcome::Value(_));
        }
    }
    for pairs in load.versions.lock().iter() {
        let (versions, values): (BTreeSet<u64>, BTreeSet<u64>) = pairs.iter().copied().unzip();
        assert_eq!(versions.len(), pairs.len(), "two writes share a version");
        assert_eq!(values.len(), pairs.len(), "a write was applied twice");
    }
    let history = load.history.lock();
    let writes = history.count(|call| call.outcome == Outcome::Done);
    assert!(writes > 30, "only {writes} writes");
    linear::check(&history).unwrap();
}

fn light_faults() -> net::Faults {
    net::Faults {
        lost: 5,
        repeated: 10,
        delay_ms_max: 4,
        ..net::Faults::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_acknowledged_is_lost_when_shards_die_under_load() {
    run_scenario(light_faults(), async |fixture, load| {
        for round in 0..6_usize {
            load.wait_for_progress(100).await;
            let member = &fixture.members[round % 3];
            let shard = format!("node/cache/shard-{}", round % 2);
            let was = fixture.register.incarnations(member.id);
            assert!(member.node.kill(&shard));
            // The loss is repaired only once the register has seen the restart.
            let restarted = |register: &Register| register.incarnations(member.id) != was;
            fixture.register.until(restarted).await;
            fixture.until_settled().await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_silent_member_is_removed_and_comes_back_and_a_silent_owner_is_replaced() {
    run_scenario(light_faults(), async |fixture, load| {
        for round in 0..3 {
            load.wait_for_progress(100).await;
            // The first target owns all slots, so the first round isolates the owner.
            let member = &fixture.members[round];
            fixture.net.isolate(member.id);
            member.tenure.set(false); // Its tenure expires before it is declared down.
            fixture.register.node_down(member.id);
            load.wait_for_progress(100).await; // The load continues without it.
            tokio::time::sleep(Duration::from_millis(250)).await; // The fault's duration.
            fixture.net.change(|faults| faults.cut.clear());
            fixture.register.node_up(member.id);
            member.tenure.set(true);
            fixture.until_settled().await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_falls_silent_alone_holds_writes_up_only_until_it_is_removed() {
    run_scenario(net::Faults::default(), async |fixture, load| {
        load.wait_for_progress(100).await;
        let member = &fixture.members[2];
        fixture.net.isolate(member.id);
        let is_gone = |register: &Register| {
            let slots = register.slots().into_iter();
            let mut states = slots.map(|slot| register.slot_state(slot));
            states.all(|state| {
                state
                    .ownership
                    .in_sync
                    .iter()
                    .all(|incarnation| incarnation.node != member.id)
            })
        };
        let gone = fixture.register.until(is_gone);
        tokio::time::timeout(Duration::from_secs(60), gone)
            .await
            .unwrap();
        load.wait_for_progress(100).await;
        fixture.net.change(|faults| faults.cut.clear());
        fixture.until_settled().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn slots_move_from_node_to_node_under_load_as_one_plan_follows_the_other() {
    run_scenario(light_faults(), async |fixture, load| {
        let plans: [&[usize]; 6] = [&[1, 2], &[2, 0, 1], &[0], &[1, 0], &[2, 1], &[0, 1, 2]];
        for plan in plans {
            fixture
                .register
                .plan(|_| plan.iter().copied().map(id).collect());
            fixture.until_settled().await;
            load.wait_for_progress(100).await;
        }
    })
    .await;
}
