//! One device's memory. Each allocation is a memfd, which another process opens through `/proc` or receives as a descriptor.

#![expect(unsafe_code, reason = "maps files")]

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::sync::Arc;

use memmap2::MmapMut;
use rustix::fs::{MemfdFlags, memfd_create};

use crate::physical::{GRANULE_BYTES, Physical, Registry};
use crate::{Result, Status, narrow, require, wide};

/// The byte with which the test driver XORs stored device memory, so that new memory does not read as zeros.
const MASK: u8 = 0xa5;
/// Unmapped gap between allocations, which catches overruns.
const GAP: u64 = 2 << 20;

/// The first device address. It is outside a process's address space, so an access from the host crashes.
pub(crate) const FIRST_ADDRESS: u64 = 0x00d0_0000_0000_0000;

/// `CUipcMemHandle`: process, file descriptor, inode and device.
#[repr(C)]
#[derive(Clone, Copy)]
pub(crate) struct Handle([[u8; 8]; 8]);

/// Memory at an address.
struct Allocation {
    source: Source,
    map: MmapMut,
    len: u64,
}

enum Source {
    /// `cuMemAlloc`.
    Own(File),
    /// `cuIpcOpenMemHandle`.
    Imported,
    /// `cuMemMap`. The memory cannot be used before `cuMemSetAccess`.
    Mapped {
        physical: Arc<Physical>,
        is_accessible: bool,
    },
}

pub(crate) struct Memory {
    device: u8,
    allocations: BTreeMap<u64, Allocation>,
    pub(crate) registry: Registry,
    next: u64,
}

pub(crate) fn new_file(len: u64) -> Result<File> {
    let file = memfd_create("ultrakv-test-gpu", MemfdFlags::CLOEXEC);
    let file = File::from(file.map_err(|_| Status::OUT_OF_MEMORY)?);
    file.set_len(len).map_err(|_| Status::OUT_OF_MEMORY)?;
    Ok(file)
}

/// Whether a link under `/proc` leads to a file of [`new_file`].
pub(crate) fn is_device_file(link: &str) -> bool {
    let target = std::fs::read_link(link).unwrap_or_default();
    target
        .to_string_lossy()
        .starts_with("/memfd:ultrakv-test-gpu")
}

fn map_file(file: &File) -> Result<MmapMut> {
    // SAFETY: the file is never resized. Another process may write to it, as it may to a real GPU's memory.
    unsafe { MmapMut::map_mut(file) }.map_err(|_| Status::OUT_OF_MEMORY)
}

impl Memory {
    pub(crate) fn new(device: u8) -> Self {
        Self {
            device,
            allocations: BTreeMap::new(),
            registry: Registry::default(),
            next: FIRST_ADDRESS + (u64::from(device) << 44),
        }
    }

    /// The bytes that this process has allocated and not freed.
    pub(crate) fn used(&self) -> u64 {
        let mut bytes = 0;
        let mut physicals = Vec::from_iter(self.registry.handles.values());
        for allocation in self.allocations.values() {
            match &allocation.source {
                Source::Own(_) => bytes += allocation.len,
                Source::Imported => {}
                Source::Mapped { physical, .. } => physicals.push(physical),
            }
        }
        physicals.retain(|physical| !physical.is_imported);
        physicals.sort_by_key(|physical| physical.identity());
        physicals.dedup_by_key(|physical| physical.identity());
        bytes + physicals.iter().map(|physical| physical.len).sum::<u64>()
    }

    fn take_addresses(&mut self, len: u64) -> u64 {
        let address = self.next;
        self.next += len.next_multiple_of(GAP) + GAP;
        address
    }

    pub(crate) fn allocate(&mut self, len: u64) -> Result<u64> {
        let file = new_file(len)?;
        let map = map_file(&file)?;
        Ok(self.insert(Source::Own(file), map, len))
    }

