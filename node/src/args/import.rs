//! Arguments of `ultrakv import`.

use clap::Args;

use super::ClientArguments;

/// `ultrakv import`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ultrakv import                                   from $REDIS_URL
  ultrakv import redis://127.0.0.1:6379/2 --match 'session:*' --service bul

The exit status is 1 if a key could not be copied; each such key is listed on stderr.")]
pub(crate) struct ImportArguments {
    /// The server to copy from, such as `redis://:PASSWORD@HOST:6379/0`; `rediss://` uses TLS.
    #[arg(value_name = "SOURCE", env = "REDIS_URL", hide_env_values = true)]
    pub(crate) source: String,
    /// Only the keys that match this pattern, as in SCAN.
    #[arg(long = "match", value_name = "PATTERN", default_value = "*")]
    pub(crate) pattern: String,
    /// The service that gets the entries. Default: the token's.
    #[arg(long, value_name = "SERVICE")]
    pub(crate) service: Option<String>,
    /// The database that gets the keys, whichever the source's URL names.
    #[arg(long, value_name = "NUMBER", default_value_t = 0, value_parser = clap::value_parser!(u8).range(..16))]
    pub(crate) database: u8,
    /// Overwrite entries that exist.
    #[arg(long)]
    pub(crate) replace: bool,
    /// How to reach the node.
    #[command(flatten)]
    pub(crate) client: ClientArguments,
}
