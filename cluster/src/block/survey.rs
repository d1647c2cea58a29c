//! Finds where a chain is, including the blocks that the directory does not list.
//!
//! The directory lists few blocks of a chain ([`super::listed`]), so the holders of the deepest listed one are probed first. It also
//! lags by up to two seconds, yet a lookup must see every completed store. At the first block that is still missing, two kinds of
//! node are therefore probed: the holders of the blocks before it, on which the chain may have grown, and the owner of its slot, to
//! which a store announces where its first block goes.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use async_recursion::async_recursion as boxed;
use futures::future::join_all;
use ultrakv_actors::clock::Deadline;
use ultrakv_actors::{Domain, RequestError};
use ultrakv_cache::BlockAddress;
use ultrakv_cluster_transport::peer::PeerError;
use ultrakv_wire::NodeId;

use super::holders::ListedBlock;
use super::message::{BlockAction, NAMES_MAX, ProbeResponse};
use super::router::Inner;

/// The timeout of a probe, which asks a peer which blocks it holds, if the peer is not known to hold any. The directory
/// soon lists what the probe would have found.
pub(super) const PROBE_TIMEOUT: Duration = Duration::from_millis(250);
/// The timeout of a probe of a holder, without whose response its blocks are missed.
pub(super) const HOLDER_TIMEOUT: Duration = Duration::from_secs(1);
/// Blocks that a probe of a peer covers before the first missing one, to find evicted ones, and at least also after it.
const WINDOW_BLOCKS: usize = 64;
/// The most blocks that one holder is probed for in a round, in concurrent requests.
const ROUND_BLOCKS_MAX: usize = 8 * NAMES_MAX;
/// Most rounds of probes for each [`ROUNDS_BLOCKS`] of a chain: enough to follow one of which the directory lists no block.
const ROUNDS_MAX: usize = 96;
const ROUNDS_BLOCKS: usize = 65_536;
/// What a node that did not respond counts as probed for, so that neither a later round nor the directory brings it back.
const ALL_DEPTHS: Range<usize> = 0..usize::MAX;

/// Why a probe has no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ProbeFailure {
    /// The peer is busy.
    Refused,
    NoResponse,
}

/// A request to a node for which of a chain's blocks it holds.
pub(super) struct Probe {
    node: NodeId,
    depths: Range<usize>,
    timeout: Duration,
}

impl Probe {
    /// A probe whose blocks are missed without a response.
    pub(super) const fn of_holder(node: NodeId, depths: Range<usize>) -> Self {
        Self {
            node,
            depths,
            timeout: HOLDER_TIMEOUT,
        }
    }

    /// A probe that is not worth a long wait.
    pub(super) const fn brief(node: NodeId, depths: Range<usize>) -> Self {
        Self {
            node,
            depths,
            timeout: PROBE_TIMEOUT,
        }
    }
}

/// Which nodes hold which blocks of a chain.
#[derive(Debug, Default)]
pub(super) struct Survey {
    length: usize,
    /// For each node, whether it holds each block, from the chain's end backwards. A survey of the end thus stays small.
    held: BTreeMap<NodeId, Vec<bool>>,
    /// The depths that each node was probed for. Its response overrules the directory.
    probed: Vec<(NodeId, Range<usize>)>,
    /// The announced node of each recent write, by the depth of the write's first block.
    pub(super) announced: BTreeMap<usize, NodeId>,
    /// The number of children of some blocks, on the holder with the most.
    pub(super) children: BTreeMap<usize, u32>,
    /// The holders of the deepest listed block before those that are being placed.
    pub(super) listed_before: Vec<NodeId>,
    /// Whether that block's record at this node is still to be committed.
    pub(super) is_own_record_uncommitted: bool,
    /// The depth of the first block that no node holds, or the chain's length.
    pub(super) end: usize,
}

impl Survey {
    pub(super) fn of(chain: &[BlockAddress]) -> Self {
        Self {
            length: chain.len(),
            ..Self::default()
        }
    }

    pub(super) fn holds(&self, node: NodeId, depth: usize) -> bool {
        let held = self.held.get(&node);
        held.is_some_and(|held| self.is_set(held, depth))
    }

    fn is_set(&self, held: &[bool], depth: usize) -> bool {
        depth < self.length && held.get(self.length - 1 - depth) == Some(&true)
    }

    pub(super) fn holders(&self, depth: usize) -> impl Iterator<Item = NodeId> {
        let nodes = self.held.iter();
        nodes.filter_map(move |(node, held)| self.is_set(held, depth).then_some(*node))
    }

    /// The holders of the block before `depth`.
    pub(super) fn parent_holders(&self, depth: usize) -> impl Iterator<Item = NodeId> {
        let parent = depth.checked_sub(1).into_iter();
        parent.flat_map(|parent| self.holders(parent))
    }

