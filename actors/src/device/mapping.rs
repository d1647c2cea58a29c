//! A read-write mapping that no other process uses. This is the crate's only unsafe module.
//!
//! Callers must keep readers and writers of a range apart; [`super::Region`] does that.

#![expect(
    unsafe_code,
    reason = "bytes of a mapping that threads share are reachable through raw pointers only"
)]

use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::Arc;

use memmap2::{Advice, MmapOptions, MmapRaw, UncheckedAdvice};
use rustix::fs::MemfdFlags;
use ultrakv_base::{to_u64, to_usize};

use super::{TierError, check_range};

/// The size of a transparent huge page, which replaces one page of 8-byte table entries: 2 MiB with pages of 4 KiB, and 512 MiB with
/// pages of 64 KiB.
pub(super) fn huge_page_bytes() -> usize {
    let page_bytes = system_page_bytes();
    page_bytes / 8 * page_bytes
}

/// The size of the operating system's pages.
pub(super) fn system_page_bytes() -> usize {
    // SAFETY: it only reads a value of the process.
    let bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
    usize::try_from(bytes).unwrap_or(4 << 10)
}

/// A memory mapping of a fixed size.
#[derive(Debug)]
pub(super) struct Mapping {
    map: MmapRaw,
    /// The offset in `map` at which the usable memory begins.
    start: usize,
    size_bytes: u64,
    is_file: bool,
}

impl Mapping {
    /// Creates a mapping: anonymous, or of a memfd under strict overcommit, where the kernel would charge all of an anonymous mapping and
    /// refuse it. It charges a memfd by the page. The mapping is aligned to a huge page if one fits, and takes no memory until it is
    /// written.
    pub(super) fn new(size_bytes: u64) -> io::Result<Self> {
        let policy = std::fs::read("/proc/sys/vm/overcommit_memory");
        Self::with_backing(size_bytes, policy.is_ok_and(|it| it.starts_with(b"2")))
    }

    fn with_backing(size_bytes: u64, is_file: bool) -> io::Result<Self> {
        let len = usize::try_from(size_bytes).map_err(io::Error::other)?;
        let alignment = if len < huge_page_bytes() {
            system_page_bytes()
        } else {
            huge_page_bytes()
        };
        let len = len.saturating_add(alignment);
        let mut options = MmapOptions::new();
        let options = options.len(len).no_reserve_swap();
        let map = if is_file {
            let file = rustix::fs::memfd_create("ultrakv-arena", MemfdFlags::CLOEXEC)?;
            rustix::fs::ftruncate(&file, to_u64(len))?;
            options.map_raw(&file)?
        } else {
            MmapRaw::from(options.map_anon()?)
        };
        // Cached prompts do not belong in a core dump.
        map.advise(Advice::DontDump)?;
        let address = map.as_ptr().addr();
        Ok(Self {
            start: address.next_multiple_of(alignment) - address,
            map,
            size_bytes,
            is_file,
        })
    }

    /// Maps a range of a file that only this process uses. On hugetlbfs, it must consist of whole pages.
    pub(super) fn of_file(file: &File, offset: u64, size_bytes: u64) -> io::Result<Self> {
        let len = usize::try_from(size_bytes).map_err(io::Error::other)?;
        let map = MmapOptions::new().offset(offset).len(len).map_raw(file)?;
        map.advise(Advice::DontDump)?;
        Ok(Self {
            map,
            start: 0,
            size_bytes,
            is_file: true,
        })
    }

    pub(super) fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    pub(super) fn addresses(&self) -> Range<usize> {
        let start = self.map.as_ptr().addr() + self.start;
        start
            ..start
                + usize::try_from(self.size_bytes)
                    .unwrap_or_else(|_| unreachable!("these bytes are mapped"))
    }

    /// Enables or disables huge pages for a range; existing ones stay. Returns whether the memory supports them.
    pub(super) fn advise_huge(&self, range: Range<usize>, huge: bool) -> bool {
        let advice = if huge && !self.is_file {
            Advice::HugePage
        } else {
            Advice::NoHugePage
        };
        let advised = self
            .map
            .advise_range(advice, self.start + range.start, range.len());
        advised.is_ok() && !self.is_file
    }

    /// Has the kernel take the mapping's pages from this NUMA node while it has some.
    pub(super) fn prefer_numa_node(&self, node: u16) -> io::Result<()> {
        let mut mask = vec![0_u64; usize::from(node / 64)];
        mask.push(1 << (node % 64));
        let start = self.map.as_ptr();
        let len = self.map.len();
        // The kernel ignores the last bit of the given mask length.
        let mode = libc::c_long::from(libc::MPOL_PREFERRED);
        let bits = mask.len() * 64 + 1;
        // SAFETY: the mask has these bits, and a policy changes no byte of the mapping.
        match unsafe {
            libc::syscall(
                libc::SYS_mbind,
                start,
                len,
                mode,
                mask.as_ptr(),
                bits,
                0_usize,
            )
        } {
            0 => Ok(()),
            _ => Err(io::Error::last_os_error()),
        }
    }

