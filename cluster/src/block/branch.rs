//! Stores the new blocks of a chain on the nodes that were chosen for them, behind a copy of the chain's head.

mod head;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::task::JoinHandle;
use ultrakv_actors::clock::Deadline;
use ultrakv_actors::{Admission, BlockPut, BlockWriter, Domain, PutError, RequestError, Stored};
use ultrakv_base::{to_u64, to_usize};
use ultrakv_cache::placement::{self, Affinity};
use ultrakv_cache::{BlockAddress, Pin, PutRefusal};
use ultrakv_cluster_transport::trace;
use ultrakv_wire::NodeId;

use super::loads::Load;
use super::local::{Listing, WriteTerms};
use super::message::Code;
use super::options::Ack;
use super::recent::Copies;
use super::router::Inner;
use super::survey::{PROBE_TIMEOUT, Survey};
use super::telemetry;
use super::write::count_offered;

/// The time within which the directory lists a newly stored block.
const LISTED_WITHIN: Duration = Duration::from_secs(3);

/// Whether a lookup that follows the directory's records of the earlier blocks arrives at a branch.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Route {
    /// Those records lead to the branch's nodes and to no others, so the branch needs no record of its own.
    Direct,
    /// They do now, but the parent has other children. Other nodes are likely to copy it, and its record then no longer leads here.
    Forked,
    /// They lead to other nodes.
    Elsewhere,
}

/// How a branch's blocks are read.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    /// As a part of their chain.
    ByChain,
    /// Each by its name, so that they are of use on any node. The writer gets this acknowledgement of the next one.
    ByName(Ack),
}

/// The new blocks of a chain, which are stored on one node and on the nodes that hold their extra copies.
pub(crate) struct Branch {
    pub(super) router: Arc<Inner>,
    domain: Domain,
    /// The address of the branch's first block.
    first: Option<BlockAddress>,
    /// The nodes that store the branch's blocks. One that fails to take a block is dropped, since later blocks would be useless there.
    nodes: Vec<NodeId>,
    /// The range of depths in the chain that this branch covers.
    span: Range<usize>,
    /// Whether the next block's parent is on the first of the branch's nodes.
    has_parent: bool,
    route: Route,
    pub(super) access: Access,
    /// Whether the previous block was on the branch's node already.
    follows_known: bool,
    announcements: Vec<JoinHandle<()>>,
}

impl Branch {
    /// Chooses the nodes for the blocks from depth `first` on, which have about `block_bytes` each, and copies the head there.
    pub(super) async fn open(
        router: &Arc<Inner>,
        domain: &Domain,
        chain: &[BlockAddress],
        first: usize,
        block_bytes: u64,
        affinity: Affinity,
        deadline: Deadline,
    ) -> Result<Self, RequestError> {
        let me = router.parts.me;
        let clock = &router.parts.clock;
        // Checking the parent and the first block is enough, unless other nodes hold part of the chain.
        let near = chain
            .get(first.saturating_sub(1)..=first)
            .unwrap_or_default();
        let is_here = router.parts.cache.contains(near, deadline).await?;
        let mut branch = Self {
            first: chain.get(first).copied(),
            span: 0..usize::MAX,
            has_parent: first > 0 && is_here.first() == Some(&true),
            ..Self::at(router, domain, vec![me])
        };
        if router.is_alone() {
            return Ok(branch);
        }
        let chain = chain.get(..=first).unwrap_or(chain);
        let mut survey = match first == 0 || branch.has_parent {
            true => router.survey_parent(chain, first, branch.has_parent),
            false => {
                router
                    .survey_remote_parent(domain, chain, first, deadline)
                    .await?
            }
        };
        if let Some(parent) = first.checked_sub(1)
            && let Some(address) = chain.get(parent)
            && let Some(copies) = router.parts.reports.copied.lock().get(&address.key)
            && !copies.until.passed(clock.now())
        {
            for node in copies.nodes {
                survey.set(node, parent, true);
            }
        }
        let ranked = router
            .choose(domain, chain, first, &mut survey, affinity, deadline)
            .await?;
        branch.select(ranked, &survey, first, block_bytes);
        // Copying the head must leave time for the branch's own blocks.
        let deadline = clock.deadline(clock.remaining(deadline) / 2);
        branch.settle(chain, survey, deadline).await;
        Ok(branch)
    }

