//! Per-domain quotas in a shard, and the order in which a domain's own blocks are evicted when it reaches its quota.

use std::collections::BTreeMap;

use crate::event::ArenaId;
use crate::policy::{Policy, PolicyKind};

/// A domain's limits in one shard. Blocks (in whole pages) and entries (as charged) count together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quota {
    /// The limit on the bytes of the domain's blocks and entries together.
    pub bytes_max: u64,
    /// The limit on the tokens of the domain's blocks; `None` when only bytes are limited.
    pub tokens_max: Option<u64>,
    /// The eviction policy for the domain's blocks; `None` for the shard's.
    pub policy: Option<PolicyKind>,
}

impl Quota {
    /// The quota of a domain that has none configured: unlimited.
    pub const NONE: Self = Self {
        bytes_max: u64::MAX,
        tokens_max: None,
        policy: None,
    };
}

/// Identifies the domain that owns an entry: the first 16 bytes of its key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct EntryOwner(pub [u8; 16]);

impl EntryOwner {
    /// The owner of the entry under a key.
    pub fn of(key: &[u8]) -> Self {
        let mut owner = [0; 16];
        for (to, from) in owner.iter_mut().zip(key) {
            *to = *from;
        }
        Self(owner)
    }
}

/// Identifies a domain's data in a shard: the arena of its blocks and the key prefix of its entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DomainLocation {
    /// The arena of the domain's blocks.
    pub arena: ArenaId,
    /// The key prefix of the domain's entries.
    pub owner: EntryOwner,
}

/// A domain's usage of a shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DomainUse {
    /// Bytes of the domain's blocks in whole pages, including reserved ones and removed ones that are still leased.
    pub block_bytes: u64,
    /// Tokens of the blocks that `block_bytes` counts.
    pub tokens: u64,
    /// The number of the domain's blocks that a lookup can find.
    pub blocks: u64,
    /// The bytes charged for the domain's entries.
    pub entry_bytes: u64,
}

impl DomainUse {
    /// Whether adding `bytes` and `tokens` would exceed the quota.
    pub(crate) fn exceeds(&self, quota: &Quota, bytes: u64, tokens: u64) -> bool {
        let used = self.block_bytes.saturating_add(self.entry_bytes);
        used.saturating_add(bytes) > quota.bytes_max
            || quota
                .tokens_max
                .is_some_and(|max| self.tokens.saturating_add(tokens) > max)
    }
}

/// The quota and eviction order of one domain that has a quota.
#[derive(Debug)]
pub(crate) struct Account {
    pub(crate) location: DomainLocation,
    pub(crate) quota: Quota,
    /// The domain's policy, if not the shard's. The domain is then *separate*: the shard's policy does not track its blocks.
    pub(crate) own: Option<PolicyKind>,
    /// The eviction order of the domain's blocks: its own policy, or else LRU.
    pub(crate) order: Box<dyn Policy>,
    /// The domain's share of the shard's working set, while it has its own policy.
    pub(crate) working: f64,
}

/// The accounts of all domains that have a quota.
#[derive(Debug, Default)]
pub(crate) struct Quotas {
    accounts: BTreeMap<ArenaId, Account>,
    owners: BTreeMap<EntryOwner, ArenaId>,
}

impl Quotas {
    pub(crate) fn is_empty(&self) -> bool {
        self.accounts.is_empty()
    }

    pub(crate) fn get(&self, arena: ArenaId) -> Option<&Account> {
        self.accounts.get(&arena)
    }

    pub(crate) fn get_mut(&mut self, arena: ArenaId) -> Option<&mut Account> {
        self.accounts.get_mut(&arena)
    }

    /// Returns the arena of the domain with this entry owner.
    pub(crate) fn owned_by(&self, owner: &EntryOwner) -> Option<ArenaId> {
        self.owners.get(owner).copied()
    }

    pub(crate) fn all(&self) -> Vec<(DomainLocation, Quota)> {
        let accounts = self.accounts.values();
        accounts
            .map(|account| (account.location, account.quota))
            .collect()
    }

    pub(crate) fn separate(&self) -> impl Iterator<Item = &Account> {
        self.accounts
            .values()
            .filter(|account| account.own.is_some())
    }

    pub(crate) fn separate_mut(&mut self) -> impl Iterator<Item = &mut Account> {
        self.accounts
            .values_mut()
            .filter(|account| account.own.is_some())
    }

    pub(crate) fn remove(&mut self, location: &DomainLocation) {
        self.owners.remove(&location.owner);
        self.accounts.remove(&location.arena);
    }

    pub(crate) fn insert(&mut self, account: Account) {
        let DomainLocation { arena, owner } = account.location;
        self.owners.insert(owner, arena);
        self.accounts.insert(arena, account);
    }
}
