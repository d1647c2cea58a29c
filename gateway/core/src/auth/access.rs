//! The access check: verifies a request's credential and selects the service that it may use.
//!
//! Each kind of credential is verified in its own module. Between requests, the check keeps only the record of attempts per
//! address.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::sync::{Arc, LazyLock};

use axum::http::{HeaderMap, Method, StatusCode, Uri};
use tokio_util::sync::CancellationToken;
use ultrakv_cluster::{TokenDigest, TokenStatus};
use ultrakv_config::{ADMIN_SERVICE, DEFAULT_SERVICE};

use super::attempts::{Attempt, AttemptLimiter};
use super::credential::{single, token, unauthorized};
use super::credential_ref::CredentialRef;
use super::jwt::{self, Jwt};
use super::registry::Registry;
use super::signature::{self, SignatureFields, Signers};
use super::tokens::{self, Tokens};
use super::users::Users;
use super::{
    Caller, Identity, ListenerKind, NetworkPolicy, SERVICE, Scopes, ServiceNetworks, Verb, session,
};
use crate::audit::Audit;
use crate::problem::Problem;
use crate::reloadable::Reloadable;

/// The scopes of every caller where no credential is required.
static EVERYTHING: LazyLock<Arc<Scopes>> = LazyLock::new(|| Arc::new(Scopes::everything()));

/// The sources against which credentials are verified.
#[derive(Debug, Default)]
pub(crate) struct CredentialSources {
    /// The node's own token file.
    pub(crate) tokens: Option<Arc<Reloadable<Tokens>>>,
    /// The users who may log in.
    pub(crate) users: Option<Arc<Reloadable<Users>>>,
    /// The verifier of an external issuer's JWTs.
    pub(crate) jwt: Option<Jwt>,
    /// The keys that may sign requests.
    pub(crate) signers: Option<Arc<Reloadable<Signers>>>,
}

/// The access check of a node: its credential sources, network policies and attempt limits.
#[derive(Clone)]
pub struct Access {
    services: Arc<BTreeSet<String>>,
    /// The credential sources; `None` if none is configured, in which case every listener is on loopback.
    sources: Option<Arc<CredentialSources>>,
    /// The cluster's registry of tokens, keys and nonces; `None` until the cluster is up, and no listener is open before that.
    registry: Option<Arc<dyn Registry>>,
    /// The network policies of the client listeners and of the admin listener.
    network_policies: [Arc<NetworkPolicy>; 2],
    /// The allow and deny lists of each service, which apply on every listener.
    networks: Arc<ServiceNetworks>,
    /// The limit on failed authentication attempts. `None` until the listeners open.
    attempts: Option<Arc<AttemptLimiter>>,
    audit: Audit,
}

/// The identity and scopes of a verified credential.
pub(super) struct Grant {
    identity: Identity,
    pub(super) scopes: Arc<Scopes>,
    credential_ref: CredentialRef,
}

/// The parts of a request that the access check uses.
#[derive(Debug, Clone, Copy)]
pub struct AccessRequest<'r> {
    /// Whether the request reads or writes.
    pub verb: Verb,
    /// The request's headers.
    pub headers: &'r HeaderMap,
    /// The client's address.
    pub address: IpAddr,
}

impl Access {
    /// Creates an access check with these credential sources, or an open one without any.
    pub(crate) fn new(services: BTreeSet<String>, sources: Option<CredentialSources>) -> Self {
        Self {
            services: Arc::new(services),
            sources: sources.map(Arc::new),
            registry: None,
            network_policies: Default::default(),
            networks: Arc::default(),
            attempts: None,
            audit: Audit::default(),
        }
    }

    /// Creates an access check with a fixed token file, or an open one without it.
    #[cfg(test)]
    pub(crate) fn by_tokens(services: BTreeSet<String>, tokens: Option<Tokens>) -> Self {
        let sources = tokens.map(|tokens| CredentialSources {
            tokens: Some(Reloadable::fixed(tokens)),
            ..CredentialSources::default()
        });
        Self::new(services, sources)
    }

    /// Adds the cluster's registry of tokens, keys and nonces.
    #[must_use]
    pub fn with(self, registry: Arc<dyn Registry>) -> Self {
        Self {
            registry: Some(registry),
            ..self
        }
    }

    /// Keeps every credential source up to date with its file or issuer, until `stop` is cancelled.
    pub fn follow(&self, stop: &CancellationToken) {
        let Some(sources) = self.sources() else {
            return;
        };
        if let Some(tokens) = &sources.tokens {
            tokens.follow(stop.clone());
        }
        if let Some(users) = &sources.users {
            users.follow(stop.clone());
        }
        if let Some(jwt) = &sources.jwt {
            jwt.follow(stop.clone());
        }
        if let Some(signers) = &sources.signers {
            signers.follow(stop.clone());
        }
    }

