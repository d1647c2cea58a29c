//! The demo's final report, as tables or as one structured object, with the failed checks.

use serde::Serialize;
use serde_json::Value;

use super::Findings;
use super::cluster::DemoCluster;
use super::outcome::{Kill, NodeTally, Outcome, Window, median_ms};
use super::script::{Layouts, owned};
use crate::exit::{Failure, Status};
use crate::{format, output};

/// The results of the demo.
#[derive(Debug, Serialize)]
pub(super) struct Report {
    /// The format version, incremented when a field changes its meaning.
    version: u32,
    /// Whether all checks passed.
    right: bool,
    /// The messages of the failed checks.
    complaints: Vec<String>,
    /// The nodes, in the order of their start.
    nodes: Vec<NodeLine>,
    /// The model's response to "Who are you?".
    said: String,
    /// Prompts sent.
    requests: u64,
    /// Prompts served from the response cache.
    response_hits: u64,
    /// Prompts that reused a prefix.
    prefix_hits: u64,
    /// Tokens reused from the cache.
    tokens_reused: u64,
    /// Tokens computed, in the requests over the `process` route.
    tokens_computed: u64,
    /// Responses that equalled the one computed with the cache off; a single difference fails the demo.
    answers_equal: u64,
    /// Entries read back correctly, at any node; a single wrong one fails the demo.
    entries_right: u64,
    /// Wrong responses and entries.
    wrong: u64,
    /// Requests that a running node refused or did not respond to.
    failed: u64,
    /// The results of the node kill.
    kill: Kill,
    /// Median time to the first token with the cache off, in milliseconds.
    time_to_first_token_cold_ms: f64,
    /// Median time to the first token with a prefix that another node computed, in milliseconds.
    time_to_first_token_warm_ms: f64,
    /// Median time to the first token of cached responses, in milliseconds.
    time_to_first_token_stored_ms: f64,
    /// The median time to the first token with the cache off, divided by that with a cached prefix.
    time_to_first_token_ratio: f64,
    /// The time from the start of the first process to the last response.
    seconds: f64,
}

/// One node's row in the demo's report.
#[derive(Debug, Serialize)]
struct NodeLine {
    name: String,
    node_id: Option<String>,
    /// The node's state at the end of the demo: `up` or `killed`.
    state: &'static str,
    /// The number of slots that the node owned while the cluster had its first three nodes.
    slots_before: u32,
    /// The number of slots that the node owns at the end of the demo.
    slots: u32,
    /// Memory of blocks and entries.
    memory_used_bytes: Option<u64>,
    #[serde(flatten)]
    tally: NodeTally,
    /// The URL of the main HTTP listener.
    http: String,
    /// The URL of the admin listener.
    admin: String,
    pid: u32,
}

impl Report {
    /// Builds the report from the outcome and the nodes' own stats.
    pub(super) async fn new(
        outcome: Outcome,
        layouts: &Layouts,
        cluster: &DemoCluster,
        seconds: f64,
    ) -> Result<Self, Failure> {
        let cold = median_ms(&outcome.cold);
        let warm = median_ms(&outcome.warm);
        let complaints = outcome.failed_checks();
        Ok(Self {
            version: 2,
            right: complaints.is_empty(),
            complaints,
            nodes: lines(&outcome, layouts, cluster).await?,
            said: outcome.response.clone(),
            requests: outcome.requests,
            response_hits: outcome.response_hits,
            prefix_hits: outcome.prefix_hits,
            tokens_reused: outcome.tokens_reused,
            tokens_computed: outcome.tokens_computed,
            answers_equal: outcome.responses_equal,
            entries_right: outcome.entries_correct,
            wrong: outcome.wrong.count,
            failed: outcome.failed.count,
            kill: outcome.kill,
            time_to_first_token_cold_ms: cold,
            time_to_first_token_warm_ms: warm,
            time_to_first_token_stored_ms: median_ms(&outcome.stored),
            time_to_first_token_ratio: if warm > 0.0 { cold / warm } else { 0.0 },
            seconds,
        })
    }

    fn summary_rows(&self) -> Vec<Vec<String>> {
        let row = |label: &str, value: String| vec![label.to_owned(), value];
        vec![
            row("prompts", format::count(self.requests)),
            row("response cache hits", format::count(self.response_hits)),
            row("prefix hits", format::count(self.prefix_hits)),
            row("tokens reused", format::count(self.tokens_reused)),
            row(
                "responses equal with and without the cache",
                format::count(self.answers_equal),
            ),
            row(
                "entries read back correctly",
                format::count(self.entries_right),
            ),
            row("wrong or lost", format::count(self.wrong)),
            row("failed requests", format::count(self.failed)),
            row(
                "time to first token, cold",
                format::milliseconds(self.time_to_first_token_cold_ms),
            ),
            row(
                "time to first token, prefix from another node",
                format!(
                    "{} ({:.1}x faster)",
                    format::milliseconds(self.time_to_first_token_warm_ms),
                    self.time_to_first_token_ratio
                ),
            ),
            row(
                "time to first token, cached response",
                format::milliseconds(self.time_to_first_token_stored_ms),
            ),
            row("seconds", format!("{:.1}", self.seconds)),
        ]
    }

