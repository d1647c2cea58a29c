//! Applies the services' cache quotas to this node, and reports their usage.
//!
//! A service's quota and eviction order come from the cluster's metadata if they are set there, and otherwise from the node's
//! settings. The shards decide what to evict.
//!
//! A quota covers the whole cluster. Each node gets an equal part, and placement spreads a service's chains over these parts.
//! The total does not exceed the quota, but a service with few chains may not reach it. If a node's
//! part is smaller than a block, no block is kept.

use std::collections::BTreeMap;

use serde::Serialize;
use ultrakv_actors::{Deadline, RequestError};
use ultrakv_cache::{DomainPlace, EntryOwner, PolicyKind, Quota};
use ultrakv_cluster_protocol::metadata::{Sharing, View};
use ultrakv_config::Strategy;

use crate::domains::Domains;
use crate::handle::ClusterHandle;
use crate::membership::ReconcilerShared;

/// What a service, or the share group that it is in, may use and does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ServiceUse {
    /// The services whose blocks and entries these are; several where they share.
    pub services: Vec<String>,
    /// Bytes that they may use in the whole cluster; none for no limit.
    pub bytes_max: Option<u64>,
    /// Tokens of blocks that they may keep in the whole cluster; none for no limit.
    pub tokens_max: Option<u64>,
    /// Bytes of their blocks on this node.
    pub block_bytes: u64,
    /// Bytes of their entries on this node.
    pub entry_bytes: u64,
    /// Blocks on this node.
    pub blocks: u64,
    /// Tokens of these.
    pub tokens: u64,
}

/// What may be used of something, in both measures; none for no limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Share {
    bytes_max: Option<u64>,
    tokens_max: Option<u64>,
}

/// Every domain, the services that share it, and what these may use together.
fn shares<'d>(
    domains: &'d Domains,
    settings: &BTreeMap<String, Quota>,
    view: &View,
) -> BTreeMap<&'d Sharing, (Vec<String>, Share)> {
    let mut shares: BTreeMap<&Sharing, (Vec<String>, Share)> = BTreeMap::new();
    for (service, sharing, _) in domains.iter() {
        let own = match (view.access().quota(service), settings.get(service)) {
            (Some(quota), _) => Share {
                bytes_max: quota.bytes_max,
                tokens_max: quota.tokens_max,
            },
            (None, Some(quota)) => Share {
                bytes_max: Some(quota.bytes_max).filter(|bytes_max| *bytes_max < u64::MAX),
                tokens_max: quota.tokens_max,
            },
            (None, None) => Share::default(),
        };
        // Who shares without a limit lifts that of all.
        let sum = |one: Option<u64>, other: Option<u64>| Some(one?.saturating_add(other?));
        let known = shares.entry(sharing).or_insert_with(|| {
            let nothing = Share {
                bytes_max: Some(0),
                tokens_max: Some(0),
            };
            (Vec::new(), nothing)
        });
        known.0.push(service.to_owned());
        known.1 = Share {
            bytes_max: sum(known.1.bytes_max, own.bytes_max),
            tokens_max: sum(known.1.tokens_max, own.tokens_max),
        };
    }
    shares
}

impl ReconcilerShared {
    /// Has the shards hold services to their quotas as they are now.
    pub(crate) fn follow_quotas(&self, view: &View) {
        let domains = self.domains.load();
        let nodes = view.members().present().count();
        let nodes = u64::try_from(nodes).unwrap_or(u64::MAX).max(1);
        let shares = shares(&domains, &self.quotas, view);
        let policy_of =
            |service: &String| match view.services().strategy(service).and_then(Strategy::named) {
                Some(ordered) => PolicyKind::named(ordered.policy()),
                None => self.quotas.get(service)?.policy,
            };
        let quotas = shares
            .into_iter()
            .filter_map(|(sharing, (services, share))| {
                let quota = Quota {
                    bytes_max: share.bytes_max.map_or(u64::MAX, |bytes| bytes / nodes),
                    tokens_max: share.tokens_max.map(|tokens| tokens / nodes),
                    // Blocks that several share have one order.
                    policy: services.iter().find_map(policy_of),
                };
                (quota != Quota::NONE).then_some((domains.place(sharing)?, quota))
            });
        self.cache.set_quotas(&quotas.collect::<Vec<_>>());
    }
}

impl Domains {
    /// Where a domain's blocks and entries are.
    pub(crate) fn place(&self, sharing: &Sharing) -> Option<DomainPlace> {
        let (arena, tag) = self.held(sharing)?;
        Some(DomainPlace {
            arena,
            owner: EntryOwner(tag.0),
        })
    }
}

impl ClusterHandle {
    /// Into how many parts a quota is cut at most: one for each node. What is larger than a part is kept nowhere.
    #[must_use]
    pub fn quota_parts(&self) -> u64 {
        let view = self.inner.directed.consensus.view();
        u64::try_from(view.members().present().count())
            .unwrap_or(u64::MAX)
            .max(1)
    }

    /// What every service may use in the cluster, and uses on this node.
    ///
    /// # Errors
    /// When a shard did not answer.
    pub async fn service_uses(&self, deadline: Deadline) -> Result<Vec<ServiceUse>, RequestError> {
        let directed = &self.inner.directed;
        let domains = directed.domains.load_full();
        let view = directed.consensus.view();
        let shares = shares(&domains, &directed.quotas, &view).into_iter();
        let (places, shares): (Vec<DomainPlace>, Vec<_>) = shares
            .filter_map(|(sharing, share)| Some((domains.place(sharing)?, share)))
            .unzip();
        let uses = directed.cache.uses(&places, deadline).await?;
        let told = shares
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
        Ok(told.collect())
    }
}
