//! The host memory device: one sparse anonymous mapping per arena, with huge pages where they cannot outgrow the budget.
//!
//! A huge page is several times faster to touch first and to copy, but becomes resident as a whole. An arena fills from its start,
//! so only the huge page at the end of what was written is partly unused. Huge pages are therefore requested only ahead of that
//! point: among discarded pages, the kernel would fill the holes again. A chunk that is pinned has no holes, and gets them again.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use ultrakv_base::{to_u64, to_usize};
use ultrakv_gpu::HostArena;

use super::mapping::{MappedSlice, Mapping, huge_page_bytes, system_page_bytes};
use super::{Device, Memory, TierError};
use crate::plan::GROWTH_MAX;

/// Among this many huge pages at an arena's start, only one that will be filled is requested. So the unused part of a huge page is at most
/// a sixteenth of the arena.
const HUGE_PAGES_ON_DEMAND: usize = 16;

/// A device backed by host memory.
#[derive(Clone, Copy, Debug)]
pub struct HostDevice {
    page_bytes: u32,
}

impl HostDevice {
    /// A device for arenas that are cut into pages of this size.
    #[must_use]
    pub const fn new(page_bytes: u32) -> Self {
        Self { page_bytes }
    }
}

impl Device for HostDevice {
    fn tier(&self) -> &'static str {
        "host"
    }

    fn open(&self, _label: &str, size_bytes: u64) -> Result<Arc<dyn Memory>, TierError> {
        let mapping = Mapping::new(size_bytes).map_err(|source| io("mmap", source))?;
        let all = mapping.range(0, size_bytes)?;
        // An arena that fills the budget alone must not exceed it by the rest of a huge page.
        let budget = mapping.range(0, size_bytes / GROWTH_MAX)?.end;
        let huge_bytes = huge_page_bytes();
        let is_paged_huge = to_usize(self.page_bytes).is_multiple_of(huge_bytes);
        let first = if is_paged_huge {
            0
        } else {
            HUGE_PAGES_ON_DEMAND * huge_bytes
        };
        let mut huge = first..budget - budget % huge_bytes;
        // Some kernels use huge pages by default.
        mapping.advise_huge(all, false);
        if huge.is_empty() || !mapping.advise_huge(huge.clone(), true) {
            huge = 0..0;
        }
        let mapping = Arc::new(mapping);
        let page_bytes = system_page_bytes();
        let residency = Arc::new(Mutex::new(Residency {
            huge,
            ..Residency::default()
        }));
        let shared = (Arc::clone(&mapping), Arc::clone(&residency));
        let may_pin = move |bytes: Range<usize>| {
            let (mapping, residency) = &shared;
            mapping.advise_huge(bytes.clone(), true);
            residency.lock().pin(&bytes, page_bytes);
            true
        };
        Ok(Arc::new(HostMemory {
            pins: HostArena::new(mapping.addresses(), may_pin),
            mapping,
            page_bytes,
            huge_bytes,
            residency,
        }))
    }
}

#[derive(Debug)]
struct HostMemory {
    mapping: Arc<Mapping>,
    /// The operating system's page size.
    page_bytes: usize,
    huge_bytes: usize,
    residency: Arc<Mutex<Residency>>,
    pins: HostArena,
}

/// Tracks which system pages are resident. Querying the kernel would take time proportional to the arena's size.
#[derive(Debug, Default)]
struct Residency {
    /// One residency bit for each system page, up to the last that was written.
    bits: Vec<u64>,
    pages: u64,
    /// The range of the arena's bytes that get huge pages when they are first written.
    huge: Range<usize>,
    /// The bytes before this one get huge pages too, although they are within [`HUGE_PAGES_ON_DEMAND`].
    expected: usize,
    /// Where the last huge page that was written ends.
    huge_written: usize,
    /// Whether pages were ever discarded.
    has_discarded: bool,
    /// Set if the kernel refused a NUMA policy, as in most containers. A page then lies with the thread that first touches it, which
    /// should be its GPU's.
    is_placed_by_touch: bool,
}

