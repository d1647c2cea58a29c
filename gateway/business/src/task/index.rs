//! The task index: a service's queued and running tasks and their runners, in one small value that all nodes update by compare-and-set.
//!
//! A runner holds a claim on the row of each task that it runs. An incarnation with claims increments its heartbeat counter at
//! every poll. A node that sees a heartbeat stall (see [`super::watch`]) may take over its rows. Nodes therefore never compare
//! clocks, and a claim needs no write of its own. A deferred task has no claim: it waits in the index, ordered by the end of its
//! pause, and does not count against runnable tasks. This module does no I/O and reads no clock.
//!
//! # Invariants
//! 1. A row has at most one claim, and each new claim has a higher attempt number, which exposes late writes by earlier attempts.
//! 2. There are at most [`OPEN_MAX`] rows. Beyond that, a new task is rejected or joins the bounded overflow queue.
//! 3. Only incarnations with claims have heartbeats.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use ultrakv_actors::clock::Now;
use ultrakv_cluster::Incarnation;

use super::id::TaskId;

/// The maximum number of queued or running tasks of a service. A row takes about 250 bytes, so a full index is a tenth of the
/// maximum entry size.
pub(crate) const OPEN_MAX: usize = 256;

/// The index row of a queued or running task.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Row {
    pub(crate) id: TaskId,
    /// The task's kind of work, such as `document` or `export`.
    pub(crate) kind: String,
    /// The business area that the task is for; may be empty.
    pub(crate) area: String,
    /// The task's priority: 1 goes first, 5 last.
    pub(crate) priority: u8,
    /// Whether the task is paused, so that no runner may start it.
    pub(crate) is_paused: bool,
    /// The incarnation of the task runner that has claimed the task.
    pub(crate) claim: Option<Incarnation>,
    /// The number of times that the task has been claimed.
    pub(crate) attempt: u32,
    /// How long the task is deferred, counted from the last release of its claim.
    #[serde(default)]
    pub(crate) pause_ms: u64,
}

/// The heartbeat counter of one incarnation of a task runner.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Heartbeat {
    #[serde(rename = "life")]
    pub(crate) incarnation: Incarnation,
    pub(crate) count: u64,
}

/// The open tasks of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TaskIndex {
    /// The claimable tasks, in creation order.
    rows: Vec<Row>,
    /// The overflow queue beyond [`OPEN_MAX`]; its first task is promoted when a row is removed.
    #[serde(default, skip_serializing_if = "VecDeque::is_empty")]
    further: VecDeque<Row>,
    beats: Vec<Heartbeat>,
    /// Whether starting tasks is suspended.
    is_halted: bool,
}

/// The error that a service's task index has no room for another task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct IndexFull;

impl TaskIndex {
    /// The rows of the tasks that a runner may claim, oldest first.
    pub(crate) fn rows(&self) -> &[Row] {
        &self.rows
    }

    /// Every open task, the oldest first.
    pub(crate) fn open(&self) -> impl Iterator<Item = &Row> {
        self.rows.iter().chain(&self.further)
    }

    /// The row of a task that can be claimed; `None` for an unknown task, or one that waits in the overflow queue.
    pub(crate) fn row(&self, id: TaskId) -> Option<&Row> {
        self.rows.iter().find(|row| row.id == id)
    }

    /// Returns the heartbeats of the task runners that have claimed tasks.
    pub(crate) fn beats(&self) -> &[Heartbeat] {
        &self.beats
    }

    /// Adds a task, unless it is already present. Up to `overflow_max` tasks may wait in the overflow queue.
    pub(crate) fn add(&mut self, row: Row, overflow_max: usize) -> Result<(), IndexFull> {
        if self.open().any(|known| known.id == row.id) {
            return Ok(());
        }
        if self.rows.len() < OPEN_MAX {
            self.rows.push(row);
        } else if self.further.len() < overflow_max {
            self.further.push_back(row);
        } else {
            return Err(IndexFull);
        }
        Ok(())
    }

