//! An in-memory log of this node's recent requests between services, without their payloads, and totals since the start.

use std::collections::{BTreeMap, VecDeque};

use parking_lot::Mutex;
use serde::Serialize;

/// Requests remembered; older ones are still found by their id while their answers are kept.
const PASSAGES_MAX: usize = 1_000;
/// Characters of an error that are remembered: a system that lives elsewhere may say as much as it likes.
const ERROR_CHARS_MAX: usize = 300;

/// One request from a service to another.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct JournalEntry {
    /// Its name.
    pub(crate) id: String,
    /// Who asked.
    pub(crate) source_system: String,
    /// Who was asked.
    pub(crate) target_system: &'static str,
    /// For what: an operation, or a method and a path.
    pub(crate) operation: String,
    /// `completed` or `failed`.
    pub(crate) status: &'static str,
    /// Why it failed.
    pub(crate) error: Option<String>,
    /// When it was asked.
    pub(crate) created_at: String,
    /// How long it took.
    pub(crate) processing_time: f64,
}

/// Totals since the node started.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct JournalTotals {
    /// Requests passed on.
    pub(crate) total_requests: u64,
    /// Of these, failed.
    pub(crate) failed_requests: u64,
    /// Seconds that they took together.
    pub(crate) seconds: f64,
    /// Requests by whom they were for.
    pub(crate) requests_by_system: BTreeMap<&'static str, u64>,
}

/// The journal of a node.
#[derive(Debug, Default)]
pub(crate) struct Journal {
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    last: VecDeque<JournalEntry>,
    sums: JournalTotals,
}

impl Journal {
    /// Notes a request.
    pub(crate) fn note(&self, mut passage: JournalEntry) {
        passage.error = passage
            .error
            .map(|error| error.chars().take(ERROR_CHARS_MAX).collect());
        let mut inner = self.inner.lock();
        let sums = &mut inner.sums;
        sums.total_requests += 1;
        sums.failed_requests += u64::from(passage.status == "failed");
        sums.seconds += passage.processing_time;
        *sums
            .requests_by_system
            .entry(passage.target_system)
            .or_default() += 1;
        inner.last.truncate(PASSAGES_MAX - 1);
        inner.last.push_front(passage);
    }

    /// The last requests that are wanted, latest first.
    pub(crate) fn last(&self, wanted: impl Fn(&JournalEntry) -> bool) -> Vec<JournalEntry> {
        let inner = self.inner.lock();
        inner
            .last
            .iter()
            .filter(|passage| wanted(passage))
            .cloned()
            .collect()
    }

    /// The sums.
    pub(crate) fn sums(&self) -> JournalTotals {
        self.inner.lock().sums.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_are_remembered_and_all_are_counted() {
        let journal = Journal::default();
        for number in 0..PASSAGES_MAX + 5 {
            journal.note(JournalEntry {
                id: number.to_string(),
                source_system: "a".to_owned(),
                target_system: "b",
                operation: "c".to_owned(),
                status: if number % 2 == 0 {
                    "completed"
                } else {
                    "failed"
                },
                error: Some("é".repeat(10_000)),
                created_at: String::new(),
                processing_time: 0.0,
            });
        }
        let all = journal.last(|_| true);
        assert_eq!((all.len(), all[0].id.as_str()), (PASSAGES_MAX, "1004"));
        assert_eq!(journal.last(|it| it.status == "failed").len(), 500);
        let error = all[0].error.as_ref().expect("why");
        assert_eq!(error.chars().count(), ERROR_CHARS_MAX);
        let sums = journal.sums();
        assert_eq!((sums.total_requests, sums.failed_requests), (1005, 502));
        assert_eq!(sums.requests_by_system["b"], 1005);
    }
}
