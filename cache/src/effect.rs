//! The outputs of the shard state machine: responses, and pages to release.
//!
//! The caller must apply effects in order and before the next event: a `Discard` that precedes a `Reserved` frees the memory that
//! the reservation will fill.

use thiserror::Error;

use crate::arena::{Extents, PageRange};
use crate::block::BlockHeader;
use crate::budget::Fit;
use crate::codec::Codec;
use crate::event::{ArenaId, ContractId, LeaseId, Pin, ReservationId, Ticket};
use crate::key::BlockKey;

/// A block leased to a reader.
#[derive(Clone, Debug, PartialEq)]
pub struct Lent {
    /// The lease on the block. Release it when the last reader is done.
    pub lease: LeaseId,
    /// The block's header.
    pub header: BlockHeader,
    /// The arena that holds the block's pages.
    pub arena: ArenaId,
    /// The block's remaining TTL in milliseconds, `None` for no limit.
    pub ttl_ms: Option<u64>,
    /// The block's pages, in payload order; the last one is filled only up to `header.payload_bytes`.
    pub extents: Extents,
}

/// A block leased for re-encoding in fewer bytes, because that loses less per freed byte than evicting a victim.
#[derive(Clone, Debug, PartialEq)]
pub struct Shrinkable {
    /// The block's key.
    pub key: BlockKey,
    /// Whether the block has no known predecessor in its chain.
    pub is_first: bool,
    /// The quality contract under which the block may be re-encoded.
    pub leeway: ContractId,
    /// The block's pages, leased during the re-encoding.
    pub lent: Lent,
}

/// A block in a listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Listed {
    /// The listed block's key.
    pub key: BlockKey,
    /// The slot of the first block of this block's run.
    pub slot: u16,
    /// The key of the first block of this block's run; `None` if the blocks in between are not on this shard.
    pub run: Option<BlockKey>,
    /// The block's parent, if that is on this shard and linked.
    pub parent: Option<BlockKey>,
    /// Number of blocks before this block in its chain, as reported by its writer.
    pub depth: u16,
    /// The arena that holds the block.
    pub arena: ArenaId,
    /// The block's pin.
    pub pin: Pin,
    /// The block's remaining TTL in milliseconds, `None` for no limit.
    pub ttl_ms: Option<u64>,
    /// Bytes of the block's payload.
    pub payload_bytes: u64,
    /// How the block's payload is encoded.
    pub codec: Codec,
}

/// The outcome for one key of a pin request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PinOutcome {
    /// The block has the requested pin.
    Done,
    /// There is no such block.
    Absent,
    /// The quota of hard pins is full; the block keeps the pin it had.
    QuotaFull,
}

/// Why a block was not stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Error)]
pub enum PutRefusal {
    /// The block would not fit even into an empty shard.
    #[error("the block is larger than the whole budget")]
    TooLarge,
    /// Nothing can be evicted: everything is leased, pinned or reserved.
    #[error("the cache is full: everything is leased, pinned or reserved")]
    NoRoom,
    /// The domain has used up its quota, and its data is leased, pinned, reserved, or too small to free enough.
    #[error("the service has used up its quota, and none of its data can be evicted")]
    Quota,
    /// The block was to be hard-pinned, and the quota of hard pins is full.
    #[error("the hard pin quota is used up")]
    PinQuota,
    /// The block's header is inconsistent.
    #[error("the header's length, token count and layout are inconsistent")]
    Malformed,
    /// The reservation is unknown, expired, or its domain was purged.
    #[error("the reservation no longer exists")]
    Gone,
}

impl PutRefusal {
    /// A stable error code for logs and responses.
    pub const fn code(&self) -> &'static str {
        match self {
            Self::TooLarge => "block_too_large",
            Self::NoRoom => "no_room",
            Self::Quota => "quota_full",
            Self::PinQuota => "pin_quota",
            Self::Malformed => "block_malformed",
            Self::Gone => "reservation_gone",
        }
    }
}

