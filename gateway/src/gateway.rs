//! Starts and stops the listeners in order.
//!
//! Addresses are bound first, so that a port conflict is found before anything runs. The main listener opens last and closes
//! first, so that health checks work for as long as any request is served.

mod encoder;
mod local;
mod resp;

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use metrics_exporter_prometheus::PrometheusHandle;
use thiserror::Error;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use ultrakv_actors::clock::{Clock, Deadline};
use ultrakv_actors::{Entropy, Node};
use ultrakv_base::errors;
use ultrakv_cluster::ClusterHandle;
use ultrakv_config::{AuthSettings, LimitSettings, ListenerSettings, Settings, Warning};
use ultrakv_gateway_business::forward::Forwarder;
use ultrakv_gateway_business::service::{Catalogue, ProfileError};
use ultrakv_gateway_business::task::document::Writer;
use ultrakv_gateway_business::task::export::Exporter;
use ultrakv_gateway_business::task::{Listener, POLL_INTERVAL, RUNNING_NODE_MAX, Tasks, TasksPlan};
use ultrakv_gateway_business::webhook::Webhooks;
use ultrakv_gateway_business::workflow::{Steps, Workflows};
use ultrakv_gateway_business::{BusinessState, retention};
use ultrakv_gateway_core::audit::{Audit, AuditWriter};
use ultrakv_gateway_core::auth::attempts::AttemptLimiter;
use ultrakv_gateway_core::auth::login::LoginHandler;
use ultrakv_gateway_core::auth::{Access, AuthError, ListenerKind, NetworkPolicy, ServiceNetworks};
use ultrakv_gateway_core::edge::spans;
use ultrakv_gateway_core::gate::Gate;
use ultrakv_gateway_core::limits;
use ultrakv_gateway_core::limits::Limits;
use ultrakv_gateway_core::limits::rate::RateGate;
use ultrakv_gateway_core::outbound::{Outbound, TargetError};
use ultrakv_gateway_core::server::{
    BoundListener, ListenerPlan, ListeningSocket, LocalSocket, LocalSocketError, OpenConnections,
    RunningListener, Tls, TlsError,
};
use ultrakv_gateway_core::stack::Stack;
use ultrakv_gateway_inference::backend::{Model, Servers};
use ultrakv_gateway_inference::process::Processor;
use ultrakv_gateway_inference::stats::{GATHERERS_MAX, StatsSources};
use ultrakv_gateway_kv::{BinaryProtocol, KvState};
use ultrakv_model::Engine;

use self::resp::RESP;
use crate::admin::quotas;
use crate::backup::operation::Backups;
use crate::backup::schedule;
use crate::certificates::Certificates;
use crate::database::{self, Database};
use crate::embedded::EmbeddedBackend;
use crate::history::HistoryRecorder;
use crate::routes::Routes;
use crate::state::AppState;

/// The connection limit of the admin listener, which serves operators and probes, not clients.
const ADMIN_CONNECTIONS_MAX: u32 = 256;

/// The limit on concurrent requests at the admin listener.
const ADMIN_REQUESTS_MAX: u32 = 64;

/// The body size limit of the admin listener.
const ADMIN_BODY_BYTES_MAX: u64 = 64 << 10;

/// The request timeout of the admin listener.
const ADMIN_REQUEST_TIME_MAX: Duration = Duration::from_secs(10);

/// How long the admin listener may take to close after the main listener has closed.
const ADMIN_CLOSE_TIME: Duration = Duration::from_secs(1);

/// The timeout for releasing this node's tasks, so that other nodes can continue them at once.
const TASKS_LEAVE_TIME: Duration = Duration::from_secs(2);

/// The interval between upkeep runs of the metrics recorder.
const UPKEEP_INTERVAL: Duration = Duration::from_secs(5);

/// The inputs for starting the gateway.
pub struct GatewayParts {
    /// The node whose supervision tree the gateway's actors join.
    pub node: Node,
    /// Blocks, entries and the cluster's own state.
    pub cluster: ClusterHandle,
    /// The embedded model; `None` if `model.servers` is used instead.
    pub engine: Option<Engine>,
    /// The node's configuration.
    pub settings: Settings,
    /// Warnings about settings that do not have their stated effect.
    pub warnings: Vec<Warning>,
    /// The handle that renders the process's metrics. The gateway also runs its upkeep.
    pub recorded: PrometheusHandle,
}

