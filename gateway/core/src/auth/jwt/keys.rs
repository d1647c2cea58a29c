//! JWT public keys, each bound to one algorithm. Shared secrets are not supported.

use std::path::PathBuf;

use jsonwebtoken::jwk::{AlgorithmParameters, EllipticCurve, Jwk, JwkSet, PublicKeyUse};
use jsonwebtoken::{Algorithm, DecodingKey, Header};
use thiserror::Error;

/// The maximum size of a key document, in bytes.
pub(super) const BYTES_MAX: usize = 1 << 20;

/// An error in the configuration or the keys of the external JWT issuer.
#[derive(Debug, Error)]
pub enum KeysError {
    /// The file could not be read.
    #[error("cannot read the keys in {path}: {reason}", path = .path.display())]
    Unreadable {
        /// The path of the key file that could not be read.
        path: PathBuf,
        /// The operating system's error message.
        reason: String,
    },
    /// The source of the JWT issuer's keys has no usable public key.
    #[error("auth.jwt_keys has no usable public key: {0}")]
    NoKey(String),
    /// The keys' URL is remote and has no TLS, so they could be altered in transit.
    #[error("auth.jwt_keys is a remote URL without TLS")]
    Plain,
    /// An entry of `auth.jwt_scopes` is not a valid mapping.
    #[error("auth.jwt_scopes has {0:?}, which is not WORD=SERVICE:VERB")]
    Meaning(String),
}

impl KeysError {
    /// The stable name of this kind of error.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Unreadable { .. } => "jwt_keys_unreadable",
            Self::NoKey(_) => "jwt_keys_empty",
            Self::Plain => "jwt_keys_plain",
            Self::Meaning(_) => "jwt_scopes_invalid",
        }
    }
}

/// One public key of a JWT issuer.
pub(super) struct Key {
    id: Option<String>,
    pub(super) algorithm: Algorithm,
    pub(super) public: DecodingKey,
}

/// The keys of one issuer.
#[derive(Default)]
pub(super) struct KeySet(Vec<Key>);

impl KeySet {
    /// Reads a JWK set, or one public key in PEM.
    pub(super) fn parse(bytes: &[u8]) -> Result<Self, KeysError> {
        let is_json = bytes.trim_ascii_start().starts_with(b"{");
        let keys = if is_json {
            let set: JwkSet = serde_json::from_slice(bytes)
                .map_err(|error| KeysError::NoKey(format!("it is not a JWK set: {error}")))?;
            set.keys.iter().flat_map(of_jwk).collect()
        } else {
            of_pem(bytes)
        };
        if keys.is_empty() {
            let reason = "it has no RSA, ECDSA or EdDSA signing key";
            return Err(KeysError::NoKey(reason.to_owned()));
        }
        Ok(Self(keys))
    }

    pub(super) const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Keys that may have signed a token with this header.
    pub(super) fn fitting(&self, header: &Header) -> impl Iterator<Item = &Key> {
        self.0.iter().filter(move |key| {
            let named = header.kid.is_none() || key.id.is_none() || key.id == header.kid;
            named && key.algorithm == header.alg
        })
    }
}

/// Converts a JWK to one key per algorithm, so that each verification allows exactly one algorithm.
fn of_jwk(jwk: &Jwk) -> Vec<Key> {
    use Algorithm::{ES256, ES384, EdDSA, PS256, PS384, PS512, RS256, RS384, RS512};
    if matches!(jwk.common.public_key_use, Some(PublicKeyUse::Encryption)) {
        return Vec::new();
    }
    let possible: &[Algorithm] = match &jwk.algorithm {
        AlgorithmParameters::RSA(_) => &[RS256, RS384, RS512, PS256, PS384, PS512],
        AlgorithmParameters::EllipticCurve(key) => match key.curve {
            EllipticCurve::P256 => &[ES256],
            EllipticCurve::P384 => &[ES384],
            _ => &[],
        },
        AlgorithmParameters::OctetKeyPair(_) => &[EdDSA],
        // Shared secrets are not accepted as public keys.
        _ => &[],
    };
    let stated = jwk.common.key_algorithm;
    let allowed = possible
        .iter()
        .filter(|algorithm| stated.is_none_or(|stated| stated == (**algorithm).into()));
    let key = |algorithm: &Algorithm| {
        Some(Key {
            id: jwk.common.key_id.clone(),
            algorithm: *algorithm,
            public: DecodingKey::from_jwk(jwk).ok()?,
        })
    };
    allowed.filter_map(key).collect()
}

fn of_pem(bytes: &[u8]) -> Vec<Key> {
    use Algorithm::{ES256, ES384, EdDSA, PS256, PS384, PS512, RS256, RS384, RS512};
    let (public, algorithms): (_, &[Algorithm]) = if let Ok(key) = DecodingKey::from_rsa_pem(bytes)
    {
        (key, &[RS256, RS384, RS512, PS256, PS384, PS512])
    } else if let Ok(key) = DecodingKey::from_ec_pem(bytes) {
        (key, &[ES256, ES384])
    } else if let Ok(key) = DecodingKey::from_ed_pem(bytes) {
        (key, &[EdDSA])
    } else {
        return Vec::new();
    };
    let keys = algorithms.iter().map(|algorithm| Key {
        id: None,
        algorithm: *algorithm,
        public: public.clone(),
    });
    keys.collect()
}
