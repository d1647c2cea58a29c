//! Decides which of this node's blocks are copied where, and orders the copies so that parents arrive before their children.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use async_recursion::async_recursion as boxed;
use ultrakv_actors::{DomainTag, RequestError};
use ultrakv_cache::placement::SHARED_CHILDREN_MIN;
use ultrakv_cache::{BlockAddress, BlockKey, Listed};
use ultrakv_cluster_protocol::directory::{BlockHolder, DirectoryKey, RecordLocation, Tier};
use ultrakv_wire::NodeId;

use super::{Inner, STEP_TIMEOUT, View};
use crate::block::environment::NodeAvailability;
use crate::block::message::{BlockAction, NAMES_MAX, ProbeResponse};
use crate::block::survey::HOLDER_TIMEOUT;

/// The most holders of a listed block that are probed for the unlisted blocks behind it.
const PROBED_MAX: usize = 8;

/// The copies to other nodes that the block mover plans for one page of blocks.
#[derive(Default)]
pub(super) struct Plan {
    pub(super) copies: Vec<(NodeId, Listed)>,
    /// Blocks that need a copy elsewhere, but currently have no available target.
    pub(super) stuck: u64,
    /// The number of blocks that cannot be sent to another node at all.
    pub(super) stranded: u64,
    /// Blocks that were handed over, but were evicted by the receiver or are not reported yet.
    pub(super) unlisted: u64,
    /// The blocks that were decided on, and the nodes that get each.
    targets: BTreeMap<BlockKey, Vec<NodeId>>,
    /// The other holders of the blocks that the directory does not list, as far as they were probed.
    probed: BTreeMap<BlockKey, Vec<BlockHolder>>,
}

/// The result of checking whether one block is on the right nodes.
enum Verdict {
    Fine,
    /// The block should be copied to these nodes.
    Copy(Vec<NodeId>),
    /// The block needs a copy elsewhere, but no target is currently available.
    Stuck,
}

/// How a block's nodes are chosen.
#[derive(Clone, Copy)]
enum Rule<'a> {
    /// The block goes to its slot's target nodes, the first of which must have it.
    Named,
    /// The block continues a chain: it goes to these nodes first, and then to its slot's target nodes.
    Chain(&'a [NodeId]),
}

impl Inner {
    /// Plans the copies of these blocks, and of their ancestors.
    pub(super) async fn plan(
        &self,
        mut blocks: Vec<Listed>,
        view: &View,
    ) -> Result<Plan, RequestError> {
        let mut plan = Plan::default();
        blocks.sort_by_key(|block| block.depth);
        for block in blocks {
            if !self.is_listed(&block) && !self.is_worth_probing(&block, view).await? {
                continue;
            }
            self.probe_holders(&mut plan, &block, view).await?;
            let is_open = |plan: &Plan, block: &Listed| {
                !plan.targets.contains_key(&block.key)
                    && !matches!(
                        self.check_block(plan, block, view, Rule::Chain(&[])),
                        Verdict::Fine
                    )
            };
            if block.depth == 0
                && !plan.targets.contains_key(&block.key)
                && let verdict @ Verdict::Copy(_) =
                    self.check_block(&plan, &block, view, Rule::Named)
                && matches!(self.describe(Some(block.key)).await?, Some((_, 0)))
            {
                self.decide(&mut plan, block, verdict, view).await?;
            } else if is_open(&plan, &block) {
                // Blocks are listed in no particular order, and a block follows its parent, so decide its ancestors first.
                let is_undecided = |plan: &Plan, parent: &Listed| {
                    is_open(plan, parent) && self.receivers(&parent.key).is_empty()
                };
                for block in self.path_to(&mut plan, block, view, is_undecided).await? {
                    let preferred = self.parent_nodes(&plan, &block).await?;
                    let verdict = self.check_block(&plan, &block, view, Rule::Chain(&preferred));
                    self.decide(&mut plan, block, verdict, view).await?;
                }
            }
        }
        Ok(plan)
    }

    fn is_listed(&self, block: &Listed) -> bool {
        self.parts.reports.listed.contains(&block.key)
    }

    /// Whether an unlisted block may need a copy that none of its successors would bring about.
    async fn is_worth_probing(&self, block: &Listed, view: &View) -> Result<bool, RequestError> {
        let may_need_copy = view.is_draining || self.parts.options.copies > 1;
        Ok(may_need_copy
            && self.receivers(&block.key).is_empty()
            && matches!(self.describe(Some(block.key)).await?, Some((_, 0))))
    }