impl Residency {
    /// Counts a chunk that is to be pinned as resident.
    fn pin(&mut self, bytes: &Range<usize>, page_bytes: usize) {
        self.huge_written = self.huge_written.max(bytes.end.min(self.huge.end));
        self.set(
            bytes.start / page_bytes..bytes.end.div_ceil(page_bytes),
            true,
        );
    }

    fn set(&mut self, mut pages: Range<usize>, is_resident: bool) {
        if is_resident && self.bits.len() < pages.end.div_ceil(64) {
            self.bits.resize(pages.end.div_ceil(64), 0);
        }
        while !pages.is_empty()
            && let Some(word) = self.bits.get_mut(pages.start / 64)
        {
            let first = pages.start % 64;
            let count = pages.len().min(64 - pages.start % 64);
            let mask = u64::MAX >> (64 - count) << first;
            self.pages -= u64::from(word.count_ones());
            *word = if is_resident {
                *word | mask
            } else {
                *word & !mask
            };
            self.pages += u64::from(word.count_ones());
            pages.start += count;
        }
    }
}

impl HostMemory {
    fn mark_written(&self, mut range: Range<usize>) {
        let mut residency = self.residency.lock();
        let is_huge = |at: usize| at < residency.expected || residency.huge.contains(&at);
        if is_huge(range.start) {
            range.start -= range.start % self.huge_bytes;
        }
        if is_huge(range.end - 1) {
            range.end = range.end.next_multiple_of(self.huge_bytes);
        }
        residency.huge_written = residency
            .huge_written
            .max(range.end.min(residency.huge.end));
        residency.set(
            range.start / self.page_bytes..range.end.div_ceil(self.page_bytes),
            true,
        );
    }

    fn zero(&self, range: Range<usize>) {
        self.mapping.write_with(range, |bytes| {
            // Zero bytes are skipped, so that a non-resident page stays non-resident.
            bytes
                .iter_mut()
                .filter(|byte| **byte != 0)
                .for_each(|byte| *byte = 0);
            0
        });
    }
}

impl Memory for HostMemory {
    fn size_bytes(&self) -> u64 {
        self.mapping.size_bytes()
    }

    fn read(self: Arc<Self>, offset: u64, len: u64) -> Result<Bytes, TierError> {
        let slice = MappedSlice::new(Arc::clone(&self.mapping), offset, len)?;
        Ok(Bytes::from_owner(slice))
    }

    fn write(&self, offset: u64, bytes: &[u8]) -> Result<(), TierError> {
        self.write_with(offset, bytes.len(), &mut |pages| {
            pages.copy_from_slice(bytes);
            bytes.len()
        })
    }

    fn write_with(
        &self,
        offset: u64,
        len: usize,
        fill: &mut dyn FnMut(&mut [u8]) -> usize,
    ) -> Result<(), TierError> {
        let range = self.mapping.range(offset, to_u64(len))?;
        let written = self.mapping.write_with(range.clone(), fill).min(len);
        if written > 0 {
            self.mark_written(range.start..range.start + written);
        }
        Ok(())
    }

    fn lend(&self, offset: u64, len: u64) -> Result<Box<dyn AsMut<[u8]> + Send>, TierError> {
        let range = self.mapping.range(offset, len)?;
        if !range.is_empty() {
            self.mark_written(range);
        }
        Ok(Box::new(MappedSlice::new(
            Arc::clone(&self.mapping),
            offset,
            len,
        )?))
    }

    fn touch(&self, offset: u64, len: u64) {
        if let Ok(range) = self.mapping.range(offset, len)
            && !range.is_empty()
            && !self.residency.lock().is_placed_by_touch
            && self.mapping.populate(range.clone())
        {
            self.mark_written(range);
        }
    }

