//! How a replica joins the in-sync set: it copies the committed entries part by part, while new writes stream in.
//!
//! The parts and the stream overlap. A part shows its keys as of write *c*. A streamed write above *c* that was applied before
//! the part arrived is newer than the part. The replica therefore remembers the effects of all writes applied since it requested
//! the part, and they take precedence: a put or delete replaces the whole entry, a new TTL replaces only the TTL, and appends are
//! applied again. Writes at or below *c* that arrive later are applied over the part. That can briefly set a key back, but it converges once *c* is
//! reached. Only then does the copy count as complete.

use std::collections::BTreeMap;

use ultrakv_cache::Now;
use ultrakv_wire::Incarnation;

use super::environment::World;
use super::follower::send;
use super::machine::{Replica, Role};
use super::message::{Effect, Message};
use super::owner::{JOINERS_MAX, Joiner, Owner, Peer, Serving, backed_off};
use super::prepared::{List, Prepared};
use super::types::{Change, CopyEntry, Key, Seq};

/// The approximate size in bytes of one part of the slot's entries that a joining replica copies.
const CHUNK_BYTES_MAX: usize = 256 << 10;

/// Maximum keys that a joiner tracks between its request for a part of the copy and the response. Beyond it the response is discarded and
/// the request repeated.
const TOUCHED_MAX: usize = 4096;
/// The same limit for the bytes of the appends that it keeps.
const APPENDS_BYTES_MAX: usize = 4 << 20;

/// Resends after which a joiner assumes that the owner is serving other joiners first, rather than that messages were lost.
const DEFERRED_REPEATS: u32 = 2;

/// The effect of streamed writes on a key since the joiner's last request for a part of the copy.
#[derive(Debug, Default)]
struct Touched {
    /// The sequence number of the key's last put or delete.
    written: Seq,
    /// Sequence number of the key's last TTL change, and the new expiry time.
    expired: Option<(Seq, Option<Now>)>,
    /// The key's appends, and the TTL changes after the first of them. They have no effect until the entry has arrived.
    appends: Vec<Prepared>,
}

impl Touched {
    /// Merges the streamed writes into an entry of a part taken at `as_of`. Returns `None` if they supersede it.
    fn overlay(&self, mut entry: CopyEntry, as_of: Seq, now: Now) -> Option<CopyEntry> {
        if self.written > as_of {
            return None;
        }
        if let Some((_, expires)) = self.expired.filter(|(seq, _)| *seq > as_of) {
            entry.ttl_ms = expires.map(|expires| expires.since_ms(now));
        }
        Some(entry)
    }
}

/// A joining replica's state while it copies the slot's entries from the owner.
#[derive(Debug)]
pub(super) struct Joining {
    from: Incarnation,
    /// Whether the copy's first part has arrived, which gives the stream of writes its starting point.
    has_base: bool,
    /// The last key that the joiner has copied.
    after: Option<Key>,
    /// The number of the request that began the copy.
    copy: u64,
    request_id: u64,
    requested_at: Now,
    /// Resends of the current request without a response.
    repeats: u32,
    /// The writes applied to each key since the joiner's last request for a part of the copy; `None` if there were too many keys.
    touched: Option<BTreeMap<Key, Touched>>,
    appends_bytes: usize,
    is_copied: bool,
    /// The sequence number of the last write that any part of the copy reflects.
    as_of_max: Seq,
    is_whole: bool,
}

impl Joining {
    pub(super) const fn has_base(&self) -> bool {
        self.has_base
    }

    pub(super) const fn copy(&self) -> u64 {
        self.copy
    }

    /// Whether every committed write is at the joiner. The joiner is then equivalent to a follower, and Raft may make it one.
    pub(super) const fn is_whole(&self) -> bool {
        self.is_whole
    }

    /// Whether the same part of the copy was requested several times without a response.
    pub(super) const fn is_deferred(&self) -> bool {
        !self.is_copied && self.repeats >= DEFERRED_REPEATS
    }

