//! Tests of the whole middleware stack over real sockets, with test routes.
//!
//! Malformed requests are written as raw bytes. No test sleeps: each waits for a response, a closed connection or a signal from
//! a handler.

mod rig;

use std::time::Duration;

use rig::{Connection, RawResponse, Rig, RigPlan};

const TOKENS: &str = "default default-token-0123456\nadmin admin-token-0123456789\n";

/// Returns a GET request with these headers and no body.
fn get(path: &str, headers: &str) -> String {
    format!("GET {path} HTTP/1.1\r\nhost: localhost\r\n{headers}\r\n")
}

fn post(path: &str, headers: &str, body: &str) -> String {
    let length = body.len();
    format!(
        "POST {path} HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n\
         content-length: {length}\r\n{headers}\r\n{body}"
    )
}

fn assert_problem(response: &RawResponse, status: u16, code: &str) {
    assert_eq!(
        (response.status, response.json()["code"].as_str()),
        (status, Some(code)),
        "{response:?}"
    );
    assert_eq!(
        response.header("content-type"),
        Some("application/problem+json"),
        "{response:?}"
    );
    let body = response.json();
    for field in ["type", "title", "detail", "hint", "request_id"] {
        let text = body[field].as_str().unwrap_or_default();
        assert!(!text.is_empty(), "no {field} in {body}");
    }
    assert_eq!(body["status"], status);
    assert_eq!(body["request_id"].as_str(), response.header("x-request-id"));
}

#[tokio::test]
async fn request_is_served_and_keeps_its_id() {
    let rig = Rig::start(RigPlan::default());
    let mut connection = rig.connect().await;
    let response = connection
        .request(&post(
            "/echo",
            "x-request-id: mine-1\r\n",
            r#"{"text":"a"}"#,
        ))
        .await;
    assert_eq!(
        (response.status, response.json()["text"].as_str()),
        (200, Some("a"))
    );
    assert_eq!(response.header("x-request-id"), Some("mine-1"));
    let response = connection.request(&get("/who", "")).await;
    assert_eq!(
        response.text(),
        "default",
        "the same connection is used again"
    );
}

#[tokio::test]
async fn http2_is_served_on_the_same_port() {
    let rig = Rig::start(RigPlan::default());
    let client = reqwest::Client::builder()
        .http2_prior_knowledge()
        .build()
        .expect("a client");
    let url = format!("http://127.0.0.1:{}/who", rig.address().port());
    let response = client.get(url).send().await.expect("an answer");
    assert_eq!(response.version(), reqwest::Version::HTTP_2);
    assert_eq!(response.text().await.expect("a body"), "default");
}

#[tokio::test]
async fn oversized_content_length_is_refused_without_reading_the_body() {
    let rig = Rig::start(RigPlan {
        body_bytes_max: 1_024,
        ..RigPlan::default()
    });
    let body = "x".repeat(1 << 20);
    let response = rig.connect().await.request(&post("/echo", "", &body)).await;
    assert_problem(&response, 413, "body_too_large");
    assert_eq!(response.json()["documented_code"], "A002");
}

#[tokio::test]
async fn a_chunked_body_is_refused_where_it_becomes_too_large() {
    let rig = Rig::start(RigPlan {
        body_bytes_max: 1_024,
        ..RigPlan::default()
    });
    let mut connection = rig.connect().await;
    let head = "POST /echo HTTP/1.1\r\nhost: localhost\r\ncontent-type: application/json\r\n\
                transfer-encoding: chunked\r\n\r\n";
    connection.send(head).await;
    // The body never ends, but the response still arrives.
    for _ in 0..8 {
        connection
            .send(&format!("100\r\n{}\r\n", "x".repeat(256)))
            .await;
    }
    assert_problem(&connection.response().await, 413, "body_too_large");
}

