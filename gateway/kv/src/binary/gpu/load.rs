//! `LOAD` into an engine's GPU pages.
//!
//! A client may reuse its pages once it has the response or the connection has closed. A copy that was started cannot be
//! cancelled, so it runs in a task that keeps the socket open until it has ended.

use std::collections::VecDeque;
use std::sync::Arc;

use futures::future::{join_all, join3};
use tokio::task::JoinHandle;
use ultrakv_actors::clock::Deadline;
use ultrakv_actors::{BlockLease, Domain, LeasedBlock};
use ultrakv_cache::{BlockAddress, Codec};
use ultrakv_cluster::block::{BlockReader, CountUse, Destination, ReadBlock, ReadItem};
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gpu::{DeviceRanges, Gpu};
use ultrakv_wire::client::Kind;

use super::checks::{Checks, LocalBlock};
use super::{GpuRegion, failed, invalid};
use crate::KvState;
use crate::binary::namespace::Request;

/// The windows that are queued at the GPU at once, so that the bus stays busy while the next is prepared.
const UPLOADS_MAX: usize = 2;

type CopyTask<T> = JoinHandle<Result<T, Problem>>;

/// A page to fill.
#[derive(Clone, Copy)]
struct Target {
    /// The index of its item in the request.
    index: usize,
    page: u64,
    block: ReadItem,
}

/// What the copies of one `LOAD` share.
#[derive(Clone)]
struct Load {
    region: Arc<GpuRegion>,
    state: KvState,
    domain: Domain,
    deadline: Deadline,
}

impl GpuRegion {
    /// Serves a `LOAD`, and returns how many leading pages it filled.
    pub(in crate::binary) async fn load(
        self: Arc<Self>,
        state: &KvState,
        request: &Request,
    ) -> Result<usize, Problem> {
        let cluster = &state.cluster;
        let window_length = self.window_length(cluster.cache());
        let mut targets = Vec::with_capacity(request.items.len());
        for (index, (item, block)) in request.items.iter().zip(request.read_items()).enumerate() {
            targets.push(Target {
                index,
                page: item.offset,
                block,
            });
        }
        let addresses: Vec<BlockAddress> = targets.iter().map(|it| it.block.address).collect();
        let load = Load {
            region: Arc::clone(&self),
            state: state.clone(),
            domain: request.domain,
            deadline: request.deadline,
        };
        if self.gpu.used() > 0 {
            targets = load.copy_within_gpu(&targets, window_length).await?;
        }

        let wanted: Vec<ReadItem> = targets.iter().map(|it| it.block).collect();
        let mut read = request.read_of(&wanted);
        if matches!(read.count_use, CountUse::OwnBlocks) {
            read.count_use = CountUse::Transfer(&addresses);
        }
        read.destination = Destination::Gpu(is_decoded_by_gpu);
        read.window_bytes = self.bytes_of(window_length);
        let mut running = VecDeque::new();
        let uploaded = load
            .upload_all(cluster.blocks().read(read), &targets, &mut running)
            .await;
        // The response lets the client reuse all pages.
        join_all(running).await;

        let loaded = uploaded?.unwrap_or(addresses.len());
        request.count(Kind::Load.name(), self.bytes_of(loaded));
        cluster.cache().promote_to_gpu(
            &request.domain,
            addresses.iter().take(loaded),
            Some(self.uuid()),
        );
        Ok(loaded)
    }

    fn bytes_of(&self, pages: usize) -> u64 {
        u64::try_from(pages).map_or(u64::MAX, |pages| pages.saturating_mul(self.block_bytes))
    }
}

