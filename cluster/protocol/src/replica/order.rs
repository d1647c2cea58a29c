//! Orders writes on the owner. A write's condition is evaluated when it is numbered, against all earlier writes, and only the
//! result is replicated.

use ultrakv_cache::{EntryClass, Now};

use super::append::Append;
use super::environment::World;
use super::guard::{RESERVE_MARK, bytes_max, is_guarded};
use super::machine::{Replica, Role};
use super::message::Effect;
use super::owner::{PARKED_MAX, Parked, Serving};
use super::prepared::{KeyState, List, Prepared};
use super::request::{Delay, OnlyIf, Op, Refusal, Request, SlotResponse};
use super::types::{Change, Key, NAME_BYTES_MAX, RECORD_BYTES_MAX, Record, Version, entry_bytes};

/// Maximum expired entries that one tick deletes.
const EXPIRED_MAX: usize = 64;

/// The outcome of a write that is not numbered.
pub(super) enum Denied {
    /// The write is not numbered, and gets this response immediately.
    Now(SlotResponse),
    /// The write is refused because of the key's current or pending state. The response waits until that state is committed.
    Condition(Refusal),
}

impl From<Delay> for Denied {
    fn from(delay: Delay) -> Self {
        Self::Now(SlotResponse::Retry(delay))
    }
}

impl From<Refusal> for Denied {
    fn from(refusal: Refusal) -> Self {
        Self::Now(SlotResponse::Refused(refusal))
    }
}

impl Replica {
    /// Handles one client request.
    pub(super) fn request(
        &mut self,
        request: Request,
        world: &mut World<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let ticket = request.ticket;
        if let Some(response) = self.rejection(&request) {
            effects.push(Effect::response(ticket, response));
            return;
        }
        if request.op == Op::Get {
            self.read(ticket, request.key, world, effects);
            return;
        }
        let key = request.key.clone();
        let written = match request.op.steps(&key) {
            Some(steps) => self.transact(ticket, steps, world, effects),
            None if key.is_group() => Err(Refusal::TooLarge.into()),
            None => self.write(request, world, effects),
        };
        match written {
            Ok(()) => {}
            Err(Denied::Now(response)) => effects.push(Effect::response(ticket, response)),
            Err(Denied::Condition(refusal)) => {
                self.refuse(ticket, &key, refusal, world, effects);
            }
        }
    }

    /// The response to a request that this replica must not serve; `None` if it may serve it.
    fn rejection(&self, request: &Request) -> Option<SlotResponse> {
        let Some(ownership) = &self.ownership else {
            return Some(SlotResponse::Retry(Delay::Behind));
        };
        if request.epoch > ownership.epoch {
            return Some(SlotResponse::Retry(Delay::Behind));
        }
        let Role::Owner(owner) = &self.role else {
            return Some(self.redirect());
        };
        if request.epoch < ownership.epoch && !self.faults.epoch_unchecked() {
            return Some(SlotResponse::Moved(ownership.clone()));
        }
        match owner.serving {
            Serving::Open => None,
            Serving::Reconciling { .. } => Some(SlotResponse::Retry(Delay::Reconciling)),
            Serving::HandingOver { .. } => Some(SlotResponse::Retry(Delay::HandingOver)),
        }
    }

    /// Decides a write against all earlier numbered writes, and numbers its outcome.
    fn write(
        &mut self,
        request: Request,
        world: &mut World<'_>,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Denied> {
        let Request {
            ticket, key, op, ..
        } = request;
        if !world.tenure.is_held() {
            return Err(Delay::NoTenure.into());
        }
        if key.name.len() > NAME_BYTES_MAX {
            return Err(Refusal::TooLarge.into());
        }
        let now = world.now;
        let state = self.state_of(&key, world)?;
        if op == Op::VERSION {
            let version = self.version_of(&key, &state, world);
            return Err(Denied::Condition(Refusal::Condition { version }));
        }
        let (change, only_if) = change_of(op);
        let existed = state.stored.is_some();
        let is_touch = matches!(change, Change::Expire { .. });
        if !self.holds(only_if, &key, &state, world) || is_touch && !existed {
            let version = state.stored.map(|stored| stored.version);
            return Err(Denied::Condition(Refusal::Condition { version }));
        }
        if let Change::Put { value, class, .. } = &change {
            let growth = Growth::of(&key, value, *class, &state)?;
            self.check_capacity(&key, value, &growth, &state, world, effects)?;
        }
        let is_sole = self.is_sole();
        let number = if is_sole {
            self.commit_alone(&key, &change, world, effects)?
        } else {
            self.number(key, change, now)?
        };
        let version = match state.stored {
            Some(stored) if is_touch => stored.version,
            _ => number,
        };
        let response = SlotResponse::Done { version, existed };
        if is_sole || self.faults.respond_early() {
            effects.push(Effect::response(ticket, response));
        } else if let Role::Owner(owner) = &mut self.role {
            owner.park(number.seq(), ticket, Parked::Write(response));
        }
        Ok(())
    }

