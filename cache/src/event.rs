//! The inputs of the shard state machine.

use crate::block::BlockHeader;
use crate::budget::Budget;
use crate::key::BlockKey;
use crate::policy::PolicyKind;
use crate::quota::{DomainLocation, Quota};

/// The time to live of a block that never expires, and that no policy declines. Unlike a pin, it does not delay the block's eviction.
pub const TTL_ADMITTED: u64 = u64::MAX - 1;

/// A request id, chosen by the caller. Every event with a ticket gets exactly one effect with the same ticket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// One domain's arena on one shard. Numbered by the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ArenaId(pub u32);

/// The id of a lease on blocks, which ends with [`Event::Release`] or when its term expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId(pub u64);

/// The id of a reservation: pages that a writer may fill, ended by [`Event::Commit`], [`Event::Abort`] or by its term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReservationId(pub u64);

/// How long a lease or a reservation holds its pages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Term {
    /// The pages are held until they are released. The only safe term for a holder that accesses them directly, because a timeout cannot
    /// show whether a mapping is still being read. The holder must guarantee the release, with a drop guard or when its connection closes.
    Held,
    /// The pages are held for a limited time, or until released. For holders that read only through further events and just need the blocks
    /// to stay present. The duration is capped at the shard's limit.
    Timed {
        /// The duration of the lease or reservation, in milliseconds from the event that opens it.
        ms: u32,
    },
}

/// A block's protection from eviction, set by an operator.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Pin {
    /// The block is not pinned, and is evicted in policy order.
    #[default]
    None,
    /// The block is evicted only when nothing unpinned can be.
    Soft,
    /// The block is never evicted, and counts against the quota of hard pins.
    Hard,
}

/// Identifies the quality contract under which a block may later be re-encoded in fewer bytes. The shard only stores the id with
/// the block and returns it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ContractId(u8);

impl ContractId {
    /// No contract: the block is never re-encoded to save space.
    pub const NONE: Self = Self(0);

    /// The largest quality contract id. A block record has three bits for it.
    pub const TERMS_MAX: u8 = 7;

    /// Returns the id `number` if it is from 1 to [`ContractId::TERMS_MAX`], else [`ContractId::NONE`].
    pub const fn numbered(number: u8) -> Self {
        if number <= Self::TERMS_MAX {
            Self(number)
        } else {
            Self::NONE
        }
    }

    /// The contract's number, 0 for none.
    pub const fn number(self) -> u8 {
        self.0
    }
}

/// Retention options of a new block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Retain {
    /// The new block's initial pin, its protection from eviction.
    pub pin: Pin,
    /// The block's TTL in milliseconds; `None` for no limit. A block never outlives its parent, without which no prefix match reaches it.
    pub ttl_ms: Option<u64>,
    /// The quality contract under which the block may be re-encoded when space is short.
    pub leeway: ContractId,
}

/// A block that a writer wants to fill.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ReserveBlock {
    /// The block's key.
    pub key: BlockKey,
    /// The key of the first block of this block's run; the block's own key if it is first or stands alone.
    pub run: BlockKey,
    /// The block's predecessor in the chain. The shard never infers a parent that is not declared here.
    pub parent: Option<BlockKey>,
    /// Number of blocks before this block in its chain; 0 if unknown. If the parent is present, the depth is derived from the parent's
    /// instead.
    pub depth: u32,
    /// The arena that the block's pages come from.
    pub arena: ArenaId,
    /// The block's header. Its `payload_bytes` determines how many pages are reserved.
    pub header: BlockHeader,
    /// The block's pin, TTL and quality contract once it is committed.
    pub retain: Retain,
    /// How long the reservation may stay open.
    pub term: Term,
}

/// Options for freeing space by re-encoding blocks instead of evicting them.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Shrink {
    /// Maximum number of blocks to lease for re-encoding; 0 disables it.
    pub blocks_max: u32,
    /// Cost of reading one byte of a re-encoded block, in the unit of [`crate::policy::price::recompute_cost`].
    pub cost_a_byte: f32,
}

/// A request to replace a present block with another encoding.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Recast {
    /// The key of the block to re-encode.
    pub key: BlockKey,
    /// The re-encoded block's header. The values may stay the same or become coarser, never finer.
    pub header: BlockHeader,
    /// How long the reservation may stay open.
    pub term: Term,
}

/// Selects one page of a shard's block listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListPage {
    /// The listing's cursor: 0 at first, then `next` from the previous response.
    pub from: u32,
    /// The most blocks to list on one page.
    pub blocks_max: u32,
}

