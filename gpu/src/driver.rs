//! Every call of the CUDA driver.
//!
//! Addresses are plain numbers. The only host memory that the GPU accesses is a [`Slot`], which cannot be read or written while a
//! copy may be using it, and the pinned spans of a job.

#![expect(unsafe_code, reason = "the CUDA driver is a C library")]

mod optional;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::ffi::{CStr, CString, c_char, c_int, c_void};
use std::ops::Range;
use std::path::Path;
use std::ptr::{self, null_mut};

use cudarc::driver::sys::{self, CUresult};
use rustix::mm::{Advice, madvise};
use thiserror::Error;
use ultrakv_base::{to_u64, to_usize};

use crate::Fallback;
use crate::rectangle::{Direction, Rectangle};
use crate::step::Move;
use crate::{GpuInfo, Unavailable, Uuid};

/// Imports CUDA driver functions from cudarc and lists their names, so that [`discover`] can check that the library has them all: cudarc
/// panics at the first call of a missing one.
macro_rules! import {
    ($($name:ident)*) => {
        use sys::{$($name),*};
        const SYMBOLS: &[&str] = &[$(stringify!($name)),*];
    };
}

import! {
    cuInit cuDeviceGetCount cuDeviceGet cuDeviceGetName cuDeviceGetUuid_v2 cuDeviceTotalMem_v2 cuDeviceGetAttribute
    cuDevicePrimaryCtxRetain cuDevicePrimaryCtxRelease_v2 cuCtxSetCurrent
    cuModuleLoadData cuModuleGetFunction cuModuleUnload cuLaunchKernel
    cuMemGetInfo_v2 cuMemAlloc_v2 cuMemFree_v2 cuMemHostAlloc cuMemFreeHost cuMemHostRegister_v2 cuMemHostUnregister
    cuIpcGetMemHandle cuIpcOpenMemHandle_v2 cuIpcCloseMemHandle cuMemGetAddressRange_v2 cuMemcpyAsync
    cuStreamCreate cuStreamQuery cuStreamDestroy_v2 cuEventCreate cuEventRecord cuEventQuery cuEventDestroy_v2
}

/// Bytes of a CUDA IPC memory handle.
pub const HANDLE_BYTES: usize = 64;

const PTX: &str = include_str!("../kernels/kernels.ptx");
const STREAM_NON_BLOCKING: u32 = 1;
const EVENT_DISABLE_TIMING: u32 = 2;
const IPC_LAZY_ENABLE_PEER_ACCESS: u32 = 1;
const HOST_REGISTER_PORTABLE: u32 = 1;
const COMPUTE_MODE_DEFAULT: c_int = 0;
/// A `CUmemcpyAttributes` that reads sources in stream order, without hints or flags.
const COPY_ATTRIBUTES: [u32; 6] = [1, 0, 0, 0, 0, 0];

/// `cuMemcpyBatchAsync` as of CUDA 12.8: targets, sources, sizes and their count; attributes, their first copies and their count;
/// the index of a failure; and the stream.
type CopyBatch = unsafe extern "C" fn(
    *const u64,
    *const u64,
    *const usize,
    usize,
    *const [u32; 6],
    *const usize,
    usize,
    *mut usize,
    sys::CUstream,
) -> CUresult;

/// A failed driver call.
#[derive(Clone, Copy, Debug, Error)]
#[error("{call} returned {result:?}")]
pub(crate) struct Failure {
    call: &'static str,
    result: CUresult,
}

impl Failure {
    pub(crate) fn is_out_of_memory(self) -> bool {
        self.result == CUresult::CUDA_ERROR_OUT_OF_MEMORY
    }
}

impl From<Failure> for Unavailable {
    fn from(failure: Failure) -> Self {
        match failure.result {
            CUresult::CUDA_ERROR_STUB_LIBRARY => Self::Stub,
            CUresult::CUDA_ERROR_NO_DEVICE => Self::NoDevice,
            _ => Self::InitFailed(failure.to_string()),
        }
    }
}

