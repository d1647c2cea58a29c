//! One arena's memory, with a count of the current users of each extent.
//!
//! The cache core guarantees that a leased page is never reused. The counts check that guarantee on access, keep bytes valid for
//! readers that outlive a shard, and let a dead shard's memory shrink to the pages still being read.
//!
//! ```text
//!   shard running    claims: 0 free, n readers, or one writer; the cache releases pages
//!   shard dead       `retire`: unclaimed pages are released at once, claimed ones when the claim is dropped
//! ```

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};
use ultrakv_base::to_usize;
use ultrakv_gpu::Gpu;

use super::{Memory, TierError};

/// The reader count that marks a writer's exclusive claim.
const WRITER: u32 = u32::MAX;

/// Page ranges of one object, in the order of its bytes.
pub(crate) type Pages = Box<[Range<u32>]>;

/// An arena's memory, and the claims that readers and writers have on its pages.
#[derive(Debug)]
pub(crate) struct Region {
    /// Memories of equal size, whose pages are numbered in sequence.
    parts: Vec<Arc<dyn Memory>>,
    part_pages: u32,
    page_bytes: u32,
    claims: Mutex<Claims>,
    /// The number of discards so far. One ends the touching that began before it, which would make its pages resident again.
    discards: RwLock<u64>,
}

#[derive(Debug, Default)]
struct Claims {
    /// The claimed extents by their first page: their end, and how many readers they have or [`WRITER`]. They do not overlap.
    extents: BTreeMap<u32, (u32, u32)>,
    pages: u64,
    phase: Phase,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Phase {
    #[default]
    Open,
    /// Nothing new is read, and the pages keep their bytes.
    Closed,
    /// Nothing new is read, and unclaimed pages are released.
    Retired,
}

impl Claims {
    fn overlaps(&self, pages: &Range<u32>) -> bool {
        let before = self.extents.range(..pages.end).next_back();
        before.is_some_and(|(_, (end, _))| pages.start < *end)
    }
}

impl Region {
    pub(crate) fn new(parts: Vec<Arc<dyn Memory>>, page_bytes: u32) -> Self {
        let pages = parts.first().map_or(0, |it| it.size_bytes()) / u64::from(page_bytes);
        Self {
            parts,
            part_pages: u32::try_from(pages.max(1)).unwrap_or(u32::MAX),
            page_bytes,
            claims: Mutex::default(),
            discards: RwLock::default(),
        }
    }

    /// The bytes of the region that are being read or written.
    pub(crate) fn claimed_bytes(&self) -> u64 {
        self.claims.lock().pages * u64::from(self.page_bytes)
    }

    /// Returns the resident size of the memory.
    pub(crate) fn resident_bytes(&self) -> Result<u64, TierError> {
        self.parts.iter().map(|it| it.resident_bytes()).sum()
    }

    /// As [`Memory::is_pinned`].
    pub(crate) fn is_pinned(&self) -> bool {
        self.parts.iter().any(|it| it.is_pinned())
    }

    /// Has the first `bytes` of each part pinned in the background, by the GPU that `pinner` gives for the part and its index.
    pub(crate) fn pin_ahead<'a>(
        &self,
        bytes: u64,
        pinner: impl Fn(&dyn Memory, usize) -> Option<&'a Gpu>,
    ) {
        for (index, memory) in self.parts.iter().enumerate() {
            if let Some(pins) = memory.pins() {
                pins.pin_ahead(bytes, pinner(&**memory, index));
            }
        }
    }

    /// The pages of the part that has this one.
    pub(crate) const fn part_around(&self, page: u32) -> Range<u32> {
        let start = page - page % self.part_pages;
        start..start.saturating_add(self.part_pages)
    }

    /// As [`Memory::expect_writes`], for the leading pages of a part.
    pub(crate) fn expect_writes(&self, pages: &Range<u32>) {
        let (memory, _, len) = self.locate(pages);
        memory.expect_writes(len);
    }

