//! Tests of changing service strategies, limits and the eviction policy at run time.

use reqwest::Method;
use serde_json::{Value, json as value};

use crate::fixture::{Fixture, failure, json, send, settings};

async fn put(fixture: &Fixture, path: &str, body: &Value) -> Value {
    let (status, response) = json(fixture.admin(Method::PUT, path).json(body)).await;
    assert_eq!(status, 200, "{path} {body}: {response}");
    response
}

/// Returns incompressible bytes.
fn noise(bytes: usize) -> Vec<u8> {
    let next = |state: &u64| {
        Some(
            state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1),
        )
    };
    let states = std::iter::successors(Some(7_u64), next);
    states
        .map(|state| state.to_le_bytes()[7])
        .take(bytes)
        .collect()
}

/// Stores a block that takes several pages.
async fn store(fixture: &Fixture, name: &str) {
    let path = format!("/v1/kv/blocks/{name}?tokens=4");
    let request = fixture.http(Method::PUT, &path).body(noise(300_000));
    assert_eq!(send(request).await.status(), 201, "{name}");
}

#[tokio::test]
async fn a_budget_shrinks_and_grows_while_the_node_runs() {
    let fixture = Fixture::open(settings()).await;
    for number in 0..100 {
        store(&fixture, &format!("block-{number}")).await;
    }
    let (_, before) = json(fixture.admin(Method::GET, "/v1/budget")).await;
    assert_eq!(before["bytes"], 64 << 20);
    let used = |response: &Value| -> u64 {
        let shards = response["shards"].as_array().expect("shards").iter();
        shards
            .map(|shard| shard["used_bytes"].as_u64().expect("bytes"))
            .sum()
    };
    assert!(used(&before) > 16 << 20, "{before}");

    let response = put(&fixture, "/v1/budget", &value!({"bytes": 16 << 20})).await;
    assert_eq!(
        (&response["is_settled"], &response["entry_bytes"]),
        (&value!(true), &value!(2 << 20))
    );
    assert!(used(&response) <= 16 << 20, "{response}");
    assert!(
        used(&response) > 13 << 20,
        "more went than had to: {response}"
    );
    let response = put(
        &fixture,
        "/v1/budget",
        &value!({"bytes": 128 << 20, "tokens": 1000}),
    )
    .await;
    assert_eq!(
        (&response["bytes"], &response["tokens"]),
        (&value!(128 << 20), &value!(1000))
    );

    let refused = fixture
        .admin(Method::PUT, "/v1/budget")
        .json(&value!({"bytes": 129 << 20}));
    assert_eq!(failure(refused).await, (400, "budget_too_large".to_owned()));
}

#[tokio::test]
async fn the_order_of_eviction_changes_and_every_block_stays() {
    let fixture = Fixture::open(settings()).await;
    for name in ["a", "b", "c"] {
        store(&fixture, name).await;
    }
    let response = put(&fixture, "/v1/policy", &value!({"policy": "lru"})).await;
    assert_eq!(response, value!({"policy": "lru", "blocks": 3}));
    let (_, response) = json(fixture.admin(Method::GET, "/v1/policy")).await;
    assert_eq!(response["policy"], "lru");
    let next = response["shards"].as_array().expect("shards").iter();
    let next: usize = next
        .map(|shard| shard["next"].as_array().map_or(0, Vec::len))
        .sum();
    assert_eq!(next, 3);
    let refused = fixture
        .admin(Method::PUT, "/v1/policy")
        .json(&value!({"policy": "lruu"}));
    assert_eq!(failure(refused).await, (400, "unknown_policy".to_owned()));
}

#[tokio::test]
async fn service_strategy_is_overridden_and_restored() {
    let mut settings = settings();
    settings.cache.page_bytes = 64 << 10;
    let fixture = Fixture::open(settings).await;
    let path = "/v1/services/left/strategy";
    let (_, response) = json(fixture.admin(Method::GET, path)).await;
    assert_eq!(
        (&response["strategy"], &response["is_ordered"]),
        (&value!("adaptive"), &value!(false))
    );

    let response = put(&fixture, path, &value!({"strategy": "quantized"})).await;
    assert_eq!(
        (&response["stored"], &response["error_max"]),
        (&value!("lossy"), &value!(0.02))
    );
    let (_, response) = json(fixture.admin(Method::GET, path)).await;
    assert_eq!(
        (&response["strategy"], &response["is_ordered"]),
        (&value!("quantized"), &value!(true))
    );
    let (_, other) = json(fixture.admin(Method::GET, "/v1/services/right/strategy")).await;
    assert_eq!(
        other["strategy"], "adaptive",
        "of the same share group, and not asked"
    );

    let response = put(&fixture, path, &value!({"strategy": null})).await;
    assert_eq!(
        (&response["strategy"], &response["is_ordered"]),
        (&value!("adaptive"), &value!(false))
    );

    let check = async |path: &str, body: Value, expected: (u16, &str)| {
        let (status, code) = failure(fixture.admin(Method::PUT, path).json(&body)).await;
        assert_eq!((status, code.as_str()), expected, "{body}");
    };
    // A node has a single page size.
    check(
        path,
        value!({"strategy": "paged"}),
        (409, "strategy_refused"),
    )
    .await;
    check(
        path,
        value!({"strategy": "best"}),
        (400, "unknown_strategy"),
    )
    .await;
    let unknown = "/v1/services/nobody/strategy";
    check(
        unknown,
        value!({"strategy": "adaptive"}),
        (404, "unknown_service"),
    )
    .await;
}

