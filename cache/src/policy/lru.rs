//! The LRU eviction policy: least recently used leaf first, in O(1).
//!
//! # Source
//! LRU: Belady, "A study of replacement algorithms for a virtual-storage computer", 1966. Evicting leaves first, and the parent
//! after its child, follows SGLang's radix cache (Zheng et al., "SGLang: Efficient Execution of Structured Language Model
//! Programs", 2024, section 3), but without touching every ancestor.
//!
//! # Why O(1)
//! The list is ordered by last use, and a touch moves a block to the hot end. A parent that inherits a later last use takes its
//! child's position, which is the right one for that time. Only if the child was in no list, or in the other rank's list, does a
//! bounded search find the position; see [`SEARCH_STEPS_MAX`].

use crate::forest::{BlockId, Forest};
use crate::policy::explain::leaves;
use crate::policy::links::{END, Linked, Links, List, walk};
use crate::policy::{
    BlockInfo, Explanation, IncomingBlock, Policy, PolicyDescriptor, PolicyStats, Rank, as_f64,
};
use crate::slab::Slab;

pub(super) static DESCRIPTOR: PolicyDescriptor = PolicyDescriptor {
    name: "lru",
    summary: "Least recently used leaf first.",
    source: "Belady 1966; leaves first as in SGLang's radix cache, 2024",
    make: |_| Box::new(Lru::new()),
};

/// Maximum steps from the end of the list when searching for a parent's position. The search is needed if its child was removed
/// while leased, or was soft-pinned and the parent not. Beyond the limit the position is approximate.
const SEARCH_STEPS_MAX: u32 = 64;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum ListState {
    /// The block is in no LRU list: removed, or an inner block that a victim search unlinked.
    #[default]
    Unlisted,
    Listed,
    Suspended,
}

/// A block's record, 16 bytes. State and rank share the upper `u32` of the last use, for 4-byte alignment.
#[derive(Clone, Copy, Default)]
struct Record {
    links: Links,
    used_low: u32,
    used_high_and_state: u32,
}

const STATE_SHIFT: u32 = 29;
const USED_HIGH_MASK: u32 = (1 << STATE_SHIFT) - 1;
const RANK_BIT: u32 = 1 << 31;

impl Linked for Record {
    fn links(&mut self) -> &mut Links {
        &mut self.links
    }
}

impl Record {
    fn used(&self) -> u64 {
        u64::from(self.used_high_and_state & USED_HIGH_MASK) << 32 | u64::from(self.used_low)
    }

    fn set_used(&mut self, used: u64) {
        let [a, b, c, d, e, f, g, h] = used.to_le_bytes();
        self.used_low = u32::from_le_bytes([a, b, c, d]);
        let state = self.used_high_and_state & !USED_HIGH_MASK;
        self.used_high_and_state = state | u32::from_le_bytes([e, f, g, h]) & USED_HIGH_MASK;
    }

    const fn state(&self) -> ListState {
        match self.used_high_and_state >> STATE_SHIFT & 3 {
            1 => ListState::Listed,
            2 => ListState::Suspended,
            _ => ListState::Unlisted,
        }
    }

    const fn set_state(&mut self, state: ListState) {
        let bits = match state {
            ListState::Unlisted => 0,
            ListState::Listed => 1,
            ListState::Suspended => 2,
        };
        self.used_high_and_state =
            self.used_high_and_state & !(3 << STATE_SHIFT) | bits << STATE_SHIFT;
    }

    const fn rank(&self) -> Rank {
        if self.used_high_and_state & RANK_BIT == 0 {
            Rank::Normal
        } else {
            Rank::Last
        }
    }

    const fn set_rank(&mut self, rank: Rank) {
        self.used_high_and_state = self.used_high_and_state & !RANK_BIT
            | match rank {
                Rank::Normal => 0,
                Rank::Last => RANK_BIT,
            };
    }
}

const _: () = assert!(size_of::<Record>() == 16);

/// The LRU eviction policy: least recently used first.
#[derive(Debug)]
pub struct Lru {
    records: Slab<Record>,
    normal: List,
    last: List,
    /// Logical time of the next use. 61 bits last for seventy years at a thousand million uses per second.
    clock: u64,
}

impl Default for Lru {
    fn default() -> Self {
        Self::new()
    }
}

impl Lru {
    /// Creates an empty policy.
    pub const fn new() -> Self {
        Self {
            records: Slab::new(),
            normal: List {
                coldest: END,
                hottest: END,
            },
            last: List {
                coldest: END,
                hottest: END,
            },
            clock: 1,
        }
    }

    const fn list(&mut self, rank: Rank) -> &mut List {
        match rank {
            Rank::Normal => &mut self.normal,
            Rank::Last => &mut self.last,
        }
    }

    fn unlist(&mut self, id: u32) {
        if self.records[id].state() == ListState::Listed {
            self.records[id].set_state(ListState::Unlisted);
            match self.records[id].rank() {
                Rank::Normal => self.normal.remove(&mut self.records, id),
                Rank::Last => self.last.remove(&mut self.records, id),
            }
        }
    }

