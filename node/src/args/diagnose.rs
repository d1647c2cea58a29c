//! Arguments of `ultrakv stats`, `ultrakv monitor` and `ultrakv doctor`.

use std::time::Duration;

use clap::Args;

use super::{AdminArguments, ClientArguments, Output};

/// The original system's flag for JSON output.
#[derive(Debug, Args)]
pub(crate) struct JsonFlag {
    /// The same as `-o json`.
    #[arg(long)]
    json: bool,
}

impl JsonFlag {
    /// JSON if the flag is set, or else `output`.
    pub(crate) const fn or(&self, output: Output) -> Output {
        if self.json { Output::Json } else { output }
    }
}

/// `ultrakv stats`.
#[derive(Debug, Args)]
pub(crate) struct StatsArguments {
    /// How to reach the node.
    #[command(flatten)]
    pub(crate) client: ClientArguments,
    /// Whether to print JSON.
    #[command(flatten)]
    pub(crate) json: JsonFlag,
}

/// `ultrakv monitor`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ultrakv monitor --dashboard            full screen; q quits
  ultrakv monitor --interval 1           a line a second
  ultrakv monitor --count 1 -o json      one sample for a script")]
pub(crate) struct MonitorArguments {
    /// Show a full-screen dashboard, if stdout is a terminal.
    #[arg(long)]
    pub(crate) dashboard: bool,
    /// Seconds between two lines.
    #[arg(long, value_name = "SECONDS", default_value = "5", value_parser = period)]
    pub(crate) interval: Duration,
    /// Seconds between two updates of the dashboard.
    #[arg(long, value_name = "SECONDS", default_value = "2", value_parser = period)]
    pub(crate) refresh: Duration,
    /// Also print a line for each node, GPU and finding.
    #[arg(short, long)]
    pub(crate) verbose: bool,
    /// Exit after this many samples.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    pub(crate) count: Option<u64>,
    /// How to reach the cluster.
    #[command(flatten)]
    pub(crate) reach: AdminArguments,
}

/// `ultrakv doctor`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ultrakv doctor                         exit 0 without problems, 5 with any
  ultrakv doctor --gpu                   test this machine's GPUs; needs no node
  ultrakv doctor --rdma                  test and measure a node's RDMA links
  ultrakv doctor --admin 10.0.0.7:7801 --token-file tokens --json")]
pub(crate) struct DoctorArguments {
    /// Test CUDA IPC and measure copies on this machine's GPUs, instead of checking a cluster.
    #[arg(long)]
    pub(crate) gpu: bool,
    /// Test and measure the node's RDMA links to other members, instead of checking the cluster.
    #[arg(long, conflicts_with = "gpu")]
    pub(crate) rdma: bool,
    /// Play the engine on this GPU, for `--gpu`.
    #[arg(long, hide = true, value_name = "N")]
    pub(crate) gpu_engine: Option<u32>,
    /// Whether to print JSON.
    #[command(flatten)]
    pub(crate) json: JsonFlag,
    /// How to reach the cluster.
    #[command(flatten)]
    pub(crate) reach: AdminArguments,
}

fn period(text: &str) -> Result<Duration, &'static str> {
    let seconds = text.parse::<f64>().ok();
    let seconds = seconds.filter(|seconds| (0.1..=3_600.0).contains(seconds));
    seconds
        .map(Duration::from_secs_f64)
        .ok_or("expected a number of seconds from 0.1 to 3600")
}
