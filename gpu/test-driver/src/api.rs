//! The exported functions. Handles are numbers, and a context is its device's ordinal plus one.

#![expect(unsafe_code, reason = "implements a C interface")]

use std::cell::RefCell;
use std::ffi::{CStr, c_char};
use std::sync::{Arc, Mutex, OnceLock, PoisonError};

use crate::control::Control;
use crate::driver::{Device, Work};
use crate::host::{Host, Origin, unpin};
use crate::launch::Launch;
use crate::ledger::{Count, thread_cpu_nanoseconds};
use crate::memory::{FIRST_ADDRESS, Handle};
use crate::physical::{Access, FILE_DESCRIPTOR, GRANULE_BYTES, Physical, Properties};
use crate::pitched::Rectangle;
use crate::{Result, Status, narrow, ptx, require};

static DEVICES: OnceLock<Result<Vec<Mutex<Device>>>> = OnceLock::new();

thread_local! {
    static CONTEXTS: RefCell<Vec<usize>> = const { RefCell::new(Vec::new()) };
}

const NAME: &[u8] = b"UltraKV test GPU\0";
const POINTER_ATTRIBUTE_DEVICE_ORDINAL: u32 = 9;
const DEVICE_ATTRIBUTE_COMPUTE_MODE: u32 = 20;
const COMPUTE_MODE_EXCLUSIVE_PROCESS: i32 = 3;

type Out<'a, T> = Option<&'a mut T>;

fn put<T>(out: Out<'_, T>, value: T) -> Result {
    *out.ok_or(Status::INVALID_VALUE)? = value;
    Ok(())
}

fn devices() -> Result<&'static [Mutex<Device>]> {
    let devices = DEVICES.get().and_then(|devices| devices.as_deref().ok());
    devices.ok_or(Status::NOT_INITIALIZED)
}

fn on<T>(ordinal: impl TryInto<usize>, act: impl FnOnce(&mut Device) -> Result<T>) -> Result<T> {
    let device = devices()?.get(ordinal.try_into().unwrap_or(usize::MAX));
    let device = device.ok_or(Status::INVALID_DEVICE)?;
    act(&mut device.lock().unwrap_or_else(PoisonError::into_inner))
}

/// Acts on the device of this thread's context, unless it has failed.
fn current(act: impl FnOnce(&mut Device) -> Result) -> Result {
    let context = CONTEXTS.with_borrow(|stack| stack.last().copied());
    on(context.ok_or(Status::INVALID_CONTEXT)? - 1, |device| {
        require(device.retained > 0, Status::INVALID_CONTEXT)?;
        device.ledger.add(Count::Calls, 1);
        let began = thread_cpu_nanoseconds();
        device.check()?;
        let outcome = act(device);
        device.publish();
        let spent = thread_cpu_nanoseconds() - began;
        device.ledger.add(Count::CpuNanoseconds, narrow(spent));
        outcome
    })
}

fn push(context: usize) -> Result {
    require(
        (1..=devices()?.len()).contains(&context),
        Status::INVALID_CONTEXT,
    )?;
    CONTEXTS.with_borrow_mut(|stack| stack.push(context));
    Ok(())
}

fn run_now(work: Work) -> Result {
    current(|device| device.validate(&work).and_then(|()| device.run(work)))
}

fn enqueue(stream: usize, work: Work) -> Result {
    current(|device| device.enqueue(stream, work))
}

/// A copy whose direction follows from its addresses.
///
/// # Safety
/// The caller keeps its host memory until the copy is done.
unsafe fn copy(to: u64, from: u64, len: usize) -> Result<Work> {
    // SAFETY: guaranteed by the caller.
    let host = |address| unsafe { Host::new(narrow(address), len) };
    match [from, to].map(|address| address >= FIRST_ADDRESS) {
        [true, true] => Ok(Work::Copy { from, to, len }),
        [true, false] => Ok(Work::Download(from, host(to))),
        [false, true] => Ok(Work::Upload(host(from), to)),
        [false, false] => Err(Status::NOT_SUPPORTED),
    }
}

