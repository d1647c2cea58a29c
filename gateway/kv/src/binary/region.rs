//! Memory that a client on this machine shares with the node.
//!
//! The client can change it at any time, so the node never forms a reference to it, and copies through raw pointers. The pages
//! are the client's, although those that the node has touched appear in its resident size too, as `RssShmem`.

#![expect(
    unsafe_code,
    reason = "a shared mapping is reachable through raw pointers only"
)]

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::fs::MetadataExt as _;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll};

use memmap2::{MmapOptions, MmapRaw};
use parking_lot::Mutex;
use rustix::fs::{OFlags, SealFlags};
use ultrakv_cache::Checksum;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_wire::client::Item;

use crate::upload::Source;

/// The region number of an item whose bytes travel on the socket.
pub(super) const ON_SOCKET: u32 = 0;
const REGION_BYTES_MAX: u64 = 64 << 30;
const CONNECTION_REGIONS_MAX: usize = 64;
const NODE_REGIONS_MAX: usize = 256;
/// What `statfs` reports for an ordinary memfd. A write to a hole in a file of huge pages can raise `SIGBUS`.
const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;

/// A part of a block in a client's shared memory region: its distance from the item's offset, and its length.
pub(super) type Segment = (usize, usize);

/// A shared memory region that a local client has registered: a mapped memfd that cannot shrink.
struct Region {
    map: MmapRaw,
}

/// The shared memory regions of all connections by device, inode and size. Connections that register the same file share one mapping, and
/// so pay for its page faults once.
#[derive(Default)]
pub(super) struct OpenRegions(Mutex<BTreeMap<[u64; 3], Weak<Region>>>);

impl OpenRegions {
    fn open(&self, file: File) -> Result<Arc<Region>, Problem> {
        // Seals first: only files in memory have them, so nothing below can block.
        if !rustix::fs::fcntl_get_seals(&file).is_ok_and(|seals| seals.contains(SealFlags::SHRINK))
        {
            return Err(invalid("the file is not a memfd sealed with F_SEAL_SHRINK"));
        }
        if !rustix::fs::fstatfs(&file).is_ok_and(|system| system.f_type == TMPFS_MAGIC) {
            return Err(invalid("the memfd uses huge pages"));
        }
        if !rustix::fs::fcntl_getfl(&file).is_ok_and(|flags| flags & OFlags::RWMODE == OFlags::RDWR)
        {
            return Err(invalid("the memfd is not open for reading and writing"));
        }
        let about = file.metadata().map_err(invalid)?;
        let size = Some(about.len()).filter(|size| (1..=REGION_BYTES_MAX).contains(size));
        let size = size.and_then(|size| usize::try_from(size).ok());
        let size =
            size.ok_or_else(|| invalid(format!("a region must be 1 to {REGION_BYTES_MAX} bytes")))?;
        // Pages that the node touches first are charged to it, not to the client.
        if about.blocks().saturating_mul(512) < about.len() {
            return Err(invalid("the memfd has holes; allocate all of it first"));
        }
        let identity = [about.dev(), about.ino(), about.len()];
        let mut open = self.0.lock();
        if let Some(region) = open.get(&identity).and_then(Weak::upgrade) {
            return Ok(region);
        }
        open.retain(|_, region| region.strong_count() > 0);
        if open.len() >= NODE_REGIONS_MAX {
            return Err(Problem::busy(format!(
                "this node is at its limit of {NODE_REGIONS_MAX} regions"
            )));
        }
        let map = MmapOptions::new()
            .len(size)
            .map_raw(&file)
            .map_err(invalid)?;
        let region = Arc::new(Region { map });
        open.insert(identity, Arc::downgrade(&region));
        Ok(region)
    }
}

/// The shared memory regions of one connection, by the numbers that the client gave them.
#[derive(Default)]
pub(super) struct Regions(BTreeMap<u32, Arc<Region>>);

impl Regions {
    pub(super) fn register(
        &mut self,
        number: u32,
        file: Option<OwnedFd>,
        open: &OpenRegions,
    ) -> Result<(), Problem> {
        let file = file.ok_or_else(|| {
            invalid("no file descriptor came with the frame; only the Unix socket carries them")
        })?;
        if number == ON_SOCKET || self.0.contains_key(&number) {
            return Err(invalid(format!(
                "the region number {number} is reserved or in use"
            )));
        }
        if self.0.len() >= CONNECTION_REGIONS_MAX {
            return Err(invalid(format!(
                "a connection can have at most {CONNECTION_REGIONS_MAX} regions"
            )));
        }
        self.0.insert(number, open.open(file.into())?);
        Ok(())
    }

