//! Splits a plan into commands that each fit one log entry.

use std::collections::BTreeSet;

use ultrakv_base::DebugUnwrap as _;

use super::Targets;
use crate::metadata::{ENTRY_BYTES_MAX, SlotsStage};

/// Maximum payload bytes of one command. The rest of an entry is for its envelope and the command's own fields.
const STAGE_BYTES_MAX: usize = ENTRY_BYTES_MAX - 256;
/// Maximum nodes that a one-byte index can address.
const NARROW_NODES_MAX: usize = 255;
const NODE_BYTES: usize = 16;

/// Returns the commands that turn `present` into `next`, numbered from the current plan number so that each depends on the one
/// before. They cover the slots from the first to the last that differs, and there are none if no slot differs.
///
/// They may be proposed one by one or together. If another proposer stages in between, the remaining commands are stale, and the
/// next plan continues from the part that was staged.
#[must_use]
pub(crate) fn stages(plan: u64, present: &[Targets], next: &[Targets]) -> Vec<SlotsStage> {
    let differs = |at: &usize| present.get(*at) != next.get(*at);
    let first = (0..next.len()).find(differs);
    let last = (0..next.len()).rev().find(differs);
    let (Some(first), Some(last)) = (first, last) else {
        return Vec::new();
    };
    let mut rest = next.get(first..=last).debug_unwrap_or_default();
    let mut plan = plan;
    let mut slot = u16::try_from(first).debug_unwrap_or(u16::MAX);
    let mut stages = Vec::new();
    while !rest.is_empty() {
        // One list always fits: at most eight nodes and their numbers.
        let mut length = rest.len();
        while length > 1 && bytes(rest.get(..length).debug_unwrap_or_default()) > STAGE_BYTES_MAX {
            length = length.div_ceil(2);
        }
        let (part, after) = rest.split_at_checked(length).unwrap_or((rest, &[]));
        stages.push(SlotsStage::new(plan, slot, part));
        plan = plan.saturating_add(1);
        slot = slot.saturating_add(u16::try_from(length).debug_unwrap_or(u16::MAX));
        rest = after;
    }
    stages
}

/// How many bytes of nodes and numbers the targets of these slots take.
fn bytes(lists: &[Targets]) -> usize {
    let nodes: BTreeSet<_> = lists.iter().flat_map(|list| list.iter()).collect();
    let width = lists.iter().map(|list| list.len()).max().unwrap_or(0);
    let number_bytes = if nodes.len() <= NARROW_NODES_MAX {
        1
    } else {
        2
    };
    nodes.len() * NODE_BYTES + lists.len() * width * number_bytes
}
