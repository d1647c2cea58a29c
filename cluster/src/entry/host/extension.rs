//! The shard extension: holds the replicas of one shard's slots, for one incarnation of the shard.
//!
//! Everything runs within the shard's step, so nothing here waits. Requests and replication messages arrive in batches, and
//! responses and outgoing messages are sent at the end of the step.

pub(super) mod count;
mod disk;
pub(super) mod export;
mod moves;
mod purge;
pub(super) mod scan;
#[cfg(test)]
mod tests;
pub(super) mod window;

use std::any::Any;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::vec::IntoIter;

use metrics::counter;
use tokio::sync::oneshot;
use ultrakv_actors::{
    BootId, DomainTag, ExtensionContext, ExtensionMessage, ExtensionPermit, ShardExtension,
};
use ultrakv_base::to_u64;
use ultrakv_cache::{EntryBox, Now, near};
use ultrakv_cluster_protocol::Epoch;
use ultrakv_cluster_protocol::replica::{
    CopyEntry, Effect, Event, Key, Message, Ownership, PeerCapacities, ProposalReason, Replica,
    SlotResponse, SlotTarget, World, is_giving_up, urgency,
};
use ultrakv_wire::Incarnation;

use self::moves::Moves;
use super::Shared;
use super::cut::Cuts;
use super::log::WaiterKind;
use super::pace::Pace;
use super::replicas::Replicas;
use super::replication_message::ReplicationMessage;
use super::replies::{Caller, PendingReplies};
use super::round_robin::next_slots;
use super::slot_states::LiveMembers;
use super::store::BoxStore;
use super::sweep::Sweep;
use super::telemetry::{PROPOSALS, ReplicaMetrics, label};
use super::tenure::SlotTenure;

/// Slot updates applied per shard step, so that a failover does not stall block reads. A replica that becomes owner notifies all
/// others, which takes some microseconds, and a node failure updates thousands of slots.
const SLOT_UPDATES_MAX: usize = 128;

/// Replication messages processed per step. The rest of a frame waits for the next step.
const MESSAGES_MAX: usize = 256;

/// Replicas ticked per step. A tick takes about a microsecond, and the others are ticked in later steps.
const TICKS_MAX: usize = 512;

/// Boxes (partitions of entries) with expired entries that are checked per step.
const DUE_MAX: usize = 1_024;

/// The interval between cleanups of pending replies whose callers have gone.
const CLEANUP_MS: u64 = 250;

/// A message to the shard extension.
pub(super) enum ExtensionMsg {
    /// Entry requests: a single one, or those of a pipeline window.
    Window(window::Window, Caller),
    /// A client's request to list entry names.
    Scan(scan::Scan, oneshot::Sender<scan::Names>),
    /// A client's request to count the entries of these keys' domains.
    Count(Vec<Key>, oneshot::Sender<count::EntryCounts>),
    /// Replication messages from a peer.
    Replication(Vec<ReplicationMessage>),
    /// A backup's request.
    Export(export::Export),
    /// A domain was purged, so its entries are to be dropped.
    Retire {
        tag: DomainTag,
        reply: oneshot::Sender<u64>,
    },
    /// A domain was cleared, so its cached entries are to be dropped.
    DropCached(DomainTag, oneshot::Sender<u64>),
    /// The node stops, and is about to sync its entry log for the last time.
    Close(oneshot::Sender<()>),
}

