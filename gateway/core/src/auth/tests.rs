//! Tests of authentication, authorization and their errors.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use ultrakv_cluster::{TokenDigest, TokenRecord, TokenStanding};

use super::tokens::Tokens;
use super::*;

const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

/// A cluster that knows a few tokens.
struct Cluster;

impl Registry for Cluster {
    fn standing(&self, digest: &TokenDigest) -> TokenStanding {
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
                TokenStanding::Valid(record("reader", &["alpha:read"])),
            ),
            (
                "both",
                TokenStanding::Valid(record("both", &["alpha:write", "default:read"])),
            ),
            ("all", TokenStanding::Valid(record("all", &["*:write"]))),
            (
                "odd",
                TokenStanding::Valid(record("odd", &["*:write", "rate:5/fortnight"])),
            ),
            (
                "others",
                TokenStanding::Valid(record("others", &["alpha:read", "beta:read"])),
            ),
            (
                "watcher",
                TokenStanding::Valid(record("watcher", &["admin:read"])),
            ),
            (
                "old",
                TokenStanding::Expired(record("old", &["alpha:write"])),
            ),
            ("unsure", TokenStanding::Unsure),
        ];
        let mut known = known.into_iter();
        let found = known.find(|(token, _)| tokens::digest(token) == digest.0);
        found.map_or(TokenStanding::Unknown, |(_, standing)| standing)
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

fn check(with_tokens: bool, door: Door, sent: &[(&str, &str)], expected: Result<&str, &str>) {
    check_verb(with_tokens, door, Verb::Write, sent, expected);
}

