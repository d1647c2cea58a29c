//! Tests of the block API: writes, full and partial reads, batches, and isolation between services.

use reqwest::{Method, RequestBuilder};
use serde_json::{Value, json as value};
use xxhash_rust::xxh3::xxh3_64;

use crate::fixture::{Fixture, failure, json, send, settings};

pub(crate) const FRAMES: &str = "application/vnd.ultrakv.blocks";

pub(crate) fn put(fixture: &Fixture, name: &str, payload: &[u8]) -> RequestBuilder {
    fixture
        .http(Method::PUT, &format!("/v1/kv/blocks/{name}"))
        .body(payload.to_vec())
}

pub(crate) fn get(fixture: &Fixture, name: &str) -> RequestBuilder {
    fixture.http(Method::GET, &format!("/v1/kv/blocks/{name}"))
}

fn exists(fixture: &Fixture, body: &Value) -> RequestBuilder {
    fixture.http(Method::POST, "/v1/kv/exists").json(body)
}

/// One frame of a batch put, as a client writes it.
pub(crate) fn frame(
    name: &str,
    parent: &str,
    tokens: u32,
    checksum: Option<u64>,
    payload: &[u8],
) -> Vec<u8> {
    let flags = u16::from(checksum.is_some()) + 2 * u16::from(!parent.is_empty());
    let mut bytes = Vec::new();
    bytes.extend_from_slice(&flags.to_le_bytes());
    for length in [name.len(), parent.len(), 0] {
        bytes.extend_from_slice(&u16::try_from(length).expect("short").to_le_bytes());
    }
    bytes.extend_from_slice(&tokens.to_le_bytes());
    bytes.extend_from_slice(&[0; 4]);
    bytes.extend_from_slice(&u64::try_from(payload.len()).expect("small").to_le_bytes());
    bytes.extend_from_slice(&checksum.unwrap_or(0).to_le_bytes());
    for part in [name.as_bytes(), parent.as_bytes(), payload] {
        bytes.extend_from_slice(part);
    }
    bytes
}

#[tokio::test]
async fn a_block_is_stored_once_and_read_whole_or_in_part() {
    let fixture = Fixture::open(settings()).await;
    let payload: Vec<u8> = (0..200_000_u32)
        .map(|number| number.to_le_bytes()[0])
        .collect();
    let checksum = format!("{:016x}", xxh3_64(&payload));
    let stored =
        put(&fixture, "chain%2F0?tokens=16", &payload).header("x-ultrakv-checksum", &checksum);
    assert_eq!(
        json(stored).await,
        (
            201,
            value!({"stored": true, "outcome": "stored", "copies": 1})
        )
    );
    let again = put(&fixture, "chain%2F0", b"something else");
    assert_eq!(
        json(again).await,
        (
            200,
            value!({"stored": true, "outcome": "known", "copies": null})
        )
    );

    let whole = send(get(&fixture, "chain%2F0")).await;
    assert_eq!(whole.status(), 200);
    assert_eq!(whole.headers()["x-ultrakv-tokens"], "16");
    assert_eq!(whole.headers()["x-ultrakv-checksum"], checksum.as_str());
    assert_eq!(whole.headers()["content-length"], "200000");
    assert_eq!(whole.bytes().await.expect("the block"), payload);

    let part = send(get(&fixture, "chain%2F0").header("range", "bytes=10-19")).await;
    assert_eq!(part.status(), 206);
    assert_eq!(part.headers()["content-range"], "bytes 10-19/200000");
    assert_eq!(
        part.bytes().await.expect("the part").as_ref(),
        &payload[10..20]
    );
    let beyond = get(&fixture, "chain%2F0").header("range", "bytes=200000-");
    assert_eq!(
        failure(beyond).await,
        (416, "range_unsatisfiable".to_owned())
    );

    let head = send(fixture.http(Method::HEAD, "/v1/kv/blocks/chain%2F0")).await;
    assert_eq!(head.headers()["content-length"], "200000");
    let removed = fixture.http(Method::DELETE, "/v1/kv/blocks/chain%2F0");
    assert_eq!(json(removed).await, (200, value!({"removed": true})));
    let removed = fixture.http(Method::DELETE, "/v1/kv/blocks/chain%2F0");
    assert_eq!(json(removed).await, (200, value!({"removed": false})));
    let (status, problem) = json(get(&fixture, "chain%2F0")).await;
    assert_eq!(
        (status, problem["code"].as_str()),
        (404, Some("block_missing"))
    );
    assert_eq!(problem["documented_code"], "E002");
}

