//! Host memory in a file on tmpfs or hugetlbfs, which outlasts the process.
//!
//! A page that such a file system cannot provide at its first use ends the process with `SIGBUS`. So all pages are allocated before any
//! is used, and a discard only clears them.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use rustix::fs::{FallocateFlags, fallocate};
use ultrakv_base::to_u64;
use ultrakv_gpu::HostArena;

use super::mapping::{MappedSlice, Mapping};
use super::{Memory, TierError};

/// A signal undoes an allocation, so each is small.
const ALLOCATE_BYTES: u64 = 64 << 20;
/// The unit of a file's count of blocks.
const STAT_BLOCK_BYTES: u64 = 512;

/// Allocates these bytes of a file, and extends it if necessary.
pub(crate) fn allocate(file: &File, mut bytes: Range<u64>) -> io::Result<()> {
    while !bytes.is_empty() {
        let len = ALLOCATE_BYTES.min(bytes.end - bytes.start);
        rustix::io::retry_on_intr(|| fallocate(file, FallocateFlags::empty(), bytes.start, len))?;
        bytes.start += len;
    }
    Ok(())
}

#[derive(Debug)]
pub(crate) struct FileMemory {
    file: File,
    mapping: Arc<Mapping>,
    /// The bytes from here on are zero.
    written_bytes: AtomicU64,
    /// Set once nothing will be written any more, so that discarded pages can be freed.
    is_released: AtomicBool,
    pins: HostArena,
}

impl FileMemory {
    /// Gives a file this size and maps it. New pages come from the NUMA node, if possible. After an error, it is no larger than before.
    pub(crate) fn open(
        file: File,
        size_bytes: u64,
        written_bytes: u64,
        numa_node: Option<u16>,
    ) -> io::Result<Self> {
        let former_bytes = file.metadata()?.len();
        let mapping = match map_whole(&file, size_bytes, numa_node) {
            Ok(mapping) => Arc::new(mapping),
            Err(error) => return file.set_len(former_bytes).and(Err(error)),
        };
        let pinned = Arc::clone(&mapping);
        let may_pin = move |_| {
            let _mapping = &pinned;
            true
        };
        Ok(Self {
            file,
            pins: HostArena::new(mapping.addresses(), may_pin),
            mapping,
            written_bytes: written_bytes.into(),
            is_released: false.into(),
        })
    }

    pub(crate) fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Relaxed)
    }

    /// Has discards free their pages from now on. The caller must not begin another write.
    pub(crate) fn release(&self) {
        self.is_released.store(true, Ordering::SeqCst);
    }
}

fn map_whole(file: &File, size_bytes: u64, numa_node: Option<u16>) -> io::Result<Mapping> {
    file.set_len(size_bytes)?;
    let mapping = Mapping::of_file(file, 0, size_bytes)?;
    if file.metadata()?.blocks() * STAT_BLOCK_BYTES >= size_bytes {
        return Ok(mapping);
    }
    if let Some(node) = numa_node {
        match mapping.prefer_numa_node(node) {
            // hugetlbfs follows a mapping's policy only for pages that are allocated through it.
            Ok(()) => _ = mapping.populate(0..mapping.addresses().len()),
            Err(error) => {
                tracing::warn!(node, %error, "memory is not placed beside its GPUs; that needs CAP_SYS_NICE in a container")
            }
        }
    }
    allocate(file, 0..size_bytes)?;
    Ok(mapping)
}

impl Memory for FileMemory {
    fn size_bytes(&self) -> u64 {
        self.mapping.size_bytes()
    }

    fn read(self: Arc<Self>, offset: u64, len: u64) -> Result<Bytes, TierError> {
        MappedSlice::new(Arc::clone(&self.mapping), offset, len).map(Bytes::from_owner)
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), TierError> {
        self.mapping.write(offset, bytes)
    }

    fn write_with(
        &self,
        offset: u64,
        len: usize,
        fill: &mut dyn FnMut(&mut [u8]) -> usize,
    ) -> Result<(), TierError> {
        let range = self.mapping.range(offset, to_u64(len))?;
        self.mapping.write_with(range, fill);
        Ok(())
    }

    fn lend(&self, offset: u64, len: u64) -> Result<Box<dyn AsMut<[u8]> + Send>, TierError> {
        Ok(Box::new(MappedSlice::new(
            Arc::clone(&self.mapping),
            offset,
            len,
        )?))
    }

    fn touch(&self, offset: u64, len: u64) {
        if let Ok(range) = self.mapping.range(offset, len)
            && !self.is_released.load(Ordering::SeqCst)
        {
            self.mapping.populate(range);
        }
    }

    fn expect_writes(&self, end: u64) {
        self.written_bytes.fetch_max(end, Ordering::Relaxed);
    }

    fn pins(&self) -> Option<&HostArena> {
        Some(&self.pins)
    }

    fn discard(&self, offset: u64, len: u64) -> Result<(), TierError> {
        let range = self.mapping.range(offset, len)?;
        if self.is_released.load(Ordering::SeqCst) {
            let freed = fallocate(
                &self.file,
                FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE,
                offset,
                len,
            );
            self.pins.released(range);
            return freed.map_err(|error| TierError::Io {
                action: "freeing memory",
                source: error.into(),
            });
        }
        self.mapping.write_with(range, |bytes| {
            bytes.fill(0);
            bytes.len()
        });
        Ok(())
    }

    fn resident_bytes(&self) -> Result<u64, TierError> {
        let metadata = self.file.metadata().map_err(|source| TierError::Io {
            action: "fstat",
            source,
        })?;
        Ok(metadata.blocks() * STAT_BLOCK_BYTES)
    }
}

/// Writes a file from its start through mappings, because hugetlbfs has no `write`.
pub(crate) struct FileAppender<'a> {
    file: &'a File,
    /// The page size of the file system.
    page_bytes: u64,
    offset: u64,
}

impl<'a> FileAppender<'a> {
    pub(crate) const fn new(file: &'a File, page_bytes: u64) -> Self {
        Self {
            file,
            page_bytes,
            offset: 0,
        }
    }
}

impl io::Write for FileAppender<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let end = self.offset + u64::try_from(bytes.len()).map_err(io::Error::other)?;
        let pages =
            self.offset - self.offset % self.page_bytes..end.next_multiple_of(self.page_bytes);
        allocate(self.file, pages.clone())?;
        let mapping = Mapping::of_file(self.file, pages.start, pages.end - pages.start)?;
        mapping
            .write(self.offset - pages.start, bytes)
            .map_err(io::Error::other)?;
        self.offset = end;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
