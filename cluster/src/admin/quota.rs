//! Applies the services' cache quotas to this node, and reports their usage.
//!
//! A service's quota and eviction order come from the cluster's metadata if they are set there, and otherwise from the node's
//! settings. The shards decide what to evict.
//!
//! A quota covers the whole cluster. Each node gets an equal part, and placement spreads a service's chains over these parts.
//! The total does not exceed the quota, but a service with few chains may not reach it. If a node's
//! part is smaller than a block, no block is kept. Block members divide the quota a second time, among themselves.

use std::collections::BTreeMap;

use serde::Serialize;
use ultrakv_actors::{Deadline, RequestError};
use ultrakv_base::to_u64;
use ultrakv_cache::{DomainLocation, EntryOwner, PolicyKind, Quota};
use ultrakv_cluster_protocol::metadata::{Sharing, View};
use ultrakv_config::Strategy;

use crate::domains::Domains;
use crate::handle::ClusterHandle;
use crate::local::LocalNode;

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

/// A domain's byte and token limits; `None` means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct DomainLimits {
    bytes_max: Option<u64>,
    tokens_max: Option<u64>,
}

/// Returns every domain with the services that share it and the sum of their limits.
fn shares<'d>(
    domains: &'d Domains,
    settings: &BTreeMap<String, Quota>,
    view: &View,
) -> BTreeMap<&'d Sharing, (Vec<String>, DomainLimits)> {
    let mut shares: BTreeMap<&Sharing, (Vec<String>, DomainLimits)> = BTreeMap::new();
    for (service, sharing, _) in domains.iter() {
        let own = match (view.access().quota(service), settings.get(service)) {
            (Some(quota), _) => DomainLimits {
                bytes_max: quota.bytes_max,
                tokens_max: quota.tokens_max,
            },
            (None, Some(quota)) => DomainLimits {
                bytes_max: Some(quota.bytes_max).filter(|bytes_max| *bytes_max < u64::MAX),
                tokens_max: quota.tokens_max,
            },
            (None, None) => DomainLimits::default(),
        };
        // One service without a limit makes its whole share group unlimited.
        let sum = |one: Option<u64>, other: Option<u64>| Some(one?.saturating_add(other?));
        let known = shares.entry(sharing).or_insert_with(|| {
            let zero = DomainLimits {
                bytes_max: Some(0),
                tokens_max: Some(0),
            };
            (Vec::new(), zero)
        });
        known.0.push(service.to_owned());
        known.1 = DomainLimits {
            bytes_max: sum(known.1.bytes_max, own.bytes_max),
            tokens_max: sum(known.1.tokens_max, own.tokens_max),
        };
    }
    shares
}

impl LocalNode {
    /// Applies the current quotas to this node's shards.
    pub(crate) fn apply_quotas(&self, view: &View) {
        let domains = self.domains.load();
        let nodes = to_u64(view.quota_parts_at(self.me));
        let shares = shares(&domains, &self.quotas, view);
        let policy_of =
            |service: &String| match view.services().strategy(service).and_then(Strategy::named) {
                Some(strategy) => PolicyKind::named(strategy.policy()),
                None => self.quotas.get(service)?.policy,
            };
        let quotas = shares
            .into_iter()
            .filter_map(|(sharing, (services, share))| {
                let quota = Quota {
                    bytes_max: share.bytes_max.map_or(u64::MAX, |bytes| bytes / nodes),
                    tokens_max: share.tokens_max.map(|tokens| tokens / nodes),
                    // A share group's blocks have a single eviction policy.
                    policy: services.iter().find_map(policy_of),
                };
                (quota != Quota::NONE).then_some((domains.location(sharing)?, quota))
            });
        self.cache.set_quotas(&quotas.collect::<Vec<_>>());
    }
}

impl Domains {
    /// Returns the arena of a domain's blocks and the owner tag of its entries.
    pub(crate) fn location(&self, sharing: &Sharing) -> Option<DomainLocation> {
        let (arena, tag) = self.held(sharing)?;
        Some(DomainLocation {
            arena,
            owner: EntryOwner(tag.0),
        })
    }
}

/// The space for more `kept` entries of a service.
#[derive(Clone, Debug)]
pub struct KeptRoom {
    /// Whether they fit, with a margin for the work that the service has accepted.
    pub is_enough: bool,
    /// The other services that would be left without such a margin.
    pub crowded_services: Vec<String>,
}

impl ClusterHandle {
    /// Returns the maximum number of parts that a quota is split into: one per node. An item larger than a part is not stored on
    /// any node.
    #[must_use]
    pub fn quota_parts(&self) -> u64 {
        let view = self.inner.local.consensus.view();
        to_u64(view.quota_parts_at(self.node_id()))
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
        let local = &self.inner.local;
        let domains = local.domains.load_full();
        let shares = shares(&domains, &local.quotas, &local.consensus.view());
        let all = Vec::from_iter(shares.keys().filter_map(|it| domains.location(it)));
        let all_bytes = bytes + local.cache.kept_bytes(all.into(), deadline).await?;
        let budget = self.budget().entry_bytes_max;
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
        let local = &self.inner.local;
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
