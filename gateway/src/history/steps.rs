//! Counters as time series: each one's increase in every step of the last hour. No I/O; the time is an argument.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use ultrakv_base::{to_u64, to_usize};

/// The length of a step. It is part of the format between nodes, and the console's script repeats it.
pub(super) const STEP_MS: u64 = 30_000;
/// An hour of whole steps, and the step in progress.
pub(super) const STEPS_MAX: usize = 121;

/// The values of counters. A name is `family`, or `family:member` for one service, kind of task or bucket of a histogram.
pub(super) type Counts = BTreeMap<String, u64>;

/// The recent traffic of a node, or the sum of several.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct History {
    /// The time that the steps cover. It is less than an hour after a start.
    pub(super) covered_ms: u64,
    /// The time since the newest step began.
    pub(super) newest_ms: u64,
    /// Each counter's increase in each step, newest first. The zeros at the end are left out, and so is a series of only zeros.
    series: BTreeMap<String, Vec<u64>>,
}

impl History {
    /// Adds another node's history. Steps are matched by age, so a wrong clock shifts them by less than one.
    pub(crate) fn add(&mut self, other: Self) {
        self.covered_ms = self.covered_ms.max(other.covered_ms);
        self.newest_ms = self.newest_ms.max(other.newest_ms);
        for (name, steps) in other.series {
            let sums = self.series.entry(name).or_default();
            sums.resize(steps.len().clamp(sums.len(), STEPS_MAX), 0);
            for (sum, count) in sums.iter_mut().zip(steps) {
                *sum = sum.saturating_add(count);
            }
        }
    }

    /// The increase of a family of counters in the newest `steps` steps.
    pub(crate) fn sum(&self, family: &str, steps: usize) -> u64 {
        let counts = self.of(family).flat_map(|series| series.iter().take(steps));
        counts.copied().fold(0, u64::saturating_add)
    }

    /// The time since the end of the last step in which a family of counters rose; zero if that step is in progress.
    pub(super) fn idle_ms(&self, family: &str) -> Option<u64> {
        let newest = |series: &[u64]| series.iter().position(|count| *count > 0);
        let age = to_u64(self.of(family).filter_map(newest).min()?);
        Some(match age {
            0 => 0,
            _ => self.newest_ms.saturating_add((age - 1) * STEP_MS),
        })
    }

    fn of(&self, family: &str) -> impl Iterator<Item = &[u64]> {
        let members = self.series.iter();
        let members = members.filter(move |(name, _)| name.split(':').next() == Some(family));
        members.map(|(_, series)| series.as_slice())
    }

    /// Begins `count` new steps, and forgets the oldest.
    fn advance(&mut self, count: usize) {
        for series in self.series.values_mut() {
            series.truncate(STEPS_MAX.saturating_sub(count));
            while series.last() == Some(&0) {
                series.pop();
            }
        }
        self.series.retain(|_, series| !series.is_empty());
        for series in self.series.values_mut() {
            series.splice(..0, std::iter::repeat_n(0, count));
        }
    }
}

/// Builds a history from readings of counters.
#[derive(Debug)]
pub(super) struct Timeline {
    started_ms: u64,
    /// The time of the last reading.
    read_ms: u64,
    counts: Counts,
    history: History,
}

impl Timeline {
    pub(super) fn new(now_ms: u64) -> Self {
        Self {
            started_ms: now_ms,
            read_ms: now_ms,
            counts: Counts::new(),
            history: History::default(),
        }
    }

    /// Adds a reading. Its increases belong to the step of the previous reading, since one is taken as soon as a step has ended.
    pub(super) fn record(&mut self, now_ms: u64, counts: Counts) {
        for (name, count) in counts {
            let before = self.counts.insert(name.clone(), count).unwrap_or(0);
            // A service's counters return to zero when its actor restarts.
            let increase = count.checked_sub(before).unwrap_or(count);
            if increase == 0 {
                continue;
            }
            let series = self.history.series.entry(name).or_default();
            match series.first_mut() {
                Some(newest) => *newest = newest.saturating_add(increase),
                None => series.push(increase),
            }
        }
        let ended = (now_ms / STEP_MS).saturating_sub(self.read_ms / STEP_MS);
        self.history.advance(to_usize(ended));
        self.read_ms = now_ms;
        self.history.newest_ms = now_ms % STEP_MS;
        let kept_ms = self.history.newest_ms + (to_u64(STEPS_MAX) - 1) * STEP_MS;
        self.history.covered_ms = kept_ms.min(now_ms.saturating_sub(self.started_ms));
    }

    pub(super) const fn history(&self) -> &History {
        &self.history
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    fn counts<const N: usize>(values: [(&str, u64); N]) -> Counts {
        values.map(|(name, count)| (name.to_owned(), count)).into()
    }

    fn series(history: &History) -> Value {
        json!(history.series)
    }

    #[test]
    fn increases_belong_to_their_steps_and_survive_a_reset_or_a_missing_reading() {
        let mut timeline = Timeline::new(10_000);
        timeline.record(20_000, counts([("a", 2), ("b:x", 0)]));
        timeline.record(30_001, counts([("a", 5), ("b:x", 7)]));
        timeline.record(60_001, counts([("a", 5)]));
        timeline.record(65_000, counts([("a", 1), ("b:x", 7), ("bb", 9)]));
        let history = timeline.history();
        let expected = json!({"a": [1, 0, 5], "b:x": [0, 0, 7], "bb": [9]});
        assert_eq!(series(history), expected);
        assert_eq!((history.covered_ms, history.newest_ms), (55_000, 5_000));
        assert_eq!([history.sum("a", 2), history.sum("b", 3)], [1, 7]);
        let idle = ["a", "b", "c"].map(|family| history.idle_ms(family));
        assert_eq!(idle, [Some(0), Some(35_000), None]);
    }

    #[test]
    fn an_event_is_kept_for_an_hour_and_a_day_needs_no_more_memory() {
        let mut timeline = Timeline::new(0);
        timeline.record(STEP_MS - 1, counts([("once", 1)]));
        for now_ms in (STEP_MS..=24 * HOUR_MS).step_by(to_usize(STEP_MS)) {
            timeline.record(now_ms, counts([("once", 1), ("always", now_ms)]));
            let kept = timeline.history().sum("once", usize::MAX);
            assert_eq!(kept == 1, now_ms <= HOUR_MS, "at {now_ms} ms");
        }
        let history = timeline.history();
        let lengths = Vec::from_iter(history.series.values().map(Vec::len));
        assert_eq!((lengths, history.covered_ms), (vec![STEPS_MAX], HOUR_MS));
        timeline.record(1_000 * HOUR_MS, Counts::new());
        assert_eq!(series(timeline.history()), json!({}));
    }

    #[test]
    fn histories_add_up_by_age_and_an_overlong_one_is_cut() {
        let history = |value| serde_json::from_value::<History>(value).unwrap();
        let mut sum = history(json!({"covered_ms": 70_000, "series": {"a": [1, 2, 3]}}));
        sum.add(history(
            json!({"covered_ms": 9, "series": {"a": [u64::MAX, 1], "b": vec![1; 500]}}),
        ));
        let expected = json!({"a": [u64::MAX, 3, 3], "b": vec![1; STEPS_MAX]});
        assert_eq!((series(&sum), sum.covered_ms), (expected, 70_000));
    }
}
