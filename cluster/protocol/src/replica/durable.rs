//! A replica on a node with an entry [`Log`]: it logs what it commits, holds responses until the disks have their writes, and
//! restores its slot.
//!
//! The messages are the same as without a log. A replica reports a commit point, or a complete copy, only once its log has synced
//! it. The owner releases a held response when that point has reached the write on every replica that is or may become in sync,
//! and admits a joiner only when it has reached every write that was released. So every in-sync replica has them all on disk.

use std::collections::{BTreeMap, VecDeque};

use ultrakv_cache::{EntryClass, Now};

use super::environment::{Full, Page, Store, World};
use super::log::{Log, LogRecord};
use super::machine::{Replica, Role};
use super::message::{Effect, Event, Message, Proposal, ProposalReason};
use super::prepared::List;
use super::request::SlotResponse;
use super::stream::append;
use super::types::{Change, Key, Ownership, Record, Seq, Stored, Version};
use crate::Epoch;

/// A response that has waited this long for the disks becomes [`SlotResponse::Unknown`].
const HELD_MS_MAX: u64 = 10_000;

/// A restored slot numbers its writes from the wall-clock time, but from this at most: half of the range. Versions then differ
/// even after a run that could not record its epoch.
const FIRST_SEQ_MAX: u64 = 1 << 43;

/// The progress of a replica's copy.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Mark {
    committed: Seq,
    is_complete: bool,
}

/// How much of a replica's store has been logged and synced to disk since the store was last cleared.
#[derive(Debug, Default)]
struct Logging {
    /// The entry log's position after the replica's last record.
    position: u64,
    /// Whether writes go to the slot's complete copy in the entry log, and not to the staged, incomplete one.
    is_complete: bool,
    synced: Mark,
    /// A log position that is not synced yet, and the replica's progress that is on disk once it is.
    pending: Option<(u64, Mark)>,
}

impl Logging {
    /// Updates the marks from the log's synced position, and returns whether more of this copy is on disk.
    fn advance(&mut self, committed: Seq, synced: u64) -> bool {
        let before = self.synced;
        let present = Mark {
            committed,
            is_complete: self.is_complete,
        };
        if self.position <= synced {
            self.synced = present;
            self.pending = None;
        } else {
            if let Some((_, mark)) = self.pending.take_if(|(position, _)| *position <= synced) {
                self.synced = mark;
            }
            self.pending.get_or_insert((self.position, present));
        }
        self.synced != before
    }
}

/// The response to a committed write, which waits for the disks.
#[derive(Debug)]
struct Held {
    seq: Seq,
    since: Now,
    ticket: u64,
    response: SlotResponse,
}

/// A replica's state that concerns the entry log. Without a log it keeps its default.
#[derive(Debug, Default)]
pub(super) struct Durability {
    logging: Logging,
    /// The open requests that wait for the disks, and whether each needs a log on every in-sync replica.
    tickets: BTreeMap<u64, bool>,
    held: VecDeque<Held>,
    /// The last write that this owner acknowledged as being on disk.
    pub(super) released: Seq,
    /// The last epoch that is known to result from a replica's proposal. In it, no log outside the in-sync set counts as current.
    confirmed: Epoch,
}

impl Durability {
    pub(super) fn is_idle(&self) -> bool {
        self.tickets.is_empty()
    }
}

/// A store whose changes are also logged.
struct Logged<'a> {
    store: &'a mut dyn Store,
    log: &'a mut dyn Log,
    slot: u16,
    logging: Logging,
    is_cleared: bool,
}

/// Converts a change to its logged form.
fn convert_for_log(change: &mut Change, log: &dyn Log) {
    // A cached entry is not logged, but may replace one that is.
    if matches!(
        change,
        Change::Put {
            class: EntryClass::Cached,
            ..
        }
    ) {
        *change = Change::Delete;
    }
    change.convert_ttl(|ms| ms.saturating_add(log.unix_ms()));
}

