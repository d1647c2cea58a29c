//! The Redis protocol: strings as entries, or as blocks for a service with `resp_values: blocks`.
//!
//! `docs/redis.md` lists the commands, and `ultrakv_wire::resp` parses them.

mod batch;
mod blocks;
mod command;
mod connection;
mod error;
mod keyspace;
mod memory;
mod options;
mod server;
mod session;
mod strings;
mod topology;
mod transaction;

use std::net::SocketAddr;
use std::sync::atomic::AtomicI64;
use std::sync::{Arc, LazyLock};

use futures::future::BoxFuture;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{Mutex, Semaphore};
use ultrakv_actors::Domain;
use ultrakv_actors::clock::Deadline;
use ultrakv_cluster::EntryAck;
use ultrakv_cluster::entry::EntryRouter;
use ultrakv_gateway_core::gate::Gate;
use ultrakv_gateway_core::server::{BinaryHandler, Client, Transport};
use ultrakv_wire::resp::Reply;

use crate::KvState;
use crate::blocks::HeldLeases;

/// Locks that the hash slots share.
const LOCKS: usize = 1_024;

/// Threads for small commands, on half of the cores. Waking another thread costs more than such a command, so few busy threads are
/// faster than many that sleep. They last as long as the process, since commands start timers of the shards.
static RUNTIME: LazyLock<Option<Runtime>> = LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    let mut builder = Builder::new_multi_thread();
    builder
        .worker_threads(cores.div_ceil(2))
        .thread_name("resp");
    builder.enable_all().build().ok()
});

/// A reply, or the error reply that ended a command early.
type Outcome<T = Reply> = Result<T, Reply>;

/// Serves the Redis protocol for a node.
pub struct RespProtocol(Arc<Shared>);

/// What all connections share.
struct Shared {
    state: KvState,
    gate: Gate,
    /// Where clients reach this listener; the host may be a wildcard.
    address: SocketAddr,
    entries_in_memory: EntryRouter,
    entries_on_disk: EntryRouter,
    /// Orders this node's read-modify-write commands on a slot, so that they do not make each other retry.
    locks: Vec<Mutex<()>>,
    /// Windows in progress. Redis clients do not retry, so they wait here and leave half of the node's limit to HTTP.
    turns: Semaphore,
    buffer_bytes: Arc<Semaphore>,
    /// Apart from those of HTTP clients, which many lookups would crowd out.
    leases: HeldLeases,
    next_client_id: AtomicI64,
    commands: metrics::Counter,
}

/// What an admitted command runs with.
#[derive(Clone, Copy)]
struct Scope<'a> {
    shared: &'a Shared,
    entries: &'a EntryRouter,
    domain: Domain,
    deadline: Deadline,
}

impl RespProtocol {
    /// What a connection beyond the listener's limit is told.
    pub const FULL: &'static [u8] = b"-ERR max number of clients reached\r\n";

    /// The protocol over this state, behind these checks, on a listener that is bound to `bound`. Tells the other members its
    /// address.
    #[must_use]
    pub fn new(state: KvState, gate: Gate, bound: SocketAddr) -> Self {
        let address = topology::advertised(&state, bound);
        if !address.ip().is_unspecified() {
            state.cluster.set_resp_address(address);
        }
        let turns = state.settings.limits.requests_concurrent_max.div_ceil(2);
        Self(Arc::new(Shared {
            entries_in_memory: state.cluster.entries(EntryAck::All),
            entries_on_disk: state.cluster.entries(EntryAck::Disk),
            locks: (0..LOCKS).map(|_| Mutex::new(())).collect(),
            turns: Semaphore::new(usize::try_from(turns).unwrap_or(1)),
            buffer_bytes: Arc::new(Semaphore::new(memory::TOTAL_BYTES_MAX)),
            leases: HeldLeases::new(state.clock.clone()),
            next_client_id: AtomicI64::new(1),
            commands: metrics::counter!("ultrakv_resp_commands_total"),
            state,
            gate,
            address,
        }))
    }

    /// Where its listener should run. Blocks are copied and hashed, which takes all cores.
    #[must_use]
    pub fn runtime(&self) -> Handle {
        let mut services = self.0.state.settings.services.values();
        if services.any(|it| it.resp_values.as_deref() == Some("blocks")) {
            return Handle::current();
        }
        RUNTIME
            .as_ref()
            .map_or_else(Handle::current, |it| it.handle().clone())
    }
}

impl BinaryHandler for RespProtocol {
    fn serve(&self, transport: Transport, client: Client) -> BoxFuture<'static, ()> {
        Box::pin(session::serve(Arc::clone(&self.0), transport, client))
    }
}

impl Scope<'_> {
    /// Milliseconds since 1970.
    fn now_ms(&self) -> i64 {
        i64::try_from(self.shared.state.clock.unix().0).unwrap_or(i64::MAX)
    }
}
