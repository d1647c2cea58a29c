//! A register that stands in for Raft: applies one valid change at a time, and notifies all nodes after a short delay.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use ultrakv_cluster_protocol::Epoch;
use ultrakv_cluster_protocol::replica::{Ownership, Proposal, SlotTarget, Urgency};
use ultrakv_wire::{Incarnation, NodeId};

use super::super::{EntryHost, LiveMembers, Proposer, SlotState, TenureCheck};

/// A tenure that the test grants and revokes.
pub(super) struct Cell(AtomicBool);

impl Cell {
    pub(super) const fn held() -> Self {
        Self(AtomicBool::new(true))
    }

    pub(super) fn set(&self, is_held: bool) {
        self.0.store(is_held, Ordering::SeqCst);
    }
}

impl TenureCheck for Cell {
    fn is_held(&self) -> bool {
        self.0.load(Ordering::SeqCst)
    }
}

#[derive(Default)]
struct State {
    slots: BTreeMap<u16, SlotState>,
    incarnations: BTreeMap<(NodeId, usize), Incarnation>,
    alive: BTreeSet<NodeId>,
    /// The channel to each entry host, which receives the updates in order, with its own delay.
    hosts: BTreeMap<NodeId, mpsc::UnboundedSender<(LiveMembers, Vec<SlotState>)>>,
}

pub(super) struct Register {
    state: Mutex<State>,
    changes: watch::Sender<u64>,
    /// The number of proposals that were allowed to wait because of client load.
    pub(super) waited: AtomicU64,
}

impl fmt::Debug for Register {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list()
            .entries(self.state.lock().slots.values())
            .finish()
    }
}

impl Register {
    pub(super) fn new(slots: &BTreeSet<u16>, targets: &[NodeId]) -> Self {
        let slot_state = |slot: &u16| SlotState {
            slot: *slot,
            ownership: Ownership {
                epoch: Epoch(0),
                founded: Epoch(0),
                in_sync: Vec::new(),
            },
            wish: SlotTarget::new(&targets.into(), |_| true),
        };
        Self {
            state: Mutex::new(State {
                slots: slots.iter().map(|slot| (*slot, slot_state(slot))).collect(),
                alive: targets.iter().copied().collect(),
                ..State::default()
            }),
            changes: watch::Sender::new(0),
            waited: AtomicU64::new(0),
        }
    }

    /// Sends all updates to a host from now on, and tracks its shards' incarnations. A new incarnation ends the previous one.
    pub(super) fn follow(self: &Arc<Self>, id: NodeId, host: EntryHost) {
        let (sender, mut receiver) = mpsc::unbounded_channel::<(LiveMembers, Vec<SlotState>)>();
        self.state.lock().hosts.insert(id, sender);
        let listener = host.clone();
        tokio::spawn(async move {
            let mut number = 0;
            while let Some((live_members, slot_states)) = receiver.recv().await {
                number += 1;
                tokio::time::sleep(Duration::from_millis(number % 3)).await;
                listener.set_live_members(live_members);
                listener.learn(slot_states);
            }
        });
        let register = Arc::clone(self);
        let mut incarnations = host.incarnations();
        tokio::spawn(async move {
            loop {
                let now: Vec<_> = incarnations.borrow_and_update().clone();
                for (shard, boot) in (0..).zip(now) {
                    if let Some(boot) = boot {
                        register.shard_start(shard, Incarnation { node: id, boot });
                    }
                }
                if incarnations.changed().await.is_err() {
                    return;
                }
            }
        });
    }

    /// Stops sending updates to a host.
    pub(super) fn forget(&self, id: NodeId) {
        self.state.lock().hosts.remove(&id);
    }

    fn shard_start(&self, shard: usize, incarnation: Incarnation) {
        let mut state = self.state.lock();
        let former = state
            .incarnations
            .insert((incarnation.node, shard), incarnation);
        if former == Some(incarnation) {
            return;
        }
        for slot_state in state.slots.values_mut() {
            let members = &mut slot_state.ownership.in_sync;
            if former.is_some_and(|former| members.contains(&former)) {
                members.retain(|member| Some(*member) != former);
                slot_state.ownership.epoch.0 += 1;
            }
        }
        self.broadcast(state);
    }

    /// Ends a node's tenure. It leaves every in-sync set, unless it is the set's last member.
    pub(super) fn node_down(&self, node: NodeId) {
        let mut state = self.state.lock();
        state.alive.remove(&node);
        for slot_state in state.slots.values_mut() {
            let members = &mut slot_state.ownership.in_sync;
            if members.len() > 1 && members.iter().any(|member| member.node == node) {
                members.retain(|member| member.node != node);
                slot_state.ownership.epoch.0 += 1;
            }
        }
        self.broadcast(state);
    }