/// An input to a shard's state machine.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// Counts the leading blocks of `chain` that are present, without recording a use. The response is `Matched`.
    Match {
        /// The request's id, which the shard repeats in its response.
        ticket: Ticket,
        /// Consecutive blocks of one chain, or several such pieces one after another.
        chain: Vec<BlockKey>,
        /// If set, the matched blocks get one common lease with this term.
        lease: Option<Term>,
    },
    /// Leases each of `keys`. The response is `Lent`.
    Get {
        /// The request's id, which the shard repeats in its response.
        ticket: Ticket,
        /// The keys of the blocks to lease.
        keys: Vec<BlockKey>,
        /// Whether the read counts as a use. False if the blocks are only held for a later read, or policies would count that use twice.
        is_use: bool,
        /// How long each block's lease lasts.
        term: Term,
    },
    /// Reserves pages for a new block. The response is `Reserved`, `Known`, `NotAdmitted` or `Refused`.
    Reserve {
        /// The request's id, which the shard repeats in its response.
        ticket: Ticket,
        /// The block to reserve pages for.
        block: Box<ReserveBlock>,
    },
    /// Makes a block visible after its reserved pages were filled. The response is `Stored`, `Known` or `Refused`.
    Commit {
        /// The request's id, which the shard repeats in its response.
        ticket: Ticket,
        /// The reservation to commit.
        reservation: ReservationId,
    },
    /// Cancels a reservation. Unknown ids are ignored.
    Abort {
        /// The reservation to cancel.
        reservation: ReservationId,
    },
    /// Ends a lease. Unknown ids are ignored.
    Release {
        /// The lease to end.
        lease: LeaseId,
    },
    /// Records that the deepest of these blocks, and so its ancestors, was used elsewhere (a request served from a copy).
    Touch {
        /// The keys of the blocks that were used elsewhere.
        keys: Vec<BlockKey>,
    },
    /// Hints that the deepest of these blocks will be used again in about `ms`, for example after a tool call or in the next step
    /// of a plan. Only the adaptive policy uses the hint.
    Expect {
        /// The blocks expected to be used.
        keys: Vec<BlockKey>,
        /// The time until the blocks' expected use, in milliseconds from the event.
        ms: u64,
    },
    /// Changes the pins of blocks. The response is `Pinned`.
    Pin {
        /// The request's id, which the shard repeats in its response.
        ticket: Ticket,
        /// The keys of the blocks whose pin is to be changed.
        keys: Vec<BlockKey>,
        /// The blocks' new pin.
        pin: Pin,
    },
    /// Removes blocks, even pinned ones. Leased pages are freed by the last release. The response is `Removed`.
    Remove {
        /// The request's id, which the shard repeats in its response.
        ticket: Ticket,
        /// The blocks to remove.
        keys: Vec<BlockKey>,
    },
    /// Removes all blocks of a domain, and prevents its open reservations from committing. The response is `Purged`.
    Purge {
        /// The request's id, which the shard repeats in its response.
        ticket: Ticket,
        /// The arena of the domain to purge.
        arena: ArenaId,
    },
    /// Frees space before it is needed. The response is `Evicted`.
    Evict {
        /// The request's id, which the shard repeats in its response.
        ticket: Ticket,
        /// Bytes to free. Eviction stops when both the byte goal and the token goal are met.
        bytes_goal: u64,
        /// The tokens that the eviction should free.
        tokens_goal: u64,
        /// Maximum number of blocks to evict.
        batch_max: u32,
        /// Options for re-encoding blocks instead of evicting them.
        shrink: Shrink,
    },
    /// Reserves pages for another encoding of a block, only if they are free: nothing is evicted. The response is `Reserved` or
    /// `NotAdmitted`. After the commit, current readers keep the old pages until they are done.
    Recast {
        /// The request's id, which the shard repeats in its response.
        ticket: Ticket,
        /// The block to re-encode, and its new header.
        recast: Box<Recast>,
    },
    /// Reports that a block leased for re-encoding could not be made smaller. It keeps its encoding until it is removed.
    KeepRaw {
        /// The key of the block that could not be made smaller.
        key: BlockKey,
    },
    /// Leases fragmented blocks that would fit into one free range, so that the caller can move them there ([`Event::Recast`] with
    /// their current header). Skips blocks that are being read. The response is `Scattered`.
    Gather {
        /// The request's id, which the shard repeats in its response.
        ticket: Ticket,
        /// The limit on the number of fragmented blocks to lease for moving.
        blocks_max: u32,
    },
    /// Lists a page of the present blocks. The response is `Listed`.
    List {
        /// The request's id, which the shard repeats in its response.
        ticket: Ticket,
        /// The page of the block listing to return.
        page: ListPage,
    },
    /// Periodic timer. Drives expiry and purges when there are no other events.
    Tick,
    /// Sets the domains' quotas; domains that are not listed are unlimited. There is no response. A domain's excess is evicted at
    /// once, as far as it is evictable.
    Quotas {
        /// The complete set of the domains' quotas.
        quotas: Vec<(DomainLocation, Quota)>,
    },
    /// Applies new budget limits. The response is `Resized`.
    Resize {
        /// The request's id, which the shard repeats in its response.
        ticket: Ticket,
        /// The shard's new budget limits.
        budget: Budget,
    },
    /// Switches the eviction policy, also for the blocks that are present. The response is `Adopted`.
    Adopt {
        /// The request's id, which the shard repeats in its response.
        ticket: Ticket,
        /// The shard's new eviction policy.
        policy: PolicyKind,
    },
}
