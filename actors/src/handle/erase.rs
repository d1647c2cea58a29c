//! Deleting blocks from all of a node's stores.
//!
//! A deletion first *forgets* its blocks, which makes them unreadable and needs no disk. Erasing their rows then keeps them from
//! returning after a restart. An erasure of a user also *scrubs* the bytes that they leave in free pages and in files.

mod store;

use std::collections::{BTreeMap, BTreeSet};
use std::slice;
use std::sync::Arc;

use ultrakv_base::to_usize;
use ultrakv_cache::{ArenaId, BlockAddress, BlockKey, Tips};
use ultrakv_disk::Deletion;

use self::store::{STEP_BLOCKS, Selection, Store};
use super::CacheHandle;
use super::blocks::keys;
use crate::clock::Deadline;
use crate::shard::ShardMsg;
use crate::{Domain, DomainTag, RequestError};

impl CacheHandle {
    /// Removes blocks from every tier, even if pinned, and returns how many there were.
    ///
    /// # Errors
    /// If a shard is busy, timed out or stopped; some blocks may have been removed.
    pub async fn remove(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<usize, RequestError> {
        self.remove_in(Some(domain.tag), addresses, deadline).await
    }

    /// As [`CacheHandle::remove`], for a caller that does not know their domains.
    pub(crate) async fn remove_anywhere(
        &self,
        addresses: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<usize, RequestError> {
        self.remove_in(None, addresses, deadline).await
    }

    async fn remove_in(
        &self,
        domain: Option<DomainTag>,
        addresses: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<usize, RequestError> {
        for store in Store::all(self) {
            store.loaded(deadline).await?;
        }
        let removed = self.forget_in(domain, keys(addresses), deadline).await?;
        if let Some(disk) = self.disk() {
            disk.erase_in(domain, keys(addresses), deadline).await?;
        }
        Ok(removed)
    }

    /// Makes blocks unreadable in every tier without waiting for a disk, and returns how many there were. They could return after a
    /// restart until [`crate::Disk::erase`] has succeeded.
    pub async fn forget(
        &self,
        keys: Vec<BlockKey>,
        deadline: Deadline,
    ) -> Result<usize, RequestError> {
        self.forget_in(None, keys, deadline).await
    }

    /// As [`CacheHandle::forget`], with the blocks' domain if that is known.
    pub async fn forget_in(
        &self,
        domain: Option<DomainTag>,
        keys: Vec<BlockKey>,
        deadline: Deadline,
    ) -> Result<usize, RequestError> {
        self.memory_restored(deadline).await?;
        if let Some(disk) = self.disk() {
            disk.store()
                .begin_deletion(&Deletion::in_domain(domain, &keys));
        }
        self.forget_keys(keys, deadline).await
    }

    /// Forgets blocks in all stores within one step of the shard, so that none moves between them meanwhile.
    async fn forget_keys(
        &self,
        keys: Vec<BlockKey>,
        deadline: Deadline,
    ) -> Result<usize, RequestError> {
        // A block that was removed must not look evicted to its successors.
        *self.inner.tips.lock() = Tips::default();
        let removed = self
            .call_block_shard(keys, deadline, ShardMsg::Remove)
            .await?;
        Ok(to_usize(removed))
    }

    /// Removes the blocks that match from every tier, even if pinned or retained, and returns how many there were. It reads the key of
    /// every block. Blocks that are stored meanwhile may remain, and a block folder that is absent returns empty.
    ///
    /// # Errors
    /// If a shard or the disk did not respond; retrying is safe.
    pub async fn erase_where(
        &self,
        is_match: impl Fn(&BlockKey) -> bool + Clone + Send + 'static,
    ) -> Result<usize, RequestError> {
        let selection = Selection {
            deletions: Arc::new([Deletion::All]),
            arenas: BTreeSet::new(),
            is_match: is_match.clone(),
        };
        let count = self.forget_when_loaded(selection).await?.len();
        self.release_retained(move |key, _, _, _| is_match(key))
            .await;
        self.scrub(&Deletion::All).await?;
        Ok(count)
    }

    /// Makes an arena's blocks unreadable in every tier, and returns their number.
    pub async fn forget_arena(&self, arena: ArenaId) -> Result<usize, RequestError> {
        let domain = self.disk().and_then(|disk| disk.domain_of(arena));
        let deletions = domain.into_iter().map(Deletion::Domain).collect();
        let selection = select(deletions, BTreeSet::from([arena]));
        Ok(self.forget_when_loaded(selection).await?.len())
    }

    /// Makes the blocks of these deletions unreadable without waiting for any store, and returns their keys. It leaves the disk tier
    /// alone unless `with_disk`, for which that must have read its indexes.
    pub async fn forget_deleted(
        &self,
        deletions: Arc<[Deletion]>,
        arenas: &BTreeMap<DomainTag, ArenaId>,
        with_disk: bool,
    ) -> Result<Vec<BlockKey>, RequestError> {
        let deleted = deletions.iter().filter_map(|deletion| match deletion {
            Deletion::Domain(domain) => arenas.get(domain).copied(),
            _ => None,
        });
        let selection = select(Arc::clone(&deletions), deleted.collect());
        let mut stores = Store::all(self);
        stores.retain(|store| with_disk || !matches!(store, Store::Disk(..)));
        let keys = self.forget_selected(&stores, selection).await?;
        self.release_deleted(deletions).await;
        Ok(keys)
    }

    /// Ends the retention of the prompts that these deletions cover.
    pub async fn release_deleted(&self, deletions: Arc<[Deletion]>) {
        self.release_retained(move |key, _, domain, _| {
            deletions.iter().any(|it| it.covers_in(key, Some(domain)))
        })
        .await;
    }

    async fn forget_when_loaded(
        &self,
        selection: Selection<impl Fn(&BlockKey) -> bool + Clone + Send + 'static>,
    ) -> Result<Vec<BlockKey>, RequestError> {
        let stores = Store::all(self);
        for store in &stores {
            store.loaded(self.step_deadline()).await?;
        }
        self.forget_selected(&stores, selection).await
    }

    async fn forget_selected(
        &self,
        stores: &[Store<'_>],
        selection: Selection<impl Fn(&BlockKey) -> bool + Clone + Send + 'static>,
    ) -> Result<Vec<BlockKey>, RequestError> {
        for arena in &selection.arenas {
            let mut times = self.inner.deletion_times.lock();
            times.clear(*arena, self.block_shard().clock.now());
        }
        let mut keys = Vec::new();
        for store in stores {
            keys.extend(store.list(selection.clone()).await?);
        }
        keys.sort_unstable();
        keys.dedup();
        for keys in keys.chunks(STEP_BLOCKS.into()) {
            self.forget_keys(keys.to_vec(), self.step_deadline())
                .await?;
        }
        Ok(keys)
    }

    /// The second half of an erasure: removes the bytes of forgotten blocks from the files and from free pages.
    pub async fn scrub(&self, deletion: &Deletion) -> Result<(), RequestError> {
        self.scrub_deleted(slice::from_ref(deletion)).await
    }

    /// As [`CacheHandle::scrub`], for several deletions at once.
    pub async fn scrub_deleted(&self, deletions: &[Deletion]) -> Result<(), RequestError> {
        for store in Store::all(self) {
            store.scrub(deletions).await?;
        }
        Ok(())
    }

    /// Removes the bytes of former blocks from the free pages.
    pub(super) async fn scrub_memory(&self) -> Result<(), RequestError> {
        Store::Memory(self).scrub(&[]).await
    }
}

/// Selects the blocks that these deletions cover, and those of the arenas of their domains.
fn select(
    deletions: Arc<[Deletion]>,
    arenas: BTreeSet<ArenaId>,
) -> Selection<impl Fn(&BlockKey) -> bool + Clone + Send + 'static> {
    Selection {
        deletions: Arc::clone(&deletions),
        arenas,
        is_match: move |key: &BlockKey| deletions.iter().any(|it| it.covers(key)),
    }
}
