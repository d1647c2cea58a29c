//! The search for a linearization of the calls on one key.
//!
//! It is complete, so a reported contradiction is real, and it limits the number of states that it visits.

use std::collections::{BTreeMap, BTreeSet};

use crate::history::{Call, Op, Outcome};

/// Represents all values that no response depends on, since they are interchangeable.
const UNSEEN_VALUE: u64 = u64::MAX;

/// The maximum number of states that the search for a linearization visits.
const STATES_MAX: usize = 1_000_000;

/// The result of the search for a linearization.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Verdict {
    Explained,
    Contradiction,
    Undecided,
}

/// A search state: a partial order of the calls, and the resulting value.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Progress {
    /// A bit for every call that is already placed in the linearization order.
    placed: Vec<u64>,
    value: Option<u64>,
    /// Whether the last call placed in the order has an unknown outcome, and nothing has depended on it yet.
    unseen: bool,
}

impl Progress {
    fn has(&self, at: usize) -> bool {
        self.placed
            .get(at / 64)
            .is_some_and(|word| word >> (at % 64) & 1 == 1)
    }

    fn linearize(&mut self, at: usize) {
        if let Some(word) = self.placed.get_mut(at / 64) {
            *word |= 1 << (at % 64);
        }
    }

    fn with(&self, at: usize, value: Option<u64>, unseen: bool) -> Self {
        let mut next = self.clone();
        next.linearize(at);
        next.value = value;
        next.unseen = unseen;
        next
    }
}

/// Searches for a linearization of `calls`, which must be sorted by invocation.
pub(super) fn search(calls: &[Call]) -> Verdict {
    let observed = observed(calls);
    let needs = needs(calls);
    let mut visited: BTreeSet<Progress> = BTreeSet::new();
    let mut open = vec![Progress {
        placed: vec![0; calls.len().div_ceil(64)],
        value: None,
        unseen: false,
    }];
    while let Some(mut progress) = open.pop() {
        settle(calls, &mut progress);
        if all_completed_are_placed(calls, &progress) {
            return Verdict::Explained;
        }
        if !visited.insert(progress.clone()) {
            continue;
        }
        if visited.len() > STATES_MAX {
            return Verdict::Undecided;
        }
        branch(calls, &observed, &needs, &progress, &mut open);
    }
    Verdict::Contradiction
}

/// Returns the values that a response can depend on.
fn observed(calls: &[Call]) -> BTreeSet<u64> {
    let seen = calls.iter().filter_map(|call| match call.outcome {
        Outcome::Value(value) => value,
        _ => None,
    });
    let expected = calls.iter().filter_map(|call| match call.op {
        Op::CompareAndSet { expected, .. } => expected,
        _ => None,
    });
    seen.chain(expected).collect()
}

/// Returns, for each value, the calls whose responses require it. A value is written once, so it never returns after it is replaced.
fn needs(calls: &[Call]) -> BTreeMap<u64, Vec<usize>> {
    let mut needs: BTreeMap<u64, Vec<usize>> = BTreeMap::new();
    for (at, call) in calls.iter().enumerate() {
        let needed = match (call.op, call.outcome) {
            (_, Outcome::Value(value)) => value,
            (Op::CompareAndSet { expected, .. }, Outcome::Done) => expected,
            _ => None,
        };
        if let Some(value) = needed {
            needs.entry(value).or_default().push(at);
        }
    }
    needs
}

fn all_completed_are_placed(calls: &[Call], progress: &Progress) -> bool {
    calls
        .iter()
        .enumerate()
        .all(|(at, call)| call.ended.is_none() || progress.has(at))
}

/// The calls that may come next: begun before any call that is not placed yet has ended.
fn candidates<'a>(
    calls: &'a [Call],
    progress: &'a Progress,
) -> impl Iterator<Item = (usize, &'a Call)> {
    let mut first_end = u64::MAX;
    calls
        .iter()
        .enumerate()
        .filter(|(at, _)| !progress.has(*at))
        .take_while(move |(_, call)| {
            let may = call.began < first_end;
            first_end = first_end.min(call.ended.unwrap_or(u64::MAX));
            may
        })
}

/// Places in the linearization order all calls that change nothing and fit the current value.
fn settle(calls: &[Call], progress: &mut Progress) {
    loop {
        let fitting: Vec<usize> = candidates(calls, progress)
            .filter(|(_, call)| match (call.op, call.outcome) {
                (_, Outcome::Value(value)) => value == progress.value,
                (Op::CompareAndSet { expected, .. }, Outcome::Conflict) => {
                    expected != progress.value
                }
                _ => false,
            })
            .map(|(at, _)| at)
            .collect();
        if fitting.is_empty() {
            return;
        }
        for at in fitting {
            progress.linearize(at);
        }
        progress.unseen = false;
    }
}

/// Returns the earliest-ending candidate among the completed writes that were never observed. Any order that begins with another of
/// them is equally valid with the two exchanged.
fn first_unseen(calls: &[Call], observed: &BTreeSet<u64>, progress: &Progress) -> Option<usize> {
    let unseen = candidates(calls, progress).filter_map(|(at, call)| match call.op {
        Op::Write(value) if !observed.contains(&value) => call.ended.map(|ended| (ended, at)),
        _ => None,
    });
    unseen.min().map(|(_, at)| at)
}

/// Pushes every state that is one mutating call further; those from completed calls end up on top of the stack.
fn branch(
    calls: &[Call],
    observed: &BTreeSet<u64>,
    needs: &BTreeMap<u64, Vec<usize>>,
    progress: &Progress,
    open: &mut Vec<Progress>,
) {
    let mut known = Vec::new();
    let needing = progress.value.and_then(|value| needs.get(&value));
    let needing = needing.into_iter().flatten().copied();
    let needing: Vec<usize> = needing.filter(|at| !progress.has(*at)).collect();
    let mut removal = false;
    let mut invisible = false;
    let first_unobserved = first_unseen(calls, observed, progress);
    for (at, call) in candidates(calls, progress) {
        // Calls that still need the value must come before it is replaced; the last of them may be the one that replaces it.
        if needing.iter().any(|needing| *needing != at) {
            continue;
        }
        let unknown = call.ended.is_none();
        let next = match (call.op, call.outcome) {
            (Op::CompareAndSet { expected, value }, Outcome::Done | Outcome::Unknown)
                if expected == progress.value =>
            {
                Some(value)
            }
            (Op::Write(value), Outcome::Done | Outcome::Unknown) if !progress.unseen => {
                let alike = !observed.contains(&value);
                let is_spare = if unknown {
                    alike && std::mem::replace(&mut invisible, true)
                } else {
                    alike && first_unobserved != Some(at)
                };
                if is_spare {
                    continue;
                }
                Some(if alike { UNSEEN_VALUE } else { value })
            }
            (Op::Delete, Outcome::Done) if !progress.unseen => None,
            (Op::Delete, Outcome::Unknown) if !progress.unseen && progress.value.is_some() => {
                if std::mem::replace(&mut removal, true) {
                    continue;
                }
                None
            }
            _ => continue,
        };
        let next = progress.with(at, next, unknown);
        if unknown {
            open.push(next);
        } else {
            known.push(next);
        }
    }
    open.extend(known.into_iter().rev());
}
