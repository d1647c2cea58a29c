//! Reads: return a committed value, and check the tenure after reading it.

use super::environment::World;
use super::machine::{Replica, Role};
use super::message::Effect;
use super::owner::{PARKED_MAX, Parked};
use super::request::{Delay, Found, SlotResponse};
use super::types::{Change, Key};

impl Replica {
    /// Reads a key. If its entry has expired, the response waits for a commit.
    pub(super) fn read(
        &mut self,
        ticket: u64,
        key: Key,
        world: &mut World<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let was_held = self.faults.tenure_first() && world.tenure.is_held();
        let stored = world.store.get(&key);
        if stored
            .as_ref()
            .is_some_and(|stored| stored.is_over(world.now))
        {
            self.read_expired(ticket, key, world, effects);
            return;
        }
        let is_held = was_held || !self.faults.tenure_first() && world.tenure.is_held();
        let response = if is_held {
            SlotResponse::Found(stored.map(|stored| Found {
                ttl_ms: stored.expires.map(|expires| expires.since_ms(world.now)),
                value: stored.value,
                version: stored.version,
                class: stored.class,
            }))
        } else {
            SlotResponse::Retry(Delay::NoTenure)
        };
        effects.push(Effect::response(ticket, response));
    }

    /// Reads an expired entry. Expiry becomes visible only through a numbered delete that every replica has. If the clock alone
    /// decided, the next owner, whose TTL started later, could return the value again.
    fn read_expired(
        &mut self,
        ticket: u64,
        key: Key,
        world: &mut World<'_>,
        effects: &mut Vec<Effect>,
    ) {
        let delay = if world.tenure.is_held() {
            Delay::Busy
        } else {
            Delay::NoTenure
        };
        let mut at = self.list.last_about(&key);
        if at.is_none() && delay == Delay::Busy {
            at = self
                .number(key.clone(), Change::Delete, world.now)
                .ok()
                .map(|version| version.seq());
        }
        match (&mut self.role, at) {
            (Role::Owner(owner), Some(at)) if owner.parked.len() < PARKED_MAX => {
                owner.park(at, ticket, Parked::Read(key));
            }
            _ => effects.push(Effect::response(ticket, SlotResponse::Retry(delay))),
        }
    }
}
