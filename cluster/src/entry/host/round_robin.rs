//! Round-robin selection of slots, for when a set has more than one step can handle. Every slot is reached, and none blocks
//! another.

use std::collections::BTreeSet;
use std::ops::Bound;

use ultrakv_base::DebugUnwrap as _;
use ultrakv_wire::NodeId;

/// Returns the slot after which a node starts its round-robin.
pub(super) fn first_step(me: NodeId) -> u16 {
    let spread = me.to_u128() % u128::from(ultrakv_cache::SLOT_COUNT);
    u16::try_from(spread).debug_unwrap_or(0)
}

/// Returns up to `count` slots of a set, starting after where the last call stopped and wrapping around.
pub(super) fn next_slots(set: &BTreeSet<u16>, stopped: &mut Option<u16>, count: usize) -> Vec<u16> {
    let from = stopped.map_or(Bound::Unbounded, Bound::Excluded);
    let after = set.range((from, Bound::Unbounded));
    let before = set.iter().take_while(|slot| Some(**slot) <= *stopped);
    let selected: Vec<u16> = after.chain(before).take(count).copied().collect();
    // An empty selection leaves the position unchanged.
    *stopped = selected.last().copied().or(*stopped);
    selected
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selection_wraps_around_and_skips_no_slot() {
        let set = BTreeSet::from([1, 4, 9, 12]);
        let mut stopped = None;
        assert_eq!(next_slots(&set, &mut stopped, 3), [1, 4, 9]);
        assert_eq!(next_slots(&set, &mut stopped, 3), [12, 1, 4]);
        assert_eq!(next_slots(&set, &mut stopped, 9), [9, 12, 1, 4]);
        assert_eq!(
            next_slots(&BTreeSet::new(), &mut stopped, 3),
            Vec::<u16>::new()
        );
        assert_eq!(next_slots(&set, &mut stopped, 0), Vec::<u16>::new());
        assert_eq!(next_slots(&set, &mut stopped, 1), [9]);
    }
}
