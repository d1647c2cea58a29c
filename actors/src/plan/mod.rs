//! A node's startup configuration as plain values, and the division of its budget among shards. [`NodePlan::from_settings`]
//! builds it from the settings.

mod split;

use std::sync::Arc;

use ultrakv_base::{DebugUnwrap as _, to_u64};
use ultrakv_cache::prefetch::PrefetchConfig;
use ultrakv_cache::{BLOCKS_MAX, Budget, PolicyKind, ShardConfig};
use ultrakv_config::{CacheSettings, Devices};

use crate::clock::Clock;
use crate::device::{Device, HostDevice};
use crate::shard::BLOCK_SHARD;
use crate::supervise::RestartLimit;
use crate::{BlockWatcher, Entropy};

pub use split::split;

/// The minimum budget per shard when the shard count is `auto`.
pub(crate) const SHARD_BYTES_MIN: u64 = 64 << 20;

/// The most shards when their count is `auto`. Each has its own replication frames, and a record in the metadata.
const AUTO_SHARDS_MAX: u64 = 16;

/// The share of the budget that hard pins may take: half, so that a shard can always serve.
const PIN_SHARE_DIVISOR: u64 = 2;

/// The minimum bytes of budget per block when computing the block limit. It matters for small pages, since block tables are not
/// charged to the budget.
const BLOCK_SHARE_BYTES_MIN: u32 = 4 << 10;

/// The default limit on the duration of a timed lease.
const LEASE_MS_MAX: u32 = 60_000;

/// Free bytes per shard at which demotion to disk starts. The total is capped at `DEMOTION_PER_MILLE_MAX` of the budget.
const DEMOTION_BYTES: u64 = 64 << 20;
const DEMOTION_PER_MILLE_MAX: u64 = 60;

/// The factor by which a node's budget may grow over its initial size. Arenas cannot be resized, so they reserve this much, which
/// costs only address space.
pub(crate) const GROWTH_MAX: u64 = 2;

/// The largest block that a node stores if its budget is at least four times that.
pub const BLOCK_BYTES_MAX: u64 = 256 << 20;

/// The largest block that a node with this budget stores.
pub(crate) fn block_bytes_max(budget_bytes: u64) -> u64 {
    BLOCK_BYTES_MAX.min(budget_bytes / 4)
}

/// How many requests and payload bytes may be in flight at one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GateLimits {
    /// The limit on a shard's requests in flight. Further requests fail with `Busy`.
    pub requests_in_flight_max: usize,
    /// Limit on the payload bytes of writes in flight.
    pub payload_in_flight_bytes_max: u64,
}

impl Default for GateLimits {
    /// Allows 1 024 requests, which are a few milliseconds of work for a shard, and 256 MiB, which are some hundred blocks.
    fn default() -> Self {
        Self {
            requests_in_flight_max: 1024,
            payload_in_flight_bytes_max: 256 << 20,
        }
    }
}

impl GateLimits {
    fn times(self, shards: usize) -> Self {
        let wide = to_u64(shards);
        Self {
            requests_in_flight_max: self.requests_in_flight_max.saturating_mul(shards),
            payload_in_flight_bytes_max: self.payload_in_flight_bytes_max.saturating_mul(wide),
        }
    }
}

/// Settings of the eviction actor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EvictionPlan {
    /// The interval between the eviction actor's checks of all shards, in milliseconds.
    pub tick_ms: u64,
    /// The most blocks evicted per shard step, which bounds how long the shard's other requests wait. A victim costs about a microsecond,
    /// plus a system call when its pages are released.
    pub batch_blocks_max: u32,
}

impl Default for EvictionPlan {
    fn default() -> Self {
        Self {
            tick_ms: 500,
            batch_blocks_max: 64,
        }
    }
}

/// Settings of the prefetch actor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PrefetchPlan {
    /// The prefetcher's limits, and which prefetch sources (arrival, read-ahead, session) are enabled.
    pub config: PrefetchConfig,
    /// The assumed size of a block, in bytes, until a block has been prefetched.
    pub block_bytes: u64,
}

impl PrefetchPlan {
    /// The default prefetch plan for a cache of `bytes_max` bytes, with an assumed block size of 1/256 of that.
    #[must_use]
    pub const fn of_bytes(bytes_max: u64) -> Self {
        Self {
            config: PrefetchConfig::of_bytes(bytes_max),
            block_bytes: bytes_max / 256,
        }
    }
}

/// The memory device of one shard, and the shard's weight.
#[derive(Clone, Debug)]
pub struct DevicePlan {
    /// The shard's share of the entries, relative to the other devices' weights.
    pub weight: u32,
    /// The device that provides the shard's memory.
    pub device: Arc<dyn Device>,
}

