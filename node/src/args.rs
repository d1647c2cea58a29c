//! Command-line definitions. Settings are interpreted by `config`, and other options by their command.

mod backup;
mod bench;
mod certs;
mod cluster;
mod diagnose;
mod import;
mod lab;
mod model;
mod policy;
mod prompts;
mod quota;
mod storage;
mod token;
mod trust;

use std::path::PathBuf;
use std::time::Duration;

use clap::{ArgMatches, Args, FromArgMatches, Parser, Subcommand, ValueEnum};

pub(crate) use backup::{BackupCommand, LocationArguments, TransferArguments};
pub(crate) use bench::BenchArguments;
pub(crate) use certs::{
    CertsCommand, CertsInitArguments, CertsNodeArguments, CertsRenewArguments,
    CertsRequestArguments, CertsServeArguments,
};
pub(crate) use cluster::{
    AdminArguments, ClusterCommand, JobArguments, JobOptions, NodeCommand, NodeDrainArguments,
    NodeJoinArguments, RebalanceArguments, Throttle,
};
pub(crate) use diagnose::{DoctorArguments, MonitorArguments, StatsArguments};
pub(crate) use import::ImportArguments;
pub(crate) use lab::LabCommand;
pub(crate) use model::{ModelCommand, ModelPullArguments};
pub(crate) use policy::{BudgetArguments, ExplainArguments, PolicyArguments, StrategyArguments};
pub(crate) use prompts::{PromptsCommand, WarmArguments};
pub(crate) use quota::QuotaCommand;
pub(crate) use storage::StorageCommand;
pub(crate) use token::{TokenCommand, TokenCreateArguments, TokenUserArguments};
pub(crate) use trust::TrustArguments;

const EXAMPLES: &str = "\
Examples:
  ultrakv demo                                   watch a cluster reuse a prefix and lose a node
  ultrakv demo --services                        try the business services
  ultrakv start                                  a node on 127.0.0.1:7800, admin on 127.0.0.1:7801
  ultrakv start --config kv.yaml --model ./llama serve a Hugging Face model directory
  ultrakv start --model HuggingFaceTB/SmolLM2-135M-Instruct    download and serve a model
  ultrakv config check --config kv.yaml          list all problems, with file and line
  ultrakv stats -o json                          statistics of a running node
  ultrakv policy                                 which blocks would be evicted next, and why
  ultrakv lab replay trace.jsonl                 compare eviction policies on a trace
  ultrakv start --certs node-1 --data data --found    the first node of a cluster
  ultrakv cluster layout                         slots per member
  ultrakv token create ci --scope default:write  create a token for a client";

const VLLM: &str = r#"To connect vLLM, install the Python package `ultrakv` beside it, start a node, and run:
  vllm serve MODEL --shutdown-timeout 20 --kv-transfer-config '{"kv_connector": "UltraKVConnector",
    "kv_connector_module_path": "ultrakv.vllm", "kv_role": "kv_both"}'"#;

/// The help text on exit statuses; scripts depend on them.
const EXIT_STATUS: &str = "\
Exit status:
  0  done
  1  the operation failed
  2  wrong usage or settings
  3  cannot connect, or timed out
  4  not authorized (token missing or wrong)
  5  reached, but unhealthy";

/// A distributed KV cache for transformer inference, as in vLLM and SGLang.
///
/// Data goes to stdout; progress and logs go to stderr.
#[derive(Debug, Parser)]
#[command(
    name = "ultrakv",
    version = crate::version::DISPLAYED,
    arg_required_else_help = true,
    subcommand_required = true,
    after_long_help = format!("{EXAMPLES}\n\n{VLLM}\n\n{EXIT_STATUS}"),
    after_help = EXAMPLES
)]
pub(crate) struct Arguments {
    /// The command to run.
    #[command(subcommand)]
    pub(crate) command: Command,
}

