//! Reads from disk: in parallel, once for all callers that want the same block, and within a bound on their buffers.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt as _, Shared, join_all};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::spawn_blocking;
use ultrakv_cache::BlockKey;
use ultrakv_disk::Record;

use super::Disk;
use crate::clock::Deadline;
use crate::{Domain, RequestError};

/// Limits on the bytes of disk read buffers held by all readers, and by one call. Blocks beyond a call's limit are misses.
const BUFFER_BYTES_MAX: usize = 1 << 30;
const CALL_BYTES_MAX: u32 = 1 << 29;
const THREADS_MAX: usize = 16;
/// Limits on the bytes that one hint reads ahead, and on concurrent read-aheads.
const READ_AHEAD_BYTES_MAX: u64 = 64 << 20;
const READ_AHEADS_MAX: usize = 2;

/// A verified block from disk.
#[derive(Clone, Debug)]
pub(crate) struct DiskBlock {
    pub(crate) record: Record,
    pub(crate) payload: Bytes,
}

type Read = Shared<BoxFuture<'static, Option<DiskBlock>>>;

#[derive(Debug)]
pub(super) struct Reads {
    running: Mutex<BTreeMap<BlockKey, Read>>,
    buffer_bytes: Arc<Semaphore>,
    threads: Semaphore,
    read_aheads: Arc<Semaphore>,
}

impl Default for Reads {
    fn default() -> Self {
        Self {
            running: Mutex::default(),
            buffer_bytes: Arc::new(Semaphore::new(BUFFER_BYTES_MAX)),
            threads: Semaphore::new(THREADS_MAX),
            read_aheads: Arc::new(Semaphore::new(READ_AHEADS_MAX)),
        }
    }
}

/// A payload read from disk, which counts against `BUFFER_BYTES_MAX` until its last reader is done.
struct Buffer {
    bytes: Vec<u8>,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Buffer {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Disk {
    /// Reads the wanted blocks that are on disk, and returns each with the caller's tag for its key.
    pub(crate) async fn read<T>(
        &self,
        domain: &Domain,
        wanted: Vec<(T, BlockKey)>,
        deadline: Deadline,
    ) -> Result<Vec<(T, DiskBlock)>, RequestError> {
        let (mut found, mut bytes) = (Vec::new(), 0);
        for (tag, key) in wanted {
            let Some(summary) = self.find(&key).filter(|found| found.is_in(&domain.tag)) else {
                continue;
            };
            if bytes > 0 && bytes + summary.length > CALL_BYTES_MAX {
                break;
            }
            bytes += summary.length;
            found.push((tag, key, summary));
        }
        if found.is_empty() {
            return Ok(Vec::new());
        }
        // All at once, so that no two calls wait for each other's buffers.
        let buffers = Arc::clone(&self.inner.reads.buffer_bytes).acquire_many_owned(bytes);
        let mut buffers = self
            .until(deadline, buffers)
            .await?
            .map_err(|_| RequestError::Stopped)?;
        let reads = found.iter().filter_map(|(_, key, summary)| {
            let permit = buffers.split(usize::try_from(summary.length).ok()?)?;
            Some(self.read_once(*key, permit))
        });
        let reads: Vec<Read> = reads.collect();
        let blocks = self.until(deadline, join_all(reads)).await?;
        let blocks = found
            .into_iter()
            .zip(blocks)
            .filter_map(|((tag, _, summary), block)| {
                // A read that was joined may be of a block that was deleted and stored again since.
                Some((
                    tag,
                    block.filter(|block| summary.has_checksum(block.record.header.checksum))?,
                ))
            });
        Ok(blocks.collect())
    }

    fn read_once(&self, key: BlockKey, permit: OwnedSemaphorePermit) -> Read {
        let mut running = self.inner.reads.running.lock();
        let read = running.entry(key).or_insert_with(|| {
            let disk = self.clone();
            // A task, so that it ends even if its callers give up.
            let task = tokio::spawn(async move {
                let (store, now) = (Arc::clone(&disk.inner.store), disk.now());
                let _thread = disk.inner.reads.threads.acquire().await;
                let block = spawn_blocking(move || store.read(&key, now)).await;
                disk.inner.reads.running.lock().remove(&key);
                let (record, bytes) = block.ok()??;
                let payload = Bytes::from_owner(Buffer {
                    bytes,
                    _permit: permit,
                });
                Some(DiskBlock { record, payload })
            });
            task.map(|block| block.ok().flatten()).boxed().shared()
        });
        read.clone()
    }

    /// Starts reading blocks into the operating system's cache. Does nothing if `READ_AHEADS_MAX` read-aheads are already running.
    pub(crate) fn read_ahead(&self, keys: Vec<BlockKey>) {
        if let Ok(permit) = Arc::clone(&self.inner.reads.read_aheads).try_acquire_owned() {
            let store = Arc::clone(&self.inner.store);
            spawn_blocking(move || {
                store.read_ahead(&keys, READ_AHEAD_BYTES_MAX);
                drop(permit);
            });
        }
    }
}
