//! Scenario definitions: the faults, environment, duration and targets of each.

use super::relay::Disorder;
use super::testbed::EnvironmentSpec;
use crate::rng::Rng;

/// The node that a fault targets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultTarget {
    /// The fault targets the Raft leader.
    Leader,
    /// The fault targets a node that owns slots and is not the leader.
    Owner,
}

/// A kind of network partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cut {
    /// A partition that isolates one node from all others.
    Alone(FaultTarget),
    /// The leader's packets do not reach one other node.
    LeaderUnheard,
    /// One other node's packets do not reach the leader.
    LeaderDeaf,
    /// Two sides that are connected only through one node in the middle.
    Bridge,
}

/// A kind of fault, with its parameters.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultKind {
    /// The node is killed with SIGKILL, and restarted on the same data.
    Kill(FaultTarget),
    /// The node is paused with SIGSTOP, and resumed with SIGCONT when the fault ends.
    Pause(FaultTarget),
    /// Packets between hosts are dropped.
    Cut(Cut),
    /// Packet loss between all hosts, in parts per million.
    Loss(u32),
    /// Every host sends at most so many kibibits a second.
    Rate(u32),
    /// The relays apply these faults to all traffic.
    Relays(Disorder),
    /// The kernel applies these faults to all packets between hosts.
    Netem(Disorder),
    /// The node's disk is full.
    FillDisk(FaultTarget),
    /// The node is killed with SIGKILL and loses its disk, so it comes back as a new node.
    Wipe(FaultTarget),
    /// A node joins, gets its slots, gives them back and leaves.
    Churn,
}

impl FaultKind {
    /// The fault's name in reports.
    #[must_use]
    pub fn name(self) -> String {
        let target_name = |target_name| match target_name {
            FaultTarget::Leader => "leader",
            FaultTarget::Owner => "owner",
        };
        match self {
            Self::Kill(target) => format!("kill {}", target_name(target)),
            Self::Pause(target) => format!("pause {}", target_name(target)),
            Self::Cut(Cut::Alone(target)) => format!("cut off {}", target_name(target)),
            Self::Cut(Cut::LeaderUnheard) => "leader unheard".to_owned(),
            Self::Cut(Cut::LeaderDeaf) => "leader deaf".to_owned(),
            Self::Cut(Cut::Bridge) => "bridge".to_owned(),
            Self::Loss(ppm) => format!("loss {ppm} ppm"),
            Self::Rate(kibit) => format!("rate {kibit} kibit"),
            Self::Relays(_) => "relays".to_owned(),
            Self::Netem(_) => "netem".to_owned(),
            Self::FillDisk(target) => format!("fill disk of {}", target_name(target)),
            Self::Wipe(target) => format!("wipe {}", target_name(target)),
            Self::Churn => "join and leave".to_owned(),
        }
    }
}

/// The latency targets of a scenario, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct LatencyTargets {
    /// The target for the median over the rounds of the longest entry outage at the unaffected nodes.
    pub entries_median_ms: Option<u64>,
    /// The target for the maximum over the rounds of the longest entry outage at the unaffected nodes.
    pub entries_worst_ms: Option<u64>,
    /// The target for the longest wait for a block at an unaffected node.
    pub blocks_worst_ms: Option<u64>,
}

/// A named fault test: its environment, its faults and its latency targets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Scenario {
    /// The scenario's name.
    pub name: &'static str,
    /// A one-sentence description of what the scenario shows.
    pub shows: &'static str,
    /// The test environment that the scenario needs.
    pub ground: EnvironmentSpec,
    /// The scenario's faults; each round uses one, chosen at random or in rotation.
    pub blows: &'static [FaultKind],
    /// Whether the faults are used in rotation.
    pub in_turn: bool,
    /// The minimum and maximum duration of a fault.
    pub hold_ms: (u64, u64),
    /// The scenario's default number of rounds.
    pub rounds: u32,
    /// The scenario's latency targets.
    pub promise: LatencyTargets,
}

