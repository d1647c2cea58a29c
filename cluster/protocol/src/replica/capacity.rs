//! Tracks the other replicas' free capacity. A write that one of them cannot hold must not be acknowledged, or that copy would be
//! lost.
//!
//! A replica that acknowledges writes also reports how much more its shard can take. All slots of a shard share these reports,
//! because a write to one slot uses up capacity for all of them.

use std::collections::BTreeMap;

use ultrakv_base::to_u64;
use ultrakv_wire::Incarnation;

use super::environment::World;
use super::machine::{Replica, Role};
use super::message::Effect;
use super::stream::append;

/// Maximum tracked incarnations; more than a cluster has shards. Beyond it all are forgotten, and each reports again with its next
/// acknowledgement.
const INCARNATIONS_MAX: usize = 4_096;

/// The free capacity that the shards of other nodes last reported.
#[derive(Debug, Default)]
pub struct PeerCapacities(BTreeMap<Incarnation, u64>);

impl PeerCapacities {
    pub(super) fn record(&mut self, incarnation: Incarnation, free_bytes: u64) {
        if self.0.len() >= INCARNATIONS_MAX && !self.0.contains_key(&incarnation) {
            self.0.clear();
        }
        self.0.insert(incarnation, free_bytes);
    }

    /// Whether an incarnation reported less than `bytes` of free capacity.
    fn lacks(&self, incarnation: Incarnation, bytes: u64) -> bool {
        self.0.get(&incarnation).is_some_and(|free| *free < bytes)
    }
}

impl Replica {
    /// Whether every in-sync replica has capacity for `more_bytes`, according to its last report. One that lacks it is probed and
    /// must respond as to any message, because it reports nothing while nothing is written.
    ///
    /// Joiners are ignored: they are not yet copies and must not block clients' writes.
    pub(super) fn all_have_capacity(
        &mut self,
        more_bytes: usize,
        world: &World<'_>,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let needed = more_bytes.saturating_add(self.list.bytes());
        let needed = to_u64(needed);
        let epoch = self.epoch();
        let committed = self.list.committed();
        let last = self.list.last();
        let resend_ms = self.timing.resend_ms;
        let now = world.now;
        let Role::Owner(owner) = &mut self.role else {
            return true;
        };
        if more_bytes == 0 || owner.peers.is_empty() {
            return true;
        }
        // This shard also follows other owners, whose writes are in flight too.
        let mut have_capacity = world.store.room_bytes() >= needed;
        for (to, peer) in &mut owner.peers {
            if !world.rooms.lacks(*to, needed) {
                continue;
            }
            have_capacity = false;
            if peer.is_synced && !peer.is_probed && peer.is_due(resend_ms, now) {
                if !peer.has_outstanding(last) {
                    peer.outstanding_since = now;
                }
                peer.is_probed = true;
                append(to, peer, epoch, committed, std::iter::empty(), now, effects);
            }
        }
        have_capacity
    }
}
