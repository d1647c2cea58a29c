//! The report of a scenario run: one line per round, medians, worst cases, and whether the targets were met.

use std::fmt::Write as _;

use serde::Serialize;

use super::probe::Outage;
use super::record::Verdict;
use super::scenario::LatencyTargets;

/// The results of one round of a scenario: one fault, and its effect on clients.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Round {
    /// The round's number, from 1.
    pub number: u32,
    /// The name of the fault that the round injected.
    pub blow: String,
    /// The node that the round's fault targeted.
    pub victim: String,
    /// How long the fault lasted.
    pub held_ms: u64,
    /// The evidence that the fault took effect.
    pub evidence: String,
    /// The outage of entries at the unaffected nodes while the fault lasted.
    pub entries: Outage,
    /// The longest wait for a block at an unaffected node; `None` if a block was never read.
    pub blocks_ms: Option<u64>,
    /// The longest scheduling delay of this program's threads during the fault. `entries` and `blocks_ms` include it.
    pub late_ms: u64,
    /// The outage of entries at all nodes after the fault ended.
    pub after: Outage,
    /// The time from the end of the fault until the cluster was healthy.
    pub whole_ms: u64,
    /// The result of checking the round's history for linearizability.
    #[serde(flatten)]
    pub judged: CheckCounts,
}

/// The counts of a check of the clients' history for linearizability.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize)]
pub struct CheckCounts {
    /// The number of client calls that the history check covered.
    pub calls: usize,
    /// The number of writes that were acknowledged.
    pub acknowledged: usize,
    /// The number of client calls with an unknown outcome.
    pub unknown: usize,
    /// The number of blocks whose every byte was compared and found right.
    pub blocks_right: u64,
}

impl From<Verdict> for CheckCounts {
    fn from(verdict: Verdict) -> Self {
        Self {
            calls: verdict.checked.calls,
            acknowledged: verdict.acknowledged,
            unknown: verdict.unknown,
            blocks_right: verdict.blocks_right,
        }
    }
}

/// The results of a whole run of a fault scenario.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize)]
pub struct Report {
    /// The name of the scenario that was run.
    pub scenario: String,
    /// The number of nodes in the test cluster.
    pub nodes: usize,
    /// The run's random seed.
    pub seed: u64,
    /// The results of each round.
    pub rounds: Vec<Round>,
    /// The missed latency targets and the errors that ended the run; empty on success.
    pub failures: Vec<String>,
}

/// Returns the median; for an even count, the upper of the two middle values.
#[must_use]
pub fn median(values: &[u64]) -> Option<u64> {
    let mut sorted = values.to_vec();
    sorted.sort_unstable();
    sorted.get(sorted.len() / 2).copied()
}

impl Report {
    /// The longest entry outage of each round.
    #[must_use]
    pub(crate) fn entries_ms(&self) -> Vec<u64> {
        self.rounds
            .iter()
            .map(|round| round.entries.longest_ms)
            .collect()
    }

    /// Adds a failure for every missed latency target.
    pub fn hold(&mut self, targets: LatencyTargets) {
        let entries = self.entries_ms();
        let mut failures = Vec::new();
        let mut over = |what: &str, found: Option<u64>, bound: Option<u64>| {
            if let (Some(found), Some(bound)) = (found, bound)
                && found > bound
            {
                failures.push(format!("{what}: {found} ms, target {bound} ms"));
            }
        };
        over(
            "entries, median",
            median(&entries),
            targets.entries_median_ms,
        );
        over(
            "entries, worst",
            entries.iter().max().copied(),
            targets.entries_worst_ms,
        );
        let blocks = self.rounds.iter().filter_map(|round| round.blocks_ms).max();
        over("blocks, worst", blocks, targets.blocks_worst_ms);
        for round in &self.rounds {
            // A fault may end before the target time has passed: the outage that it began then counts until service resumes.
            let is_late = |worst_ms| {
                round.after.never > 0 || round.held_ms + round.after.longest_ms > worst_ms
            };
            if targets.entries_worst_ms.is_some_and(is_late) && round.entries.never > 0 {
                let never = round.entries.never;
                failures.push(format!(
                    "round {}: {never} entry probes never succeeded",
                    round.number
                ));
            }
            if targets.blocks_worst_ms.is_some() && round.blocks_ms.is_none() {
                failures.push(format!("round {}: a block was never read", round.number));
            }
        }
        self.failures.append(&mut failures);
    }

