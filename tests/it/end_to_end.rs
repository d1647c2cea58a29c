//! End-to-end tests against a real process: reuse, isolation, invalid input and signals.

use std::net::TcpListener;
use std::time::Duration;

use reqwest::{Response, StatusCode};
use serde_json::{Value, json};
use ultrakv_tests::{Node, ultrakv};

const COMMAND_WITHIN: Duration = Duration::from_secs(120);
const PROCESS: &str = "/api/v1/kv-cache/process";
/// Two services that share nothing, and two that share one group.
const SERVICES: &str = "services:\n  alone: {}\n  other: {}\n  left: { share_group: pair }\n  right: { share_group: pair }\n";

fn long_text(end: &str) -> String {
    format!(
        "{}{end}",
        "The same long beginning, sentence after sentence. ".repeat(12)
    )
}

async fn process(node: &Node, text: &str, headers: &[(&str, &str)]) -> (StatusCode, Value) {
    let body = json!({"text": text, "max_length": 12, "temperature": 0});
    let mut request = reqwest::Client::new().post(node.http(PROCESS)).json(&body);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    read(request.send().await.expect("an answer")).await
}

async fn read(response: Response) -> (StatusCode, Value) {
    let status = response.status();
    let text = response.text().await.expect("a body");
    (
        status,
        serde_json::from_str(&text).unwrap_or(Value::String(text)),
    )
}

/// Repeats a request until its `metadata.cache` equals `cache`: a busy machine may occasionally abandon a lookup or store nothing.
async fn once_cached(node: &Node, text: &str, headers: &[(&str, &str)], cache: &str) -> Value {
    const ATTEMPTS_MAX: u32 = 100;
    let has_cache_result =
        |response: &Value| response.pointer("/metadata/cache") == Some(&json!(cache));
    let mut last = Value::Null;
    for _ in 0..ATTEMPTS_MAX {
        (_, last) = process(node, text, headers).await;
        if has_cache_result(&last) {
            break;
        }
    }
    assert!(has_cache_result(&last), "never {cache}: {last}");
    last
}

