//! Stores one block from an HTTP client: validation, upload and outcome.

use std::future::poll_fn;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Bytes;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use ultrakv_actors::clock::Deadline;
use ultrakv_actors::{BlockPut, Domain, Stored};
use ultrakv_cache::{BlockAddress, BlockHeader, BlockLayout, Pin};
use ultrakv_cluster::block::Ack;
use ultrakv_gateway_core::extract::Streamed;
use ultrakv_gateway_core::problem::Problem;
use utoipa::ToSchema;

use super::chains::OpenChain;
use crate::upload::{Source, Upload};
use crate::{KvState, name};

/// The maximum token count that a client may declare for a block.
const TOKENS_MAX: u32 = 1 << 20;

/// A block that a client submits for storage, through any route.
pub(super) struct Offer<'a> {
    pub(super) name: &'a [u8],
    pub(super) parent: Option<&'a [u8]>,
    pub(super) depth: u32,
    pub(super) tokens: u32,
    pub(super) checksum: Option<u64>,
    pub(super) length: u64,
    pub(super) pin: PinOption,
    pub(super) ttl_ms: Option<u64>,
    pub(super) ack: AckOption,
}

impl Offer<'_> {
    /// Validates a submitted block, and stores the next bytes of `body` as its payload.
    pub(super) async fn store(
        self,
        state: &KvState,
        domain: &Domain,
        body: &mut Streamed,
        deadline: Deadline,
    ) -> Result<Stored, Problem> {
        check_block(self.length, self.tokens, length_max(state))?;
        let put = BlockPut {
            address: name::address(domain, self.name),
            parent: self.parent.map(|parent| name::key(domain, parent)),
            depth: self.depth,
            header: BlockHeader::unsealed(BlockLayout::OPAQUE, self.tokens, self.length),
            payload: Bytes::new(),
            pin: self.pin.into(),
            ttl_ms: self.ttl_ms,
        };
        // Wait for the first bytes, so that a request that sends nothing reserves no memory.
        poll_fn(|context| body.poll_next(context, 0)).await?;
        if state.cluster.lanes().is_none() {
            return self.upload(state, domain, put, body, deadline).await;
        }
        let key = put.address.key;
        let now = state.clock.now();
        let open = put
            .parent
            .and_then(|parent| state.open_chains.lock().take(&parent, now));
        // A block that is cached stays where it is.
        let is_new = open.is_some() && !is_cached(state, put.address, deadline).await?;
        let mut chain = match open.filter(|_| is_new) {
            Some(open) if open.writer.is_some() => open,
            Some(open) if put.pin == Pin::None => {
                state.open_chains.lock().insert(key, open, now);
                return Ok(Stored::NotAdmitted);
            }
            _ => OpenChain {
                writer: state
                    .cluster
                    .blocks()
                    .write_named(domain, &put, deadline)
                    .await?,
                since: now,
            },
        };
        let stored = match &mut chain.writer {
            Some(writer) => {
                let writer = writer.next_block(self.ack.into());
                let mut upload =
                    Upload::begin_run(state, domain, Some(writer), vec![put], deadline).await?;
                self.receive(&mut upload, body).await?;
                let stored = upload.commit_run(writer, 1).await?.pop();
                writer.publish(0, deadline).await;
                stored.unwrap_or(Stored::NotAdmitted)
            }
            None => self.upload(state, domain, put, body, deadline).await?,
        };
        if stored == Stored::NotAdmitted {
            chain.writer = None;
        }
        // The successor of a block that was there already may be anywhere, or begin a branch.
        if stored == Stored::NotAdmitted || stored != Stored::Known && chain.writer.is_some() {
            state.open_chains.lock().insert(key, chain, now);
        }
        Ok(stored)
    }

    /// Stores the block on its slot's targets.
    async fn upload(
        &self,
        state: &KvState,
        domain: &Domain,
        put: BlockPut,
        body: &mut Streamed,
        deadline: Deadline,
    ) -> Result<Stored, Problem> {
        let mut upload = Upload::begin(state, domain, put, self.ack.into(), deadline).await?;
        self.receive(&mut upload, body).await?;
        Ok(upload.commit().await?)
    }

    async fn receive(&self, upload: &mut Upload<'_>, body: &mut Streamed) -> Result<(), Problem> {
        // The request's deadline bounds a stall.
        upload
            .receive(body, self.checksum.is_some(), Duration::MAX)
            .await?;
        self.checksum.map_or(Ok(()), |sum| upload.check(sum))
    }
}

