//! The state behind the routes: handles and settings, cheap to clone.

use std::sync::Arc;

use axum::extract::FromRef;
use metrics_exporter_prometheus::PrometheusHandle;
use tokio::sync::watch;
use ultrakv_actors::clock::Clock;
use ultrakv_cluster::ClusterHandle;
use ultrakv_config::{Settings, Warning};
use ultrakv_gateway_business::task::Tasks;
use ultrakv_gateway_core::auth::Access;
use ultrakv_gateway_core::auth::login::LoginHandler;
use ultrakv_gateway_core::outbound::Outbound;
use ultrakv_gateway_inference::process::Processor;
use ultrakv_gateway_inference::stats::StatsSources;
use ultrakv_gateway_kv::Fallbacks;
use ultrakv_gateway_kv::RefusedCommands;
use ultrakv_model::Engine;

use crate::backup::operation::Backups;
use crate::certificates::Certificates;
use crate::history::HistoryRecorder;

/// The state behind the admin, login and inference routes.
#[derive(Clone)]
pub(crate) struct AppState {
    /// The inference pipeline.
    pub processor: Processor,
    /// The store of background tasks, which outlive their requests.
    pub tasks: Tasks,
    /// Blocks, entries and the cluster's metadata.
    pub cluster: ClusterHandle,
    /// The embedded model; none if `model.servers` is set.
    pub engine: Option<Engine>,
    /// The external servers that may be called.
    pub outbound: Outbound,
    /// The node's settings.
    pub settings: Arc<Settings>,
    /// Warnings about settings that have no effect.
    pub warnings: Arc<[Warning]>,
    /// The only source of time.
    pub clock: Clock,
    /// Renders the recorded metrics.
    pub recorded: PrometheusHandle,
    pub(crate) access: Access,
    pub(crate) certificates: Certificates,
    pub(crate) backups: Backups,
    pub(crate) database_error: watch::Receiver<Option<String>>,
    pub(crate) login: LoginHandler,
    pub(crate) stats: StatsSources,
    pub(crate) history: HistoryRecorder,
    pub(crate) fallbacks: Arc<Fallbacks>,
    pub(crate) refused_commands: Arc<RefusedCommands>,
}

ultrakv_actors::impl_send_sync!(AppState: processor, tasks, cluster, engine, outbound, settings, warnings, clock, recorded,
    access, certificates, backups, database_error, login, stats, history, fallbacks, refused_commands);

impl FromRef<AppState> for Processor {
    fn from_ref(state: &AppState) -> Self {
        state.processor.clone()
    }
}
