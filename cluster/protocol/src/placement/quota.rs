//! Computes how many slots each node should own and follow: its share of the capacity by the largest remainder method, within
//! bounds.
//!
//! # Why the follower quotas can be met exactly
//! Assume at least as many zones as copies, k, and that every node takes its full share. A plan is then a flow: from each node to
//! its zone's position in a slot (at most 1), and from there to the slot (at most 1, and 0 in the owner's zone), which takes k
//! − 1. By Hall's condition, the flow exists if no set of nodes has to follow more than the slots can offer it. A set that spans
//! j < k zones is offered j − 1 positions by each slot that these zones own and j by every other slot, and no zone's quota
//! exceeds one copy of each slot, including the slots that it owns. For j ≥ k, the slots offer all their positions.

use std::cmp::Reverse;

use ultrakv_base::DebugUnwrap as _;

use super::Quota;
use super::draft::{Draft, Row};

/// One recipient's weight and bounds in an apportionment.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Claim {
    /// The recipient's weight in the apportionment of slots, relative to the other recipients.
    pub(super) weight: u128,
    /// The fewest slots that the recipient may be apportioned.
    pub(super) min: u32,
    /// The most slots that the recipient may be apportioned.
    pub(super) max: u32,
    /// The recipient's current number of slots, which breaks ties between equal remainders.
    pub(super) held: u32,
}

/// Computes the slot quotas of a plan under construction, indexed by node.
pub(super) fn of(draft: &Draft) -> Vec<Quota> {
    let mut held = vec![Quota::default(); draft.draft_nodes.len()];
    for Row {
        previous: had,
        previous_owner: had_owner,
        ..
    } in &draft.rows
    {
        for at in had {
            if let Some(held) = held.get_mut(*at) {
                let is_owner = *had_owner == Some(*at);
                held.owned += u32::from(is_owner);
                held.following += u32::from(!is_owner);
            }
        }
    }
    for_counts(draft, count(draft.rows.len()), &held)
}

/// Computes the quotas for `slots` slots, given each node's current counts.
pub(super) fn for_counts(draft: &Draft, slots: u32, held: &[Quota]) -> Vec<Quota> {
    let nodes = draft.draft_nodes.len();
    let owned: Vec<u32> = held.iter().map(|held| held.owned).collect();
    let held: Vec<u32> = held
        .iter()
        .map(|held| held.owned + held.following)
        .collect();
    let claims = |held: &[u32], min: &[u32]| -> Vec<Claim> {
        let draft_nodes = draft.draft_nodes.iter().zip(held.iter().zip(min));
        draft_nodes
            .map(|(draft_node, (held, min))| Claim {
                weight: draft_node.weight.into(),
                min: *min,
                max: if draft_node.may_gain { slots } else { *held },
                held: *held,
            })
            .collect()
    };
    let owned = apportion(slots, &claims(&owned, &vec![0; nodes]));
    let copies = copies(draft, slots, &claims(&held, &owned));
    let quotas = owned.into_iter().zip(copies);
    quotas
        .map(|(owned, copies)| Quota {
            owned,
            following: copies.saturating_sub(owned),
        })
        .collect()
}

/// Computes how many copies each node should hold: first per zone, then per node within each zone.
fn copies(draft: &Draft, slots: u32, nodes: &[Claim]) -> Vec<u32> {
    let wanted = count(draft.zones_wanted());
    let copies = count(draft.copies);
    // A slot spans as many zones as possible, and its remaining copies may all be in any one of them.
    let max = slots * (copies + 1 - wanted);
    let floor = if wanted < copies { slots } else { 0 };
    let mut zones = vec![Claim::default(); draft.zones];
    for (draft_node, node) in draft.draft_nodes.iter().zip(nodes) {
        if let Some(zone) = zones.get_mut(draft_node.zone) {
            zone.weight += node.weight;
            zone.min += node.min;
            zone.max = zone.max.saturating_add(node.max);
            zone.held += node.held;
        }
    }
    for zone in &mut zones {
        zone.max = zone.max.min(max);
        zone.min = zone.min.max(floor.min(zone.max));
    }
    let capacity = zones.iter().map(|zone| u64::from(zone.max)).sum::<u64>();
    let total =
        u32::try_from(capacity.min(u64::from(slots) * u64::from(copies))).debug_unwrap_or(u32::MAX);
    let mut quotas = vec![0; nodes.len()];
    for (zone, total) in apportion(total, &zones).into_iter().enumerate() {
        let members = draft.draft_nodes.iter().zip(nodes).enumerate();
        let members = members.filter(|(_, (draft_node, _))| draft_node.zone == zone);
        let (indexes, claims): (Vec<usize>, Vec<Claim>) =
            members.map(|(at, (_, node))| (at, *node)).unzip();
        for (at, part) in indexes.into_iter().zip(apportion(total, &claims)) {
            if let Some(quota) = quotas.get_mut(at) {
                *quota = part;
            }
        }
    }
    quotas
}

