//! The blocks that this node retains for clients, and the services that they are charged to.

mod file;
mod prompts;
mod table;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use ultrakv_cache::{BlockAddress, BlockKey, UserMark};

use self::table::Table;
pub(crate) use self::table::{Account, Block};

/// A prompt that a client asks the cache to retain.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetainedPrompt {
    /// The id under which operators see the prompt. All its chains have the same.
    pub id: u64,
    /// The service whose quota is charged.
    pub service: String,
    /// The model's name, for operators.
    pub model: String,
    /// The tokens of one block.
    pub block_tokens: u32,
    /// How long the prompt is retained after its last use.
    pub ttl_ms: u64,
}

/// A retained chain on one node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetainedChain {
    /// The prompt that the chain belongs to.
    pub prompt: RetainedPrompt,
    /// The chain's length in blocks.
    pub blocks: u32,
    /// When the chain is released; `None` if it is pinned.
    pub until_unix_ms: Option<u64>,
}

/// How much of a chain is retained.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetainedPrefix {
    /// The number of leading blocks.
    pub blocks: usize,
    /// Why the others are not retained; `None` if there are no others.
    pub limit: Option<RetainError>,
}

impl RetainedPrefix {
    /// A whole chain of this many blocks.
    #[must_use]
    pub const fn whole(blocks: usize) -> Self {
        Self {
            blocks,
            limit: None,
        }
    }

    /// The blocks before the first one that was refused.
    #[must_use]
    pub const fn cut(blocks: usize, limit: RetainError) -> Self {
        Self {
            blocks,
            limit: Some(limit),
        }
    }
}

/// Why blocks are not retained.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
pub enum RetainError {
    /// The service's quota is used up.
    #[error("the service retains as many bytes as its quota allows")]
    Quota,
    /// The node's capacity for retained blocks is used up.
    #[error("the node retains as much as it can")]
    Full,
    /// A block is not cached, or expires too soon.
    #[error("not every block is cached for that long")]
    NotCached,
    /// The node that holds the blocks cannot retain them now.
    #[error("the node that holds the blocks did not respond, or cannot write its disk")]
    Unavailable,
    /// The disk's write budget is used up.
    #[error("the node has written as much to its disk as its daily budget allows")]
    WriteBudget,
}

impl RetainError {
    /// Returns a stable, machine-readable error code.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Quota => "retention_quota",
            Self::Full => "retention_full",
            Self::NotCached => "retention_not_cached",
            Self::Unavailable => "retention_unavailable",
            Self::WriteBudget => "retention_write_budget",
        }
    }
}

/// The most blocks that are expected from other nodes, and for how long after the last offer.
const INCOMING_BLOCKS_MAX: usize = 1 << 18;
const INCOMING_FOR_MS: u64 = 600_000;

/// A node's table of retained blocks, which readers pass without its lock while it is empty.
#[derive(Debug, Default)]
pub(crate) struct Retention {
    table: Mutex<Table>,
    has_any: AtomicBool,
    is_restored: AtomicBool,
    /// Blocks that another node retains and may be about to send, and until when.
    incoming: Mutex<(BTreeSet<BlockKey>, u64)>,
    /// Held while the table and the blocks' protection change together.
    pub(crate) changing: tokio::sync::Mutex<()>,
}

impl Retention {
    pub(crate) fn with<T>(&self, call: impl FnOnce(&mut Table) -> T) -> T {
        let table = &mut *self.table.lock();
        let result = call(table);
        self.has_any.store(table.len() > 0, Ordering::Relaxed);
        result
    }

    pub(crate) fn contains(&self, key: &BlockKey) -> bool {
        self.has_any.load(Ordering::Relaxed) && self.table.lock().contains(key)
    }

    /// Notes blocks that another node retains and has offered to this one, which lacks some.
    pub(crate) fn expect(&self, keys: &[BlockKey], now_unix_ms: u64) {
        let (incoming, until_unix_ms) = &mut *self.incoming.lock();
        if now_unix_ms > *until_unix_ms || incoming.len() + keys.len() > INCOMING_BLOCKS_MAX {
            incoming.clear();
        }
        incoming.extend(keys.iter().take(INCOMING_BLOCKS_MAX));
        *until_unix_ms = now_unix_ms + INCOMING_FOR_MS;
    }

    pub(crate) fn is_expected(&self, key: &BlockKey, now_unix_ms: u64) -> bool {
        let (incoming, until_unix_ms) = &mut *self.incoming.lock();
        if now_unix_ms > *until_unix_ms {
            incoming.clear();
        }
        incoming.contains(key)
    }

    pub(crate) fn renew(&self, read: &[BlockAddress], now_unix_ms: impl FnOnce() -> u64) {
        if self.has_any.load(Ordering::Relaxed) {
            self.table
                .lock()
                .renew(read.iter().map(|it| it.key), now_unix_ms());
        }
    }

    /// The encoding of the runs that a disk may have, if the table has changed since the last call.
    pub(crate) fn take_changes(&self) -> Option<Vec<u8>> {
        let mut runs =
            self.with(|it| std::mem::take(&mut it.is_changed).then(|| it.runs.clone()))?;
        runs.retain(|_, run| {
            !run.blocks
                .iter()
                .all(|it| UserMark::of(&it.key).is_in_memory())
        });
        file::encode(runs)
    }

    /// The encoding of the whole table.
    pub(crate) fn encode(&self) -> Option<Vec<u8>> {
        file::encode(self.with(|table| table.runs.clone()))
    }

    /// Replaces the table with a saved one. Only the first call does, since a memory folder's table includes the disk's.
    pub(crate) fn restore(&self, bytes: &[u8]) {
        if self.is_restored.swap(true, Ordering::SeqCst) {
            return;
        }
        match file::decode(bytes) {
            Some(saved) => self.with(|table| *table = saved),
            None => {
                tracing::warn!(
                    code = "retention_unreadable",
                    "the list of retained blocks cannot be read; they can be evicted"
                )
            }
        }
    }
}
