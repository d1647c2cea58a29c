//! Authentication: determines the caller and its service from a credential or, on a loopback listener without tokens, from a
//! header.
//!
//! It fails closed. One layer in front of all routes runs the check and stores a [`Caller`] in the request. A handler that
//! extracts a [`Caller`] on a route without that layer gets an error, not an anonymous caller. Authorization uses only the
//! service's name and a [`Verb`].

mod access;
pub mod browser;
mod credential;
mod identity;
pub(crate) mod jwt;
pub mod login;
mod open;
mod place;
mod proof;
mod quota;
mod registry;
mod scope;
pub mod session;
pub(crate) mod signature;
pub mod tokens;
pub mod tries;
pub mod users;

use std::net::IpAddr;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{FromRequestParts, Request};
use axum::http::request::Parts;
use axum::http::{HeaderName, Method};
use axum::response::{IntoResponse, Response};
use ultrakv_config::ADMIN_SERVICE;

use crate::problem::Problem;
use crate::server::Peer;

pub(crate) use self::access::CredentialSources;
pub use self::access::{Access, Asked};
pub use self::credential::API_KEY;
pub use self::credential::is_for_us;
pub use self::identity::Identity;
pub use self::jwt::KeysError;
pub use self::open::AuthError;
pub use self::place::ClientAddress;
pub use self::place::{Places, ServiceNetworks};
pub use self::proof::Proof;
pub use self::quota::{Measure, Payer, Quota};
pub use self::registry::Registry;
pub use self::scope::{Scope, ScopeError, Scopes, Verb, Word};
pub use self::signature::SignerFileError;

/// The header that names the service, where a token or a door leaves a choice.
pub const SERVICE: HeaderName = HeaderName::from_static("x-ultrakv-service");

/// The service on whose behalf a request is made, and who makes it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    /// A name from `services` in the settings.
    pub service: String,
    /// Whom to count and to name in logs.
    pub identity: Identity,
    /// Where they are; none for the service itself.
    pub address: Option<IpAddr>,
    /// What their proof allows, and how much; that it allows this request was looked at.
    pub scopes: Arc<Scopes>,
    /// The proof, for what goes on in their name.
    pub proof: Proof,
}

impl Caller {
    /// The service itself, for work that goes on after the request that asked for it.
    #[must_use]
    pub fn itself(service: &str) -> Self {
        Self {
            service: service.to_owned(),
            identity: Identity::service(service),
            address: None,
            scopes: Arc::new(Scopes::whole(service)),
            proof: Proof::Unending,
        }
    }

    /// Holds a request that one service passes on to another to what the caller may do there.
    ///
    /// # Errors
    /// 403 where the proof was good for the first service only, or for reading only.
    pub fn check_service(&self, service: &str, verb: Verb) -> Result<(), Problem> {
        access::allowed(&self.scopes, service, verb)
    }
}

impl<S: Send + Sync> FromRequestParts<S> for Caller {
    type Rejection = Problem;

    async fn from_request_parts(parts: &mut Parts, _state: &S) -> Result<Self, Problem> {
        let caller = parts.extensions.get::<Self>().cloned();
        caller.ok_or_else(|| Problem::internal("caller_unknown"))
    }
}

/// Which of the node's doors a request came through.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Door {
    /// The main HTTP door: services and clients.
    Http,
    /// The admin door: operators.
    Admin,
    /// The own door of the service of that name: its clients.
    Service(&'static str),
}

