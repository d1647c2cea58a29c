//! An engine's K/V pages in GPU memory, mapped by CUDA IPC, and the loads into them.
//!
//! A client may reuse its pages once it has the response or the connection has closed. A copy that was started cannot be
//! cancelled, so it runs in a task that keeps the socket open until it has ended.

use std::collections::VecDeque;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use futures::future::{join, join_all};
use rustix::io::Errno;
use rustix::net::RecvFlags;
use ultrakv_actors::clock::Deadline;
use ultrakv_actors::{BlockLease, CacheHandle, Domain, LeasedBlock};
use ultrakv_cache::{BlockAddress, Codec};
use ultrakv_cluster::ClusterHandle;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gpu::{DeviceRanges, Gpu, GpuError, Import, STEP_BYTES, Uuid};
use ultrakv_wire::client::{GpuPages, Item, Kind};

use super::load::WINDOWS_IN_FLIGHT;
use super::namespace::Request;
use crate::blocks::verify;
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
    /// Maps the allocations, and checks that every page lies inside them. `socket` is none unless the client is local.
    pub(super) async fn open(
        pages: GpuPages,
        cache: &CacheHandle,
        socket: Option<Arc<OwnedFd>>,
    ) -> Result<Self, Problem> {
        let uuid = Uuid(pages.gpu);
        let socket = socket
            .ok_or_else(|| no_ipc("GPU pages need the Unix socket of a node with a working GPU"))?;
        let gpu = cache.open_gpu(uuid).await;
        let gpu = gpu.ok_or_else(|| no_ipc(format!("this node does not use {uuid}")))?;
        let gpu = gpu.map_err(|problem| no_ipc(problem.detail).hint(problem.hint))?;
        let mut imports = Vec::with_capacity(pages.handles.len());
        for handle in pages.handles {
            imports.push(gpu.import(handle).await.map_err(failed)?);
        }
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
            let import = import.ok_or_else(|| invalid("a tensor names a missing handle"))?;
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
        let (pages, bytes) = (self.page_count, self.block_bytes);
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
        usize::try_from(blocks.clamp(1, WINDOW_BLOCKS_MAX)).unwrap_or(1)
    }

    /// Receives all blocks of an upload from the items' pages.
    pub(super) async fn save(
        &self,
        items: &[Item],
        upload: &mut Upload<'_>,
    ) -> Result<(), Problem> {
        upload.download(&self.gpu, self.pages(items)?, failed).await
    }

    /// Serves a `LOAD`, and returns how many pages it filled.
    pub(super) async fn load(
        self: Arc<Self>,
        cluster: &ClusterHandle,
        request: &Request,
    ) -> Result<u32, Problem> {
        let (addresses, length) = (
            request.item_addresses(),
            self.window_length(cluster.cache()),
        );
        let is_elsewhere = addresses.len() > length && {
            let is_here = cluster.cache().contains(&addresses, request.deadline);
            is_here.await?.contains(&false)
        };
        if let Some(disk) = cluster.cache().disk() {
            let is_resident = cluster.cache().are_resident(&addresses, request.deadline);
            disk.begin_load(&addresses, &is_resident.await?);
        }
        let in_flight = if is_elsewhere { WINDOWS_IN_FLIGHT } else { 1 };
        let mut windows = request.items.chunks(length).zip(addresses.chunks(length));
        let (chain, mut running) = (Arc::from(request.addresses()), VecDeque::new());
        let fill_in_order = async {
            let mut loaded = 0;
            loop {
                for (window, wanted) in windows.by_ref().take(in_flight - running.len()) {
                    self.check_client()?;
                    if let Some(loss) = self.gpu.loss() {
                        return Err(failed(loss));
                    }
                    let fill = Fill {
                        region: Arc::clone(&self),
                        cluster: cluster.clone(),
                        domain: request.domain,
                        chain: (Arc::clone(&chain), request.depth_after(window)),
                        deadline: request.deadline,
                    };
                    running.push_back(tokio::spawn(fill.run(wanted.to_vec(), self.pages(window)?)));
                }
                let Some(filled) = running.pop_front() else {
                    return Ok(loaded);
                };
                let stopping = |_| Problem::busy("this node is stopping");
                for is_filled in filled.await.map_err(stopping)?? {
                    if !is_filled {
                        return Ok(loaded);
                    }
                    request.count(Kind::Load.name(), self.block_bytes);
                    loaded += 1;
                }
            }
        };
        let loaded = fill_in_order.await;
        // The response lets the client reuse all pages.
        join_all(running).await;
        loaded
    }
}

/// The job that copies one window (batch) of a `LOAD`'s blocks into the client's GPU pages.
struct Fill {
    region: Arc<GpuRegion>,
    cluster: ClusterHandle,
    domain: Domain,
    /// The request's chain, and its length up to the window's last block.
    chain: (Arc<[BlockAddress]>, usize),
    deadline: Deadline,
}

impl Fill {
    /// Copies the `wanted` blocks into `pages`, and returns which were filled. No GPU copy is in progress afterwards, even on error.
    async fn run(
        self,
        wanted: Vec<BlockAddress>,
        pages: Vec<DeviceRanges>,
    ) -> Result<Vec<bool>, Problem> {
        let filled = self.copy_all(wanted, pages).await;
        if filled.is_err() {
            self.region.gpu.settled().await;
        }
        filled
    }

