//! Background work of nodes and the leader: registering incarnations, sending due requests, moving slots and marking nodes down.
//!
//! Each pass works from the current state, so lost work is repeated.

use std::collections::BTreeSet;
use std::sync::Arc;

use ultrakv_cluster::metadata::{Command, MemberState, SlotClaim};
use ultrakv_cluster::placement::{self, PlanNode, Share, Targets};
use ultrakv_cluster::{Incarnation, NodeId};

use super::bug::Bug;
use super::movement::{Step, next_step};
use super::process::{Process, Setup, StepContext};
use super::table::{self, Table, incarnation_of, shard_boot};

/// How long the leader waits before it declares a node down, with the `DownEarly` bug.
const EARLY_DOWN_US: u64 = 120_000;

impl Process {
    /// Runs the background work that every simulated node does.
    pub(super) fn serve(&mut self, context: &mut StepContext) {
        if let Some(command) = self.registration_command(context.now_us) {
            self.propose(Arc::new(command), context);
        }
        if !self.is_known() {
            return;
        }
        let is_listed = self.table.shard(self.incarnation.node) == Some(self.shard);
        for slot in 0..self.setup.slots {
            let Some(ownership) = self.table.ownership(slot).cloned() else {
                continue;
            };
            let target = self.table.target(slot);
            let is_alive = |node| self.table.is_member_alive(node);
            let claim = SlotClaim {
                slot,
                epoch: ownership.epoch,
                member: self.shard,
            };
            let view = self.table.view().filter(|_| ownership.in_sync.is_empty());
            if is_listed && view.is_some_and(|view| view.may_restore(slot, self.incarnation.node)) {
                self.propose(Arc::new(Command::SlotRestore(claim)), context);
                continue;
            }
            let step = next_step(self.shard, is_listed, &ownership, &target, is_alive);
            let planned = self
                .table
                .view()
                .and_then(|view| view.slots().planned_replicas(slot, view.members()));
            // Not always, so that empty slots are also copied, as under load.
            if planned.is_some_and(|it| it != ownership.in_sync) && self.rng.below(2) == 0 {
                self.move_if_empty(slot, context);
            }
            match step {
                Some(Step::Claim) => self.propose(Arc::new(Command::SlotClaim(claim)), context),
                Some(Step::Event(event)) => self.queue_event(slot, event),
                None => {}
            }
        }
    }

    /// Returns the next command that registers this incarnation in the metadata, or `None` if it is fully registered.
    fn registration_command(&self, now_us: u64) -> Option<Command> {
        let incarnation = self.incarnation;
        let Some(member) = self.table.member(incarnation.node) else {
            let is_founded = self.table.is_founded();
            return Some(if is_founded {
                table::join(incarnation)
            } else {
                table::found()
            });
        };
        if member.state == MemberState::Left {
            return None;
        }
        if member.boot != incarnation.boot {
            return Some(table::start(incarnation, member.boot));
        }
        if self.log.is_some() && self.table.view()?.entry_log(incarnation.node).is_none() {
            return Some(table::set_log(incarnation));
        }
        if shard_boot(member) != Some(self.shard.boot) {
            return Some(table::start_shard(incarnation, self.shard.boot));
        }
        let is_back = member.state == MemberState::Down && !self.holder.is_held(now_us);
        if member.state == MemberState::Joining || is_back {
            return Some(table::become_state(
                incarnation.node,
                member,
                MemberState::Up,
            ));
        }
        None
    }

    /// Runs the leader's background work, other than granting tenures.
    pub(super) fn lead(&mut self, context: &mut StepContext) {
        let mut commands = self.down_commands(context.now_us);
        if self.granting.is_none() {
            return;
        }
        commands.extend(self.leave_commands());
        commands.extend(self.plan());
        for command in commands {
            self.propose(Arc::new(command), context);
        }
    }

