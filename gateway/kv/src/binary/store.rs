//! `STORE`: places the blocks of a chain, and commits them in order.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::join;
use ultrakv_actors::{BlockPut, PutError, RequestError, Stored};
use ultrakv_cache::placement::Affinity;
use ultrakv_cache::{BlockAddress, BlockHeader, Pin, PutRefusal};
use ultrakv_cluster::block::{Branch, ChainWriter, Placement};
use ultrakv_gateway_core::problem::Problem;
use ultrakv_wire::client::{Item, Kind};

use super::join::store_part;
use super::namespace::Request;
use super::receive::{ClientInput, Incomplete, Input};
use super::session::Session;
use crate::KvState;
use crate::blocks::check_block;
use crate::upload::Upload;

/// What became of a block that a client offered.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Stored,
    /// The cache had it already.
    Known,
    NotStored,
}

impl Outcome {
    /// The outcome of a block, from those of its parts. The last part is stored last and evicted first, so it decides.
    pub(super) fn of_parts(parts: &[Self]) -> Self {
        parts.last().copied().unwrap_or(Self::NotStored)
    }

    /// Its byte in the response.
    const fn encode(self) -> u8 {
        match self {
            Self::Stored => 0,
            Self::Known => 1,
            Self::NotStored => 2,
        }
    }
}

impl Session {
    pub(super) async fn store(&mut self, request: &Request) -> Result<Vec<u8>, Problem> {
        let shared = Arc::clone(&self.shared);
        let state = &shared.state;
        check_lengths(request, state.cluster.cache().block_bytes_max())?;
        self.check_items(request)?;
        let mut input = ClientInput::new(self, &request.items);
        let outcomes = if request.is_joined() {
            Box::pin(store_part(&shared, request, &mut input)).await
        } else {
            let mut store = Store::new(state, request);
            let stored = store.store(&mut input, &request.items).await;
            stored.map(|()| store.into_outcomes())
        };
        // The bytes that have arrived are charged even if the store has failed.
        let unread_bytes = bytes_of(input.unread());
        request.count(Kind::Store.name(), bytes_of(&request.items) - unread_bytes);
        let mut outcomes = outcomes?;
        input.skip_unread().await?;
        request.count(Kind::Store.name(), unread_bytes);
        outcomes.resize(request.items.len(), Outcome::NotStored);
        request.hint(state).await;
        Ok(outcomes.into_iter().map(Outcome::encode).collect())
    }
}

/// A store in progress.
pub(super) struct Store<'a> {
    state: &'a KvState,
    request: &'a Request,
    /// The outcomes of the leading items.
    outcomes: Vec<Outcome>,
    /// The chain that ends with the previous attachment. It is extended, and not built anew for each.
    attached: Vec<BlockAddress>,
}

/// An upload, and whether all its blocks have arrived.
struct ReceivedRun<'a> {
    upload: Upload<'a>,
    result: Result<(), Incomplete>,
}

impl<'a> Store<'a> {
    pub(super) const fn new(state: &'a KvState, request: &'a Request) -> Self {
        Self {
            state,
            request,
            outcomes: Vec::new(),
            attached: Vec::new(),
        }
    }

    /// The outcomes of the leading items. The others were not stored.
    pub(super) fn into_outcomes(self) -> Vec<Outcome> {
        self.outcomes
    }

    /// Stores items until one is declined.
    pub(super) async fn store(
        &mut self,
        input: &mut impl Input,
        items: &[Item],
    ) -> Result<(), Problem> {
        if self.request.prompt.late {
            return Box::pin(self.store_late(input, items)).await;
        }
        self.store_branches(input, items).await
    }