    /// Numbers and commits a write that no other replica has to prepare.
    fn commit_alone(
        &mut self,
        key: &Key,
        change: &Change,
        world: &mut World<'_>,
        effects: &mut Vec<Effect>,
    ) -> Result<Version, Denied> {
        let seq = self.list.committed().next();
        let version = Version::new(self.epoch(), seq).ok_or(Refusal::Exhausted)?;
        if world.store.apply(key, change, version, world.now).is_err() {
            self.fail(effects);
            return Err(Denied::Now(SlotResponse::Unknown));
        }
        self.list = List::after(seq);
        Ok(version)
    }

    /// Returns a key's state after all numbered writes. An expired entry is deleted first.
    pub(super) fn state_of(
        &mut self,
        key: &Key,
        world: &mut World<'_>,
    ) -> Result<KeyState, Denied> {
        let mut state = self.list.state(key, world.store);
        if state
            .stored
            .as_ref()
            .is_some_and(|it| it.is_over(world.now))
        {
            self.number(key.clone(), Change::Delete, world.now)?;
            state.delete();
        }
        Ok(state)
    }

    fn version_of(&self, key: &Key, state: &KeyState, world: &mut World<'_>) -> Option<Version> {
        state.stored.as_ref().map(|it| it.version).or_else(|| {
            let removals = world.store.removals(key)?.wrapping_add(state.removals);
            Version::of_absent(self.epoch(), removals)
        })
    }

    pub(super) fn holds(
        &self,
        only_if: OnlyIf,
        key: &Key,
        state: &KeyState,
        world: &mut World<'_>,
    ) -> bool {
        let stored = state.stored.as_ref();
        match only_if {
            OnlyIf::Always | OnlyIf::Present if stored.is_some_and(|it| is_guarded(&it.value)) => {
                false
            }
            OnlyIf::Always => true,
            OnlyIf::Absent => stored.is_none(),
            OnlyIf::Present => stored.is_some(),
            OnlyIf::Version(wanted) => self.version_of(key, state, world) == Some(Version(wanted)),
        }
    }

    /// Checks that this replica and all other in-sync replicas have capacity for a put.
    fn check_capacity(
        &mut self,
        key: &Key,
        value: &[u8],
        &Growth {
            value_bytes,
            more_bytes,
        }: &Growth,
        state: &KeyState,
        world: &mut World<'_>,
        effects: &mut Vec<Effect>,
    ) -> Result<(), Refusal> {
        let kept = state
            .stored
            .as_ref()
            .filter(|it| it.class == EntryClass::Kept);
        // The release of a lock frees memory, and must not be refused because the lock exceeds the quota.
        let is_release = more_bytes == 0 && kept.is_some_and(|stored| is_guarded(&stored.value));
        let may_use_reserve = is_release || value.starts_with(RESERVE_MARK);
        let ahead_bytes = self.list.bytes();
        let has_capacity = self.all_have_capacity(more_bytes, world, effects)
            && (may_use_reserve && world.store.has_reserve(key, value_bytes, ahead_bytes)
                || world.store.has_room(key, value_bytes, ahead_bytes));
        has_capacity.then_some(()).ok_or(Refusal::Full)
    }

    /// Assigns the next sequence number to a change and prepares it.
    pub(super) fn number(
        &mut self,
        key: Key,
        change: Change,
        now: Now,
    ) -> Result<Version, NotNumbered> {
        let Role::Owner(owner) = &self.role else {
            return Err(NotNumbered::Busy);
        };
        let seq = self.list.last().next();
        let version = Version::new(self.epoch(), seq).ok_or(NotNumbered::Exhausted)?;
        let record = Record {
            version,
            key,
            change,
        };
        let write = Prepared::new(record, now);
        if owner.parked.len() >= PARKED_MAX || !self.list.has_capacity(write.bytes()) {
            return Err(NotNumbered::Busy);
        }
        self.list.push(write);
        Ok(version)
    }

