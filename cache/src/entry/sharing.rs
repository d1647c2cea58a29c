//! One entry budget for all shards of a node. Each shard knows what the others use, as they last published it.
//!
//! A shard admits kept entries while the kept entries of all shards fit. Its cached entries may take whatever is unused. They are
//! evicted down to an equal part of the rest when other shards need the bytes.

use std::collections::BTreeMap;
use std::ops::Add;

use crate::quota::EntryOwner;

/// The bytes that are charged for some entries.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Charges {
    pub(crate) bytes: u64,
    /// The part of `bytes` that is never evicted.
    pub(crate) kept_bytes: u64,
}

impl Add for Charges {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            bytes: self.bytes + other.bytes,
            kept_bytes: self.kept_bytes + other.kept_bytes,
        }
    }
}

/// What the entries of one or more shards use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EntryUsage {
    pub(crate) total: Charges,
    pub(crate) owners: BTreeMap<EntryOwner, Charges>,
}

impl EntryUsage {
    /// Adds the entries of another shard.
    pub fn merge(&mut self, other: &Self) {
        self.total = self.total + other.total;
        for (owner, charges) in &other.owners {
            self.owners.insert(*owner, self.of(owner) + *charges);
        }
    }

    pub(crate) fn of(&self, owner: &EntryOwner) -> Charges {
        self.owners.get(owner).copied().unwrap_or_default()
    }
}

/// A shard's view of its node's entry budget.
#[derive(Debug)]
pub(crate) struct SharedBudget {
    pub(crate) bytes_max: u64,
    /// The number of the node's shards; at least 1.
    pub(crate) shards: u64,
    pub(crate) others: EntryUsage,
}

impl Default for SharedBudget {
    /// That of a single shard, which only its own limits bind.
    fn default() -> Self {
        Self {
            bytes_max: u64::MAX,
            shards: 1,
            others: EntryUsage::default(),
        }
    }
}

impl SharedBudget {
    /// The bytes that this shard's kept entries may take.
    pub(crate) const fn kept_bytes_max(&self) -> u64 {
        self.bytes_max.saturating_sub(self.others.total.kept_bytes)
    }

    /// An equal part of what the kept entries of all shards leave of a limit.
    pub(crate) const fn equal_part(&self, limit: u64, own_kept_bytes: u64, others: Charges) -> u64 {
        limit.saturating_sub(own_kept_bytes + others.kept_bytes) / self.shards
    }

    /// The part of a node's limit above which this shard evicts cached entries.
    pub(crate) fn part_of(&self, limit: u64, own_kept_bytes: u64, others: Charges) -> u64 {
        let unused = limit.saturating_sub(others.bytes);
        unused.max(own_kept_bytes + self.equal_part(limit, own_kept_bytes, others))
    }
}
