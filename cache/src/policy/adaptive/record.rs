//! The adaptive policy's record of one block, present or evicted, and the class that follows from it.
#![expect(
    clippy::as_conversions,
    reason = "places are taken modulo the table's length, and what is cut off is 0"
)]

/// The number of classes into which blocks are sorted by their hits, depth, children and conversation turn.
pub(super) const CLASSES: usize = HITS * DEPTHS * CHILDREN * TURNS;

/// Number of families: coarser block classes, by hits and children only, that serve as priors for sparse classes.
pub(super) const FAMILIES: usize = HITS * CHILDREN;

const HITS: usize = 6;
const DEPTHS: usize = 5;
const CHILDREN: usize = 3;
const TURNS: usize = 4;

/// The sentinel for a block that is in no list of leaves.
pub(super) const NOWHERE: u32 = u32::MAX;

/// The sentinel position of a block that is in the LRU queue of standalone blocks and attachments.
pub(super) const QUEUED: u32 = NOWHERE - 1;

/// The class of all standalone blocks. No chain uses this number, which would mean a childless root stored in the second turn.
const STANDALONE: usize = 1;

/// The turn value for a block whose chain is on several shards, none of which sees all its turns.
pub(super) const SPREAD: u32 = 0;

/// A block's usage history, which is kept after eviction. Eight bytes, since there are millions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct History {
    /// Number of the request that last used the block.
    pub(super) used: u32,
    /// `depth 16 │ hits 5 │ children 2 │ turn 3 │ state 6`; the state is that of a [`Record`], or for a ghost [`RELEASED`].
    bits: u32,
}

/// Flag of a ghost: an engine is about to save the block again, which is no use.
const RELEASED: u32 = 1;

const STATE_BITS: u32 = 6;
const TURN_SHIFT: u32 = STATE_BITS;
const CHILDREN_SHIFT: u32 = TURN_SHIFT + 3;
const HITS_SHIFT: u32 = CHILDREN_SHIFT + 2;
const DEPTH_SHIFT: u32 = HITS_SHIFT + 5;

/// The saturation limits of a block's conversation turn and other counts. Each falls into the last class of its feature.
const TURN_MAX: u32 = 7;
const CHILDREN_MAX: u32 = 2;
const HITS_MAX: u32 = 31;

/// Stands in place of the children of an attachment, which has none.
const ATTACHMENT: u32 = CHILDREN_MAX + 1;

/// Lookup table from the packed hits, children and turn bits to the class at depth 0.
const CLASS_OF: [u16; 1 << (DEPTH_SHIFT - STATE_BITS)] = {
    let mut classes = [0; 1 << (DEPTH_SHIFT - STATE_BITS)];
    let mut at = 0;
    while at < classes.len() {
        let turn = match at & 7 {
            0..=1 => 0,
            2 => 1,
            3..=4 => 2,
            _ => 3,
        };
        let children = match at >> 3 & 3 {
            children @ 0..=2 => children,
            _ => 0,
        };
        let hits = match at >> 5 {
            hits @ 0..=2 => hits,
            3..=5 => 3,
            6..=15 => 4,
            _ => 5,
        };
        classes[at] = ((hits * CHILDREN + children) * DEPTHS * TURNS + turn) as u16;
        at += 1;
    }
    classes
};

impl History {
    /// A new history, last used by the request `used`.
    pub(super) fn new(used: u32, depth: u32, turn: u32) -> Self {
        Self {
            used,
            bits: depth.min(0xffff) << DEPTH_SHIFT | turn.min(TURN_MAX) << TURN_SHIFT,
        }
    }

    /// The history of a new attachment. Its class is that of its block when that was the unused end of a chain.
    pub(super) fn of_attachment(used: u32, block: Self) -> Self {
        let mut history = Self::new(used, u32::from(block.depth()).max(1), block.turn());
        history.bits |= ATTACHMENT << CHILDREN_SHIFT;
        history
    }

    pub(super) const fn is_attachment(self) -> bool {
        self.bits >> CHILDREN_SHIFT & 3 == ATTACHMENT
    }

