//! Round-robin selection of slots, for when a set has more than one step can handle. Every slot is reached, and none blocks
//! another.

use std::collections::BTreeSet;
use std::ops::Bound;

use ultrakv_wire::NodeId;

/// The slot behind which a node begins to see to slots.
pub(super) fn first_step(me: NodeId) -> u16 {
    let spread = me.to_u128() % u128::from(ultrakv_cache::SLOT_COUNT);
    u16::try_from(spread).unwrap_or(0)
}

/// Some of a set, beginning behind where the last turn stopped, and at the front again after the end.
pub(super) fn some_after(set: &BTreeSet<u16>, stopped: &mut Option<u16>, count: usize) -> Vec<u16> {
    let from = stopped.map_or(Bound::Unbounded, Bound::Excluded);
    let behind = set.range((from, Bound::Unbounded));
    let before = set.iter().take_while(|slot| Some(**slot) <= *stopped);
    let some: Vec<u16> = behind.chain(before).take(count).copied().collect();
    // A turn without anybody changes nothing.
    *stopped = some.last().copied().or(*stopped);
    some
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn turns_go_round_and_leave_nobody_out() {
        let set = BTreeSet::from([1, 4, 9, 12]);
        let mut stopped = None;
        assert_eq!(some_after(&set, &mut stopped, 3), [1, 4, 9]);
        assert_eq!(some_after(&set, &mut stopped, 3), [12, 1, 4]);
        assert_eq!(some_after(&set, &mut stopped, 9), [9, 12, 1, 4]);
        assert_eq!(
            some_after(&BTreeSet::new(), &mut stopped, 3),
            Vec::<u16>::new()
        );
        assert_eq!(some_after(&set, &mut stopped, 0), Vec::<u16>::new());
        assert_eq!(some_after(&set, &mut stopped, 1), [9]);
    }
}
