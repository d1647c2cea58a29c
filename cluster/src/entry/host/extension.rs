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
use ultrakv_actors::{BootId, DomainTag, GuestMessage, GuestPermit, GuestWorld, ShardGuest};
use ultrakv_cache::{EntryBox, Now};
use ultrakv_cluster_protocol::Epoch;
use ultrakv_cluster_protocol::replica::{
    Answer, CopyEntry, Effect, Event, Key, Message, Ownership, Replica, Request, Rooms, Wanted,
    Wish, World, haste, is_going, is_moving, wanted,
};
use ultrakv_wire::Incarnation;

use super::Shared;
use super::note::{self, Note};
use super::pace::Pace;
use super::replicas::Replicas;
use super::replies::PendingReplies;
use super::round_robin::{first_step, some_after};
use super::slot_states::{Roll, SlotWord};
use super::store::BoxStore;
use super::sweep::Sweep;
use super::telemetry::{PROPOSALS, ReplicaMetrics, label};
use super::tenure::SlotTenure;
use crate::entry::ticks;

/// Slots whose news are heard in one turn. A replica that becomes owner tells all others, which takes some microseconds, and the
/// death of a node is news of thousands: blocks are read in between.
const HEARD_MAX: usize = 128;

/// Notes of peers that are taken up in one turn; the rest of a frame waits for the next.
const NOTES_MAX: usize = 256;

/// Restless replicas ticked in one turn: a replica's tick takes about a microsecond, and each has its own next turn.
const TICKS_MAX: usize = 512;

/// Slots brought a step nearer to the plan in one turn.
const STEPS_MAX: usize = 64;

/// Slots of one shard that join at a time, those included that have their copy and wait for Raft's word: each costs its owner
/// a little, and the writes that come meanwhile.
const JOINING_MAX: usize = 128;

/// How often replicas that join speak by themselves while owners keep half of them waiting: together, or each wakes two nodes for
/// what will not be answered yet.
const JOINERS_EVERY_MS: u64 = 50;

/// Boxes with entries whose time is over that are looked at in one turn.
const DUE_MAX: usize = 1_024;

/// How often it is looked at who has left.
const TIDY_MS: u64 = 250;

/// A copy that was given up for want of room is begun again after this long at first, then twice as long each time.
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
    /// What replicas of a peer say.
    Notes(Vec<Note>),
    /// A backup reads entries.
    Export(export::Export),
    /// A domain is void.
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
    again_at: Now,
}

/// The replicas in one incarnation of a shard.
pub(super) struct ShardExtension {
    shared: Arc<Shared>,
    shard: usize,
    me: Incarnation,
    roll: Arc<Roll>,
    /// Slots of which something is new that no turn has come to yet.
    news: BTreeSet<u16>,
    /// What peers have said and no turn has come to yet, in order.
    said: VecDeque<(IntoIter<Note>, GuestPermit)>,
    replicas: Replicas,
    desk: PendingReplies,
    /// Replicas that need ticks, and where the last turn stopped.
    restless: BTreeSet<u16>,
    ticked: Option<u16>,
    /// Slots that we own and that are not where they are to be.
    moving: BTreeSet<u16>,
    /// Slots that are to be copied to us, and the one that began last.
    arriving: BTreeSet<u16>,
    begun: Option<u16>,
    /// Slots of which the plan asks something else of us, and where the last turn stopped.
    unsettled: BTreeSet<u16>,
    stepped: Option<u16>,
    joining: BTreeSet<u16>,
    /// Those of them whose copy is not whole yet.
    copying: BTreeSet<u16>,
    /// Those of them that are kept waiting.
    put_off: BTreeSet<u16>,
    /// When it was the joining ones' turn to speak, and whether it still is.
    joiners_at: Now,
    is_joiners_turn: bool,
    patience: BTreeMap<u16, CopyBackoff>,
    claimed_at: BTreeMap<u16, Now>,
    pace: Pace,
    /// What prepared entries of all slots will be charged.
    promised_bytes: u64,
    rooms: Rooms,
    no_wish: Wish,
    outbox: BTreeMap<Incarnation, Vec<Note>>,
    sweeps: Vec<Sweep>,
    /// Retired domains, and how many entries of each this life has dropped.
    swept: BTreeMap<DomainTag, u64>,
    effects: Vec<Effect>,
    tidied_at: Now,
    meters: ReplicaMetrics,
    logging: disk::Logging,
}