/// The command to run.
#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Start a node and serve until SIGTERM or Ctrl-C.
    Start(StartArguments),
    /// Run a local cluster that reuses a prefix, loses a node and adds one.
    Demo(DemoArguments),
    /// Measure a running node or cluster as an inference engine would use it.
    Bench(BenchArguments),
    /// Print the statistics of a running node.
    Stats(StatsArguments),
    /// Watch the cluster's hits, latency, throughput, memory, nodes and GPUs.
    Monitor(MonitorArguments),
    /// Diagnose the cluster and say what to change; exit 5 if there is a problem.
    Doctor(DoctorArguments),
    /// Check the health of a running node.
    Health(HealthArguments),
    /// List the business services and their routes, or print the profile of one.
    Services(ServicesArguments),
    /// Check and show settings, or plan memory.
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Create a cluster's CA and node certificates.
    #[command(subcommand)]
    Certs(CertsCommand),
    /// Show cluster status and slots, and manage the jobs that move slots.
    #[command(subcommand)]
    Cluster(ClusterCommand),
    /// Add, drain and remove nodes.
    #[command(subcommand)]
    Node(NodeCommand),
    /// Manage access tokens and users.
    #[command(subcommand)]
    Token(TokenCommand),
    /// Show each shard's eviction policy and its next victims.
    Policy(PolicyArguments),
    /// Explain the eviction status of one block or entry.
    Explain(ExplainArguments),
    /// List, pin, release and warm prompts, or erase those of one user.
    #[command(subcommand)]
    Prompts(PromptsCommand),
    /// Show or change service quotas.
    #[command(subcommand)]
    Quota(QuotaCommand),
    /// Show or change a running node's memory budget.
    Budget(BudgetArguments),
    /// Show or change a service's eviction and encoding strategy.
    Strategy(StrategyArguments),
    /// Create, list, verify, restore and prune backups.
    #[command(subcommand)]
    Backup(BackupCommand),
    /// Salvage or discard a stopped node's entries, or recover a cluster from it.
    #[command(subcommand)]
    Storage(StorageCommand),
    /// Copy the keys of a running Redis or Valkey into entries, with their TTLs.
    Import(ImportArguments),
    /// Download models from the Hugging Face hub.
    #[command(subcommand)]
    Model(ModelCommand),
    /// Generate and replay traces, and measure codecs, without a running node.
    #[command(subcommand)]
    Lab(LabCommand),
}

/// Where settings come from, in rising order of precedence: files, files of variables, variables, flags.
#[derive(Debug, Default, Args)]
#[command(next_help_heading = "Settings")]
pub(crate) struct SettingsArguments {
    /// A YAML file; may be repeated, later files win.
    #[arg(
        long = "config",
        value_name = "FILE",
        env = "ULTRAKV_CONFIG",
        value_delimiter = ','
    )]
    pub(crate) files: Vec<PathBuf>,
    /// A file of NAME=value lines; may be repeated. Environment variables override it.
    #[arg(
        long = "env-file",
        value_name = "FILE",
        env = "ULTRAKV_ENV_FILE",
        value_delimiter = ','
    )]
    pub(crate) env_files: Vec<PathBuf>,
    /// One setting, such as `cache.bytes_max=2GiB`; may be repeated.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,
    /// Address of the main listener [setting http.bind].
    #[arg(long, value_name = "ADDRESS")]
    pub(crate) http: Option<String>,
    /// Address of the admin listener [setting admin.bind].
    #[arg(long, alias = "admin-url", value_name = "ADDRESS", value_parser = without_scheme)]
    pub(crate) admin: Option<String>,
    /// Also serve the business services, on ports 8000 to 8005 [setting service_doors.open].
    #[arg(long)]
    pub(crate) services: bool,
    /// A Hugging Face model directory, org/name or org/name@revision on the hub, `built-in` for a toy [setting model.folder], or the
    /// URL of an OpenAI-compatible server.
    #[arg(long, value_name = "MODEL")]
    pub(crate) model: Option<String>,
    /// A sentence model for comparing meanings: a directory, or org/name on the hub [setting model.embedding_folder].
    #[arg(long, value_name = "MODEL")]
    pub(crate) embedding_model: Option<String>,
    /// Directory from `ultrakv certs node`; enables clustering [setting cluster.certs].
    #[arg(long, value_name = "FOLDER")]
    pub(crate) certs: Option<String>,
    /// Directory for what outlasts a restart. Default: ultrakv-data [setting node.data].
    #[arg(long, value_name = "FOLDER")]
    pub(crate) data: Option<String>,
    /// Keep nothing: every start is empty [setting node.ephemeral].
    #[arg(long)]
    pub(crate) ephemeral: bool,
    /// Where peers reach this node, such as 10.0.0.2:7802. Its other ports and its name follow [setting cluster.address].
    #[arg(long, value_name = "HOST:PORT")]
    pub(crate) address: Option<String>,
    /// Cluster addresses of seed members, used while the data directory holds no cluster [setting cluster.join].
    #[arg(long, value_name = "HOST:PORT", num_args = 1.., value_delimiter = ',')]
    pub(crate) join: Vec<String>,
    /// Create a cluster if neither the data directory nor the --join seeds have one [setting cluster.found].
    #[arg(long)]
    pub(crate) found: bool,
    /// Log format. The default is text on a terminal, otherwise JSON [setting log.format].
    #[arg(long, value_name = "auto|text|json|ecs")]
    pub(crate) log_format: Option<String>,
    /// error, warn, info, debug, trace, or directives [setting log.level].
    #[arg(long, value_name = "LEVEL")]
    pub(crate) log_level: Option<String>,
}

