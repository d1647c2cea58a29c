//! CUDA's virtual memory management: physical allocations, which have handles, and address reservations to map them into.

use std::collections::BTreeMap;
use std::fs::File;
use std::ops::Range;
use std::os::fd::{AsRawFd as _, IntoRawFd as _, RawFd};
use std::sync::Arc;

use crate::memory::{is_device_file, new_file};
use crate::{Result, Status, require};

/// Sizes and addresses of mappings are multiples of this.
pub(crate) const GRANULE_BYTES: u64 = 2 << 20;
/// `CU_MEM_HANDLE_TYPE_POSIX_FILE_DESCRIPTOR`.
pub(crate) const FILE_DESCRIPTOR: u32 = 1;

/// `CUmemLocation`.
#[repr(C)]
#[derive(Clone, Copy)]
pub(crate) struct Location {
    kind: u32,
    id: i32,
}

impl Location {
    pub(crate) fn is_device(self, ordinal: u8) -> bool {
        self.kind == 1 && self.id == i32::from(ordinal)
    }
}

/// The leading fields of `CUmemAllocationProp`.
#[repr(C)]
pub(crate) struct Properties {
    pub(crate) kind: u32,
    pub(crate) handle_types: u32,
    pub(crate) location: Location,
}

/// `CUmemAccessDesc`.
#[repr(C)]
pub(crate) struct Access {
    pub(crate) location: Location,
    pub(crate) flags: u32,
}

/// Device memory that lasts while a handle or a mapping refers to it.
pub(crate) struct Physical {
    pub(crate) file: File,
    pub(crate) len: u64,
    is_exportable: bool,
    pub(crate) is_imported: bool,
}

impl Physical {
    pub(crate) fn create(len: u64, is_exportable: bool) -> Result<Self> {
        require(
            len > 0 && len.is_multiple_of(GRANULE_BYTES),
            Status::INVALID_VALUE,
        )?;
        Ok(Self {
            file: new_file(len)?,
            len,
            is_exportable,
            is_imported: false,
        })
    }

    /// The caller keeps its descriptor.
    pub(crate) fn import(descriptor: usize) -> Result<Self> {
        let path = format!("/proc/self/fd/{descriptor}");
        require(is_device_file(&path), Status::UNKNOWN)?;
        let file = File::options().read(true).write(true).open(path);
        let file = file.map_err(|_| Status::UNKNOWN)?;
        let len = file.metadata().map_err(|_| Status::UNKNOWN)?.len();
        Ok(Self {
            file,
            len,
            is_exportable: false,
            is_imported: true,
        })
    }

    pub(crate) fn export(&self) -> Result<RawFd> {
        require(self.is_exportable, Status::INVALID_VALUE)?;
        let copy = self.file.try_clone().map_err(|_| Status::OUT_OF_MEMORY)?;
        Ok(copy.into_raw_fd())
    }

    /// A number that no other allocation of this process has.
    pub(crate) fn identity(&self) -> RawFd {
        self.file.as_raw_fd()
    }
}

/// One device's handles and reservations.
#[derive(Default)]
pub(crate) struct Registry {
    pub(crate) handles: BTreeMap<usize, Arc<Physical>>,
    /// The length of each reservation, by its address.
    pub(crate) reservations: BTreeMap<u64, u64>,
}

impl Registry {
    pub(crate) fn get(&self, handle: usize) -> Result<&Arc<Physical>> {
        self.handles.get(&handle).ok_or(Status::INVALID_VALUE)
    }

    pub(crate) fn is_reserved(&self, range: &Range<u64>) -> bool {
        let before = self.reservations.range(..=range.start).next_back();
        before.is_some_and(|(start, len)| range.end <= start + len)
    }
}
