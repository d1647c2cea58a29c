//! Assigns the slots' owners. Only slots above a node's quota move.

use std::cmp::Reverse;

use super::Quota;
use super::draft::{Draft, Row, Tally};

/// A slot that could go to a node that holds a copy of it.
struct Promotion {
    slot: usize,
    from: Option<usize>,
    to: usize,
}

/// The slots' owners while they are being adjusted to the quotas.
struct OwnerAssignment {
    /// Per node, the slots owned minus its quota.
    excess: Tally,
    /// The owner of each slot; `None` for a slot that has none yet.
    owners: Vec<Option<usize>>,
}

impl OwnerAssignment {
    fn lacks(&self, at: usize) -> bool {
        self.excess.get(at) < 0
    }

    /// Whether a slot may still be reassigned: it has no owner, or its owner is above its quota.
    fn may_move(&self, slot: usize, from: Option<usize>) -> bool {
        let owner = self.owners.get(slot).copied().flatten();
        owner == from && from.is_none_or(|from| self.excess.get(from) > 0)
    }

    fn give(&mut self, slot: usize, to: usize) {
        if let Some(owner) = self.owners.get_mut(slot) {
            if let Some(from) = owner.replace(to) {
                self.excess.add(from, -1);
            }
            self.excess.add(to, 1);
        }
    }
}

/// Gives every slot an owner, and keeps its previous copies as followers.
pub(super) fn assign(draft: &mut Draft, quotas: &[Quota]) {
    let mut assignment = OwnerAssignment {
        excess: Tally::new(draft.draft_nodes.len()),
        owners: draft.rows.iter().map(|row| row.previous_owner).collect(),
    };
    for (at, quota) in quotas.iter().enumerate() {
        assignment.excess.add(at, -i64::from(quota.owned));
    }
    for owner in draft.rows.iter().filter_map(|row| row.previous_owner) {
        assignment.excess.add(owner, 1);
    }
    promote(draft, &mut assignment);
    assign_rest(draft, &mut assignment);
    for (row, owner) in draft.rows.iter_mut().zip(assignment.owners) {
        let others = row.previous.iter().copied().filter(|at| Some(*at) != owner);
        row.next = owner.into_iter().chain(others).collect();
    }
}

/// First pass: assigns slots to nodes that already hold a copy, so that nothing is fetched and the slot is served again at once.
fn promote(draft: &Draft, assignment: &mut OwnerAssignment) {
    let mut promotions = Vec::new();
    for (slot, row) in draft.rows.iter().enumerate() {
        if !assignment.may_move(slot, row.previous_owner) {
            continue;
        }
        let holders = row.previous.iter().copied();
        let holders = holders.filter(|at| Some(*at) != row.previous_owner && assignment.lacks(*at));
        promotions.extend(holders.map(|to| Promotion {
            slot,
            from: row.previous_owner,
            to,
        }));
    }
    promotions.sort_by_cached_key(|Promotion { slot, from, to }| {
        let score = Reverse(draft.score(*slot, *to));
        (from.is_some(), score, *slot, *to)
    });
    for Promotion { slot, from, to } in promotions {
        if assignment.lacks(to) && assignment.may_move(slot, from) {
            assignment.give(slot, to);
        }
    }
}

/// Second pass: assigns the remaining slots to nodes below their quotas.
fn assign_rest(draft: &Draft, assignment: &mut OwnerAssignment) {
    let mut movable: Vec<(bool, u64, usize)> = Vec::new();
    for (slot, row) in draft.rows.iter().enumerate() {
        let owner = assignment.owners.get(slot).copied().flatten();
        // The slots with the lowest score for their owner move first.
        match owner {
            None => movable.push((false, draft.score(slot, usize::MAX), slot)),
            Some(owner)
                if row.previous_owner == Some(owner) && assignment.excess.get(owner) > 0 =>
            {
                movable.push((true, draft.score(slot, owner), slot));
            }
            Some(_) => {}
        }
    }
    movable.sort_unstable();
    let mut takers: Vec<usize> = assignment
        .excess
        .iter()
        .filter(|(_, excess)| *excess < 0)
        .map(|(at, _)| at)
        .collect();
    for (.., slot) in movable {
        let owner = assignment.owners.get(slot).copied().flatten();
        if !assignment.may_move(slot, owner) {
            continue;
        }
        let Some(row) = draft.rows.get(slot) else {
            continue;
        };
        let fits = |at: usize| (row.previous.contains(&at), zone_is_free(draft, row, at));
        let best = takers
            .iter()
            .copied()
            .max_by_key(|at| (fits(*at), draft.score(slot, *at)));
        let Some(to) = best else {
            return;
        };
        assignment.give(slot, to);
        if !assignment.lacks(to) {
            takers.retain(|at| *at != to);
        }
    }
}

/// Whether a new owner's zone displaces none of the slot's copies. A displaced copy must be fetched elsewhere.
fn zone_is_free(draft: &Draft, row: &Row, at: usize) -> bool {
    // A previous owner that stays as a follower makes one copy too many anyway.
    row.previous_owner.is_some()
        || !row
            .previous
            .iter()
            .any(|other| draft.zone(*other) == draft.zone(at))
}
