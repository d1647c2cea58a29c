//! An engine's K/V pages in GPU memory, mapped by CUDA IPC, and the loads into them.
//!
//! A client may reuse its pages once it has the response or the connection has closed. A copy that was started cannot be
//! cancelled, so it runs in a task that keeps the socket open until it has ended.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::join_all;
use rustix::io::Errno;
use rustix::net::RecvFlags;
use ultrakv_actors::clock::Deadline;
use ultrakv_actors::{BlockLease, CacheHandle, Domain, LeasedBlock};
use ultrakv_cache::{BlockAddress, BlockKey, Codec};
use ultrakv_cluster::ClusterHandle;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gpu::{Gpu, GpuError, Import, Place, Uuid};
use ultrakv_wire::client::{GpuPages, Item, Kind};

use super::load::window_length;
use super::namespace::Request;
use crate::blocks::verify;

/// The part of every page that lies in one allocation.
struct Tensor {
    import: Import,
    offset: u64,
    page_bytes: u64,
    page_stride: u64,
}

/// The pages that one connection has registered.
pub(super) struct GpuRegion {
    pub(super) number: u32,
    gpu: Gpu,
    tensors: Vec<Tensor>,
    page_count: u64,
    block_bytes: u64,
    /// A second descriptor of the client's socket.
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
        let gpu = cache.gpus().into_iter().find(|gpu| gpu.info().uuid == uuid);
        let gpu = gpu.ok_or_else(|| no_ipc(format!("this node does not use {uuid}")))?;
        let socket =
            socket.ok_or_else(|| no_ipc("GPU pages can be registered on the Unix socket only"))?;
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

    fn page(&self, page: u64) -> Result<Place, Problem> {
        let mut place = Place::new();
        for tensor in &self.tensors {
            let start = page.checked_mul(tensor.page_stride);
            let start = start.and_then(|start| start.checked_add(tensor.offset));
            let start = start.ok_or(GpuError::Range).map_err(failed)?;
            place
                .push(&tensor.import, start, tensor.page_bytes)
                .map_err(failed)?;
        }
        Ok(place)
    }

    /// Checks that every item names a whole page of this region.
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

    /// The bytes of an item's page.
    pub(super) async fn download(&self, item: &Item) -> Result<Bytes, Problem> {
        let bytes = self.gpu.download(self.page(item.offset)?).await;
        // After the copy: the client leaves its pages alone only for as long as it waits.
        self.check_client()?;
        bytes.map_err(failed)
    }

    /// Serves a `LOAD`, and returns how many pages it filled.
    pub(super) async fn load(
        self: Arc<Self>,
        cluster: &ClusterHandle,
        request: &Request,
        window_bytes: u64,
    ) -> Result<u32, Problem> {
        let addresses = request.item_addresses();
        let (mut items, mut addresses) = (request.items.as_slice(), addresses.as_slice());
        let mut loaded = 0;
        while !items.is_empty() {
            self.check_client()?;
            if let Some(loss) = self.gpu.loss() {
                return Err(failed(loss));
            }
            let length = window_length(items, window_bytes);
            let (window, wanted);
            ((window, items), (wanted, addresses)) =
                (items.split_at(length), addresses.split_at(length));
            let mut pages = Vec::with_capacity(length);
            for item in window {
                pages.push(self.page(item.offset)?);
            }
            let fill = Fill {
                region: Arc::clone(&self),
                cluster: cluster.clone(),
                domain: request.domain,
                deadline: request.deadline,
            };
            let filled = tokio::spawn(fill.run(wanted.to_vec(), pages)).await;
            for is_filled in filled.map_err(|_| Problem::busy("this node is stopping"))?? {
                if !is_filled {
                    return Ok(loaded);
                }
                request.count(Kind::Load.name(), self.block_bytes);
                loaded += 1;
            }
        }
        Ok(loaded)
    }
}