    /// Sets the network policies of the client listeners and of the admin listener.
    #[must_use]
    pub fn reached_from(self, callers: NetworkPolicy, operators: NetworkPolicy) -> Self {
        let network_policies = [callers, operators].map(Arc::new);
        Self {
            network_policies,
            ..self
        }
    }

    /// Sets the allow and deny lists of the services.
    #[must_use]
    pub fn within(self, networks: ServiceNetworks) -> Self {
        let networks = Arc::new(networks);
        Self { networks, ..self }
    }

    /// Sets the limit on failed authentication attempts.
    #[must_use]
    pub fn bounded(self, attempts: AttemptLimiter) -> Self {
        Self {
            attempts: Some(Arc::new(attempts)),
            ..self
        }
    }

    /// Sets the audit log.
    #[must_use]
    pub fn with_audit(self, audit: Audit) -> Self {
        Self { audit, ..self }
    }

    /// Returns a listener's network policy.
    pub(crate) fn network_policies(&self, listener: ListenerKind) -> &NetworkPolicy {
        let [callers, operators] = &self.network_policies;
        match listener {
            ListenerKind::Admin => operators,
            ListenerKind::Http | ListenerKind::Service(_) => callers,
        }
    }

    /// Checks an address against a service's allow and deny lists.
    ///
    /// # Errors
    /// 403 if it is not allowed.
    pub fn check_place(&self, service: &str, address: IpAddr) -> Result<(), Problem> {
        self.networks.check(service, address)
    }

    /// The audit log.
    pub(crate) const fn audit(&self) -> &Audit {
        &self.audit
    }

    /// Whether callers need no credential.
    #[must_use]
    pub const fn is_open(&self) -> bool {
        self.sources.is_none()
    }

    /// The credential sources; `None` if authentication is off.
    pub(crate) fn sources(&self) -> Option<&CredentialSources> {
        self.sources.as_deref()
    }

    /// A secret key for one purpose, the same on every node.
    pub(crate) fn key(&self, purpose: &'static str) -> Option<[u8; 32]> {
        self.registry.as_ref()?.key(purpose)
    }

    /// The configured services.
    #[must_use]
    pub fn services(&self) -> &BTreeSet<String> {
        &self.services
    }

    /// Waits briefly for the issuer's keys, if the token is a JWT whose key this node has not fetched yet.
    pub(crate) async fn await_key(&self, token: Option<&str>) {
        let verifier = self.sources().and_then(|sources| sources.jwt.as_ref());
        if let (Some(verifier), Some(token)) = (verifier, token)
            && jwt::is_jwt(token)
            && !session::is_session_token(token)
        {
            Box::pin(verifier.await_key(token)).await;
        }
    }

    /// Authenticates and authorizes a request.
    ///
    /// # Errors
    /// 401 without a known token; 403 if the token does not allow the request; 503 if its validity cannot be determined;
    /// 400 if the headers conflict or name no configured service; 429 after too many invalid tokens from the address.
    pub fn caller(
        &self,
        listener: ListenerKind,
        request: AccessRequest<'_>,
    ) -> Result<Caller, Problem> {
        let named = single(request.headers, &SERVICE)?;
        let token = if self.is_open() {
            None
        } else {
            token(request.headers)?
        };
        self.authenticate(listener, token, named, request.verb, request.address)
    }

    /// Authenticates and authorizes like [`Self::caller`], given a token and a service name that came by any protocol.
    pub(crate) fn authenticate(
        &self,
        listener: ListenerKind,
        token: Option<&str>,
        named: Option<&str>,
        verb: Verb,
        address: IpAddr,
    ) -> Result<Caller, Problem> {
        let grant = match self.sources() {
            Some(sources) => self.grant(sources, token, address)?,
            None => Grant {
                identity: Identity::address(address),
                scopes: Arc::clone(&EVERYTHING),
                credential_ref: CredentialRef::Unending,
            },
        };
        self.admit(listener, named, &grant, verb, address)
    }

    /// Verifies a signed request. Returns the caller, and the digest that the body must have.
    ///
    /// # Errors
    /// As [`Self::caller`]; 401 for a signature that is wrong, late or replayed.
    pub(crate) async fn signer(
        &self,
        listener: ListenerKind,
        request: AccessRequest<'_>,
        method: &Method,
        uri: &Uri,
    ) -> Result<(Caller, [u8; 32]), Problem> {
        let fields = SignatureFields::read(request.headers)?;
        let attempt = Attempt::signature(request.address, fields.name);
        self.check(&attempt)?;
        let signer = self
            .verify_signature(listener, request, method, uri, &fields)
            .await;
        self.record_attempt(&attempt, signer.as_ref().err());
        signer.map(|caller| (caller, fields.body))
    }

