//! `STORE`: receives the blocks of a chain in order, from the socket or from the client's shared memory or GPU pages.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::join;
use ultrakv_actors::{BlockPut, PutError, RequestError, Stored};
use ultrakv_cache::placement::Affinity;
use ultrakv_cache::{BlockAddress, BlockHeader, Pin, PutRefusal};
use ultrakv_cluster::block::ChainWriter;
use ultrakv_gateway_core::limits::body_too_slow;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_wire::client::{Item, Kind, VERSION};

use super::load::{WINDOW_BYTES_MAX, window_length};
use super::namespace::Request;
use super::session::Session;
use crate::KvState;
use crate::blocks::check_block;
use crate::upload::{STRIDE_BYTES, Upload};

pub(super) const NOT_STORED: u8 = 2;
/// The most blocks that are reserved and committed together. Such a batch is also limited to a 32nd of the cache's budget, and to one
/// upload stride from the socket or one window from shared memory.
const RUN_BLOCKS_MAX: usize = 64;

/// An upload whose first `whole` blocks have arrived.
struct ReceivedRun<'a> {
    upload: Upload<'a>,
    whole: usize,
    /// Why the others have not.
    result: Result<(), Problem>,
}

impl ReceivedRun<'_> {
    async fn commit(self, writer: &mut ChainWriter, outcomes: &mut Vec<u8>) -> Result<(), Problem> {
        let none = || vec![Stored::NotAdmitted; self.whole];
        let committed = match outcomes.last() {
            Some(&NOT_STORED) => Ok(none()),
            _ => self.upload.commit_run(writer, self.whole).await,
        };
        self.result?;
        for stored in committed.or_else(|error| declined(error).map(|()| none()))? {
            outcomes.push(match stored {
                _ if outcomes.last() == Some(&NOT_STORED) => NOT_STORED,
                Stored::Copies(_) => 0,
                Stored::Known => 1,
                Stored::NotAdmitted => NOT_STORED,
            });
        }
        Ok(())
    }
}

impl Session {
    pub(super) async fn store(&mut self, request: &Request) -> Result<Vec<u8>, Problem> {
        let shared = Arc::clone(&self.shared);
        let (state, cache) = (&shared.state, shared.state.cluster.cache());
        check_lengths(request, cache.block_bytes_max())?;
        self.check_items(request)?;
        let mut outcomes = Vec::with_capacity(request.items.len());
        let mut attached = Vec::new();
        // Blocks behind a gap could never be part of a prefix.
        while let Some(items @ [_, ..]) = request.items.get(outcomes.len()..)
            && outcomes.last() != Some(&NOT_STORED)
            && !request.is_erased(&state.cluster)
        {
            self.store_branch(state, request, items, &mut attached, &mut outcomes)
                .await?;
        }
        for item in request.items.get(outcomes.len()..).unwrap_or_default() {
            self.skip(item).await?;
            request.count(Kind::Store.name(), item.length);
            outcomes.push(NOT_STORED);
        }
        request.hint(state).await;
        Ok(outcomes)
    }

