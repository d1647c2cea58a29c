//! Applies the services' cache quotas to this node.
//!
//! A service's quota and eviction order come from the cluster's metadata if they are set there, and otherwise from the node's
//! settings. The shards decide what to evict.
//!
//! A quota covers the whole cluster. Each node gets an equal part, and placement spreads a service's chains over these parts.
//! The total does not exceed the quota, but a service with few chains may not reach it. If a node's
//! part is smaller than a block, no block is kept. Block members divide the quota a second time, among themselves.

use std::collections::BTreeMap;

use ultrakv_base::to_u64;
use ultrakv_cache::{PolicyKind, Quota};
use ultrakv_cluster_protocol::metadata::{Sharing, View};
use ultrakv_config::Strategy;

use super::LocalNode;
use crate::domains::Domains;

/// A domain's byte and token limits; `None` means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DomainLimits {
    pub(crate) bytes_max: Option<u64>,
    pub(crate) tokens_max: Option<u64>,
}

/// Returns every domain with the services that share it and the sum of their limits.
pub(crate) fn shares<'d>(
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