    /// Whether the block is evicted in LRU order.
    pub(super) const fn is_queued(self) -> bool {
        self.is_standalone() || self.is_attachment()
    }

    /// Number of blocks before this one in its chain, up to 65 535.
    pub(super) const fn depth(self) -> u16 {
        (self.bits >> DEPTH_SHIFT) as u16
    }

    /// Number of requests that used the block after it was stored, up to 31.
    pub(super) const fn hits(self) -> u32 {
        self.bits >> HITS_SHIFT & HITS_MAX
    }

    /// Number of children that the block ever had, up to 2.
    pub(super) const fn children(self) -> u32 {
        (self.bits >> CHILDREN_SHIFT & 3) % ATTACHMENT
    }

    /// The conversation turn that stored the block, from 1 to 7.
    pub(super) const fn turn(self) -> u32 {
        self.bits >> TURN_SHIFT & TURN_MAX
    }

    /// Whether the block's chain lies on several shards.
    pub(super) const fn is_spread(self) -> bool {
        self.turn() == SPREAD
    }

    /// Whether the block belongs to no known chain: it has depth 0 and never had a child.
    pub(super) const fn is_standalone(self) -> bool {
        self.depth() == 0 && self.children() == 0
    }

    /// Scales `value` for a block whose chain lies on several shards: those nearer the root are worth more, because blocks on other shards
    /// depend on them.
    pub(super) fn weigh(self, value: f32) -> f32 {
        if self.is_spread() {
            value / (f32::from(self.depth()) + 1.0).sqrt()
        } else {
            value
        }
    }

    /// Records a use by `request`. An attachment keeps its class.
    pub(super) const fn hit(&mut self, request: u32) {
        self.used = request;
        if self.hits() < HITS_MAX && !self.is_attachment() {
            self.bits += 1 << HITS_SHIFT;
        }
    }

    /// Whether this ghost's next store is a late save.
    pub(super) const fn is_released(self) -> bool {
        self.bits & RELEASED != 0
    }

    pub(super) const fn set_released(&mut self, is_released: bool) {
        self.bits &= !RELEASED;
        if is_released {
            self.bits |= RELEASED;
        }
    }

    /// Records a new child.
    pub(super) const fn gain_child(&mut self) {
        if self.children() < CHILDREN_MAX && !self.is_attachment() {
            self.bits += 1 << CHILDREN_SHIFT;
        }
    }

    /// Raises the block's conversation turn to at least `turn`.
    pub(super) fn raise_turn_to(&mut self, turn: u32) {
        let turn = turn.clamp(self.turn(), TURN_MAX);
        self.bits = self.bits & !(TURN_MAX << TURN_SHIFT) | turn << TURN_SHIFT;
    }

    /// Returns the block's class, which groups blocks by their hits, depth, children and conversation turn.
    #[inline]
    pub(super) fn class(self) -> usize {
        if self.is_standalone() {
            return STANDALONE;
        }
        let depth = if self.is_spread() { 0 } else { self.depth() };
        let reached = |from| usize::from(depth >= from);
        let depth = reached(1) + reached(4) + reached(16) + reached(48);
        let rest = (self.bits >> STATE_BITS) as usize % CLASS_OF.len();
        usize::from(CLASS_OF[rest]) + depth * TURNS
    }
}

/// Describes a class of blocks as text.
pub(super) fn describe_class(class: usize) -> String {
    const HITS_LABELS: [&str; HITS] = ["0", "1", "2", "3 to 5", "6 to 15", "16 or more"];
    const CHILDREN_LABELS: [&str; CHILDREN] = ["0", "1", "2 or more"];
    const DEPTHS_LABELS: [&str; DEPTHS] = ["0", "1 to 3", "4 to 15", "16 to 47", "48 or more"];
    const TURNS_LABELS: [&str; TURNS] = ["1", "2", "3 or 4", "5 or later"];
    if class == STANDALONE {
        return "standalone, in LRU order".to_owned();
    }
    let label = |describe_class: &[&'static str], at: usize| {
        describe_class
            .get(at % describe_class.len())
            .copied()
            .unwrap_or("any")
    };
    let spread = if class.is_multiple_of(DEPTHS * TURNS) {
        " (or spread)"
    } else {
        ""
    };
    format!(
        "hits {}, children {}, depth {}, turn {}{spread}",
        label(&HITS_LABELS, class / (CHILDREN * DEPTHS * TURNS)),
        label(&CHILDREN_LABELS, class / (DEPTHS * TURNS)),
        label(&DEPTHS_LABELS, class / TURNS),
        label(&TURNS_LABELS, class),
    )
}

