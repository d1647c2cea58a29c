//! The replicated metadata, as applied by one node or by the reference copy: the real state machine, with queries and command
//! builders.

use std::sync::Arc;

use ultrakv_actors::BootId;
use ultrakv_cluster::entry::{Ownership, SlotTarget};
use ultrakv_cluster::metadata::{
    Addresses, COMMANDS_VERSION, ClusterId, Command, Done, EntryLogState, Found, MemberCapacity,
    MemberJoin, MemberRecord, MemberStart, MemberState, Outcome, SlotsStage, State, VersionRange,
    View,
};
use ultrakv_cluster::{Incarnation, NodeId};

/// The one shard of a simulated node.
const SHARD: u16 = 0;

/// The members and slots after applying a prefix of the Raft log.
pub(super) struct Table {
    state: State,
    view: Option<View>,
    /// The nodes that the current slot plan was made for.
    planned: Vec<NodeId>,
}

impl Clone for Table {
    fn clone(&self) -> Self {
        let view = self.state.view();
        Self {
            state: State::resume(view.clone()),
            view: Some(view),
            planned: self.planned.clone(),
        }
    }
}

impl Table {
    pub(super) fn new() -> Self {
        let state = State::new();
        Self {
            view: Some(state.view()),
            state,
            planned: Vec::new(),
        }
    }

    /// Applies a command, and returns whether it changed anything.
    pub(super) fn apply(&mut self, index: u64, command: &Command) -> bool {
        // Drops the view first: while it shares the state, a change would copy all of it.
        self.view = None;
        let outcome = self.state.apply(index, command);
        self.view = Some(self.state.view());
        let is_changed = matches!(outcome, Outcome::Applied(Done::Set | Done::Slot(_)));
        if is_changed && let Command::SlotsStage(stage) = command {
            self.planned.clone_from(&stage.nodes);
        }
        is_changed
    }

    pub(super) const fn view(&self) -> Option<&View> {
        self.view.as_ref()
    }

    pub(super) fn is_founded(&self) -> bool {
        self.view
            .as_ref()
            .is_some_and(|view| view.cluster().is_some())
    }

    pub(super) fn member(&self, node: NodeId) -> Option<&MemberRecord> {
        self.view.as_ref()?.members().get(node)
    }

    pub(super) fn members(&self) -> impl Iterator<Item = (NodeId, &MemberRecord)> {
        self.view.iter().flat_map(|view| view.members().iter())
    }

    pub(super) fn ownership(&self, slot: u16) -> Option<&Ownership> {
        let record = self.view.as_ref()?.slots().get(slot)?;
        Some(&record.ownership)
    }

    pub(super) fn targets(&self, slot: u16) -> &[NodeId] {
        let slots = self.view.as_ref().map(View::slots);
        let record = slots.and_then(|slots| slots.get(slot));
        record.map_or(&[], |record| &record.targets)
    }

    /// The target placement of a slot, derived from the metadata as the product does.
    pub(super) fn target(&self, slot: u16) -> SlotTarget {
        let slots = self.view.as_ref().map(View::slots);
        let Some(record) = slots.and_then(|slots| slots.get(slot)) else {
            return SlotTarget::default();
        };
        SlotTarget::new(&record.targets, |node| {
            let member = self.member(*node);
            member.is_some_and(|member| member.state == MemberState::Up)
        })
    }

    pub(super) fn plan(&self) -> u64 {
        self.view.as_ref().map_or(0, |view| view.slots().plan())
    }

    pub(super) fn planned(&self) -> &[NodeId] {
        &self.planned
    }

    /// Returns the log index of an incarnation's last state change, if it may be granted a tenure.
    pub(super) fn alive_since(&self, incarnation: Incarnation) -> Option<u64> {
        let member = self.member(incarnation.node)?;
        let is_alive = member.boot == incarnation.boot && member.state.is_alive();
        is_alive.then_some(member.changed_index)
    }

    /// Whether an incarnation may be granted a tenure.
    pub(super) fn is_alive(&self, incarnation: Incarnation) -> bool {
        self.alive_since(incarnation).is_some()
    }

