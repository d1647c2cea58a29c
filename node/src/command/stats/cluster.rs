//! The first part of `ultrakv stats`: what the whole cluster saves, whether its traffic is working, and why it misses.

use serde::Deserialize;
use ultrakv_cluster::ModelSavings;
use ultrakv_cluster::prompt::MissCount;
use ultrakv_gateway::overview::TierUsage;

use crate::command::monitor::{gpu_seconds, hit_rate, miss_cells, printable, tiers};
use crate::exit::Failure;
use crate::{format, output};

const MODEL_COLUMNS: [&str; 6] = [
    "since the nodes started",
    "service",
    "GPU seconds saved",
    "hit rate",
    "tokens loaded",
    "computed",
];
const MISS_COLUMNS: [&str; 5] = [
    "model",
    "service",
    "reason",
    "missed tokens",
    "what to change",
];

#[derive(Default, Deserialize)]
#[serde(default)]
pub(super) struct ClusterStats {
    nodes: usize,
    nodes_with_data: usize,
    recent: Vec<Period>,
    tiers: Vec<TierUsage>,
    models: Vec<ModelSavings>,
    misses: Vec<MissCount>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Period {
    window_s: u64,
    saved_gpu_seconds: f64,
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
    idle_s: Option<u64>,
}

impl ClusterStats {
    pub(super) fn print(&self) -> Result<(), Failure> {
        // A row without hits must not make the unknown savings of the others read as none.
        let has_seconds = self.models.iter().any(|it| it.saved_gpu_seconds > 0.0);
        let has_hits = self.models.iter().any(|it| it.hit_tokens > 0);
        let is_known = has_seconds || !has_hits && !self.models.is_empty();
        if is_known && let Some(period) = self.recent.first() {
            output::data(&format!(
                "GPU seconds saved in the last {} minutes: {:.1}, by the engines' estimate",
                period.window_s / 60,
                period.saved_gpu_seconds
            ))?;
        }
        let tiers = printable(&tiers(&self.tiers));
        output::data(&format!(
            "{} of {} nodes: {tiers}",
            self.nodes_with_data, self.nodes
        ))?;
        output::data("")?;
        print_table(
            &MODEL_COLUMNS,
            &Vec::from_iter(self.models.iter().map(model_row)),
            2,
        )?;
        for (title, rows) in self.traffic_tables() {
            print_table(
                &[&title, "state", "last used", "succeeded", "failed"],
                &rows,
                3,
            )?;
        }
        let misses = miss_cells(&self.misses).into_iter().map(Vec::from);
        print_table(&MISS_COLUMNS, &Vec::from_iter(misses), usize::MAX)
    }

    /// The title and rows of each window. One that would repeat the shorter window is left out.
    fn traffic_tables(&self) -> Vec<(String, Vec<Vec<String>>)> {
        let periods = self.recent.iter();
        let table = |it: &Period| (format!("last {} minutes", it.window_s / 60), it.rows());
        let mut tables = Vec::from_iter(periods.map(table));
        tables.dedup_by(|(_, longer), (_, shorter)| longer == shorter);
        tables
    }
}

fn print_table(header: &[&str], rows: &[Vec<String>], text_columns: usize) -> Result<(), Failure> {
    if rows.is_empty() {
        return Ok(());
    }
    output::print_records(header, rows, text_columns)?;
    output::data("")
}

fn model_row(row: &ModelSavings) -> Vec<String> {
    vec![
        printable(&row.model),
        printable(&row.service),
        gpu_seconds(row),
        hit_rate(row),
        format::count(row.hit_tokens),
        format::count(row.missed_tokens),
    ]
}

impl Period {
    /// Idle engines are a finding, so only the other kinds of traffic are left out if the last hour had none.
    fn rows(&self) -> Vec<Vec<String>> {
        let others = [
            ("inference", &self.inference),
            ("services", &self.services),
            ("tasks", &self.tasks),
        ];
        let used = others.into_iter().filter(|(_, it)| it.idle_s.is_some());
        let all = std::iter::once(("engines", &self.engines)).chain(used);
        all.map(|(name, traffic)| traffic.row(name)).collect()
    }
}

impl Traffic {
    fn row(&self, name: &str) -> Vec<String> {
        let last_used = match self.idle_s {
            None => "-".to_owned(),
            Some(..30) => "now".to_owned(),
            Some(seconds) => format!("{} min ago", seconds.div_ceil(60)),
        };
        vec![
            name.to_owned(),
            printable(&self.state.replace('_', " ")),
            last_used,
            format::count(self.succeeded),
            format::count(self.failed),
        ]
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn the_hour_is_shown_only_if_it_differs_and_unused_traffic_never() {
        let idle = json!({"state": "idle", "idle_s": 1_250});
        let shown = |hour: &Value| {
            let recent =
                json!([{"window_s": 900, "engines": idle}, {"window_s": 3_600, "engines": hour}]);
            let stats: ClusterStats = serde_json::from_value(json!({"recent": recent})).unwrap();
            let tables = stats.traffic_tables().into_iter();
            Vec::from_iter(
                tables.map(|(title, rows)| format!("{title}: {}", rows.concat().join("|"))),
            )
        };
        let quarter = "last 15 minutes: engines|idle|21 min ago|0|0";
        assert_eq!(shown(&idle), [quarter]);
        let missed = json!({"state": "no_hits", "idle_s": 1_250, "succeeded": 1_200});
        let hour = "last 60 minutes: engines|no hits|21 min ago|1 200|0";
        assert_eq!(shown(&missed), [quarter, hour]);
    }
}