/// Exports functions whose bodies return a [`Result`]. Their callers must keep the rules of the CUDA driver API.
macro_rules! export {
    ($(fn $name:ident($($argument:ident: $type:ty),*) $body:block)*) => {$(
        #[unsafe(no_mangle)]
        unsafe extern "C" fn $name($($argument: $type),*) -> u32 {
            let body = move || -> Result { $body };
            code(body)
        }
    )*};
}

fn code(body: impl FnOnce() -> Result) -> u32 {
    body().err().map_or(0, |status| status.0)
}

export! {
    fn cuInit(flags: u32) {
        require(flags == 0, Status::INVALID_VALUE)?;
        let devices = DEVICES.get_or_init(|| {
            let control = Arc::new(Control::read()?);
            let device = |ordinal| Mutex::new(Device::new(ordinal, Arc::clone(&control)));
            Ok((0..control.devices).map(device).collect())
        });
        devices.as_ref().map(drop).map_err(|status| *status)
    }
    fn cuDeviceGetCount(count: Out<'_, i32>) {
        put(count, on(0, |device| Ok(device.control.devices.into()))?)
    }
    fn cuDeviceGet(out: Out<'_, i32>, ordinal: i32) {
        on(ordinal, |_| put(out, ordinal))
    }
    fn cuDeviceGetName(name: usize, len: i32, ordinal: i32) {
        require(usize::try_from(len).is_ok_and(|len| len >= NAME.len()), Status::INVALID_VALUE)?;
        on(ordinal, |_| Ok(()))?;
        // SAFETY: the caller's buffer has `len` bytes.
        unsafe { Host::new(name, NAME.len()) }.bytes_mut().copy_from_slice(NAME);
        Ok(())
    }
    fn cuDeviceGetUuid_v2(out: Out<'_, [u8; 16]>, ordinal: i32) {
        let mut uuid = *b"ultrakv-test-gp?";
        let [.., last] = &mut uuid;
        *last = on(ordinal, |device| Ok(device.ordinal))?;
        put(out, uuid)
    }
    fn cuDeviceTotalMem_v2(bytes: Out<'_, u64>, ordinal: i32) {
        on(ordinal, |device| put(bytes, device.control.device_bytes))
    }
    fn cuDeviceGetAttribute(value: Out<'_, i32>, attribute: u32, ordinal: i32) {
        require(attribute == DEVICE_ATTRIBUTE_COMPUTE_MODE, Status::NOT_SUPPORTED)?;
        on(ordinal, |device| put(value, i32::from(device.injects("exclusive")) * COMPUTE_MODE_EXCLUSIVE_PROCESS))
    }

    fn cuDevicePrimaryCtxRetain(context: Out<'_, usize>, ordinal: i32) {
        on(ordinal, |device| {
            device.retain()?;
            put(context, usize::from(device.ordinal) + 1)
        })
    }
    fn cuDevicePrimaryCtxRelease_v2(ordinal: i32) {
        on(ordinal, |device| {
            device.retained = device.retained.checked_sub(1).ok_or(Status::INVALID_CONTEXT)?;
            device.publish();
            Ok(())
        })
    }
    fn cuCtxSetCurrent(context: usize) {
        CONTEXTS.with_borrow_mut(Vec::pop);
        if context == 0 { Ok(()) } else { push(context) }
    }
    fn cuCtxGetCurrent(context: Out<'_, usize>) {
        put(context, CONTEXTS.with_borrow(|stack| stack.last().copied().unwrap_or(0)))
    }
    fn cuCtxPushCurrent_v2(context: usize) {
        push(context)
    }
    fn cuCtxPopCurrent_v2(context: Out<'_, usize>) {
        let popped = CONTEXTS.with_borrow_mut(Vec::pop).ok_or(Status::INVALID_CONTEXT)?;
        put(context, popped).or(Ok(()))
    }
    fn cuCtxGetDevice(ordinal: Out<'_, i32>) {
        current(|device| put(ordinal, device.ordinal.into()))
    }
    fn cuCtxSynchronize() {
        current(Device::synchronize)
    }

    fn cuMemGetInfo_v2(free: Out<'_, u64>, total: Out<'_, u64>) {
        current(|device| put(free, device.free_bytes()).and(put(total, device.control.device_bytes)))
    }
    fn cuMemAlloc_v2(address: Out<'_, u64>, len: u64) {
        current(|device| {
            require(len > 0, Status::INVALID_VALUE)?;
            require(len <= device.free_bytes() && !device.injects("oom"), Status::OUT_OF_MEMORY)?;
            put(address, device.memory.allocate(len)?)
        })
    }
    fn cuMemFree_v2(address: u64) {
        current(|device| device.memory.release(address, false))
    }
    fn cuMemGetAddressRange_v2(base: Out<'_, u64>, len: Out<'_, u64>, address: u64) {
        current(|device| {
            let found = device.memory.around(address)?;
            put(base, found.0).and(put(len, found.1)).or(Ok(()))
        })
    }
    fn cuPointerGetAttribute(ordinal: Out<'_, i32>, attribute: u32, address: u64) {
        require(attribute == POINTER_ATTRIBUTE_DEVICE_ORDINAL, Status::NOT_SUPPORTED)?;
        let owner = |index| on(index, |device| device.memory.around(address).map(|_| device.ordinal)).ok();
        put(ordinal, (0..devices()?.len()).find_map(owner).ok_or(Status::INVALID_VALUE)?.into())
    }
    fn cuMemHostAlloc(address: Out<'_, usize>, len: usize, flags: u32) {
        current(|device| {
            require(flags == 0, Status::NOT_SUPPORTED)?;
            require(!device.injects("no-pin"), Status::OUT_OF_MEMORY)?;
            let mut memory = vec![0xa5; len];
            let start = memory.as_mut_ptr().expose_provenance();
            // SAFETY: its bytes are not accessed.
            unsafe { Host::new(start, len) }.pin(Origin::Allocated)?;
            device.pinned.insert(start, memory);
            put(address, start)
        })
    }
    fn cuMemFreeHost(address: usize) {
        current(|device| {
            device.synchronize()?;
            unpin(address)?;
            device.pinned.remove(&address).map(drop).ok_or(Status::INVALID_VALUE)
        })
    }
    fn cuMemHostRegister_v2(address: usize, len: usize, flags: u32) {
        current(|device| {
            // Only memory that all contexts can use.
            require(flags == 1, Status::NOT_SUPPORTED)?;
            require(!device.injects("no-pin"), Status::OUT_OF_MEMORY)?;
            // SAFETY: its bytes are not accessed.
            unsafe { Host::new(address, len) }.pin(Origin::Registered)
        })
    }
    fn cuMemHostUnregister(address: usize) {
        current(|_| unpin(address))
    }

    fn cuIpcGetMemHandle(handle: Out<'_, Handle>, address: u64) {
        current(|device| put(handle, device.memory.export(address)?))
    }
    fn cuIpcOpenMemHandle_v2(address: Out<'_, u64>, handle: Handle, flags: u32) {
        current(|device| {
            require(flags == 1, Status::INVALID_VALUE)?;
            require(!device.injects("no-ipc"), Status::NOT_SUPPORTED)?;
            put(address, device.memory.import(handle)?)
        })
    }
    fn cuIpcCloseMemHandle(address: u64) {
        current(|device| device.memory.release(address, true))
    }

    fn cuMemGetAllocationGranularity(bytes: Out<'_, u64>, properties: Option<&Properties>, _option: u32) {
        require(properties.is_some(), Status::INVALID_VALUE)?;
        put(bytes, GRANULE_BYTES)
    }
    fn cuMemCreate(handle: Out<'_, usize>, len: u64, properties: Option<&Properties>, flags: u64) {
        let properties = properties.ok_or(Status::INVALID_VALUE)?;
        current(|device| {
            // Only pinned memory on the current device.
            require(flags == 0 && properties.kind == 1 && properties.location.is_device(device.ordinal), Status::INVALID_VALUE)?;
            let is_exportable = properties.handle_types == FILE_DESCRIPTOR && !device.injects("no-export");
            require(is_exportable || properties.handle_types == 0, Status::NOT_SUPPORTED)?;
            require(len <= device.free_bytes() && !device.injects("oom"), Status::OUT_OF_MEMORY)?;
            put(handle, device.add_handle(Arc::new(Physical::create(len, is_exportable)?)))
        })
    }
    fn cuMemRetainAllocationHandle(handle: Out<'_, usize>, address: u64) {
        current(|device| {
            let physical = device.memory.physical_at(address)?;
            put(handle, device.add_handle(physical))
        })
    }
    fn cuMemRelease(handle: usize) {
        current(|device| device.memory.registry.handles.remove(&handle).map(drop).ok_or(Status::INVALID_VALUE))
    }
    fn cuMemExportToShareableHandle(descriptor: Out<'_, i32>, handle: usize, handle_type: u32, flags: u64) {
        require(flags == 0, Status::INVALID_VALUE)?;
        current(|device| {
            require(handle_type == FILE_DESCRIPTOR && !device.injects("no-export"), Status::NOT_SUPPORTED)?;
            put(descriptor, device.memory.registry.get(handle)?.export()?)
        })
    }
    fn cuMemImportFromShareableHandle(handle: Out<'_, usize>, descriptor: usize, handle_type: u32) {
        current(|device| {
            require(handle_type == FILE_DESCRIPTOR && !device.injects("no-import"), Status::NOT_SUPPORTED)?;
            put(handle, device.add_handle(Arc::new(Physical::import(descriptor)?)))
        })
    }
    fn cuMemAddressReserve(address: Out<'_, u64>, len: u64, alignment: u64, hint: u64, flags: u64) {
        require([alignment, hint, flags] == [0; 3], Status::NOT_SUPPORTED)?;
        current(|device| put(address, device.memory.reserve(len)?))
    }
    fn cuMemAddressFree(address: u64, len: u64) {
        current(|device| device.memory.free_reservation(address, len))
    }
    fn cuMemMap(address: u64, len: u64, offset: u64, handle: usize, flags: u64) {
        require([offset, flags] == [0; 2], Status::INVALID_VALUE)?;
        current(|device| device.memory.map(address, len, handle))
    }
    fn cuMemSetAccess(address: u64, len: u64, access: Option<&Access>, count: usize) {
        let access = access.ok_or(Status::INVALID_VALUE)?;
        current(|device| {
            // Only reading and writing by the current device.
            require(count == 1 && access.flags == 3 && access.location.is_device(device.ordinal), Status::NOT_SUPPORTED)?;
            device.memory.grant_access(address, len)
        })
    }
    fn cuMemUnmap(address: u64, len: u64) {
        current(|device| device.memory.unmap(address, len))
    }
    fn cuGetErrorString(_status: u32, text: Out<'_, *const c_char>) {
        put(text, c"an error of the test driver".as_ptr())
    }

    fn cuMemcpyHtoD_v2(to: u64, from: usize, len: usize) {
        // SAFETY: the caller's buffer has `len` bytes.
        run_now(Work::Upload(unsafe { Host::new(from, len) }, to))
    }
    fn cuMemcpyDtoH_v2(to: usize, from: u64, len: usize) {
        // SAFETY: the caller's buffer has `len` bytes.
        run_now(Work::Download(from, unsafe { Host::new(to, len) }))
    }
    fn cuMemcpyAsync(to: u64, from: u64, len: usize, stream: usize) {
        // SAFETY: the caller keeps its buffer until the copy is done.
        enqueue(stream, unsafe { copy(to, from, len) }?)
    }
    fn cuMemcpy2DAsync_v2(rectangle: Option<&Rectangle>, stream: usize) {
        let rows = rectangle.ok_or(Status::INVALID_VALUE)?.rows()?;
        current(|device| {
            require(!device.injects("no-pitch"), Status::NOT_SUPPORTED)?;
            // SAFETY: the caller keeps its buffer until the copy is done.
            let host = unsafe { Host::new(rows.host, rows.bytes()) };
            device.enqueue(stream, Work::Pitched(host, rows))
        })
    }
    fn cuMemcpyBatchAsync(
        to: *const u64, from: *const u64, sizes: *const usize, count: usize, attributes: Option<&[u32; 6]>,
        first: Option<&usize>, attribute_count: usize, failed: Out<'_, usize>, stream: usize
    ) {
        // Only sources that are read in stream order.
        require((attributes, first, attribute_count) == (Some(&[1, 0, 0, 0, 0, 0]), Some(&0), 1), Status::NOT_SUPPORTED)?;
        require(count > 0 && failed.is_some(), Status::INVALID_VALUE)?;
        // SAFETY: the caller's arrays have `count` elements.
        let [to, from] = [to, from].map(|addresses| unsafe { std::slice::from_raw_parts(addresses, count) });
        // SAFETY: as above.
        let sizes = unsafe { std::slice::from_raw_parts(sizes, count) };
        current(|device| {
            require(!device.injects("no-batch"), Status::NOT_SUPPORTED)?;
            // A batch has no order.
            to.iter().zip(from).zip(sizes).rev().try_for_each(|((to, from), len)| {
                // SAFETY: the caller keeps its buffers until the copies are done.
                let work = unsafe { copy(*to, *from, *len) }?;
                if let Work::Upload(host, _) = work && host.origin()? == Origin::Registered && device.injects("batch-fault") {
                    return Err(device.fail(Status::ILLEGAL_ADDRESS));
                }
                device.enqueue(stream, work)
            })
        })
    }

    fn cuStreamCreate(stream: Out<'_, usize>, flags: u32) {
        // Only streams that do not wait for the default stream.
        require(flags == 1, Status::NOT_SUPPORTED)?;
        current(|device| put(stream, device.create_stream()))
    }
    fn cuStreamQuery(stream: usize) {
        current(|device| device.query_stream(stream))
    }
    fn cuStreamDestroy_v2(stream: usize) {
        current(|device| device.destroy_stream(stream))
    }
    fn cuEventCreate(event: Out<'_, usize>, flags: u32) {
        // Only events without timing.
        require(flags == 2, Status::NOT_SUPPORTED)?;
        current(|device| put(event, device.create_event()))
    }
    fn cuEventRecord(event: usize, stream: usize) {
        enqueue(stream, Work::Record(event))
    }
    fn cuEventQuery(event: usize) {
        current(|device| device.query_event(event))
    }
    fn cuEventDestroy_v2(event: usize) {
        current(|device| device.destroy_event(event))
    }

    fn cuModuleLoadData(module: Out<'_, usize>, image: *const c_char) {
        // SAFETY: PTX ends in a zero byte.
        let text = unsafe { CStr::from_ptr(image) }.to_string_lossy();
        current(|device| {
            let kernels = ptx::parse(&device.control.edit(&text))?;
            let handle = device.handle();
            device.modules.insert(handle, kernels.into_iter().map(Arc::new).collect());
            put(module, handle)
        })
    }
    fn cuModuleGetFunction(function: Out<'_, usize>, module: usize, name: *const c_char) {
        // SAFETY: the name ends in a zero byte.
        let name = unsafe { CStr::from_ptr(name) }.to_string_lossy();
        current(|device| {
            let kernels = device.modules.get(&module).ok_or(Status::INVALID_HANDLE)?;
            let kernel = kernels.iter().find(|kernel| kernel.name == name);
            let kernel = Arc::clone(kernel.ok_or(Status::NOT_FOUND)?);
            let handle = device.handle();
            device.functions.insert(handle, kernel);
            put(function, handle)
        })
    }
    fn cuModuleUnload(module: usize) {
        current(|device| device.modules.remove(&module).map(drop).ok_or(Status::INVALID_HANDLE))
    }
    fn cuLaunchKernel(
        function: usize, x: u32, y: u32, z: u32, threads: u32, threads_y: u32, threads_z: u32, shared: u32,
        stream: usize, arguments: *const usize, extra: usize
    ) {
        require([z, threads_y, threads_z] == [1; 3] && shared == 0 && extra == 0, Status::NOT_SUPPORTED)?;
        require(x > 0 && (1..65_536).contains(&y) && (1..=1024).contains(&threads), Status::INVALID_VALUE)?;
        current(|device| {
            let kernel = Arc::clone(device.functions.get(&function).ok_or(Status::INVALID_HANDLE)?);
            // SAFETY: the caller passes a pointer for each parameter.
            let pointers = unsafe { std::slice::from_raw_parts(arguments, kernel.parameters.len()) };
            let read = |(pointer, (_, len)): (&usize, &(usize, usize))| {
                // SAFETY: each points to a value of its parameter's size.
                let value = unsafe { Host::new(*pointer, *len) };
                value.bytes().iter().rfold(0, |word, byte| word << 8 | u64::from(*byte))
            };
            let arguments = pointers.iter().zip(&kernel.parameters).map(read).collect();
            device.enqueue(stream, Work::Launch(Launch { kernel, arguments, grid: [x, y], threads }))
        })
    }
}
