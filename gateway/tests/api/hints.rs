//! Tests that hints about future block use reach the eviction policy from every route that accepts them.

use reqwest::Method;
use serde_json::{Value, json as value};

use crate::fixture::{Fixture, failure, json, send, settings};

/// Every block of the node, as the policy sees it.
async fn blocks(fixture: &Fixture) -> Vec<Value> {
    let (status, response) = json(fixture.admin(Method::GET, "/v1/policy?next=256")).await;
    assert_eq!(status, 200, "{response}");
    let shards = response["shards"].as_array().expect("shards").iter();
    let next = shards.flat_map(|shard| shard["next"].as_array().expect("blocks").clone());
    next.collect()
}

#[tokio::test]
async fn next_use_hint_applies_to_cached_blocks() {
    let fixture = Fixture::open(settings()).await;
    for (name, query) in [("a", ""), ("b", ""), ("c", "&next_use_ms=60000")] {
        let path = format!("/v1/kv/blocks/{name}?tokens=4{query}");
        let stored = send(fixture.http(Method::PUT, &path).body("bytes")).await;
        assert_eq!(stored.status(), 201);
    }
    let hint = value!({"keys": ["a", "nobody"], "next_use_ms": 60_000});
    let request = fixture.http(Method::POST, "/v1/kv/hints").json(&hint);
    let (status, response) = json(request).await;
    assert_eq!((status, &response["heard"]), (200, &value!(true)));
    let blocks = blocks(&fixture).await;
    let count = |is: fn(&Value) -> bool| blocks.iter().filter(|block| is(block)).count();
    assert_eq!(
        count(|block| block["because"]["expected"] == 1.0),
        2,
        "{blocks:?}"
    );

    let check = async |body: Value, code: &str| {
        let refused = fixture.http(Method::POST, "/v1/kv/hints").json(&body);
        assert_eq!(failure(refused).await, (400, code.to_owned()), "{body}");
    };
    check(
        value!({"keys": ["a"], "next_use_ms": 0}),
        "next_use_invalid",
    )
    .await;
    check(value!({"keys": [], "next_use_ms": 9}), "batch_size").await;
}

#[tokio::test]
async fn process_request_sets_next_use_pin_and_ttl_of_its_blocks() {
    let fixture = Fixture::open(settings()).await;
    let body = value!({"text": "a text of more than sixteen tokens, so that it fills whole blocks of them", "max_length": 20,
        "temperature": 0, "session_id": "s", "next_use_ms": 300_000, "pin": "soft", "ttl_ms": 3_600_000});
    let request = fixture
        .http(Method::POST, "/api/v1/kv-cache/process")
        .json(&body);
    let (status, response) = json(request).await;
    assert_eq!(status, 200, "{response}");
    // The hint is delivered after the response.
    let deadline = tokio::time::Instant::now() + std::time::Duration::from_secs(120);
    loop {
        let blocks = blocks(&fixture).await;
        if blocks
            .iter()
            .any(|block| block["because"]["expected"] == 1.0)
        {
            assert!(
                blocks.iter().all(|block| block["pin"] == "soft"),
                "{blocks:?}"
            );
            assert!(
                blocks.iter().all(|block| block["ttl_ms"].is_number()),
                "{blocks:?}"
            );
            return;
        }
        assert!(
            tokio::time::Instant::now() < deadline,
            "never expected: {blocks:?}"
        );
        tokio::task::yield_now().await;
    }
}