/// The replicas in one incarnation of a shard.
pub(super) struct EntryShard {
    shared: Arc<Shared>,
    shard: usize,
    me: Incarnation,
    live_members: Arc<LiveMembers>,
    /// Slots with updates that have not been applied yet.
    updated_slots: BTreeSet<u16>,
    /// The number of slots that this shard serves, and the slots for which that may have changed since.
    served: usize,
    maybe_served: Vec<u16>,
    /// Replication messages from peers that have not been processed yet, in order.
    inbox: VecDeque<(IntoIter<ReplicationMessage>, ExtensionPermit)>,
    replicas: Replicas,
    pending_replies: PendingReplies,
    /// Replicas that need ticks, and where the last step stopped.
    needs_tick: BTreeSet<u16>,
    ticked: Option<u16>,
    /// Owned slots whose commit point has advanced since it was last sent.
    newly_committed: Vec<u16>,
    moves: Moves,
    pace: Pace,
    /// The bytes that the prepared entries of all slots will be charged.
    reserved_bytes: u64,
    peer_capacities: PeerCapacities,
    empty_target: SlotTarget,
    outbox: BTreeMap<Incarnation, Vec<ReplicationMessage>>,
    sweeps: Vec<Sweep>,
    /// Retired domains, and how many entries of each this incarnation has dropped.
    swept: BTreeMap<DomainTag, u64>,
    effects: Vec<Effect>,
    cleaned_at: Now,
    meters: ReplicaMetrics,
    logging: disk::Logging,
    cuts: Cuts,
}

impl EntryShard {
    pub(super) fn new(shared: Arc<Shared>, shard: usize, boot_id: BootId) -> Self {
        let live_members = shared.slot_states.live_members();
        Self {
            me: Incarnation {
                node: shared.plan.me,
                boot: boot_id,
            },
            // A new incarnation has no entries of domains that were retired earlier.
            swept: live_members.retired.iter().map(|tag| (*tag, 0)).collect(),
            live_members,
            shard,
            updated_slots: BTreeSet::new(),
            served: 0,
            maybe_served: Vec::new(),
            inbox: VecDeque::new(),
            replicas: Replicas::new(),
            pending_replies: PendingReplies::default(),
            needs_tick: BTreeSet::new(),
            ticked: None,
            newly_committed: Vec::new(),
            moves: Moves::new(shared.plan.me),
            pace: Pace::default(),
            reserved_bytes: 0,
            peer_capacities: PeerCapacities::default(),
            empty_target: SlotTarget::default(),
            outbox: BTreeMap::new(),
            sweeps: Vec::new(),
            effects: Vec::new(),
            cleaned_at: Now::default(),
            meters: ReplicaMetrics::new(shard),
            logging: disk::Logging::default(),
            cuts: Cuts::default(),
            shared,
        }
    }

    /// Applies changes of the live members, and a limited number of slot updates. The other slots are updated later, or right
    /// before their next event, so a replica always acts on this node's latest slot state.
    fn apply_updates(&mut self, world: &mut ExtensionContext<'_>) {
        if let Some(live_members) = self
            .shared
            .slot_states
            .live_members_after(&self.live_members)
        {
            if live_members.incarnations != self.live_members.incarnations
                || live_members.alive != self.live_members.alive
            {
                // The action that the plan requires may have changed for any slot.
                self.updated_slots.extend(self.shared.slots_of(self.shard));
            }
            self.live_members = live_members;
            self.begin_sweeps();
        }
        self.shared
            .slot_states
            .move_updates(self.shard, &mut self.updated_slots);
        for _ in 0..SLOT_UPDATES_MAX {
            let Some(slot) = self.updated_slots.first().copied() else {
                break;
            };
            self.apply_slot_update(slot, world);
        }
        self.pace.set_remaining(self.moves.moving.len());
    }

    /// Applies a slot's latest state, if it has a pending update.
    fn apply_slot_update(&mut self, slot: u16, world: &mut ExtensionContext<'_>) {
        if self.updated_slots.is_empty() || !self.updated_slots.remove(&slot) {
            return;
        }
        self.maybe_served.push(slot);
        let Some(state) = self.shared.slot_states.get(slot) else {
            return;
        };
        let is_behind = |replica: &Replica| {
            let known = replica.ownership();
            known.is_none_or(|known| known.epoch < state.ownership.epoch)
        };
        if self.replicas.get(slot).is_some_and(is_behind) {
            self.handle_one(slot, Event::Ownership(state.ownership.clone()), world);
        }
        self.classify_slot(&state);
    }