    /// Refuses a write because of a key's state. That is a kind of read, so the state must be committed and the tenure must hold.
    pub(super) fn refuse(
        &mut self,
        ticket: u64,
        key: &Key,
        refusal: Refusal,
        world: &mut World<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let response = match (&mut self.role, self.list.last_about(key)) {
            (Role::Owner(owner), Some(at)) if owner.parked.len() < PARKED_MAX => {
                owner.park(at, ticket, Parked::Refusal(refusal));
                return;
            }
            (_, Some(_)) => SlotResponse::Retry(Delay::Busy),
            (_, None) if world.tenure.is_held() => SlotResponse::Refused(refusal),
            (_, None) => SlotResponse::Retry(Delay::NoTenure),
        };
        effects.push(Effect::response(ticket, response));
    }

    /// Deletes expired entries, as numbered writes.
    pub(super) fn expire(&mut self, world: &mut World<'_>) {
        if !self.is_open() || !world.tenure.is_held() {
            return;
        }
        for key in world.store.due(world.now, EXPIRED_MAX) {
            let is_changing = self.list.last_about(&key).is_some();
            if !is_changing && self.number(key, Change::Delete, world.now).is_err() {
                return;
            }
        }
    }
}

/// Why a write got no number.
pub(super) enum NotNumbered {
    /// The limit on writes in flight is reached.
    Busy,
    /// The slot's version numbers are used up.
    Exhausted,
}

impl From<NotNumbered> for Denied {
    fn from(reason: NotNumbered) -> Self {
        match reason {
            NotNumbered::Busy => Delay::Busy.into(),
            NotNumbered::Exhausted => Refusal::Exhausted.into(),
        }
    }
}

/// The change that a request specifies, and its condition. Not used for reads and commits.
fn change_of(op: Op) -> (Change, OnlyIf) {
    match op {
        Op::Put {
            value,
            class,
            ttl_ms,
            only_if,
        } => {
            let change = Change::Put {
                value,
                class,
                ttl_ms,
            };
            (change, only_if)
        }
        Op::Touch { ttl_ms, only_if } => (Change::Expire { ttl_ms }, only_if),
        Op::Delete { only_if } => (Change::Delete, only_if),
        Op::Get => (Change::Expire { ttl_ms: None }, OnlyIf::Absent),
    }
}

/// How much space a put needs.
pub(super) struct Growth {
    /// The length of the entry's value afterwards.
    pub(super) value_bytes: usize,
    /// The bytes that each replica must have free.
    pub(super) more_bytes: usize,
}

impl Growth {
    /// Refuses an entry that is too large, and an append that does not continue the entry.
    pub(super) fn of(
        key: &Key,
        value: &[u8],
        class: EntryClass,
        state: &KeyState,
    ) -> Result<Self, Refusal> {
        let stored = state.stored.as_ref();
        let held_bytes = state.value_bytes();
        let (value_bytes, more_bytes, bytes_max) = match Append::of(key, value) {
            Some(append) => {
                let is_base =
                    stored.is_some_and(|it| it.version == append.base && it.class == class);
                if !is_base || held_bytes != append.offset {
                    return Err(Refusal::TooLarge);
                }
                (
                    held_bytes + append.bytes.len(),
                    append.bytes.len(),
                    RECORD_BYTES_MAX,
                )
            }
            None => {
                // A cached entry may have been evicted on other replicas, so it needs its full size again.
                let kept = stored.filter(|it| it.class == EntryClass::Kept);
                let freed = kept.map_or(0, |_| entry_bytes(key, held_bytes));
                (
                    value.len(),
                    entry_bytes(key, value.len()).saturating_sub(freed),
                    bytes_max(value),
                )
            }
        };
        let fits = key.name.len().saturating_add(value_bytes) <= bytes_max;
        fits.then_some(Self {
            value_bytes,
            more_bytes,
        })
        .ok_or(Refusal::TooLarge)
    }
}
