//! NVIDIA GPUs: discovery, device memory, transfers, CUDA IPC and codec kernels.
//!
//! The driver is loaded at run time, so the crate builds and runs without CUDA. [`discover`] lists the GPUs and [`Gpu::open`] starts
//! one. Device memory is a [`Buffer`] from the GPU's own pool or an [`Import`] of another process's allocation; transfers address
//! either through a [`DeviceRanges`]. They reach a [`HostArena`] directly, and other host memory through staging.

mod codec;
mod driver;
mod error;
mod fallback;
mod gpu;
mod host;
mod info;
mod memory;
mod numa;
mod pinner;
mod pool;
mod rectangle;
mod self_test;
mod step;
mod transfer_queue;
mod worker;

pub use driver::{HANDLE_BYTES, discover, is_exclusive};
pub use error::{GpuError, Unavailable};
pub use gpu::{Gpu, TRANSFER_BYTES_MAX};
pub use host::{HostArena, HostChunk, Target};
pub use info::{GpuInfo, Uuid};
pub(crate) use memory::IMPORTS_MAX;
pub use memory::{Buffer, DeviceRanges, Import};
pub use numa::{NearCores, numa_node};
pub use pool::{CHUNK_BYTES, PAGE_BYTES};
pub use step::STEP_BYTES;

pub use self::fallback::Fallback;
pub use self::host::Pinning;
