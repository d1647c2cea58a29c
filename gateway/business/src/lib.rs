//! The business services: routes built from profiles, and the tasks, workflows, webhooks and HTTP cache behind them.

mod charset;
pub mod clear;
mod corpus;
mod draft;
pub mod forward;
mod names;
mod references;
pub mod retention;
pub mod service;
pub mod task;
mod warning;
pub mod webhook;
pub mod workflow;

use std::sync::Arc;

use ultrakv_actors::clock::Clock;
use ultrakv_cluster::ClusterHandle;
use ultrakv_config::Settings;
use ultrakv_gateway_core::auth::Access;
use ultrakv_gateway_core::limits::rate::RateGate;
use ultrakv_gateway_core::outbound::Outbound;
use ultrakv_gateway_inference::process::Processor;
use ultrakv_gateway_inference::stats::StatsSources;

use crate::forward::Forwarder;
use crate::service::Catalogue;
use crate::task::Tasks;
use crate::task::document::Writer;
use crate::webhook::Webhooks;
use crate::workflow::WorkflowStore;

/// The state behind the routes of the business services; cheap to clone.
#[derive(Clone)]
pub struct BusinessState {
    /// The inference pipeline.
    pub processor: Processor,
    /// The store of background tasks, for work that outlives its request.
    pub tasks: Tasks,
    /// Webhook delivery, if any is configured.
    pub webhooks: Option<Webhooks>,
    /// The handle to the cluster's blocks, entries and metadata.
    pub cluster: ClusterHandle,
    /// The external servers that may be called.
    pub outbound: Outbound,
    /// The cache in front of external HTTP services.
    pub forwarder: Forwarder,
    /// The node's settings.
    pub settings: Arc<Settings>,
    /// The only source of time.
    pub clock: Clock,
    /// Authentication and authorization.
    pub access: Access,
    /// Request rate limits.
    pub rates: RateGate,
    /// The services that have a profile.
    pub catalogue: Catalogue,
    /// The node's statistics.
    pub stats: StatsSources,
}

impl BusinessState {
    /// A document writer for requests that wait for their result.
    fn writer(&self) -> Writer {
        Writer::new(self.processor.clone(), self.clock.clone())
            .with_settings(&self.settings)
            .awaited()
    }

    /// Whether the node has model servers, and none of them takes requests.
    fn is_model_down(&self) -> bool {
        let servers = self.processor.servers();
        servers.is_some_and(|it| {
            it.reports()
                .iter()
                .all(|server| server.prefill || server.state != "up")
        })
    }

    /// The stored workflow definitions.
    fn workflows(&self) -> WorkflowStore {
        WorkflowStore::new(self.tasks.clone())
    }
}
