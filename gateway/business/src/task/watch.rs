//! Failure detector for task runners, and timer for deferred tasks. It uses only the local clock, which is passed in as an
//! argument.
//!
//! An incarnation is considered dead when its heartbeat is unchanged for [`MISSED_POLLS_MAX`] polls, each at least one period after the
//! last. Only polls that could read the task index count: while it is unreadable, no runner can update its heartbeat either.
//!
//! Each node times a task's pause from when it first sees the task deferred. A node that has just started therefore waits the
//! full pause again. This is harmless, because the other nodes, including the one that deferred the task, keep counting.

use std::collections::BTreeMap;

use ultrakv_actors::clock::Now;
use ultrakv_cluster::Incarnation;

use super::id::TaskId;
use super::index::{Heartbeat, Row};

/// The number of polls without a heartbeat after which an incarnation is considered dead. With a poll every two seconds, a task is
/// taken over 10 to 14 seconds after its node died; a node that stalls for less keeps it.
pub(crate) const MISSED_POLLS_MAX: u32 = 5;

/// The last observation of a task runner's heartbeat.
#[derive(Clone, Copy, Debug)]
struct Observation {
    beat: Heartbeat,
    /// When the task runner's heartbeat was last checked.
    at: Now,
    /// Polls since the heartbeat last changed.
    silent: u32,
}

/// One node's view of the other nodes that run a service's tasks, and of the tasks that wait.
#[derive(Debug)]
pub(crate) struct Watch {
    period_ms: u64,
    seen: Vec<Observation>,
    /// When each waiting task was first seen, by task id and the attempt that released it.
    waits: BTreeMap<(TaskId, u32), Now>,
}

impl Watch {
    /// Creates a failure detector for task runners, without observations. Polls less than a period apart count as one.
    pub(crate) const fn new(period_ms: u64) -> Self {
        Self {
            period_ms,
            seen: Vec::new(),
            waits: BTreeMap::new(),
        }
    }

    /// Records the current heartbeats, and forgets incarnations that have none.
    pub(crate) fn observe_heartbeats(&mut self, now: Now, beats: &[Heartbeat]) {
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

    /// Records which tasks are waiting, and forgets those that are claimed or have ended.
    pub(crate) fn observe_waiting(&mut self, now: Now, rows: &[Row]) {
        let before = std::mem::take(&mut self.waits);
        let waiting = rows.iter().filter(|row| row.claim.is_none());
        let waiting = waiting.map(|row| {
            let wait = (row.id, row.attempt);
            (wait, before.get(&wait).copied().unwrap_or(now))
        });
        self.waits = waiting.collect();
    }

    /// Returns when a task became ready, or `None` while it is deferred. A task whose runner is gone is ready at once.
    pub(crate) fn ready_at(&self, now: Now, row: &Row) -> Option<Now> {
        let since = self.waits.get(&(row.id, row.attempt));
        let ready_at = since.map_or(Now(0), |since| since.add_ms(row.pause_ms));
        (ready_at <= now).then_some(ready_at)
    }

    /// Whether an incarnation of a task runner is considered dead.
    pub(crate) fn is_gone(&self, incarnation: Incarnation) -> bool {
        let seen = self
            .seen
            .iter()
            .find(|seen| seen.beat.incarnation == incarnation);
        seen.is_some_and(|seen| seen.silent >= MISSED_POLLS_MAX)
    }
}
