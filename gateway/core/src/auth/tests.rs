//! Tests of authentication, authorization and their errors.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use ultrakv_cluster::{TokenDigest, TokenRecord, TokenStatus};

use super::tokens::Tokens;
use super::*;

const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

/// A cluster that knows a few tokens.
struct Cluster;

impl Registry for Cluster {
    fn standing(&self, digest: &TokenDigest) -> TokenStatus {
        let record = |name: &str, scopes: &[&str]| {
            Arc::new(TokenRecord {
                name: name.to_owned(),
                scopes: scopes.iter().map(|scope| (*scope).to_owned()).collect(),
                expires_unix_ms: None,
                written_index: 1,
            })
        };
        let known = [
            (
                "reader",
                TokenStatus::Valid(record("reader", &["alpha:read"])),
            ),
            (
                "both",
                TokenStatus::Valid(record("both", &["alpha:write", "default:read"])),
            ),
            ("all", TokenStatus::Valid(record("all", &["*:write"]))),
            (
                "odd",
                TokenStatus::Valid(record("odd", &["*:write", "rate:5/fortnight"])),
            ),
            (
                "others",
                TokenStatus::Valid(record("others", &["alpha:read", "beta:read"])),
            ),
            (
                "watcher",
                TokenStatus::Valid(record("watcher", &["admin:read"])),
            ),
            ("old", TokenStatus::Expired(record("old", &["alpha:write"]))),
            ("unsure", TokenStatus::Unsure),
        ];
        let mut known = known.into_iter();
        let found = known.find(|(token, _)| tokens::digest(token) == digest.0);
        found.map_or(TokenStatus::Unknown, |(_, status)| status)
    }

    fn key(&self, _purpose: &'static str) -> Option<[u8; 32]> {
        Some([7; 32])
    }

    fn now_seconds(&self) -> u64 {
        1_000
    }

    fn is_first<'a>(
        &'a self,
        _name: &'a str,
        _seconds: u64,
    ) -> futures::future::BoxFuture<'a, Result<bool, Problem>> {
        Box::pin(async { Ok(true) })
    }
}

const ALPHA: &str = "alpha-token-0123456789";
const ADMIN: &str = "admin-token-0123456789";

fn access(with_tokens: bool) -> Access {
    let services = ["default", "alpha"].map(str::to_owned);
    let file = format!("alpha {ALPHA}\nadmin {ADMIN}\n");
    let known = BTreeSet::from(services.clone());
    let tokens = Tokens::parse(&file, &known).expect("the file is well formed");
    Access::by_tokens(known, with_tokens.then_some(tokens)).with(Arc::new(Cluster))
}

fn headers(pairs: &[(&str, &str)]) -> HeaderMap {
    let parse = |text: &str| HeaderValue::from_str(text).expect("a test's header is valid");
    let named = |text: &str| HeaderName::try_from(text).expect("a test's name is valid");
    pairs
        .iter()
        .map(|(name, value)| (named(name), parse(value)))
        .collect()
}

fn check(
    with_tokens: bool,
    listener: ListenerKind,
    sent: &[(&str, &str)],
    expected: Result<&str, &str>,
) {
    check_verb(with_tokens, listener, Verb::Write, sent, expected);
}

fn check_verb(
    with_tokens: bool,
    listener: ListenerKind,
    verb: Verb,
    sent: &[(&str, &str)],
    expected: Result<&str, &str>,
) {
    let headers = &headers(sent);
    let outcome = access(with_tokens).caller(
        listener,
        AccessRequest {
            verb,
            headers,
            address: HERE,
        },
    );
    let outcome = outcome
        .as_ref()
        .map(|caller| caller.service.as_str())
        .map_err(Problem::code);
    assert_eq!(outcome, expected, "{sent:?}");
}

#[test]
fn without_tokens_the_header_names_a_configured_service() {
    check(false, ListenerKind::Http, &[], Ok("default"));
    check(
        false,
        ListenerKind::Http,
        &[("x-ultrakv-service", "alpha")],
        Ok("alpha"),
    );
    check(
        false,
        ListenerKind::Http,
        &[("x-ultrakv-service", "gamma")],
        Err("service_unknown"),
    );
    check(
        false,
        ListenerKind::Http,
        &[("x-ultrakv-service", "admin")],
        Err("service_unknown"),
    );
    check(
        false,
        ListenerKind::Http,
        &[
            ("x-ultrakv-service", "alpha"),
            ("x-ultrakv-service", "default"),
        ],
        Err("header_twice"),
    );
}

