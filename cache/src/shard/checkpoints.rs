//! The checkpoints of a hybrid model: the attachments that a turn needs, beside its chain's blocks, to resume at one position.
//!
//! Each turn leaves a checkpoint, which can be as large as tens of thousands of tokens' blocks. Two things are of nearly no use, and
//! get a [mark](super::holds) so that they are evicted first:
//!
//! - A checkpoint that is *replaced*: a turn has resumed from a later one, and no chain has forked in between.
//! - Blocks that are *stranded*: the last checkpoint after them was evicted, and no lower tier has it.

use std::collections::{BTreeMap, BTreeSet};

use super::holds::Reason;
use super::{Demotion, Shard};
use crate::event::Pin;
use crate::forest::BlockId;
use crate::key::BlockKey;
use crate::policy::path;

#[derive(Debug, Default)]
pub(super) struct Checkpoints {
    /// How many of a block's children are attachments.
    attachments: BTreeMap<BlockId, u32>,
    /// The blocks that two chains have continued at once. One of those may be in another tier by now.
    forks: BTreeSet<BlockId>,
}

impl Shard {
    /// Records that a turn resumes from a checkpoint at the block `resumed`. `earlier` are attachments of that chain that the turn does
    /// not need. Those that lie after the chain's last fork are replaced.
    pub fn replace_checkpoints(&mut self, resumed: &BlockKey, earlier: &[BlockKey]) {
        let Some(resumed) = self.find_live(resumed) else {
            return;
        };
        let fork = path(&self.forest, resumed).find(|id| self.checkpoints.forks.contains(id));
        let fork_depth = fork.map(|id| self.forest.depth(id));
        for id in self.find_all(earlier) {
            let parent = self.forest.parent(id);
            let is_after_fork = parent.map(|parent| self.forest.depth(parent)) > fork_depth;
            if is_after_fork && !self.is_replaced(id) {
                self.marks.set(id, Reason::Replaced, self.arena_of(id));
            }
        }
    }

    pub(super) fn is_attachment(&self, id: BlockId) -> bool {
        self.table.records[id.0].header().is_attachment()
    }

    /// Whether a block is part of a replaced checkpoint, which is not worth a write to a disk.
    pub(super) fn is_replaced(&self, id: BlockId) -> bool {
        matches!(self.marks.reason(id), Some(Reason::Replaced))
            && self.table.records[id.0].pin() == Pin::None
    }

    /// To be called when a block has been linked to its parent.
    pub(super) fn attach(&mut self, id: BlockId, parent: BlockId) {
        if self.is_attachment(id) {
            *self.checkpoints.attachments.entry(parent).or_default() += 1;
        } else if self.branches(parent) > 1 {
            self.checkpoints.forks.insert(parent);
        }
    }

    /// The children of a block that are not attachments.
    pub(super) fn branches(&self, id: BlockId) -> u32 {
        let attachments = self.checkpoints.attachments.get(&id).unwrap_or(&0);
        self.forest.children(id).saturating_sub(*attachments)
    }

    /// To be called before a block is removed.
    pub(super) fn detach(&mut self, id: BlockId, is_evicted: bool) {
        self.checkpoints.attachments.remove(&id);
        self.checkpoints.forks.remove(&id);
        let Some(parent) = self.forest.parent(id) else {
            return;
        };
        if let Some(count) = self.checkpoints.attachments.get_mut(&parent)
            && self.table.records[id.0].header().is_attachment()
        {
            *count = count.saturating_sub(1);
        }
        if is_evicted && self.strands(id, parent) {
            self.marks.set(parent, Reason::Stranded, self.arena_of(id));
        }
    }

    /// Whether the eviction of a block leaves its parent useless. One that was used without the block is not. Only a policy that learns
    /// from hits needs to know, since it would keep the blocks that every turn has used.
    fn strands(&self, id: BlockId, parent: BlockId) -> bool {
        let is_stranded = matches!(self.marks.reason(id), Some(Reason::Stranded));
        if self.demoting.mode != Demotion::Off || !(is_stranded || self.is_attachment(id)) {
            return false;
        }
        let policy = self.policy(self.order_of(id));
        policy.tracks_uses() && policy.uses(parent).age >= policy.uses(id).age
    }
}
