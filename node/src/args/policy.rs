//! Arguments of `ultrakv policy`, `explain`, `budget` and `strategy`.

use clap::{Args, ValueEnum};

use super::AdminArguments;

/// `ultrakv policy`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ultrakv policy                    each shard's policy and next victims
  ultrakv policy --next 100
  ultrakv policy --classes          adaptive's block classes
  ultrakv policy -o json | jq '.shards[].figures'
  ultrakv policy --set lru          switch this node's policy until restart; evicts nothing

Shows only the shards of the node at --admin. Listing a block does not count as using it.")]
pub(crate) struct PolicyArguments {
    /// Number of upcoming victims to list per shard, up to 256.
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u16).range(0..=256))]
    pub(crate) next: u16,
    /// Switch the node to this policy until it restarts.
    #[arg(long, value_name = "NAME")]
    pub(crate) set: Option<String>,
    /// Also print the policy's classes and statistics.
    #[arg(long)]
    pub(crate) classes: bool,
    /// How to reach the node.
    #[command(flatten)]
    pub(crate) reach: AdminArguments,
}

/// `ultrakv budget`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ultrakv budget                    limits and use of each shard
  ultrakv budget --bytes 2GiB       until restart, when cache.bytes_max applies again
  ultrakv budget --tokens none

Blocks that no longer fit are evicted at once. A budget that is too small for the hard pins and
kept entries is refused.")]
pub(crate) struct BudgetArguments {
    /// Budget for blocks and entries together, such as `2GiB`.
    #[arg(long, value_name = "BYTES", value_parser = size)]
    pub(crate) bytes: Option<u64>,
    /// Budget in cached tokens; `none` removes it.
    #[arg(long, value_name = "N", value_parser = tokens)]
    pub(crate) tokens: Option<Tokens>,
    /// Part of the budget available to entries. Default: the same proportion as before.
    #[arg(long, value_name = "BYTES", value_parser = size)]
    pub(crate) entry_bytes: Option<u64>,
    /// How to reach the node.
    #[command(flatten)]
    pub(crate) reach: AdminArguments,
}

/// A token limit, or `None` for no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Tokens(pub(crate) Option<u64>);

pub(super) fn size(text: &str) -> Result<u64, String> {
    let spaced = text.replace(char::is_whitespace, " ");
    let size = spaced.parse::<bytesize::ByteSize>();
    size.map(|size| size.as_u64())
        .map_err(|_| "expected a number of bytes, such as 2GiB".to_owned())
}

fn tokens(text: &str) -> Result<Tokens, String> {
    if text == "none" {
        return Ok(Tokens(None));
    }
    let tokens = text.parse().map(|tokens| Tokens(Some(tokens)));
    tokens.map_err(|_| "expected a number of tokens, or `none`".to_owned())
}

/// `ultrakv strategy`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ultrakv strategy bul                     show the service's strategy
  ultrakv strategy bul quantized           change it on every node; survives restarts
  ultrakv strategy bul lru --quantize --quantization-bits 4 --error-max 0.3
  ultrakv strategy bul --reset             return to each node's settings

A strategy also sets the service's eviction policy. To change the node's, use `ultrakv policy --set`.")]
pub(crate) struct StrategyArguments {
    /// The service.
    #[arg(value_name = "SERVICE")]
    pub(crate) service: String,
    /// lru, lfu, adaptive, compressed or quantized; paged if the node's pages are small enough.
    #[arg(value_name = "STRATEGY", conflicts_with = "reset")]
    pub(crate) strategy: Option<String>,
    /// Compress blocks losslessly.
    #[arg(long, requires = "strategy", conflicts_with = "reset")]
    pub(crate) compress: bool,
    /// Quantize blocks within the service's accepted error.
    #[arg(long, requires = "strategy", conflicts_with = "reset")]
    pub(crate) quantize: bool,
    /// Fewest bits per number, 8 or 4.
    #[arg(
        long,
        value_name = "BITS",
        requires = "strategy",
        conflicts_with = "reset"
    )]
    pub(crate) quantization_bits: Option<u32>,
    /// Target ratio of stored to original bytes.
    #[arg(
        long,
        value_name = "RATIO",
        requires = "strategy",
        conflicts_with = "reset"
    )]
    pub(crate) compression_ratio: Option<serde_json::Number>,
    /// The relative error of the attention output that the service accepts.
    #[arg(
        long,
        value_name = "SHARE",
        requires = "strategy",
        conflicts_with = "reset"
    )]
    pub(crate) error_max: Option<serde_json::Number>,
    /// Most blocks to read ahead in a chain.
    #[arg(
        long,
        value_name = "BLOCKS",
        requires = "strategy",
        conflicts_with = "reset"
    )]
    pub(crate) prefetch_blocks: Option<u32>,
    /// Return to the strategy in each node's settings.
    #[arg(long)]
    pub(crate) reset: bool,
    /// How to reach the cluster.
    #[command(flatten)]
    pub(crate) reach: AdminArguments,
}

/// `ultrakv explain`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ultrakv explain 5b0f...c1                          a block by its key, as `ultrakv policy` prints it
  ultrakv explain prompt-7 --service bul             a block or an entry by its name
  ultrakv explain task-12 --service bul --kind entry

The exit status is 1 if the node has no such block and there is no such entry.")]
pub(crate) struct ExplainArguments {
    /// A block's key (64 hexadecimal digits), or the name of a block or an entry.
    #[arg(value_name = "KEY")]
    pub(crate) key: String,
    /// The service of the named block or entry. Default: `default`.
    #[arg(long, value_name = "NAME")]
    pub(crate) service: Option<String>,
    /// The salt that separates names inside the service.
    #[arg(long, value_name = "TEXT")]
    pub(crate) salt: Option<String>,
    /// Whether the name is a block or an entry. Default: a block if there is one.
    #[arg(long, value_enum, value_name = "KIND")]
    pub(crate) kind: Option<ExplainKind>,
    /// How to reach the node.
    #[command(flatten)]
    pub(crate) reach: AdminArguments,
}

/// The kind of item that a name refers to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ExplainKind {
    /// Keys and values of some tokens, or an opaque block.
    Block,
    /// A small value with a version.
    Entry,
}

impl ExplainKind {
    /// Returns the kind of item to explain (block or entry) as a query parameter value.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Block => "block",
            Self::Entry => "entry",
        }
    }
}
