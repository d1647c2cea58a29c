//! Tests of JWT verification: a valid token, and the well-known forgeries.

mod issuer;

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use jsonwebtoken::{Algorithm, EncodingKey};
use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256};
use serde_json::json;
use ultrakv_actors::clock::Clock;

use super::super::scope::Verb;
use super::*;

/// An issuer with one key, and a verifier that trusts it.
struct Fixture {
    key: KeyPair,
    jwt: Jwt,
    _folder: tempfile::TempDir,
}

impl Fixture {
    fn new() -> Self {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("issuer.pem");
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("a key");
        std::fs::write(&path, key.public_key_pem()).expect("written");
        let settings = AuthSettings {
            jwt_keys: Some(path.display().to_string()),
            jwt_issuer: Some("https://login.example".to_owned()),
            jwt_audience: Some("ultrakv".to_owned()),
            jwt_scopes: Some("editors=bul:write ops=admin:write,*:read".to_owned()),
            ..AuthSettings::default()
        };
        let jwt = Jwt::new(&settings)
            .expect("well formed")
            .expect("asked for");
        Self {
            key,
            jwt,
            _folder: folder,
        }
    }

    fn sign(&self, claims: &Value) -> String {
        sign(&self.key, claims)
    }

    fn check(&self, token: &str) -> Result<Subject, &'static str> {
        self.jwt.read(token).map_err(|problem| problem.code())
    }
}

fn sign(key: &KeyPair, claims: &Value) -> String {
    let private = EncodingKey::from_ec_pem(key.serialize_pem().as_bytes()).expect("a key");
    jsonwebtoken::encode(&Header::new(Algorithm::ES256), claims, &private).expect("signed")
}

fn now() -> u64 {
    Clock::machine().unix().seconds()
}

fn claims() -> Value {
    json!({
        "iss": "https://login.example", "aud": "ultrakv", "sub": "ana", "exp": now() + 600,
        "scope": "openid bul:read editors",
    })
}

fn with(name: &str, value: Value) -> Value {
    let mut claims = claims();
    claims[name] = value;
    claims
}

#[test]
fn issuer_token_grants_its_mapped_scopes() {
    let fixture = Fixture::new();
    let subject = fixture.check(&fixture.sign(&claims())).expect("accepted");
    assert_eq!(subject.name, "ana");
    assert_eq!(subject.scopes.on("bul"), Some(Verb::Write));
    assert_eq!(subject.scopes.on("gamma"), None);
    let listed = with("scope", json!(["ops", 7]));
    let subject = fixture.check(&fixture.sign(&listed)).expect("accepted");
    assert_eq!(subject.scopes.on("admin"), Some(Verb::Write));
    assert_eq!(subject.scopes.on("gamma"), Some(Verb::Read));
    let silent = with("scope", Value::Null);
    let subject = fixture.check(&fixture.sign(&silent)).expect("accepted");
    assert!(subject.scopes.is_empty());
}

#[test]
fn a_claim_is_named_by_a_url_or_a_dotted_path() {
    let mut fixture = Fixture::new();
    for (path, name, value) in [
        (
            "https://example.com/roles",
            "https://example.com/roles",
            json!(["ops"]),
        ),
        (
            "https://example.com/app.roles",
            "https://example.com/app",
            json!({"roles": "ops"}),
        ),
        (
            "realm_access.roles",
            "realm_access",
            json!({"roles": ["ops"]}),
        ),
        (
            "access.my.app.roles",
            "access",
            json!({"my.app": {"roles": ["ops"]}}),
        ),
        (
            "access.a.b",
            "access",
            json!({"a.b": "editors", "a": {"b": "ops"}}),
        ),
    ] {
        path.clone_into(&mut fixture.jwt.claim);
        let subject = fixture.check(&fixture.sign(&with(name, value)));
        let scopes = subject.expect("accepted").scopes;
        assert_eq!(scopes.on("admin"), Some(Verb::Write), "{path}");
    }
}

#[test]
fn a_token_whose_rate_cannot_be_read_is_refused_and_not_let_in_without_one() {
    let fixture = Fixture::new();
    let good = with("scope", json!("bul:read rate:5/minute"));
    let subject = fixture.check(&fixture.sign(&good)).expect("accepted");
    assert_eq!(subject.scopes.quotas().len(), 1);
    for scope in [
        json!("bul:read rate:5"),
        json!("bul:read rate: 5/minute"),
        json!("rate:0/minute editors"),
        json!(["bul:read", "RATE:5/minute"]),
    ] {
        let wrong = with("scope", scope);
        assert_eq!(
            fixture.check(&fixture.sign(&wrong)),
            Err("jwt_refused"),
            "{wrong}"
        );
    }
}

#[test]
fn token_with_wrong_time_issuer_or_audience_is_refused() {
    let fixture = Fixture::new();
    let old = with("exp", json!(now() - 600));
    assert_eq!(fixture.check(&fixture.sign(&old)), Err("token_expired"));
    for (name, value) in [
        ("exp", Value::Null),
        ("exp", json!("soon")),
        ("nbf", json!(now() + 600)),
        ("iss", json!("https://elsewhere.example")),
        ("iss", Value::Null),
        ("aud", json!("another")),
        ("aud", Value::Null),
        ("sub", Value::Null),
        ("sub", json!("ana\nroot")),
    ] {
        let wrong = with(name, value);
        assert_eq!(
            fixture.check(&fixture.sign(&wrong)),
            Err("jwt_refused"),
            "{wrong}"
        );
    }
}

#[test]
fn forged_token_is_refused_regardless_of_its_header() {
    let fixture = Fixture::new();
    let part = |value: &Value| BASE64_URL_SAFE_NO_PAD.encode(value.to_string());
    let unsigned = |algorithm: &str| {
        let header = json!({"typ": "JWT", "alg": algorithm});
        format!("{}.{}.", part(&header), part(&claims()))
    };
    for algorithm in ["none", "None", "NONE", "ES256", "HS256", ""] {
        assert_eq!(
            fixture.check(&unsigned(algorithm)),
            Err("jwt_refused"),
            "{algorithm}"
        );
    }
    let other_key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).expect("a key");
    assert_eq!(
        fixture.check(&sign(&other_key, &claims())),
        Err("jwt_refused")
    );
    // Algorithm confusion: the public key used as an HMAC secret.
    let public = fixture.key.public_key_pem();
    let secret = EncodingKey::from_secret(public.as_bytes()).expect("a secret");
    let mixed = jsonwebtoken::encode(&Header::new(Algorithm::HS256), &claims(), &secret);
    assert_eq!(fixture.check(&mixed.expect("signed")), Err("jwt_refused"));
    let signed = fixture.sign(&claims());
    let (head, signature) = signed.rsplit_once('.').expect("three parts");
    let (header, _) = head.split_once('.').expect("three parts");
    let changed = format!("{header}.{}.{signature}", part(&with("sub", json!("eva"))));
    assert_eq!(fixture.check(&changed), Err("jwt_refused"));
}

#[test]
fn shared_secrets_and_malformed_keys_are_rejected() {
    let code = |text: &str| {
        KeySet::parse(text.as_bytes())
            .err()
            .map(|error| error.code())
    };
    let secret = r#"{"keys": [{"kty": "oct", "k": "c2VjcmV0", "alg": "HS256"}]}"#;
    for text in [
        secret,
        "",
        "{}",
        "{\"keys\": []}",
        "-----BEGIN NOTHING-----",
    ] {
        assert_eq!(code(text), Some("jwt_keys_empty"), "{text}");
    }
    assert!(scope_map("editors").is_err() && scope_map("editors=bul").is_err());
}
