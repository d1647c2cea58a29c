//! A shard's replicas, indexed by slot.

use ultrakv_cache::{SLOT_COUNT, near};
use ultrakv_cluster_protocol::replica::Replica;

/// The replicas that a shard has created.
pub(super) struct Replicas {
    slots: Vec<Option<Box<Replica>>>,
    count: usize,
}

impl Replicas {
    pub(super) fn new() -> Self {
        Self {
            slots: (0..SLOT_COUNT).map(|_| None).collect(),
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

    /// Prefetches the pointer to a slot's replica into the CPU cache.
    pub(super) fn prefetch(&self, slot: u16) {
        if let Some(replica) = self.slots.get(usize::from(slot)) {
            near::prefetch(replica);
        }
    }

    pub(super) fn insert(&mut self, slot: u16, replica: Replica) {
        if let Some(cell) = self.slots.get_mut(usize::from(slot)) {
            self.count += usize::from(cell.replace(Box::new(replica)).is_none());
        }
    }
}
