//! A snapshot of the node's statistics, gathered once for `/stats`, `/health`, `/metrics` or the summary line.
//!
//! All of those are views of this snapshot and never count anything themselves, so they cannot disagree.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use ultrakv_actors::clock::Stopwatch;
use ultrakv_actors::{ActorInfo, ActorState, Disk, DiskReport, DiskStatus, ShardReport};
use ultrakv_base::{to_micros, to_u64};
use ultrakv_cache::ShardStats;
use ultrakv_cluster::{Check, ClusterHandle};
use ultrakv_config::Settings;
use ultrakv_gateway_core::limits::Limits;
use ultrakv_gateway_core::server::OpenConnections;

use crate::process::{ProcessStats, Processor, seconds};

/// The timeout for collecting a node's statistics. It tolerates a brief stall of the machine, so a shard that misses it is reported as
/// unhealthy. Docker's health check waits for five seconds.
const GATHER_TIME: Duration = Duration::from_secs(4);

/// The most statistics snapshots that are collected at once; others wait. Health checks need no token, so without this bound a flood of
/// them would exhaust the shards' request permits and make a healthy node appear unhealthy.
pub const GATHERERS_MAX: usize = 8;

/// The parts of a node that report statistics; cheap to clone.
#[derive(Clone)]
pub struct StatsSources {
    /// The inference pipeline.
    pub processor: Processor,
    /// The shards and the readiness checks.
    pub cluster: ClusterHandle,
    /// The node's settings.
    pub settings: Arc<Settings>,
    /// The limits of the main listener.
    pub limits: Limits,
    /// The connections of the main listener.
    pub connections: OpenConnections,
    /// Counts the blocks that HTTP clients hold on lease.
    pub blocks_leased: Arc<dyn Fn() -> usize + Send + Sync>,
    /// The semaphore that limits concurrent collections of statistics to [`GATHERERS_MAX`].
    pub gatherers: Arc<Semaphore>,
    /// Cancelled when the node begins to shut down.
    pub draining: CancellationToken,
    /// Measures the time since the gateway started.
    pub uptime: Stopwatch,
}

/// A snapshot of a node's statistics and health checks.
#[derive(Debug, Clone)]
pub struct StatsSnapshot {
    /// The statistics of the inference pipeline.
    pub process: ProcessStats,
    /// The report of each shard; `None` if the shards did not respond.
    pub shards: Option<Vec<ShardReport>>,
    /// The disk tier, if there is one.
    pub disk: Option<DiskReport>,
    /// The state of persistence: `none`, `loading`, `healthy` or `unhealthy`.
    pub persistence: &'static str,
    /// The node's memory budget for the cache, in bytes.
    pub bytes_max: u64,
    /// The node's cache budget in tokens, if it has one.
    pub tokens_max: Option<u64>,
    /// The readiness checks.
    pub checks: Vec<Check>,
    /// The supervision tree.
    pub actors: Vec<ActorInfo>,
    /// Requests in progress on the main listener.
    pub requests_in_progress: usize,
    /// Open connections of the main listener.
    pub connections: usize,
    /// Blocks that clients hold by HTTP leases.
    pub blocks_held: usize,
    /// Whether the node is shutting down.
    pub draining: bool,
    /// Seconds since the gateway started.
    pub uptime_seconds: f64,
}

fn describe_disk(disk: Option<&DiskReport>) -> String {
    let Some(disk) = disk else {
        return "blocks are in memory only".to_owned();
    };
    let mut detail = match disk.status {
        DiskStatus::Loading => format!(
            "loading: {} of {} segments",
            disk.segments_loaded, disk.segments_found
        ),
        DiskStatus::Ready => format!(
            "{} blocks in {} of {} bytes",
            disk.blocks, disk.used_bytes, disk.limit_bytes
        ),
        _ => format!(
            "memory only: the disk cannot be written: {}",
            disk.last_error.as_deref().unwrap_or_default()
        ),
    };
    for (path, folder) in &disk.folders {
        if folder.status == DiskStatus::Failed {
            detail += &format!("; {path} is out of use");
        }
    }
    detail
}

impl StatsSnapshot {
    /// Gathers a snapshot of the node's statistics and health checks.
    pub async fn gather(sources: &StatsSources) -> Self {
        // The semaphore is never closed, and waiting is bounded by the request's own time.
        let permit = sources.gatherers.acquire().await.ok();
        let deadline = sources.cluster.clock().deadline(GATHER_TIME);
        let shards = sources.cluster.cache().stats(deadline).await.ok();
        drop(permit);
        let mut checks = sources.cluster.admin().readiness();
        checks.push(Check {
            name: "shards",
            ok: shards.is_some(),
            entries_only: false,
            detail: match &shards {
                Some(shards) => format!("{} shards respond", shards.len()),
                None => "the shards did not respond in time".to_owned(),
            },
        });
        let disk = sources.cluster.cache().disk().map(Disk::report);
        let is_log_failing = sources.cluster.admin().is_entry_log_failing();
        if sources.settings.persistence.enabled || is_log_failing {
            // A node without its disk still serves, so this check only informs.
            let mut detail = describe_disk(disk.as_ref());
            if is_log_failing {
                let path = sources.settings.main_folder().unwrap_or_default();
                detail += &format!(
                    "; entries are in memory only: their log cannot be written to {}, or that disk hangs",
                    path.display()
                );
            }
            checks.push(Check {
                name: "persistence",
                ok: true,
                entries_only: false,
                detail,
            });
        }
        let draining = sources.draining.is_cancelled();
        checks.push(Check {
            name: "draining",
            ok: !draining,
            entries_only: false,
            detail: if draining {
                "the node is stopping"
            } else {
                "the listeners are open"
            }
            .to_owned(),
        });
        Self {
            process: sources.processor.stats(),
            shards,
            persistence: match disk.as_ref().map(|disk| disk.status) {
                None if !sources.settings.persistence.enabled && !is_log_failing => "none",
                Some(DiskStatus::Loading) if !is_log_failing => "loading",
                Some(DiskStatus::Ready) if !is_log_failing => "healthy",
                _ => "unhealthy",
            },
            disk,
            bytes_max: sources.cluster.cache().budget().bytes_max,
            tokens_max: sources.settings.cache.tokens_max,
            checks,
            actors: sources.cluster.admin().actors(),
            requests_in_progress: sources.limits.requests_in_progress(),
            connections: sources.connections.now(),
            blocks_held: (sources.blocks_leased)(),
            draining,
            uptime_seconds: seconds(to_micros(sources.uptime.elapsed())),
        }
    }

