//! Applies faults and operator actions to the simulated world.
//!
//! Faults stay within what the cluster guarantees to survive: no crash removes the last copy of anything, and a majority of
//! voters always keeps its disks.

use std::collections::BTreeSet;
use std::sync::Arc;

use ultrakv_base::{to_u64, to_usize};
use ultrakv_cluster::entry::Ownership;
use ultrakv_cluster::metadata::{Command, MemberState};
use ultrakv_cluster::{Incarnation, NodeId};

use super::background::targets_for;
use super::coverage::CoverageEvent;
use super::messages::{Msg, index_of, node_at};
use super::scheduler::{CutKind, SimAction};
use super::table::{self, Table, become_state, incarnation_of};
use super::world::World;
use crate::network::NodeIndex;

/// The number of slot plans in a burst of plans, and the time between them.
const STORM_PLANS: u64 = 8;
const STORM_US: u64 = 60_000;
/// The share of faults that do not wait for the repair of the previous one, per million.
const OVERLAP_PPM: u32 = 250_000;

impl World {
    /// One scheduler tick: runs the actions that are due, and may start a new fault.
    pub(super) fn run_scheduler(&mut self) {
        let now = self.net.now();
        for action in self.scheduler.due(now) {
            self.apply_action(action);
        }
        self.remove_departed();
        if self.is_calm {
            return;
        }
        self.maybe_cut_power();
        let running = self.running();
        if let Some(action) = self.scheduler.choose(now, &running) {
            self.apply_action(action);
        }
    }

    pub(super) fn apply_action(&mut self, action: SimAction) {
        let now = self.net.now();
        self.trace.line(now, None, || format!("{action:?}"));
        match action {
            SimAction::Shape(shape) => {
                self.coverage
                    .add(CoverageEvent::Tail, u64::from(shape.tail_ppm > 0));
                self.net.set_shape(shape);
            }
            SimAction::Cut(kind) => self.cut(kind),
            SimAction::Heal => self.heal(),
            SimAction::Pause(node_index) => {
                if self.process(node_index).is_some() {
                    self.coverage.record(CoverageEvent::Pause);
                    self.stop(node_index);
                }
            }
            SimAction::Resume(node_index) => self.resume(node_index),
            SimAction::Crash {
                node_index,
                is_reboot,
            } => self.crash(node_index, is_reboot),
            SimAction::Start(node_index) => self.start(node_index),
            SimAction::LoseDisk(node_index) => self.lose_disk(node_index),
            SimAction::RestartShard(node_index) => {
                if self.process(node_index).is_some() && self.may_lose(node_index) {
                    self.coverage.record(CoverageEvent::ShardRestart);
                    self.restart_shard(node_index);
                }
            }
            SimAction::Join => {
                if let Some(node_index) = self.spare() {
                    self.start(node_index);
                }
            }
            SimAction::Drain(node_index) => self.drain(node_index),
            SimAction::Undrain => self.undrain(),
            SimAction::Storm => {
                for number in 0..STORM_PLANS {
                    let at = now.plus(number * STORM_US);
                    self.scheduler.schedule(at, SimAction::Stage);
                }
            }
            SimAction::Stage => self.stage(),
        }
    }

    fn cut(&mut self, kind: CutKind) {
        self.heal();
        let mut indexes = self.running();
        let leader = self.leader();
        let rng = self.scheduler.rng();
        // Shuffles by swapping each node with a random one.
        for at in 0..indexes.len() {
            let with = rng.below(to_u64(indexes.len()));
            indexes.swap(at, to_usize(with));
        }
        let half = indexes.len() / 2;
        let (left, right) = indexes.split_at(half);
        match (kind, indexes.as_slice()) {
            (CutKind::OneWay, [from, to, ..]) => self.net.cut(*from, *to),
            (CutKind::Partition, [_, _, ..]) => {
                for (left, right) in pairs(left, right) {
                    self.net.cut(left, right);
                    self.net.cut(right, left);
                }
            }
            (CutKind::Bridge, [middle, others @ ..]) if others.len() >= 2 => {
                let (left, right) = others.split_at(others.len() / 2);
                for (left, right) in pairs(left, right) {
                    self.net.cut(left, right);
                    self.net.cut(right, left);
                }
                self.restart_bridge(*middle);
            }
            (CutKind::Deaf, _) => {
                let voters = indexes
                    .iter()
                    .filter(|node_index| **node_index < self.setup.voters);
                let others = voters
                    .copied()
                    .filter(|node_index| Some(*node_index) != leader);
                let mut others = others.collect::<Vec<_>>().into_iter();
                if let (Some(leader), Some(deaf), Some(between)) =
                    (leader, others.next(), others.next())
                {
                    self.net.cut(leader, deaf);
                    self.restart_bridge(between);
                }
            }
            (CutKind::Leader, _) => {
                if let Some(leader) = leader {
                    for node_index in &indexes {
                        self.net.cut(leader, *node_index);
                        self.net.cut(*node_index, leader);
                    }
                }
            }
            _ => return,
        }
        self.cut = Some((kind, self.net.counts().cut));
    }

