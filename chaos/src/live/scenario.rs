//! Scenario definitions: the faults, environment, duration and targets of each.

use super::relay::Disorder;
use super::stage::Ground;
use crate::rng::Rng;

/// Whom a fault hits.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Who {
    /// The node that leads.
    Leader,
    /// A node that owns slots and does not lead.
    Owner,
}

/// How hosts are cut off from each other.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cut {
    /// One node alone, all others together.
    Alone(Who),
    /// What the leader says does not reach one of the others.
    LeaderUnheard,
    /// What one of the others says does not reach the leader.
    LeaderDeaf,
    /// Two sides that only one node in the middle hears.
    Bridge,
}

/// One fault.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Blow {
    /// SIGKILL; started again on the same data.
    Kill(Who),
    /// SIGSTOP, and SIGCONT at the end.
    Pause(Who),
    /// Packets between hosts are dropped.
    Cut(Cut),
    /// So many packets of a million are lost everywhere.
    Loss(u32),
    /// Every host sends at most so many kibibits a second.
    Rate(u32),
    /// Relays do this to all that passes.
    Relays(Disorder),
    /// The kernel does it to all packets between hosts.
    Netem(Disorder),
    /// The node's disk is full.
    FillDisk(Who),
    /// SIGKILL, and the disk is lost: it comes back as another node.
    Wipe(Who),
    /// A node joins, gets its slots, gives them back and leaves.
    Churn,
}

impl Blow {
    /// Its name in reports.
    #[must_use]
    pub fn name(self) -> String {
        let who = |who| match who {
            Who::Leader => "leader",
            Who::Owner => "owner",
        };
        match self {
            Self::Kill(whom) => format!("kill {}", who(whom)),
            Self::Pause(whom) => format!("pause {}", who(whom)),
            Self::Cut(Cut::Alone(whom)) => format!("cut off {}", who(whom)),
            Self::Cut(Cut::LeaderUnheard) => "leader unheard".to_owned(),
            Self::Cut(Cut::LeaderDeaf) => "leader deaf".to_owned(),
            Self::Cut(Cut::Bridge) => "bridge".to_owned(),
            Self::Loss(ppm) => format!("loss {ppm} ppm"),
            Self::Rate(kibit) => format!("rate {kibit} kibit"),
            Self::Relays(_) => "relays".to_owned(),
            Self::Netem(_) => "netem".to_owned(),
            Self::FillDisk(whom) => format!("fill disk of {}", who(whom)),
            Self::Wipe(whom) => format!("wipe {}", who(whom)),
            Self::Churn => "join and leave".to_owned(),
        }
    }
}

/// What must hold in every round beyond safety, in milliseconds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Promise {
    /// The median of rounds: the longest silence of entries at doors that the fault left alone.
    pub entries_median_ms: Option<u64>,
    /// The worst of rounds.
    pub entries_worst_ms: Option<u64>,
    /// The longest wait for a block at such a door.
    pub blocks_worst_ms: Option<u64>,
}

/// A scenario.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Scenario {
    /// Its name.
    pub name: &'static str,
    /// What it shows, in a sentence.
    pub shows: &'static str,
    /// What it needs.
    pub ground: Ground,
    /// The faults; with several, the dice choose one a round, or they come in turn.
    pub blows: &'static [Blow],
    /// Whether they come in turn.
    pub in_turn: bool,
    /// How long a fault lasts: from, to.
    pub hold_ms: (u64, u64),
    /// Rounds, unless told otherwise.
    pub rounds: u32,
    /// What is promised.
    pub promise: Promise,
}

impl Scenario {
    /// The fault of a round, counted from 1, and how long it lasts.
    pub fn draw(&self, round: u32, dice: &mut Rng) -> Option<(Blow, u64)> {
        let blow = if self.in_turn {
            let turn = usize::try_from(round.checked_sub(1)?).ok()?;
            self.blows.iter().cycle().nth(turn)
        } else {
            dice.pick(self.blows)
        };
        // However few rounds there are, both ends of the range are among them.
        let (least, most) = self.hold_ms;
        let hold_ms = match round {
            1 => least,
            2 => most,
            _ => dice.between(least, most),
        };
        Some((*blow?, hold_ms))
    }
}

