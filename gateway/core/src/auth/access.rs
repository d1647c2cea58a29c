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
use ultrakv_cluster::{TokenDigest, TokenStanding};
use ultrakv_config::{ADMIN_SERVICE, DEFAULT_SERVICE};

use super::credential::{single, token, unauthorized};
use super::jwt::{self, Jwt};
use super::proof::Proof;
use super::registry::Registry;
use super::signature::{self, SignatureFields, Signers};
use super::tokens::{self, Tokens};
use super::tries::{Attempt, Tries};
use super::users::Users;
use super::{Caller, Door, Identity, Places, SERVICE, Scopes, ServiceNetworks, Verb, session};
use crate::audit::Audit;
use crate::followed::Followed;
use crate::problem::Problem;

/// The scopes of every caller where no credential is required.
static EVERYTHING: LazyLock<Arc<Scopes>> = LazyLock::new(|| Arc::new(Scopes::everything()));

/// The sources against which credentials are verified.
#[derive(Debug, Default)]
pub(crate) struct CredentialSources {
    /// The node's own token file.
    pub(crate) tokens: Option<Arc<Followed<Tokens>>>,
    /// Who may sign in.
    pub(crate) users: Option<Arc<Followed<Users>>>,
    /// Another house's tokens.
    pub(crate) jwt: Option<Jwt>,
    /// Who may sign requests.
    pub(crate) signers: Option<Arc<Followed<Signers>>>,
}

/// How callers prove who they are.
#[derive(Clone)]
pub struct Access {
    services: Arc<BTreeSet<String>>,
    /// None: nothing is configured that could prove anything, and every door is on loopback.
    proofs: Option<Arc<CredentialSources>>,
    /// None before the cluster is up, when no door is open yet.
    registry: Option<Arc<dyn Registry>>,
    /// Where requests come from, at doors for callers and at the operators'.
    places: [Arc<Places>; 2],
    /// Where callers of each service may be, whatever the door says.
    networks: Arc<ServiceNetworks>,
    /// None before the doors open.
    tries: Option<Arc<Tries>>,
    audit: Audit,
}

/// What a proof is worth.
pub(super) struct Grant {
    identity: Identity,
    pub(super) scopes: Arc<Scopes>,
    proof: Proof,
}

/// What is asked of a door.
#[derive(Debug, Clone, Copy)]
pub struct Asked<'r> {
    /// What the request does.
    pub verb: Verb,
    /// Its headers.
    pub headers: &'r HeaderMap,
    /// Where it comes from.
    pub address: IpAddr,
}

impl Access {
    /// Access by these proofs, or without any.
    pub(crate) fn new(services: BTreeSet<String>, proofs: Option<CredentialSources>) -> Self {
        Self {
            services: Arc::new(services),
            proofs: proofs.map(Arc::new),
            registry: None,
            places: Default::default(),
            networks: Arc::default(),
            tries: None,
            audit: Audit::default(),
        }
    }

    /// Access by the tokens of a file, or without any.
    #[cfg(test)]
    pub(crate) fn by_tokens(services: BTreeSet<String>, tokens: Option<Tokens>) -> Self {
        let proofs = tokens.map(|tokens| CredentialSources {
            tokens: Some(Followed::fixed(tokens)),
            ..CredentialSources::default()
        });
        Self::new(services, proofs)
    }

    /// The same, and by what the cluster knows.
    #[must_use]
    pub fn with(self, registry: Arc<dyn Registry>) -> Self {
        Self {
            registry: Some(registry),
            ..self
        }
    }

    /// Keeps every proof as its files, or whoever issues it, have it, until it is told to stop.
    pub fn follow(&self, stop: &CancellationToken) {
        let Some(proofs) = self.proofs() else { return };
        if let Some(tokens) = &proofs.tokens {
            tokens.follow(stop.clone());
        }
        if let Some(users) = &proofs.users {
            users.follow(stop.clone());
        }
        if let Some(jwt) = &proofs.jwt {
            jwt.follow(stop.clone());
        }
        if let Some(signers) = &proofs.signers {
            signers.follow(stop.clone());
        }
    }

