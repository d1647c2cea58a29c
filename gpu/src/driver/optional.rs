//! Driver functions that a node can do without: pitched copies, and memory that is shared by file descriptor.
//!
//! They are looked up when they are first needed, so that a library without them still serves the rest.

use std::ffi::c_int;
use std::ops::Range;
use std::os::fd::{AsRawFd as _, FromRawFd as _, OwnedFd};

use cudarc::driver::sys::{self, CUresult};
use ultrakv_base::to_usize;

use super::{Context, Failure, Stream, check};
use crate::rectangle::{Direction, Rectangle};

const MEMORY_TYPE_HOST: u32 = 1;
const MEMORY_TYPE_DEVICE: u32 = 2;
const LOCATION_TYPE_DEVICE: u32 = 1;
const ALLOCATION_TYPE_PINNED: u32 = 1;
const HANDLE_TYPE_FILE_DESCRIPTOR: u32 = 1;
const ACCESS_READ_WRITE: u32 = 3;

/// The source or the target of a `CUDA_MEMCPY2D`.
#[repr(C)]
#[derive(Default)]
struct CopySide {
    x_bytes: usize,
    y: usize,
    memory_type: u32,
    host: usize,
    device: u64,
    array: usize,
    pitch: usize,
}

/// `CUDA_MEMCPY2D`.
#[repr(C)]
struct PitchedCopy {
    from: CopySide,
    to: CopySide,
    width_bytes: usize,
    height: usize,
}

/// `CUmemLocation`.
#[repr(C)]
struct Location {
    kind: u32,
    device: c_int,
}

/// `CUmemAccessDesc`.
#[repr(C)]
struct Access {
    location: Location,
    flags: u32,
}

/// `CUmemAllocationProp`.
#[repr(C)]
struct Properties {
    kind: u32,
    handle_types: u32,
    location: Location,
    windows_attributes: usize,
    flags: [u8; 8],
}

const _: () = assert!(size_of::<PitchedCopy>() == size_of::<sys::CUDA_MEMCPY2D>());
const _: () = assert!(size_of::<Access>() == size_of::<sys::CUmemAccessDesc>());
const _: () = assert!(size_of::<Properties>() == size_of::<sys::CUmemAllocationProp>());

/// Looks a function up by its name.
///
/// # Safety
/// The library is loaded, and `F` is the function's type.
unsafe fn find<F: Copy>(name: &'static str) -> Result<F, Failure> {
    // SAFETY: the library is loaded.
    let library = unsafe { sys::culib() };
    // SAFETY: this is the function's type, and the library is never unloaded.
    let found = unsafe { library.get::<F>(name.as_bytes()) };
    found.map(|function| *function).map_err(|_| Failure {
        call: name,
        result: CUresult::CUDA_ERROR_NOT_FOUND,
    })
}

/// Defines a function for each of these driver functions, which looks it up once and calls it.
macro_rules! optional {
    ($(fn $name:ident = $symbol:literal($($argument:ident: $type:ty),*);)*) => {$(
        /// # Safety
        /// The library is loaded, and the caller keeps the rules of the driver's function.
        unsafe fn $name($($argument: $type),*) -> Result<(), Failure> {
            type Function = unsafe extern "C" fn($($type),*) -> CUresult;
            static FUNCTION: std::sync::OnceLock<Result<Function, Failure>> = std::sync::OnceLock::new();
            // SAFETY: the types are those of `cuda.h`.
            let function = (*FUNCTION.get_or_init(|| unsafe { find($symbol) }))?;
            // SAFETY: guaranteed by the caller.
            check($symbol, unsafe { function($($argument),*) })
        }
    )*};
}

optional! {
    fn copy_pitched = "cuMemcpy2DAsync_v2"(copy: &PitchedCopy, stream: sys::CUstream);
    fn create = "cuMemCreate"(handle: &mut u64, bytes: usize, properties: &Properties, flags: u64);
    fn export = "cuMemExportToShareableHandle"(descriptor: &mut c_int, handle: u64, handle_type: u32, flags: u64);
    fn import = "cuMemImportFromShareableHandle"(handle: &mut u64, descriptor: usize, handle_type: u32);
    fn release = "cuMemRelease"(handle: u64);
    fn reserve = "cuMemAddressReserve"(address: &mut u64, bytes: usize, alignment: usize, hint: u64, flags: u64);
    fn free_reservation = "cuMemAddressFree"(address: u64, bytes: usize);
    fn map = "cuMemMap"(address: u64, bytes: usize, offset: usize, handle: u64, flags: u64);
    fn unmap = "cuMemUnmap"(address: u64, bytes: usize);
    fn set_access = "cuMemSetAccess"(address: u64, bytes: usize, access: &Access, count: usize);
}

/// A handle to physical GPU memory. The memory lasts while a handle, a descriptor or a mapping refers to it.
struct Physical(u64);

impl Drop for Physical {
    fn drop(&mut self) {
        // SAFETY: the handle is valid, and released once.
        unsafe { release(self.0) }.ok();
    }
}

/// A range of device addresses, and the allocations that are mapped into it. Dropping it unmaps them, so no queued work may use them.
pub(super) struct Reservation {
    range: Range<u64>,
    mappings: Vec<Range<u64>>,
}