/// The coarser class that a class belongs to.
pub(super) const fn family(class: usize) -> usize {
    class / (DEPTHS * TURNS)
}

/// The hits of a class's blocks, counted up to three.
pub(super) fn hits_up_to_three(class: usize) -> u8 {
    (class / (CHILDREN * DEPTHS * TURNS)).min(3) as u8
}

/// A block that is present, 16 bytes: four in a cache line.
#[derive(Clone, Copy, Debug)]
pub(super) struct Record {
    /// The block's usage history, with the state flags in its lowest bits.
    history: History,
    /// The block's position among the sampled leaves, [`QUEUED`] or [`NOWHERE`].
    pub(super) position: u32,
    /// Cost saved per stored byte if the block is used again.
    pub(super) value: f32,
}

const _: () = assert!(size_of::<Record>() == 16);

/// Flag: the record belongs to a present block.
pub(super) const PRESENT: u32 = 1;
/// Flag: none of the block's children is present.
pub(super) const LEAF: u32 = 2;
/// Flag: the block is leased or hard-pinned, and so cannot be evicted.
pub(super) const SUSPENDED: u32 = 4;
/// Flag: the block is soft-pinned, and so evicted last.
pub(super) const LAST: u32 = 8;
/// Flag: a client has announced the block's next use.
pub(super) const EXPECTED: u32 = 16;

/// Flag: the block is in the pool of eviction candidates.
pub(super) const POOLED: u32 = 32;

const STATE: u32 = (1 << STATE_BITS) - 1;

impl Default for Record {
    fn default() -> Self {
        Self::new(History::default(), 0.0)
    }
}

impl Record {
    /// A record with no state flags set.
    pub(super) const fn new(history: History, value: f32) -> Self {
        Self {
            history,
            position: NOWHERE,
            value,
        }
    }

    /// Returns the block's usage history without the state flags.
    #[inline]
    pub(super) const fn history(&self) -> History {
        History {
            used: self.history.used,
            bits: self.history.bits & !STATE,
        }
    }

    /// Returns the block's usage history for modification.
    pub(super) const fn history_mut(&mut self) -> &mut History {
        &mut self.history
    }

    #[inline]
    pub(super) const fn has(&self, state: u32) -> bool {
        self.history.bits & state != 0
    }

    pub(super) const fn set(&mut self, state: u32, on: bool) {
        self.history.bits = self.history.bits & !state | if on { state } else { 0 };
    }

    /// Returns the block's list of evictable leaves: 0 for normal blocks, 1 for soft-pinned ones, `None` if it is not evictable.
    #[inline]
    pub(super) const fn list(&self) -> Option<usize> {
        match self.history.bits & (PRESENT | LEAF | SUSPENDED | LAST) {
            state if state == PRESENT | LEAF => Some(0),
            state if state == PRESENT | LEAF | LAST => Some(1),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn class_description_matches_the_history() {
        let history = |hits, children, depth, turn| {
            let mut history = History::new(1, depth, turn);
            (0..hits).for_each(|_| history.hit(2));
            (0..children).for_each(|_| history.gain_child());
            history
        };
        let description = |history: History| describe_class(history.class());
        assert_eq!(description(history(3, 0, 0, 1)), "standalone, in LRU order");
        assert_eq!(
            description(history(0, 1, 0, 1)),
            "hits 0, children 1, depth 0, turn 1 (or spread)"
        );
        assert_eq!(
            description(history(4, 2, 20, 4)),
            "hits 3 to 5, children 2 or more, depth 16 to 47, turn 3 or 4"
        );
        assert_eq!(
            description(history(200, 1, 60_000, 9)),
            "hits 16 or more, children 1, depth 48 or more, turn 5 or later"
        );
    }
}
