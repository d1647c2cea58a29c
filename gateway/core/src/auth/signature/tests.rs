//! Tests of signed requests, including tampering with each signed part.

use axum::http::HeaderValue;
use http_body_util::BodyExt as _;

use super::*;

const SECRET: &str = "0123456789abcdef0123456789abcdef";

fn signers() -> Signers {
    Signers::parse(&format!("robot bul:write {SECRET}\n")).expect("a file")
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn sha256(body: &str) -> String {
    hex(digest::digest(&digest::SHA256, body.as_bytes()).as_ref())
}

/// The headers of a signed request, as a client makes them from the documentation.
fn signed(method: &str, target: &str, body: &str) -> HeaderMap {
    let lines = [
        method,
        target,
        "",
        "robot",
        "1000",
        "0123456789abcdef",
        &sha256(body),
    ];
    let key = hmac::Key::new(hmac::HMAC_SHA256, SECRET.as_bytes());
    let signature = hex(hmac::sign(&key, lines.join("\n").as_bytes()).as_ref());
    let headers = [
        (KEY, "robot"),
        (TIME, "1000"),
        (NONCE, "0123456789abcdef"),
        (BODY, lines[6]),
        (SIGNATURE, &signature),
    ];
    let header = |(name, value): (HeaderName, &str)| {
        (name, HeaderValue::from_str(value).expect("visible ASCII"))
    };
    headers.map(header).into_iter().collect()
}

fn check(headers: &HeaderMap, method: Method, target: &'static str) -> bool {
    let fields = SignatureFields::read(headers).expect("well formed");
    let signers = signers();
    let signer = signers.find(fields.name).expect("a known signer");
    signer.signed(&method, &Uri::from_static(target), &fields)
}

#[test]
fn a_signature_is_good_for_one_request_and_no_other() {
    let headers = signed("POST", "/v1/a?b=c", "{}");
    assert!(check(&headers, Method::POST, "/v1/a?b=c"));
    assert!(!check(&headers, Method::PUT, "/v1/a?b=c"));
    assert!(!check(&headers, Method::POST, "/v1/a?b=d"));
    assert!(!check(&headers, Method::POST, "/v1/a"));
    let other = sha256("[]");
    for (name, value) in [
        (TIME, "1001"),
        (NONCE, "0123456789abcdeg"),
        (BODY, other.as_str()),
        (SERVICE, "gamma"),
    ] {
        let mut changed = headers.clone();
        changed.insert(&name, HeaderValue::from_str(value).expect("visible ASCII"));
        assert!(!check(&changed, Method::POST, "/v1/a?b=c"), "{name}");
    }
}

#[test]
fn a_request_is_late_a_minute_after_it_was_signed() {
    let headers = signed("GET", "/", "");
    let fields = SignatureFields::read(&headers).expect("well formed");
    let late = [939, 940, 1_000, 1_060, 1_061].map(|now| fields.is_late(now));
    assert_eq!(late, [true, false, false, false, true]);
}

#[test]
fn malformed_headers_are_reported_by_name() {
    let refused = |name: HeaderName, value: &'static str| {
        let mut headers = signed("GET", "/", "");
        headers.insert(name, HeaderValue::from_static(value));
        SignatureFields::read(&headers)
            .err()
            .map(|problem| problem.code())
    };
    assert_eq!(refused(TIME, "now"), Some("signature_header"));
    assert_eq!(refused(NONCE, "short"), Some("signature_header"));
    assert_eq!(
        refused(NONCE, "with a blank inside"),
        Some("signature_header")
    );
    assert_eq!(refused(BODY, "ABC"), Some("signature_header"));
    assert_eq!(refused(API_KEY, "a-token-beside-it"), Some("proof_twice"));
    let mut headers = signed("GET", "/", "");
    headers.remove(NONCE);
    assert!(SignatureFields::read(&headers).is_err());
}

#[tokio::test]
async fn a_body_that_was_not_signed_ends_with_an_error() {
    let read = async |sent: &'static str, signed: &str| {
        let expected = from_hex(&sha256(signed)).expect("a digest");
        let body = Body::new(SignedBody::new(Body::from(sent), expected));
        body.collect().await.map(|read| read.to_bytes())
    };
    assert_eq!(read("{}", "{}").await.expect("as signed"), "{}");
    assert_eq!(read("", "").await.expect("as signed"), "");
    for (sent, signed) in [("{}", "[]"), ("", "{}"), ("{}", "")] {
        let error = read(sent, signed).await.expect_err("forged");
        assert!(is_forged(&error), "{sent}");
    }
}

#[test]
fn a_wrong_file_is_refused_with_its_line_and_without_its_secrets() {
    for (line, expected) in [
        (format!("robot {SECRET}"), "three fields"),
        (format!("robot bul {SECRET}"), "not a list of scopes"),
        ("robot bul:read hidden".to_owned(), "fewer than 32"),
        (
            format!("a bul:read {SECRET}\na bul:read {SECRET}"),
            "listed twice",
        ),
    ] {
        let error = Signers::parse(&format!("# one\n{line}")).expect_err(&line);
        let message = error.to_string();
        assert!(message.contains(expected), "{message}");
        assert!(
            !message.contains("hidden") && !message.contains(SECRET),
            "{message}"
        );
    }
    assert!(!format!("{:?}", signers()).contains(SECRET));
}
