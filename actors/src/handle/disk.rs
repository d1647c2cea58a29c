//! The handle's use of the disk tier: serving misses from it, reading ahead, and prefetching.

use std::sync::Arc;
use std::time::Duration;

use async_recursion::async_recursion as boxed;
use tokio::sync::{Mutex, Semaphore};
use ultrakv_base::to_usize;
use ultrakv_cache::{BlockAddress, BlockKey};

use super::CacheHandle;
use super::promote::{Leases, Promotions, Purpose};
use crate::clock::Deadline;
use crate::persistence::{Found, ReadTimes};
use crate::retention::Retention;
use crate::shard::BlockLease;
use crate::{Disk, Domain, RequestError};

const PREFETCH_WITHIN: Duration = Duration::from_secs(10);
/// Most prefetches that are queued or running.
const PREFETCHES_MAX: usize = 64;
const PREFETCH_WINDOW_BYTES: u64 = 16 << 20;
const PREFETCH_WINDOW_BLOCKS_MAX: usize = 512;

/// The disk tier as the cache handle uses it, with the state of promotions and prefetches from disk.
pub(crate) struct DiskTier {
    pub(super) disk: Disk,
    pub(super) promotions: Arc<Promotions>,
    /// How many blocks are read ahead; 0 for none.
    read_ahead_blocks: u32,
    prefetches: Arc<Semaphore>,
    /// A lock that makes prefetches from disk run one at a time, so that the request that was queued first is ready first.
    prefetch_order: Arc<Mutex<()>>,
}

/// What a read is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reading {
    /// A client's read, which counts as a use.
    Use,
    /// A client's read whose use has been counted.
    Counted,
    /// A copy for another place, which leaves the tiers as they are.
    Copy,
}

impl DiskTier {
    pub(crate) fn new(disk: Disk, read_ahead_blocks: u32) -> Self {
        Self {
            disk,
            promotions: Arc::default(),
            read_ahead_blocks,
            prefetches: Arc::new(Semaphore::new(PREFETCHES_MAX)),
            prefetch_order: Arc::default(),
        }
    }

    pub(super) fn retention(&self) -> Arc<Retention> {
        self.disk.retention()
    }
}

impl CacheHandle {
    /// The disk tier, if the node has one.
    #[must_use]
    pub fn disk(&self) -> Option<&Disk> {
        self.inner.disk.as_ref().map(|tier| &tier.disk)
    }

    /// Estimates how long a load of these blocks would spend on this node's disks.
    ///
    /// # Errors
    /// If the shard is busy, timed out or stopped.
    pub async fn read_times(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<ReadTimes, RequestError> {
        let Some(disk) = self.disk() else {
            return Ok(ReadTimes::default());
        };
        let is_resident = self.are_resident(addresses, deadline).await?;
        let keys = self.keys_below_memory(addresses, &is_resident);
        Ok(disk.read_times(domain, &keys, deadline).await)
    }

    /// Notes that a load of these blocks has begun, which [`Self::read_times`] then counts as a wait.
    pub fn expect_reads(&self, domain: &Domain, addresses: &[BlockAddress], is_resident: &[bool]) {
        if let Some(disk) = self.disk() {
            disk.expect_reads(domain, &self.keys_below_memory(addresses, is_resident));
        }
    }

    /// The key of each block, unless host memory or a GPU has it.
    fn keys_below_memory(
        &self,
        addresses: &[BlockAddress],
        is_resident: &[bool],
    ) -> Vec<Option<BlockKey>> {
        let below = |(address, is_resident): (&BlockAddress, &bool)| {
            let is_above = *is_resident || self.inner.gpus.find(&address.key).is_some();
            (!is_above).then_some(address.key)
        };
        addresses.iter().zip(is_resident).map(below).collect()
    }

    /// Hints that these blocks, which are not in memory, will be read soon and in this order.
    pub fn read_ahead<'a>(
        &self,
        domain: &Domain,
        addresses: impl Iterator<Item = &'a BlockAddress>,
    ) {
        let Some(tier) = self
            .inner
            .disk
            .as_ref()
            .filter(|tier| tier.read_ahead_blocks > 0)
        else {
            return;
        };
        let blocks_max = domain
            .read_ahead_blocks_max
            .unwrap_or(tier.read_ahead_blocks);
        let blocks = on_disk(&tier.disk, domain, addresses.take(to_usize(blocks_max)));
        self.begin_promotion(domain, &blocks, Purpose::ReadAhead);
    }

