//! Tests of the business services in named containers, set up with the users' script, and of the FAQ's log commands.

use std::process::{Command, Stdio};
use std::time::Duration;

use reqwest::{Client, StatusCode};
use serde_json::json;

use super::{Project, TOKEN, out, prerequisites, root};

/// The services' container names from the original system, under which clients expect them.
const CONTAINERS: [&str; 6] = [
    "integration-system",
    "content-redundancy",
    "bul",
    "gamma-app",
    "business-agents",
    "export-ia",
];
/// The interval between two polls of the logs: a client may send 100 requests a minute.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const POLLS_MAX: usize = 300;

#[tokio::test(flavor = "multi_thread")]
async fn service_logs_report_cache_results() {
    check_logs().await;
}

async fn check_logs() {
    let Some(compose) = prerequisites() else {
        return;
    };
    let compose_command = compose.join(" ");
    let project = Project::new(compose, "compose-services");
    let named = out(&mut project.command(&["config", "--services"]));
    for container in CONTAINERS {
        assert!(named.lines().any(|name| name == container), "{named}");
    }
    // Two of the six: more nodes than that starve each other on a small machine.
    let mut setup = Command::new(root().join("docker/setup"));
    project.set_env(&mut setup);
    setup.env("ULTRAKV_MODEL__FOLDER", "built-in");
    let output = out(setup.args(["--no-build", CONTAINERS[0], "bul"]));
    assert!(output.ends_with("the services are healthy"), "{output}");

    // Any node with capacity may generate the document; this one receives the request.
    let url = project.url("bul", "8002", "/query");
    let client = Client::new();
    for command in crate::faq::commands_with("docker-compose logs") {
        let command = command.replace("docker-compose", &compose_command);
        let mut polls = tokio::time::interval(POLL_INTERVAL);
        let mut log = String::new();
        for number in 0..POLLS_MAX {
            polls.tick().await;
            let body = json!({"query": format!("Plan shop {number}"), "max_length": 4});
            let request = client.post(&url).bearer_auth(TOKEN).json(&body);
            // A briefly overloaded node returns 503 or 429; an authorized client never gets another 4xx.
            let status = request.send().await.expect("sent").status();
            let is_retryable = status == StatusCode::TOO_MANY_REQUESTS;
            assert!(is_retryable || !status.is_client_error(), "{status}");
            let mut shell = Command::new("sh");
            project.set_env(&mut shell);
            let output = shell.args(["-c", &command]).stdin(Stdio::null()).output();
            log = String::from_utf8_lossy(&output.expect("sh runs").stdout).into_owned();
            if has_cache_line(&log) {
                break;
            }
        }
        assert!(has_cache_line(&log), "{command}: {log}\n{}", project.logs());
    }
}

/// Whether a log line reports the cache result of a BUL document.
fn has_cache_line(log: &str) -> bool {
    let mut lines = log.lines();
    lines.any(|line| line.contains("\"cache\":\"") && line.contains("\"service\":\"bul\""))
}
