//! The slot planner: computes each slot's target nodes from the members and the current plan.
//!
//! It meets the nodes' quotas, moves as little as they allow, and spreads copies over zones. It is pure: the same input gives the
//! same plan everywhere. It looks at targets only, not at which nodes hold a slot at the moment.
//!
//! 1. **Owners.** A node's quota of owned slots is its share of the capacity, by the largest remainder method. Only slots above a
//!    node's quota move, so the number of owner changes is minimal. They go first to nodes that already hold a copy and so need
//!    no data. A rendezvous score breaks ties.
//! 2. **Copies.** Follower quotas are computed in the same way, subject to a node and a zone holding at most one copy of a slot.
//!    Existing followers stay where they are allowed to, and missing copies go to the nodes furthest below their quotas.
//! 3. **Balance.** A node above its follower quota passes a copy to one below, directly or along a shortest chain of other nodes,
//!    as in a maximum flow. Each link of the chain moves one copy.
//!
//! A plan in progress can be stopped ([`halted`]): the current placement then becomes the next plan.

mod balance;
mod blocks;
mod draft;
mod halt;
mod owners;
mod quota;
mod stage;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use blocks::block_targets;
use draft::Draft;
pub(crate) use halt::{halted, is_fully_replicated};
pub(crate) use stage::stages;
use ultrakv_wire::NodeId;

use crate::metadata::{COPIES_MAX, MemberState, Members, Slots};

/// The target nodes of one slot, the target owner first.
pub type Targets = Arc<[NodeId]>;

/// The default number of copies of each slot.
#[cfg(test)]
pub(crate) const COPIES_DEFAULT: usize = 3;

/// How many slots a node may be assigned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Share {
    /// The node gets slots in proportion to its capacity.
    Full,
    /// The node gets no new slots, because it is down or not ready. It keeps its current slots, up to its share.
    Present,
    /// The node gets no slots, because it is being drained.
    Nothing,
}

/// A node that slots are planned for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlanNode {
    /// The id of the node that slots are planned for.
    pub node: NodeId,
    /// The node's capacity in bytes. Only the ratio to other nodes matters.
    pub capacity_bytes: u64,
    /// The node's failure zone. Empty if it has no label, which counts as a zone of its own.
    pub zone: String,
    /// How many slots the node may be assigned.
    pub share: Share,
}

/// How many slots a node is to have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Quota {
    /// The number of slots that the node is to own.
    pub owned: u32,
    /// The number of slots of which the node is to be a follower.
    pub following: u32,
}

/// Why no slot plan can be made.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// No node may be assigned slots.
    #[error("no member is eligible to hold slots")]
    NoNode,
    /// The number of copies per slot is out of range.
    #[error("a slot has 1 to {COPIES_MAX} copies, not {copies}")]
    Copies {
        /// The requested number of copies per slot.
        copies: usize,
    },
}

impl PlanError {
    /// The stable, machine-readable error code.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::NoNode => "plan_no_node",
            Self::Copies { .. } => "plan_copies",
        }
    }
}

/// The planner's input, derived from the members' states alone. A joining or down member keeps its slots.
pub fn plan_nodes(members: &Members) -> Vec<PlanNode> {
    let nodes = members.full().map(|(node, record)| PlanNode {
        node,
        capacity_bytes: record.capacity.bytes_max,
        zone: record.zone.clone(),
        share: match record.state {
            MemberState::Up => Share::Full,
            MemberState::Joining | MemberState::Down => Share::Present,
            MemberState::Draining | MemberState::Left => Share::Nothing,
        },
    });
    nodes.collect()
}

/// The current plan's target nodes, slot by slot.
#[must_use]
pub fn present(slots: &Slots) -> Vec<Targets> {
    slots
        .iter()
        .map(|(_, record)| Arc::clone(&record.targets))
        .collect()
}

/// Computes the next plan from the current one, slot by slot. Each slot gets `copies` targets, limited by the number of nodes. It
/// may get fewer if some nodes may not gain slots.
///
/// # Errors
/// [`PlanError`] if `copies` is out of range or no node may be assigned slots.
pub fn plan(
    nodes: &[PlanNode],
    copies: usize,
    present: &[Targets],
) -> Result<Vec<Targets>, PlanError> {
    let mut draft = new_draft(nodes, copies, present)?;
    let quotas = quota::of(&draft);
    owners::assign(&mut draft, &quotas);
    draft.trim(&quotas);
    draft.fill(&quotas);
    balance::level(&mut draft, &quotas);
    Ok(draft.targets().collect())
}

/// Computes each node's quota of `slots` slots without making a plan. `held` returns a node's counts in the current plan.
///
/// # Errors
/// [`PlanError`] if `copies` is out of range or no node may be assigned slots.
pub fn quotas(
    nodes: &[PlanNode],
    copies: usize,
    slots: u32,
    held: impl Fn(NodeId) -> Quota,
) -> Result<BTreeMap<NodeId, Quota>, PlanError> {
    let draft = new_draft(nodes, copies, &[])?;
    let ids = draft.draft_nodes.iter().map(|draft_node| draft_node.id);
    let held: Vec<Quota> = ids.clone().map(held).collect();
    Ok(ids.zip(quota::for_counts(&draft, slots, &held)).collect())
}

fn new_draft(nodes: &[PlanNode], copies: usize, present: &[Targets]) -> Result<Draft, PlanError> {
    if !(1..=COPIES_MAX).contains(&copies) {
        return Err(PlanError::Copies { copies });
    }
    if !nodes.iter().any(|node| node.share == Share::Full) {
        return Err(PlanError::NoNode);
    }
    Ok(Draft::new(nodes, copies, present))
}