    fn prefer_numa_node(&self, node: u16) {
        if let Err(error) = self.mapping.prefer_numa_node(node) {
            tracing::info!(node, %error, "pages are placed by first touch; a NUMA policy needs CAP_SYS_NICE in a container");
            self.residency.lock().is_placed_by_touch = true;
        }
    }

    fn expect_writes(&self, end: u64) {
        let mut residency = self.residency.lock();
        let end = to_usize(end).min(residency.huge.start);
        let whole = residency.expected..end - end % self.huge_bytes;
        if !whole.is_empty() && !residency.has_discarded {
            residency.expected = whole.end;
            self.mapping.advise_huge(whole, true);
        }
    }

    fn is_pinned(&self) -> bool {
        self.pins.is_pinned()
    }

    fn pins(&self) -> Option<&HostArena> {
        Some(&self.pins)
    }

    fn is_placed_by_touch(&self) -> bool {
        self.residency.lock().is_placed_by_touch
    }

    fn discard(&self, offset: u64, len: u64) -> Result<(), TierError> {
        let range = self.mapping.range(offset, len)?;
        let first = range.start.next_multiple_of(self.page_bytes).min(range.end);
        let end = (range.end - range.end % self.page_bytes).max(first);
        self.zero(range.start..first);
        self.zero(end..range.end);
        if first == end {
            return Ok(());
        }
        let mut residency = self.residency.lock();
        if let expected @ 1.. = std::mem::take(&mut residency.expected) {
            self.mapping.advise_huge(0..expected, false);
        }
        let written = residency.huge.start..residency.huge_written;
        if !written.is_empty() {
            self.mapping.advise_huge(written.clone(), false);
            residency.huge.start = written.end;
        }
        residency.set(first / self.page_bytes..end / self.page_bytes, false);
        residency.has_discarded = true;
        drop(residency);
        let released = self.mapping.release(first..end);
        self.pins.released(first..end);
        released.map_err(|source| io("madvise", source))
    }

    fn resident_bytes(&self) -> Result<u64, TierError> {
        Ok(self.residency.lock().pages * to_u64(self.page_bytes))
    }
}

const fn io(action: &'static str, source: std::io::Error) -> TierError {
    TierError::Io { action, source }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_huge_page_counts_as_a_whole_only_when_it_is_first_written() {
        let memory = HostDevice::new(1 << 10).open("test", 128 * MIB).unwrap();
        memory.write(0, &[1]).unwrap();
        let page = memory.resident_bytes().unwrap();
        memory.write(40 * MIB + 5, &[1]).unwrap();
        let has_huge_pages = std::path::Path::new("/sys/kernel/mm/transparent_hugepage").exists();
        let huge = if has_huge_pages { 2 * MIB } else { page };
        assert_eq!(memory.resident_bytes().unwrap(), page + huge);
        memory.discard(40 * MIB, 2 * MIB).unwrap();
        memory.write(40 * MIB + 5, &[1]).unwrap();
        // Beyond the budget that the arena was made for.
        memory.write(64 * MIB, &[1]).unwrap();
        assert_eq!(memory.resident_bytes().unwrap(), 3 * page);
    }

    #[test]
    fn an_arena_starts_with_the_huge_pages_that_will_be_filled() {
        let memory = HostDevice::new(1 << 10).open("test", 128 * MIB).unwrap();
        let growth = |offset| {
            let before = memory.resident_bytes().unwrap();
            memory.write(offset, &[1]).unwrap();
            memory.resident_bytes().unwrap() - before
        };
        let (page, huge) = (growth(20 * MIB), growth(40 * MIB));
        memory.expect_writes(5 * MIB);
        assert_eq!([growth(3 * MIB), growth(4 * MIB)], [huge, page]);
        memory.discard(2 * MIB, 2 * MIB).unwrap();
        memory.expect_writes(8 * MIB);
        assert_eq!(growth(3 * MIB), page);
    }
}
