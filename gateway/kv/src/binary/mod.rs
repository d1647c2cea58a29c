//! The binary protocol for inference engines: chains of blocks over TCP, TLS, or a Unix socket with shared memory.
//!
//! `docs/reference/binary-protocol.md` is the specification, and `ultrakv_wire::client` parses the frames.

mod checkpoint;
mod disk;
mod fallback;
mod gpu;
mod handles;
mod hold;
mod join;
mod load;
mod locate;
mod namespace;
mod options;
mod parts;
mod prompt;
mod receive;
mod region;
mod report;
mod retain;
mod session;
mod socket;
mod store;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use axum::extract::State;
use futures::FutureExt as _;
use futures::future::BoxFuture;
use serde::Serialize;
use ultrakv_gateway_core::gate::Gate;
use ultrakv_gateway_core::server::{BinaryHandler, Client, Transport};
use ultrakv_wire::Entropy;
use ultrakv_wire::client::GPU_PAGES_VERSION;
use ultrakv_wire::client::{VERSION, VERSION_MAX};
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

pub use self::fallback::{FallbackReason, Fallbacks};
use self::handles::Handles;
use self::join::Joins;
use self::region::OpenRegions;
use crate::KvState;

/// Serves the binary protocol for a node.
pub struct BinaryProtocol(Arc<Shared>);

/// The state that all connections of the binary protocol share.
struct Shared {
    state: KvState,
    gate: Gate,
    regions: OpenRegions,
    handles: Arc<Handles>,
    joins: Joins,
    entropy: Entropy,
    /// The bytes of blocks that stay leased until they have been written to a socket.
    sending_bytes: AtomicU64,
}

impl BinaryProtocol {
    /// Creates the protocol handler; `gate` authorizes requests and applies their limits.
    #[must_use]
    pub fn new(state: KvState, gate: Gate) -> Self {
        let handles = Handles::new(state.cluster.cache().bytes_max());
        Self(Arc::new(Shared {
            state,
            gate,
            regions: OpenRegions::default(),
            handles: Arc::new(handles),
            joins: Joins::default(),
            entropy: Entropy::machine(),
            sending_bytes: AtomicU64::new(0),
        }))
    }
}

impl BinaryHandler for BinaryProtocol {
    fn serve(&self, transport: Transport, client: Client) -> BoxFuture<'static, ()> {
        session::serve(Arc::clone(&self.0), transport, client).boxed()
    }
}

pub(crate) fn router() -> OpenApiRouter<KvState> {
    OpenApiRouter::new().routes(routes!(nodes))
}

/// How to reach this node and its cluster by the binary protocol.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = NodesAnswer)]
struct NodesResponse {
    /// The version of the protocol that a client speaks unless it asks for a later one.
    version: u32,
    /// The latest version that this node speaks.
    version_max: u32,
    /// The id of the node that answers.
    node: String,
    /// Whether the responding node's port needs TLS.
    tls: bool,
    /// The responding node's Unix socket; a leading `@` marks the abstract namespace.
    local: Option<String>,
    /// The largest block that the responding node stores.
    block_bytes_max: u64,
    /// The UUIDs of the GPUs on which engines can register their pages; absent if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    gpus: Vec<String>,
    /// The latest version of GPU pages; absent without GPUs, and 1 if absent with them.
    #[serde(skip_serializing_if = "Option::is_none")]
    gpu_pages_version: Option<u16>,
    /// Whether the caller's service compresses or quantizes blocks, so that declaring their layout pays. Only in `HELLO`.
    #[serde(skip_serializing_if = "Option::is_none")]
    codecs: Option<bool>,
    /// Whether the node takes the options for users, tickets, traces and retention. Only in `HELLO`.
    #[serde(skip_serializing_if = "Option::is_none")]
    prompts: Option<bool>,
    /// The version of those options; 1 if absent. Only in `HELLO`.
    #[serde(skip_serializing_if = "Option::is_none")]
    prompts_version: Option<u32>,
    /// The most parts that a block can have. Only in `HELLO`.
    #[serde(skip_serializing_if = "Option::is_none")]
    parts_max: Option<u8>,
    /// Whether the node has a disk tier. Only in `HELLO`.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(ignore)]
    disk: Option<bool>,
    /// The bytes and the tokens that the service can store without evicting a block. Only in a `HELLO` that asks for it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(ignore)]
    free: Option<(u64, u64)>,
    /// This node, then the other members that are up.
    nodes: Vec<NodeAddress>,
}

/// A member of the cluster.
#[derive(Debug, Serialize, ToSchema)]
struct NodeAddress {
    /// The node's id.
    id: String,
    /// `host:port` of the member's HTTP listener, which also speaks the binary protocol; empty if it advertises none.
    address: String,
}

impl NodesResponse {
    fn of(state: &KvState, version: u32) -> Self {
        let nodes = state
            .cluster
            .peers()
            .endpoints()
            .into_iter()
            .map(|node| NodeAddress {
                id: node.id.to_string(),
                address: node.address,
            });
        let gpus = state.cluster.cache().usable_gpus();
        Self {
            version,
            version_max: VERSION_MAX,
            node: state.cluster.node_id().to_string(),
            tls: state.settings.http.needs_tls(&state.settings.auth),
            local: state.local_socket.as_deref().map(str::to_owned),
            block_bytes_max: state.cluster.cache().block_bytes_max(),
            gpus: gpus.iter().map(ToString::to_string).collect(),
            gpu_pages_version: (!gpus.is_empty()).then_some(GPU_PAGES_VERSION),
            codecs: None,
            prompts: None,
            prompts_version: None,
            parts_max: None,
            disk: None,
            free: None,
            nodes: nodes.collect(),
        }
    }
}

/// How inference engines reach this node and its cluster by the binary protocol.
#[utoipa::path(
    get,
    path = "/v1/kv/nodes",
    tag = "blocks",
    responses((status = 200, description = "This node's transports, and the members that are up.", body = NodesResponse)),
)]
async fn nodes(State(state): State<KvState>) -> axum::Json<NodesResponse> {
    axum::Json(NodesResponse::of(&state, VERSION))
}