    /// Receives the leading items, as far as they are consecutive, go to one node and are stored. `attached` is the chain that
    /// ends with the previous attachment, which is extended and not built anew for each.
    async fn store_branch(
        &mut self,
        state: &KvState,
        request: &Request,
        items: &[Item],
        attached: &mut Vec<BlockAddress>,
        outcomes: &mut Vec<u8>,
    ) -> Result<(), Problem> {
        let Some(first) = items.first() else {
            return Ok(());
        };
        let (chain, items) = match request.block_of(first) {
            // Each attachment is a branch of one block.
            Some((address, before)) if !request.attachments.is_empty() => {
                attached.pop();
                attached.extend(before.iter().skip(attached.len()).chain([&address]));
                ((attached.as_slice(), before.len()), items.split_at(1).0)
            }
            _ => ((request.addresses(), first.position()), items),
        };
        let writer = state.cluster.write_chain(
            &request.domain,
            chain,
            (first.length, Affinity::Node),
            request.deadline,
        );
        let mut writer = match writer.await {
            Ok(writer) => writer,
            Err(error) => return self.decline(error.into(), first, outcomes).await,
        };
        let begun = outcomes.len();
        if !request.attachments.is_empty() {
            writer.for_attachment();
        }
        let consecutive = items.iter().zip(first.position()..writer.end());
        let count = consecutive
            .take_while(|(item, position)| item.position() == *position)
            .count();
        let (offered, _) = items.split_at(count);
        let stored = self
            .store_runs(state, request, &mut writer, offered, outcomes)
            .await;
        let (done, skipped) = offered.split_at(outcomes.len() - begun);
        request.count(
            Kind::Store.name(),
            done.iter().map(|item| item.length).sum(),
        );
        stored?;
        request.report_store(
            &state.cluster,
            writer.node(),
            offered,
            outcomes.split_at(begun).1,
        );
        writer
            .publish(
                skipped.iter().map(|item| item.length).sum(),
                request.deadline,
            )
            .await;
        Ok(())
    }

    /// Receives and stores items in runs, until one is declined. A run that is sent to another node or encoded does not hold up the next.
    async fn store_runs(
        &mut self,
        state: &KvState,
        request: &Request,
        writer: &mut ChainWriter,
        mut items: &[Item],
        outcomes: &mut Vec<u8>,
    ) -> Result<(), Problem> {
        let run_bytes = match self.are_in_memory(items) {
            true => WINDOW_BYTES_MAX,
            false => u64::try_from(STRIDE_BYTES).unwrap_or(0),
        };
        let run_bytes = run_bytes.min(state.cluster.cache().bytes_max() / 32);
        let mut previous = None::<ReceivedRun<'_>>;
        while let Some(first) = items.first()
            && outcomes.last() != Some(&NOT_STORED)
        {
            let length = match self.gpu_region(first.region) {
                Some(region) => region.window_length(state.cluster.cache()).min(items.len()),
                None => window_length(items, run_bytes).min(RUN_BLOCKS_MAX),
            };
            let run = items.split_at(length).0;
            let received = match previous.take() {
                Some(previous) => {
                    let next = self.receive_run(state, request, None, run);
                    let (committed, next) =
                        Box::pin(join(previous.commit(writer, outcomes), next)).await;
                    committed.and(next)?
                }
                None => self.receive_run(state, request, Some(writer), run).await?,
            };
            let received = match received {
                Ok(received) => received,
                Err(error) => return self.decline(error, first, outcomes).await,
            };
            items = items.split_at(received.whole).1;
            match received.upload.may_overlap() && received.result.is_ok() {
                true => previous = Some(received),
                false => received.commit(writer, outcomes).await?,
            }
        }
        match previous {
            Some(last) => last.commit(writer, outcomes).await,
            None => Ok(()),
        }
    }