    pub(super) fn set(&mut self, node: NodeId, depth: usize, is_held: bool) {
        let Some(index) = self.length.checked_sub(depth + 1) else {
            return;
        };
        let held = self.held.entry(node).or_default();
        held.resize(held.len().max(index + 1), false);
        if let Some(held) = held.get_mut(index) {
            *held = is_held;
        }
    }

    /// The nodes that did not respond to a probe.
    pub(super) fn silent(&self) -> Vec<NodeId> {
        let silent = self.probed.iter().filter(|(_, it)| *it == ALL_DEPTHS);
        Vec::from_iter(BTreeSet::from_iter(silent.map(|(node, _)| *node)))
    }

    pub(super) fn was_probed(&self, node: NodeId, depth: usize) -> bool {
        let mut probed = self.probed.iter();
        probed.any(|(at, depths)| *at == node && depths.contains(&depth))
    }
}

impl Inner {
    /// Finds the holders of the blocks from `start` up to the first missing one, and of the block before them.
    pub(super) async fn survey(
        &self,
        domain: &Domain,
        chain: &[BlockAddress],
        start: usize,
        deadline: Deadline,
    ) -> Result<Survey, RequestError> {
        let mut survey = Survey::of(chain);
        // An unlisted block is found only by way of the blocks before it, from the last listed one on.
        let before = chain.get(..start).unwrap_or(chain);
        let first = if self.is_alone() {
            before.len().saturating_sub(1)
        } else {
            self.deepest_listed(before).map_or(0, |listed| listed.depth)
        };
        self.survey_here(chain, first, &mut survey, deadline)
            .await?;
        let mut before = (0..before.len()).rev();
        let known = before.find(|depth| self.read_directory(&mut survey, chain, *depth));
        let from = known.map_or(0, |depth| depth + 1);
        self.follow(domain, chain, &mut survey, from, deadline)
            .await;
        if survey.end < start {
            self.follow(domain, chain, &mut survey, start, deadline)
                .await;
        }
        Ok(survey)
    }

    /// Finds which blocks this node holds from depth `first` on.
    pub(super) async fn survey_here(
        &self,
        chain: &[BlockAddress],
        first: usize,
        survey: &mut Survey,
        deadline: Deadline,
    ) -> Result<(), RequestError> {
        let mut is_here = self.parts.cache.contains(&chain[first..], deadline).await?;
        // `held` runs from the chain's end backwards.
        is_here.reverse();
        survey.held.insert(self.parts.me, is_here);
        Ok(())
    }

    /// Finds the holders of the block before depth `first`, which is not on this node. One probe is enough if the chain still ends
    /// there on the node where it was seen last, as between the pieces of a store.
    pub(super) async fn survey_remote_parent(
        &self,
        domain: &Domain,
        chain: &[BlockAddress],
        first: usize,
        deadline: Deadline,
    ) -> Result<Survey, RequestError> {
        if let Some(parent) = first.checked_sub(1)
            && let Some(node) = chain
                .get(parent)
                .and_then(|it| self.sender.recent_writes(&it.key))
            && self.is_available(node)
            && !self.is_slow(node)
        {
            let mut survey = self.survey_parent(chain, first, false);
            let probes = vec![Probe::brief(node, parent..first)];
            self.send_probes(domain, chain, &mut survey, probes, deadline)
                .await;
            if survey.children.get(&parent) == Some(&0) {
                return Ok(survey);
            }
        }
        self.survey(domain, chain, first, deadline).await
    }

    /// Finds the listed holders of the block before depth `first`. `is_here` says whether this node holds it.
    pub(super) fn survey_parent(
        &self,
        chain: &[BlockAddress],
        first: usize,
        is_here: bool,
    ) -> Survey {
        let mut survey = Survey {
            length: chain.len(),
            end: first,
            ..Survey::default()
        };
        if let Some(parent) = first.checked_sub(1) {
            survey.set(self.parts.me, parent, is_here);
            self.read_directory(&mut survey, chain, parent);
        }
        survey
    }

    /// Adds the directory's holders of a block, and returns whether the block has any.
    pub(super) fn read_directory(
        &self,
        survey: &mut Survey,
        chain: &[BlockAddress],
        depth: usize,
    ) -> bool {
        let Some(address) = chain.get(depth) else {
            return false;
        };
        for holder in self.other_holders(address) {
            let node = holder.node();
            // A node that holds the previous block is already known to be available.
            let is_up = || depth > 0 && survey.holds(node, depth - 1) || self.is_available(node);
            if !survey.was_probed(node, depth) && is_up() {
                survey.set(node, depth, true);
            }
        }
        survey.holders(depth).next().is_some()
    }

