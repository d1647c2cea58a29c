//! The deterministic simulator: consensus, metadata, tenures, replicas and clients over a faulty network, all from one seed.
//!
//! It runs the real state machines of `ultrakv_cluster` as a node drives them; only the consensus is a model
//! ([`crate::consensus`]). It checks invariants at every step (`oracle`), convergence after each period of faults, and
//! linearizability at the end ([`crate::linear`]). It must not use sockets, a real clock or any input but its seed.

mod actions;
mod background;
mod bug;
mod client;
mod clock;
pub mod copies;
mod coverage;
pub mod deletions;
mod disk;
mod messages;
mod movement;
mod oracle;
mod phases;
mod process;
mod scheduler;
mod store;
mod table;
mod trace;
mod twins;
mod world;

#[cfg(test)]
mod tests;

use serde::Serialize;

pub use bug::Bug;
pub use coverage::{Coverage, CoverageEvent};

use crate::consensus::{Membership, Timing};
use crate::network::{LinkShape, Network, NodeIndex, Us};
use crate::rng::Rng;
use client::{Client, ClientProfile};
use messages::Msg;
use oracle::InvariantFailure;
use process::Setup;
use scheduler::{FaultRates, FaultScheduler};
use trace::Trace;
use ultrakv_base::DebugUnwrap as _;
use world::World;

/// The number of spare machines that can join later.
const SPARES: u8 = 3;
const CLIENTS: u8 = 4;

/// The parameters with which the simulation of a seed is run.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The number of Raft voters; drawn from the seed if not given.
    pub voters: Option<u8>,
    /// The simulated duration; a run ends with the first fault-free period after it.
    pub seconds: u64,
    /// The bug to plant in the simulated cluster, if any.
    pub bug: Option<Bug>,
}

/// The result of simulating one seed.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// The seed that was simulated.
    pub seed: u64,
    /// A hash of all events; the same seed gives the same digest.
    pub digest: u64,
    /// The run's simulated duration, in microseconds.
    pub simulated_us: u64,
    /// The number of messages and timers handled.
    pub steps: u64,
    /// The number of client calls.
    pub calls: usize,
    /// Whether the run ended early: after a combination of faults for which there is no guarantee, or as `is_undecided` describes.
    pub is_excused: bool,
    /// Whether the run ended early because too many calls overlapped for the history to be checked.
    pub is_undecided: bool,
    /// The faults and events that the run exercised.
    pub coverage: Coverage,
    /// The violated invariant, if there was one.
    pub violation: Option<Violation>,
}

/// A violated invariant, and the events that led to it.
#[derive(Clone, Debug, Serialize)]
pub struct Violation {
    /// The slot that the violation concerns, if any.
    pub slot: Option<u16>,
    /// Whether the violation is one of liveness: nothing forbidden happened, but something that was due did not.
    pub is_missing: bool,
    /// When the violation occurred, in simulated microseconds.
    pub at_us: u64,
    /// A description of the violation.
    pub what: String,
    /// The slot's events before the violation; filled by [`replay`].
    pub trace: Vec<String>,
}

/// Runs the simulation for one seed.
#[must_use]
pub fn run(seed: u64, plan: &Plan) -> Report {
    run_traced(seed, plan, Trace::default())
}

/// Runs the simulation for one seed, and runs it again with a trace if there is a violation.
#[must_use]
pub fn replay(seed: u64, plan: &Plan) -> Report {
    let report = run(seed, plan);
    match &report.violation {
        Some(violation) => {
            let until = Us(violation.at_us);
            run_traced(seed, plan, Trace::of(violation.slot, until))
        }
        None => report,
    }
}

