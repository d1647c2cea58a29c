//! Tracks the other replicas' free capacity. A write that one of them cannot hold must not be acknowledged, or that copy would be
//! lost.
//!
//! A replica that acknowledges writes also reports how much more its shard can take. All slots of a shard share these reports,
//! because a write to one slot uses up capacity for all of them.

use std::collections::BTreeMap;

use ultrakv_wire::Incarnation;

use super::environment::World;
use super::machine::{Replica, Role};
use super::message::Effect;
use super::stream::append;

/// Lives that are remembered; more than a cluster has shards. Past it all are forgotten, and say it again with their next word.
const LIVES_MAX: usize = 4_096;

/// What the shards of other nodes said last of their room.
#[derive(Debug, Default)]
pub struct Rooms(BTreeMap<Incarnation, u64>);

impl Rooms {
    pub(super) fn told(&mut self, life: Incarnation, room_bytes: u64) {
        if self.0.len() >= LIVES_MAX && !self.0.contains_key(&life) {
            self.0.clear();
        }
        self.0.insert(life, room_bytes);
    }

    /// Whether so much is more than a life has said to have room for.
    fn lacks(&self, life: Incarnation, bytes: u64) -> bool {
        self.0.get(&life).is_some_and(|room| *room < bytes)
    }
}

impl Replica {
    /// Whether every member has room for so many bytes more, as far as it has said. One that has not is asked again, and owes an
    /// answer like any other: where nothing is written nothing is heard of it.
    ///
    /// Whoever joins is not looked at. It is no copy yet, and must not keep clients from writing.
    pub(super) fn have_all_room(
        &mut self,
        more_bytes: usize,
        world: &World<'_>,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let needed = more_bytes.saturating_add(self.list.bytes());
        let needed = u64::try_from(needed).unwrap_or(u64::MAX);
        let (epoch, committed, last) = (self.epoch(), self.list.committed(), self.list.last());
        let (resend_ms, now) = (self.timing.resend_ms, world.now);
        let Role::Owner(owner) = &mut self.role else {
            return true;
        };
        if more_bytes == 0 || owner.peers.is_empty() {
            return true;
        }
        // This shard follows other owners, whose writes are under way too.
        let mut have_room = world.store.room_bytes() >= needed;
        for (to, peer) in &mut owner.peers {
            if !world.rooms.lacks(*to, needed) {
                continue;
            }
            have_room = false;
            if peer.is_synced && !peer.is_asked && peer.is_due(resend_ms, now) {
                if !peer.owes(last) {
                    peer.owes_since = now;
                }
                peer.is_asked = true;
                append(
                    (to, peer),
                    (epoch, committed),
                    std::iter::empty(),
                    now,
                    effects,
                );
            }
        }
        have_room
    }
}