#[tokio::test]
async fn options_are_set_with_a_strategy_and_a_refused_change_has_no_effect() {
    let fixture = Fixture::open(settings()).await;
    let path = "/v1/services/left/strategy";
    let order = value!({"strategy": "lru", "use_quantization": true, "quantization_bits": 4, "error_max": 0.3, "prefetch_size": 40});
    let expected = value!({"service": "left", "strategy": "lru", "is_ordered": true, "stored": "lossy", "coarsest": "int4",
        "error_max": 0.3, "prefetch_blocks": 40});
    assert_eq!(put(&fixture, path, &order).await, expected);

    let (invalid, refused) = ((400, "strategy_option_invalid"), (409, "strategy_refused"));
    for (body, expected) in [
        (value!({"strategy": "lru", "error_max": -1}), invalid),
        (value!({"strategy": null, "compress": true}), invalid),
        (
            value!({"strategy": "quantized", "quantize": false}),
            refused,
        ),
        (
            value!({"strategy": "quantized", "quantization_bits": 4}),
            refused,
        ),
        (
            value!({"strategy": "compressed", "compression_ratio": 0.3}),
            refused,
        ),
    ] {
        let (status, code) = failure(fixture.admin(Method::PUT, path).json(&body)).await;
        assert_eq!((status, code.as_str()), expected, "{body}");
    }
    assert_eq!(json(fixture.admin(Method::GET, path)).await.1, expected);

    let response = put(&fixture, path, &value!({"strategy": "lru"})).await;
    assert_eq!(
        (&response["stored"], &response["prefetch_blocks"]),
        (&value!("raw"), &value!(16))
    );
}

#[tokio::test]
async fn a_conversation_goes_on_when_its_service_accepts_another_error() {
    let fixture = Fixture::open(settings()).await;
    let prompt_tokens = async || {
        let body = value!({"text": "go on", "max_length": 2, "session_id": "s", "continues": true});
        let request = fixture.http(Method::POST, "/api/v1/kv-cache/process");
        let (_, response) = json(request.json(&body)).await;
        response["metadata"]["prompt_tokens"]
            .as_u64()
            .expect("tokens")
    };
    let first = prompt_tokens().await;
    let order = value!({"strategy": "quantized", "error_max": 0.1});
    put(&fixture, "/v1/services/default/strategy", &order).await;
    assert!(prompt_tokens().await > first);
}

#[tokio::test]
async fn a_service_is_evicted_in_the_order_of_its_own_strategy() {
    let mut settings = settings();
    let service = settings.services.get_mut("default").expect("a service");
    service.strategy = Some(ultrakv_config::Strategy::Lfu);
    let fixture = Fixture::open(settings).await;
    store(&fixture, "a").await;
    // Each policy gives reasons of its own.
    let gives = async |reason: &str| {
        let explain = fixture.admin(Method::GET, "/v1/policy/explain?key=a&kind=block");
        json(explain).await.1.to_string().contains(reason)
    };
    for (strategy, reason) in [
        (None, "age at the last"),
        (Some("lru"), "uses of others since"),
        (Some("adaptive"), "children ever"),
    ] {
        put(
            &fixture,
            "/v1/services/default/strategy",
            &value!({"strategy": strategy}),
        )
        .await;
        let followed = async { while !gives(reason).await {} };
        let followed = tokio::time::timeout(std::time::Duration::from_secs(30), followed);
        assert!(followed.await.is_ok(), "{strategy:?}");
    }
}

#[tokio::test]
async fn page_occupancy_and_sharing_are_reported() {
    let mut settings = settings();
    settings.cache.devices = ultrakv_config::Devices::Count(1);
    settings.cache.page_bytes = 64 << 10;
    let fixture = Fixture::open(settings).await;
    for (name, parent) in [("a", ""), ("b", "a"), ("c", "b"), ("d", "b")] {
        let parent = if parent.is_empty() {
            String::new()
        } else {
            format!("&parent={parent}")
        };
        let path = format!("/v1/kv/blocks/{name}?tokens=4{parent}");
        let body = noise(3 * 32_768);
        let stored = send(fixture.http(Method::PUT, &path).body(body)).await;
        assert_eq!(stored.status(), 201);
    }
    let (status, response) = json(fixture.admin(Method::GET, "/v1/pages")).await;
    assert_eq!((status, &response["page_bytes"]), (200, &value!(65_536)));
    let shard = &response["shards"][0];
    assert_eq!(
        (&shard["blocks"], &shard["used_pages"]),
        (&value!(4), &value!(8))
    );
    assert_eq!(
        (&shard["occupancy"], &shard["sharing"]),
        (&value!(0.75), &value!(1.5))
    );
    assert_eq!(
        (&shard["sequences"], &shard["scattered_blocks"]),
        (&value!(2), &value!(0))
    );
}
