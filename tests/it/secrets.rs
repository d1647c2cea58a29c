//! Tests that secrets appear in no log line, at any level, and in no displayed setting.

use std::fs;
use std::time::Duration;

use reqwest::{Client, StatusCode};
use serde_json::{Value, json};
use ultrakv_tests::{Node, ultrakv};

const COMMAND_WITHIN: Duration = Duration::from_secs(120);
const TOKEN: &str = "default-token-S3CRET-0123456789";
const ADMIN: &str = "admin-token-S3CRET-0123456789";
const SIGNING: &str = "signing-S3CRET-0123456789abcdef0123456789";

/// Runs a command that must succeed, and returns its stdout and stderr.
fn run_ok(arguments: &[&str]) -> (String, String) {
    let output = ultrakv(arguments, &[], COMMAND_WITHIN).expect("the command runs");
    assert_eq!(output.code, Some(0), "{arguments:?}: {}", output.err);
    (output.out.trim().to_owned(), output.err.trim().to_owned())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_secret_is_in_the_log_or_in_the_settings_that_are_shown() {
    let folder = tempfile::tempdir().expect("a folder");
    let file = |name: &str, text: &str| {
        let path = folder.path().join(name);
        fs::write(&path, text).expect("written");
        path.display().to_string()
    };
    let (line, stderr) = run_ok(&["token", "user", "ana", "--scope", "default:write"]);
    let password = stderr
        .strip_prefix("password: ")
        .expect("the drawn password");
    let tokens = file("tokens", &format!("default {TOKEN}\nadmin {ADMIN}\n"));
    let users = file("users", &line);
    let signers = file("signers", &format!("robot default:write {SIGNING}\n"));
    let config = format!(
        "auth:\n  token_file: {tokens}\n  user_file: {users}\n  signer_file: {signers}\n\
         log: {{level: 'debug,ultrakv_gateway=trace'}}\n"
    );
    let node = Node::start(&config, &[]).expect("a node");
    let client = Client::new();
    let sign_in = async |password: &str| {
        let request = client.post(node.http("/api/v1/auth/login"));
        let sent = json!({"username": "ana", "password": password});
        request.json(&sent).send().await.expect("an answer")
    };
    let wrong = sign_in("another-S3CRET-0123456789").await;
    assert_eq!(wrong.status(), StatusCode::UNAUTHORIZED);
    let right: Value = sign_in(password).await.json().await.expect("JSON");
    let session = right["access_token"].as_str().expect("a token");
    let admin = node.admin("");
    let reach = ["--admin", &admin, "--token-file", &tokens];
    let create = ["token", "create", "ci", "--scope", "default:write"];
    let (created, _) = run_ok(&[&create[..], &reach[..]].concat());
    for (token, status) in [
        (TOKEN, 200),
        (session, 200),
        (&created, 200),
        ("wrong-S3CRET-0123456789", 401),
    ] {
        let request = client.post(node.http("/api/v1/kv-cache/process"));
        let sent = json!({"text": "prompt-S3CRET-0123456789", "max_length": 1});
        let response = request.json(&sent).bearer_auth(token).send().await;
        assert_eq!(response.expect("an answer").status(), status, "{token}");
    }

    let log = node.log().expect("its log");
    assert!(log.contains("request answered"), "requests are logged");
    let shown = run_ok(&["config", "show", "--config", &file("node.yaml", &config)]).0;
    assert!(shown.contains("token_file"), "{shown}");
    for secret in ["S3CRET", password, session, &created] {
        assert!(!log.contains(secret), "{secret} is in the log");
        assert!(!shown.contains(secret), "{secret} is shown");
    }
}