fn check_verb(
    with_tokens: bool,
    door: Door,
    verb: Verb,
    sent: &[(&str, &str)],
    expected: Result<&str, &str>,
) {
    let headers = &headers(sent);
    let outcome = access(with_tokens).caller(
        door,
        Asked {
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
    check(false, Door::Http, &[], Ok("default"));
    check(
        false,
        Door::Http,
        &[("x-ultrakv-service", "alpha")],
        Ok("alpha"),
    );
    check(
        false,
        Door::Http,
        &[("x-ultrakv-service", "gamma")],
        Err("service_unknown"),
    );
    check(
        false,
        Door::Http,
        &[("x-ultrakv-service", "admin")],
        Err("service_unknown"),
    );
    check(
        false,
        Door::Http,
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
    check(true, Door::Http, &[], Err("token_missing"));
    check(
        true,
        Door::Http,
        &[("x-ultrakv-service", "alpha")],
        Err("token_missing"),
    );
    check(true, Door::Http, &[("authorization", &bearer)], Ok("alpha"));
    check(true, Door::Http, &[("x-api-key", ALPHA)], Ok("alpha"));
    check(
        true,
        Door::Http,
        &[("authorization", &bearer), ("x-api-key", ALPHA)],
        Ok("alpha"),
    );
    check(
        true,
        Door::Http,
        &[("authorization", &bearer), ("x-api-key", ADMIN)],
        Err("token_twice"),
    );
    check(
        true,
        Door::Http,
        &[("x-api-key", "alpha-token-012345678")],
        Err("token_unknown"),
    );
    check(true, Door::Http, &[("x-api-key", "")], Err("token_unknown"));
    check(
        true,
        Door::Http,
        &[("authorization", ALPHA)],
        Err("scheme_unknown"),
    );
    check(
        true,
        Door::Http,
        &[("x-api-key", ALPHA), ("x-ultrakv-service", "default")],
        Err("service_mismatch"),
    );
}

#[test]
fn the_admin_token_opens_the_admin_door_and_no_other() {
    check(true, Door::Admin, &[("x-api-key", ADMIN)], Ok("admin"));
    check(true, Door::Admin, &[("x-api-key", ALPHA)], Err("not_admin"));
    check(true, Door::Http, &[("x-api-key", ADMIN)], Err("admin_only"));
}

#[test]
fn a_services_own_door_lets_that_service_in_and_no_other() {
    let (alpha, other) = (Door::Service("alpha"), Door::Service("default"));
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
fn a_token_whose_rate_cannot_be_read_opens_no_door() {
    check(
        true,
        Door::Http,
        &[("x-api-key", "odd")],
        Err("token_unknown"),
    );
}

#[test]
fn a_token_of_the_cluster_allows_what_its_scopes_say() {
    let row = |verb, token, named: Option<&str>, expected| {
        let mut sent = vec![("x-api-key", token)];
        sent.extend(named.map(|named| ("x-ultrakv-service", named)));
        check_verb(true, Door::Http, verb, &sent, expected);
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
        check_verb(true, Door::Admin, verb, &[("x-api-key", token)], expected);
    };
    admin(Verb::Read, "watcher", Ok("admin"));
    admin(Verb::Write, "watcher", Err("read_only"));
    admin(Verb::Read, "all", Err("not_admin"));
}

#[test]
fn a_request_that_changes_nothing_reads() {
    let check = |door: Door, method: Method, path: &str, verb: Verb| {
        assert_eq!(door.verb(&method, path), verb, "{method} {path}");
    };
    check(Door::Http, Method::GET, "/v1/models", Verb::Read);
    check(Door::Http, Method::POST, "/v1/kv/get", Verb::Read);
    check(Door::Http, Method::DELETE, "/v1/kv/leases/7", Verb::Read);
    check(Door::Http, Method::PUT, "/v1/kv/blocks/a", Verb::Write);
    check(
        Door::Http,
        Method::POST,
        "/v1/chat/completions",
        Verb::Write,
    );
    check(Door::Admin, Method::GET, "/metrics", Verb::Read);
    check(Door::Admin, Method::POST, "/v1/kv/get", Verb::Write);
}

#[test]
fn what_changes_something_for_others_is_written_down() {
    let check = |door: Door, method: Method, path: &str, is_audited: bool| {
        let found = door.is_audited(&method, path);
        assert_eq!(found, is_audited, "{method} {path}");
    };
    check(Door::Admin, Method::DELETE, "/v1/tokens/ci", true);
    check(Door::Admin, Method::GET, "/v1/tokens", false);
    check(Door::Http, Method::POST, login::PATH, true);
    check(Door::Http, Method::POST, "/v1/chat/completions", false);
    check(Door::Http, Method::POST, "/api/v1/webhooks", true);
    check(Door::Http, Method::DELETE, "/api/v1/webhooks/7", true);
    check(Door::Service("bul"), Method::POST, "/webhooks", true);
    check(Door::Service("bul"), Method::GET, "/webhooks", false);
    check(Door::Service("bul"), Method::POST, "/webhooksy", false);
}

#[test]
fn callers_are_told_apart_by_their_tokens_and_else_by_where_they_are() {
    let identity = |with_tokens: bool, token: &'static str| {
        let headers = headers(&[("x-api-key", token)]);
        let asked = Asked {
            verb: Verb::Read,
            headers: &headers,
            address: HERE,
        };
        let caller = access(with_tokens).caller(Door::Http, asked);
        caller.expect("let in").identity.to_string()
    };
    assert_eq!(identity(true, "reader"), "token reader");
    assert!(identity(true, ALPHA).starts_with("token file:"));
    assert_eq!(identity(false, "reader"), "address 127.0.0.1");
}

#[test]
fn what_goes_on_after_a_request_is_held_to_what_its_proof_allows_then() {
    let token = |token: &str| Proof::Token(tokens::digest(token));
    let check = |proof: &Proof, service: &str, expected: Result<(), &str>| {
        let found = access(true).check_again(proof, service, Verb::Write);
        let found = found.map_err(|problem| problem.code());
        assert_eq!(found, expected, "{proof:?} {service}");
    };
    check(&token(ALPHA), "alpha", Ok(()));
    check(&token("both"), "alpha", Ok(()));
    check(&token("both"), "default", Err("read_only"));
    check(&token("old"), "alpha", Err("token_expired"));
    check(&token("revoked"), "alpha", Err("token_unknown"));
    check(&token("unsure"), "alpha", Err("token_unsure"));
    let gone = Err("token_unknown");
    check(&Proof::User("ana".to_owned(), String::new()), "alpha", gone);
    check(
        &Proof::Signer("robot".to_owned(), String::new()),
        "alpha",
        gone,
    );
    check(&Proof::Unending, "alpha", Ok(()));
    let open = access(false).check_again(&token("revoked"), "alpha", Verb::Write);
    assert!(open.is_ok(), "nobody has to prove anything");

    let headers = headers(&[("x-api-key", "reader")]);
    let asked = Asked {
        verb: Verb::Read,
        headers: &headers,
        address: HERE,
    };
    let caller = access(true).caller(Door::Http, asked);
    assert_eq!(caller.expect("let in").proof, token("reader"));
}

#[test]
fn a_refusal_for_want_of_a_token_says_which_scheme_to_use() {
    let headers = HeaderMap::new();
    let asked = Asked {
        verb: Verb::Read,
        headers: &headers,
        address: HERE,
    };
    let problem = access(true)
        .caller(Door::Http, asked)
        .expect_err("no token");
    let response = problem.into_response();
    assert_eq!(response.status(), StatusCode::UNAUTHORIZED);
    assert!(response.headers().contains_key(header::WWW_AUTHENTICATE));
}