/// A running gateway with its open listeners.
pub struct Gateway {
    http: RunningListener,
    admin: RunningListener,
    resp: Vec<RunningListener>,
    services: BTreeMap<&'static str, RunningListener>,
    tasks: Tasks,
    webhooks: Option<Webhooks>,
    draining: CancellationToken,
    upkeep: JoinHandle<()>,
    writing: Option<AuditWriter>,
    database: Option<Database>,
    clock: Clock,
}

/// Why the gateway did not start.
#[derive(Debug, Error)]
pub enum StartError {
    /// An address could not be bound.
    #[error("the {} listener cannot bind {address}: {source}", .listener.name())]
    Bind {
        /// The listener whose address could not be bound.
        listener: ListenerKind,
        /// The address that could not be bound.
        address: SocketAddr,
        /// The operating system's error.
        source: io::Error,
    },
    /// A listener would be reachable from other machines without requiring tokens.
    #[error(
        "the {} listener would be reachable from other machines on {address} without requiring a token", .listener.name()
    )]
    Exposed {
        /// The listener that would be reachable from other machines without tokens.
        listener: ListenerKind,
        /// The non-loopback address that the listener would be bound to.
        address: SocketAddr,
    },
    /// The authentication configuration is invalid.
    #[error(transparent)]
    Auth(#[from] AuthError),
    /// A service's profile is invalid.
    #[error(transparent)]
    Profile(#[from] ProfileError),
    /// An outbound target is misconfigured.
    #[error(transparent)]
    Target(#[from] TargetError),
    /// There is neither an embedded model nor a model server.
    #[error("there is no model and no model server")]
    NoModel,
    /// The audit log could not be opened.
    #[error("cannot write the audit log {path}: {source}", path = .path.display())]
    Audit {
        /// The path of the audit log that could not be opened.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// A listener's certificates are invalid.
    #[error("cannot set up TLS for the {} listener: {source}", .listener.name())]
    Tls {
        /// The listener whose certificates are invalid.
        listener: ListenerKind,
        /// The TLS error.
        source: TlsError,
    },
    /// The gateway's actors did not start.
    #[error("the gateway's actors did not start: {0}")]
    Actors(#[from] ultrakv_actors::StartError),
}

impl StartError {
    const fn bind(listener: ListenerKind, address: SocketAddr, source: io::Error) -> Self {
        Self::Bind {
            listener,
            address,
            source,
        }
    }

    /// The stable name of this kind of error.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Bind { .. } => "gateway.bind",
            Self::Exposed { .. } => "gateway.exposed",
            Self::Auth(error) => error.code(),
            Self::Audit { .. } => "audit_file",
            Self::Tls { source, .. } => source.code(),
            Self::Profile(_) => "gateway.profile",
            Self::Target(_) => "gateway.target",
            Self::NoModel => "gateway.no_model",
            Self::Actors(_) => "gateway.actors",
        }
    }

    /// Returns advice for the operator.
    #[must_use]
    pub fn hint(&self) -> String {
        match self {
            Self::Bind {
                listener, source, ..
            } => listener_hint(*listener, Some(source)),
            Self::Exposed { listener, .. } => listener_hint(*listener, None),
            Self::Target(error) => error.hint().to_owned(),
            _ => errors::hint(self.code()).to_owned(),
        }
    }
}

/// The bound addresses of the listeners and their access rules, held while the rest of the node starts.
#[derive(Debug)]
pub struct ReservedListeners {
    http: BoundListener,
    local: Option<LocalSocket>,
    admin: BoundListener,
    resp: Vec<BoundListener>,
    services: Vec<(ListenerKind, BoundListener)>,
    catalogue: Catalogue,
    access: Access,
    warnings: Vec<Warning>,
    connections: OpenConnections,
}

impl ReservedListeners {
    /// Where the main listener is bound.
    #[must_use]
    pub const fn http(&self) -> SocketAddr {
        self.http.address()
    }
}

/// Binds the listeners' addresses and reads the token file. No connections are accepted yet.
///
/// # Errors
/// [`StartError`], with a hint for the operator; nothing stays bound.
///
/// # Panics
/// Outside a tokio runtime.
pub fn hold(settings: &Settings) -> Result<ReservedListeners, StartError> {
    let mut warnings = Vec::new();
    let catalogue = Catalogue::new(settings)?;
    let access = Access::of(settings, &mut warnings)?;
    let connections = OpenConnections::default();
    let http = bind(
        ListenerKind::Http,
        &settings.http,
        &settings.auth,
        &settings.limits,
        connections.clone(),
    )?;
    let admin = bind(
        ListenerKind::Admin,
        &settings.admin,
        &settings.auth,
        &admin_limits(&settings.limits),
        OpenConnections::default(),
    )?;
    let mut services = Vec::new();
    for service in catalogue.iter() {
        let listener = ListenerKind::Service(service.name);
        let port = settings.services.get(service.name).and_then(|it| it.port);
        let address = SocketAddr::new(settings.service_doors.host, port.unwrap_or_default());
        let limits = &settings.limits;
        // A service listener has the main listener's certificates and allowed source addresses.
        let listener_settings = ListenerSettings {
            bind: address,
            ..settings.http.clone()
        };
        let bound = bind(
            listener,
            &listener_settings,
            &settings.auth,
            limits,
            OpenConnections::default(),
        )?;
        services.push((listener, bound));
    }
    Ok(ReservedListeners {
        local: local::bind(settings, http.address())?,
        resp: resp::bind_all(settings)?,
        http,
        admin,
        services,
        catalogue,
        access,
        warnings,
        connections,
    })
}

/// Binds the listeners and opens them at once.
///
/// # Errors
/// [`StartError`], with a hint for the operator; nothing is left open.
pub async fn start(parts: GatewayParts) -> Result<Gateway, StartError> {
    open(hold(&parts.settings)?, parts).await
}

/// Opens the listeners that were bound with the same settings.
///
/// # Errors
/// [`StartError`], with a hint for the operator; nothing is left open.
#[expect(
    clippy::too_many_lines,
    reason = "everything behind the listeners, in the order in which it is made"
)]
pub async fn open(held: ReservedListeners, parts: GatewayParts) -> Result<Gateway, StartError> {
    let GatewayParts {
        node,
        cluster,
        engine,
        settings,
        mut warnings,
        recorded,
    } = parts;
    let ReservedListeners {
        http,
        local,
        admin,
        resp,
        services,
        catalogue,
        access,
        warnings: found,
        connections,
    } = held;
    warnings.extend(found);
    let (mut audit, writing) =
        Audit::open(&settings.audit).map_err(|source| StartError::Audit {
            path: settings.audit.file.clone().unwrap_or_default(),
            source,
        })?;
    let records = database::subscribe(&settings, &mut audit);
    let clock = node.clock().clone();
    let seed = node.entropy().draw().map_or(0, u64::from_le_bytes);
    let access = access
        .with(Arc::new(cluster.clone()))
        .reached_from(
            NetworkPolicy::new(&settings.http),
            NetworkPolicy::new(&settings.admin),
        )
        .within(ServiceNetworks::new(&settings))
        .bounded(AttemptLimiter::new(
            clock.clone(),
            settings.limits.proof_rate,
            seed,
        ))
        .with_audit(audit);
    let http_limits = &settings.limits;
    let admin_limits = admin_limits(&settings.limits);
    let certificates = Certificates::new(&settings, &cluster, http.tls(), admin.tls());
    let http = listen(ListenerKind::Http, http)?;
    let admin = listen(ListenerKind::Admin, admin)?;
    let resp = resp::listen_all(resp)?;
    let services = services.into_iter();
    let services = services.map(|(listener, bound)| Ok((listener, listen(listener, bound)?)));
    let services = services.collect::<Result<Vec<_>, StartError>>()?;

    let outbound = Outbound::new(&settings.outbound, &clock, node.entropy())?;
    crate::telemetry::export_spans(&settings, &outbound, &clock);
    let model = model(engine.as_ref(), &outbound, &settings, node.entropy())?;
    let draining = CancellationToken::new();
    if let Model::Servers(servers) = &model {
        servers.start(cluster.clone(), draining.clone()).await;
    }
    let processor = Processor::start(&node, cluster.clone(), model, &settings).await?;
    let webhooks = Webhooks::start(&node, &cluster, (&outbound, &access), &settings).await?;
    let listener = webhooks.clone();
    let listener = listener.map(|webhooks| -> Arc<dyn Listener> { Arc::new(webhooks) });
    let tasks = tasks(&node, &cluster, &processor, &outbound, listener, &settings).await?;
    let limits = Limits::new(ListenerKind::Http, clock.clone(), http_limits);
    let admin_limits = Limits::new(ListenerKind::Admin, clock.clone(), &admin_limits);
    access.follow(&draining);
    certificates.log_daily(clock.clone(), draining.clone());
    let settings = Arc::new(settings);
    let socket = local.as_ref().map(LocalSocket::name);
    let kv = KvState::new(cluster.clone(), Arc::clone(&settings), socket);
    let rates = RateGate::new(ListenerKind::Http, &settings, Arc::new(cluster.clone()));
    let leases = kv.clone();
    let stats = StatsSources {
        processor: processor.clone(),
        cluster: cluster.clone(),
        settings: Arc::clone(&settings),
        limits: limits.clone(),
        connections,
        blocks_leased: Arc::new(move || leases.blocks_leased()),
        gatherers: Arc::new(Semaphore::new(GATHERERS_MAX)),
        draining: draining.clone(),
        uptime: clock.stopwatch(),
    };
    let business = BusinessState {
        processor: processor.clone(),
        tasks: tasks.clone(),
        webhooks: webhooks.clone(),
        cluster: cluster.clone(),
        outbound: outbound.clone(),
        forwarder: Forwarder::new(cluster.clone()),
        settings: Arc::clone(&settings),
        clock: clock.clone(),
        access: access.clone(),
        rates: rates.clone(),
        catalogue,
        stats: stats.clone(),
    };
    let (error, database_error) = tokio::sync::watch::channel(None);
    let database = Database::start(&settings, records, processor.services(), &clock, error);
    let backups = Backups::new(cluster.clone(), kv.clone(), Arc::clone(&settings));
    schedule::start(backups.clone(), draining.clone());
    let retaining = retention::apply(tasks.clone(), Arc::clone(&settings));
    tokio::spawn(draining.clone().run_until_cancelled_owned(retaining));
    let app = AppState {
        fallbacks: kv.fallbacks(),
        refused_commands: kv.refused_commands(),
        backups,
        database_error,
        processor,
        tasks: tasks.clone(),
        cluster,
        engine,
        outbound,
        settings: Arc::clone(&settings),
        warnings: warnings.into(),
        clock: clock.clone(),
        recorded: recorded.clone(),
        access: access.clone(),
        certificates,
        login: LoginHandler::new(clock.clone()),
        history: HistoryRecorder::start(&stats, &recorded),
        stats,
    };
    quotas::warn_about_small_quotas(&app);
    crate::telemetry::services::register();
    let scheme = settings.http.tls().map_or("http", |_| "https");
    let gate = Gate {
        access: access.clone(),
        rates: rates.clone(),
        limits: limits.clone(),
        clock: clock.clone(),
    };
    let resp = resp::open_all(resp, &kv, &gate);
    let http = http.with_binary(Arc::new(BinaryProtocol::new(kv.clone(), gate)), local);
    let routes = Routes { app, business, kv };
    let serve = |listening: ListeningSocket, listener: ListenerKind, limits: Limits| {
        let (router, paths) = routes.of(listener);
        let stack = Stack {
            listener,
            rates: rates.at(listener),
            access: access.clone(),
            limits,
            clock: clock.clone(),
        };
        listening.open(stack.around(router, paths), clock.clone())
    };
    let admin = serve(admin, ListenerKind::Admin, admin_limits);
    let services = services.into_iter().map(|(listener, listening)| {
        let own = Limits::new(listener, clock.clone(), &settings.limits);
        (
            listener.name(),
            serve(listening, listener, own.sharing_memory_with(&limits)),
        )
    });
    let services: BTreeMap<&'static str, RunningListener> = services.collect();
    let http = serve(http, ListenerKind::Http, limits);
    tracing::info!(http = %http.address(), admin = %admin.address(), "the listeners are open");
    for (service, listener) in &services {
        tracing::info!(service, address = %listener.address(), "a service's listener is open");
    }
    if let Some(listener) = services.get("integration_system") {
        let address = listener.address();
        tracing::info!("order a document at {scheme}://{address}/");
    }
    Ok(Gateway {
        http,
        admin,
        resp,
        services,
        tasks,
        webhooks,
        draining,
        upkeep: tokio::spawn(run_upkeep(recorded)),
        writing,
        database,
        clock,
    })
}