/// The startup configuration of a node's cache.
#[derive(Clone, Debug)]
pub struct NodePlan {
    /// The whole node's limits on cached bytes, tokens and entries.
    pub budget: Budget,
    /// The size of a page, the shards' allocation unit, in bytes.
    pub page_bytes: u32,
    /// The eviction policy of the node's shards.
    pub policy: PolicyKind,
    /// The memory devices, one shard each; at least one. The first holds all blocks.
    pub devices: Vec<DevicePlan>,
    /// Each shard's limits on requests in flight. The shard that holds the blocks gets them times the number of shards.
    pub gate: GateLimits,
    /// The longest timed lease that a shard grants. Leases of page readers have no time limit.
    pub lease_ms_max: u32,
    /// Settings of the eviction actor.
    pub eviction: EvictionPlan,
    /// The restart limit of each supervisor.
    pub restarts: RestartLimit,
    /// The node's clock.
    pub clock: Clock,
    /// The entropy source for boot ids and secrets.
    pub entropy: Entropy,
    /// Settings of the prefetch actor.
    pub prefetch: PrefetchPlan,
    /// The observer that is notified when blocks are added or removed. `None` on a node without peers.
    pub watcher: Option<Arc<dyn BlockWatcher>>,
}

/// An error: the settings name an eviction policy that is not registered.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("there is no policy named {name:?}")]
pub struct UnknownPolicy {
    /// The policy name in the settings.
    pub name: String,
}

impl UnknownPolicy {
    /// A stable, machine-readable error code.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        "unknown_policy"
    }
}

/// One shard's part of the node's startup configuration.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ShardPlan {
    pub(crate) config: ShardConfig,
    pub(crate) gate: GateLimits,
}

impl NodePlan {
    /// Creates a node plan for host memory, with `shards` shards that share `budget` and defaults for everything else.
    #[must_use]
    pub fn host(budget: Budget, page_bytes: u32, shards: u32) -> Self {
        let device: Arc<dyn Device> = Arc::new(HostDevice::new(page_bytes));
        let devices = (0..shards.max(1)).map(|_| DevicePlan {
            weight: 1,
            device: Arc::clone(&device),
        });
        Self {
            budget,
            page_bytes,
            policy: PolicyKind::LRU,
            devices: devices.collect(),
            gate: GateLimits::default(),
            lease_ms_max: LEASE_MS_MAX,
            eviction: EvictionPlan::default(),
            restarts: RestartLimit::default(),
            clock: Clock::machine(),
            entropy: Entropy::machine(),
            prefetch: PrefetchPlan::of_bytes(budget.bytes_max),
            watcher: None,
        }
    }

    /// Builds the plan from the settings, for an unknown block size.
    pub fn from_settings(settings: &CacheSettings) -> Result<Self, UnknownPolicy> {
        Self::for_blocks(settings, 0)
    }

    /// Builds the plan from the settings, for a model with blocks of `block_bytes` bytes.
    ///
    /// # Errors
    /// If the settings name a policy that is not registered.
    pub fn for_blocks(settings: &CacheSettings, block_bytes: u64) -> Result<Self, UnknownPolicy> {
        let name = settings.policy_name();
        let policy = PolicyKind::named(name).ok_or_else(|| UnknownPolicy {
            name: name.to_owned(),
        })?;
        let budget = Budget {
            tokens_max: settings.tokens_max,
            entry_bytes_max: settings.entry_bytes_max,
            watermark_high: per_mille(settings.watermark_high),
            watermark_low: per_mille(settings.watermark_low),
            ..Budget::of_bytes(settings.bytes_max)
        };
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let shards = match settings.devices {
            Devices::Count(count) => count,
            Devices::Auto => auto_shards(settings.bytes_max, cores),
        };
        let host = Self::host(budget, settings.page_bytes, shards);
        let is_on = settings.enabled && settings.prefetch;
        let config = PrefetchConfig {
            arrival: is_on,
            session: is_on,
            read_ahead_blocks_max: if is_on { settings.prefetch_blocks } else { 0 },
            ..host.prefetch.config
        };
        Ok(Self {
            policy,
            lease_ms_max: settings.lease_ms_max,
            prefetch: PrefetchPlan {
                config,
                block_bytes: match block_bytes {
                    0 => host.prefetch.block_bytes,
                    known => known,
                },
            },
            ..host
        })
    }

    /// Lowers the watermarks, so that writers fill free pages while evicted ones are being written to disk.
    pub(crate) fn reserve_demotion_headroom(&mut self) {
        let shards = to_u64(self.devices.len());
        let per_mille = DEMOTION_BYTES * shards * 1_000 / self.budget.bytes_max.max(1);
        let headroom = u16::try_from(per_mille.min(DEMOTION_PER_MILLE_MAX)).debug_unwrap_or(0);
        self.budget.watermark_high = self.budget.watermark_high.min(1_000 - headroom);
        self.budget.watermark_low = self.budget.watermark_low.min(1_000 - headroom * 3 / 2);
    }

    /// The devices' weights, in order.
    pub(crate) fn weights(&self) -> Vec<u32> {
        self.devices.iter().map(|device| device.weight).collect()
    }

