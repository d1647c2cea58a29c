//! A stress test: clients on every node, with continual node and network faults.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use parking_lot::Mutex;

use super::history::{Done, Operation, check};
use super::register::Register;
use super::*;

const NAMES: [&[u8]; 6] = [b"one", b"two", b"three", b"four", b"{five}a", b"{five}b"];

/// The state that all clients of the load share.
#[derive(Default)]
struct Load {
    time: AtomicU64,
    values: AtomicU64,
    is_over: AtomicBool,
    operations: Mutex<Vec<Operation>>,
    failed: AtomicU64,
}

impl Load {
    fn tick(&self) -> u64 {
        self.time.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// Waits until the clients have completed this many more operations.
    async fn wait_for_progress(&self, operations: usize) {
        let goal = self.operations.lock().len() + operations;
        let progress = async {
            while self.operations.lock().len() < goal {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        };
        let result = tokio::time::timeout(Duration::from_secs(120), progress).await;
        result.expect("the load does not go on");
    }
}

/// Runs one client until the test ends.
async fn client(fixture: Arc<Fixture>, load: Arc<Load>, at: usize) {
    let mut last = [0_u64; NAMES.len()];
    while !load.is_over.load(Ordering::SeqCst) {
        let key = usize::try_from(fixture.net.draw(6)).unwrap();
        let began = load.tick();
        let done = operation(&fixture, &load, at, key, last[key]).await;
        let Some(done) = done else {
            load.failed.fetch_add(1, Ordering::SeqCst);
            continue;
        };
        if let Done::Wrote { version, .. } | Done::Saw { version, .. } = done {
            last[key] = version;
        }
        let ended = load.tick();
        load.operations.lock().push(Operation {
            key,
            began,
            ended,
            done,
        });
    }
}

/// Runs one random operation; `None` if it was not carried out.
async fn operation(
    fixture: &Fixture,
    load: &Load,
    at: usize,
    key: usize,
    last: u64,
) -> Option<Done> {
    let router = &fixture.members[at].router;
    let (name, deadline) = (NAMES[key], fixture.deadline(2_000));
    let choice = fixture.net.draw(10);
    if choice < 5 {
        let found = router.get(&fixture.domain, name, deadline).await.ok()?;
        return Some(match found {
            None => Done::Saw {
                value: Some(0),
                version: 0,
            },
            Some(found) => Done::Saw {
                value: Some(u64::from_le_bytes((*found.value).try_into().unwrap())),
                version: found.version,
            },
        });
    }
    let value = load.values.fetch_add(1, Ordering::SeqCst) + 1;
    let over = (choice >= 8 && last > 0).then_some(last);
    let options = EntryOptions {
        only_if: over.map_or(OnlyIf::Always, OnlyIf::Version),
        ..EntryOptions::kept(None)
    };
    let bytes = Bytes::copy_from_slice(&value.to_le_bytes());
    match router
        .put(&fixture.domain, name, bytes, options, deadline)
        .await
    {
        Ok(version) => Some(Done::Wrote {
            value,
            version,
            over,
        }),
        Err(EntryError::OutcomeUnknown(_)) => Some(Done::InDoubt { value, over }),
        Err(EntryError::Conflict { version }) => Some(Done::Saw {
            value: None,
            version: version.unwrap_or(0),
        }),
        Err(EntryError::Request(_) | EntryError::Unavailable) => None,
        Err(other) => panic!("{other}"),
    }
}

/// Runs a fault scenario on a cluster under load, and checks the history and the final state.
async fn run_scenario(faults: net::Faults, scenario: impl AsyncFn(&Fixture, &Load)) {
    let fixture = Arc::new(Fixture::start(3, &NAMES, node_plan).await);
    let load = Arc::new(Load::default());
    fixture.net.change(|now| *now = faults);
    let clients = (0..6)
        .map(|number| tokio::spawn(client(Arc::clone(&fixture), Arc::clone(&load), number % 3)));
    let clients: Vec<_> = clients.collect();
    scenario(&fixture, &load).await;
    load.is_over.store(true, Ordering::SeqCst);
    for client in clients {
        client.await.unwrap();
    }
    fixture.net.change(|now| *now = net::Faults::default());
    fixture.until_settled().await;
    // Add the final values, read from every node, to the history.
    for at in 0..3 {
        for (key, name) in NAMES.iter().enumerate() {
            let began = load.tick();
            let found = fixture.members[at]
                .router
                .get(&fixture.domain, name, fixture.deadline(5_000))
                .await;
            let found = found.unwrap();
            let done = found.map_or(
                Done::Saw {
                    value: Some(0),
                    version: 0,
                },
                |found| Done::Saw {
                    value: Some(u64::from_le_bytes((*found.value).try_into().unwrap())),
                    version: found.version,
                },
            );
            let ended = load.tick();
            load.operations.lock().push(Operation {
                key,
                began,
                ended,
                done,
            });
        }
    }
    let operations = load.operations.lock().clone();
    let wrote = operations
        .iter()
        .filter(|operation| matches!(operation.done, Done::Wrote { .. }))
        .count();
    let failed = load.failed.load(Ordering::SeqCst);
    println!(
        "{} acts, {wrote} acknowledged writes, {failed} failed",
        operations.len()
    );
    assert!(wrote > 30, "only {wrote} writes");
    check(&operations).unwrap();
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