    /// The same, from these places only: those of doors for callers, and those of the operators' door.
    #[must_use]
    pub fn reached_from(self, callers: Places, operators: Places) -> Self {
        let places = [callers, operators].map(Arc::new);
        Self { places, ..self }
    }

    /// The same, with callers of services only where these may have them.
    #[must_use]
    pub fn within(self, networks: ServiceNetworks) -> Self {
        let networks = Arc::new(networks);
        Self { networks, ..self }
    }

    /// The same, where nobody may guess without end.
    #[must_use]
    pub fn bounded(self, tries: Tries) -> Self {
        Self {
            tries: Some(Arc::new(tries)),
            ..self
        }
    }

    /// The same, with what happens written there.
    #[must_use]
    pub fn told(self, audit: Audit) -> Self {
        Self { audit, ..self }
    }

    /// The places that a door knows.
    pub(crate) fn places(&self, door: Door) -> &Places {
        let [callers, operators] = &self.places;
        match door {
            Door::Admin => operators,
            Door::Http | Door::Service(_) => callers,
        }
    }

    /// Whether callers of a service may be at this address.
    ///
    /// # Errors
    /// 403 where they may not.
    pub fn check_place(&self, service: &str, address: IpAddr) -> Result<(), Problem> {
        self.networks.check(service, address)
    }

    /// Where to write what happens.
    pub(crate) const fn audit(&self) -> &Audit {
        &self.audit
    }

    /// Whether callers need no proof.
    #[must_use]
    pub const fn is_open(&self) -> bool {
        self.proofs.is_none()
    }

    /// What callers may prove themselves by; none where they need not.
    pub(crate) fn proofs(&self) -> Option<&CredentialSources> {
        self.proofs.as_deref()
    }

    /// A secret key for one purpose, the same on every node.
    pub(crate) fn key(&self, purpose: &'static str) -> Option<[u8; 32]> {
        self.registry.as_ref()?.key(purpose)
    }

    /// The services that callers may be let in for.
    #[must_use]
    pub fn services(&self) -> &BTreeSet<String> {
        &self.services
    }

    /// Waits briefly for the issuer's keys, if the token is a JWT whose key this node has not fetched yet.
    pub(crate) async fn await_key(&self, token: Option<&str>) {
        let verifier = self.proofs().and_then(|proofs| proofs.jwt.as_ref());
        if let (Some(verifier), Some(token)) = (verifier, token)
            && jwt::is_one(token)
            && !session::is_one(token)
        {
            Box::pin(verifier.await_key(token)).await;
        }
    }

    /// The caller that a request proves.
    ///
    /// # Errors
    /// 401 without a token that we know; 403 when the token does not allow this here; 503 when nobody can say whether it still
    /// does; 400 when the headers contradict themselves or name no configured service; 429 when too many wrong tokens came from there.
    pub fn caller(&self, door: Door, asked: Asked<'_>) -> Result<Caller, Problem> {
        let named = single(asked.headers, &SERVICE)?;
        let token = if self.is_open() {
            None
        } else {
            token(asked.headers)?
        };
        self.authenticate(door, token, named, asked.verb, asked.address)
    }

    /// As [`Self::caller`], for a token and a service name that came by any protocol.
    pub(crate) fn authenticate(
        &self,
        door: Door,
        token: Option<&str>,
        named: Option<&str>,
        verb: Verb,
        address: IpAddr,
    ) -> Result<Caller, Problem> {
        let grant = match self.proofs() {
            Some(proofs) => self.grant(proofs, token, address)?,
            None => Grant {
                identity: Identity::address(address),
                scopes: Arc::clone(&EVERYTHING),
                proof: Proof::Unending,
            },
        };
        self.admit(door, named, &grant, verb, address)
    }

    /// The caller who signed a request, and the digest that its body must have.
    ///
    /// # Errors
    /// As [`Self::caller`]; 401 for a signature that is wrong, late or was heard before.
    pub(crate) async fn signer(
        &self,
        door: Door,
        asked: Asked<'_>,
        (method, uri): (&Method, &Uri),
    ) -> Result<(Caller, [u8; 32]), Problem> {
        let shown = SignatureFields::read(asked.headers)?;
        let attempt = Attempt::signature(asked.address, shown.name);
        self.check(&attempt)?;
        let signer = self.signed_by(door, asked, (method, uri), &shown).await;
        self.judged(&attempt, signer.as_ref().err());
        signer.map(|caller| (caller, shown.body))
    }

