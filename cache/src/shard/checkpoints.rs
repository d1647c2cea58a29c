//! The checkpoints of a hybrid model: the attachments that a turn needs, beside its chain's blocks, to resume at one position.
//!
//! Each turn leaves a checkpoint, which can be as large as tens of thousands of tokens' blocks. Two things are of nearly no use, and
//! get a [mark](super::holds) so that they are evicted first:
//!
//! - A checkpoint that is *replaced*: a turn has resumed from a later one, and no chain forks in between.
//! - Blocks that have no checkpoint after them any more.

use std::collections::BTreeMap;

use super::Shard;
use super::holds::Holder;
use crate::forest::BlockId;
use crate::key::BlockKey;
use crate::policy::path;

#[derive(Debug, Default)]
pub(super) struct Checkpoints {
    /// How many of a block's children are attachments. One that was linked late is not counted, and so passes for a fork.
    attachments: BTreeMap<BlockId, u32>,
    /// Keeps the marks of this module valid.
    holder: Holder,
}

impl Checkpoints {
    pub(super) fn attach(&mut self, parent: BlockId) {
        *self.attachments.entry(parent).or_default() += 1;
    }
}

impl Shard {
    /// Records that a turn resumes from a checkpoint at the block `resumed`. `earlier` are attachments of that chain that the turn does
    /// not need. Those that lie after the chain's last fork are replaced.
    #[doc(hidden)]
    pub fn replace_checkpoints(&mut self, resumed: &BlockKey, earlier: &[BlockKey]) {
        let Some(resumed) = self.find_live(resumed) else {
            return;
        };
        let fork = path(&self.forest, resumed).find(|id| self.is_fork(*id));
        let fork_depth = fork.map(|id| self.forest.depth(id));
        for id in self.find_all(earlier) {
            let parent = self.forest.parent(id);
            let is_after_fork = parent.map(|parent| self.forest.depth(parent)) > fork_depth;
            if is_after_fork && self.is_attachment(id) {
                self.mark_useless(id);
            }
        }
    }

    pub(super) fn is_attachment(&self, id: BlockId) -> bool {
        self.table.records[id.0].header().is_attachment()
    }

    /// Whether a block is part of a replaced checkpoint, which is not worth a write to a disk.
    pub(super) fn is_replaced(&self, id: BlockId) -> bool {
        self.marks.is_held(id) && self.is_attachment(id)
    }

    fn is_fork(&self, id: BlockId) -> bool {
        let attachments = self.checkpoints.attachments.get(&id).unwrap_or(&0);
        self.forest.children(id) > attachments + 1
    }

    fn mark_useless(&mut self, id: BlockId) {
        if !self.marks.is_held(id) {
            let arena = self.arena_of(id);
            self.marks.set(id, &self.checkpoints.holder, arena);
        }
    }

    /// To be called before a block is removed. An evicted attachment takes its chain's end with it, unless that was used without it.
    pub(super) fn detach(&mut self, id: BlockId, is_evicted: bool) {
        self.checkpoints.attachments.remove(&id);
        let Some(parent) = self.forest.parent(id) else {
            return;
        };
        if !self.is_attachment(id) {
            return;
        }
        if let Some(count) = self.checkpoints.attachments.get_mut(&parent) {
            *count = count.saturating_sub(1);
        }
        let policy = self.policy(self.order_of(id));
        let is_unused_since = policy.uses(parent).age >= policy.uses(id).age;
        if is_evicted && policy.tracks_uses() && is_unused_since {
            self.mark_useless(parent);
        }
    }
}