    /// Finds the other holders of an unlisted block, and of the unlisted blocks before it. They hold the nearest listed ancestor.
    #[boxed]
    async fn probe_holders(
        &self,
        plan: &mut Plan,
        block: &Listed,
        view: &View,
    ) -> Result<(), RequestError> {
        let mut path = Vec::new();
        let mut next = Some(*block);
        while let Some(block) = next.filter(|it| !self.is_listed(it))
            && let Entry::Vacant(holders) = plan.probed.entry(block.key)
            && self.receivers(&block.key).is_empty()
        {
            holders.insert(Vec::new());
            let key = block.key;
            let run = block.run.unwrap_or(block.key);
            path.push(BlockAddress { key, run });
            next = self.describe(block.parent).await?.map(|(parent, _)| parent);
        }
        let ancestor = next.filter(|_| !path.is_empty());
        let (Some(ancestor), Some(tag)) = (ancestor, self.parts.arenas.tag(block.arena)) else {
            return Ok(());
        };
        let mut holders = self.holders(plan, &ancestor);
        holders.retain(|it| it.node() != self.parts.me && !view.lost.contains(&it.node()));
        holders.truncate(PROBED_MAX);
        for (holder, blocks) in holders
            .iter()
            .flat_map(|holder| path.chunks(NAMES_MAX).map(move |blocks| (holder, blocks)))
            .collect::<Vec<_>>()
        {
            let held = if self.is_unavailable(holder.node()) {
                // It may come back with its copy, but a drain does not rely on that.
                vec![u8::from(!view.is_draining); blocks.len()]
            } else {
                self.probe(holder.node(), tag, blocks).await
            };
            for (block, _) in blocks.iter().zip(held).filter(|(_, held)| *held == 1) {
                plan.probed.entry(block.key).or_default().push(*holder);
            }
        }
        Ok(())
    }

    /// Returns 1 for each block that a peer holds; nothing if it does not respond, so that the blocks are copied.
    async fn probe(&self, node: NodeId, domain: DomainTag, blocks: &[BlockAddress]) -> Vec<u8> {
        let act = BlockAction::Probe {
            stored_at: None,
            turnover: 0.0,
        };
        let deadline = self.parts.clock.deadline(HOLDER_TIMEOUT);
        let call = self.parts.sender.act(node, domain, act, blocks, deadline);
        let response: Result<ProbeResponse, _> = call.await;
        response.map(|it| it.held.0).unwrap_or_default()
    }

    /// Adds a block's copies to the plan, each behind the ancestors that its node lacks.
    async fn decide(
        &self,
        plan: &mut Plan,
        block: Listed,
        verdict: Verdict,
        view: &View,
    ) -> Result<(), RequestError> {
        plan.targets.entry(block.key).or_default();
        let Verdict::Copy(mut nodes) = verdict else {
            plan.stuck += u64::from(matches!(verdict, Verdict::Stuck));
            return Ok(());
        };
        let receivers = self.receivers(&block.key);
        nodes.retain(|node| !receivers.contains(node));
        nodes.truncate(
            self.parts
                .options
                .copies
                .max(1)
                .saturating_sub(receivers.len()),
        );
        if nodes.is_empty() {
            plan.unlisted += 1;
        } else if self.copy_of(block).is_none() {
            plan.stranded += 1;
            return Ok(());
        }
        for node in nodes {
            let lacks =
                |plan: &Plan, parent: &Listed| !self.nodes_with(plan, parent).contains(&node);
            for block in self.path_to(plan, block, view, lacks).await? {
                plan.targets.entry(block.key).or_default().push(node);
                plan.copies.push((node, block));
            }
        }
        Ok(())
    }

    /// Returns the block's nearest local ancestors that satisfy `is_wanted`, parents first, followed by the block.
    async fn path_to(
        &self,
        plan: &mut Plan,
        block: Listed,
        view: &View,
        is_wanted: impl Fn(&Plan, &Listed) -> bool,
    ) -> Result<Vec<Listed>, RequestError> {
        // Clients can give parents that form a cycle.
        let mut path = vec![block];
        let mut seen = BTreeSet::from([block.key]);
        while let Some((parent, _)) = self
            .describe(path.last().and_then(|last| last.parent))
            .await?
            && seen.insert(parent.key)
        {
            self.probe_holders(plan, &parent, view).await?;
            if !is_wanted(plan, &parent) {
                break;
            }
            path.push(parent);
        }
        path.reverse();
        Ok(path)
    }

