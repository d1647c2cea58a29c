//! Verifies JWTs of an external issuer (signature, issuer, audience, expiry) and maps their claims to scopes.
//!
//! The key determines the algorithm, never the token. So `none`, and the use of a public key as an HMAC secret, are rejected
//! before verification.
//!
//! # Source
//! RFC 7519 (JWT), RFC 8725 (best current practices).

mod keys;
mod source;

use std::collections::BTreeMap;

use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::{Header, Validation};
use serde_json::Value;
use tokio_util::sync::CancellationToken;
use ultrakv_config::AuthSettings;

use super::credential::unauthorized;
use super::scope::{ScopeItem, Scopes};
use crate::problem::Problem;

pub use self::keys::KeysError;
use self::keys::{Key, KeySet};
use self::source::Source;

/// The tolerated clock skew between the issuer and this node, in seconds.
const CLOCK_SKEW_SECONDS: u64 = 30;
/// The longest name of a subject, as OpenID Connect bounds it.
const SUBJECT_BYTES_MAX: usize = 255;
/// The maximum number of keys tried for a token without a key id.
const TRIED_MAX: usize = 8;
/// The claim that lists scopes where the settings name no other.
const CLAIM: &str = "scope";

/// A verifier of an external issuer's JWTs.
#[derive(Debug)]
pub(crate) struct Jwt {
    source: Source,
    issuer: String,
    audience: String,
    /// The name or dotted path of the claim that lists the scopes.
    claim: String,
    /// Maps values of the issuer's claim to local scopes.
    scope_map: BTreeMap<String, Vec<ScopeItem>>,
}

/// The subject of a verified token, with its scopes.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Subject {
    pub(super) name: String,
    pub(super) scopes: Scopes,
}

/// Whether a token has the form of a JWT: three parts separated by dots. Random tokens of this cluster never do.
pub(super) fn is_jwt(token: &str) -> bool {
    token.bytes().filter(|byte| *byte == b'.').count() == 2
}

/// Decodes a JWT's header; `None` if it is malformed or names an unsupported algorithm, such as `none`.
pub(super) fn header(token: &str) -> Option<Header> {
    jsonwebtoken::decode_header(token).ok()
}

impl Jwt {
    /// Builds the verifier from the settings; `None` if they configure no issuer.
    ///
    /// # Errors
    /// [`KeysError`] for a file without keys, or an invalid scope mapping.
    pub(crate) fn new(settings: &AuthSettings) -> Result<Option<Self>, KeysError> {
        let (Some(keys), Some(issuer), Some(audience)) = (
            &settings.jwt_keys,
            &settings.jwt_issuer,
            &settings.jwt_audience,
        ) else {
            return Ok(None);
        };
        let claim = settings.jwt_claim.as_deref().unwrap_or(CLAIM);
        Ok(Some(Self {
            source: Source::new(keys)?,
            issuer: issuer.clone(),
            audience: audience.clone(),
            claim: claim.to_owned(),
            scope_map: scope_map(settings.jwt_scopes.as_deref().unwrap_or_default())?,
        }))
    }

    /// Keeps the JWT issuer's keys up to date with their source.
    pub(crate) fn follow(&self, stop: CancellationToken) {
        self.source.follow(stop);
    }

    /// Waits briefly for a fetch of the issuer's keys, if the token names a key that is not among them.
    pub(super) async fn await_key(&self, token: &str) {
        if let Some(header) = header(token) {
            let has_key = |keys: &KeySet| keys.fitting(&header).next().is_some();
            self.source.refresh_unless(has_key).await;
        }
    }

