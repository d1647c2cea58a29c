//! Multi-queue bookkeeping shared by the list-based policies. Inner and leased blocks stay queued until a victim search meets
//! them, soft-pinned blocks have their own list, and a parent takes the position of its removed child.

use ultrakv_base::to_u64;

use crate::forest::{BlockId, Forest};
use crate::policy::explain::PREVIEW_SCAN_MAX;
use crate::policy::links::{END, Linked, Links, List, walk};
use crate::policy::{ClassStats, Explanation, IncomingBlock, Rank, as_f64};
use crate::slab::Slab;

/// Maximum steps from the cold end when searching for the position of a block that is relisted. Beyond the limit the position is
/// approximate.
const SEARCH_STEPS_MAX: u32 = 64;

const LISTED: u8 = 1;
const SUSPENDED: u8 = 2;
const LAST: u8 = 4;

/// Bit offset of the queue number in the byte that it shares with the state.
const QUEUE_SHIFT: u32 = 4;

/// The number of queues that the bits of a block's queue number can address.
const QUEUES_MAX: usize = 1 << (u8::BITS - QUEUE_SHIFT);

/// The largest logical timestamp of a block's move, 48 bits: nine years at a million moves per second. After that, relisted blocks get
/// approximate positions; all others keep theirs.
const STAMP_MAX: u64 = (1 << 48) - 1;

/// A block's list node, 16 bytes. The stamp is split in two for 4-byte alignment.
#[derive(Clone, Copy, Default)]
struct Node {
    links: Links,
    stamp_low: u32,
    stamp_high: u16,
    mark: u8,
    queue_and_state: u8,
}

const _: () = assert!(size_of::<Node>() == 16);

impl Linked for Node {
    fn links(&mut self) -> &mut Links {
        &mut self.links
    }
}

impl Node {
    /// Logical time at which the block last moved to the hot end of its list.
    fn stamp(&self) -> u64 {
        u64::from(self.stamp_high) << 32 | u64::from(self.stamp_low)
    }

    fn set_stamp(&mut self, stamp: u64) {
        let [a, b, c, d, e, f, _, _] = stamp.to_le_bytes();
        self.stamp_low = u32::from_le_bytes([a, b, c, d]);
        self.stamp_high = u16::from_le_bytes([e, f]);
    }

    const fn queue(&self) -> u8 {
        self.queue_and_state >> QUEUE_SHIFT
    }

    const fn set_queue(&mut self, queue: u8) {
        let state = self.queue_and_state & ((1 << QUEUE_SHIFT) - 1);
        self.queue_and_state = queue << QUEUE_SHIFT | state;
    }

    /// Whether any of these state flags is set for the block.
    const fn has(&self, states: u8) -> bool {
        self.queue_and_state & states != 0
    }

    const fn set(&mut self, state: u8, on: bool) {
        self.queue_and_state = self.queue_and_state & !state | if on { state } else { 0 };
    }
}

/// Blocks in queues, each coldest first.
#[derive(Debug)]
pub(crate) struct Queues {
    nodes: Slab<Node>,
    /// One linked list per queue, then one for soft-pinned blocks.
    lists: Vec<List>,
    /// The number of blocks in each queue, whether linked into its list or not, soft-pinned ones included.
    lens: Vec<usize>,
    clock: u64,
}

// Indices are in range: ids are reached when they are admitted; queues are below the number given at the start.
impl Queues {
    pub(crate) fn new(queues: usize) -> Self {
        debug_assert!(queues <= QUEUES_MAX, "a node names its queue in four bits");
        Self {
            nodes: Slab::new(),
            lists: vec![List::default(); queues + 1],
            lens: vec![0; queues],
            clock: 0,
        }
    }

    /// The number of blocks in a queue.
    pub(crate) fn len(&self, queue: u8) -> usize {
        self.lens[usize::from(queue)]
    }

    /// The number of blocks in all queues.
    pub(crate) fn total(&self) -> usize {
        self.lens.iter().sum()
    }

    pub(crate) fn queue(&self, id: BlockId) -> u8 {
        self.nodes[id.0].queue()
    }

    /// Returns the block's mark, a byte whose meaning is up to the policy.
    pub(crate) fn mark(&self, id: BlockId) -> u8 {
        self.nodes[id.0].mark
    }

    pub(crate) fn set_mark(&mut self, id: BlockId, mark: u8) {
        self.nodes[id.0].mark = mark;
    }

