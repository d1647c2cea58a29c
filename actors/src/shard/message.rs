//! The shard actor's requests and responses.
//!
//! Messages never carry payloads: a reader gets a lease on pages, and a writer gets pages to fill.

use std::sync::Arc;

use tokio::sync::oneshot;
use ultrakv_cache::{
    ArenaId, BlockKey, BlockStatus, Budget, ContractId, DomainLocation, DomainUse, Fit, Listed,
    Paging, Pin, PinOutcome, PutRefusal, RankedBlock, Recast, ReservationId, ReserveBlock,
    SavedBlock, Shrink,
};
use ultrakv_cache::{Hold, Sample};
use ultrakv_disk::Worth;

use super::capacity::Capacity;
use super::lease::{LentBlock, Reservation};
use super::report::{PolicyReport, ShardReport};
use super::samples::Unhashed;
use super::writes::WriteCounts;
use crate::clock::Deadline;
use crate::handle::Permit;
use crate::{BootId, RequestError};

/// A request to a shard, with its deadline, admission permit and reply channel.
pub(crate) struct ShardRequest<Q, A> {
    pub(crate) payload: Q,
    pub(crate) deadline: Deadline,
    pub(crate) permit: Permit,
    pub(crate) reply: oneshot::Sender<Result<A, RequestError>>,
}

