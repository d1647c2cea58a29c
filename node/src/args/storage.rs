//! Arguments of `ultrakv storage`.

use clap::{Args, Subcommand};

use super::{Output, SettingsArguments};

/// `ultrakv storage`.
#[derive(Debug, Subcommand)]
pub(crate) enum StorageCommand {
    /// Rewrite a damaged entry log from what can be read, and report what was lost.
    Salvage(StorageArguments),
    /// Give up the node's entries, so that it starts without them. The log is renamed, not deleted.
    Discard(StorageArguments),
    /// Make this member the only one of a new cluster, after most members are gone for good.
    ForceNewCluster(StorageArguments),
    /// Free the memory that a stopped node has left in cache.memory_path. Its blocks there are lost.
    FreeMemory(StorageArguments),
}

/// Options of every `ultrakv storage` command.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ultrakv storage salvage --config kv.yaml
  ultrakv storage force-new-cluster --certs node-1 --data /var/lib/ultrakv

Stop the node first, and give the settings that it starts with.")]
pub(crate) struct StorageArguments {
    /// Settings.
    #[command(flatten)]
    pub(crate) settings: SettingsArguments,
    /// Output format.
    #[command(flatten)]
    pub(crate) output: Output,
}