    /// The nodes on which a block would continue its chain; none if it begins a branch.
    async fn parent_nodes(&self, plan: &Plan, block: &Listed) -> Result<Vec<NodeId>, RequestError> {
        let parent = self.describe(block.parent).await?;
        let parent = parent.filter(|(_, children)| *children < SHARED_CHILDREN_MIN);
        let mut nodes = self.receivers(&block.key);
        nodes.extend(
            parent
                .into_iter()
                .flat_map(|(parent, _)| self.nodes_with(plan, &parent)),
        );
        Ok(nodes)
    }

    pub(super) async fn describe(
        &self,
        key: Option<BlockKey>,
    ) -> Result<Option<(Listed, u32)>, RequestError> {
        match key {
            Some(key) => {
                self.parts
                    .cache
                    .describe(key, self.parts.clock.deadline(STEP_TIMEOUT))
                    .await
            }
            None => Ok(None),
        }
    }

    /// The nodes that hold a block, have taken it, or are about to get it.
    fn nodes_with(&self, plan: &Plan, block: &Listed) -> Vec<NodeId> {
        let mut nodes = self.receivers(&block.key);
        nodes.extend(plan.targets.get(&block.key).into_iter().flatten());
        nodes.extend(self.holders(plan, block).iter().map(|holder| holder.node()));
        nodes
    }

    fn receivers(&self, key: &BlockKey) -> Vec<NodeId> {
        self.round.lock().drain.receivers_of(key).collect()
    }

    fn holders(&self, plan: &Plan, block: &Listed) -> Vec<BlockHolder> {
        if let Some(probed) = plan.probed.get(&block.key) {
            return probed.clone();
        }
        (self.parts.directory)().holders(RecordLocation {
            slot: block.slot,
            key: DirectoryKey::of(&block.key),
        })
    }

    /// Checks whether a block is on the right nodes, and if not, what this node must do.
    fn check_block(&self, plan: &Plan, listed: &Listed, view: &View, rule: Rule<'_>) -> Verdict {
        let parts = &self.parts;
        let me = parts.me;
        let availability = |node: &NodeId| parts.layout.standing(*node);
        let is_leaving = |node: &NodeId| {
            *node == me && view.is_draining || availability(node) == NodeAvailability::Draining
        };
        let is_down = |node: &NodeId| availability(node) == NodeAvailability::Down;
        let holders = self.holders(plan, listed);
        let in_memory = holders
            .iter()
            .filter(|holder| !matches!(holder.form.tier(), Tier::Disk | Tier::Device));
        let copiers: BTreeSet<NodeId> = in_memory.map(|holder| holder.node()).chain([me]).collect();
        let holders = holders.into_iter().map(|holder| holder.node());
        let mut holders: BTreeSet<NodeId> =
            holders.filter(|node| !view.lost.contains(node)).collect();
        holders.insert(me);

        let mut wanted = parts.layout.targets(listed.slot);
        // Only one of the holders that can copy the block does so, preferably one that is not leaving. For a chain it is the same
        // node in every slot.
        let rank = |node: &NodeId| {
            let position = wanted.iter().position(|target| target == node);
            let position = position.filter(|_| matches!(rule, Rule::Named));
            (is_leaving(node), position.unwrap_or(usize::MAX), *node)
        };
        let eligible = holders.intersection(&copiers).filter(|node| !is_down(node));
        let is_responsible = eligible.min_by_key(|node| rank(node)) == Some(&me);
        // While a node is down and not yet lost, it may come back with its copy.
        let held = holders.iter().filter(|node| !is_leaving(node)).count();
        let is_alone = held == 0;
        if !is_responsible && !is_alone {
            return Verdict::Fine;
        }
        if let Rule::Chain(preferred) = rule {
            wanted.splice(..0, preferred.iter().copied());
        }
        let mut seen = BTreeSet::new();
        wanted.retain(|node| seen.insert(*node) && !is_leaving(node) && !view.lost.contains(node));
        let owner = wanted
            .first()
            .copied()
            .filter(|_| matches!(rule, Rule::Named));
        wanted.retain(|node| !holders.contains(node) && !self.is_unavailable(*node));
        // A named block's first target gets a copy even if there are enough copies.
        let owed = usize::from(owner.is_some() && wanted.first().copied() == owner);
        wanted.truncate(parts.options.copies.max(1).saturating_sub(held).max(owed));
        if !wanted.is_empty() {
            Verdict::Copy(wanted)
        } else if is_alone {
            Verdict::Stuck
        } else {
            Verdict::Fine
        }
    }
}