/// One window of a load.
struct Fill {
    region: Arc<GpuRegion>,
    cluster: ClusterHandle,
    domain: Domain,
    deadline: Deadline,
}

impl Fill {
    /// Returns which pages it filled. No copy is in progress then, even after an error.
    async fn run(self, wanted: Vec<BlockAddress>, pages: Vec<Place>) -> Result<Vec<bool>, Problem> {
        let filled = self.copy_all(wanted, pages).await;
        if filled.is_err() {
            self.region.gpu.settled().await;
        }
        filled
    }

    async fn copy_all(
        &self,
        wanted: Vec<BlockAddress>,
        pages: Vec<Place>,
    ) -> Result<Vec<bool>, Problem> {
        let (cache, domain) = (self.cluster.cache(), &self.domain);
        let resident = cache
            .lend_resident(domain, &wanted, true, self.deadline)
            .await?;
        let mut copies = Vec::with_capacity(wanted.len());
        for ((address, page), lease) in wanted.iter().zip(&pages).zip(resident) {
            copies.push(self.copy_from_memory(address.key, lease, page.clone()));
        }
        let mut filled = Vec::with_capacity(wanted.len());
        let (mut missing, mut gaps) = (Vec::new(), Vec::new());
        for ((address, page), outcome) in wanted.iter().zip(pages).zip(join_all(copies).await) {
            let is_filled = outcome?;
            if !is_filled {
                missing.push(*address);
                gaps.push((filled.len(), page));
            }
            filled.push(is_filled);
        }
        let copied = wanted.len() - missing.len();
        self.cluster.count_reads(copied, copied);
        if !missing.is_empty() {
            // On another GPU, on disk or on another node, or in a codec that only the host decodes.
            let lent = self.cluster.lend(domain, &missing, false, self.deadline);
            let lent = lent.await?;
            for ((address, (at, page)), lease) in missing.iter().zip(gaps).zip(lent) {
                let (Some(lease), Some(is_filled)) = (lease, filled.get_mut(at)) else {
                    break;
                };
                *is_filled = self.upload(address.key, lease, page).await?;
            }
        }
        cache.promote_to_gpu(domain, wanted.iter(), Some(self.region.uuid()));
        Ok(filled)
    }

    /// Fills a page from the shard on its own GPU, or else from the host's lease.
    async fn copy_from_memory(
        &self,
        key: BlockKey,
        lease: Option<BlockLease>,
        page: Place,
    ) -> Result<bool, Problem> {
        let (cache, gpu) = (self.cluster.cache(), self.region.uuid());
        let copied = cache.copy_on_gpu(&self.domain, &key, gpu, page.clone());
        if copied.await.map_err(failed)? {
            return Ok(true);
        }
        match lease {
            Some(lease) if self.domain.encoding().takes(&lease.header) => {
                self.upload(key, lease, page).await
            }
            _ => Ok(false),
        }
    }

    /// Fills a page from a block that is intact, and raw or in a codec that the GPU decodes.
    async fn upload(&self, key: BlockKey, lease: BlockLease, page: Place) -> Result<bool, Problem> {
        let (gpu, header) = (&self.region.gpu, lease.header);
        if header.codec == Codec::Raw && header.payload_bytes != page.len() {
            return Err(invalid(format!(
                "a cached block has {} bytes, but a page has {}",
                header.payload_bytes,
                page.len()
            )));
        }
        let is_supported = matches!(header.codec, Codec::Raw | Codec::Int8 | Codec::Fp8);
        if !is_supported || !verify(&key, &lease, |_| {}).await {
            return Ok(false);
        }
        self.region.check_client()?;
        let outcome = if header.codec == Codec::Raw {
            gpu.upload(lease.extents, page).await
        } else {
            gpu.decode(LeasedBlock::from(lease).payload, page).await
        };
        match outcome {
            Ok(()) => Ok(true),
            Err(GpuError::Unsupported) => Ok(false),
            Err(error) => Err(failed(error)),
        }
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
