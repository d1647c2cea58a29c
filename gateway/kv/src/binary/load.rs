//! `LOAD`: sends blocks from their leased pages, or copies them into the client's shared memory or GPU pages.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::BufMut as _;
use ultrakv_cache::{BlockHeader, BlockKey, Checksum};
use ultrakv_gateway_core::problem::Problem;
use ultrakv_wire::client::{Item, Kind};

use super::namespace::Request;
use super::session::Session;
use crate::blocks::verify_with;

/// A load leases, decodes and relays a window of blocks at a time: this many bytes or a 32nd of the budget, or one block.
const WINDOW_BYTES_MAX: u64 = 16 << 20;
const WINDOW_BLOCKS_MAX: usize = 1_024;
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
        let cluster = &shared.state.cluster;
        let (domain, deadline) = (&request.domain, request.deadline);
        let budget_bytes = cluster.cache().bytes_max();
        let addresses = request.item_addresses();
        let is_one_window = window_length(&request.items, window_bytes) == addresses.len();
        let used = request.used_by_transfer();
        let used = used.or(Some(addresses.as_slice()).filter(|_| !is_one_window));
        let is_resident = match used {
            Some(used @ [_, ..]) => cluster.touch(domain, used, deadline).await?,
            _ if is_one_window => Vec::new(),
            _ => cluster.cache().are_resident(&addresses, deadline).await?,
        };
        let is_use = used.is_none();
        let bytes = request.items.iter().map(|item| item.length);
        let is_streamed = bytes.fold(0, u64::saturating_add) > CACHED_BYTES_MAX;
        let (mut items, mut addresses) = (request.items.as_slice(), addresses.as_slice());
        let mut loaded = 0_u32;
        while !items.is_empty() {
            let length = window_length(items, window_bytes);
            let (window, wanted);
            ((window, items), (wanted, addresses)) =
                (items.split_at(length), addresses.split_at(length));
            let blocks = cluster.lend(domain, wanted, is_use, deadline).await?;
            let later = addresses
                .iter()
                .zip(is_resident.iter().skip(request.items.len() - items.len()));
            let absent = later
                .filter(|(_, is_resident)| !**is_resident)
                .map(|(address, _)| address);
            cluster.cache().read_ahead(domain, absent);
            let (mut sending, mut loaded_bytes) = (SendReservation::new(&shared.sending_bytes), 0);
            for ((item, address), block) in window.iter().zip(wanted).zip(blocks) {
                let Some(block) = block else {
                    items = &[];
                    break;
                };
                let header = block.header;
                if header.payload_bytes > item.length {
                    request.count(Kind::Load.name(), loaded_bytes);
                    return Err(too_small(item, header.payload_bytes));
                }
                let frame = block_frame(item, &address.key, &header).into();
                if let Some(mut range) = self.regions.segments(item, &request.segments)? {
                    let copy =
                        |chunk: &[u8], sum: &mut Checksum| range.write(chunk, sum, is_streamed);
                    if !verify_with(&address.key, &block, copy).await {
                        items = &[];
                        break;
                    }
                    self.socket.queue(frame);
                } else {
                    // The client verifies these bytes.
                    self.socket.queue(frame);
                    block
                        .extents
                        .into_iter()
                        .for_each(|extent| self.socket.queue(extent));
                    sending.add(header.payload_bytes);
                }
                (loaded, loaded_bytes) = (loaded + 1, loaded_bytes + header.payload_bytes);
            }
            request.count(Kind::Load.name(), loaded_bytes);
            if sending.own_bytes > 0 {
                let is_urgent = || shared.sending_bytes.load(Ordering::Relaxed) > budget_bytes / 4;
                self.socket.flush(is_urgent).await?;
            }
        }
        Ok(loaded.to_le_bytes().to_vec())
    }
}

/// How many of these items are in the first window.
pub(super) fn window_length(items: &[Item], window_bytes: u64) -> usize {
    let mut bytes = 0_u64;
    let fitting = items.iter().take(WINDOW_BLOCKS_MAX).take_while(|item| {
        let is_first = bytes == 0;
        bytes = bytes.saturating_add(item.length.max(1));
        is_first || bytes <= window_bytes
    });
    fitting.count()
}

fn block_frame(item: &Item, key: &BlockKey, header: &BlockHeader) -> Vec<u8> {
    let (seed, preamble) = header.checksum_preamble(key);
    let mut body = Vec::with_capacity(32 + preamble.len());
    body.put_u32_le(item.index);
    body.put_u32_le(header.tokens);
    body.put_u64_le(header.payload_bytes);
    body.put_u64_le(header.checksum);
    body.put_u64_le(seed);
    body.put_slice(&preamble);
    Kind::Block.frame(&body)
}

fn too_small(item: &Item, block_bytes: u64) -> Problem {
    let detail = format!(
        "block {} has {block_bytes} bytes, but its buffer has {}",
        item.index, item.length
    );
    Problem::bad_request("buffer_too_small", detail)
        .hint("pass buffers at least as large as the stored blocks")
}

/// One window's share of the bytes that are waiting to be written to sockets.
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
