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
mod draft;
mod halt;
mod owners;
mod quota;
mod stage;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;

use draft::Draft;
pub use halt::{halted, is_whole};
pub use stage::stages;
use ultrakv_wire::NodeId;

use crate::metadata::{COPIES_MAX, MemberState, Members, Slots};

/// The nodes that are to hold one slot, the wanted owner first.
pub type Targets = Arc<[NodeId]>;

/// Copies of each slot where nobody says how many.
pub const COPIES_DEFAULT: usize = 3;

/// What a node may be given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Share {
    /// As much as its capacity is of the whole.
    Full,
    /// Nothing new: it is down, or not ready. It keeps what it has, up to its share.
    Present,
    /// Nothing: it is drained.
    Nothing,
}

/// A node that slots are planned for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PlanNode {
    /// The node.
    pub node: NodeId,
    /// What it can hold, in bytes; only the ratio to others counts.
    pub capacity_bytes: u64,
    /// Its failure zone; empty when it has no label, and then it shares none.
    pub zone: String,
    /// What it may be given.
    pub share: Share,
}

/// How many slots a node is to have.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Quota {
    /// As owner.
    pub owned: u32,
    /// As follower.
    pub following: u32,
}

/// Why there is no plan.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlanError {
    /// Nobody may be given slots.
    #[error("no member is eligible to hold slots")]
    NoNode,
    /// A number of copies that no slot can have.
    #[error("a slot has 1 to {COPIES_MAX} copies, not {copies}")]
    Copies {
        /// How many were wanted.
        copies: usize,
    },
}

impl PlanError {
    /// A stable name for machines.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::NoNode => "plan_no_node",
            Self::Copies { .. } => "plan_copies",
        }
    }

    /// What to do about it.
    #[must_use]
    pub const fn hint(&self) -> &'static str {
        match self {
            Self::NoNode => "start another node, or stop draining the last one",
            Self::Copies { .. } => "set the number of copies within its bounds",
        }
    }
}

/// The members as the planner sees them by their states alone. One that is joining or down keeps what it has.
pub fn plan_nodes(members: &Members) -> Vec<PlanNode> {
    let nodes = members.present().map(|(node, record)| PlanNode {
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

/// The present plan, slot by slot.
#[must_use]
pub fn present(slots: &Slots) -> Vec<Targets> {
    slots
        .iter()
        .map(|(_, record)| Arc::clone(&record.targets))
        .collect()
}

/// Makes the next plan of the present one, slot by slot. Each gets as many copies as are wanted and there are nodes for; a
/// slot of nodes that may be given nothing new can have fewer.
///
/// # Errors
/// [`PlanError`].
pub fn plan(
    nodes: &[PlanNode],
    copies: usize,
    present: &[Targets],
) -> Result<Vec<Targets>, PlanError> {
    let mut draft = drafted(nodes, copies, present)?;
    let quotas = quota::of(&draft);
    owners::assign(&mut draft, &quotas);
    draft.trim(&quotas);
    draft.fill(&quotas);
    balance::level(&mut draft, &quotas);
    Ok(draft.targets().collect())
}

/// What each node is to have of so many slots, without the plan that gives it. `held` tells what it has by the present one.
///
/// # Errors
/// [`PlanError`].
pub fn quotas(
    nodes: &[PlanNode],
    copies: usize,
    slots: u32,
    held: impl Fn(NodeId) -> Quota,
) -> Result<BTreeMap<NodeId, Quota>, PlanError> {
    let draft = drafted(nodes, copies, &[])?;
    let spots = draft.spots.iter().map(|spot| spot.id);
    let held: Vec<Quota> = spots.clone().map(held).collect();
    Ok(spots.zip(quota::given(&draft, slots, &held)).collect())
}

fn drafted(nodes: &[PlanNode], copies: usize, present: &[Targets]) -> Result<Draft, PlanError> {
    if !(1..=COPIES_MAX).contains(&copies) {
        return Err(PlanError::Copies { copies });
    }
    if !nodes.iter().any(|node| node.share == Share::Full) {
        return Err(PlanError::NoNode);
    }
    Ok(Draft::new(nodes, copies, present))
}
