//! Implements the pipeline's store interface on the cluster handle.

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use ultrakv_actors::clock::Deadline;
use ultrakv_actors::{BlockPut, Domain, LeasedBlock, Stored};
use ultrakv_base::{to_millis, to_usize};
use ultrakv_cache::placement::Affinity;
use ultrakv_cache::prefetch::{SessionHint, SessionName};
use ultrakv_cache::{BlockAddress, Pin};
use ultrakv_cluster::prompt::{PromptStore, hash_parts};
use ultrakv_cluster::{ClientKey, ClusterHandle, EntryAck, EntryError, EntryOptions, OnlyIf};
use ultrakv_config::Rate;

use crate::process::error::ProcessError;
use crate::process::store::{
    CacheUnavailable, CachedBlock, NewBlock, NewEntry, PrefetchHint, Store, WrittenChain,
};

/// The timeout for delivering a hint to the holders of the blocks.
const HINT_TIMEOUT: Duration = Duration::from_secs(2);

/// The hash of the prefix that ends with a block of the embedded model, for the history of prompts.
pub(super) fn prefix_hash(address: &BlockAddress) -> u64 {
    hash_parts(&[address.key.as_bytes()])
}

impl Store for ClusterHandle {
    fn cluster(&self) -> Option<&ClusterHandle> {
        Some(self)
    }

    fn has_blocks_on_gpu(&self) -> bool {
        let gpus = self.cache().gpus();
        gpus.iter()
            .any(|gpu| gpu.loss().is_none() && gpu.used() > 0)
    }

    fn domain(&self, service: &str, salt: Option<&str>) -> Result<Domain, ProcessError> {
        let domain = self.numbers_domain(service, salt);
        domain.map_err(|unknown| ProcessError::UnknownService {
            service: unknown.service,
        })
    }

    fn lasting_domain(&self, service: &str, salt: Option<&str>) -> Result<Domain, ProcessError> {
        Self::domain(self, service, salt).map_err(|unknown| ProcessError::UnknownService {
            service: unknown.service,
        })
    }

    fn arriving(&self, domain: Domain, prefetch: PrefetchHint) {
        let PrefetchHint {
            chain,
            block_tokens,
            session,
        } = prefetch;
        let session = session.map(SessionName);
        let cluster = self.clone();
        // Bounded by the queue of requests and by the deadline.
        tokio::spawn(async move {
            // The prefetcher sends no probes, so it depends on what this lookup finds.
            let deadline = cluster.clock().deadline(HINT_TIMEOUT);
            let _cached = cluster.match_prefix(&domain, &chain, deadline).await;
            // If the prefetch actor is busy, the blocks are fetched on demand instead.
            let _busy = cluster
                .prefetch()
                .arrived(&domain, chain, block_tokens, session);
        });
    }

