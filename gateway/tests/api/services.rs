//! Tests that whatever a profile describes is served, validated and documented on the service's listener.

use reqwest::Method;
use serde_json::{Value, json};

use crate::fixture::{
    Fixture, failure, in_the_end, json, once_it_keeps_entries, remembered, send,
    settings_with_services,
};

/// A seventh service, as an operator would write it.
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
    let ask = |season: &str, about: &str| {
        let path = format!("/haiku/{season}");
        let request = fixture.service("haiku", Method::POST, &path);
        json(request.json(&json!({"about": about})))
    };
    let (status, first) = ask("winter", "a crow").await;
    assert_eq!(
        (status, &first["cache_hit"]),
        (201, &json!(false)),
        "{first}"
    );
    assert_eq!(
        first["lines"], 3,
        "a default is filled in and keeps its type"
    );

    let again = remembered(|| ask("winter", "a crow")).await;
    assert_eq!(again["haiku"], first["haiku"]);
    assert!(
        again["warnings"][0].is_string(),
        "its profile omits them: {again}"
    );

    // Another request reuses what the service's prompts begin with.
    let other = |turn: usize| ask("summer", &format!("a pond {turn}"));
    let reused = |answer: &Value| answer["reused"].as_u64();
    let other = in_the_end(other, |it| reused(it).is_some_and(|tokens| tokens >= 16)).await;
    assert_eq!(other["cache_hit"], false, "it was written anew");

    // A body may repeat what the path says.
    let repeated = fixture.service("haiku", Method::POST, "/haiku/spring");
    let repeated = repeated.json(&json!({"about": "a lark", "season": "spring"}));
    assert_eq!(json(repeated).await.0, 201);
}

#[tokio::test]
async fn a_wrong_request_is_told_its_field_in_its_callers_language() {
    let fixture = fixture_with(SEVENTH).await;
    let ask = |language: &'static str, body: Value| {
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
        for (language, says) in [("en", english), ("es-MX", spanish)] {
            let (status, told) = ask(language, body.clone()).await;
            assert_eq!(
                (status, &told["code"], &told["param"]),
                (400, &json!(code), &json!(param))
            );
            let detail = told["detail"].as_str().unwrap_or_default();
            assert!(detail.contains(says), "{detail}");
        }
    }
}

#[tokio::test]
async fn every_door_says_what_went_wrong_in_its_callers_language() {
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
        let (status, told) = json(lost.header("accept-language", language)).await;
        assert_eq!((status, &told["code"]), (404, &json!("route_unknown")));
        let detail = told["detail"].as_str().unwrap_or_default();
        assert!(detail.starts_with(no_route), "{told}");
        // OpenAI's shape says the same.
        let body = json!({"model": "none", "messages": [{"role": "user", "content": "x"}]});
        let chat = fixture
            .http(Method::POST, "/v1/chat/completions")
            .json(&body);
        let (status, told) = json(chat.header("accept-language", language)).await;
        assert_eq!(
            (status, &told["error"]["code"]),
            (404, &json!("model_not_found"))
        );
        let message = told["error"]["message"].as_str().unwrap_or_default();
        assert!(message.starts_with(no_model), "{told}");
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
        let waits = document.pointer("/components/parameters/RequestTimeout/name");
        assert_eq!(waits, Some(&json!("x-request-timeout")), "{service}");
        let paths = document["paths"].as_object().expect("paths");
        for (path, item) in paths {
            for (method, operation) in item.as_object().expect("methods") {
                let method: Method = method.to_uppercase().parse().expect("a method");
                let ask = || fixture.service(&service, method.clone(), &filled(path));
                let answer = once_it_keeps_entries(ask).await;
                let status = answer.status().as_u16();
                let body = answer.text().await.expect("a body");
                let place = format!("{service}: {method} {path}: {status} {body}");
                assert!(!body.contains("route_unknown"), "{place}");
                assert_ne!(status, 405, "{place}");
                assert!(status < 500 || status == 501, "{place}");
                let responses = &operation["responses"];
                assert!(responses.get(status.to_string()).is_some(), "{place}");
                assert!(
                    operation["summary"]
                        .as_str()
                        .is_some_and(|told| !told.is_empty())
                );
            }
        }
        for page in ["/", "/health", "/docs/"] {
            let ask = || fixture.service(&service, Method::GET, page);
            let answer = once_it_keeps_entries(ask).await;
            assert_eq!(answer.status(), 200, "{service}{page}");
        }
    }
}

