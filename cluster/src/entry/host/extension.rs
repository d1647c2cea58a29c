//! The shard extension: holds the replicas of one shard's slots, for one incarnation of the shard.
//!
//! Everything runs within the shard's step, so nothing here waits. Requests and replication messages arrive in batches, and
//! responses and outgoing messages are sent at the end of the step.

pub(super) mod count;
pub(super) mod direct;
mod disk;
pub(super) mod export;
mod purge;
pub(super) mod scan;
#[cfg(test)]
mod tests;
pub(super) mod window;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::vec::IntoIter;

use metrics::counter;
use tokio::sync::oneshot;
use ultrakv_actors::{
    BootId, DomainTag, ExtensionContext, ExtensionMessage, ExtensionPermit, ShardExtension,
};
use ultrakv_cache::{EntryBox, Now};
use ultrakv_cluster_protocol::Epoch;
use ultrakv_cluster_protocol::replica::{
    CopyEntry, Effect, Event, Key, Message, Ownership, PeerCapacities, PlanAction, Replica,
    Request, SlotResponse, SlotTarget, World, is_giving_up, is_moving, next_action, urgency,
};
use ultrakv_wire::Incarnation;

use super::Shared;
use super::pace::Pace;
use super::replicas::Replicas;
use super::replication_message::{self, ReplicationMessage};
use super::replies::PendingReplies;
use super::round_robin::{first_step, next_slots};
use super::slot_states::{LiveMembers, SlotState};
use super::store::BoxStore;
use super::sweep::Sweep;
use super::telemetry::{PROPOSALS, ReplicaMetrics, label};
use super::tenure::SlotTenure;
use crate::entry::ticks;

/// Slot updates applied per shard step, so that a failover does not stall block reads. A replica that becomes owner notifies all
/// others, which takes some microseconds, and a node failure updates thousands of slots.
const SLOT_UPDATES_MAX: usize = 128;

/// Replication messages processed per step. The rest of a frame waits for the next step.
const MESSAGES_MAX: usize = 256;

/// Replicas ticked per step. A tick takes about a microsecond, and the others are ticked in later steps.
const TICKS_MAX: usize = 512;

/// Slots advanced towards the plan per step.
const STEPS_MAX: usize = 64;

/// The limit on one shard's joining slots, including those that have their copy and wait for Raft to commit. Each costs its owner a
/// little, plus the writes that arrive meanwhile.
const JOINING_MAX: usize = 128;

/// The interval at which joining replicas are ticked while owners defer half of them. They are ticked together, or each would wake
/// two nodes for a request that is not served yet.
const JOINERS_EVERY_MS: u64 = 50;

/// Boxes with expired entries that are checked per step.
const DUE_MAX: usize = 1_024;

/// The interval between cleanups of pending replies whose callers have gone.
const CLEANUP_MS: u64 = 250;

/// The initial delay before restarting a copy that was abandoned for lack of capacity. It doubles with each failure.
const REJOIN_MS: u64 = 200;
const REJOIN_DOUBLINGS_MAX: u32 = 7;

/// A message to the shard extension.
pub(super) enum ExtensionMsg {
    /// Entry requests: a single one, or those of a pipeline window.
    Window(window::Window),
    /// A client lists names.
    Scan(scan::Scan, oneshot::Sender<scan::Names>),
    /// A client counts the entries of these keys' domains.
    Count(Vec<Key>, oneshot::Sender<count::EntryCounts>),
    /// Replication messages from a peer.
    Replication(Vec<ReplicationMessage>),
    /// A backup reads entries.
    Export(export::Export),
    /// A domain was purged.
    Retire {
        tag: DomainTag,
        reply: oneshot::Sender<u64>,
    },
    /// The node stops, and is about to sync its entry log for the last time.
    Close(oneshot::Sender<()>),
}

/// When a slot may be copied again.
#[derive(Debug, Default)]
struct CopyBackoff {
    failures: u32,
    retry_at: Now,
}

