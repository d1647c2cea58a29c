//! What every handler may reach: handles and settings, cheap to clone. It holds no request's data and decides nothing.

use std::sync::Arc;

use metrics_exporter_prometheus::PrometheusHandle;
use tokio::sync::Semaphore;
use tokio_util::sync::CancellationToken;
use ultrakv_actors::clock::{Clock, Stopwatch};
use ultrakv_cluster::ClusterHandle;
use ultrakv_config::{Settings, Warning};
use ultrakv_gateway_kv::KvState;
use ultrakv_model::Engine;

use crate::auth::Access;
use crate::auth::login::Desk;
use crate::forward::Forwarder;
use crate::limits::Limits;
use crate::limits::rate::RateGate;
use crate::outbound::Outbound;
use crate::process::Processor;
use crate::server::OpenConnections;
use crate::service::Catalogue;
use crate::task::Tasks;
use crate::task::document::Writer;
use crate::webhook::Webhooks;
use crate::workflow::Shelf;

/// The state behind every route.
#[derive(Clone)]
pub struct AppState {
    /// The path that turns prompts into answers.
    pub processor: Processor,
    /// Work that outlives its request.
    pub tasks: Tasks,
    /// Who is told of its end, if anybody is.
    pub(crate) webhooks: Option<Webhooks>,
    /// Blocks, entries and the cluster's own state.
    pub cluster: ClusterHandle,
    /// The model that answers, unless servers of others do.
    pub engine: Option<Engine>,
    /// The servers of others that may be called.
    pub outbound: Outbound,
    /// The cache in front of other services.
    pub(crate) forwarder: Forwarder,
    /// What the operator asked for.
    pub settings: Arc<Settings>,
    /// Settings that do not do what they say.
    pub warnings: Arc<[Warning]>,
    /// The only source of time.
    pub clock: Clock,
    /// What the metrics recorder has.
    pub recorded: PrometheusHandle,
    /// Who may come in.
    pub(crate) access: Access,
    /// Where people sign in.
    pub(crate) desk: Desk,
    /// The bounds of the main door.
    pub(crate) limits: Limits,
    /// How often clients may ask.
    pub(crate) rates: RateGate,
    /// The services that have a profile.
    pub(crate) catalogue: Catalogue,
    /// The block and entry APIs.
    pub(crate) kv: KvState,
    /// Connections of the main door.
    pub(crate) connections: OpenConnections,
    /// Places for those who gather figures.
    pub(crate) gatherers: Arc<Semaphore>,
    /// Cancelled when the node is on its way out.
    pub(crate) draining: CancellationToken,
    /// Runs since the gateway started.
    pub(crate) uptime: Stopwatch,
}

impl AppState {
    /// What writes documents for whoever waits for them.
    pub(crate) fn writer(&self) -> Writer {
        Writer::new(self.processor.clone(), self.clock.clone()).awaited()
    }

    /// The workflows that services keep.
    pub(crate) fn workflows(&self) -> Shelf {
        Shelf::new(self.tasks.clone())
    }
}
