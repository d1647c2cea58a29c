//! Stores one block from an HTTP client: validation, upload and outcome.

use std::future::poll_fn;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Bytes;
use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use ultrakv_actors::clock::Deadline;
use ultrakv_actors::{BlockPut, Domain, Stored};
use ultrakv_cache::{BlockHeader, BlockLayout, Pin};
use ultrakv_cluster::block::{Ack, Intent, Lookup, Placement};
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
        let key = put.address.key;
        let now = state.clock.now();
        let ack = self.ack.into();
        let blocks = state.cluster.blocks();
        let open = open_chain(state, domain, &put, deadline).await?;
        let (mut writer, since) = match open {
            Some(OpenChain {
                writer: Some(mut writer),
                since,
            }) => {
                writer.acknowledge(ack);
                (writer, since)
            }
            Some(declined) if put.pin == Pin::None => {
                state.open_chains.lock().insert(key, declined, now);
                return Ok(Stored::NotAdmitted);
            }
            _ => {
                let writer = blocks.write(domain, Placement::Named(&put, ack), deadline);
                (writer.await?, now)
            }
        };
        let mut upload = Upload::begin(state, Some(&writer), vec![put], deadline).await?;
        // The request's deadline bounds a stall.
        let received = upload.receive(body, self.checksum.is_some(), Duration::MAX);
        received.await?;
        if let Some(checksum) = self.checksum {
            upload.check(checksum)?;
        }
        let stored = upload.commit(&mut writer, 1).await?.pop();
        let stored = stored.unwrap_or(Stored::NotAdmitted);
        writer.publish(0, deadline).await;
        let writer = match stored {
            // A standalone node's cache follows the chains by itself.
            _ if state.cluster.peers().is_standalone() => return Ok(stored),
            Stored::NotAdmitted => None,
            Stored::Copies(_) if writer.room() > 0 => Some(writer),
            // The successor of a block that was there already may be anywhere, or begin a branch.
            Stored::Copies(_) | Stored::Known => return Ok(stored),
        };
        let chain = OpenChain { writer, since };
        state.open_chains.lock().insert(key, chain, now);
        Ok(stored)
    }
}

/// The open chain that a block continues. There is none for a block that is cached, which stays where it is.
async fn open_chain(
    state: &KvState,
    domain: &Domain,
    put: &BlockPut,
    deadline: Deadline,
) -> Result<Option<OpenChain>, Problem> {
    let take = |parent| state.open_chains.lock().take(&parent, state.clock.now());
    let Some(open) = put.parent.and_then(take) else {
        return Ok(None);
    };
    let lookup = Lookup::named(std::slice::from_ref(&put.address), Intent::Look);
    let found = state.cluster.blocks().locate(domain, lookup, deadline);
    Ok(found.await?.leading().next().is_none().then_some(open))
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
        return Err(Problem::bad_request(
            "block_empty",
            "a block must have at least one byte",
        ));
    }
    if length > length_max {
        return Err(too_large("block_too_large", length, length_max));
    }
    if tokens > TOKENS_MAX {
        let detail = format!("a block can cover at most {TOKENS_MAX} tokens");
        return Err(Problem::bad_request("tokens_invalid", detail).param("tokens"));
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