    /// Formats the report as text.
    #[must_use]
    pub fn text(&self) -> String {
        let mut text = String::new();
        for round in &self.rounds {
            let _infallible = writeln!(text, "{}", round.line());
        }
        let entries = self.entries_ms();
        let blocks: Vec<u64> = self
            .rounds
            .iter()
            .filter_map(|round| round.blocks_ms)
            .collect();
        let sum = |of: fn(&CheckCounts) -> usize| {
            self.rounds
                .iter()
                .map(|round| of(&round.judged))
                .sum::<usize>()
        };
        let _infallible = writeln!(
            text,
            "{} on {} nodes, seed {}: {} rounds; entries median {} ms, worst {} ms; blocks median {} ms, worst {} ms; \
             {} calls checked, {} acknowledged, {} unknown",
            self.scenario,
            self.nodes,
            self.seed,
            self.rounds.len(),
            shown(median(&entries)),
            shown(entries.iter().max().copied()),
            shown(median(&blocks)),
            shown(blocks.iter().max().copied()),
            sum(|judged| judged.calls),
            sum(|judged| judged.acknowledged),
            sum(|judged| judged.unknown),
        );
        for failure in &self.failures {
            let _infallible = writeln!(text, "FAILED: {failure}");
        }
        text
    }
}

impl Round {
    /// Formats the round as one line.
    #[must_use]
    pub fn line(&self) -> String {
        format!(
            "{:>3}  {:<20} {:<4} {:>6} ms  entries {:>6} ms  blocks {:>6} ms  late {:>4} ms  after {:>6} ms  whole {:>6} ms  {}",
            self.number,
            self.blow,
            self.victim,
            self.held_ms,
            self.entries.longest_ms,
            shown(self.blocks_ms),
            self.late_ms,
            self.after.longest_ms,
            self.whole_ms,
            self.evidence,
        )
    }
}

fn shown(value: Option<u64>) -> String {
    value.map_or_else(|| "never".to_owned(), |value| value.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round(number: u32, entries: u64, blocks_ms: Option<u64>) -> Round {
        Round {
            number,
            blow: "kill leader".to_owned(),
            victim: "n1".to_owned(),
            held_ms: 1_500,
            evidence: "n1 led, now n2".to_owned(),
            entries: Outage {
                longest_ms: entries,
                all_again_ms: Some(entries),
                never: 0,
            },
            blocks_ms,
            late_ms: 4,
            after: Outage::default(),
            whole_ms: 900,
            judged: CheckCounts {
                calls: 10,
                ..CheckCounts::default()
            },
        }
    }

    fn report(rounds: Vec<Round>) -> Report {
        Report {
            scenario: "kill-leader".to_owned(),
            nodes: 3,
            seed: 7,
            rounds,
            failures: Vec::new(),
        }
    }

    const TARGETS: LatencyTargets = LatencyTargets {
        entries_median_ms: Some(1_500),
        entries_worst_ms: Some(3_000),
        blocks_worst_ms: Some(200),
    };

    #[test]
    fn targets_are_checked_against_the_median_and_the_worst() {
        assert_eq!(median(&[]), None);
        assert_eq!(median(&[5, 1, 3]), Some(3));
        let mut good = report(vec![
            round(1, 2_900, Some(20)),
            round(2, 900, Some(150)),
            round(3, 1_000, Some(1)),
        ]);
        good.rounds[1].entries.never = 2;
        good.hold(TARGETS);
        assert_eq!(good.failures, [""; 0]);
        assert!(
            good.text().contains(
                "entries median 1000 ms, worst 2900 ms; blocks median 20 ms, worst 150 ms"
            )
        );
        let mut bad = report(vec![round(1, 3_100, Some(201)), round(2, 1_600, None)]);
        bad.rounds[1].entries.never = 2;
        bad.rounds[1].after.longest_ms = 1_501;
        bad.hold(TARGETS);
        assert_eq!(bad.failures.len(), 5, "{:?}", bad.failures);
        let mut unpromised = bad.clone();
        unpromised.failures.clear();
        unpromised.hold(LatencyTargets::default());
        assert_eq!(unpromised.failures, [""; 0]);
    }

    #[test]
    fn a_report_is_one_flat_object_for_scripts() {
        let value = serde_json::to_value(report(vec![round(1, 900, None)])).unwrap();
        assert_eq!(value["rounds"][0]["entries"]["longest_ms"], 900);
        assert_eq!(value["rounds"][0]["calls"], 10);
        assert!(value["rounds"][0]["blocks_ms"].is_null());
        assert!(value["failures"].as_array().unwrap().is_empty());
    }
}