    fn insert(&mut self, source: Source, map: MmapMut, len: u64) -> u64 {
        let address = self.take_addresses(len);
        self.allocations
            .insert(address, Allocation { source, map, len });
        address
    }

    pub(crate) fn release(&mut self, address: u64, is_imported: bool) -> Result {
        let is_right_call = match self.allocations.get(&address).map(|each| &each.source) {
            Some(Source::Own(_)) => !is_imported,
            Some(Source::Imported) => is_imported,
            Some(Source::Mapped { .. }) | None => false,
        };
        require(is_right_call, Status::INVALID_VALUE)?;
        self.allocations.remove(&address);
        Ok(())
    }

    pub(crate) fn reserve(&mut self, len: u64) -> Result<u64> {
        require(
            len > 0 && len.is_multiple_of(GRANULE_BYTES),
            Status::INVALID_VALUE,
        )?;
        require(len < 1 << 40, Status::OUT_OF_MEMORY)?;
        let address = self.take_addresses(len);
        self.registry.reservations.insert(address, len);
        Ok(address)
    }

    pub(crate) fn free_reservation(&mut self, address: u64, len: u64) -> Result {
        let is_reservation = self.registry.reservations.get(&address) == Some(&len);
        require(
            is_reservation && self.is_unmapped(address, len),
            Status::INVALID_VALUE,
        )?;
        self.registry.reservations.remove(&address);
        Ok(())
    }

    fn is_unmapped(&self, address: u64, len: u64) -> bool {
        let last = self.allocations.range(..address + len).next_back();
        last.is_none_or(|(base, each)| base + each.len <= address)
    }

    pub(crate) fn map(&mut self, address: u64, len: u64, handle: usize) -> Result {
        let physical = Arc::clone(self.registry.get(handle)?);
        require(len == physical.len, Status::NOT_SUPPORTED)?;
        require(address.is_multiple_of(GRANULE_BYTES), Status::INVALID_VALUE)?;
        let is_reserved = self.registry.is_reserved(&(address..address + len));
        require(
            is_reserved && self.is_unmapped(address, len),
            Status::INVALID_VALUE,
        )?;
        let map = map_file(&physical.file)?;
        let source = Source::Mapped {
            physical,
            is_accessible: false,
        };
        self.allocations
            .insert(address, Allocation { source, map, len });
        Ok(())
    }

    /// Makes a range accessible that consists of whole mappings.
    pub(crate) fn grant_access(&mut self, mut address: u64, len: u64) -> Result {
        let end = address + len;
        while address < end {
            let allocation = self
                .allocations
                .get_mut(&address)
                .ok_or(Status::INVALID_VALUE)?;
            let Source::Mapped { is_accessible, .. } = &mut allocation.source else {
                return Err(Status::INVALID_VALUE);
            };
            *is_accessible = true;
            address += allocation.len;
        }
        require(address == end, Status::INVALID_VALUE)
    }

    pub(crate) fn unmap(&mut self, address: u64, len: u64) -> Result {
        self.physical_at(address)?;
        require(
            self.around(address)? == (address, len),
            Status::INVALID_VALUE,
        )?;
        self.allocations.remove(&address);
        Ok(())
    }

    /// The physical allocation that is mapped at an address.
    pub(crate) fn physical_at(&self, address: u64) -> Result<Arc<Physical>> {
        match self.source_at(address)? {
            Source::Mapped { physical, .. } => Ok(Arc::clone(physical)),
            Source::Own(_) | Source::Imported => Err(Status::INVALID_VALUE),
        }
    }

    fn source_at(&self, address: u64) -> Result<&Source> {
        let (base, _) = self.around(address).map_err(|_| Status::INVALID_VALUE)?;
        let allocation = self.allocations.get(&base).ok_or(Status::INVALID_VALUE)?;
        Ok(&allocation.source)
    }

