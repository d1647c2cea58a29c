//! A shard's resource limits and its usage of them.

/// A shard's resource limits. Every limit is hard: used ≤ limit after every event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Budget {
    /// The limit on the bytes of blocks and entries together.
    pub bytes_max: u64,
    /// The limit on the tokens of all blocks; `None` when only bytes are limited.
    pub tokens_max: Option<u64>,
    /// The part of the byte budget (`bytes_max`) that entries may take.
    pub entry_bytes_max: u64,
    /// Maximum number of blocks, visible and reserved. Bounds the memory of index, forest, policy and block table: at most 128
    /// bytes per block, and more under policies that track evicted blocks (`tests/memory.rs` has their limits). When a new block is
    /// admitted, removed blocks that still have a record in the forest count too.
    pub blocks_max: u32,
    /// The part of the byte budget (`bytes_max`) that hard-pinned blocks may take.
    pub pin_bytes_max: u64,
    /// Fraction of a limit above which the shard requests eviction.
    ///
    /// # Units
    /// Per mille.
    pub watermark_high: u16,
    /// Fraction of a limit at which eviction stops.
    ///
    /// # Units
    /// Per mille.
    pub watermark_low: u16,
}

impl Budget {
    /// A budget of `bytes_max` with everything else in proportion: entries up to a quarter, hard pins up to a half, tokens
    /// unlimited, watermarks at 95 % and 90 %.
    pub const fn of_bytes(bytes_max: u64) -> Self {
        Self {
            bytes_max,
            tokens_max: None,
            entry_bytes_max: bytes_max / 4,
            blocks_max: 1 << 24,
            pin_bytes_max: bytes_max / 2,
            watermark_high: 950,
            watermark_low: 900,
        }
    }
}

/// The outcome of applying new budget limits to a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fit {
    /// The new budget limits are fully in force.
    Whole,
    /// Readers and writers hold more than the new limits allow. Everything evictable was evicted, and the current usage is the
    /// limit for now. Applying the limits again after releases lowers it further.
    Nearing,
    /// Unevictable data (hard-pinned blocks with their prefixes, kept entries) exceeds the new limits. Nothing was evicted, and the
    /// old limits stay in force.
    Pinned,
}

/// A shard's resource usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The bytes in use by blocks (in whole pages) and entries.
    pub bytes: u64,
    /// The tokens of the blocks that the shard holds.
    pub tokens: u64,
    /// The part of the used bytes that entries take.
    pub entry_bytes: u64,
    /// The number of blocks that are visible, reserved, or removed but still leased.
    pub blocks: u32,
    /// The part of the used bytes that hard-pinned blocks take.
    pub pin_bytes: u64,
}

impl Usage {
    /// Returns `budget` with each limit raised to at least the current usage: the interim budget of a shard that is still shrinking.
    pub(crate) fn raised_budget(&self, budget: &Budget) -> Budget {
        Budget {
            bytes_max: budget.bytes_max.max(self.bytes),
            tokens_max: budget.tokens_max.map(|max| max.max(self.tokens)),
            entry_bytes_max: budget.entry_bytes_max.max(self.entry_bytes),
            blocks_max: budget.blocks_max.max(self.blocks),
            pin_bytes_max: budget.pin_bytes_max.max(self.pin_bytes),
            ..*budget
        }
    }

    /// Whether this usage is within every limit of `budget`.
    pub fn is_within(&self, budget: &Budget) -> bool {
        self.bytes <= budget.bytes_max
            && budget
                .tokens_max
                .is_none_or(|tokens_max| self.tokens <= tokens_max)
            && self.entry_bytes <= budget.entry_bytes_max
            && self.blocks <= budget.blocks_max
            && self.pin_bytes <= budget.pin_bytes_max
    }
}
