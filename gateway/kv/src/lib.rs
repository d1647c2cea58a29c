//! The storage APIs of a node: K/V blocks for inference engines, and small versioned entries.

mod binary;
mod blocks;
mod entries;
mod load_hashes;
pub mod name;
mod resp;
mod store;
mod upload;
mod verifier;

use std::sync::Arc;

use parking_lot::Mutex;
use ultrakv_actors::clock::Clock;
use ultrakv_cluster::{ClusterHandle, EntryAck};
use ultrakv_config::Settings;
use utoipa_axum::router::OpenApiRouter;

pub use crate::binary::{BinaryProtocol, FallbackReason, Fallbacks};
use crate::blocks::{HeldLeases, OpenChains};
use crate::load_hashes::LoadHashes;
use crate::resp::Executor;
pub use crate::resp::{RefusedCommand, RefusedCommands, RespProtocol, redis_entry};
pub use crate::store::database_salt;
use crate::upload::Pools;
use crate::verifier::BackgroundVerifier;

/// The state behind the storage APIs; cheap to clone.
#[derive(Clone)]
pub struct KvState(Arc<KvParts>);

/// The fields that the clones of a [`KvState`] share. axum clones the state several times for each request.
pub struct KvParts {
    cluster: ClusterHandle,
    settings: Arc<Settings>,
    clock: Clock,
    leases: HeldLeases,
    pools: Pools,
    /// None if each load into a GPU hashes its blocks in full.
    background_verifier: Option<BackgroundVerifier>,
    load_hashes: LoadHashes,
    open_chains: Mutex<OpenChains>,
    local_socket: Option<Arc<str>>,
    fallbacks: Arc<Fallbacks>,
    refused_commands: Arc<RefusedCommands>,
    redis: Executor,
}

impl std::ops::Deref for KvState {
    type Target = KvParts;

    fn deref(&self) -> &KvParts {
        &self.0
    }
}

impl KvState {
    /// Creates the state for this node. `local_socket` is the Unix socket path that is advertised to clients.
    #[must_use]
    pub fn new(
        cluster: ClusterHandle,
        settings: Arc<Settings>,
        local_socket: Option<&str>,
    ) -> Self {
        let clock = cluster.clock().clone();
        let state = Self(Arc::new(KvParts {
            background_verifier: BackgroundVerifier::start(
                cluster.cache().clone(),
                clock.clone(),
                &settings.hardware,
            ),
            redis: Executor::new(&settings),
            leases: HeldLeases::new(clock.clone()),
            pools: Pools::new(cluster.cache().bytes_max()),
            load_hashes: LoadHashes::new(clock.clone()),
            open_chains: Mutex::default(),
            fallbacks: Arc::default(),
            refused_commands: Arc::new(RefusedCommands::new(clock.clone())),
            local_socket: local_socket.map(Arc::from),
            cluster,
            settings,
            clock,
        }));
        Executor::start(&state);
        state
    }

    /// The reports of clients that fell back to TCP.
    #[must_use]
    pub fn fallbacks(&self) -> Arc<Fallbacks> {
        Arc::clone(&self.fallbacks)
    }

    /// The Redis commands that clients were refused.
    #[must_use]
    pub fn refused_commands(&self) -> Arc<RefusedCommands> {
        Arc::clone(&self.refused_commands)
    }

    /// The HTTP routes under `/v1/kv`.
    #[must_use]
    pub fn router<S>(&self) -> OpenApiRouter<S> {
        routes().with_state(self.clone())
    }

    /// Returns the number of blocks that HTTP clients have leased.
    #[must_use]
    pub fn blocks_leased(&self) -> usize {
        self.leases.blocks()
    }

    /// Returns the acknowledgement level that a service's settings name.
    fn service_ack(&self, service: &str) -> Option<EntryAck> {
        match self.settings.services.get(service)?.ack.as_deref()? {
            "disk" => Some(EntryAck::Disk),
            _ => Some(EntryAck::All),
        }
    }

    /// Returns the service's acknowledgement level for Redis's writes.
    fn default_ack(&self, service: &str) -> EntryAck {
        self.service_ack(service).unwrap_or(EntryAck::All)
    }

    /// Returns the acknowledgement level for writes that a power cut must not reorder: the disks, wherever there are any.
    fn durable_ack(&self, service: &str) -> EntryAck {
        match self.default_ack(service) {
            EntryAck::All if self.cluster.admin().has_any_entry_log() => EntryAck::DiskUnlessFailed,
            ack => ack,
        }
    }
}

fn routes() -> OpenApiRouter<KvState> {
    blocks::router()
        .merge(entries::router())
        .merge(binary::router())
}
