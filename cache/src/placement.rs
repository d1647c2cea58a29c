//! Placement by branch: chooses the node for the new blocks of a chain.
//!
//! A prompt is useful only without a gap, so a chain continues on the node that holds its parent. It starts a new *branch* at its
//! root, behind a parent that several chains share, or when that node is written to far more than the others. The node of a new
//! branch gets a copy of the blocks before it, the *head*.
//!
//! Nodes are compared by *turnover*: the bytes offered to a node, in units of its capacity. This is the virtual time of fair
//! queueing. Nodes with equal turnover evict blocks of about equal age, as one large cache would. Unlike the score of the next
//! victim it means the same under every policy, and it changes as soon as a branch is placed.

use crate::PLACEMENT_RUN_BLOCKS;
use crate::key::begins_run;

/// A block with this many cached children is shared, as the end of a system prompt is. Conversations fork too, when a response is
/// regenerated, but rarely this often, and their heads are long.
pub const SHARED_CHILDREN_MIN: u32 = 4;

/// How far a node's turnover (bytes offered, divided by capacity) may lag behind another's. After one turnover a node has replaced all its
/// blocks, so catching up further would only overload it.
pub const LAG_MAX: f64 = 1.0;

// Placement costs, in turnovers.
/// The placement cost of evicting at all while another node has free capacity.
const FULL: f64 = 0.25;
/// Cost of placing new blocks away from the full node that holds their parent, if the parent is not shared.
const MOVE: f64 = 0.5;
/// Cost factor for copying a head into free memory.
const COPY: f64 = 2.0;
/// Cost factor for copying a head to a full node. The copy displaces other blocks for as long as it has branches, which is several
/// turnovers for a hot one.
const COPY_FULL: f64 = 8.0;
/// Cost of avoiding the node that had the blocks before. Only its policy remembers their uses, which is worth two points of hit rate.
const FORGET: f64 = 0.25;

/// How near a node is to the writer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Affinity {
    /// The node is on another machine than the writer, so the blocks would cross the network.
    #[default]
    None,
    /// The node is on the writer's machine.
    Machine,
    /// The node has already received the blocks. More imbalance is tolerated, so that the choice that sent them there is rarely overruled.
    Node,
}

/// A node that could take the new blocks.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Candidate {
    /// The node's turnover: the bytes offered to it so far, divided by its capacity.
    pub turnover: f64,
    /// Whether the node would have to evict to take the blocks.
    pub is_full: bool,
    /// How near the node is to the writer.
    pub affinity: Affinity,
    /// Whether the node holds the last cached block of the chain.
    pub holds_parent: bool,
    /// Bytes of the chain's head (its shared prefix) that the node lacks, divided by its capacity.
    pub head_share: f64,
    /// Whether the same blocks were placed on this node last time.
    pub had_them: bool,
}

impl Candidate {
    fn cost(&self, move_cost: f64) -> f64 {
        // With free memory, nearness outweighs any lag. A full node on the writer's machine only wins near ties, and one that has
        // received the blocks also beats the node that had them before.
        let discount = match (self.affinity, self.is_full) {
            (Affinity::None, _) => 0.0,
            (_, false) => 2.0 * LAG_MAX,
            (Affinity::Machine, true) => 1.0 / 32.0,
            (Affinity::Node, true) => FORGET + 1.0 / 8.0,
        };
        let (full, copy) = if self.is_full {
            (FULL, COPY_FULL)
        } else {
            (0.0, COPY)
        };
        let moved = if self.holds_parent {
            0.0
        } else {
            move_cost + copy * self.head_share
        };
        let known = if self.had_them { FORGET } else { 0.0 };
        self.turnover + full + moved - discount - known
    }
}