    async fn verify_signature(
        &self,
        listener: ListenerKind,
        request: AccessRequest<'_>,
        method: &Method,
        uri: &Uri,
        fields: &SignatureFields<'_>,
    ) -> Result<Caller, Problem> {
        let signers = self.sources().and_then(|sources| sources.signers.as_ref());
        let (Some(signers), Some(registry)) = (signers, &self.registry) else {
            return Err(signature::refused());
        };
        let grant = {
            let signers = signers.now();
            let signer = signers.find(fields.name);
            let signer = signer.filter(|signer| signer.signed(method, uri, fields));
            let signer = signer.ok_or_else(signature::refused)?;
            Grant {
                identity: Identity::signer(fields.name),
                scopes: Arc::new(signer.scopes.clone()),
                credential_ref: CredentialRef::Signer(
                    fields.name.to_owned(),
                    signer.fingerprint.clone(),
                ),
            }
        };
        let now_seconds = registry.now_seconds();
        if fields.is_late(now_seconds) {
            let detail = format!("the request was not signed within a minute of {now_seconds}");
            return Err(unauthorized("signature_late", &detail));
        }
        let named = single(request.headers, &SERVICE)?;
        let caller = self.admit(listener, named, &grant, request.verb, request.address)?;
        let name = format!("{}/{}", fields.name, fields.nonce);
        if registry.is_first(&name, signature::NONCE_SECONDS).await? {
            return Ok(caller);
        }
        let detail = "a request with this nonce was already received";
        Err(unauthorized("signature_replayed", detail))
    }

    fn admit(
        &self,
        listener: ListenerKind,
        named: Option<&str>,
        grant: &Grant,
        verb: Verb,
        address: IpAddr,
    ) -> Result<Caller, Problem> {
        let service = select_service(listener, named, &grant.scopes, verb)?;
        if self.services.contains(service) || listener.service() == Some(service) {
            self.check_place(service, address)?;
            return Ok(Caller {
                service: service.to_owned(),
                identity: grant.identity.clone(),
                address: Some(address),
                scopes: Arc::clone(&grant.scopes),
                proof: grant.credential_ref.clone(),
            });
        }
        Err(
            Problem::bad_request("service_unknown", "the named service is not configured")
                .param(SERVICE.as_str()),
        )
    }

    fn grant(
        &self,
        sources: &CredentialSources,
        token: Option<&str>,
        address: IpAddr,
    ) -> Result<Grant, Problem> {
        let Some(token) = token else {
            return Err(unauthorized(
                "token_missing",
                "this listener requires a token",
            ));
        };
        let attempt = Attempt::token(address, token);
        self.check(&attempt)?;
        let grant = self.verify_token(sources, token);
        self.record_attempt(&attempt, grant.as_ref().err());
        grant
    }

    /// Fails if an authentication attempt is blocked by earlier failures.
    fn check(&self, attempt: &Attempt) -> Result<(), Problem> {
        let attempts = self.attempts.as_ref();
        attempts.map_or(Ok(()), |attempts| attempts.check(attempt))
    }

    fn record_attempt(&self, attempt: &Attempt, refusal: Option<&Problem>) {
        if let Some(attempts) = &self.attempts {
            attempts.record(attempt, refusal);
        }
    }

    /// Verifies a token of any kind.
    fn verify_token(&self, sources: &CredentialSources, token: &str) -> Result<Grant, Problem> {
        let digest = tokens::digest(token);
        match in_file(sources, &digest) {
            Some(grant) => Ok(grant),
            None if jwt::is_jwt(token) => self.verify_jwt(sources, token),
            None => self.in_cluster(digest),
        }
    }

    /// Looks up a token's digest in the token file, and then in the cluster.
    pub(super) fn listed(
        &self,
        sources: &CredentialSources,
        digest: [u8; 32],
    ) -> Result<Grant, Problem> {
        in_file(sources, &digest).map_or_else(|| self.in_cluster(digest), Ok)
    }

