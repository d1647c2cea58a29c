//! Tests that whatever a profile describes is served, validated and documented on the service's listener.

use reqwest::Method;
use serde_json::{Value, json};

use crate::fixture::{
    Fixture, failure, json, retry_until, retry_until_cached, retry_while_unavailable, send,
    settings_with_services,
};

/// The YAML profile of a custom service beside the six built-in ones, as an operator would write it.
const SEVENTH: &str = r#"
name: haiku
title: {en: Haiku, es: Haiku}
summary: {en: Writes haiku., es: Escribe haikus.}
settings: {port: 8123, response_ttl: 10m}
system: You write haiku, and nothing else. Three lines, a season in one of them, no rhyme.
routes:
  - route: POST /haiku/{season}
    summary: {en: Writes one., es: Escribe uno.}
    body:
      about: {required: true, maxLength: 40}
      lines: {type: integer, minimum: 1, maximum: 9, default: 3}
    action: generate
    status: 201
    with:
      prompt: "{{ request.season }}: {{ request.about }}"
      max_length: "{{ request.lines }}"
      temperature: 0
    answer:
      haiku: "{{ result.text }}"
      lines: "{{ request.lines }}"
      cache_hit: "{{ result.cache_hit }}"
      reused: "{{ result.reused_tokens }}"
"#;

async fn fixture_with(profile: &str) -> Fixture {
    let folder = tempfile::tempdir().expect("a folder");
    std::fs::write(folder.path().join("seventh.yaml"), profile).expect("written");
    Fixture::open(settings_with_services(Some(folder.path()))).await
}

#[tokio::test]
async fn a_seventh_service_is_a_seventh_file() {
    let fixture = fixture_with(SEVENTH).await;
    assert!(fixture.services().contains(&"haiku".to_owned()));
    let call = |season: &str, about: &str| {
        let path = format!("/haiku/{season}");
        let request = fixture.service("haiku", Method::POST, &path);
        json(request.json(&json!({"about": about})))
    };
    let (status, first) = call("winter", "a crow").await;
    assert_eq!(
        (status, &first["cache_hit"]),
        (201, &json!(false)),
        "{first}"
    );
    assert_eq!(
        first["lines"], 3,
        "a default is filled in and keeps its type"
    );

    let again = retry_until_cached(|| call("winter", "a crow")).await;
    assert_eq!(again["haiku"], first["haiku"]);
    assert!(
        again["warnings"][0].is_string(),
        "its profile omits them: {again}"
    );

    // Another request reuses the prefix that the service's prompts share.
    let other = |attempt: usize| call("summer", &format!("a pond {attempt}"));
    let reused = |response: &Value| response["reused"].as_u64();
    let other = retry_until(other, |it| reused(it).is_some_and(|tokens| tokens >= 16)).await;
    assert_eq!(other["cache_hit"], false, "it was written anew");

    // A body may repeat a path parameter.
    let repeated = fixture.service("haiku", Method::POST, "/haiku/spring");
    let repeated = repeated.json(&json!({"about": "a lark", "season": "spring"}));
    assert_eq!(json(repeated).await.0, 201);
}

#[tokio::test]
async fn invalid_request_error_names_the_field_in_the_callers_language() {
    let fixture = fixture_with(SEVENTH).await;
    let call = |language: &'static str, body: Value| {
        let request = fixture.service("haiku", Method::POST, "/haiku/spring");
        json(request.header("accept-language", language).json(&body))
    };
    let rows = [
        (
            json!({}),
            "field_missing",
            "about",
            "is required",
            "es obligatorio",
        ),
        (
            json!({"about": 7}),
            "field_invalid",
            "about",
            "must be a text",
            "debe ser un texto",
        ),
        (
            json!({"about": "x".repeat(41)}),
            "field_invalid",
            "about",
            "at most 40",
            "como máximo 40",
        ),
        (
            json!({"about": "x", "lines": 10}),
            "field_invalid",
            "lines",
            "at most 9",
            "como máximo 9",
        ),
        (
            json!({"about": "x", "lins": 1}),
            "field_unknown",
            "lins",
            "is not a field",
            "no es un campo",
        ),
        (
            json!({"about": "x", "season": "summer"}),
            "field_invalid",
            "season",
            "does not match the value in the path",
            "no es lo que dice la ruta",
        ),
    ];
    for (body, code, param, english, spanish) in rows {
        for (language, expected) in [("en", english), ("es-MX", spanish)] {
            let (status, reply) = call(language, body.clone()).await;
            assert_eq!(
                (status, &reply["code"], &reply["param"]),
                (400, &json!(code), &json!(param))
            );
            let detail = reply["detail"].as_str().unwrap_or_default();
            assert!(detail.contains(expected), "{detail}");
        }
    }
}

