//! Collects this node's part of the overview.

use ultrakv_actors::{GpuShardReport, WriteCounts};
use ultrakv_base::to_millis;
use ultrakv_cluster::prompt::EngineStatus;
use ultrakv_gateway_inference::stats::StatsSnapshot;

use super::{SAMPLE_TIME, node_checks};
use crate::overview::{Counters, GpuUsage, NodeStats, ServiceActivity, ServiceUsage, TierUsage};
use crate::state::AppState;
use crate::telemetry::{latency, services};

/// The engines' part of a node's statistics, which may have 1 MiB in all. It holds about 1 500.
const ENGINE_BYTES_MAX: usize = 704 << 10;

/// This node's statistics; none if its shards do not respond.
pub(super) async fn node(state: &AppState) -> Option<NodeStats> {
    let cluster = &state.cluster;
    let deadline = state.clock.deadline(SAMPLE_TIME);
    let stats = StatsSnapshot::gather(&state.stats).await;
    stats.shards.as_ref()?;
    let writes = cluster.cache().write_counts(deadline).await.ok()?;
    let uses = cluster.admin().service_uses(deadline).await.ok()?;
    let gpus = cluster.cache().gpu_report();
    let services = uses.into_iter().map(|used| ServiceUsage {
        name: used.services.join(", "),
        used_bytes: used.block_bytes.saturating_add(used.entry_bytes),
        quota_bytes: used.bytes_max,
        blocks: used.blocks,
    });
    let devices = gpus.devices.iter().map(|gpu| GpuUsage {
        name: format!("{} {}", gpu.ordinal, gpu.name),
        status: gpu.status.to_owned(),
        used_bytes: gpu.used_bytes,
        limit_bytes: gpu.limit_bytes,
        hits: gpu.hits,
    });
    Some(NodeStats {
        boot_id: cluster.admin().boot_id().to_string(),
        uptime_ms: to_millis(state.stats.uptime.elapsed()),
        counters: counters(state, &stats, &writes),
        history: state.history.read().await,
        engines: engines(state),
        models: cluster.admin().model_savings(),
        misses: cluster.prompts().miss_counts(),
        curve: cluster.prompts().capacity_curve(),
        servers: state
            .processor
            .servers()
            .map(|it| it.reports())
            .unwrap_or_default(),
        activity: activity(state).await,
        tiers: tiers(state, &stats, &gpus.devices),
        gpus: devices.collect(),
        services: services.collect(),
        findings: node_checks::findings(state, &stats, &gpus).await,
    })
}

/// The engines that were seen last, as many as fit.
fn engines(state: &AppState) -> Vec<EngineStatus> {
    let mut engines = state.cluster.prompts().engine_statuses();
    let mut bytes = 0;
    engines.retain(|engine| {
        bytes += serde_json::to_vec(engine).map_or(0, |json| json.len());
        bytes <= ENGINE_BYTES_MAX
    });
    engines
}

async fn activity(state: &AppState) -> Vec<ServiceActivity> {
    let all = services::stats(&state.stats).await.into_iter();
    let all = all.map(|(name, stats)| ServiceActivity {
        name,
        requests: stats.asked,
        errors: stats.refused + stats.failed,
        request_us: stats.asked_us,
        tokens_saved: stats.tokens_reused,
        tasks: None,
    });
    all.collect()
}

fn counters(state: &AppState, stats: &StatsSnapshot, writes: &[WriteCounts]) -> Counters {
    let process = &stats.process;
    let cache = stats.cache();
    let traffic = state.cluster.blocks().traffic().totals();
    let sum = |field: fn(&WriteCounts) -> u64| writes.iter().map(field).sum::<u64>();
    let disk = stats.disk.as_ref();
    let evicted = disk.map_or(cache.evicted, |disk| {
        disk.evicted + disk.declined + disk.dropped
    });
    Counters {
        request_hits: process.cached_requests + process.prefix_hits,
        request_misses: process.misses,
        request_errors: process.errors,
        block_hits: traffic.found,
        blocks_not_found: traffic.not_found,
        blocks_written: traffic.written,
        shard_writes: sum(|shard| shard.total),
        shard_writes_first: sum(|shard| shard.first),
        blocks_stored: cache.stored,
        blocks_discarded: evicted + sum(|shard| shard.rejected),
        blocks_expired: cache.expired,
        request_latency: latency::requests(process),
        operation_latency: latency::operations(&state.recorded.render()),
    }
}

fn tiers(state: &AppState, stats: &StatsSnapshot, gpus: &[GpuShardReport]) -> Vec<TierUsage> {
    let tier = |name: &str, used_bytes, limit_bytes, blocks| TierUsage {
        name: name.to_owned(),
        used_bytes,
        limit_bytes,
        blocks,
    };
    let cache = stats.cache();
    let budget = state.cluster.cache().budget();
    let sum = |field: fn(&GpuShardReport) -> u64| gpus.iter().map(field).sum::<u64>();
    let mut tiers = Vec::new();
    if !gpus.is_empty() {
        let used = sum(|gpu| gpu.used_bytes);
        let limit = sum(|gpu| gpu.limit_bytes);
        tiers.push(tier("gpu", used, limit, sum(|gpu| gpu.blocks)));
    }
    tiers.push(tier(
        "host",
        cache.usage.bytes,
        budget.bytes_max,
        cache.blocks_visible,
    ));
    if let Some(disk) = &stats.disk {
        tiers.push(tier("disk", disk.used_bytes, disk.limit_bytes, disk.blocks));
    }
    tiers
}