impl ShardExtension {
    pub(super) fn new(shared: Arc<Shared>, shard: usize, life: BootId) -> Self {
        let roll = shared.words.roll();
        Self {
            me: Incarnation {
                node: shared.plan.me,
                boot: life,
            },
            // A new life has nothing of domains that were retired before.
            swept: roll.retired.iter().map(|tag| (*tag, 0)).collect(),
            roll,
            shard,
            news: BTreeSet::new(),
            said: VecDeque::new(),
            replicas: Replicas::new(),
            desk: PendingReplies::default(),
            restless: BTreeSet::new(),
            ticked: None,
            moving: BTreeSet::new(),
            arriving: BTreeSet::new(),
            // Nodes that join the same slots begin at different ones: whoever is added ends the other's copy.
            begun: Some(first_step(shared.plan.me)),
            unsettled: BTreeSet::new(),
            stepped: None,
            joining: BTreeSet::new(),
            copying: BTreeSet::new(),
            put_off: BTreeSet::new(),
            joiners_at: Now::default(),
            is_joiners_turn: true,
            patience: BTreeMap::new(),
            claimed_at: BTreeMap::new(),
            pace: Pace::default(),
            promised_bytes: 0,
            rooms: Rooms::default(),
            no_wish: Wish::default(),
            outbox: BTreeMap::new(),
            sweeps: Vec::new(),
            effects: Vec::new(),
            tidied_at: Now::default(),
            meters: ReplicaMetrics::new(shard),
            logging: disk::Logging::default(),
            shared,
        }
    }

    /// Hears what is new of lives, and of some slots. The others' turn comes later, or right before anything else happens to
    /// them: whatever a replica does rests on the latest word that this node has.
    fn hear(&mut self, world: &mut GuestWorld<'_>) {
        let roll = self.shared.words.roll();
        let is_new = !Arc::ptr_eq(&roll, &self.roll);
        let others_live =
            is_new && (roll.lives != self.roll.lives || roll.alive != self.roll.alive);
        self.roll = roll;
        if is_new {
            self.begin_sweeps();
        }
        let mut news = self.shared.words.take_news(self.shard);
        self.news.append(&mut news);
        if others_live {
            // The plan may ask something else of any slot now.
            self.news.extend(self.shared.slots_of(self.shard));
        }
        for _ in 0..HEARD_MAX {
            let Some(slot) = self.news.first().copied() else {
                break;
            };
            self.hear_of(slot, world);
        }
        self.pace.left(self.moving.len());
    }

    /// Hears the latest word of a slot, if something is new of it.
    fn hear_of(&mut self, slot: u16, world: &mut GuestWorld<'_>) {
        if !self.news.remove(&slot) {
            return;
        }
        let Some(word) = self.shared.words.get(slot) else {
            return;
        };
        let is_behind = |replica: &Replica| {
            let known = replica.ownership();
            known.is_none_or(|known| known.epoch < word.ownership.epoch)
        };
        if self.replicas.get(slot).is_some_and(is_behind) {
            self.handle_one(slot, Event::Ownership(word.ownership.clone()), world);
        }
        self.look(&word);
    }

    fn is_listed(&self) -> bool {
        self.roll.lives.get(&self.shard) == Some(&self.me.boot)
    }

    fn wanted(&self, word: &SlotWord) -> Wanted {
        let replica = self.replicas.get(word.slot);
        let known = replica.and_then(Replica::ownership);
        let newest = known.filter(|known| known.epoch > word.ownership.epoch);
        let ownership = newest.unwrap_or(&word.ownership);
        if self.could_restore(word, ownership) {
            return Wanted::Claim;
        }
        let is_listed = self.is_listed();
        wanted(ownership, &word.wish, self.me, is_listed, &self.roll.alive)
    }

    /// Notes whether a slot of ours moves, and whether the plan asks something of us for it.
    fn look(&mut self, word: &SlotWord) {
        let is_moving = is_moving(&word.ownership, &word.wish, self.me);
        mark(&mut self.moving, word.slot, is_moving);
        let wanted = self.wanted(word);
        mark(&mut self.arriving, word.slot, wanted == Wanted::Join);
        let is_asked = match wanted {
            Wanted::Nothing => false,
            // Whoever joins already may have been told otherwise meanwhile.
            Wanted::Join | Wanted::Leave => self.joining.contains(&word.slot),
            Wanted::Claim | Wanted::HandOver(_) | Wanted::Dismiss(_) => true,
        };
        mark(&mut self.unsettled, word.slot, is_asked);
        if !is_asked && wanted != Wanted::Join {
            self.settled(word.slot);
        }
    }

