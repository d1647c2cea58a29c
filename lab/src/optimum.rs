//! The offline optimum: an upper bound for any policy, computed with knowledge of future requests.
//!
//! # Source
//! Belady, "A study of replacement algorithms for a virtual-storage computer", 1966, for blocks of equal size, with bypass. A
//! block's next use is never later than its descendants', so the block with the farthest next use is a leaf, and evicting only
//! leaves costs nothing.

use std::collections::BTreeSet;

use crate::trace::Trace;

/// The next-use position of a block that is never requested again.
const NEVER: usize = usize::MAX;

/// Returns the contiguous hits of the offline optimal eviction policy with a capacity of `capacity` blocks.
pub fn hits(trace: &Trace, capacity: usize) -> u64 {
    let next = next_uses(trace);
    // Ordered by next use, then depth: among blocks with the same next use, the deepest is evicted first.
    let mut kept: BTreeSet<(usize, usize, u32)> = BTreeSet::new();
    let mut positions: Vec<Option<(usize, usize)>> = vec![None; trace.unique_blocks()];
    let mut at = 0;
    let mut hits = 0;
    for request in &trace.requests {
        let mut is_contiguous = true;
        for (depth, block) in request.blocks.iter().enumerate() {
            let Some(slot) = usize::try_from(*block)
                .ok()
                .and_then(|block| positions.get_mut(block))
            else {
                continue;
            };
            match slot.take() {
                Some((next, depth)) => {
                    kept.remove(&(next, depth, *block));
                    hits += u64::from(is_contiguous);
                }
                None => is_contiguous = false,
            }
            let next = next.get(at).copied().unwrap_or(NEVER);
            at += 1;
            if next != NEVER {
                *slot = Some((next, depth));
                kept.insert((next, depth, *block));
            }
        }
        while kept.len() > capacity {
            if let Some((_, _, block)) = kept.pop_last()
                && let Some(slot) = usize::try_from(block)
                    .ok()
                    .and_then(|block| positions.get_mut(block))
            {
                *slot = None;
            }
        }
    }
    hits
}

/// Returns, for each block access of the trace in order, the index of the next request that uses the same block.
fn next_uses(trace: &Trace) -> Vec<usize> {
    let mut next = vec![NEVER; trace.touches()];
    let mut seen = vec![NEVER; trace.unique_blocks()];
    let mut at = next.len();
    for (number, request) in trace.requests.iter().enumerate().rev() {
        for block in request.blocks.iter().rev() {
            at -= 1;
            let seen = usize::try_from(*block)
                .ok()
                .and_then(|block| seen.get_mut(block));
            if let (Some(next), Some(seen)) = (next.get_mut(at), seen) {
                *next = std::mem::replace(seen, number);
            }
        }
    }
    next
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::trace::Request;

    #[test]
    fn keeps_what_is_used_soonest_and_stores_nothing_that_is_not_used_again() {
        let mut trace = Trace::new("test", 16);
        (0..4).for_each(|_| {
            trace.add_block();
        });
        let chains: [&[u32]; 5] = [&[0, 1], &[2], &[0, 1], &[2], &[3]];
        trace.requests = chains
            .iter()
            .map(|blocks| Request {
                at_ms: 0,
                blocks: blocks.to_vec(),
            })
            .collect();
        // With a capacity of two, blocks 0 and 1 stay because they are used next; block 2 is not stored.
        assert_eq!(hits(&trace, 2), 2);
        assert_eq!(hits(&trace, 3), 3);
        assert_eq!(hits(&trace, 1), 1);
    }
}