    /// Finds which attachments of a chain's blocks the chain's holders have. The survey's depths are indices of `attachments`.
    pub(super) async fn survey_attachments(
        &self,
        domain: &Domain,
        chain: &[BlockAddress],
        attachments: &[BlockAddress],
        deadline: Deadline,
    ) -> Survey {
        let mut survey = Survey::of(attachments);
        if chain.is_empty() {
            return survey;
        }
        // A load needs the last ones.
        let depths = survey.length.saturating_sub(ROUND_BLOCKS_MAX)..survey.length;
        let nodes = self.holders_near_end(chain).into_iter();
        let probes = nodes.map(|node| Probe::of_holder(node, depths.clone()));
        self.send_probes(domain, attachments, &mut survey, probes.collect(), deadline)
            .await;
        survey
    }

    /// Moves the survey's end to the first missing block from `from` on.
    #[boxed]
    async fn follow(
        &self,
        domain: &Domain,
        chain: &[BlockAddress],
        survey: &mut Survey,
        from: usize,
        deadline: Deadline,
    ) {
        let clock = &self.parts.clock;
        let deadline = clock.deadline(clock.remaining(deadline) / 2);
        let rounds_max = ROUNDS_MAX * chain.len().div_ceil(ROUNDS_BLOCKS);
        let mut unchecked = from;
        for rounds in 0.. {
            let missing = (unchecked..chain.len()).find(|depth| {
                survey.holders(*depth).next().is_none()
                    && !self.read_directory(survey, chain, *depth)
            });
            survey.end = missing.unwrap_or(chain.len());
            if missing.is_none() || rounds == rounds_max || deadline.passed(clock.now()) {
                return;
            }
            // In each round, since records may have arrived meanwhile.
            let deepest = self.deepest_listed(chain);
            let probes = self.next_probes(chain, survey, deepest.as_ref());
            if probes.is_empty() {
                return;
            }
            let silent = survey.silent();
            self.send_probes(domain, chain, survey, probes, deadline)
                .await;
            // A response covers only the blocks near the end, but a node that gives none loses all of its blocks.
            unchecked = if survey.silent() == silent {
                from.max(survey.end.saturating_sub(WINDOW_BLOCKS))
            } else {
                from
            };
        }
    }

    /// Returns probes of the nodes that may know of the block at the survey's end, and have not been probed for it.
    fn next_probes(
        &self,
        chain: &[BlockAddress],
        survey: &Survey,
        deepest: Option<&ListedBlock>,
    ) -> Vec<Probe> {
        let end = survey.end;
        let Some((missing, before)) = chain.get(..=end).and_then(<[_]>::split_last) else {
            return Vec::new();
        };
        let start = end.saturating_sub(WINDOW_BLOCKS);
        let is_new = |node: &NodeId| {
            *node != self.parts.me && !survey.was_probed(*node, end) && self.is_available(*node)
        };
        let of_holders = |nodes: BTreeSet<NodeId>| -> Vec<Probe> {
            let reach = deepest.map_or(end, |listed| end.max(listed.depth));
            let until = (reach + NAMES_MAX - WINDOW_BLOCKS).min(start + ROUND_BLOCKS_MAX);
            let nodes = nodes.into_iter().filter(is_new);
            let probe = |node| Probe::of_holder(node, start..until.min(chain.len()));
            nodes.map(probe).collect()
        };
        // The holders of a deeper block, or of one before the blocks found so far, most likely have this one too.
        let sampled = deepest.map(|listed| self.sample(listed.holders.clone(), chain));
        let probes = of_holders(sampled.into_iter().flatten().collect());
        let is_parent_here = end > 0 && survey.holds(self.parts.me, end - 1);
        if !probes.is_empty()
            && (!is_parent_here || deepest.is_some_and(|listed| listed.depth > end))
        {
            return probes;
        }
        let continuing = survey.parent_holders(end);
        let continuing = continuing.filter(|node| survey.was_probed(*node, end - 1));
        let mut holders: BTreeSet<NodeId> = probes.iter().map(|probe| probe.node).collect();
        holders.extend(continuing);
        if deepest.is_some_and(|listed| listed.depth >= end) {
            holders.extend(self.sampled_holders(before));
        }
        let others = [
            self.slot_owner(missing),
            survey.announced.get(&end).copied(),
            self.sender.recent_writes(&missing.key),
            self.parts.reports.announced.lock().get(&missing.key),
        ];
        let others: BTreeSet<NodeId> = others.into_iter().flatten().collect();
        let others = others.difference(&holders).copied();
        let others = others.filter(|node| is_new(node) && !self.is_slow(*node));
        let near = start..chain.len().min(end + WINDOW_BLOCKS);
        let mut probes: Vec<Probe> = others
            .map(|node| Probe::brief(node, near.clone()))
            .collect();
        probes.extend(of_holders(holders));
        // A gap before a record, or a chain that ends at a leaf, may be due to eviction. Other holders may have more.
        let is_leaf = end
            .checked_sub(1)
            .and_then(|last| survey.children.get(&last))
            == Some(&0);
        if probes.is_empty() && (is_leaf || deepest.is_some_and(|listed| listed.depth >= end)) {
            return of_holders(self.holders_around(chain, end));
        }
        probes
    }

