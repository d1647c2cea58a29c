//! `LOAD`: sends blocks from their leased pages, or copies them into the client's shared memory or GPU pages.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{BufMut as _, Bytes};
use ultrakv_actors::buffer_limit::pool_bytes;
use ultrakv_base::{DebugUnwrap as _, to_u64};
use ultrakv_cache::{BlockHeader, BlockKey, Checksum};
use ultrakv_cluster::block::{self, CountUse, Destination, ReadBlock, ReadItem, ReadRequest};
use ultrakv_gateway_core::problem::Problem;
use ultrakv_wire::client::{Item, Kind};

use super::namespace::Request;
use super::region::ON_SOCKET;
use super::session::Session;
use super::socket::Socket;
use crate::blocks::verify_with;

/// The most bytes in a window, the blocks that a `LOAD` leases, decodes and relays at a time. A window is also limited to a 32nd of the
/// cache's budget, but holds at least one block.
const WINDOW_BYTES_MAX: usize = 16 << 20;
/// Where memory is short, windows shrink until this many fit in a pool of buffers.
const WINDOWS_PER_POOL: usize = 16;
/// The buffers of a load up to this size are likely to be in the processor's cache, and to be read from there.
const CACHED_BYTES_MAX: u64 = 4 << 20;

impl Request {
    /// The blocks that the request's items name.
    pub(super) fn read_items(&self) -> Vec<ReadItem> {
        let items = self.items.iter().zip(self.item_addresses());
        let read_item = |(item, address): (&Item, _)| {
            ReadItem::new(
                address,
                self.depth_after(std::slice::from_ref(item)),
                item.length,
            )
        };
        items.map(read_item).collect()
    }

    /// The read of these blocks of the request's chain.
    pub(super) fn read_of<'a>(&'a self, items: &'a [ReadItem]) -> ReadRequest<'a> {
        let mut read = ReadRequest::of_chain(&self.domain, self.addresses(), items, self.deadline);
        read.count_use = self.count_use();
        read
    }

    /// Eviction must see one use of a chain, however many loads and ranks its transfer takes. So the load that begins a transfer counts
    /// the rest of the chain, and the others count nothing.
    fn count_use(&self) -> CountUse<'_> {
        let is_in_transfer = (self.has_handle || self.parts > 1) && self.attachments.is_empty();
        let first = match self.items.first() {
            Some(item) if is_in_transfer => item.position(),
            _ => return CountUse::OwnBlocks,
        };
        if self.part == 0 && self.resolved.begins_transfer(first) {
            let rest = self.resolved.addresses.get(first..);
            return rest.map_or(CountUse::OwnBlocks, CountUse::Transfer);
        }
        CountUse::AlreadyCounted
    }
}

impl Session {
    pub(super) async fn load(&mut self, request: &Request) -> Result<Vec<u8>, Problem> {
        let gpu_region = self.check_items(request)?;
        let loaded = match gpu_region {
            Some(region) => region.load(&self.shared.state, request).await?,
            None => self.load_to_host(request).await?,
        };
        // A request counts its items in 32 bits.
        let loaded = u32::try_from(loaded).debug_unwrap_or_default();
        Ok(loaded.to_le_bytes().to_vec())
    }

    async fn load_to_host(&mut self, request: &Request) -> Result<usize, Problem> {
        let shared = Arc::clone(&self.shared);
        let cluster = &shared.state.cluster;
        let wanted = request.read_items();
        let mut read = request.read_of(&wanted);
        read.window_bytes = window_bytes_max().min(cluster.cache().bytes_max() / 32);
        if request.items.iter().any(|item| item.region == ON_SOCKET) {
            read.destination = Destination::Socket;
        }
        let bytes = request.items.iter().map(|item| item.length);
        let bypasses_cpu_cache = bytes.fold(0, u64::saturating_add) > CACHED_BYTES_MAX;
        let mut reader = cluster.blocks().read(read);
        let mut items = request.items.iter().zip(&wanted);
        let mut loaded = 0;
        while let Some(blocks) = reader.next_window().await? {
            let end = loaded + blocks.len();
            let window = blocks.into_iter().zip(&mut items).collect();
            loaded += self
                .send_window(request, window, bypasses_cpu_cache)
                .await?;
            if loaded < end {
                // A block was damaged, and a prefix ends at its first gap.
                break;
            }
        }
        Ok(loaded)
    }

