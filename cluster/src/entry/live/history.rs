//! Records the clients' operations, and checks that they are linearizable for each key.
//!
//! Versions give the order of writes, so no search is needed. An operation that ended before another began must not show a later
//! version than it, and no two writes may have the same version.

use std::collections::{BTreeMap, BTreeSet};

/// An operation on a key, with its result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Done {
    /// A write of `value` was acknowledged with `version`. `over` is the version that it required, if it was conditional.
    Wrote {
        value: u64,
        version: u64,
        over: Option<u64>,
    },
    /// A write of this value may have taken effect, then or later.
    InDoubt { value: u64, over: Option<u64> },
    /// A read saw this version, and this value unless only the version was reported. Zero means absent.
    Saw { value: Option<u64>, version: u64 },
}

/// One client operation. `began` and `ended` are ticks of a logical clock.
#[derive(Clone, Copy, Debug)]
pub(super) struct Operation {
    pub(super) key: usize,
    pub(super) began: u64,
    pub(super) ended: u64,
    pub(super) done: Done,
}

/// Checks that every key behaved like a single register, and describes the violation if not.
pub(super) fn check(operations: &[Operation]) -> Result<(), String> {
    let mut keys: BTreeMap<usize, Vec<Operation>> = BTreeMap::new();
    for operation in operations {
        keys.entry(operation.key).or_default().push(*operation);
    }
    keys.into_values()
        .try_for_each(|operations| check_key(&operations))
}

const fn version_of(done: &Done) -> Option<u64> {
    match done {
        Done::Wrote { version, .. } | Done::Saw { version, .. } => Some(*version),
        Done::InDoubt { .. } => None,
    }
}

fn check_key(operations: &[Operation]) -> Result<(), String> {
    // Every version that any client saw, even if only in a refusal.
    let all: BTreeSet<u64> = operations
        .iter()
        .filter_map(|operation| version_of(&operation.done))
        .collect();
    // The version of each value, as far as any client saw it.
    let mut versions: BTreeMap<u64, u64> = BTreeMap::new();
    let mut values: BTreeMap<u64, u64> = BTreeMap::new();
    for operation in operations {
        let (value, version) = match operation.done {
            Done::Wrote { value, version, .. } => (value, version),
            Done::Saw {
                value: Some(value),
                version,
            } if version > 0 => (value, version),
            _ => continue,
        };
        let same = *versions.entry(value).or_insert(version) == version
            && *values.entry(version).or_insert(value) == value;
        if !same {
            return Err(format!(
                "two versions of a value, or values of a version: {operation:?}"
            ));
        }
    }
    // Every operation that took effect, with its version and whether it was a write.
    let mut effects: Vec<Effect> = Vec::new();
    for operation in operations {
        match operation.done {
            Done::Wrote { version, over, .. } => effects.push((version, true, over, *operation)),
            Done::Saw { version, .. } => effects.push((version, false, None, *operation)),
            Done::InDoubt { value, over } => {
                if let Some(version) = versions.get(&value) {
                    let operation = Operation {
                        ended: u64::MAX,
                        ..*operation
                    };
                    effects.push((*version, true, over, operation));
                }
            }
        }
    }
    for (version, is_write, over, operation) in &effects {
        if *is_write {
            let before = all.range(..version).next_back().copied().unwrap_or(0);
            if over.is_some_and(|over| over != before) {
                return Err(format!("{operation:?} was not over {before}"));
            }
            let mut writes = effects
                .iter()
                .filter(|other| other.1 && other.0 == *version);
            if writes.by_ref().count() > 1 {
                return Err(format!("{operation:?} shares its version"));
            }
        }
    }
    check_real_time_order(effects)
}

/// An operation that took effect: its version, whether it was a write, the version that it required, and the operation.
type Effect = (u64, bool, Option<u64>, Operation);

