//! Failure detector for task runners, and timer for deferred tasks. It uses only the local clock, which is passed in as an
//! argument.
//!
//! An incarnation is considered dead when its heartbeat is unchanged for [`LOOKS_MAX`] polls, each at least one period after the
//! last. Only polls that could read the board count: while it is unreadable, no runner can update its heartbeat either.
//!
//! Each node times a task's pause from when it first sees the task deferred. A node that has just started therefore waits the
//! full pause again. This is harmless, because the other nodes, including the one that deferred the task, keep counting.

use std::collections::BTreeMap;

use ultrakv_actors::clock::Now;
use ultrakv_cluster::Incarnation;

use super::board::{Heartbeat, Row};
use super::id::TaskId;

/// So many looks without a sign, and a life is taken for gone. With a look every two seconds a task is taken up 10 to 14 seconds after
/// its node died; a node that only stumbled for less keeps it.
pub(crate) const LOOKS_MAX: u32 = 5;

/// The last observation of an incarnation's heartbeat.
#[derive(Clone, Copy, Debug)]
struct Observation {
    beat: Heartbeat,
    /// When it was last looked for.
    at: Now,
    /// Looks since it last beat.
    silent: u32,
}

/// One node's view of the others that run tasks of a service, and of the tasks that wait.
#[derive(Debug)]
pub(crate) struct Watch {
    period_ms: u64,
    seen: Vec<Observation>,
    /// Since when tasks wait, by their names and the attempts that gave them up.
    waits: BTreeMap<(TaskId, u32), Now>,
}

impl Watch {
    /// A view that has seen nobody; looks closer together than a period count as one.
    pub(crate) const fn new(period_ms: u64) -> Self {
        Self {
            period_ms,
            seen: Vec::new(),
            waits: BTreeMap::new(),
        }
    }

    /// Notes the beats as they stand now. Lives without a beat are forgotten.
    pub(crate) fn look(&mut self, now: Now, beats: &[Heartbeat]) {
        let before = std::mem::take(&mut self.seen);
        self.seen = beats
            .iter()
            .map(|beat| {
                let known = before.iter().find(|seen| seen.beat == *beat);
                match known {
                    Some(seen) if now.since_ms(seen.at) < self.period_ms => *seen,
                    Some(seen) => Observation {
                        at: now,
                        silent: seen.silent.saturating_add(1),
                        ..*seen
                    },
                    None => Observation {
                        beat: *beat,
                        at: now,
                        silent: 0,
                    },
                }
            })
            .collect();
    }

    /// Notes which tasks wait; those that somebody runs, or that are over, are forgotten.
    pub(crate) fn note(&mut self, now: Now, rows: &[Row]) {
        let before = std::mem::take(&mut self.waits);
        let waiting = rows.iter().filter(|row| row.claim.is_none());
        let waiting = waiting.map(|row| {
            let wait = (row.id, row.attempt);
            (wait, before.get(&wait).copied().unwrap_or(now))
        });
        self.waits = waiting.collect();
    }

    /// When a task's turn came; nothing while it rests. One whose runner is gone has waited long enough.
    pub(crate) fn turn(&self, now: Now, row: &Row) -> Option<Now> {
        let since = self.waits.get(&(row.id, row.attempt));
        let turn = since.map_or(Now(0), |since| since.add_ms(row.pause_ms));
        (turn <= now).then_some(turn)
    }

    /// Whether a life is taken for gone.
    pub(crate) fn is_gone(&self, life: Incarnation) -> bool {
        let seen = self.seen.iter().find(|seen| seen.beat.life == life);
        seen.is_some_and(|seen| seen.silent >= LOOKS_MAX)
    }
}