    /// Stores the items before the first that was deleted since their request began.
    async fn store_late(&mut self, input: &mut impl Input, items: &[Item]) -> Result<(), Problem> {
        let request = self.request;
        let cluster = &self.state.cluster;
        let blocks = items.iter().filter_map(|item| request.block_of(item));
        let addresses = Vec::from_iter(blocks.map(|(address, _)| address));
        let allowed = request.count_allowed_late(cluster, &addresses);
        let result = self.store_branches(input, &items[..allowed]).await;
        // A deletion may have overtaken the store. A block that was known is not this store's to remove.
        let offered = &addresses[..allowed];
        let still_allowed = request.count_allowed_late(cluster, offered);
        let mut overtaken = Vec::new();
        for (index, address) in offered.iter().enumerate().skip(still_allowed) {
            if self.outcomes.get(index) != Some(&Outcome::Known) {
                overtaken.push(*address);
            }
        }
        self.outcomes.truncate(still_allowed);
        if !overtaken.is_empty() {
            // The request's own time may be used up.
            let timeout = self.state.settings.limits.request_timeout;
            let deadline = self.state.clock.deadline(timeout);
            cluster
                .blocks()
                .remove(&request.domain, &overtaken, deadline)
                .await?;
        }
        result
    }

    async fn store_branches(
        &mut self,
        input: &mut impl Input,
        items: &[Item],
    ) -> Result<(), Problem> {
        let me = self.state.cluster.node_id();
        while let Some(rest @ [first, ..]) = items.get(self.outcomes.len()..)
            && !self.has_gap()
            && !self.request.is_erased(&self.state.cluster)
        {
            match self.open_branch(first).await {
                // Only this node's record of deletions was checked, and it may be behind the other's.
                Ok(writer) if self.request.prompt.late && writer.node() != Some(me) => break,
                Ok(writer) => self.store_branch(input, writer, rest).await?,
                Err(error) => return ignore_if_declined(error.into()),
            }
        }
        Ok(())
    }

    /// Blocks behind a gap could never be part of a prefix.
    fn has_gap(&self) -> bool {
        self.outcomes.last() == Some(&Outcome::NotStored)
    }

    /// Chooses the node for the blocks from `first` on.
    async fn open_branch(&mut self, first: &Item) -> Result<ChainWriter, RequestError> {
        let request = self.request;
        let is_attachment = !request.attachments.is_empty();
        let (chain, depth) = match request.block_of(first) {
            Some((address, before)) if is_attachment => {
                // The chain is kept between calls: drop the previous attachment, and extend it to this one's block.
                self.attached.pop();
                self.attached
                    .extend(before.iter().skip(self.attached.len()));
                self.attached.push(address);
                (self.attached.as_slice(), before.len())
            }
            _ => (request.addresses(), first.position()),
        };
        let branch = Branch {
            chain,
            first: depth,
            block_bytes: first.length,
            affinity: Affinity::Node,
            is_attachment,
        };
        let blocks = self.state.cluster.blocks();
        blocks
            .write(&request.domain, Placement::Branch(branch), request.deadline)
            .await
    }

    /// Stores the leading items, as far as they are consecutive and go to the writer's node.
    async fn store_branch(
        &mut self,
        input: &mut impl Input,
        mut writer: ChainWriter,
        items: &[Item],
    ) -> Result<(), Problem> {
        let request = self.request;
        let start = items.first().map_or(0, Item::position);
        // Each attachment is a branch of one block.
        let room = if request.attachments.is_empty() {
            writer.room()
        } else {
            1
        };
        let consecutive = items.iter().take(room).zip(start..);
        let consecutive = consecutive.take_while(|(item, position)| item.position() == *position);
        let offered = &items[..consecutive.count()];
        let earlier = self.outcomes.len();
        self.store_runs(input, &mut writer, offered).await?;
        let outcomes = &self.outcomes[earlier..];
        request.report_store(&self.state.cluster, writer.node(), offered, outcomes);
        let skipped = &offered[outcomes.len()..];
        writer.publish(bytes_of(skipped), request.deadline).await;
        Ok(())
    }