/// Sorts nodes by how well they suit the new blocks, the best first. Equal ones keep their order.
pub fn rank<N>(candidates: &mut [(N, Candidate)], is_parent_shared: bool) {
    let holders = candidates.iter().filter(|(_, it)| it.holds_parent);
    let move_cost = match holders.map(|(_, it)| it.is_full).min() {
        // More than any discount and lag: an unshared chain stays while its node has free memory.
        Some(false) if !is_parent_shared => 8.0 * LAG_MAX,
        Some(true) if !is_parent_shared => MOVE,
        _ => 0.0,
    };
    candidates.sort_by(|(_, a), (_, b)| a.cost(move_cost).total_cmp(&b.cost(move_cost)));
}

/// Returns the range of depths that go to the same node as the block at `depth`, for nodes that hold `capacity_blocks`. A chain
/// that would take more than four fifths of a node spans several, and is cut where runs begin.
#[must_use]
pub fn span(depth: usize, capacity_blocks: usize) -> std::ops::Range<usize> {
    // Whole runs, or two cuts could be nearly a run further apart.
    let length = match capacity_blocks / 5 * 4 {
        short @ ..PLACEMENT_RUN_BLOCKS => short.max(1),
        long => long - long % PLACEMENT_RUN_BLOCKS,
    };
    let cut = |part: usize| {
        let mut depths = (0..=part.saturating_mul(length)).rev();
        depths.find(|depth| begins_run(*depth)).unwrap_or(0)
    };
    let part = (depth / length..).find(|part| cut(part + 1) > depth);
    part.map_or(0..usize::MAX, |part| cut(part)..cut(part + 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(turnover: f64, is_full: bool) -> Candidate {
        Candidate {
            turnover,
            is_full,
            ..Candidate::default()
        }
    }

    fn best(first: Candidate, second: Candidate, is_shared: bool) -> char {
        let mut nodes = [('a', first), ('b', second)];
        rank(&mut nodes, is_shared);
        nodes[0].0
    }

    #[test]
    fn a_branch_stays_near_its_writer_until_that_node_is_fuller_than_others() {
        let near = |turnover, is_full| Candidate {
            affinity: Affinity::Machine,
            ..node(turnover, is_full)
        };
        assert_eq!(best(near(0.9, false), node(0.0, false), false), 'a');
        assert_eq!(best(near(1.0, true), node(0.9, false), false), 'b');
        assert_eq!(best(near(3.01, true), node(3.0, true), false), 'a');
        assert_eq!(best(near(3.1, true), node(3.0, true), false), 'b');
        assert_eq!(best(near(0.2, false), near(0.1, false), false), 'b');
    }

    #[test]
    fn a_chain_leaves_its_node_only_behind_a_shared_parent_or_under_overload() {
        let holder = |turnover, is_full| Candidate {
            holds_parent: true,
            ..node(turnover, is_full)
        };
        let other = |head_share| Candidate {
            head_share,
            ..node(3.0, true)
        };
        assert_eq!(best(holder(0.9, false), node(0.0, false), false), 'a');
        assert_eq!(best(holder(3.3, true), other(0.01), false), 'a');
        assert_eq!(best(holder(3.7, true), other(0.01), false), 'b');
        assert_eq!(best(holder(3.1, true), other(0.01), true), 'b');
        assert_eq!(best(holder(3.1, true), other(0.2), true), 'a');
    }

    #[test]
    fn evicted_blocks_return_to_their_node_unless_it_is_far_ahead() {
        let former = |turnover| Candidate {
            had_them: true,
            ..node(turnover, true)
        };
        assert_eq!(best(node(3.0, true), former(3.2), true), 'b');
        assert_eq!(best(node(3.0, true), former(3.3), true), 'a');
    }

    #[test]
    fn spans_tile_a_chain_and_begin_with_runs() {
        for capacity in [0, 4, 7, 30, 100, 1_000] {
            let mut last = span(0, capacity);
            assert_eq!(last.start, 0);
            for depth in 1..3_000 {
                let next = span(depth, capacity);
                assert!(next.contains(&depth) && begins_run(next.start));
                assert!(next == last || next.start == last.end, "{depth} {capacity}");
                assert!(next.len() <= capacity.max(16));
                last = next;
            }
        }
    }
}
