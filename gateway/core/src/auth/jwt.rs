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
use super::scope::{Scopes, Word};
use crate::problem::Problem;

pub use self::keys::KeysError;
use self::keys::{Key, KeySet};
use self::source::Source;

/// How far the clocks of two houses may differ, in seconds.
const LEEWAY_SECONDS: u64 = 30;
/// The longest name of a subject, as OpenID Connect bounds it.
const SUBJECT_BYTES_MAX: usize = 255;
/// Keys that a token without a key id is tried with.
const TRIED_MAX: usize = 8;
/// The claim that lists scopes where the settings name no other.
const CLAIM: &str = "scope";

/// What is asked of another house's tokens.
#[derive(Debug)]
pub(crate) struct Jwt {
    source: Source,
    issuer: String,
    audience: String,
    /// The name or dotted path of the claim that lists the scopes.
    claim: String,
    /// What words of the other house mean here.
    meanings: BTreeMap<String, Vec<Word>>,
}

/// Whom a token speaks of.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct Subject {
    pub(super) name: String,
    pub(super) scopes: Scopes,
}

/// Whether a token is signed and not random: three parts between two dots, which no token of ours has.
pub(super) fn is_one(token: &str) -> bool {
    token.bytes().filter(|byte| *byte == b'.').count() == 2
}

/// The header of a signed token; none when it is damaged or names an algorithm that there is not, such as `none`.
pub(super) fn header(token: &str) -> Option<Header> {
    jsonwebtoken::decode_header(token).ok()
}

impl Jwt {
    /// What the settings ask for; none when they do not.
    ///
    /// # Errors
    /// [`KeysError`] for a file that holds no keys, or for words that mean nothing.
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
            meanings: meanings(settings.jwt_scopes.as_deref().unwrap_or_default())?,
        }))
    }

    /// Keeps the keys as they are where they come from.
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

    /// Whom a token speaks of.
    ///
    /// # Errors
    /// 401 when it was not signed by a key of the issuer, is for somebody else, or its time is over; 503 while there are no keys.
    pub(super) fn read(&self, token: &str) -> Result<Subject, Problem> {
        let refused = |why: &str| {
            let told = format!("the JWT was rejected: {why}");
            unauthorized("jwt_refused", &told)
        };
        let Some(header) = header(token) else {
            return Err(refused("its header names no supported signing algorithm"));
        };
        let keys = self.source.now();
        if keys.is_empty() {
            self.source.ask();
            let told = "the JWT issuer's keys have not been fetched yet";
            return Err(Problem::unavailable("jwt_keys_missing", told));
        }
        let mut why = "it is not signed by any of the issuer's keys";
        let mut fitting = keys.fitting(&header).take(TRIED_MAX).peekable();
        if fitting.peek().is_none() {
            // Perhaps the issuer has a new key.
            self.source.ask();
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
        validation.leeway = LEEWAY_SECONDS;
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
        let words: Vec<&str> = match find_claim(claims, &self.claim) {
            Some(Value::String(text)) => text.split_whitespace().collect(),
            Some(Value::Array(items)) => items.iter().filter_map(Value::as_str).collect(),
            _ => Vec::new(),
        };
        let mut meant = Vec::new();
        for word in words {
            if let Some(scopes) = self.meanings.get(word) {
                meant.extend_from_slice(scopes);
                continue;
            }
            let word = Word::among_others(word);
            meant.extend(word.map_err(|_| "it contains an invalid rate")?);
        }
        Ok(Subject {
            name: name.to_owned(),
            scopes: meant.into_iter().collect(),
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

/// `editors=bul:write,gamma:read ops=admin:write` as a table.
fn meanings(text: &str) -> Result<BTreeMap<String, Vec<Word>>, KeysError> {
    let meaning = |word: &str| {
        let (word, scopes) = word.split_once('=')?;
        let scopes = scopes.split(',').map(str::parse);
        Some((word.to_owned(), scopes.collect::<Result<_, _>>().ok()?))
    };
    text.split_whitespace()
        .map(|word| meaning(word).ok_or_else(|| KeysError::Meaning(word.to_owned())))
        .collect()
}

#[cfg(test)]
mod tests;