    fn expected(&self, domain: Domain, prefetch: PrefetchHint, ms: u64) -> BoxFuture<'static, ()> {
        if let Some(session) = prefetch.session {
            let hint = SessionHint::Due { ms };
            // A dropped hint only costs latency.
            let _busy = self.prefetch().hinted(&domain, SessionName(session), hint);
        }
        let cluster = self.clone();
        async move {
            let deadline = cluster.clock().deadline(HINT_TIMEOUT);
            let delivered = cluster.expect(&domain, &prefetch.chain, ms, deadline).await;
            if let Err(error) = delivered {
                tracing::debug!(%error, "a cache hint was not delivered");
            }
        }
        .boxed()
    }

    fn computed(&self, tokens: u32, before: u32, elapsed_us: u64) {
        let elapsed = Duration::from_micros(elapsed_us);
        self.note_computed(tokens, u64::from(before), elapsed);
    }

    fn charge(
        &self,
        client: ClientKey,
        rate: Rate,
        tokens: u32,
    ) -> BoxFuture<'static, Option<Duration>> {
        let cluster = self.clone();
        async move {
            let allowance = cluster.count_used(&client, rate, tokens).await;
            (!allowance.is_granted).then(|| Duration::from_millis(allowance.wait_ms))
        }
        .boxed()
    }

    fn cached(
        &self,
        domain: Domain,
        chain: Vec<BlockAddress>,
        deadline: Deadline,
    ) -> BoxFuture<'static, usize> {
        let cluster = self.clone();
        async move {
            let matched = cluster.match_prefix(&domain, &chain, deadline).await;
            matched.unwrap_or(0)
        }
        .boxed()
    }

    fn prefix(
        &self,
        domain: Domain,
        chain: Vec<BlockAddress>,
        deadline: Deadline,
    ) -> BoxFuture<'static, Result<Vec<CachedBlock>, CacheUnavailable>> {
        let cluster = self.clone();
        async move {
            let blocks = cluster.get_prefix(&domain, &chain, deadline).await;
            let blocks = blocks.map_err(|error| CacheUnavailable(error.code()))?;
            Ok(blocks.into_iter().map(cached).collect())
        }
        .boxed()
    }

    fn put<'a>(
        &'a self,
        domain: Domain,
        written: &'a mut WrittenChain,
        block: NewBlock,
        deadline: Deadline,
    ) -> BoxFuture<'a, Result<bool, CacheUnavailable>> {
        async move {
            let NewBlock {
                address,
                parent,
                depth,
                header,
                payload,
                hints,
            } = block;
            let put = BlockPut {
                address,
                parent,
                depth,
                header,
                payload,
                pin: if hints.pin { Pin::Soft } else { Pin::None },
                ttl_ms: hints.ttl_ms,
            };
            let first = to_usize(depth);
            let mut writer = match written.writer.take().filter(|writer| first < writer.end()) {
                Some(writer) => writer,
                None => {
                    let chain = (written.addresses.as_slice(), first);
                    let size = header.payload_bytes;
                    let opened = self.write_chain(&domain, chain, (size, Affinity::Node), deadline);
                    opened
                        .await
                        .map_err(|error| CacheUnavailable(error.code()))?
                }
            };
            let stored = writer.put(&[put], deadline).await;
            writer.publish(0, deadline).await;
            let node = written.writer.insert(writer).node();
            let stored = stored.map_err(|error| CacheUnavailable(error.code()))?;
            let is_stored = stored != [Stored::NotAdmitted];
            if self.prompts().explains_misses() {
                let store = PromptStore {
                    hashes: vec![prefix_hash(&address)],
                    first,
                    block_tokens: header.tokens,
                    block_bytes: header.payload_bytes,
                    node: node.filter(|_| is_stored),
                    ttl_ms: hints.ttl_ms,
                    new_blocks: u64::from(is_stored && stored != [Stored::Known]),
                    ..PromptStore::default()
                };
                self.prompts().report_store(store);
            }
            Ok(is_stored)
        }
        .boxed()
    }

    fn entry(
        &self,
        domain: Domain,
        key: Vec<u8>,
        deadline: Deadline,
    ) -> BoxFuture<'static, Result<Option<Bytes>, CacheUnavailable>> {
        let cluster = self.clone();
        async move {
            let value = cluster.entry_get(&domain, &key, deadline).await;
            let value = value.map_err(|error| CacheUnavailable(error.code()))?;
            Ok(value.map(|entry| entry.value))
        }
        .boxed()
    }

    fn kept(
        &self,
        domain: Domain,
        key: Vec<u8>,
        deadline: Deadline,
    ) -> BoxFuture<'static, Result<Option<(Bytes, u64)>, EntryError>> {
        let cluster = self.clone();
        async move {
            let found = cluster.entry_get(&domain, &key, deadline).await?;
            Ok(found.map(|entry| (entry.value, entry.version)))
        }
        .boxed()
    }

    fn keep(
        &self,
        domain: Domain,
        entry: NewEntry,
        replaces: Option<u64>,
        deadline: Deadline,
    ) -> BoxFuture<'static, Result<(), EntryError>> {
        let cluster = self.clone();
        async move {
            let options = EntryOptions {
                only_if: replaces.map_or(OnlyIf::Absent, OnlyIf::Version),
                ..EntryOptions::kept(Some(to_millis(entry.ttl)))
            };
            let entries = cluster.entries(EntryAck::DiskIfWorking);
            let put = entries.put(&domain, &entry.key, entry.value, options, deadline);
            put.await.map(|_version| ())
        }
        .boxed()
    }

    fn put_entry(
        &self,
        domain: Domain,
        entry: NewEntry,
        deadline: Deadline,
    ) -> BoxFuture<'static, Result<(), CacheUnavailable>> {
        let cluster = self.clone();
        async move {
            let options = EntryOptions::cached(Some(to_millis(entry.ttl)));
            let put = cluster
                .entry_put(&domain, &entry.key, entry.value, options, deadline)
                .await;
            put.map(|_version| ())
                .map_err(|error| CacheUnavailable(error.code()))
        }
        .boxed()
    }
}

fn cached(block: LeasedBlock) -> CachedBlock {
    CachedBlock {
        header: block.header,
        payload: block.payload,
    }
}