#[test]
fn with_tokens_only_a_known_token_names_its_service() {
    let bearer = format!("Bearer {ALPHA}");
    check(true, ListenerKind::Http, &[], Err("token_missing"));
    check(
        true,
        ListenerKind::Http,
        &[("x-ultrakv-service", "alpha")],
        Err("token_missing"),
    );
    check(
        true,
        ListenerKind::Http,
        &[("authorization", &bearer)],
        Ok("alpha"),
    );
    check(
        true,
        ListenerKind::Http,
        &[("x-api-key", ALPHA)],
        Ok("alpha"),
    );
    check(
        true,
        ListenerKind::Http,
        &[("authorization", &bearer), ("x-api-key", ALPHA)],
        Ok("alpha"),
    );
    check(
        true,
        ListenerKind::Http,
        &[("authorization", &bearer), ("x-api-key", ADMIN)],
        Err("token_twice"),
    );
    check(
        true,
        ListenerKind::Http,
        &[("x-api-key", "alpha-token-012345678")],
        Err("token_unknown"),
    );
    check(
        true,
        ListenerKind::Http,
        &[("x-api-key", "")],
        Err("token_unknown"),
    );
    check(
        true,
        ListenerKind::Http,
        &[("authorization", ALPHA)],
        Err("scheme_unknown"),
    );
    check(
        true,
        ListenerKind::Http,
        &[("x-api-key", ALPHA), ("x-ultrakv-service", "default")],
        Err("service_mismatch"),
    );
}

#[test]
fn admin_token_is_valid_only_on_the_admin_listener() {
    check(
        true,
        ListenerKind::Admin,
        &[("x-api-key", ADMIN)],
        Ok("admin"),
    );
    check(
        true,
        ListenerKind::Admin,
        &[("x-api-key", ALPHA)],
        Err("not_admin"),
    );
    check(
        true,
        ListenerKind::Http,
        &[("x-api-key", ADMIN)],
        Err("admin_only"),
    );
}

#[test]
fn service_listener_admits_only_its_service() {
    let (alpha, other) = (
        ListenerKind::Service("alpha"),
        ListenerKind::Service("default"),
    );
    check(false, alpha, &[], Ok("alpha"));
    check(false, alpha, &[("x-ultrakv-service", "alpha")], Ok("alpha"));
    let named = [("x-ultrakv-service", "default")];
    check(false, alpha, &named, Err("service_mismatch"));
    check(true, alpha, &[("x-api-key", ALPHA)], Ok("alpha"));
    check(true, alpha, &[("x-api-key", "all")], Ok("alpha"));
    check(true, alpha, &[("x-api-key", "reader")], Err("read_only"));
    check(true, alpha, &[], Err("token_missing"));
    check(true, alpha, &[("x-api-key", ADMIN)], Err("admin_only"));
    check(
        true,
        other,
        &[("x-api-key", ALPHA)],
        Err("service_mismatch"),
    );
}

#[test]
fn token_with_a_malformed_rate_is_refused() {
    check(
        true,
        ListenerKind::Http,
        &[("x-api-key", "odd")],
        Err("token_unknown"),
    );
}

#[test]
fn cluster_token_grants_its_scopes() {
    let row = |verb, token, named: Option<&str>, expected| {
        let mut sent = vec![("x-api-key", token)];
        sent.extend(named.map(|named| ("x-ultrakv-service", named)));
        check_verb(true, ListenerKind::Http, verb, &sent, expected);
    };
    row(Verb::Read, "reader", None, Ok("alpha"));
    row(Verb::Write, "reader", None, Err("read_only"));
    row(
        Verb::Read,
        "reader",
        Some("default"),
        Err("service_mismatch"),
    );
    row(Verb::Read, "both", None, Ok("default"));
    row(Verb::Write, "both", None, Err("read_only"));
    row(Verb::Write, "both", Some("alpha"), Ok("alpha"));
    row(Verb::Write, "all", None, Ok("default"));
    row(Verb::Write, "all", Some("alpha"), Ok("alpha"));
    row(Verb::Write, "all", Some("gamma"), Err("service_unknown"));
    row(Verb::Write, "all", Some("admin"), Err("not_admin"));
    row(Verb::Read, "others", None, Err("service_unnamed"));
    row(Verb::Read, "old", None, Err("token_expired"));
    row(Verb::Read, "revoked", None, Err("token_unknown"));
    row(Verb::Read, "unsure", None, Err("token_unsure"));
    let admin = |verb, token, expected| {
        check_verb(
            true,
            ListenerKind::Admin,
            verb,
            &[("x-api-key", token)],
            expected,
        );
    };
    admin(Verb::Read, "watcher", Ok("admin"));
    admin(Verb::Write, "watcher", Err("read_only"));
    admin(Verb::Read, "all", Err("not_admin"));
}