#[tokio::test]
async fn every_api_reports_errors_in_the_callers_language() {
    let fixture = fixture_with(SEVENTH).await;
    let rows = [
        (
            "en",
            "there is no such route",
            "the model is not served here",
        ),
        ("es", "no existe esa ruta", "aquí no se sirve ese modelo"),
    ];
    for (language, no_route, no_model) in rows {
        let lost = fixture.http(Method::GET, "/nothing/of/this/name");
        let (status, reply) = json(lost.header("accept-language", language)).await;
        assert_eq!((status, &reply["code"]), (404, &json!("route_unknown")));
        let detail = reply["detail"].as_str().unwrap_or_default();
        assert!(detail.starts_with(no_route), "{reply}");
        // Errors in the `OpenAI` format are translated too.
        let body = json!({"model": "none", "messages": [{"role": "user", "content": "x"}]});
        let chat = fixture
            .http(Method::POST, "/v1/chat/completions")
            .json(&body);
        let (status, reply) = json(chat.header("accept-language", language)).await;
        assert_eq!(
            (status, &reply["error"]["code"]),
            (404, &json!("model_not_found"))
        );
        let message = reply["error"]["message"].as_str().unwrap_or_default();
        assert!(message.starts_with(no_model), "{reply}");
    }
}

/// A path with its parameters filled in.
fn filled(path: &str) -> String {
    let parts = path.split('/').map(|part| match part.strip_prefix('{') {
        Some(_) => "nothing-like-it",
        None => part,
    });
    parts.collect::<Vec<_>>().join("/")
}

#[tokio::test]
async fn every_documented_route_of_every_service_is_served() {
    let fixture = fixture_with(SEVENTH).await;
    for service in fixture.services() {
        let (status, document) =
            json(fixture.service(&service, Method::GET, "/openapi.json")).await;
        assert_eq!(status, 200);
        let timeout_header = document.pointer("/components/parameters/RequestTimeout/name");
        assert_eq!(
            timeout_header,
            Some(&json!("x-request-timeout")),
            "{service}"
        );
        let paths = document["paths"].as_object().expect("paths");
        for (path, item) in paths {
            for (method, operation) in item.as_object().expect("methods") {
                let method: Method = method.to_uppercase().parse().expect("a method");
                let call = || fixture.service(&service, method.clone(), &filled(path));
                let response = retry_while_unavailable(call).await;
                let status = response.status().as_u16();
                let body = response.text().await.expect("a body");
                let context = format!("{service}: {method} {path}: {status} {body}");
                assert!(!body.contains("route_unknown"), "{context}");
                assert_ne!(status, 405, "{context}");
                assert!(status < 500 || status == 501, "{context}");
                let responses = &operation["responses"];
                assert!(responses.get(status.to_string()).is_some(), "{context}");
                assert!(
                    operation["summary"]
                        .as_str()
                        .is_some_and(|summary| !summary.is_empty())
                );
            }
        }
        for page in ["/", "/health", "/docs/"] {
            let call = || fixture.service(&service, Method::GET, page);
            let response = retry_while_unavailable(call).await;
            assert_eq!(response.status(), 200, "{service}{page}");
        }
    }
}

#[tokio::test]
async fn invalid_profile_is_refused_with_its_location() {
    let folder = tempfile::tempdir().expect("a folder");
    let rows = [
        (
            "action: generate",
            "action: genrate",
            "did you mean `generate`?",
        ),
        ("request.season }}", "request.saeson }}", "request.saeson"),
        ("result.text }}", "result.txt }}", "result.txt"),
        (
            "      temperature: 0",
            "      temprature: 0",
            "did you mean `temperature`?",
        ),
        (
            "POST /haiku/{season}",
            "POST /docs/{season}",
            "/docs/{season} conflicts with another path",
        ),
    ];
    for (good, bad, expected) in rows {
        let profile = SEVENTH.replace(good, bad);
        assert_ne!(profile, SEVENTH, "{good}");
        std::fs::write(folder.path().join("seventh.yaml"), profile).expect("written");
        let settings = settings_with_services(Some(folder.path()));
        let Err(error) = Fixture::try_open(settings, Vec::new()).await else {
            panic!("{bad} was taken");
        };
        let message = error.to_string();
        assert!(
            message.contains("seventh.yaml:8: ") && message.contains(expected),
            "{message}"
        );
        assert_eq!(error.code(), "gateway.profile");
    }
}

