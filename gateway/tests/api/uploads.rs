//! Tests of blocks that are streamed into pages over HTTP: large, slow and concurrent uploads.

use std::time::Duration;

use futures::future::join_all;
use reqwest::Method;
use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use ultrakv_config::{Devices, ServiceSettings};
use xxhash_rust::xxh3::xxh3_64;

use crate::blocks::{FRAMES, frame, get, put};
use crate::fixture::{Fixture, failure, json, send, settings};

const MIB: usize = 1 << 20;

/// Returns `length` pseudo-random bytes derived from `seed`, so that mixed-up or shifted payloads are detected.
pub(crate) fn payload(seed: u8, length: usize) -> Vec<u8> {
    let mut bytes = vec![0; length];
    let mut hasher = blake3::Hasher::new();
    hasher.update(&[seed]).finalize_xof().fill(&mut bytes);
    bytes
}

async fn read(fixture: &Fixture, name: &str) -> Vec<u8> {
    let response = send(get(fixture, name)).await;
    assert_eq!(response.status(), 200, "{name}");
    response.bytes().await.expect("a body").into()
}

/// Sends the head of a PUT and the first of its bytes.
async fn begin_put(
    fixture: &Fixture,
    name: &str,
    length: usize,
    first: &[u8],
) -> BufReader<TcpStream> {
    let mut stream = TcpStream::connect(fixture.http_address())
        .await
        .expect("a connection");
    let head = format!(
        "PUT /v1/kv/blocks/{name} HTTP/1.1\r\nhost: localhost\r\ncontent-length: {length}\r\n\r\n"
    );
    stream
        .write_all(&[head.as_bytes(), first].concat())
        .await
        .expect("sent");
    BufReader::new(stream)
}

/// The next line of the response that contains `part`.
async fn line_with(stream: &mut BufReader<TcpStream>, part: &str) -> String {
    let mut lines = stream.lines();
    loop {
        let line = lines.next_line().await.expect("read").expect("such a line");
        if line.contains(part) {
            return line;
        }
    }
}

/// The sums over all shards of the bytes in use and of the budgets.
async fn shards(fixture: &Fixture) -> (u64, u64) {
    let deadline = fixture.cluster().clock().deadline(Duration::from_secs(30));
    let reports = fixture
        .cluster()
        .cache()
        .stats(deadline)
        .await
        .expect("reports");
    reports.iter().fold((0, 0), |(used, sum), report| {
        let budget = report.budget.bytes_max;
        (used + report.stats.usage.bytes, sum + budget)
    })
}

async fn until(fixture: &Fixture, holds: impl Fn((u64, u64)) -> bool) {
    let wait = async { while !holds(shards(fixture).await) {} };
    tokio::time::timeout(Duration::from_secs(30), wait)
        .await
        .expect("it comes to that");
}

#[tokio::test]
async fn a_quarter_of_the_budget_is_stored_whatever_the_number_of_shards() {
    for count in [1, 4, 16] {
        let mut settings = settings();
        settings.cache.bytes_max = 16 << 20;
        settings.cache.entry_bytes_max = 1 << 20;
        settings.cache.devices = Devices::Count(count);
        // So that no block is declined.
        settings.cache.policy = Some("lru".to_owned());
        let fixture = Fixture::open(settings).await;
        for seed in 0..6 {
            let (name, block) = (seed.to_string(), payload(seed, 4 * MIB));
            assert_eq!(
                json(put(&fixture, &name, &block)).await.0,
                201,
                "{count} shards"
            );
            assert!(read(&fixture, &name).await == block, "{count} shards");
            let (used, budget) = shards(&fixture).await;
            assert!(used <= 16 << 20 && budget == 16 << 20, "{used} of {budget}");
        }
    }
}

