//! Paginated listing of a shard's contents.

use ultrakv_base::to_usize;

use super::Shard;
use crate::effect::{Effect, Listed};
use crate::event::{ListPage, Ticket};
use crate::forest::BlockId;
use crate::key::{BlockKey, PLACEMENT_RUN_BLOCKS};
use crate::time::Now;

/// Block ids scanned per event: 4 096 records are 180 KiB, and only found blocks need the walk to their run's first block.
const LIST_STEP: u32 = 4_096;

impl Shard {
    /// Lists one page of blocks.
    ///
    /// A block keeps its id while it is present, so a full scan returns every block that was present throughout exactly once.
    /// Change notifications cover the others.
    pub(super) fn list(&self, ticket: Ticket, page: ListPage) -> Effect {
        let ListPage { from, blocks_max } = page;
        let slots = self.forest.slots();
        let end = from.saturating_add(LIST_STEP).min(slots);
        let limit = to_usize(blocks_max.max(1));
        let mut blocks = Vec::new();
        let mut at = from;
        while at < end && blocks.len() < limit {
            let id = BlockId(at);
            at += 1;
            if self.table.records[id.0].is_stored() && self.is_live(id) {
                blocks.push(self.listed(id));
            }
        }
        let next = (at < slots).then_some(at);
        Effect::Listed {
            ticket,
            blocks,
            next,
        }
    }

    /// Describes one block, if it is present.
    pub fn describe(&self, key: &BlockKey) -> Option<Listed> {
        self.find_live(key).map(|id| self.listed(id))
    }

    /// How many cached blocks continue the chain from this one. Attachments do not.
    pub fn children(&self, key: &BlockKey) -> u32 {
        self.find_live(key).map_or(0, |id| self.branches(id))
    }

    /// Whether a block is known to lie inside a chain that has runs. A root does not, nor a block that was stored by name: each of
    /// those is a run of its own, and so is its parent.
    pub fn is_inside_chain(&self, key: &BlockKey) -> bool {
        let follows_head = |id: BlockId| !self.table.records[id.0].is_head();
        let found = self.forest.find(key);
        found.is_some_and(|id| follows_head(id) || self.forest.parent(id).is_some_and(follows_head))
    }

    /// The keys of a block's ancestors, nearest first, up to the first that only a lower tier has.
    pub fn ancestors(&self, key: &BlockKey) -> impl Iterator<Item = BlockKey> + use<'_> {
        let path = std::iter::successors(self.forest.find(key), |id| self.forest.parent(*id));
        path.filter_map(|id| self.parent_key(id))
    }

    fn parent_key(&self, id: BlockId) -> Option<BlockKey> {
        let parent = self.forest.parent(id).map(|it| self.forest.key(it));
        parent.or_else(|| self.demoting.parents.get(&id.0)).copied()
    }

    pub(super) fn listed(&self, id: BlockId) -> Listed {
        let record = &self.table.records[id.0];
        Listed {
            key: *self.forest.key(id),
            slot: record.slot,
            run: self.run_of(id),
            parent: self.parent_key(id),
            depth: self.forest.depth(id),
            arena: self.regions[record.arena].id,
            pin: record.pin(),
            ttl_ms: self.ttl_ms(record.expires()),
            payload_bytes: record.header().payload_bytes,
            codec: record.header().codec,
        }
    }

    /// Milliseconds until an instant, `None` for never.
    pub(super) fn ttl_ms(&self, expires: Now) -> Option<u64> {
        (expires < Now(u64::MAX)).then(|| expires.0.saturating_sub(self.now.0))
    }

    /// The first block of a block's run, found through the blocks between.
    pub(super) fn run_of(&self, id: BlockId) -> Option<BlockKey> {
        let mut at = id;
        for _ in 0..PLACEMENT_RUN_BLOCKS {
            if self.table.records[at.0].is_head() {
                return Some(*self.forest.key(at));
            }
            if let Some(run) = self.demoting.runs.get(&at.0) {
                return Some(*run);
            }
            at = self.forest.parent(at)?;
        }
        None
    }
}
