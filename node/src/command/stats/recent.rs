//! The first tables of `ultrakv stats`: whether each kind of traffic is working.

use serde::Deserialize;
use serde_json::Value;

use super::hit_share;
use crate::command::monitor::printable;
use crate::exit::Failure;
use crate::{format, output};

const COLUMNS: [&str; 5] = [
    "state",
    "last used",
    "succeeded",
    "failed",
    "tokens not computed",
];

#[derive(Default, Deserialize)]
#[serde(default)]
struct Period {
    window_s: u64,
    engines: Traffic,
    inference: Traffic,
    services: Traffic,
    tasks: Traffic,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Traffic {
    state: String,
    succeeded: u64,
    failed: u64,
    hit_tokens: u64,
    missed_tokens: u64,
    idle_s: Option<u64>,
}

/// Prints a table for each window of a node's statistics. A node of an earlier release has none.
pub(super) fn print(stats: &Value) -> Result<(), Failure> {
    for (title, rows) in tables(stats) {
        let header = [[title.as_str()].as_slice(), &COLUMNS].concat();
        output::print_records(&header, &rows, 3)?;
        output::data("")?;
    }
    Ok(())
}

/// The title and rows of each window. One that would repeat the shorter window is left out.
fn tables(stats: &Value) -> Vec<(String, Vec<Vec<String>>)> {
    let periods = stats.get("recent").cloned().unwrap_or_default();
    let periods: Vec<Period> = serde_json::from_value(periods).unwrap_or_default();
    let mut tables = Vec::from_iter(periods.iter().map(|period| {
        let rows = vec![
            period.engines.row("engines"),
            period.inference.row("inference"),
            period.services.row("services"),
            period.tasks.row("tasks"),
        ];
        (format!("last {} minutes", period.window_s / 60), rows)
    }));
    tables.dedup_by(|(_, longer), (_, shorter)| longer == shorter);
    tables
}

impl Traffic {
    fn row(&self, name: &str) -> Vec<String> {
        let last_used = match self.idle_s {
            None => "-".to_owned(),
            Some(..30) => "now".to_owned(),
            Some(seconds) => format!("{} min ago", seconds.div_ceil(60)),
        };
        let tokens = match hit_share(self.hit_tokens, self.missed_tokens) {
            None => "-".to_owned(),
            Some(share) => format!("{} ({share})", format::count(self.hit_tokens)),
        };
        vec![
            name.to_owned(),
            printable(&self.state.replace('_', " ")),
            last_used,
            format::count(self.succeeded),
            format::count(self.failed),
            tokens,
        ]
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_hour_is_shown_only_if_it_differs() {
        let shown = |hour: &Value| {
            let idle = json!({"state": "idle", "idle_s": 1_250});
            let hour =
                json!({"window_s": 3_600, "engines": if hour.is_null() { &idle } else { hour }});
            let tables = tables(&json!({"recent": [{"window_s": 900, "engines": idle}, hour]}));
            let lines = tables.iter();
            Vec::from_iter(lines.map(|(title, rows)| format!("{title}: {}", rows[0].join("|"))))
        };
        let quarter = "last 15 minutes: engines|idle|21 min ago|0|0|-";
        assert_eq!(shown(&Value::Null), [quarter]);
        let missed =
            json!({"state": "no_hits", "idle_s": 1_250, "succeeded": 1_200, "missed_tokens": 9});
        let hour = "last 60 minutes: engines|no hits|21 min ago|1 200|0|0 (0.0 %)";
        assert_eq!(shown(&missed), [quarter, hour]);
        assert!(tables(&json!({"hit_rate": 0.5})).is_empty());
    }
}