    /// Returns a job that makes these pages resident. It goes backwards, so that it meets a writer that follows only once.
    pub(crate) fn touch(self: &Arc<Self>, pages: &Range<u32>) -> impl FnOnce() + use<> {
        let region = Arc::clone(self);
        let discards = *self.discards.read();
        let (memory, start, len) = self.locate(pages);
        let memory = Arc::clone(memory);
        // A discard waits for one step at most.
        let step: u64 = 2 << 20;
        move || {
            for offset in (0..len.div_ceil(step)).rev().map(|index| index * step) {
                let now = region.discards.read();
                if *now == discards {
                    memory.touch(start + offset, step.min(len - offset));
                }
            }
        }
    }

    /// Releases pages that the cache has freed.
    ///
    /// # Panics
    /// If one of them is claimed: the cache violated its invariant, and continuing would show a reader zeros. The supervisor
    /// restarts the shard empty.
    pub(crate) fn discard(&self, pages: Range<u32>) -> Result<(), TierError> {
        let is_claimed = self.claims.lock().overlaps(&pages);
        assert!(!is_claimed, "pages {pages:?} are discarded while claimed");
        self.discard_unchecked(pages)
    }

    /// As [`Self::discard`], but the pages within the first `kept_bytes` of their part are only zeroed, and so stay pinned.
    pub(crate) fn discard_beyond(
        &self,
        pages: Range<u32>,
        kept_bytes: u64,
    ) -> Result<(), TierError> {
        let kept_pages = u32::try_from(kept_bytes / u64::from(self.page_bytes)).unwrap_or(u32::MAX);
        let border = self
            .part_around(pages.start)
            .start
            .saturating_add(kept_pages)
            .clamp(pages.start, pages.end);
        if pages.start < border {
            let is_claimed = self.claims.lock().overlaps(&(pages.start..border));
            assert!(!is_claimed, "pages {pages:?} are zeroed while claimed");
            let (memory, offset, len) = self.locate(&(pages.start..border));
            memory.write_with(offset, to_usize(len), &mut |bytes| {
                bytes.fill(0);
                bytes.len()
            })?;
        }
        if border < pages.end {
            self.discard(border..pages.end)?;
        }
        Ok(())
    }

    /// Admits no further readers, and leaves the memory as it is.
    pub(crate) fn close(&self) {
        self.claims.lock().phase = Phase::Closed;
    }

    /// Retires the arena: nothing new will be claimed, and each page is released once it is unclaimed.
    pub(crate) fn retire(&self) {
        self.pin_ahead(0, |_, _| None);
        let mut claims = self.claims.lock();
        claims.phase = Phase::Retired;
        let claimed = claims.extents.clone();
        drop(claims);
        let mut from = 0;
        for (first, (end, _)) in claimed {
            self.discard_logged(from..first);
            from = end;
        }
        let parts = u32::try_from(self.parts.len()).unwrap_or(u32::MAX);
        self.discard_logged(from..self.part_pages.saturating_mul(parts));
    }

    fn discard_logged(&self, mut pages: Range<u32>) {
        while !pages.is_empty() {
            let end = pages.end.min(self.part_around(pages.start).end);
            if let Err(error) = self.discard_unchecked(pages.start..end) {
                tracing::warn!(code = "memory_not_released", %error, "failed to release the pages of a retired arena");
            }
            pages.start = end;
        }
    }

    fn discard_unchecked(&self, pages: Range<u32>) -> Result<(), TierError> {
        let (memory, offset, len) = self.locate(&pages);
        *self.discards.write() += 1;
        memory.discard(offset, len)
    }

    /// The memory of a page range within one part, and its offset and length there in bytes.
    fn locate(&self, pages: &Range<u32>) -> (&Arc<dyn Memory>, u64, u64) {
        let index = to_usize(pages.start / self.part_pages);
        let memory = self.parts.get(index);
        let page_bytes = u64::from(self.page_bytes);
        let count = pages.end.saturating_sub(pages.start);
        (
            memory.unwrap_or_else(|| unreachable!("pages {pages:?} are outside the arena")),
            u64::from(pages.start % self.part_pages) * page_bytes,
            u64::from(count) * page_bytes,
        )
    }
}

/// The right to use some pages until it is dropped.
#[derive(Debug)]
pub(crate) struct Claim {
    region: Arc<Region>,
    pages: Pages,
    exclusive: bool,
}