    /// A branch on these nodes that covers no depth, for storing a block again where it is.
    pub(super) fn at(router: &Arc<Inner>, domain: &Domain, nodes: Vec<NodeId>) -> Self {
        Self {
            router: Arc::clone(router),
            domain: *domain,
            first: None,
            nodes,
            span: 0..0,
            has_parent: false,
            route: Route::Direct,
            access: Access::ByChain,
            follows_known: false,
            announcements: Vec::new(),
        }
    }

    /// Announces a branch on this node that is still to be stored, so that placement prefers this node for it.
    pub(super) async fn announce_here(router: &Arc<Inner>, domain: &Domain, first: BlockAddress) {
        let mut branch = Self::at(router, domain, vec![router.parts.me]);
        branch.first = Some(first);
        branch.announce();
        branch.publish().await;
    }

    /// Keeps the selected nodes that get the head of `chain`, which ends with the branch's first block, and makes sure that lookups
    /// find them.
    async fn settle(&mut self, chain: &[BlockAddress], mut survey: Survey, deadline: Deadline) {
        let router = Arc::clone(&self.router);
        let first = chain.len().saturating_sub(1);
        let holders: Vec<NodeId> = survey.parent_holders(first).collect();
        let wanted = std::mem::take(&mut self.nodes);
        for &node in &wanted {
            if holders.is_empty() || self.copy_head(node, chain, &mut survey, deadline).await {
                self.nodes.push(node);
            }
        }
        if self.nodes.is_empty() {
            let holder = holders.iter().find(|node| router.is_writable(**node));
            let node = holder.or(wanted.first()).copied();
            self.nodes.push(node.unwrap_or(router.parts.me));
        }
        self.has_parent &= self.is_local();
        let listed = &survey.listed_before;
        let is_holder = |node: &NodeId| holders.contains(node) && listed.contains(node);
        let is_found = listed.len() == self.nodes.len() && self.nodes.iter().all(is_holder);
        let children = first.checked_sub(1).and_then(|at| survey.children.get(&at));
        self.route = if !is_found {
            Route::Elsewhere
        } else if children.is_some_and(|children| *children > 0) {
            Route::Forked
        } else {
            Route::Direct
        };
        if !is_found || survey.is_own_record_uncommitted {
            self.announce();
        }
    }

    /// An attachment is no fork of its chain.
    pub(super) const fn ignore_fork(&mut self) {
        if matches!(self.route, Route::Forked) {
            self.route = Route::Direct;
        }
    }

    fn is_named(&self) -> bool {
        self.access != Access::ByChain
    }

    /// Whether the next write waits until its record is committed.
    fn is_committed(&self) -> bool {
        self.access == Access::ByName(Ack::Committed)
    }

    /// What the directory must do for a run.
    fn listing(&self, run: &[BlockPut]) -> Listing {
        let is_first = run.first().map(|put| put.address) == self.first;
        if self.is_committed() {
            Listing::Committed
        } else if is_first && self.route != Route::Direct {
            Listing::Required
        } else {
            Listing::Optional
        }
    }

