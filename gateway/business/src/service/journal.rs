//! An in-memory log of this node's recent requests between services, without their payloads, and totals since the start.

use std::collections::{BTreeMap, VecDeque};

use parking_lot::Mutex;
use serde::Serialize;

/// The number of requests that the journal keeps. Older ones can still be found by id while their responses are stored.
const ENTRIES_MAX: usize = 1_000;
/// The characters of an error that are kept, since an external system's message may have any length.
const ERROR_CHARS_MAX: usize = 300;

/// One request from a service to another.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct JournalEntry {
    /// The request's id.
    pub(crate) id: String,
    /// The name of the calling service.
    pub(crate) source_system: String,
    /// The name of the called service or external server.
    pub(crate) target_system: &'static str,
    /// The operation's name, or a method and a path.
    pub(crate) operation: String,
    /// The request's outcome: `completed` or `failed`.
    pub(crate) status: &'static str,
    /// Why the request between services failed.
    pub(crate) error: Option<String>,
    /// When the request arrived.
    pub(crate) created_at: String,
    /// The duration of the request between services, in seconds.
    pub(crate) processing_time: f64,
}

/// Totals of the requests between services since the node started.
#[derive(Debug, Clone, Default, Serialize)]
pub(crate) struct JournalTotals {
    /// The number of requests that one service passed on to another.
    pub(crate) total_requests: u64,
    /// The requests that failed.
    pub(crate) failed_requests: u64,
    /// The total duration of the requests between services, in seconds.
    pub(crate) seconds: f64,
    /// The number of requests to each called service or external server.
    pub(crate) requests_by_system: BTreeMap<&'static str, u64>,
}

/// A node's record of recent requests between services.
#[derive(Debug, Default)]
pub(crate) struct Journal {
    inner: Mutex<Inner>,
}

#[derive(Debug, Default)]
struct Inner {
    last: VecDeque<JournalEntry>,
    totals: JournalTotals,
}

impl Journal {
    /// Records a request between services in the journal.
    pub(crate) fn record(&self, mut entry: JournalEntry) {
        entry.error = entry
            .error
            .map(|error| error.chars().take(ERROR_CHARS_MAX).collect());
        let mut inner = self.inner.lock();
        let totals = &mut inner.totals;
        totals.total_requests += 1;
        totals.failed_requests += u64::from(entry.status == "failed");
        totals.seconds += entry.processing_time;
        *totals
            .requests_by_system
            .entry(entry.target_system)
            .or_default() += 1;
        inner.last.truncate(ENTRIES_MAX - 1);
        inner.last.push_front(entry);
    }

    /// Returns the recent requests that match `wanted`, latest first.
    pub(crate) fn last(&self, wanted: impl Fn(&JournalEntry) -> bool) -> Vec<JournalEntry> {
        let inner = self.inner.lock();
        inner
            .last
            .iter()
            .filter(|entry| wanted(entry))
            .cloned()
            .collect()
    }

    /// Returns the totals of the requests between services.
    pub(crate) fn totals(&self) -> JournalTotals {
        self.inner.lock().totals.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_are_remembered_and_all_are_counted() {
        let journal = Journal::default();
        for number in 0..ENTRIES_MAX + 5 {
            journal.record(JournalEntry {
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
        assert_eq!((all.len(), all[0].id.as_str()), (ENTRIES_MAX, "1004"));
        assert_eq!(journal.last(|it| it.status == "failed").len(), 500);
        let error = all[0].error.as_ref().expect("why");
        assert_eq!(error.chars().count(), ERROR_CHARS_MAX);
        let totals = journal.totals();
        assert_eq!((totals.total_requests, totals.failed_requests), (1005, 502));
        assert_eq!(totals.requests_by_system["b"], 1005);
    }
}