/// Strips `http://` from an address, so that a node accepts the same form as its clients.
fn without_scheme(text: &str) -> Result<String, !> {
    let address = text.trim_prefix("http://");
    Ok(address.trim_end_matches('/').to_owned())
}

/// `ultrakv start`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ultrakv start
  ultrakv start --config kv.yaml --env-file production.env
  ultrakv start --http 127.0.0.1:0 --admin 127.0.0.1:0 --announce /run/ultrakv.json
  ultrakv start --nodes 3     a cluster on this machine
  ultrakv start --services --model http://127.0.0.1:8080    with the six business services

The first node of a cluster, and each further one:
  ultrakv start --certs node-1 --data data --address 10.0.0.1:7802 --found
  ultrakv start --certs node-2 --data data --address 10.0.0.2:7802 --join 10.0.0.1:7802

On SIGTERM or Ctrl-C the node reports not ready and hands its slots to other members
(limits.drain_timeout). It keeps serving for at least limits.shutdown_delay, then
refuses new connections and finishes its requests (limits.shutdown_timeout).
A second Ctrl-C skips the waiting.")]
pub(crate) struct StartArguments {
    /// Settings.
    #[command(flatten)]
    pub(crate) settings: SettingsArguments,
    /// Once ready, write the node's addresses, process id and node id to this JSON file.
    #[arg(long, value_name = "FILE")]
    pub(crate) announce: Option<PathBuf>,
    /// Run a cluster of so many nodes on this machine, by default in the folder ultrakv-nodes. Each node's ports are at least 10 above the previous one's.
    #[arg(
        long,
        value_name = "N",
        value_parser = clap::value_parser!(u16).range(1..=9),
        conflicts_with_all = ["certs", "address", "join", "found", "announce"]
    )]
    pub(crate) nodes: Option<u16>,
    /// Stop when stdin closes, so that the node cannot outlive whoever started it.
    #[arg(long, hide = true)]
    pub(crate) stop_with_stdin: bool,
}

/// `ultrakv services`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ultrakv services                                       every service, its port and its routes
  ultrakv services gamma_app > profiles/gamma_app.yaml   its profile, as a template for your own
  ultrakv services --set service_doors.profiles=profiles    with the profiles of a folder")]
pub(crate) struct ServicesArguments {
    /// Print the profile of this service.
    pub(crate) name: Option<String>,
    /// Settings.
    #[command(flatten)]
    pub(crate) settings: SettingsArguments,
    /// Output format.
    #[command(flatten)]
    pub(crate) output: Output,
}

/// `ultrakv demo`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ultrakv demo
  ultrakv demo --services    show what the cache saves the business services, on three nodes
  ultrakv demo --keep        leave the nodes up until Ctrl-C, and print where they listen
  ultrakv demo --model HuggingFaceTB/SmolLM2-135M-Instruct    use a small real model
  ultrakv demo -o json