    /// Finds a run's last new block that follows a known one, and begins the branch there. Engines that miss a shared head at the same time
    /// all store it, so their prompts fork inside a store.
    fn find_fork<'a>(
        &mut self,
        run: &'a [BlockPut],
        are_known: impl Iterator<Item = bool>,
    ) -> Option<&'a BlockPut> {
        let mut fork = None;
        for (put, is_known) in run.iter().zip(are_known) {
            if self.follows_known && !is_known {
                fork = Some(put);
            }
            self.follows_known = is_known;
        }
        // Neither needs a record: each named block has one, and a standalone node has no directory.
        if self.is_named() || self.router.is_alone() {
            return None;
        }
        let fork = fork?;
        self.first = Some(fork.address);
        self.route = Route::Forked;
        self.announce();
        Some(fork)
    }

    /// Selects the best-ranked nodes, one per copy, from different zones where possible.
    fn select(
        &mut self,
        mut ranked: Vec<(NodeId, Load)>,
        survey: &Survey,
        first: usize,
        block_bytes: u64,
    ) {
        let parts = &self.router.parts;
        if let [(_, best), _, ..] = ranked.as_slice() {
            let paged = block_bytes
                .max(1)
                .next_multiple_of(parts.cache.page_bytes().into());
            let blocks = best.memory_bytes.saturating_add(best.disk_bytes) / paged;
            self.span = placement::span(first, to_usize(blocks));
        }
        if first > 0 && first == self.span.start {
            // The chain has outgrown its node. The least loaded one is the least likely to hold an earlier part.
            let is_holder = |node: &NodeId| survey.holds(*node, first - 1);
            ranked.sort_by(|(a, of_a), (b, of_b)| {
                is_holder(a)
                    .cmp(&is_holder(b))
                    .then(of_a.turnover.total_cmp(&of_b.turnover))
            });
        }
        let mut ranked: Vec<NodeId> = ranked.into_iter().map(|(node, _)| node).collect();
        self.nodes.clear();
        while self.nodes.len() < parts.options.copies.max(1) && !ranked.is_empty() {
            let is_apart = |node: &NodeId| {
                let zone = parts.layout.zone(*node);
                zone.is_none()
                    || self
                        .nodes
                        .iter()
                        .all(|chosen| parts.layout.zone(*chosen) != zone)
            };
            let next = ranked.iter().position(is_apart).unwrap_or(0);
            self.nodes.push(ranked.remove(next));
        }
    }

    /// Notifies the owner of the first block's slot of the chosen node, concurrently with the transfer.
    fn announce(&mut self) {
        let (Some(first), Some(&node)) = (self.first, self.nodes.first()) else {
            return;
        };
        let router = Arc::clone(&self.router);
        let domain = self.domain;
        router
            .parts
            .reports
            .announced
            .lock()
            .record(first.key, node);
        let owner = router
            .slot_owner(&first)
            .filter(|owner| ![node, router.parts.me].contains(owner));
        self.announcements.extend(owner.map(|owner| {
            // The probe's own timeout bounds this task.
            tokio::spawn(trace::propagate(async move {
                let deadline = router.parts.clock.deadline(PROBE_TIMEOUT);
                let _announced = router
                    .probe(owner, &domain, &[first], Some(node), deadline)
                    .await;
            }))
        }));
    }

    pub(crate) const fn domain(&self) -> &Domain {
        &self.domain
    }

    /// Returns the depth at which the chain continues with another branch.
    pub(crate) const fn end(&self) -> usize {
        self.span.end
    }

    pub(super) fn node(&self) -> Option<NodeId> {
        self.nodes.first().copied()
    }

    fn is_local(&self) -> bool {
        self.node() == Some(self.router.parts.me)
    }

    /// Reserves pages for the leading blocks of a run, as [`ultrakv_actors::CacheHandle::reserve_run`] does; none if the branch is
    /// on another node.
    pub(super) async fn reserve(
        &self,
        run: &[BlockPut],
        deadline: Deadline,
    ) -> Result<Option<Vec<Admission>>, PutError> {
        // Only a put pins a block that is in another tier.
        let is_pinned = run.iter().any(|put| put.pin != Pin::None);
        if !self.is_local() || self.is_committed() || is_pinned {
            return Ok(None);
        }
        let cache = &self.router.parts.cache;
        cache
            .reserve_run(&self.domain, run, self.has_parent, deadline)
            .await
            .map(Some)
    }

    /// Commits the reserved blocks of a run, whose payloads in `run` are ignored, and sends the further copies from their pages.
    pub(super) async fn commit(
        &mut self,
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
            Listing::Optional => None,
            Listing::Required | Listing::Committed => run.first().map(|put| &put.address),
        };
        let local = &self.router.writer.local;
        let commit = BlockWriter::commit_run(writers, deadline);
        let committed = local.listing(&self.domain, listed, commit, deadline);
        let mut committed = committed.await?.into_iter();
        let mut outcomes = Vec::with_capacity(run.len());
        for settled in settled {
            match settled.or_else(|| committed.next()?.ok()) {
                None | Some(Stored::NotAdmitted) => break,
                Some(stored) => outcomes.push(stored),
            }
        }
        self.has_parent = true;
        if self.nodes.len() > 1 {
            let stored = &run[..outcomes.len().min(run.len())];
            self.send_further_copies(stored, deadline).await;
        }
        // A repair has the further copies listed.
        if let Some(fork) = self.find_fork(run, outcomes.iter().map(|it| *it == Stored::Known)) {
            let local = &self.router.writer.local;
            local.list(&self.domain, &fork.address, deadline).await;
        }
        for stored in &mut outcomes {
            if let Stored::Copies(copies) = stored {
                *copies = u32::try_from(self.nodes.len()).unwrap_or(u32::MAX);
            }
        }
        outcomes.resize(run.len(), Stored::NotAdmitted);
        Ok(outcomes)
    }

    /// Sends blocks that this node has just stored to the branch's other nodes.
    async fn send_further_copies(&mut self, stored: &[BlockPut], deadline: Deadline) {
        let others = self.nodes[1..].to_vec();
        let addresses = Vec::from_iter(stored.iter().map(|put| put.address));
        let cache = &self.router.parts.cache;
        let Ok(blocks) = cache.peek(&self.domain, &addresses, deadline).await else {
            // The blocks are stored, and a repair makes the copies that are missing.
            self.nodes.truncate(1);
            return;
        };
        let copies = stored.iter().zip(blocks).map_while(|(put, block)| {
            block.map(|block| BlockPut {
                header: block.header,
                payload: block.payload,
                ..put.clone()
            })
        });
        self.write_all(&others, &Vec::from_iter(copies), deadline)
            .await;
    }

    /// Adds to this node's load the bytes that it was offered, including blocks that were skipped because it declined an earlier one.
    pub(super) async fn count_offered(&self, bytes: u64, deadline: Deadline) {
        if self.is_local() && !self.router.is_alone() {
            // Failing to count the load only makes the placement of a later branch less accurate.
            let _busy = self.router.own_load(&self.domain, bytes, deadline).await;
        }
    }

    /// Stores a run of sealed blocks on every node. If no node can be reached, the rest of the branch stays here.
    pub(super) async fn put(
        &mut self,
        run: &[BlockPut],
        deadline: Deadline,
    ) -> Result<Vec<Stored>, PutError> {
        let nodes = self.nodes.clone();
        let me = self.router.parts.me;
        let mut codes = self.write_all(&nodes, run, deadline).await;
        if self.nodes.is_empty() {
            // The caller may try again.
            self.nodes.clone_from(&nodes);
            let may_stay = |code: &Code| match code {
                Code::NoCapacity | Code::Quota => self.is_named(),
                code => *code == Code::Unsure,
            };
            if !nodes.contains(&me) && codes.iter().all(may_stay) {
                self.nodes = vec![me];
                self.first = run.first().map(|put| put.address);
                self.route = Route::Elsewhere;
                self.announce();
                let terms = WriteTerms::for_client(self.listing(run), deadline);
                codes = self.write(me, run, terms).await;
                let stored = codes.iter().filter(|code| **code == Code::Done).count();
                telemetry::count(telemetry::STORED_OFF_TARGET, to_u64(stored));
            }
        }
        self.has_parent = true;
        let stored = codes.iter().take_while(|code| code.is_stored());
        if let Some(fork) = self.find_fork(run, stored.map(|code| *code == Code::Known)) {
            let fork = std::slice::from_ref(fork);
            let terms = WriteTerms::for_client(Listing::Required, deadline);
            let list = |node: &NodeId| self.write(*node, fork, terms);
            Box::pin(join_all(self.nodes.iter().map(list))).await;
        }
        let copies = u32::try_from(self.nodes.len()).unwrap_or(u32::MAX);
        // A lack of capacity is an error only for the first block. For a later one, it ends the stored prefix.
        let outcomes = (0..).zip(codes).map(|(index, code)| match code {
            Code::Done => Ok(Stored::Copies(copies)),
            Code::Known => Ok(Stored::Known),
            Code::TooLarge => Err(PutRefusal::TooLarge.into()),
            Code::Malformed => Err(PutRefusal::Malformed.into()),
            Code::NoCapacity if index == 0 => Err(PutRefusal::NoRoom.into()),
            Code::Quota if index == 0 => Err(PutRefusal::Quota.into()),
            Code::Unsure if index == 0 => Err(RequestError::Busy.into()),
            _ => Ok(Stored::NotAdmitted),
        });
        outcomes.collect()
    }

    /// Writes a run to these nodes in parallel, and drops those that do not take all of it. Returns the codes of the one that took most.
    async fn write_all(
        &mut self,
        nodes: &[NodeId],
        run: &[BlockPut],
        deadline: Deadline,
    ) -> Vec<Code> {
        let terms = WriteTerms::for_client(self.listing(run), deadline);
        let write = |node: &NodeId| self.write(*node, run, terms);
        let results = join_all(nodes.iter().map(write)).await;
        let taken = |codes: &Vec<Code>| codes.iter().take_while(|code| code.is_stored()).count();
        for (node, codes) in nodes.iter().zip(&results) {
            self.nodes
                .retain(|kept| kept != node || taken(codes) == run.len());
        }
        if self.nodes.len() > 1
            && let Some(last) = run.last()
        {
            let parts = &self.router.parts;
            let copies = Copies {
                nodes: self.nodes.clone(),
                until: parts.clock.deadline(LISTED_WITHIN),
            };
            parts.reports.copied.lock().record(last.address.key, copies);
        }
        // Of equal ones, `max_by_key` returns the last, and the first node should speak for the branch.
        results
            .into_iter()
            .rev()
            .max_by_key(taken)
            .unwrap_or_default()
    }

    /// Writes a run to one node, and returns a code for each block.
    async fn write(&self, node: NodeId, run: &[BlockPut], terms: WriteTerms) -> Vec<Code> {
        let router = &self.router;
        if node != router.parts.me && !run.is_empty() {
            let sent = router
                .writer
                .send_with_timeout(node, &self.domain, run, terms)
                .await;
            let bytes = run.iter().map(|put| put.header.payload_bytes).sum();
            router
                .parts
                .reports
                .loads
                .lock()
                .expect(node, &self.domain, bytes);
            return sent.unwrap_or_else(|_| vec![Code::Unsure; run.len()]);
        }
        let mut codes: Vec<Code> = Vec::with_capacity(run.len());
        for put in run {
            let listing = match codes.last() {
                Some(code) if !code.is_stored() => break,
                Some(_) => Listing::Optional,
                None => terms.listing,
            };
            let local = &router.writer.local;
            let stored = local.put(&self.domain, put.clone(), WriteTerms { listing, ..terms });
            codes.push(stored.await.unwrap_or(Code::Unsure));
        }
        codes.resize(run.len(), Code::NotAdmitted);
        count_offered(
            &router.parts.cache,
            &router.parts.reports,
            &self.domain,
            run,
            terms.deadline,
        )
        .await;
        codes
    }

    /// Waits until a lookup on any node finds what was stored.
    pub(super) async fn publish(&mut self) {
        while let Some(announcement) = self.announcements.pop() {
            // It fails only when the runtime is shutting down.
            let _stopped = announcement.await;
        }
    }
}
