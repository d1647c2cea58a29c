//! Host memory that the caller names by address, and which of it is pinned.

#![expect(unsafe_code, reason = "the C interface passes raw pointers")]

use std::collections::BTreeMap;
use std::ffi::c_void;
use std::ops::Range;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::{ptr, slice};

use crate::{Result, Status, require};

/// A caller's buffer, which a queued copy may use later.
#[derive(Clone, Copy)]
pub(crate) struct Host {
    pub(crate) address: usize,
    pub(crate) len: usize,
}

impl Host {
    /// Wraps the caller's host buffer of `len` bytes at `address`.
    ///
    /// # Safety
    /// The memory must stay valid, and no other code may access it, until the last use of the result.
    pub(crate) const unsafe fn new(address: usize, len: usize) -> Self {
        Self { address, len }
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        // SAFETY: guaranteed by the caller of `new`.
        unsafe { slice::from_raw_parts(ptr::with_exposed_provenance(self.address), self.len) }
    }

    pub(crate) fn bytes_mut(&mut self) -> &mut [u8] {
        // SAFETY: guaranteed by the caller of `new`; the C interface passes only writable memory as a target.
        unsafe {
            slice::from_raw_parts_mut(ptr::with_exposed_provenance_mut(self.address), self.len)
        }
    }
}

/// The kind of host memory that a copy uses.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    Allocated,
    Registered,
    Pageable,
}

/// The process's pinned ranges: end address and origin, by start address.
static PINNED: Mutex<BTreeMap<usize, (usize, Origin)>> = Mutex::new(BTreeMap::new());

fn pinned() -> MutexGuard<'static, BTreeMap<usize, (usize, Origin)>> {
    PINNED.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Host {
    /// Returns the last pinned range that overlaps this buffer.
    fn overlap(self) -> Option<(Range<usize>, Origin)> {
        let pinned = pinned();
        let (start, (end, origin)) = pinned.range(..self.address + self.len).next_back()?;
        (self.address < *end).then_some((*start..*end, *origin))
    }

    /// Returns the start and length with the start aligned to a page, as system calls require.
    fn pages(self) -> (*mut c_void, usize) {
        // SAFETY: it only reads a value of the process.
        let page = usize::try_from(unsafe { libc::sysconf(libc::_SC_PAGESIZE) }).unwrap_or(4096);
        let before = self.address % page;
        (
            ptr::without_provenance_mut(self.address - before),
            before + self.len,
        )
    }

    pub(crate) fn pin(self, origin: Origin) -> Result {
        require(self.overlap().is_none(), Status::ALREADY_REGISTERED)?;
        let (start, len) = self.pages();
        // SAFETY: it makes the pages resident, as pinning does, and leaves their contents.
        let result = unsafe { libc::madvise(start, len, libc::MADV_POPULATE_WRITE) };
        require(result == 0, Status::INVALID_VALUE)?;
        pinned().insert(self.address, (self.address + self.len, origin));
        Ok(())
    }

    /// Returns where the memory is from. Fails if it is only partly in a pinned range, or has registered pages that were returned
    /// to the kernel, where a GPU would still use the old pages.
    pub(crate) fn origin(self) -> Result<Origin> {
        let Some((range, origin)) = self.overlap() else {
            return Ok(Origin::Pageable);
        };
        require(
            range.start <= self.address && self.address + self.len <= range.end,
            Status::INVALID_VALUE,
        )?;
        if origin == Origin::Registered {
            let (start, len) = self.pages();
            let mut resident = vec![1; len.div_ceil(4096)];
            // SAFETY: the vector has a byte for each page.
            let result = unsafe { libc::mincore(start, len, resident.as_mut_ptr()) };
            if result != 0 || resident.iter().any(|page| page & 1 == 0) {
                return Err(Status::ILLEGAL_ADDRESS.because("registered memory was released"));
            }
        }
        Ok(origin)
    }
}

pub(crate) fn unpin(address: usize) -> Result {
    pinned()
        .remove(&address)
        .map(drop)
        .ok_or(Status::INVALID_VALUE)
}