    /// Records a streamed write that was applied.
    pub(super) fn applied(&mut self, write: &Prepared) {
        let seq = write.seq();
        if self.is_copied {
            self.is_whole |= seq >= self.as_of_max;
            return;
        }
        if let Some(touched) = &mut self.touched {
            for key in write.keys() {
                let touched_key = touched.entry(key.clone()).or_default();
                let follows_append = write.expiry().is_some() && !touched_key.appends.is_empty();
                match write.expiry() {
                    _ if follows_append || write.appends_to(key) => {
                        self.appends_bytes += write.bytes();
                        touched_key.appends.push(write.clone());
                    }
                    Some(expires) => touched_key.expired = Some((seq, expires)),
                    None => touched_key.written = seq,
                }
            }
            if touched.len() > TOUCHED_MAX || self.appends_bytes > APPENDS_BYTES_MAX {
                self.touched = None;
            }
        }
    }

    fn request_id(&mut self, number: &mut u64, now: Now) {
        *number += 1;
        self.request_id = *number;
        self.requested_at = now;
        self.repeats = 0;
        self.touched = Some(BTreeMap::new());
        self.appends_bytes = 0;
    }
}

impl Replica {
    /// Begins, or begins again, to copy from the present owner, if the plan wants it and there is one.
    pub(super) fn start_joining(&mut self, world: &mut World<'_>, effects: &mut Vec<Effect>) {
        let owner = self.ownership.as_ref().and_then(super::Ownership::owner);
        let (true, Role::Idle, Some(from)) = (self.is_wanted, &self.role, owner) else {
            return;
        };
        world.store.clear();
        self.list = List::default();
        let mut joining = Joining {
            from,
            has_base: false,
            after: None,
            copy: 0,
            request_id: 0,
            requested_at: world.now,
            repeats: 0,
            touched: None,
            appends_bytes: 0,
            is_copied: false,
            as_of_max: Seq(0),
            is_whole: false,
        };
        joining.request_id(&mut self.request_id, world.now);
        joining.copy = joining.request_id;
        self.role = Role::Joining(Box::new(joining));
        self.request_part(effects);
    }

    /// Cancels joining. Once the copy was reported complete, its addition may have been proposed, so the replica keeps its data
    /// until the next epoch. If it is a member then, only the owner's proposal removes it.
    pub(super) fn leave(&mut self, world: &mut World<'_>) {
        self.is_wanted = false;
        if !matches!(&self.role, Role::Joining(joining) if joining.is_whole) {
            self.drop_copy(world);
        }
    }

    /// Stops copying and discards the copy. If Raft adds this replica anyway, it fails and proposes its own removal.
    pub(super) fn drop_copy(&mut self, world: &mut World<'_>) {
        self.is_wanted = false;
        if matches!(self.role, Role::Joining(_)) {
            self.role = Role::Idle;
            self.list = List::default();
            world.store.clear();
        }
    }

    fn request_part(&self, effects: &mut Vec<Effect>) {
        if let Role::Joining(joining) = &self.role {
            let message = Message::CopyAsk {
                epoch: self.epoch(),
                ask: joining.request_id,
                after: joining.after.clone(),
            };
            send(joining.from, message, effects);
        }
    }

    /// Resends the last request or acknowledgement if it got no response.
    pub(super) fn tick_joining(&mut self, world: &World<'_>, effects: &mut Vec<Effect>) {
        let resend_ms = self.timing.resend_ms;
        let now = world.now;
        let epoch = self.epoch();
        let Role::Joining(joining) = &mut self.role else {
            return;
        };
        if now.since_ms(joining.requested_at) < backed_off(resend_ms, joining.repeats) {
            return;
        }
        joining.requested_at = now;
        joining.repeats = joining.repeats.saturating_add(1);
        if joining.is_copied {
            let from = joining.from;
            self.ack(from, epoch, world, effects);
        } else {
            self.request_part(effects);
        }
    }

