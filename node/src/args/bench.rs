//! Arguments of `ultrakv bench`.

use std::path::PathBuf;

use clap::{Args, value_parser};
use ultrakv_config::NumberType;

use super::ClientArguments;

/// `ultrakv bench`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ultrakv bench
  ultrakv bench --url http://10.0.0.7:7800 --model Qwen/Qwen3-8B --tokens 2048
  ultrakv bench --url https://10.0.0.7:7800 --ca ca.pem --token-file token")]
pub(crate) struct BenchArguments {
    /// The node to measure, or any member of the cluster.
    #[command(flatten)]
    pub(crate) client: ClientArguments,
    /// Use the pages of this model directory or hub name; no weights are downloaded.
    #[arg(long, value_name = "MODEL", conflicts_with = "token_bytes")]
    pub(crate) model: Option<PathBuf>,
    /// Data type of that model's keys and values, if it is not the model's own.
    #[arg(long, value_name = "float32|float16|bfloat16|fp8", requires = "model")]
    pub(crate) dtype: Option<NumberType>,
    /// Bytes of one token's keys and values. The default is that of Llama 3 8B.
    #[arg(long, value_name = "N", default_value_t = 131_072, value_parser = value_parser!(u32).range(1..))]
    pub(crate) token_bytes: u32,
    /// Tokens in a prompt.
    #[arg(long, value_name = "N", default_value_t = 1_024, value_parser = value_parser!(u32).range(16..=1 << 20))]
    pub(crate) tokens: u32,
    /// The most prompts to store and load. They take up to half of the free memory, and expire after a minute.
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = value_parser!(u16).range(1..))]
    pub(crate) prompts: u16,
    /// Store all prompts, even if they evict other blocks.
    #[arg(long)]
    pub(crate) evict: bool,
    /// Use TCP also for nodes on this machine.
    #[arg(long)]
    pub(crate) tcp: bool,
}