impl Scenario {
    pub(super) const fn faults(&self) -> &'static [FaultKind] {
        self.blows
    }

    /// The fault of a round, counted from 1, and how long it lasts.
    pub fn draw(&self, round: u32, rng: &mut Rng) -> Option<(FaultKind, u64)> {
        let fault = if self.in_turn {
            let index = usize::try_from(round.checked_sub(1)?).ok()?;
            self.faults().iter().cycle().nth(index)
        } else {
            rng.pick(self.faults())
        };
        // However few rounds there are, both ends of the range are among them.
        let (least, most) = self.hold_ms;
        let hold_ms = match round {
            1 => least,
            2 => most,
            _ => rng.between(least, most),
        };
        Some((*fault?, hold_ms))
    }
}

const LOOPBACK: EnvironmentSpec = EnvironmentSpec {
    hosts: false,
    relays: false,
    disks: false,
    netem: false,
};
const HOSTS: EnvironmentSpec = EnvironmentSpec {
    hosts: true,
    ..LOOPBACK
};
const RELAYS: EnvironmentSpec = EnvironmentSpec {
    relays: true,
    ..LOOPBACK
};
const DISKS: EnvironmentSpec = EnvironmentSpec {
    disks: true,
    ..LOOPBACK
};
const NETEM: EnvironmentSpec = EnvironmentSpec {
    netem: true,
    ..HOSTS
};

/// The failover latency targets for a killed node.
const FAILOVER: LatencyTargets = LatencyTargets {
    entries_median_ms: Some(1_500),
    entries_worst_ms: Some(3_000),
    blocks_worst_ms: Some(200),
};
/// The latency targets for a paused node. Its connections stay open, so block reads wait for the hedged request and have no target.
const PAUSED: LatencyTargets = LatencyTargets {
    entries_median_ms: Some(1_500),
    entries_worst_ms: Some(3_000),
    blocks_worst_ms: None,
};
/// The latency targets for a partitioned node. The median target applies only to crashes, since dropped packets are detected a little
/// later.
const CUT_OFF: LatencyTargets = LatencyTargets {
    entries_median_ms: None,
    ..PAUSED
};
/// No latency targets, for scenarios that check only correctness.
const SAFETY: LatencyTargets = LatencyTargets {
    entries_median_ms: None,
    entries_worst_ms: None,
    blocks_worst_ms: None,
};

const NO_DISORDER: Disorder = Disorder {
    delay_us: 0,
    jitter_us: 0,
    duplicate_ppm: 0,
    corrupt_ppm: 0,
    loss_ppm: 0,
};
const SLOW: Disorder = Disorder {
    delay_us: 20_000,
    jitter_us: 20_000,
    ..NO_DISORDER
};
const SHUFFLED: Disorder = Disorder {
    delay_us: 1_000,
    jitter_us: 30_000,
    duplicate_ppm: 100_000,
    ..NO_DISORDER
};
const DAMAGED: Disorder = Disorder {
    delay_us: 500,
    jitter_us: 5_000,
    duplicate_ppm: 50_000,
    corrupt_ppm: 30_000,
    loss_ppm: 30_000,
};

/// Up to this many faults are used in rotation, so that a short run covers each.
const ROTATION_MAX: usize = 3;

const fn scenario(
    name: &'static str,
    description: &'static str,
    environment: EnvironmentSpec,
    faults: &'static [FaultKind],
    hold_ms: (u64, u64),
    targets: LatencyTargets,
) -> Scenario {
    Scenario {
        name,
        shows: description,
        ground: environment,
        blows: faults,
        in_turn: faults.len() <= ROTATION_MAX,
        hold_ms,
        rounds: 5,
        promise: targets,
    }
}

