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
    /// The retention hints of the request that computed the block.
    pub(crate) hints: KeepHints,
}

/// The chain that one generation stores.
#[derive(Debug)]
pub(crate) struct WrittenChain {
    /// The addresses from the root on, at least up to the block that is stored next.
    pub(crate) addresses: Vec<BlockAddress>,
    /// The writer that stored the previous block.
    pub(crate) writer: Option<ChainWriter>,
}

/// The blocks that a newly arrived request will read.
#[derive(Debug, Clone)]
pub(crate) struct PrefetchHint {
    /// The blocks that the request will read, from the root of its chain on.
    pub(crate) chain: Vec<BlockAddress>,
    pub(crate) block_tokens: u32,
    /// A digest of the request's session id.
    pub(crate) session: Option<u64>,
}

/// The storage interface of the inference pipeline: domains, blocks and entries.
pub(crate) trait Store: Send + Sync + 'static {
    /// Returns the domain for a service and a cache salt. It also depends on the quantization loss that the service accepts.
    ///
    /// # Errors
    /// [`ProcessError::UnknownService`].
    fn domain(&self, service: &str, salt: Option<&str>) -> Result<Domain, ProcessError>;

    /// Returns a service's domain for data that must stay visible when the quantization loss that the service accepts changes.
    ///
    /// # Errors
    /// [`ProcessError::UnknownService`].
    fn lasting_domain(&self, service: &str, salt: Option<&str>) -> Result<Domain, ProcessError>;

    /// Notifies the prefetcher that a request has arrived and will soon read this chain. Does not wait.
    fn arriving(&self, _domain: Domain, _hint: PrefetchHint) {}

    /// Hints that a chain will be used again in about this many milliseconds, by the session if there is one. Fails silently.
    fn expected(&self, _domain: Domain, _hint: PrefetchHint, _ms: u64) -> BoxFuture<'static, ()> {
        Box::pin(std::future::ready(()))
    }

    /// The cluster, for what only it does: reasons for misses, retention and the keys of users.
    fn cluster(&self) -> Option<&ultrakv_cluster::ClusterHandle> {
        None
    }

    /// Whether blocks that are read here are also kept on a GPU.
    fn has_blocks_on_gpu(&self) -> bool {
        false
    }

    /// Reports that `tokens` tokens were computed after `before` others, and how long the computation took. Like [`Store::arriving`],
    /// it does not wait.
    fn computed(&self, _tokens: u32, _before: u32, _elapsed_us: u64) {}

    /// Charges computed tokens to a caller's quota, even if they exceed it. Returns `None` while the quota has tokens left, or else
    /// the time until it has again.
    fn charge(
        &self,
        _client: ClientKey,
        _rate: Rate,
        _tokens: u32,
    ) -> BoxFuture<'static, Option<Duration>> {
        Box::pin(std::future::ready(None))
    }

    /// Returns how many leading blocks of a chain are cached, without fetching any. Returns 0 on failure, since it is only used to
    /// estimate a request's cost.
    fn cached(
        &self,
        _domain: Domain,
        _chain: Vec<BlockAddress>,
        _deadline: Deadline,
    ) -> BoxFuture<'static, usize> {
        Box::pin(std::future::ready(0))
    }

    /// Reads the longest cached prefix of a chain of blocks.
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

    /// Writes a kept entry if its current version is `replaces`, where `None` means absent.
    ///
    /// # Errors
    /// If the entry has another version by now, the write was refused, or its outcome is unknown.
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