    fn in_cluster(&self, digest: [u8; 32]) -> Result<Grant, Problem> {
        let status = self.registry.as_ref().map_or(TokenStatus::Unknown, |all| {
            // The time of an ordered lookup depends on how much of a digest matches. That is harmless, since exploiting it
            // would require a preimage attack on the digest.
            all.standing(&TokenDigest(digest))
        });
        match status {
            TokenStatus::Valid(record) => {
                let scopes = Scopes::among(record.scopes.iter().map(String::as_str));
                let scopes = scopes.map_err(|_| {
                    let detail =
                        "this node cannot parse the token's quotas, which another version wrote";
                    unauthorized("token_unknown", detail)
                })?;
                Ok(Grant {
                    identity: Identity::token(&record.name),
                    scopes: Arc::new(scopes),
                    credential_ref: CredentialRef::Token(digest),
                })
            }
            TokenStatus::Expired(_) => Err(unauthorized("token_expired", "the token has expired")),
            TokenStatus::Unknown => Err(unauthorized("token_unknown", "the token is unknown")),
            TokenStatus::Unsure => Err(Problem::unavailable(
                "token_unsure",
                "this node cannot verify the token: it has had no recent contact with a majority of the cluster",
            )),
        }
    }
}

impl Access {
    /// Verifies a JWT: a session token of this cluster, or a token of the external issuer.
    fn verify_jwt(&self, sources: &CredentialSources, token: &str) -> Result<Grant, Problem> {
        if session::is_session_token(token) {
            let key = self.key(session::KEY);
            let users = sources.users.as_ref().map(|users| users.now());
            let (Some(key), Some(users)) = (key, users) else {
                return Err(unauthorized(
                    "token_unknown",
                    "password login is not enabled",
                ));
            };
            let user = session::read(&key, token, &users)?;
            return Ok(Grant {
                identity: Identity::user(&user.name),
                scopes: Arc::new(user.scopes),
                credential_ref: CredentialRef::User(user.name, user.fingerprint),
            });
        }
        let Some(jwt) = &sources.jwt else {
            let detail = "this listener does not accept JWTs";
            return Err(unauthorized("token_unknown", detail));
        };
        let subject = jwt.read(token)?;
        Ok(Grant {
            identity: Identity::subject(&subject.name),
            scopes: Arc::new(subject.scopes),
            credential_ref: CredentialRef::Unending,
        })
    }
}

impl fmt::Debug for Access {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Access")
            .field("services", &self.services)
            .field("proofs", &self.sources)
            .finish_non_exhaustive()
    }
}

/// Looks up a token's digest in the token file.
fn in_file(sources: &CredentialSources, digest: &[u8; 32]) -> Option<Grant> {
    let file = sources.tokens.as_ref()?.now();
    let (name, scopes) = file.find(digest)?;
    Some(Grant {
        identity: Identity::token(name),
        scopes: Arc::new(scopes.clone()),
        credential_ref: CredentialRef::Token(*digest),
    })
}

/// Selects a request's service, and checks that the scopes allow the verb on it.
fn select_service<'r>(
    listener: ListenerKind,
    named: Option<&'r str>,
    scopes: &'r Scopes,
    verb: Verb,
) -> Result<&'r str, Problem> {
    if scopes.is_empty() {
        return Err(forbidden("no_scope", "the credential has no scopes"));
    }
    let admin_only = scopes.iter().all(|scope| scope.service() == ADMIN_SERVICE);
    if listener != ListenerKind::Admin && admin_only {
        let detail = "the token is valid only on the admin listener";
        return Err(forbidden("admin_only", detail));
    }
    let service = match (listener.service(), named) {
        (Some(own), Some(named)) if own != named => {
            return Err(forbidden(
                "service_mismatch",
                "this listener belongs to another service",
            ));
        }
        (Some(own), _) => own,
        (None, Some(named)) => named,
        (None, None) => scopes.implied(DEFAULT_SERVICE).ok_or_else(|| {
            let detail = "the token is valid for several services, and the request names none";
            Problem::bad_request("service_unnamed", detail).param(SERVICE.as_str())
        })?,
    };
    allowed(scopes, service, verb).map(|()| service)
}

/// Checks that the scopes allow a verb on a service.
pub(super) fn allowed(scopes: &Scopes, service: &str, verb: Verb) -> Result<(), Problem> {
    match scopes.on(service) {
        Some(allowed) if allowed >= verb => Ok(()),
        Some(_) => Err(forbidden(
            "read_only",
            format!("the token has read-only access to {service}"),
        )
        .hint(format!("use a token with the scope {service}:write"))),
        None if service == ADMIN_SERVICE => {
            let detail = "the token is not valid on the admin listener";
            Err(forbidden("not_admin", detail))
        }
        None => Err(
            forbidden("service_mismatch", "the token belongs to another service")
                .hint("use a token for this service, or omit x-ultrakv-service"),
        ),
    }
}

fn forbidden(code: &'static str, detail: impl Into<String>) -> Problem {
    Problem::new(StatusCode::FORBIDDEN, code, detail)
}