#[tokio::test]
async fn a_connection_that_does_not_finish_its_head_is_closed() {
    let header_timeout = Duration::from_millis(200);
    let rig = Rig::start(RigPlan {
        header_timeout,
        ..RigPlan::default()
    });
    let started = [
        "",
        "G",
        "GET / HTTP/1.1\r\nhost: loc",
        "PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
    ];
    for sent in started {
        let mut connection = rig.connect().await;
        connection.send(sent).await;
        connection.assert_closed().await;
    }
    let response = rig.connect().await.request(&get("/who", "")).await;
    assert_eq!(response.status, 200);
}

#[tokio::test]
async fn a_body_that_does_not_arrive_in_time_is_given_up() {
    let request_timeout = Duration::from_millis(100);
    let rig = Rig::start(RigPlan {
        request_timeout,
        ..RigPlan::default()
    });
    let mut connection = rig.connect().await;
    let whole = post("/echo", "", r#"{"text":"never finished"}"#);
    connection.send(&whole[..whole.len() - 5]).await;
    assert_problem(&connection.response().await, 408, "body_too_slow");
}

#[tokio::test]
async fn slow_handler_times_out() {
    let request_timeout = Duration::from_millis(100);
    let rig = Rig::start(RigPlan {
        request_timeout,
        ..RigPlan::default()
    });
    let response = rig.connect().await.request(&get("/wait", "")).await;
    assert_problem(&response, 504, "deadline");
}

#[tokio::test]
async fn caller_can_shorten_but_not_extend_the_request_timeout() {
    let short_timeout = Duration::from_millis(200);
    for (request_timeout, wanted) in [(Duration::from_secs(3_600), "0.2"), (short_timeout, "3600")]
    {
        let rig = Rig::start(RigPlan {
            request_timeout,
            ..RigPlan::default()
        });
        let head = format!("x-request-timeout: {wanted}\r\n");
        let response = rig.connect().await.request(&get("/wait", &head)).await;
        assert_problem(&response, 504, "deadline");
        let head = "x-request-timeout: soon\r\n";
        let response = rig
            .connect()
            .await
            .request(&post("/echo", head, "{}"))
            .await;
        assert_problem(&response, 400, "timeout_invalid");
    }
}

#[tokio::test]
async fn concurrent_requests_are_limited() {
    let mut rig = Rig::start(RigPlan {
        requests_concurrent_max: 1,
        ..RigPlan::default()
    });
    let mut first = rig.connect().await;
    first.send(&get("/wait", "")).await;
    rig.waiting().await;
    let response = rig.connect().await.request(&get("/who", "")).await;
    assert_problem(&response, 429, "busy");
    assert_eq!(response.header("retry-after"), Some("1"));
    assert_eq!(
        rig.connect()
            .await
            .request(&get("/health", ""))
            .await
            .status,
        200,
        "probes get in"
    );
    rig.release();
    assert_eq!(first.response().await.status, 200);
    assert_eq!(
        rig.connect().await.request(&get("/who", "")).await.status,
        200
    );
}

#[tokio::test]
async fn longest_idle_connection_is_evicted_at_the_limit() {
    let rig = Rig::start(RigPlan {
        connections_max: 2,
        ..RigPlan::default()
    });
    let mut oldest = rig.connect().await;
    assert_eq!(oldest.request(&get("/who", "")).await.status, 200);
    let mut younger = rig.connect().await;
    assert_eq!(younger.request(&get("/who", "")).await.status, 200);
    let mut newest = rig.connect().await;
    assert_eq!(newest.request(&get("/who", "")).await.status, 200);
    oldest.assert_closed().await;
    assert_eq!(younger.request(&get("/who", "")).await.status, 200);
}

#[tokio::test]
async fn new_connection_gets_503_at_the_limit_if_none_is_idle() {
    let mut rig = Rig::start(RigPlan {
        connections_max: 1,
        ..RigPlan::default()
    });
    let mut busy = rig.connect().await;
    busy.send(&get("/wait", "")).await;
    rig.waiting().await;
    let refused = rig.connect().await.request(&get("/who", "")).await;
    assert_eq!(
        (refused.status, refused.json()["code"].as_str()),
        (503, Some("connections_full"))
    );
    assert_eq!(refused.header("retry-after"), Some("1"));
    rig.release();
    assert_eq!(busy.response().await.status, 200);
}

#[tokio::test]
async fn a_thousand_silent_connections_do_not_keep_a_client_out() {
    let rig = Rig::start(RigPlan {
        connections_max: 16,
        ..RigPlan::default()
    });
    let mut silent = Vec::new();
    for _ in 0..1_000 {
        silent.push(rig.connect().await);
    }
    assert_eq!(
        rig.connect().await.request(&get("/who", "")).await.status,
        200
    );
}

#[tokio::test]
async fn token_file_makes_a_valid_token_required() {
    let rig = Rig::start(RigPlan {
        tokens: Some(TOKENS),
        ..RigPlan::default()
    });
    let mut connection = rig.connect().await;
    let rows = [
        ("", 401, "token_missing"),
        ("x-ultrakv-service: default\r\n", 401, "token_missing"),
        (
            "authorization: Bearer wrong-token-0123456\r\n",
            401,
            "token_unknown",
        ),
        (
            "authorization: Basic ZGVmYXVsdA==\r\n",
            401,
            "scheme_unknown",
        ),
        ("x-api-key: admin-token-0123456789\r\n", 403, "admin_only"),
    ];
    for (headers, status, code) in rows {
        let response = connection.request(&get("/who", headers)).await;
        assert_problem(&response, status, code);
        assert_eq!(response.header("www-authenticate").is_some(), status == 401);
        let unknown = connection.request(&get("/nowhere", headers)).await;
        assert_eq!(
            unknown.status, status,
            "a stranger does not learn which routes there are"
        );
    }
    let token = "authorization: Bearer default-token-0123456\r\n";
    assert_eq!(
        connection.request(&get("/who", token)).await.text(),
        "default"
    );
    assert_eq!(connection.request(&get("/health", "")).await.status, 200);
}

#[tokio::test]
async fn without_a_token_file_web_pages_from_elsewhere_are_kept_out() {
    let rig = Rig::start(RigPlan::default());
    let send = async |head: &str| {
        rig.connect()
            .await
            .request(&format!("{head}\r\n\r\n"))
            .await
    };
    let response = send("GET /who HTTP/1.1\r\nhost: evil.example:7800").await;
    assert_problem(&response, 421, "host_foreign");
    let response =
        send("GET /who HTTP/1.1\r\nhost: localhost\r\norigin: https://evil.example").await;
    assert_problem(&response, 403, "cross_site");
    let response = send("GET /who HTTP/1.0\r\nconnection: close").await;
    assert_problem(&response, 400, "host_missing");
    let response = send("GET /who HTTP/1.1\r\nhost: [::1]:7800\r\norigin: http://[::1]:7800").await;
    assert_eq!(response.status, 200);
}

#[tokio::test]
async fn unknown_routes_and_methods_get_specific_errors() {
    let rig = Rig::start(RigPlan::default());
    let mut connection = rig.connect().await;
    let response = connection.request(&get("/ecko", "")).await;
    assert_problem(&response, 404, "route_unknown");
    assert!(
        response.json()["hint"]
            .as_str()
            .is_some_and(|hint| hint.contains("/echo"))
    );
    let response = connection.request(&get("/echo", "")).await;
    assert_problem(&response, 405, "method_not_allowed");
    assert_eq!(response.header("allow"), Some("POST"));
    let response = connection.request(&get("/v1/models/none", "")).await;
    assert_eq!(response.status, 404);
    assert_eq!(response.header("content-type"), Some("application/json"));
    assert_eq!(response.json()["error"]["type"], "invalid_request_error");
    assert_eq!(response.json()["error"]["code"], "route_unknown");
}

#[tokio::test]
async fn malformed_bodies_get_specific_errors() {
    let rig = Rig::start(RigPlan::default());
    let mut connection = rig.connect().await;
    let rows: [(&[u8], &str); 6] = [
        (b"{\"text\":\"a\"", "json_invalid"),
        (b"{\"text\":\"\xff\"}", "invalid_utf8"),
        (b"{\"text\":7}", "field_invalid"),
        (b"{\"text\":\"a\",\"more\":1}", "field_invalid"),
        (b"{}", "field_invalid"),
        (b"", "json_invalid"),
    ];
    for (body, code) in rows {
        let mut request = post("/echo", "", &" ".repeat(body.len())).into_bytes();
        let at = request.len() - body.len();
        request.splice(at.., body.iter().copied());
        connection.send_bytes(&request).await;
        assert_problem(&connection.response().await, 400, code);
    }
    let plain = "POST /echo HTTP/1.1\r\nhost: localhost\r\ncontent-length: 2\r\n\r\n{}";
    assert_problem(&connection.request(plain).await, 415, "not_json");
}

#[tokio::test]
async fn a_panic_is_one_failed_request_and_nothing_more() {
    let rig = Rig::start(RigPlan::default());
    let mut connection = rig.connect().await;
    let response = connection.request(&get("/panic", "")).await;
    assert_problem(&response, 500, "panic");
    assert!(
        !response.text().contains("secret"),
        "what the panic said stays in the log"
    );
    assert_eq!(connection.request(&get("/who", "")).await.status, 200);
}

#[tokio::test]
async fn closing_lets_requests_that_have_begun_finish() {
    let mut rig = Rig::start(RigPlan::default());
    let mut begun = rig.connect().await;
    begun.send(&get("/wait", "")).await;
    rig.waiting().await;
    let mut idle = rig.connect().await;
    assert_eq!(idle.request(&get("/who", "")).await.status, 200);
    let closing = rig.close(Duration::from_secs(30));
    idle.assert_closed().await;
    rig.assert_refuses().await;
    rig.release();
    let response = begun.response().await;
    assert_eq!(
        (response.status, response.text().as_str()),
        (200, "released")
    );
    assert!(
        closing.await.expect("the closing ends"),
        "nothing was cut off"
    );
}

#[tokio::test]
async fn closing_ends_at_its_deadline() {
    let mut rig = Rig::start(RigPlan::default());
    let mut begun = rig.connect().await;
    begun.send(&get("/wait", "")).await;
    rig.waiting().await;
    let closed = rig
        .close(Duration::from_millis(20))
        .await
        .expect("the closing ends");
    assert!(!closed, "a request was cut off, and it is said");
    begun.assert_closed().await;
}

#[tokio::test]
async fn a_client_that_goes_away_ends_its_request() {
    let mut rig = Rig::start(RigPlan::default());
    let mut connection: Connection = rig.connect().await;
    connection.send(&get("/wait", "")).await;
    rig.waiting().await;
    drop(connection);
    rig.abandoned().await;
}

#[tokio::test]
async fn rate_limited_client_gets_retry_after_and_others_are_unaffected() {
    let rig = Rig::start(RigPlan {
        tokens: Some("default default-token-0123456\ndefault default-token-6543210\n"),
        requests_max: 2,
        ..RigPlan::default()
    });
    let mut connection = rig.connect().await;
    let first = "authorization: Bearer default-token-0123456\r\n";
    for left in ["1", "0"] {
        let response = connection.request(&get("/who", first)).await;
        assert_eq!(response.status, 200);
        assert_eq!(response.header("ratelimit-limit"), Some("60000"));
        assert_eq!(response.header("ratelimit-remaining"), Some(left));
        assert_eq!(response.header("ratelimit-reset"), Some("60"));
        assert_eq!(response.header("ratelimit-policy"), Some("60000;w=60"));
    }
    let response = connection.request(&get("/who", first)).await;
    assert_problem(&response, 429, "rate_limited");
    assert_eq!(response.json()["documented_code"], "S004");
    assert_eq!(response.header("retry-after"), Some("2"));
    assert_eq!(response.header("ratelimit-remaining"), Some("0"));
    let second = "x-api-key: default-token-6543210\r\n";
    let response = connection.request(&get("/who", second)).await;
    assert_eq!(response.status, 200);
    let response = connection.request(&get("/health", "")).await;
    assert_eq!(response.status, 200, "probes are not counted");
    assert_eq!(response.header("ratelimit-limit"), None);
}
