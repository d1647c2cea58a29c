//! The pipeline's interface to the cache: domains, blocks and entries.
//!
//! It is a trait so that tests can substitute a store that is slow, full or failing; the only real implementation is the cluster
//! handle. Every failure is [`CacheUnavailable`], which the pipeline treats as a miss, because blocks and responses can be
//! recomputed.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use ultrakv_actors::Domain;
use ultrakv_actors::clock::Deadline;
use ultrakv_cache::{BlockAddress, BlockHeader, BlockKey};
use ultrakv_cluster::block::ChainWriter;
use ultrakv_cluster::{ClientKey, EntryError};
use ultrakv_config::Rate;

use crate::process::error::ProcessError;
use crate::process::request::KeepHints;

/// The cache failed or timed out. Carries the stable code of the cause, for the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the cache is unavailable: {0}")]
pub(crate) struct CacheUnavailable(pub(crate) &'static str);

/// A block read from the cache. Its pages stay while `payload` or a clone of it lives.
#[derive(Debug, Clone)]
pub(crate) struct CachedBlock {
    pub(crate) header: BlockHeader,
    pub(crate) payload: Bytes,
}

/// A block to be stored.
#[derive(Debug, Clone)]
pub(crate) struct NewBlock {
    pub(crate) address: BlockAddress,
    pub(crate) parent: Option<BlockKey>,
    pub(crate) depth: u32,
    pub(crate) header: BlockHeader,
    pub(crate) payload: Bytes,
    /// What its request's caller said of keeping it.
    pub(crate) hints: KeepHints,
}

/// The chain that one generation stores.
#[derive(Debug)]
pub(crate) struct WrittenChain {
    /// From the root on, at least to the block that is stored next.
    pub(crate) addresses: Vec<BlockAddress>,
    /// What stored the block before it.
    pub(crate) writer: Option<ChainWriter>,
}

/// The blocks that a newly arrived request will read.
#[derive(Debug, Clone)]
pub(crate) struct PrefetchHint {
    /// The blocks, from the root on.
    pub(crate) chain: Vec<BlockAddress>,
    pub(crate) block_tokens: u32,
    /// A digest of its conversation's name.
    pub(crate) session: Option<u64>,
}

/// Domains, blocks and entries.
pub(crate) trait Store: Send + Sync + 'static {
    /// The domain of a service's callers with that salt, under the contract that the service accepts.
    ///
    /// # Errors
    /// [`ProcessError::UnknownService`].
    fn domain(&self, service: &str, salt: Option<&str>) -> Result<Domain, ProcessError>;

    /// Their domain for what must be found whichever contract the service accepts, now or later.
    ///
    /// # Errors
    /// [`ProcessError::UnknownService`].
    fn lasting_domain(&self, service: &str, salt: Option<&str>) -> Result<Domain, ProcessError>;

    /// A request has come and will soon ask for this chain, in this conversation if its client names one. A word for whoever
    /// fetches ahead; nothing waits for it.
    fn arriving(&self, _domain: Domain, _coming: PrefetchHint) {}

    /// A chain is expected to be used again in about so many milliseconds, by this conversation if its client names one. A hint, which
    /// fails silently.
    fn expected(&self, _domain: Domain, _coming: PrefetchHint, _ms: u64) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }

    /// Whether blocks that are read here are also kept on a GPU.
    fn has_gpu_shard(&self) -> bool {
        false
    }

    /// So many tokens were computed, that many others before them, in so long. As [`Store::arriving`].
    fn computed(&self, _tokens: u32, _before: u32, _elapsed_us: u64) {}

    /// Takes tokens that were computed out of a caller's quota, whether they are there or not. None while anything is left; else how long
    /// until there is something again.
    fn charge(
        &self,
        _client: ClientKey,
        _rate: Rate,
        _tokens: u32,
    ) -> BoxFuture<'static, Option<Duration>> {
        Box::pin(std::future::ready(None))
    }

    /// How many leading blocks of a chain are cached, without fetching any; none when in doubt, since this only weighs requests.
    fn cached(
        &self,
        _domain: Domain,
        _chain: Vec<BlockAddress>,
        _deadline: Deadline,
    ) -> BoxFuture<'static, usize> {
        Box::pin(std::future::ready(0))
    }

    /// The leading run of a chain that is cached.
    fn prefix(
        &self,
        domain: Domain,
        chain: Vec<BlockAddress>,
        deadline: Deadline,
    ) -> BoxFuture<'static, Result<Vec<CachedBlock>, CacheUnavailable>>;

    /// Stores the next block of a generation's chain; whether the cache has it now.
    fn put<'a>(
        &'a self,
        domain: Domain,
        written: &'a mut WrittenChain,
        block: NewBlock,
        deadline: Deadline,
    ) -> BoxFuture<'a, Result<bool, CacheUnavailable>>;

    /// Reads a cached entry.
    fn entry(
        &self,
        domain: Domain,
        key: Vec<u8>,
        deadline: Deadline,
    ) -> BoxFuture<'static, Result<Option<Bytes>, CacheUnavailable>>;

    /// Reads a kept entry and its version.
    ///
    /// # Errors
    /// When it is not known whether there is one.
    fn kept(
        &self,
        domain: Domain,
        key: Vec<u8>,
        deadline: Deadline,
    ) -> BoxFuture<'static, Result<Option<(Bytes, u64)>, EntryError>>;

    /// Writes a kept entry in the place of that version of it; of none where there was none.
    ///
    /// # Errors
    /// When it holds another version by now, when it was refused, or when it is not known whether it was written.
    fn keep(
        &self,
        domain: Domain,
        entry: NewEntry,
        replaces: Option<u64>,
        deadline: Deadline,
    ) -> BoxFuture<'static, Result<(), EntryError>>;

    /// Writes a cached entry.
    fn put_entry(
        &self,
        domain: Domain,
        entry: NewEntry,
        deadline: Deadline,
    ) -> BoxFuture<'static, Result<(), CacheUnavailable>>;
}

/// An entry to be stored.
#[derive(Debug, Clone)]
pub(crate) struct NewEntry {
    pub(crate) key: Vec<u8>,
    pub(crate) value: Bytes,
    pub(crate) ttl: Duration,
}