#[tokio::test]
async fn names_belong_to_a_service_and_its_salt() {
    let fixture = Fixture::open(settings()).await;
    let as_service =
        |request: RequestBuilder, service: &str| request.header("x-ultrakv-service", service);
    send(as_service(
        put(&fixture, "shared-name", b"of the pair"),
        "left",
    ))
    .await;
    let found = |service: &'static str, salt: &'static str| {
        let request =
            as_service(get(&fixture, "shared-name"), service).header("x-ultrakv-salt", salt);
        async { send(request).await.status().as_u16() }
    };
    assert_eq!(found("left", "").await, 200);
    assert_eq!(found("right", "").await, 200, "the same share group");
    assert_eq!(found("default", "").await, 404, "another domain");
    assert_eq!(found("left", "salted").await, 404, "another salt");
    let unknown = as_service(get(&fixture, "shared-name"), "nobody");
    assert_eq!(failure(unknown).await, (400, "service_unknown".to_owned()));
}

#[tokio::test]
async fn invalid_blocks_are_refused() {
    let fixture = Fixture::open(settings()).await;
    let check = async |request: RequestBuilder, status: u16, code: &str| {
        assert_eq!(failure(request).await, (status, code.to_owned()));
    };
    check(put(&fixture, "empty", b""), 400, "block_empty").await;
    check(put(&fixture, &"n".repeat(513), b"x"), 400, "name_invalid").await;
    check(put(&fixture, "%ff%fe", b"x"), 400, "name_invalid").await;
    check(
        put(&fixture, "a?tokens=9999999", b"x"),
        400,
        "tokens_invalid",
    )
    .await;
    check(put(&fixture, "a?pin=hard", b"x"), 400, "query_invalid").await;
    check(put(&fixture, "a?tokenz=1", b"x"), 400, "query_invalid").await;
    check(put(&fixture, "a?ack=some", b"x"), 400, "query_invalid").await;
    let batch = |query: &str| {
        let path = format!("/v1/kv/put?{query}");
        let request = fixture
            .http(Method::POST, &path)
            .header("content-type", FRAMES);
        request.body(frame("a", "", 16, None, b"x"))
    };
    check(batch("ack=some"), 400, "query_invalid").await;
    check(batch("pin=hard"), 400, "query_invalid").await;
    let wrong = put(&fixture, "a", b"x").header("x-ultrakv-checksum", "0000000000000000");
    check(wrong, 400, "checksum_mismatch").await;
    let odd = put(&fixture, "a", b"x").header("x-ultrakv-checksum", "xxh3");
    check(odd, 400, "checksum_invalid").await;
    assert_eq!(
        send(get(&fixture, "a")).await.status(),
        404,
        "nothing of it was stored"
    );
    let many: Vec<String> = (0..1_025).map(|number| number.to_string()).collect();
    check(exists(&fixture, &value!({"keys": many})), 400, "batch_size").await;
    check(exists(&fixture, &value!({"keys": []})), 400, "batch_size").await;
    check(
        exists(&fixture, &value!({"keys": [""]})),
        400,
        "name_invalid",
    )
    .await;
    check(
        exists(&fixture, &value!({"keys": ["a"], "lease_ms": 0})),
        400,
        "lease_invalid",
    )
    .await;
    check(
        exists(&fixture, &value!({"keys": ["a"], "leese": 1})),
        400,
        "field_invalid",
    )
    .await;
}

#[tokio::test]
async fn exists_reports_the_cached_prefix_and_can_lease_it() {
    let fixture = Fixture::open(settings()).await;
    for name in ["a", "b", "d"] {
        send(put(&fixture, name, name.as_bytes())).await;
    }
    let keys = value!(["a", "b", "c", "d"]);
    let (status, response) = json(exists(&fixture, &value!({"keys": keys}))).await;
    let expected =
        value!({"present": [true, true, false, true], "prefix_blocks": 2, "lease": null});
    assert_eq!((status, response), (200, expected));
    let (_, response) = json(exists(
        &fixture,
        &value!({"keys": keys, "lease_ms": 30_000}),
    ))
    .await;
    let lease = response["lease"]["id"]
        .as_str()
        .expect("a lease")
        .to_owned();
    let release = |service: &'static str| {
        let request = fixture.http(Method::DELETE, &format!("/v1/kv/leases/{lease}"));
        json(request.header("x-ultrakv-service", service))
    };
    assert_eq!(
        release("left").await.1["released"],
        false,
        "another service's lease"
    );
    assert_eq!(release("default").await.1["released"], true);
    assert_eq!(release("default").await.1["released"], false);
    let (_, response) = json(exists(
        &fixture,
        &value!({"keys": ["c"], "lease_ms": 30_000}),
    ))
    .await;
    assert_eq!(
        response,
        value!({"present": [false], "prefix_blocks": 0, "lease": null})
    );
}