    fn down_commands(&mut self, now_us: u64) -> Vec<Command> {
        let table = &self.table;
        let Some(granting) = &mut self.granting else {
            return Vec::new();
        };
        let incarnations = table
            .members()
            .map(|(node, member)| incarnation_of(node, member));
        let alive: Vec<Incarnation> = incarnations
            .filter(|incarnation| table.is_alive(*incarnation))
            .collect();
        let overdue: Vec<Incarnation> = if self.setup.has(Bug::DownEarly) {
            let last_requests = &granting.last_requests;
            let is_late = |incarnation: &Incarnation| {
                let last_request_us = last_requests.get(incarnation);
                last_request_us.is_some_and(|last_request_us| {
                    now_us.saturating_sub(*last_request_us) > EARLY_DOWN_US
                })
            };
            alive.into_iter().filter(is_late).collect()
        } else {
            let mut overdue = granting.grantor.overdue(alive, now_us);
            let grantor = &mut granting.grantor;
            overdue.retain(|incarnation| {
                !grantor.is_barred(*incarnation)
                    && grantor.declare_down(*incarnation, now_us).is_ok()
            });
            overdue
        };
        let down = overdue.into_iter().filter_map(|incarnation| {
            let changed_index = table.member(incarnation.node)?.changed_index;
            Some(Command::node_down(incarnation, changed_index))
        });
        down.collect()
    }

    /// Returns the commands that remove drained nodes which hold nothing any more.
    fn leave_commands(&self) -> Vec<Command> {
        let slots = 0..self.setup.slots;
        let holds = |node: NodeId| {
            slots.clone().any(|slot| {
                let ownership = self.table.ownership(slot);
                let mut members = ownership.into_iter().flat_map(|record| &record.in_sync);
                members.any(|member| member.node == node)
                    || self.table.targets(slot).contains(&node)
                    || self.table.view().is_some_and(|view| view.awaits_log(node))
            })
        };
        let is_only = |node: NodeId| {
            slots.clone().any(|slot| {
                let ownership = self.table.ownership(slot);
                ownership.is_some_and(|record| {
                    record.in_sync.len() == 1 && record.in_sync.iter().all(|it| it.node == node)
                })
            })
        };
        let incarnations = self.table.members().filter_map(|(node, member)| {
            let is_drained =
                member.state == MemberState::Draining && self.may_leave(node) && !holds(node);
            let is_removed_by_bug = self.setup.has(Bug::SoleClaimed)
                && member.state == MemberState::Down
                && is_only(node);
            (is_drained || is_removed_by_bug).then_some(incarnation_of(node, member))
        });
        incarnations.map(Command::member_leave).collect()
    }

    /// Returns a new plan if the set of nodes that should hold slots has changed.
    fn plan(&self) -> Option<Command> {
        let present: BTreeSet<NodeId> = self.table.planned().iter().copied().collect();
        let wanted = wanted_nodes(&self.table, &present);
        let is_first = present.is_empty() && wanted.len() < usize::from(self.setup.founders);
        if wanted == present || wanted.is_empty() || is_first {
            return None;
        }
        let nodes: Vec<NodeId> = wanted.into_iter().collect();
        let targets = targets_for(&self.table, &nodes, &self.setup)?;
        Some(table::stage(self.table.plan(), &nodes, &targets))
    }
}

/// Returns the nodes that should hold slots: those that are up, and those in the current plan that are not draining or gone.
fn wanted_nodes(table: &Table, present: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    let members = table.members().filter(|(node, member)| match member.state {
        MemberState::Up => true,
        MemberState::Joining | MemberState::Down => present.contains(node),
        MemberState::Draining | MemberState::Left => false,
    });
    members.map(|(node, _)| node).collect()
}

/// Returns the planner's targets of every slot for these nodes; `None` while no node can take slots.
pub(super) fn targets_for(
    table: &Table,
    nodes: &[NodeId],
    setup: &Setup,
) -> Option<Vec<Vec<NodeId>>> {
    let is_up = |node: &NodeId| {
        let member = table.member(*node);
        member.is_some_and(|member| member.state == MemberState::Up)
    };
    let planned = |node: &NodeId| PlanNode {
        node: *node,
        capacity_bytes: 1,
        zone: String::new(),
        share: if is_up(node) {
            Share::Full
        } else {
            Share::Present
        },
    };
    let nodes: Vec<PlanNode> = nodes.iter().map(planned).collect();
    let present: Vec<Targets> = (0..setup.slots)
        .map(|slot| table.targets(slot).into())
        .collect();
    let plan = placement::plan(&nodes, setup.copies, &present).ok()?;
    let targets = plan.iter().map(|targets| targets.to_vec());
    Some(targets.collect())
}