impl Claim {
    /// Claims pages for shared reading, unless the region is closed or retired.
    ///
    /// # Panics
    /// If one of them has a writer: the cache exposed an uncommitted block.
    pub(crate) fn read(region: &Arc<Region>, pages: Pages) -> Option<Self> {
        let mut claims = region.claims.lock();
        (claims.phase == Phase::Open).then(|| Self::new(region, &mut claims, pages, false))
    }

    /// Claims pages for exclusive writing.
    ///
    /// # Panics
    /// If one of them is already claimed: the cache reused a leased page.
    pub(crate) fn write(region: &Arc<Region>, pages: Pages) -> Self {
        Self::new(region, &mut region.claims.lock(), pages, true)
    }

    fn new(region: &Arc<Region>, claims: &mut Claims, pages: Pages, exclusive: bool) -> Self {
        for extent in &pages {
            if !exclusive && let Some((end, readers)) = claims.extents.get_mut(&extent.start) {
                assert!(
                    *end == extent.end && *readers < WRITER - 1,
                    "pages {extent:?} are read while written"
                );
                *readers += 1;
            } else {
                assert!(
                    !claims.overlaps(extent),
                    "pages {extent:?} are reused while claimed"
                );
                claims.extents.insert(
                    extent.start,
                    (extent.end, if exclusive { WRITER } else { 1 }),
                );
                claims.pages += u64::from(extent.end - extent.start);
            }
        }
        Self {
            region: Arc::clone(region),
            pages,
            exclusive,
        }
    }

    /// The first `len` bytes of the claimed pages, one piece for each extent. The claim must outlive them.
    pub(crate) fn extents(&self, len: u64) -> Result<Vec<Bytes>, TierError> {
        let mut extents = Vec::with_capacity(self.pages.len());
        self.each_piece(len, |memory, offset, piece| {
            extents.push(Arc::clone(memory).read(offset, piece)?);
            Ok(())
        })?;
        Ok(extents)
    }

    /// Returns the same extents as [`Self::extents`], so that a GPU can fill them.
    pub(crate) fn lend(&mut self, len: u64) -> Result<Vec<Box<dyn AsMut<[u8]> + Send>>, TierError> {
        debug_assert!(self.exclusive, "only a writer fills pages");
        let mut parts = Vec::with_capacity(self.pages.len());
        self.each_piece(len, |memory, offset, piece| {
            parts.push(memory.lend(offset, piece)?);
            Ok(())
        })?;
        Ok(parts)
    }

    /// Lends `fill` up to `len` claimed bytes from `position` on, fewer where an extent ends. `fill` returns how many it wrote.
    pub(crate) fn write_with(
        &mut self,
        position: u64,
        len: usize,
        fill: &mut dyn FnMut(&mut [u8]) -> usize,
    ) -> Result<(), TierError> {
        debug_assert!(self.exclusive, "only a writer fills pages");
        let mut skip = position;
        for extent in &self.pages {
            let (memory, offset, extent_bytes) = self.region.locate(extent);
            if skip < extent_bytes {
                let len = len.min(to_usize(extent_bytes - skip));
                return memory.write_with(offset + skip, len, fill);
            }
            skip -= extent_bytes;
        }
        super::check_range(position, 1, position - skip)
    }

    /// Zeroes the rest of the page in which a payload of `len` bytes ends. No erasure would reach an earlier block's bytes there.
    pub(crate) fn clear_padding(&mut self, len: u64) -> Result<(), TierError> {
        if len.is_multiple_of(self.region.page_bytes.into()) {
            return Ok(());
        }
        self.write_with(len, usize::MAX, &mut |padding| {
            padding.fill(0);
            padding.len()
        })
    }