fn count(length: usize) -> u32 {
    u32::try_from(length).debug_unwrap_or(u32::MAX)
}

/// Divides `total` by weight with the largest remainder method, keeping each part within its bounds. The bounds must allow the
/// total. If all weights are zero, they count as equal.
///
/// Claims whose proportional part is out of bounds are fixed at their bound, starting with the side (under or over) that has the
/// larger total violation, until all others can get their proportional part of the rest.
pub(super) fn apportion(total: u32, claims: &[Claim]) -> Vec<u32> {
    let mut fixed: Vec<Option<u32>> = vec![None; claims.len()];
    let (mut rest, mut weights);
    loop {
        let taken = fixed.iter().flatten().map(|part| u128::from(*part)).sum();
        rest = u128::from(total).saturating_sub(taken);
        let free = claims.iter().zip(&fixed).filter(|(_, part)| part.is_none());
        weights = free.map(|(claim, _)| claim.weight).sum::<u128>();
        if weights == 0 {
            break;
        }
        // Compared without division: a part is rest × weight ÷ weights.
        let mut under = 0_u128;
        let mut over = 0_u128;
        for (claim, _) in claims.iter().zip(&fixed).filter(|(_, p)| p.is_none()) {
            let part = rest * claim.weight;
            under += (u128::from(claim.min) * weights).saturating_sub(part);
            over += part.saturating_sub(u128::from(claim.max) * weights);
        }
        if under == 0 && over == 0 {
            break;
        }
        for (claim, fixed_part) in claims.iter().zip(&mut fixed).filter(|(_, p)| p.is_none()) {
            let part = rest * claim.weight;
            if under >= over && part < u128::from(claim.min) * weights {
                *fixed_part = Some(claim.min);
            } else if under < over && part > u128::from(claim.max) * weights {
                *fixed_part = Some(claim.max);
            }
        }
    }
    if weights == 0 {
        return evenly(rest, claims, fixed);
    }
    by_remainder(rest, weights, claims, &fixed)
}

/// Divides the rest equally among the claims with zero weight.
fn evenly(rest: u128, claims: &[Claim], fixed: Vec<Option<u32>>) -> Vec<u32> {
    if rest == 0 || fixed.iter().all(Option::is_some) {
        return fixed.into_iter().map(Option::unwrap_or_default).collect();
    }
    let free = claims.iter().zip(&fixed).filter(|(_, part)| part.is_none());
    let free: Vec<Claim> = free
        .map(|(claim, _)| Claim {
            weight: 1,
            ..*claim
        })
        .collect();
    let rest = u32::try_from(rest).debug_unwrap_or(u32::MAX);
    let mut parts = apportion(rest, &free).into_iter();
    let filled = fixed
        .into_iter()
        .map(|part| part.or_else(|| parts.next()).debug_unwrap_or(0));
    filled.collect()
}

fn by_remainder(rest: u128, weights: u128, claims: &[Claim], fixed: &[Option<u32>]) -> Vec<u32> {
    let whole =
        |claim: &Claim| u32::try_from(rest * claim.weight / weights).debug_unwrap_or(u32::MAX);
    let mut parts: Vec<u32> = claims
        .iter()
        .zip(fixed)
        .map(|(claim, part)| part.unwrap_or_else(|| whole(claim)))
        .collect();
    let free = claims.iter().zip(fixed).enumerate();
    let free = free.filter(|(_, (_, part))| part.is_none());
    // On equal remainders, prefer a claim that already holds the extra unit, so that rounding moves nothing.
    let mut order: Vec<_> = free
        .map(|(at, (claim, _))| {
            let remainder = rest * claim.weight % weights;
            (Reverse(remainder), claim.held <= whole(claim), at)
        })
        .collect();
    order.sort_unstable();
    let given: u128 = order
        .iter()
        .filter_map(|(.., at)| parts.get(*at))
        .map(|part| u128::from(*part))
        .sum();
    let more = usize::try_from(rest.saturating_sub(given)).debug_unwrap_or(usize::MAX);
    for (.., at) in order.into_iter().take(more) {
        if let Some(part) = parts.get_mut(at) {
            *part += 1;
        }
    }
    parts
}