    /// Adds a new block at the hot end of a queue.
    pub(crate) fn admit(&mut self, id: BlockId, queue: u8, mark: u8) {
        self.nodes.grow_to(id.0);
        self.nodes[id.0] = Node {
            mark,
            ..Node::default()
        };
        self.nodes[id.0].set_queue(queue);
        self.lens[usize::from(queue)] += 1;
        self.renew(id, queue);
    }

    /// Brings a block to the hot end of a queue.
    pub(crate) fn renew(&mut self, id: BlockId, queue: u8) {
        self.unlist(id.0);
        self.set_queue(id.0, queue);
        self.clock = (self.clock + 1).min(STAMP_MAX);
        self.nodes[id.0].set_stamp(self.clock);
        if !self.nodes[id.0].has(SUSPENDED) {
            let hottest = self.lists[self.list_of(id.0)].hottest;
            self.list_after(id.0, hottest);
        }
    }

    pub(crate) fn suspend(&mut self, id: BlockId) {
        self.nodes[id.0].set(SUSPENDED, true);
    }

    /// Makes a block evictable again. If it was unlisted in the meantime, it returns to the position for the logical time of its last move.
    pub(crate) fn resume(&mut self, id: BlockId, rank: Rank) {
        let is_last = rank == Rank::Last;
        if self.nodes[id.0].has(LAST) != is_last {
            self.unlist(id.0);
        }
        self.nodes[id.0].set(SUSPENDED, false);
        self.nodes[id.0].set(LAST, is_last);
        if !self.nodes[id.0].has(LISTED) {
            self.insert_by_stamp(id.0);
        }
    }

    /// Removes a block permanently.
    pub(crate) fn remove(&mut self, id: BlockId) {
        self.unlist(id.0);
        self.lens[usize::from(self.nodes[id.0].queue())] -= 1;
        self.nodes[id.0] = Node::default();
    }

    /// Removes a block permanently. Its parent may inherit its position.
    pub(crate) fn remove_and_inherit(&mut self, id: BlockId, parent: Option<BlockId>) {
        if let Some(parent) = parent {
            self.inherit(id, parent);
        }
        self.remove(id);
    }

    /// Prepares the removal of `id`. If its parent was unlisted as an inner block, it is relisted: at the position of `id` if that
    /// is hotter and in the same list, else at its own old position.
    pub(crate) fn inherit(&mut self, id: BlockId, parent: BlockId) {
        let from = self.nodes[id.0];
        let to = self.nodes[parent.0];
        if to.has(LISTED | SUSPENDED) {
            return;
        }
        let is_same_list = from.has(LISTED) && self.list_of(id.0) == self.list_of(parent.0);
        if is_same_list && to.stamp() <= from.stamp() {
            self.nodes[parent.0].set_stamp(from.stamp());
            self.list_after(parent.0, id.0);
        } else {
            self.insert_by_stamp(parent.0);
        }
    }

    /// Returns the coldest evictable leaf of a queue. Unlists the inner and suspended blocks that it passes.
    pub(crate) fn coldest(&mut self, forest: &Forest, queue: u8) -> Option<BlockId> {
        self.coldest_of(forest, usize::from(queue))
    }

    /// Returns the coldest evictable soft-pinned block.
    pub(crate) fn coldest_last(&mut self, forest: &Forest) -> Option<BlockId> {
        self.coldest_of(forest, self.lens.len())
    }

    /// The coldest block, leaf or not, that is linked into a queue's list.
    pub(crate) fn coldest_any(&self, queue: u8) -> Option<BlockId> {
        let id = self.lists[usize::from(queue)].coldest;
        (id != END).then_some(BlockId(id))
    }

    /// The next hotter block in the same list.
    pub(crate) fn hotter(&self, id: BlockId) -> Option<BlockId> {
        let hotter = self.nodes[id.0].links.hotter;
        (hotter != END).then_some(BlockId(hotter))
    }

    /// Unlinks a block from its list until it is renewed or resumed, or inherits the position of a removed child.
    pub(crate) fn set_aside(&mut self, id: BlockId) {
        self.unlist(id.0);
    }

    pub(crate) fn is_evictable(&self, forest: &Forest, id: BlockId) -> bool {
        !self.nodes[id.0].has(SUSPENDED) && forest.is_leaf(id)
    }

