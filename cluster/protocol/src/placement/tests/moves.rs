//! Test helper that computes the moves between a plan and its predecessor.

use super::*;

/// A slot whose targets change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SlotMove {
    /// The slot's previous target owner.
    pub(super) from: Option<NodeId>,
    /// The slot's new target owner.
    pub(super) to: NodeId,
    /// Nodes that must fetch a copy of the slot.
    pub(super) gains: Vec<NodeId>,
}

/// A new slot plan.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Plan {
    pub(super) targets: Vec<Targets>,
    /// The slots whose targets differ from the previous plan.
    pub(super) moves: Vec<SlotMove>,
    /// Each node's quota of slots.
    pub(super) quotas: BTreeMap<NodeId, Quota>,
}

impl Plan {
    pub(super) fn make(nodes: &[PlanNode], copies: usize, present: &[Targets]) -> Self {
        let targets = plan(nodes, copies, present).unwrap();
        assert_eq!(targets.len(), present.len());
        let changed = present.iter().zip(&targets).filter(|(was, is)| was != is);
        let moved = |(was, is): (&Targets, &Targets)| SlotMove {
            from: was.first().copied(),
            to: is[0],
            gains: is
                .iter()
                .copied()
                .filter(|node| !was.contains(node))
                .collect(),
        };
        let loads = loads(present);
        let held = |node: NodeId| {
            let load = loads.get(&node).copied().unwrap_or_default();
            Quota {
                owned: load.owned,
                following: load.following,
            }
        };
        let slots = u32::try_from(present.len()).unwrap();
        Self {
            moves: changed.map(moved).collect(),
            quotas: quotas(nodes, copies, slots, held).unwrap(),
            targets,
        }
    }

    /// The number of slots that change their owner under the plan.
    pub(super) fn owners_moved(&self) -> usize {
        let moved = self.moves.iter().filter(|slot| slot.from != Some(slot.to));
        moved.count()
    }

    /// The number of slot copies that must be fetched.
    pub(super) fn copies_moved(&self) -> usize {
        self.moves.iter().map(|slot| slot.gains.len()).sum()
    }
}