    async fn copy_all(
        &self,
        wanted: Vec<BlockAddress>,
        pages: Vec<DeviceRanges>,
    ) -> Result<Vec<bool>, Problem> {
        let (cache, domain) = (self.cluster.cache(), &self.domain);
        let resident = cache
            .lend_resident(domain, &wanted, true, self.deadline)
            .await?;
        let gpu = self.region.uuid();
        let blocks = wanted.iter().zip(&pages);
        let copies = blocks.map(|(it, page)| cache.copy_on_gpu(domain, &it.key, gpu, page.clone()));
        let filled: Result<Vec<bool>, _> = join_all(copies).await.into_iter().collect();
        let mut filled = filled.map_err(failed)?;
        let usable = |lease: Option<BlockLease>| {
            let lease = lease.filter(|it| domain.encoding().takes(&it.header));
            lease.map(|lease| (lease, false))
        };
        self.upload(
            &wanted,
            &pages,
            resident.into_iter().map(usable),
            &mut filled,
        )
        .await?;
        let gaps = wanted
            .iter()
            .zip(&filled)
            .filter(|(_, is_filled)| !**is_filled);
        let missing: Vec<BlockAddress> = gaps.map(|(address, _)| *address).collect();
        let copied = wanted.len() - missing.len();
        self.cluster.count_reads(copied, copied);
        if !missing.is_empty() {
            // On another GPU, on disk or on another node, or in a codec that only the host decodes.
            let (chain, _) = self.chain.0.split_at(self.chain.1);
            let lent = self
                .cluster
                .lend_or_fetch(domain, chain, &missing, false, self.deadline);
            let (lent, fetched) = lent.await?;
            let is_verified = (0..).map(|index| fetched.binary_search(&index).is_ok());
            let lent = lent.into_iter().map_while(|lease| lease);
            let mut lent = lent.zip(is_verified).fuse();
            let lent = filled
                .iter()
                .map(|is_filled| if *is_filled { None } else { lent.next() });
            let lent: Vec<_> = lent.collect();
            self.upload(&wanted, &pages, lent.into_iter(), &mut filled)
                .await?;
        }
        let loaded = wanted
            .iter()
            .zip(&filled)
            .filter_map(|(it, is_filled)| is_filled.then_some(it));
        cache.promote_to_gpu(domain, loaded, Some(gpu));
        Ok(filled)
    }

    /// Fills further pages from the blocks that are raw or in a codec that the GPU decodes. Each comes with whether it is verified;
    /// other tasks verify the rest meanwhile.
    async fn upload(
        &self,
        wanted: &[BlockAddress],
        pages: &[DeviceRanges],
        leases: impl Iterator<Item = Option<(BlockLease, bool)>>,
        filled: &mut [bool],
    ) -> Result<(), Problem> {
        let (mut raw, mut raw_pages, mut encoded) = (Vec::new(), DeviceRanges::new(), Vec::new());
        let mut checks = Vec::new();
        for (((address, page), lease), is_filled) in
            wanted.iter().zip(pages).zip(leases).zip(filled)
        {
            let Some((lease, is_verified)) = lease.filter(|_| !*is_filled) else {
                continue;
            };
            match (lease.header.codec, lease.header.payload_bytes) {
                (Codec::Raw, bytes) if bytes == page.len() => {
                    raw.extend_from_slice(&lease.extents);
                    raw_pages.append(page.clone()).map_err(failed)?;
                }
                (Codec::Raw, bytes) => {
                    let detail = format!(
                        "a cached block has {bytes} bytes, but a page has {}",
                        page.len()
                    );
                    return Err(invalid(detail));
                }
                (Codec::Int8 | Codec::Fp8, _) => {
                    let payload = LeasedBlock::from(lease.clone()).payload;
                    if !Gpu::decodes(&payload) {
                        continue;
                    }
                    encoded.push((payload, page.clone()));
                }
                _ => continue,
            }
            let key = address.key;
            checks.push((
                is_filled,
                tokio::spawn(async move { is_verified || verify(&key, &lease, |_| {}).await }),
            ));
        }
        self.region.check_client()?;
        let gpu = &self.region.gpu;
        let (uploaded, decoded) = join(gpu.upload(raw, raw_pages), gpu.decode_all(encoded)).await;
        uploaded.and(decoded).map_err(failed)?;
        for (is_filled, check) in checks {
            *is_filled = check.await.unwrap_or(false);
        }
        Ok(())
    }
}

fn failed(error: GpuError) -> Problem {
    match error {
        GpuError::Lost(_) => Problem::unavailable("gpu_failed", error.to_string())
            .hint("copy through host memory; restart the node to use the GPU again"),
        GpuError::Import(_) => no_ipc(error.to_string()),
        _ => invalid(error.to_string()),
    }
}

fn no_ipc(why: impl Into<String>) -> Problem {
    Problem::unavailable("gpu_ipc_unavailable", why)
        .hint("copy through host memory, or see docs/gpu.md for what CUDA IPC needs")
}

pub(super) fn invalid(why: impl Into<String>) -> Problem {
    Problem::bad_request("gpu_pages_invalid", why)
        .hint("register one set of GPU pages on a connection, inside their allocations, and name whole pages of it")
}
