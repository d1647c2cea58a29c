//! The storage APIs of a node: K/V blocks for inference engines, and small versioned entries.

mod blocks;
mod entries;
pub mod name;

use std::sync::Arc;

use ultrakv_actors::clock::Clock;
use ultrakv_cluster::ClusterHandle;
use ultrakv_config::Settings;
use utoipa_axum::router::OpenApiRouter;

use crate::blocks::HeldLeases;

/// The furthest next use that a hint may name: ten minutes.
pub const NEXT_USE_MS_MAX: u32 = 600_000;

/// The state behind the storage APIs; cheap to clone.
#[derive(Clone)]
pub struct KvState {
    cluster: ClusterHandle,
    settings: Arc<Settings>,
    clock: Clock,
    leases: HeldLeases,
}

impl KvState {
    /// The storage APIs of this node.
    #[must_use]
    pub fn new(cluster: ClusterHandle, settings: Arc<Settings>) -> Self {
        let clock = cluster.clock().clone();
        Self {
            leases: HeldLeases::new(clock.clone()),
            cluster,
            settings,
            clock,
        }
    }

    /// The HTTP routes under `/v1/kv`.
    #[must_use]
    pub fn router<S>(&self) -> OpenApiRouter<S> {
        routes().with_state(self.clone())
    }

    /// Blocks that HTTP clients hold on lease.
    #[must_use]
    pub fn blocks_leased(&self) -> usize {
        self.leases.blocks()
    }
}

fn routes() -> OpenApiRouter<KvState> {
    blocks::router().merge(entries::router())
}