The nodes run on this machine, on free ports and in a temporary directory. With --services the
first node uses ports 8000 to 8005 if they are free. The exit status is 1 if a response was wrong,
an entry was lost, a request failed, or nothing was reused.")]
pub(crate) struct DemoArguments {
    /// A model directory or hub name, loaded by each of the four nodes. Default: the built-in toy model.
    #[arg(long, value_name = "MODEL")]
    pub(crate) model: Option<PathBuf>,
    /// Show the business services and their cache savings instead of a failover.
    #[arg(long)]
    pub(crate) services: bool,
    /// Leave the nodes up until Ctrl-C, and print where they listen.
    #[arg(long)]
    pub(crate) keep: bool,
    /// Output format.
    #[command(flatten)]
    pub(crate) output: Output,
}

/// How to reach a running node.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ultrakv stats
  ultrakv stats --url http://10.0.0.7:7800 --token-file token -o json")]
pub(crate) struct ClientArguments {
    /// URL of the node's main listener.
    #[arg(
        long,
        value_name = "URL",
        env = "ULTRAKV_URL",
        default_value = "http://127.0.0.1:7800"
    )]
    pub(crate) url: String,
    /// A file whose first line is the token (or `service token`).
    #[arg(long, value_name = "FILE", env = "ULTRAKV_TOKEN_FILE")]
    pub(crate) token_file: Option<PathBuf>,
    /// The certificate authorities to trust.
    #[command(flatten)]
    pub(crate) trust: TrustArguments,
    /// Timeout for the response.
    #[arg(long, value_name = "TIME", env = "ULTRAKV_TIMEOUT", default_value = "5s", value_parser = humantime::parse_duration)]
    pub(crate) timeout: Duration,
    /// Output format.
    #[command(flatten)]
    pub(crate) output: Output,
}

/// `ultrakv health`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ultrakv health                                   exit 0 when healthy, 5 when not, 3 when unreachable
  ultrakv health --ready                           show every check of /readyz
  ultrakv health --ready --admin-url http://127.0.0.1:7801")]
pub(crate) struct HealthArguments {
    /// How to reach the node.
    #[command(flatten)]
    pub(crate) client: ClientArguments,
    /// Check readiness, at /readyz on the admin listener.
    #[arg(long)]
    pub(crate) ready: bool,
    /// URL of the node's admin listener. Without --url, this flag implies --ready.
    #[arg(
        long,
        visible_alias = "admin",
        value_name = "URL",
        env = "ULTRAKV_ADMIN_URL",
        default_value = "http://127.0.0.1:7801"
    )]
    pub(crate) admin_url: String,
}

/// `ultrakv config`.
#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Print every problem and every warning; exit 2 when there are problems.
    Check(ConfigArguments),
    /// Print the effective settings, each with where it was set.
    Show(ConfigShowArguments),
    /// Print the memory that a model needs for various token counts.
    Plan(PlanArguments),
    /// Print the JSON schema of a settings file.
    Schema,
}

/// `ultrakv config check`.
#[derive(Debug, Args)]
pub(crate) struct ConfigArguments {
    /// Settings.
    #[command(flatten)]
    pub(crate) settings: SettingsArguments,
    /// Output format.
    #[command(flatten)]
    pub(crate) output: Output,
}

/// `ultrakv config show`.
#[derive(Debug, Args)]
pub(crate) struct ConfigShowArguments {
    /// Settings.
    #[command(flatten)]
    pub(crate) settings: SettingsArguments,
    /// `yaml` can be loaded as a settings file; `json` lists each value with its origin.
    #[arg(short, long, alias = "format", value_enum, default_value_t)]
    pub(crate) output: ShowOutput,
}

/// `ultrakv config plan`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ultrakv config plan                              for the configured model
  ultrakv config plan --model-dir ./llama --config kv.yaml
  ultrakv config plan --model-dir HuggingFaceTB/SmolLM2-135M-Instruct
  ultrakv config plan --layers 32 --kv-heads 32 --head-size 128 --dtype float16   a 7B-class model")]
