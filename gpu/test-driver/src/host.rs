//! Host memory that the caller names by address.

#![expect(unsafe_code, reason = "the C interface passes raw pointers")]

use std::{ptr, slice};

/// A caller's buffer, which a queued copy may use later.
#[derive(Clone, Copy)]
pub(crate) struct Host {
    pub(crate) address: usize,
    pub(crate) len: usize,
}

impl Host {
    /// # Safety
    /// The memory must stay valid, and be left alone by others, until the last use of the result.
    pub(crate) const unsafe fn new(address: usize, len: usize) -> Self {
        Self { address, len }
    }

    pub(crate) fn bytes(&self) -> &[u8] {
        // SAFETY: promised to `new`.
        unsafe { slice::from_raw_parts(ptr::with_exposed_provenance(self.address), self.len) }
    }

    pub(crate) fn bytes_mut(&mut self) -> &mut [u8] {
        // SAFETY: promised to `new`; the C interface passes only writable memory as a target.
        unsafe {
            slice::from_raw_parts_mut(ptr::with_exposed_provenance_mut(self.address), self.len)
        }
    }
}