/// The faults that need only simulated hosts.
const MIXED: &[FaultKind] = &[
    FaultKind::Kill(FaultTarget::Leader),
    FaultKind::Kill(FaultTarget::Owner),
    FaultKind::Pause(FaultTarget::Leader),
    FaultKind::Pause(FaultTarget::Owner),
    FaultKind::Cut(Cut::Alone(FaultTarget::Leader)),
    FaultKind::Cut(Cut::Alone(FaultTarget::Owner)),
    FaultKind::Cut(Cut::LeaderUnheard),
    FaultKind::Cut(Cut::LeaderDeaf),
    FaultKind::Cut(Cut::Bridge),
    FaultKind::Loss(50_000),
    FaultKind::Rate(16_384),
    FaultKind::Wipe(FaultTarget::Owner),
    FaultKind::Churn,
];

/// One fault of each common kind.
const TOUR: &[FaultKind] = &[
    FaultKind::Kill(FaultTarget::Leader),
    FaultKind::Pause(FaultTarget::Owner),
    FaultKind::Cut(Cut::Bridge),
    FaultKind::Loss(100_000),
    FaultKind::Wipe(FaultTarget::Owner),
];

/// All scenarios.
pub const SCENARIOS: &[Scenario] = &[
    scenario(
        "kill-leader",
        "entries and blocks after the leader's death",
        LOOPBACK,
        &[FaultKind::Kill(FaultTarget::Leader)],
        (1_500, 2_500),
        FAILOVER,
    ),
    scenario(
        "kill-owner",
        "entries and blocks after an owner's death",
        LOOPBACK,
        &[FaultKind::Kill(FaultTarget::Owner)],
        (1_500, 2_500),
        FAILOVER,
    ),
    scenario(
        "pause-leader",
        "the leader is paused and resumed",
        LOOPBACK,
        &[FaultKind::Pause(FaultTarget::Leader)],
        (500, 10_000),
        PAUSED,
    ),
    scenario(
        "pause-owner",
        "an owner is paused and resumed",
        LOOPBACK,
        &[FaultKind::Pause(FaultTarget::Owner)],
        (500, 10_000),
        PAUSED,
    ),
    scenario(
        "cut-leader",
        "the leader is partitioned from all other nodes",
        HOSTS,
        &[FaultKind::Cut(Cut::Alone(FaultTarget::Leader))],
        (2_000, 6_000),
        CUT_OFF,
    ),
    scenario(
        "cut-owner",
        "an owner is partitioned from all other nodes",
        HOSTS,
        &[FaultKind::Cut(Cut::Alone(FaultTarget::Owner))],
        (2_000, 6_000),
        CUT_OFF,
    ),
    scenario(
        "cut-one-way",
        "a one-way partition, to or from the leader",
        HOSTS,
        &[
            FaultKind::Cut(Cut::LeaderUnheard),
            FaultKind::Cut(Cut::LeaderDeaf),
        ],
        (4_000, 6_000),
        CUT_OFF,
    ),
    scenario(
        "cut-bridge",
        "a partition with one node that reaches both sides",
        HOSTS,
        &[FaultKind::Cut(Cut::Bridge)],
        (4_000, 6_000),
        CUT_OFF,
    ),
    scenario(
        "loss",
        "packet loss between all hosts",
        HOSTS,
        &[
            FaultKind::Loss(20_000),
            FaultKind::Loss(100_000),
            FaultKind::Loss(300_000),
        ],
        (4_000, 8_000),
        SAFETY,
    ),
    scenario(
        "rate",
        "limited bandwidth between all hosts",
        HOSTS,
        &[FaultKind::Rate(8_192), FaultKind::Rate(32_768)],
        (4_000, 8_000),
        SAFETY,
    ),
    scenario(
        "relay-slow",
        "all traffic delayed by 20 to 40 ms",
        RELAYS,
        &[FaultKind::Relays(SLOW)],
        (4_000, 8_000),
        SAFETY,
    ),
    scenario(
        "relay-shuffled",
        "reordered and duplicated datagrams",
        RELAYS,
        &[FaultKind::Relays(SHUFFLED)],
        (4_000, 8_000),
        SAFETY,
    ),
    scenario(
        "relay-damaged",
        "bit flips, losses, duplicates",
        RELAYS,
        &[FaultKind::Relays(DAMAGED)],
        (4_000, 8_000),
        SAFETY,
    ),
    scenario(
        "netem",
        "delayed, reordered, duplicated and corrupted packets of every kind, if the kernel supports it",
        NETEM,
        &[FaultKind::Netem(SHUFFLED), FaultKind::Netem(DAMAGED)],
        (4_000, 8_000),
        SAFETY,
    ),
    scenario(
        "disk-full",
        "a node whose disk is full",
        DISKS,
        &[
            FaultKind::FillDisk(FaultTarget::Leader),
            FaultKind::FillDisk(FaultTarget::Owner),
        ],
        (3_000, 6_000),
        SAFETY,
    ),
    scenario(
        "wipe",
        "a node that comes back without its disk",
        LOOPBACK,
        &[
            FaultKind::Wipe(FaultTarget::Leader),
            FaultKind::Wipe(FaultTarget::Owner),
        ],
        (1_500, 2_500),
        FAILOVER,
    ),
    scenario(
        "churn",
        "joins and leaves under load",
        LOOPBACK,
        &[FaultKind::Churn],
        (1_000, 2_000),
        SAFETY,
    ),
    scenario(
        "mixed",
        "one fault of every kind after another",
        HOSTS,
        MIXED,
        (1_000, 6_000),
        SAFETY,
    ),
    Scenario {
        in_turn: true,
        ..scenario(
            "tour",
            "five common faults in turn, on one cluster",
            HOSTS,
            TOUR,
            (1_500, 5_000),
            SAFETY,
        )
    },
];