    /// Returns each shard's part of the node plan, in the devices' order.
    pub(crate) fn shards(&self) -> Vec<ShardPlan> {
        let budgets = budgets(&self.budget, self.devices.len(), self.page_bytes);
        let shard = |(index, budget): (usize, Budget)| ShardPlan {
            config: ShardConfig {
                page_bytes: self.page_bytes,
                arena_bytes: budget.bytes_max.saturating_mul(GROWTH_MAX),
                policy: self.policy,
                lease_ms_max: self.lease_ms_max,
                tells_changes: self.watcher.is_some(),
                ..ShardConfig::new(budget)
            },
            gate: match index {
                BLOCK_SHARD => self.gate.times(self.devices.len()),
                _ => self.gate,
            },
        };
        budgets.into_iter().enumerate().map(shard).collect()
    }
}

/// Returns each shard's limits. Each may use the entry budget that they share, and the block shard gets all other limits.
pub(crate) fn budgets(node: &Budget, shards: usize, page_bytes: u32) -> Vec<Budget> {
    let blocks_max = node.bytes_max / u64::from(page_bytes.max(BLOCK_SHARE_BYTES_MIN));
    let entry_bytes_max = node.entry_bytes_max.min(node.bytes_max);
    let budget = |index: usize| match index {
        BLOCK_SHARD => Budget {
            entry_bytes_max,
            blocks_max: u32::try_from(blocks_max)
                .unwrap_or(u32::MAX)
                .clamp(1, BLOCKS_MAX),
            pin_bytes_max: node.bytes_max / PIN_SHARE_DIVISOR,
            ..*node
        },
        _ => Budget {
            bytes_max: entry_bytes_max,
            tokens_max: node.tokens_max.map(|_| 0),
            entry_bytes_max,
            watermark_high: 1_000,
            watermark_low: 1_000,
            ..Budget::default()
        },
    };
    (0..shards).map(budget).collect()
}

/// Returns the automatic shard count: one shard per core up to a limit, or fewer for a small budget.
fn auto_shards(bytes_max: u64, cores: usize) -> u32 {
    let shards_max = to_u64(cores).min(AUTO_SHARDS_MAX);
    let shards = (bytes_max / SHARD_BYTES_MIN).clamp(1, shards_max);
    u32::try_from(shards).debug_unwrap_or(1)
}

/// Converts a share in `0.0..=1.0` to thousandths.
fn per_mille(share: f64) -> u16 {
    // A search avoids a cast, which would need a lint exception.
    let steps = share.clamp(0.0, 1.0) * 1000.0;
    (0..=1000_u16)
        .find(|step| f64::from(*step) + 0.5 > steps)
        .unwrap_or(1000)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_first_shard_may_use_the_whole_budget_and_each_the_entry_budget(
            bytes in 0_u64..1 << 50,
            tokens in 0_u64..1 << 40,
            weights in prop::collection::vec(0_u32..100, 1..20),
        ) {
            let mut plan = NodePlan::host(Budget::of_bytes(bytes), 4096, 1);
            plan.budget.tokens_max = Some(tokens);
            let device = plan.devices.remove(0).device;
            plan.devices = weights
                .iter()
                .map(|weight| DevicePlan { weight: *weight, device: Arc::clone(&device) })
                .collect();
            let shards = plan.shards();
            let sum = |of: fn(&Budget) -> u64| -> u64 {
                shards.iter().map(|shard| of(&shard.config.budget)).sum()
            };
            prop_assert_eq!(shards[BLOCK_SHARD].config.budget.bytes_max, bytes);
            prop_assert_eq!(sum(|budget| budget.tokens_max.unwrap()), tokens);
            for shard in &shards {
                prop_assert_eq!(shard.config.budget.entry_bytes_max, plan.budget.entry_bytes_max);
            }
        }
    }

    #[test]
    fn auto_follows_the_cores_and_the_budget_up_to_a_limit() {
        assert_eq!(auto_shards(0, 384), 1);
        assert_eq!(auto_shards(3 * SHARD_BYTES_MIN, 384), 3);
        assert_eq!(auto_shards(2 << 40, 2), 2);
        assert_eq!(auto_shards(2 << 40, 512), 16);
    }

    #[test]
    fn every_strategy_names_a_registered_policy_and_any_other_can_be_named() {
        let policy = |settings: &CacheSettings| {
            let plan = NodePlan::from_settings(settings);
            plan.map(|plan| plan.shards()[0].config.policy)
        };
        for strategy in ultrakv_config::Strategy::ALL {
            let settings = CacheSettings {
                strategy,
                ..CacheSettings::default()
            };
            let name = strategy.policy();
            assert_eq!(
                policy(&settings).unwrap().descriptor().name,
                name,
                "{strategy:?}"
            );
        }
        let named = |name: &str| CacheSettings {
            policy: Some(name.to_owned()),
            ..CacheSettings::default()
        };
        for kind in PolicyKind::all() {
            assert_eq!(policy(&named(kind.descriptor().name)), Ok(kind));
        }
        let unknown = policy(&named("oracle")).unwrap_err();
        assert_eq!(
            (unknown.code(), unknown.name.as_str()),
            ("unknown_policy", "oracle")
        );
    }

    #[test]
    fn shares_become_per_mille() {
        for (share, expected) in [
            (0.0, 0),
            (0.95, 950),
            (0.9, 900),
            (1.0, 1000),
            (7.0, 1000),
            (0.0004, 0),
        ] {
            assert_eq!(per_mille(share), expected, "{share}");
        }
    }
}
