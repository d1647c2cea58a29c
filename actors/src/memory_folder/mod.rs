//! The folder whose files are the memory of a node's blocks, so that those outlast a clean restart.
//!
//! ```text
//!   open ── sealed ──► Sealed ── restore ──► Restoring ──► InUse ── save ──► Saved
//!     └──── otherwise, without blocks ─────────────────────┘ └── the node leaves ──► Released
//! ```
//!
//! The seal is the index's name. It is removed before any page or block changes, and returns once none can. So a start that fails
//! early loses nothing, and a crash leaves nothing that could be trusted.

mod files;
mod open;
mod resize;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::{fmt, io};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use ultrakv_cache::{ArenaId, Shard};
use ultrakv_disk::memory_index::{IndexError, IndexReader, IndexWriter};

use self::files::Files;
use crate::LossReason;
use crate::device::{FileAppender, FileMemory, Memory, Region};
use crate::{BlockWatcher, Clock, DomainTag};

/// The bytes that are mapped at a time in the background. The process cannot change its mappings meanwhile.
const TOUCH_BYTES: u64 = 2 << 20;

/// Why a folder cannot hold a node's memory.
#[derive(Debug, thiserror::Error)]
pub enum MemoryFolderError {
    /// It is on another kind of file system.
    #[error("the folder is not on tmpfs or hugetlbfs")]
    NotMemory,
    /// Its file system lacks space.
    #[error("the folder has no space for {} MiB, which cache.bytes_max and the index need", .needed_bytes.div_ceil(1 << 20))]
    TooSmall {
        /// The size of all files.
        needed_bytes: u64,
    },
    /// It cannot be written, or another node uses it.
    #[error(transparent)]
    Io(#[from] io::Error),
}

impl MemoryFolderError {
    /// Returns a stable, machine-readable code.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::NotMemory => "memory_path_unsupported",
            Self::TooSmall { .. } => "memory_path_too_small",
            Self::Io(_) => "memory_path_unavailable",
        }
    }
}

fn is_full(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded | io::ErrorKind::OutOfMemory
    )
}

/// The first frame of the index: MessagePack, and then the table of retained blocks.
#[derive(Debug, Serialize, Deserialize)]
struct Summary {
    page_bytes: u32,
    /// For each part, where the bytes end that were ever written.
    written_bytes: Vec<u64>,
    node: NodeState,
}

impl Summary {
    fn encode(&self) -> io::Result<Vec<u8>> {
        let mut bytes = rmp_serde::to_vec(self).map_err(io::Error::other)?;
        bytes.extend_from_slice(&self.node.retained);
        Ok(bytes)
    }

    fn decode(mut bytes: &[u8]) -> Option<Self> {
        let mut summary: Self = rmp_serde::from_read(&mut bytes).ok()?;
        summary.node.retained = bytes.to_vec();
        Some(summary)
    }
}

/// What a node saves beside its blocks.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct NodeState {
    /// The packed encoding of each quality contract, from number 1.
    pub(crate) contracts: Vec<[u8; 6]>,
    /// The table of retained blocks.
    #[serde(skip)]
    pub(crate) retained: Vec<u8>,
    /// The state of the layers above the cache.
    pub(crate) owner: Vec<u8>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// The files are as the last run left them.
    Sealed,
    Restoring,
    /// Blocks can be stored. The text says how this run began.
    InUse(String),
    /// The files are sealed for the next run, so no block may be stored or deleted.
    Saved,
    /// The node has left its cluster.
    Released,
}

impl Phase {
    pub(crate) fn empty(reason: impl fmt::Display) -> Self {
        Self::InUse(format!("started empty: {reason}"))
    }

    const fn is_restored(&self) -> bool {
        !matches!(self, Self::Sealed | Self::Restoring)
    }
}

/// A handle to a node's memory folder; clones share it.
#[derive(Clone, Debug)]
pub struct MemoryFolder {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    files: Files,
    parts: Vec<Arc<FileMemory>>,
    page_bytes: u32,
    /// The unit in which the parts' files grow and shrink.
    chunk_bytes: u64,
    index_bytes: u64,
    /// Whether the folder had no files when it was opened.
    is_new: bool,
    /// Why the blocks that it had then could not be used.
    loss: Option<LossReason>,
    watcher: Option<Arc<dyn BlockWatcher>>,
    phase: watch::Sender<Phase>,
    /// The last run's summary, until the restore takes it.
    saved: Mutex<Option<Summary>>,
    /// The tables of the block shard, while no later incarnation uses the memory.
    stopped_shard: Mutex<Option<Shard>>,
}

