//! A replica's inputs for one event: the time, the slot's committed entries, the node's tenure, and the slot's target nodes.

use ultrakv_cache::Now;

use super::capacity::PeerCapacities;
use super::target::SlotTarget;
use super::types::{Change, CopyEntry, Key, Stored, Version};

/// The committed entries of one slot. The store never expires entries itself: an expired entry stays readable here until the
/// owner's numbered delete.
pub trait Store {
    /// Returns a key's entry, even if it has expired.
    fn get(&mut self, key: &Key) -> Option<Stored>;

    /// As [`Store::get`], for deciding a write: the value may lack its last bytes, whose number is returned with it.
    fn head(&mut self, key: &Key) -> Option<(Stored, usize)> {
        self.get(key).map(|stored| (stored, 0))
    }

    /// A number that grows by one, or wraps, whenever the key's entry is deleted or evicted. It may also grow at other times.
    fn removals(&mut self, _key: &Key) -> Option<u32> {
        None
    }

    /// Applies a committed write. `Put` and `Expire` count their TTL from `now`. `Expire` and `Delete` of a missing key do nothing.
    /// A put may be an [`super::Append`]. If the entry already has that write's version, only its TTL is set again.
    ///
    /// # Errors
    /// [`Full`] if a put does not fit. The replica then leaves the slot, because an in-sync replica must hold every write.
    fn apply(&mut self, key: &Key, change: &Change, version: Version, now: Now)
    -> Result<(), Full>;

    /// Applies the changes of one commit, which share a version.
    fn apply_all(
        &mut self,
        parts: &[(Key, Change)],
        version: Version,
        now: Now,
    ) -> Result<(), Full> {
        for (key, change) in parts {
            self.apply(key, change, version, now)?;
        }
        Ok(())
    }

    /// Whether a put of this size fits in addition to the `ahead_bytes` already reserved for this slot. The owner checks this
    /// before it numbers a write, so that a full quota refuses the write instead of failing a replica.
    fn has_room(&mut self, key: &Key, value_bytes: usize, ahead_bytes: usize) -> bool;

    /// As [`Store::has_room`], but regardless of the domain's share and quota.
    fn has_reserve(&mut self, key: &Key, value_bytes: usize, ahead_bytes: usize) -> bool {
        self.has_room(key, value_bytes, ahead_bytes)
    }

    /// Bytes of kept entries that this shard can still accept from other owners: the free bytes, minus those reserved for its other
    /// slots, minus a margin for writes already in flight.
    fn room_bytes(&self) -> u64;

    /// Whether the node holds more kept entries than its budget, which [`Store::apply`] may allow. It then takes no new copy.
    fn is_overfull(&self) -> bool {
        false
    }

    /// Returns the slot's entries after `after` (or from the start) in key order: at least one if any remain, and otherwise no more than
    /// fit in `bytes_max`.
    fn page(&mut self, after: Option<&Key>, bytes_max: usize, now: Now) -> Page;

    /// Returns up to `keys_max` expired keys, earliest expiry first.
    fn due(&mut self, now: Now, keys_max: usize) -> Vec<Key>;

    /// Removes all entries of the slot.
    fn clear(&mut self);
}

/// One page of the entries that are copied to a joining replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Page {
    /// The entries on this page of the copy, in key order.
    pub entries: Vec<CopyEntry>,
    /// Whether this is the last page of the entries that are copied.
    pub is_last: bool,
}

/// An entry does not fit, and nothing may be evicted.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("no room for an entry")]
pub struct Full;

/// Whether this replica's node may serve as owner.
pub trait Tenure {
    /// Whether the node's tenure holds now, by a clock read inside the call. The replica calls it *after* reading a value, which
    /// proves that the value was current when read, however long the thread paused in between.
    fn is_held(&mut self) -> bool;

    /// How much longer than usual an owner waits for a silent replica, because nodes are slow at the moment.
    fn slack_ms(&self) -> u64 {
        0
    }
}

/// The environment in which one event is handled.
pub struct World<'a> {
    /// The time, in milliseconds on this replica's monotonic clock.
    pub now: Now,
    /// The slot's committed entries.
    pub store: &'a mut dyn Store,
    /// Whether the node may serve as owner.
    pub tenure: &'a mut dyn Tenure,
    /// The slot's target nodes.
    pub wish: &'a SlotTarget,
    /// The free capacity that other nodes' shards have reported, shared by all slots of this shard.
    pub rooms: &'a mut PeerCapacities,
}
