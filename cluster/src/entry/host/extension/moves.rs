//! Brings a shard's slots in line with the plan: schedules claims, copies, hand-overs and dismissals within limits.

use std::collections::{BTreeMap, BTreeSet};

use ultrakv_actors::ExtensionContext;
use ultrakv_cache::{EntryBox, Now};
use ultrakv_cluster_protocol::replica::{
    Event, Message, PlanAction, Replica, is_giving_up, is_moving, next_action,
};
use ultrakv_wire::NodeId;

use super::{EntryShard, mark};
use crate::entry::host::round_robin::{first_step, next_slots};
use crate::entry::host::slot_states::SlotState;
use crate::entry::host::store::BoxStore;
use crate::entry::ticks;

/// Slots advanced towards the plan per step.
const STEPS_MAX: usize = 64;
/// Slots checked for entries per step.
const EMPTY_STEPS_MAX: usize = 256;

/// The limit on one shard's joining slots, including those that have their copy and wait for Raft to commit. Each costs its owner a
/// little, plus the writes that arrive meanwhile.
const JOINING_MAX: usize = 128;

/// A node moves no further empty slot while this many of its slots wait for Raft or for another replica.
const EMPTY_MOVES_MAX: usize = 1_024;

/// The interval at which joining replicas are ticked while owners defer half of them. They are ticked together, or each would wake
/// two nodes for a request that is not served yet.
const JOINERS_EVERY_MS: u64 = 50;

/// The initial delay before restarting a copy that was abandoned for lack of capacity. It doubles with each failure.
const REJOIN_MS: u64 = 200;
/// Bounds that delay at 26 s, so that the copy resumes soon after capacity returns.
const REJOIN_DOUBLINGS_MAX: u32 = 7;

/// When a slot may be copied again.
#[derive(Debug, Default)]
struct CopyBackoff {
    failures: u32,
    retry_at: Now,
}

/// The slots of one shard that do not match the plan yet, by what they wait for.
#[derive(Default)]
pub(super) struct Moves {
    /// Slots that this shard owns and that do not match the plan.
    pub(super) moving: BTreeSet<u16>,
    /// The moving slots that were not checked for entries yet.
    unchecked: BTreeSet<u16>,
    /// Slots that have lost a replica. They are copied even if empty, at the pace of the joining node: if an overload silenced
    /// the replica, starting them again at once would keep it up.
    pub(super) degraded: BTreeSet<u16>,
    /// Slots that are to be copied to this shard, and the one that started last.
    arriving: BTreeSet<u16>,
    begun: Option<u16>,
    /// Slots for which the plan requires another action of this shard, and where the last step stopped.
    unsettled: BTreeSet<u16>,
    stepped: Option<u16>,
    pub(super) joining: BTreeSet<u16>,
    /// The joining slots whose copy is not complete yet.
    copying: BTreeSet<u16>,
    /// The copying slots that their owners have deferred.
    deferred: BTreeSet<u16>,
    /// When joining replicas were last ticked, and whether they are in the current tick.
    joiners_at: Now,
    may_tick_joiners: bool,
    backoff: BTreeMap<u16, CopyBackoff>,
    pub(super) claimed_at: BTreeMap<u16, Now>,
}

impl Moves {
    pub(super) fn new(me: NodeId) -> Self {
        Self {
            // Nodes that join the same slots start at different ones, because adding one node to a slot aborts the other's copy.
            begun: Some(first_step(me)),
            may_tick_joiners: true,
            ..Self::default()
        }
    }

    /// Whether any slot waits for an action of this shard.
    pub(super) fn is_pending(&self) -> bool {
        !self.unsettled.is_empty() || !self.arriving.is_empty() || !self.unchecked.is_empty()
    }

