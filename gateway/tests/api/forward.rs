//! Tests of profile routes that proxy an external service: the forwarded request, the caller's response, and remote systems.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::Json;
use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Response};
use reqwest::Method;
use serde_json::{Value, json};
use ultrakv_config::TargetSettings;

use crate::fixture::{Fixture, failure, json, send, settings_with_services, wait_for_audit_log};

const PROFILE: &str = r#"
name: catalogue
title: {en: Catalogue, es: Catálogo}
summary: {en: A service of somebody else., es: Un servicio de otros.}
settings: {port: 8123}
routes:
  - route: GET /items/{item}
    summary: {en: One item., es: Un artículo.}
    query: {page: {type: integer}}
    action: forward
    with: {target: shop, path: "/v2/{item}", fresh: 1h}
  - route: POST /items/{item}
    summary: {en: Changes one., es: Cambia uno.}
    body: {price: {type: integer, required: true}}
    action: forward
    with: {target: shop, path: "/v2/{item}"}
  - route: GET /nowhere
    summary: {en: Nothing., es: Nada.}
    action: forward
    with: {target: nobody, path: /}
"#;

/// A timeout that is long enough for the busiest machine.
const TIMEOUT: Duration = Duration::from_secs(120);
const TRACE: &str = "00-0af7651916cd43dd8448eb211c80319c-";

/// A mock server that echoes each request, with a running count.
async fn shop(State(calls): State<Arc<AtomicUsize>>, request: Request) -> Response {
    if request.uri().path() == "/v2/locked" {
        let cookie = [("set-cookie", "session=1")];
        let echo = Json(json!({"detail": "not for you"}));
        return (StatusCode::FORBIDDEN, cookie, echo).into_response();
    }
    let number = calls.fetch_add(1, Ordering::SeqCst) + 1;
    let (head, body) = request.into_parts();
    let body = axum::body::to_bytes(body, 1 << 16).await.expect("a body");
    let echo = |name: &str| {
        let value = head.headers.get(name);
        value.map(|value| value.to_str().expect("text").to_owned())
    };
    Json(json!({
        "number": number,
        "method": head.method.as_str(),
        "uri": head.uri.to_string(),
        "body": String::from_utf8_lossy(&body),
        "trace": echo("traceparent"),
        "id": echo("x-request-id"),
        "token": echo("authorization").or_else(|| echo("x-api-key")),
    }))
    .into_response()
}

async fn fixture() -> Fixture {
    fixture_with(None).await
}

