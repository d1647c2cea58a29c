//! Tests of rate limits, quotas, batches and conversations.

use std::time::Duration;

use reqwest::Method;
use serde_json::{Value, json};
use ultrakv_config::Rate;

use crate::fixture::{
    Fixture, json, retry_while_unavailable, send, settings, settings_with_services,
};

const PROCESS: &str = "/api/v1/kv-cache/process";

/// A daily rate, so slow that the bucket does not refill during a test.
const fn per_day(requests: u32) -> Rate {
    Rate {
        requests,
        window: Duration::from_secs(86_400),
    }
}

fn request_body(text: &str) -> Value {
    json!({"text": text, "max_length": 4, "temperature": 0})
}

#[tokio::test(flavor = "multi_thread")]
async fn rate_limit_applies_only_to_that_listener_and_service() {
    let mut settings = settings();
    settings.limits.engine_rate = per_day(2);
    let left = settings.services.get_mut("left").expect("a service");
    left.rate = Some(per_day(1));
    let fixture = Fixture::open(settings).await;
    let models = || fixture.http(Method::GET, "/v1/models");
    for remaining in ["1", "0"] {
        let response = send(models()).await;
        assert_eq!(response.status(), 200);
        assert_eq!(response.headers()["ratelimit-remaining"], remaining);
    }
    let refused = send(models()).await;
    assert_eq!(refused.status(), 429);
    assert_eq!(refused.headers()["ratelimit-policy"], "2;w=86400");
    assert!(refused.headers().contains_key("retry-after"));
    let problem: Value = refused.json().await.expect("a problem");
    assert_eq!(problem["error"]["code"], "rate_limited", "{problem}");

    let of_left = || models().header("x-ultrakv-service", "left");
    assert_eq!(send(of_left()).await.status(), 200);
    assert_eq!(send(of_left()).await.status(), 429);
    let blocks = fixture.http(Method::GET, "/v1/kv/entries/none");
    assert_eq!(
        send(blocks).await.status(),
        404,
        "blocks have a rate of their own"
    );
    assert_eq!(
        send(fixture.http(Method::GET, "/health")).await.status(),
        200
    );
    assert_eq!(
        send(fixture.admin(Method::GET, "/status")).await.status(),
        200
    );
    assert!(fixture.close().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn operators_see_and_set_what_services_may_use() {
    let mut settings = settings();
    settings.cache.page_bytes = 64 << 10;
    let fixture = Fixture::open(settings).await;
    let (status, response) = json(
        fixture
            .http(Method::POST, PROCESS)
            .json(&request_body(&"word ".repeat(60))),
    )
    .await;
    assert_eq!(status, 200, "{response}");
    let (status, response) = json(fixture.admin(Method::GET, "/v1/quotas")).await;
    assert_eq!(status, 200);
    let of = |response: &Value, service: &str| {
        let services = response["services"].as_array().expect("a list");
        let found = services.iter().find(|one| {
            one["services"]
                .as_array()
                .is_some_and(|names| names.contains(&json!(service)))
        });
        found.cloned().expect("the service")
    };
    let default = of(&response, "default");
    assert!(default["block_bytes"].as_u64() > Some(0), "{default}");
    assert_eq!(default["bytes_max"], Value::Null);
    assert_eq!(of(&response, "left"), of(&response, "right"), "they share");

    let quota = json!({"bytes_max": 1_000_000, "requests_per_minute_max": 1});
    let set = fixture
        .admin(Method::PUT, "/v1/quotas/default")
        .json(&quota);
    let (status, response) = json(set).await;
    assert_eq!(
        (status, &of(&response, "default")["bytes_max"]),
        (200, &json!(1_000_000))
    );
    // A block takes a page of 64 KiB: with less, nothing would ever be kept.
    for (small, least) in [
        (json!({"bytes_max": 65_535}), "65536"),
        (json!({"tokens_max": 15}), "16"),
    ] {
        let set = fixture
            .admin(Method::PUT, "/v1/quotas/default")
            .json(&small);
        let (status, response) = json(set).await;
        assert_eq!(
            (status, &response["code"]),
            (409, &json!("quota_too_small"))
        );
        let detail = response["detail"].as_str().expect("a sentence");
        assert!(detail.contains(least), "{detail}");
    }
    let models = || fixture.http(Method::GET, "/v1/models");
    assert_eq!(send(models()).await.status(), 200);
    assert_eq!(send(models()).await.status(), 429, "all clients together");
    let (status, response) = json(fixture.admin(Method::DELETE, "/v1/quotas/default")).await;
    assert_eq!(
        (status, &of(&response, "default")["bytes_max"]),
        (200, &Value::Null)
    );
    assert_eq!(send(models()).await.status(), 200);
    let set = fixture.admin(Method::PUT, "/v1/quotas/nobody").json(&quota);
    let (status, response) = json(set).await;
    assert_eq!(
        (status, &response["code"]),
        (409, &json!("unknown_service"))
    );
    assert!(fixture.close().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn batch_keeps_its_order_and_reports_each_failure() {
    let fixture = Fixture::open(settings()).await;
    let requests = json!({"requests": [request_body("one"), {"text": ""}, request_body("two"), request_body("one"), {"text": "a", "stream": true}]});
    let batch = fixture.http(Method::POST, "/api/v1/kv-cache/process/batch");
    let (status, response) = json(batch.json(&requests)).await;
    assert_eq!(status, 200, "{response}");
    assert_eq!(
        (&response["succeeded"], &response["failed"]),
        (&json!(3), &json!(2))
    );
    let result = |index: usize| &response["results"][index];
    assert_eq!(result(0)["answer"]["result"], result(3)["answer"]["result"]);
    assert_eq!(result(3)["answer"]["metadata"]["coalesced"], true);
    assert_eq!(result(1)["error"]["param"], "requests[1].text");
    assert_eq!(result(4)["error"]["code"], "field_invalid");
    let (_, alone) = json(
        fixture
            .http(Method::POST, PROCESS)
            .json(&request_body("two")),
    )
    .await;
    assert_eq!(result(2)["answer"]["result"], alone["result"]);
    assert!(fixture.close().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_session_continues_with_only_what_is_new() {
    let fixture = Fixture::open(settings()).await;
    let send_turn = async |text: &str| {
        let mut body = request_body(text);
        body["session_id"] = json!("s");
        body["continues"] = json!(true);
        let (status, response) = json(fixture.http(Method::POST, PROCESS).json(&body)).await;
        assert_eq!(status, 200, "{response}");
        response
    };
    let first = send_turn(&"a long beginning of a conversation ".repeat(4)).await;
    let second = send_turn(" and then?").await;
    let tokens =
        |response: &Value, name: &str| response["metadata"][name].as_u64().expect("a count");
    assert!(tokens(&second, "prompt_tokens") > tokens(&first, "prompt_tokens"));
    assert!(tokens(&second, "reused_tokens") > 0, "{second}");
    assert!(tokens(&second, "computed_tokens") < tokens(&first, "prompt_tokens"));
    assert!(fixture.close().await);
}

#[tokio::test(flavor = "multi_thread")]
async fn service_rate_applies_at_every_listener_that_reaches_it() {
    let mut settings = settings_with_services(None);
    settings.services.get_mut("bul").expect("a service").rate = Some(per_day(1));
    let fixture = Fixture::open(settings).await;
    let own = fixture.service("bul", Method::GET, "/tasks");
    assert_ne!(send(own).await.status(), 429);
    let mounted = fixture.service("integration_system", Method::GET, "/api/v1/bul/tasks");
    let refused = send(mounted).await;
    assert_eq!(refused.status(), 429);
    assert_eq!(refused.headers()["ratelimit-remaining"], "0");
}

#[tokio::test(flavor = "multi_thread")]
async fn service_with_full_entry_quota_leaves_capacity_for_others() {
    let mut settings = settings();
    settings.cache.entry_bytes_max = 4 << 20;
    let fixture = Fixture::open(settings).await;
    let put = async |service: &str, number: u32| {
        // One hash tag, so one shard.
        let path = format!("/v1/kv/entries/%7Btag%7D{number}");
        let put = || {
            fixture
                .http(Method::PUT, &path)
                .header("x-ultrakv-service", service)
                .body(vec![0; 64 << 10])
        };
        retry_while_unavailable(put).await.status()
    };
    let mut kept = 0;
    while put("left", kept).await.is_success() {
        kept += 1;
    }
    assert_eq!(put("left", kept).await, 507);
    assert!(put("left", 0).await.is_success(), "what does not grow");
    assert!(put("default", 0).await.is_success());
}
