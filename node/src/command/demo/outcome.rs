//! The demo's results: counts, timings and failed checks.

use std::time::Duration;

use serde::Serialize;

use super::client::{Caching, Generated};

/// The maximum number of messages that a failure log keeps; further failures are only counted.
const MESSAGES_MAX: usize = 5;

/// The first prompt of the conversation.
pub(super) const FIRST_PROMPT: &str = "Who are you?";

/// All counts and timings of a demo run.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    /// The model's response to [`FIRST_PROMPT`].
    pub(super) response: String,
    /// Prompts that were sent.
    pub(super) requests: u64,
    /// Prompts served from the response cache.
    pub(super) response_hits: u64,
    /// Prompts that reused a prefix.
    pub(super) prefix_hits: u64,
    /// Tokens reused from the cache.
    pub(super) tokens_reused: u64,
    /// Tokens computed.
    pub(super) tokens_computed: u64,
    /// Times to the first token with the cache off.
    pub(super) cold: Vec<Duration>,
    /// Times to the first token with a prefix that another node computed.
    pub(super) warm: Vec<Duration>,
    /// Times to the first token of cached responses.
    pub(super) stored: Vec<Duration>,
    /// Responses that equalled the one computed with the cache off.
    pub(super) responses_equal: u64,
    /// Entry reads that returned the value last written.
    pub(super) entries_correct: u64,
    /// Request and hit counts of each node.
    pub(super) nodes: Vec<NodeTally>,
    /// The results of the node kill.
    pub(super) kill: Kill,
    /// Responses that differed, and entries that were lost or had a wrong value.
    pub(super) wrong: FailureLog,
    /// Requests that a running node refused or did not respond to.
    pub(super) failed: FailureLog,
}

/// Request and hit counts of one node.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub(super) struct NodeTally {
    /// Prompts sent with the cache on.
    #[serde(rename = "asked")]
    pub(super) prompts: u64,
    /// Prompts that reused tokens.
    pub(super) hits: u64,
}

/// The results of killing a node while requests are running.
#[derive(Debug, Clone, Default, Serialize)]
pub(super) struct Kill {
    /// The name of the killed node.
    pub(super) node: String,
    /// The number of slots that the killed node owned.
    pub(super) slots_owned: u32,
    /// The number of the demo's entries that the killed node owned.
    pub(super) entries_owned: u64,
    /// Entry requests that were retried because no node could serve them at the time.
    pub(super) tried_again: u64,
    /// The request counts before the node was killed.
    pub(super) before: Window,
    /// The request counts after the node was killed.
    pub(super) after: Window,
}

/// Counts for one period of the request stream.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub(super) struct Window {
    /// Prompts that were sent.
    pub(super) questions: u64,
    /// Prompts that reused a prefix.
    pub(super) hits: u64,
    /// Entries that were written and read back at another node.
    pub(super) entries: u64,
    /// Writes with an unknown outcome because their owner died before replying; they were read and rewritten.
    pub(super) in_doubt: u64,
    /// Requests that failed.
    pub(super) failed: u64,
    /// The highest latency of an entry request, in milliseconds.
    pub(super) longest_entry_ms: f64,
}

/// Failures of one kind: all are counted, and the first few messages are kept.
#[derive(Debug, Clone, Default)]
pub(super) struct FailureLog {
    /// The number of failures.
    pub(super) count: u64,
    /// The messages of the first failures.
    pub(super) messages: Vec<String>,
}

impl FailureLog {
    /// Records a failure.
    pub(super) fn add(&mut self, message: String) {
        self.count += 1;
        if self.messages.len() < MESSAGES_MAX {
            self.messages.push(message);
        }
    }
}

impl std::ops::AddAssign for FailureLog {
    fn add_assign(&mut self, more: Self) {
        self.count += more.count;
        let free = MESSAGES_MAX.saturating_sub(self.messages.len());
        self.messages.extend(more.messages.into_iter().take(free));
    }
}

impl Outcome {
    /// Counts a response of the node with index `at`.
    pub(super) fn count(&mut self, at: usize, response: &Generated, caching: Caching<'_>) {
        self.requests += 1;
        self.response_hits += u64::from(response.cache == "response");
        self.prefix_hits += u64::from(response.cache == "prefix");
        self.tokens_reused += response.reused_tokens;
        self.tokens_computed += response.computed_tokens;
        if !matches!(caching, Caching::Off { .. }) {
            self.count_for_node(at, response.reused_tokens > 0);
        }
    }

