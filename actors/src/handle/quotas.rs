//! Per-domain quotas and usage on this node.

use std::sync::Arc;

use futures::future::try_join_all;
use ultrakv_cache::{DomainLocation, DomainUse, Quota};

use super::CacheHandle;
use crate::RequestError;
use crate::clock::Deadline;
use crate::shard::ShardMsg;

impl CacheHandle {
    /// Sets each domain's quota on this node. Domains that are not listed are unlimited.
    pub fn set_quotas(&self, quotas: &[(DomainLocation, Quota)]) {
        self.inner.arenas.set_quotas(quotas.to_vec());
    }

    /// Returns these domains' usage on this node, in order. It is admitted even when clients fill the gate.
    ///
    /// # Errors
    /// If a shard did not reply.
    pub async fn uses(
        &self,
        domains: &[DomainLocation],
        deadline: Deadline,
    ) -> Result<Vec<DomainUse>, RequestError> {
        let requested: Arc<[DomainLocation]> = domains.into();
        let uses = self.inner.shards.iter().map(|shard| {
            let requested = Arc::clone(&requested);
            async move {
                let permit = shard.gate.order()?;
                shard
                    .call(&permit, requested, deadline, ShardMsg::Uses)
                    .await
            }
        });
        let mut sums = vec![DomainUse::default(); domains.len()];
        for uses in try_join_all(uses).await? {
            for (sum, part) in sums.iter_mut().zip(uses) {
                sum.block_bytes += part.block_bytes;
                sum.tokens += part.tokens;
                sum.blocks += part.blocks;
                sum.entry_bytes += part.entry_bytes;
            }
        }
        Ok(sums)
    }

    /// The bytes of these domains' `kept` entries on this node.
    ///
    /// # Errors
    /// If a shard did not reply.
    pub async fn kept_bytes(
        &self,
        domains: Arc<[DomainLocation]>,
        deadline: Deadline,
    ) -> Result<u64, RequestError> {
        let parts = self.inner.shards.iter().map(|shard| {
            let domains = Arc::clone(&domains);
            async move {
                let permit = shard.gate.order()?;
                shard
                    .call(&permit, domains, deadline, ShardMsg::KeptBytes)
                    .await
            }
        });
        Ok(try_join_all(parts).await?.into_iter().sum())
    }
}
