//! Tests of the built-in business services and their documented response shapes.

use std::time::Duration;

use reqwest::{Method, RequestBuilder};
use serde_json::{Value, json};

use crate::fixture::{
    Fixture, json, retry_until, retry_until_cached, send, settings_with_services,
};

async fn fixture() -> Fixture {
    Fixture::open(settings_with_services(None)).await
}

/// Sends a request, retrying on 503: on an overloaded machine the node can briefly lose its tenure and refuse entry operations.
async fn send_retrying(request: impl Fn() -> RequestBuilder) -> (u16, Value) {
    for _ in 0..600 {
        let (status, response) = json(request()).await;
        if status != 503 {
            return (status, response);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    panic!("the node never kept entries");
}

async fn post(fixture: &Fixture, service: &str, path: &str, body: Value) -> (u16, Value) {
    send_retrying(|| fixture.service(service, Method::POST, path).json(&body)).await
}

async fn get(fixture: &Fixture, service: &str, path: &str) -> (u16, Value) {
    send_retrying(|| fixture.service(service, Method::GET, path)).await
}

#[track_caller]
fn has(response: &Value, fields: &[&str]) {
    for field in fields {
        assert!(response.get(field).is_some(), "no {field} in {response}");
    }
}

#[tokio::test]
async fn detector_responds_in_its_envelope_and_caches() {
    let fixture = fixture().await;
    let service = "content_redundancy";
    let text = "Más vale tarde que nunca. Más vale tarde que nunca.";
    let (status, first) = post(&fixture, service, "/analyze", json!({"content": text})).await;
    assert_eq!((status, &first["success"]), (200, &json!(true)), "{first}");
    has(&first, &["data", "error", "timestamp"]);
    let data = &first["data"];
    has(
        data,
        &[
            "content_hash",
            "word_count",
            "character_count",
            "analysis_time",
        ],
    );
    assert_eq!(
        (&data["unique_words"], &data["redundancy_score"]),
        (&json!(5), &json!(0.375))
    );
    assert_eq!(data["cache_hit"], false);
    // The `/api/v1` paths reach the same service, with the same cache.
    let again = retry_until_cached(|| {
        post(
            &fixture,
            service,
            "/api/v1/analyze",
            json!({"content": text}),
        )
    })
    .await;
    assert_eq!(again["data"]["content_hash"], data["content_hash"]);

    let both = json!({"text1": text, "text2": text});
    let (_, similar) = post(&fixture, service, "/similarity", both).await;
    assert_eq!(similar["data"]["similarity_score"], 1.0, "{similar}");
    let quality = fixture.service(service, Method::POST, "/quality");
    let quality = quality.header("accept-language", "es");
    let (_, quality) = json(quality.json(&json!({"content": text}))).await;
    let suggestions = quality["data"]["suggestions"].as_array().expect("a list");
    assert!(
        suggestions
            .iter()
            .any(|it| it.as_str().is_some_and(|it| it.contains("muy corto")))
    );
    let (status, short) = post(&fixture, service, "/analyze", json!({"content": "corto"})).await;
    assert_eq!((status, &short["code"]), (400, &json!("text_too_short")));
}

#[tokio::test]
async fn the_schema_has_the_minimum_length_that_an_analysis_demands() {
    let fixture = fixture().await;
    let (_, document) = get(&fixture, "content_redundancy", "/openapi.json").await;
    for (path, field, minimum) in [
        ("/analyze", "content", 10),
        ("/similarity", "text1", 10),
        ("/similarity", "text2", 10),
        ("/quality", "content", 10),
        ("/ai/language", "content", 10),
        ("/ai/comprehensive", "content", 10),
        ("/ai/plagiarism", "reference_texts/items", 10),
        ("/ai/summary", "content", 1),
    ] {
        let body = &document["paths"][format!("/api/v1{path}")]["post"]["requestBody"];
        let schema = &body["content"]["application/json"]["schema"];
        let declared = schema.pointer(&format!("/properties/{field}/minLength"));
        assert_eq!(declared, Some(&json!(minimum)), "{path} {field}");
    }
}

#[tokio::test]
async fn a_batch_does_its_jobs_and_is_found_again() {
    let fixture = fixture().await;
    let service = "content_redundancy";
    let good = json!({"operation": "analyze", "input": {"content": "a text that is long enough"}});
    let bad = json!({"operation": "quality", "input": {"content": "short"}});
    let jobs = json!({"jobs": [good, bad]});
    let (status, batch) = post(&fixture, service, "/batch/process", jobs).await;
    assert_eq!(status, 200, "{batch}");
    let data = &batch["data"];
    assert_eq!(
        (&data["completed"], &data["failed"]),
        (&json!(1), &json!(1)),
        "{batch}"
    );
    assert_eq!(data["results"][0]["result"]["word_count"], 6);
    assert_eq!(data["results"][1]["error"]["code"], "text_too_short");
    let id = data["batch_id"].as_str().expect("an id");
    let (status, found) = get(&fixture, service, &format!("/batch/{id}")).await;
    assert_eq!((status, &found), (200, &batch));
    let (status, _) = get(&fixture, service, "/batch/none").await;
    assert_eq!(status, 404);
    let texts = json!({"texts": ["the first of the texts", "the second of the texts"]});
    let (_, all) = post(&fixture, service, "/ai/batch", texts).await;
    assert_eq!(
        all["data"]["results"][1]["result"]["redundancy"]["word_count"], 5,
        "{all}"
    );
}

#[tokio::test]
async fn gamma_generates_caches_and_exports() {
    let fixture = fixture().await;
    let service = "gamma_app";
    let wanted = json!({"content_type": "blog_post", "topic": "Prefix caching", "length": "short"});
    let generate = "/api/v1/content/generate";
    let (status, first) = post(&fixture, service, generate, wanted.clone()).await;
    assert_eq!(status, 200, "{first}");
    has(
        &first,
        &[
            "success",
            "content_id",
            "content_type",
            "title",
            "content",
            "metadata",
        ],
    );
    has(
        &first,
        &[
            "generated_at",
            "processing_time",
            "quality_score",
            "suggestions",
        ],
    );
    assert_eq!(first["cache_hit"], false);
    let again = retry_until_cached(|| fixture.post_stale(service, generate, &wanted)).await;
    assert_ne!(again["content_id"], first["content_id"]);
    // The prefix that all prompts share is not computed again.
    let other = |attempt: usize| {
        let topic = format!("Holidays {attempt}");
        let other = json!({"content_type": "email", "topic": topic, "length": "short"});
        post(&fixture, service, generate, other)
    };
    let reused = |body: &Value| body["metadata"]["reused_tokens"].as_u64();
    retry_until(other, |it| reused(it).is_some_and(|tokens| tokens > 200)).await;

    let id = first["content_id"].as_str().expect("an id");
    let (status, response) = get(&fixture, service, &format!("/content/suggestions/{id}")).await;
    assert!(
        status == 200 && response["suggestions"].is_array(),
        "{response}"
    );
    assert_eq!(first["download_url"], first["export_urls"]["html"]);
    let as_pdf =
        json!({"content_type": "email", "topic": "Tea", "length": "short", "output_format": "pdf"});
    let (_, as_pdf) = post(&fixture, service, generate, as_pdf).await;
    assert!(
        as_pdf["download_url"]
            .as_str()
            .is_some_and(|url| url.ends_with("/pdf")),
        "{as_pdf}"
    );
    let file = first["export_urls"]["html"].as_str().expect("a path");
    let file = send(fixture.service(service, Method::GET, file)).await;
    assert_eq!(file.status(), 200);
    assert!(
        file.headers()["content-type"]
            .to_str()
            .is_ok_and(|it| it.starts_with("text/html"))
    );
    assert!(
        file.text()
            .await
            .expect("a page")
            .contains("Prefix caching")
    );
    let picture = format!("/content/file/{id}/png");
    let (status, response) = get(&fixture, service, &picture).await;
    assert_eq!((status, &response["code"]), (501, &json!("not_built")));
}

#[tokio::test]
async fn people_join_and_leave_a_session() {
    let fixture = fixture().await;
    let service = "gamma_app";
    let path = "/api/v1/collaboration/session";
    let post_to = |path: String| {
        let fixture = &fixture;
        async move { send_retrying(|| fixture.service(service, Method::POST, &path)).await }
    };
    let (status, session) =
        post_to(format!("{path}?project_id=p&session_name=s&user_id=ana")).await;
    assert_eq!(status, 200, "{session}");
    let session_path = format!("{path}/{}", session["id"].as_str().expect("an id"));
    let joins =
        ["bea", "carl", "bea"].map(|user| post_to(format!("{session_path}/join?user_id={user}")));
    for (status, response) in futures::future::join_all(joins).await {
        assert_eq!(status, 200, "{response}");
    }
    assert_eq!(
        post_to(format!("{session_path}/leave?user_id=ana")).await.0,
        200
    );
    let (_, response) = get(&fixture, service, &format!("{session_path}/participants")).await;
    let mut participants: Vec<&str> = response["participants"]
        .as_array()
        .expect("a list")
        .iter()
        .filter_map(Value::as_str)
        .collect();
    participants.sort_unstable();
    assert_eq!(
        participants,
        ["bea", "carl"],
        "nobody is lost when several join at once"
    );
}

#[tokio::test]
async fn integration_system_lists_other_systems_and_forwards_requests() {
    let fixture = fixture().await;
    let service = "integration_system";
    let gateway = |path: &str| format!("/api/v1/gateway{path}");
    let (_, systems) = get(&fixture, service, &gateway("/systems")).await;
    let gamma = &systems["systems"]["gamma_app"];
    assert_ne!(gamma["status"], "offline", "{systems}");
    has(gamma, &["name", "endpoint", "capabilities", "last_check"]);
    assert_eq!(systems["offline_systems"], 0);
    let (_, one) = get(&fixture, service, &gateway("/systems/content_redundancy")).await;
    let operations = one["operations"].as_array().expect("a list");
    assert!(operations.contains(&json!("similarity")), "{one}");

    let wanted = json!({"target_system": "gamma_app", "endpoint": "/api/v1/content/types"});
    let (status, routed) = post(&fixture, service, &gateway("/route"), wanted).await;
    assert_eq!(
        (status, &routed["status_code"]),
        (200, &json!(200)),
        "{routed}"
    );
    assert_eq!(routed["response"][0]["value"], "presentation");
    let wanted = json!({"target_system": "gamma_app", "endpoint": "/content/typos"});
    let (status, _) = post(&fixture, service, &gateway("/route"), wanted).await;
    assert_eq!(status, 404);

    let wanted = json!({
        "source_system": "bul", "target_system": "content_redundancy", "operation": "analyze",
        "data": {"content": "a text that is long enough"},
    });
    let (_, done) = post(&fixture, service, &gateway("/systems/route"), wanted).await;
    assert_eq!(done["status"], "completed", "{done}");
    assert_eq!(done["result"]["data"]["word_count"], 6);
    let id = done["request_id"].as_str().expect("an id");
    let (_, found) = get(&fixture, service, &gateway(&format!("/requests/{id}"))).await;
    assert_eq!(
        (&found["id"], &found["result"]),
        (&json!(id), &done["result"])
    );
    let (_, last) = get(&fixture, service, &gateway("/requests?source_system=bul")).await;
    assert_eq!(
        (last.as_array().map(Vec::len), &last[0]["id"]),
        (Some(1), &json!(id))
    );
    let (_, sums) = get(&fixture, service, &gateway("/statistics")).await;
    assert_eq!(
        sums["total_requests"], 2,
        "what had no route was not passed on: {sums}"
    );

    let wanted = json!({"target_system": "bul", "endpoint": "/health"});
    let (_, routed) = post(&fixture, service, &gateway("/route"), wanted).await;
    assert_eq!(routed["response"]["service"], "bul", "{routed}");

    let mounted = "/api/v1/content-redundancy/similarity";
    let texts = json!({"text1": "one and the same text", "text2": "one and the same text"});
    let (status, response) = post(&fixture, service, mounted, texts).await;
    assert_eq!(
        (status, &response["data"]["is_similar"]),
        (200, &json!(true)),
        "{response}"
    );
    let process = json!({"text": "Once upon a time", "max_length": 2});
    let (status, response) = post(&fixture, service, "/api/v1/kv-cache/process", process).await;
    assert_eq!(
        (status, &response["success"]),
        (200, &json!(true)),
        "{response}"
    );
}

#[tokio::test]
async fn service_actor_crash_affects_no_other_service() {
    let fixture = fixture().await;
    let actors = fixture.cluster().admin().actors();
    let mut paths = actors.into_iter().map(|actor| actor.path);
    let path = paths.find(|path| path.ends_with("/gamma_app"));
    assert!(fixture.kill(&path.expect("each service has an actor")));
    let (status, _) = get(&fixture, "gamma_app", "/content/types").await;
    assert_eq!(
        status, 200,
        "its requests need its actor for nothing but figures"
    );
    let recovered = async {
        loop {
            let (_, response) =
                get(&fixture, "integration_system", "/api/v1/gateway/systems").await;
            let is = |name: &str, expected: &str| response["systems"][name]["status"] == expected;
            assert!(!is("content_redundancy", "offline"), "{response}");
            if !is("gamma_app", "offline") {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    let within = tokio::time::timeout(Duration::from_secs(120), recovered).await;
    assert!(within.is_ok(), "its supervisor starts it again");
}

#[tokio::test]
async fn the_detector_finds_a_copied_passage() {
    let fixture = fixture().await;
    let service = "content_redundancy";
    let source = "Llovió toda la semana en el valle. El camión llegó el miércoles por la mañana. Nadie lo esperaba ya.";
    let copy = json!({"content": "EL CAMION LLEGO EL MIERCOLES", "reference_texts": ["Otro texto distinto", source]});
    let (_, found) = post(&fixture, service, "/ai/plagiarism", copy).await;
    assert_eq!(found["data"]["is_plagiarized"], true, "{found}");
    assert_eq!(found["data"]["matches"][0]["similarity_score"], 0.0);
    assert_eq!(found["data"]["matches"][1]["similarity_score"], 1.0);
}

#[tokio::test]
async fn a_sentiment_is_the_likeliest_label_and_is_cached_with_its_scores() {
    let fixture = fixture().await;
    let text = json!({"content": "The room was cold and nobody came."});
    let classify = || {
        post(
            &fixture,
            "content_redundancy",
            "/ai/sentiment",
            text.clone(),
        )
    };
    let (status, first) = classify().await;
    assert_eq!(status, 200, "{first}");
    let data = &first["data"];
    let scores = ["positive", "negative", "neutral"]
        .map(|label| data["scores"][label].as_f64().expect("a score"));
    assert!((scores.iter().sum::<f64>() - 1.0).abs() < 1e-9, "{first}");
    let label = data["sentiment"].as_str().expect("a label");
    assert_eq!(data["confidence"], data["scores"][label]);
    assert_eq!(
        data["confidence"].as_f64(),
        scores.into_iter().reduce(f64::max)
    );
    assert!(first["warnings"][0].is_string(), "{first}");
    assert_eq!(
        retry_until_cached(classify).await["data"]["sentiment"],
        label
    );
}

#[tokio::test]
async fn only_the_built_in_model_gets_a_warning_that_names_the_remedy() {
    for is_real in [false, true] {
        let mut settings = settings_with_services(None);
        settings.process.max_length_max = 8;
        if is_real {
            // The fixture loads its own model, whatever the settings name.
            settings.model.source = ultrakv_config::ModelSource::Folder("org/name".into());
        }
        let fixture = Fixture::open(settings).await;
        let wanted = json!({"content_type": "email", "topic": "Holidays"});
        let (_, content) = post(&fixture, "gamma_app", "/content/generate", wanted).await;
        let is_whole = is_real && content["metadata"]["finish_reason"] == "stop";
        assert_eq!(content["quality_score"].is_number(), is_whole, "{content}");
        let id = content["content_id"].as_str().expect("an id");
        let suggestions = get(&fixture, "gamma_app", &format!("/content/suggestions/{id}")).await;
        let mut responses = vec![content, suggestions.1];
        let text = json!({"content": "A text to work on."});
        let execution = json!({"capability_name": "campaign_planning", "inputs": {"product": "Tea", "target_audience": "shops"}});
        for (service, path, body) in [
            ("content_redundancy", "/ai/summary", text.clone()),
            ("content_redundancy", "/ai/sentiment", text.clone()),
            ("content_redundancy", "/ai/entities", text.clone()),
            (
                "content_redundancy",
                "/ai/topics",
                json!({"texts": ["Tea"]}),
            ),
            ("business_agents", "/optimize-content", text),
            (
                "business_agents",
                "/agents/marketing_001/execute",
                execution,
            ),
            (
                "business_agents",
                "/documents/generate",
                json!({"title": "Tea"}),
            ),
        ] {
            responses.push(post(&fixture, service, path, body).await.1);
        }
        for response in responses {
            let warnings = response["warnings"].as_array().expect("a list");
            let is_named = warnings.iter().any(|it| it.to_string().contains("--model"));
            assert_eq!(is_named, !is_real, "{response}");
        }
    }
}