    /// Removes a task, and returns whether it was present.
    pub(crate) fn remove(&mut self, id: TaskId) -> bool {
        let was_there = self.open().any(|row| row.id == id);
        self.rows.retain(|row| row.id != id);
        self.further.retain(|row| row.id != id);
        while self.rows.len() < OPEN_MAX
            && let Some(next) = self.further.pop_front()
        {
            self.rows.push(next);
        }
        self.forget_idle();
        was_there
    }

    /// Sets whether a task is paused, and returns whether it was present.
    pub(crate) fn set_paused(&mut self, id: TaskId, is_paused: bool) -> bool {
        let row = self.rows.iter_mut().find(|row| row.id == id);
        row.map(|row| row.is_paused = is_paused).is_some()
    }

    /// Suspends or resumes the starting of tasks; running tasks continue.
    pub(crate) const fn set_halted(&mut self, is_halted: bool) {
        self.is_halted = is_halted;
    }

    /// Whether starting tasks is suspended.
    pub(crate) const fn is_halted(&self) -> bool {
        self.is_halted
    }

    /// Increments the heartbeat of the task runner `me`, if it has claimed any task.
    pub(crate) fn beat(&mut self, me: Incarnation) {
        if let Some(beat) = self.beats.iter_mut().find(|beat| beat.incarnation == me) {
            beat.count += 1;
        }
    }

    /// Claims up to `capacity` tasks that are free or whose runner is gone, ordered by priority, then by ready time, then by age.
    /// `ready_at` returns when a row became ready, or `None` while it is deferred.
    pub(crate) fn claim(
        &mut self,
        me: Incarnation,
        capacity: usize,
        is_gone: impl Fn(Incarnation) -> bool,
        ready_at: impl Fn(&Row) -> Option<Now>,
    ) {
        let is_free = |row: &Row| match row.claim {
            None => true,
            // A node has only one incarnation at a time, so its earlier one is gone.
            Some(other) => other != me && (other.node == me.node || is_gone(other)),
        };
        let capacity = if self.is_halted { 0 } else { capacity };
        let mut free: Vec<(Now, &mut Row)> = self
            .rows
            .iter_mut()
            .filter(|row| !row.is_paused && is_free(row))
            .filter_map(|row| Some((ready_at(row)?, row)))
            .collect();
        free.sort_by_key(|(ready_at, row)| (row.priority, *ready_at));
        for (_, row) in free.into_iter().take(capacity) {
            row.claim = Some(me);
            row.attempt += 1;
            row.pause_ms = 0;
        }
        self.forget_idle();
        let has_claims = self.rows.iter().any(|row| row.claim == Some(me));
        if has_claims && !self.beats.iter().any(|beat| beat.incarnation == me) {
            self.beats.push(Heartbeat {
                incarnation: me,
                count: 0,
            });
        }
    }

    /// Releases the claim of the task runner `me` on the task `only`, or on all of its tasks.
    pub(crate) fn release(&mut self, me: Incarnation, only: Option<TaskId>) {
        for row in &mut self.rows {
            if row.claim == Some(me) && only.is_none_or(|id| id == row.id) {
                row.claim = None;
            }
        }
        self.forget_idle();
    }

    /// Releases a claim, and defers the task by `pause_ms`.
    pub(crate) fn defer(&mut self, me: Incarnation, id: TaskId, pause_ms: u64) {
        for row in &mut self.rows {
            if row.claim == Some(me) && row.id == id {
                row.claim = None;
                row.pause_ms = pause_ms;
            }
        }
        self.forget_idle();
    }

    /// Removes the heartbeats of task runners that have claimed no task.
    fn forget_idle(&mut self) {
        let rows = &self.rows;
        self.beats
            .retain(|beat| rows.iter().any(|row| row.claim == Some(beat.incarnation)));
    }
}

#[cfg(test)]
mod tests;