#[tokio::test]
async fn a_block_above_the_limit_is_refused_by_name_before_its_body_is_sent() {
    let mut settings = settings();
    settings.cache.bytes_max = 256 << 20;
    let fixture = Fixture::open(settings).await;
    let mut stream = begin_put(&fixture, "big", 64 * MIB + 1, b"").await;
    assert!(line_with(&mut stream, "HTTP/1.1").await.contains(" 413 "));
    stream.get_mut().shutdown().await.expect("shut down");
    let problem = line_with(&mut stream, "body_too_large").await;
    assert!(problem.contains("the limit is 67108864"), "{problem}");
}

#[tokio::test]
async fn a_sender_that_stalls_gives_its_pages_back_and_is_stored_when_it_goes_on() {
    let fixture = Fixture::open(settings()).await;
    let block = payload(1, 16 * MIB);
    let (first, rest) = block.split_at(100_001);
    let mut stream = begin_put(&fixture, "slow", block.len(), first).await;
    until(&fixture, |(used, ..)| used >= 16 << 20).await;
    until(&fixture, |(used, ..)| used < 16 << 20).await;
    stream.write_all(rest).await.expect("sent");
    assert!(line_with(&mut stream, "HTTP/1.1").await.contains(" 201 "));
    assert!(read(&fixture, "slow").await == block);
}

#[tokio::test(flavor = "multi_thread")]
async fn more_writers_than_fit_at_once_all_succeed() {
    let mut settings = settings();
    settings.cache.policy = Some("lru".to_owned());
    let fixture = Fixture::open(settings).await;
    let block = payload(2, 12 * MIB);
    let puts = (0..8).map(|number| json(put(&fixture, &number.to_string(), &block)));
    for (status, response) in join_all(puts).await {
        assert_eq!(status, 201, "{response}");
    }
}

#[tokio::test]
async fn a_streamed_batch_goes_on_after_a_refused_block_and_stops_at_a_malformed_frame() {
    let fixture = Fixture::open(settings()).await;
    let batch = |body: Vec<u8>| {
        let request = fixture.http(Method::POST, "/v1/kv/put");
        request.header("content-type", FRAMES).body(body)
    };
    let block = payload(3, 3 * MIB + 17);
    let frames = [
        frame("wrong", "", 16, Some(1), &block),
        frame("", "", 16, None, &block),
        frame("right", "wrong", 16, Some(xxh3_64(&block)), &block),
    ];
    let (status, response) = json(batch(frames.concat())).await;
    assert_eq!(status, 200, "{response}");
    let codes = [0, 1, 2].map(|at| response["results"][at]["code"].as_str());
    assert_eq!(
        codes,
        [Some("checksum_mismatch"), Some("name_invalid"), None]
    );
    assert!(read(&fixture, "right").await == block);
    assert_eq!(send(get(&fixture, "wrong")).await.status(), 404);

    for (name, length, status) in [("short", MIB, 404), ("long", 5 * MIB, 200)] {
        let body = [
            frame(name, "", 16, None, &payload(4, length)),
            b"cut".to_vec(),
        ];
        assert_eq!(
            failure(batch(body.concat())).await,
            (400, "frames_invalid".to_owned())
        );
        assert_eq!(send(get(&fixture, name)).await.status(), status, "{name}");
    }
}

/// Returns how many of these blocks are cached, and the length of the cached prefix.
async fn held(fixture: &Fixture, names: &[String]) -> (usize, usize) {
    let mut present = Vec::new();
    for names in names.chunks(1_024) {
        let exists = fixture.http(Method::POST, "/v1/kv/exists");
        let (_, response) = json(exists.json(&serde_json::json!({"keys": names}))).await;
        let response = response["present"].as_array().expect("a list").iter();
        present.extend(response.map(|is_present| is_present == true));
    }
    let leading = present.iter().take_while(|is_present| **is_present).count();
    (
        present.iter().filter(|is_present| **is_present).count(),
        leading,
    )
}