    pub(super) fn node_up(&self, node: NodeId) {
        let mut state = self.state.lock();
        state.alive.insert(node);
        self.broadcast(state);
    }

    /// Replaces the slot plan.
    pub(super) fn plan(&self, targets: impl Fn(u16) -> Vec<NodeId>) {
        let mut state = self.state.lock();
        for (slot, slot_state) in &mut state.slots {
            slot_state.wish = SlotTarget::new(&targets(*slot).into(), |_| true);
        }
        self.broadcast(state);
    }

    fn decide(&self, slot: u16, change: impl FnOnce(&State, &mut Ownership) -> bool) {
        let mut state = self.state.lock();
        let Some(mut slot_state) = state.slots.get(&slot).cloned() else {
            return;
        };
        if change(&state, &mut slot_state.ownership) {
            slot_state.ownership.epoch.0 += 1;
            if slot_state.ownership.founded == Epoch(u64::MAX) {
                slot_state.ownership.founded = slot_state.ownership.epoch;
            }
            state.slots.insert(slot, slot_state);
        }
        self.broadcast(state);
    }

    /// Queues the complete state for every host.
    fn broadcast(&self, state: parking_lot::MutexGuard<'_, State>) {
        let slot_states: Vec<SlotState> = state.slots.values().cloned().collect();
        for (id, sender) in &state.hosts {
            let incarnations = state
                .incarnations
                .iter()
                .filter(|((node, _), _)| node == id);
            let live_members = LiveMembers {
                incarnations: incarnations
                    .map(|((_, shard), incarnation)| (*shard, incarnation.boot))
                    .collect(),
                alive: state.alive.clone(),
                retired: BTreeSet::new(),
            };
            let _ = sender.send((live_members, slot_states.clone()));
        }
        drop(state);
        self.changes.send_modify(|number| *number += 1);
    }

    pub(super) fn is_settled(&self) -> bool {
        let state = self.state.lock();
        state.slots.values().all(|slot_state| {
            let members = slot_state
                .ownership
                .in_sync
                .iter()
                .map(|member| member.node);
            let held: BTreeSet<NodeId> = members.clone().collect();
            let plan = &slot_state.wish.plan;
            members.clone().next() == plan.first().copied()
                && held == plan.iter().copied().collect()
        })
    }

    pub(super) fn slot_state(&self, slot: u16) -> SlotState {
        self.state.lock().slots[&slot].clone()
    }

    /// The incarnations of a node's shards.
    pub(super) fn incarnations(&self, node: NodeId) -> Vec<Incarnation> {
        let state = self.state.lock();
        let all = state.incarnations.values().copied();
        all.filter(|incarnation| incarnation.node == node).collect()
    }

    pub(super) fn slots(&self) -> Vec<u16> {
        self.state.lock().slots.keys().copied().collect()
    }

    /// Waits until `holds` returns true for this register, the tests' stand-in for Raft.
    pub(super) async fn until(&self, holds: impl Fn(&Self) -> bool) {
        let mut changes = self.changes.subscribe();
        while !holds(self) {
            changes.changed().await.unwrap();
        }
    }
}

/// One node's proposer to the register, the tests' stand-in for Raft.
pub(super) struct RegisterProposer(pub(super) Arc<Register>);

impl Proposer for RegisterProposer {
    fn propose_slot(&self, slot: u16, proposal: Proposal, haste: Urgency) -> bool {
        let register = Arc::clone(&self.0);
        let waits = u64::from(haste < Urgency::Now);
        register.waited.fetch_add(waits, Ordering::SeqCst);
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(2)).await;
            register.decide(slot, |state, ownership| {
                let is_known = |member: &Incarnation| {
                    ownership.in_sync.contains(member)
                        || state.alive.contains(&member.node)
                            && state
                                .incarnations
                                .values()
                                .any(|incarnation| incarnation == member)
                };
                let is_valid = ownership.epoch == proposal.epoch
                    && !proposal.in_sync.is_empty()
                    && proposal.in_sync.iter().all(is_known);
                if is_valid {
                    ownership.in_sync.clone_from(&proposal.in_sync);
                }
                is_valid
            });
        });
        true
    }

    fn claim_slot(&self, slot: u16, epoch: Epoch, member: Incarnation) {
        let register = Arc::clone(&self.0);
        tokio::spawn(async move {
            tokio::time::sleep(Duration::from_millis(2)).await;
            register.decide(slot, |state, ownership| {
                let is_known = state
                    .incarnations
                    .values()
                    .any(|incarnation| *incarnation == member);
                let is_valid = ownership.epoch == epoch && ownership.in_sync.is_empty() && is_known;
                if is_valid {
                    ownership.in_sync = vec![member];
                    ownership.founded = Epoch(u64::MAX); // A placeholder that `decide` replaces with the new epoch.
                }
                is_valid
            });
        });
    }
}