    /// Whether a node is joining, up or draining.
    pub(super) fn is_member_alive(&self, node: NodeId) -> bool {
        self.member(node)
            .is_some_and(|member| member.state.is_alive())
    }

    /// The incarnation of a node's shard, if the node may hold slots.
    pub(super) fn shard(&self, node: NodeId) -> Option<Incarnation> {
        let member = self.member(node)?;
        let boot = shard_boot(member).filter(|_| member.state.is_alive())?;
        Some(Incarnation { node, boot })
    }

    /// Whether two tables have the same state.
    pub(super) fn is_same(&self, other: &Self, slots: u16) -> bool {
        let [one, two] = [self, other].map(|table| table.view.as_ref().map(View::revision));
        one == two
            && self.members().eq(other.members())
            && (0..slots).all(|slot| {
                self.ownership(slot) == other.ownership(slot)
                    && self.targets(slot) == other.targets(slot)
            })
    }
}

/// The boot id of a member's shard.
pub(super) fn shard_boot(member: &MemberRecord) -> Option<BootId> {
    member.shards.get(&SHARD).copied()
}

/// A member's current incarnation.
pub(super) const fn incarnation_of(node: NodeId, member: &MemberRecord) -> Incarnation {
    Incarnation {
        node,
        boot: member.boot,
    }
}

pub(super) const fn found() -> Command {
    Command::Found(Found {
        cluster: ClusterId(1),
        version: COMMANDS_VERSION,
        directory_bytes_max: 1 << 20,
        at_unix_ms: 1,
    })
}

fn member_join(incarnation: Incarnation) -> MemberJoin {
    MemberJoin {
        node: incarnation.node,
        disk: 1,
        boot: incarnation.boot,
        name: format!("node-{}", incarnation.node.to_u128()),
        binary: "simulated".to_owned(),
        versions: VersionRange {
            min: 1,
            max: COMMANDS_VERSION,
        },
        addresses: Addresses::default(),
        capacity: MemberCapacity {
            shards: 1,
            bytes_max: 1 << 30,
            tokens_max: None,
        },
        zone: String::new(),
        at_unix_ms: 1,
    }
}

pub(super) fn join(incarnation: Incarnation) -> Command {
    Command::MemberJoin(member_join(incarnation))
}

pub(super) fn start(incarnation: Incarnation, replaces: BootId) -> Command {
    let member_join = member_join(incarnation);
    Command::MemberStart(MemberStart {
        about: member_join,
        replaces,
    })
}

pub(super) const fn start_shard(incarnation: Incarnation, boot: BootId) -> Command {
    let shard = SHARD;
    Command::shard_start(incarnation, shard, boot)
}

pub(super) const fn set_log(incarnation: Incarnation) -> Command {
    let state = Some(EntryLogState {
        id: incarnation.boot,
        is_failing: false,
    });
    Command::entry_log_set(incarnation, state)
}

pub(super) fn become_state(node: NodeId, member: &MemberRecord, to: MemberState) -> Command {
    Command::member_state(incarnation_of(node, member), member.state, to)
}

/// Builds the command that stages the targets of the slots from 0 on. `nodes` are all nodes of the plan, even those without slots.
pub(super) fn stage(plan: u64, nodes: &[NodeId], lists: &[Vec<NodeId>]) -> Command {
    let width = lists.iter().map(Vec::len).max().unwrap_or(0);
    let position = |node: &NodeId| nodes.iter().position(|other| other == node);
    let number = |node| position(node).and_then(|position| u8::try_from(position).ok());
    let map = lists.iter().flat_map(|list| {
        let numbers = list.iter().map(number).chain(std::iter::repeat(None));
        numbers.take(width).map(|number| number.unwrap_or(u8::MAX))
    });
    Command::SlotsStage(SlotsStage {
        plan,
        first: 0,
        width: u8::try_from(width).unwrap_or(u8::MAX),
        map: map.collect(),
        nodes: nodes.to_vec(),
    })
}

/// A command that several logs share.
pub(super) type Shared = Arc<Command>;
