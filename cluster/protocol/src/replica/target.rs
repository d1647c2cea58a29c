//! The nodes that should hold a slot, according to the placement plan.

use std::sync::Arc;

use ultrakv_wire::NodeId;

/// A slot's target nodes, as one node knows them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct SlotTarget {
    /// The nodes that the plan names, the target owner first. Empty while no plan is known.
    pub plan: Arc<[NodeId]>,
    /// The planned nodes that are up, in the same order; these may own and join the slot. If none is up, all planned nodes, so that
    /// the slot waits for them instead of moving elsewhere.
    pub ready: Arc<[NodeId]>,
}

impl SlotTarget {
    /// Builds the target from a plan and the nodes that are up.
    #[must_use]
    pub fn new(plan: &Arc<[NodeId]>, is_up: impl Fn(&NodeId) -> bool) -> Self {
        let ready = if plan.iter().all(&is_up) {
            Arc::clone(plan)
        } else {
            let up: Vec<NodeId> = plan.iter().copied().filter(is_up).collect();
            if up.is_empty() {
                Arc::clone(plan)
            } else {
                up.into()
            }
        };
        Self {
            plan: Arc::clone(plan),
            ready,
        }
    }

    /// Whether a node's copy may be dropped, given which nodes have every write.
    ///
    /// A node outside the plan may be dropped once all planned nodes are up and have every write. Otherwise a healthy copy would be
    /// lost while its replacement is away or about to be. A planned node is dropped only while it is not up, which means that it is
    /// about to stop, and only if the planned nodes that are up have every write.
    #[must_use]
    pub fn is_dispensable(&self, node: NodeId, has_all: impl Fn(NodeId) -> bool) -> bool {
        let needed = if self.plan.contains(&node) {
            &self.ready
        } else {
            &self.plan
        };
        let serves = |needed: &NodeId| self.ready.contains(needed) && has_all(*needed);
        !needed.is_empty() && !needed.contains(&node) && needed.iter().all(serves)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn target(plan: &[u128], up: &[u128]) -> SlotTarget {
        let plan: Arc<[NodeId]> = plan.iter().map(|id| NodeId::from_u128(*id)).collect();
        SlotTarget::new(&plan, |node| up.contains(&node.to_u128()))
    }

    /// Checks whether node 1 may be dropped when the nodes in `have` have every write.
    fn check(plan: &[u128], up: &[u128], have: &[u128], expected: bool) {
        let may = target(plan, up)
            .is_dispensable(NodeId::from_u128(1), |node| have.contains(&node.to_u128()));
        assert_eq!(may, expected, "{plan:?} {up:?} {have:?}");
    }

    #[test]
    fn copy_is_dropped_only_when_the_plan_can_spare_it() {
        // Not planned: all planned nodes must be up and have every write.
        check(&[2, 3], &[1, 2, 3], &[2, 3], true);
        check(&[2, 3], &[1, 2, 3], &[2], false);
        check(&[2, 3], &[1, 2], &[2], false);
        check(&[2, 3], &[1, 2], &[2, 3], false);
        check(&[2, 3], &[1], &[2, 3], true);
        // Planned: kept while it is up, and while no planned node is up.
        check(&[2, 1], &[1, 2], &[2], false);
        check(&[2, 1], &[2], &[2], true);
        check(&[2, 1, 3], &[2, 3], &[2], false);
        check(&[2, 1], &[], &[2], false);
        check(&[1], &[], &[2], false);
        // No plan is known.
        check(&[], &[1, 2], &[2], false);
    }

    #[test]
    fn ready_nodes_are_those_up_or_all_if_none_is() {
        let ids = |nodes: &[NodeId]| nodes.iter().map(|node| node.to_u128()).collect::<Vec<_>>();
        assert_eq!(ids(&target(&[3, 1, 2], &[1, 2, 3]).ready), [3, 1, 2]);
        assert_eq!(ids(&target(&[3, 1, 2], &[2, 3]).ready), [3, 2]);
        assert_eq!(ids(&target(&[3, 1, 2], &[4]).ready), [3, 1, 2]);
        assert_eq!(ids(&target(&[3, 1, 2], &[2, 3]).plan), [3, 1, 2]);
    }
}
