//! A plan under construction: nodes by index, and each slot's previous and new targets.
//!
//! It enforces the rules within a slot: distinct nodes, as many zones as possible, and no new copy for a node that may not gain
//! any.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use ultrakv_base::DebugUnwrap as _;
use ultrakv_wire::NodeId;
use xxhash_rust::xxh3::xxh3_64;

use super::{PlanNode, Quota, Share, Targets};

/// A node that may hold slots.
#[derive(Clone, Debug)]
pub(super) struct DraftNode {
    pub(super) id: NodeId,
    pub(super) weight: u64,
    pub(super) zone: usize,
    pub(super) may_gain: bool,
    seed: u64,
}

impl DraftNode {
    /// This node's rendezvous score for a slot: pseudorandom, and the same on every node.
    pub(super) const fn score(&self, slot: usize) -> u64 {
        // The finishing steps of SplitMix64 (Steele, Lea, Flood, "Fast Splittable Pseudorandom Number Generators").
        let mixed = self.seed ^ (slot_seed(slot).wrapping_mul(0x9e37_79b9_7f4a_7c15));
        let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }
}

#[expect(
    clippy::as_conversions,
    reason = "widens on every target, and is const"
)]
const fn slot_seed(slot: usize) -> u64 {
    slot as u64 + 1
}

/// One slot's assignment in a plan under construction.
#[derive(Clone, Debug, Default)]
pub(super) struct Row {
    /// The slot's targets in the previous plan that may still hold it.
    pub(super) previous: Vec<usize>,
    /// The slot's owner in the previous plan, if it may still hold the slot.
    pub(super) previous_owner: Option<usize>,
    /// The slot's new targets, the owner first.
    pub(super) next: Vec<usize>,
}

impl Row {
    pub(super) fn followers(&self) -> impl Iterator<Item = usize> + Clone {
        self.next.iter().copied().skip(1)
    }
}

/// A counter for each node.
#[derive(Clone, Debug)]
pub(super) struct Tally(Vec<i64>);

impl Tally {
    pub(super) fn new(count: usize) -> Self {
        Self(vec![0; count])
    }

    pub(super) fn get(&self, at: usize) -> i64 {
        self.0.get(at).copied().debug_unwrap_or(0)
    }

    pub(super) fn add(&mut self, at: usize, more: i64) {
        debug_assert!(at < self.0.len(), "every node has a counter");
        if let Some(number) = self.0.get_mut(at) {
            *number += more;
        }
    }

    /// Iterates over the counters in node order.
    pub(super) fn iter(&self) -> impl Iterator<Item = (usize, i64)> {
        self.0.iter().copied().enumerate()
    }
}

/// A slot plan under construction.
#[derive(Clone, Debug)]
pub(super) struct Draft {
    pub(super) draft_nodes: Vec<DraftNode>,
    pub(super) rows: Vec<Row>,
    /// The number of copies that each slot should have.
    pub(super) copies: usize,
    /// How many zones there are; a node without a label is one of its own.
    pub(super) zones: usize,
}

impl Draft {
    pub(super) fn new(nodes: &[PlanNode], copies: usize, present: &[Targets]) -> Self {
        let nodes: BTreeMap<NodeId, &PlanNode> = nodes
            .iter()
            .filter(|node| node.share != Share::Nothing)
            .map(|node| (node.node, node))
            .collect();
        let mut labels = BTreeMap::<&str, usize>::new();
        let mut zones = 0;
        let mut draft_nodes = Vec::with_capacity(nodes.len());
        for (id, node) in &nodes {
            let fresh = zones;
            let zone = match &*node.zone {
                "" => fresh,
                label => *labels.entry(label).or_insert(fresh),
            };
            zones += usize::from(zone == fresh);
            draft_nodes.push(DraftNode {
                id: *id,
                weight: node.capacity_bytes,
                zone,
                may_gain: node.share == Share::Full,
                seed: xxh3_64(&id.to_u128().to_le_bytes()),
            });
        }
        let numbers: BTreeMap<NodeId, usize> = nodes.into_keys().zip(0..).collect();
        let row = |targets: &Targets| Row {
            previous: targets
                .iter()
                .filter_map(|node| numbers.get(node).copied())
                .collect(),
            previous_owner: targets
                .first()
                .and_then(|owner| numbers.get(owner).copied()),
            next: Vec::new(),
        };
        Self {
            copies: copies.min(draft_nodes.len()),
            rows: present.iter().map(row).collect(),
            draft_nodes,
            zones,
        }
    }

    pub(super) fn targets(&self) -> impl Iterator<Item = Targets> {
        self.rows.iter().map(|row| {
            let ids = row.next.iter().filter_map(|at| self.draft_nodes.get(*at));
            ids.map(|draft_node| draft_node.id).collect()
        })
    }

    pub(super) fn score(&self, slot: usize, at: usize) -> u64 {
        self.draft_nodes
            .get(at)
            .map_or(0, |draft_node| draft_node.score(slot))
    }

    pub(super) fn zone(&self, at: usize) -> Option<usize> {
        self.draft_nodes.get(at).map(|draft_node| draft_node.zone)
    }

    /// The number of failure zones that a slot's copies should span.
    pub(super) fn zones_wanted(&self) -> usize {
        self.zones.min(self.copies)
    }

    /// Per node, the slots followed minus its quota.
    pub(super) fn excess(&self, quotas: &[Quota]) -> Tally {
        let mut excess = Tally::new(self.draft_nodes.len());
        for (at, quota) in quotas.iter().enumerate() {
            excess.add(at, -i64::from(quota.following));
        }
        for follower in self.rows.iter().flat_map(Row::followers) {
            excess.add(follower, 1);
        }
        excess
    }