    /// Handles the owner's response with the next part of the copy.
    pub(super) fn on_chunk(
        &mut self,
        message: Message,
        world: &mut World<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let Message::Chunk {
            epoch,
            ask: request_id,
            as_of,
            entries,
            is_last,
        } = message
        else {
            return;
        };
        let Role::Joining(joining) = &mut self.role else {
            return;
        };
        if joining.request_id != request_id || joining.is_copied {
            return;
        }
        if !joining.has_base {
            joining.has_base = true;
            self.list = List::after(as_of);
        }
        if let Some(touched) = joining.touched.take() {
            joining.after = entries
                .last()
                .map_or_else(|| joining.after.take(), |entry| Some(entry.key.clone()));
            joining.as_of_max = joining.as_of_max.max(as_of);
            joining.is_copied = is_last;
            joining.is_whole = is_last && self.list.committed() >= joining.as_of_max;
            for entry in entries {
                let (entry, appends) = match touched.get(&entry.key) {
                    Some(touched) => (touched.overlay(entry, as_of, world.now), &*touched.appends),
                    None => (Some(entry), &[][..]),
                };
                let later = appends.iter().filter(|write| write.seq() > as_of);
                if !entry.is_none_or(|entry| store(entry, later, world)) {
                    self.drop_copy(world);
                    return;
                }
            }
        }
        if joining.is_copied {
            let from = joining.from;
            self.ack(from, epoch, world, effects);
        } else {
            joining.request_id(&mut self.request_id, world.now);
            self.request_part(effects);
        }
    }

    /// Discards a copy, even a complete one, that the owner does not know and has never proposed to add.
    pub(super) fn on_copy_invalid(
        &mut self,
        request_id: u64,
        world: &mut World<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let Role::Joining(joining) = &self.role else {
            return;
        };
        if joining.request_id != request_id && joining.copy != request_id {
            return;
        }
        if self.is_wanted {
            self.role = Role::Idle;
            self.start_joining(world, effects);
        } else {
            self.drop_copy(world);
        }
    }

    /// Serves a part of the copy to a joiner.
    pub(super) fn copy(
        &mut self,
        from: Incarnation,
        request_id: u64,
        after: Option<Key>,
        world: &mut World<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let epoch = self.epoch();
        let as_of = self.list.committed();
        let Role::Owner(owner) = &mut self.role else {
            return;
        };
        if owner.serving != Serving::Open || owner.peers.contains_key(&from) {
            return;
        }
        match owner.admit(from, request_id, after.is_none(), as_of, world.now) {
            Admitted::Yes => {
                let page = world.store.page(after.as_ref(), CHUNK_BYTES_MAX, world.now);
                let message = Message::Chunk {
                    epoch,
                    ask: request_id,
                    as_of,
                    entries: page.entries,
                    is_last: page.is_last,
                };
                send(from, message, effects);
            }
            Admitted::Unknown => send(
                from,
                Message::CopyVoid {
                    epoch,
                    ask: request_id,
                },
                effects,
            ),
            Admitted::No => {}
        }
    }
}

/// Whether the owner serves a joiner's request for a part of the copy.
enum Admitted {
    Yes,
    /// The request belongs to a copy that is not in progress here.
    Unknown,
    /// The request is outdated, or the joiner limit is reached.
    No,
}

impl Owner {
    fn admit(
        &mut self,
        from: Incarnation,
        request_id: u64,
        is_first: bool,
        as_of: Seq,
        now: Now,
    ) -> Admitted {
        let joiner_count = self.joiners.len();
        let is_invalid = self.is_invalidated(from, request_id);
        match self.joiners.get_mut(&from) {
            Some(joiner) if request_id < joiner.request_id || joiner.is_required => {
                return Admitted::No;
            }
            Some(joiner) if request_id == joiner.request_id || !is_first => {
                joiner.request_id = request_id;
                joiner.peer.outstanding_since = now;
                return Admitted::Yes;
            }
            Some(_) => {}
            None if !is_first || is_invalid => {
                self.invalidated(from, request_id);
                return Admitted::Unknown;
            }
            None if joiner_count >= JOINERS_MAX => return Admitted::No,
            None => {}
        }
        let joiner = Joiner {
            peer: Peer::new(as_of, true, now),
            copy: request_id,
            request_id,
            is_whole: false,
            is_required: false,
        };
        self.joiners.insert(from, joiner);
        Admitted::Yes
    }
}

/// Puts a copied entry into the store, and applies later writes to it. Returns whether it fit.
fn store<'a>(
    entry: CopyEntry,
    mut later: impl Iterator<Item = &'a Prepared>,
    world: &mut World<'_>,
) -> bool {
    let change = Change::Put {
        value: entry.value,
        class: entry.class,
        ttl_ms: entry.ttl_ms,
    };
    let applied = world
        .store
        .apply(&entry.key, &change, entry.version, world.now);
    applied.is_ok()
        && !world.store.is_overfull()
        && later.all(|it| it.apply_to(&entry.key, world.store, world.now).is_ok())
}
