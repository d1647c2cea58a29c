//! The routes, one file a family. A handler parses, makes one call on a handle, and turns the outcome into an answer; limits,
//! identity and the rendering of errors happen before and after it.
//!
//! Each file offers `router() -> OpenApiRouter<AppState>`, so that a route cannot exist without its documentation.

pub(crate) mod admin;
pub(crate) mod cache_admin;
pub(crate) mod events;
pub(crate) mod fields;
pub(crate) mod hooks;
pub(crate) mod login;
pub mod openai;
pub(crate) mod operate;
pub(crate) mod pages;
pub(crate) mod pins;
pub(crate) mod policy;
pub mod process;
pub(crate) mod quotas;
pub(crate) mod request_head;
pub(crate) mod self_test;
pub(crate) mod tokens;
pub(crate) mod tune;
pub(crate) mod webhooks;

#[cfg(test)]
mod tests;

use utoipa_axum::router::OpenApiRouter;

use crate::auth::Door;
use crate::openapi;
use crate::state::AppState;

/// The routes of a listener, without those of the storage APIs.
pub(crate) fn routes(door: Door) -> OpenApiRouter<AppState> {
    match door {
        Door::Http => openapi::described(door)
            .merge(process::router())
            .merge(openai::router())
            .merge(cache_admin::router())
            .merge(hooks::router())
            .merge(login::router()),
        // The documented routes of the cache, which a service's door may have beside its profile's.
        Door::Service(_) => openapi::beginning(door)
            .merge(process::router())
            .merge(cache_admin::cache()),
        Door::Admin => openapi::described(door)
            .merge(admin::router())
            .merge(policy::router())
            .merge(tune::router())
            .merge(pages::router())
            .merge(operate::router())
            .merge(pins::router())
            .merge(tokens::router())
            .merge(quotas::router())
            .merge(webhooks::router()),
    }
}