/// A fixture with the mock shop as its target. Refusals are logged to `audit`.
async fn fixture_with(audit: Option<PathBuf>) -> Fixture {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await;
    let listener = listener.expect("a port");
    let url = format!("http://{}", listener.local_addr().expect("its address"));
    let router = Router::new().fallback(shop).with_state(Arc::default());
    tokio::spawn(async move { axum::serve(listener, router).await });
    let folder = tempfile::tempdir().expect("a folder");
    std::fs::write(folder.path().join("catalogue.yaml"), PROFILE).expect("written");
    let mut settings = settings_with_services(Some(folder.path()));
    settings.audit.file = audit;
    let shop = TargetSettings {
        url: Some(url.parse().expect("a URL")),
        system: true,
        ..TargetSettings::default()
    };
    let closed = TargetSettings {
        system: false,
        ..shop.clone()
    };
    settings.outbound.targets.insert("shop".to_owned(), shop);
    settings.outbound.targets.insert("vault".to_owned(), closed);
    Fixture::open(settings).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_route_may_be_another_service_behind_the_cache() {
    let fixture = fixture().await;
    let get = |path: &str| fixture.service("catalogue", Method::GET, path);
    let first = get("/items/a%20b%3Fc?page=2").header("x-api-key", "for-this-door-only");
    let first = first.header("traceparent", format!("{TRACE}b7ad6b7169203331-01"));
    let (_, first) = json(first.header("x-request-id", "r-1")).await;
    assert_eq!(first["uri"], "/v2/a%20b%3Fc?page=2");
    let trace = first["trace"].as_str().expect("a trace");
    assert!(trace.starts_with(TRACE), "{trace}");
    assert_eq!(first["id"], "r-1");
    assert_eq!(first["token"], Value::Null);

    // On a busy machine a lookup can time out as a miss, and the shop is called again.
    let mut seen = vec![first["number"].clone()];
    let cached = async {
        loop {
            let again = send(get("/items/a%20b%3Fc?page=2")).await;
            let is_hit = again.headers()["cache-status"] == "ultrakv; hit";
            let again: Value = again.json().await.expect("JSON");
            if is_hit {
                return again["number"].clone();
            }
            seen.push(again["number"].clone());
        }
    };
    let cached = tokio::time::timeout(TIMEOUT, cached).await;
    let cached = cached.expect("an answer from the cache");
    assert!(seen.contains(&cached), "{cached} is not among {seen:?}");

    let change = fixture.service("catalogue", Method::POST, "/items/x");
    let (_, changed) = json(change.json(&json!({"price": 5}))).await;
    assert_eq!(
        (&changed["uri"], &changed["body"]),
        (&json!("/v2/x"), &json!("{\"price\":5}"))
    );

    let secret = failure(get("/items/x%2Fsecret")).await;
    assert_eq!(secret, (400, "field_invalid".to_owned()));
    let unknown_target = failure(get("/nowhere")).await;
    assert_eq!(unknown_target, (404, "target_unknown".to_owned()));
}

#[tokio::test(flavor = "multi_thread")]
async fn upstream_refusal_is_not_audited_as_ours() {
    let folder = tempfile::tempdir().expect("a folder");
    let log = folder.path().join("audit.log");
    let fixture = fixture_with(Some(log.clone())).await;
    let request = || fixture.service("catalogue", Method::GET, "/items/locked");
    let theirs = send(request()).await;
    assert_eq!(theirs.status(), 403);
    assert!(!theirs.headers().contains_key("set-cookie"));
    let ours = failure(request().header("x-ultrakv-service", "default")).await;
    assert_eq!(ours, (403, "service_mismatch".to_owned()));
    assert!(fixture.close().await, "nothing was cut off");

    let written = wait_for_audit_log(&log, 1).await;
    assert_eq!(written.lines().count(), 1, "{written}");
    assert!(written.contains("service_mismatch"), "{written}");
}

#[tokio::test]
async fn profile_that_forwards_tokens_fails_startup() {
    let folder = tempfile::tempdir().expect("a folder");
    let profile = PROFILE.replace("fresh: 1h", "headers: [accept, Authorization]");
    std::fs::write(folder.path().join("catalogue.yaml"), profile).expect("written");
    let settings = settings_with_services(Some(folder.path()));
    let Err(error) = Fixture::try_open(settings, Vec::new()).await else {
        panic!("it was taken");
    };
    let message = error.to_string();
    assert!(message.contains("catalogue.yaml:7: "), "{message}");
    assert!(
        message.contains("`Authorization` cannot be forwarded: like a token"),
        "{message}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn system_can_be_remote_if_its_target_allows_it() {
    let fixture = fixture().await;
    let route_to = |system: &str| {
        let request = fixture.service("integration_system", Method::POST, "/api/v1/gateway/route");
        let body = json!({"target_system": system, "endpoint": "/stock", "data": {"of": "x"}});
        json(request.json(&body))
    };
    let (status, response) = route_to("shop").await;
    assert_eq!(
        (status, &response["status_code"]),
        (200, &json!(200)),
        "{response}"
    );
    assert_eq!(response["response"]["uri"], "/stock?of=x");
    let (status, refused) = route_to("vault").await;
    assert_eq!((status, &refused["code"]), (404, &json!("system_unknown")));
    let request = fixture.service("integration_system", Method::POST, "/api/v1/gateway/route");
    let part = json!({"target_system": "shop", "endpoint": "/stock/x", "method": "PATCH", "data": {"price": 5}});
    let (_, response) = json(request.json(&part)).await;
    let response = &response["response"];
    assert_eq!(
        (&response["method"], &response["body"]),
        (&json!("PATCH"), &json!("{\"price\":5}"))
    );
}