impl Reservation {
    fn new(bytes: u64) -> Result<Self, Failure> {
        let mut address = 0;
        // SAFETY: the pointer is to a local.
        unsafe { reserve(&mut address, to_usize(bytes), 0, 0, 0) }?;
        Ok(Self {
            range: address..address + bytes,
            mappings: Vec::new(),
        })
    }

    /// Maps an allocation behind the others. The driver refuses a length beyond the allocation's.
    fn append(&mut self, physical: &Physical, bytes: u64) -> Result<(), Failure> {
        let last = self.mappings.last();
        let address = last.map_or(self.range.start, |last| last.end);
        // SAFETY: the handle is valid, and the driver checks that the addresses are reserved.
        unsafe { map(address, to_usize(bytes), 0, physical.0, 0) }?;
        self.mappings.push(address..address + bytes);
        Ok(())
    }
}

impl Drop for Reservation {
    fn drop(&mut self) {
        for Range { start, end } in &self.mappings {
            // SAFETY: takes no host pointer.
            unsafe { unmap(*start, to_usize(end - start)) }.ok();
        }
        let Range { start, end } = self.range;
        // SAFETY: takes no host pointer.
        unsafe { free_reservation(start, to_usize(end - start)) }.ok();
    }
}

impl Context {
    /// Queues one pitched copy. Its host memory belongs to a staging buffer or a job.
    pub(super) fn copy_rectangle(
        &self,
        stream: Stream,
        rectangle: &Rectangle,
        direction: Direction,
    ) -> Result<(), Failure> {
        let width_bytes = to_usize(rectangle.row_bytes);
        let host = CopySide {
            memory_type: MEMORY_TYPE_HOST,
            host: to_usize(rectangle.host),
            pitch: width_bytes,
            ..CopySide::default()
        };
        let device = CopySide {
            memory_type: MEMORY_TYPE_DEVICE,
            device: rectangle.device,
            pitch: to_usize(rectangle.pitch),
            ..CopySide::default()
        };
        let (from, to) = match direction {
            Direction::Upload => (host, device),
            Direction::Download => (device, host),
        };
        let copy = PitchedCopy {
            from,
            to,
            width_bytes,
            height: to_usize(rectangle.rows),
        };
        // SAFETY: the driver reads `copy` before it returns. The memory is left alone until the copy ends.
        unsafe { copy_pitched(&copy, stream.0) }
    }

    /// Maps whole allocations that another process has exported as file descriptors, one directly after another.
    pub(crate) fn import_descriptors(
        &mut self,
        allocations: &[(OwnedFd, u64)],
    ) -> Result<Range<u64>, Failure> {
        let mut physicals = Vec::new();
        for (descriptor, bytes) in allocations {
            let mut handle = 0;
            // The driver takes the number itself in place of a pointer, and does not close it.
            let number = to_usize(descriptor.as_raw_fd().unsigned_abs());
            // SAFETY: the driver validates the descriptor.
            unsafe { import(&mut handle, number, HANDLE_TYPE_FILE_DESCRIPTOR) }?;
            physicals.push((Physical(handle), *bytes));
        }
        self.map_together(&physicals)
    }

    /// Allocates and maps memory as an engine does, and returns it with its descriptor.
    pub(crate) fn export_descriptor(
        &mut self,
        bytes: u64,
    ) -> Result<(Range<u64>, OwnedFd), Failure> {
        let properties = Properties {
            kind: ALLOCATION_TYPE_PINNED,
            handle_types: HANDLE_TYPE_FILE_DESCRIPTOR,
            location: self.location(),
            windows_attributes: 0,
            flags: [0; 8],
        };
        let mut handle = 0;
        // SAFETY: the pointers are to locals.
        unsafe { create(&mut handle, to_usize(bytes), &properties, 0) }?;
        let physical = Physical(handle);
        let mut number = -1;
        // SAFETY: the handle is valid, and this type of export writes one `int`.
        unsafe { export(&mut number, physical.0, HANDLE_TYPE_FILE_DESCRIPTOR, 0) }?;
        // SAFETY: the driver has just opened the descriptor, and leaves closing it to the caller.
        let descriptor = unsafe { OwnedFd::from_raw_fd(number) };
        Ok((self.map_together(&[(physical, bytes)])?, descriptor))
    }

    fn location(&self) -> Location {
        Location {
            kind: LOCATION_TYPE_DEVICE,
            device: self.device.unwrap_or_default(),
        }
    }

    /// Maps allocations into one reservation, so that a pitched copy can have a row in each.
    fn map_together(&mut self, physicals: &[(Physical, u64)]) -> Result<Range<u64>, Failure> {
        let bytes = physicals.iter().map(|(_, bytes)| bytes).sum();
        let mut reservation = Reservation::new(bytes)?;
        for (physical, bytes) in physicals {
            reservation.append(physical, *bytes)?;
        }
        let range = reservation.range.clone();
        let access = Access {
            location: self.location(),
            flags: ACCESS_READ_WRITE,
        };
        // SAFETY: the whole range was just mapped.
        unsafe { set_access(range.start, to_usize(bytes), &access, 1) }?;
        self.reservations.insert(range.start, reservation);
        Ok(range)
    }
}