    /// Removes the joining slots from those that are about to be ticked, unless they are due.
    pub(super) fn pace_joiners(&mut self, slots: &mut Vec<u16>, now: Now) {
        let are_few_deferred = 2 * self.deferred.len() <= self.copying.len();
        self.may_tick_joiners =
            are_few_deferred || now.since_ms(self.joiners_at) >= JOINERS_EVERY_MS;
        if self.may_tick_joiners {
            self.joiners_at = now;
        } else {
            slots.retain(|slot| !self.joining.contains(slot));
        }
    }

    /// Records whether a slot is being copied, and starts a backoff if its copy was abandoned.
    pub(super) fn track_joining(&mut self, slot: u16, replica: &Replica, now: Now) {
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
}

impl EntryShard {
    pub(super) fn is_listed(&self) -> bool {
        self.live_members.incarnations.get(&self.shard) == Some(&self.me.boot)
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
    pub(super) fn classify_slot(&mut self, state: &SlotState) {
        let is_moving = is_moving(&state.ownership, &state.wish, self.me);
        mark(&mut self.moves.moving, state.slot, is_moving);
        if !is_moving {
            self.moves.degraded.remove(&state.slot);
        }
        let may_skip_copy = is_moving && !self.moves.degraded.contains(&state.slot);
        mark(&mut self.moves.unchecked, state.slot, may_skip_copy);
        let wanted = self.wanted(state);
        mark(
            &mut self.moves.arriving,
            state.slot,
            wanted == PlanAction::Join,
        );
        let needs_action = match wanted {
            PlanAction::Nothing => false,
            // For a slot that is already joining, the required action may have changed meanwhile.
            PlanAction::Join | PlanAction::Leave => self.moves.joining.contains(&state.slot),
            PlanAction::Claim | PlanAction::HandOver(_) | PlanAction::Dismiss(_) => true,
        };
        mark(&mut self.moves.unsettled, state.slot, needs_action);
        if !needs_action && wanted != PlanAction::Join {
            self.settled(state.slot);
        }
    }

    fn settled(&mut self, slot: u16) {
        self.moves.arriving.remove(&slot);
        self.moves.unsettled.remove(&slot);
        self.moves.claimed_at.remove(&slot);
        if !self.moves.joining.contains(&slot) {
            self.moves.backoff.remove(&slot);
        }
    }

    /// Moves a slot to its targets in one step if it has no entries. Returns whether the slot now waits for Raft.
    ///
    /// While clients are active, slots are copied instead, which does not interrupt their requests.
    pub(super) fn move_if_empty(&mut self, slot: u16, world: &mut ExtensionContext<'_>) -> bool {
        self.apply_slot_update(slot, world);
        if !self.moves.unchecked.remove(&slot) || self.pace.is_busy(world.now) {
            return self
                .replicas
                .get(slot)
                .is_some_and(Replica::is_handing_over);
        }
        let view = self.shared.view.load();
        // The slot would start again on all planned nodes, also on one that is to give it up.
        let planned = || {
            let replicas = view.slots().planned_replicas(slot, view.members());
            replicas.filter(|replicas| !replicas.iter().any(|it| view.is_sick(it.node)))
        };
        if self.logging.is_closed || planned().is_none() {
            return false;
        }
        self.feed(slot, Event::Tick, world);
        let mut store = BoxStore {
            entries: &mut world.entries,
            at: EntryBox(slot),
            retired: &self.live_members.retired,
            reserved_bytes: self.reserved_bytes,
            cuts: &mut self.cuts,
        };
        let mut effects = Vec::new();
        let replica = self.replicas.get_mut(slot);
        let is_moved =
            replica.is_some_and(|it| it.move_if_empty(&mut store, world.now, &mut effects));
        if is_moved {
            self.needs_tick.insert(slot);
            self.maybe_served.push(slot);
        }
        for effect in effects {
            self.apply_effect(slot, effect, world);
        }
        is_moved
    }

    fn move_empty_slots(&mut self, world: &mut ExtensionContext<'_>) {
        let limit = EMPTY_MOVES_MAX.div_ceil(self.shared.ports.len().max(1));
        let waiting = self.needs_tick.len();
        for _ in 0..limit.saturating_sub(waiting).min(EMPTY_STEPS_MAX) {
            let Some(slot) = self.moves.unchecked.first().copied() else {
                break;
            };
            self.move_if_empty(slot, world);
        }
    }

    /// Advances a limited number of slots towards the plan.
    pub(super) fn advance_moves(&mut self, world: &mut ExtensionContext<'_>) {
        self.move_empty_slots(world);
        let is_beat = ticks::is_beat(self.shared.links.clock.unix());
        for slot in next_slots(&self.moves.unsettled, &mut self.moves.stepped, STEPS_MAX) {
            self.apply_slot_update(slot, world);
            let Some(state) = self.shared.slot_states.get(slot) else {
                continue;
            };
            match self.wanted(&state) {
                PlanAction::Nothing => self.settled(slot),
                PlanAction::Claim => self.claim(&state, world),
                PlanAction::Join => {
                    self.moves.unsettled.remove(&slot);
                    self.moves.arriving.insert(slot);
                    self.join(slot, world);
                }
                PlanAction::Leave => {
                    if self.moves.joining.contains(&slot) {
                        self.feed(slot, Event::Leave, world);
                    }
                    self.settled(slot);
                }
                PlanAction::HandOver(_) | PlanAction::Dismiss(_)
                    if self.move_if_empty(slot, world) => {}
                PlanAction::HandOver(to) => {
                    if self.replicas.get(slot).is_none() {
                        self.feed(slot, Event::Tick, world);
                    }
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
    pub(super) fn begin_joins(&mut self, world: &mut ExtensionContext<'_>) {
        if !self.moves.may_tick_joiners {
            return;
        }
        let copying_max = self
            .shared
            .joins_max()
            .saturating_sub(self.moves.copying.len());
        let capacity = JOINING_MAX.saturating_sub(self.moves.joining.len());
        let capacity = capacity.min(copying_max).min(STEPS_MAX);
        for slot in next_slots(&self.moves.arriving, &mut self.moves.begun, capacity) {
            if let Some(state) = self.shared.slot_states.get(slot) {
                match self.wanted(&state) {
                    PlanAction::Join => self.join(slot, world),
                    _ => self.classify_slot(&state),
                }
            }
        }
    }

    fn join(&mut self, slot: u16, world: &mut ExtensionContext<'_>) {
        if self.moves.joining.contains(&slot) {
            // A replica that was told to leave after its copy was complete is still joining, and is now wanted again.
            self.feed(slot, Event::Join, world);
            return;
        }
        let is_due = self
            .moves
            .backoff
            .get(&slot)
            .is_none_or(|backoff| backoff.retry_at <= world.now);
        let has_capacity = self.moves.copying.len() < self.shared.joins_max()
            && self.moves.joining.len() < JOINING_MAX;
        if is_due && has_capacity {
            self.feed(slot, Event::Join, world);
        }
    }

    /// Returns whether a request for a chunk of a copy is deferred: because a job's rate limit is used up, or because it would
    /// start a copy that only moves a slot while clients are active. The joining replica retries.
    pub(super) fn is_deferred(&mut self, slot: u16, message: &Message, now: Now) -> bool {
        let Some(is_first) = copy_request(message) else {
            return false;
        };
        if self.shared.links.throttle.wait_ms(now) > 0 {
            return true;
        }
        if !is_first {
            return false;
        }
        let state = self.shared.slot_states.get(slot);
        let is_move =
            state.is_some_and(|state| state.ownership.in_sync.len() >= state.wish.ready.len());
        is_move && !self.pace.may_begin(now)
    }
}

/// If a message requests a chunk of a copy, whether that is the first.
pub(super) const fn copy_request(message: &Message) -> Option<bool> {
    match message {
        Message::CopyAsk { after, .. } => Some(after.is_none()),
        _ => None,
    }
}
