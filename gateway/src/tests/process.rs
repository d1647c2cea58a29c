//! Tests of `POST /api/v1/kv-cache/process`.

use std::time::Duration;

use reqwest::{RequestBuilder, StatusCode};
use serde_json::{Value, json};

use super::fixture::{Fixture, LONG, PROCESS, TIMEOUT, events, read, serve};

const TEXT: &str = "The archive of the long river keeps every letter that was ever sent along it.";

fn request_body(text: &str) -> Value {
    json!({"text": text, "max_length": 12, "temperature": 0})
}

fn as_service(request: RequestBuilder, service: &str) -> RequestBuilder {
    request.header("x-ultrakv-service", service)
}

fn metadata<'a>(response: &'a Value, field: &str) -> &'a Value {
    &response["metadata"][field]
}

/// Starts a long streamed generation and returns once its first text is there.
async fn begin_long(fixture: &Fixture, text: &str) -> reqwest::Response {
    begin(fixture, text, LONG).await
}

async fn begin(fixture: &Fixture, text: &str, max_length: u32) -> reqwest::Response {
    let body = json!({"text": text, "max_length": max_length, "temperature": 0, "stream": true});
    let mut response = fixture
        .post(PROCESS, &body)
        .send()
        .await
        .expect("an answer");
    assert_eq!(response.status(), StatusCode::OK);
    assert!(response.chunk().await.expect("a stream").is_some());
    response
}

#[tokio::test(flavor = "multi_thread")]
async fn response_has_all_three_documented_shapes() {
    let fixture = serve(|_| {}).await;
    let mut body = request_body(TEXT);
    body["session_id"] = json!("s-1");
    let request = fixture.post(PROCESS, &body).header("x-request-id", "r-1");
    let (status, response) = read(request).await;
    assert_eq!(status, StatusCode::OK, "{response}");
    let text = response["result"].as_str().expect("text");
    assert_eq!(response["response"], json!({"text": text, "cached": false}));
    assert_eq!(
        (&response["success"], &response["cache_hit"]),
        (&json!(true), &json!(false))
    );
    assert_eq!(
        (&response["error"], &response["gpu_used"]),
        (&Value::Null, &json!(false))
    );
    assert_eq!(response["session_id"], "s-1");
    assert_eq!(response["latency"], response["latency_ms"]);
    let (ms, s) = (
        response["latency_ms"].as_f64(),
        response["processing_time"].as_f64(),
    );
    assert!((ms.expect("ms") - s.expect("s") * 1_000.0).abs() < 1e-6);
    assert_eq!(metadata(&response, "request_id"), "r-1");
    assert_eq!(metadata(&response, "model"), "tiny");
    assert_eq!(metadata(&response, "completion_tokens"), 12);
    assert_eq!(metadata(&response, "finish_reason"), "length");
    assert_eq!(metadata(&response, "cache"), "none");
    assert!(metadata(&response, "time_to_first_token_ms").as_f64() <= ms);
}