    /// Receives and stores items in runs, until one is declined. A run that is sent to another node or encoded does not hold up the next.
    async fn store_runs(
        &mut self,
        input: &mut impl Input,
        writer: &mut ChainWriter,
        mut items: &[Item],
    ) -> Result<(), Problem> {
        let mut uncommitted = None::<ReceivedRun<'_>>;
        while !items.is_empty() && !self.has_gap() {
            let run = &items[..input.run_length(items)];
            let received = match uncommitted.take() {
                Some(previous) => {
                    // The writer is busy with the commit, so this run goes to buffers and reserves no pages.
                    let next = receive_run(self.state, self.request, input, None, run);
                    let (committed, next) =
                        Box::pin(join(self.commit(previous, writer), next)).await;
                    committed.and(next)?
                }
                None => receive_run(self.state, self.request, input, Some(writer), run).await?,
            };
            let Some(received) = received else {
                self.outcomes.push(Outcome::NotStored);
                break;
            };
            items = &items[received.upload.len()..];
            if received.upload.may_overlap() && received.result.is_ok() {
                uncommitted = Some(received);
            } else {
                self.commit(received, writer).await?;
            }
        }
        match uncommitted {
            Some(last) => self.commit(last, writer).await,
            None => Ok(()),
        }
    }

    /// Commits the blocks of a run that have arrived, and fails if others have not.
    async fn commit(
        &mut self,
        run: ReceivedRun<'_>,
        writer: &mut ChainWriter,
    ) -> Result<(), Problem> {
        let whole = match &run.result {
            Ok(()) => run.upload.len(),
            Err(incomplete) => incomplete.whole,
        };
        let committed = if self.has_gap() || whole == 0 {
            Ok(Vec::new())
        } else {
            run.upload.commit(writer, whole).await
        };
        run.result.map_err(|incomplete| incomplete.problem)?;
        let committed = match committed {
            Ok(committed) => committed,
            Err(error) => {
                ignore_if_declined(error)?;
                Vec::new()
            }
        };
        let end = self.outcomes.len() + whole;
        let stored = committed.into_iter().map_while(|stored| match stored {
            Stored::Copies(_) => Some(Outcome::Stored),
            Stored::Known => Some(Outcome::Known),
            Stored::NotAdmitted => None,
        });
        self.outcomes.extend(stored);
        self.outcomes.resize(end, Outcome::NotStored);
        Ok(())
    }
}

/// Receives the leading items of a run, at least one. Returns `None` if the cache declines the first.
async fn receive_run<'a>(
    state: &'a KvState,
    request: &'a Request,
    input: &mut impl Input,
    writer: Option<&ChainWriter>,
    run: &[Item],
) -> Result<Option<ReceivedRun<'a>>, Problem> {
    let first = run.first().ok_or(PutError::from(PutRefusal::Malformed))?;
    input.ready(first).await?;
    let puts = Vec::from_iter(run.iter().filter_map(|item| put_of(request, item)));
    let begun = Upload::begin(state, writer, puts, request.deadline);
    let mut upload = match begun.await {
        Ok(upload) => upload,
        Err(error) => return ignore_if_declined(error).map(|()| None),
    };
    let accepted = &run[..upload.len()];
    let result = input.fill(&mut upload, accepted).await;
    Ok(Some(ReceivedRun { upload, result }))
}

fn bytes_of(items: &[Item]) -> u64 {
    items.iter().map(|item| item.length).sum()
}

/// Builds the write request for an item's block, without the payload, which is still to be received.
fn put_of(request: &Request, item: &Item) -> Option<BlockPut> {
    let (address, before) = request.block_of(item)?;
    let tokens = match request.block_bytes {
        // A codec needs the tokens that the layout declares.
        Some(_) => request.tokens,
        None if request.attachments.is_empty() => request.part_tokens().max(1),
        // An attachment covers none.
        None => 0,
    };
    Some(BlockPut {
        address,
        parent: before.last().map(|parent| parent.key),
        depth: u32::try_from(before.len()).ok()?,
        header: BlockHeader::unsealed(request.layout, tokens, item.length),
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
            return Err(Problem::bad_request("layout_mismatch", detail));
        }
    }
    Ok(())
}

/// Returns `Ok` if a write was declined because the cache is full, over quota or busy, and the error otherwise.
fn ignore_if_declined(error: PutError) -> Result<(), Problem> {
    match error {
        PutError::Refused(PutRefusal::NoRoom | PutRefusal::Quota)
        | PutError::Request(RequestError::Busy) => Ok(()),
        error => Err(error.into()),
    }
}
