//! Decides which of this node's blocks are copied where, and orders the copies so that parents arrive before their children.

use std::collections::{BTreeMap, BTreeSet};

use ultrakv_actors::RequestError;
use ultrakv_cache::placement::SHARED_CHILDREN_MIN;
use ultrakv_cache::{BlockKey, Listed};
use ultrakv_cluster_protocol::directory::{BlockHolder, DirectoryKey, Place, Tier};
use ultrakv_wire::NodeId;

use super::{Inner, STEP, View};
use crate::block::environment::Standing;

/// The copies for one page of blocks.
#[derive(Default)]
pub(super) struct Plan {
    pub(super) copies: Vec<(NodeId, Listed)>,
    /// Blocks that should be elsewhere, with nowhere to copy them just now.
    pub(super) stuck: u64,
    /// Blocks that cannot be sent.
    pub(super) stranded: u64,
    /// Blocks that were handed over, and evicted there or not reported yet.
    pub(super) unlisted: u64,
    /// The blocks that were decided on, and the nodes that get each.
    targets: BTreeMap<BlockKey, Vec<NodeId>>,
}

/// What a look at one block says.
enum Verdict {
    Fine,
    /// It should be copied to these nodes.
    Copy(Vec<NodeId>),
    /// It should be elsewhere, and there is nowhere to copy it just now.
    Stuck,
}

