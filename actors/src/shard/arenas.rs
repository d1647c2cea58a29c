//! The arena registry, shared by all shards of a node: arena numbers, which arenas are open, and their quotas.
//!
//! A purge closes an arena permanently before the shards are notified, so a writer that still holds the old domain cannot store
//! anything after the shards have dropped it.

use std::collections::BTreeSet;
use std::sync::Arc;

use arc_swap::ArcSwap;
use parking_lot::RwLock;
use ultrakv_cache::{ArenaId, DomainPlace, Quota};

/// What domains may use of a node, or of one shard.
pub(crate) type ShardQuotas = Vec<(DomainPlace, Quota)>;

/// Open arenas. As many as there are sharings, since each purge opens one and closes one.
#[derive(Debug, Default)]
pub(crate) struct Arenas {
    numbers: RwLock<Numbers>,
    /// Every life of a shard looks here before its next event, so that a new one knows them too.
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
    /// After four thousand million purges, which is a reason to start again.
    pub(crate) fn open(&self) -> ArenaId {
        let mut numbers = self.numbers.write();
        let next = numbers.last.checked_add(1);
        assert!(next.is_some(), "arena numbers are used up");
        numbers.last = next.unwrap_or(u32::MAX);
        let number = numbers.last;
        numbers.open.insert(number);
        ArenaId(number)
    }

    /// What domains may use of the node from now on.
    pub(crate) fn set_quotas(&self, quotas: ShardQuotas) {
        if **self.quotas.load() != quotas {
            self.quotas.store(Arc::new(quotas));
        }
    }

    /// What domains may use of the node, where that is not what is `known`.
    pub(crate) fn new_quotas(&self, known: &Arc<ShardQuotas>) -> Option<Arc<ShardQuotas>> {
        let quotas = self.quotas.load();
        (!Arc::ptr_eq(&quotas, known)).then(|| Arc::clone(&quotas))
    }

    /// Closes an arena for good.
    pub(crate) fn close(&self, arena: ArenaId) {
        self.numbers.write().open.remove(&arena.0);
    }

    /// Whether objects may be stored in it.
    pub(crate) fn is_open(&self, arena: ArenaId) -> bool {
        self.numbers.read().open.contains(&arena.0)
    }
}
