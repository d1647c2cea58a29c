//! Tests of the cluster compose files: data written through one node is read through another, also after a node is lost,
//! restarted or stopped. Temporary failures are retried, and every successful response must be correct.

use std::collections::BTreeMap;
use std::time::Duration;

use reqwest::{Client, Method, RequestBuilder, StatusCode};
use serde_json::Value;

use super::{ADMIN_TOKEN, Project, TOKEN, docker, out, prerequisites};

/// Entries of the test: enough that every node owns the slots of some.
const ENTRIES: usize = 48;
/// The interval between two polls of the nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The maximum number of polls: three minutes, ample for a failover of about a second on a loaded machine.
const POLLS_MAX: usize = 720;
/// The maximum number of polls until all slots match the plan, which takes seconds on an idle machine with unoptimised nodes.
const SETTLING_POLLS_MAX: usize = 2_400;

#[tokio::test(flavor = "multi_thread")]
async fn three_nodes_in_containers_lose_one_and_respond_correctly() {
    lose_one("compose-3", 3).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn five_nodes_in_containers_come_up_and_share_what_they_are_given() {
    share("compose-5", 5).await;
}

/// Starts a compose cluster, and checks that data written at one node can be read at the others. It does not wait for slots to settle,
/// which takes minutes for five nodes on a small machine.
async fn share(file: &'static str, nodes: usize) {
    let Some(compose) = prerequisites() else {
        return;
    };
    let project = Project::new(compose, file);
    let events = project.events();
    out(&mut project.command(&["up", "--detach", "--no-build"]));
    let names: Vec<String> = (1..=nodes).map(|node| format!("node-{node}")).collect();
    events.wait_healthy(&names, &project);
    let client = ClusterClient::of(&project, &names);
    for (entry, name) in names.iter().enumerate() {
        client.put_entry(name, entry, "first").await;
    }
    let block = vec![7_u8; 100_000];
    client.put_block(&names[0], &block).await;
    for (entry, name) in names.iter().rev().enumerate() {
        assert_eq!(client.entry(name, entry).await, "first", "{entry}");
        // The directory may lag behind for a moment; what is found is what was put.
        let found = client.block(name).await;
        assert!(found.is_none_or(|bytes| bytes == block), "through {name}");
    }
    assert_eq!(client.block(&names[0]).await, Some(block));
}

async fn lose_one(file: &'static str, nodes: usize) {
    let Some(compose) = prerequisites() else {
        return;
    };
    let project = Project::new(compose, file);
    let events = project.events();
    out(&mut project.command(&["up", "--detach", "--no-build"]));
    let names: Vec<String> = (1..=nodes).map(|node| format!("node-{node}")).collect();
    events.wait_healthy(&names, &project);
    let mut client = ClusterClient::of(&project, &names);
    client.wait_settled(&names).await;

    for entry in 0..ENTRIES {
        client
            .put_entry(&names[entry % nodes], entry, "first")
            .await;
    }
    let block = vec![7_u8; 100_000];
    client.put_block(&names[0], &block).await;
    for entry in 0..ENTRIES {
        let other = &names[(entry + 1) % nodes];
        assert_eq!(client.entry(other, entry).await, "first", "{entry}");
    }
    let found = client.block(&names[nodes - 1]).await;
    assert_eq!(
        found,
        Some(block.clone()),
        "fetched from the node that has it"
    );

    let (lost, others) = names.split_last().expect("some nodes");
    let container = container(&project, lost);
    docker(&["kill", "--signal", "SIGKILL", &container]);
    events.wait_ended(lost, &project);
    for entry in 0..ENTRIES {
        let one = &others[entry % others.len()];
        assert_eq!(client.entry(one, entry).await, "first", "{entry}");
        client.put_entry(one, entry, "second").await;
        let other = &others[(entry + 1) % others.len()];
        assert_eq!(client.entry(other, entry).await, "second", "{entry}");
    }
    for one in others {
        // A block may be gone with its only copy; what is found is what was put.
        let found = client.block(one).await;
        assert!(found.is_none_or(|bytes| bytes == block), "through {one}");
    }

    docker(&["start", &container]);
    events.wait_healthy(std::slice::from_ref(lost), &project);
    client = ClusterClient::of(&project, &names);
    client.wait_settled(&names).await;
    for entry in 0..ENTRIES {
        assert_eq!(client.entry(lost, entry).await, "second", "{entry}");
    }

    // On a graceful stop the node hands over its slots first, and exits with status 0.
    let stopped = self::container(&project, &names[1]);
    docker(&["stop", &stopped]);
    let code = docker(&["inspect", "--format", "{{.State.ExitCode}}", &stopped]);
    assert_eq!(code, "0", "{}", project.logs());
    for entry in 0..ENTRIES {
        assert_eq!(client.entry(&names[0], entry).await, "second", "{entry}");
    }
}

fn container(project: &Project, node: &str) -> String {
    out(&mut project.command(&["ps", "--quiet", node]))
}

/// A client on the host for the nodes' listeners.
struct ClusterClient {
    client: Client,
    http: BTreeMap<String, String>,
    admin: String,
}

impl ClusterClient {
    /// Looks up the current addresses: a restarted container may have different ports.
    fn of(project: &Project, names: &[String]) -> Self {
        let http = names
            .iter()
            .map(|node| (node.clone(), project.url(node, "7800", "")));
        Self {
            client: Client::builder()
                .no_proxy()
                // Longer than the node's own request timeout.
                .timeout(Duration::from_secs(150))
                .build()
                .expect("a client"),
            http: http.collect(),
            admin: project.url(&names[0], "7801", ""),
        }
    }

    /// Waits until every node is up and every slot matches the plan.
    async fn wait_settled(&self, names: &[String]) {
        let url = format!("{}/v1/cluster/layout", self.admin);
        let mut last = Value::Null;
        let mut polls = tokio::time::interval(POLL_INTERVAL);
        for _ in 0..SETTLING_POLLS_MAX {
            polls.tick().await;
            let response = self.client.get(&url).bearer_auth(ADMIN_TOKEN).send().await;
            last = response.expect("sent").json().await.expect("JSON");
            let nodes = last["nodes"].as_array().expect("nodes");
            let serves = |node: &Value| node["state"] == "up" && node["owned"] != 0;
            let all = nodes.len() == names.len() && nodes.iter().all(serves);
            if all && last["plan"] != 0 && last["unsettled"] == 0 {
                return;
            }
        }
        panic!("not settled: {last}");
    }

    fn request(&self, method: Method, node: &str, path: &str) -> RequestBuilder {
        let url = format!("{}{path}", self.http[node]);
        self.client.request(method, url).bearer_auth(TOKEN)
    }

    /// Sends a request, and retries on 429, 503 and 504, the only ways in which a node may report temporary unavailability.
    async fn send_with_retries(&self, request: RequestBuilder) -> (StatusCode, Vec<u8>) {
        let mut body = String::new();
        let mut polls = tokio::time::interval(POLL_INTERVAL);
        for _ in 0..POLLS_MAX {
            polls.tick().await;
            let again = request.try_clone().expect("a body that is held");
            let response = again.send().await.expect("this node runs");
            let status = response.status();
            let bytes = response.bytes().await.expect("a body");
            let retryable = [
                StatusCode::SERVICE_UNAVAILABLE,
                StatusCode::GATEWAY_TIMEOUT,
                StatusCode::TOO_MANY_REQUESTS,
            ];
            if !retryable.contains(&status) {
                return (status, bytes.to_vec());
            }
            body = String::from_utf8_lossy(&bytes).into_owned();
        }
        panic!("never answered: {body}");
    }

    async fn put_entry(&self, node: &str, entry: usize, value: &str) {
        let path = format!("/v1/kv/entries/entry-{entry}");
        let request = self
            .request(Method::PUT, node, &path)
            .body(value.to_owned());
        let (status, body) = self.send_with_retries(request).await;
        let body = String::from_utf8_lossy(&body);
        assert!(
            status.is_success(),
            "{entry} through {node}: {status} {body}"
        );
    }

    async fn entry(&self, node: &str, entry: usize) -> String {
        let path = format!("/v1/kv/entries/entry-{entry}");
        let (status, bytes) = self
            .send_with_retries(self.request(Method::GET, node, &path))
            .await;
        let text = String::from_utf8_lossy(&bytes).into_owned();
        assert_eq!(status, StatusCode::OK, "{entry} through {node}: {text}");
        text
    }

    async fn put_block(&self, node: &str, bytes: &[u8]) {
        let request = self.request(Method::PUT, node, "/v1/kv/blocks/a-name");
        let (status, body) = self.send_with_retries(request.body(bytes.to_vec())).await;
        assert!(status.is_success(), "{}", String::from_utf8_lossy(&body));
    }

    async fn block(&self, node: &str) -> Option<Vec<u8>> {
        let request = self.request(Method::GET, node, "/v1/kv/blocks/a-name");
        match self.send_with_retries(request).await {
            (StatusCode::OK, bytes) => Some(bytes),
            (StatusCode::NOT_FOUND, _) => None,
            (status, body) => panic!("{status} {}", String::from_utf8_lossy(&body)),
        }
    }
}