/// How a block's nodes are chosen.
#[derive(Clone, Copy)]
enum Rule<'a> {
    /// By its slot, whose first target must have it.
    Named,
    /// These nodes first, and then by its slot.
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
            let is_open = |plan: &Plan, block: &Listed| {
                !plan.targets.contains_key(&block.key)
                    && !matches!(self.look(block, view, Rule::Chain(&[])), Verdict::Fine)
            };
            if block.depth == 0
                && !plan.targets.contains_key(&block.key)
                && let verdict @ Verdict::Copy(_) = self.look(&block, view, Rule::Named)
                && matches!(self.describe(Some(block.key)).await?, Some((_, 0)))
            {
                self.decide(&mut plan, block, verdict).await?;
            } else if is_open(&plan, &block) {
                // Blocks are listed in no order, and a block goes where its parent does.
                let is_undecided =
                    |parent: &Listed| is_open(&plan, parent) && self.takers(&parent.key).is_empty();
                for block in self.path_to(block, is_undecided).await? {
                    let preferred = self.parent_nodes(&plan, &block).await?;
                    let verdict = self.look(&block, view, Rule::Chain(&preferred));
                    self.decide(&mut plan, block, verdict).await?;
                }
            }
        }
        Ok(plan)
    }

    /// Adds a block's copies to the plan, each behind the ancestors that its node lacks.
    async fn decide(
        &self,
        plan: &mut Plan,
        block: Listed,
        verdict: Verdict,
    ) -> Result<(), RequestError> {
        plan.targets.entry(block.key).or_default();
        let Verdict::Copy(mut nodes) = verdict else {
            plan.stuck += u64::from(matches!(verdict, Verdict::Stuck));
            return Ok(());
        };
        let takers = self.takers(&block.key);
        nodes.retain(|node| !takers.contains(node));
        nodes.truncate(
            self.parts
                .options
                .copies
                .max(1)
                .saturating_sub(takers.len()),
        );
        if nodes.is_empty() {
            plan.unlisted += 1;
        } else if self.copy_of(block).is_none() {
            plan.stranded += 1;
            return Ok(());
        }
        for node in nodes {
            let lacks = |parent: &Listed| !self.nodes_with(plan, parent).contains(&node);
            for block in self.path_to(block, lacks).await? {
                plan.targets.entry(block.key).or_default().push(node);
                plan.copies.push((node, block));
            }
        }
        Ok(())
    }

    /// The nearest ancestors of a block that are here and are wanted, the first one first, and then the block.
    async fn path_to(
        &self,
        block: Listed,
        is_wanted: impl Fn(&Listed) -> bool,
    ) -> Result<Vec<Listed>, RequestError> {
        // Clients can name parents in a ring.
        let (mut path, mut seen) = (vec![block], BTreeSet::from([block.key]));
        while let Some((parent, _)) = self
            .describe(path.last().and_then(|last| last.parent))
            .await?
            && is_wanted(&parent)
            && seen.insert(parent.key)
        {
            path.push(parent);
        }
        path.reverse();
        Ok(path)
    }

    /// The nodes on which a block would continue its chain; none if it begins a branch.
    async fn parent_nodes(&self, plan: &Plan, block: &Listed) -> Result<Vec<NodeId>, RequestError> {
        let parent = self.describe(block.parent).await?;
        let parent = parent.filter(|(_, children)| *children < SHARED_CHILDREN_MIN);
        let mut nodes = self.takers(&block.key);
        nodes.extend(
            parent
                .into_iter()
                .flat_map(|(parent, _)| self.nodes_with(plan, &parent)),
        );
        Ok(nodes)
    }

    async fn describe(&self, key: Option<BlockKey>) -> Result<Option<(Listed, u32)>, RequestError> {
        match key {
            Some(key) => {
                self.parts
                    .cache
                    .describe(key, self.parts.clock.deadline(STEP))
                    .await
            }
            None => Ok(None),
        }
    }

    /// The nodes that hold a block, have taken it, or are about to get it.
    fn nodes_with(&self, plan: &Plan, block: &Listed) -> Vec<NodeId> {
        let mut nodes = self.takers(&block.key);
        nodes.extend(plan.targets.get(&block.key).into_iter().flatten());
        nodes.extend(self.holders(block).iter().map(|holder| holder.life.node));
        nodes
    }

    fn takers(&self, key: &BlockKey) -> Vec<NodeId> {
        self.round.lock().drain.takers(key).collect()
    }

    fn holders(&self, block: &Listed) -> Vec<BlockHolder> {
        (self.parts.directory)().holders(Place {
            slot: block.slot,
            key: DirectoryKey::of(&block.key),
        })
    }

    /// Whether a block is where it should be, and if not, what this node does about it.
    fn look(&self, listed: &Listed, view: &View, rule: Rule<'_>) -> Verdict {
        let parts = &self.parts;
        let me = parts.me;
        let standing = |node: &NodeId| parts.layout.standing(*node);
        let is_leaving =
            |node: &NodeId| *node == me && view.is_draining || standing(node) == Standing::Draining;
        let is_down = |node: &NodeId| standing(node) == Standing::Down;
        let holders = self.holders(listed);
        let in_memory = holders
            .iter()
            .filter(|holder| !matches!(holder.form.tier(), Tier::Disk | Tier::Device));
        let copiers: BTreeSet<NodeId> = in_memory
            .map(|holder| holder.life.node)
            .chain([me])
            .collect();
        let holders = holders.into_iter().map(|holder| holder.life.node);
        let mut holders: BTreeSet<NodeId> =
            holders.filter(|node| !view.lost.contains(node)).collect();
        holders.insert(me);

        let mut wanted = parts.layout.targets(listed.slot);
        // Of those that hold it and can copy it, one does: who stays before who leaves. For a chain it is the same in every slot.
        let rank = |node: &NodeId| {
            let place = wanted.iter().position(|target| target == node);
            let place = place.filter(|_| matches!(rule, Rule::Named));
            (is_leaving(node), place.unwrap_or(usize::MAX), *node)
        };
        let able = holders.intersection(&copiers).filter(|node| !is_down(node));
        let is_mine = able.min_by_key(|node| rank(node)) == Some(&me);
        // While a node is down and not yet lost, it may come back with its copy.
        let held = holders.iter().filter(|node| !is_leaving(node)).count();
        let is_alone = held == 0;
        if !is_mine && !is_alone {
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
        wanted.retain(|node| !holders.contains(node) && !self.is_away(*node));
        // Where a named block belongs now, it gets a copy even when there are enough.
        let owed = usize::from(owner.is_some() && wanted.first().copied() == owner);
        wanted.truncate(parts.options.copies.max(1).saturating_sub(held).max(owed));
        match wanted.is_empty() {
            true if is_alone => Verdict::Stuck,
            true => Verdict::Fine,
            false => Verdict::Copy(wanted),
        }
    }
}