/// Logs a write, and returns the log's position.
fn log_write(log: &mut dyn Log, slot: u16, is_staged: bool, mut record: Record) -> u64 {
    if let Some(mut parts) = record.parts() {
        for (_, change) in &mut parts {
            convert_for_log(change, log);
        }
        record.change = Change::group(&parts);
    } else {
        convert_for_log(&mut record.change, log);
    }
    log.append(LogRecord::Write {
        slot,
        is_staged,
        record,
    })
}

impl Store for Logged<'_> {
    fn get(&mut self, key: &Key) -> Option<Stored> {
        self.store.get(key)
    }

    fn head(&mut self, key: &Key) -> Option<(Stored, usize)> {
        self.store.head(key)
    }

    fn removals(&mut self, key: &Key) -> Option<u32> {
        self.store.removals(key)
    }

    fn apply(
        &mut self,
        key: &Key,
        change: &Change,
        version: Version,
        now: Now,
    ) -> Result<(), Full> {
        self.store.apply(key, change, version, now)?;
        let record = Record {
            version,
            key: key.clone(),
            change: change.clone(),
        };
        self.logging.position = log_write(self.log, self.slot, !self.logging.is_complete, record);
        Ok(())
    }

    /// Applies a commit's changes and logs them as one record, so that a torn log tail cannot split the commit.
    fn apply_all(
        &mut self,
        parts: &[(Key, Change)],
        version: Version,
        now: Now,
    ) -> Result<(), Full> {
        let Some((first, _)) = parts.first() else {
            return Ok(());
        };
        self.store.apply_all(parts, version, now)?;
        let record = Record {
            version,
            key: first.group(),
            change: Change::group(parts),
        };
        self.logging.position = log_write(self.log, self.slot, !self.logging.is_complete, record);
        Ok(())
    }

    fn has_room(&mut self, key: &Key, value_bytes: usize, ahead_bytes: usize) -> bool {
        self.store.has_room(key, value_bytes, ahead_bytes)
    }

    fn has_reserve(&mut self, key: &Key, value_bytes: usize, ahead_bytes: usize) -> bool {
        self.store.has_reserve(key, value_bytes, ahead_bytes)
    }

    fn room_bytes(&self) -> u64 {
        self.store.room_bytes()
    }

    fn is_overfull(&self) -> bool {
        self.store.is_overfull()
    }

    fn page(&mut self, after: Option<&Key>, bytes_max: usize, now: Now) -> Page {
        self.store.page(after, bytes_max, now)
    }

    fn due(&mut self, now: Now, keys_max: usize) -> Vec<Key> {
        self.store.due(now, keys_max)
    }

    /// Clears the store and the log's staged copy. The log keeps its complete copy, which may still have to restore the slot.
    fn clear(&mut self) {
        self.store.clear();
        self.log.append(LogRecord::Unstage(self.slot));
        self.logging = Logging::default();
        self.is_cleared = true;
    }
}

impl Replica {
    /// As [`Replica::handle`], on a node with a log. Use only one of the two for a replica. Before a restore is proposed, the
    /// replica must have been notified of the epoch without an owner.
    pub fn handle_logged(
        &mut self,
        (slot, event): (u16, Event),
        log: &mut dyn Log,
        world: &mut World<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let first = effects.len();
        self.preview(slot, &event, log, world, effects);
        let mut store = Logged {
            store: &mut *world.store,
            log: &mut *log,
            slot,
            logging: std::mem::take(&mut self.durability.logging),
            is_cleared: false,
        };
        let mut logged = World {
            now: world.now,
            store: &mut store,
            tenure: &mut *world.tenure,
            wish: world.wish,
            rooms: &mut *world.rooms,
        };
        self.handle(event, &mut logged, effects);
        let mut logging = store.logging;
        let is_cleared = store.is_cleared;
        let has_full_copy = matches!(&self.role, Role::Joining(joining) if joining.is_whole());
        if !logging.is_complete && (has_full_copy || self.is_member()) {
            logging.is_complete = true;
            logging.position = log.append(LogRecord::Complete(slot, self.epoch()));
        }
        let has_advanced = logging.advance(self.committed(), log.synced());
        self.durability.logging = logging;
        if has_advanced && !effects.iter().skip(first).any(is_ack) {
            self.report(has_full_copy, world, effects);
        }
        let held = self.durability.held.len();
        for effect in effects.split_off(first) {
            effects.extend(self.filter_effect(effect, world.now));
        }
        if self.durability.held.len() > held {
            self.announce_commit(world.now, effects);
        }
        self.release_held(is_cleared, log, world.now, effects);
    }