#[tokio::test]
async fn a_profile_that_cannot_be_is_refused_with_its_place() {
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
    for (good, bad, says) in rows {
        let profile = SEVENTH.replace(good, bad);
        assert_ne!(profile, SEVENTH, "{good}");
        std::fs::write(folder.path().join("seventh.yaml"), profile).expect("written");
        let settings = settings_with_services(Some(folder.path()));
        let Err(error) = Fixture::try_open(settings, Vec::new()).await else {
            panic!("{bad} was taken");
        };
        let told = error.to_string();
        assert!(
            told.contains("seventh.yaml:8: ") && told.contains(says),
            "{told}"
        );
        assert_eq!(error.code(), "gateway.profile");
    }
}

#[tokio::test]
async fn a_service_is_asked_at_its_own_door_only() {
    let fixture = fixture_with(SEVENTH).await;
    let request = fixture.service("haiku", Method::POST, "/haiku/spring");
    let request = request.header("x-ultrakv-service", "default");
    let refused = failure(request.json(&json!({"about": "x"}))).await;
    assert_eq!(refused, (403, "service_mismatch".to_owned()));
}

/// The events of an answer, by name, but for comments.
async fn events(request: reqwest::RequestBuilder) -> Vec<(String, Value)> {
    let answer = send(request).await;
    assert_eq!(answer.status(), 200);
    assert_eq!(answer.headers()["content-type"], "text/event-stream");
    let told = answer.text().await.expect("a whole stream");
    let events = told.split("\n\n").filter_map(|event| {
        let line = |name: &str| event.lines().find_map(|line| line.strip_prefix(name));
        let data = serde_json::from_str(line("data: ")?).expect("JSON");
        Some((line("event: ")?.to_owned(), data))
    });
    events.collect()
}

/// The text of all pieces, and the answer that ends them.
fn joined(events: &[(String, Value)]) -> (String, &Value) {
    let ((name, answer), pieces) = events.split_last().expect("events");
    assert_eq!(name, "done", "{answer}");
    let text = pieces.iter().map(|(name, piece)| {
        assert_eq!(name, "token", "{piece}");
        piece["text"].as_str().expect("text")
    });
    (text.collect(), answer)
}

#[tokio::test(flavor = "multi_thread")]
async fn whoever_asks_for_events_reads_the_answer_while_it_is_written() {
    let fixture = fixture_with(SEVENTH).await;
    let ask = |about: &str| {
        let request = fixture.service("haiku", Method::POST, "/haiku/autumn");
        request.json(&json!({"about": about, "lines": 9}))
    };
    let in_events = |about: &str| ask(about).header("accept", "text/event-stream");
    let told = events(in_events("a leaf")).await;
    let (text, answer) = joined(&told);
    assert_eq!(
        (&answer["haiku"], &answer["lines"]),
        (&json!(text), &json!(9))
    );
    let (status, whole) = json(ask("a leaf")).await;
    assert_eq!(
        (status, &whole["haiku"]),
        (201, &answer["haiku"]),
        "{whole}"
    );
    let too_long = "a".repeat(41);
    let refused = failure(in_events(&too_long)).await;
    assert_eq!(refused, (400, "field_invalid".to_owned()));
}

#[tokio::test(flavor = "multi_thread")]
async fn an_answer_in_events_is_kept_as_any_other_and_never_passed_on_in_pieces() {
    let fixture = Fixture::open(settings_with_services(None)).await;
    let wanted =
        json!({"content_type": "email", "topic": "Streams", "length": "short", "stream": true});
    let post = |service: &str, path: &str, body: &Value| {
        fixture.service(service, Method::POST, path).json(body)
    };
    let told = events(post("gamma_app", "/api/v1/content/generate", &wanted)).await;
    let (text, answer) = joined(&told);
    assert_eq!(answer["content"]["text"], json!(text));
    let id = answer["content_id"].as_str().expect("an id");
    let path = format!("/api/v1/content/suggestions/{id}");
    let kept = once_it_keeps_entries(|| fixture.service("gamma_app", Method::GET, &path)).await;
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