/// Calls a driver function and turns its status into a `Result`.
macro_rules! call {
    ($name:ident($($argument:expr),*)) => {
        check(stringify!($name), $name($($argument),*))
    };
}

fn check(call: &'static str, result: CUresult) -> Result<(), Failure> {
    match result {
        CUresult::CUDA_SUCCESS => Ok(()),
        result => Err(Failure { call, result }),
    }
}

fn is_ready(queried: Result<(), Failure>) -> Result<bool, Failure> {
    match queried {
        Err(failure) if failure.result == CUresult::CUDA_ERROR_NOT_READY => Ok(false),
        other => other.map(|()| true),
    }
}

/// Loads the driver and lists its GPUs, at least one. Creates no context, so it takes no device memory. Blocks while the driver starts.
///
/// # Errors
/// [`Unavailable`] says why there is none.
pub fn discover() -> Result<Vec<GpuInfo>, Unavailable> {
    load()?;
    let mut count = 0;
    // SAFETY: the pointer is to a local.
    unsafe { call!(cuDeviceGetCount(&raw mut count)) }?;
    if count <= 0 {
        return Err(Unavailable::NoDevice);
    }
    let gpus = (0..count.unsigned_abs()).map(describe);
    Ok(gpus.collect::<Result<_, _>>()?)
}

/// Returns whether the GPU's compute mode lets at most one process have a context. Creates no context.
pub fn is_exclusive(gpu: &GpuInfo) -> bool {
    let mut mode = COMPUTE_MODE_DEFAULT;
    let attribute = sys::CUdevice_attribute::CU_DEVICE_ATTRIBUTE_COMPUTE_MODE;
    let read = load().is_ok()
        && device(gpu.ordinal).is_ok_and(|device| {
            // SAFETY: the pointer is to a local.
            unsafe { call!(cuDeviceGetAttribute(&raw mut mode, attribute, device)) }.is_ok()
        });
    read && mode != COMPUTE_MODE_DEFAULT
}

fn load() -> Result<(), Unavailable> {
    // SAFETY: runs the initialisers of the system's CUDA library, which have no preconditions.
    if !unsafe { sys::is_culib_present() } {
        return Err(Unavailable::NoDriver);
    }
    // SAFETY: as above.
    let library = unsafe { sys::culib() };
    for name in SYMBOLS {
        // SAFETY: the symbol is only looked up.
        unsafe { library.get::<*const c_void>(name.as_bytes()) }
            .map_err(|_| Unavailable::MissingSymbol(name))?;
    }
    // SAFETY: takes no pointer.
    Ok(unsafe { call!(cuInit(0)) }?)
}

fn device(ordinal: u32) -> Result<sys::CUdevice, Failure> {
    let mut device = 0;
    // SAFETY: the pointer is to a local.
    unsafe { call!(cuDeviceGet(&raw mut device, ordinal.cast_signed())) }?;
    Ok(device)
}

fn describe(ordinal: u32) -> Result<GpuInfo, Failure> {
    const NAME_BYTES: c_int = 255;
    let device = device(ordinal)?;
    let mut name = [0_u8; 256];
    let mut uuid = [0_u8; 16];
    let mut total = 0;
    // SAFETY: the array is longer than `NAME_BYTES`.
    unsafe {
        call!(cuDeviceGetName(
            name.as_mut_ptr().cast(),
            NAME_BYTES,
            device
        ))
    }?;
    // SAFETY: a `CUuuid` is 16 bytes without alignment.
    unsafe { call!(cuDeviceGetUuid_v2(uuid.as_mut_ptr().cast(), device)) }?;
    // SAFETY: the pointer is to a local.
    unsafe { call!(cuDeviceTotalMem_v2(&raw mut total, device)) }?;
    let name = CStr::from_bytes_until_nul(&name).unwrap_or_default();
    Ok(GpuInfo {
        uuid: Uuid(uuid),
        ordinal,
        name: name.to_string_lossy().into_owned(),
        total_bytes: to_u64(total),
    })
}

