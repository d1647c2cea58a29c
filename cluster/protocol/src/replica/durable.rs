//! A replica on a node with an entry [`Log`]: it logs its writes, holds responses until the disks have their writes, and
//! restores its slot.
//!
//! The messages are the same as without a log. A replica reports a commit point, or a complete copy, only once its log has synced
//! it. The owner releases a held response when that point has reached the write on every replica that is or may become in sync,
//! and admits a joiner only when it has reached every write that was released. So every in-sync replica has them all on disk.
//!
//! For a write to outlast a kill of all nodes, the caller sends a replica's acknowledgements and responses only once the log's file has
//! the records up to [`Replica::log_position`]. That takes no sync.

use std::collections::BTreeMap;

use ultrakv_cache::Now;

use super::environment::World;
use super::log::{DiskWait, Log};
use super::logged::{Logged, Logging};
use super::machine::{Replica, Role};
use super::message::{Effect, Event, Message, Proposal, ProposalReason};
use super::prepared::List;
use super::request::SlotResponse;
use super::stream::append;
use super::types::{Ownership, Record, Seq, Version};
use crate::Epoch;

/// A response that has waited this long for the disks becomes [`SlotResponse::Unknown`].
const HELD_MS_MAX: u64 = 10_000;
/// The longest [`DiskWait::Preferred`].
const PREFERRED_MS_MAX: u64 = 2_000;

/// A restored slot numbers its writes from the wall-clock time, but from this at most: half of the range. Versions then differ
/// even after a run that could not record its epoch.
const FIRST_SEQ_MAX: u64 = 1 << 43;

/// The response to a committed write, which waits for the disks.
#[derive(Debug)]
struct Held {
    seq: Seq,
    since: Now,
    ticket: u64,
    wait: DiskWait,
    version: Version,
    existed: bool,
}

impl Held {
    /// Whether the wait is over although a disk lacks the write.
    fn is_overdue(&self, has_slow_disk: bool, now: Now) -> bool {
        let waited_ms = now.since_ms(self.since);
        match self.wait {
            DiskWait::Preferred { ms_max } => {
                has_slow_disk || waited_ms >= ms_max.min(PREFERRED_MS_MAX)
            }
            DiskWait::Required | DiskWait::WhereLogged => waited_ms >= HELD_MS_MAX,
        }
    }

    fn response(&self, is_on_disk: bool) -> Effect {
        let Self {
            version, existed, ..
        } = *self;
        let response = match self.wait {
            _ if is_on_disk => SlotResponse::Done { version, existed },
            DiskWait::Preferred { .. } => SlotResponse::Replicated { version, existed },
            DiskWait::Required | DiskWait::WhereLogged => SlotResponse::Unknown,
        };
        Effect::response(self.ticket, response)
    }
}

/// A replica's state that concerns the entry log. Without a log it keeps its default.
#[derive(Debug, Default)]
pub(super) struct Durability {
    logging: Logging,
    /// The requests that will wait for the disks once they are committed.
    tickets: BTreeMap<u64, DiskWait>,
    held: Vec<Held>,
    /// The last write that this owner acknowledged as being on disk.
    pub(super) released: Seq,
    /// The last epoch that is known to result from a replica's proposal. In it, no log outside the in-sync set counts as current.
    confirmed: Epoch,
}

