//! The response bodies of the cache routes, built from the node's statistics.
//!
//! The top-level names are those that the original system documents; the nested details are UltraKV's.

use serde::Serialize;
use ultrakv_actors::GpuShardReport;
use ultrakv_cluster::prompt::MissCount;
use ultrakv_cluster::{Check, ModelSavings};
use ultrakv_gateway_inference::process::LatencyStats;
use ultrakv_gateway_inference::service_actor::ServiceStats;
use ultrakv_gateway_inference::stats::{StatsSnapshot, ratio};
use utoipa::ToSchema;

use super::cluster::ClusterStats;
use super::settings::SettingsResponse;
use crate::history::Period;

/// The node's statistics since it started.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = StatsAnswer)]
pub(super) struct StatsResponse {
    /// On request: the number of `nodes` and of `nodes_with_data`, and their sums of `recent`, `tiers`, `models` and `misses`. The last two
    /// have every service that the token may read.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Object>)]
    pub(super) cluster: Option<ClusterStats>,
    /// The node's last 15 minutes and its last hour: the `saved_gpu_seconds`, and for `engines`, `inference`, `services` and `tasks`, the `state`,
    /// how many `succeeded` and `failed`, the `hit_tokens` and `missed_tokens`, and `idle_s` since the last use.
    #[schema(value_type = Vec<Object>)]
    pub(super) recent: Vec<Period>,
    /// For each `model` of the calling service, the `hit_tokens`, `missed_tokens` and `saved_gpu_seconds` that this node counted.
    #[schema(value_type = Vec<Object>)]
    models: Vec<ModelSavings>,
    /// For each `model` of the calling service, the missed `tokens` by `reason`, most first, each with `advice`.
    #[schema(value_type = Vec<Object>)]
    pub(super) misses: Vec<MissCount>,
    /// (Response hits + prefix hits) / successful requests.
    hit_rate: f64,
    /// 1 - `hit_rate`; 0 before the first response.
    miss_rate: f64,
    /// Inference requests, including failed ones.
    total_requests: u64,
    /// Requests served from the response cache.
    cached_requests: u64,
    /// Used bytes as a fraction of the budget, 0 to 1.
    memory_usage: f64,
    /// Mean latency of complete responses.
    average_latency_ms: f64,
    /// The median latency of complete responses.
    p50_latency_ms: f64,
    /// The 95th percentile of the latency of complete responses.
    p95_latency_ms: f64,
    /// The 99th percentile of the latency of complete responses.
    p99_latency_ms: f64,
    /// Responses per second over the last minute.
    throughput_rps: f64,
    /// Seconds since the gateway started.
    uptime_seconds: f64,
    /// The calling service's statistics since its actor started; null if the actor does not respond.
    service: Option<ServiceStats>,
    /// The cache settings in effect for the calling service.
    settings: SettingsResponse,
    /// Inference statistics.
    process: InferenceStatsResponse,
    /// Detailed statistics of the cached blocks and entries.
    cache: CacheResponse,
    /// Detailed statistics of the node's memory use.
    memory: MemoryResponse,
    /// The statistics of each GPU shard.
    #[schema(value_type = Vec<Object>)]
    gpus: Vec<GpuShardReport>,
}

/// Inference statistics.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = ProcessFigures)]
pub(super) struct InferenceStatsResponse {
    /// Requests that continued from a cached prefix.
    prefix_hits: u64,
    /// Requests that shared the response of an identical request in progress.
    coalesced_requests: u64,
    /// Requests that found nothing cached.
    misses: u64,
    /// Failed requests.
    errors: u64,
    /// Prompt tokens that did not have to be computed.
    tokens_reused: u64,
    /// Prompt tokens that were computed.
    tokens_computed: u64,
    /// Tokens generated.
    tokens_generated: u64,
    /// Generations in progress.
    generations_active: usize,
    /// Requests waiting for a generation slot.
    generations_queued: usize,
    /// Latency of responses served from the response cache.
    latency_response_hit: LatencyResponse,
    /// Time to first token with a cached prefix.
    first_token_warm: LatencyResponse,
    /// Time to first token without a cached prefix.
    first_token_cold: LatencyResponse,
}

