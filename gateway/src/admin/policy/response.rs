//! The response bodies of the policy routes. Statistics keep the names that the policies give them.

use std::collections::BTreeMap;

use serde::Serialize;
use ultrakv_actors::PolicyReport;
use ultrakv_base::to_u64;
use ultrakv_cache::{ArenaId, BlockStatus, EntryClass, Pin};
use ultrakv_cluster::block::ChainPart;
use ultrakv_cluster::{ClusterHandle, EntryFound};
use ultrakv_config::Settings;
use utoipa::ToSchema;

/// An eviction policy's statistics or score inputs, by name.
type Numbers = BTreeMap<&'static str, f64>;

/// The services whose blocks are in each arena.
pub(super) struct ArenaServices(BTreeMap<ArenaId, Vec<String>>);

impl ArenaServices {
    pub(super) fn of(cluster: &ClusterHandle) -> Self {
        let mut arena_services: BTreeMap<ArenaId, Vec<String>> = BTreeMap::new();
        for service in cluster.services().names() {
            if let Ok(domain) = cluster.services().domain(&service, None) {
                arena_services
                    .entry(domain.arena)
                    .or_default()
                    .push(service);
            }
        }
        Self(arena_services)
    }

    fn services(&self, arena: ArenaId) -> Vec<String> {
        self.0.get(&arena).cloned().unwrap_or_default()
    }
}

/// The eviction policy of this node.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PolicyAnswer)]
pub(super) struct PolicyResponse {
    /// The node's name.
    node: String,
    /// The configured strategy.
    #[schema(example = "adaptive")]
    strategy: &'static str,
    /// The active policy.
    #[schema(example = "adaptive")]
    policy: &'static str,
    /// A description of the policy, in one sentence.
    summary: &'static str,
    /// The origin of the eviction policy's algorithm, such as a paper.
    source: &'static str,
    /// Each shard's policy.
    shards: Vec<ShardPolicyResponse>,
}

/// The policy of one shard.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = ShardPolicyAnswer)]
struct ShardPolicyResponse {
    /// The shard's index.
    shard: usize,
    /// The shard's active policy.
    policy: &'static str,
    /// The number of readable blocks in the shard.
    blocks: u64,
    /// The bytes of memory that the shard uses.
    used_bytes: u64,
    /// The shard's part of the budget.
    limit_bytes: u64,
    /// Blocks evicted to free memory since the shard started.
    blocks_evicted: u64,
    /// The number of blocks that were re-encoded to a smaller size instead of being evicted.
    blocks_shrunk: u64,
    /// The bytes that were freed by re-encoding blocks to a smaller size.
    shrunk_bytes: u64,
    /// The policy's own statistics, under its own names.
    #[schema(value_type = Object)]
    #[serde(rename = "figures")]
    stats: Numbers,
    /// The classes into which the policy groups blocks.
    classes: Vec<PolicyClassResponse>,
    /// The blocks that would be evicted next if nothing changed, in eviction order.
    next: Vec<BlockStatusResponse>,
}

/// A class into which a policy groups blocks.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = PolicyClassAnswer)]
struct PolicyClassResponse {
    /// The class's name, as used in explanations.
    name: String,
    /// The class's statistics.
    #[schema(value_type = Object)]
    #[serde(rename = "figures")]
    stats: Numbers,
}

/// The eviction status of a block or an entry.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = StandingAnswer)]
pub(super) struct BlockStatusResponse {
    /// The kind of cached item: `block` or `entry`.
    #[schema(example = "block")]
    kind: &'static str,
    /// A block's key, an entry's name.
    key: String,
    /// The services that own the block or entry; several in a share group.
    services: Vec<String>,
    /// The block's class in the eviction policy; `kept` or `cached` for an entry.
    class: String,
    /// The block's score in the eviction policy; the lowest is evicted first. Null for an entry.
    score: Option<f64>,
    /// The score's inputs under the policy's own names, such as uses, idle time and value.
    #[schema(value_type = Object)]
    because: Numbers,
    /// Whether the block or entry can be evicted now.
    can_go: bool,
    /// Why the block or entry can or cannot be evicted.
    reason: String,
    /// The size of the entry in bytes; for a block, the size of its pages.
    bytes: u64,
    /// The remaining TTL of the block or entry, in milliseconds; null if it has none.
    ttl_ms: Option<u64>,
    /// The eviction details that only blocks have, and entries do not.
    #[serde(flatten)]
    #[schema(value_type = EvictionRankResponse)]
    block: Option<EvictionRankResponse>,
    /// For a block that is explained: the nodes that hold its chain up to it. The first is this node, with all of them.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub(super) chain: Vec<ChainPartResponse>,
}

/// The part of a chain that one node holds.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct ChainPartResponse {
    /// The node's id.
    node_id: String,
    /// The node's name.
    node: String,
    /// How many of the chain's blocks the node holds.
    blocks: usize,
}

