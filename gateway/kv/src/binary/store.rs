//! `STORE`: receives the blocks of a chain in order, from the socket or from the client's shared memory or GPU pages.

use std::sync::Arc;

use bytes::Bytes;
use ultrakv_actors::{BlockPut, PutError, RequestError, Stored};
use ultrakv_cache::{BlockAddress, BlockHeader, Pin, PutRefusal};
use ultrakv_cluster::block::Ack;
use ultrakv_gateway_core::limits::body_too_slow;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_wire::client::{Item, Kind};

use super::gpu::GpuRegion;
use super::namespace::Request;
use super::session::Session;
use crate::KvState;
use crate::blocks::check_block;
use crate::upload::Upload;

const NOT_STORED: u8 = 2;

enum Received<'a> {
    /// The bytes are there and have the client's checksum.
    Whole(Box<Upload<'a>>),
    /// The outcome did not depend on the bytes.
    Settled(Stored),
}

impl Session {
    pub(super) async fn store(&mut self, request: &Request) -> Result<Vec<u8>, Problem> {
        let shared = Arc::clone(&self.shared);
        let state = &shared.state;
        let cache = state.cluster.cache();
        check_lengths(request, cache.block_bytes_max())?;
        let gpu_region = self.check_items(request)?;
        let mut outcomes = Vec::with_capacity(request.items.len());
        let first = request.items.first().map_or(0, Item::position);
        let (prefix, _) = request.addresses.split_at(first);
        // Without it the blocks are stored all the same, and evicted in a worse order.
        let _busy = cache.continue_after(prefix, request.deadline).await;
        let (mut uncommitted, mut previous) = (None, prefix.last().copied());
        for (item, address) in request.items.iter().zip(request.item_addresses()) {
            // The blocks between two items are on other nodes, so a run is linked to the item before it.
            let parent = match item.position().checked_sub(1) {
                Some(before) if address.run != address.key => {
                    request.addresses.get(before).copied()
                }
                _ => previous,
            };
            previous = Some(address);
            // Blocks behind a gap could never be part of a prefix.
            if outcomes.last() == Some(&NOT_STORED) {
                self.skip(item).await?;
                request.count(Kind::Store.name(), item.length);
                outcomes.push(NOT_STORED);
                continue;
            }
            // The shard takes this commit and the next reservation in one turn.
            let (committed, received) = tokio::join!(
                biased;
                commit(uncommitted.take()),
                self.receive_block(state, request, item, address, parent),
            );
            outcomes.extend(committed?);
            let received = received?;
            request.count(Kind::Store.name(), item.length);
            match received {
                _ if outcomes.last() == Some(&NOT_STORED) => outcomes.push(NOT_STORED),
                Received::Settled(stored) => outcomes.push(outcome(stored)),
                Received::Whole(upload) if upload.is_quick_to_commit() => {
                    uncommitted = Some(upload)
                }
                Received::Whole(upload) => outcomes.extend(commit(Some(upload)).await?),
            }
        }
        outcomes.extend(commit(uncommitted).await?);
        if let Some(region) = gpu_region {
            let addresses = request.item_addresses();
            cache.promote_to_gpu(&request.domain, addresses.iter(), Some(region.uuid()));
        }
        request.hint(state).await;
        Ok(outcomes)
    }

