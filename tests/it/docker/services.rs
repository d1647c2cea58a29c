//! Tests of the business services in named containers, set up with the users' script, and of the FAQ's log commands.

use std::process::{Command, Stdio};
use std::time::Duration;

use reqwest::{Client, StatusCode};
use serde_json::json;

use super::cluster::while_alone;
use super::{Project, TOKEN, able, out, root};

/// Where their clients look for the services, by the names that the original system gave their containers.
const CONTAINERS: [&str; 6] = [
    "integration-system",
    "content-redundancy",
    "bul",
    "gamma-app",
    "business-agents",
    "export-ia",
];
/// Between two looks at the logs: a client may ask a hundred times a minute.
const LOOK_EVERY: Duration = Duration::from_secs(1);
const LOOKS_MAX: usize = 300;

#[test]
fn the_logs_of_a_service_tell_what_the_cache_had() {
    while_alone(tell());
}

async fn tell() {
    let Some(compose) = able() else {
        return;
    };
    let compose_words = compose.join(" ");
    let project = Project::new(compose, "compose-services");
    let named = out(&mut project.command(&["config", "--services"]));
    for container in CONTAINERS {
        assert!(named.lines().any(|name| name == container), "{named}");
    }
    // Two of the six: more nodes than that starve each other on a small machine.
    let mut setup = Command::new(root().join("docker/setup"));
    project.surround(&mut setup);
    let said = out(setup.args(["--no-build", CONTAINERS[0], "bul"]));
    assert!(said.ends_with("the services are healthy"), "{said}");

    // Whichever node has room writes a document; this one hears of it first.
    let url = project.url("bul", "8002", "/query");
    let client = Client::new();
    for command in crate::faq::commands_with("docker-compose logs") {
        let command = command.replace("docker-compose", &compose_words);
        let mut looks = tokio::time::interval(LOOK_EVERY);
        let mut told = String::new();
        for number in 0..LOOKS_MAX {
            looks.tick().await;
            let order = json!({"query": format!("Plan shop {number}"), "max_length": 4});
            let request = client.post(&url).bearer_auth(TOKEN).json(&order);
            // A node that is starved for a moment says 503 or 429; whoever is let in is never told another 4xx.
            let status = request.send().await.expect("sent").status();
            let is_later = status == StatusCode::TOO_MANY_REQUESTS;
            assert!(is_later || !status.is_client_error(), "{status}");
            let mut shell = Command::new("sh");
            project.surround(&mut shell);
            let said = shell.args(["-c", &command]).stdin(Stdio::null()).output();
            told = String::from_utf8_lossy(&said.expect("sh runs").stdout).into_owned();
            if has_answer(&told) {
                break;
            }
        }
        assert!(has_answer(&told), "{command}: {told}\n{}", project.logs());
    }
}

/// Whether a line says what the cache had for a document of BUL's.
fn has_answer(log: &str) -> bool {
    let mut lines = log.lines();
    lines.any(|line| line.contains("\"cache\":\"") && line.contains("\"service\":\"bul\""))
}