impl From<ChainPart> for ChainPartResponse {
    fn from(part: ChainPart) -> Self {
        Self {
            node_id: part.node.to_string(),
            node: part.name,
            blocks: part.blocks,
        }
    }
}

/// The eviction details that only blocks have. They are absent for an entry, so the schema requires none of them.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = BlockStandingAnswer)]
struct EvictionRankResponse {
    /// The shard that holds the block.
    #[schema(required = false)]
    shard: usize,
    /// The block's parent, if that is on this node.
    parent: Option<String>,
    /// The number of earlier blocks in the block's chain, as reported by the writer.
    #[schema(required = false)]
    depth: u16,
    /// The number of the block's children on this node.
    #[schema(required = false)]
    children: u32,
    /// The number of readers that hold a lease on the block.
    #[schema(required = false)]
    leases: u32,
    /// The block's pin level: `none`, `soft` or `hard`.
    #[schema(example = "none", required = false)]
    pin: &'static str,
    /// The number of tokens that the block covers.
    #[schema(required = false)]
    tokens: u32,
    /// The codec that the block is stored with.
    #[schema(example = "raw", required = false)]
    codec: &'static str,
    /// Whether the block may be re-encoded to a smaller size under memory pressure.
    #[schema(required = false)]
    shrinks: bool,
}

impl PolicyResponse {
    pub(super) fn new(
        settings: &Settings,
        arena_services: &ArenaServices,
        reports: Vec<PolicyReport>,
    ) -> Self {
        let descriptor = reports.first().map(|report| report.policy.descriptor());
        Self {
            node: settings.node.name.clone(),
            strategy: settings.cache.strategy.name(),
            policy: descriptor.map_or("", |descriptor| descriptor.name),
            summary: descriptor.map_or("", |descriptor| descriptor.summary),
            source: descriptor.map_or("", |descriptor| descriptor.source),
            shards: reports
                .into_iter()
                .map(|report| ShardPolicyResponse::new(arena_services, report))
                .collect(),
        }
    }
}

impl ShardPolicyResponse {
    fn new(arena_services: &ArenaServices, policy_report: PolicyReport) -> Self {
        let PolicyReport {
            report,
            policy,
            figures: stats,
            next,
        } = policy_report;
        let classes = stats.classes.into_iter().map(|class| PolicyClassResponse {
            name: class.name,
            stats: class.numbers.into_iter().collect(),
        });
        let status = |status| BlockStatusResponse::of_block(arena_services, report.shard, status);
        Self {
            shard: report.shard,
            policy: policy.descriptor().name,
            blocks: report.blocks_visible,
            used_bytes: report.usage.bytes,
            limit_bytes: report.budget.bytes_max,
            blocks_evicted: report.evicted,
            blocks_shrunk: report.shrunk,
            shrunk_bytes: report.shrunk_bytes,
            stats: stats.numbers.into_iter().collect(),
            classes: classes.collect(),
            next: next.iter().map(status).collect(),
        }
    }
}

impl BlockStatusResponse {
    pub(super) fn of_block(
        arena_services: &ArenaServices,
        shard: usize,
        status: &BlockStatus,
    ) -> Self {
        let explanation = &status.explanation;
        Self {
            kind: "block",
            key: status.key.to_string(),
            services: arena_services.services(status.arena),
            class: explanation.class.clone(),
            score: Some(explanation.score),
            because: explanation.because.iter().copied().collect(),
            can_go: explanation.can_go,
            reason: status.reason(),
            bytes: status.bytes,
            ttl_ms: status.ttl_ms,
            block: Some(EvictionRankResponse {
                shard,
                parent: status.parent.map(|parent| parent.to_string()),
                depth: status.depth,
                children: status.children,
                leases: status.leases,
                pin: match status.pin {
                    Pin::None => "none",
                    Pin::Soft => "soft",
                    Pin::Hard => "hard",
                },
                tokens: status.tokens,
                codec: status.codec.name(),
                shrinks: status.shrinks,
            }),
            chain: Vec::new(),
        }
    }

    pub(super) fn of_entry(service: &str, name: String, entry: &EntryFound) -> Self {
        let (class, reason) = match entry.class {
            EntryClass::Kept => (
                "kept",
                "it is kept, so it is never evicted: it is removed only when it expires or is deleted",
            ),
            EntryClass::Cached => (
                "cached",
                "it is cached: it is evicted, least recently used first, when the entry quota is full, or when memory is short and no block can be evicted",
            ),
        };
        Self {
            kind: "entry",
            key: name,
            services: vec![service.to_owned()],
            class: class.to_owned(),
            score: None,
            because: Numbers::new(),
            can_go: entry.class == EntryClass::Cached,
            reason: reason.to_owned(),
            bytes: to_u64(entry.value.len()),
            ttl_ms: entry.ttl_ms,
            block: None,
            chain: Vec::new(),
        }
    }
}