    async fn receive_block<'a>(
        &mut self,
        state: &'a KvState,
        request: &'a Request,
        item: &Item,
        address: BlockAddress,
        parent: Option<BlockAddress>,
    ) -> Result<Received<'a>, Problem> {
        let put = BlockPut {
            address,
            parent: parent.map(|parent| parent.key),
            depth: item.index,
            header: BlockHeader::unsealed(request.layout, request.tokens, item.length),
            payload: Bytes::new(),
            pin: Pin::None,
            ttl_ms: request.ttl_ms,
        };
        if let Some(region) = self.gpu_region(item.region) {
            return receive_page(state, request, &region, item, put).await;
        }
        let begin = || Upload::begin(state, &request.domain, put, Ack::One, request.deadline);
        let stall = state.settings.limits.header_timeout;
        let range = self.regions.range(item)?;
        let upload = if let Some(mut range) = range {
            // With the checksum in hand, nothing else depends on the client.
            let checksum = u64::from_le_bytes(self.socket.read_array().await?);
            let mut upload = match begin().await {
                Ok(upload) => upload,
                Err(error) => return declined(error).map(Received::Settled),
            };
            if let Some(stored) = upload.settled() {
                return Ok(Received::Settled(stored));
            }
            upload.receive(&mut range, true, stall).await?;
            upload.check(checksum)?;
            upload
        } else {
            // A request that sends nothing reserves nothing.
            if tokio::time::timeout(stall, self.socket.has_more()).await != Ok(true) {
                return Err(body_too_slow());
            }
            let mut upload = match begin().await {
                Ok(upload) => upload,
                Err(error) => {
                    let stored = declined(error)?;
                    self.skip(item).await?;
                    return Ok(Received::Settled(stored));
                }
            };
            upload.receive(&mut self.socket, true, stall).await?;
            let checksum = upload.wait_for(self.socket.read_array()).await?;
            upload.check(u64::from_le_bytes(checksum))?;
            upload
        };
        Ok(Received::Whole(Box::new(upload)))
    }

    /// Discards an item's bytes and checksum.
    async fn skip(&mut self, item: &Item) -> Result<(), Problem> {
        if self.gpu_region(item.region).is_some() {
            return Ok(());
        }
        let inline_bytes = if item.region == 0 { item.length } else { 0 };
        self.socket.skip(inline_bytes + 8).await
    }
}

fn check_lengths(request: &Request, length_max: u64) -> Result<(), Problem> {
    for item in &request.items {
        check_block(item.length, request.tokens, length_max)?;
        if let Some(bytes) = request.block_bytes.filter(|bytes| *bytes != item.length) {
            let detail = format!(
                "block {} has {} bytes, but its layout requires {bytes}",
                item.index, item.length
            );
            return Err(Problem::bad_request("layout_mismatch", detail)
                .hint("declare the blocks' actual layout, or none"));
        }
    }
    Ok(())
}

/// Receives a block from the client's GPU pages. From here on it takes the path of any other block.
async fn receive_page<'a>(
    state: &'a KvState,
    request: &'a Request,
    region: &GpuRegion,
    item: &Item,
    put: BlockPut,
) -> Result<Received<'a>, Problem> {
    let begun = Upload::begin(state, &request.domain, put, Ack::One, request.deadline);
    let mut upload = match begun.await {
        Ok(upload) => upload,
        Err(error) => return declined(error).map(Received::Settled),
    };
    if let Some(stored) = upload.settled() {
        return Ok(Received::Settled(stored));
    }
    let (length, mut heap) = (usize::try_from(item.length).unwrap_or(usize::MAX), None);
    state.pools.take_heap(length, &mut heap)?;
    let mut page = region.download(item).await?;
    let stall = state.settings.limits.header_timeout;
    upload.receive(&mut page, false, stall).await?;
    Ok(Received::Whole(Box::new(upload)))
}

/// The outcome of committing `upload`, if there is one.
async fn commit(upload: Option<Box<Upload<'_>>>) -> Result<Option<u8>, Problem> {
    let Some(upload) = upload else {
        return Ok(None);
    };
    let stored = upload.commit().await.or_else(declined)?;
    Ok(Some(outcome(stored)))
}

const fn outcome(stored: Stored) -> u8 {
    match stored {
        Stored::Copies(_) => 0,
        Stored::Known => 1,
        Stored::NotAdmitted => NOT_STORED,
    }
}

/// A cache that is full or busy is an outcome, not an error.
fn declined(error: PutError) -> Result<Stored, Problem> {
    match error {
        PutError::Refused(PutRefusal::NoRoom | PutRefusal::Quota)
        | PutError::Request(RequestError::Busy) => Ok(Stored::NotAdmitted),
        error => Err(error.into()),
    }
}
