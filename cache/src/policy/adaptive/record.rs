//! The adaptive policy's record of one block, present or evicted, and the class that follows from it.
#![expect(
    clippy::indexing_slicing,
    clippy::as_conversions,
    reason = "places are taken modulo the table's length, and what is cut off is 0"
)]

/// Classes there are.
pub(super) const CLASSES: usize = HITS * DEPTHS * CHILDREN * TURNS;

/// Coarser classes that small ones lean on: hits and children only.
pub(super) const FAMILIES: usize = HITS * CHILDREN;

const HITS: usize = 6;
const DEPTHS: usize = 5;
const CHILDREN: usize = 3;
const TURNS: usize = 4;

/// In no list of leaves.
pub(super) const NOWHERE: u32 = u32::MAX;

/// In the queue of standalone blocks.
pub(super) const QUEUED: u32 = NOWHERE - 1;

/// The class of all standalone blocks. No chain needs this number: it stands for a childless root that a second visit stored.
const STANDALONE: usize = 1;

/// The turn of a block whose chain lies on several shards, none of which sees the visits to it.
pub(super) const SPREAD: u32 = 0;

/// What a block has been through; outlives the block. Eight bytes, since millions are remembered.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Life {
    /// Number of the request that used it last.
    pub(super) used: u32,
    /// `depth 16 │ hits 5 │ children 2 │ turn 3 │ state 6`; the state is that of a [`Record`], and 0 elsewhere.
    traits: u32,
}

const STATE_BITS: u32 = 6;
const TURN_SHIFT: u32 = STATE_BITS;
const CHILDREN_SHIFT: u32 = TURN_SHIFT + 3;
const HITS_SHIFT: u32 = CHILDREN_SHIFT + 2;
const DEPTH_SHIFT: u32 = HITS_SHIFT + 5;

/// The greatest numbers that are told apart; each is in the last class of its kind.
const TURN_MAX: u32 = 7;
const CHILDREN_MAX: u32 = 2;
const HITS_MAX: u32 = 31;

/// Classes by hits, children and turn as their bits stand beside one another, of blocks at depth 0.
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
            3 => 2,
            children => children,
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

impl Life {
    /// A life that begins, with a use by this request.
    pub(super) fn new(used: u32, depth: u32, turn: u32) -> Self {
        Self {
            used,
            traits: depth.min(0xffff) << DEPTH_SHIFT | turn.min(TURN_MAX) << TURN_SHIFT,
        }
    }

    /// Blocks before it, up to 65 535.
    pub(super) const fn depth(self) -> u16 {
        (self.traits >> DEPTH_SHIFT) as u16
    }

    /// Requests that used it after it was stored, up to 31.
    pub(super) const fn hits(self) -> u32 {
        self.traits >> HITS_SHIFT & HITS_MAX
    }

    /// Children it ever had, two of them counted.
    pub(super) const fn children(self) -> u32 {
        self.traits >> CHILDREN_SHIFT & 3
    }

    /// Which visit to its path stored it: the first question of a conversation, the second, up to the seventh.
    pub(super) const fn turn(self) -> u32 {
        self.traits >> TURN_SHIFT & TURN_MAX
    }

    /// Whether its chain lies on several shards.
    pub(super) const fn is_spread(self) -> bool {
        self.turn() == SPREAD
    }

    /// Whether nothing is known of a chain around it: it has depth 0 and never had a child.
    pub(super) const fn is_standalone(self) -> bool {
        self.depth() == 0 && self.children() == 0
    }

    /// Its own value together with what it may lead to on other shards.
    pub(super) fn weigh(self, value: f32) -> f32 {
        if self.is_spread() {
            value / (f32::from(self.depth()) + 1.0).sqrt()
        } else {
            value
        }
    }

    /// A request uses it.
    pub(super) const fn hit(&mut self, request: u32) {
        self.used = request;
        if self.hits() < HITS_MAX {
            self.traits += 1 << HITS_SHIFT;
        }
    }

    /// A block is stored after it.
    pub(super) const fn gain_child(&mut self) {
        if self.children() < CHILDREN_MAX {
            self.traits += 1 << CHILDREN_SHIFT;
        }
    }

    /// It belongs to this visit at the earliest.
    pub(super) fn not_before(&mut self, turn: u32) {
        let turn = turn.clamp(self.turn(), TURN_MAX);
        self.traits = self.traits & !(TURN_MAX << TURN_SHIFT) | turn << TURN_SHIFT;
    }