/// A message to the shard actor. Requests carry a permit from the gate; the other messages are bounded as noted.
pub(crate) enum ShardMsg {
    /// Counts the leading blocks of a chain that are present.
    Match(ShardRequest<Vec<BlockKey>, usize>),
    /// Checks which of these blocks are present.
    Contains(ShardRequest<Vec<BlockKey>, Vec<bool>>),
    /// Counts one use of these blocks, and returns which are present.
    Use(ShardRequest<Vec<BlockKey>, Vec<bool>>),
    /// As `Use`, for a hit in an engine's own cache.
    Touch(ShardRequest<Vec<BlockKey>, Vec<bool>>),
    /// Records how much of a chain an engine holds, and returns its length up to its last present block.
    Hold(ShardRequest<Hold, usize>),
    /// Records that a turn resumes at a block, and does not need these earlier attachments.
    Replace(ShardRequest<(BlockKey, Vec<BlockKey>), ()>),
    /// Returns a block's position in its chain and its number of children, if it is present.
    Describe(ShardRequest<BlockKey, Option<(Listed, u32)>>),
    /// Returns the capacity for this arena's blocks.
    Capacity(ShardRequest<ArenaId, Capacity>),
    /// Leases blocks for reading.
    Get(ShardRequest<GetBlocks, LentBlocks>),
    /// Leases blocks for a number of milliseconds, and returns which are present.
    Lease(ShardRequest<(ArenaId, Vec<BlockKey>, u32), Vec<bool>>),
    /// Lists one page of blocks, given a cursor and a limit.
    List(ShardRequest<(u32, u32), BlockPage>),
    /// Reports one page of blocks to the watcher, given a cursor and a limit.
    Announce(ShardRequest<(u32, u32), BlockPage>),
    /// Returns all blocks as chains, the most valuable first.
    Rank(ShardRequest<(), Vec<Vec<RankedBlock>>>),
    /// Takes over blocks of the last run, whatever the budget.
    Restore(ShardRequest<Vec<SavedBlock>, ()>),
    /// Applies the budget to the restored blocks, and returns the number that is left.
    EndRestore(ShardRequest<(), u64>),
    /// Gives restored blocks their samples, or none if they are damaged.
    Verified(ShardRequest<Vec<(BlockKey, Option<Sample>)>, ()>),
    /// Returns the samples of the blocks with these keys and checksums, and queues the blocks for a full hash.
    Samples(ShardRequest<Vec<(BlockKey, u64)>, Vec<Option<Sample>>>),
    /// Leases the next of those blocks, given a limit in bytes and one in blocks.
    Unhashed(ShardRequest<(u64, usize), Vec<Unhashed>>),
    /// Lends those of these blocks that are present to the disk tier, and returns whether it declined any.
    PersistKeys(ShardRequest<(Vec<BlockKey>, Worth), bool>),
    /// Discards about this many bytes of the free pages, or all. Returns the bytes that are left.
    DiscardFree(ShardRequest<Option<u64>, Result<u64, RequestError>>),
    /// Reserves pages for a writer. The response is empty if the writer must wait for the disk tier to release pages.
    Reserve(ShardRequest<Reserve, Vec<Reserved>>),
    /// Reserves pages for another encoding of a block, if they are free.
    Recast(ShardRequest<Box<Recast>, Reserved>),
    /// Keeps a block unencoded because it could not be shrunk.
    KeepRaw(ShardRequest<BlockKey, ()>),
    /// Commits filled pages. It has no deadline, since the work is already done.
    Commit {
        run: Vec<Commit>,
        permit: Permit,
        reply: oneshot::Sender<Vec<Committed>>,
    },
    /// Aborts a reservation. There is at most one such message per open reservation, and the cache limits those.
    Abort { reservation: ReservationId },
    /// Readers have released leases. At most one such message is pending.
    Released,
    /// Hints that blocks will be used in this many milliseconds.
    Expect(ShardRequest<(Vec<BlockKey>, u64), ()>),
    /// Changes the pins of blocks.
    Pin(ShardRequest<(Vec<BlockKey>, Pin), Vec<PinOutcome>>),
    /// Removes blocks.
    Remove(ShardRequest<Vec<BlockKey>, u32>),
    /// Drops from memory those of these blocks that the policy may evict, and returns their keys.
    EvictChosen(ShardRequest<Vec<BlockKey>, Vec<BlockKey>>),
    /// Purges a domain. Sent by the membership actor, one at a time.
    Purge(ShardRequest<ArenaId, ArenaPurge>),
    /// Wakes the shard extension to handle its inbox or other pending work. At most one such message is pending.
    WakeExtension,
    /// A frequent timer tick for the shard extension. At most one such message is pending.
    ExtensionTick,
    /// Advances time and evicts one batch. Sent by the eviction actor, which waits for the response.
    Evict(ShardRequest<EvictionStep, EvictionOutcome>),
    /// Checks whether the shard would fit this budget once readers release their leases.
    MayShrinkTo(ShardRequest<Budget, bool>),
    /// Applies the budget that is set in the shard's port.
    Resize(ShardRequest<(), Fit>),
    /// Switches to the policy that is set in the shard's port, and returns the number of blocks handed to it.
    Adopt(ShardRequest<(), u64>),
    /// Returns statistics on the layout of blocks in pages.
    Paging(ShardRequest<(), Paging>),
    /// Returns the write counts, including how many writes were the first of their key.
    Writes(ShardRequest<(), WriteCounts>),
    /// Returns the shard's statistics.
    Stats(ShardRequest<(), ShardReport>),
    /// Returns the usage of these domains.
    Uses(ShardRequest<Arc<[DomainLocation]>, Vec<DomainUse>>),
    /// Returns the bytes of these domains' `kept` entries.
    KeptBytes(ShardRequest<Arc<[DomainLocation]>, u64>),
    /// Returns a block's eviction status, if it is present.
    Explain(ShardRequest<BlockKey, Option<BlockStatus>>),
    /// Returns the policy's statistics and up to this many of its next victims.
    Policy(ShardRequest<usize, PolicyReport>),
    /// Makes the shard actor panic while it handles a message, for fault injection.
    #[cfg(any(test, feature = "chaos"))]
    Panic,
    /// Stalls the shard: signals on the sender when the stall begins, and waits for the receiver.
    #[cfg(any(test, feature = "chaos"))]
    Stall(oneshot::Sender<()>, oneshot::Receiver<()>),
}

impl ractor::Message for ShardMsg {}

impl ShardMsg {
    /// Whether the message is part of a block read or write. Such messages stay in order, whether queued or handled inline.
    pub(super) const fn is_on_block_path(&self) -> bool {
        matches!(
            self,
            Self::Match(_)
                | Self::Contains(_)
                | Self::Use(_)
                | Self::Touch(_)
                | Self::Hold(_)
                | Self::Replace(_)
                | Self::Describe(_)
                | Self::Capacity(_)
                | Self::Get(_)
                | Self::Verified(_)
                | Self::Samples(_)
                | Self::Reserve(_)
                | Self::Commit { .. }
                | Self::Abort { .. }
        )
    }
}

