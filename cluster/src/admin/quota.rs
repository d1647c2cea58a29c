//! Reports the services' cache quotas and their usage.

use serde::Serialize;
use ultrakv_actors::{Deadline, RequestError};
use ultrakv_base::to_u64;
use ultrakv_cache::DomainLocation;

use super::Admin;
use crate::local::quotas::shares;

/// The quota and usage of a service, or of its share group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ServiceUse {
    /// The services whose quota and usage are reported; several for a share group.
    pub services: Vec<String>,
    /// Bytes that the services may use in the whole cluster; `None` for no limit.
    pub bytes_max: Option<u64>,
    /// Tokens of blocks that the services may keep in the whole cluster; `None` for no limit.
    pub tokens_max: Option<u64>,
    /// Bytes of the services' blocks on this node.
    pub block_bytes: u64,
    /// Bytes of the services' entries on this node.
    pub entry_bytes: u64,
    /// The number of the services' blocks on this node.
    pub blocks: u64,
    /// Tokens in the services' blocks on this node.
    pub tokens: u64,
}

/// The space for more `kept` entries of a service.
#[derive(Clone, Debug)]
pub struct KeptRoom {
    /// Whether they fit, with a margin for the work that the service has accepted.
    pub is_enough: bool,
    /// The other services that would be left without such a margin.
    pub crowded_services: Vec<String>,
}

impl Admin {
    /// Returns the maximum number of parts that a quota is split into: one per node. An item larger than a part is not stored on
    /// any node.
    #[must_use]
    pub fn quota_parts(&self) -> u64 {
        let view = self.local.consensus.view();
        to_u64(view.quota_parts_at(self.local.me))
    }

    /// What it would mean for a service to keep `bytes` more. This node stands for all, since entries are spread evenly.
    ///
    /// # Errors
    /// If a shard did not respond.
    pub async fn room_to_keep(
        &self,
        service: &str,
        bytes: u64,
        deadline: Deadline,
    ) -> Result<KeptRoom, RequestError> {
        let local = &self.local;
        let domains = local.domains.load_full();
        let shares = shares(&domains, &local.quotas, &local.consensus.view());
        let all = Vec::from_iter(shares.keys().filter_map(|it| domains.location(it)));
        let all_bytes = bytes + local.cache.kept_bytes(all.into(), deadline).await?;
        let budget = self.local.cache.budget().entry_bytes_max;
        let free_bytes = budget.saturating_sub(all_bytes);
        // Writes fail once a sixteenth is free, or their domain has three times the free bytes.
        let crowded_bytes = free_bytes / 4 * 11;
        let mut room = KeptRoom {
            is_enough: free_bytes > budget / 10,
            crowded_services: Vec::new(),
        };
        for (sharing, (services, limits)) in shares {
            let is_own = services.iter().any(|name| name == service);
            if !is_own && all_bytes < crowded_bytes {
                continue;
            }
            let location = Vec::from_iter(domains.location(sharing));
            let kept_bytes = local.cache.kept_bytes(location.into(), deadline).await?;
            if is_own {
                let quota = limits
                    .bytes_max
                    .map_or(u64::MAX, |quota| quota / self.quota_parts());
                room.is_enough &= kept_bytes + bytes < (2 * free_bytes).min(quota / 8 * 7);
            } else if kept_bytes >= crowded_bytes {
                room.crowded_services.extend(services);
            }
        }
        Ok(room)
    }

    /// Returns each service's cluster-wide quota and its usage on this node.
    ///
    /// # Errors
    /// If a shard did not respond.
    pub async fn service_uses(&self, deadline: Deadline) -> Result<Vec<ServiceUse>, RequestError> {
        let local = &self.local;
        let domains = local.domains.load_full();
        let view = local.consensus.view();
        let shares = shares(&domains, &local.quotas, &view).into_iter();
        let (locations, shares): (Vec<DomainLocation>, Vec<_>) = shares
            .filter_map(|(sharing, share)| Some((domains.location(sharing)?, share)))
            .unzip();
        let uses = local.cache.uses(&locations, deadline).await?;
        let reports = shares
            .into_iter()
            .zip(uses)
            .map(|((services, share), used)| ServiceUse {
                services,
                bytes_max: share.bytes_max,
                tokens_max: share.tokens_max,
                block_bytes: used.block_bytes,
                entry_bytes: used.entry_bytes,
                blocks: used.blocks,
                tokens: used.tokens,
            });
        Ok(reports.collect())
    }
}
