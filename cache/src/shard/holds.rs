//! Blocks that an engine holds in its own cache. They are evicted first, because the engine saves them again before it drops them.
//!
//! An engine that holds a block holds its ancestors too. So a chain has one *mark*, on its deepest held block, and a removed block
//! passes its mark to its parent. A mark is only a hint: losing one makes its chain an ordinary one.
//!
//! The shard itself marks what its [checkpoints](super::checkpoints) make useless.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use super::Shard;
use crate::event::{ArenaId, Pin};
use crate::forest::BlockId;
use crate::key::BlockKey;
use crate::policy::AbsentBlocks;
use crate::time::Now;

/// The most leased blocks that one search for a held victim passes over.
const LEASED_SKIPS_MAX: usize = 16;

/// An engine's connection. Its marks end when the last clone is dropped.
#[derive(Clone, Debug, Default)]
pub struct Holder(Arc<()>);

/// What an engine reports about a chain.
#[derive(Clone, Debug)]
pub struct Hold {
    /// The connection on which the engine has reported it.
    pub holder: Holder,
    /// The chain's domain.
    pub arena: ArenaId,
    /// The chain, from its root.
    pub keys: Vec<BlockKey>,
    /// The leading blocks that the engine holds. It is about to drop the others.
    pub held: usize,
    /// The leading blocks that a request has just hit in the engine.
    pub used: usize,
}

/// Why a block is evicted first.
#[derive(Debug)]
pub(super) enum Reason {
    /// An engine holds it, for as long as its connection lasts.
    Held(Weak<()>),
    Replaced,
    Stranded,
}

#[derive(Debug)]
struct Mark {
    reason: Reason,
    arena: ArenaId,
    /// Marks are numbered in the order in which they are set.
    number: u64,
}

#[derive(Debug, Default)]
pub(super) struct Marks {
    by_block: BTreeMap<BlockId, Mark>,
    /// The marked blocks that may be leaves, by domain and then oldest first.
    queue: BTreeSet<(ArenaId, u64, BlockId)>,
    last_number: u64,
}

impl Marks {
    /// Marks a block. It is evicted after those that are marked already.
    pub(super) fn set(&mut self, id: BlockId, reason: Reason, arena: ArenaId) {
        self.clear(id);
        self.last_number += 1;
        let mark = Mark {
            reason,
            arena,
            number: self.last_number,
        };
        self.insert(id, mark);
    }

    fn insert(&mut self, id: BlockId, mark: Mark) {
        self.queue.insert((mark.arena, mark.number, id));
        self.by_block.insert(id, mark);
    }

    fn take(&mut self, id: BlockId) -> Option<Mark> {
        let mark = self.by_block.remove(&id)?;
        self.queue.remove(&(mark.arena, mark.number, id));
        Some(mark)
    }

    pub(super) fn clear(&mut self, id: BlockId) {
        self.take(id);
    }

    /// The reason for a block's mark, unless that has lapsed.
    pub(super) fn reason(&self, id: BlockId) -> Option<&Reason> {
        match &self.by_block.get(&id)?.reason {
            Reason::Held(holder) if holder.strong_count() == 0 => None,
            reason => Some(reason),
        }
    }

    pub(super) fn is_marked(&self, id: BlockId) -> bool {
        self.reason(id).is_some()
    }

    /// Passes an engine's mark on a removed block to its parent. A parent with a mark of its own keeps that, and may be a leaf now.
    pub(super) fn remove_block(&mut self, id: BlockId, parent: Option<BlockId>) {
        let own = self.take(id);
        let held = own.filter(|mark| matches!(mark.reason, Reason::Held(_)));
        if let Some(parent) = parent
            && let Some(mark) = self.take(parent).or(held)
        {
            self.insert(parent, mark);
        }
    }

    /// The first queued block, of one domain or of any, after `skipped` others.
    fn queued(&self, arena: Option<ArenaId>, skipped: usize) -> Option<(ArenaId, u64, BlockId)> {
        let first = (arena.unwrap_or(ArenaId(0)), 0, BlockId(0));
        let found = self.queue.range(first..).nth(skipped)?;
        arena.is_none_or(|it| it == found.0).then_some(*found)
    }
}

impl Shard {
    /// Records how much of a chain an engine holds. Returns the chain's length up to its last present block.
    pub fn hold_chain(&mut self, hold: &Hold, now: Now) -> usize {
        self.now = self.now.max(now);
        let mut present = 0;
        let mut last_present = None;
        let mut last_held = None;
        for (key, end) in hold.keys.iter().zip(1..) {
            let Some(id) = self.find_live(key) else {
                continue;
            };
            self.marks.clear(id);
            present = end;
            last_present = Some(id);
            if end <= hold.held {
                last_held = Some(id);
            }
        }
        let is_released = hold.held < hold.keys.len();
        // A mark would evict the block that the late save continues from.
        let is_parent = is_released && present <= hold.held;
        if !is_parent && let Some(id) = last_held {
            let reason = Reason::Held(Arc::downgrade(&hold.holder.0));
            self.marks.set(id, reason, self.arena_of(id));
        }
        let absent = AbsentBlocks {
            keys: &hold.keys[present..],
            parent: last_present,
            depth: present,
            used: hold.used.saturating_sub(present),
            is_released,
        };
        if absent.used > 0 {
            self.begin_request(&[]);
        }
        let (policy, _) = self.policy_mut(self.order_in(hold.arena));
        policy.remember(&absent);
        present
    }

    /// Returns the evictable block with the oldest mark, of one domain or of any.
    pub(super) fn marked_victim(
        &mut self,
        arena: Option<ArenaId>,
        excluded: Option<BlockId>,
    ) -> Option<BlockId> {
        let mut skipped = 0;
        while skipped <= LEASED_SKIPS_MAX {
            let queued = self.marks.queued(arena, skipped)?;
            let (.., id) = queued;
            let record = &self.table.records[id.0];
            if !self.marks.is_marked(id) || record.pin() != Pin::None {
                self.marks.clear(id);
            } else if !self.forest.is_leaf(id) {
                // It returns to the queue when a child is removed.
                self.marks.queue.remove(&queued);
            } else if record.leases > 0 || Some(id) == excluded {
                skipped += 1;
            } else {
                return Some(id);
            }
        }
        None
    }
}
