//! The leaves that may be evicted: an array to sample from, and an LRU queue of the standalone blocks and the attachments.

use crate::forest::BlockId;
use crate::policy::adaptive::record::{NOWHERE, QUEUED, Record};
use crate::policy::links::{Linked, Links, List, walk};
use crate::slab::Slab;

/// The evictable leaves of one rank: either the normal or the soft-pinned ones.
#[derive(Debug, Default)]
pub(super) struct Leaves {
    /// The ids of the leaves from which eviction candidates are sampled, in no order.
    ids: Vec<u32>,
    queue: List,
    /// The links of the queue, by block. They are kept apart from the records, which every hit on a chain reads.
    links: Slab<Links>,
}

impl Linked for Links {
    fn links(&mut self) -> &mut Links {
        self
    }
}

impl Leaves {
    /// The number of leaves from which eviction candidates are sampled.
    pub(super) fn len(&self) -> u32 {
        u32::try_from(self.ids.len()).unwrap_or(u32::MAX)
    }

    pub(super) fn get(&self, position: u32) -> Option<u32> {
        self.ids.get(usize::try_from(position).ok()?).copied()
    }

    /// The queue, least recently used first.
    pub(super) fn queued(&self) -> impl Iterator<Item = BlockId> {
        walk(self.queue.coldest, |id| self.links[id].hotter)
    }

    /// Adds a standalone block or an attachment to the queue as the most recently used, and any other to the sampled leaves.
    pub(super) fn add(&mut self, records: &mut Slab<Record>, id: u32) {
        if records[id].history().is_queued() {
            records[id].position = QUEUED;
            self.links.grow_to(id);
            let hottest = self.queue.hottest;
            self.queue.insert_after(&mut self.links, id, hottest);
        } else {
            self.add_sampled(records, id);
        }
    }

    pub(super) fn add_sampled(&mut self, records: &mut Slab<Record>, id: u32) {
        records[id].position = self.len();
        self.ids.push(id);
    }

    pub(super) fn remove(&mut self, records: &mut Slab<Record>, id: u32) {
        let position = std::mem::replace(&mut records[id].position, NOWHERE);
        if position == QUEUED {
            self.queue.remove(&mut self.links, id);
        } else if let Ok(at) = usize::try_from(position)
            && at < self.ids.len()
        {
            self.ids.swap_remove(at);
            if let Some(moved) = self.ids.get(at) {
                records[*moved].position = position;
            }
        }
    }
}
