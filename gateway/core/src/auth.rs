//! Authentication: determines the caller and its service from a credential or, on a loopback listener without tokens, from a
//! header.
//!
//! It fails closed. One layer in front of all routes runs the check and stores a [`Caller`] in the request. A handler that
//! extracts a [`Caller`] on a route without that layer gets an error, not an anonymous caller. Authorization uses only the
//! service's name and a [`Verb`].

#![warn(clippy::indexing_slicing)]

mod access;
pub mod attempts;
pub mod browser;
mod credential;
mod credential_ref;
mod identity;
pub(crate) mod jwt;
pub mod login;
mod network;
mod open;
mod quota;
mod registry;
mod scope;
pub mod session;
pub(crate) mod signature;
pub mod tokens;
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
pub use self::access::{Access, AccessRequest};
pub(crate) use self::credential::API_KEY;
pub use self::credential::is_for_us;
pub use self::credential_ref::CredentialRef;
pub use self::identity::Identity;
pub use self::jwt::KeysError;
pub use self::network::ClientAddress;
pub use self::network::{NetworkPolicy, ServiceNetworks};
pub use self::open::AuthError;
pub use self::quota::{Measure, Payer, Quota};
pub use self::registry::Registry;
pub use self::scope::{Scope, ScopeError, ScopeItem, Scopes, Verb};
pub use self::signature::SignerFileError;

/// The header that selects the service, if the token and the listener allow several.
pub const SERVICE: HeaderName = HeaderName::from_static("x-ultrakv-service");

/// An authenticated caller, and the service on whose behalf it makes a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Caller {
    /// The service on whose behalf the caller acts: a name from `services` in the settings.
    pub service: String,
    /// The identity used in rate limits and logs.
    pub identity: Identity,
    /// The client's address; `None` for the service itself.
    pub address: Option<IpAddr>,
    /// The credential's scopes and quotas. They have already been checked for this request.
    pub scopes: Arc<Scopes>,
    /// A reference to the credential, for work that continues after the request.
    pub proof: CredentialRef,
}

impl Caller {
    /// The service itself as a caller, for work that continues after its request.
    #[must_use]
    pub fn itself(service: &str) -> Self {
        Self {
            service: service.to_owned(),
            identity: Identity::service(service),
            address: None,
            scopes: Arc::new(Scopes::whole(service)),
            proof: CredentialRef::Unending,
        }
    }

    /// Checks the caller's scopes for a request that one service forwards to another.
    ///
    /// # Errors
    /// 403 if the credential is valid only for the first service, or only for reading.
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

/// The listener that a request arrived on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ListenerKind {
    /// The main HTTP listener, for services and clients.
    Http,
    /// The admin listener, for operators.
    Admin,
    /// The dedicated listener of the named service.
    Service(&'static str),
}

impl ListenerKind {
    /// The listener's name in logs, metrics and errors.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Admin => "admin",
            Self::Service(name) => name,
        }
    }

    /// The name of the setting that chooses the listener's port.
    pub fn port_key(self) -> String {
        match self {
            Self::Http | Self::Admin => self.address_key(),
            Self::Service(name) => format!("services.{name}.port"),
        }
    }

    /// The name of the setting that chooses the listener's address.
    pub fn address_key(self) -> String {
        match self {
            Self::Http | Self::Admin => format!("{}.bind", self.name()),
            Self::Service(_) => "service_doors.host".to_owned(),
        }
    }

    /// Whether `path` is served without a token and regardless of load. These are the probes and documentation pages, which expose
    /// no statistics, names or data.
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

    /// Whether a request for `path` needs a credential. Login does not, since it issues one.
    #[must_use]
    pub(crate) fn requires_credential(self, path: &str) -> bool {
        !self.is_public(path) && (self == Self::Admin || path != login::PATH)
    }

    /// The only service of this listener; `None` if callers select theirs.
    pub(crate) const fn service(self) -> Option<&'static str> {
        match self {
            Self::Http => None,
            Self::Admin => Some(ADMIN_SERVICE),
            Self::Service(name) => Some(name),
        }
    }

    /// Classifies a request as a read or a write.
    pub(crate) fn verb(self, method: &Method, path: &str) -> Verb {
        /// Routes that count as reads with any method: queries too long for a URL, and leases.
        const READING: [&str; 3] = ["/v1/kv/get", "/v1/kv/exists", "/v1/kv/leases/"];
        let is_read_route =
            self != Self::Admin && READING.iter().any(|route| path.starts_with(route));
        if is_read_route || matches!(*method, Method::GET | Method::HEAD | Method::OPTIONS) {
            Verb::Read
        } else {
            Verb::Write
        }
    }

    /// Whether a request is audited regardless of its outcome: logins, admin writes, clearing the cache, erasures, and changes to webhooks.
    /// Refusals are always audited.
    pub(crate) fn is_audited(self, method: &Method, path: &str) -> bool {
        match self {
            Self::Admin => self.verb(method, path) == Verb::Write,
            Self::Http | Self::Service(_) => {
                // Service listeners also serve webhooks at the shorter path.
                let webhooks = path.trim_prefix("/api/v1");
                let rest = webhooks.strip_prefix("/webhooks");
                let is_webhook = rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
                [
                    login::PATH,
                    "/api/v1/kv-cache/clear",
                    "/api/v1/kv-cache/clear/all",
                    "/api/v1/kv-cache/clear/computed",
                    "/api/v1/kv-cache/erase",
                ]
                .contains(&path)
                    || is_webhook && self.verb(method, path) == Verb::Write
            }
        }
    }
}

/// The authentication layer of one listener.
#[derive(Debug, Clone)]
pub(crate) struct Guard {
    pub(crate) listener: ListenerKind,
    pub(crate) access: Access,
}

impl Guard {
    /// Checks a request before its route. The response carries the caller and its address, for the audit log.
    pub(crate) async fn handle<F: Future<Output = Response>>(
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

    /// Determines the client's address and, unless the route is public, the caller. Returns the body for the handler to read.
    async fn admit(&self, parts: &mut Parts, body: Body) -> Result<Body, Problem> {
        let policy = self.access.network_policies(self.listener);
        if self.access.is_open() {
            browser::check(parts, &policy.origins)?;
        }
        let Some(Peer(peer)) = parts.extensions.get::<Peer>() else {
            return Err(Problem::internal("peer_unknown"));
        };
        let address = policy.client(peer.ip(), &parts.headers)?;
        parts.extensions.insert(address);
        // Like the listener's own allow and deny lists, those of its service also apply to probes and pages.
        if let ListenerKind::Service(service) = self.listener {
            self.access.check_place(service, address.0)?;
        }
        let path = parts.uri.path();
        if !self.listener.requires_credential(path) {
            return Ok(body);
        }
        let access_request = AccessRequest {
            verb: self.listener.verb(&parts.method, path),
            headers: &parts.headers,
            address: address.0,
        };
        if self.access.is_open() || !signature::is_signed(&parts.headers) {
            let token = credential::token(access_request.headers).ok().flatten();
            self.access.await_key(token).await;
            let caller = self.access.caller(self.listener, access_request)?;
            parts.extensions.insert(caller);
            return Ok(body);
        }
        let signer = self
            .access
            .signer(self.listener, access_request, &parts.method, &parts.uri);
        let (caller, digest) = Box::pin(signer).await?;
        parts.extensions.insert(caller);
        Ok(Body::new(signature::SignedBody::new(body, digest)))
    }
}

#[cfg(test)]
mod tests;