    fn settled(&mut self, slot: u16) {
        self.arriving.remove(&slot);
        self.unsettled.remove(&slot);
        self.claimed_at.remove(&slot);
        if !self.joining.contains(&slot) {
            self.patience.remove(&slot);
        }
    }

    /// Brings some slots a step nearer to the plan.
    fn step(&mut self, world: &mut GuestWorld<'_>) {
        let is_beat = ticks::is_now(self.shared.links.clock.unix());
        for slot in some_after(&self.unsettled, &mut self.stepped, STEPS_MAX) {
            self.hear_of(slot, world);
            let Some(word) = self.shared.words.get(slot) else {
                continue;
            };
            match self.wanted(&word) {
                Wanted::Nothing => self.settled(slot),
                Wanted::Claim => self.claim(&word, world),
                Wanted::Join => {
                    self.unsettled.remove(&slot);
                    self.arriving.insert(slot);
                    self.join(slot, world);
                }
                Wanted::Leave => {
                    if self.joining.contains(&slot) {
                        self.feed(slot, Event::Leave, world);
                    }
                    self.settled(slot);
                }
                Wanted::HandOver(to) => {
                    let replica = self.replicas.get(slot);
                    let can = replica.is_some_and(|replica| replica.can_hand_over(to));
                    let is_going = is_going(&word.wish, self.me.node);
                    if can && (is_going || self.pace.may_hand_over(world.now, is_beat)) {
                        self.feed(slot, Event::HandOver { to }, world);
                    }
                }
                Wanted::Dismiss(member) => self.feed(slot, Event::Dismiss { member }, world),
            }
        }
    }

    /// Has as many slots join as there are places for, one after the other: what is agreed on together then lies together.
    fn begin_joins(&mut self, world: &mut GuestWorld<'_>) {
        if !self.is_joiners_turn {
            return;
        }
        let copying_max = self.shared.joins_max().saturating_sub(self.copying.len());
        let places = JOINING_MAX.saturating_sub(self.joining.len());
        let places = places.min(copying_max).min(STEPS_MAX);
        for slot in some_after(&self.arriving, &mut self.begun, places) {
            if let Some(word) = self.shared.words.get(slot) {
                match self.wanted(&word) {
                    Wanted::Join => self.join(slot, world),
                    _ => self.look(&word),
                }
            }
        }
    }

    fn join(&mut self, slot: u16, world: &mut GuestWorld<'_>) {
        if self.joining.contains(&slot) {
            // Had it been told to leave when its copy was whole already, it stays, and is now wanted again.
            self.feed(slot, Event::Join, world);
            return;
        }
        let is_due = self
            .patience
            .get(&slot)
            .is_none_or(|patience| patience.again_at <= world.now);
        let has_place =
            self.copying.len() < self.shared.joins_max() && self.joining.len() < JOINING_MAX;
        if is_due && has_place {
            self.feed(slot, Event::Join, world);
        }
    }

    /// Hands one event to a slot's replica and does what it wants; makes it if it is not there yet.
    fn feed(&mut self, slot: u16, event: Event, world: &mut GuestWorld<'_>) {
        self.hear_of(slot, world);
        if self.replicas.get(slot).is_none() {
            let timing = self.shared.plan.timing;
            self.replicas.insert(slot, Replica::new(self.me, timing));
            if let Some(word) = self.shared.words.get(slot) {
                self.handle_one(slot, Event::Ownership(word.ownership.clone()), world);
            }
        }
        self.handle_one(slot, event, world);
    }

    fn handle_one(&mut self, slot: u16, event: Event, world: &mut GuestWorld<'_>) {
        let Some(replica) = self.replicas.get_mut(slot) else {
            return;
        };
        let bytes = |replica: &Replica| u64::try_from(replica.prepared_bytes()).unwrap_or(u64::MAX);
        self.promised_bytes = self.promised_bytes.saturating_sub(bytes(replica));
        let mut store = BoxStore {
            entries: &mut world.entries,
            at: EntryBox(slot),
            retired: &self.roll.retired,
            promised_bytes: self.promised_bytes,
        };
        let told = match &event {
            Event::Ownership(ownership) => ownership.epoch,
            _ => Epoch::default(),
        };
        let mut tenure = SlotTenure {
            tenure: &*self.shared.links.tenure,
            words: &self.shared.words,
            slot,
            heard: replica.epoch().max(told),
        };
        let word = self.shared.words.peek(slot);
        let word = word.as_ref().and_then(|word| word.as_deref());
        let mut around = World {
            now: world.now,
            store: &mut store,
            tenure: &mut tenure,
            wish: word.map_or(&self.no_wish, |word| &word.wish),
            rooms: &mut self.rooms,
        };
        let mut effects = std::mem::take(&mut self.effects);
        let (node, logging) = ((&*self.shared, &self.roll.retired), &mut self.logging);
        logging.handle(node, replica, (slot, event), &mut around, &mut effects);
        self.promised_bytes = self.promised_bytes.saturating_add(bytes(replica));
        mark(&mut self.restless, slot, replica.is_restless());
        self.replicas.changed(slot);
        self.note_joining(slot, world.now);
        for effect in effects.drain(..) {
            self.carry_out(slot, effect, world);
        }
        self.effects = effects;
    }

