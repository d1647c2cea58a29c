//! The shard actor's requests and responses.
//!
//! Messages never carry payloads: a reader gets a lease on pages, and a writer gets pages to fill.

use std::sync::Arc;

use tokio::sync::oneshot;
use ultrakv_cache::{
    ArenaId, BlockKey, Budget, DomainPlace, DomainUse, Fit, Leeway, Listed, Paging, Pin,
    PinOutcome, PutRefusal, Recast, ReservationId, ReserveBlock, Shrink, Standing,
};

use super::capacity::Capacity;
use super::lease::{LentBlock, Reservation};
use super::report::{PolicyReport, ShardReport};
use super::writes::WriteCounts;
use crate::clock::Deadline;
use crate::handle::Permit;
use crate::{BootId, RequestError};

/// A question, until when it is worth answering, where to, and the right to wait.
pub(crate) struct Ask<Q, A> {
    pub(crate) question: Q,
    pub(crate) deadline: Deadline,
    pub(crate) permit: Permit,
    pub(crate) reply: oneshot::Sender<Result<A, RequestError>>,
}

/// What a shard is told. Questions come through the gate, whose permit they carry; the rest is
/// bounded as is noted.
pub(crate) enum ShardMsg {
    /// How many leading blocks are here?
    Match(Ask<Vec<BlockKey>, usize>),
    /// Which of these blocks are here?
    Contains(Ask<Vec<BlockKey>, Vec<bool>>),
    /// Where is this block in its chain, and how many children has it, if it is here?
    Describe(Ask<BlockKey, Option<(Listed, u32)>>),
    /// How much fits of this arena's blocks?
    Capacity(Ask<ArenaId, Capacity>),
    /// Lend blocks.
    Get(Ask<Wanted, Vec<Option<LentBlock>>>),
    /// Keep blocks until a time is over; which are there?
    Lease(Ask<(ArenaId, Vec<BlockKey>, u32), Vec<bool>>),
    /// What is here, from a number on, so many at most?
    List(Ask<(u32, u32), BlockPage>),
    /// Tell the watcher what is here, from a number on, so many at most.
    Tell(Ask<(u32, u32), BlockPage>),
    /// Lend the disk tier what is here, from a number on, so many at most.
    Persist(Ask<(u32, u32), BlockPage>),
    /// Give pages to fill. The answer is empty if the writer is to wait for the disk tier to release some.
    Reserve(Ask<Reserve, Vec<Reserved>>),
    /// Give pages for another form of a block, if they are free.
    Recast(Ask<Box<Recast>, Reserved>),
    /// Leave a block as it is that could not be made smaller.
    KeepRaw(Ask<BlockKey, ()>),
    /// The pages are filled. Without a deadline of its own: the work is done.
    Commit {
        run: Vec<Commit>,
        permit: Permit,
        reply: oneshot::Sender<Vec<Committed>>,
    },
    /// The pages will not be filled. At most one for each open reservation, whose
    /// number the cache limits.
    Abort { reservation: ReservationId },
    /// Some readers are done. At most one at a time.
    Released,
    /// Blocks are expected to be used in so many milliseconds.
    Expect(Ask<(Vec<BlockKey>, u64), ()>),
    /// Change pins.
    Pin(Ask<(Vec<BlockKey>, Pin), Vec<PinOutcome>>),
    /// Drop blocks.
    Remove(Ask<Vec<BlockKey>, u32>),
    /// Drop those of these blocks from memory that the policy may evict; answers which.
    EvictChosen(Ask<Vec<BlockKey>, Vec<BlockKey>>),
    /// Drop a domain. From the membership actor, which asks for one at a time.
    Purge(Ask<ArenaId, ArenaPurge>),
    /// There is something in the guest's inbox, or to look at. At most one at a time.
    Guest,
    /// A restless guest's time has passed. At most one at a time.
    GuestTick,
    /// Let time pass, and free some room. From the eviction actor, which waits for the answer.
    Evict(Ask<Turn, Relief>),
    /// Could the shard do with these limits, if readers left?
    MayShrinkTo(Ask<Budget, bool>),
    /// Take the limits that its port has now.
    Resize(Ask<(), Fit>),
    /// Take the policy that its port has now; how many blocks was it told of?
    Adopt(Ask<(), u64>),
    /// How do blocks lie in their pages?
    Paging(Ask<(), Paging>),
    /// How many writes were the first of their key?
    Writes(Ask<(), WriteCounts>),
    /// Report.
    Stats(Ask<(), ShardReport>),
    /// What do these domains use?
    Uses(Ask<Arc<[DomainPlace]>, Vec<DomainUse>>),
    /// The bytes of these domains' `kept` entries.
    KeptBytes(Ask<Arc<[DomainPlace]>, u64>),
    /// How does a block stand, if it is here?
    Explain(Ask<BlockKey, Option<Standing>>),
    /// What does the policy do, and which blocks, so many at most, would go next?
    Policy(Ask<usize, PolicyReport>),
    /// Panic, in the middle of handling a message.
    #[cfg(any(test, feature = "chaos"))]
    Panic,
    /// Take this long to handle a message; the sender learns when it begins.
    #[cfg(any(test, feature = "chaos"))]
    Stall(oneshot::Sender<()>, oneshot::Receiver<()>),
}

