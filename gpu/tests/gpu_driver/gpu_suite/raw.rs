//! Direct calls of the driver, for the tests that play an engine or measure the device itself.

#![expect(unsafe_code, reason = "the CUDA driver is a C library")]

use std::ffi::{CStr, CString, c_void};
use std::ptr::{self, null_mut};

use cudarc::driver::sys;

macro_rules! call {
    ($name:ident($($argument:expr),*)) => {{
        // SAFETY: each pointer is to a local, or to a buffer of the length that is passed with it.
        let result = unsafe { sys::$name($($argument),*) };
        assert_eq!(result, sys::CUresult::CUDA_SUCCESS, stringify!($name));
    }};
}

/// Direct access to the first GPU through the CUDA driver API, for tests. It frees nothing: the process ends with the test.
pub(super) struct Raw {
    stream: sys::CUstream,
    module: sys::CUmodule,
}

impl Raw {
    pub(super) fn new() -> Self {
        let (mut device, mut context, mut stream, mut module) =
            (0, null_mut(), null_mut(), null_mut());
        let ptx = CString::new(include_str!("../../../kernels/kernels.ptx")).unwrap();
        call!(cuInit(0));
        call!(cuDeviceGet(&raw mut device, 0));
        call!(cuDevicePrimaryCtxRetain(&raw mut context, device));
        call!(cuCtxSetCurrent(context));
        call!(cuStreamCreate(&raw mut stream, 1));
        call!(cuModuleLoadData(&raw mut module, ptx.as_ptr().cast()));
        Self { stream, module }
    }

    pub(super) fn allocate(&self, contents: &[u8]) -> u64 {
        let mut address = 0;
        call!(cuMemAlloc_v2(&raw mut address, contents.len()));
        call!(cuMemcpyHtoD_v2(
            address,
            contents.as_ptr().cast(),
            contents.len()
        ));
        self.wait();
        address
    }

    pub(super) fn read(&self, address: u64, len: usize) -> Vec<u8> {
        let mut bytes = vec![0_u8; len];
        call!(cuMemcpyDtoH_v2(bytes.as_mut_ptr().cast(), address, len));
        bytes
    }

    pub(super) fn export(&self, address: u64) -> [u8; 64] {
        let mut handle = [0_u8; 64];
        call!(cuIpcGetMemHandle(handle.as_mut_ptr().cast(), address));
        handle
    }

    /// A function that queues a copy of `len` pinned bytes to the device.
    pub(super) fn pinned_copy(&self, to: u64, len: usize) -> impl Fn() {
        let mut host = null_mut();
        call!(cuMemHostAlloc(&raw mut host, len, 0));
        move || self.copy(host.expose_provenance().try_into().unwrap(), to, len)
    }

    pub(super) fn copy(&self, from: u64, to: u64, len: usize) {
        call!(cuMemcpyAsync(to, from, len, self.stream));
    }

    pub(super) fn launch(&self, name: &CStr, [x, y]: [u32; 2], arguments: &mut [u64]) {
        let mut function = null_mut();
        call!(cuModuleGetFunction(
            &raw mut function,
            self.module,
            name.as_ptr()
        ));
        let pointers = arguments
            .iter_mut()
            .map(|value| ptr::from_mut(value).cast());
        let mut pointers: Vec<*mut c_void> = pointers.collect();
        call!(cuLaunchKernel(
            function,
            x,
            y,
            1,
            128,
            1,
            1,
            0,
            self.stream,
            pointers.as_mut_ptr(),
            null_mut()
        ));
    }

    pub(super) fn wait(&self) {
        call!(cuCtxSynchronize());
    }
}
