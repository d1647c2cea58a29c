//! An engine's K/V pages in GPU memory, mapped by CUDA IPC.

mod checks;
mod load;
mod register;

use std::os::fd::OwnedFd;
use std::sync::Arc;

use rustix::io::Errno;
use rustix::net::RecvFlags;
use ultrakv_actors::CacheHandle;
use ultrakv_base::to_usize;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gpu::{DeviceRanges, Gpu, GpuError, Import, STEP_BYTES, Uuid};
use ultrakv_wire::client::{GpuPages, Item};

pub(super) use self::register::Registration;
use crate::upload::Upload;

/// The size of a window, the blocks that a GPU transfer moves at a time, in GPU copy steps. A window is also limited to a 32nd of the
/// cache's budget, but holds at least one block.
const WINDOW_STEPS: u64 = 3;
const WINDOW_BLOCKS_MAX: u64 = 1_024;

/// One of an engine's K/V tensors in GPU memory, imported through CUDA IPC. It holds a slice of every page, at a fixed stride.
struct Tensor {
    import: Import,
    offset: u64,
    page_bytes: u64,
    page_stride: u64,
}

/// The GPU pages of an engine's K/V cache that one connection has registered.
pub(super) struct GpuRegion {
    pub(super) number: u32,
    gpu: Gpu,
    tensors: Vec<Tensor>,
    page_count: u64,
    block_bytes: u64,
    /// A duplicate descriptor of the client's socket, used to detect that the client has disconnected.
    socket: Arc<OwnedFd>,
}

impl GpuRegion {
    /// Checks that every page lies inside the mapped allocations.
    fn new(
        pages: GpuPages,
        gpu: Gpu,
        imports: &[Import],
        socket: Arc<OwnedFd>,
    ) -> Result<Self, Problem> {
        let mut region = Self {
            number: pages.region,
            gpu,
            tensors: Vec::with_capacity(pages.tensors.len()),
            page_count: pages.page_count.into(),
            block_bytes: 0,
            socket,
        };
        for tensor in pages.tensors {
            let import = imports.get(tensor.handle);
            let import = import.ok_or_else(|| invalid("a tensor names a missing allocation"))?;
            region.tensors.push(Tensor {
                import: import.clone(),
                offset: tensor.offset,
                page_bytes: tensor.page_bytes,
                page_stride: tensor.page_stride,
            });
        }
        // If the last page fits, all do.
        region.block_bytes = region.page(region.page_count.saturating_sub(1))?.len();
        Ok(region)
    }

    /// Returns once the allocations are unmapped, so that the client can free them.
    pub(super) async fn close(self: Arc<Self>) -> Result<(), Problem> {
        let gpu = self.gpu.clone();
        drop(self);
        gpu.unmapped().await.map_err(failed)
    }

    pub(super) fn uuid(&self) -> Uuid {
        self.gpu.info().uuid
    }

    fn page(&self, page: u64) -> Result<DeviceRanges, Problem> {
        let mut span = DeviceRanges::new();
        for tensor in &self.tensors {
            let start = page.checked_mul(tensor.page_stride);
            let start = start.and_then(|start| start.checked_add(tensor.offset));
            let start = start.ok_or(GpuError::Range).map_err(failed)?;
            span.push(&tensor.import, start, tensor.page_bytes)
                .map_err(failed)?;
        }
        Ok(span)
    }

    /// Checks that every item of a request names a whole page of the registered GPU region.
    pub(super) fn check(&self, items: &[Item]) -> Result<(), Problem> {
        let pages = self.page_count;
        let bytes = self.block_bytes;
        let is_outside = |item: &&Item| {
            item.region != self.number || item.offset >= pages || item.length != bytes
        };
        match items.iter().find(is_outside) {
            Some(item) => Err(invalid(format!(
                "block {} is not one of the {pages} registered pages of {bytes} bytes",
                item.index
            ))),
            None => Ok(()),
        }
    }

    /// Fails once the client has closed its side, after which its pages may hold anything.
    fn check_client(&self) -> Result<(), Problem> {
        let flags = RecvFlags::PEEK | RecvFlags::DONTWAIT;
        match rustix::net::recv(&*self.socket, &mut [0_u8; 1], flags) {
            Ok((1, _)) | Err(Errno::AGAIN) => Ok(()),
            _ => Err(Problem::deadline()),
        }
    }

    fn pages(&self, items: &[Item]) -> Result<Vec<DeviceRanges>, Problem> {
        items.iter().map(|item| self.page(item.offset)).collect()
    }

    pub(super) fn window_length(&self, cache: &CacheHandle) -> usize {
        let fitting = |bytes: u64| bytes / self.block_bytes.max(1);
        let blocks = (WINDOW_STEPS * fitting(STEP_BYTES)).min(fitting(cache.bytes_max() / 32));
        to_usize(blocks.clamp(1, WINDOW_BLOCKS_MAX))
    }

    /// Receives all blocks of an upload from the items' pages.
    pub(super) async fn save(
        &self,
        items: &[Item],
        upload: &mut Upload<'_>,
    ) -> Result<(), Problem> {
        upload.download(&self.gpu, self.pages(items)?, failed).await
    }
}

fn failed(error: GpuError) -> Problem {
    match error {
        GpuError::Lost(_) => Problem::unavailable("gpu_failed", error.to_string()),
        GpuError::Import(_) => no_ipc(error.to_string()),
        _ => invalid(error.to_string()),
    }
}

fn no_ipc(why: impl Into<String>) -> Problem {
    Problem::unavailable("gpu_ipc_unavailable", why)
}

pub(super) fn invalid(why: impl Into<String>) -> Problem {
    Problem::bad_request("gpu_pages_invalid", why)
}