    /// Builds the part of an explanation that all list-based policies share.
    pub(crate) fn explain(&self, forest: &Forest, id: BlockId, queues: &[&str]) -> Explanation {
        let node = self.nodes[id.0];
        let name = queues
            .get(usize::from(node.queue()))
            .copied()
            .unwrap_or("queue");
        Explanation {
            class: if node.has(LAST) {
                format!("{name}, last")
            } else {
                name.to_owned()
            },
            score: as_f64(node.stamp()),
            because: vec![
                ("moves of others since", as_f64(self.clock - node.stamp())),
                ("mark", f64::from(node.mark)),
            ],
            can_go: self.is_evictable(forest, id),
        }
    }

    /// The blocks that are linked into a queue's list, coldest first, evictable or not.
    pub(crate) fn walk(&self, queue: u8) -> impl Iterator<Item = BlockId> {
        self.walk_list(usize::from(queue))
    }

    /// The soft-pinned blocks that are linked into their list, coldest first.
    pub(crate) fn walk_last(&self) -> impl Iterator<Item = BlockId> {
        self.walk_list(self.lens.len())
    }

    fn walk_list(&self, list: usize) -> impl Iterator<Item = BlockId> {
        walk(self.lists[list].coldest, move |id| {
            self.nodes[id].links.hotter
        })
    }

    /// Returns up to `limit` evictable blocks: those of `order`, then the soft-pinned ones.
    pub(crate) fn preview_victims(
        &self,
        forest: &Forest,
        order: impl Iterator<Item = BlockId>,
        limit: usize,
    ) -> Vec<BlockId> {
        let scanned = order.chain(self.walk_last()).take(PREVIEW_SCAN_MAX);
        let evictable = scanned.filter(|id| self.is_evictable(forest, *id));
        evictable.take(limit).collect()
    }

    /// How many blocks each queue has.
    pub(crate) fn stats(&self, queues: &[&str]) -> Vec<ClassStats> {
        let of = |(name, len): (&&str, &usize)| ClassStats {
            name: (*name).to_owned(),
            numbers: vec![("blocks", as_f64(to_u64(*len)))],
        };
        queues.iter().zip(&self.lens).map(of).collect()
    }

    fn coldest_of(&mut self, forest: &Forest, list: usize) -> Option<BlockId> {
        loop {
            let id = self.lists[list].coldest;
            if id == END {
                return None;
            }
            if self.is_evictable(forest, BlockId(id)) {
                return Some(BlockId(id));
            }
            self.unlist(id);
        }
    }

    fn list_of(&self, id: u32) -> usize {
        let node = &self.nodes[id];
        if node.has(LAST) {
            self.lens.len()
        } else {
            usize::from(node.queue())
        }
    }

    fn set_queue(&mut self, id: u32, queue: u8) {
        let before = self.nodes[id].queue();
        self.nodes[id].set_queue(queue);
        self.lens[usize::from(before)] -= 1;
        self.lens[usize::from(queue)] += 1;
    }

    fn unlist(&mut self, id: u32) {
        if self.nodes[id].has(LISTED) {
            self.nodes[id].set(LISTED, false);
            let list = self.list_of(id);
            self.lists[list].remove(&mut self.nodes, id);
        }
    }

    fn list_after(&mut self, id: u32, colder: u32) {
        self.nodes[id].set(LISTED, true);
        let list = self.list_of(id);
        self.lists[list].insert_after(&mut self.nodes, id, colder);
    }

    /// Inserts an unlisted block at the position for the logical time of its last move. Searches from the cold end, where blocks get
    /// unlisted.
    fn insert_by_stamp(&mut self, id: u32) {
        let stamp = self.nodes[id].stamp();
        let mut colder = END;
        let mut next = self.lists[self.list_of(id)].coldest;
        for _ in 0..SEARCH_STEPS_MAX {
            if next == END || stamp < self.nodes[next].stamp() {
                break;
            }
            colder = next;
            next = self.nodes[next].links.hotter;
        }
        self.list_after(id, colder);
    }
}

/// Returns the ghost hash of the incoming block, if there is one.
pub(crate) fn hash_of_incoming(incoming: Option<&IncomingBlock<'_>>) -> Option<u64> {
    incoming.map(|incoming| crate::policy::ghosts::hash_of(incoming.key))
}

/// `part` of `whole`, rounded down.
#[expect(
    clippy::as_conversions,
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    clippy::cast_precision_loss,
    reason = "a share of a count of blocks, both far below 2^53"
)]
pub(crate) fn share(whole: usize, part: f64) -> usize {
    (whole as f64 * part) as usize
}