impl Durability {
    pub(super) fn is_idle(&self) -> bool {
        self.tickets.is_empty() && self.held.is_empty()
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
        let mut logging = std::mem::take(&mut self.durability.logging);
        let mut store = Logged {
            store: &mut *world.store,
            log: &mut *log,
            slot,
            logging: &mut logging,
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
        let has_full_copy = matches!(&self.role, Role::Joining(joining) if joining.is_whole());
        if has_full_copy || matches!(self.role, Role::Follower { .. }) {
            store.write_prepared(&self.list, self.epoch(), world.now);
        } else if !store.logging.is_complete && self.is_member() {
            store.complete(self.epoch());
        }
        let is_cleared = store.is_cleared;
        let has_advanced = logging.advance(self.committed(), log.synced());
        self.durability.logging = logging;
        if has_advanced && !effects.iter().skip(first).any(is_ack) {
            self.report(has_full_copy, world, effects);
        }
        let held = self.durability.held.len();
        let now = world.now;
        effects
            .extract_if(first.., |effect| !self.may_send(effect, now))
            .for_each(drop);
        if self.durability.held.len() > held {
            self.announce_commit(world.now, effects);
        }
        self.release_held(is_cleared, log, world.now, effects);
    }

    /// Whether a response or another replica waits for the log to sync. The replica then needs an [`Event::Tick`] after each sync.
    #[must_use]
    pub fn awaits_sync(&self) -> bool {
        let durability = &self.durability;
        durability.logging.pending.is_some() && !(durability.held.is_empty() && self.is_sole())
    }

    /// The log's position after this replica's last record.
    #[must_use]
    pub const fn log_position(&self) -> u64 {
        self.durability.logging.position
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
                    let wait = match log.disk_wait() {
                        Some(DiskWait::Required) => DiskWait::Required,
                        // A deletion always waits, or a power cut could undo it.
                        _ if request.op.deletes(&request.key) => DiskWait::WhereLogged,
                        Some(wait) => wait,
                        None => continue,
                    };
                    self.durability.tickets.insert(request.ticket, wait);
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
            // The copy may end with records of an earlier incarnation that are not synced yet.
            self.durability.logging.position = log.position();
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

    /// Limits an acknowledgement to what is on disk. Returns false for a response that it holds back for the disks.
    fn may_send(&mut self, effect: &mut Effect, now: Now) -> bool {
        let durability = &mut self.durability;
        match effect {
            Effect::Send {
                message: Message::Ack { progress, .. },
                ..
            } => {
                let synced = durability.logging.synced;
                progress.committed = progress.committed.min(synced.committed);
                progress.is_whole &= synced.is_complete;
            }
            Effect::Answer { ticket, answer } => {
                if let Some(wait) = durability.tickets.remove(ticket)
                    && let SlotResponse::Done { version, existed } = *answer
                {
                    durability.held.push(Held {
                        seq: self.list.committed(),
                        since: now,
                        ticket: *ticket,
                        wait,
                        version,
                        existed,
                    });
                    return false;
                }
            }
            Effect::Send { .. } | Effect::Propose(_) => {}
        }
        true
    }

    /// Sends the commit point at once, because the others report a sync only for what they know to be committed.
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
        log: &mut dyn Log,
        now: Now,
        effects: &mut Vec<Effect>,
    ) {
        let durability = &mut self.durability;
        let (Role::Owner(owner), Some(ownership), false) =
            (&mut self.role, &self.ownership, is_cleared)
        else {
            durability.released = Seq(0);
            effects.extend(durability.held.drain(..).map(|held| held.response(false)));
            return;
        };
        if durability.held.is_empty() {
            return;
        }
        let joiners = owner.joiners.values().filter(|joiner| joiner.is_whole);
        let others = owner.peers.values().chain(joiners.map(|it| &it.peer));
        let own = durability.logging.synced.committed;
        let synced = others.map(|peer| peer.committed).fold(own, Seq::min);
        let is_confirmed = durability.confirmed == ownership.epoch;
        let is_synced = |held: &Held| is_confirmed && held.seq <= synced;
        let has_slow_disk = ownership.in_sync.iter().any(|it| log.is_slow(*it));
        let is_due = |held: &mut Held| is_synced(held) || held.is_overdue(has_slow_disk, now);
        for held in durability.held.extract_if(.., is_due) {
            let mut members = ownership.in_sync.iter();
            let is_on_disk = is_synced(&held)
                && (held.wait == DiskWait::WhereLogged || members.all(|it| log.has_log(*it)));
            if is_on_disk {
                durability.released = durability.released.max(held.seq);
            } else if now.since_ms(held.since) >= PREFERRED_MS_MAX {
                let peers = owner.peers.iter().map(|(it, peer)| (*it, peer.committed));
                let behind = peers.chain([(self.me, own)]).filter(|it| it.1 < held.seq);
                behind.for_each(|(member, _)| log.note_slow(member));
                if !owner.joiners.is_empty() {
                    // A joiner may be the cause, and a new epoch restarts its copy.
                    durability.confirmed = Epoch(0);
                }
            }
            effects.push(held.response(is_on_disk));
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
