//! Tests that blocks are prefetched from another node while their request is queued.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpStream;

use super::*;

/// How long it may take until blocks that are known of are here, and until somebody tells.
const COMES_WITHIN: Duration = Duration::from_secs(5);

/// The nodes have one slot each, and a model that takes its time.
pub(super) fn blocks_come_from_another_node_while_their_request_waits(cluster: &TestCluster) {
    // Fifteen blocks, of which the node with the fewest lacks most.
    let text = "What one node computed, others need not compute. ".repeat(5);
    process(&door(cluster, 0), &text, &[]);
    let (at, occupies, waits) = eventually("blocks come while their request waits", || {
        // Tried again, since a node may hear a moment later what lies where, and slots may still move.
        let at = (0..3).min_by_key(|at| blocks(cluster, *at))?;
        let door = door(cluster, at);
        let occupies = send(&door, "This goes on and on.", 4_000);
        let has_begun = BufReader::new(&occupies)
            .lines()
            .any(|line| line.expect("a stream").starts_with("data:"));
        assert!(has_begun, "no token");
        let waits = send(&door, &format!("{text}What else?"), 4);
        let came = cluster.wait("blocks come", COMES_WITHIN, |cluster| {
            some_are(cluster, at, "stored_blocks")
        });
        came.ok().map(|()| (at, occupies, waits))
    });
    drop(occupies);
    let used = cluster.wait("they are used", SETTLES_WITHIN, |cluster| {
        some_are(cluster, at, "timely_blocks")
    });
    used.expect("they were there when it asked for them");
    drop(waits);
}

/// Sends a request of which nothing is stored. It is served until its connection is dropped.
fn send(door: &Door, text: &str, max_length: u32) -> TcpStream {
    let body = json!({"text": text, "max_length": max_length, "temperature": 0, "stream": true});
    let body = body.to_string();
    let head = format!(
        "POST {PROCESS} HTTP/1.1\r\nhost: {}\r\nauthorization: Bearer {}\r\ncontent-type: application/json\r\n\
         cache-control: no-store\r\ncontent-length: {}\r\n\r\n",
        door.address,
        door.token.as_deref().unwrap_or_default(),
        body.len(),
    );
    let mut stream = TcpStream::connect(door.address).expect("a connection");
    stream
        .set_read_timeout(Some(door.within))
        .expect("a socket");
    stream
        .write_all(format!("{head}{body}").as_bytes())
        .expect("sent");
    stream
}

/// Blocks that a node holds.
fn blocks(cluster: &TestCluster, at: usize) -> u64 {
    let admin = cluster.process(at).expect("a node").admin();
    let told = admin.ask("GET", "/v1/policy?next=0", &Value::Null);
    let told = told.expect("an answer");
    let shards = told["shards"].as_array().expect("shards").iter();
    shards
        .map(|shard| shard["blocks"].as_u64().expect("a count"))
        .sum()
}

/// Whether a node counts such blocks among those that it fetched for requests that had come.
fn some_are(cluster: &TestCluster, at: usize, such: &str) -> anyhow::Result<()> {
    let admin = cluster.process(at)?.admin();
    let told = admin.ask("GET", "/v1/prefetch", &Value::Null)?;
    anyhow::ensure!(told["arrival"][such].as_u64() > Some(0), "{told}");
    Ok(())
}