    /// Whether the replica needs an [`Event::Tick`] when the log has synced more.
    #[must_use]
    pub const fn awaits_sync(&self) -> bool {
        self.durability.logging.pending.is_some()
    }

    /// Logs the prepared writes, which the owner may have acknowledged already. The replica must handle no event afterwards.
    pub fn log_prepared(&self, slot: u16, log: &mut dyn Log, now: Now) {
        if self.durability.logging.is_complete {
            for write in self.list.above(self.committed()) {
                log_write(log, slot, false, write.record(now));
            }
        }
    }

    /// Records an event's effect on the logging state, before the event is handled.
    fn preview(
        &mut self,
        slot: u16,
        event: &Event,
        log: &dyn Log,
        world: &mut World<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let new = match event {
            Event::Ownership(ownership)
            | Event::Message {
                message: Message::Sync { ownership, .. } | Message::Stale { ownership },
                ..
            } if ownership.epoch > self.epoch() => ownership,
            Event::Requests(requests) => {
                for request in requests {
                    // A deletion always waits, or a power cut could undo it.
                    let is_required = log.is_required(request.ticket);
                    if is_required || request.op.deletes(&request.key) {
                        self.durability.tickets.insert(request.ticket, is_required);
                    }
                }
                return;
            }
            _ => return,
        };
        let known = self.ownership.as_ref();
        let previous = known.filter(|known| known.epoch.0.saturating_add(1) == new.epoch.0);
        // Every change that is not proposed removes a member.
        let keeps_all = |old: &Ownership| old.in_sync.iter().all(|it| new.in_sync.contains(it));
        if new.founded == new.epoch || previous.is_some_and(keeps_all) {
            self.durability.confirmed = new.epoch;
        }
        let is_restored = |old: &Ownership| old.in_sync.is_empty() && old.founded == new.founded;
        if previous.is_some_and(is_restored) && new.owner() == Some(self.me) {
            self.ownership = Some(new.clone());
            self.restore(log.copy(slot, new.founded), log.unix_ms(), world, effects);
        }
    }

    /// Becomes the owner with the log's copy. If that does not fit, the replica fails, and the log keeps it for the next start.
    fn restore(
        &mut self,
        copy: Option<Vec<Record>>,
        unix_ms: u64,
        world: &mut World<'_>,
        effects: &mut Vec<Effect>,
    ) {
        self.durability.logging.is_complete = copy.is_some();
        self.list = List::after(Seq(unix_ms.min(FIRST_SEQ_MAX)));
        self.is_wanted = false;
        // Expired entries get a TTL of zero: they cannot be read, and their deletion reaches the log like any other.
        let fits = copy.into_iter().flatten().all(|mut put| {
            put.change.convert_ttl(|at| at.saturating_sub(unix_ms));
            let applied = world
                .store
                .apply(&put.key, &put.change, put.version, world.now);
            applied.is_ok()
        });
        if fits {
            self.own(None, world.now, effects);
        } else {
            world.store.clear();
            self.fail(effects);
        }
    }

    /// Sends the owner an acknowledgement after more of this replica's writes have reached the disk.
    fn report(&self, has_full_copy: bool, world: &World<'_>, effects: &mut Vec<Effect>) {
        let is_following = matches!(self.role, Role::Follower { is_synced: true });
        let owner = self.ownership.as_ref().and_then(Ownership::owner);
        if (is_following || has_full_copy)
            && let Some(owner) = owner
        {
            self.ack(owner, self.epoch(), world, effects);
        }
    }