    /// The class of blocks that it is taken to behave like.
    #[inline]
    pub(super) fn class(self) -> usize {
        if self.is_standalone() {
            return STANDALONE;
        }
        let depth = if self.is_spread() { 0 } else { self.depth() };
        let reached = |from| usize::from(depth >= from);
        let depth = reached(1) + reached(4) + reached(16) + reached(48);
        let rest = (self.traits >> STATE_BITS) as usize % CLASS_OF.len();
        usize::from(CLASS_OF[rest]) + depth * TURNS
    }
}

/// A class in words.
pub(super) fn words(class: usize) -> String {
    const HITS_WORDS: [&str; HITS] = ["0", "1", "2", "3 to 5", "6 to 15", "16 or more"];
    const CHILDREN_WORDS: [&str; CHILDREN] = ["0", "1", "2 or more"];
    const DEPTHS_WORDS: [&str; DEPTHS] = ["0", "1 to 3", "4 to 15", "16 to 47", "48 or more"];
    const TURNS_WORDS: [&str; TURNS] = ["1", "2", "3 or 4", "5 or later"];
    if class == STANDALONE {
        return "standalone, in LRU order".to_owned();
    }
    let word =
        |words: &[&'static str], at: usize| words.get(at % words.len()).copied().unwrap_or("any");
    let spread = if class.is_multiple_of(DEPTHS * TURNS) {
        " (or spread)"
    } else {
        ""
    };
    format!(
        "hits {}, children {}, depth {}, turn {}{spread}",
        word(&HITS_WORDS, class / (CHILDREN * DEPTHS * TURNS)),
        word(&CHILDREN_WORDS, class / (DEPTHS * TURNS)),
        word(&DEPTHS_WORDS, class / TURNS),
        word(&TURNS_WORDS, class),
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
    /// With the state in its lowest bits.
    life: Life,
    /// Place among the sampled leaves, [`QUEUED`] or [`NOWHERE`].
    pub(super) place: u32,
    /// Cost saved for each byte stored, were it used for certain.
    pub(super) value: f32,
}

const _: () = assert!(size_of::<Record>() == 16);

/// The record is a block's.
pub(super) const PRESENT: u32 = 1;
/// No child of it is present.
pub(super) const LEAF: u32 = 2;
/// Leased, or pinned hard.
pub(super) const SUSPENDED: u32 = 4;
/// Pinned softly.
pub(super) const LAST: u32 = 8;
/// A client said when it will use it.
pub(super) const EXPECTED: u32 = 16;

/// It is among the candidates that earlier draws left.
pub(super) const POOLED: u32 = 32;

const STATE: u32 = (1 << STATE_BITS) - 1;

impl Default for Record {
    fn default() -> Self {
        Self::new(Life::default(), 0.0)
    }
}

impl Record {
    /// A record in no state yet.
    pub(super) const fn new(life: Life, value: f32) -> Self {
        Self {
            life,
            place: NOWHERE,
            value,
        }
    }

    /// What outlives the block.
    #[inline]
    pub(super) const fn life(&self) -> Life {
        Life {
            used: self.life.used,
            traits: self.life.traits & !STATE,
        }
    }

    /// Its life, to be changed.
    pub(super) const fn life_mut(&mut self) -> &mut Life {
        &mut self.life
    }

    #[inline]
    pub(super) const fn has(&self, state: u32) -> bool {
        self.life.traits & state != 0
    }

    pub(super) const fn set(&mut self, state: u32, on: bool) {
        self.life.traits = self.life.traits & !state | if on { state } else { 0 };
    }

    /// Which list of leaves it belongs to, if to any.
    #[inline]
    pub(super) const fn list(&self) -> Option<usize> {
        match self.life.traits & (PRESENT | LEAF | SUSPENDED | LAST) {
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
    fn a_class_is_told_in_the_words_of_the_lives_in_it() {
        let life = |hits, children, depth, turn| {
            let mut life = Life::new(1, depth, turn);
            (0..hits).for_each(|_| life.hit(2));
            (0..children).for_each(|_| life.gain_child());
            life
        };
        let told = |life: Life| words(life.class());
        assert_eq!(told(life(3, 0, 0, 1)), "standalone, in LRU order");
        assert_eq!(
            told(life(0, 1, 0, 1)),
            "hits 0, children 1, depth 0, turn 1 (or spread)"
        );
        assert_eq!(
            told(life(4, 2, 20, 4)),
            "hits 3 to 5, children 2 or more, depth 16 to 47, turn 3 or 4"
        );
        assert_eq!(
            told(life(200, 1, 60_000, 9)),
            "hits 16 or more, children 1, depth 48 or more, turn 5 or later"
        );
    }
}