/// The kernels of `kernels.cu`, with their arguments.
#[derive(Clone, Copy)]
pub(crate) enum Kernel {
    MovePieces([u64; 1]),
    Decode([u64; 6]),
}

/// A queue of work that runs in order. Must not outlive its [`Context`].
#[derive(Clone, Copy)]
pub(crate) struct Stream(sys::CUstream);

/// A host staging buffer for GPU copies, with the CUDA event that marks their end. Must not outlive its [`Context`].
pub(crate) struct Slot {
    host: *mut [u8],
    event: sys::CUevent,
    stream: Stream,
    is_busy: bool,
}

/// A GPU's primary context, current on this thread, and all that was created in it. Dropping it frees everything, so it must be
/// forgotten instead if work may still be running.
#[derive(Default)]
pub(crate) struct Context {
    device: Option<sys::CUdevice>,
    module: sys::CUmodule,
    functions: [sys::CUfunction; 2],
    copy_batch: Cell<Option<CopyBatch>>,
    has_pitched_copies: Cell<bool>,
    /// The features that the driver has refused since [`Self::take_refusals`], each with the reason.
    refusals: RefCell<Vec<(Fallback, String)>>,
    /// The ranges that physical memory is mapped into, by their first address.
    reservations: BTreeMap<u64, optional::Reservation>,
    streams: Vec<sys::CUstream>,
    events: Vec<sys::CUevent>,
    allocations: Vec<u64>,
    pinned: Vec<*mut c_void>,
    unpinned: Vec<Vec<u8>>,
}

impl Context {
    /// Makes the GPU's context current on this thread, without kernels.
    pub(crate) fn attach(ordinal: u32) -> Result<Self, Unavailable> {
        load()?;
        let device = device(ordinal)?;
        let mut context = null_mut();
        let mut this = Self::default();
        // SAFETY: the pointer is to a local.
        unsafe { call!(cuDevicePrimaryCtxRetain(&raw mut context, device)) }?;
        this.device = Some(device);
        // SAFETY: the context was just retained.
        unsafe { call!(cuCtxSetCurrent(context)) }?;
        Ok(this)
    }

    pub(crate) fn new(ordinal: u32) -> Result<Self, Unavailable> {
        let mut this = Self::attach(ordinal)?;
        let ptx = CString::new(PTX).unwrap_or_default();
        let mut module = null_mut();
        // SAFETY: the image is text that ends in a zero byte.
        unsafe { call!(cuModuleLoadData(&raw mut module, ptx.as_ptr().cast())) }?;
        this.module = module;
        let names = [c"move_pieces", c"decode"];
        for (function, name) in this.functions.iter_mut().zip(names) {
            // SAFETY: the module is loaded, and the name ends in a zero byte.
            unsafe { call!(cuModuleGetFunction(function, module, name.as_ptr())) }?;
        }
        this.has_pitched_copies.set(true);
        // WSL reaches its GPUs through this device. There, a batch that reads registered memory ends the context with a fault.
        if Path::new("/dev/dxg").exists() {
            this.refuse(Fallback::Batches, &"batches are not safe under WSL");
            return Ok(this);
        }
        // SAFETY: the library is loaded.
        let library = unsafe { sys::culib() };
        // SAFETY: this is the function's type, and the library is never unloaded.
        let copy_batch = unsafe { library.get::<CopyBatch>(b"cuMemcpyBatchAsync".as_slice()) };
        this.copy_batch
            .set(copy_batch.ok().map(|function| *function));
        Ok(this)
    }

    /// Whether every staging buffer ([`Slot`]) is in pinned host memory.
    pub(crate) fn is_pinned(&self) -> bool {
        self.unpinned.is_empty()
    }

    pub(crate) fn has_batches(&self) -> bool {
        self.copy_batch.get().is_some()
    }

    fn refuse(&self, feature: Fallback, reason: &dyn ToString) {
        self.refusals
            .borrow_mut()
            .push((feature, reason.to_string()));
    }