    /// Sometimes restarts the node between both sides, so that it loses its volatile state.
    fn restart_bridge(&mut self, middle: NodeIndex) {
        let now = self.net.now();
        let ppm = self.scheduler.rates().bridge_restart_ppm;
        let rng = self.scheduler.rng();
        let after_us = rng.between(700_000, 1_500_000);
        let for_us = rng.between(5_000, 60_000);
        if rng.bernoulli_ppm(ppm) {
            let at = now.plus(after_us);
            let crash = SimAction::Crash {
                node_index: middle,
                is_reboot: false,
            };
            self.scheduler.schedule(at, crash);
            self.scheduler
                .schedule(at.plus(for_us), SimAction::Start(middle));
        }
    }

    fn heal(&mut self) {
        if let Some((kind, before)) = self.cut.take()
            && self.net.counts().cut > before
        {
            self.coverage.record(match kind {
                CutKind::OneWay | CutKind::Deaf => CoverageEvent::OneWay,
                CutKind::Bridge => CoverageEvent::Bridge,
                CutKind::Partition => CoverageEvent::Partition,
                CutKind::Leader => CoverageEvent::LeaderIsolated,
            });
        }
        self.net.heal_all();
    }

    fn crash(&mut self, node_index: NodeIndex, is_reboot: bool) {
        if self.process(node_index).is_none() || !self.may_lose(node_index) {
            return;
        }
        self.end(node_index);
        let mut rng = self.rng.fork();
        if is_reboot && let Some(host) = self.host_mut(node_index) {
            host.clock = host.clock.reboot(&mut rng);
        }
        self.coverage.record(if is_reboot {
            CoverageEvent::Reboot
        } else {
            CoverageEvent::Crash
        });
    }

    /// Retires a machine permanently, and schedules a spare to replace it.
    fn lose_disk(&mut self, node_index: NodeIndex) {
        let is_voter = node_index < self.setup.voters;
        let mut voter_hosts = (0..self.setup.voters).filter_map(|voter| self.host(voter));
        let is_one_gone = voter_hosts.any(|host| host.is_retired);
        if self.process(node_index).is_none()
            || is_voter && is_one_gone
            || self.spare().is_none()
            || !self.may_lose(node_index)
        {
            return;
        }
        self.retire(node_index);
        self.coverage.record(CoverageEvent::DiskLost);
        let at = self.net.now().plus(300_000);
        self.scheduler.schedule(at, SimAction::Join);
    }

    fn retire(&mut self, node_index: NodeIndex) {
        self.end(node_index);
        if let Some(host) = self.host_mut(node_index) {
            host.is_retired = true;
            host.disk = None;
        }
        self.nodes.retain(|node| *node != node_index);
    }

    fn spare(&self) -> Option<NodeIndex> {
        let mut spares = (0_u8..).zip(&self.hosts);
        let spare = spares.find(|(_, host)| !host.was_started && !host.is_retired);
        spare.map(|(node_index, _)| node_index)
    }

    /// Whether every slot keeps a live member without this node, whichever pending log entries commit. Most faults also wait until
    /// the previous one is repaired; the others only need one surviving member.
    fn may_lose(&mut self, node_index: NodeIndex) -> bool {
        let may_overlap = self.scheduler.rng().bernoulli_ppm(OVERLAP_PPM);
        let keeps_all =
            |record: &Ownership| record.in_sync.iter().all(|it| self.is_shard_running(*it));
        let is_survivor = |member: &Incarnation| {
            index_of(member.node).is_some_and(|other| {
                let host = self.host(other);
                other != node_index
                    && self.is_shard_running(*member)
                    && host.is_some_and(|host| !host.is_suspended())
            })
        };
        let keeps = |table: &Table| {
            (0..self.setup.slots).all(|slot| {
                let record = table.ownership(slot);
                record.is_none_or(|record| {
                    record.in_sync.is_empty()
                        || record.in_sync.iter().any(is_survivor)
                            && (may_overlap || keeps_all(record))
                })
            })
        };
        self.possible_states().iter().all(keeps)
    }