#[test]
fn a_request_that_changes_nothing_reads() {
    let check = |listener: ListenerKind, method: Method, path: &str, verb: Verb| {
        assert_eq!(listener.verb(&method, path), verb, "{method} {path}");
    };
    check(ListenerKind::Http, Method::GET, "/v1/models", Verb::Read);
    check(ListenerKind::Http, Method::POST, "/v1/kv/get", Verb::Read);
    check(
        ListenerKind::Http,
        Method::DELETE,
        "/v1/kv/leases/7",
        Verb::Read,
    );
    check(
        ListenerKind::Http,
        Method::PUT,
        "/v1/kv/blocks/a",
        Verb::Write,
    );
    check(
        ListenerKind::Http,
        Method::POST,
        "/v1/chat/completions",
        Verb::Write,
    );
    check(ListenerKind::Admin, Method::GET, "/metrics", Verb::Read);
    check(ListenerKind::Admin, Method::POST, "/v1/kv/get", Verb::Write);
}

#[test]
fn logins_and_shared_changes_are_audited() {
    let check = |listener: ListenerKind, method: Method, path: &str, is_audited: bool| {
        let found = listener.is_audited(&method, path);
        assert_eq!(found, is_audited, "{method} {path}");
    };
    check(ListenerKind::Admin, Method::DELETE, "/v1/tokens/ci", true);
    check(ListenerKind::Admin, Method::GET, "/v1/tokens", false);
    check(ListenerKind::Http, Method::POST, login::PATH, true);
    check(
        ListenerKind::Http,
        Method::POST,
        "/v1/chat/completions",
        false,
    );
    check(ListenerKind::Http, Method::POST, "/api/v1/webhooks", true);
    check(
        ListenerKind::Http,
        Method::DELETE,
        "/api/v1/webhooks/7",
        true,
    );
    check(
        ListenerKind::Service("bul"),
        Method::POST,
        "/webhooks",
        true,
    );
    check(
        ListenerKind::Service("bul"),
        Method::GET,
        "/webhooks",
        false,
    );
    check(
        ListenerKind::Service("bul"),
        Method::POST,
        "/webhooksy",
        false,
    );
}

#[test]
fn callers_are_identified_by_token_or_else_by_address() {
    let identity = |with_tokens: bool, token: &'static str| {
        let headers = headers(&[("x-api-key", token)]);
        let request = AccessRequest {
            verb: Verb::Read,
            headers: &headers,
            address: HERE,
        };
        let caller = access(with_tokens).caller(ListenerKind::Http, request);
        caller.expect("let in").identity.to_string()
    };
    assert_eq!(identity(true, "reader"), "token reader");
    assert!(identity(true, ALPHA).starts_with("token file:"));
    assert_eq!(identity(false, "reader"), "address 127.0.0.1");
}

#[test]
fn background_work_is_checked_against_the_current_credential() {
    let token = |token: &str| CredentialRef::Token(tokens::digest(token));
    let check = |credential_ref: &CredentialRef, service: &str, expected: Result<(), &str>| {
        let found = access(true).check_again(credential_ref, service, Verb::Write);
        let found = found.map_err(|problem| problem.code());
        assert_eq!(found, expected, "{credential_ref:?} {service}");
    };
    check(&token(ALPHA), "alpha", Ok(()));
    check(&token("both"), "alpha", Ok(()));
    check(&token("both"), "default", Err("read_only"));
    check(&token("old"), "alpha", Err("token_expired"));
    check(&token("revoked"), "alpha", Err("token_unknown"));
    check(&token("unsure"), "alpha", Err("token_unsure"));
    let revoked = Err("token_unknown");
    check(
        &CredentialRef::User("ana".to_owned(), String::new()),
        "alpha",
        revoked,
    );
    check(
        &CredentialRef::Signer("robot".to_owned(), String::new()),
        "alpha",
        revoked,
    );
    check(&CredentialRef::Unending, "alpha", Ok(()));
    let open = access(false).check_again(&token("revoked"), "alpha", Verb::Write);
    assert!(open.is_ok(), "nobody has to prove anything");

    let headers = headers(&[("x-api-key", "reader")]);
    let request = AccessRequest {
        verb: Verb::Read,
        headers: &headers,
        address: HERE,
    };
    let caller = access(true).caller(ListenerKind::Http, request);
    assert_eq!(caller.expect("let in").proof, token("reader"));
}

#[test]
fn missing_token_error_names_the_scheme() {
    let headers = HeaderMap::new();
    let request = AccessRequest {
        verb: Verb::Read,
        headers: &headers,
        address: HERE,
    };
    let problem = access(true)
        .caller(ListenerKind::Http, request)
        .expect_err("no token");
    let response = problem.into_response();
    assert_eq!(response.status(), StatusCode::UNAUTHORIZED);
    assert!(response.headers().contains_key(header::WWW_AUTHENTICATE));
}