    pub(crate) fn take_refusals(&self) -> Vec<(Fallback, String)> {
        self.refusals.take()
    }

    /// Queues copies between the host and the device: one for each tall rectangle, and a batch of all other rows.
    pub(crate) fn copy_rectangles(
        &self,
        stream: Stream,
        rectangles: &[Rectangle],
        direction: Direction,
    ) -> Result<(), Failure> {
        let mut moves = Vec::new();
        for rectangle in rectangles {
            if rectangle.is_tall() && self.has_pitched_copies.get() {
                let Err(failure) = self.copy_rectangle(stream, rectangle, direction) else {
                    continue;
                };
                // A failure of the GPU itself shows in the plain copies too.
                self.has_pitched_copies.set(false);
                self.refuse(Fallback::PitchedCopies, &failure);
            }
            moves.extend(rectangle.moves(direction));
        }
        self.copy(stream, &moves)
    }

    /// Pins mapped memory for all GPUs.
    pub(crate) fn pin(&self, addresses: &Range<usize>) -> Result<(), Failure> {
        let start = ptr::without_provenance_mut(addresses.start);
        // Page faults inside the driver's call could hold up other calls. If this fails, the driver takes them.
        // SAFETY: the kernel checks the range, and only makes its pages resident.
        let _ = unsafe { madvise(start, addresses.len(), Advice::LinuxPopulateWrite) };
        // SAFETY: the driver checks the range, and does not change its contents.
        unsafe {
            call!(cuMemHostRegister_v2(
                start,
                addresses.len(),
                HOST_REGISTER_PORTABLE
            ))
        }
    }

    /// Reverses [`Self::pin`], for memory that no queued work uses.
    pub(crate) fn unpin(&self, address: usize) -> Result<(), Failure> {
        // SAFETY: the driver checks the address.
        unsafe { call!(cuMemHostUnregister(ptr::without_provenance_mut(address))) }
    }

    /// Queues copies, which may run in any order. Their host memory belongs to a staging buffer or a job.
    pub(crate) fn copy(&self, stream: Stream, moves: &[Move]) -> Result<(), Failure> {
        if moves.len() > 1
            && let Some(copy_batch) = self.copy_batch.get()
        {
            let (to, from): (Vec<u64>, Vec<u64>) = moves.iter().map(|it| (it.to, it.from)).unzip();
            let sizes: Vec<usize> = moves.iter().map(|it| to_usize(it.len)).collect();
            let count = moves.len();
            let mut failed = 0;
            // SAFETY: the arrays have `count` elements and are read before it returns. The memory is left alone until the copies end.
            let result = unsafe {
                copy_batch(
                    to.as_ptr(),
                    from.as_ptr(),
                    sizes.as_ptr(),
                    count,
                    &COPY_ATTRIBUTES,
                    &0,
                    1,
                    &raw mut failed,
                    stream.0,
                )
            };
            let Err(failure) = check("cuMemcpyBatchAsync", result) else {
                return Ok(());
            };
            // Some platforms have the function and refuse it. A real failure shows in the single copies too.
            self.copy_batch.set(None);
            self.refuse(Fallback::Batches, &failure);
        }
        moves.iter().try_for_each(|it| {
            // SAFETY: the memory is left alone until the copy ends.
            unsafe { call!(cuMemcpyAsync(it.to, it.from, to_usize(it.len), stream.0)) }
        })
    }

    /// The handle with which another process maps an allocation.
    pub(crate) fn export(&self, address: u64) -> Result<[u8; HANDLE_BYTES], Failure> {
        let mut handle = [0_u8; HANDLE_BYTES];
        // SAFETY: a `CUipcMemHandle` is that many bytes without alignment.
        unsafe { call!(cuIpcGetMemHandle(handle.as_mut_ptr().cast(), address)) }?;
        Ok(handle)
    }

    /// Fails if the context has suffered an error from which it cannot recover.
    pub(crate) fn probe(&self) -> Result<(), Failure> {
        for stream in &self.streams {
            // SAFETY: the stream lives as long as `self`.
            is_ready(unsafe { call!(cuStreamQuery(*stream)) })?;
        }
        Ok(())
    }