    fn kill_line(&self) -> String {
        let Kill {
            node,
            slots_owned,
            entries_owned,
            tried_again,
            before,
            after,
        } = &self.kill;
        let Window {
            in_doubt,
            longest_entry_ms,
            ..
        } = after;
        let mut rest = String::new();
        for (count, text) in [
            (in_doubt, "with unknown outcome, read and rewritten"),
            (tried_again, "retried"),
        ] {
            if *count > 0 {
                rest.push_str(&format!("; {count} {text}"));
            }
        }
        format!(
            "{node} was killed with {slots} slots and {entries_owned} entries: before that {} of {} prompts were hits, \
             afterwards {} of {}, and {} requests failed; the slowest entry request took {longest}{rest}",
            before.hits,
            before.questions,
            after.hits,
            after.questions,
            after.failed,
            slots = format::count(u64::from(*slots_owned)),
            longest = format::milliseconds(*longest_entry_ms),
        )
    }
}

impl Findings for Report {
    fn print(&self) -> Result<(), Failure> {
        const NODES: [&str; 7] = [
            "UltraKV demo",
            "state",
            "slots before",
            "slots",
            "requests",
            "hits",
            "memory",
        ];
        let nodes: Vec<_> = self.nodes.iter().map(NodeLine::row).collect();
        output::print_records(&NODES, &nodes, 2)?;
        output::data("")?;
        output::print_number_table(&[], &self.summary_rows())?;
        output::data("")?;
        output::data(&self.kill_line())?;
        output::data(if self.right {
            "every response was correct, nothing was lost, and all nodes reused the prefix that one computed"
        } else {
            "FAILED; see below"
        })
    }

    fn verdict(&self) -> Result<(), Failure> {
        if self.right {
            return Ok(());
        }
        let wrong = self.wrong;
        let failed = self.failed;
        let text = self.complaints.join("\n  ");
        let message =
            format!("{wrong} responses were wrong and {failed} requests failed:\n  {text}");
        Err(Failure::new(Status::Failed, message))
    }
}

impl NodeLine {
    fn row(&self) -> Vec<String> {
        let slots = |count: u32| match count {
            0 => "-".to_owned(),
            count => format::count(u64::from(count)),
        };
        vec![
            self.name.clone(),
            self.state.to_owned(),
            slots(self.slots_before),
            slots(self.slots),
            format::count(self.tally.prompts),
            format::count(self.tally.hits),
            self.memory_used_bytes
                .map_or_else(|| "-".to_owned(), format::bytes),
        ]
    }
}

async fn lines(
    outcome: &Outcome,
    layouts: &Layouts,
    cluster: &DemoCluster,
) -> Result<Vec<NodeLine>, Failure> {
    let mut lines = Vec::new();
    let clients = cluster.clients()?;
    for (at, (node, client)) in cluster.nodes().iter().zip(&clients).enumerate() {
        let memory_used_bytes = if node.killed {
            None
        } else {
            let stats = client.get("/api/v1/kv-cache/stats").await?;
            stats.pointer("/memory/used_bytes").and_then(Value::as_u64)
        };
        let announced = &node.announced;
        let slots = |layout| announced.node_id.map_or(0, |id| owned(layout, id));
        lines.push(NodeLine {
            name: node.name.clone(),
            node_id: announced.node_id.map(|id| id.to_string()),
            state: if node.killed { "killed" } else { "up" },
            slots_before: slots(&layouts.before),
            slots: slots(&layouts.after),
            memory_used_bytes,
            tally: outcome.nodes.get(at).copied().unwrap_or_default(),
            http: format!("http://{}", announced.http),
            admin: format!("http://{}", announced.admin),
            pid: announced.pid,
        });
    }
    Ok(lines)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(complaints: Vec<String>) -> Report {
        let window = Window {
            questions: 4,
            hits: 4,
            in_doubt: 2,
            ..Window::default()
        };
        let node = NodeLine {
            name: "node-1".to_owned(),
            node_id: None,
            state: "killed",
            slots_before: 5_461,
            slots: 0,
            memory_used_bytes: None,
            tally: NodeTally::default(),
            http: "http://127.0.0.1:1".to_owned(),
            admin: "http://127.0.0.1:2".to_owned(),
            pid: 7,
        };
        Report {
            version: 2,
            right: complaints.is_empty(),
            complaints,
            nodes: vec![node],
            said: "A cache.".to_owned(),
            requests: 9,
            response_hits: 4,
            prefix_hits: 4,
            tokens_reused: 1_000,
            tokens_computed: 100,
            answers_equal: 8,
            entries_right: 24,
            wrong: 0,
            failed: 0,
            kill: Kill {
                node: "node-1".to_owned(),
                entries_owned: 8,
                before: window,
                after: window,
                ..Kill::default()
            },
            time_to_first_token_cold_ms: 20.0,
            time_to_first_token_warm_ms: 5.0,
            time_to_first_token_stored_ms: 1.0,
            time_to_first_token_ratio: 4.0,
            seconds: 12.0,
        }
    }

    #[test]
    fn text_report_matches_its_fields_and_a_failed_check_fails_the_demo() {
        let good = report(Vec::new());
        assert!(good.print().is_ok() && good.verdict().is_ok());
        let text = good.kill_line();
        assert!(
            text.starts_with("node-1 was killed with 0 slots and 8 entries"),
            "{text}"
        );
        assert!(
            text.ends_with("; 2 with unknown outcome, read and rewritten"),
            "{text}"
        );
        assert!(
            good.summary_rows()
                .iter()
                .any(|row| row[1].ends_with("(4.0x faster)"))
        );
        let bad = report(vec!["node-2 reused nothing".to_owned()]);
        assert!(bad.print().is_ok());
        let failure = bad.verdict().err().and_then(|failure| failure.message);
        assert!(failure.is_some_and(|text| text.contains("node-2 reused nothing")));
    }
}