    /// Makes a [checked](Self::range) range resident, and returns whether the kernel did so. That needs Linux 5.14.
    pub(super) fn populate(&self, range: Range<usize>) -> bool {
        let offset = self.start + range.start;
        let advice = Advice::PopulateWrite;
        self.map.advise_range(advice, offset, range.len()).is_ok()
    }

    /// Returns whole system pages of a [checked](Self::range) range to the kernel. The caller holds the only claim on them.
    pub(super) fn release(&self, range: Range<usize>) -> io::Result<()> {
        let advice = if self.is_file {
            UncheckedAdvice::Remove
        } else {
            UncheckedAdvice::DontNeed
        };
        let offset = self.start + range.start;
        // SAFETY: the range is inside the mapping, and no slice over it exists that could see it turn to zeros.
        unsafe { self.map.unchecked_advise_range(advice, offset, range.len()) }
    }

    /// Lends a [checked](Self::range) range to `fill`. The caller holds the only claim on it.
    pub(super) fn write_with(
        &self,
        range: Range<usize>,
        fill: impl FnOnce(&mut [u8]) -> usize,
    ) -> usize {
        let to = self.map.as_mut_ptr().wrapping_add(self.start + range.start);
        // SAFETY: the whole range is mapped and initialised (fresh pages read as zero). The caller holds the only claim on it, so
        // no other slice over it exists.
        fill(unsafe { std::slice::from_raw_parts_mut(to, range.len()) })
    }

    /// Copies `bytes` to `offset`. The caller holds the only claim on that range.
    pub(super) fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), TierError> {
        let range = self.range(offset, to_u64(bytes.len()))?;
        self.write_with(range, |pages| {
            pages.copy_from_slice(bytes);
            bytes.len()
        });
        Ok(())
    }

    /// Returns the range of the `len` bytes at `offset`, if they are inside the mapping.
    pub(super) fn range(&self, offset: u64, len: u64) -> Result<Range<usize>, TierError> {
        check_range(offset, len, self.size_bytes)?;
        // The size is a `usize`.
        Ok(to_usize(offset)..to_usize(offset + len))
    }
}

/// Bytes of a mapping that keep the whole mapping alive; an owner for [`bytes::Bytes`].
pub(super) struct MappedSlice {
    mapping: Arc<Mapping>,
    range: Range<usize>,
}

impl MappedSlice {
    /// Creates a slice of the mapping's bytes at `offset`. The caller's claim keeps writers away while they are used.
    pub(super) fn new(mapping: Arc<Mapping>, offset: u64, len: u64) -> Result<Self, TierError> {
        let range = mapping.range(offset, len)?;
        Ok(Self { mapping, range })
    }
}

impl AsRef<[u8]> for MappedSlice {
    fn as_ref(&self) -> &[u8] {
        let Mapping { map, start, .. } = &*self.mapping;
        let from = map.as_ptr().wrapping_add(start + self.range.start);
        // SAFETY: the range was checked when `self` was made, and `self` keeps the mapping alive, so every byte is mapped and
        // initialised. It is not written meanwhile: claims admit either readers or one writer, and only committed pages are read.
        unsafe { std::slice::from_raw_parts(from, self.range.len()) }
    }
}

impl AsMut<[u8]> for MappedSlice {
    fn as_mut(&mut self) -> &mut [u8] {
        let Mapping { map, start, .. } = &*self.mapping;
        let to = map.as_mut_ptr().wrapping_add(start + self.range.start);
        // SAFETY: as for reading. Only a writer, whose claim excludes all others, is given a slice that it can change.
        unsafe { std::slice::from_raw_parts_mut(to, self.range.len()) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn released_pages_read_as_zero_with_either_backing() {
        for is_file in [false, true] {
            let mapping = Arc::new(Mapping::with_backing(1 << 20, is_file).unwrap());
            let page = system_page_bytes();
            mapping.write_with(0..2 * page, |bytes| {
                bytes.fill(7);
                bytes.len()
            });
            mapping.release(0..page).unwrap();
            let slice = MappedSlice::new(mapping, 0, 1 << 20).unwrap();
            assert_eq!(slice.as_ref()[page - 1..=page], [0, 7]);
        }
    }
}