#[tokio::test]
async fn a_chain_longer_than_the_cache_keeps_its_head_under_every_policy() {
    for policy in ultrakv_cache::PolicyKind::all() {
        let mut settings = settings();
        (settings.cache.bytes_max, settings.cache.entry_bytes_max) = (2 << 20, 0);
        settings.cache.policy = Some(policy.descriptor().name.to_owned());
        let fixture = Fixture::open(settings).await;
        let names: Vec<String> = (0..300).map(|depth| depth.to_string()).collect();
        let (block, mut parent, mut body) = (payload(5, 16 << 10), "", Vec::new());
        for name in &names {
            body.extend(frame(name, parent, 16, None, &block));
            parent = name;
        }
        let request = fixture.http(Method::POST, "/v1/kv/put");
        assert_eq!(
            json(request.header("content-type", FRAMES).body(body))
                .await
                .0,
            200
        );
        // The first of the two shards is full after 64 blocks at the earliest.
        let (held, leading) = held(&fixture, &names).await;
        assert!(
            leading >= 60 && leading * 2 > held,
            "{policy:?}: {leading} of {held}"
        );
    }
}

#[tokio::test]
async fn nine_tenths_of_a_full_cache_are_payload_at_the_worst_block_size() {
    let mut settings = settings();
    (settings.cache.bytes_max, settings.cache.entry_bytes_max) = (8 << 20, 0);
    let fixture = Fixture::open(settings).await;
    let block = payload(6, (16 << 10) + 1);
    let names: Vec<String> = (0..1_000).map(|number| number.to_string()).collect();
    let body: Vec<u8> = names
        .iter()
        .flat_map(|name| frame(name, "", 16, None, &block))
        .collect();
    let request = fixture.http(Method::POST, "/v1/kv/put");
    assert_eq!(
        json(request.header("content-type", FRAMES).body(body))
            .await
            .0,
        200
    );
    let (held, _) = held(&fixture, &names).await;
    assert!(held * block.len() * 10 >= 9 * 8 * MIB, "{held} blocks");
}

#[tokio::test]
async fn failed_oversize_blocks_do_not_empty_the_cache() {
    let mut settings = settings();
    (settings.cache.bytes_max, settings.cache.entry_bytes_max) = (16 << 20, 0);
    settings.cache.devices = Devices::Count(4);
    let small_quota = ServiceSettings {
        bytes_max: Some(1 << 20),
        ..ServiceSettings::default()
    };
    settings.services.insert("left".to_owned(), small_quota);
    let fixture = Fixture::open(settings).await;
    // Six MiB: that leaves capacity for one oversize block's loan, but not for three.
    let names: Vec<String> = (0..96).map(|number| number.to_string()).collect();
    let (small, large) = (payload(7, 64 << 10), payload(8, 3 * MIB));
    for name in &names {
        assert_eq!(json(put(&fixture, name, &small)).await.0, 201);
    }
    for name in ["a", "b", "c", "d"] {
        let beyond_quota = put(&fixture, name, &large).header("x-ultrakv-service", "left");
        assert_eq!(failure(beyond_quota).await, (507, "quota_full".to_owned()));
        let damaged = put(&fixture, name, &large).header("x-ultrakv-checksum", "0000000000000000");
        assert_eq!(
            failure(damaged).await,
            (400, "checksum_mismatch".to_owned())
        );
    }
    assert_eq!(held(&fixture, &names).await.0, names.len());
}

#[tokio::test]
async fn a_block_whose_parent_was_deleted_is_stored_in_a_cache_that_is_mostly_full() {
    let mut settings = settings();
    (settings.cache.bytes_max, settings.cache.entry_bytes_max) = (4 << 20, 0);
    settings.cache.devices = Devices::Count(1);
    let fixture = Fixture::open(settings).await;
    for name in ["x", "y", "z"] {
        assert_eq!(json(put(&fixture, name, &payload(9, MIB))).await.0, 201);
    }
    assert_eq!(json(put(&fixture, "a", b"parent")).await.0, 201);
    send(fixture.http(Method::DELETE, "/v1/kv/blocks/a")).await;
    assert_eq!(json(put(&fixture, "b?parent=a", b"child")).await.0, 201);
}
