//! Per-domain quotas in a shard, and the order in which a domain's own blocks are evicted when it reaches its quota.

use std::collections::BTreeMap;

use crate::event::ArenaId;
use crate::policy::{Policy, PolicyKind};

/// What one domain may use of a shard. Blocks and entries count together, as whole pages and as they are charged.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Quota {
    /// Bytes of blocks and entries.
    pub bytes_max: u64,
    /// Tokens of blocks; `None` when bytes alone decide.
    pub tokens_max: Option<u64>,
    /// The order in which its blocks give way; `None` for the shard's.
    pub policy: Option<PolicyKind>,
}

impl Quota {
    /// What holds for a domain of which nothing is said.
    pub const NONE: Self = Self {
        bytes_max: u64::MAX,
        tokens_max: None,
        policy: None,
    };
}

/// Whose an entry is: what its key begins with.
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

/// A domain: where its blocks lie, and what the keys of its entries begin with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DomainPlace {
    /// Where its blocks lie.
    pub arena: ArenaId,
    /// Whose its entries are.
    pub owner: EntryOwner,
}

/// What a domain uses of a shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DomainUse {
    /// Bytes of blocks, in whole pages, those that are only lent or reserved included.
    pub block_bytes: u64,
    /// Tokens of these blocks.
    pub tokens: u64,
    /// Blocks that can be found.
    pub blocks: u64,
    /// Bytes of entries.
    pub entry_bytes: u64,
}

impl DomainUse {
    /// Whether so much more is more than the quota allows.
    pub(crate) fn exceeds(&self, quota: &Quota, bytes: u64, tokens: u64) -> bool {
        let used = self.block_bytes.saturating_add(self.entry_bytes);
        used.saturating_add(bytes) > quota.bytes_max
            || quota
                .tokens_max
                .is_some_and(|max| self.tokens.saturating_add(tokens) > max)
    }
}

/// One domain that has a quota.
#[derive(Debug)]
pub(crate) struct Account {
    pub(crate) place: DomainPlace,
    pub(crate) quota: Quota,
    /// Its policy, where that is another than the shard's. It is *apart* then: the shard's knows nothing of its blocks.
    pub(crate) own: Option<PolicyKind>,
    /// Its blocks, by its own policy or else least recently used first.
    pub(crate) order: Box<dyn Policy>,
    /// Its part of the shard's working set, while it is apart.
    pub(crate) working: f64,
}

/// Every domain that has a quota.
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

    /// The domain whose an entry is.
    pub(crate) fn owned_by(&self, owner: &EntryOwner) -> Option<ArenaId> {
        self.owners.get(owner).copied()
    }

    pub(crate) fn all(&self) -> Vec<(DomainPlace, Quota)> {
        let accounts = self.accounts.values();
        accounts
            .map(|account| (account.place, account.quota))
            .collect()
    }

    pub(crate) fn apart(&self) -> impl Iterator<Item = &Account> {
        self.accounts
            .values()
            .filter(|account| account.own.is_some())
    }

    pub(crate) fn apart_mut(&mut self) -> impl Iterator<Item = &mut Account> {
        self.accounts
            .values_mut()
            .filter(|account| account.own.is_some())
    }

    pub(crate) fn remove(&mut self, place: &DomainPlace) {
        self.owners.remove(&place.owner);
        self.accounts.remove(&place.arena);
    }

    pub(crate) fn insert(&mut self, account: Account) {
        let DomainPlace { arena, owner } = account.place;
        self.owners.insert(owner, arena);
        self.accounts.insert(arena, account);
    }
}
