//! The interface to the memory that holds blocks. Host memory is the only real implementation; GPUs are a separate tier.
//!
//! A [`Device`] opens one sparse [`Memory`] for all domains, and only stores and returns bytes. The cache core decides what each page
//! holds, and `Region`'s claims decide who may access it.

mod buffers;
#[cfg(test)]
mod fake;
mod file;
mod host;
mod mapping;
mod region;

#[cfg(test)]
mod conformance;

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use ultrakv_gpu::HostArena;

pub use buffers::{Buffer, BufferPool};
#[cfg(test)]
pub(crate) use fake::FakeDevice;
pub(crate) use file::{FileAppender, FileMemory, allocate};
pub use host::HostDevice;
pub(crate) use region::{Claim, Pages, Region};
pub use ultrakv_gpu::HostChunk;

/// A memory operation on a device failed.
///
/// A reader sees a miss, and a writer a block that was not admitted; operators see the metric.
#[derive(Debug, thiserror::Error)]
pub enum TierError {
    /// The operating system refused an operation.
    #[error("{action} failed: {source}")]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// A range is not inside the memory: a broken invariant of the caller.
    #[error("bytes {offset}..{offset}+{len} are outside a memory region of {size} bytes")]
    OutOfRange {
        /// The offset of the requested range's first byte.
        offset: u64,
        /// The length of the requested range, in bytes.
        len: u64,
        /// The size of the arena's memory, in bytes.
        size: u64,
    },
}

impl TierError {
    /// Returns a stable, machine-readable code.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Io { .. } => "tier_io",
            Self::OutOfRange { .. } => "tier_out_of_range",
        }
    }
}

/// Allocates arena memory. All incarnations of a shard share one device.
pub trait Device: Send + Sync + fmt::Debug {
    /// Returns the tier's name in metrics and responses.
    fn tier(&self) -> &'static str;

    /// Opens a zeroed memory of `size_bytes` bytes that is not resident until it is written.
    ///
    /// # Errors
    /// If the system refuses; the caller treats that as a lack of capacity.
    fn open(&self, label: &str, size_bytes: u64) -> Result<Arc<dyn Memory>, TierError>;
}

/// One arena's bytes. They stay valid until the last [`Arc`] or [`Bytes`] over them is dropped, even if their shard stops.
///
/// There is no locking: a caller must not write or discard bytes that another reads or writes, which `Region` asserts.
pub trait Memory: Send + Sync + fmt::Debug {
    /// Returns the memory's size, most of which may not be resident.
    ///
    /// # Units
    /// Bytes.
    fn size_bytes(&self) -> u64;

    /// The bytes at `offset`, without copying where the device can. Bytes that were never written
    /// read as zero, and may become resident: read only what was written.
    ///
    /// # Errors
    /// Outside the memory.
    fn read(self: Arc<Self>, offset: u64, len: u64) -> Result<Bytes, TierError>;

    /// Copies `bytes` to `offset`.
    ///
    /// # Errors
    /// Outside the memory, or when the device refuses.
    fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), TierError>;

    /// Lets `fill` write to the `len` bytes at `offset`. `fill` returns how many it wrote, from the start. Devices that can hand out their
    /// memory avoid the copy that this default makes.
    fn write_with(
        &self,
        offset: u64,
        len: usize,
        fill: &mut dyn FnMut(&mut [u8]) -> usize,
    ) -> Result<(), TierError> {
        let mut buffer = vec![0; len];
        let written = fill(&mut buffer);
        buffer.truncate(written);
        self.write(offset, &buffer)
    }

    /// Returns mutable access to a byte range, for a GPU to fill. The caller must not use the range in any other way meanwhile.
    ///
    /// # Errors
    /// If the range is outside the memory, or the device cannot expose its memory.
    fn lend(&self, _offset: u64, _len: u64) -> Result<Box<dyn AsMut<[u8]> + Send>, TierError> {
        Err(TierError::Io {
            action: "lending memory",
            source: std::io::ErrorKind::Unsupported.into(),
        })
    }

    /// Makes these bytes resident without changing them, if the device can, so that a later write does not wait for that. Unlike the
    /// other methods, it may overlap with readers and writers.
    fn touch(&self, _offset: u64, _len: u64) {}

    /// Says that all bytes before `end` have been written or soon will be, so that the device may back them with larger pages.
    fn expect_writes(&self, _end: u64) {}

    /// Takes the memory's pages from this NUMA node while it has some, if the device can.
    fn prefer_numa_node(&self, _node: u16) {}

    /// Whether a GPU or a network card has pinned some of the memory, which a discard would undo.
    fn is_pinned(&self) -> bool {
        false
    }

    /// The mapping as devices pin it, if they can.
    fn pins(&self) -> Option<&HostArena> {
        None
    }

    /// Whether a page lies on the NUMA node of the thread that first touches it.
    fn is_placed_by_touch(&self) -> bool {
        false
    }

    /// Releases the memory of these bytes; they read as zero from now on.
    ///
    /// # Errors
    /// Outside the memory, or when the device refuses.
    fn discard(&self, offset: u64, len: u64) -> Result<(), TierError>;

    /// Returns the resident size in bytes.
    ///
    /// # Errors
    /// If the device cannot determine it.
    fn resident_bytes(&self) -> Result<u64, TierError>;
}

/// Checks that the `len` bytes at `offset` lie within a memory of `size` bytes.
fn check_range(offset: u64, len: u64, size: u64) -> Result<(), TierError> {
    match offset.checked_add(len) {
        Some(end) if end <= size => Ok(()),
        _ => Err(TierError::OutOfRange { offset, len, size }),
    }
}