/// The replicas in one incarnation of a shard.
pub(super) struct EntryShard {
    shared: Arc<Shared>,
    shard: usize,
    me: Incarnation,
    live_members: Arc<LiveMembers>,
    /// Slots with updates that have not been applied yet.
    updated_slots: BTreeSet<u16>,
    /// Replication messages from peers that have not been processed yet, in order.
    inbox: VecDeque<(IntoIter<ReplicationMessage>, ExtensionPermit)>,
    replicas: Replicas,
    pending_replies: PendingReplies,
    /// Replicas that need ticks, and where the last step stopped.
    needs_tick: BTreeSet<u16>,
    ticked: Option<u16>,
    /// Slots that this shard owns and that do not match the plan.
    moving: BTreeSet<u16>,
    /// Slots that are to be copied to this shard, and the one that started last.
    arriving: BTreeSet<u16>,
    begun: Option<u16>,
    /// Slots for which the plan requires another action of this shard, and where the last step stopped.
    unsettled: BTreeSet<u16>,
    stepped: Option<u16>,
    joining: BTreeSet<u16>,
    /// The joining slots whose copy is not complete yet.
    copying: BTreeSet<u16>,
    /// The copying slots that their owners have deferred.
    deferred: BTreeSet<u16>,
    /// When joining replicas were last ticked, and whether they are in the current tick.
    joiners_at: Now,
    may_tick_joiners: bool,
    backoff: BTreeMap<u16, CopyBackoff>,
    claimed_at: BTreeMap<u16, Now>,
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
            inbox: VecDeque::new(),
            replicas: Replicas::new(),
            pending_replies: PendingReplies::default(),
            needs_tick: BTreeSet::new(),
            ticked: None,
            moving: BTreeSet::new(),
            arriving: BTreeSet::new(),
            // Nodes that join the same slots start at different ones, because adding one node to a slot aborts the other's copy.
            begun: Some(first_step(shared.plan.me)),
            unsettled: BTreeSet::new(),
            stepped: None,
            joining: BTreeSet::new(),
            copying: BTreeSet::new(),
            deferred: BTreeSet::new(),
            joiners_at: Now::default(),
            may_tick_joiners: true,
            backoff: BTreeMap::new(),
            claimed_at: BTreeMap::new(),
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
            shared,
        }
    }

    /// Applies changes of the live members, and a limited number of slot updates. The other slots are updated later, or right
    /// before their next event, so a replica always acts on this node's latest slot state.
    fn apply_updates(&mut self, world: &mut ExtensionContext<'_>) {
        let live_members = self.shared.slot_states.live_members();
        let is_new = !Arc::ptr_eq(&live_members, &self.live_members);
        let members_changed = is_new
            && (live_members.lives != self.live_members.lives
                || live_members.alive != self.live_members.alive);
        self.live_members = live_members;
        if is_new {
            self.begin_sweeps();
        }
        let mut updated_slots = self.shared.slot_states.take_updates(self.shard);
        self.updated_slots.append(&mut updated_slots);
        if members_changed {
            // The action that the plan requires may have changed for any slot.
            self.updated_slots.extend(self.shared.slots_of(self.shard));
        }
        for _ in 0..SLOT_UPDATES_MAX {
            let Some(slot) = self.updated_slots.first().copied() else {
                break;
            };
            self.apply_slot_update(slot, world);
        }
        self.pace.set_remaining(self.moving.len());
    }

    /// Applies a slot's latest state, if it has a pending update.
    fn apply_slot_update(&mut self, slot: u16, world: &mut ExtensionContext<'_>) {
        if !self.updated_slots.remove(&slot) {
            return;
        }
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

    fn is_listed(&self) -> bool {
        self.live_members.lives.get(&self.shard) == Some(&self.me.boot)
    }

    fn wanted(&self, state: &SlotState) -> PlanAction {
        let replica = self.replicas.get(state.slot);
        let known = replica.and_then(Replica::ownership);
        let newest = known.filter(|known| known.epoch > state.ownership.epoch);
        let ownership = newest.unwrap_or(&state.ownership);
        if self.could_restore(state, ownership) {
            return PlanAction::Claim;
        }
        let is_listed = self.is_listed();
        next_action(
            ownership,
            &state.wish,
            self.me,
            is_listed,
            &self.live_members.alive,
        )
    }

    /// Records whether an owned slot is moving, and whether the plan requires an action of this shard for it.
    fn classify_slot(&mut self, state: &SlotState) {
        let is_moving = is_moving(&state.ownership, &state.wish, self.me);
        mark(&mut self.moving, state.slot, is_moving);
        let wanted = self.wanted(state);
        mark(&mut self.arriving, state.slot, wanted == PlanAction::Join);
        let needs_action = match wanted {
            PlanAction::Nothing => false,
            // For a slot that is already joining, the required action may have changed meanwhile.
            PlanAction::Join | PlanAction::Leave => self.joining.contains(&state.slot),
            PlanAction::Claim | PlanAction::HandOver(_) | PlanAction::Dismiss(_) => true,
        };
        mark(&mut self.unsettled, state.slot, needs_action);
        if !needs_action && wanted != PlanAction::Join {
            self.settled(state.slot);
        }
    }

    fn settled(&mut self, slot: u16) {
        self.arriving.remove(&slot);
        self.unsettled.remove(&slot);
        self.claimed_at.remove(&slot);
        if !self.joining.contains(&slot) {
            self.backoff.remove(&slot);
        }
    }

    /// Advances a limited number of slots towards the plan.
    fn step(&mut self, world: &mut ExtensionContext<'_>) {
        let is_beat = ticks::is_beat(self.shared.links.clock.unix());
        for slot in next_slots(&self.unsettled, &mut self.stepped, STEPS_MAX) {
            self.apply_slot_update(slot, world);
            let Some(state) = self.shared.slot_states.get(slot) else {
                continue;
            };
            match self.wanted(&state) {
                PlanAction::Nothing => self.settled(slot),
                PlanAction::Claim => self.claim(&state, world),
                PlanAction::Join => {
                    self.unsettled.remove(&slot);
                    self.arriving.insert(slot);
                    self.join(slot, world);
                }
                PlanAction::Leave => {
                    if self.joining.contains(&slot) {
                        self.feed(slot, Event::Leave, world);
                    }
                    self.settled(slot);
                }
                PlanAction::HandOver(to) => {
                    let replica = self.replicas.get(slot);
                    let can = replica.is_some_and(|replica| replica.can_hand_over(to));
                    let is_leaving = is_giving_up(&state.wish, self.me.node);
                    if can && (is_leaving || self.pace.may_hand_over(world.now, is_beat)) {
                        self.feed(slot, Event::HandOver { to }, world);
                    }
                }
                PlanAction::Dismiss(member) => self.feed(slot, Event::Dismiss { member }, world),
            }
        }
    }

    /// Starts as many joins as the limits allow, in slot order, so that slots that are committed together are adjacent.
    fn begin_joins(&mut self, world: &mut ExtensionContext<'_>) {
        if !self.may_tick_joiners {
            return;
        }
        let copying_max = self.shared.joins_max().saturating_sub(self.copying.len());
        let capacity = JOINING_MAX.saturating_sub(self.joining.len());
        let capacity = capacity.min(copying_max).min(STEPS_MAX);
        for slot in next_slots(&self.arriving, &mut self.begun, capacity) {
            if let Some(state) = self.shared.slot_states.get(slot) {
                match self.wanted(&state) {
                    PlanAction::Join => self.join(slot, world),
                    _ => self.classify_slot(&state),
                }
            }
        }
    }

    fn join(&mut self, slot: u16, world: &mut ExtensionContext<'_>) {
        if self.joining.contains(&slot) {
            // A replica that was told to leave after its copy was complete is still joining, and is now wanted again.
            self.feed(slot, Event::Join, world);
            return;
        }
        let is_due = self
            .backoff
            .get(&slot)
            .is_none_or(|backoff| backoff.retry_at <= world.now);
        let has_capacity =
            self.copying.len() < self.shared.joins_max() && self.joining.len() < JOINING_MAX;
        if is_due && has_capacity {
            self.feed(slot, Event::Join, world);
        }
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
        let bytes = |replica: &Replica| u64::try_from(replica.prepared_bytes()).unwrap_or(u64::MAX);
        self.reserved_bytes = self.reserved_bytes.saturating_sub(bytes(replica));
        let mut store = BoxStore {
            entries: &mut world.entries,
            at: EntryBox(slot),
            retired: &self.live_members.retired,
            reserved_bytes: self.reserved_bytes,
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
        let (node, logging) = (
            (&*self.shared, &self.live_members.retired),
            &mut self.logging,
        );
        logging.handle(
            node,
            replica,
            (slot, event),
            &mut replica_world,
            &mut effects,
        );
        self.reserved_bytes = self.reserved_bytes.saturating_add(bytes(replica));
        mark(&mut self.needs_tick, slot, replica.is_restless());
        self.replicas.changed(slot);
        self.track_joining(slot, world.now);
        for effect in effects.drain(..) {
            self.apply_effect(slot, effect, world);
        }
        self.effects = effects;
    }

    /// Records whether a slot is being copied, and starts a backoff if its copy was abandoned.
    fn track_joining(&mut self, slot: u16, now: Now) {
        let Some(replica) = self.replicas.get(slot) else {
            return;
        };
        mark(&mut self.copying, slot, replica.is_copying());
        mark(&mut self.deferred, slot, replica.is_put_off());
        if replica.is_joining() {
            self.joining.insert(slot);
        } else if self.joining.remove(&slot) {
            if replica.is_member() {
                self.backoff.remove(&slot);
                return;
            }
            let backoff = self.backoff.entry(slot).or_default();
            let doublings = backoff.failures.min(REJOIN_DOUBLINGS_MAX);
            backoff.failures += 1;
            backoff.retry_at = now.add_ms(REJOIN_MS << doublings);
        }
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
                self.pending_replies.respond(ticket, response);
            }
            Effect::Send { to, message } => {
                if let Message::Chunk { entries, .. } = &message {
                    let throttle = &self.shared.links.throttle;
                    throttle.sent(bytes_of(entries), world.now);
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

    /// Returns whether a request for a chunk of a copy is deferred: because a job's rate limit is used up, or because it would
    /// start a copy that only moves a slot while clients are active. The joining replica retries.
    fn is_deferred(&mut self, slot: u16, message: &Message, now: Now) -> bool {
        let Message::CopyAsk { after, .. } = message else {
            return false;
        };
        if self.shared.links.throttle.wait_ms(now) > 0 {
            return true;
        }
        if after.is_some() {
            return false;
        }
        let state = self.shared.slot_states.get(slot);
        let is_move =
            state.is_some_and(|state| state.ownership.in_sync.len() >= state.wish.ready.len());
        is_move && !self.pace.may_begin(now)
    }

    /// Returns a slot's ownership according to its replica, if that is newer than this node's slot state.
    fn newer_ownership(&self, slot: u16) -> Option<(u16, Ownership)> {
        let newest = self.replicas.get(slot)?.ownership()?;
        let known = self.shared.slot_states.get(slot);
        let is_newer = known.is_none_or(|known| known.ownership.epoch < newest.epoch);
        is_newer.then(|| (slot, newest.clone()))
    }

    /// Sends the step's outgoing messages, in one frame per peer where they fit.
    fn send(&mut self) {
        for (to, messages) in std::mem::take(&mut self.outbox) {
            let is_compact =
                self.shared.view.load().version() >= replication_message::COMPACT_SINCE;
            let peer = to.node;
            match replication_message::pack(&messages, is_compact) {
                Ok(frames) => {
                    for frame in frames {
                        // Lost messages are resent.
                        self.shared.links.callers.post(peer, frame);
                    }
                }
                Err(error) => tracing::warn!(%peer, %error, "failed to send replication messages"),
            }
        }
    }

    /// Ticks the replicas that need it, and the owners of expired entries.
    fn tick_replicas(&mut self, world: &mut ExtensionContext<'_>) {
        let due = world.entries.due_boxes(world.now, DUE_MAX);
        let mut slots = next_slots(&self.needs_tick, &mut self.ticked, TICKS_MAX);
        let are_few_deferred = 2 * self.deferred.len() <= self.copying.len();
        self.may_tick_joiners =
            are_few_deferred || world.now.since_ms(self.joiners_at) >= JOINERS_EVERY_MS;
        if self.may_tick_joiners {
            self.joiners_at = world.now;
        } else {
            slots.retain(|slot| !self.joining.contains(slot));
        }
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
        // A window's requests for one slot form one event.
        let mut windows: BTreeMap<u16, Vec<Request>> = BTreeMap::new();
        let mut clients = 0;
        for ExtensionMessage { body, permit } in messages {
            let Ok(message) = body.downcast::<ExtensionMsg>() else {
                tracing::warn!("the shard extension received a message of unknown type");
                continue;
            };
            match *message {
                ExtensionMsg::Window(window) => {
                    clients += self.admit_window(window, &permit, &mut windows, world.now);
                }
                ExtensionMsg::Scan(scan, reply) => drop(reply.send(self.scan(&scan, world))),
                ExtensionMsg::Count(domains, reply) => {
                    drop(reply.send(self.count(&domains, world)))
                }
                ExtensionMsg::Replication(batch) => {
                    self.inbox.push_back((batch.into_iter(), permit))
                }
                ExtensionMsg::Export(export) => self.export(export, world),
                ExtensionMsg::Retire { tag, reply } => self.retire(tag, reply),
                ExtensionMsg::Close(reply) => {
                    self.close(world);
                    let _ = reply.send(());
                }
            }
        }
        self.pace.count_requests(clients, world.now);
        self.process_inbox(world);
        for (slot, requests) in windows {
            self.feed(slot, Event::Requests(requests), world);
        }
        self.logging.required.clear();
        self.follow_log(world);
        self.step(world);
        self.begin_joins(world);
        self.sweep(world);
        self.send();
    }

    fn tick(&mut self, world: &mut ExtensionContext<'_>) {
        self.apply_updates(world);
        self.tick_replicas(world);
        self.step(world);
        self.begin_joins(world);
        self.sweep(world);
        if world.now.since_ms(self.cleaned_at) >= CLEANUP_MS {
            self.cleaned_at = world.now;
            self.pending_replies.drop_closed();
            self.meters
                .publish(self.replicas.count(), self.joining.len());
        }
        self.send();
    }

    fn is_restless(&self) -> bool {
        let sets = [&self.needs_tick, &self.unsettled, &self.arriving];
        sets.iter().any(|set| !set.is_empty()) || !self.sweeps.is_empty()
    }

    fn goes_on(&self) -> bool {
        !self.updated_slots.is_empty() || !self.inbox.is_empty()
    }

    fn as_any(&mut self) -> Option<&mut dyn std::any::Any> {
        Some(self)
    }
}

/// Adds a slot to a set or removes it.
fn mark(set: &mut BTreeSet<u16>, slot: u16, belongs: bool) {
    if belongs {
        set.insert(slot);
    } else {
        set.remove(&slot);
    }
}

/// Returns the approximate wire size of a copy's entries.
fn bytes_of(entries: &[CopyEntry]) -> u64 {
    let bytes: usize = entries.iter().map(CopyEntry::bytes).sum();
    u64::try_from(bytes).unwrap_or(u64::MAX)
}
