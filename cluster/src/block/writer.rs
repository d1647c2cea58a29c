//! The block writer, through which every write passes. It stores consecutive blocks on the nodes that were chosen for them.
//!
//! [`branch`] chooses the nodes for a chain's new blocks, and [`named`] those for a named block. [`head`] copies the earlier blocks
//! there, and [`deliver`] sends a run to them.

mod branch;
mod deliver;
mod head;
mod named;

use std::fmt;
use std::ops::Range;
use std::sync::Arc;

use tokio::task::JoinHandle;
use ultrakv_actors::clock::Deadline;
use ultrakv_actors::{
    Admission, BlockPut, BlockWriter, Domain, Encoding, PutError, RequestError, Stored,
};
use ultrakv_cache::{BlockAddress, Pin};
use ultrakv_wire::NodeId;

pub use self::branch::Branch;
use self::branch::Route;
pub(super) use self::named::ancestors_here;
use super::local::Listing;
use super::options::Ack;
use super::router::{Blocks, Inner};

/// What a write stores, which determines its nodes.
#[derive(Clone, Copy, Debug)]
pub enum Placement<'a> {
    /// The new blocks of a chain, placed so that the chain stays whole. See [`ultrakv_cache::placement`].
    Branch(Branch<'a>),
    /// A named block and its successors. It goes where it is already, else to its parent's chain, else to its slot's targets.
    Named(&'a BlockPut, Ack),
    /// One named block, on its slot's targets.
    Slot(&'a BlockPut, Ack),
}

/// How blocks are read.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Access {
    /// As a part of their chain.
    ByChain,
    /// Each by its name, so that they are of use on any node. The client gets this acknowledgement of the next one.
    ByName(Ack),
}

/// Stores consecutive blocks of one chain on one node, and on the nodes that hold their further copies.
pub struct ChainWriter {
    router: Arc<Inner>,
    domain: Domain,
    /// The address of the branch's first block.
    first: Option<BlockAddress>,
    /// The nodes that store the blocks. One that fails to take a block is dropped, since later blocks would be useless there.
    nodes: Vec<NodeId>,
    /// The depths that belong on these nodes. It is empty for a single block, whose successors need another writer.
    span: Range<usize>,
    /// The depth of the next block.
    depth: usize,
    /// Whether the next block's parent is on the first of the nodes.
    has_parent: bool,
    route: Route,
    access: Access,
    /// Whether the previous block was on the first of the nodes already.
    follows_known: bool,
    announcements: Vec<JoinHandle<()>>,
}

impl Blocks {
    /// Chooses the nodes for new blocks, and returns their writer.
    ///
    /// # Errors
    /// If this node's cache did not respond.
    pub async fn write(
        &self,
        domain: &Domain,
        placement: Placement<'_>,
        deadline: Deadline,
    ) -> Result<ChainWriter, RequestError> {
        let router = &self.inner;
        match placement {
            Placement::Branch(branch) => {
                Box::pin(ChainWriter::for_branch(router, domain, branch, deadline)).await
            }
            Placement::Named(put, ack) if !router.is_alone() => {
                Box::pin(ChainWriter::for_name(router, domain, put, ack, deadline)).await
            }
            Placement::Named(put, ack) | Placement::Slot(put, ack) => {
                Ok(ChainWriter::for_slot(router, domain, put, ack))
            }
        }
    }
}

impl ChainWriter {
    /// A writer of a single block on these nodes.
    fn at(router: &Arc<Inner>, domain: &Domain, nodes: Vec<NodeId>) -> Self {
        Self {
            router: Arc::clone(router),
            domain: *domain,
            first: None,
            nodes,
            span: 0..0,
            depth: 0,
            has_parent: false,
            route: Route::Direct,
            access: Access::ByChain,
            follows_known: false,
            announcements: Vec::new(),
        }
    }

    /// How many more blocks belong on this writer's nodes. Later ones need another writer, because the chain would outgrow its node.
    #[must_use]
    pub const fn room(&self) -> usize {
        self.span.end.saturating_sub(self.depth)
    }

    /// The node that gets the blocks.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        self.nodes.first().copied()
    }

    /// Has the next named block acknowledged as `ack` says, or later.
    pub fn acknowledge(&mut self, ack: Ack) {
        // A standalone node has no peers to inform, so every client finds a block as soon as it is stored.
        let ack = if self.router.is_alone() {
            Ack::One
        } else {
            ack
        };
        self.access = Access::ByName(ack);
    }

    fn is_local(&self) -> bool {
        self.node() == Some(self.router.parts.me)
    }

    fn is_named(&self) -> bool {
        self.access != Access::ByChain
    }

    fn is_single(&self) -> bool {
        self.span.is_empty()
    }

    /// Whether the next write waits until its record is committed.
    fn is_committed(&self) -> bool {
        self.access == Access::ByName(Ack::Committed)
    }

    /// Whether the next write is acknowledged before its further copies exist. In a chain they could overtake each other.
    fn is_acknowledged_early(&self) -> bool {
        self.is_single() && self.nodes.len() > 1 && self.access != Access::ByName(Ack::All)
    }

    /// What the directory must do for a run.
    fn listing(&self, run: &[BlockPut]) -> Listing {
        let is_first = run.first().map(|put| put.address) == self.first;
        if self.is_committed() {
            Listing::Committed
        } else if self.is_single() || is_first && self.route != Route::Direct {
            Listing::Required
        } else {
            Listing::Optional
        }
    }

    /// Reserves pages for the leading blocks of a run, as [`ultrakv_actors::CacheHandle::reserve_run`] does. It returns none for
    /// blocks that need a codec or go to another node: collect their payloads and call [`Self::put`].
    pub async fn reserve(
        &self,
        run: &[BlockPut],
        deadline: Deadline,
    ) -> Result<Option<Vec<Admission>>, PutError> {
        let is_raw = matches!(self.domain.encoding(), Encoding::Raw | Encoding::Late(_));
        // A single block goes to all its nodes at once, and any of them may take it.
        let is_for_several = self.is_single() && self.nodes.len() > 1;
        if !is_raw || !self.is_local() || self.is_committed() || is_for_several {
            return Ok(None);
        }
        let cache = &self.router.parts.cache;
        let admissions = match run {
            // The cache itself follows single blocks to their parents, and pins one that is in another tier.
            [put] if self.is_single() => vec![cache.reserve(&self.domain, put, deadline).await?],
            _ if run.iter().any(|put| put.pin != Pin::None) => return Ok(None),
            _ => {
                let reserved = cache.reserve_run(&self.domain, run, self.has_parent, deadline);
                reserved.await?
            }
        };
        Ok(Some(admissions))
    }

    /// Commits the reserved blocks of a run, whose payloads in `run` are ignored, and sends the further copies from their pages.
    pub async fn commit(
        &mut self,
        run: &[BlockPut],
        admissions: Vec<Admission>,
        deadline: Deadline,
    ) -> Result<Vec<Stored>, PutError> {
        let mut outcomes = self.commit_here(run, admissions, deadline).await?;
        if self.nodes.len() > 1 {
            let stored = &run[..outcomes.len().min(run.len())];
            Box::pin(self.send_further_copies(stored, deadline)).await;
        }
        // A repair has the further copies listed.
        if let Some(fork) = self.find_fork(run, outcomes.iter().map(|it| *it == Stored::Known)) {
            let local = &self.router.local;
            local.list(&self.domain, &fork.address, deadline).await;
        }
        for stored in &mut outcomes {
            if let Stored::Copies(copies) = stored {
                *copies = self.copies();
            }
        }
        outcomes.resize(run.len(), Stored::NotAdmitted);
        let mut new_bytes = 0;
        for (put, stored) in run.iter().zip(&outcomes) {
            if *stored != Stored::Known {
                new_bytes += put.header.payload_bytes;
            }
        }
        self.count_offered(self.is_local(), new_bytes, deadline)
            .await;
        self.advance(run);
        self.count_writes(&outcomes);
        Ok(outcomes)
    }

    /// Returns the outcomes of the leading blocks that this node has now.
    async fn commit_here(
        &self,
        run: &[BlockPut],
        admissions: Vec<Admission>,
        deadline: Deadline,
    ) -> Result<Vec<Stored>, PutError> {
        let mut writers = Vec::with_capacity(admissions.len());
        // For each block, its outcome if it needs no commit.
        let mut settled = Vec::with_capacity(admissions.len());
        for admission in admissions {
            match admission {
                Admission::Pages(writer) => {
                    writers.push(*writer);
                    settled.push(None);
                }
                Admission::Settled(stored) => settled.push(Some(stored)),
            }
        }
        let listed = match self.listing(run) {
            // The directory lists every named block.
            _ if self.is_single() => None,
            Listing::Optional => None,
            Listing::Required | Listing::Committed => run.first().map(|put| &put.address),
        };
        let local = &self.router.local;
        let commit = BlockWriter::commit_run(writers, deadline);
        let committed = local.listing(&self.domain, listed, commit, deadline);
        let mut committed = committed.await?.into_iter();
        let mut outcomes = Vec::with_capacity(run.len());
        for settled in settled {
            match settled.map(Ok).or_else(|| committed.next()) {
                Some(Err(refusal)) if self.is_named() => return Err(refusal.into()),
                None | Some(Err(_) | Ok(Stored::NotAdmitted)) => break,
                Some(Ok(stored)) => outcomes.push(stored),
            }
        }
        Ok(outcomes)
    }

    /// Encodes and stores sealed blocks, which must fit one frame between nodes.
    ///
    /// They can then be read through this node, and through every node after [`Self::publish`], or for a named block once its
    /// directory record is committed. `Copies` has the number of nodes that hold a block by then.
    ///
    /// # Errors
    /// If the first block fits on no node, or all capacity is in use. Also if no response arrived, in which case it may be stored.
    pub async fn put(
        &mut self,
        run: &[BlockPut],
        deadline: Deadline,
    ) -> Result<Vec<Stored>, PutError> {
        let coder = self.router.parts.cache.coder();
        let mut encoded = Vec::with_capacity(run.len());
        for put in run {
            encoded.push(coder.encode(&self.domain, put.clone(), deadline).await);
        }
        let outcomes = self.put_encoded(&encoded, deadline).await?;
        self.count_writes(&outcomes);
        Ok(outcomes)
    }

    /// Waits until a lookup on any node finds what was stored. `skipped_bytes` are those of later blocks that were not offered,
    /// because an earlier one was declined.
    pub async fn publish(&mut self, skipped_bytes: u64, deadline: Deadline) {
        if skipped_bytes > 0 {
            self.count_offered(self.is_local(), skipped_bytes, deadline)
                .await;
        }
        self.await_announcements().await;
    }

    const fn advance(&mut self, run: &[BlockPut]) {
        self.depth += run.len();
        self.has_parent = true;
    }

    fn copies(&self) -> u32 {
        u32::try_from(self.nodes.len()).unwrap_or(u32::MAX)
    }

    /// Adds a branch's bytes to this node's load, if they were offered here.
    async fn count_offered(&self, is_here: bool, bytes: u64, deadline: Deadline) {
        if is_here && !self.is_single() && !self.router.is_alone() {
            // Failing to count the load only makes the placement of a later branch less accurate.
            let _busy = self.router.own_load(&self.domain, bytes, deadline).await;
        }
    }

    fn count_writes(&self, outcomes: &[Stored]) {
        for stored in outcomes {
            if *stored != Stored::Known {
                self.router.traffic.count_write();
            }
            // Blocks after a declined one were never tried.
            if *stored == Stored::NotAdmitted {
                break;
            }
        }
    }
}

impl fmt::Debug for ChainWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ChainWriter").finish_non_exhaustive()
    }
}
