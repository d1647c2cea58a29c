//! Arguments of `ultrakv model`.

use clap::{Args, Subcommand};

use super::Output;
use crate::hub::ModelName;

/// `ultrakv model`.
#[derive(Debug, Subcommand)]
pub(crate) enum ModelCommand {
    /// Download a model and print its directory.
    Pull(ModelPullArguments),
}

/// `ultrakv model pull`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ultrakv model pull HuggingFaceTB/SmolLM2-135M-Instruct
  ultrakv model pull HuggingFaceTB/SmolLM2-135M-Instruct@main -o json      also print the commit
  HF_HOME=/models ultrakv model pull HuggingFaceTB/SmolLM2-135M-Instruct   for machines without a network

Downloads config.json, the tokenizer and the safetensors weights. Interrupted downloads resume.
The cache and its variables are those of Python's huggingface_hub: HF_HOME, HF_HUB_CACHE, HF_ENDPOINT, HF_TOKEN, HF_HUB_OFFLINE,
HF_HUB_ETAG_TIMEOUT, HF_HUB_DOWNLOAD_TIMEOUT.")]
pub(crate) struct ModelPullArguments {
    /// The model's name on the hub, optionally with a branch, tag or commit.
    #[arg(value_name = "ORG/NAME[@REVISION]")]
    pub(crate) name: ModelName,
    /// Output format.
    #[command(flatten)]
    pub(crate) output: Output,
}
