//! `REGISTER` of an engine's GPU pages: in one frame with CUDA IPC handles, or in steps with file descriptors.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use serde::Serialize;
use ultrakv_actors::{CacheHandle, GpuProblem};
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gpu::{Gpu, Import, Uuid};
use ultrakv_wire::client::{GPU_TENSORS_MAX, GpuPages};

use super::{GpuRegion, failed, invalid, no_ipc};

/// What a connection has of a registration so far.
pub(in crate::binary) struct Registration {
    /// A duplicate descriptor of the client's Unix socket, for GPU regions to detect a disconnect; only on a node with GPUs.
    socket: Option<Arc<OwnedFd>>,
    /// They are mapped together, once their pages arrive.
    allocations: Vec<Allocation>,
}

/// Physical GPU memory that an engine has exported.
struct Allocation {
    gpu: Uuid,
    descriptor: OwnedFd,
    bytes: u64,
}

/// The response to an engine that is about to size its cache.
#[derive(Serialize)]
pub(in crate::binary) struct Prepared {
    open: bool,
    reserve_bytes: u64,
}

impl Registration {
    pub(in crate::binary) const fn new(socket: Option<Arc<OwnedFd>>) -> Self {
        Self {
            socket,
            allocations: Vec::new(),
        }
    }

    fn local_socket(&self) -> Result<Arc<OwnedFd>, Problem> {
        let socket = self.socket.clone();
        socket.ok_or_else(|| no_ipc("GPU pages need the Unix socket of a node with a working GPU"))
    }

    /// Takes the node's share of a GPU before its engine measures the rest.
    pub(in crate::binary) async fn prepare(
        &self,
        cache: &CacheHandle,
        uuid: Uuid,
    ) -> Result<Prepared, Problem> {
        self.local_socket()?;
        let (open, reserve_bytes) = usable(uuid, cache.prepare_gpu(uuid).await)?;
        Ok(Prepared {
            open,
            reserve_bytes,
        })
    }

    /// Keeps the node from taking the memory that a GPU's engine has yet to use.
    pub(in crate::binary) async fn leave(
        &self,
        cache: &CacheHandle,
        uuid: Uuid,
        bytes: u64,
    ) -> Result<(), Problem> {
        self.local_socket()?;
        open(cache, uuid).await?.leave_to_engine(bytes);
        Ok(())
    }

    /// Takes one more allocation. An error drops the earlier ones.
    pub(in crate::binary) fn add(
        &mut self,
        gpu: Uuid,
        descriptor: Option<OwnedFd>,
        bytes: u64,
    ) -> Result<(), Problem> {
        let mut allocations = std::mem::take(&mut self.allocations);
        self.local_socket()?;
        let descriptor =
            descriptor.ok_or_else(|| invalid("an allocation needs a file descriptor"))?;
        if allocations.len() == GPU_TENSORS_MAX {
            return Err(invalid(format!(
                "GPU pages lie in at most {GPU_TENSORS_MAX} allocations"
            )));
        }
        allocations.push(Allocation {
            gpu,
            descriptor,
            bytes,
        });
        self.allocations = allocations;
        Ok(())
    }

    /// Makes a region of pages, which lie in the allocations of their handles or else in those that were added.
    pub(in crate::binary) async fn finish(
        &mut self,
        cache: &CacheHandle,
        pages: GpuPages,
    ) -> Result<GpuRegion, Problem> {
        let allocations = std::mem::take(&mut self.allocations);
        let socket = self.local_socket()?;
        let gpu = open(cache, Uuid(pages.gpu)).await?;
        let mut imports = Vec::new();
        for handle in &pages.handles {
            imports.push(gpu.import(*handle).await.map_err(failed)?);
        }
        if imports.is_empty() {
            imports = map(&gpu, allocations).await?;
        }
        GpuRegion::new(pages, gpu, &imports, socket)
    }

    /// Drops the allocations that await their pages.
    pub(in crate::binary) fn abandon(&mut self) {
        self.allocations.clear();
    }
}

async fn map(gpu: &Gpu, allocations: Vec<Allocation>) -> Result<Vec<Import>, Problem> {
    if allocations.is_empty() {
        return Err(invalid("GPU pages need a handle or an allocation"));
    }
    if allocations.iter().any(|it| it.gpu != gpu.info().uuid) {
        return Err(invalid("an allocation is on another GPU than the pages"));
    }
    let descriptors = allocations.into_iter().map(|it| (it.descriptor, it.bytes));
    let imports = gpu.import_descriptors(descriptors.collect()).await;
    imports.map_err(failed)
}

async fn open(cache: &CacheHandle, uuid: Uuid) -> Result<Gpu, Problem> {
    usable(uuid, cache.open_gpu(uuid).await)
}

fn usable<T>(uuid: Uuid, opened: Option<Result<T, GpuProblem>>) -> Result<T, Problem> {
    let opened = opened.ok_or_else(|| no_ipc(format!("this node does not use {uuid}")))?;
    opened.map_err(|problem| no_ipc(problem.detail).hint(problem.hint))
}