pub(crate) struct PlanArguments {
    /// Settings.
    #[command(flatten)]
    pub(crate) settings: SettingsArguments,
    /// Read the shape from this model directory or hub name, without downloading weights.
    #[arg(long, value_name = "MODEL", conflicts_with_all = ["layers", "kv_heads", "head_size"])]
    pub(crate) model_dir: Option<PathBuf>,
    /// Decoder layers.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) layers: Option<u16>,
    /// KV heads.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) kv_heads: Option<u16>,
    /// Dimensions per head.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..))]
    pub(crate) head_size: Option<u16>,
    /// Data type of keys and values. The default is model.kv_dtype, or with --model-dir the model's own.
    #[arg(long, value_name = "float32|float16|bfloat16|fp8")]
    pub(crate) dtype: Option<ultrakv_config::NumberType>,
    /// Cache strategy.
    #[arg(long, value_name = "NAME")]
    pub(crate) strategy: Option<String>,
    /// Output format.
    #[command(flatten)]
    pub(crate) output: Output,
}

/// How results are written.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum Output {
    /// Human-readable text.
    #[default]
    Table,
    /// One object: snake_case keys, raw bytes and seconds.
    Json,
    /// The same object as YAML.
    Yaml,
}

// The flag that a command gets by flattening an `Output` field.
#[derive(Args)]
struct OutputFlag {
    /// Output format.
    #[arg(
        short,
        long,
        alias = "format",
        value_enum,
        env = "ULTRAKV_OUTPUT",
        default_value_t
    )]
    output: Output,
}

impl FromArgMatches for Output {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        OutputFlag::from_arg_matches(matches).map(|flag| flag.output)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|output| *self = output)
    }
}

impl Args for Output {
    fn augment_args(command: clap::Command) -> clap::Command {
        OutputFlag::augment_args(command)
    }

    fn augment_args_for_update(command: clap::Command) -> clap::Command {
        OutputFlag::augment_args_for_update(command)
    }
}

/// How settings are written.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub(crate) enum ShowOutput {
    /// A settings file.
    #[default]
    Yaml,
    /// A list of key, value and origin.
    Json,
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use clap::CommandFactory as _;

    #[test]
    fn the_command_line_is_consistent() {
        Arguments::command().debug_assert();
    }

    #[test]
    fn commands_take_both_admin_flags_and_sizes_with_units() {
        let parse = |line: String| Arguments::parse_from(line.split(' ')).command;
        for flag in ["--admin", "--admin-url"] {
            let health = parse(format!("ultrakv health --ready {flag} a:1"));
            assert_matches!(health, Command::Health(health) if health.admin_url == "a:1");
            let start = parse(format!("ultrakv start {flag} http://a:1/"));
            assert_matches!(start, Command::Start(start) if start.settings.admin.as_deref() == Some("a:1"));
            let sizes = "--bytes 2GiB --pinned-bytes 4096";
            let quota = parse(format!("ultrakv quota set bul {sizes} {flag} a:1"));
            let Command::Quota(QuotaCommand::Set(set)) = quota else {
                panic!("{quota:?}")
            };
            assert_eq!((set.bytes, set.pinned_bytes), (Some(2 << 30), Some(4096)));
            assert_eq!(set.reach.admin, "a:1");
        }
    }

    #[test]
    fn every_variable_of_the_command_line_is_known_to_the_settings() {
        fn visit(command: &clap::Command, seen: &mut Vec<String>) {
            seen.extend(
                command
                    .get_arguments()
                    .filter_map(|argument| argument.get_env())
                    .map(|name| name.to_string_lossy().into_owned()),
            );
            command
                .get_subcommands()
                .for_each(|command| visit(command, seen));
        }
        let mut seen = Vec::new();
        visit(&Arguments::command(), &mut seen);
        // Only variables with one of our prefixes are refused when unknown.
        for name in seen.iter().filter(|name| ultrakv_config::is_prefixed(name)) {
            assert!(
                ultrakv_config::COMMAND_LINE_VARIABLES.contains(&name.as_str()),
                "{name} would be refused as an unknown variable"
            );
        }
    }
}