impl Gateway {
    /// Returns the address of the main listener.
    #[must_use]
    pub const fn http(&self) -> SocketAddr {
        self.http.address()
    }

    /// Returns the address of the admin listener.
    #[must_use]
    pub const fn admin(&self) -> SocketAddr {
        self.admin.address()
    }

    /// Returns the address of the RESP listener, if there is one.
    #[must_use]
    pub fn resp(&self) -> Option<SocketAddr> {
        self.resp.first().map(RunningListener::address)
    }

    /// Returns the addresses of the service listeners, by service name.
    #[must_use]
    pub fn services(&self) -> BTreeMap<String, SocketAddr> {
        let listeners = self.services.iter();
        listeners
            .map(|(name, listener)| ((*name).to_owned(), listener.address()))
            .collect()
    }

    /// Reports on `/readyz` that the node is about to stop, so that no new clients are sent here. The node keeps serving.
    pub fn announce_stop(&self) {
        self.draining.cancel();
    }

    /// Shuts down in order: readiness fails first, the main listener finishes its requests until the deadline, and the admin
    /// listener closes last. Returns whether every request finished.
    pub async fn shutdown(self, deadline: Deadline) -> bool {
        self.draining.cancel();
        let left = self.clock.remaining(deadline);
        let mut services = Vec::new();
        for listener in self.services.values().chain(&self.resp) {
            services.push(listener.close(left));
        }
        let (finished, services) = tokio::join!(self.http.close(left), join_all(services));
        let finished = finished && services.into_iter().all(|finished| finished);
        let leave_by = self.clock.deadline(TASKS_LEAVE_TIME);
        self.tasks.leave(leave_by).await;
        if let Some(webhooks) = &self.webhooks {
            webhooks.leave(leave_by).await;
        }
        self.admin.close(ADMIN_CLOSE_TIME).await;
        self.upkeep.abort();
        let write_records = async {
            if let Some(database) = self.database {
                database.stop().await;
            }
            if let Some(writing) = self.writing {
                writing.end().await;
            }
        };
        tokio::join!(write_records, spans::flush());
        tracing::info!(finished, "the listeners are closed");
        finished
    }
}