    /// The base and length of the allocation around `address`.
    pub(crate) fn around(&self, address: u64) -> Result<(u64, u64)> {
        let before = self.allocations.range(..=address).next_back();
        let found = before.filter(|(base, each)| address - **base < each.len);
        found
            .map(|(base, each)| (*base, each.len))
            .ok_or(Status::NOT_FOUND)
    }

    pub(crate) fn export(&self, address: u64) -> Result<Handle> {
        let Source::Own(file) = self.source_at(address)? else {
            return Err(Status::INVALID_VALUE);
        };
        let inode = file.metadata().map_err(|_| Status::UNKNOWN)?.ino();
        let process = std::process::id();
        let descriptor = file.as_raw_fd().unsigned_abs();
        let words = [
            process.into(),
            descriptor.into(),
            inode,
            self.device.into(),
            0,
            0,
            0,
            0,
        ];
        Ok(Handle(words.map(u64::to_le_bytes)))
    }

    pub(crate) fn import(&mut self, handle: Handle) -> Result<u64> {
        let [process, descriptor, inode, device, ..] = handle.0.map(u64::from_le_bytes);
        let is_foreign = process != u64::from(std::process::id());
        require(
            is_foreign && device == u64::from(self.device),
            Status::INVALID_CONTEXT,
        )?;
        let path = format!("/proc/{process}/fd/{descriptor}");
        require(is_device_file(&path), Status::INVALID_HANDLE)?;
        let file = File::options().read(true).write(true).open(path);
        let file = file.map_err(|_| Status::INVALID_HANDLE)?;
        let metadata = file.metadata().map_err(|_| Status::INVALID_HANDLE)?;
        require(metadata.ino() == inode, Status::INVALID_HANDLE)?;
        Ok(self.insert(Source::Imported, map_file(&file)?, metadata.len()))
    }

    /// The stored form of a range, which must lie within one allocation.
    pub(crate) fn range(&mut self, address: u64, len: usize) -> Result<&mut [u8]> {
        let before = self.allocations.range_mut(..=address).next_back();
        let before = before.filter(|(_, each)| {
            !matches!(
                each.source,
                Source::Mapped {
                    is_accessible: false,
                    ..
                }
            )
        });
        let rest = before.and_then(|(base, each)| each.map.get_mut(narrow(address - base)..));
        rest.and_then(|rest| rest.get_mut(..len)).ok_or_else(|| {
            let reason = format!("{len} bytes at {address:#x} are outside every allocation");
            Status::ILLEGAL_ADDRESS.because(&reason)
        })
    }

    /// The lengths of a range's parts in each allocation. Only the mappings of one reservation are adjacent.
    pub(crate) fn parts(&mut self, mut address: u64, mut len: usize) -> Result<Vec<usize>> {
        let mut parts = Vec::new();
        while len > 0 {
            let room = self
                .around(address)
                .map(|(base, bytes)| base + bytes - address);
            let part = room.map_or(len, |room| len.min(narrow(room)));
            self.range(address, part)?;
            parts.push(part);
            address += wide(part);
            len -= part;
        }
        Ok(parts)
    }

    pub(crate) fn read(&mut self, mut address: u64, mut to: &mut [u8]) -> Result {
        for len in self.parts(address, to.len())? {
            let part = to.split_off_mut(..len).ok_or(Status::UNKNOWN)?;
            unmask(self.range(address, len)?, part);
            address += wide(len);
        }
        Ok(())
    }

    pub(crate) fn write(&mut self, mut address: u64, mut from: &[u8]) -> Result {
        for len in self.parts(address, from.len())? {
            let part = from.split_off(..len).ok_or(Status::UNKNOWN)?;
            unmask(part, self.range(address, len)?);
            address += wide(len);
        }
        Ok(())
    }
}

/// Copies bytes XOR `MASK`, which both masks and unmasks them.
fn unmask(from: &[u8], to: &mut [u8]) {
    for (to, from) in to.iter_mut().zip(from) {
        *to = from ^ MASK;
    }
}
