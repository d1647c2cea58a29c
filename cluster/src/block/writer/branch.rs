//! Chooses the nodes for a branch, the new blocks of a chain, and makes sure that lookups find it.

use std::sync::Arc;

use ultrakv_actors::clock::Deadline;
use ultrakv_actors::{BlockPut, Domain, RequestError};
use ultrakv_base::to_usize;
use ultrakv_cache::BlockAddress;
use ultrakv_cache::placement::{self, Affinity};
use ultrakv_cluster_transport::trace;
use ultrakv_wire::NodeId;

use super::ChainWriter;
use crate::block::loads::Load;
use crate::block::router::Inner;
use crate::block::survey::{PROBE_TIMEOUT, Survey};

/// Whether a lookup that follows the directory's records of the earlier blocks arrives at a branch.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    /// Those records lead to the branch's nodes and to no others, so the branch needs no record of its own.
    Direct,
    /// They do now, but the parent has other children. Other nodes are likely to copy it, and its record then no longer leads here.
    Forked,
    /// They lead to other nodes.
    Elsewhere,
}

/// The new blocks of a chain.
#[derive(Clone, Copy, Debug)]
pub struct Branch<'a> {
    /// The chain from its root, at least to the first new block.
    pub chain: &'a [BlockAddress],
    /// The depth of the first new block.
    pub first: usize,
    /// The approximate size of each block.
    pub block_bytes: u64,
    /// The affinity of this node to the client.
    pub affinity: Affinity,
    /// Whether the new block is an attachment. That is no fork of its chain, so it needs no directory record if it stays with it.
    pub is_attachment: bool,
}

impl ChainWriter {
    /// Chooses the nodes for a branch, and copies the chain's head there.
    pub(super) async fn for_branch(
        router: &Arc<Inner>,
        domain: &Domain,
        branch: Branch<'_>,
        deadline: Deadline,
    ) -> Result<Self, RequestError> {
        let Branch { chain, first, .. } = branch;
        let me = router.parts.me;
        let clock = &router.parts.clock;
        // Checking the parent and the first block is enough, unless other nodes hold part of the chain.
        let near = chain
            .get(first.saturating_sub(1)..=first)
            .unwrap_or_default();
        let is_here = router.parts.cache.contains(near, deadline).await?;
        let mut writer = Self {
            depth: first,
            first: chain.get(first).copied(),
            span: 0..usize::MAX,
            has_parent: first > 0 && is_here.first() == Some(&true),
            ..Self::at(router, domain, vec![me])
        };
        if router.is_alone() {
            return Ok(writer);
        }
        let chain = chain.get(..=first).unwrap_or(chain);
        let mut survey = if first == 0 || writer.has_parent {
            router.survey_parent(chain, first, writer.has_parent)
        } else {
            router
                .survey_remote_parent(domain, chain, first, deadline)
                .await?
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
            .choose(domain, chain, first, &mut survey, branch.affinity, deadline)
            .await?;
        writer.select(ranked, &survey, first, branch.block_bytes);
        // Copying the head must leave time for the branch's own blocks.
        let deadline = clock.deadline(clock.remaining(deadline) / 2);
        writer.settle(chain, survey, deadline).await;
        if branch.is_attachment && writer.route == Route::Forked {
            writer.route = Route::Direct;
        }
        Ok(writer)
    }

    /// Announces a branch on this node that is still to be stored, so that placement prefers this node for it.
    pub(in crate::block) async fn announce_here(
        router: &Arc<Inner>,
        domain: &Domain,
        first: BlockAddress,
    ) {
        let mut writer = Self::at(router, domain, vec![router.parts.me]);
        writer.first = Some(first);
        writer.announce();
        writer.await_announcements().await;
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

    /// Finds a run's last new block that follows a known one, and begins the branch there. Engines that miss a shared head at the same time
    /// all store it, so their prompts fork inside a store.
    pub(super) fn find_fork<'a>(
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
            let blocks = best.capacity_bytes() / paged;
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
    pub(super) fn announce(&mut self) {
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

    pub(super) async fn await_announcements(&mut self) {
        while let Some(announcement) = self.announcements.pop() {
            // It fails only when the runtime is shutting down.
            let _stopped = announcement.await;
        }
    }
}