    /// Copies those of these blocks that are only on disk into memory: in the background, in order, and up to a quarter of the budget.
    pub fn prefetch_from_disk(&self, domain: Domain, addresses: Vec<BlockAddress>) {
        let tier = self.inner.disk.as_ref();
        let Some(tier) = tier.filter(|tier| tier.read_ahead_blocks > 0) else {
            return;
        };
        let Ok(permit) = Arc::clone(&tier.prefetches).try_acquire_owned() else {
            return;
        };
        let cache = self.clone();
        let order = Arc::clone(&tier.prefetch_order);
        let deadline = tier.disk.deadline(PREFETCH_WITHIN);
        tokio::spawn(async move {
            let _first = order.lock().await;
            // What is not prefetched is read when it is loaded.
            let _late = cache.promote_absent(&domain, &addresses, deadline).await;
            drop(permit);
        });
    }

    async fn promote_absent(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        deadline: Deadline,
    ) -> Result<(), RequestError> {
        let Some(disk) = self.disk() else {
            return Ok(());
        };
        let is_resident = self.are_resident(addresses, deadline).await?;
        let absent = addresses.iter().zip(is_resident).filter(|(_, is)| !is);
        let blocks = on_disk(disk, domain, absent.map(|(address, _)| address));
        let mut bytes_left = self.bytes_max() / 4;
        let window_bytes_max = PREFETCH_WINDOW_BYTES.min(self.bytes_max() / 16);
        let mut window = Vec::new();
        let mut window_bytes = 0;
        for (address, found) in blocks {
            let bytes = u64::from(found.summary.length);
            let Some(left) = bytes_left.checked_sub(bytes) else {
                break;
            };
            bytes_left = left;
            window.push((address, found));
            window_bytes += bytes;
            if window_bytes >= window_bytes_max || window.len() == PREFETCH_WINDOW_BLOCKS_MAX {
                self.promote(domain, &window, Purpose::Prefetch, deadline)
                    .await?;
                window.clear();
                window_bytes = 0;
            }
        }
        self.promote(domain, &window, Purpose::Prefetch, deadline)
            .await?;
        Ok(())
    }

    /// Reads the blocks that are `None` in `leases` from disk: into memory, or into buffers if they are not to stay there.
    #[boxed]
    pub(super) async fn read_missing(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        leases: &mut [Option<BlockLease>],
        reading: Reading,
        deadline: Deadline,
    ) -> Result<(), RequestError> {
        let Some(disk) = self.disk() else {
            return Ok(());
        };
        let missing = addresses
            .iter()
            .zip(&*leases)
            .filter(|(_, lease)| lease.is_none());
        let blocks = on_disk(disk, domain, missing.map(|(address, _)| address));
        if blocks.is_empty() {
            return Ok(());
        }
        let mut read = if reading == Reading::Copy {
            Leases::new()
        } else {
            self.promote(domain, &blocks, Purpose::Load, deadline)
                .await?
        };
        let declined = blocks
            .iter()
            .filter(|(address, _)| !read.contains_key(&address.key));
        let declined = Vec::from_iter(declined.map(|(_, found)| *found));
        let buffers = disk.read_to_buffers(&declined, deadline).await?;
        for (found, buffer) in declined.iter().zip(buffers) {
            read.extend(buffer.map(|buffer| (found.summary.key, buffer)));
        }
        for (address, found) in &blocks {
            // A read that was joined may be of a block that was deleted and stored again since.
            let is_other = |it: &BlockLease| !found.summary.has_checksum(it.header.checksum);
            if read.get(&address.key).is_some_and(is_other) {
                read.remove(&address.key);
            }
            match reading {
                Reading::Use => disk.store().touch(&address.key),
                Reading::Counted => disk.store().refresh(&address.key),
                Reading::Copy => {}
            }
        }
        for (address, lease) in addresses.iter().zip(leases) {
            if lease.is_none() {
                *lease = read.get(&address.key).cloned();
            }
        }
        Ok(())
    }

    /// Copies a block from disk into memory, and returns whether it was on disk.
    pub(super) async fn promote_now(
        &self,
        domain: &Domain,
        address: BlockAddress,
        deadline: Deadline,
    ) -> Result<bool, RequestError> {
        let find = || self.disk()?.find_in(domain, &address.key);
        // The first attempt may join the run of a reader, which gives up on a full memory.
        for _ in 0..2 {
            let Some(found) = find() else {
                return Ok(false);
            };
            let leases = self
                .promote(domain, &[(address, found)], Purpose::Pin, deadline)
                .await?;
            if !leases.is_empty() {
                break;
            }
        }
        Ok(true)
    }

    /// Returns the disk tier if `shard` is its number in block listings, which is the one after the last host shard's.
    pub(super) fn disk_at(&self, shard: usize) -> Option<&Disk> {
        if shard != self.shards() {
            return None;
        }
        self.disk()
    }
}

/// Those of these blocks that the disk has.
fn on_disk<'a>(
    disk: &Disk,
    domain: &Domain,
    addresses: impl Iterator<Item = &'a BlockAddress>,
) -> Vec<(BlockAddress, Found)> {
    let found =
        addresses.filter_map(|address| Some((*address, disk.find_in(domain, &address.key)?)));
    found.collect()
}
