//! Session tokens for password login. They are short-lived and signed with a cluster key, so every node accepts them.
//!
//! Sessions are stateless. One ends when it expires, or when the user's line in the user file changes.

use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use serde::{Deserialize, Serialize};

use super::credential::unauthorized;
use super::jwt::header;
use super::users::{User, Users};
use crate::problem::Problem;

/// The derivation context of the cluster's session signing key.
pub const KEY: &str = "ultrakv 2026-12 key that signs the tokens of those who signed in";

/// The lifetime of a session token, as documented for the original system's login.
pub const SECONDS: u64 = 3_600;

/// The key id that distinguishes session tokens from an external issuer's. Session tokens are verified only with the cluster's key,
/// and other tokens never are.
const KEY_ID: &str = "ultrakv-session";

#[derive(Serialize, Deserialize)]
struct Claims {
    /// The JWT subject: the name of the logged-in user.
    sub: String,
    /// When the token was issued, in Unix seconds.
    iat: u64,
    /// When the token expires.
    exp: u64,
    /// The fingerprint of the user's line in the user file.
    line: String,
}

/// Whether a JWT's header marks it as a session token.
pub(super) fn is_session_token(token: &str) -> bool {
    header(token).is_some_and(|header| header.kid.as_deref() == Some(KEY_ID))
}

/// Issues a session token for a user who has just logged in.
///
/// # Errors
/// 500 if signing fails.
pub(crate) fn sign(key: &[u8; 32], user: &User, now_seconds: u64) -> Result<String, Problem> {
    let mut header = Header::new(Algorithm::HS256);
    header.kid = Some(KEY_ID.to_owned());
    let claims = Claims {
        sub: user.name.clone(),
        iat: now_seconds,
        exp: now_seconds.saturating_add(SECONDS),
        line: user.fingerprint.clone(),
    };
    let signed =
        EncodingKey::from_secret(key).and_then(|key| jsonwebtoken::encode(&header, &claims, &key));
    signed.map_err(|error| {
        tracing::error!(code = "session_not_signed", %error, "cannot sign a session token");
        Problem::internal("session_unsigned")
    })
}

/// Verifies a session token and returns its user.
///
/// # Errors
/// 401 if it was not signed by this cluster, has expired, or the user's line has changed since.
pub(super) fn read(key: &[u8; 32], token: &str, users: &Users) -> Result<User, Problem> {
    let unknown = || unauthorized("token_unknown", "the token was not signed by this cluster");
    let mut validation = Validation::new(Algorithm::HS256);
    validation.leeway = 0;
    validation.validate_aud = false;
    let key = DecodingKey::from_secret(key).map_err(|_| unknown())?;
    let claims = jsonwebtoken::decode::<Claims>(token, &key, &validation)
        .map_err(|error| match error.kind() {
            jsonwebtoken::errors::ErrorKind::ExpiredSignature => {
                unauthorized("token_expired", "the session has expired")
                    .hint("sign in again at /api/v1/auth/login")
            }
            _ => unknown(),
        })?
        .claims;
    let user = users.find(&claims.sub);
    user.filter(|user| user.fingerprint == claims.line)
        .cloned()
        .ok_or_else(|| {
            unauthorized(
                "session_ended",
                "the user's account has changed since they signed in",
            )
        })
}

#[cfg(test)]
mod tests {
    use ultrakv_actors::clock::Clock;

    use super::*;

    const HASH: &str = "$argon2id$v=19$m=19456,t=2,p=1$AAAAAAAAAAAAAAAAAAAAAA$AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";

    fn users(scope: &str) -> Users {
        Users::parse(&format!("ana {scope} {HASH}")).expect("a user")
    }

    #[test]
    fn session_ends_on_expiry_or_when_its_key_or_user_line_changes() {
        let now = Clock::machine().unix().seconds();
        let ana = users("bul:read");
        let sign = |at| sign(&[7; 32], ana.find("ana").expect("ana"), at).expect("signed");
        let code = |key: u8, token: &str, users: &Users| {
            let read = read(&[key; 32], token, users);
            read.map(|user| user.name).map_err(|problem| problem.code())
        };
        let token = sign(now);
        assert!(is_session_token(&token));
        assert_eq!(code(7, &token, &ana), Ok("ana".to_owned()));
        assert_eq!(code(8, &token, &ana), Err("token_unknown"));
        assert_eq!(code(7, &token, &users("bul:write")), Err("session_ended"));
        assert_eq!(code(7, &token, &Users::default()), Err("session_ended"));
        assert_eq!(
            code(7, &sign(now - SECONDS - 1), &ana),
            Err("token_expired")
        );
        let forged = token.replace('.', ".e");
        assert_eq!(code(7, &forged, &ana), Err("token_unknown"));
    }
}