    fn list_after(&mut self, id: u32, colder: u32) {
        self.records[id].set_state(ListState::Listed);
        match self.records[id].rank() {
            Rank::Normal => self.normal.insert_after(&mut self.records, id, colder),
            Rank::Last => self.last.insert_after(&mut self.records, id, colder),
        }
    }

    /// Sets the block's last use to now, and moves it to the hot end of its list.
    fn renew(&mut self, id: u32) {
        self.unlist(id);
        self.records[id].set_used(self.clock);
        self.clock += 1;
        let rank = self.records[id].rank();
        let hottest = self.list(rank).hottest;
        self.list_after(id, hottest);
    }

    /// Inserts an unlisted block at the position of its last use, searching from the given end.
    fn insert_by_last_use(&mut self, id: u32, from_cold_end: bool) {
        let used = self.records[id].used();
        let rank = self.records[id].rank();
        let List { coldest, hottest } = *self.list(rank);
        let mut colder = if from_cold_end { END } else { hottest };
        for _ in 0..SEARCH_STEPS_MAX {
            if from_cold_end {
                let next = if colder == END {
                    coldest
                } else {
                    self.records[colder].links.hotter
                };
                if next == END || used < self.records[next].used() {
                    break;
                }
                colder = next;
            } else {
                if colder == END || self.records[colder].used() < used {
                    break;
                }
                colder = self.records[colder].links.colder;
            }
        }
        self.list_after(id, colder);
    }

    fn inherit(&mut self, id: u32, parent: u32) {
        let from = self.records[id];
        let to = self.records[parent];
        if to.used() < from.used() {
            self.records[parent].set_used(from.used());
            if to.state() == ListState::Suspended {
                return;
            }
            self.unlist(parent);
            if from.state() == ListState::Listed && from.rank() == to.rank() {
                self.list_after(parent, id);
            } else {
                self.insert_by_last_use(parent, false);
            }
        } else if to.state() == ListState::Unlisted {
            // A victim search unlinked the parent at the cold end, so it is older than any listed block and belongs near that end.
            self.insert_by_last_use(parent, true);
        }
    }
}

impl Policy for Lru {
    fn admit(&mut self, _forest: &Forest, id: BlockId, _info: &BlockInfo) {
        self.records.grow_to(id.0);
        self.records[id.0] = Record::default();
        self.renew(id.0);
    }

    fn touch(&mut self, _forest: &Forest, id: BlockId) {
        if self.records[id.0].state() == ListState::Suspended {
            self.records[id.0].set_used(self.clock);
            self.clock += 1;
        } else {
            self.renew(id.0);
        }
    }

    fn suspend(&mut self, id: BlockId) {
        self.unlist(id.0);
        self.records[id.0].set_state(ListState::Suspended);
    }

    /// Makes a block evictable again. The end of a lease or of a hard pin counts as a use, since the block was in use until then.
    fn resume(&mut self, id: BlockId, rank: Rank) {
        self.unlist(id.0);
        self.records[id.0].set_rank(rank);
        self.renew(id.0);
    }

    fn forget(&mut self, _forest: &Forest, id: BlockId, parent: Option<BlockId>) {
        if let Some(parent) = parent {
            self.inherit(id.0, parent.0);
        }
        self.unlist(id.0);
        self.records[id.0] = Record::default();
    }

    fn evict(&mut self, forest: &Forest, id: BlockId, parent: Option<BlockId>) {
        self.forget(forest, id, parent);
    }

    fn victim(
        &mut self,
        forest: &Forest,
        _incoming: Option<&IncomingBlock<'_>>,
    ) -> Option<BlockId> {
        for rank in [Rank::Normal, Rank::Last] {
            loop {
                let coldest = self.list(rank).coldest;
                if coldest == END {
                    break;
                }
                if forest.is_leaf(BlockId(coldest)) {
                    return Some(BlockId(coldest));
                }
                self.unlist(coldest);
            }
        }
        None
    }

    fn explain(&self, forest: &Forest, id: BlockId) -> Explanation {
        let record = self.records[id.0];
        Explanation {
            class: format!("{:?}", record.rank()).to_lowercase(),
            score: as_f64(record.used()),
            because: vec![(
                "uses of others since",
                as_f64(self.clock - 1 - record.used()),
            )],
            can_go: forest.is_leaf(id) && record.state() != ListState::Suspended,
        }
    }

    fn next_victims(&self, forest: &Forest, limit: usize) -> Vec<BlockId> {
        let of = |list: &List| walk(list.coldest, move |id| self.records[id].links.hotter);
        leaves(forest, of(&self.normal).chain(of(&self.last)), limit)
    }

    fn stats(&self) -> PolicyStats {
        PolicyStats {
            numbers: vec![("uses so far", as_f64(self.clock - 1))],
            ..PolicyStats::default()
        }
    }
}
