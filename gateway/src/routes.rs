//! The routes of each listener, gathered from the crates that implement them.
//!
//! Every module of routes offers an `OpenApiRouter`, so that a route cannot exist without its documentation.

mod index;
mod login;

use std::sync::Arc;

use axum::Router;
use ultrakv_gateway_business::service::{self, Service};
use ultrakv_gateway_business::{BusinessState, webhook};
use ultrakv_gateway_core::auth::ListenerKind;
use ultrakv_gateway_core::openapi;
use ultrakv_gateway_inference::api::{openai, process};
use ultrakv_gateway_kv::KvState;

use crate::admin::{
    backups, cache, console, health, model_servers, operate, overview, pages, pins, policy,
    prompts, quotas, tokens, tune,
};
use crate::state::AppState;

/// The state of each group of routes.
pub(crate) struct Routes {
    pub(crate) app: AppState,
    pub(crate) business: BusinessState,
    pub(crate) kv: KvState,
}

impl Routes {
    /// The router of a listener, and the paths from which a 404 suggests the nearest.
    pub(crate) fn of(&self, listener: ListenerKind) -> (Router, Vec<String>) {
        if let (ListenerKind::Service(_), Some(service)) =
            (listener, self.business.catalogue.find(listener.name()))
        {
            return self.of_service(service);
        }
        let routes = if listener == ListenerKind::Admin {
            openapi::described(listener)
                .merge(health::router())
                .merge(console::router())
                .merge(overview::router(&self.app))
                .merge(policy::router())
                .merge(tune::router())
                .merge(pages::router())
                .merge(operate::router())
                .merge(pins::router())
                .merge(prompts::router())
                .merge(model_servers::router())
                .merge(tokens::router())
                .merge(quotas::router())
                .merge(backups::router())
                .merge(webhook::admin::router().with_state(self.business.clone()))
        } else {
            openapi::described(listener)
                .merge(index::router())
                .merge(process::processor_router().with_state(self.app.processor.clone()))
                .merge(openai::processor_router().with_state(self.app.processor.clone()))
                .merge(cache::router())
                .merge(webhook::routes::router().with_state(self.business.clone()))
                .merge(login::router())
                .merge(self.kv.router())
        };
        let (router, paths) = openapi::finish(listener, routes);
        (router.with_state(self.app.clone()), paths)
    }

    fn of_service(&self, service: &Arc<Service>) -> (Router, Vec<String>) {
        let listener = ListenerKind::Service(service.name);
        let mut shared = openapi::beginning(listener);
        if service.profile.kv_cache {
            let process = process::processor_router().with_state(self.app.processor.clone());
            shared = shared.merge(process).merge(cache::cache());
        }
        if service.profile.webhooks {
            shared = shared.merge(webhook::routes::router().with_state(self.business.clone()));
        }
        if self.app.settings.auth.user_file.is_some() {
            shared = shared.merge(login::router());
        }
        let (shared, document) = openapi::parts(listener, shared);
        let shared = shared.with_state(self.app.clone());
        let (router, paths) = service::routes::routes(service, shared, &document);
        (router.with_state(self.business.clone()), paths)
    }
}