    /// Passes one event to a slot's replica and carries out its effects. Creates the replica if it does not exist.
    fn feed(&mut self, slot: u16, event: Event, world: &mut ExtensionContext<'_>) {
        self.apply_slot_update(slot, world);
        if self.replicas.get(slot).is_none() {
            let timing = self.shared.plan.timing;
            self.replicas.insert(slot, Replica::new(self.me, timing));
            if let Some(state) = self.shared.slot_states.get(slot) {
                self.handle_one(slot, Event::Ownership(state.ownership.clone()), world);
            }
        }
        self.handle_one(slot, event, world);
    }

    fn handle_one(&mut self, slot: u16, event: Event, world: &mut ExtensionContext<'_>) {
        let Some(replica) = self.replicas.get_mut(slot) else {
            return;
        };
        let committed = replica.committed();
        let was_open = replica.is_open();
        let bytes = |replica: &Replica| to_u64(replica.prepared_bytes());
        self.reserved_bytes = self.reserved_bytes.saturating_sub(bytes(replica));
        let mut store = BoxStore {
            entries: &mut world.entries,
            at: EntryBox(slot),
            retired: &self.live_members.retired,
            reserved_bytes: self.reserved_bytes,
            cuts: &mut self.cuts,
        };
        let event_epoch = match &event {
            Event::Ownership(ownership) => ownership.epoch,
            _ => Epoch::default(),
        };
        let mut tenure = SlotTenure {
            tenure: &*self.shared.links.tenure,
            slot_states: &self.shared.slot_states,
            slot,
            known_epoch: replica.epoch().max(event_epoch),
        };
        let state = self.shared.slot_states.peek(slot);
        let state = state.as_ref().and_then(|state| state.as_deref());
        let mut replica_world = World {
            now: world.now,
            store: &mut store,
            tenure: &mut tenure,
            wish: state.map_or(&self.empty_target, |state| &state.wish),
            rooms: &mut self.peer_capacities,
        };
        let mut effects = std::mem::take(&mut self.effects);
        self.logging.handle(
            &self.shared,
            &self.live_members.retired,
            disk::SlotReplica { slot, replica },
            event,
            &mut replica_world,
            &mut effects,
        );
        self.reserved_bytes = self.reserved_bytes.saturating_add(bytes(replica));
        mark(&mut self.needs_tick, slot, replica.is_restless());
        if replica.is_open() != was_open {
            self.maybe_served.push(slot);
        }
        self.moves.track_joining(slot, replica, world.now);
        if replica.committed() > committed && replica.is_restless() {
            self.newly_committed.push(slot);
        }
        for effect in effects.drain(..) {
            self.apply_effect(slot, effect, world);
        }
        self.effects = effects;
    }

    fn apply_effect(&mut self, slot: u16, effect: Effect, world: &mut ExtensionContext<'_>) {
        match effect {
            Effect::Answer {
                ticket,
                answer: response,
            } => {
                if let SlotResponse::Found(found) = &response {
                    world.entries.count_lookup(found.is_some());
                }
                let is_written = matches!(
                    response,
                    SlotResponse::Done { .. } | SlotResponse::Replicated { .. }
                );
                let log_position = if is_written { self.logging.position } else { 0 };
                self.pending_replies
                    .respond(ticket, response, log_position, world.now);
            }
            Effect::Send { to, message } => {
                if let Message::Chunk { entries, .. } = &message {
                    let throttle = &self.shared.links.throttle;
                    throttle.sent(bytes_of(entries), world.now);
                }
                if let Message::Ack { .. } = &message {
                    self.logging.acknowledged =
                        self.logging.acknowledged.max(self.logging.position);
                }
                let outgoing = ReplicationMessage {
                    slot,
                    from: self.me,
                    to,
                    message,
                };
                self.outbox.entry(to).or_default().push(outgoing);
            }
            Effect::Propose(proposal) => {
                let state = self.shared.slot_states.get(slot);
                let is_leaving = state.is_some_and(|state| is_giving_up(&state.wish, self.me.node));
                let haste = urgency(proposal.why, is_leaving, self.pace.is_busy(world.now));
                if matches!(proposal.why, ProposalReason::Remove(_)) {
                    self.moves.degraded.insert(slot);
                }
                let label = label(proposal.why);
                let proposer = &self.shared.links.proposer;
                if proposer.propose_slot(slot, proposal, haste) {
                    counter!(PROPOSALS, "why" => label).increment(1);
                }
            }
        }
    }

