//! The fault scheduler: draws each fault, its time and its end from the seed, without inspecting node state.

use std::collections::BTreeMap;

use ultrakv_base::DebugUnwrap as _;

use crate::network::{LinkShape, NodeIndex, Us};
use crate::rng::Rng;

/// The interval between two scheduler ticks.
pub(super) const SCHEDULER_TICK_US: u64 = 40_000;
/// Long enough for a voter that receives nothing from the leader to start several elections.
const DEAF_US: u64 = 2_200_000;

/// A fault or operator action.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum SimAction {
    /// Sets the behaviour of all links.
    Shape(LinkShape),
    /// Replaces the current partition.
    Cut(CutKind),
    Heal,
    Pause(NodeIndex),
    Resume(NodeIndex),
    Crash {
        node_index: NodeIndex,
        is_reboot: bool,
    },
    Start(NodeIndex),
    LoseDisk(NodeIndex),
    RestartShard(NodeIndex),
    Join,
    Drain(NodeIndex),
    Undrain,
    Storm,
    /// Stages one slot plan of a burst of plans.
    Stage,
}

/// A kind of partition.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CutKind {
    OneWay,
    Bridge,
    Partition,
    Leader,
    /// The leader's messages do not reach one voter; the other direction works.
    Deaf,
}

/// The rates of faults.
#[derive(Clone, Copy, Debug)]
pub(super) struct FaultRates {
    /// The probability of a new fault at each tick, per million.
    pub(super) fault_ppm: u32,
    /// The probability, per million, that the node between both sides of a partition restarts.
    pub(super) bridge_restart_ppm: u32,
    /// Whether the only fault is a one-way cut from the leader to one voter.
    pub(super) is_deaf: bool,
    /// The probability, per million, that a node is suspended during a client's request.
    pub(super) sleep_ppm: u32,
}

/// Draws faults from the seed, and schedules their ends.
pub(super) struct FaultScheduler {
    rng: Rng,
    rates: FaultRates,
    due: BTreeMap<(Us, u64), SimAction>,
    serial: u64,
}

impl FaultScheduler {
    pub(super) const fn new(rng: Rng, rates: FaultRates) -> Self {
        Self {
            rng,
            rates,
            due: BTreeMap::new(),
            serial: 0,
        }
    }

    pub(super) const fn rates(&self) -> FaultRates {
        self.rates
    }

    pub(super) const fn rng(&mut self) -> &mut Rng {
        &mut self.rng
    }

    /// Schedules an action.
    pub(super) fn schedule(&mut self, at: Us, action: SimAction) {
        self.serial += 1;
        self.due.insert((at, self.serial), action);
    }

    /// Removes and returns the actions that are due.
    pub(super) fn due(&mut self, now: Us) -> Vec<SimAction> {
        let not_due = self.due.split_off(&(now.plus(1), 0));
        std::mem::replace(&mut self.due, not_due)
            .into_values()
            .collect()
    }

    /// Removes and returns all scheduled actions, at the end of a period of faults.
    pub(super) fn take_all(&mut self) -> Vec<SimAction> {
        std::mem::take(&mut self.due).into_values().collect()
    }

    /// Randomly decides whether to start a fault now, and draws it among the running nodes.
    pub(super) fn choose(&mut self, now: Us, running: &[NodeIndex]) -> Option<SimAction> {
        if !self.rng.bernoulli_ppm(self.rates.fault_ppm) {
            return None;
        }
        let node_index = self.rng.pick(running).copied()?;
        let short_us = self.rng.between(30_000, 400_000);
        let long_us = self.rng.between(300_000, 2_500_000);
        let end_us = if self.rng.bernoulli_ppm(400_000) {
            short_us
        } else {
            long_us
        };
        let end = now.plus(end_us);
        if self.rates.is_deaf {
            self.schedule(now.plus(DEAF_US), SimAction::Heal);
            return Some(SimAction::Cut(CutKind::Deaf));
        }
        let action = match self.rng.below(100) {
            0..=13 => {
                self.schedule(end, SimAction::Shape(LinkShape::calm()));
                SimAction::Shape(self.shape())
            }
            14..=31 => {
                self.schedule(end, SimAction::Heal);
                SimAction::Cut(match self.rng.below(10) {
                    0 | 1 => CutKind::OneWay,
                    9 => CutKind::Deaf,
                    2 | 3 => CutKind::Bridge,
                    4 | 5 => CutKind::Partition,
                    _ => CutKind::Leader,
                })
            }
            32..=47 => {
                self.schedule(end, SimAction::Resume(node_index));
                SimAction::Pause(node_index)
            }
            48..=61 => {
                self.schedule(end, SimAction::Start(node_index));
                let is_reboot = self.rng.bernoulli_ppm(400_000);
                SimAction::Crash {
                    node_index,
                    is_reboot,
                }
            }
            62..=64 => SimAction::LoseDisk(node_index),
            65..=74 => SimAction::RestartShard(node_index),
            75..=80 => SimAction::Join,
            81..=87 => SimAction::Drain(node_index),
            88..=91 => SimAction::Undrain,
            _ => SimAction::Storm,
        };
        Some(action)
    }

    fn shape(&mut self) -> LinkShape {
        let draw_ppm = |rng: &mut Rng, most| {
            if rng.bernoulli_ppm(500_000) {
                u32::try_from(rng.below(most)).debug_unwrap_or(0)
            } else {
                0
            }
        };
        LinkShape {
            delay_us_min: 100,
            delay_us_max: self.rng.between(500, 20_000),
            loss_ppm: draw_ppm(&mut self.rng, 250_000),
            duplicate_ppm: draw_ppm(&mut self.rng, 200_000),
            tail_ppm: draw_ppm(&mut self.rng, 100_000),
            tail_us_max: self.rng.between(50_000, 1_500_000),
        }
    }
}