fn run_traced(seed: u64, plan: &Plan, trace: Trace) -> Report {
    let mut world = build(seed, plan, trace);
    world.run(Us(plan.seconds.saturating_mul(1_000_000)));
    let counts = world.net.counts();
    let mut coverage = std::mem::take(&mut world.coverage);
    coverage.add(CoverageEvent::Loss, counts.lost);
    coverage.add(CoverageEvent::Duplicate, counts.duplicated);
    coverage.add(CoverageEvent::Reorder, counts.overtaken);
    coverage.record(CoverageEvent::Drift);
    let overflow = (counts.overflowed > 0)
        .then(|| InvariantFailure::anywhere("the simulated network overflowed".to_owned()));
    let failure = world.failure.take().or(overflow);
    let simulated_us = world.net.now().0;
    Report {
        seed,
        digest: world.digest ^ world.net.digest(),
        simulated_us,
        steps: world.steps,
        calls: world.calls,
        is_excused: world.ended_early_at.is_some(),
        is_undecided: world.is_undecided,
        coverage,
        violation: failure.map(|failure| Violation {
            slot: failure.slot,
            is_missing: failure.is_missing,
            at_us: failure.at.map_or(simulated_us, |at| at.0),
            what: failure.what,
            trace: world.trace.take(),
        }),
    }
}

fn build(seed: u64, plan: &Plan, trace: Trace) -> World {
    let mut rng = Rng::new(seed);
    let drawn = if rng.bernoulli_ppm(600_000) { 3 } else { 5 };
    let voters = plan.voters.unwrap_or(drawn);
    let learners = u8::try_from(rng.below(3)).debug_unwrap_or(0);
    let founders = voters.saturating_add(learners);
    let node_count = founders.saturating_add(SPARES);
    let membership = Membership {
        voters: (0..voters).collect(),
        learners: (voters..node_count).collect(),
    };
    let mut timing = Timing::standard();
    timing.promise_us = timing.election_us_max;
    timing.promise_after_restart = plan.bug != Some(Bug::PromiseForgotten);
    if rng.bernoulli_ppm(300_000) {
        timing.quorum_loss_us = None;
    }
    let setup = Setup {
        slots: u16::try_from(rng.between(2, 4)).unwrap_or(2),
        voters,
        founders,
        copies: if rng.bernoulli_ppm(750_000) { 3 } else { 2 },
        election_us_max: timing.election_us_max,
        bug: plan.bug,
        has_logs: plan
            .bug
            .map_or(matches!(seed % 5, 0 | 2), |bug| bug == Bug::SyncSkipped),
        is_only_killed: plan.bug.is_none() && seed % 5 == 2,
    };
    let scheduler_index = node_count.saturating_add(CLIENTS);
    let net = Network::new(
        scheduler_index.saturating_add(1),
        LinkShape::calm(),
        rng.fork(),
    );
    let scheduler = FaultScheduler::new(rng.fork(), fault_rates(plan.bug));
    let world_rng = rng.fork();
    let mut world = World::new(setup, timing, membership, net, scheduler, world_rng, trace);
    world.scheduler_index = scheduler_index;
    for node_index in 0..founders {
        world.start(node_index);
    }
    for client in 0..CLIENTS {
        let node_index: NodeIndex = node_count.saturating_add(client);
        let profile = ClientProfile {
            commits: plan.bug.is_none() && seed.is_multiple_of(11),
            ..client_profile(&mut rng, plan.bug)
        };
        world
            .clients
            .push(Client::new(node_index, setup.slots, profile, rng.fork()));
        world.net.timer(node_index, 1_500_000, Msg::Next);
    }
    world
}

fn client_profile(rng: &mut Rng, bug: Option<Bug>) -> ClientProfile {
    let profile = ClientProfile {
        pause_us_max: rng.between(40_000, 160_000),
        read_ppm: u32::try_from(rng.between(300_000, 700_000)).debug_unwrap_or(0),
        sticky_ppm: u32::try_from(rng.between(0, 900_000)).debug_unwrap_or(0),
        commits: false,
    };
    // A voter whose log is behind cannot be elected, so this bug needs a run with few writes.
    match bug {
        Some(Bug::PromiseForgotten) => ClientProfile {
            read_ppm: 1_000_000,
            ..profile
        },
        _ => profile,
    }
}

/// Returns the fault rates. Some planted bugs need one kind of fault often in order to be found quickly.
const fn fault_rates(bug: Option<Bug>) -> FaultRates {
    let rates = FaultRates {
        fault_ppm: 110_000,
        bridge_restart_ppm: 300_000,
        is_deaf: false,
        sleep_ppm: 700,
    };
    match bug {
        Some(Bug::PromiseForgotten) => FaultRates {
            bridge_restart_ppm: 1_000_000,
            is_deaf: true,
            fault_ppm: 15_000,
            sleep_ppm: 0,
        },
        _ => rates,
    }
}