    /// Verifies a token and returns its subject.
    ///
    /// # Errors
    /// 401 if it is not signed by a key of the issuer, is for another audience, or has expired; 503 while there are no keys.
    pub(super) fn read(&self, token: &str) -> Result<Subject, Problem> {
        let refused = |why: &str| {
            let detail = format!("the JWT was rejected: {why}");
            unauthorized("jwt_refused", &detail)
        };
        let Some(header) = header(token) else {
            return Err(refused("its header names no supported signing algorithm"));
        };
        let keys = self.source.now();
        if keys.is_empty() {
            self.source.request_refresh();
            let detail = "the JWT issuer's keys have not been fetched yet";
            return Err(Problem::unavailable("jwt_keys_missing", detail));
        }
        let mut why = "it is not signed by any of the issuer's keys";
        let mut fitting = keys.fitting(&header).take(TRIED_MAX).peekable();
        if fitting.peek().is_none() {
            // Perhaps the issuer has a new key.
            self.source.request_refresh();
        }
        for key in fitting {
            match self.decode(token, key) {
                Ok(claims) => return self.subject(&claims).map_err(refused),
                Err(ErrorKind::InvalidSignature) => {}
                Err(ErrorKind::ExpiredSignature) => {
                    return Err(unauthorized("token_expired", "the token has expired"));
                }
                Err(ErrorKind::InvalidIssuer) => why = "its issuer (`iss`) does not match",
                Err(ErrorKind::InvalidAudience) => why = "its audience (`aud`) does not match",
                Err(ErrorKind::ImmatureSignature) => why = "it is not valid yet (`nbf`)",
                Err(ErrorKind::MissingRequiredClaim(_)) => {
                    why = "it lacks a required claim (`exp`, `iss` or `aud`)";
                }
                Err(_) => why = "it is malformed",
            }
        }
        Err(refused(why))
    }

    fn decode(&self, token: &str, key: &Key) -> Result<Value, ErrorKind> {
        let mut validation = Validation::new(key.algorithm);
        validation.leeway = CLOCK_SKEW_SECONDS;
        validation.validate_nbf = true;
        validation.set_required_spec_claims(&["exp", "iss", "aud"]);
        validation.set_issuer(&[&self.issuer]);
        validation.set_audience(&[&self.audience]);
        let decoded = jsonwebtoken::decode::<Value>(token, &key.public, &validation);
        decoded
            .map(|decoded| decoded.claims)
            .map_err(|error| error.kind().clone())
    }

    fn subject(&self, claims: &Value) -> Result<Subject, &'static str> {
        let name = claims.get("sub").and_then(Value::as_str);
        let name = name.filter(|name| {
            (1..=SUBJECT_BYTES_MAX).contains(&name.len()) && !name.chars().any(char::is_control)
        });
        let name = name.ok_or("it has no subject (`sub`)")?;
        let values: Vec<&str> = match find_claim(claims, &self.claim) {
            Some(Value::String(text)) => text.split_whitespace().collect(),
            Some(Value::Array(items)) => items.iter().filter_map(Value::as_str).collect(),
            _ => Vec::new(),
        };
        let mut granted = Vec::new();
        for value in values {
            if let Some(scopes) = self.scope_map.get(value) {
                granted.extend_from_slice(scopes);
                continue;
            }
            let value = ScopeItem::among_others(value);
            granted.extend(value.map_err(|_| "it contains an invalid rate")?);
        }
        Ok(Subject {
            name: name.to_owned(),
            scopes: granted.into_iter().collect(),
        })
    }
}

/// The claim at a path. A dot either leads into an object or is part of a name, as in `https://example.com/roles`; the former
/// is tried first.
fn find_claim<'c>(claims: &'c Value, path: &str) -> Option<&'c Value> {
    let nested = path.match_indices('.').find_map(|(dot, _)| {
        let outer = claims.get(path.get(..dot)?)?;
        find_claim(outer, path.get(dot + 1..)?)
    });
    nested.or_else(|| claims.get(path))
}

/// Parses a scope mapping such as `editors=bul:write,gamma:read ops=admin:write`.
fn scope_map(text: &str) -> Result<BTreeMap<String, Vec<ScopeItem>>, KeysError> {
    let parse_mapping = |value: &str| {
        let (value, scopes) = value.split_once('=')?;
        let scopes = scopes.split(',').map(str::parse);
        Some((value.to_owned(), scopes.collect::<Result<_, _>>().ok()?))
    };
    text.split_whitespace()
        .map(|value| parse_mapping(value).ok_or_else(|| KeysError::Meaning(value.to_owned())))
        .collect()
}

#[cfg(test)]
mod tests;