/// An output of a shard: a response, a notification or an action for the caller.
#[derive(Clone, Debug, PartialEq)]
pub enum Effect {
    /// The shard's response to `Event::Match`: how many leading blocks of a chain are present.
    Matched {
        /// The id of the request that this response answers.
        ticket: Ticket,
        /// The number of the chain's leading blocks that are present.
        blocks: usize,
        /// A lease on all matched blocks, if one was requested and any block matched.
        lease: Option<LeaseId>,
    },
    /// The shard's response to `Event::Get`: the leased blocks, one element per key, in order.
    Lent {
        /// The id of the request that this response answers.
        ticket: Ticket,
        /// The leased blocks; `None` for a miss.
        blocks: Vec<Option<Lent>>,
    },
    /// Response to `Reserve`: the pages to fill before `Commit` or `Abort`.
    Reserved {
        /// The id of the request that this response answers.
        ticket: Ticket,
        /// The reservation to commit or abort.
        reservation: ReservationId,
        /// The arena that holds the reserved pages.
        arena: ArenaId,
        /// The reserved pages, in payload order.
        extents: Extents,
    },
    /// Response to `Commit`: the block is now visible.
    Stored {
        /// The id of the request that this response answers.
        ticket: Ticket,
    },
    /// Response to `Reserve` or `Commit`: another writer stored the block first. Equal keys mean equal values, so nothing is lost.
    Known {
        /// The id of the request that this response answers.
        ticket: Ticket,
    },
    /// Response to `Reserve`: the block was not admitted. Not an error.
    NotAdmitted {
        /// The id of the request that this response answers.
        ticket: Ticket,
    },
    /// Response to `Reserve` or `Commit`: the block was not stored.
    Refused {
        /// The id of the request that this response answers.
        ticket: Ticket,
        /// Why the shard refused to store the block.
        why: PutRefusal,
    },
    /// The shard's response to `Event::Pin`: the outcome of changing each block's pin.
    Pinned {
        /// The id of the request that this response answers.
        ticket: Ticket,
        /// The outcome of the pin request for each key, in order.
        outcomes: Vec<PinOutcome>,
    },
    /// The shard's response to `Event::Remove`: how many blocks were removed.
    Removed {
        /// The id of the request that this response answers.
        ticket: Ticket,
        /// The number of blocks that were present and have been removed.
        blocks: u32,
    },
    /// Response to `Purge`: the domain's data is now unreachable. Its pages are freed as leases end.
    Purged {
        /// The id of the request that this response answers.
        ticket: Ticket,
        /// The number of visible blocks that the purge dropped.
        blocks: u64,
    },
    /// The shard's response to `Event::Evict`: what the eviction freed.
    Evicted {
        /// The id of the request that this response answers.
        ticket: Ticket,
        /// Number of evicted blocks.
        blocks: u32,
        /// Bytes that the eviction freed.
        bytes: u64,
        /// Tokens of the evicted blocks.
        tokens: u64,
        /// Whether another `Evict` may free more.
        more: bool,
        /// Blocks to re-encode in fewer bytes before more are evicted.
        shrinkable: Vec<Shrinkable>,
    },
    /// The shard's response to `Event::Gather`: leased blocks whose pages are not contiguous.
    Scattered {
        /// The id of the request that this response answers.
        ticket: Ticket,
        /// Blocks that are stored in several extents.
        blocks: Vec<(BlockKey, Lent)>,
    },
    /// The shard's response to `Event::List`: one page of its blocks.
    Listed {
        /// The id of the request that this response answers.
        ticket: Ticket,
        /// The listed blocks, which are present and readable.
        blocks: Vec<Listed>,
        /// Cursor for the next page; `None` at the end.
        next: Option<u32>,
    },
    /// The shard's response to `Event::Resize`: whether the new budget is in force.
    Resized {
        /// The id of the request that this response answers.
        ticket: Ticket,
        /// Whether the new budget limits are in force.
        fit: Fit,
    },
    /// The shard's response to `Event::Adopt`: the eviction policy was switched.
    Adopted {
        /// The id of the request that this response answers.
        ticket: Ticket,
        /// Number of blocks registered with the new eviction policy.
        blocks: u64,
    },
    /// A block became visible. Emitted only with [`crate::ShardConfig::tells_changes`].
    Appeared {
        /// The key of the block that became visible.
        key: BlockKey,
        /// The key of the first block of the new block's run, as reported by its writer.
        run: BlockKey,
        /// How the block's payload is encoded.
        codec: Codec,
    },
    /// A block reported by `Appeared` was removed. Emitted only with [`crate::ShardConfig::tells_changes`].
    Vanished {
        /// The key of the block that was removed.
        key: BlockKey,
        /// The slot of the first block of the removed block's run.
        slot: u16,
    },
    /// A block reported by `Appeared` was re-encoded. Emitted only with [`crate::ShardConfig::tells_changes`].
    Recast {
        /// The key of the block that was re-encoded.
        key: BlockKey,
        /// The slot of the first block of the re-encoded block's run.
        slot: u16,
        /// The block's codec after the re-encoding.
        codec: Codec,
    },
    /// Release the physical memory of these free pages (punch a hole). They read as zeros on their next use.
    Discard {
        /// The arena that holds the pages to release.
        arena: ArenaId,
        /// The free pages whose physical memory is to be released.
        pages: PageRange,
    },
    /// The arena is empty and the shard has dropped it: unmap it. A later `Reserved` with the same id refers to a new arena.
    ArenaClosed {
        /// The empty arena to unmap.
        arena: ArenaId,
    },
    /// The high watermark was crossed: evict this much to reach the low one.
    Pressure {
        /// Bytes above the low watermark.
        bytes_over: u64,
        /// Tokens above the low watermark.
        tokens_over: u64,
    },
}
