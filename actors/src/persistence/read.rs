//! Reads from disk: in parallel, once for all callers that want the same block, and within a bound on their buffers.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt as _, Shared, join_all};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::task::JoinHandle;
use ultrakv_cache::{BlockAddress, BlockKey};
use ultrakv_disk::{Record, Summary};

use super::Disk;
use crate::buffer_limit::{block_pool_bytes, pool_bytes};
use crate::clock::Deadline;
use crate::{Domain, RequestError};

/// Limits on the bytes of disk read buffers held by all readers, and by one call. Blocks beyond a call's limit are misses.
const BUFFER_BYTES_MAX: usize = 1 << 30;
const CALL_BYTES_MAX: usize = 1 << 29;
/// Limit on the bytes that were read ahead and wait for their reader, and the least that one block counts for.
const AHEAD_BYTES_MAX: usize = 128 << 20;
const AHEAD_BLOCK_BYTES_MIN: u32 = 32 << 10;
/// How long a block that was read ahead waits for its reader.
const AHEAD_KEPT_FOR: Duration = Duration::from_secs(2);

/// A verified block from disk.
#[derive(Clone, Debug)]
pub(crate) struct DiskBlock {
    pub(crate) record: Record,
    pub(crate) payload: Bytes,
}

type Read = Shared<BoxFuture<'static, Option<DiskBlock>>>;

/// A read that nobody waits for yet.
#[derive(Debug)]
struct Ahead {
    task: JoinHandle<Option<(Record, Bytes)>>,
    /// The block as it was when the read began.
    summary: Summary,
    until: Deadline,
    _permit: OwnedSemaphorePermit,
}

#[derive(Debug)]
pub(super) struct Reads {
    running: Mutex<BTreeMap<BlockKey, Read>>,
    buffer_bytes: Arc<Semaphore>,
    /// Its lock is taken after that of `running`.
    ahead: Mutex<BTreeMap<BlockKey, Ahead>>,
    ahead_bytes: Arc<Semaphore>,
}

impl Default for Reads {
    fn default() -> Self {
        Self {
            running: Mutex::default(),
            buffer_bytes: Arc::new(Semaphore::new(block_pool_bytes(BUFFER_BYTES_MAX))),
            ahead: Mutex::default(),
            ahead_bytes: Arc::new(Semaphore::new(
                AHEAD_BYTES_MAX.min(pool_bytes(BUFFER_BYTES_MAX) / 2),
            )),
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

    /// Reads the wanted blocks that are on disk, and returns each with the caller's tag for its key.
    pub(crate) async fn read<T>(
        &self,
        domain: &Domain,
        wanted: Vec<(T, BlockKey)>,
        deadline: Deadline,
    ) -> Result<Vec<(T, DiskBlock)>, RequestError> {
        let call_bytes_max = u32::try_from(block_pool_bytes(CALL_BYTES_MAX)).unwrap_or(u32::MAX);
        let mut found = Vec::new();
        let mut bytes = 0;
        for (tag, key) in wanted {
            let block = self.store().find(&key, self.now());
            let Some((folder, summary)) = block.filter(|(_, it)| it.is_in(&domain.tag)) else {
                continue;
            };
            if bytes + summary.length > call_bytes_max {
                break;
            }
            bytes += summary.length;
            found.push((tag, key, folder, summary));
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
        let reads = found.iter().filter_map(|(_, key, folder, summary)| {
            let permit = buffers.split(usize::try_from(summary.length).ok()?)?;
            Some(self.read_once(*key, *folder, summary, permit))
        });
        let reads: Vec<Read> = reads.collect();
        let blocks = self.until(deadline, join_all(reads)).await?;
        let blocks = found
            .into_iter()
            .zip(blocks)
            .filter_map(|((tag, _, _, summary), block)| {
                // A read that was joined may be of a block that was deleted and stored again since.
                Some((
                    tag,
                    block.filter(|block| summary.has_checksum(block.record.header.checksum))?,
                ))
            });
        Ok(blocks.collect())
    }

    fn read_once(
        &self,
        key: BlockKey,
        folder: usize,
        summary: &Summary,
        permit: OwnedSemaphorePermit,
    ) -> Read {
        let mut running = self.inner.reads.running.lock();
        let read = running.entry(key).or_insert_with(|| {
            let disk = self.clone();
            let ahead = self.inner.reads.ahead.lock().remove(&key);
            let ahead = ahead.filter(|ahead| ahead.summary.is_same_block(summary));
            let summary = *summary;
            // A task, so that it ends even if its callers give up.
            let task = tokio::spawn(async move {
                let block = match ahead {
                    Some(ahead) => ahead.task.await.ok().flatten(),
                    None => disk.port(folder).fetch(key, summary).await,
                };
                disk.inner.reads.running.lock().remove(&key);
                let (record, bytes) = block?;
                disk.store().get(folder).count_hit(&record);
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

    /// Starts reading blocks that are expected to be wanted soon, in order, as far as `AHEAD_BYTES_MAX` allows.
    pub(crate) fn read_ahead(&self, keys: Vec<BlockKey>) {
        let reads = &self.inner.reads;
        let until = self.deadline(AHEAD_KEPT_FOR);
        for key in keys {
            let Some((folder, summary)) = self.store().find(&key, self.now()) else {
                continue;
            };
            let running = reads.running.lock();
            let mut ahead = reads.ahead.lock();
            if running.contains_key(&key) || ahead.contains_key(&key) {
                continue;
            }
            let bytes = summary.length.max(AHEAD_BLOCK_BYTES_MIN);
            let Ok(permit) = Arc::clone(&reads.ahead_bytes).try_acquire_many_owned(bytes) else {
                return;
            };
            let disk = self.clone();
            let read = Ahead {
                task: tokio::spawn(async move { disk.port(folder).fetch(key, summary).await }),
                summary,
                until,
                _permit: permit,
            };
            ahead.insert(key, read);
        }
    }

    /// Frees the blocks that were read ahead in vain.
    pub(super) fn expire_read_aheads(&self) {
        let now = self.inner.clock.now();
        let mut ahead = self.inner.reads.ahead.lock();
        ahead.retain(|_, ahead| !(ahead.until.passed(now) && ahead.task.is_finished()));
    }
}