fn number(value: &Value, path: &str) -> u64 {
    let found = value.pointer(path).and_then(Value::as_u64);
    assert!(found.is_some(), "{path} in {value}");
    found.unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread")]
async fn second_request_with_the_same_prefix_computes_less_and_gets_the_same_result() {
    let node = Node::start("", &[]).expect("a node");
    let text = long_text("What follows?");

    let (status, fresh) = process(&node, &text, &[("cache-control", "no-store")]).await;
    assert_eq!(status, StatusCode::OK, "{fresh}");
    assert_eq!(number(&fresh, "/metadata/reused_tokens"), 0);

    let (_, cold) = process(&node, &text, &[]).await;
    assert_eq!(
        number(&cold, "/metadata/reused_tokens"),
        0,
        "no-store left nothing behind"
    );

    let warm = once_cached(&node, &text, &[("cache-control", "no-cache")], "prefix").await;
    assert!(number(&warm, "/metadata/reused_tokens") >= 512, "{warm}");
    assert_eq!(
        number(&warm, "/metadata/reused_tokens") + number(&warm, "/metadata/computed_tokens"),
        number(&warm, "/metadata/prompt_tokens")
    );

    let hit = once_cached(&node, &text, &[], "response").await;
    assert_eq!(hit["cache_hit"], true);
    for response in [&cold, &warm, &hit] {
        assert_eq!(response["result"], fresh["result"]);
        assert_eq!(response["success"], true);
        assert_eq!(response["response"]["text"], fresh["result"]);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn services_share_blocks_only_through_a_share_group() {
    let node = Node::start(SERVICES, &[]).expect("a node");
    let text = long_text("Whose is it?");
    let as_service = |name: &'static str| [("x-ultrakv-service", name)];
    let (status, first) = process(&node, &text, &as_service("alone")).await;
    assert_eq!(status, StatusCode::OK, "{first}");
    let (_, other) = process(&node, &text, &as_service("other")).await;
    assert_eq!(other["metadata"]["cache"], "none", "{other}");
    let (_, left) = process(&node, &text, &as_service("left")).await;
    assert_eq!(left["metadata"]["cache"], "none", "{left}");
    let changed = long_text("Whose is that?");
    let of_right = [
        ("x-ultrakv-service", "right"),
        ("cache-control", "no-cache"),
    ];
    once_cached(&node, &changed, &of_right, "prefix").await;
    let (status, _) = process(&node, &text, &as_service("nobody")).await;
    assert!(status.is_client_error());
}

#[tokio::test(flavor = "multi_thread")]
async fn clear_makes_a_service_cold_and_leaves_the_others_warm() {
    let node = Node::start(SERVICES, &[]).expect("a node");
    let text = long_text("Is it still here?");
    for service in ["alone", "other"] {
        process(&node, &text, &[("x-ultrakv-service", service)]).await;
    }
    let cleared = reqwest::Client::new()
        .post(node.http("/api/v1/kv-cache/clear"))
        .header("x-ultrakv-service", "alone")
        .send()
        .await
        .expect("an answer");
    assert_eq!(cleared.status(), StatusCode::OK);
    let (_, alone) = process(&node, &text, &[("x-ultrakv-service", "alone")]).await;
    assert_eq!(alone["metadata"]["cache"], "none", "{alone}");
    once_cached(&node, &text, &[("x-ultrakv-service", "other")], "response").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn wrong_bodies_get_a_problem_and_harm_nothing() {
    let mut node = Node::start("limits: { body_bytes_max: 1MiB }\n", &[]).expect("a node");
    let rows: Vec<(&str, Vec<u8>, StatusCode)> = vec![
        ("not JSON", b"{".to_vec(), StatusCode::BAD_REQUEST),
        (
            "invalid UTF-8",
            b"{\"text\": \"\xff\xfe\"}".to_vec(),
            StatusCode::BAD_REQUEST,
        ),
        ("no text", b"{}".to_vec(), StatusCode::BAD_REQUEST),
        (
            "empty text",
            br#"{"text": ""}"#.to_vec(),
            StatusCode::BAD_REQUEST,
        ),
        (
            "wrong type",
            br#"{"text": 5}"#.to_vec(),
            StatusCode::BAD_REQUEST,
        ),
        (
            "unknown field",
            br#"{"text": "a", "max_lenght": 5}"#.to_vec(),
            StatusCode::BAD_REQUEST,
        ),
        (
            "too hot",
            br#"{"text": "a", "temperature": 9}"#.to_vec(),
            StatusCode::BAD_REQUEST,
        ),
        (
            "too large",
            vec![b' '; 2 << 20],
            StatusCode::PAYLOAD_TOO_LARGE,
        ),
    ];
    for (what, body, expected) in rows {
        let request = reqwest::Client::new()
            .post(node.http(PROCESS))
            .header("content-type", "application/json")
            .body(body);
        let response = request.send().await.expect("an answer");
        let kind = response.headers().get("content-type").cloned();
        let (status, problem) = read(response).await;
        assert_eq!(status, expected, "{what}: {problem}");
        assert_eq!(kind.expect("a type"), "application/problem+json", "{what}");
        for field in [
            "type",
            "title",
            "status",
            "detail",
            "code",
            "hint",
            "request_id",
        ] {
            assert!(!problem[field].is_null(), "{what}: no {field} in {problem}");
        }
    }
    assert!(node.is_alive());
    let (status, _) = process(&node, "still here", &[]).await;
    assert_eq!(status, StatusCode::OK);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_that_was_killed_starts_again_and_sigterm_ends_it_cleanly() {
    let mut node = Node::start("", &[]).expect("a node");
    let (status, _) = process(&node, "before", &[]).await;
    assert_eq!(status, StatusCode::OK);
    node.signal("KILL").expect("sent");
    node.wait(COMMAND_WITHIN).expect("gone");

    let node = Node::start("", &[]).expect("a node again");
    let (status, _) = process(&node, "after", &[]).await;
    assert_eq!(status, StatusCode::OK);
    let ready = reqwest::get(node.admin("/readyz"))
        .await
        .expect("an answer");
    assert_eq!(ready.status(), StatusCode::OK);
    let ended = node.stop().expect("it stops");
    assert_eq!(ended.code(), Some(0));
}

#[tokio::test(flavor = "multi_thread")]
async fn stopping_node_keeps_serving_during_the_shutdown_delay() {
    let mut node = Node::start("limits:\n  shutdown_delay: 15s\n", &[]).expect("a node");
    node.signal("TERM").expect("sent");
    let readyz = node.admin("/readyz");
    let unready = async {
        while reqwest::get(&readyz).await.expect("an answer").status() == StatusCode::OK {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let unready = tokio::time::timeout(Duration::from_secs(14), unready);
    unready.await.expect("it says so");
    let (status, _) = process(&node, "late", &[]).await;
    assert_eq!(status, StatusCode::OK);
    let ended = node.wait(COMMAND_WITHIN).expect("it stops");
    assert_eq!(ended.code(), Some(0));
}

/// Runs the binary, and asserts that it exits with `code`, prints each of `expected`, and does not panic.
fn assert_output(arguments: &[&str], code: i32, expected: &[&str]) {
    let output = ultrakv(arguments, &[], COMMAND_WITHIN).expect("it runs");
    let text = format!("{}{}", output.out, output.err);
    assert_eq!(output.code, Some(code), "{arguments:?}: {text}");
    for phrase in expected {
        assert!(
            text.contains(phrase),
            "{arguments:?} does not say {phrase:?}: {text}"
        );
    }
    assert!(!text.contains("panicked"), "{arguments:?}: {text}");
}

#[test]
fn invalid_settings_are_reported_with_their_location_and_exit_2() {
    let folder = tempfile::tempdir().expect("a folder");
    let rows: [(&str, &[u8], &[&str]); 3] = [
        (
            "unknown.yaml",
            b"kv_cache:\n  max_tokenz: 4096\n",
            &["2:3", "max_tokens"],
        ),
        ("bad.yaml", b"kv_cache: [\n", &["bad.yaml"]),
        (
            "zero.yaml",
            b"cache:\n  bytes_max: 0\n",
            &["cache.bytes_max"],
        ),
    ];
    for (name, text, expected) in rows {
        let path = folder.path().join(name);
        std::fs::write(&path, text).expect("written");
        assert_output(
            &["config", "check", "--config", &path.to_string_lossy()],
            2,
            expected,
        );
    }
}

#[test]
fn commands_report_errors_and_exit_as_documented() {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
    let taken = listener.local_addr().expect("its address").to_string();
    let folder = tempfile::tempdir().expect("a folder");
    std::fs::write(folder.path().join("config.json"), b"{}").expect("written");
    let broken = folder.path().to_string_lossy();
    let any = "127.0.0.1:0";
    assert_output(&["start", "--http", &taken, "--admin", any], 1, &[&taken]);
    assert_output(
        &["start", "--http", "0.0.0.0:0", "--admin", any],
        2,
        &["token"],
    );
    assert_output(
        &[
            "start",
            "--http",
            any,
            "--admin",
            any,
            "--ephemeral",
            "--model",
            &broken,
        ],
        1,
        &["config.json"],
    );
    let nowhere = "/nowhere/at/all";
    assert_output(
        &[
            "start",
            "--http",
            any,
            "--admin",
            any,
            "--ephemeral",
            "--model",
            nowhere,
        ],
        1,
        &[nowhere],
    );
    assert_output(
        &["stats", "--url", "http://127.0.0.1:9"],
        3,
        &["127.0.0.1:9"],
    );
    assert_output(&["frobnicate"], 2, &["frobnicate"]);
}

#[test]
fn cluster_commands_work_on_a_single_node_or_explain_why_not() {
    let node = Node::start("node: {name: one}", &[]).expect("a node");
    let admin = node.admin("");
    let run_admin = |arguments: &[&str], code: i32, expected: &[&str]| {
        assert_output(&[arguments, &["--admin", &admin]].concat(), code, expected);
    };
    run_admin(
        &["cluster", "status"],
        0,
        &["1 of 1 voters reachable", "one"],
    );
    run_admin(
        &["cluster", "layout"],
        0,
        &["one (queried)", "16 384", "plan 1"],
    );
    run_admin(
        &["cluster", "layout", "-o", "json"],
        0,
        &["\"owned\": 16384"],
    );
    run_admin(&["cluster", "layout", "-o", "yaml"], 0, &["owned: 16384"]);
    run_admin(&["cluster", "jobs"], 0, &["no jobs"]);
    let id = "3f0b0000000000000000000000000000";
    run_admin(
        &["cluster", "job", &id[..4]],
        2,
        &["no job has an id that begins", "hint:"],
    );
    run_admin(
        &["cluster", "job", id, "--cancel"],
        1,
        &["error[unknown_job]", "hint:"],
    );
    run_admin(
        &["cluster", "rebalance", "--wait"],
        1,
        &["error[no_cluster]", "--certs"],
    );
    run_admin(
        &["node", "drain", "one", "--leave"],
        1,
        &["error[last_member]"],
    );
    run_admin(&["node", "drain", "two"], 2, &["no member is named two"]);
    run_admin(
        &["node", "forget", "one"],
        1,
        &["error[member_state]", "down"],
    );
    run_admin(&["node", "join", "node-1:7802"], 1, &["error[no_cluster]"]);
    assert_eq!(node.stop().expect("it stops").code(), Some(0));
    run_admin(&["cluster", "status"], 3, &["refused", "--admin"]);
}

#[tokio::test(flavor = "multi_thread")]
async fn policy_and_explain_show_the_next_evictions() {
    let node = Node::start("", &[]).expect("a node");
    let (status, _) = process(&node, &long_text("Who goes first?"), &[]).await;
    assert_eq!(status, StatusCode::OK);
    let admin = node.admin("");
    let json = |arguments: &[&str]| -> Value {
        let arguments = [arguments, &["-o", "json", "--admin", &admin]].concat();
        let output = ultrakv(&arguments, &[], COMMAND_WITHIN).expect("it runs");
        assert_eq!(output.code, Some(0), "{}{}", output.out, output.err);
        serde_json::from_str(&output.out).expect("one JSON object")
    };
    let policy = json(&["policy"]);
    assert_eq!(policy["policy"], "adaptive");
    let shards = policy["shards"].as_array().expect("shards");
    let next = shards.iter().find_map(|shard| shard["next"].get(0));
    let next = next.expect("a block that may go");
    let key = next["key"].as_str().expect("its key");
    let explanation = json(&["explain", key]);
    assert_eq!(
        (&explanation["key"], &explanation["can_go"]),
        (&next["key"], &true.into())
    );
    assert_eq!(explanation["services"], json!(["default"]));

    let run_admin = |arguments: &[&str], code: i32, explanation: &[&str]| {
        assert_output(
            &[arguments, &["--admin", &admin]].concat(),
            code,
            explanation,
        );
    };
    run_admin(
        &["policy", "--classes"],
        0,
        &[
            "policy adaptive",
            "next to be evicted",
            key,
            "ghosts",
            "turn 1",
        ],
    );
    run_admin(
        &["explain", key],
        0,
        &[key, "class", "score", "hits", "nothing holds it"],
    );
    run_admin(
        &["explain", "nobody", "--kind", "block"],
        1,
        &["error[explain_missing]", "hint:"],
    );
    run_admin(&["policy", "--next", "257"], 2, &["257"]);
    run_admin(&["explain", "a", "--kind", "thing"], 2, &["entry"]);
}

#[test]
fn unknown_policy_keeps_the_node_from_starting() {
    let start = |set: &str, expected: &[&str]| {
        assert_output(&["start", "--set", set], 2, expected);
    };
    start(
        "cache.policy=s3fifo",
        &[
            "error[config.unknown_policy]",
            "did you mean `s3-fifo`",
            "`adaptive`",
        ],
    );
}

#[test]
fn the_lab_makes_and_replays_traces() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = |name: &str| folder.path().join(name).to_string_lossy().into_owned();
    let (trace, picture) = (path("chat.jsonl"), path("curves.svg"));
    let generate = [
        "lab",
        "generate",
        "chat",
        "--requests",
        "200",
        "--out",
        &trace,
    ];
    assert_output(&generate, 0, &["chat-1: 200 requests"]);
    let replay = ["lab", "replay", &trace, "--policies", "lru,adaptive"];
    let drawn = [&replay[..], &["--picture", &picture]].concat();
    assert_output(
        &drawn,
        0,
        &["lru", "adaptive", "opt", "hits 2.5 %", "replayed 100 %"],
    );
    let svg = std::fs::read_to_string(&picture).expect("a picture");
    assert!(svg.starts_with("<svg"));
    let output = ultrakv(
        &[&replay[..], &["--capacities", "50", "--format", "json"]].concat(),
        &[],
        COMMAND_WITHIN,
    );
    let output = output.expect("it runs");
    let table: Value = serde_json::from_str(&output.out).expect("data alone on stdout");
    assert_eq!(table["cells"].as_array().map(Vec::len), Some(3));

    assert_output(
        &["lab", "replay", "/nowhere"],
        1,
        &["error[trace_unreadable]", "hint:"],
    );
    assert_output(
        &["lab", "replay", &trace, "--policies", "lruu"],
        2,
        &["'lru'"],
    );
    assert_output(
        &["lab", "replay", &trace, "--capacities", "0"],
        2,
        &["percent"],
    );
    assert_output(&["lab", "generate", "chatt"], 2, &["'chat'"]);
}

#[test]
fn the_lab_measures_codecs() {
    let arguments = "lab codecs --profile qwen --contract 5 --tokens 64 --heads 1 --dims 32 --queries 2 --rounds 0";
    let arguments: Vec<&str> = arguments.split(' ').collect();
    assert_output(&arguments, 0, &["int4", "promised", "making qwen"]);
    assert_output(
        &["lab", "codecs", "--dims", "31"],
        1,
        &["error[codecs_shape]"],
    );
    assert_output(
        &["lab", "codecs", "--model", "/nowhere"],
        1,
        &["error[model_unreadable]", "/nowhere/config.json", "hint:"],
    );
    assert_output(&["lab", "codecs", "--text", "a.txt"], 2, &["--model"]);
}

#[test]
fn a_member_is_started_with_all_it_needs_or_not_at_all() {
    let start = |arguments: &[&str], expected: &[&str]| {
        assert_output(&[&["start"], arguments].concat(), 2, expected);
    };
    start(
        &["--certs", "c", "--ephemeral"],
        &["cluster.certs", "needs node.data"],
    );
    start(
        &["--join", "node-1:7802"],
        &["cluster.join", "needs cluster.certs"],
    );
    start(
        &["--join", "node-1"],
        &["lists `node-1`", "host and a port"],
    );
    start(
        &["--found", "--join", "a:1"],
        &["cluster.found", "needs cluster.certs"],
    );
}

#[test]
fn the_templates_load_without_a_warning() {
    let root = concat!(env!("CARGO_MANIFEST_DIR"), "/../config/templates");
    let yaml = format!("{root}/kv_cache_production.yaml");
    let env = format!("{root}/production.env.template");
    let arguments = ["config", "check", "--config", &yaml, "--env-file", &env];
    let output = ultrakv(&arguments, &[], COMMAND_WITHIN).expect("it runs");
    assert_eq!(output.code, Some(0), "{}{}", output.out, output.err);
    assert_eq!(
        output.out.trim(),
        "the settings are valid",
        "{}",
        output.err
    );
}

#[test]
fn demo_reports_a_folder_without_a_model() {
    let expected = ["node-1 exited before it was ready", "/nowhere"];
    assert_output(&["demo", "--model", "/nowhere"], 1, &expected);
}

#[test]
fn the_demo_loses_a_node_gains_one_and_leaves_nothing_running() {
    let within = Duration::from_secs(680);
    let output = ultrakv(&["demo", "-o", "json"], &[], within).expect("it runs");
    assert_eq!(output.code, Some(0), "{}{}", output.out, output.err);
    let report: Value = serde_json::from_str(&output.out).expect("one JSON object");
    assert_eq!(report["right"], true, "{report}");
    for some in [
        "/prefix_hits",
        "/response_hits",
        "/tokens_reused",
        "/answers_equal",
        "/entries_right",
        "/kill/slots_owned",
        "/kill/before/hits",
        "/kill/after/hits",
        "/kill/after/entries",
    ] {
        assert!(number(&report, some) > 0, "{some}: {report}");
    }
    assert_eq!(number(&report, "/wrong") + number(&report, "/failed"), 0);
    let nodes = report["nodes"].as_array().expect("nodes");
    let states: Vec<&Value> = nodes.iter().map(|node| &node["state"]).collect();
    assert_eq!(states, ["killed", "up", "up", "up"], "{report}");
    let slots: u64 = nodes.iter().map(|node| number(node, "/slots")).sum();
    assert_eq!(slots, 16_384, "{report}");
    assert!(number(&nodes[3], "/slots") > 0 && number(&nodes[3], "/hits") > 0);
    for node in nodes {
        let pid = number(node, "/pid");
        let process = format!("/proc/{pid}");
        assert!(
            !std::path::Path::new(&process).exists(),
            "{node} still runs"
        );
    }
}

#[test]
fn the_demo_of_the_services_profits_from_the_cache() {
    let within = Duration::from_secs(680);
    let output = ultrakv(&["demo", "--services", "-o", "json"], &[], within).expect("it runs");
    assert_eq!(output.code, Some(0), "{}{}", output.out, output.err);
    let report: Value = serde_json::from_str(&output.out).expect("one JSON object");
    let reuses = report["reuses"].as_array().expect("reuses");
    assert_eq!(reuses.len(), 4, "{report}");
    for reuse in reuses {
        assert_eq!(reuse["first"]["cache_hit"], false, "{reuse}");
        assert_eq!(reuse["again"]["cache_hit"], true, "{reuse}");
        assert!(number(reuse, "/other/reused_tokens") > 0, "{reuse}");
    }
}
