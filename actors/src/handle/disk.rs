//! The handle's use of the disk tier: serving misses from it, and promoting what was read.

use std::sync::Arc;
use std::time::Duration;

use async_recursion::async_recursion as boxed;
use tokio::sync::{Mutex, Semaphore};
use ultrakv_cache::{BlockAddress, BlockKey, Pin};

use super::{Admission, BlockPut, CacheHandle};
use crate::clock::Deadline;
use crate::persistence::{DiskBlock, ReadTimes};
use crate::retention::Retention;
use crate::shard::{BlockLease, Condition};
use crate::{Disk, Domain, RequestError};

/// Most disk reads whose blocks wait to be promoted to memory. The blocks of further reads stay on disk only.
const PROMOTIONS_MAX: usize = 4;
const PROMOTE_WITHIN: Duration = Duration::from_secs(10);
/// Most prefetches that are queued or running.
const PREFETCHES_MAX: usize = 64;
const PREFETCH_WINDOW_BYTES: u64 = 16 << 20;

/// The disk tier as the cache handle uses it, with the state of promotions and prefetches from disk.
pub(crate) struct DiskTier {
    disk: Disk,
    /// How many blocks are read ahead; 0 for none.
    read_ahead_blocks: u32,
    promotions: Arc<Semaphore>,
    prefetches: Arc<Semaphore>,
    /// A lock that makes prefetches from disk run one at a time, so that the request that was queued first is ready first.
    prefetch_order: Arc<Mutex<()>>,
    /// A lock that serializes promotions from disk to memory, so that each block of a chain finds its parent.
    order: Arc<Mutex<()>>,
}

impl DiskTier {
    pub(crate) fn new(disk: Disk, read_ahead_blocks: u32) -> Self {
        Self {
            disk,
            read_ahead_blocks,
            promotions: Arc::new(Semaphore::new(PROMOTIONS_MAX)),
            prefetches: Arc::new(Semaphore::new(PREFETCHES_MAX)),
            prefetch_order: Arc::default(),
            order: Arc::default(),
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
        let keys = addresses.zip(0..blocks_max).map(|(address, _)| address.key);
        let keys: Vec<_> = keys
            .filter(|key| tier.disk.holds(domain, key, false))
            .collect();
        if !keys.is_empty() {
            tier.disk.read_ahead(keys);
        }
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
        let deadline = tier.disk.deadline(PROMOTE_WITHIN);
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
        let is_resident = self.are_resident(addresses, deadline).await?;
        let mut bytes_left = self.bytes_max() / 4;
        let mut absent = Vec::new();
        for (address, is_resident) in addresses.iter().zip(is_resident) {
            let bytes = self
                .disk()
                .and_then(|disk| disk.payload_bytes(&address.key));
            if !is_resident && let Some(bytes) = bytes {
                let Some(left) = bytes_left.checked_sub(bytes) else {
                    break;
                };
                bytes_left = left;
                absent.push((left / PREFETCH_WINDOW_BYTES, *address));
            }
        }
        for window in absent.chunk_by(same_window) {
            let (window, mut leases): (Vec<_>, Vec<_>) =
                window.iter().map(|(_, address)| (*address, None)).unzip();
            let puts = self
                .read_missing(domain, &window, &mut leases, deadline)
                .await?;
            self.promote(domain, puts, deadline).await;
        }
        Ok(())
    }

    /// Reads the blocks that are `None` in `leases` from disk into `leases`, and returns the writes that would promote them to memory.
    #[boxed]
    pub(super) async fn read_missing(
        &self,
        domain: &Domain,
        addresses: &[BlockAddress],
        leases: &mut [Option<BlockLease>],
        deadline: Deadline,
    ) -> Result<Vec<BlockPut>, RequestError> {
        let Some(disk) = self.disk() else {
            return Ok(Vec::new());
        };
        let mut missing = Vec::new();
        for (address, lease) in addresses
            .iter()
            .zip(leases)
            .filter(|(_, lease)| lease.is_none())
        {
            missing.push(((*address, lease), address.key));
        }
        let blocks = disk.read(domain, missing, deadline).await?;
        let mut puts = Vec::with_capacity(blocks.len());
        for ((address, lease), DiskBlock { record, payload }) in blocks {
            let header = record.header;
            let ttl_ms = disk.ttl_ms(record.expires_unix_ms);
            let extents = vec![payload.clone()];
            *lease = Some(BlockLease {
                header,
                extents,
                ttl_ms,
            });
            puts.push(BlockPut {
                address,
                parent: record.parent,
                depth: record.depth.into(),
                header,
                payload,
                pin: Pin::None,
                ttl_ms,
            });
        }
        Ok(puts)
    }

    /// Keeps blocks that were read from disk there for longer, and copies them into memory in the background.
    pub(super) fn promote_later(&self, domain: Domain, puts: Vec<BlockPut>, is_use: bool) {
        if puts.is_empty() {
            return;
        }
        let Some(tier) = self.inner.disk.as_ref() else {
            return;
        };
        for put in &puts {
            if is_use {
                tier.disk.store().touch(&put.address.key)
            } else {
                tier.disk.store().refresh(&put.address.key)
            }
        }
        let Ok(permit) = Arc::clone(&tier.promotions).try_acquire_owned() else {
            return;
        };
        let cache = self.clone();
        let order = Arc::clone(&tier.order);
        let deadline = tier.disk.deadline(PROMOTE_WITHIN);
        tokio::spawn(async move {
            let _guard = order.lock().await;
            cache.promote(&domain, puts, deadline).await;
            drop(permit);
        });
    }

    /// Copies a block from disk into memory, and returns whether it was on disk.
    pub(super) async fn promote_now(
        &self,
        domain: &Domain,
        address: BlockAddress,
        deadline: Deadline,
    ) -> Result<bool, RequestError> {
        let puts = self
            .read_missing(domain, &[address], &mut [None], deadline)
            .await?;
        let is_on_disk = !puts.is_empty();
        self.promote(domain, puts, deadline).await;
        Ok(is_on_disk)
    }

    async fn promote(&self, domain: &Domain, puts: Vec<BlockPut>, deadline: Deadline) {
        // The reader may accept a greater loss than these blocks' keys stand for.
        let domain = domain.for_bytes(domain.encoding());
        for put in puts {
            let condition = Condition::OnDisk(put.address.key, put.header.checksum);
            if let Ok(Admission::Pages(writer)) =
                self.reserve_if(&domain, &put, condition, deadline).await
            {
                // A block that is not promoted is still on disk.
                let _ = writer.put(&put, deadline).await;
            }
        }
    }

    /// Returns the disk tier if `shard` is its number in block listings, which is the one after the last host shard's.
    pub(super) fn disk_at(&self, shard: usize) -> Option<&Disk> {
        if shard != self.shards() {
            return None;
        }
        self.disk()
    }
}

const fn same_window(one: &(u64, BlockAddress), other: &(u64, BlockAddress)) -> bool {
    one.0 == other.0
}
