//! Promotion: blocks are read from disk straight into reserved pages, verified there, and then served as memory hits.
//!
//! Each run of blocks is promoted by a task, so that it ends even if its callers give up. Callers that want the same block share it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt as _, Shared, join_all};
use parking_lot::Mutex;
use ultrakv_base::to_u64;
use ultrakv_cache::{BlockAddress, BlockKey, Checksum, Pin};
use ultrakv_disk::Record;
use ultrakv_gpu::Target;

use super::{Admission, BlockPut, BlockWriter, CacheHandle, LentPages, Stored};
use crate::clock::Deadline;
use crate::persistence::Found;
use crate::shard::{BlockLease, Condition, WhenFull};
use crate::{Disk, Domain, RequestError};

/// The runs, and the blocks in them, that go with an eighth of the memory. They take a shard's permits and reservations, which writers
/// need too.
const RUNS_PER_EIGHTH: usize = 64;
const BLOCKS_PER_EIGHTH: usize = 1_024;
/// How long a run waits for each response of the shard.
const STEP_WITHIN: Duration = Duration::from_secs(10);

/// Why blocks are promoted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// A reader waits for them, and reads those that memory declines into buffers.
    Load,
    /// A reader will soon want them.
    ReadAhead,
    /// A request that waits in an engine's queue will want them.
    Prefetch,
    /// Only memory will do.
    Pin,
}

impl Purpose {
    /// The eighths of the memory that all runs may have reserved when one for this purpose begins.
    const fn eighths(self) -> usize {
        match self {
            Self::ReadAhead => 1,
            Self::Load | Self::Prefetch => 2,
            Self::Pin => 3,
        }
    }

    /// A reader must not wait for the disk's writes.
    const fn when_full(self) -> WhenFull {
        match self {
            Self::Load | Self::ReadAhead => WhenFull::GiveUp,
            Self::Prefetch | Self::Pin => WhenFull::Wait,
        }
    }
}

/// The blocks that a run has brought into memory.
pub(super) type Leases = BTreeMap<BlockKey, BlockLease>;
type Run = Shared<BoxFuture<'static, Arc<Leases>>>;

/// The runs in progress.
#[derive(Default)]
pub(super) struct Promotions {
    table: Mutex<Table>,
    reserved_bytes: Arc<AtomicU64>,
}

#[derive(Default)]
struct Table {
    /// Each run by its number, which gives the order in which they began.
    runs: BTreeMap<u64, Run>,
    /// The number of each block's run.
    blocks: BTreeMap<BlockKey, u64>,
    next_number: u64,
}

/// A block's part of the bytes that promotions may reserve.
struct Charge {
    total_bytes: Arc<AtomicU64>,
    bytes: u64,
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.total_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl Promotions {
    /// Charges a block, unless that exceeds `bytes_max`. A single block always fits.
    fn charge(&self, bytes: u64, bytes_max: u64) -> Option<Charge> {
        let before = self.reserved_bytes.fetch_add(bytes, Ordering::Relaxed);
        let charge = Charge {
            total_bytes: Arc::clone(&self.reserved_bytes),
            bytes,
        };
        (before == 0 || before + bytes <= bytes_max).then_some(charge)
    }
}

struct Wanted {
    address: BlockAddress,
    found: Found,
    charge: Charge,
}

/// Reserved pages, which stay charged for as long as a read has them.
struct Pages {
    /// `None` once they are to be committed.
    lent: Option<LentPages>,
    _charge: Charge,
}

impl Target for Pages {
    fn parts(&mut self) -> Vec<&mut [u8]> {
        self.lent.as_mut().map(Target::parts).unwrap_or_default()
    }
}

impl Drop for Pages {
    /// The block's user may have been erased during the read, and an erasure scrubs only free pages.
    fn drop(&mut self) {
        for part in self.parts() {
            part.fill(0);
        }
    }
}

/// The task that promotes one run.
struct Promotion {
    cache: CacheHandle,
    disk: Disk,
    promotions: Arc<Promotions>,
    domain: Domain,
    purpose: Purpose,
    number: u64,
    addresses: Vec<BlockAddress>,
}

impl CacheHandle {
    /// Promotes blocks that are on disk, and leases those that memory has taken.
    pub(super) async fn promote(
        &self,
        domain: &Domain,
        blocks: &[(BlockAddress, Found)],
        purpose: Purpose,
        deadline: Deadline,
    ) -> Result<Leases, RequestError> {
        let Some(disk) = self.disk() else {
            return Ok(Leases::new());
        };
        let runs = self.begin_promotion(domain, blocks, purpose);
        let ended = disk.until(deadline, join_all(runs)).await?;
        let leases = blocks.iter().filter_map(|(address, _)| {
            let lease = ended.iter().find_map(|leases| leases.get(&address.key))?;
            Some((address.key, lease.clone()))
        });
        Ok(leases.collect())
    }