    /// Counts a hit or miss of a request that was sent to a node with the cache on.
    pub(super) fn count_for_node(&mut self, at: usize, hit: bool) {
        if self.nodes.len() <= at {
            self.nodes.resize(at + 1, NodeTally::default());
        }
        if let Some(tally) = self.nodes.get_mut(at) {
            tally.prompts += 1;
            tally.hits += u64::from(hit);
        }
    }

    /// Compares a response with the one computed with the cache off.
    pub(super) fn compare(&mut self, what: &str, cold: &str, warm: &str) {
        if cold == warm {
            self.responses_equal += 1;
        } else {
            self.wrong.add(format!(
                "{what}: the response differs with and without the cache: {cold:?}, {warm:?}"
            ));
        }
    }

    /// Returns a message for each failed check.
    pub(super) fn failed_checks(&self) -> Vec<String> {
        let mut all = self.wrong.messages.clone();
        all.extend(self.failed.messages.iter().cloned());
        let prompts = self.warm.len();
        if self.warm.is_empty() || self.stored.len() < prompts {
            all.push("too few requests were sent".to_owned());
        }
        for (at, tally) in self.nodes.iter().enumerate().skip(1) {
            if tally.hits == 0 {
                let number = at + 1;
                all.push(format!("node-{number} reused nothing"));
            }
        }
        for (when, window) in [("before", &self.kill.before), ("after", &self.kill.after)] {
            if window.hits < window.questions {
                let Window {
                    questions: prompts,
                    hits,
                    ..
                } = window;
                all.push(format!(
                    "{when} the kill only {hits} of {prompts} prompts reused the prefix"
                ));
            }
        }
        all
    }
}

/// Returns the median in milliseconds; for an even count, the mean of the two middle values.
pub(super) fn median_ms(times: &[Duration]) -> f64 {
    let mut sorted: Vec<f64> = times
        .iter()
        .map(|time| time.as_secs_f64() * 1_000.0)
        .collect();
    sorted.sort_by(f64::total_cmp);
    let low = sorted.len().saturating_sub(1) / 2;
    let high = sorted.len() / 2;
    match (sorted.get(low), sorted.get(high)) {
        (Some(low), Some(high)) => f64::midpoint(*low, *high),
        _ => 0.0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_median_is_the_middle() {
        let ms = |list: &[u64]| -> Vec<Duration> {
            list.iter().copied().map(Duration::from_millis).collect()
        };
        assert!((median_ms(&ms(&[9, 1, 5])) - 5.0).abs() < 1e-9);
        assert!((median_ms(&ms(&[4, 2])) - 3.0).abs() < 1e-9);
        assert!(median_ms(&[]).abs() < 1e-9);
    }

    fn passing_outcome() -> Outcome {
        let window = Window {
            questions: 4,
            hits: 4,
            ..Window::default()
        };
        Outcome {
            warm: vec![Duration::ZERO; 2],
            stored: vec![Duration::ZERO; 2],
            nodes: vec![
                NodeTally {
                    prompts: 4,
                    hits: 2
                };
                4
            ],
            kill: Kill {
                before: window,
                after: window,
                ..Kill::default()
            },
            ..Outcome::default()
        }
    }

    #[test]
    fn wrong_response_failed_request_and_missing_reuse_fail_checks() {
        let failed_checks = |change: &dyn Fn(&mut Outcome)| {
            let mut outcome = passing_outcome();
            change(&mut outcome);
            outcome.failed_checks().len()
        };
        assert_eq!(
            failed_checks(&|_| {}),
            0,
            "{:?}",
            passing_outcome().failed_checks()
        );
        assert_eq!(failed_checks(&|outcome| outcome.compare("x", "a", "a")), 0);
        assert_eq!(failed_checks(&|outcome| outcome.compare("x", "a", "b")), 1);
        assert_eq!(
            failed_checks(&|it| it.failed.add("no answer".to_owned())),
            1
        );
        assert_eq!(failed_checks(&|outcome| outcome.stored.clear()), 1);
        assert_eq!(failed_checks(&|outcome| outcome.nodes[3].hits = 0), 1);
        assert_eq!(failed_checks(&|outcome| outcome.nodes[0].hits = 0), 0);
        assert_eq!(failed_checks(&|outcome| outcome.kill.after.hits = 3), 1);
        let many = |outcome: &mut Outcome| (0..9).for_each(|n| outcome.wrong.add(n.to_string()));
        assert_eq!(failed_checks(&many), MESSAGES_MAX);
        let mut sum = FailureLog::default();
        sum.add("first".to_owned());
        let mut more = FailureLog::default();
        (0..9).for_each(|n| more.add(n.to_string()));
        sum += more;
        assert_eq!((sum.count, sum.messages.len()), (10, MESSAGES_MAX));
        assert_eq!(sum.messages[..2], ["first", "0"]);
    }
}