#[tokio::test(flavor = "multi_thread")]
async fn reuse_gives_the_same_result_with_less_work_and_no_store_caches_nothing() {
    let fixture = serve(|_| {}).await;
    let send = async |control: &str| {
        let request = fixture
            .post(PROCESS, &request_body(TEXT))
            .header("cache-control", control);
        let (status, response) = read(request).await;
        assert_eq!(status, StatusCode::OK, "{response}");
        response
    };
    let unseen = send("no-store").await;
    let cold = send("max-age=60").await;
    let warm = send("no-cache").await;
    let hit = send("max-age=60").await;
    let caches = [&unseen, &cold, &warm, &hit].map(|response| metadata(response, "cache").clone());
    assert_eq!(caches, ["none", "none", "prefix", "response"]);
    for response in [&cold, &warm, &hit] {
        assert_eq!(response["result"], unseen["result"]);
    }
    let tokens = metadata(&warm, "prompt_tokens").as_u64().expect("tokens");
    let reused = metadata(&warm, "reused_tokens").as_u64().expect("tokens");
    assert_eq!(reused, (tokens - 1) / 16 * 16);
    assert_eq!(metadata(&warm, "computed_tokens"), tokens - reused);
    assert_eq!(metadata(&hit, "computed_tokens"), 0);
    assert_eq!(hit["response"]["cached"], true);
    assert_eq!(
        fixture.metric("ultrakv_generations_cancelled_total").await,
        0.0
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn services_share_only_within_their_group_and_salts_separate() {
    let fixture = serve(|_| {}).await;
    let cache = async |service: &str, body: &Value| {
        let (status, response) = read(as_service(fixture.post(PROCESS, body), service)).await;
        assert_eq!(status, StatusCode::OK, "{response}");
        metadata(&response, "cache").clone()
    };
    let salted = json!({"text": TEXT, "max_length": 12, "temperature": 0, "cache_salt": "x"});
    assert_eq!(cache("default", &request_body(TEXT)).await, "none");
    assert_eq!(cache("other", &request_body(TEXT)).await, "none");
    assert_eq!(cache("default", &salted).await, "none");
    assert_eq!(cache("left", &request_body(TEXT)).await, "none");
    assert_eq!(cache("right", &request_body(TEXT)).await, "response");
    assert_eq!(
        cache("right", &request_body(&format!("{TEXT}?"))).await,
        "prefix"
    );
    assert_eq!(cache("default", &request_body(TEXT)).await, "response");
}

#[tokio::test(flavor = "multi_thread")]
async fn streamed_tokens_add_up_to_the_whole_response() {
    let fixture = serve(|_| {}).await;
    let (_, whole) = fixture.process(&request_body(TEXT)).await;
    for control in ["no-cache", "max-age=60"] {
        let request = fixture
            .post(PROCESS, &request_body(TEXT))
            .header("cache-control", control);
        let response = request
            .header("accept", "text/event-stream")
            .send()
            .await
            .expect("events");
        assert_eq!(response.headers()["content-type"], "text/event-stream");
        let events = events(&response.text().await.expect("a stream"));
        let (done, tokens) = events.split_last().expect("events");
        let pieces: String = tokens
            .iter()
            .map(|(event, data)| {
                assert_eq!(event, "token");
                let data: Value = serde_json::from_str(data).expect("JSON");
                data["text"].as_str().expect("text").to_owned()
            })
            .collect();
        assert_eq!(done.0, "done");
        let done: Value = serde_json::from_str(&done.1).expect("JSON");
        assert_eq!(done["result"], whole["result"]);
        assert_eq!(pieces, whole["result"].as_str().expect("text"));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn client_disconnect_cancels_its_generation_streaming_or_not() {
    let fixture = serve(|_| {}).await;
    drop(begin_long(&fixture, "a reader that leaves").await);
    fixture
        .wait_for_metric("ultrakv_generations_cancelled_total", 1.0)
        .await;
    fixture
        .wait_for_metric("ultrakv_generations_active", 0.0)
        .await;

    let body = json!({"text": "a caller that leaves", "max_length": LONG, "temperature": 0});
    let caller = tokio::spawn(fixture.post(PROCESS, &body).send());
    fixture
        .wait_for_metric("ultrakv_generations_active", 1.0)
        .await;
    caller.abort();
    fixture
        .wait_for_metric("ultrakv_generations_cancelled_total", 2.0)
        .await;
    fixture
        .wait_for_metric("ultrakv_generations_active", 0.0)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn equal_requests_at_once_compute_once() {
    let fixture = serve(|settings| settings.process.generations_concurrent_max = 8).await;
    let body = json!({"text": TEXT, "max_length": 400, "temperature": 1.0, "seed": 1});
    let responses = futures::future::join_all((0..16).map(|_| fixture.process(&body))).await;
    let (_, first) = &responses[0];
    for (status, response) in &responses {
        assert_eq!(*status, StatusCode::OK);
        assert_eq!(response["result"], first["result"]);
    }
    let computed = responses
        .iter()
        .filter(|(_, response)| metadata(response, "cache") == "none");
    assert_eq!(computed.count(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn full_queue_returns_busy_with_retry_after() {
    let fixture = serve(|settings| {
        settings.process.generations_concurrent_max = 1;
        settings.process.queue_max = 0;
    })
    .await;
    let running = begin_long(&fixture, "the only slot").await;
    let refused = fixture
        .post(PROCESS, &request_body(TEXT))
        .send()
        .await
        .expect("an answer");
    assert_eq!(refused.status(), StatusCode::TOO_MANY_REQUESTS);
    assert!(refused.headers().contains_key("retry-after"));
    let problem: Value = serde_json::from_str(&refused.text().await.unwrap()).unwrap();
    assert_eq!(
        (&problem["code"], &problem["documented_code"]),
        (&json!("busy"), &json!("S004"))
    );
    drop(running);
    fixture
        .wait_for_metric("ultrakv_generations_active", 0.0)
        .await;
    assert_eq!(fixture.process(&request_body(TEXT)).await.0, StatusCode::OK);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_slot_is_free_once_a_client_has_its_response() {
    let fixture = serve(|settings| {
        settings.process.generations_concurrent_max = 1;
        settings.process.queue_max = 0;
    })
    .await;
    for number in 0..32 {
        let body = json!({"text": format!("request {number}"), "max_length": 1, "stream": number % 2 == 0});
        let request = fixture
            .post(PROCESS, &body)
            .header("cache-control", "no-store");
        let (status, response) = read(request).await;
        assert_eq!(status, StatusCode::OK, "{response}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn long_wait_is_refused_at_once_except_for_cache_hits_and_batches() {
    /// Nearly the whole context, so that the generation is estimated to continue however late the other requests arrive on a busy
    /// machine.
    const LONGEST: u32 = 60_000;
    let fixture = serve(|settings| {
        settings.process.generations_concurrent_max = 1;
        settings.process.max_length_max = LONGEST;
        // Requests queued behind it meet their deadline, however slow the machine.
        settings.limits.request_timeout = Duration::from_secs(24 * 3_600);
        let service = settings.services.get_mut("default").expect("a service");
        service.wait_max = Some(Duration::from_millis(1));
    })
    .await;
    // Let the node measure its generation speed.
    for number in 0..16 {
        let (status, response) = fixture
            .process(&request_body(&format!("{number}: {TEXT}")))
            .await;
        assert_eq!(status, StatusCode::OK, "{response}");
    }
    let running = begin(&fixture, "the only slot", LONGEST).await;
    let refused = fixture.post(PROCESS, &request_body(TEXT)).send().await;
    let refused = refused.expect("an answer");
    assert_eq!(refused.status(), StatusCode::TOO_MANY_REQUESTS);
    let after = refused.headers()["retry-after"].to_str().expect("text");
    assert!(after.parse::<u32>().expect("seconds") >= 1);
    let problem: Value = serde_json::from_str(&refused.text().await.unwrap()).unwrap();
    assert_eq!(problem["code"], "queue_too_long", "{problem}");
    let (status, cached) = fixture.process(&request_body(&format!("3: {TEXT}"))).await;
    assert_eq!(status, StatusCode::OK, "{cached}");
    assert_eq!(metadata(&cached, "cache"), "response");
    let batch = json!({"requests": [request_body("one of many")]});
    let batch = fixture.post(&format!("{PROCESS}/batch"), &batch);
    let batch = tokio::spawn(read(batch));
    fixture
        .wait_for_metric("ultrakv_generations_queued", 1.0)
        .await;
    drop(running);
    let (status, batch_response) = batch.await.expect("an answer");
    assert_eq!(status, StatusCode::OK, "{batch_response}");
    assert_eq!(
        batch_response["results"][0]["success"], true,
        "{batch_response}"
    );
    assert_eq!(fixture.process(&request_body(TEXT)).await.0, StatusCode::OK);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deadline_is_kept_before_and_within_a_stream() {
    let fixture =
        serve(|settings| settings.limits.request_timeout = Duration::from_millis(400)).await;
    let body = json!({"text": TEXT, "max_length": LONG, "temperature": 0});
    let (status, problem) = fixture.process(&body).await;
    assert_eq!(
        (status, &problem["code"]),
        (StatusCode::GATEWAY_TIMEOUT, &json!("deadline"))
    );
    let response = begin_long(&fixture, "a stream that is too long").await;
    let events = events(&response.text().await.expect("an end"));
    let (event, data) = events.last().expect("an event");
    let problem: Value = serde_json::from_str(data).expect("JSON");
    assert_eq!(
        (event.as_str(), &problem["code"]),
        ("error", &json!("deadline"))
    );
    fixture
        .wait_for_metric("ultrakv_generations_cancelled_total", 2.0)
        .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn service_sees_only_its_own_stats() {
    let fixture = serve(|_| {}).await;
    for _ in 0..3 {
        read(as_service(
            fixture.post(PROCESS, &request_body(TEXT)),
            "other",
        ))
        .await;
    }
    let stats = async |service: &str| {
        let request = as_service(fixture.get("/api/v1/kv-cache/stats"), service);
        read(request).await.1["service"].clone()
    };
    let other = stats("other").await;
    assert_eq!(
        (&other["requests"], &other["response_hits"]),
        (&json!(3), &json!(2)),
        "{other}"
    );
    assert_eq!(other["tokens_generated"], 12);
    assert_eq!(stats("default").await["requests"], 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_cache_turned_off_computes_everything() {
    let fixture = serve(|settings| settings.cache.enabled = false).await;
    for _ in 0..2 {
        let (_, response) = fixture.process(&request_body(TEXT)).await;
        assert_eq!(metadata(&response, "cache"), "none");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_gateway_actor_is_restarted_and_running_generations_complete() {
    let fixture = serve(|settings| settings.process.generations_concurrent_max = 1).await;
    let body = json!({"text": "runs on", "max_length": 600, "temperature": 0, "stream": true});
    let mut running = fixture
        .post(PROCESS, &body)
        .send()
        .await
        .expect("an answer");
    assert!(running.chunk().await.expect("a stream").is_some());
    assert!(fixture.node.kill("node/gateway/gateway"));
    let text = running.text().await.expect("the rest");
    assert!(text.contains("event: done"), "{text}");
    // While the actor is down, requests fail with `stopped`; soon one succeeds.
    loop {
        let (status, response) = fixture.process(&request_body(TEXT)).await;
        if status == StatusCode::OK {
            break;
        }
        assert_eq!(
            (status, &response["code"]),
            (StatusCode::SERVICE_UNAVAILABLE, &json!("stopped"))
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_shard_causes_recomputation_but_changes_no_result() {
    let fixture = serve(|settings| settings.limits.request_timeout = TIMEOUT).await;
    let (_, expected) = fixture.process(&request_body(TEXT)).await;
    let shards: Vec<String> = fixture
        .node
        .tree()
        .into_iter()
        .filter(|actor| actor.kind == "ShardActor")
        .map(|actor| actor.path)
        .collect();
    assert!(!shards.is_empty());
    let requests = futures::future::join_all((0..24).map(async |number| {
        if number % 8 == 3 {
            for shard in &shards {
                let _may_be_restarting = fixture.node.kill(shard);
            }
        }
        let control = if number % 2 == 0 {
            "no-cache"
        } else {
            "max-age=60"
        };
        read(
            fixture
                .post(PROCESS, &request_body(TEXT))
                .header("cache-control", control),
        )
        .await
    }));
    for (status, response) in requests.await {
        assert_eq!(status, StatusCode::OK, "{response}");
        assert_eq!(response["result"], expected["result"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn invalid_requests_get_specific_errors() {
    let fixture = serve(|_| {}).await;
    let rows = [
        (json!({}), 400, "field_missing", "text"),
        (
            json!({"text": "a", "max_lenght": 1}),
            400,
            "field_unknown",
            "max_lenght",
        ),
        (
            json!({"text": "a", "temperature": 3}),
            400,
            "field_invalid",
            "temperature",
        ),
        (
            json!({"text": "x".repeat(70_000)}),
            400,
            "context_length_exceeded",
            "text",
        ),
    ];
    for (body, status, code, param) in rows {
        let (actual_status, problem) = fixture.process(&body).await;
        assert_eq!(
            (actual_status.as_u16(), &problem["code"]),
            (status, &json!(code)),
            "{problem}"
        );
        assert_eq!(problem["param"].as_str().unwrap_or_default(), param);
    }
    let request = fixture
        .post(PROCESS, &request_body(TEXT))
        .header("accept", "image/png");
    assert_eq!(read(request).await.0, StatusCode::NOT_ACCEPTABLE);
    let (status, _) = read(as_service(
        fixture.post(PROCESS, &request_body(TEXT)),
        "nobody",
    ))
    .await;
    assert!(status.is_client_error());
}