#[tokio::test]
async fn batches_store_and_read_block_by_block() {
    let fixture = Fixture::open(settings()).await;
    let good = vec![7_u8; 3_000];
    let mut body = frame("first", "", 16, Some(xxh3_64(&good)), &good);
    body.extend(frame("second", "first", 16, None, b"two"));
    body.extend(frame("broken", "", 16, Some(1), b"three"));
    body.extend(frame("", "", 16, None, b"four"));
    let request = fixture
        .http(Method::POST, "/v1/kv/put")
        .header("content-type", FRAMES)
        .body(body);
    let (status, response) = json(request).await;
    assert_eq!(
        (status, &response["stored"]),
        (200, &value!(2)),
        "{response}"
    );
    assert_eq!(response["results"][0]["outcome"], "stored");
    assert_eq!(response["results"][1]["outcome"], "stored");
    assert_eq!(response["results"][2]["code"], "checksum_mismatch");
    assert_eq!(response["results"][3]["code"], "name_invalid");

    let keys = value!({"keys": ["first", "broken", "second"]});
    let response = send(fixture.http(Method::POST, "/v1/kv/get").json(&keys)).await;
    assert_eq!(response.status(), 200);
    assert_eq!(response.headers()["content-type"], FRAMES);
    let length: usize = response.headers()["content-length"]
        .to_str()
        .expect("digits")
        .parse()
        .expect("a length");
    let body = response.bytes().await.expect("frames");
    assert_eq!(body.len(), length);
    assert_eq!(length, 3 * 24 + 3_000 + 3);
    let number = |at: usize| u64::from_le_bytes(body[at..at + 8].try_into().expect("eight bytes"));
    assert_eq!((body[0], number(8), number(16)), (1, 3_000, xxh3_64(&good)));
    assert_eq!(&body[24..3_024], good.as_slice());
    assert_eq!(&body[3_024..3_048], [0; 24], "the missing block");
    assert_eq!((body[3_048], number(3_056)), (1, 3));
    assert_eq!(&body[3_072..], b"two");

    let twice = value!({"keys": ["first", "second", "first"]});
    let twice = fixture.http(Method::POST, "/v1/kv/get").json(&twice);
    assert_eq!(failure(twice).await, (400, "batch_repeats".to_owned()));

    let cut = fixture
        .http(Method::POST, "/v1/kv/put")
        .header("content-type", FRAMES)
        .body("short");
    assert_eq!(failure(cut).await, (400, "frames_invalid".to_owned()));
    let plain = fixture.http(Method::POST, "/v1/kv/put").body("short");
    assert_eq!(failure(plain).await, (415, "not_frames".to_owned()));
}

#[tokio::test]
async fn put_responds_at_the_requested_ack_level() {
    let fixture = Fixture::open(settings()).await;
    for ack in ["one", "all", "committed"] {
        let stored = put(&fixture, &format!("{ack}?ack={ack}"), b"bytes");
        let expected = value!({"stored": true, "outcome": "stored", "copies": 1});
        assert_eq!(json(stored).await, (201, expected), "{ack}");
        let known = put(&fixture, &format!("{ack}?ack={ack}"), b"bytes");
        assert_eq!(json(known).await.1["outcome"], "known", "{ack}");
        let name = format!("{ack}-of-many");
        let request = fixture.http(Method::POST, &format!("/v1/kv/put?ack={ack}"));
        let request = request
            .header("content-type", FRAMES)
            .body(frame(&name, "", 16, None, b"more"));
        let (status, response) = json(request).await;
        assert_eq!(
            (status, &response["stored"]),
            (200, &value!(1)),
            "{response}"
        );
        assert_eq!(send(get(&fixture, &name)).await.status(), 200);
    }
}

#[tokio::test]
async fn block_larger_than_the_budget_is_refused_permanently() {
    let mut settings = settings();
    settings.cache.bytes_max = 4 << 20;
    settings.cache.entry_bytes_max = 1 << 20;
    let fixture = Fixture::open(settings).await;
    let (status, code) = failure(put(&fixture, "huge", &vec![1; 8 << 20])).await;
    assert_eq!(status, 413, "{code}");
}