    /// Notes whether a slot is being copied, and has a copy that was given up wait before it begins again.
    fn note_joining(&mut self, slot: u16, now: Now) {
        let Some(replica) = self.replicas.get(slot) else {
            return;
        };
        mark(&mut self.copying, slot, replica.is_copying());
        mark(&mut self.put_off, slot, replica.is_put_off());
        if replica.is_joining() {
            self.joining.insert(slot);
        } else if self.joining.remove(&slot) {
            if replica.is_member() {
                self.patience.remove(&slot);
                return;
            }
            let patience = self.patience.entry(slot).or_default();
            let doublings = patience.failures.min(REJOIN_DOUBLINGS_MAX);
            patience.failures += 1;
            patience.again_at = now.add_ms(REJOIN_MS << doublings);
        }
    }

    fn carry_out(&mut self, slot: u16, effect: Effect, world: &mut GuestWorld<'_>) {
        match effect {
            Effect::Answer { ticket, answer } => {
                if let Answer::Found(found) = &answer {
                    world.entries.count_lookup(found.is_some());
                }
                self.desk.answer(ticket, answer);
            }
            Effect::Send { to, message } => {
                if let Message::Chunk { entries, .. } = &message {
                    let throttle = &self.shared.links.throttle;
                    throttle.sent(bytes_of(entries), world.now);
                }
                let note = Note {
                    slot,
                    from: self.me,
                    to,
                    message,
                };
                self.outbox.entry(to).or_default().push(note);
            }
            Effect::Propose(proposal) => {
                let word = self.shared.words.get(slot);
                let is_going = word.is_some_and(|word| is_going(&word.wish, self.me.node));
                let haste = haste(proposal.why, is_going, self.pace.is_busy(world.now));
                let label = label(proposal.why);
                let proposer = &self.shared.links.proposer;
                if proposer.propose_slot(slot, proposal, haste) {
                    counter!(PROPOSALS, "why" => label).increment(1);
                }
            }
        }
    }

    /// Takes up some of what peers have said.
    fn take_up(&mut self, world: &mut GuestWorld<'_>) {
        let mut left = NOTES_MAX;
        while left > 0
            && let Some((mut notes, permit)) = self.said.pop_front()
        {
            let some = left.min(notes.len());
            left -= some;
            self.notes(notes.by_ref().take(some), world);
            if !notes.as_slice().is_empty() {
                self.said.push_front((notes, permit));
            }
        }
    }

    fn notes(&mut self, notes: impl Iterator<Item = Note>, world: &mut GuestWorld<'_>) {
        let mut newer = Vec::new();
        for Note {
            slot,
            from,
            to,
            message,
        } in notes
        {
            // Meant for a former life; it could not be answered anyway.
            if to == self.me && !self.waits_its_turn(slot, &message, world.now) {
                self.feed(slot, Event::Message { from, to, message }, world);
                newer.extend(self.newer_ownership(slot));
            }
        }
        // Together: each time everybody on this node who waits for a word is woken, and after a death peers have thousands.
        if !newer.is_empty() {
            self.shared.learn_ownerships(newer);
        }
    }

    /// Whether a part of a copy is put off: a job's limit is used up; or the copy could only begin now, changes places, and
    /// clients ask. Its joiner asks again.
    fn waits_its_turn(&mut self, slot: u16, message: &Message, now: Now) -> bool {
        let Message::CopyAsk { after, .. } = message else {
            return false;
        };
        if self.shared.links.throttle.wait_ms(now) > 0 {
            return true;
        }
        if after.is_some() {
            return false;
        }
        let word = self.shared.words.get(slot);
        let is_move =
            word.is_some_and(|word| word.ownership.in_sync.len() >= word.wish.ready.len());
        is_move && !self.pace.may_begin(now)
    }