/// One page of the block list of a shard incarnation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockPage {
    /// The shard incarnation that listed the blocks.
    pub boot: BootId,
    /// The readable blocks on this page of the listing.
    pub blocks: Vec<Listed>,
    /// The cursor of the next page; `None` after the last.
    pub next: Option<u32>,
}

/// Blocks that a reader wants.
pub(crate) struct GetBlocks {
    /// The reader's arena. Blocks in any other arena are treated as absent.
    pub(crate) arena: ArenaId,
    pub(crate) keys: Vec<BlockKey>,
    /// Whether the policy counts this as a use, and not only as a hold.
    pub(crate) is_use: bool,
}

/// The response to [`GetBlocks`].
pub(crate) struct LentBlocks {
    pub(crate) blocks: Vec<Option<LentBlock>>,
    /// The positions of the blocks that the reader must verify, because they are from an earlier run.
    pub(crate) unverified: Vec<usize>,
}

/// A request for the pages of consecutive blocks of a chain.
pub(crate) struct Reserve {
    pub(crate) blocks: Vec<ReserveBlock>,
    pub(crate) arena_part: Option<u8>,
    pub(crate) is_late_save: bool,
    /// What must hold for the first block to be reserved and committed.
    pub(crate) condition: Condition,
    /// Whether the writer prefers waiting for the disk to having victims dropped.
    pub(crate) may_wait: bool,
}

/// A block whose pages are filled.
pub(crate) struct Commit {
    pub(super) reservation: ReservationId,
    pub(super) checksum: u64,
    pub(super) sample: Option<Sample>,
    pub(super) condition: Condition,
}

/// What must hold when a block is reserved and again when it is committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Condition {
    None,
    /// This ancestor block must be present, unless there is spare capacity: the new block is useless without it.
    After(BlockKey),
    /// The block is being promoted, and is still on disk with this checksum. Otherwise it was deleted meanwhile.
    OnDisk(BlockKey, u64),
    /// As `OnDisk`, for a block that is being demoted from a GPU.
    OnGpu(BlockKey, u64),
}

impl Condition {
    /// The condition of one block of a run that has this one, if each block has its own.
    pub(crate) const fn of_block(self, key: BlockKey, checksum: u64) -> Option<Self> {
        match self {
            Self::OnDisk(..) => Some(Self::OnDisk(key, checksum)),
            Self::None | Self::After(_) | Self::OnGpu(..) => None,
        }
    }
}

/// The outcome of a reservation.
pub(crate) enum Reserved {
    /// The pages that were reserved for the writer to fill.
    Pages(Reservation),
    /// The block is already present.
    Known,
    /// The block was not admitted, or the device failed.
    NotAdmitted,
    /// The block cannot be stored.
    Refused(PutRefusal),
}

/// The outcome of a commit.
pub(crate) enum Committed {
    /// The block is now visible.
    Stored,
    /// Another writer stored the block first.
    Known,
    /// The block was not stored.
    Refused(PutRefusal),
}

/// The result of purging an arena.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ArenaPurge {
    /// The number of visible blocks that were dropped.
    pub blocks: u64,
}

/// The parameters of one eviction step.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct EvictionStep {
    /// The most blocks that one eviction step evicts.
    pub(crate) batch_blocks_max: u32,
    /// Whether this eviction step continues earlier ones. If so, it evicts down to the low watermark; otherwise it starts only above the
    /// high one.
    pub(crate) is_continuation: bool,
    /// Limits on shrinking blocks instead of evicting them.
    pub(crate) shrink: Shrink,
}

/// A block to move to other pages: either to shrink it, or to make a scattered block contiguous, or to empty its chunk.
#[derive(Debug)]
pub(crate) struct Candidate {
    pub(crate) key: BlockKey,
    /// Whether the block is the first of its chain.
    pub(crate) is_first: bool,
    /// The quality contract to encode under; `NONE` if the block is only moved.
    pub(crate) contract_id: ContractId,
    pub(crate) block: LentBlock,
}

/// The outcome of an eviction step.
#[derive(Debug, Default)]
pub(crate) struct EvictionOutcome {
    /// Whether the shard is still above its low watermark and another step may help.
    pub(crate) more: bool,
    /// Blocks to shrink or compact. The blocks stay leased until the move succeeds or fails.
    pub(crate) candidates: Vec<Candidate>,
}
