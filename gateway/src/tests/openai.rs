//! Tests of the `OpenAI`-compatible routes.

use reqwest::StatusCode;
use serde_json::{Value, json};

use super::fixture::{Fixture, LONG, events, read, serve};

const CHAT: &str = "/v1/chat/completions";
const COMPLETIONS: &str = "/v1/completions";

fn chat_body(question: &str) -> Value {
    let system = "You are the careful archivist of a very long river. ".repeat(4);
    json!({
        "model": "tiny",
        "messages": [{"role": "system", "content": system}, {"role": "user", "content": question}],
        "max_tokens": 8,
        "temperature": 0,
    })
}

async fn chat(fixture: &Fixture, body: &Value) -> Value {
    let (status, response) = read(fixture.post(CHAT, body)).await;
    assert_eq!(status, StatusCode::OK, "{response}");
    response
}

fn cached_tokens(response: &Value) -> u64 {
    response["usage"]["prompt_tokens_details"]["cached_tokens"]
        .as_u64()
        .expect("a count")
}

#[tokio::test(flavor = "multi_thread")]
async fn the_model_is_listed_and_others_are_not_found() {
    let fixture = serve(|_| {}).await;
    let (_, list) = read(fixture.get("/v1/models")).await;
    assert_eq!(
        (&list["object"], &list["data"][0]["id"]),
        (&json!("list"), &json!("tiny"))
    );
    let (_, model) = read(fixture.get("/v1/models/tiny")).await;
    assert_eq!(model, list["data"][0]);
    for request in [
        fixture.get("/v1/models/huge"),
        fixture.post(CHAT, &{
            let mut body = chat_body("?");
            body["model"] = json!("huge");
            body
        }),
    ] {
        let (status, response) = read(request).await;
        assert_eq!(status, StatusCode::NOT_FOUND);
        let error = &response["error"];
        assert_eq!(
            (&error["code"], &error["param"]),
            (&json!("model_not_found"), &json!("model"))
        );
        assert_eq!(error["type"], "invalid_request_error");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn chat_completes_and_its_prefix_is_reused() {
    let fixture = serve(|_| {}).await;
    let first = chat(&fixture, &chat_body("Who?")).await;
    assert_eq!(first["object"], "chat.completion");
    assert_eq!(first["choices"][0]["message"]["role"], "assistant");
    assert_eq!(cached_tokens(&first), 0);
    let usage = &first["usage"];
    let sum =
        usage["prompt_tokens"].as_u64().unwrap() + usage["completion_tokens"].as_u64().unwrap();
    assert_eq!(usage["total_tokens"], sum);
    let other = chat(&fixture, &chat_body("Where?")).await;
    assert!(cached_tokens(&other) >= 192, "{other}");
    let again = chat(&fixture, &chat_body("Who?")).await;
    assert_eq!(again["choices"], first["choices"]);
    assert_eq!(cached_tokens(&again), again["usage"]["prompt_tokens"]);
    assert_ne!(again["id"], first["id"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn stream_has_the_same_text_and_ends_per_protocol() {
    let fixture = serve(|_| {}).await;
    let whole = chat(&fixture, &chat_body("Who?")).await;
    let mut body = chat_body("Who?");
    body["stream"] = json!(true);
    body["stream_options"] = json!({"include_usage": true});
    let response = fixture
        .post(CHAT, &body)
        .header("cache-control", "no-cache")
        .send()
        .await
        .unwrap();
    let events = events(&response.text().await.unwrap());
    let (end, chunks) = events.split_last().expect("events");
    assert_eq!(end.1, "[DONE]");
    let chunks: Vec<Value> = chunks
        .iter()
        .map(|(_, data)| serde_json::from_str(data).expect("JSON"))
        .collect();
    assert_eq!(
        chunks[0]["choices"][0]["delta"],
        json!({"role": "assistant", "content": ""})
    );
    let text: String = chunks
        .iter()
        .filter_map(|chunk| chunk["choices"][0]["delta"]["content"].as_str())
        .collect();
    assert_eq!(
        text,
        whole["choices"][0]["message"]["content"].as_str().unwrap()
    );
    let [.., last, usage] = &chunks[..] else {
        panic!("too few chunks")
    };
    assert_eq!(
        last["choices"][0]["finish_reason"],
        whole["choices"][0]["finish_reason"]
    );
    assert_eq!(
        (&usage["choices"], &last["usage"]),
        (&json!([]), &Value::Null)
    );
    assert_eq!(
        usage["usage"]["total_tokens"],
        whole["usage"]["total_tokens"]
    );
    assert!(
        chunks
            .iter()
            .all(|chunk| chunk["object"] == "chat.completion.chunk")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn completions_take_text_and_tokens_and_stream() {
    let fixture = serve(|_| {}).await;
    let request_body = |prompt: Value| json!({"model": "tiny", "prompt": prompt, "temperature": 0});
    let (_, by_text) = read(fixture.post(COMPLETIONS, &request_body(json!(["Once upon"])))).await;
    assert_eq!(by_text["object"], "text_completion");
    assert_eq!(by_text["usage"]["completion_tokens"], 16);
    let (status, by_tokens) =
        read(fixture.post(COMPLETIONS, &request_body(json!([79, 110, 99])))).await;
    assert_eq!(
        (status, &by_tokens["usage"]["prompt_tokens"]),
        (StatusCode::OK, &json!(3))
    );
    let (status, unknown) =
        read(fixture.post(COMPLETIONS, &request_body(json!([4_000_000])))).await;
    assert_eq!(
        (status, &unknown["error"]["param"]),
        (StatusCode::BAD_REQUEST, &json!("prompt"))
    );
    let mut body = request_body(json!("Once upon"));
    body["stream"] = json!(true);
    let stream = fixture
        .post(COMPLETIONS, &body)
        .send()
        .await
        .unwrap()
        .text()
        .await
        .unwrap();
    let events = events(&stream);
    let text: String = events
        .iter()
        .filter_map(|(_, data)| serde_json::from_str::<Value>(data).ok())
        .filter_map(|chunk| chunk["choices"][0]["text"].as_str().map(str::to_owned))
        .collect();
    assert_eq!(text, by_text["choices"][0]["text"].as_str().unwrap());
    assert!(!stream.contains("\"usage\""), "nobody asked for usage");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_reproducible_responses_are_cached() {
    let fixture = serve(|_| {}).await;
    let hot = |seed: Value| {
        let mut body = chat_body("Who?");
        body["temperature"] = json!(1.5);
        body["seed"] = seed;
        body
    };
    let all = |response: &Value| cached_tokens(response) == response["usage"]["prompt_tokens"];
    chat(&fixture, &hot(Value::Null)).await;
    assert!(!all(&chat(&fixture, &hot(Value::Null)).await));
    let seeded = chat(&fixture, &hot(json!(7))).await;
    let again = chat(&fixture, &hot(json!(7))).await;
    assert!(all(&again));
    assert_eq!(again["choices"], seeded["choices"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_use_the_openai_format() {
    let fixture = serve(|_| {}).await;
    let mut body = chat_body("Who?");
    body["tools"] = json!([{"type": "function"}]);
    let refused = fixture.post(CHAT, &body).send().await.unwrap();
    assert_eq!(refused.status(), StatusCode::BAD_REQUEST);
    assert!(refused.headers().contains_key("x-request-id"));
    let response: Value = serde_json::from_str(&refused.text().await.unwrap()).unwrap();
    assert_eq!(response["error"]["param"], "tools");
    assert_eq!(response["error"]["code"], "unsupported_parameter");
    let long = json!({"model": "tiny", "prompt": "x".repeat(70_000)});
    let (status, response) = read(fixture.post(COMPLETIONS, &long)).await;
    assert_eq!(status, StatusCode::BAD_REQUEST);
    assert_eq!(response["error"]["code"], "context_length_exceeded");
    let unread = fixture.get(CHAT).body("x");
    assert!(read(unread).await.1["error"].is_object());
}

#[tokio::test(flavor = "multi_thread")]
async fn client_disconnect_cancels_a_chat() {
    let fixture = serve(|_| {}).await;
    let mut body = chat_body("Who?");
    body["max_tokens"] = json!(LONG);
    body["stream"] = json!(true);
    let mut response = fixture.post(CHAT, &body).send().await.unwrap();
    assert!(response.chunk().await.unwrap().is_some());
    drop(response);
    fixture
        .wait_for_metric("ultrakv_generations_cancelled_total", 1.0)
        .await;
}