impl MemoryFolder {
    /// The folder's absolute path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.inner.files.path
    }

    /// The state that the last run gave to [`crate::CacheHandle::save_memory`], until its blocks are restored.
    #[must_use]
    pub fn saved_state(&self) -> Option<Vec<u8>> {
        Some(self.inner.saved.lock().as_ref()?.node.owner.clone())
    }

    /// Whether no blocks of the last run wait to be restored. Until then, the node stores none.
    #[must_use]
    pub fn is_restored(&self) -> bool {
        self.inner.phase.borrow().is_restored()
    }

    /// Whether blocks can be stored.
    #[must_use]
    pub fn is_in_use(&self) -> bool {
        matches!(*self.inner.phase.borrow(), Phase::InUse(_))
    }

    /// Whether the folder had no files when it was opened.
    #[must_use]
    pub fn is_new(&self) -> bool {
        self.inner.is_new
    }

    /// Whether a file of blocks was deleted while in use. Its blocks can be read, but will not outlast the process.
    #[must_use]
    pub fn is_deleted(&self) -> bool {
        self.is_in_use() && self.inner.parts.iter().any(|part| part.is_deleted())
    }

    pub(crate) fn is_saved(&self) -> bool {
        *self.inner.phase.borrow() == Phase::Saved
    }

    pub(crate) fn loss(&self) -> Option<LossReason> {
        self.inner.loss.clone()
    }

    /// Says what became of the last run's blocks, for operators.
    #[must_use]
    pub fn describe(&self) -> String {
        match self.phase() {
            Phase::Sealed => {
                "waiting for the cluster's list of deletions; no block is stored until then"
                    .to_owned()
            }
            Phase::Restoring => "restoring the blocks".to_owned(),
            Phase::InUse(beginning) => beginning,
            Phase::Saved => "saved for the next start".to_owned(),
            Phase::Released => "freed, because the node has left".to_owned(),
        }
    }

    /// Removes the files of a node that has left. It stores no more blocks, and its next erasure frees all their memory.
    pub fn release(&self) {
        self.inner.phase.send_replace(Phase::Released);
        if let Err(error) = self.inner.files.remove() {
            tracing::error!(code = "memory_folder_unwritable", %error, "the files in cache.memory_path cannot be removed");
        }
    }

    /// Frees the memory of a released folder, as soon as the users of this region are done.
    pub(crate) fn retire(&self, region: &Region) {
        self.inner.parts.iter().for_each(|part| part.release());
        region.retire();
    }

    pub(crate) fn phase(&self) -> Phase {
        self.inner.phase.borrow().clone()
    }

    pub(crate) async fn restored(&self) {
        let mut phase = self.inner.phase.subscribe();
        // The sender lives as long as this handle.
        let _closed = phase.wait_for(Phase::is_restored).await;
    }

    /// The size of each part's mapping, up to which its file can grow.
    pub(crate) fn part_bytes(&self) -> u64 {
        self.inner.parts.first().map_or(0, |part| part.size_bytes())
    }

    /// A region without claims over the memory.
    pub(crate) fn region(&self) -> Region {
        let parts = self
            .inner
            .parts
            .iter()
            .map(|part| -> Arc<dyn Memory> { Arc::<FileMemory>::clone(part) });
        Region::new(parts.collect(), self.inner.page_bytes)
    }

    /// For each part, the number of leading pages that may have been written.
    pub(crate) fn written_pages(&self) -> Vec<u32> {
        let pages = self
            .inner
            .parts
            .iter()
            .map(|part| part.written_bytes() / u64::from(self.inner.page_bytes));
        pages
            .map(|pages| u32::try_from(pages).unwrap_or(u32::MAX))
            .collect()
    }

    /// Maps all pages on other threads, so that requests do not wait for page faults.
    pub(crate) fn touch_all(&self) {
        for part in &self.inner.parts {
            let bytes = part.file_bytes();
            let part = Arc::downgrade(part);
            tokio::task::spawn_blocking(move || {
                for offset in (0..bytes.div_ceil(TOUCH_BYTES)).map(|step| step * TOUCH_BYTES) {
                    let Some(part) = part.upgrade() else { return };
                    part.touch(offset, TOUCH_BYTES.min(bytes - offset));
                }
            });
        }
    }

    /// Removes the seal, and returns the last run's state and blocks; `None` unless the folder is sealed.
    pub(crate) fn begin_restore(&self) -> Option<Result<(NodeState, IndexReader), IndexError>> {
        let summary = self.inner.saved.lock().take()?;
        let open = || {
            self.inner.files.unseal()?;
            let (reader, _) = IndexReader::open(Box::new(self.inner.files.open_index()?))?;
            Ok((summary.node, reader))
        };
        self.advance(&Phase::Sealed, Phase::Restoring).then(open)
    }

    pub(crate) async fn end_restore(&self, next: Phase) {
        // The old index names blocks that may be erased.
        let inner = Arc::clone(&self.inner);
        let clear_index = move || inner.files.reserve_index(inner.index_bytes);
        if self.phase() == Phase::Restoring
            && let Ok(Err(error)) = tokio::task::spawn_blocking(clear_index).await
        {
            tracing::warn!(code = "memory_folder_full", %error, "no space is reserved for the index in cache.memory_path");
        }
        self.advance(&Phase::Restoring, next);
        self.touch_all();
    }

    /// Changes the phase if it is `from`, and returns whether it was.
    fn advance(&self, from: &Phase, to: Phase) -> bool {
        self.inner.phase.send_if_modified(|phase| {
            let is_due = phase == from;
            if is_due {
                *phase = to;
            }
            is_due
        })
    }

    pub(crate) fn set_stopped_shard(&self, shard: Option<Shard>) {
        *self.inner.stopped_shard.lock() = shard;
    }

    /// Seals a folder that is in use, and returns the number of its blocks. It blocks. The caller keeps the block shard from running, and
    /// passes its tables unless it has stopped.
    pub(crate) fn save(
        &self,
        running: Option<&mut Shard>,
        node: NodeState,
        domains: &BTreeMap<ArenaId, DomainTag>,
        clock: &Clock,
    ) -> io::Result<Option<usize>> {
        let phase = self.phase();
        if !matches!(phase, Phase::InUse(_)) {
            return Ok(None);
        }
        let mut stopped = self.inner.stopped_shard.lock();
        let shard = running.or(stopped.as_mut());
        let shard = shard.ok_or_else(|| io::Error::other("the shard did not stop cleanly"))?;
        let blocks = self.write_index(shard, node, domains, clock)?;
        self.advance(&phase, Phase::Saved);
        Ok(Some(blocks))
    }

    fn write_index(
        &self,
        shard: &mut Shard,
        node: NodeState,
        domains: &BTreeMap<ArenaId, DomainTag>,
        clock: &Clock,
    ) -> io::Result<usize> {
        let inner = &*self.inner;
        let summary = Summary {
            page_bytes: inner.page_bytes,
            written_bytes: inner
                .parts
                .iter()
                .map(|part| part.written_bytes())
                .collect(),
            node,
        };
        let file = inner.files.open_index()?;
        let (now, now_unix) = clock.now_and_unix();
        let mut blocks_max = usize::MAX;
        loop {
            let mut output = FileAppender::new(&file, inner.files.page_bytes);
            let mut writer = IndexWriter::begin(&mut output, summary.encode()?)?;
            let mut blocks = 0;
            let written = shard.save(blocks_max, now, |mut block| {
                let Some(domain) = domains.get(&block.listed.arena) else {
                    return Ok(());
                };
                block.is_in_directory = inner
                    .watcher
                    .as_ref()
                    .is_none_or(|it| it.is_listed(&block.listed.key));
                blocks += 1;
                writer.push(&block, *domain, now_unix.0)
            });
            match written.and_then(|()| writer.finish()) {
                Ok(()) => return inner.files.seal().map(|()| blocks),
                Err(error) if is_full(&error) && blocks > 0 => {
                    blocks_max = blocks * 9 / 10;
                    tracing::warn!(
                        code = "memory_folder_full",
                        blocks_max,
                        "cache.memory_path has no space for the whole index; saving the most valuable prompts"
                    );
                }
                Err(error) => return Err(error),
            }
        }
    }
}
