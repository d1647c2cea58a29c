//! The nodes for a slot's blocks, among the plan's targets and the block members.
//!
//! Block members are not in the plan, so that any number can come and go without a new one. Each node ranks them by weighted rendezvous
//! hashing (Schindelhauer and Schomaker, "Weighted Distributed Hash Tables"). The full members take part as one candidate, which stands
//! for the slot's targets. A member that comes or goes leaves the others in their order.

use ultrakv_wire::NodeId;
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::metadata::{COPIES_MAX, MemberRecord, MemberState, View};

enum Candidate<'a> {
    FullMembers,
    BlockMember(NodeId, &'a MemberRecord),
}

/// Returns the nodes for a slot's blocks, the best first. An unavailable node keeps its position, and does not shorten the list.
#[must_use]
pub fn block_targets(view: &View, slot: u16) -> Vec<NodeId> {
    let planned = view
        .slots()
        .get(slot)
        .map(|record| &*record.targets)
        .unwrap_or_default();
    let mut targets = Vec::new();
    let mut up_count = 0;
    for candidate in spread_over_zones(ranked(view, slot)) {
        match candidate {
            Candidate::FullMembers => targets.extend(planned),
            Candidate::BlockMember(node, record) => {
                targets.push(node);
                up_count += usize::from(record.state == MemberState::Up);
            }
        }
        if up_count == COPIES_MAX {
            break;
        }
    }
    targets
}

fn ranked(view: &View, slot: u16) -> impl Iterator<Item = Candidate<'_>> {
    let mut candidates = Vec::new();
    let mut full_bytes = 0_u64;
    for (node, record) in view.members().present() {
        let bytes = record.capacity.bytes_max;
        if record.capacity.is_blocks_only() {
            candidates.push((
                distance(node.to_u128(), slot, bytes),
                Candidate::BlockMember(node, record),
            ));
        } else {
            full_bytes = full_bytes.saturating_add(bytes);
        }
    }
    candidates.push((distance(0, slot, full_bytes), Candidate::FullMembers));
    candidates.sort_by(|(one, _), (other, _)| one.total_cmp(other));
    candidates.into_iter().map(|(_, candidate)| candidate)
}

/// An exponentially distributed number. The chance that it is the least of several is in proportion to `bytes`.
#[expect(clippy::as_conversions, reason = "a weight needs no exact digits")]
fn distance(id: u128, slot: u16, bytes: u64) -> f64 {
    let hash = xxh3_64_with_seed(&id.to_le_bytes(), slot.into());
    let uniform = hash as f64 / u64::MAX as f64;
    -uniform.ln() / bytes as f64
}

/// Moves the best block member of each further zone up behind the first candidate.
fn spread_over_zones<'a>(ranked: impl Iterator<Item = Candidate<'a>>) -> Vec<Candidate<'a>> {
    let mut seen_zones = vec![""];
    let mut front = Vec::new();
    let mut rest = Vec::new();
    for candidate in ranked {
        let zone = match candidate {
            Candidate::FullMembers => "",
            Candidate::BlockMember(_, record) => record.zone.as_str(),
        };
        if front.is_empty() || front.len() < COPIES_MAX && !seen_zones.contains(&zone) {
            seen_zones.push(zone);
            front.push(candidate);
        } else {
            rest.push(candidate);
        }
    }
    front.append(&mut rest);
    front
}
