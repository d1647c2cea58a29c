//! The inputs of the shard state machine.

use crate::block::BlockHeader;
use crate::budget::Budget;
use crate::key::BlockKey;
use crate::policy::PolicyKind;
use crate::quota::{DomainLocation, Quota};

// Earlier names, which released programs use.
pub use self::ContractId as Leeway;

/// A request id, chosen by the caller. Every event with a ticket gets exactly one effect with the same ticket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Ticket(pub u64);

/// One domain's arena on one shard. Numbered by the caller.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ArenaId(pub u32);

/// The id of a lease on blocks, which ends with [`Event::Release`] or when its term expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LeaseId(pub u64);

/// Pages that a writer may fill, ended by [`Event::Commit`], [`Event::Abort`] or by its term.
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
        /// Milliseconds from the event.
        ms: u32,
    },
}

/// A block's protection from eviction, set by an operator.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Pin {
    /// Not pinned: evicted in policy order.
    #[default]
    None,
    /// Evicted only when nothing unpinned can be.
    Soft,
    /// Never evicted; counted against a quota.
    Hard,
}

/// Identifies the quality contract under which a block may later be re-encoded in fewer bytes. The shard only stores the id with
/// the block and returns it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ContractId(u8);

impl ContractId {
    /// No contract: the block is never re-encoded to save space.
    pub const NONE: Self = Self(0);

    /// The largest id. A block record has three bits for it.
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
    /// The initial pin.
    pub pin: Pin,
    /// TTL in milliseconds; `None` for no limit. A block never outlives its parent, without which no prefix match reaches it.
    pub ttl_ms: Option<u64>,
    /// The contract under which it may be re-encoded when space is short.
    pub leeway: ContractId,
}

/// A block that a writer wants to fill.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct ReserveBlock {
    /// The block's key.
    pub key: BlockKey,
    /// The first block of its run; its own key if it is that block or stands alone.
    pub run: BlockKey,
    /// Its predecessor in the chain. The shard never infers a parent that is not declared here.
    pub parent: Option<BlockKey>,
    /// Number of blocks before it in its chain; 0 if unknown. If the parent is present, the depth is derived from it instead.
    pub depth: u32,
    /// The arena that the block's pages come from.
    pub arena: ArenaId,
    /// The block's header. Its `payload_bytes` determines how many pages are reserved.
    pub header: BlockHeader,
    /// The block's retention once committed.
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
    /// The block.
    pub key: BlockKey,
    /// The new header. The values may stay the same or become coarser, never finer.
    pub header: BlockHeader,
    /// How long the reservation may stay open.
    pub term: Term,
}

/// Selects one page of a shard's block listing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListPage {
    /// Cursor: 0 at first, then `next` from the previous response.
    pub from: u32,
    /// Maximum number of blocks.
    pub blocks_max: u32,
}

/// An input of a shard.
#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    /// Counts the leading blocks of `chain` that are present, without recording a use. The response is `Matched`.
    Match {
        /// Request id.
        ticket: Ticket,
        /// Consecutive blocks of one chain, or several such pieces one after another.
        chain: Vec<BlockKey>,
        /// If set, the matched blocks get one common lease with this term.
        lease: Option<Term>,
    },
    /// Leases each of `keys`. The response is `Lent`.
    Get {
        /// Request id.
        ticket: Ticket,
        /// Blocks wanted.
        keys: Vec<BlockKey>,
        /// Whether this counts as a use. False if the blocks are only held for a later read, or policies would count that use twice.
        is_use: bool,
        /// Term of each block's lease.
        term: Term,
    },
    /// Reserves pages for a new block. The response is `Reserved`, `Known`, `NotAdmitted` or `Refused`.
    Reserve {
        /// Request id.
        ticket: Ticket,
        /// The block to reserve pages for.
        block: Box<ReserveBlock>,
    },
    /// Makes a block visible after its reserved pages were filled. The response is `Stored`, `Known` or `Refused`.
    Commit {
        /// Request id.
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
        /// Blocks used.
        keys: Vec<BlockKey>,
    },
    /// Hints that the deepest of these blocks will be used again in about `ms`, for example after a tool call or in the next step
    /// of a plan. Only the adaptive policy uses the hint.
    Expect {
        /// The blocks expected to be used.
        keys: Vec<BlockKey>,
        /// Milliseconds from the event.
        ms: u64,
    },
    /// Changes the pins of blocks. The response is `Pinned`.
    Pin {
        /// Request id.
        ticket: Ticket,
        /// The blocks to change.
        keys: Vec<BlockKey>,
        /// New pin.
        pin: Pin,
    },
    /// Removes blocks, even pinned ones. Leased pages are freed by the last release. The response is `Removed`.
    Remove {
        /// Request id.
        ticket: Ticket,
        /// The blocks to remove.
        keys: Vec<BlockKey>,
    },
    /// Removes all blocks of a domain, and prevents its open reservations from committing. The response is `Purged`.
    Purge {
        /// Request id.
        ticket: Ticket,
        /// The arena of the domain to purge.
        arena: ArenaId,
    },
    /// Frees space before it is needed. The response is `Evicted`.
    Evict {
        /// Request id.
        ticket: Ticket,
        /// Bytes to free. Eviction stops when both goals are met.
        bytes_goal: u64,
        /// Tokens to free.
        tokens_goal: u64,
        /// Maximum number of blocks to evict.
        batch_max: u32,
        /// Options for re-encoding blocks instead of evicting them.
        shrink: Shrink,
    },
    /// Reserves pages for another encoding of a block, only if they are free: nothing is evicted. The response is `Reserved` or
    /// `NotAdmitted`. After the commit, current readers keep the old pages until they are done.
    Recast {
        /// Request id.
        ticket: Ticket,
        /// The block and its new header.
        recast: Box<Recast>,
    },
    /// Reports that a block leased for re-encoding could not be made smaller. It keeps its encoding until it is removed.
    KeepRaw {
        /// The block.
        key: BlockKey,
    },
    /// Leases fragmented blocks that would fit into one free range, so that the caller can move them there ([`Event::Recast`] with
    /// their current header). Skips blocks that are being read. The response is `Scattered`.
    Gather {
        /// Request id.
        ticket: Ticket,
        /// Maximum number of blocks.
        blocks_max: u32,
    },
    /// Lists a page of the present blocks. The response is `Listed`.
    List {
        /// Request id.
        ticket: Ticket,
        /// The page to list.
        page: ListPage,
    },
    /// Periodic timer. Drives expiry and purges when there are no other events.
    Tick,
    /// Sets the domains' quotas; domains that are not listed are unlimited. There is no response. A domain's excess is evicted at
    /// once, as far as it is evictable.
    Quotas {
        /// The complete set of quotas.
        quotas: Vec<(DomainLocation, Quota)>,
    },
    /// Applies new limits. The response is `Resized`.
    Resize {
        /// Request id.
        ticket: Ticket,
        /// New limits.
        budget: Budget,
    },
    /// Switches the eviction policy, also for the blocks that are present. The response is `Adopted`.
    Adopt {
        /// Request id.
        ticket: Ticket,
        /// The new policy.
        policy: PolicyKind,
    },
}