    /// Processes a limited number of the queued replication messages.
    fn process_inbox(&mut self, world: &mut ExtensionContext<'_>) {
        let mut left = MESSAGES_MAX;
        while left > 0
            && let Some((mut messages, permit)) = self.inbox.pop_front()
        {
            let some = left.min(messages.len());
            left -= some;
            for message in messages.as_slice().iter().take(some) {
                self.replicas
                    .get(message.slot)
                    .into_iter()
                    .for_each(near::prefetch_all);
            }
            self.messages(messages.by_ref().take(some), world);
            if !messages.as_slice().is_empty() {
                self.inbox.push_front((messages, permit));
            }
        }
    }

    fn messages(
        &mut self,
        messages: impl Iterator<Item = ReplicationMessage>,
        world: &mut ExtensionContext<'_>,
    ) {
        let mut newer = Vec::new();
        for ReplicationMessage {
            slot,
            from,
            to,
            message,
        } in messages
        {
            if moves::copy_request(&message).is_some() && self.move_if_empty(slot, world) {
                continue;
            }
            // Drop messages for a previous incarnation, which could not be handled anyway.
            if to == self.me && !self.is_deferred(slot, &message, world.now) {
                self.feed(slot, Event::Message { from, to, message }, world);
                newer.extend(self.newer_ownership(slot));
            }
        }
        // Apply them as a batch: each call wakes every task on this node that waits for a slot state, and after a node failure
        // peers send thousands.
        if !newer.is_empty() {
            self.shared.learn_ownerships(newer);
        }
    }

    /// Returns a slot's ownership according to its replica, if that is newer than this node's slot state.
    fn newer_ownership(&self, slot: u16) -> Option<(u16, Ownership)> {
        let newest = self.replicas.get(slot)?.ownership()?;
        let is_newer = self.shared.slot_states.epoch(slot) < newest.epoch;
        is_newer.then(|| (slot, newest.clone()))
    }

    /// Adds recent commit points to frames that are sent anyway. The replicas then need no tick and no frame of their own for it.
    fn add_commit_points(&mut self, world: &mut ExtensionContext<'_>) {
        if self.outbox.is_empty() || self.logging.is_closed {
            return;
        }
        let mut effects = std::mem::take(&mut self.effects);
        while let Some(slot) = self.newly_committed.pop() {
            if let Some(replica) = self.replicas.get_mut(slot) {
                replica.send_commit_point(world.now, &mut effects);
            }
            for effect in effects.drain(..) {
                self.apply_effect(slot, effect, world);
            }
        }
        self.effects = effects;
    }

    fn end_step(&mut self, is_for_clients: bool, world: &mut ExtensionContext<'_>) {
        self.process_inbox(world);
        self.add_commit_points(world);
        self.follow_log(world);
        // Slots that are moving get ticks, so clients need not pay for them.
        if !is_for_clients {
            self.advance_moves(world);
            self.begin_joins(world);
            self.sweep(world);
        }
        self.follow_served(world);
        self.send();
    }

    /// Sends the step's outgoing messages. Acknowledgements leave once the entry log's file has what they acknowledge.
    fn send(&mut self) {
        let position = std::mem::take(&mut self.logging.acknowledged);
        let log = self.shared.log.get().filter(|log| log.holds_up(position));
        while let Some((to, mut messages)) = self.outbox.pop_first() {
            if let Some(log) = log {
                let later = Vec::from_iter(messages.extract_if(.., |it| it.is_progress()));
                let shared = Arc::clone(&self.shared);
                log.after_write(
                    position,
                    WaiterKind::Follower,
                    Box::new(move || shared.post(to.node, &later)),
                );
            }
            self.shared.post(to.node, &messages);
        }
    }