impl ractor::Message for ShardMsg {}

impl ShardMsg {
    /// Whether it is a step of a block read or write. These keep their order, in the mailbox or outside it.
    pub(super) const fn is_on_block_path(&self) -> bool {
        matches!(
            self,
            Self::Match(_)
                | Self::Contains(_)
                | Self::Describe(_)
                | Self::Capacity(_)
                | Self::Get(_)
                | Self::Reserve(_)
                | Self::Commit { .. }
                | Self::Abort { .. }
        )
    }
}

/// Some of the blocks of one life of a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BlockPage {
    /// The life that was asked.
    pub life: BootId,
    /// Blocks that can be read.
    pub blocks: Vec<Listed>,
    /// Where to go on, none at the end.
    pub next: Option<u32>,
}

/// Blocks that a reader wants.
pub(crate) struct Wanted {
    /// Where the reader's blocks lie: a block in any other arena is none of its business.
    pub(crate) arena: ArenaId,
    pub(crate) keys: Vec<BlockKey>,
    /// Whether they are read, and not only held.
    pub(crate) is_use: bool,
}

/// A request for the pages of consecutive blocks of a chain.
pub(crate) struct Reserve {
    pub(crate) blocks: Vec<ReserveBlock>,
    /// Of the first block.
    pub(crate) condition: Condition,
    /// Whether the writer would rather wait for the disk than have victims dropped.
    pub(crate) may_wait: bool,
}

/// A block whose pages are filled.
pub(crate) struct Commit {
    pub(super) reservation: ReservationId,
    pub(super) checksum: u64,
    pub(super) condition: Condition,
}

/// What must hold when a block is reserved and again when it is committed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Condition {
    None,
    /// This ancestor is here, or there is room to spare. Without it the block is of no use.
    After(BlockKey),
    /// The block is being promoted, and is still on disk with this checksum. Otherwise it was deleted meanwhile.
    OnDisk(BlockKey, u64),
    /// As `OnDisk`, for a block that is being demoted from a GPU.
    OnGpu(BlockKey, u64),
}

/// The answer to a reservation.
pub(crate) enum Reserved {
    /// Fill these pages.
    Pages(Reservation),
    /// The block is here already.
    Known,
    /// Not wanted, or the device failed.
    NotAdmitted,
    /// Cannot be stored.
    Refused(PutRefusal),
}

/// The answer to a commit.
pub(crate) enum Committed {
    /// Visible.
    Stored,
    /// Somebody was first.
    Known,
    /// Not stored after all.
    Refused(PutRefusal),
}

/// What a purge dropped.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ArenaPurge {
    /// Blocks that were visible.
    pub blocks: u64,
}

/// One turn of eviction.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Turn {
    /// Victims at most.
    pub(crate) batch_blocks_max: u32,
    /// Whether earlier turns began: then down to the low watermark, else only from the high one.
    pub(crate) begun: bool,
    /// Blocks that may be made smaller instead.
    pub(crate) shrink: Shrink,
}

/// A block that is to be put into other pages: in fewer bytes, or one that lies in pieces as it is.
#[derive(Debug)]
pub(crate) struct Candidate {
    pub(crate) key: BlockKey,
    /// Whether it begins its chain.
    pub(crate) is_first: bool,
    /// None for one that is only moved.
    pub(crate) leeway: Leeway,
    pub(crate) block: LentBlock,
}

/// What a turn of eviction did.
#[derive(Debug, Default)]
pub(crate) struct Relief {
    /// Whether the shard is still above its low watermark and another turn may help.
    pub(crate) more: bool,
    /// Blocks that stay until they are in other pages, or cannot be.
    pub(crate) candidates: Vec<Candidate>,
}
