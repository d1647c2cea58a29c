//! One device's memory. Each allocation is a memfd, which another process opens through `/proc`.

#![expect(unsafe_code, reason = "maps files")]

use std::collections::BTreeMap;
use std::fs::File;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;

use memmap2::MmapMut;
use rustix::fs::{MemfdFlags, memfd_create};

use crate::{Result, Status, narrow, require};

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

struct Allocation {
    file: File,
    map: MmapMut,
    len: u64,
    is_imported: bool,
}

pub(crate) struct Memory {
    device: u8,
    allocations: BTreeMap<u64, Allocation>,
    next: u64,
}

impl Memory {
    pub(crate) fn new(device: u8) -> Self {
        Self {
            device,
            allocations: BTreeMap::new(),
            next: FIRST_ADDRESS + (u64::from(device) << 44),
        }
    }

    pub(crate) fn used(&self) -> u64 {
        let own = self.allocations.values().filter(|each| !each.is_imported);
        own.map(|each| each.len).sum()
    }

    pub(crate) fn allocate(&mut self, len: u64) -> Result<u64> {
        let file = memfd_create("ultrakv-test-gpu", MemfdFlags::CLOEXEC);
        let file = File::from(file.map_err(|_| Status::OUT_OF_MEMORY)?);
        file.set_len(len).map_err(|_| Status::OUT_OF_MEMORY)?;
        self.map(file, len, false)
    }

    fn map(&mut self, file: File, len: u64, is_imported: bool) -> Result<u64> {
        // SAFETY: the file is never resized. Another process may write to it, as it may to a real GPU's memory.
        let map = unsafe { MmapMut::map_mut(&file) }.map_err(|_| Status::OUT_OF_MEMORY)?;
        let address = self.next;
        self.next += len.next_multiple_of(GAP) + GAP;
        let allocation = Allocation {
            file,
            map,
            len,
            is_imported,
        };
        self.allocations.insert(address, allocation);
        Ok(address)
    }

    pub(crate) fn release(&mut self, address: u64, is_imported: bool) -> Result {
        let found = self.allocations.get(&address).map(|each| each.is_imported);
        require(found == Some(is_imported), Status::INVALID_VALUE)?;
        self.allocations.remove(&address);
        Ok(())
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
        let (base, _) = self.around(address).map_err(|_| Status::INVALID_VALUE)?;
        let own = self.allocations.get(&base).filter(|each| !each.is_imported);
        let file = &own.ok_or(Status::INVALID_VALUE)?.file;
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
        let target = std::fs::read_link(&path).unwrap_or_default();
        let is_ours = target
            .to_string_lossy()
            .starts_with("/memfd:ultrakv-test-gpu");
        require(is_ours, Status::INVALID_HANDLE)?;
        let file = File::options().read(true).write(true).open(path);
        let file = file.map_err(|_| Status::INVALID_HANDLE)?;
        let metadata = file.metadata().map_err(|_| Status::INVALID_HANDLE)?;
        require(metadata.ino() == inode, Status::INVALID_HANDLE)?;
        self.map(file, metadata.len(), true)
    }

    /// The stored form of a range, which must lie within one allocation.
    pub(crate) fn range(&mut self, address: u64, len: usize) -> Result<&mut [u8]> {
        let before = self.allocations.range_mut(..=address).next_back();
        let rest = before.and_then(|(base, each)| each.map.get_mut(narrow(address - base)..));
        rest.and_then(|rest| rest.get_mut(..len)).ok_or_else(|| {
            let reason = format!("{len} bytes at {address:#x} are outside every allocation");
            Status::ILLEGAL_ADDRESS.because(&reason)
        })
    }

    pub(crate) fn read(&mut self, address: u64, to: &mut [u8]) -> Result {
        unmask(self.range(address, to.len())?, to);
        Ok(())
    }

    pub(crate) fn write(&mut self, address: u64, from: &[u8]) -> Result {
        unmask(from, self.range(address, from.len())?);
        Ok(())
    }
}

/// Copies bytes XOR `MASK`, which both masks and unmasks them.
fn unmask(from: &[u8], to: &mut [u8]) {
    for (to, from) in to.iter_mut().zip(from) {
        *to = from ^ MASK;
    }
}