    /// Receives the leading items of a run, at least one, unless the cache refuses the first.
    async fn receive_run<'a>(
        &mut self,
        state: &'a KvState,
        request: &'a Request,
        writer: Option<&ChainWriter>,
        run: &[Item],
    ) -> Result<Result<ReceivedRun<'a>, PutError>, Problem> {
        let first = run.first().ok_or(PutError::from(PutRefusal::Malformed))?;
        // A request that sends nothing reserves nothing.
        let stall = state.settings.limits.header_timeout;
        if self.bytes_on_socket(first) > 0
            && tokio::time::timeout(stall, self.socket.has_more()).await != Ok(true)
        {
            return Err(body_too_slow());
        }
        let puts = run
            .iter()
            .filter_map(|item| put_of(request, item))
            .collect();
        let mut upload =
            match Upload::begin_run(state, &request.domain, writer, puts, request.deadline).await {
                Ok(upload) => upload,
                Err(error) => return Ok(Err(error)),
            };
        let (run, _) = run.split_at(upload.len());
        let (mut whole, mut received) = (0, Ok(()));
        if let Some(region) = self.gpu_region(first.region) {
            region.save(run, &mut upload).await?;
            whole = run.len();
        } else if upload.is_divisible() && self.are_in_memory(run) {
            let ranges = run
                .iter()
                .filter_map(|it| self.regions.range(it).transpose());
            upload.copy_all(ranges.collect::<Result<_, _>>()?).await?;
            whole = run.len();
        }
        for item in run.split_at(whole).1 {
            received = self.receive(state, &mut upload, item).await;
            if received.is_err() {
                break;
            }
            upload.next_block();
            whole += 1;
        }
        // After the copies: the client leaves its memory alone only for as long as it waits.
        if run.iter().any(|item| self.bytes_on_socket(item) == 0) {
            self.socket.check_client()?;
        }
        Ok(Ok(ReceivedRun {
            upload,
            whole,
            result: received,
        }))
    }

    /// Receives an item from the socket or from shared memory, as the upload's current block.
    async fn receive(
        &mut self,
        state: &KvState,
        upload: &mut Upload<'_>,
        item: &Item,
    ) -> Result<(), Problem> {
        let (stall, has_checksum) = (
            state.settings.limits.header_timeout,
            self.bytes_on_socket(item) > 0,
        );
        let is_needed = upload.settled().is_none();
        if item.region == 0 {
            upload.receive(&mut self.socket, true, stall).await?;
        }
        let mut checksum = None;
        if has_checksum {
            checksum = Some(u64::from_le_bytes(
                upload.wait_for(self.socket.read_array()).await?,
            ));
        }
        if item.region != 0 && !is_needed {
            return Ok(());
        }
        if let Some(mut range) = self.regions.range(item)? {
            upload.receive(&mut range, has_checksum, stall).await?;
        }
        checksum.map_or(Ok(()), |checksum| upload.check(checksum))
    }

    /// Whether nothing of these items follows on the socket.
    fn are_in_memory(&self, items: &[Item]) -> bool {
        items.iter().all(|item| self.bytes_on_socket(item) == 0)
    }

    /// How many bytes follow the frame for an item.
    fn bytes_on_socket(&self, item: &Item) -> u64 {
        match item.region {
            0 => item.length + 8,
            region if self.version > VERSION || self.gpu_region(region).is_some() => 0,
            _ => 8,
        }
    }

    /// Discards an item's bytes and checksum.
    async fn skip(&mut self, item: &Item) -> Result<(), Problem> {
        self.socket.skip(self.bytes_on_socket(item)).await
    }

    /// Skips an item that the cache has no capacity for.
    async fn decline(
        &mut self,
        error: PutError,
        item: &Item,
        outcomes: &mut Vec<u8>,
    ) -> Result<(), Problem> {
        declined(error)?;
        outcomes.push(NOT_STORED);
        self.skip(item).await
    }
}

/// Builds the write request for an item's block, without the payload, which is still to be received.
fn put_of(request: &Request, item: &Item) -> Option<BlockPut> {
    let (address, before) = request.block_of(item)?;
    Some(BlockPut {
        address,
        parent: before.last().map(|parent| parent.key),
        depth: u32::try_from(before.len()).ok()?,
        header: BlockHeader::unsealed(request.layout, request.tokens, item.length),
        payload: Bytes::new(),
        pin: Pin::None,
        ttl_ms: request.ttl_ms,
    })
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

/// Returns `Ok` if a write was declined because the cache is full, over quota or busy, and the error otherwise.
fn declined(error: PutError) -> Result<(), Problem> {
    match error {
        PutError::Refused(PutRefusal::NoRoom | PutRefusal::Quota)
        | PutError::Request(RequestError::Busy) => Ok(()),
        error => Err(error.into()),
    }
}
