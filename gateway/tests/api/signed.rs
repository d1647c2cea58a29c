//! Tests of signed requests: valid, replayed and altered.

use std::fs;
use std::time::Duration;

use aws_lc_rs::{digest, hmac};
use reqwest::{Method, RequestBuilder};

use crate::fixture::{Fixture, failure, limit_failed_attempts, send, settings};

const SECRET: &str = "0123456789abcdef0123456789abcdef";
const PATH: &str = "/v1/kv/entries/a?class=cached";

async fn fixture(forgeries_max: u32) -> Fixture {
    let folder = tempfile::tempdir().expect("a folder");
    let file = folder.path().join("signers");
    fs::write(&file, format!("robot left:write {SECRET}\n")).expect("written");
    let mut settings = settings();
    settings.auth.signer_file = Some(file);
    limit_failed_attempts(&mut settings, forgeries_max);
    Fixture::open(settings).await
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Builds a request that is signed as the book describes.
fn put(
    fixture: &Fixture,
    secret: &str,
    nonce: &str,
    seconds_ago: u64,
    body: &str,
) -> RequestBuilder {
    let time = (fixture.cluster().clock().unix().seconds() - seconds_ago).to_string();
    let digest = hex(digest::digest(&digest::SHA256, body.as_bytes()).as_ref());
    let lines = ["PUT", PATH, "", "robot", &time, nonce, &digest].join("\n");
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
    let signature = hex(hmac::sign(&key, lines.as_bytes()).as_ref());
    fixture
        .http(Method::PUT, PATH)
        .header("x-ultrakv-key", "robot")
        .header("x-ultrakv-time", time)
        .header("x-ultrakv-nonce", nonce)
        .header("x-ultrakv-body-sha256", digest)
        .header("x-ultrakv-signature", signature)
        .body(body.to_owned())
}

#[tokio::test]
async fn signed_request_is_accepted_once_and_only_unaltered() {
    let fixture = fixture(60).await;
    let once = || put(&fixture, SECRET, "nonce-0000000001", 0, "value");
    let first = send(once()).await;
    assert!(
        first.status().is_success(),
        "{}",
        first.text().await.unwrap_or_default()
    );
    let code = async |request: RequestBuilder| failure(request).await;
    let refused = |code: &str| (401, code.to_owned());
    assert_eq!(code(once()).await, refused("signature_replayed"));
    let by = fixture.cluster().clock().deadline(Duration::from_secs(60));
    fixture
        .cluster()
        .admin()
        .purge("default", by)
        .await
        .expect("purged");
    assert_eq!(code(once()).await, refused("signature_replayed"));
    let late = put(&fixture, SECRET, "nonce-0000000002", 120, "value");
    assert_eq!(code(late).await, refused("signature_late"));
    let forged = put(
        &fixture,
        &SECRET.replace('0', "1"),
        "nonce-0000000003",
        0,
        "value",
    );
    assert_eq!(code(forged).await, refused("signature_wrong"));
    let changed = put(&fixture, SECRET, "nonce-0000000004", 0, "value").body("other");
    assert_eq!(code(changed).await, refused("body_forged"));
    let twice = put(&fixture, SECRET, "nonce-0000000005", 0, "value").bearer_auth("a-token");
    assert_eq!(code(twice).await, (400, "proof_twice".to_owned()));
}

#[tokio::test]
async fn forged_signatures_throttle_their_key_at_that_address() {
    let fixture = fixture(2).await;
    let other = SECRET.replace('0', "1");
    for nonce in ["nonce-0000000001", "nonce-0000000002"] {
        let refused = failure(put(&fixture, &other, nonce, 0, "value")).await;
        assert_eq!(refused, (401, "signature_wrong".to_owned()));
    }
    for secret in [&*other, SECRET] {
        let refused = failure(put(&fixture, secret, "nonce-0000000003", 0, "value")).await;
        assert_eq!(refused, (429, "proofs_held_back".to_owned()));
    }
}