/// The scenario of this name.
#[must_use]
pub fn find(name: &str) -> Option<&'static Scenario> {
    SCENARIOS.iter().find(|scenario| scenario.name == name)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_scenario_is_found_by_name_and_fits_its_environment() {
        let names: BTreeSet<&str> = SCENARIOS.iter().map(|scenario| scenario.name).collect();
        assert_eq!(names.len(), SCENARIOS.len());
        for scenario in SCENARIOS {
            assert_eq!(find(scenario.name), Some(scenario));
            assert!(scenario.hold_ms.0 <= scenario.hold_ms.1 && scenario.rounds > 0);
            for fault in scenario.faults() {
                let fits = match fault {
                    FaultKind::Cut(_) | FaultKind::Loss(_) | FaultKind::Rate(_) => {
                        scenario.ground.hosts
                    }
                    FaultKind::Relays(_) => scenario.ground.relays,
                    FaultKind::Netem(_) => scenario.ground.hosts && scenario.ground.netem,
                    FaultKind::FillDisk(_) => scenario.ground.disks,
                    FaultKind::Kill(_)
                    | FaultKind::Pause(_)
                    | FaultKind::Wipe(_)
                    | FaultKind::Churn => true,
                };
                assert!(fits, "{}: {}", scenario.name, fault.name());
            }
        }
        assert_eq!(find("kill-leade"), None);
    }

    #[test]
    fn draws_cover_all_faults_and_durations() {
        let mixed = find("mixed").unwrap();
        let mut rng = Rng::new(3);
        let drawn: Vec<_> = (1..=400)
            .filter_map(|round| mixed.draw(round, &mut rng))
            .collect();
        for fault in mixed.faults() {
            assert!(
                drawn.iter().any(|(drawn, _)| drawn == fault),
                "{}",
                fault.name()
            );
        }
        assert!(drawn.iter().all(|(_, hold)| (1_000..=6_000).contains(hold)));
        let again: Vec<_> = {
            let mut rng = Rng::new(3);
            (1..=400)
                .filter_map(|round| mixed.draw(round, &mut rng))
                .collect()
        };
        assert_eq!(drawn, again);
    }

    #[test]
    fn a_tour_meets_each_of_its_faults_once() {
        let tour = find("tour").unwrap();
        let mut rng = Rng::new(3);
        let rounds = (1..=tour.rounds).filter_map(|round| tour.draw(round, &mut rng));
        let faults: Vec<FaultKind> = rounds.map(|(fault, _)| fault).collect();
        assert_eq!(faults, tour.faults());
    }
}
