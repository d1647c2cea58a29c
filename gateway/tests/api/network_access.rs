//! Tests of address filters, proxies and browser origins, and of the audit records of rejected requests.

use std::fs;

use reqwest::Method;
use serde_json::Value;

use crate::fixture::{
    Fixture, failure, send, settings, settings_with_services, wait_for_audit_log,
};

const ORIGIN: &str = "https://tools.example.com";

#[tokio::test]
async fn listener_refuses_denied_addresses_and_trusts_only_its_proxies() {
    let mut settings = settings();
    settings.http.trusted_proxies = vec!["127.0.0.0/8".parse().expect("a network")];
    settings.http.deny = vec!["198.51.100.0/24".parse().expect("a network")];
    settings.admin.deny = vec!["198.51.100.0/24".parse().expect("a network")];
    let fixture = Fixture::open(settings).await;
    let from = |address: &str| {
        let request = fixture.http(Method::GET, "/health");
        request.header("x-forwarded-for", address)
    };
    assert_eq!(send(from("203.0.113.7")).await.status(), 200);
    let refused = (403, "address_refused".to_owned());
    assert_eq!(failure(from("198.51.100.7")).await, refused);
    assert_eq!(failure(from("203.0.113.7, 198.51.100.7")).await, refused);
    let admin = fixture.admin(Method::GET, "/livez");
    let admin = send(admin.header("x-forwarded-for", "198.51.100.7")).await;
    assert_eq!(admin.status(), 200, "no proxy is trusted there");
}

#[tokio::test]
async fn pages_of_named_origins_may_call_and_no_others() {
    let mut settings = settings();
    settings.http.cors_origins = vec![ORIGIN.to_owned()];
    let fixture = Fixture::open(settings).await;
    let cors_request = |method: Method, origin: &str| {
        let request = fixture.http(method, "/v1/models").header("origin", origin);
        request.header("access-control-request-method", "POST")
    };
    let allowed = |response: &reqwest::Response| {
        let header = response.headers().get("access-control-allow-origin");
        header.map(|origin| origin.as_bytes().to_owned())
    };
    for method in [Method::OPTIONS, Method::GET] {
        let response = send(cors_request(method.clone(), ORIGIN)).await;
        assert_eq!(response.status(), 200, "{method}");
        assert_eq!(
            allowed(&response).as_deref(),
            Some(ORIGIN.as_bytes()),
            "{method}"
        );
        let response = send(cors_request(method, "https://evil.example")).await;
        assert_eq!(allowed(&response), None);
    }
}

#[tokio::test]
async fn refusals_and_changes_are_audited_without_secrets() {
    let folder = tempfile::tempdir().expect("a folder");
    let (tokens, log) = (
        folder.path().join("tokens"),
        folder.path().join("audit.log"),
    );
    fs::write(&tokens, "admin admin-token-0123456789\n").expect("written");
    let mut settings = settings();
    settings.auth.token_file = Some(tokens);
    settings.audit.file = Some(log.clone());
    let fixture = Fixture::open(settings).await;
    let wrong = fixture.http(Method::GET, "/v1/models?secret=query");
    send(wrong.bearer_auth("a-wrong-token-0123456789")).await;
    let made = fixture.admin(Method::POST, "/v1/tokens");
    let made = made.bearer_auth("admin-token-0123456789");
    let sent = serde_json::json!({"name": "ci", "scopes": ["left:read"]});
    assert_eq!(send(made.json(&sent)).await.status(), 201);
    let listing = fixture.admin(Method::GET, "/v1/tokens");
    assert_eq!(
        send(listing.bearer_auth("admin-token-0123456789"))
            .await
            .status(),
        200
    );
    assert!(fixture.close().await, "nothing was cut off");

    let written = wait_for_audit_log(&log, 2).await;
    for secret in ["0123456789", "secret", "ukv_"] {
        assert!(!written.contains(secret), "{secret} in {written}");
    }
    let lines: Vec<Value> = written
        .lines()
        .map(|line| serde_json::from_str(line).expect("a JSON object a line"))
        .collect();
    assert_eq!(lines.len(), 2, "{written}");
    assert_eq!(lines[0]["outcome"], "refused");
    assert_eq!(lines[0]["code"], "token_unknown");
    assert_eq!(lines[0]["route"], "/v1/models");
    assert_eq!(lines[0]["from"], "127.0.0.1");
    assert_eq!(lines[1]["outcome"], "allowed");
    assert_eq!(lines[1]["route"], "/v1/tokens");
    assert_eq!(lines[1]["service"], "admin");
    assert!(
        lines[1]["who"]
            .as_str()
            .is_some_and(|who| who.starts_with("token file:"))
    );
}

/// The profile of a service that only one office's addresses may reach.
const OFFICE: &str = r#"
name: office
title: {en: Office, es: Oficina}
summary: {en: For one office., es: Para una oficina.}
settings: {port: 8123, allow: [203.0.113.0/24], deny: 203.0.113.66}
routes:
  - route: GET /word
    summary: {en: The word., es: La palabra.}
    action: reply
    with: {data: open}
    answer: {word: "{{ result.data }}"}
"#;

#[tokio::test]
async fn service_address_filter_applies_on_every_path_to_it() {
    let folder = tempfile::tempdir().expect("a folder");
    fs::write(folder.path().join("office.yaml"), OFFICE).expect("written");
    let mut settings = settings_with_services(Some(folder.path()));
    settings.http.trusted_proxies = vec!["127.0.0.0/8".parse().expect("a network")];
    let fixture = Fixture::open(settings).await;
    let from = |request: reqwest::RequestBuilder, address: &str| {
        send(request.header("x-forwarded-for", address))
    };
    let route = serde_json::json!({"target_system": "office", "endpoint": "/word"});
    for (address, status) in [
        ("203.0.113.7", 200),
        ("203.0.113.66", 403),
        ("198.51.100.7", 403),
    ] {
        for path in ["/word", "/", "/api/v1/none"] {
            let response = from(fixture.service("office", Method::GET, path), address).await;
            let expected = if status == 200 && path.ends_with("none") {
                404
            } else {
                status
            };
            assert_eq!(response.status(), expected, "{path} from {address}");
        }
        let models = fixture.http(Method::GET, "/v1/models");
        let response = from(models.header("x-ultrakv-service", "office"), address).await;
        assert_eq!(response.status(), status, "the main door from {address}");
        let models = fixture.http(Method::GET, "/v1/models");
        assert_eq!(from(models, address).await.status(), 200, "another service");

        // Another service forwards the request.
        let request = fixture.service("integration_system", Method::POST, "/api/v1/gateway/route");
        let passed = from(request.json(&route), address).await;
        let passed: Value = passed.json().await.expect("JSON");
        assert_eq!(passed["status_code"], status, "{passed}");
    }
}
