//! Arguments of `ultrakv backup`.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::{AdminArguments, Output};

/// `ultrakv backup`.
#[derive(Debug, Subcommand)]
pub(crate) enum BackupCommand {
    /// Back up the cluster or one service. The archive holds secrets.
    #[command(after_help = "\
Examples:
  ultrakv backup create cache.ukvb                 a file on this machine
  ultrakv backup create cache.ukvb --no-blocks     only entries and metadata
  ultrakv backup create backups/ --service bul     a new, dated archive in a folder
  ultrakv backup create s3://bucket/ultrakv/       the same on S3, configured by the AWS_* variables")]
    Create(CreateArguments),
    /// List the archives in a folder.
    List(LocationArguments),
    /// Check every byte of an archive, and print what it holds.
    Verify(LocationArguments),
    /// Replace the data of an archive's services with the archive's.
    Restore(TransferArguments),
    /// Delete old archives from a folder.
    Prune(PruneArguments),
}

/// `ultrakv backup create`.
#[derive(Debug, Args)]
pub(crate) struct CreateArguments {
    /// Leave out the blocks, which engines can compute again.
    #[arg(long)]
    pub(crate) no_blocks: bool,
    /// The archive, and how to reach the cluster.
    #[command(flatten)]
    pub(crate) transfer: TransferArguments,
}

/// `ultrakv backup create` and `restore`.
#[derive(Debug, Args)]
pub(crate) struct TransferArguments {
    /// The archive: a path on this machine, or an s3:// URL. `create` also takes a folder.
    #[arg(value_name = "LOCATION")]
    pub(crate) location: String,
    /// Only this service, with the others of its share group.
    #[arg(long, value_name = "SERVICE")]
    pub(crate) service: Option<String>,
    /// How to reach the cluster.
    #[command(flatten)]
    pub(crate) reach: AdminArguments,
}

/// The arguments of the commands that need no node.
#[derive(Debug, Args)]
pub(crate) struct LocationArguments {
    /// A path on this machine, or an s3:// URL.
    #[arg(value_name = "LOCATION")]
    pub(crate) location: String,
    /// Output format.
    #[command(flatten)]
    pub(crate) output: Output,
}

/// `ultrakv backup prune`.
#[derive(Debug, Args)]
pub(crate) struct PruneArguments {
    /// The folder.
    #[command(flatten)]
    pub(crate) folder: LocationArguments,
    /// Delete archives of at least this age.
    #[arg(long, value_name = "TIME", default_value = "30d", value_parser = humantime::parse_duration)]
    pub(crate) older_than: Duration,
    /// Keep this many of the newest archives of the cluster, and of each service.
    #[arg(long, value_name = "N", default_value_t = 3)]
    pub(crate) keep: usize,
}