    /// Sends blocks, or copies them into the client's memory, up to the first damaged one. Returns how many.
    async fn send_window(
        &mut self,
        request: &Request,
        blocks: Vec<(ReadBlock, (&Item, &ReadItem))>,
        bypasses_cpu_cache: bool,
    ) -> Result<usize, Problem> {
        let shared = Arc::clone(&self.shared);
        let mut sending = SendReservation::new(&shared.sending_bytes);
        let mut group = Group::default();
        let mut sent_blocks = 0;
        let mut sent_bytes = 0;
        let mut refusal = None;
        for (block, (item, wanted)) in blocks {
            let address = wanted.address;
            let block = block.lease;
            let header = block.header;
            if header.payload_bytes > item.length {
                // The blocks before this one are still sent.
                refusal = Some(too_small(item, header.payload_bytes));
                break;
            }
            if let Some(mut range) = self.regions.segments(item, &request.segments)? {
                let copy =
                    |chunk: &[u8], sum: &mut Checksum| range.write(chunk, sum, bypasses_cpu_cache);
                if !verify_with(&address.key, &block, copy).await {
                    break;
                }
            } else {
                // The client verifies these bytes.
                group.extents.extend(block.extents);
                sending.add(header.payload_bytes);
            }
            group.describe(request.block_index(item), &address.key, &header);
            if !request.is_grouped {
                group.queue(&mut self.socket);
            }
            sent_blocks += 1;
            sent_bytes += header.payload_bytes;
        }
        group.queue(&mut self.socket);
        request.count(Kind::Load.name(), sent_bytes);
        if sending.own_bytes > 0 {
            // Queued blocks stay leased, so slow readers must not hold much of the cache.
            let urgent_bytes = shared.state.cluster.cache().bytes_max() / 4;
            let is_urgent = || shared.sending_bytes.load(Ordering::Relaxed) > urgent_bytes;
            self.socket.flush(is_urgent).await?;
        }
        refusal.map_or(Ok(sent_blocks), Err)
    }
}

pub(super) fn window_bytes_max() -> u64 {
    let bytes = pool_bytes(WINDOWS_PER_POOL * WINDOW_BYTES_MAX) / WINDOWS_PER_POOL;
    to_u64(bytes)
}

/// The number of `items` in the first window, the batch of blocks that a `LOAD` handles at a time.
pub(super) fn window_length(items: &[Item], window_bytes: u64) -> usize {
    block::window_length(items.iter().map(|item| item.length), window_bytes)
}

/// The blocks of one `BLOCK` frame: their descriptions, and the bytes of those that follow it on the socket.
#[derive(Default)]
struct Group {
    body: Vec<u8>,
    extents: Vec<Bytes>,
}

impl Group {
    fn describe(&mut self, index: u32, key: &BlockKey, header: &BlockHeader) {
        let (seed, preamble) = header.checksum_preamble(key);
        self.body.put_u32_le(index);
        self.body.put_u32_le(header.tokens);
        self.body.put_u64_le(header.payload_bytes);
        self.body.put_u64_le(header.checksum);
        self.body.put_u64_le(seed);
        self.body.put_slice(&preamble);
    }

    /// Queues the frame and its bytes, if there are any, and starts a new group.
    fn queue(&mut self, socket: &mut Socket) {
        if !self.body.is_empty() {
            socket.queue(Kind::Block.frame(&self.body).into());
            self.body.clear();
            self.extents.drain(..).for_each(|it| socket.queue(it));
        }
    }
}

fn too_small(item: &Item, block_bytes: u64) -> Problem {
    let detail = format!(
        "block {} has {block_bytes} bytes, but its buffer has {}",
        item.index, item.length
    );
    Problem::bad_request("buffer_too_small", detail)
}

/// The bytes of one batch of a `LOAD`'s blocks, reserved from the limit on bytes that wait to be written to sockets.
struct SendReservation<'a> {
    total_bytes: &'a AtomicU64,
    own_bytes: u64,
}

impl<'a> SendReservation<'a> {
    const fn new(total_bytes: &'a AtomicU64) -> Self {
        Self {
            total_bytes,
            own_bytes: 0,
        }
    }

    fn add(&mut self, bytes: u64) {
        self.own_bytes += bytes;
        self.total_bytes.fetch_add(bytes, Ordering::Relaxed);
    }
}

impl Drop for SendReservation<'_> {
    fn drop(&mut self) {
        self.total_bytes
            .fetch_sub(self.own_bytes, Ordering::Relaxed);
    }
}
