//! The arena registry, shared by all shards of a node: arena numbers, which arenas are open, and their quotas.
//!
//! A purge closes an arena permanently before the shards are notified, so a writer that still holds the old domain cannot store
//! anything after the shards have dropped it.

use std::collections::BTreeSet;
use std::sync::Arc;

use arc_swap::ArcSwap;
use parking_lot::RwLock;
use ultrakv_cache::{ArenaId, DomainLocation, Quota};

/// The quota of each domain, on a node or on one shard.
pub(crate) type ShardQuotas = Vec<(DomainLocation, Quota)>;

/// The registry of open arenas. There is one per sharing scope, since each purge opens one arena and closes another.
#[derive(Debug, Default)]
pub(crate) struct Arenas {
    numbers: RwLock<Numbers>,
    /// The node's domain quotas. Each shard checks them before every event, so a restarted shard also gets them.
    quotas: ArcSwap<ShardQuotas>,
}

#[derive(Debug, Default)]
struct Numbers {
    open: BTreeSet<u32>,
    last: u32,
}

impl Arenas {
    /// Opens an arena under a number that was never used.
    ///
    /// # Panics
    /// After about four billion purges, when the numbers are exhausted.
    pub(crate) fn open(&self) -> ArenaId {
        let mut numbers = self.numbers.write();
        let next = numbers.last.checked_add(1);
        assert!(next.is_some(), "arena numbers are used up");
        numbers.last = next.unwrap_or(u32::MAX);
        let number = numbers.last;
        numbers.open.insert(number);
        ArenaId(number)
    }

    /// Sets the node's domain quotas.
    pub(crate) fn set_quotas(&self, quotas: ShardQuotas) {
        if **self.quotas.load() != quotas {
            self.quotas.store(Arc::new(quotas));
        }
    }

    /// Returns the node's domain quotas if they have been replaced since `known`.
    pub(crate) fn new_quotas(&self, known: &Arc<ShardQuotas>) -> Option<Arc<ShardQuotas>> {
        let quotas = self.quotas.load();
        (!Arc::ptr_eq(&quotas, known)).then(|| Arc::clone(&quotas))
    }

    /// Closes an arena permanently.
    pub(crate) fn close(&self, arena: ArenaId) {
        self.numbers.write().open.remove(&arena.0);
    }

    /// Whether the arena accepts writes.
    pub(crate) fn is_open(&self, arena: ArenaId) -> bool {
        self.numbers.read().open.contains(&arena.0)
    }
}