impl Load {
    /// Runs a copy in a task. When that ends, even with an error, the GPU no longer writes.
    fn spawn<T: Send + 'static>(
        &self,
        copy: impl Future<Output = Result<T, Problem>> + Send + 'static,
    ) -> Result<CopyTask<T>, Problem> {
        self.region.check_client()?;
        if let Some(loss) = self.region.gpu.loss() {
            return Err(failed(loss));
        }
        let region = Arc::clone(&self.region);
        Ok(tokio::spawn(async move {
            let copied = copy.await;
            if copied.is_err() {
                region.gpu.settled().await;
            }
            copied
        }))
    }

    /// Fills the pages whose blocks are in the GPU's own shard, and returns the others.
    async fn copy_within_gpu(
        &self,
        targets: &[Target],
        window_length: usize,
    ) -> Result<Vec<Target>, Problem> {
        let mut unfilled = Vec::new();
        for window in targets.chunks(window_length) {
            let mut blocks = Vec::with_capacity(window.len());
            for target in window {
                blocks.push((target.block.address.key, self.region.page(target.page)?));
            }
            let Self {
                region,
                state,
                domain,
                ..
            } = self.clone();
            let copy = self.spawn(async move {
                let copied = state
                    .cluster
                    .cache()
                    .copy_all_on_gpu(&domain, region.uuid(), blocks);
                copied.await.map_err(failed)
            })?;
            let outcomes = window.iter().zip(finished(copy).await?);
            unfilled
                .extend(outcomes.filter_map(|(target, is_filled)| (!is_filled).then_some(*target)));
        }
        let filled = targets.len() - unfilled.len();
        self.state
            .cluster
            .blocks()
            .traffic()
            .count_reads(filled, filled);
        Ok(unfilled)
    }

    /// Uploads the reader's blocks, and returns the index of the first that is missing or damaged. Later uploads may still be `running`.
    async fn upload_all(
        &self,
        mut reader: BlockReader<'_>,
        targets: &[Target],
        running: &mut VecDeque<CopyTask<Option<usize>>>,
    ) -> Result<Option<usize>, Problem> {
        let mut targets = targets.iter().copied();
        loop {
            while running.len() < UPLOADS_MAX
                && let Some(blocks) = reader.next_window().await?
            {
                let window = blocks.into_iter().zip(&mut targets).collect();
                running.push_back(self.spawn(self.clone().upload(window))?);
            }
            let Some(oldest) = running.pop_front() else {
                return Ok(targets.next().map(|missing| missing.index));
            };
            if let Some(damaged) = finished(oldest).await? {
                return Ok(Some(damaged));
            }
        }
    }

    /// Uploads a window and checks it. Returns the index of its first damaged block.
    async fn upload(self, window: Vec<(ReadBlock, Target)>) -> Result<Option<usize>, Problem> {
        let mut raw = Vec::with_capacity(window.len());
        let mut raw_pages = DeviceRanges::new();
        let mut encoded = Vec::new();
        let mut local = Vec::new();
        for (block, target) in window {
            let page = self.region.page(target.page)?;
            let lease = block.lease;
            let bytes = lease.header.payload_bytes;
            if lease.header.codec != Codec::Raw {
                encoded.push((LeasedBlock::from(lease.clone()).payload, page));
            } else if bytes == page.len() {
                raw.extend_from_slice(&lease.extents);
                raw_pages.append(page).map_err(failed)?;
            } else {
                return Err(invalid(format!(
                    "a cached block has {bytes} bytes, but a page has {}",
                    page.len()
                )));
            }
            // A block from another node was verified as it arrived.
            if !block.is_fetched {
                local.push(LocalBlock {
                    index: target.index,
                    key: target.block.address.key,
                    lease,
                });
            }
        }
        let gpu = &self.region.gpu;
        let checks = Checks::begin(&self.state, local, gpu.info().uuid, self.deadline);
        let (uploaded, decoded, checks) =
            join3(gpu.upload(raw, raw_pages), gpu.decode_all(encoded), checks).await;
        uploaded.and(decoded).map_err(failed)?;
        let Some(damaged) = checks.finish().await else {
            return Ok(None);
        };
        let cache = self.state.cluster.cache();
        cache
            .remove_damaged(self.domain.arena, damaged.key, self.deadline)
            .await;
        Ok(Some(damaged.index))
    }
}

async fn finished<T>(copy: CopyTask<T>) -> Result<T, Problem> {
    copy.await
        .map_err(|_| Problem::busy("this node is stopping"))?
}

fn is_decoded_by_gpu(lease: &BlockLease) -> bool {
    matches!(lease.header.codec, Codec::Int8 | Codec::Fp8)
        && Gpu::decodes(&LeasedBlock::from(lease.clone()).payload)
}
