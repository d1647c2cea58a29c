//! Per-domain quotas and usage on this node.

use std::sync::Arc;

use futures::future::try_join_all;
use ultrakv_cache::{DomainPlace, DomainUse, Quota};

use super::CacheHandle;
use crate::RequestError;
use crate::clock::Deadline;
use crate::shard::ShardMsg;

impl CacheHandle {
    /// What each domain may use of this node from now on; who is not named may use everything.
    pub fn set_quotas(&self, quotas: &[(DomainPlace, Quota)]) {
        self.inner.arenas.set_quotas(quotas.to_vec());
    }

    /// What these domains use of this node, in order. An order: operators look when clients fill the gate.
    ///
    /// # Errors
    /// When a shard did not answer.
    pub async fn uses(
        &self,
        places: &[DomainPlace],
        deadline: Deadline,
    ) -> Result<Vec<DomainUse>, RequestError> {
        let asked: Arc<[DomainPlace]> = places.into();
        let uses = self.inner.shards.iter().map(|shard| {
            let asked = Arc::clone(&asked);
            async move {
                let permit = shard.gate.order()?;
                shard.ask(&permit, asked, deadline, ShardMsg::Uses).await
            }
        });
        let mut sums = vec![DomainUse::default(); places.len()];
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
    /// When a shard did not answer.
    pub async fn kept_bytes(
        &self,
        places: Arc<[DomainPlace]>,
        deadline: Deadline,
    ) -> Result<u64, RequestError> {
        let parts = self.inner.shards.iter().map(|shard| {
            let places = Arc::clone(&places);
            async move {
                let permit = shard.gate.order()?;
                shard
                    .ask(&permit, places, deadline, ShardMsg::KeptBytes)
                    .await
            }
        });
        Ok(try_join_all(parts).await?.into_iter().sum())
    }
}
