//! Opens a memory folder: keeps its files if they are sealed and fit the settings, and otherwise makes new ones.

use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;
use ultrakv_base::to_u64;
use ultrakv_disk::memory_index::{FILE_NAME, IndexError, IndexReader};

use super::files::Files;
use super::{Inner, MemoryFolder, MemoryFolderError, Phase, Summary};
use crate::device::FileMemory;
use crate::{Gpus, NodePlan};

/// The budget divided by this is set aside for the index, which is enough for blocks of 48 KiB. It grows if the folder has space.
const INDEX_SHARE_DIVISOR: u64 = 256;
const INDEX_BYTES_MIN: u64 = 2 << 20;

/// Why a node starts without the blocks of its last run.
#[derive(Debug, thiserror::Error)]
enum Unusable {
    #[error("the folder is new")]
    New,
    #[error("the last run did not stop cleanly")]
    NotSealed,
    #[error(transparent)]
    Index(#[from] IndexError),
    #[error("a file cannot be used: {0}")]
    File(#[from] io::Error),
    #[error("a file of blocks is missing or cut short")]
    Short,
    #[error("cache.page_bytes was {0}")]
    PageSize(u32),
    #[error("the GPUs are on another number of NUMA nodes")]
    Parts,
    #[error("the blocks lie beyond the new cache.bytes_max")]
    Budget,
}

/// The files that the settings need.
struct Layout {
    page_bytes: u32,
    /// The NUMA node of each part.
    parts: Vec<Option<u16>>,
    part_bytes: u64,
    index_bytes: u64,
    total_bytes: u64,
}

impl Layout {
    fn new(files: &Files, plan: &NodePlan, gpus: &Gpus) -> Self {
        let mut parts = Vec::from_iter(gpus.numa_nodes().into_iter().map(Some));
        if parts.is_empty() {
            parts.push(None);
        }
        let count = to_u64(parts.len());
        let budget = plan.budget.bytes_max.max(1);
        let part_bytes = budget
            .div_ceil(count)
            .next_multiple_of(files.page_bytes.max(plan.page_bytes.into()));
        let index_bytes = INDEX_BYTES_MIN
            .max(budget / INDEX_SHARE_DIVISOR)
            .next_multiple_of(files.page_bytes);
        Self {
            page_bytes: plan.page_bytes,
            parts,
            part_bytes,
            index_bytes,
            total_bytes: part_bytes * count + index_bytes,
        }
    }

    /// Returns the summary of the folder's index, if all files can be used.
    fn check(&self, files: &Files) -> Result<Summary, Unusable> {
        let index = match files.sealed_index() {
            Ok(index) => index,
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error.into()),
            Err(_) if files.used_bytes()? == 0 => return Err(Unusable::New),
            Err(_) => return Err(Unusable::NotSealed),
        };
        let (reader, summary) = IndexReader::open(Box::new(index))?;
        reader.verify()?;
        let summary = Summary::decode(&summary).ok_or(IndexError::Damaged)?;
        if summary.page_bytes != self.page_bytes {
            return Err(Unusable::PageSize(summary.page_bytes));
        }
        if summary.written_bytes.len() != self.parts.len() {
            return Err(Unusable::Parts);
        }
        for (part, written_bytes) in summary.written_bytes.iter().enumerate() {
            if files.part(part)?.metadata()?.len() < *written_bytes {
                return Err(Unusable::Short);
            }
            if self.part_bytes < *written_bytes {
                return Err(Unusable::Budget);
            }
        }
        Ok(summary)
    }

    fn map(&self, files: &Files, saved: Option<&Summary>) -> io::Result<Vec<Arc<FileMemory>>> {
        let mut memories = Vec::new();
        for (part, numa_node) in self.parts.iter().enumerate() {
            let written_bytes = saved.and_then(|it| it.written_bytes.get(part)).copied();
            let memory = FileMemory::open(
                files.part(part)?,
                self.part_bytes,
                written_bytes.unwrap_or(0),
                *numa_node,
            )?;
            memories.push(Arc::new(memory));
        }
        if saved.is_none() {
            files.reserve_index(self.index_bytes)?;
        }
        Ok(memories)
    }
}

impl MemoryFolder {
    /// Locks the folder, and allocates the plan's budget in it. That blocks for a while if the files are new. `memory_limit` is the
    /// number of bytes at which the kernel would kill the process.
    ///
    /// # Errors
    /// If the folder cannot hold the node's memory. Blocks that could have been restored stay in it.
    pub fn open(
        path: &Path,
        plan: &NodePlan,
        gpus: &Gpus,
        memory_limit: Option<u64>,
    ) -> Result<Self, MemoryFolderError> {
        let files = Files::lock(path)?;
        let layout = Layout::new(&files, plan, gpus);
        let too_small = MemoryFolderError::TooSmall {
            needed_bytes: layout.total_bytes,
        };
        let limits = [
            files.capacity_bytes()?,
            memory_limit.filter(|_| files.is_tmpfs),
        ];
        if limits
            .into_iter()
            .flatten()
            .any(|bytes| bytes < layout.total_bytes)
        {
            return Err(too_small);
        }
        let saved = layout.check(&files);
        let phase = match &saved {
            Ok(_) => Phase::Sealed,
            Err(reason) => {
                match reason {
                    Unusable::New => {
                        tracing::info!(bytes = layout.total_bytes, "allocating the memory folder")
                    }
                    _ => tracing::warn!(%reason, "the memory starts empty"),
                }
                files.remove()?;
                Phase::empty(reason)
            }
        };
        let saved = saved.ok();
        let parts = match layout.map(&files, saved.as_ref()) {
            Ok(parts) => parts,
            Err(error) => {
                if saved.is_none() {
                    files.remove()?;
                }
                return Err(if super::is_full(&error) {
                    too_small
                } else {
                    error.into()
                });
            }
        };
        let inner = Inner {
            files,
            parts,
            page_bytes: plan.page_bytes,
            part_bytes: layout.part_bytes,
            index_bytes: layout.index_bytes,
            watcher: plan.watcher.clone(),
            phase: watch::Sender::new(phase),
            saved: Mutex::new(saved),
            stopped_shard: Mutex::default(),
        };
        Ok(Self {
            inner: Arc::new(inner),
        })
    }

    /// Whether a node has left blocks in this folder, and none has begun to restore them.
    #[must_use]
    pub fn is_sealed(path: &Path) -> bool {
        path.join(FILE_NAME).exists()
    }

    /// Removes a stopped node's files from its folder, and returns the bytes that they had.
    ///
    /// # Errors
    /// If a node uses the folder, or it cannot be changed.
    pub fn free(path: &Path) -> Result<u64, MemoryFolderError> {
        if !path.try_exists()? {
            return Ok(0);
        }
        let files = Files::lock(path)?;
        let bytes = files.used_bytes()?;
        files.remove()?;
        Ok(bytes)
    }
}