impl Door {
    /// The door's name in logs, metrics and errors.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Admin => "admin",
            Self::Service(name) => name,
        }
    }

    /// The setting that chooses its port.
    pub fn port_key(self) -> String {
        match self {
            Self::Http | Self::Admin => self.address_key(),
            Self::Service(name) => format!("services.{name}.port"),
        }
    }

    /// The setting that chooses its address.
    pub fn address_key(self) -> String {
        match self {
            Self::Http | Self::Admin => format!("{}.bind", self.name()),
            Self::Service(_) => "service_doors.host".to_owned(),
        }
    }

    /// Whether `path` answers without a token and however busy the door is: what a probe, or a person with a browser, needs
    /// before they have a token. Figures, names and data are not among it.
    #[must_use]
    pub(crate) fn is_public(self, path: &str) -> bool {
        const PAGE: &str = "/docs";
        const PAGES: [&str; 2] = ["/redoc", "/openapi.json"];
        let probes: &[&str] = match self {
            Self::Http => &["/", "/health", "/health/test", "/api/v1/kv-cache/health"],
            Self::Admin => &["/", "/livez", "/readyz", "/healthz", "/health"],
            Self::Service(_) => &[
                "/",
                "/health",
                "/health/test",
                "/api/v1/health",
                "/api/v1/kv-cache/health",
            ],
        };
        let page = path
            .strip_prefix(PAGE)
            .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
        page || PAGES.contains(&path) || probes.contains(&path)
    }

    /// Whether a request for `path` must prove who sends it. Signing in is how one gets a proof.
    #[must_use]
    pub(crate) fn asks_proof(self, path: &str) -> bool {
        !self.is_public(path) && (self == Self::Admin || path != login::PATH)
    }

    /// The one service that the door is for; none where callers name theirs.
    pub(crate) const fn service(self) -> Option<&'static str> {
        match self {
            Self::Http => None,
            Self::Admin => Some(ADMIN_SERVICE),
            Self::Service(name) => Some(name),
        }
    }

    /// What a request does to the service that it is for.
    pub(crate) fn verb(self, method: &Method, path: &str) -> Verb {
        /// Questions that are too long for a target, and holding what was read.
        const READING: [&str; 3] = ["/v1/kv/get", "/v1/kv/exists", "/v1/kv/leases/"];
        let asks = self != Self::Admin && READING.iter().any(|route| path.starts_with(route));
        if asks || matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS) {
            Verb::Read
        } else {
            Verb::Write
        }
    }

    /// Whether what was asked is written down however it ended: signing in, whatever changes the node or takes things away, and who is to
    /// be told of tasks. Refusals always are.
    pub(crate) fn is_audited(self, method: &Method, path: &str) -> bool {
        match self {
            Self::Admin => self.verb(method, path) == Verb::Write,
            Self::Http | Self::Service(_) => {
                // Services' doors have them at the shorter path too.
                let webhooks = path.strip_prefix("/api/v1").unwrap_or(path);
                let rest = webhooks.strip_prefix("/webhooks");
                let is_webhook = rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
                [login::PATH, "/api/v1/kv-cache/clear"].contains(&path)
                    || is_webhook && self.verb(method, path) == Verb::Write
            }
        }
    }
}

/// What the layer of one door needs to know.
#[derive(Debug, Clone)]
pub(crate) struct Guard {
    pub(crate) door: Door,
    pub(crate) access: Access,
}

impl Guard {
    /// Checks a request before its route. The response carries the caller and its address, for the audit log.
    pub(crate) async fn hold<F: Future<Output = Response>>(
        &self,
        request: Request,
        next: impl FnOnce(Request) -> F,
    ) -> Response {
        let (mut parts, body) = request.into_parts();
        let admitted = self.admit(&mut parts, body).await;
        let address = parts.extensions.get::<ClientAddress>().copied();
        let caller = parts.extensions.get::<Caller>().cloned();
        let mut response = match admitted {
            Ok(body) => next(Request::from_parts(parts, body)).await,
            Err(problem) => problem.into_response(),
        };
        if response.status().is_success() && !crate::edge::is_audited() {
            return response;
        }
        if let Some(address) = address {
            response.extensions_mut().insert(address);
        }
        if let Some(caller) = caller {
            response.extensions_mut().insert(caller);
        }
        response
    }

    /// Finds out where the request comes from and, unless the route is public, who sends it; gives its body back to be read on.
    async fn admit(&self, parts: &mut Parts, body: Body) -> Result<Body, Problem> {
        let places = self.access.places(self.door);
        if self.access.is_open() {
            browser::check(parts, &places.origins)?;
        }
        let Some(Peer(peer)) = parts.extensions.get::<Peer>() else {
            return Err(Problem::internal("peer_unknown"));
        };
        let address = places.client(peer.ip(), &parts.headers)?;
        parts.extensions.insert(address);
        // As the networks of a door do, those of its only service hold for probes and pages too.
        if let Door::Service(service) = self.door {
            self.access.check_place(service, address.0)?;
        }
        let path = parts.uri.path();
        if !self.door.asks_proof(path) {
            return Ok(body);
        }
        let asked = Asked {
            verb: self.door.verb(&parts.method, path),
            headers: &parts.headers,
            address: address.0,
        };
        if self.access.is_open() || !signature::is_one(&parts.headers) {
            let token = credential::token(asked.headers).ok().flatten();
            self.access.await_key(token).await;
            let caller = self.access.caller(self.door, asked)?;
            parts.extensions.insert(caller);
            return Ok(body);
        }
        let target = (&parts.method, &parts.uri);
        let (caller, digest) = Box::pin(self.access.signer(self.door, asked, target)).await?;
        parts.extensions.insert(caller);
        Ok(Body::new(signature::SignedBody::new(body, digest)))
    }
}

#[cfg(test)]
mod tests;