    async fn signed_by(
        &self,
        door: Door,
        asked: Asked<'_>,
        (method, uri): (&Method, &Uri),
        shown: &SignatureFields<'_>,
    ) -> Result<Caller, Problem> {
        let signers = self.proofs().and_then(|proofs| proofs.signers.as_ref());
        let (Some(signers), Some(registry)) = (signers, &self.registry) else {
            return Err(signature::refused());
        };
        let grant = {
            let signers = signers.now();
            let signer = signers.find(shown.name);
            let signer = signer.filter(|signer| signer.signed(method, uri, shown));
            let signer = signer.ok_or_else(signature::refused)?;
            Grant {
                identity: Identity::signer(shown.name),
                scopes: Arc::new(signer.scopes.clone()),
                proof: Proof::Signer(shown.name.to_owned(), signer.print.clone()),
            }
        };
        let now_seconds = registry.now_seconds();
        if shown.is_late(now_seconds) {
            let told = format!("the request was not signed within a minute of {now_seconds}");
            return Err(unauthorized("signature_late", &told)
                .hint("sign just before sending, and check the clock: x-ultrakv-time is in seconds since 1970"));
        }
        let named = single(asked.headers, &SERVICE)?;
        let caller = self.admit(door, named, &grant, asked.verb, asked.address)?;
        let name = format!("{}/{}", shown.name, shown.nonce);
        if registry.is_first(&name, signature::NONCE_SECONDS).await? {
            return Ok(caller);
        }
        let told = "a request with this nonce was already received";
        Err(unauthorized("signature_replayed", told)
            .hint("sign every request with a new nonce, including retries"))
    }

    fn admit(
        &self,
        door: Door,
        named: Option<&str>,
        grant: &Grant,
        verb: Verb,
        address: IpAddr,
    ) -> Result<Caller, Problem> {
        let service = chosen(door, named, &grant.scopes, verb)?;
        if self.services.contains(service) || door.service() == Some(service) {
            self.check_place(service, address)?;
            return Ok(Caller {
                service: service.to_owned(),
                identity: grant.identity.clone(),
                address: Some(address),
                scopes: Arc::clone(&grant.scopes),
                proof: grant.proof.clone(),
            });
        }
        Err(
            Problem::bad_request("service_unknown", "the named service is not configured")
                .hint("add it under services in the configuration, or use a configured service")
                .param(SERVICE.as_str()),
        )
    }

    fn grant(
        &self,
        proofs: &CredentialSources,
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
        let grant = self.worth(proofs, token);
        self.judged(&attempt, grant.as_ref().err());
        grant
    }

    /// Whether a proof may be looked at.
    fn check(&self, attempt: &Attempt) -> Result<(), Problem> {
        let tries = self.tries.as_ref();
        tries.map_or(Ok(()), |tries| tries.check(attempt))
    }

    fn judged(&self, attempt: &Attempt, refusal: Option<&Problem>) {
        if let Some(tries) = &self.tries {
            tries.judged(attempt, refusal);
        }
    }

    /// What a token is worth.
    fn worth(&self, proofs: &CredentialSources, token: &str) -> Result<Grant, Problem> {
        let digest = tokens::digest(token);
        match in_file(proofs, &digest) {
            Some(grant) => Ok(grant),
            None if jwt::is_one(token) => self.signed(proofs, token),
            None => self.in_cluster(digest),
        }
    }

    /// What the token of that digest is worth now, of the token file or of the cluster.
    pub(super) fn listed(
        &self,
        proofs: &CredentialSources,
        digest: [u8; 32],
    ) -> Result<Grant, Problem> {
        in_file(proofs, &digest).map_or_else(|| self.in_cluster(digest), Ok)
    }