/// Starts the task store with every kind of task, and the listener that is notified when a task ends.
async fn tasks(
    node: &Node,
    cluster: &ClusterHandle,
    processor: &Processor,
    outbound: &Outbound,
    listener: Option<Arc<dyn Listener>>,
    settings: &Settings,
) -> Result<Tasks, StartError> {
    let clock = node.clock().clone();
    let writer = Writer::new(processor.clone(), clock.clone()).with_settings(settings);
    let steps = Steps::new(writer.clone(), outbound.clone(), clock.clone());
    let plan = TasksPlan {
        cluster: cluster.clone(),
        store: "tasks",
        works: vec![
            Arc::new(writer),
            Arc::new(Exporter),
            Arc::new(Workflows::new(steps, clock)),
        ],
        listener,
        entry_bytes_max: settings.cache.entry_bytes_max,
        running_max: RUNNING_NODE_MAX,
        further_max: 0,
        look_every: POLL_INTERVAL,
        node_id: cluster.node_id(),
        retention: settings.lifecycle.work_retention,
    };
    Ok(Tasks::start(node, "tasks", plan).await?)
}

/// Runs the metrics recorder's upkeep periodically, so that histograms stay small when they are not scraped.
async fn run_upkeep(recorded: PrometheusHandle) {
    loop {
        tokio::time::sleep(UPKEEP_INTERVAL).await;
        recorded.run_upkeep();
    }
}

