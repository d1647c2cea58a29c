//! The cluster's hit rate at other capacities.

use serde::{Deserialize, Serialize};
use ultrakv_cache::{HashedChain, Now, PolicyKind, Prediction};

use crate::Prompts;

/// The capacities of a tier, in percent of the present one.
const PERCENTS: [u64; 4] = [50, 100, 200, 400];
/// Without a disk tier, one of the default size is simulated: this multiple of the memory.
const DISK_MULTIPLE: u64 = 10;

/// The predicted behaviour of the cluster with another capacity.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct CurvePoint {
    /// `host` for memory alone, or `disk` for a disk tier beside the present memory.
    pub tier: String,
    /// The tier's capacity on all nodes.
    pub bytes: u64,
    /// The same in percent of the present capacity, or of the default one if there is no disk tier.
    pub percent: u64,
    /// The share of the looked-up tokens that would be cached.
    pub hit_rate: f64,
    /// The mean time from a block's last use to its eviction; none if nothing would be evicted.
    pub eviction_age_s: Option<u64>,
}

/// What a curve is simulated for.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Shape {
    pub(crate) policy: PolicyKind,
    pub(crate) memory_bytes: u64,
    pub(crate) disk_bytes: u64,
    /// The caches of the engines that save late. They add to a memory without a disk tier.
    pub(crate) engine_bytes: u64,
}

#[derive(Debug)]
pub(crate) struct Curve {
    shape: Shape,
    block_bytes: u64,
    points: Vec<(&'static str, u64, u64, Prediction)>,
}

impl Curve {
    pub(crate) fn new(shape: Shape, block_bytes: u64, block_tokens: u32) -> Self {
        let part = |bytes: u64, percent: u64| bytes.saturating_mul(percent) / 100;
        let memory = PERCENTS.map(|percent| {
            let bytes = part(shape.memory_bytes, percent);
            let both = bytes.saturating_add(shape.engine_bytes);
            (
                "host",
                percent,
                bytes,
                Prediction::new(shape.policy, both, block_bytes, block_tokens),
            )
        });
        // A disk keeps what memory evicts in order of arrival, and renews what is used.
        let lru = PolicyKind::named("lru").unwrap_or(shape.policy);
        let disk = PERCENTS.map(|percent| {
            let bytes = part(shape.disk_bytes, percent);
            let both = bytes.saturating_add(shape.memory_bytes);
            // Larger blocks keep the sampling rate that of the smallest disk, so that a larger one never seems worse.
            let smallest = part(shape.disk_bytes, 50).saturating_add(shape.memory_bytes);
            let scaled = u128::from(block_bytes) * u128::from(both) / u128::from(smallest.max(1));
            (
                "disk",
                percent,
                bytes,
                Prediction::new(
                    lru,
                    both,
                    u64::try_from(scaled).unwrap_or(u64::MAX),
                    block_tokens,
                ),
            )
        });
        Self {
            shape,
            block_bytes,
            points: memory.into_iter().chain(disk).collect(),
        }
    }

    /// Whether the simulations still stand for the cluster, and sample about as many blocks as they should.
    pub(crate) fn fits(&self, shape: Shape, block_bytes: u64) -> bool {
        let is_near = |one: u64, other: u64| one.abs_diff(other) <= one / 20;
        self.shape.policy == shape.policy
            && is_near(self.shape.memory_bytes, shape.memory_bytes)
            && self.shape.engine_bytes.abs_diff(shape.engine_bytes)
                <= shape.memory_bytes.saturating_add(shape.engine_bytes) / 20
            && is_near(self.shape.disk_bytes, shape.disk_bytes)
            && (block_bytes / 4..=block_bytes.saturating_mul(4)).contains(&self.block_bytes)
    }

    pub(crate) fn look_up(&mut self, chain: &HashedChain<'_>, local: usize, now: Now) {
        for (.., prediction) in &mut self.points {
            prediction.look_up_after(chain, local, now);
        }
    }

    pub(crate) fn store(&mut self, chain: &HashedChain<'_>) {
        for (.., prediction) in &mut self.points {
            prediction.store(chain);
        }
    }

    pub(crate) fn points(&self) -> Vec<CurvePoint> {
        let points = self.points.iter();
        let points = points.map(|(tier, percent, bytes, prediction)| CurvePoint {
            tier: (*tier).to_owned(),
            bytes: *bytes,
            percent: *percent,
            hit_rate: prediction.hit_rate(),
            eviction_age_s: prediction.eviction_age_ms().map(|ms| ms / 1_000),
        });
        points.collect()
    }
}

impl Prompts {
    /// The cluster's capacity. Other members are taken to have as much disk for their memory as this one.
    pub(crate) fn shape(&self) -> Shape {
        let cache = &self.node.cache;
        let view = self.node.consensus.view();
        let others = view
            .members()
            .present()
            .filter(|(node, _)| *node != self.node.me);
        let own = cache.bytes_max().max(1);
        let memory_bytes = others.fold(own, |sum, (_, it)| {
            sum.saturating_add(it.capacity.bytes_max)
        });
        let disk = cache.disk().map(|disk| disk.report().limit_bytes);
        let disk = u128::from(disk.unwrap_or(own.saturating_mul(DISK_MULTIPLE)));
        Shape {
            policy: cache.policy(),
            memory_bytes,
            disk_bytes: u64::try_from(disk * u128::from(memory_bytes) / u128::from(own))
                .unwrap_or(u64::MAX),
            engine_bytes: self.engines.sizes.lock().total(self.node.clock.now()),
        }
    }

    /// The cluster's hit rate at other capacities. Only one member has it, once engines have looked up and stored prompts.
    #[must_use]
    pub fn capacity_curve(&self) -> Vec<CurvePoint> {
        if self.observers().first() == Some(&self.node.me) {
            self.own_points()
        } else {
            Vec::new()
        }
    }

    fn own_points(&self) -> Vec<CurvePoint> {
        let observer = self.observer.lock();
        let curve = observer.as_ref().and_then(|it| it.curve.as_ref());
        curve.map(Curve::points).unwrap_or_default()
    }

    /// Sets the gauges. A gauge cannot be removed, so those of all but the first observer are not numbers.
    pub(crate) fn publish_curve(&self) {
        let is_first = self.observers().first() == Some(&self.node.me);
        let shown = |value: f64| if is_first { value } else { f64::NAN };
        for point in self.own_points() {
            let labels = [("tier", point.tier), ("percent", point.percent.to_string())];
            metrics::gauge!("ultrakv_predicted_hit_ratio", &labels).set(shown(point.hit_rate));
            let age_s = u32::try_from(point.eviction_age_s.unwrap_or(0)).unwrap_or(u32::MAX);
            metrics::gauge!("ultrakv_predicted_eviction_age_seconds", &labels)
                .set(shown(age_s.into()));
        }
    }
}