    /// Whether a node may be added to a slot's targets.
    pub(super) fn may_enter(&self, row: &Row, at: usize) -> bool {
        let may_gain = self
            .draft_nodes
            .get(at)
            .is_some_and(|draft_node| draft_node.may_gain);
        (may_gain || row.previous.contains(&at)) && !row.next.contains(&at)
    }

    /// Whether any of `nodes` is in `zone`.
    fn covers(&self, mut nodes: impl Iterator<Item = usize>, zone: Option<usize>) -> bool {
        nodes.any(|at| self.zone(at) == zone)
    }

    /// The number of distinct zones among `nodes`.
    pub(super) fn zone_count(&self, nodes: &[usize]) -> usize {
        let firsts = nodes.iter().enumerate().filter(|(position, at)| {
            let before = nodes.iter().copied().take(*position);
            !self.covers(before, self.zone(**at))
        });
        firsts.count()
    }

    /// Whether a slot has another node in the zone of this one.
    fn shares_zone(&self, row: &Row, at: usize) -> bool {
        let others = row.next.iter().copied().filter(|other| *other != at);
        self.covers(others, self.zone(at))
    }

    /// Whether a follower of a slot may be replaced by another node: the slot must keep the wanted number of zones, or at least as
    /// many as before.
    pub(super) fn may_replace(&self, slot: usize, leaves: usize, enters: usize) -> bool {
        let Some(row) = self
            .rows
            .get(slot)
            .filter(|row| self.may_enter(row, enters))
        else {
            return false;
        };
        let stay = row.next.iter().copied().filter(|at| *at != leaves);
        !self.covers(stay, self.zone(enters))
            || self.shares_zone(row, leaves)
            || self.zone_count(&row.next) > self.zones_wanted()
    }

    /// Replaces one follower of a slot with another node.
    pub(super) fn replace(&mut self, slot: usize, leaves: usize, enters: usize) {
        if let Some(row) = self.rows.get_mut(slot) {
            row.next.retain(|at| *at != leaves);
            row.next.push(enters);
        }
    }

    /// Removes surplus followers, and followers whose copy is needed in another zone. The node furthest above its quota is removed
    /// first.
    pub(super) fn trim(&mut self, quotas: &[Quota]) {
        let mut excess = self.excess(quotas);
        for slot in 0..self.rows.len() {
            while let Some(at) = self.unwanted(slot, &excess) {
                excess.add(at, -1);
                if let Some(row) = self.rows.get_mut(slot) {
                    row.next.retain(|other| *other != at);
                }
            }
        }
    }

    fn unwanted(&self, slot: usize, excess: &Tally) -> Option<usize> {
        let row = self.rows.get(slot)?;
        let zone_count = self.zone_count(&row.next);
        let missing = self.zones_wanted().saturating_sub(zone_count);
        let is_over = row.next.len() > self.copies;
        if !is_over {
            // A slot is left unchanged if no further zone is available to it.
            let zones = || self.widening(row).map(|at| self.zone(at));
            let missing = if missing > 0 {
                missing.min(zones().collect::<BTreeSet<_>>().len())
            } else {
                0
            };
            if self.copies - row.next.len() >= missing {
                return None;
            }
        }
        let may_go = |at: &usize| self.shares_zone(row, *at) || zone_count > self.zones_wanted();
        let candidates = row.followers().filter(may_go);
        candidates.max_by_key(|at| (excess.get(*at), Reverse(self.score(slot, *at))))
    }

    /// The nodes that would add a zone to a slot.
    fn widening<'a>(&'a self, row: &'a Row) -> impl Iterator<Item = usize> + 'a {
        (0..self.draft_nodes.len()).filter(|at| {
            self.may_enter(row, *at) && !self.covers(row.next.iter().copied(), self.zone(*at))
        })
    }

    /// Adds missing followers, choosing the node furthest below its quota, in a new zone if the slot needs one.
    pub(super) fn fill(&mut self, quotas: &[Quota]) {
        let mut excess = self.excess(quotas);
        for slot in 0..self.rows.len() {
            while let Some(at) = self.wanted(slot, &excess) {
                excess.add(at, 1);
                if let Some(row) = self.rows.get_mut(slot) {
                    row.next.push(at);
                }
            }
        }
    }

    fn wanted(&self, slot: usize, excess: &Tally) -> Option<usize> {
        let row = self.rows.get(slot)?;
        if row.next.len() >= self.copies {
            return None;
        }
        let widens = |at: usize| !self.covers(row.next.iter().copied(), self.zone(at));
        let widening = (self.zone_count(&row.next) < self.zones_wanted())
            .then(|| self.emptiest(slot, excess, |at| self.may_enter(row, at) && widens(at)))
            .flatten();
        widening.or_else(|| self.emptiest(slot, excess, |at| self.may_enter(row, at)))
    }

    /// Returns the allowed node furthest below its quota, with ties broken by the highest score. Calls `is_allowed` as late as
    /// possible, because it is the most expensive check.
    fn emptiest(
        &self,
        slot: usize,
        excess: &Tally,
        is_allowed: impl Fn(usize) -> bool,
    ) -> Option<usize> {
        let mut best: Option<(i64, Reverse<u64>, usize)> = None;
        for (at, over) in excess.iter() {
            if best.is_some_and(|(least, ..)| over > least) {
                continue;
            }
            let rank = (over, Reverse(self.score(slot, at)), at);
            if best.is_none_or(|best| rank < best) && is_allowed(at) {
                best = Some(rank);
            }
        }
        best.map(|(.., at)| at)
    }
}