    /// Sends probes concurrently, and adds their results to the survey.
    #[boxed]
    pub(super) async fn send_probes(
        &self,
        domain: &Domain,
        chain: &[BlockAddress],
        survey: &mut Survey,
        probes: Vec<Probe>,
        deadline: Deadline,
    ) {
        let mut requests = Vec::new();
        for Probe {
            node,
            depths,
            timeout,
        } in probes
        {
            let deadline = deadline.min(self.parts.clock.deadline(timeout));
            let pieces = chain.get(depths.clone()).unwrap_or_default();
            for (first, blocks) in depths.step_by(NAMES_MAX).zip(pieces.chunks(NAMES_MAX)) {
                requests.push(async move {
                    let response = self.probe(node, domain, blocks, None, deadline).await;
                    (node, first, blocks, response)
                });
            }
        }
        let mut silent = BTreeSet::new();
        for (node, first, blocks, response) in join_all(requests).await {
            let depths = match response {
                Ok(response) => {
                    self.apply_probe(survey, node, response, blocks, first);
                    first..first + blocks.len()
                }
                // The directory's records for the node remain valid. It counts as probed for the missing block, so that the next
                // round does not ask it again.
                Err(ProbeFailure::Refused) => survey.end..survey.end + 1,
                Err(ProbeFailure::NoResponse) => {
                    silent.insert(node);
                    ALL_DEPTHS
                }
            };
            survey.probed.push((node, depths));
        }
        survey.held.retain(|node, _| !silent.contains(node));
    }

    fn apply_probe(
        &self,
        survey: &mut Survey,
        node: NodeId,
        response: ProbeResponse,
        blocks: &[BlockAddress],
        first: usize,
    ) {
        let mut deepest = None;
        for ((depth, block), held) in (first..).zip(blocks).zip(response.held.0) {
            survey.set(node, depth, held == 1);
            if held == 1 {
                deepest = Some(depth);
                if depth >= survey.end {
                    // Remember the holder, so that this node can relay a read of the block.
                    self.sender.record_write(block.key, node);
                }
            }
        }
        if let Some(depth) = deepest {
            let children = survey.children.entry(depth).or_default();
            *children = response.children.max(*children);
        }
        let announced = response.announced.into_iter();
        survey
            .announced
            .extend(announced.map(|(index, node)| (first + usize::from(index), node)));
    }

    /// The node to which a store that begins with this block is announced.
    pub(super) fn slot_owner(&self, address: &BlockAddress) -> Option<NodeId> {
        let mut targets = self.parts.layout.targets(address.slot()).into_iter();
        targets.find(|node| self.parts.layout.serves(*node) && !self.is_slow(*node))
    }

    /// Probes which of these blocks a peer holds, and records its load. With `stored_at`, announces where the first block goes.
    #[boxed]
    pub(super) async fn probe(
        &self,
        node: NodeId,
        domain: &Domain,
        blocks: &[BlockAddress],
        stored_at: Option<NodeId>,
        deadline: Deadline,
    ) -> Result<ProbeResponse, ProbeFailure> {
        let clock = &self.parts.clock;
        let capacity = self.parts.cache.capacity(domain, deadline).await.ok();
        let loads = &self.parts.reports.loads;
        let turnover = capacity.map_or(0.0, |it| loads.lock().own(domain, &it, 0).turnover);
        let act = BlockAction::Probe {
            stored_at,
            turnover,
        };
        let call = self.sender.act(node, domain.tag, act, blocks, deadline);
        let sent = clock.now();
        let is_valid =
            |it: &ProbeResponse| it.held.0.len() == blocks.len() && it.load.turnover.is_finite();
        let response = match tokio::time::timeout(clock.remaining(deadline), call).await {
            Ok(Ok(response)) if is_valid(&response) => Ok(response),
            Ok(Err(PeerError::Refused { .. })) => Err(ProbeFailure::Refused),
            _ => Err(ProbeFailure::NoResponse),
        };
        self.slow.lock().record(node, sent, clock.now());
        let load = response.as_ref().ok().map(|response| response.load);
        let mut loads = loads.lock();
        // Catch up here too, since a node that gets all the writes is never probed by others.
        if let Some((capacity, load)) = capacity.zip(load) {
            loads.catch_up(domain, &capacity, load.turnover);
        }
        loads.record(node, domain, load, clock.now());
        response
    }
}