/// Percentiles of one kind of latency, in milliseconds.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = LatencyAnswer)]
pub(super) struct LatencyResponse {
    /// The number of requests whose latency was measured.
    count: u64,
    /// The mean latency, in milliseconds.
    mean_ms: f64,
    /// The median latency, in milliseconds.
    p50_ms: f64,
    /// The 95th percentile of latency, in milliseconds.
    p95_ms: f64,
    /// The 99th percentile of latency, in milliseconds.
    p99_ms: f64,
}

/// The statistics of a node's cached blocks and entries.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = CacheAnswer)]
pub(super) struct CacheResponse {
    /// The number of shards that reported their statistics.
    shards: usize,
    /// The number of cached blocks that can be read.
    blocks: u64,
    /// The number of tokens that the cached blocks cover.
    tokens: u64,
    /// The cache's budget in tokens, if it has one.
    tokens_max: Option<u64>,
    /// Entries, such as cached responses.
    entries: u64,
    /// Lookups of single blocks.
    block_lookups: u64,
    /// Block reads that found their block.
    block_hits: u64,
    /// `block_hits` / `block_lookups`.
    block_hit_rate: f64,
    /// Blocks stored.
    blocks_stored: u64,
    /// Blocks evicted to free memory.
    blocks_evicted: u64,
    /// Blocks that expired.
    blocks_expired: u64,
    /// The number of open leases on blocks.
    leases: u64,
}

/// The node's memory use.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = MemoryAnswer)]
pub(super) struct MemoryResponse {
    /// Bytes of blocks and entries.
    used_bytes: u64,
    /// The cache's memory budget.
    limit_bytes: u64,
    /// The part of `used_bytes` that entries take.
    entry_bytes: u64,
    /// The part of `used_bytes` that hard-pinned blocks take, which are never evicted.
    pinned_bytes: u64,
    /// Physical memory that the arenas hold.
    resident_bytes: u64,
}

/// A detailed health report.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = HealthAnswer)]
pub(super) struct HealthResponse {
    /// The node's health: `healthy` or `unhealthy`. A cold cache is healthy.
    #[schema(example = "healthy")]
    status: &'static str,
    /// The status of each component.
    components: Components,
    /// The key metrics of the health report.
    metrics: HealthMetrics,
    /// The node's health checks and their results.
    checks: Vec<CheckResponse>,
}

/// The health of each component of a node.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Components {
    /// The cache's health: `healthy` or `unhealthy`.
    #[schema(example = "healthy")]
    cache: &'static str,
    /// The GPUs' health: `absent` without a GPU shard, `healthy`, or `unhealthy` if a GPU is lost or failed to start.
    #[schema(example = "absent")]
    gpu: &'static str,
    /// The disk tier: `none`, `loading`, `healthy`, or `unhealthy` if new blocks or entries are in memory only.
    #[schema(example = "none")]
    persistence: &'static str,
}

/// The key metrics of a health report.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct HealthMetrics {
    /// Used bytes as a fraction of the budget, 0 to 1.
    memory_usage: f64,
    /// The number of cached blocks and entries.
    cache_size: u64,
    /// Inference requests running or queued.
    active_sessions: u64,
}

/// The result of one health check.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = CheckAnswer)]
pub(crate) struct CheckResponse {
    /// The check's name.
    pub(crate) name: &'static str,
    /// Whether the check passed.
    pub(crate) ok: bool,
    /// A description of the check's result.
    pub(crate) detail: String,
}

/// A one-word health status.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct ShortHealth {
    /// The node's health: `healthy` or `unhealthy`.
    #[schema(example = "healthy")]
    pub(super) status: &'static str,
}

/// Returns `healthy` or `unhealthy`.
pub(crate) const fn health_label(healthy: bool) -> &'static str {
    if healthy { "healthy" } else { "unhealthy" }
}