/// Selects the model backend: the configured servers, or else the embedded engine.
fn model(
    engine: Option<&Engine>,
    outbound: &Outbound,
    settings: &Settings,
    entropy: &Entropy,
) -> Result<Model, StartError> {
    let settings = &settings.model;
    let servers = Servers::new(settings, outbound).map_err(|_unknown| StartError::NoModel)?;
    if let Some(servers) = servers {
        return Ok(Model::Servers(Arc::new(servers)));
    }
    let engine = engine.cloned().ok_or(StartError::NoModel)?;
    let backend = EmbeddedBackend::new(engine, settings.name.clone(), entropy.clone());
    Ok(Model::Own(Arc::new(backend)))
}

/// Returns the admin listener's limits. They are separate, so that a busy main listener cannot block health checks.
fn admin_limits(http: &LimitSettings) -> LimitSettings {
    LimitSettings {
        body_bytes_max: http.body_bytes_max.min(ADMIN_BODY_BYTES_MAX),
        requests_concurrent_max: ADMIN_REQUESTS_MAX,
        connections_max: ADMIN_CONNECTIONS_MAX,
        request_timeout: http.request_timeout.min(ADMIN_REQUEST_TIME_MAX),
        ..http.clone()
    }
}

/// Returns advice for a listener that failed to bind with `error`, or else would be exposed.
fn listener_hint(listener: ListenerKind, error: Option<&io::Error>) -> String {
    if listener.name() == RESP.name() {
        let hint = "set resp.bind to a free port on an address of this machine; any but loopback needs auth.token_file";
        return hint.to_owned();
    }
    let cause = error.and_then(io::Error::get_ref);
    if cause.is_some_and(|cause| cause.is::<LocalSocketError>()) {
        let hint = "set binary.socket to an unused path of at most 107 bytes, in a directory that this user can write to";
        return hint.to_owned();
    }
    let port = listener.port_key();
    let address = listener.address_key();
    match error.map(io::Error::kind) {
        Some(io::ErrorKind::AddrInUse) => format!(
            "another process listens there, perhaps another node: stop it, or choose another port with {port} \
             (port 0 takes a free one)"
        ),
        Some(io::ErrorKind::PermissionDenied) => {
            format!("ports below 1024 need privileges: choose another with {port}")
        }
        Some(_) => format!("choose an address of this machine with {address}"),
        None => format!(
            "configure auth.token_file, or set {address} to a loopback address such as 127.0.0.1"
        ),
    }
}

fn bind(
    listener: ListenerKind,
    listener_settings: &ListenerSettings,
    auth: &AuthSettings,
    settings: &LimitSettings,
    connections: OpenConnections,
) -> Result<BoundListener, StartError> {
    let address = listener_settings.bind;
    if !auth.asks_proof() && !address.ip().is_loopback() {
        return Err(StartError::Exposed { listener, address });
    }
    let tls = listener_settings
        .tls()
        .map(|files| Tls::read(listener.name(), &files));
    let tls = tls
        .transpose()
        .map_err(|source| StartError::Tls { listener, source })?;
    let plan = ListenerPlan {
        name: listener.name(),
        bind: address,
        tls: tls.map(|tls| tls.required(listener_settings.needs_tls(auth))),
        connections_max: limits::connections_max(listener, settings.connections_max),
        header_timeout: settings.header_timeout,
        request_timeout: settings.request_timeout,
        connections,
    };
    BoundListener::bind(plan).map_err(|source| StartError::bind(listener, address, source))
}

fn listen(listener: ListenerKind, bound: BoundListener) -> Result<ListeningSocket, StartError> {
    let address = bound.address();
    bound
        .listen()
        .map_err(|source| StartError::bind(listener, address, source))
}
