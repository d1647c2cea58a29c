//! Arguments of `ultrakv quota`.

use clap::{Args, Subcommand};

use super::AdminArguments;
use super::policy::size;

/// `ultrakv quota`.
#[derive(Debug, Subcommand)]
pub(crate) enum QuotaCommand {
    /// Print each service's cluster-wide quota and its usage on the node at --admin.
    List(AdminArguments),
    /// Set a service's quota, replacing the previous one.
    Set(QuotaSetArguments),
    /// Remove a service's quota. A quota in the settings applies again.
    Remove(QuotaRemoveArguments),
}

/// `ultrakv quota set`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ultrakv quota set bul --bytes 2GiB --tokens 200000
  ultrakv quota set bul --requests 6000          per minute, for all its clients together

An omitted option means no limit. Quotas are cluster-wide. A service over its quota loses its own
least recently used blocks; other services are not affected.")]
pub(crate) struct QuotaSetArguments {
    /// The service.
    #[arg(value_name = "SERVICE")]
    pub(crate) service: String,
    /// Bytes of blocks and entries.
    #[arg(long, value_name = "BYTES", value_parser = size)]
    pub(crate) bytes: Option<u64>,
    /// Tokens of cached blocks.
    #[arg(long, value_name = "N")]
    pub(crate) tokens: Option<u64>,
    /// Requests per minute, for all its clients together.
    #[arg(long, value_name = "N")]
    pub(crate) requests: Option<u64>,
    /// Bytes of hard-pinned blocks.
    #[arg(long, value_name = "BYTES", value_parser = size)]
    pub(crate) pinned_bytes: Option<u64>,
    /// How to reach the cluster.
    #[command(flatten)]
    pub(crate) reach: AdminArguments,
}

/// `ultrakv quota remove`.
#[derive(Debug, Args)]
pub(crate) struct QuotaRemoveArguments {
    /// The service.
    #[arg(value_name = "SERVICE")]
    pub(crate) service: String,
    /// How to reach the cluster.
    #[command(flatten)]
    pub(crate) reach: AdminArguments,
}