#[tokio::test]
async fn service_is_served_only_on_its_own_listener() {
    let fixture = fixture_with(SEVENTH).await;
    let request = fixture.service("haiku", Method::POST, "/haiku/spring");
    let request = request.header("x-ultrakv-service", "default");
    let refused = failure(request.json(&json!({"about": "x"}))).await;
    assert_eq!(refused, (403, "service_mismatch".to_owned()));
}

/// Returns the events of a streamed response with their names, without comments.
async fn events(request: reqwest::RequestBuilder) -> Vec<(String, Value)> {
    let response = send(request).await;
    assert_eq!(response.status(), 200);
    assert_eq!(response.headers()["content-type"], "text/event-stream");
    let stream = response.text().await.expect("a whole stream");
    let events = stream.split("\n\n").filter_map(|event| {
        let line = |name: &str| event.lines().find_map(|line| line.strip_prefix(name));
        let data = serde_json::from_str(line("data: ")?).expect("JSON");
        Some((line("event: ")?.to_owned(), data))
    });
    events.collect()
}

/// Returns the joined text of all token events, and the final response.
fn joined(events: &[(String, Value)]) -> (String, &Value) {
    let ((name, response), pieces) = events.split_last().expect("events");
    assert_eq!(name, "done", "{response}");
    let text = pieces.iter().map(|(name, piece)| {
        assert_eq!(name, "token", "{piece}");
        piece["text"].as_str().expect("text")
    });
    (text.collect(), response)
}

#[tokio::test(flavor = "multi_thread")]
async fn event_stream_delivers_the_response_while_it_is_generated() {
    let fixture = fixture_with(SEVENTH).await;
    let call = |about: &str| {
        let request = fixture.service("haiku", Method::POST, "/haiku/autumn");
        request.json(&json!({"about": about, "lines": 9}))
    };
    let in_events = |about: &str| call(about).header("accept", "text/event-stream");
    let streamed = events(in_events("a leaf")).await;
    let (text, response) = joined(&streamed);
    assert_eq!(
        (&response["haiku"], &response["lines"]),
        (&json!(text), &json!(9))
    );
    let (status, whole) = json(call("a leaf")).await;
    assert_eq!(
        (status, &whole["haiku"]),
        (201, &response["haiku"]),
        "{whole}"
    );
    let too_long = "a".repeat(41);
    let refused = failure(in_events(&too_long)).await;
    assert_eq!(refused, (400, "field_invalid".to_owned()));
}

#[tokio::test(flavor = "multi_thread")]
async fn streamed_response_is_stored_like_any_other_and_never_forwarded_as_a_stream() {
    let fixture = Fixture::open(settings_with_services(None)).await;
    let wanted =
        json!({"content_type": "email", "topic": "Streams", "length": "short", "stream": true});
    let post = |service: &str, path: &str, body: &Value| {
        fixture.service(service, Method::POST, path).json(body)
    };
    let streamed = events(post("gamma_app", "/api/v1/content/generate", &wanted)).await;
    let (text, response) = joined(&streamed);
    assert_eq!(response["content"]["text"], json!(text));
    let id = response["content_id"].as_str().expect("an id");
    let path = format!("/api/v1/content/suggestions/{id}");
    let kept = retry_while_unavailable(|| fixture.service("gamma_app", Method::GET, &path)).await;
    assert_eq!(kept.status(), 200);

    let passed = json!({
        "target_system": "gamma_app", "endpoint": "/api/v1/content/generate", "method": "POST", "data": wanted,
    });
    let request = post("integration_system", "/api/v1/gateway/route", &passed);
    let (status, passed) = json(request.header("accept", "text/event-stream")).await;
    assert_eq!(
        (status, &passed["status_code"]),
        (200, &json!(200)),
        "{passed}"
    );
    let text = &passed["response"]["content"]["text"];
    assert!(text.is_string(), "{passed}");
}
