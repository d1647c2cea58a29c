//! The middleware stack around a listener's routes.
//!
//! From the outside in: request id and error rendering, CORS, panic handling, request limits, authentication, rate limits,
//! routes. The order matters: limits apply before a request is inspected, and rate limits need the caller's identity.
//!
//! The steps call each other inside one layer, because axum clones and boxes everything below a layer for each request. Each pins
//! the next one's future before it wraps it, so that the future is not copied.

use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;

use axum::Router;
use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::Uri;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::Response;
use futures::FutureExt as _;
use ultrakv_actors::clock::Clock;

use crate::auth::{Access, Guard, ListenerKind};
use crate::edge::{self, Edge};
use crate::limits::Limits;
use crate::limits::rate::RateGate;

/// The middleware around the routes of one listener.
#[derive(Debug, Clone)]
pub struct Stack {
    /// The listener that the stack serves.
    pub listener: ListenerKind,
    /// Authentication and authorization.
    pub access: Access,
    /// The limits on each request.
    pub limits: Limits,
    /// The per-client rate limits.
    pub rates: RateGate,
    /// The clock that the middleware reads.
    pub clock: Clock,
}

impl Stack {
    /// Wraps the routes in the middleware. `paths` are the known paths, from which one is suggested for an unknown path.
    pub fn around(self, routes: Router, paths: Vec<String>) -> Router {
        let paths: Arc<[String]> = paths.into();
        let unknown = move |uri: Uri| {
            let problem = edge::no_such_route(uri.path(), &paths);
            async move { problem }
        };
        let cors = self.access.network_policies(self.listener).cors_layer();
        let steps = Arc::new(Steps {
            edge: Edge::new(self.listener, self.clock, self.access.audit().clone()),
            limits: self.limits,
            guard: Guard {
                listener: self.listener,
                access: self.access,
            },
            rates: self.rates,
        });
        let routes = routes
            .fallback(unknown)
            .method_not_allowed_fallback(edge::no_such_method);
        // CORS preflight requests carry no token, and browsers need CORS headers on error responses too.
        match cors {
            Some(cors) => routes
                .layer(from_fn_with_state(Arc::clone(&steps), inside_cors))
                .layer(cors)
                .layer(from_fn_with_state(steps, outside_cors)),
            None => routes.layer(from_fn_with_state(steps, without_cors)),
        }
    }
}

struct Steps {
    edge: Edge,
    limits: Limits,
    guard: Guard,
    rates: RateGate,
}

impl Steps {
    /// Runs all of a request's checks that follow CORS.
    async fn check(&self, mut request: Request, next: Next) -> Response {
        // Our extractor limits bodies and returns our own error; axum's lower limit would apply first.
        DefaultBodyLimit::disable().apply(&mut request);
        let rated = |request| self.rates.handle(request, next);
        let guarded = |request| self.guard.handle(request, rated);
        let limited = pin!(self.limits.handle(request, guarded));
        let caught = AssertUnwindSafe(limited).catch_unwind();
        caught.await.unwrap_or_else(edge::panicked)
    }
}

async fn without_cors(State(steps): State<Arc<Steps>>, request: Request, next: Next) -> Response {
    let checked = |request| steps.check(request, next);
    steps.edge.handle(request, checked).await
}

async fn outside_cors(State(steps): State<Arc<Steps>>, request: Request, next: Next) -> Response {
    steps
        .edge
        .handle(request, |request| next.run(request))
        .await
}

async fn inside_cors(State(steps): State<Arc<Steps>>, request: Request, next: Next) -> Response {
    steps.check(request, next).await
}

#[cfg(test)]
mod tests;
