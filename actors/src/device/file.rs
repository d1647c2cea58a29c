//! Host memory in a file on tmpfs or hugetlbfs, which outlasts the process.
//!
//! A page that such a file system cannot provide at its first use ends the process with `SIGBUS`. So all pages of the file are
//! allocated, and a discard only clears them. The mapping may be longer than the file, which can then grow.

use std::fs::File;
use std::io;
use std::ops::Range;
use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use bytes::Bytes;
use rustix::fs::{FallocateFlags, fallocate};
use ultrakv_base::{to_u64, to_usize};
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
    /// The file's length. The bytes from here on must not be used.
    file_bytes: Arc<AtomicU64>,
    /// Whether the mapping has a NUMA policy.
    is_placed: bool,
    /// The bytes from here on are zero.
    written_bytes: AtomicU64,
    /// Set once nothing will be written any more, so that discarded pages can be freed.
    is_released: AtomicBool,
    pins: HostArena,
}

impl FileMemory {
    /// Maps the first `size_bytes` of a file, which keeps its length. New pages come from the NUMA node, if possible.
    pub(crate) fn open(
        file: File,
        size_bytes: u64,
        written_bytes: u64,
        numa_node: Option<u16>,
    ) -> io::Result<Self> {
        let metadata = file.metadata()?;
        let mapping = Arc::new(Mapping::of_file(&file, 0, size_bytes)?);
        // On hugetlbfs, a mapping extends its file.
        file.set_len(metadata.len())?;
        let file_bytes = Arc::new(AtomicU64::new(metadata.len()));
        let pinned = (Arc::clone(&mapping), Arc::clone(&file_bytes));
        let may_pin = move |bytes: Range<usize>| {
            let (_mapping, file_bytes) = &pinned;
            to_u64(bytes.end) <= file_bytes.load(Ordering::SeqCst)
        };
        let memory = Self {
            file,
            pins: HostArena::new(mapping.addresses(), may_pin),
            is_placed: numa_node.is_some_and(|node| place(&mapping, node)),
            mapping,
            file_bytes,
            written_bytes: written_bytes.into(),
            is_released: false.into(),
        };
        let has_holes = metadata.blocks() * STAT_BLOCK_BYTES < metadata.len();
        if has_holes {
            memory.allocate(0..metadata.len())?;
        }
        Ok(memory)
    }

    pub(crate) fn file_bytes(&self) -> u64 {
        self.file_bytes.load(Ordering::SeqCst)
    }

    /// Gives the file this length, within the mapping. No page beyond it may be in use. After an error, the file is no larger than before.
    pub(crate) fn resize(&self, bytes: u64) -> io::Result<()> {
        let former = self.file_bytes();
        if bytes < former {
            self.file.set_len(bytes)?;
            self.file_bytes.store(bytes, Ordering::SeqCst);
            self.written_bytes.fetch_min(bytes, Ordering::Relaxed);
            self.pins.released(to_usize(bytes)..to_usize(former));
        } else if bytes > former {
            self.file.set_len(bytes)?;
            if let Err(error) = self.allocate(former..bytes) {
                self.file.set_len(former)?;
                return Err(error);
            }
            self.file_bytes.store(bytes, Ordering::SeqCst);
        }
        Ok(())
    }

    fn allocate(&self, bytes: Range<u64>) -> io::Result<()> {
        if self.is_placed {
            // hugetlbfs follows a mapping's policy only for pages that are allocated through it.
            self.touch(bytes.start, bytes.end - bytes.start);
        }
        allocate(&self.file, bytes)
    }

    /// Whether the file has been removed from its folder.
    pub(crate) fn is_deleted(&self) -> bool {
        self.file.metadata().is_ok_and(|it| it.nlink() == 0)
    }

    pub(crate) fn written_bytes(&self) -> u64 {
        self.written_bytes.load(Ordering::Relaxed)
    }

    /// Has discards free their pages from now on. The caller must not begin another write.
    pub(crate) fn release(&self) {
        self.is_released.store(true, Ordering::SeqCst);
    }
}

/// Has a mapping take its pages from a NUMA node, and returns whether the kernel agreed.
fn place(mapping: &Mapping, node: u16) -> bool {
    let placed = mapping.prefer_numa_node(node);
    if let Err(error) = &placed {
        tracing::warn!(
            code = "numa_unavailable", node, %error,
            "memory is not placed beside its GPUs; that needs CAP_SYS_NICE in a container"
        );
    }
    placed.is_ok()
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
