//! Arguments of `ultrakv prompts`.

use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand};

use super::{AdminArguments, ClientArguments};

/// `ultrakv prompts`.
#[derive(Debug, Subcommand)]
pub(crate) enum PromptsCommand {
    /// Print the prompts that the cluster keeps.
    List(AdminArguments),
    /// Keep a listed prompt until it is released.
    Pin(PromptArguments),
    /// Stop keeping a prompt. It stays cached until it is evicted.
    Release(PromptArguments),
    /// Have the model servers compute prompts, and keep them.
    Warm(WarmArguments),
    /// Erase all that a service stored under a cache_salt.
    Erase(EraseArguments),
}

/// `ultrakv prompts pin` and `release`.
#[derive(Debug, Args)]
pub(crate) struct PromptArguments {
    /// The id that `ultrakv prompts list` shows.
    #[arg(value_name = "ID", value_parser = |id: &str| u64::from_str_radix(id, 16))]
    pub(crate) id: u64,
    /// How to reach the cluster.
    #[command(flatten)]
    pub(crate) reach: AdminArguments,
}

/// `ultrakv prompts warm`.
#[derive(Debug, Args)]
#[command(mut_arg("timeout", |it| it.default_value("2m")), after_help = "\
Examples:
  ultrakv prompts warm request.json --keep 24h
  ultrakv prompts warm requests.jsonl --messages")]
pub(crate) struct WarmArguments {
    /// A file with the JSON bodies of chat or completion requests.
    #[arg(value_name = "FILE")]
    pub(crate) file: PathBuf,
    /// How long each prompt is kept after its last use, up to 24h.
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = humantime::parse_duration)]
    pub(crate) keep: Duration,
    /// The bodies are for /v1/messages.
    #[arg(long)]
    pub(crate) messages: bool,
    /// How to reach the node.
    #[command(flatten)]
    pub(crate) client: ClientArguments,
}

/// `ultrakv prompts erase`.
#[derive(Debug, Args)]
#[command(mut_arg("timeout", |it| it.default_value("2m")))]
pub(crate) struct EraseArguments {
    /// The cache_salt of the user's requests.
    #[arg(value_name = "CACHE_SALT")]
    pub(crate) cache_salt: String,
    /// How to reach the node.
    #[command(flatten)]
    pub(crate) client: ClientArguments,
}
