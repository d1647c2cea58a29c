//! The middleware stack around a listener's routes.
//!
//! From the outside in: request id and error rendering, CORS, panic handling, request limits, authentication, rate limits,
//! routes. The order matters: limits apply before a request is inspected, and rate limits need the caller's identity.

use std::sync::Arc;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::http::Uri;
use axum::middleware::from_fn_with_state;
use tower_http::catch_panic::CatchPanicLayer;
use ultrakv_actors::clock::Clock;

use crate::auth::{self, Access, Door, Guard};
use crate::edge::{self, Edge};
use crate::limits::rate::{self, RateGate};
use crate::limits::{self, Limits};

/// What stands around the routes of one door.
#[derive(Debug, Clone)]
pub struct Stack {
    /// Which listener it is.
    pub door: Door,
    /// Who may come in.
    pub access: Access,
    /// What a request may cost.
    pub limits: Limits,
    /// How often a client may ask.
    pub rates: RateGate,
    /// The time.
    pub clock: Clock,
}

impl Stack {
    /// The door's routes with everything around them. `paths` are what an unknown path is compared with.
    pub fn around(self, routes: Router, paths: Vec<String>) -> Router {
        let paths: Arc<[String]> = paths.into();
        let unknown = move |uri: Uri| {
            let problem = edge::no_such_route(uri.path(), &paths);
            async move { problem }
        };
        let edge = Edge {
            door: self.door,
            clock: self.clock,
            audit: self.access.audit().clone(),
        };
        let pages = self.access.places(self.door).pages();
        let guard = Guard {
            door: self.door,
            access: self.access,
        };
        let routes = routes
            .fallback(unknown)
            .method_not_allowed_fallback(edge::no_such_method)
            .layer(from_fn_with_state(self.rates, rate::hold))
            .layer(from_fn_with_state(guard, auth::guard))
            // Our own extractor bounds bodies and says so in our words; axum's bound would cut in below it.
            .layer(DefaultBodyLimit::disable())
            .layer(from_fn_with_state(self.limits, limits::hold))
            .layer(CatchPanicLayer::custom(edge::panicked));
        // Browsers ask without a token whether a page may call, and want to read refusals, too.
        let routes = match pages {
            Some(pages) => routes.layer(pages),
            None => routes,
        };
        routes.layer(from_fn_with_state(edge, edge::edge))
    }
}

#[cfg(test)]
mod tests;