impl StatsResponse {
    pub(super) fn new(
        node_stats: &StatsSnapshot,
        gpus: Vec<GpuShardReport>,
        service: Option<ServiceStats>,
        settings: SettingsResponse,
        models: Vec<ModelSavings>,
    ) -> Self {
        let process = &node_stats.process;
        Self {
            cluster: None,
            recent: Vec::new(),
            models,
            misses: Vec::new(),
            hit_rate: process.hit_rate,
            miss_rate: process.miss_rate,
            total_requests: process.total_requests,
            cached_requests: process.cached_requests,
            memory_usage: node_stats.memory_ratio(),
            average_latency_ms: process.latency.mean_ms,
            p50_latency_ms: process.latency.p50_ms,
            p95_latency_ms: process.latency.p95_ms,
            p99_latency_ms: process.latency.p99_ms,
            throughput_rps: process.throughput_rps,
            uptime_seconds: node_stats.uptime_seconds,
            service,
            settings,
            process: InferenceStatsResponse {
                prefix_hits: process.prefix_hits,
                coalesced_requests: process.coalesced_requests,
                misses: process.misses,
                errors: process.errors,
                tokens_reused: process.tokens_reused,
                tokens_computed: process.tokens_computed,
                tokens_generated: process.tokens_generated,
                generations_active: process.generations_active,
                generations_queued: process.generations_queued,
                latency_response_hit: process.latency_response_hit.into(),
                first_token_warm: process.first_token_warm.into(),
                first_token_cold: process.first_token_cold.into(),
            },
            cache: CacheResponse::from(node_stats),
            memory: MemoryResponse::from(node_stats),
            gpus,
        }
    }
}

impl From<LatencyStats> for LatencyResponse {
    fn from(stats: LatencyStats) -> Self {
        let LatencyStats {
            count,
            mean_ms,
            p50_ms,
            p95_ms,
            p99_ms,
            ..
        } = stats;
        Self {
            count,
            mean_ms,
            p50_ms,
            p95_ms,
            p99_ms,
        }
    }
}

impl From<&StatsSnapshot> for CacheResponse {
    fn from(node_stats: &StatsSnapshot) -> Self {
        let cache = node_stats.cache();
        Self {
            shards: node_stats.shards.as_ref().map_or(0, Vec::len),
            blocks: cache.blocks_visible,
            tokens: cache.usage.tokens,
            tokens_max: node_stats.tokens_max,
            entries: cache.entries,
            block_lookups: cache.lookups,
            block_hits: cache.hits,
            block_hit_rate: ratio(cache.hits, cache.lookups),
            blocks_stored: cache.stored,
            blocks_evicted: cache.evicted,
            blocks_expired: cache.expired,
            leases: cache.leases,
        }
    }
}

impl From<&StatsSnapshot> for MemoryResponse {
    fn from(node_stats: &StatsSnapshot) -> Self {
        let cache = node_stats.cache();
        Self {
            used_bytes: cache.usage.bytes,
            limit_bytes: node_stats.bytes_max,
            entry_bytes: cache.usage.entry_bytes,
            pinned_bytes: cache.usage.pin_bytes,
            resident_bytes: cache.resident_bytes,
        }
    }
}

impl HealthResponse {
    pub(super) fn new(node_stats: &StatsSnapshot, gpu: &'static str) -> Self {
        let cache = node_stats.cache();
        let checks = node_stats.checks.iter().map(CheckResponse::from).collect();
        Self {
            status: health_label(node_stats.ready()),
            components: Components {
                cache: health_label(node_stats.shards.is_some()),
                gpu,
                persistence: node_stats.persistence,
            },
            metrics: HealthMetrics {
                memory_usage: node_stats.memory_ratio(),
                cache_size: cache.blocks_visible.saturating_add(cache.entries),
                active_sessions: node_stats.sessions_active(),
            },
            checks,
        }
    }
}

impl From<&Check> for CheckResponse {
    fn from(check: &Check) -> Self {
        Self {
            name: check.name,
            ok: check.ok,
            detail: check.detail.clone(),
        }
    }
}
