//! The command line of what decides which blocks give way, and how they are stored: `ultrakv policy`, `explain`, `budget` and
//! `strategy`.

use clap::{Args, ValueEnum};

use super::AdminArguments;

/// `ultrakv policy`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ultrakv policy                    each shard's policy, and the blocks that would go next, and why
  ultrakv policy --next 100
  ultrakv policy --classes          what adaptive has learned of each class of blocks, or how selector's candidates do
  ultrakv policy -o json | jq '.shards[].figures'
  ultrakv policy --set lru          another order on this node until it stops; no block goes

The node that is asked answers for its own shards. Looking is no use of a block.")]
pub(crate) struct PolicyArguments {
    /// Blocks of each shard that would go next, up to 256.
    #[arg(long, value_name = "N", default_value_t = 16, value_parser = clap::value_parser!(u16).range(0..=256))]
    pub(crate) next: u16,
    /// First give the node another policy, until it stops.
    #[arg(long, value_name = "NAME")]
    pub(crate) set: Option<String>,
    /// Print the policy's classes and other figures too.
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
  ultrakv budget --bytes 2GiB       until the node stops; cache.bytes_max says what it begins with
  ultrakv budget --tokens none

Blocks that no longer fit go at once, and no more than must. Hard pins and kept entries refuse a
budget that they do not fit.")]
pub(crate) struct BudgetArguments {
    /// Bytes of blocks and entries together, such as 2GiB.
    #[arg(long, value_name = "BYTES", value_parser = size)]
    pub(crate) bytes: Option<u64>,
    /// Tokens of blocks; `none` for bytes alone.
    #[arg(long, value_name = "N", value_parser = tokens)]
    pub(crate) tokens: Option<Tokens>,
    /// The part of the bytes that entries may take; they keep their share without it.
    #[arg(long, value_name = "BYTES", value_parser = size)]
    pub(crate) entry_bytes: Option<u64>,
    /// How to reach the node.
    #[command(flatten)]
    pub(crate) reach: AdminArguments,
}

/// A limit of tokens, or none.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Tokens(pub(crate) Option<u64>);

fn size(text: &str) -> Result<u64, String> {
    let size = text.parse::<bytesize::ByteSize>();
    size.map(|size| size.as_u64())
        .map_err(|_| "a number of bytes, such as 2GiB".to_owned())
}

fn tokens(text: &str) -> Result<Tokens, String> {
    if text == "none" {
        return Ok(Tokens(None));
    }
    let tokens = text.parse().map(|tokens| Tokens(Some(tokens)));
    tokens.map_err(|_| "a number of tokens, or `none`".to_owned())
}

/// `ultrakv strategy`.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  ultrakv strategy bul                     how the blocks of a service are stored
  ultrakv strategy bul quantized           from now on, on every node, over restarts
  ultrakv strategy bul lru --quantize --quantization-bits 4 --error-max 0.3
  ultrakv strategy bul --reset             as each node's settings say again

A strategy also says which of the service's blocks go first; for all others: `ultrakv policy --set`.")]
pub(crate) struct StrategyArguments {
    /// The service.
    #[arg(value_name = "SERVICE")]
    pub(crate) service: String,
    /// lru, lfu, adaptive, compressed or quantized; paged where the node has small pages.
    #[arg(value_name = "STRATEGY", conflicts_with = "reset")]
    pub(crate) strategy: Option<String>,
    /// Store blocks smaller without loss, under any strategy.
    #[arg(long, requires = "strategy", conflicts_with = "reset")]
    pub(crate) compress: bool,
    /// Let blocks lose what the service accepts, under any strategy.
    #[arg(long, requires = "strategy", conflicts_with = "reset")]
    pub(crate) quantize: bool,
    /// Bits of a number, 8 or 4, below which no block goes.
    #[arg(
        long,
        value_name = "BITS",
        requires = "strategy",
        conflicts_with = "reset"
    )]
    pub(crate) quantization_bits: Option<u32>,
    /// Stored bytes over original bytes that are wanted.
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
    /// Blocks read ahead of a chain that is read piece by piece, at most.
    #[arg(
        long,
        value_name = "BLOCKS",
        requires = "strategy",
        conflicts_with = "reset"
    )]
    pub(crate) prefetch_blocks: Option<u32>,
    /// Take back what was ordered.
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

Exit status 1 when there is no such block on the asked node, and no such entry.")]
pub(crate) struct ExplainArguments {
    /// A block's key (64 hexadecimal digits), or the name of a block or an entry.
    #[arg(value_name = "KEY")]
    pub(crate) key: String,
    /// Whose name it is; `default` without it.
    #[arg(long, value_name = "NAME")]
    pub(crate) service: Option<String>,
    /// The salt that separates names inside the service.
    #[arg(long, value_name = "TEXT")]
    pub(crate) salt: Option<String>,
    /// What the name stands for; either without it, the block first.
    #[arg(long, value_enum, value_name = "KIND")]
    pub(crate) kind: Option<ExplainKind>,
    /// How to reach the node.
    #[command(flatten)]
    pub(crate) reach: AdminArguments,
}

/// What a name stands for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(crate) enum ExplainKind {
    /// Keys and values of some tokens, or an opaque block.
    Block,
    /// A small value with a version.
    Entry,
}

impl ExplainKind {
    /// The word for it in a question.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Block => "block",
            Self::Entry => "entry",
        }
    }
}
