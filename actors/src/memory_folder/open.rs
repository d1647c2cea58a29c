//! Opens a memory folder. Its blocks are kept if it is sealed and fits the settings. Its files are reused in any case, because freeing and
//! allocating them takes about half a second for each GiB.

use std::io;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::watch;
use ultrakv_base::to_u64;
use ultrakv_cache::CHUNK_BYTES;
use ultrakv_disk::memory_index::{FILE_NAME, IndexError, IndexReader};

use super::files::Files;
use super::{Inner, MemoryFolder, MemoryFolderError, Phase, Summary};
use crate::LossReason;
use crate::device::FileMemory;
use crate::{Gpus, NodePlan};

/// The budget divided by this is set aside for the index, which is enough for blocks of 48 KiB. It grows if the folder has space.
const INDEX_SHARE_DIVISOR: u64 = 256;
const INDEX_BYTES_MIN: u64 = 2 << 20;
/// A small file has at least this many chunks, so that it follows its budget closely.
const CHUNKS_MIN: u64 = 64;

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
}

impl Unusable {
    /// `None` for a new folder, since only the caller knows whether there was one before.
    fn loss(&self) -> Option<LossReason> {
        let detail = self.to_string();
        match self {
            Self::New => None,
            Self::NotSealed => Some(LossReason::UncleanStop),
            Self::Index(IndexError::Newer(_)) | Self::PageSize(_) | Self::Parts => {
                Some(LossReason::Incompatible(detail))
            }
            Self::Index(_) | Self::File(_) | Self::Short => Some(LossReason::Damaged(detail)),
        }
    }
}

/// The files that the settings need.
struct Layout {
    page_bytes: u32,
    /// The NUMA node of each part.
    parts: Vec<Option<u16>>,
    part_bytes: u64,
    /// What is left of a part when the entries take all that they may.
    part_bytes_min: u64,
    /// The unit in which a part's file grows and shrinks.
    chunk_bytes: u64,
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
        let unit_bytes = files.page_bytes.max(plan.page_bytes.into());
        let part_of = |bytes: u64| bytes.div_ceil(count).next_multiple_of(unit_bytes);
        let part_bytes = part_of(budget);
        let mut chunk_bytes = to_u64(CHUNK_BYTES);
        // A GPU pins only whole chunks of that size.
        if gpus.count() == 0 {
            chunk_bytes = chunk_bytes.min((part_bytes / CHUNKS_MIN).next_power_of_two());
        }
        let index_bytes = INDEX_BYTES_MIN
            .max(budget / INDEX_SHARE_DIVISOR)
            .next_multiple_of(files.page_bytes);
        Self {
            page_bytes: plan.page_bytes,
            parts,
            part_bytes,
            part_bytes_min: part_of(budget.saturating_sub(plan.budget.entry_bytes_max)),
            chunk_bytes: chunk_bytes.next_multiple_of(unit_bytes),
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
        }
        Ok(summary)
    }

    /// Removes the index, and the files that cannot be reused.
    fn drop_blocks(&self, files: &Files, reason: &Unusable) -> io::Result<()> {
        match reason {
            Unusable::New => {
                tracing::info!(bytes = self.total_bytes, "allocating the memory folder");
                files.remove()
            }
            // Their pages lie on the wrong NUMA nodes.
            Unusable::Parts => files.remove(),
            _ => files.remove_except_parts(self.parts.len()),
        }
    }

    /// The length that each part's file has at first. The block shard then makes it follow the budget.
    fn file_bytes(&self, files: &Files, saved: Option<&Summary>) -> io::Result<u64> {
        let mut longest = 0;
        for part in 0..self.parts.len() {
            longest = longest.max(files.part(part)?.metadata()?.len());
        }
        if longest == 0 {
            return Ok(self.part_bytes);
        }
        // The entries that took the rest of the budget are about to be loaded again.
        let bytes = longest.max(self.part_bytes_min);
        let bytes = bytes.next_multiple_of(files.page_bytes.max(self.page_bytes.into()));
        match saved {
            // Blocks may lie beyond a lower budget.
            Some(_) => Ok(bytes),
            None => Ok(bytes.min(self.part_bytes)),
        }
    }

    fn map(&self, files: &Files, saved: Option<&Summary>) -> io::Result<Vec<Arc<FileMemory>>> {
        let file_bytes = self.file_bytes(files, saved)?;
        let size_bytes = file_bytes.max(self.part_bytes);
        let mut memories = Vec::new();
        for (part, numa_node) in self.parts.iter().enumerate() {
            let file = files.part(part)?;
            let former_bytes = file.metadata()?.len();
            if former_bytes > file_bytes {
                file.set_len(file_bytes)?;
            }
            // Without an index, any byte may be left of a block, and an erasure must clear it.
            let written_bytes = saved.and_then(|it| it.written_bytes.get(part)).copied();
            let written_bytes = written_bytes.unwrap_or(former_bytes.min(file_bytes));
            let written_bytes = written_bytes.next_multiple_of(self.page_bytes.into());
            let memory = FileMemory::open(file, size_bytes, written_bytes, *numa_node)?;
            memories.push(Arc::new(memory));
        }
        for memory in &memories {
            memory.resize(file_bytes)?;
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
                layout.drop_blocks(&files, reason)?;
                Phase::empty(reason)
            }
        };
        let is_new = matches!(saved, Err(Unusable::New));
        let loss = saved.as_ref().err().and_then(Unusable::loss);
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
            chunk_bytes: layout.chunk_bytes,
            is_new,
            loss,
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