    /// Who has a slot as its replica has heard it, if that is newer than what this node knows.
    fn newer_ownership(&self, slot: u16) -> Option<(u16, Ownership)> {
        let newest = self.replicas.get(slot)?.ownership()?;
        let known = self.shared.words.get(slot);
        let is_newer = known.is_none_or(|known| known.ownership.epoch < newest.epoch);
        is_newer.then(|| (slot, newest.clone()))
    }

    /// Sends what the turn has to say, one frame a peer where it fits.
    fn send(&mut self) {
        for (to, notes) in std::mem::take(&mut self.outbox) {
            let is_compact = self.shared.view.load().version() >= note::COMPACT_SINCE;
            let peer = to.node;
            match note::pack(&notes, is_compact) {
                Ok(parcels) => {
                    for parcel in parcels {
                        // What is lost is said again.
                        self.shared.links.callers.post(peer, parcel);
                    }
                }
                Err(error) => tracing::warn!(%peer, %error, "failed to send replication messages"),
            }
        }
    }

    /// Ticks replicas that need it, and owners of entries whose time is over.
    fn tick_replicas(&mut self, world: &mut GuestWorld<'_>) {
        let due = world.entries.due_boxes(world.now, DUE_MAX);
        let mut slots = some_after(&self.restless, &mut self.ticked, TICKS_MAX);
        let are_few_put_off = 2 * self.put_off.len() <= self.copying.len();
        self.is_joiners_turn =
            are_few_put_off || world.now.since_ms(self.joiners_at) >= JOINERS_EVERY_MS;
        if self.is_joiners_turn {
            self.joiners_at = world.now;
        } else {
            slots.retain(|slot| !self.joining.contains(slot));
        }
        slots.extend(due.into_iter().map(|at| at.0));
        slots.sort_unstable();
        slots.dedup();
        for slot in slots {
            self.hear_of(slot, world);
            if self.replicas.get(slot).is_some() {
                self.handle_one(slot, Event::Tick, world);
            }
        }
    }
}

impl ShardGuest for ShardExtension {
    fn handle(&mut self, messages: Vec<GuestMessage>, world: &mut GuestWorld<'_>) {
        self.hear(world);
        // A window's questions about one slot are one event.
        let mut windows: BTreeMap<u16, Vec<Request>> = BTreeMap::new();
        let mut clients = 0;
        for GuestMessage { body, permit } in messages {
            let Ok(told) = body.downcast::<ExtensionMsg>() else {
                tracing::warn!("the shard extension received a message of unknown type");
                continue;
            };
            match *told {
                ExtensionMsg::Window(window) => {
                    clients += self.admit_window(window, &permit, &mut windows, world.now);
                }
                ExtensionMsg::Scan(scan, reply) => drop(reply.send(self.scan(&scan, world))),
                ExtensionMsg::Count(domains, reply) => {
                    drop(reply.send(self.count(&domains, world)))
                }
                ExtensionMsg::Notes(notes) => self.said.push_back((notes.into_iter(), permit)),
                ExtensionMsg::Export(export) => self.export(export, world),
                ExtensionMsg::Retire { tag, reply } => self.retire(tag, reply),
                ExtensionMsg::Close(reply) => {
                    self.close(world);
                    let _ = reply.send(());
                }
            }
        }
        self.pace.asked(clients, world.now);
        self.take_up(world);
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

    fn tick(&mut self, world: &mut GuestWorld<'_>) {
        self.hear(world);
        self.tick_replicas(world);
        self.step(world);
        self.begin_joins(world);
        self.sweep(world);
        if world.now.since_ms(self.tidied_at) >= TIDY_MS {
            self.tidied_at = world.now;
            self.desk.tidy();
            self.meters
                .publish(self.replicas.count(), self.joining.len());
        }
        self.send();
    }

    fn is_restless(&self) -> bool {
        let sets = [&self.restless, &self.unsettled, &self.arriving];
        sets.iter().any(|set| !set.is_empty()) || !self.sweeps.is_empty()
    }

    fn goes_on(&self) -> bool {
        !self.news.is_empty() || !self.said.is_empty()
    }

    fn as_any(&mut self) -> Option<&mut dyn std::any::Any> {
        Some(self)
    }
}

/// Notes whether a slot belongs to a set.
fn mark(set: &mut BTreeSet<u16>, slot: u16, belongs: bool) {
    if belongs {
        set.insert(slot);
    } else {
        set.remove(&slot);
    }
}

/// About what entries of a copy take on their way.
fn bytes_of(entries: &[CopyEntry]) -> u64 {
    let bytes: usize = entries.iter().map(CopyEntry::bytes).sum();
    u64::try_from(bytes).unwrap_or(u64::MAX)
}
