//! Tests that blocks are prefetched from another node while their request is queued.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;

use super::*;

/// The timeout for known blocks to be prefetched and to show up in the stats.
const PREFETCH_TIMEOUT: Duration = Duration::from_secs(5);

/// Checks that a queued request's blocks are prefetched from another node. Needs one generation slot per node, and a slow model.
pub(super) fn blocks_come_from_another_node_while_their_request_waits(cluster: &TestCluster) {
    let unasked = "For a session alone, nothing is prefetched. ".repeat(2);
    for at in 0..3 {
        let body = json!({"text": format!("{unasked}{at}"), "max_length": 4, "session_id": "two"});
        let response = client_for(cluster, at).call_json("POST", PROCESS, &body);
        response.expect("a completion");
    }
    // Fifteen blocks, of which the node with the fewest lacks most.
    let text = "What one node computed, others need not compute. ".repeat(5);
    process(&client_for(cluster, 0), &text, &[]);
    for at in 0..3 {
        assert_eq!(counted(cluster, at, "asked_blocks").expect("a count"), 0);
    }
    let (at, running, queued) = eventually("blocks come while their request waits", || {
        // Retried, since a node may learn of block locations a moment later, and slots may still move.
        let at = (0..3).min_by_key(|at| blocks(cluster, *at))?;
        let client = client_for(cluster, at);
        let running = send(&client, "This goes on and on.", 4_000);
        let has_begun = BufReader::new(&running)
            .lines()
            .any(|line| line.expect("a stream").starts_with("data:"));
        assert!(has_begun, "no token");
        let queued = send(&client, &format!("{text}What else?"), 4);
        let prefetched = cluster.wait("blocks come", PREFETCH_TIMEOUT, |cluster| {
            ensure_counted(cluster, at, "stored_blocks")
        });
        prefetched.ok().map(|()| (at, running, queued))
    });
    drop(running);
    let used = cluster.wait("they are used", SETTLES_WITHIN, |cluster| {
        ensure_counted(cluster, at, "timely_blocks")
    });
    used.expect("they were there when it asked for them");
    drop(queued);
}

/// Sends a request of which nothing is stored. It is served until its connection is dropped.
fn send(client: &HttpClient, text: &str, max_length: u32) -> TcpStream {
    let body = json!({"text": text, "max_length": max_length, "temperature": 0, "stream": true,
        "session_id": "one", "next_use_ms": 600_000});
    let body = body.to_string();
    let head = format!(
        "POST {PROCESS} HTTP/1.1\r\nhost: {}\r\nauthorization: Bearer {}\r\ncontent-type: application/json\r\n\
         cache-control: no-store\r\ncontent-length: {}\r\n\r\n",
        client.address,
        client.token.as_deref().unwrap_or_default(),
        body.len(),
    );
    let mut stream = TcpStream::connect(client.address).expect("a connection");
    stream
        .set_read_timeout(Some(client.within))
        .expect("a socket");
    stream
        .write_all(format!("{head}{body}").as_bytes())
        .expect("sent");
    stream
}

/// Blocks that a node holds.
fn blocks(cluster: &TestCluster, at: usize) -> u64 {
    let admin = cluster.process(at).expect("a node").admin();
    let response = admin.call_json("GET", "/v1/policy?next=0", &Value::Null);
    let response = response.expect("an answer");
    let shards = response["shards"].as_array().expect("shards").iter();
    shards
        .map(|shard| shard["blocks"].as_u64().expect("a count"))
        .sum()
}

/// A node's prefetch counter `counter` for arrived requests.
fn counted(cluster: &TestCluster, at: usize, counter: &str) -> anyhow::Result<u64> {
    let admin = cluster.process(at)?.admin();
    let response = admin.call_json("GET", "/v1/prefetch", &Value::Null)?;
    let count = response["arrival"][counter].as_u64();
    count.ok_or_else(|| anyhow::anyhow!("no {counter} in {response}"))
}

fn ensure_counted(cluster: &TestCluster, at: usize, counter: &str) -> anyhow::Result<()> {
    anyhow::ensure!(counted(cluster, at, counter)? > 0, "{counter} is 0");
    Ok(())
}