/// Checks real-time order: no operation is ordered before one that ended before it began.
fn check_real_time_order(mut effects: Vec<Effect>) -> Result<(), String> {
    effects.sort_by_key(|(.., operation)| operation.began);
    let mut by_end: Vec<(u64, u64)> = effects
        .iter()
        .map(|(version, .., operation)| (operation.ended, *version))
        .collect();
    by_end.sort_unstable();
    let (mut ended, mut highest) = (by_end.into_iter().peekable(), None::<u64>);
    for (version, is_write, _, operation) in &effects {
        while let Some((_, seen)) = ended.next_if(|(end, _)| *end < operation.began) {
            highest = highest.max(Some(seen));
        }
        let is_behind = highest.is_some_and(|highest| {
            if *is_write {
                *version <= highest
            } else {
                *version < highest
            }
        });
        if is_behind {
            return Err(format!("{operation:?} came after version {highest:?}"));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn operations(list: &[(u64, u64, Done)]) -> Vec<Operation> {
        let operation = |(began, ended, done): &(u64, u64, Done)| Operation {
            key: 0,
            began: *began,
            ended: *ended,
            done: *done,
        };
        list.iter().map(operation).collect()
    }

    #[test]
    fn linearizable_histories_pass_and_others_fail() {
        let wrote = |value, version| Done::Wrote {
            value,
            version,
            over: None,
        };
        let over = |value, version, over| Done::Wrote {
            value,
            version,
            over: Some(over),
        };
        let saw = |value, version| Done::Saw {
            value: Some(value),
            version,
        };
        let doubt = |value| Done::InDoubt { value, over: None };
        let good: [&[(u64, u64, Done)]; 6] = [
            &[
                (1, 2, wrote(1, 5)),
                (3, 4, saw(1, 5)),
                (5, 6, over(2, 7, 5)),
                (7, 8, saw(2, 7)),
            ],
            &[(1, 9, wrote(1, 5)), (2, 3, saw(0, 0)), (4, 5, saw(1, 5))],
            &[(1, 2, doubt(1)), (3, 4, saw(0, 0)), (5, 6, saw(1, 4))],
            &[(1, 2, doubt(1)), (3, 4, wrote(2, 9))],
            &[
                (1, 8, wrote(1, 5)),
                (2, 9, wrote(2, 6)),
                (10, 11, saw(2, 6)),
            ],
            // A write in doubt, seen only by a client whose condition it made fail.
            &[
                (1, 2, wrote(1, 5)),
                (3, 4, doubt(2)),
                (
                    5,
                    6,
                    Done::Saw {
                        value: None,
                        version: 6,
                    },
                ),
                (7, 8, over(3, 7, 6)),
            ],
        ];
        for history in good {
            assert_eq!(check(&operations(history)), Ok(()), "{history:?}");
        }
        let bad: [&[(u64, u64, Done)]; 7] = [
            // A lost write.
            &[(1, 2, wrote(1, 5)), (3, 4, saw(0, 0))],
            // A stale read.
            &[(1, 2, wrote(1, 5)), (3, 4, wrote(2, 6)), (5, 6, saw(1, 5))],
            // A value that appears and disappears again.
            &[(1, 9, wrote(1, 5)), (2, 3, saw(1, 5)), (4, 5, saw(0, 0))],
            // A version twice.
            &[(1, 2, wrote(1, 5)), (3, 4, wrote(2, 5))],
            // A condition that did not hold.
            &[
                (1, 2, wrote(1, 5)),
                (1, 4, wrote(2, 6)),
                (1, 6, over(3, 7, 5)),
            ],
            // A write that is ordered before it began.
            &[(1, 2, saw(1, 5)), (3, 4, wrote(2, 4))],
            // A write that was applied twice.
            &[(1, 2, doubt(1)), (3, 4, saw(1, 4)), (5, 6, saw(1, 6))],
        ];
        for history in bad {
            assert!(check(&operations(history)).is_err(), "{history:?}");
        }
    }
}