async fn is_cached(
    state: &KvState,
    address: BlockAddress,
    deadline: Deadline,
) -> Result<bool, Problem> {
    let found = state.cluster.blocks().locate(&[address], deadline).await?;
    Ok(found.iter().any(|location| location.is_cached))
}

impl Source for Streamed {
    fn poll_read(
        &mut self,
        context: &mut Context<'_>,
        buffer: &mut [u8],
    ) -> Poll<Result<usize, Problem>> {
        self.poll_next(context, buffer.len()).map_ok(|bytes| {
            buffer[..bytes.len()].copy_from_slice(&bytes);
            bytes.len()
        })
    }
}

/// Returns the maximum block length over HTTP. With a small cache, these routes also accept blocks above a quarter of the budget if
/// they fit one shard and the body limit; their clients rely on it.
pub(super) fn length_max(state: &KvState) -> u64 {
    let cache = state.cluster.cache();
    let fits_a_shard = cache
        .shard_bytes_min()
        .min(state.settings.limits.body_bytes_max);
    cache.block_bytes_max().max(fits_a_shard)
}

/// Refuses a block that is empty, is longer than `length_max`, or declares too many tokens.
pub(crate) fn check_block(length: u64, tokens: u32, length_max: u64) -> Result<(), Problem> {
    if length == 0 {
        return Err(
            Problem::bad_request("block_empty", "a block must have at least one byte")
                .hint("send the block's bytes as the body"),
        );
    }
    if length > length_max {
        return Err(too_large("block_too_large", length, length_max));
    }
    if tokens > TOKENS_MAX {
        let detail = format!("a block can cover at most {TOKENS_MAX} tokens");
        return Err(Problem::bad_request("tokens_invalid", detail)
            .hint("send the token count of this block only")
            .param("tokens"));
    }
    Ok(())
}

/// Returns the 413 error for a block above the limit.
pub(super) fn too_large(code: &'static str, length: u64, length_max: u64) -> Problem {
    let detail = format!("the block has {length} bytes, and the limit is {length_max}");
    Problem::new(StatusCode::PAYLOAD_TOO_LARGE, code, detail)
        .hint("a block is limited to 256 MiB and to a quarter of cache.bytes_max: store smaller blocks, or raise the budget")
}

/// The pin that a client can request. Only operators can set hard pins.
#[derive(Debug, Clone, Copy, Default, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = PinWish)]
pub(super) enum PinOption {
    #[default]
    None,
    Soft,
}

impl From<PinOption> for Pin {
    fn from(option: PinOption) -> Self {
        match option {
            PinOption::None => Self::None,
            PinOption::Soft => Self::Soft,
        }
    }
}

/// When a write is acknowledged.
#[derive(Debug, Clone, Copy, Default, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = AckWish)]
pub(super) enum AckOption {
    /// Acknowledges a write as soon as one node has the block; further copies follow.
    #[default]
    One,
    /// Acknowledges a write when every copy was attempted; `copies` in the response counts those that exist.
    All,
    /// Acknowledges a write when one node has the block and the directory has committed its location, so that every node finds it.
    Committed,
}

impl From<AckOption> for Ack {
    fn from(option: AckOption) -> Self {
        match option {
            AckOption::One => Self::One,
            AckOption::All => Self::All,
            AckOption::Committed => Self::Committed,
        }
    }
}

/// The outcome of storing a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ToSchema)]
#[serde(rename_all = "snake_case")]
pub(super) enum PutOutcome {
    /// The block is stored and can be read.
    Stored,
    /// A block with this name already exists and is unchanged.
    Known,
    /// The admission policy declined the block; this is not an error.
    NotAdmitted,
}

/// The result of storing a block.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PutAnswer)]
pub(super) struct PutResponse {
    /// Whether the block can be read now.
    pub(super) stored: bool,
    /// The outcome of storing the block.
    pub(super) outcome: PutOutcome,
    /// If this request stored the block, the number of nodes known to hold it so far; with `ack=all`, the final number.
    pub(super) copies: Option<u32>,
}

impl From<Stored> for PutResponse {
    fn from(stored: Stored) -> Self {
        let (outcome, copies) = match stored {
            Stored::Copies(copies) => (PutOutcome::Stored, Some(copies)),
            Stored::Known => (PutOutcome::Known, None),
            Stored::NotAdmitted => (PutOutcome::NotAdmitted, None),
        };
        Self {
            stored: outcome != PutOutcome::NotAdmitted,
            outcome,
            copies,
        }
    }
}