    /// Sends an operator's command to the leader; without a leader it is dropped.
    pub(super) fn operate(&mut self, command: Command) {
        if let Some(leader) = self.leader() {
            self.deliver(leader, None, Msg::Command(Arc::new(command)));
        }
    }

    fn drain(&mut self, node_index: NodeIndex) {
        let members = self.reference.members();
        let staying = members
            .filter(|(_, member)| member.state == MemberState::Up)
            .count();
        let Some(member) = self.reference.member(node_at(node_index)) else {
            return;
        };
        if member.state == MemberState::Up && staying > 3 {
            let command = become_state(node_at(node_index), member, MemberState::Draining);
            self.operate(command);
        }
    }

    /// Cancels the drain of a voter; other drained nodes leave.
    pub(super) fn undrain(&mut self) {
        let voters = self.setup.voters;
        let mut draining = self.reference.members().filter(|(node, member)| {
            let is_voter = index_of(*node).is_some_and(|node_index| node_index < voters);
            member.state == MemberState::Draining && is_voter
        });
        let first = draining.next();
        let command = first.map(|(node, member)| become_state(node, member, MemberState::Up));
        drop(draining);
        if let Some(command) = command {
            self.operate(command);
        }
    }

    /// Stages the first slot plan as an operator would, since the leader waits for all founding nodes and one may have been lost.
    pub(super) fn force_first_plan(&mut self) {
        let members = self.reference.members();
        let up = members.filter(|(_, member)| member.state == MemberState::Up);
        let nodes: Vec<NodeId> = up.map(|(node, _)| node).collect();
        if self.reference.planned().is_empty()
            && let Some(targets) = targets_for(&self.reference, &nodes, &self.setup)
        {
            self.operate(table::stage(self.reference.plan(), &nodes, &targets));
        }
    }

    /// Stages a different slot plan for the same nodes.
    fn stage(&mut self) {
        let nodes = self.reference.planned().to_vec();
        let rng = self.scheduler.rng();
        let slots = 0..self.setup.slots;
        let targets = slots.map(|slot| {
            let mut targets: Vec<NodeId> = self.reference.targets(slot).to_vec();
            let others = nodes.iter().filter(|node| !targets.contains(node)).copied();
            let others: Vec<NodeId> = others.collect();
            if let (Some(new), Some(last)) = (rng.pick(&others), targets.last_mut())
                && rng.bernoulli_ppm(400_000)
            {
                *last = *new;
            }
            let shift = to_usize(rng.below(3));
            if !targets.is_empty() {
                let shift = shift % targets.len();
                targets.rotate_left(shift);
            }
            targets
        });
        let targets: Vec<Vec<NodeId>> = targets.collect();
        if !nodes.is_empty() {
            self.coverage.record(CoverageEvent::Storm);
            let plan = self.reference.plan();
            self.operate(table::stage(plan, &nodes, &targets));
        }
    }

    /// Retires members that have left, and removes members whose machines are lost, as an operator would.
    fn remove_departed(&mut self) {
        let left = self.processes().filter(|process| {
            let member = process.table.member(process.incarnation.node);
            member.is_some_and(|member| {
                member.state == MemberState::Left && member.boot == process.incarnation.boot
            })
        });
        let left: Vec<NodeIndex> = left.map(|process| process.node_index).collect();
        for node_index in left {
            self.retire(node_index);
        }
        let retired: BTreeSet<NodeId> = (0_u8..)
            .zip(&self.hosts)
            .filter(|(_, host)| host.is_retired)
            .map(|(node_index, _)| node_at(node_index))
            .collect();
        let lost = self.reference.members().find_map(|(node, member)| {
            let is_lost = member.state == MemberState::Down && retired.contains(&node);
            is_lost.then_some(incarnation_of(node, member))
        });
        if let Some(incarnation) = lost {
            self.operate(Command::member_leave(incarnation));
        }
    }

    /// Ends every fault.
    pub(super) fn end_faults(&mut self) {
        self.is_calm = true;
        self.heal();
        self.net.set_shape(crate::network::LinkShape::calm());
        for action in self.scheduler.take_all() {
            if action == SimAction::Join {
                self.apply_action(action);
            }
        }
        for node_index in (0_u8..).take(self.hosts.len()) {
            self.resume(node_index);
            if self.host(node_index).is_some_and(|host| host.was_started) {
                self.start(node_index);
            }
        }
    }
}

fn pairs<'a>(
    left: &'a [NodeIndex],
    right: &'a [NodeIndex],
) -> impl Iterator<Item = (NodeIndex, NodeIndex)> + 'a {
    left.iter()
        .flat_map(move |one| right.iter().map(move |other| (*one, *other)))
}