    /// Whether queued work may still run. A stream that reports an error runs nothing more.
    pub(crate) fn is_busy(&self) -> bool {
        self.streams.iter().any(|stream| {
            // SAFETY: the stream lives as long as `self`.
            let status = unsafe { cuStreamQuery(*stream) };
            status == CUresult::CUDA_ERROR_NOT_READY
        })
    }

    pub(crate) fn free_bytes(&self) -> Result<u64, Failure> {
        let mut free = 0;
        let mut total = 0;
        // SAFETY: the pointers are to locals.
        unsafe { call!(cuMemGetInfo_v2(&raw mut free, &raw mut total)) }?;
        Ok(to_u64(free))
    }

    /// Allocates device memory that lives as long as the CUDA context.
    pub(crate) fn allocate(&mut self, bytes: u64) -> Result<u64, Failure> {
        let mut address = 0;
        // SAFETY: the pointer is to a local.
        unsafe { call!(cuMemAlloc_v2(&raw mut address, to_usize(bytes))) }?;
        self.allocations.push(address);
        Ok(address)
    }

    /// Maps another process's allocation.
    pub(crate) fn import(&mut self, handle: [u8; HANDLE_BYTES]) -> Result<Range<u64>, Failure> {
        let reserved = handle.map(|byte| c_char::from_ne_bytes([byte]));
        let handle = sys::CUipcMemHandle { reserved };
        let flags = IPC_LAZY_ENABLE_PEER_ACCESS;
        let mut address = 0;
        let mut base = 0;
        let mut bytes = 0;
        // SAFETY: the pointer is to a local; the driver validates the handle.
        unsafe { call!(cuIpcOpenMemHandle_v2(&raw mut address, handle, flags)) }?;
        // SAFETY: the pointers are to locals.
        match unsafe {
            call!(cuMemGetAddressRange_v2(
                &raw mut base,
                &raw mut bytes,
                address
            ))
        } {
            Ok(()) => Ok(address..base + to_u64(bytes)),
            Err(failure) => self.close(address).and(Err(failure)),
        }
    }

    /// Unmaps an import that no queued work uses.
    pub(crate) fn close(&mut self, address: u64) -> Result<(), Failure> {
        if self.reservations.remove(&address).is_some() {
            return Ok(());
        }
        // SAFETY: takes no host pointer.
        unsafe { call!(cuIpcCloseMemHandle(address)) }
    }

    pub(crate) fn stream(&mut self) -> Result<Stream, Failure> {
        let mut stream = null_mut();
        // SAFETY: the pointer is to a local.
        unsafe { call!(cuStreamCreate(&raw mut stream, STREAM_NON_BLOCKING)) }?;
        self.streams.push(stream);
        Ok(Stream(stream))
    }

    /// Creates a host staging buffer for copies on `stream`; in ordinary memory if pinning is not wanted or fails.
    pub(crate) fn slot(
        &mut self,
        stream: Stream,
        bytes: usize,
        pin: bool,
    ) -> Result<Slot, Failure> {
        let mut event = null_mut();
        let mut pinned = null_mut();
        // SAFETY: the pointer is to a local.
        unsafe { call!(cuEventCreate(&raw mut event, EVENT_DISABLE_TIMING)) }?;
        self.events.push(event);
        // SAFETY: the pointer is to a local.
        let host = if pin && unsafe { call!(cuMemHostAlloc(&raw mut pinned, bytes, 0)) }.is_ok() {
            self.pinned.push(pinned);
            // SAFETY: that many bytes were just allocated.
            unsafe { pinned.cast::<u8>().write_bytes(0, bytes) };
            pinned.cast()
        } else {
            if pin {
                self.refuse(Fallback::Pinning, &"cuMemHostAlloc failed");
            }
            let mut memory = vec![0; bytes];
            let host = memory.as_mut_ptr();
            self.unpinned.push(memory);
            host
        };
        Ok(Slot {
            host: ptr::slice_from_raw_parts_mut(host, bytes),
            event,
            stream,
            is_busy: false,
        })
    }

