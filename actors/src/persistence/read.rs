//! Reads from disk: into the caller's pages, or into buffers from a bounded pool.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt as _, Shared, join_all};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use ultrakv_cache::{BlockAddress, BlockKey, Checksum};
use ultrakv_disk::{Record, Store, Summary};
use ultrakv_gpu::Target;

use super::Disk;
use crate::buffer_limit::block_pool_bytes;
use crate::clock::Deadline;
use crate::{BlockLease, Domain, RequestError};

/// The most bytes in the buffers of all readers. The blocks of one call that exceed it are misses.
const BUFFER_BYTES_MAX: usize = 1 << 29;

/// A block that is on disk.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Found {
    pub(super) folder: usize,
    pub(crate) summary: Summary,
}

type Read = Shared<BoxFuture<'static, Option<BlockLease>>>;

/// The reads into buffers. Callers that want the same block share one.
#[derive(Debug)]
pub(super) struct Reads {
    running: Mutex<BTreeMap<BlockKey, Read>>,
    buffer_bytes: Arc<Semaphore>,
    buffer_bytes_max: u32,
}

impl Default for Reads {
    fn default() -> Self {
        let bytes = block_pool_bytes(BUFFER_BYTES_MAX);
        Self {
            running: Mutex::default(),
            buffer_bytes: Arc::new(Semaphore::new(bytes)),
            buffer_bytes_max: u32::try_from(bytes).unwrap_or(u32::MAX),
        }
    }
}

/// A payload read from disk, which counts against `BUFFER_BYTES_MAX` until its last reader is done.
struct Buffer {
    bytes: Bytes,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Disk {
    /// Counts a use of a load's blocks that are not in memory, before any is read. A chain's end is its oldest part on disk, which the
    /// promotion of its start would otherwise displace.
    pub(crate) fn begin_load(&self, addresses: &[BlockAddress], is_resident: &[bool]) {
        let absent = addresses.iter().zip(is_resident).filter(|(_, is)| !**is);
        absent.for_each(|(address, _)| self.store().touch(&address.key));
    }

    pub(crate) fn find_in(&self, domain: &Domain, key: &BlockKey) -> Option<Found> {
        let (folder, summary) = self.store().find(key, self.now())?;
        summary
            .is_in(&domain.tag)
            .then_some(Found { folder, summary })
    }

    /// Reads the records of these blocks. Those that cannot be read are left out.
    pub(crate) async fn records(&self, blocks: &[Found]) -> BTreeMap<BlockKey, Record> {
        let mut folders = BTreeMap::<usize, Vec<BlockKey>>::new();
        for Found { folder, summary } in blocks {
            folders.entry(*folder).or_default().push(summary.key);
        }
        let reads = folders.into_iter().map(|(folder, keys)| {
            self.port(folder).on_reader(move |store, _| {
                Vec::from_iter(keys.iter().filter_map(|key| store.describe(key)))
            })
        });
        let records = join_all(reads).await.into_iter().flatten().flatten();
        records.map(|record| (record.key, record)).collect()
    }

    /// Reads a block into `pages`, and returns them with the checksum that verified it. The reader thread owns them until the kernel
    /// returns the read, even if this gives up on a stalled disk. The future must be run to its end.
    pub(crate) async fn read_into<T: Target>(
        &self,
        found: Found,
        record: Record,
        mut pages: T,
    ) -> Option<(T, Checksum)> {
        let read = move |store: &Store, now_unix_ms| {
            let checksum = store.fetch_into(&record, &mut pages.parts(), now_unix_ms)?;
            store.count_hit(&record);
            Some((pages, checksum))
        };
        self.port(found.folder).read(found.summary, read).await
    }

    /// Reads the leading blocks that fit the pool into buffers. One that cannot be read is `None`.
    pub(crate) async fn read_to_buffers(
        &self,
        blocks: &[Found],
        deadline: Deadline,
    ) -> Result<Vec<Option<BlockLease>>, RequestError> {
        let pool = &self.inner.reads;
        let mut bytes = 0;
        let mut fitting = Vec::new();
        for found in blocks {
            if bytes + found.summary.length > pool.buffer_bytes_max {
                break;
            }
            bytes += found.summary.length;
            fitting.push(*found);
        }
        // All at once, so that no two calls wait for each other's buffers.
        let buffers = Arc::clone(&pool.buffer_bytes).acquire_many_owned(bytes);
        let mut buffers = self
            .until(deadline, buffers)
            .await?
            .map_err(|_| RequestError::Stopped)?;
        let reads = fitting.into_iter().map_while(|found| {
            let permit = buffers.split(usize::try_from(found.summary.length).ok()?)?;
            Some(self.read_once(found, permit))
        });
        let reads: Vec<Read> = reads.collect();
        self.until(deadline, join_all(reads)).await
    }

    fn read_once(&self, Found { folder, summary }: Found, permit: OwnedSemaphorePermit) -> Read {
        let mut running = self.inner.reads.running.lock();
        let read = running.entry(summary.key).or_insert_with(|| {
            let disk = self.clone();
            // A task, so that it ends even if its callers give up.
            let task = tokio::spawn(async move {
                let block = disk.port(folder).fetch(summary).await;
                disk.inner.reads.running.lock().remove(&summary.key);
                let (record, bytes) = block?;
                disk.store().get(folder).count_hit(&record);
                let payload = Bytes::from_owner(Buffer {
                    bytes,
                    _permit: permit,
                });
                Some(BlockLease {
                    header: record.header,
                    extents: vec![payload],
                    ttl_ms: disk.ttl_ms(record.expires_unix_ms),
                })
            });
            task.map(|block| block.ok().flatten()).boxed().shared()
        });
        read.clone()
    }
}