const LOOPBACK: Ground = Ground {
    hosts: false,
    relays: false,
    disks: false,
    netem: false,
};
const HOSTS: Ground = Ground {
    hosts: true,
    ..LOOPBACK
};
const RELAYS: Ground = Ground {
    relays: true,
    ..LOOPBACK
};
const DISKS: Ground = Ground {
    disks: true,
    ..LOOPBACK
};
const NETEM: Ground = Ground {
    netem: true,
    ..HOSTS
};

/// A node is gone: what failover is to take.
const FAILOVER: Promise = Promise {
    entries_median_ms: Some(1_500),
    entries_worst_ms: Some(3_000),
    blocks_worst_ms: Some(200),
};
/// A node is silent but not gone; its connections stay, so the same holds but for blocks, which wait for the hedge.
const SILENT: Promise = Promise {
    entries_median_ms: Some(1_500),
    entries_worst_ms: Some(3_000),
    blocks_worst_ms: None,
};
/// A node is cut off. The median is promised for deaths; packets that vanish are noticed a little later.
const CUT_OFF: Promise = Promise {
    entries_median_ms: None,
    ..SILENT
};
/// Only safety.
const SAFETY: Promise = Promise {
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

/// So few faults come in turn, so that a short run meets each.
const IN_TURN_MAX: usize = 3;

const fn scenario(
    name: &'static str,
    shows: &'static str,
    ground: Ground,
    blows: &'static [Blow],
    hold_ms: (u64, u64),
    promise: Promise,
) -> Scenario {
    Scenario {
        name,
        shows,
        ground,
        blows,
        in_turn: blows.len() <= IN_TURN_MAX,
        hold_ms,
        rounds: 5,
        promise,
    }
}

/// Faults for which no ground but hosts is needed.
const MIXED: &[Blow] = &[
    Blow::Kill(Who::Leader),
    Blow::Kill(Who::Owner),
    Blow::Pause(Who::Leader),
    Blow::Pause(Who::Owner),
    Blow::Cut(Cut::Alone(Who::Leader)),
    Blow::Cut(Cut::Alone(Who::Owner)),
    Blow::Cut(Cut::LeaderUnheard),
    Blow::Cut(Cut::LeaderDeaf),
    Blow::Cut(Cut::Bridge),
    Blow::Loss(50_000),
    Blow::Rate(16_384),
    Blow::Wipe(Who::Owner),
    Blow::Churn,
];

/// One of each common kind.
const TOUR: &[Blow] = &[
    Blow::Kill(Who::Leader),
    Blow::Pause(Who::Owner),
    Blow::Cut(Cut::Bridge),
    Blow::Loss(100_000),
    Blow::Wipe(Who::Owner),
];

/// All of them.
pub const SCENARIOS: &[Scenario] = &[
    scenario(
        "kill-leader",
        "entries and blocks after the leader's death",
        LOOPBACK,
        &[Blow::Kill(Who::Leader)],
        (1_500, 2_500),
        FAILOVER,
    ),
    scenario(
        "kill-owner",
        "entries and blocks after an owner's death",
        LOOPBACK,
        &[Blow::Kill(Who::Owner)],
        (1_500, 2_500),
        FAILOVER,
    ),
    scenario(
        "pause-leader",
        "the leader is paused and resumed",
        LOOPBACK,
        &[Blow::Pause(Who::Leader)],
        (500, 10_000),
        SILENT,
    ),
    scenario(
        "pause-owner",
        "an owner is paused and resumed",
        LOOPBACK,
        &[Blow::Pause(Who::Owner)],
        (500, 10_000),
        SILENT,
    ),
    scenario(
        "cut-leader",
        "the leader is partitioned from all other nodes",
        HOSTS,
        &[Blow::Cut(Cut::Alone(Who::Leader))],
        (2_000, 6_000),
        CUT_OFF,
    ),
    scenario(
        "cut-owner",
        "an owner is partitioned from all other nodes",
        HOSTS,
        &[Blow::Cut(Cut::Alone(Who::Owner))],
        (2_000, 6_000),
        CUT_OFF,
    ),
    scenario(
        "cut-one-way",
        "a one-way partition, to or from the leader",
        HOSTS,
        &[Blow::Cut(Cut::LeaderUnheard), Blow::Cut(Cut::LeaderDeaf)],
        (4_000, 6_000),
        CUT_OFF,
    ),
    scenario(
        "cut-bridge",
        "a partition with one node that reaches both sides",
        HOSTS,
        &[Blow::Cut(Cut::Bridge)],
        (4_000, 6_000),
        CUT_OFF,
    ),
    scenario(
        "loss",
        "packet loss between all hosts",
        HOSTS,
        &[Blow::Loss(20_000), Blow::Loss(100_000), Blow::Loss(300_000)],
        (4_000, 8_000),
        SAFETY,
    ),
    scenario(
        "rate",
        "limited bandwidth between all hosts",
        HOSTS,
        &[Blow::Rate(8_192), Blow::Rate(32_768)],
        (4_000, 8_000),
        SAFETY,
    ),
    scenario(
        "relay-slow",
        "all traffic delayed by 20 to 40 ms",
        RELAYS,
        &[Blow::Relays(SLOW)],
        (4_000, 8_000),
        SAFETY,
    ),
    scenario(
        "relay-shuffled",
        "reordered and duplicated datagrams",
        RELAYS,
        &[Blow::Relays(SHUFFLED)],
        (4_000, 8_000),
        SAFETY,
    ),
    scenario(
        "relay-damaged",
        "bit flips, losses, duplicates",
        RELAYS,
        &[Blow::Relays(DAMAGED)],
        (4_000, 8_000),
        SAFETY,
    ),
    scenario(
        "netem",
        "delayed, reordered, duplicated and corrupted packets of every kind, if the kernel supports it",
        NETEM,
        &[Blow::Netem(SHUFFLED), Blow::Netem(DAMAGED)],
        (4_000, 8_000),
        SAFETY,
    ),
    scenario(
        "disk-full",
        "a node whose disk is full",
        DISKS,
        &[Blow::FillDisk(Who::Leader), Blow::FillDisk(Who::Owner)],
        (3_000, 6_000),
        SAFETY,
    ),
    scenario(
        "wipe",
        "a node that comes back without its disk",
        LOOPBACK,
        &[Blow::Wipe(Who::Leader), Blow::Wipe(Who::Owner)],
        (1_500, 2_500),
        FAILOVER,
    ),
    scenario(
        "churn",
        "joins and leaves under load",
        LOOPBACK,
        &[Blow::Churn],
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
    fn every_scenario_is_found_by_its_own_name_and_can_be_played_on_its_ground() {
        let names: BTreeSet<&str> = SCENARIOS.iter().map(|scenario| scenario.name).collect();
        assert_eq!(names.len(), SCENARIOS.len());
        for scenario in SCENARIOS {
            assert_eq!(find(scenario.name), Some(scenario));
            assert!(scenario.hold_ms.0 <= scenario.hold_ms.1 && scenario.rounds > 0);
            for blow in scenario.blows {
                let fits = match blow {
                    Blow::Cut(_) | Blow::Loss(_) | Blow::Rate(_) => scenario.ground.hosts,
                    Blow::Relays(_) => scenario.ground.relays,
                    Blow::Netem(_) => scenario.ground.hosts && scenario.ground.netem,
                    Blow::FillDisk(_) => scenario.ground.disks,
                    Blow::Kill(_) | Blow::Pause(_) | Blow::Wipe(_) | Blow::Churn => true,
                };
                assert!(fits, "{}: {}", scenario.name, blow.name());
            }
        }
        assert_eq!(find("kill-leade"), None);
    }

    #[test]
    fn the_dice_choose_among_all_faults_and_durations() {
        let mixed = find("mixed").unwrap();
        let mut dice = Rng::new(3);
        let drawn: Vec<_> = (1..=400)
            .filter_map(|round| mixed.draw(round, &mut dice))
            .collect();
        for blow in mixed.blows {
            assert!(
                drawn.iter().any(|(drawn, _)| drawn == blow),
                "{}",
                blow.name()
            );
        }
        assert!(drawn.iter().all(|(_, hold)| (1_000..=6_000).contains(hold)));
        let again: Vec<_> = {
            let mut dice = Rng::new(3);
            (1..=400)
                .filter_map(|round| mixed.draw(round, &mut dice))
                .collect()
        };
        assert_eq!(drawn, again);
    }

    #[test]
    fn a_tour_meets_each_of_its_faults_once() {
        let tour = find("tour").unwrap();
        let mut dice = Rng::new(3);
        let rounds = (1..=tour.rounds).filter_map(|round| tour.draw(round, &mut dice));
        let blows: Vec<Blow> = rounds.map(|(blow, _)| blow).collect();
        assert_eq!(blows, tour.blows);
    }
}
