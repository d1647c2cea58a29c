//! A copy-on-write snapshot of the directory at one log position, taken while further batches are applied.
//!
//! The snapshot reader visits the partitions in order and copies each under its read lock. Before the writer changes a partition
//! that has not been read yet, it saves a copy for the reader. Each partition is therefore copied once, and neither side waits
//! longer than one partition's copy takes.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;

use super::Directory;
use super::key::DirectoryKey;
use super::partition::Partition;
use super::snapshot::{ChunkWriter, encode_head, encode_rows};

/// Partition copies saved for the snapshot reader.
#[derive(Debug, Default)]
pub(super) struct Frozen {
    state: Mutex<Progress>,
}

#[derive(Debug, Default)]
struct Progress {
    /// The first slot that the snapshot reader has not taken.
    next: u16,
    saved: BTreeMap<u16, Partition>,
}

impl Frozen {
    /// Called by the writer before it changes a partition.
    pub(super) fn save(&self, slot: u16, partition: &Partition) {
        let mut progress = self.state.lock();
        if slot >= progress.next {
            progress
                .saved
                .entry(slot)
                .or_insert_with(|| partition.clone());
        }
    }

    fn take(&self, slot: u16, partition: &Partition) -> Partition {
        let mut progress = self.state.lock();
        progress.next = slot + 1;
        progress
            .saved
            .remove(&slot)
            .unwrap_or_else(|| partition.clone())
    }
}

/// A snapshot is already in progress. Only one runs at a time, so that at most one copy of the rows exists.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a directory snapshot is already in progress")]
pub struct FreezeBusy;

impl FreezeBusy {
    /// A stable name for logs and metrics.
    #[must_use]
    pub const fn code(self) -> &'static str {
        "directory_freeze_busy"
    }
}

/// A snapshot in progress, which yields chunks to send or store in order. Dropping it stops the copying.
#[derive(Debug)]
pub struct Freeze {
    directory: Arc<Directory>,
    frozen: Arc<Frozen>,
    head: Option<Vec<u8>>,
    chunks: ChunkWriter,
    slot: u16,
    /// The partition that the snapshot is encoding, and the key at which to continue.
    partition: Option<(Partition, DirectoryKey)>,
    done: bool,
}

impl Directory {
    /// Freezes the directory as the last batch left it.
    ///
    /// # Errors
    /// [`FreezeBusy`] while another freeze is not dropped.
    pub fn freeze(self: &Arc<Self>) -> Result<Freeze, FreezeBusy> {
        let mut writer = self.writer.lock();
        if writer.frozen.is_some() {
            return Err(FreezeBusy);
        }
        let frozen = Arc::new(Frozen::default());
        writer.frozen = Some(Arc::clone(&frozen));
        let head = encode_head(&writer, &self.incarnations.read());
        Ok(Freeze {
            directory: Arc::clone(self),
            frozen,
            head: Some(head),
            chunks: ChunkWriter::default(),
            slot: 0,
            partition: None,
            done: false,
        })
    }

    /// A digest of everything that replicas must agree on. Batches wait meanwhile (about 50 ms a million records): it
    /// is for tests and for comparing replicas now and then.
    #[must_use]
    pub fn digest(&self) -> u128 {
        let writer = self.writer.lock();
        let mut hash = xxhash_rust::xxh3::Xxh3::new();
        hash.update(&encode_head(&writer, &self.incarnations.read()));
        let mut bytes = Vec::new();
        for (slot, cell) in (0..).zip(self.cells.iter()) {
            let mut from = Some(DirectoryKey::default());
            while let Some(key) = from {
                bytes.clear();
                (_, from) = encode_rows(slot, &cell.partition.read(), key, &mut bytes);
                hash.update(&bytes);
            }
        }
        hash.digest128()
    }
}

impl Freeze {
    /// The snapshot's next chunk, at most [`super::SNAPSHOT_CHUNK_BYTES_MAX`] long; `None` after the last.
    pub fn next_chunk(&mut self) -> Option<Vec<u8>> {
        if let Some(head) = self.head.take() {
            return Some(self.chunks.head(&head));
        }
        let mut body = Vec::new();
        let mut rows = 0;
        while !ChunkWriter::is_full(&body)
            && let Some(added) = self.next_rows(&mut body)
        {
            rows += added;
        }
        if rows > 0 {
            return Some(self.chunks.rows(&body, rows));
        }
        if self.done {
            return None;
        }
        self.done = true;
        Some(self.chunks.end())
    }

    /// Appends rows of one partition and returns their number, or `None` if no partitions remain.
    fn next_rows(&mut self, body: &mut Vec<u8>) -> Option<u32> {
        let (partition, from) = match self.partition.take() {
            Some(current) => current,
            None => {
                let cell = self.directory.cell(self.slot)?;
                (
                    self.frozen.take(self.slot, &cell.read()),
                    DirectoryKey::default(),
                )
            }
        };
        let (rows, next) = encode_rows(self.slot, &partition, from, body);
        match next {
            Some(next) => self.partition = Some((partition, next)),
            None => self.slot += 1,
        }
        Some(rows)
    }
}

impl Drop for Freeze {
    fn drop(&mut self) {
        self.directory.writer.lock().frozen = None;
    }
}