    /// Queues a kernel on a grid of `x` by `y` blocks.
    pub(crate) fn launch(
        &self,
        stream: Stream,
        mut kernel: Kernel,
        [x, y, threads]: [u32; 3],
    ) -> Result<(), Failure> {
        let [move_pieces, decode] = self.functions;
        let (function, arguments) = match &mut kernel {
            Kernel::MovePieces(arguments) => (move_pieces, arguments.as_mut_slice()),
            Kernel::Decode(arguments) => (decode, arguments.as_mut_slice()),
        };
        let pointers = arguments
            .iter_mut()
            .map(|value| ptr::from_mut(value).cast());
        let mut pointers: Vec<*mut c_void> = pointers.collect();
        let list = pointers.as_mut_ptr();
        let extra = null_mut();
        // SAFETY: there is a pointer for each parameter, which the driver reads before it returns. A 32-bit parameter is the first
        // half of its little-endian argument.
        unsafe {
            call!(cuLaunchKernel(
                function, x, y, 1, threads, 1, 1, 0, stream.0, list, extra
            ))
        }
    }
}

impl Drop for Context {
    fn drop(&mut self) {
        for event in &self.events {
            // SAFETY: created by `slot`, and destroyed once.
            unsafe { cuEventDestroy_v2(*event) };
        }
        for stream in &self.streams {
            // SAFETY: created by `stream`, and destroyed once.
            unsafe { cuStreamDestroy_v2(*stream) };
        }
        self.reservations.clear();
        for address in &self.allocations {
            // SAFETY: takes no host pointer.
            unsafe { cuMemFree_v2(*address) };
        }
        for host in &self.pinned {
            // SAFETY: allocated by `slot`; no copy is running, and the slot is not used again.
            unsafe { cuMemFreeHost(*host) };
        }
        if !self.module.is_null() {
            // SAFETY: loaded by `new`, and unloaded once.
            unsafe { cuModuleUnload(self.module) };
        }
        if let Some(device) = self.device {
            // SAFETY: retained by `new`, and released once.
            unsafe { cuDevicePrimaryCtxRelease_v2(device) };
        }
    }
}

impl Slot {
    const MISUSED: Failure = Failure {
        call: "an access to the staging buffer",
        result: CUresult::CUDA_ERROR_INVALID_VALUE,
    };

    /// A part of the staging buffer; fails from the first queued copy until [`Slot::is_done`].
    pub(crate) fn bytes(&mut self, range: Range<usize>) -> Result<&mut [u8], Failure> {
        if self.is_busy {
            return Err(Self::MISUSED);
        }
        // SAFETY: the context keeps the initialised memory alive, only this slot points to it, and no copy is running.
        unsafe { &mut *self.host }
            .get_mut(range)
            .ok_or(Self::MISUSED)
    }

    /// Returns the host address of a range of the staging buffer, for a GPU copy, and marks the buffer busy.
    pub(crate) fn lend(&mut self, range: &Range<usize>) -> Result<u64, Failure> {
        self.is_busy = true;
        let start = self.host.cast::<u8>().expose_provenance() + range.start;
        let fits = range.end <= self.host.len();
        fits.then_some(to_u64(start)).ok_or(Self::MISUSED)
    }

    /// Records the CUDA event that marks the end of the staging buffer's work on the stream.
    pub(crate) fn record(&mut self) -> Result<(), Failure> {
        // SAFETY: event and stream live as long as the context.
        unsafe { call!(cuEventRecord(self.event, self.stream.0)) }
    }

    /// Whether the work before [`Slot::record`], which must follow the last copy, has finished.
    pub(crate) fn is_done(&mut self) -> Result<bool, Failure> {
        // SAFETY: the event lives as long as the context.
        self.is_busy = !is_ready(unsafe { call!(cuEventQuery(self.event)) })?;
        Ok(!self.is_busy)
    }
}