    /// Starts a run of the leading blocks that are in none yet, as far as the limits allow. Returns all runs that have some of the blocks.
    pub(super) fn begin_promotion(
        &self,
        domain: &Domain,
        blocks: &[(BlockAddress, Found)],
        purpose: Purpose,
    ) -> Vec<Run> {
        let Some(tier) = &self.inner.disk else {
            return Vec::new();
        };
        let promotions = &tier.promotions;
        let eighths = purpose.eighths();
        let bytes_max = self.bytes_max() / 8 * to_u64(eighths);
        let mut table = promotions.table.lock();
        let number = table.next_number;
        let mut has_room = table.runs.len() < RUNS_PER_EIGHTH * eighths;
        let mut numbers = Vec::new();
        let mut wanted = Vec::new();
        for &(address, found) in blocks {
            if let Some(running) = table.blocks.get(&address.key) {
                numbers.push(*running);
                continue;
            }
            has_room &= table.blocks.len() < BLOCKS_PER_EIGHTH * eighths;
            if has_room
                && let Some(charge) = promotions.charge(found.summary.length.into(), bytes_max)
            {
                table.blocks.insert(address.key, number);
                numbers.push(number);
                wanted.push(Wanted {
                    address,
                    found,
                    charge,
                });
            } else {
                has_room = false;
            }
        }
        if !wanted.is_empty() {
            let promotion = Promotion {
                cache: self.clone(),
                disk: tier.disk.clone(),
                promotions: Arc::clone(promotions),
                // The reader may accept a greater loss than these blocks' keys stand for.
                domain: domain.for_bytes(domain.encoding()),
                purpose,
                number,
                addresses: wanted.iter().map(|it| it.address).collect(),
            };
            let task = tokio::spawn(promotion.run(wanted));
            table
                .runs
                .insert(number, task.map(Result::unwrap_or_default).boxed().shared());
            table.next_number += 1;
        }
        numbers.sort_unstable();
        numbers.dedup();
        let runs = numbers.iter().filter_map(|number| table.runs.get(number));
        runs.cloned().collect()
    }
}

impl Promotion {
    async fn run(self, wanted: Vec<Wanted>) -> Arc<Leases> {
        // A block that is not promoted is still on disk.
        let leases = self.promote(wanted).await.unwrap_or_default();
        let mut table = self.promotions.table.lock();
        table.runs.remove(&self.number);
        for address in &self.addresses {
            table.blocks.remove(&address.key);
        }
        Arc::new(leases)
    }

    async fn promote(&self, wanted: Vec<Wanted>) -> Result<Leases, RequestError> {
        let is_resident = self
            .cache
            .are_resident(&self.addresses, self.deadline())
            .await?;
        let absent = wanted.into_iter().zip(is_resident).filter(|(_, is)| !is);
        let absent = Vec::from_iter(absent.map(|(wanted, _)| wanted));
        let found = Vec::from_iter(absent.iter().map(|it| it.found));
        let records = self.disk.records(&found).await;
        let described = absent.into_iter().filter_map(|wanted| {
            let record = *records.get(&wanted.address.key)?;
            Some((wanted, record))
        });
        let batches = self.reserve(described.collect()).await;
        let filled = join_all(batches.into_iter().map(|batch| self.fill(batch))).await;
        self.wait_for_parents(&records).await;
        for batch in filled {
            self.commit(batch).await;
        }
        let lent = self
            .cache
            .lend_resident(&self.domain, &self.addresses, false, self.deadline());
        let leases = self.addresses.iter().zip(lent.await?);
        Ok(leases
            .filter_map(|(address, lease)| Some((address.key, lease?)))
            .collect())
    }

