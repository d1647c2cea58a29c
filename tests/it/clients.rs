//! Runs our Python packages and third-party clients against nodes. A test reports that it is skipped if its program is missing,
//! and fails instead under `CI`.

use std::assert_matches;
use std::process::Command;

use ultrakv_tests::{Node, binary, external_program, without_own_variables};

#[test]
fn the_openai_client_finds_what_it_expects() {
    let Some(python) = external_program("python", &["-c", "import openai"]) else {
        return;
    };
    let node = Node::start("", &[]).expect("a node");
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/clients/openai_contract.py");
    let output = Command::new(python)
        .arg(script)
        .arg(node.http("/v1"))
        .output()
        .expect("python runs");
    let (out, err) = (
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr),
    );
    assert!(
        output.status.success(),
        "{out}{err}\n{}",
        node.log().unwrap_or_default()
    );
    assert!(out.contains("checks held"), "{out}");
}

#[test]
fn python_module_has_the_documented_names_and_matches_the_node() {
    const TOKEN: &str = "a-token-of-the-tests-0001";
    let modern = "import sys; assert sys.version_info >= (3, 10)";
    let Some(python) = external_program("python", &["-c", modern]) else {
        return;
    };
    let folder = tempfile::tempdir().expect("a folder");
    let tokens = folder.path().join("tokens");
    std::fs::write(&tokens, format!("default {TOKEN}\n")).expect("written");
    let config = format!("auth: {{token_file: {}}}\n", tokens.display());
    let node = Node::start(&config, &[]).expect("a node");
    let mut command = Command::new(python);
    without_own_variables(&mut command);
    let output = command
        .arg(concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/clients/engine_contract.py"
        ))
        .args([node.http("").as_str(), TOKEN])
        .arg(binary().expect("a binary"))
        .env(
            "PYTHONPATH",
            concat!(env!("CARGO_MANIFEST_DIR"), "/../python"),
        )
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .output()
        .expect("python runs");
    let (out, err) = (
        String::from_utf8_lossy(&output.stdout),
        String::from_utf8_lossy(&output.stderr),
    );
    assert!(output.status.success(), "{out}{err}");
    assert!(out.contains("checks held"), "{out}");
}

#[test]
fn promtool_accepts_our_metrics() {
    let Some(promtool) = external_program("promtool", &["--version"]) else {
        return;
    };
    let node = Node::start("", &[]).expect("a node");
    let fetched = Command::new("sh")
        .args(["-c", r#"exec "$0" check metrics"#, &promtool])
        .stdin(metrics_of(&node))
        .output()
        .expect("promtool runs");
    let (out, err) = (
        String::from_utf8_lossy(&fetched.stdout),
        String::from_utf8_lossy(&fetched.stderr),
    );
    // Lint warnings (exit 3) concern the documented metric names, which cannot be changed.
    assert_matches!(fetched.status.code(), Some(0 | 3), "{out}{err}");
}

/// The text of `/metrics`, as a file to read from.
fn metrics_of(node: &Node) -> std::fs::File {
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let text = runtime
        .block_on(async { reqwest::get(node.admin("/metrics")).await?.text().await })
        .expect("the metrics");
    assert!(text.contains("ultrakv_"), "{text}");
    let mut file = tempfile::tempfile().expect("a file");
    std::io::Write::write_all(&mut file, text.as_bytes()).expect("written");
    std::io::Seek::rewind(&mut file).expect("rewound");
    file
}