    /// Calls `visit` with the memory, offset and length of every extent's part of the first `len` bytes.
    fn each_piece(
        &self,
        len: u64,
        mut visit: impl FnMut(&Arc<dyn Memory>, u64, u64) -> Result<(), TierError>,
    ) -> Result<(), TierError> {
        let mut left = len;
        for extent in &self.pages {
            let (memory, offset, extent_bytes) = self.region.locate(extent);
            let piece = left.min(extent_bytes);
            if piece > 0 {
                visit(memory, offset, piece)?;
                left -= piece;
            }
        }
        super::check_range(0, len, len - left)
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        for extent in &self.pages {
            let mut claims = self.region.claims.lock();
            if let Some((_, readers @ 2..)) = claims.extents.get_mut(&extent.start)
                && !self.exclusive
            {
                *readers -= 1;
                continue;
            }
            claims.extents.remove(&extent.start);
            claims.pages -= u64::from(extent.end - extent.start);
            let is_retired = claims.phase == Phase::Retired;
            drop(claims);
            if is_retired {
                self.region.discard_logged(extent.clone());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Device, FakeDevice, HostDevice};
    use super::*;

    const PAGE: u32 = 4096;

    fn region() -> Arc<Region> {
        let open = |()| {
            HostDevice::new(PAGE)
                .open("test", u64::from(PAGE) * 32)
                .unwrap()
        };
        Arc::new(Region::new([(); 2].map(open).into(), PAGE))
    }

    fn pages(ranges: &[(u32, u32)]) -> Pages {
        ranges.iter().map(|(first, end)| *first..*end).collect()
    }

    fn put(region: &Arc<Region>, ranges: &[(u32, u32)], payload: &[u8]) {
        let mut claim = Claim::write(region, pages(ranges));
        let mut rest = payload;
        while !rest.is_empty() {
            let position = u64::try_from(payload.len() - rest.len()).unwrap();
            let len = rest.len();
            let mut copy = |pages: &mut [u8]| std::io::Read::read(&mut rest, pages).unwrap();
            claim.write_with(position, len, &mut copy).unwrap();
        }
    }

    #[test]
    fn an_object_of_several_extents_reads_as_it_was_written() {
        let payload: Vec<u8> = (0..10_000_u32).map(|i| i.to_le_bytes()[0]).collect();
        for ranges in [
            &[(3, 6)][..],
            &[(9, 10), (1, 2), (20, 21)],
            &[(9, 10), (1, 3)],
            &[(63, 64), (32, 34)],
        ] {
            for region in [region(), {
                let memory = FakeDevice::default().open("test", 64 * 4096).unwrap();
                Arc::new(Region::new(vec![memory], PAGE))
            }] {
                put(&region, ranges, &payload);
                let claim = Claim::read(&region, pages(ranges)).unwrap();
                assert_eq!(claim.extents(10_000).unwrap().concat(), payload);
                assert_eq!(region.claimed_bytes(), 3 * u64::from(PAGE));
                assert!(claim.extents(3 * 4096 + 1).is_err());
                drop(claim);
                assert_eq!(region.claimed_bytes(), 0);
            }
        }
    }

    #[test]
    #[should_panic(expected = "reused while claimed")]
    fn a_page_that_is_read_cannot_be_written() {
        let region = region();
        let _reader = Claim::read(&region, pages(&[(0, 2)])).unwrap();
        let _writer = Claim::write(&region, pages(&[(1, 2)]));
    }

    #[test]
    #[should_panic(expected = "discarded while claimed")]
    fn a_page_that_is_read_cannot_be_discarded() {
        let region = region();
        let _reader = Claim::read(&region, pages(&[(0, 2)])).unwrap();
        let _ = region.discard(1..2);
    }

    #[test]
    fn touching_changes_no_byte_and_ends_at_a_discard() {
        let region = region();
        put(&region, &[(0, 1)], &[7; 4096]);
        region.touch(&(0..8))();
        let late = region.touch(&(8..16));
        region.discard(4..16).unwrap();
        late();
        assert_eq!(region.resident_bytes().unwrap(), 4 * 4096);
        let reader = Claim::read(&region, pages(&[(0, 1)])).unwrap();
        assert_eq!(reader.extents(4096).unwrap().concat(), [7; 4096]);
    }

    #[test]
    fn a_retired_region_keeps_what_is_read_until_it_is_dropped() {
        let region = region();
        put(&region, &[(0, 32)], &[7; 32 * 4096]);
        put(&region, &[(32, 64)], &[8; 32 * 4096]);
        let reader = Claim::read(&region, pages(&[(4, 6)])).unwrap();
        let bytes = reader.extents(8192).unwrap().remove(0);
        region.retire();
        assert!(Claim::read(&region, pages(&[(8, 9)])).is_none());
        assert_eq!(region.resident_bytes().unwrap(), 2 * 4096);
        assert!(bytes.iter().all(|byte| *byte == 7));
        drop((bytes, reader));
        assert_eq!(region.resident_bytes().unwrap(), 0);
    }
}
