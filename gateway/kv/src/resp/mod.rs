//! The Redis protocol: values as entries, or as blocks for a service with `resp_values: blocks`.
//!
//! `docs/redis.md` lists the commands, and `ultrakv_wire::resp` parses them.

mod batch;
mod blocks;
mod collection;
mod command;
mod connection;
mod data;
mod decoded;
mod error;
mod executor;
mod forwarded;
mod info;
mod keyspace;
mod memory;
mod number;
mod offload;
mod options;
mod owner;
mod policy;
mod refused;
mod reply;
mod script;
mod server;
mod service;
mod session;
mod snapshot;
mod table;
#[cfg(test)]
mod tests;
mod topology;
mod transaction;
mod value;

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;

use futures::future::BoxFuture;
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use ultrakv_actors::clock::Stopwatch;
use ultrakv_base::to_usize;
use ultrakv_cluster::entry::EntrySlots;
use ultrakv_gateway_core::gate::Gate;
use ultrakv_gateway_core::server::{BinaryHandler, Client, Transport};

pub(crate) use self::executor::Executor;
use self::executor::Scope;
pub(crate) use self::policy::class_by_policy;
pub use self::refused::{RefusedCommand, RefusedCommands};
use self::reply::Reply;
pub use self::value::redis_entry;
use crate::KvState;

/// A reply, or the error reply that ended a command early.
type Outcome<T = Reply> = Result<T, Reply>;

/// Serves the Redis protocol for a node.
pub struct RespProtocol {
    shared: Arc<Shared>,
    /// The hash slots that commands over all keys, such as `KEYS` and `SCAN`, cover.
    slots: EntrySlots,
}

/// The state that all connections share.
struct Shared {
    state: KvState,
    gate: Gate,
    port: u16,
    /// Where cluster clients reach this node; the host may be a wildcard.
    address: SocketAddr,
    /// Limits the batches of commands in progress. Redis clients do not retry, so they wait here,
    /// and leave half of the node's concurrency limit to HTTP.
    window_permits: Semaphore,
    next_client_id: AtomicI64,
    commands: metrics::Counter,
    uptime: Stopwatch,
}

impl RespProtocol {
    /// The error sent to a connection beyond the listener's limit.
    pub const FULL: &'static [u8] = b"-ERR max number of clients reached\r\n";

    /// Creates the protocol handler for a listener that is bound to `bound`, and advertises its address to the other members.
    /// `gate` authorizes requests.
    #[must_use]
    pub fn new(state: KvState, gate: Gate, bound: SocketAddr) -> Self {
        Self::with_cluster_listener(state, gate, bound, bound)
    }

    /// As [`Self::new`], but sends cluster clients to a listener that is bound to `cluster`.
    #[must_use]
    pub fn with_cluster_listener(
        state: KvState,
        gate: Gate,
        bound: SocketAddr,
        cluster: SocketAddr,
    ) -> Self {
        let address = topology::advertised(&state, cluster);
        if !address.ip().is_unspecified() {
            state.cluster.entries().set_resp_address(address);
        }
        let window_permits = state.settings.limits.requests_concurrent_max.div_ceil(2);
        let shared = Arc::new(Shared {
            window_permits: Semaphore::new(to_usize(window_permits)),
            next_client_id: AtomicI64::new(1),
            commands: metrics::counter!("ultrakv_resp_commands_total"),
            uptime: state.clock.stopwatch(),
            port: bound.port(),
            state,
            gate,
            address,
        });
        shared.state.redis.set_listening();
        let slots = EntrySlots::All;
        Self { shared, slots }
    }

    /// Returns a handler for the listener of cluster clients. They query every node for its keys, so it lists only this node's.
    #[must_use]
    pub fn for_cluster_clients(&self) -> Self {
        Self {
            shared: Arc::clone(&self.shared),
            slots: EntrySlots::Own,
        }
    }

    /// Returns the runtime for the listener: the main one if a service stores blocks, since copying and hashing them takes all cores.
    #[must_use]
    pub fn runtime(&self) -> Handle {
        let mut services = self.shared.state.settings.services.values();
        if services.any(|it| it.resp_values.as_deref() == Some("blocks")) {
            return Handle::current();
        }
        ultrakv_actors::entry_runtime()
    }
}

impl BinaryHandler for RespProtocol {
    fn serve(&self, transport: Transport, client: Client) -> BoxFuture<'static, ()> {
        Box::pin(session::serve(
            Arc::clone(&self.shared),
            self.slots,
            transport,
            client,
        ))
    }
}
