//! Tests of a node with remote model servers, while those are stopped and restarted.

use std::time::Duration;

use reqwest::StatusCode;
use serde_json::{Value, json};
use ultrakv_tests::Node;
use ultrakv_tests::endpoint::{HTTP_PORT, NodeEndpoint};
use ultrakv_tests::process::Process;

/// The timeout for polls in these tests: longer than a model server takes to restart and be noticed on the busiest machine.
const BACK_WITHIN: Duration = Duration::from_secs(180);

/// Starts a node that acts as a model server, and keeps its address across restarts.
fn server(name: &str, folder: &std::path::Path) -> Process {
    let endpoint = NodeEndpoint::loopback().expect("a seat");
    let mut server = Process::new(name, folder.join(name), endpoint).expect("a server");
    let settings = [
        "--set",
        "model.name=shared",
        "--set",
        "cache.bytes_max=64MiB",
    ];
    server.configure(settings.map(str::to_owned).to_vec());
    server.start().expect("it starts");
    server
}

fn settings(servers: &[&Process]) -> String {
    let targets = servers.iter().map(|server| {
        let token = server.folder().join("only-token");
        std::fs::write(&token, ultrakv_tests::process::TOKEN).expect("written");
        let url = format!("http://{}", server.address(HTTP_PORT));
        format!(
            "    {}: {{url: '{url}', token_file: {}}}\n",
            server.name(),
            token.display()
        )
    });
    let names: Vec<&str> = servers.iter().map(|server| server.name()).collect();
    format!(
        "outbound:\n  targets:\n{}model: {{name: shared, servers: [{}]}}\n",
        targets.collect::<String>(),
        names.join(", ")
    )
}

async fn send(url: String, token: Option<&str>, text: &str) -> (StatusCode, Value) {
    let body = json!({"text": text, "max_length": 8, "temperature": 0});
    let mut request = reqwest::Client::new().post(url).json(&body);
    // A node does not list a digest of its weights.
    request = request.header("cache-control", "max-stale");
    if let Some(token) = token {
        request = request.bearer_auth(token);
    }
    let response = request.send().await.expect("an answer");
    (response.status(), response.json().await.expect("JSON"))
}

async fn process(node: &Node, text: &str) -> (StatusCode, Value) {
    send(node.http("/api/v1/kv-cache/process"), None, text).await
}

/// Returns the node's cached response. A lookup that is abandoned on a busy machine is a miss, so the request is repeated until it
/// hits.
async fn cached_response(node: &Node, text: &str) -> Value {
    let cached = async {
        loop {
            let (_, response) = process(node, text).await;
            if response.pointer("/metadata/cache") == Some(&json!("response")) {
                return response;
            }
        }
    };
    let cached = tokio::time::timeout(BACK_WITHIN, cached).await;
    cached.expect("an answer from the cache")
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_succeed_while_one_model_server_is_up() {
    let folder = tempfile::tempdir().expect("a folder");
    let (mut left, mut right) = (
        server("left", folder.path()),
        server("right", folder.path()),
    );
    let node = Node::start(&settings(&[&left, &right]), &[]).expect("a node");

    let direct = format!("http://{}/api/v1/kv-cache/process", left.address(HTTP_PORT));
    let token = Some(ultrakv_tests::process::TOKEN);
    let (_, direct) = send(direct, token, "Who answers?").await;
    let (status, through) = process(&node, "Who answers?").await;
    assert_eq!(status, StatusCode::OK, "{through}");
    assert_eq!(through["result"], direct["result"]);
    for field in [
        "prompt_tokens",
        "completion_tokens",
        "finish_reason",
        "model",
    ] {
        assert_eq!(
            through["metadata"][field], direct["metadata"][field],
            "{field}"
        );
    }

    cached_response(&node, "Who answers?").await;

    left.kill().expect("killed");
    for number in 0..6 {
        let (status, response) = process(&node, &format!("{number}: is anybody there?")).await;
        assert_eq!(status, StatusCode::OK, "{response}");
    }
    right.kill().expect("killed");
    let (status, problem) = process(&node, "And now?").await;
    assert_eq!(status, StatusCode::SERVICE_UNAVAILABLE, "{problem}");
    assert_eq!(problem["code"], "model_unreachable");
    let cached = cached_response(&node, "Who answers?").await;
    assert_eq!(cached["result"], direct["result"]);

    left.start().expect("it starts again");
    let back = async {
        while process(&node, "And now?").await.0 != StatusCode::OK {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let back = tokio::time::timeout(BACK_WITHIN, back).await;
    back.expect("a server that is back is asked again");
}

#[tokio::test(flavor = "multi_thread")]
async fn conversations_and_streams_pass_through() {
    let folder = tempfile::tempdir().expect("a folder");
    let only = server("only", folder.path());
    let node = Node::start(&settings(&[&only]), &[]).expect("a node");
    let chat = async |stream: bool, url: String| {
        let body = json!({"model": "shared", "messages": [{"role": "user", "content": "Hello!"}],
            "max_tokens": 8, "temperature": 0, "stream": stream});
        let request = reqwest::Client::new().post(url).json(&body);
        let request = request.bearer_auth(ultrakv_tests::process::TOKEN);
        request
            .send()
            .await
            .expect("an answer")
            .text()
            .await
            .expect("a body")
    };
    let route = "/v1/chat/completions";
    let direct = chat(false, format!("http://{}{route}", only.address(HTTP_PORT))).await;
    let direct: Value = serde_json::from_str(&direct).expect("JSON");
    let streamed = chat(true, node.http(route)).await;
    let events: Vec<&str> = streamed
        .lines()
        .filter_map(|line| line.strip_prefix("data: "))
        .collect();
    assert_eq!(events.last(), Some(&"[DONE]"), "{streamed}");
    let text: String = events
        .iter()
        .filter_map(|event| serde_json::from_str::<Value>(event).ok())
        .filter_map(|chunk| Some(chunk["choices"][0]["delta"]["content"].as_str()?.to_owned()))
        .collect();
    assert_eq!(direct["choices"][0]["message"]["content"], text);
    let whole: Value = serde_json::from_str(&chat(false, node.http(route)).await).expect("JSON");
    assert_eq!(whole["choices"][0]["message"]["content"], text);
    assert_eq!(
        whole["usage"]["prompt_tokens"],
        direct["usage"]["prompt_tokens"]
    );
}