    /// Whether every readiness check of the node passes.
    pub fn ready(&self) -> bool {
        self.readiness() == ReadinessStatus::Ready
    }

    /// Returns the node's readiness status.
    pub fn readiness(&self) -> ReadinessStatus {
        ReadinessStatus::of(&self.checks, self.draining)
    }

    /// Returns the statistics summed over all shards.
    pub fn cache(&self) -> ShardStats {
        let mut sum = ShardStats::default();
        for shard in self.shards.iter().flatten() {
            add(&mut sum, shard);
        }
        sum
    }

    /// The cache's used bytes as a fraction of its budget.
    pub fn memory_ratio(&self) -> f64 {
        ratio(self.cache().usage.bytes, self.bytes_max)
    }

    /// The number of requests in the inference pipeline, reported as active sessions.
    pub fn sessions_active(&self) -> u64 {
        let process = &self.process;
        let active = process
            .generations_active
            .saturating_add(process.generations_queued);
        to_u64(active)
    }

    /// Actors that run now.
    pub fn actors_running(&self) -> usize {
        self.actors
            .iter()
            .filter(|actor| actor.status == ActorState::Running)
            .count()
    }
}

/// The readiness status of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadinessStatus {
    /// The node is ready and serves all requests.
    Ready,
    /// Blocks are read and stored; entries, and changes to the cluster, are refused for now.
    Degraded,
    /// Requests are still served, but the node is shutting down.
    Draining,
    /// A check that all requests depend on is failing.
    NotReady,
}

impl ReadinessStatus {
    fn of(checks: &[Check], draining: bool) -> Self {
        let mut failed = checks.iter().filter(|check| !check.ok).peekable();
        if draining {
            Self::Draining
        } else if failed.peek().is_none() {
            Self::Ready
        } else if failed.all(|check| check.entries_only) {
            Self::Degraded
        } else {
            Self::NotReady
        }
    }

    /// Returns the status's name in responses.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Ready => "ready",
            Self::Degraded => "degraded",
            Self::Draining => "draining",
            Self::NotReady => "not_ready",
        }
    }
}

fn add(sum: &mut ShardStats, shard: &ShardStats) {
    sum.usage.bytes += shard.usage.bytes;
    sum.usage.tokens += shard.usage.tokens;
    sum.usage.entry_bytes += shard.usage.entry_bytes;
    sum.usage.blocks += shard.usage.blocks;
    sum.usage.pin_bytes += shard.usage.pin_bytes;
    sum.resident_bytes += shard.resident_bytes;
    sum.blocks_visible += shard.blocks_visible;
    sum.entries += shard.entries;
    sum.leases += shard.leases;
    sum.reservations += shard.reservations;
    sum.arenas += shard.arenas;
    sum.lookups += shard.lookups;
    sum.hits += shard.hits;
    sum.stored += shard.stored;
    sum.evicted += shard.evicted;
    sum.expired += shard.expired;
    sum.entry_lookups += shard.entry_lookups;
    sum.entry_hits += shard.entry_hits;
    sum.entries_evicted += shard.entries_evicted;
    sum.refused += shard.refused;
}

/// Returns `part / whole`, or 0 if `whole` is 0.
pub fn ratio(part: u64, whole: u64) -> f64 {
    if whole == 0 {
        0.0
    } else {
        float(part) / float(whole)
    }
}

/// Converts a count to a float, for Prometheus and JSON.
#[expect(
    clippy::as_conversions,
    clippy::cast_precision_loss,
    reason = "figures: a count above 2^53 loses its last digit, which nobody reads"
)]
pub const fn float(count: u64) -> f64 {
    count as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_lacks_only_what_entries_need_is_degraded() {
        let check = |ok, entries_only| Check {
            name: "it",
            ok,
            entries_only,
            detail: String::new(),
        };
        let (good, minor, major) = (check(true, false), check(false, true), check(false, false));
        let status = |checks: &[&Check], draining| {
            let checks: Vec<Check> = checks.iter().map(|check| (*check).clone()).collect();
            ReadinessStatus::of(&checks, draining).name()
        };
        assert_eq!(status(&[], false), "ready");
        assert_eq!(status(&[&good, &good], false), "ready");
        assert_eq!(status(&[&good, &minor], false), "degraded");
        assert_eq!(status(&[&minor, &minor], false), "degraded");
        assert_eq!(status(&[&minor, &major], false), "not_ready");
        assert_eq!(status(&[&major, &good], false), "not_ready");
        assert_eq!(status(&[&major, &minor], true), "draining");
    }
}
