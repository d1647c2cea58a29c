//! A shard's replicas, indexed by slot.

use ultrakv_cache::{SLOT_COUNT, near};
use ultrakv_cluster_protocol::Epoch;
use ultrakv_cluster_protocol::replica::Replica;

/// The replicas that a shard has created.
pub(super) struct Replicas {
    slots: Vec<Option<Box<Replica>>>,
    /// The epoch of each replica that serves as owner, and 0 for the others. A read needs no more, and this is compact.
    open: Vec<u32>,
    count: usize,
}

impl Replicas {
    pub(super) fn new() -> Self {
        Self {
            slots: (0..SLOT_COUNT).map(|_| None).collect(),
            open: vec![0; usize::from(SLOT_COUNT)],
            count: 0,
        }
    }

    pub(super) const fn count(&self) -> usize {
        self.count
    }

    pub(super) fn get(&self, slot: u16) -> Option<&Replica> {
        self.slots.get(usize::from(slot))?.as_deref()
    }

    pub(super) fn get_mut(&mut self, slot: u16) -> Option<&mut Replica> {
        self.slots.get_mut(usize::from(slot))?.as_deref_mut()
    }

    /// Prefetches a slot's fields into the CPU cache.
    pub(super) fn prefetch(&self, slot: u16) {
        let index = usize::from(slot);
        if let Some((replica, open)) = self.slots.get(index).zip(self.open.get(index)) {
            near::prefetch(replica);
            near::prefetch(open);
        }
    }

    /// Updates the cached owner epoch. It must be called after every change of a replica.
    pub(super) fn changed(&mut self, slot: u16) {
        let open = self.get(slot).filter(|replica| replica.is_open());
        let epoch = open.and_then(|replica| u32::try_from(replica.epoch().0).ok());
        if let Some(cell) = self.open.get_mut(usize::from(slot)) {
            *cell = epoch.unwrap_or(0);
        }
    }

    /// The epoch of a slot's replica, if it serves as owner.
    pub(super) fn open_at(&self, slot: u16) -> Option<Epoch> {
        let epoch = *self.open.get(usize::from(slot))?;
        (epoch > 0).then(|| Epoch(u64::from(epoch)))
    }

    pub(super) fn insert(&mut self, slot: u16, replica: Replica) {
        if let Some(cell) = self.slots.get_mut(usize::from(slot)) {
            self.count += usize::from(cell.replace(Box::new(replica)).is_none());
        }
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u16, &Replica)> {
        (0..SLOT_COUNT).filter_map(|slot| Some((slot, self.get(slot)?)))
    }
}