    /// Limits an acknowledgement to what is on disk, and holds back a response that must wait for the disks.
    fn filter_effect(&mut self, mut effect: Effect, now: Now) -> Option<Effect> {
        let durability = &mut self.durability;
        match &mut effect {
            Effect::Send {
                message: Message::Ack { progress, .. },
                ..
            } => {
                let synced = durability.logging.synced;
                progress.committed = progress.committed.min(synced.committed);
                progress.is_whole &= synced.is_complete;
            }
            Effect::Answer {
                ticket,
                answer: response,
            } => {
                if matches!(response, SlotResponse::Done { .. })
                    && durability.tickets.contains_key(ticket)
                {
                    durability.held.push_back(Held {
                        seq: self.list.committed(),
                        since: now,
                        ticket: *ticket,
                        response: response.clone(),
                    });
                    return None;
                }
                durability.tickets.remove(ticket);
            }
            Effect::Send { .. } | Effect::Propose(_) => {}
        }
        Some(effect)
    }

    /// Sends the commit point at once, because the others log only what they know to be committed.
    fn announce_commit(&mut self, now: Now, effects: &mut Vec<Effect>) {
        let epoch = self.epoch();
        let committed = self.committed();
        let Role::Owner(owner) = &mut self.role else {
            return;
        };
        let owner = &mut **owner;
        let joiners = owner.joiners.iter_mut();
        let joiners = joiners.map(|(to, joiner)| (to, &mut joiner.peer));
        for (to, peer) in owner.peers.iter_mut().chain(joiners) {
            append(to, peer, epoch, committed, std::iter::empty(), now, effects);
        }
    }

    /// Sends the held responses whose writes are on every disk, and gives up on those that cannot get there.
    fn release_held(
        &mut self,
        is_cleared: bool,
        log: &dyn Log,
        now: Now,
        effects: &mut Vec<Effect>,
    ) {
        let durability = &mut self.durability;
        let (Role::Owner(owner), Some(ownership), false) =
            (&mut self.role, &self.ownership, is_cleared)
        else {
            durability.released = Seq(0);
            for Held { ticket, .. } in durability.held.drain(..) {
                durability.tickets.remove(&ticket);
                let response = SlotResponse::Unknown;
                effects.push(Effect::response(ticket, response));
            }
            return;
        };
        let joiners = owner.joiners.values().filter(|joiner| joiner.is_whole);
        let others = owner.peers.values().chain(joiners.map(|it| &it.peer));
        let own = durability.logging.synced.committed;
        let synced = others.map(|peer| peer.committed).fold(own, Seq::min);
        let is_confirmed = durability.confirmed == ownership.epoch;
        let is_synced = |held: &Held| is_confirmed && held.seq <= synced;
        let is_due = |held: &mut Held| is_synced(held) || now.since_ms(held.since) >= HELD_MS_MAX;
        while let Some(held) = durability.held.pop_front_if(is_due) {
            let ticket = held.ticket;
            let is_required = durability.tickets.remove(&ticket) == Some(true);
            let mut members = ownership.in_sync.iter();
            let is_done = is_synced(&held) && (!is_required || members.all(|it| log.has_log(*it)));
            let mut response = SlotResponse::Unknown;
            if is_done {
                durability.released = held.seq;
                response = held.response;
            } else if !owner.joiners.is_empty() {
                // A joiner may be the cause, and a new epoch restarts its copy.
                durability.confirmed = Epoch(0);
            }
            effects.push(Effect::response(ticket, response));
        }
        if !is_confirmed && !durability.held.is_empty() && !owner.has_proposed() {
            let proposal = Proposal {
                epoch: ownership.epoch,
                in_sync: ownership.in_sync.clone(),
                why: ProposalReason::Renew,
            };
            owner.propose(proposal, now, effects);
        }
    }
}

const fn is_ack(effect: &Effect) -> bool {
    matches!(
        effect,
        Effect::Send {
            message: Message::Ack { .. },
            ..
        }
    )
}