    /// Ticks the replicas that need it, and the owners of expired entries.
    fn tick_replicas(&mut self, world: &mut ExtensionContext<'_>) {
        let due = world.entries.due_boxes(world.now, DUE_MAX);
        let mut slots = next_slots(&self.needs_tick, &mut self.ticked, TICKS_MAX);
        self.moves.pace_joiners(&mut slots, world.now);
        slots.extend(due.into_iter().map(|at| at.0));
        slots.sort_unstable();
        slots.dedup();
        for slot in slots {
            self.apply_slot_update(slot, world);
            if self.replicas.get(slot).is_some() {
                self.handle_one(slot, Event::Tick, world);
            }
        }
    }
}

impl ShardExtension for EntryShard {
    fn handle(&mut self, messages: Vec<ExtensionMessage>, world: &mut ExtensionContext<'_>) {
        self.apply_updates(world);
        let mut is_for_clients = !messages.is_empty();
        for ExtensionMessage { body, permit } in messages {
            let Ok(message) = body.downcast::<ExtensionMsg>() else {
                tracing::warn!(
                    code = "shard_message_unknown",
                    "the shard extension received a message of unknown type"
                );
                continue;
            };
            is_for_clients &= matches!(*message, ExtensionMsg::Window(..));
            match *message {
                ExtensionMsg::Window(_, caller) if caller.has_gone() => {}
                ExtensionMsg::Window(window, caller) => {
                    self.serve(window, world);
                    self.pending_replies.pass_to(caller, Some(permit));
                }
                ExtensionMsg::Scan(scan, reply) => drop(reply.send(self.scan(&scan, world))),
                ExtensionMsg::Count(domains, reply) => {
                    drop(reply.send(self.count(&domains, world)))
                }
                ExtensionMsg::Replication(batch) => {
                    self.inbox.push_back((batch.into_iter(), permit))
                }
                ExtensionMsg::Export(export) => export(self, world),
                ExtensionMsg::Retire { tag, reply } => self.retire(tag, reply),
                ExtensionMsg::DropCached(tag, reply) => {
                    self.sweeps.push(Sweep::of_cached(tag, reply))
                }
                ExtensionMsg::Close(reply) => {
                    self.logging.is_closed = true;
                    let _ = reply.send(());
                }
            }
        }
        self.end_step(is_for_clients, world);
    }

    fn tick(&mut self, world: &mut ExtensionContext<'_>) {
        self.apply_updates(world);
        self.newly_committed.clear();
        self.tick_replicas(world);
        self.advance_moves(world);
        self.begin_joins(world);
        self.sweep(world);
        self.follow_served(world);
        if world.now.since_ms(self.cleaned_at) >= CLEANUP_MS {
            self.cleaned_at = world.now;
            self.pending_replies.drop_closed();
            self.cuts.expire(world.now);
            self.meters
                .publish(self.replicas.count(), self.moves.joining.len());
        }
        self.send();
    }

    fn is_restless(&self) -> bool {
        !self.needs_tick.is_empty() || self.moves.is_pending() || !self.sweeps.is_empty()
    }

    fn goes_on(&self) -> bool {
        !self.updated_slots.is_empty() || !self.inbox.is_empty()
    }

    fn as_any(&mut self) -> Option<&mut dyn Any> {
        Some(self)
    }
}

/// Adds a slot to a set or removes it.
fn mark(set: &mut BTreeSet<u16>, slot: u16, belongs: bool) {
    if belongs {
        set.insert(slot);
    } else if !set.is_empty() {
        set.remove(&slot);
    }
}

/// Returns the approximate wire size of a copy's entries.
fn bytes_of(entries: &[CopyEntry]) -> u64 {
    let bytes: usize = entries.iter().map(CopyEntry::bytes).sum();
    to_u64(bytes)
}
