//! `LOAD`: sends blocks from their leased pages, or copies them into the client's shared memory or GPU pages.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::{BufMut as _, Bytes};
use futures::stream::{self, StreamExt as _};
use ultrakv_actors::BlockLease;
use ultrakv_cache::{BlockAddress, BlockHeader, BlockKey, Checksum};
use ultrakv_gateway_core::problem::Problem;
use ultrakv_wire::client::{Item, Kind};

use super::namespace::Request;
use super::session::Session;
use super::socket::Socket;
use crate::blocks::verify_with;

/// The most bytes in a window, the blocks that a `LOAD` leases, decodes and relays at a time. A window is also limited to a 32nd of the
/// cache's budget, but holds at least one block.
pub(super) const WINDOW_BYTES_MAX: u64 = 16 << 20;
const WINDOW_BLOCKS_MAX: usize = 1_024;
/// How many windows of blocks that are not in memory are on their way at once.
pub(super) const WINDOWS_IN_FLIGHT: usize = 2;
/// The buffers of a load up to this size are likely to be in the processor's cache, and to be read from there.
const CACHED_BYTES_MAX: u64 = 4 << 20;

impl Session {
    pub(super) async fn load(&mut self, request: &Request) -> Result<Vec<u8>, Problem> {
        let shared = Arc::clone(&self.shared);
        let cluster = &shared.state.cluster;
        let window_bytes = WINDOW_BYTES_MAX.min(cluster.cache().bytes_max() / 32);
        let Some(region) = self.check_items(request)? else {
            return self.load_to_host(request, window_bytes).await;
        };
        let loaded = region.load(cluster, request).await?;
        Ok(loaded.to_le_bytes().to_vec())
    }

    async fn load_to_host(
        &mut self,
        request: &Request,
        window_bytes: u64,
    ) -> Result<Vec<u8>, Problem> {
        let shared = Arc::clone(&self.shared);
        let (cluster, domain, deadline) =
            (&shared.state.cluster, &request.domain, request.deadline);
        let addresses = request.item_addresses();
        let is_one_window = window_length(&request.items, window_bytes) == addresses.len();
        let own = Some(addresses.as_slice()).filter(|_| !is_one_window);
        let used = request.used_by_transfer().or(own);
        let is_resident = match used {
            Some(used @ [_, ..]) => cluster.touch(domain, used, deadline).await?,
            _ if is_one_window => Vec::new(),
            _ => cluster.cache().are_resident(&addresses, deadline).await?,
        };
        let is_use = used.is_none();
        let bytes = request.items.iter().map(|item| item.length);
        let is_streamed = bytes.fold(0, u64::saturating_add) > CACHED_BYTES_MAX;
        let (mut windows, mut start) = (Vec::new(), 0);
        while let Some(items @ [_, ..]) = request.items.get(start..) {
            let length = window_length(items, window_bytes);
            windows.push(start..start + length);
            start += length;
        }
        // A client that reads from the socket may be slow, and would keep every window waiting.
        let is_local = request.items.iter().all(|item| item.region != 0);
        let in_flight = match is_local && is_resident.contains(&false) {
            true => WINDOWS_IN_FLIGHT,
            false => 1,
        };
        let addresses = addresses.as_slice();
        let lend = |range: Range<usize>| async move {
            let window = request.items.get(range.clone()).unwrap_or_default();
            let wanted = addresses.get(range.clone()).unwrap_or_default();
            let chain = request.addresses().split_at(request.depth_after(window)).0;
            let blocks = cluster.lend_from_chain(domain, chain, wanted, is_use, deadline);
            (range.end, window.iter().zip(wanted), blocks.await)
        };
        // Read-ahead starts behind the windows in flight, whose finished reads it would repeat.
        let mut unread = windows.iter().skip(in_flight);
        let mut lent = stream::iter(windows.clone()).map(lend).buffered(in_flight);
        let mut loaded = 0;
        while let Some((end, window, blocks)) = lent.next().await {
            let unread = unread.next().map_or(addresses.len(), |window| window.start);
            let later = addresses.iter().zip(&is_resident).skip(unread);
            let absent = later
                .filter(|(_, is_resident)| !**is_resident)
                .map(|(address, _)| address);
            cluster.cache().read_ahead(domain, absent);
            let present = window.zip(blocks?);
            let present =
                present.map_while(|((item, address), block)| Some((item, address, block?)));
            loaded += self
                .send_window(request, present.collect(), is_streamed)
                .await?;
            if loaded < end {
                break;
            }
        }
        Ok(u32::try_from(loaded).unwrap_or(0).to_le_bytes().to_vec())
    }

    /// Sends blocks, or copies them into the client's memory, up to the first damaged one. Returns how many.
    async fn send_window(
        &mut self,
        request: &Request,
        blocks: Vec<(&Item, &BlockAddress, BlockLease)>,
        is_streamed: bool,
    ) -> Result<usize, Problem> {
        let shared = Arc::clone(&self.shared);
        let mut sending = SendReservation::new(&shared.sending_bytes);
        let (mut group, mut sent, mut sent_bytes) = (Group::default(), Ok(0), 0);
        for (count, (item, address, block)) in (1..).zip(blocks) {
            let header = block.header;
            if header.payload_bytes > item.length {
                sent = Err(too_small(item, header.payload_bytes));
                break;
            }
            if let Some(mut range) = self.regions.segments(item, &request.segments)? {
                let copy = |chunk: &[u8], sum: &mut Checksum| range.write(chunk, sum, is_streamed);
                if !verify_with(&address.key, &block, copy).await {
                    break;
                }
            } else {
                // The client verifies these bytes.
                group.extents.extend(block.extents);
                sending.add(header.payload_bytes);
            }
            group.describe(item, &address.key, &header);
            if !request.is_grouped {
                group.queue(&mut self.socket);
            }
            (sent, sent_bytes) = (Ok(count), sent_bytes + header.payload_bytes);
        }
        group.queue(&mut self.socket);
        request.count(Kind::Load.name(), sent_bytes);
        if sending.own_bytes > 0 {
            let urgent_bytes = shared.state.cluster.cache().bytes_max() / 4;
            let is_urgent = || shared.sending_bytes.load(Ordering::Relaxed) > urgent_bytes;
            self.socket.flush(is_urgent).await?;
        }
        sent
    }
}

/// The number of `items` in the first window, the batch of blocks that a `LOAD` handles at a time.
pub(super) fn window_length(items: &[Item], window_bytes: u64) -> usize {
    let mut bytes = 0_u64;
    let fitting = items.iter().take(WINDOW_BLOCKS_MAX).take_while(|item| {
        let is_first = bytes == 0;
        bytes = bytes.saturating_add(item.length.max(1));
        is_first || bytes <= window_bytes
    });
    fitting.count()
}

/// The blocks of one `BLOCK` frame: their descriptions, and the bytes of those that follow it on the socket.
#[derive(Default)]
struct Group {
    body: Vec<u8>,
    extents: Vec<Bytes>,
}

impl Group {
    fn describe(&mut self, item: &Item, key: &BlockKey, header: &BlockHeader) {
        let (seed, preamble) = header.checksum_preamble(key);
        self.body.put_u32_le(item.index);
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
        .hint("pass buffers at least as large as the stored blocks")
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