    fn in_cluster(&self, digest: [u8; 32]) -> Result<Grant, Problem> {
        let standing = self
            .registry
            .as_ref()
            .map_or(TokenStanding::Unknown, |all| {
                // An ordered look-up takes longer the more of a digest is right. That helps nobody: who could choose a token by its
                // digest would have broken the digest.
                all.standing(&TokenDigest(digest))
            });
        match standing {
            TokenStanding::Valid(record) => {
                let scopes = Scopes::among(record.scopes.iter().map(String::as_str));
                let scopes = scopes.map_err(|_| {
                    let told =
                        "this node cannot parse the token's quotas, which another version wrote";
                    unauthorized("token_unknown", told)
                })?;
                Ok(Grant {
                    identity: Identity::token(&record.name),
                    scopes: Arc::new(scopes),
                    proof: Proof::Token(digest),
                })
            }
            TokenStanding::Expired(_) => {
                Err(unauthorized("token_expired", "the token has expired"))
            }
            TokenStanding::Unknown => Err(unauthorized("token_unknown", "the token is unknown")),
            TokenStanding::Unsure => Err(Problem::unavailable(
                "token_unsure",
                "this node cannot verify the token: it has had no recent contact with a majority of the cluster",
            )),
        }
    }
}

impl Access {
    /// What a signed token is worth: one of ours, from signing in, or another house's.
    fn signed(&self, proofs: &CredentialSources, token: &str) -> Result<Grant, Problem> {
        if session::is_one(token) {
            let key = self.key(session::KEY);
            let users = proofs.users.as_ref().map(|users| users.now());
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
                proof: Proof::User(user.name, user.print),
            });
        }
        let Some(jwt) = &proofs.jwt else {
            let told = "this listener does not accept JWTs";
            return Err(unauthorized("token_unknown", told));
        };
        let subject = jwt.read(token)?;
        Ok(Grant {
            identity: Identity::subject(&subject.name),
            scopes: Arc::new(subject.scopes),
            proof: Proof::Unending,
        })
    }
}

impl fmt::Debug for Access {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Access")
            .field("services", &self.services)
            .field("proofs", &self.proofs)
            .finish_non_exhaustive()
    }
}

/// What a token of the token file is worth; nothing where the file has none of that digest.
fn in_file(proofs: &CredentialSources, digest: &[u8; 32]) -> Option<Grant> {
    let file = proofs.tokens.as_ref()?.now();
    let (name, scopes) = file.find(digest)?;
    Some(Grant {
        identity: Identity::token(name),
        scopes: Arc::new(scopes.clone()),
        proof: Proof::Token(*digest),
    })
}

/// The service that a request is for, when its scopes allow what it does there.
fn chosen<'r>(
    door: Door,
    named: Option<&'r str>,
    scopes: &'r Scopes,
    verb: Verb,
) -> Result<&'r str, Problem> {
    if scopes.is_empty() {
        return Err(forbidden("no_scope", "the credential has no scopes")
            .hint("give it a scope, such as bul:read"));
    }
    let admin_only = scopes.iter().all(|scope| scope.service() == ADMIN_SERVICE);
    if door != Door::Admin && admin_only {
        let told = "the token is valid only on the admin listener";
        return Err(forbidden("admin_only", told).hint("use a token with a service scope"));
    }
    let service = match (door.service(), named) {
        (Some(own), Some(named)) if own != named => {
            return Err(forbidden(
                "service_mismatch",
                "this listener belongs to another service",
            )
            .hint("omit x-ultrakv-service: the listener determines the service"));
        }
        (Some(own), _) => own,
        (None, Some(named)) => named,
        (None, None) => scopes.implied(DEFAULT_SERVICE).ok_or_else(|| {
            let told = "the token is valid for several services, and the request names none";
            Problem::bad_request("service_unnamed", told)
                .hint("name the service in the header x-ultrakv-service")
                .param(SERVICE.as_str())
        })?,
    };
    allowed(scopes, service, verb).map(|()| service)
}

/// Whether scopes allow this on a service.
pub(super) fn allowed(scopes: &Scopes, service: &str, verb: Verb) -> Result<(), Problem> {
    match scopes.on(service) {
        Some(allowed) if allowed >= verb => Ok(()),
        Some(_) => Err(forbidden(
            "read_only",
            format!("the token has read-only access to {service}"),
        )
        .hint(format!("use a token with the scope {service}:write"))),
        None if service == ADMIN_SERVICE => {
            let told = "the token is not valid on the admin listener";
            Err(forbidden("not_admin", told)
                .hint("use a token with the scope admin:read or admin:write"))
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