    /// Reserves pages for the leading blocks that memory takes. Each batch is from one step of the shard.
    async fn reserve(&self, blocks: Vec<(Wanted, Record)>) -> Vec<Vec<(Found, Record, Pages)>> {
        let puts = Vec::from_iter(
            blocks
                .iter()
                .map(|(wanted, record)| put_of(wanted.address, record)),
        );
        let mut blocks = blocks.into_iter();
        let mut rest = puts.as_slice();
        let mut batches = Vec::new();
        while let Some(first) = rest.first() {
            let condition = Condition::OnDisk(first.address.key, first.header.checksum);
            let when_full = self.purpose.when_full();
            let reserved = self.cache.reserve_blocks(
                &self.domain,
                rest,
                condition,
                when_full,
                self.deadline(),
            );
            let Ok(admissions) = reserved.await else {
                break;
            };
            rest = rest.get(admissions.len()..).unwrap_or_default();
            let mut batch = Vec::new();
            for (admission, (Wanted { found, charge, .. }, record)) in
                admissions.into_iter().zip(&mut blocks)
            {
                match admission {
                    Admission::Pages(writer) => {
                        let lent = writer.lend().ok();
                        batch.extend(lent.map(|lent| {
                            (
                                found,
                                record,
                                Pages {
                                    lent: Some(lent),
                                    _charge: charge,
                                },
                            )
                        }));
                    }
                    Admission::Settled(Stored::NotAdmitted) => rest = &[],
                    Admission::Settled(_) => {}
                }
            }
            batches.push(batch);
        }
        batches
    }

    /// Reads blocks into their pages, side by side, and returns those that are intact.
    async fn fill(&self, batch: Vec<(Found, Record, Pages)>) -> Vec<(BlockKey, Pages, Checksum)> {
        let reads = batch.into_iter().map(async |(found, record, pages)| {
            let (pages, checksum) = self.disk.read_into(found, record, pages).await?;
            Some((record.key, pages, checksum))
        });
        join_all(reads).await.into_iter().flatten().collect()
    }

    /// Makes the blocks visible that have not been deleted meanwhile.
    async fn commit(&self, batch: Vec<(BlockKey, Pages, Checksum)>) {
        let mut writers = Vec::with_capacity(batch.len());
        for (key, mut pages, checksum) in batch {
            if self
                .disk
                .find(&key)
                .is_some_and(|it| it.has_checksum(checksum.finish()))
            {
                self.disk.store().refresh(&key);
                writers.extend(pages.lent.take().map(|lent| *lent.filled_with(checksum)));
            }
        }
        let _declined = BlockWriter::commit_run(writers, self.deadline()).await;
    }

    /// Waits for the runs that have these blocks' parents, so that a chain stays linked. Only earlier runs count, so no two wait for
    /// each other.
    async fn wait_for_parents(&self, records: &BTreeMap<BlockKey, Record>) {
        let earlier: BTreeMap<u64, Run> = {
            let table = self.promotions.table.lock();
            let parents = records.values().filter_map(|record| record.parent);
            let numbers = parents.filter_map(|parent| table.blocks.get(&parent));
            let numbers = numbers.filter(|number| **number < self.number);
            numbers
                .filter_map(|number| Some((*number, table.runs.get(number)?.clone())))
                .collect()
        };
        for run in earlier.into_values() {
            run.await;
        }
    }

    fn deadline(&self) -> Deadline {
        self.disk.deadline(STEP_WITHIN)
    }
}

/// The write that promotes a block. The shard takes its time to live from the disk.
fn put_of(address: BlockAddress, record: &Record) -> BlockPut {
    BlockPut {
        address,
        parent: record.parent,
        depth: record.depth.into(),
        header: record.header,
        payload: Bytes::new(),
        pin: Pin::None,
        ttl_ms: None,
    }
}
