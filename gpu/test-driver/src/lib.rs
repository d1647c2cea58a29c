//! A CUDA driver for tests: a `libcuda.so` that runs on the CPU and interprets PTX. It is never shipped.
//!
//! It is stricter than a GPU, so that mistakes show: see `docs/internals/gpu-testing.md`. It exports only the functions that UltraKV and its
//! tests call.

mod api;
mod bus;
mod control;
mod driver;
mod host;
mod launch;
mod ledger;
mod memory;
mod physical;
mod pitched;
mod ptx;

use std::io::Write;

/// The `CUresult` codes other than success.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Status(u32);

impl Status {
    const INVALID_VALUE: Self = Self(1);
    const OUT_OF_MEMORY: Self = Self(2);
    const NOT_INITIALIZED: Self = Self(3);
    const STUB_LIBRARY: Self = Self(34);
    const DEVICE_UNAVAILABLE: Self = Self(46);
    const NO_DEVICE: Self = Self(100);
    const INVALID_DEVICE: Self = Self(101);
    const INVALID_CONTEXT: Self = Self(201);
    const INVALID_PTX: Self = Self(218);
    const INVALID_HANDLE: Self = Self(400);
    const NOT_FOUND: Self = Self(500);
    const NOT_READY: Self = Self(600);
    const ILLEGAL_ADDRESS: Self = Self(700);
    const LAUNCH_TIMEOUT: Self = Self(702);
    const ALREADY_REGISTERED: Self = Self(712);
    const MISALIGNED_ADDRESS: Self = Self(716);
    const LAUNCH_FAILED: Self = Self(719);
    const NOT_SUPPORTED: Self = Self(801);
    const UNKNOWN: Self = Self(999);

    /// Prints the reason to standard error, since a status code cannot carry it.
    fn because(self, reason: &str) -> Self {
        drop(writeln!(std::io::stderr(), "test driver: {reason}"));
        self
    }
}

type Result<T = ()> = std::result::Result<T, Status>;

fn require(condition: bool, otherwise: Status) -> Result {
    if condition { Ok(()) } else { Err(otherwise) }
}

fn wide(number: usize) -> u64 {
    u64::try_from(number).unwrap_or(u64::MAX)
}

fn narrow(number: u64) -> usize {
    usize::try_from(number).unwrap_or(usize::MAX)
}