    pub(super) fn unregister(&mut self, number: u32) {
        self.0.remove(&number);
    }

    pub(super) fn contains(&self, number: u32) -> bool {
        self.0.contains_key(&number)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The part of a shared memory region that a request's item names; `None` if the item's bytes travel on the socket.
    pub(super) fn range(&self, item: &Item) -> Result<Option<Range<'static>>, Problem> {
        self.segments(item, &[])
    }

    /// As [`Self::range`], for a block that is written to these segments, unless there are none.
    pub(super) fn segments<'a>(
        &self,
        item: &Item,
        segments: &'a [Segment],
    ) -> Result<Option<Range<'a>>, Problem> {
        if item.region == ON_SOCKET {
            return Ok(None);
        }
        let range = self.0.get(&item.region).and_then(|region| {
            let start = usize::try_from(item.offset).ok()?;
            let available = region.map.len().checked_sub(start)?;
            let length = usize::try_from(item.length).ok()?;
            let whole = if segments.is_empty() { length } else { 0 };
            let total = segments.iter().try_fold(whole, |total, &(offset, bytes)| {
                if offset.checked_add(bytes)? > available {
                    return None;
                }
                total.checked_add(bytes)
            })?;
            (whole <= available && total == length).then(|| Range {
                region: Arc::clone(region),
                position: start,
                end: start + whole,
                start,
                segments,
            })
        });
        let outside = || {
            invalid(format!(
                "block {} is not inside a registered region, or differs from its segments in length",
                item.index
            ))
        };
        range.map(Some).ok_or_else(outside)
    }
}

/// A cursor over part of a shared memory region. `position <= end <= the length of the mapping`.
pub(super) struct Range<'a> {
    region: Arc<Region>,
    position: usize,
    end: usize,
    /// The offset in the shared memory region at which the item starts, inside the mapping.
    start: usize,
    segments: &'a [Segment],
}

impl Range<'_> {
    /// Writes bytes to the shared memory range, as far as they fit, and adds them to the checksum.
    /// See [`Checksum::copy_raw`] for the last argument.
    pub(super) fn write(
        &mut self,
        mut bytes: &[u8],
        checksum: &mut Checksum,
        bypasses_cpu_cache: bool,
    ) {
        while !bytes.is_empty() {
            if self.position == self.end {
                let Some((offset, length)) = self.segments.split_off_first() else {
                    return;
                };
                self.position = self.start + offset;
                self.end = self.start + offset + length;
            }
            let length = bytes.len().min(self.end - self.position);
            // SAFETY: `position` is inside the mapping or at its end.
            let to = unsafe { self.region.map.as_mut_ptr().add(self.position) };
            // SAFETY: the `length` bytes at `to` are mapped and writable, and stay so because the file cannot shrink. They do not
            // overlap `bytes`, since the node never shares its own memory. Concurrent writes can only garble the client's own data.
            unsafe { checksum.copy_raw((bytes.as_ptr(), to), length, bypasses_cpu_cache) };
            self.position += length;
            bytes = &bytes[length..];
        }
    }
}

impl Source for Range<'_> {
    fn poll_read(
        &mut self,
        _context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<Result<usize, Problem>> {
        let start = self.position;
        let length = buffer.len().min(self.end - self.position);
        let buffer = &mut buffer[..length];
        self.position += length;
        // SAFETY: `start` is inside the mapping or at its end.
        let from = unsafe { self.region.map.as_ptr().add(start) };
        // SAFETY: as in `write`. If the client changes the bytes meanwhile, the copy is some mix of them, which is hashed only
        // afterwards and fails the client's checksum.
        unsafe { std::ptr::copy_nonoverlapping(from, buffer.as_mut_ptr(), length) };
        Poll::Ready(Ok(length))
    }

    fn copy_at_once(&mut self, pages: &mut [u8], checksum: &mut Checksum) -> Option<usize> {
        let length = pages.len().min(self.end - self.position);
        let from = self.region.map.as_ptr().wrapping_add(self.position);
        // SAFETY: as in `write`. If the client changes the bytes meanwhile, the checksum is still that of the copy.
        unsafe { checksum.copy_raw((from, pages.as_mut_ptr()), length, true) };
        self.position += length;
        Some(length)
    }
}

fn invalid(why: impl ToString) -> Problem {
    Problem::bad_request("region_invalid", why.to_string())
}
