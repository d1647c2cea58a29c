//! The list of a service's latest ended tasks, and totals over all of them. No I/O.
//!
//! # Invariants
//! 1. The list holds about [`ENDED_MAX`] tasks at most, within a byte limit. The node that adds to it moves the oldest out.
//! 2. A task is counted once, however often its end is reported.

use std::collections::{BTreeMap, VecDeque};

use serde::{Deserialize, Serialize};

use super::id::TaskId;
use super::task_record::{Status, TaskRecord};

/// The maximum length of a service's list of ended tasks. A full list is one entry of about 60 KiB.
pub(crate) const ENDED_MAX: usize = 400;
/// The fewest rows that leave a full list at once, since each change rewrites it.
const LEAVING_MIN: usize = 16;
/// The most business areas that the task totals count separately; further ones count as `other`.
const AREAS_MAX: usize = 32;

/// One row of a service's list of ended tasks.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct EndedRow {
    pub(crate) id: TaskId,
    pub(crate) kind: String,
    pub(crate) area: String,
    pub(crate) status: Status,
    /// The task's size in the store, in bytes.
    pub(crate) bytes: u64,
}

/// Totals over a service's ended tasks, including those that have left the list.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Totals {
    /// Tasks that succeeded.
    pub completed: u64,
    /// Tasks that failed.
    pub failed: u64,
    /// Tasks that were cancelled.
    pub cancelled: u64,
    /// The total run time of the completed tasks, in milliseconds.
    pub busy_ms: u64,
    /// The total prompt tokens of the ended tasks.
    pub prompt_tokens: u64,
    /// The prompt tokens of the ended tasks that were found in the cache instead of computed.
    pub reused_tokens: u64,
    /// The number of ended tasks in each business area.
    pub areas: BTreeMap<String, u64>,
}

/// The ended tasks of a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Ended {
    /// The ended tasks that are still listed, oldest first.
    rows: VecDeque<EndedRow>,
    totals: Totals,
}

impl Ended {
    /// The ended tasks that are still listed, oldest first.
    pub(crate) const fn rows(&self) -> &VecDeque<EndedRow> {
        &self.rows
    }

    /// Returns the totals over the service's ended tasks.
    pub(crate) const fn totals(&self) -> &Totals {
        &self.totals
    }

    /// Whether every task that has ended is still listed.
    pub(crate) fn is_complete(&self) -> bool {
        let Totals {
            completed,
            failed,
            cancelled,
            ..
        } = self.totals;
        u64::try_from(self.rows.len()) == Ok(completed + failed + cancelled)
    }

    /// Adds an ended task, and returns whether it is new.
    pub(crate) fn add(&mut self, record: &TaskRecord) -> bool {
        if self.rows.iter().any(|row| row.id == record.id) {
            return false;
        }
        self.totals.add(record);
        self.rows.push_back(EndedRow {
            id: record.id,
            kind: record.kind.clone(),
            area: record.area.clone(),
            status: record.status,
            bytes: record.bytes(),
        });
        true
    }

    /// The oldest tasks, which must leave for the list to meet its limits.
    pub(crate) fn overflow(&self, bytes_max: u64) -> Vec<TaskId> {
        let surplus = self
            .rows
            .len()
            .saturating_sub(ENDED_MAX)
            .next_multiple_of(LEAVING_MIN);
        let mut bytes: u64 = self.rows.iter().map(|row| row.bytes).sum();
        let mut leaving = Vec::new();
        // The newest task always stays, because its caller is waiting for it.
        for row in self.rows.iter().take(self.rows.len().saturating_sub(1)) {
            if leaving.len() >= surplus && bytes <= bytes_max {
                break;
            }
            bytes -= row.bytes;
            leaving.push(row.id);
        }
        leaving
    }

    /// Removes tasks from the list but not from the totals. Returns whether any was listed.
    pub(crate) fn forget(&mut self, ids: &[TaskId]) -> bool {
        let before = self.rows.len();
        self.rows.retain(|row| !ids.contains(&row.id));
        self.rows.len() < before
    }
}

impl Totals {
    fn add(&mut self, record: &TaskRecord) {
        match record.status {
            Status::Completed => {
                self.completed += 1;
                self.busy_ms += record.busy_ms().unwrap_or(0);
            }
            Status::Cancelled => self.cancelled += 1,
            _ => self.failed += 1,
        }
        let tokens = |name: &str| record.result.get(name).and_then(serde_json::Value::as_u64);
        self.prompt_tokens += tokens("prompt_tokens").unwrap_or(0);
        self.reused_tokens += tokens("reused_tokens").unwrap_or(0);
        let is_known = self.areas.contains_key(&record.area) || self.areas.len() < AREAS_MAX;
        let area = match record.area.as_str() {
            "" => return,
            area if is_known => area,
            _ => "other",
        };
        *self.areas.entry(area.to_owned()).or_default() += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(bytes: usize) -> TaskRecord {
        let mut record = TaskRecord::new("document", "x".repeat(bytes));
        record.status = Status::Completed;
        record
    }

    #[test]
    fn oldest_tasks_leave_by_count_and_by_bytes() {
        let mut ended = Ended::default();
        assert!((0..ENDED_MAX).all(|_| ended.add(&record(0))));
        assert_eq!(ended.overflow(u64::MAX), []);
        ended.add(&record(100_000));
        let ids = Vec::from_iter(ended.rows().iter().map(|row| row.id));
        assert_eq!(ended.overflow(u64::MAX), ids[..LEAVING_MIN]);
        // A task that alone exceeds the byte limit stays.
        assert_eq!(ended.overflow(50_000), ids[..ENDED_MAX]);
    }

    #[test]
    fn end_reported_twice_counts_once() {
        let (mut ended, mut record) = (Ended::default(), record(1));
        record.area = "legal".to_owned();
        record.result = serde_json::json!({"prompt_tokens": 10, "reused_tokens": 4});
        (record.began_ms, record.ended_ms) = (Some(5), Some(12));
        assert!(ended.add(&record));
        for _ in 0..2 {
            assert!(!ended.add(&record));
        }
        let totals = ended.totals().clone();
        assert_eq!(
            (totals.completed, totals.busy_ms, totals.reused_tokens),
            (1, 7, 4)
        );
        assert_eq!(totals.areas["legal"], 1);
        assert!(ended.forget(&[record.id]) && !ended.forget(&[record.id]));
        assert_eq!(ended.totals(), &totals);
    }

    #[test]
    fn areas_that_callers_invent_are_bounded() {
        let mut ended = Ended::default();
        for area in 0..100 {
            let mut record = record(0);
            record.area = format!("area-{area}");
            ended.add(&record);
        }
        assert_eq!(ended.totals().areas.len(), AREAS_MAX + 1);
        assert_eq!(ended.totals().areas["other"], 68);
    }
}
