//! Tests of clusters of real processes: any node serves requests, nodes fail, join and leave, and untrusted nodes are rejected.
//!
//! `.config/nextest.toml` limits how many run at a time, because several would overload a small machine.

#![expect(
    clippy::disallowed_methods,
    reason = "a test waits by the wall's own clock"
)]

mod majority;
mod operation;
mod power;
mod prefetch;
mod tasks;
mod traces;
mod warnings;

use std::collections::BTreeMap;
use std::mem::DropGuard;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::Duration;

use serde_json::{Value, json};
use ultrakv_tests::cluster::{Authority, Options, SETTLES_WITHIN, SLOT_COUNT, TestCluster};
use ultrakv_tests::http::{HttpClient, HttpResponse};
use ultrakv_tests::ultrakv;

/// A generous timeout for entries to become available again; the benchmarks check the tight bounds.
const FAILS_OVER_WITHIN: Duration = Duration::from_secs(180);
const POLL_INTERVAL: Duration = Duration::from_millis(20);
const PROCESS: &str = "/api/v1/kv-cache/process";
/// What a node logs when it starts in a cluster that cannot fail over.
const NO_FAILOVER: &str = "failover is not guaranteed";

/// Returns a client for a node's main listener, with a timeout that covers the node's wait for a new slot owner.
fn client_for(cluster: &TestCluster, at: usize) -> HttpClient {
    HttpClient {
        within: FAILS_OVER_WITHIN,
        ..cluster.process(at).expect("a node").http()
    }
}

fn call(client: &HttpClient, method: &str, path: &str, body: &[u8]) -> HttpResponse {
    let response = client.call(method, path, &[], body);
    response.unwrap_or_else(|error| panic!("{method} {path} at {}: {error}", client.address))
}

/// Sends a PUT, and retries while it fails temporarily.
fn put(client: &HttpClient, path: &str, body: &[u8]) {
    eventually(path, || {
        let response = client.call("PUT", path, &[], body).ok()?;
        if matches!(response.status, 429 | 503 | 504) {
            return None;
        }
        let text = String::from_utf8_lossy(&response.body).into_owned();
        assert!(
            (200..300).contains(&response.status),
            "{path}: {} {text}",
            response.status
        );
        Some(())
    });
}

fn get(client: &HttpClient, path: &str) -> Option<Vec<u8>> {
    let response = call(client, "GET", path, b"");
    match response.status {
        200 => Some(response.body),
        404 => None,
        other => panic!(
            "{path}: {other} {}",
            String::from_utf8_lossy(&response.body)
        ),
    }
}

fn entry(name: &str) -> String {
    format!("/v1/kv/entries/{name}")
}

fn block(name: &str) -> String {
    format!("/v1/kv/blocks/{name}")
}

fn process(client: &HttpClient, text: &str, headers: &[(&str, &str)]) -> Value {
    let body = json!({"text": text, "max_length": 4, "temperature": 0}).to_string();
    let headers = [&[("content-type", "application/json")], headers].concat();
    let response = client
        .call("POST", PROCESS, &headers, body.as_bytes())
        .expect("an answer");
    let response_text = String::from_utf8_lossy(&response.body).into_owned();
    assert_eq!(response.status, 200, "{response_text}");
    serde_json::from_str(&response_text).expect("JSON")
}

/// Polls until `condition` returns a value. After a node dies, entries may be unavailable for a moment, but never wrong.
fn eventually<T>(what: &str, mut condition: impl FnMut() -> Option<T>) -> T {
    let began = std::time::Instant::now();
    loop {
        if let Some(found) = condition() {
            return found;
        }
        assert!(
            began.elapsed() < FAILS_OVER_WITHIN,
            "{what}: not within {FAILS_OVER_WITHIN:?}"
        );
        thread::sleep(POLL_INTERVAL);
    }
}

/// Reads an entry: `None` if it is temporarily unavailable, `Some(None)` if it is absent.
fn entry_at(client: &HttpClient, name: &str) -> Option<Option<Vec<u8>>> {
    let response = client.call("GET", &entry(name), &[], b"").ok()?;
    match response.status {
        200 => Some(Some(response.body)),
        404 => Some(None),
        _ => None,
    }
}

/// Writes `count` entries, rotating over all running nodes, and returns them.
fn write_entries(cluster: &TestCluster, prefix: &str, count: usize) -> BTreeMap<String, Vec<u8>> {
    let clients: Vec<HttpClient> = cluster
        .running()
        .into_iter()
        .map(|at| client_for(cluster, at))
        .collect();
    let mut written = BTreeMap::new();
    for (number, client) in (0..count).zip(clients.iter().cycle()) {
        let (name, value) = (
            format!("{prefix}-{number}"),
            format!("value {number} of {prefix}").into_bytes(),
        );
        put(client, &entry(&name), &value);
        written.insert(name, value);
    }
    written
}

/// Asserts that every entry can be read at every running node.
fn assert_all_there(cluster: &TestCluster, written: &BTreeMap<String, Vec<u8>>) {
    for at in cluster.running() {
        let client = client_for(cluster, at);
        for (name, value) in written {
            let found = eventually(name, || entry_at(&client, name));
            assert_eq!(found.as_ref(), Some(value), "{name} at node {at}");
        }
    }
}

/// All checks that leave the cluster unchanged share one cluster, since starting it takes longer than any of them.
#[test]
fn cluster_responds_as_one_node_and_rejects_untrusted_nodes() {
    let options = Options::default().patient().set(traces::LOG_LEVEL);
    let cluster = TestCluster::start(3, options).expect("a cluster");
    let jobs = cluster.jobs(0).expect("jobs");
    assert!(
        jobs.is_empty(),
        "the first plan includes every node: {jobs:?}"
    );
    any_node_serves_any_request(&cluster);
    traces::the_owner_of_a_slot_logs_the_trace_of_the_request_that_another_node_took(&cluster);
    untrusted_nodes_are_rejected_without_harm(&cluster);
}

fn any_node_serves_any_request(cluster: &TestCluster) {
    let clients = [0, 1, 2].map(|at| client_for(cluster, at));
    let owned = cluster.wait("every node owns a part", SETTLES_WITHIN, |cluster| {
        let view = cluster.any_view()?;
        anyhow::ensure!(view.owned().len() == 3, "{:?}", view.owned());
        Ok(view.owned().values().sum::<u64>())
    });
    assert_eq!(owned.expect("an even spread"), u64::from(SLOT_COUNT));

    let written = write_entries(cluster, "any", 12);
    assert_all_there(cluster, &written);
    // A version from one node works as a precondition at another.
    let response = call(&clients[0], "GET", &entry("any-0"), b"");
    let tag = response.header("etag").expect("a version").to_owned();
    let condition = [("if-match", tag.as_str())];
    let overwrite = |client: &HttpClient| {
        client
            .call("PUT", &entry("any-0"), &condition, b"newer")
            .expect("an answer")
            .status
    };
    assert_eq!((overwrite(&clients[1]), overwrite(&clients[2])), (200, 412));
    assert_eq!(get(&clients[2], &entry("any-0")), Some(b"newer".to_vec()));

    let bytes: Vec<u8> = (0..60_000_u32).flat_map(u32::to_le_bytes).collect();
    put(&clients[0], &block("far"), &bytes);
    let exists = eventually("the block is told of at another node", || {
        let body = clients[2]
            .call_json(
                "POST",
                "/v1/kv/exists",
                &json!({"keys": ["far", "farther"]}),
            )
            .expect("an answer");
        (body["present"][0] == true).then_some(body)
    });
    assert_eq!(exists["present"], json!([true, false]), "{exists}");
    for (at, client) in clients.iter().enumerate() {
        assert_lease_works(client, "far");
        let fetched = metric(cluster, at, "ultrakv_remote_blocks_fetched_total");
        assert_eq!(fetched, 0, "whether a block exists moves none");
        assert_eq!(
            get(client, &block("far")).as_deref(),
            Some(bytes.as_slice())
        );
    }

    let text = "The same long beginning, sentence after sentence. ".repeat(4);
    let first = process(&clients[0], &text, &[]);
    assert_eq!(first["metadata"]["cache"], "none", "{first}");
    let again = eventually("another node reuses the prefix", || {
        let again = process(&clients[1], &text, &[("cache-control", "no-cache")]);
        (again["metadata"]["cache"] == "prefix").then_some(again)
    });
    assert!(
        again["metadata"]["reused_tokens"].as_u64() >= Some(64),
        "{again}"
    );
    assert_eq!(again["result"], first["result"], "reuse changes no answer");
    let hit = eventually("a third node has the whole answer", || {
        let hit = process(&clients[2], &text, &[]);
        (hit["metadata"]["cache"] == "response").then_some(hit)
    });
    assert_eq!(hit["result"], first["result"]);
}

/// Leases a block, whichever node holds it, and releases the lease.
fn assert_lease_works(client: &HttpClient, name: &str) {
    let request = json!({"keys": [name, "nowhere"], "lease_ms": 30_000});
    let body = client
        .call_json("POST", "/v1/kv/exists", &request)
        .expect("an answer");
    assert_eq!(body["present"], json!([true, false]), "{body}");
    assert_eq!(body["prefix_blocks"], 1);
    let lease = body["lease"]["id"].as_str().expect("a lease").to_owned();
    for released in [true, false] {
        let response = call(client, "DELETE", &format!("/v1/kv/leases/{lease}"), b"");
        let body: Value = serde_json::from_slice(&response.body).expect("JSON");
        assert_eq!(body["released"], released, "{body}");
    }
}

/// Returns the sum of a metric's series from a node's admin listener, or 0 if it has none.
fn metric(cluster: &TestCluster, at: usize, name: &str) -> u64 {
    let client = cluster.process(at).expect("a node").admin();
    let response = call(&client, "GET", "/metrics", b"");
    let text = String::from_utf8(response.body).expect("text");
    let series = text.lines().filter_map(|line| {
        let (series, value) = line.rsplit_once(' ')?;
        let found = series.split('{').next() == Some(name);
        found.then(|| value.parse::<u64>().expect("a count"))
    });
    series.sum()
}

#[test]
fn put_returns_once_its_ack_level_is_reached() {
    let options = Options::default().set("cluster.block_copies=2");
    let cluster = TestCluster::start(3, options).expect("a cluster");
    let clients = [0, 1, 2].map(|at| client_for(&cluster, at));
    for number in 0..9 {
        let (name, client) = (format!("all-{number}"), &clients[number % 3]);
        let response = call(
            client,
            "PUT",
            &format!("{}?ack=all", block(&name)),
            b"bytes",
        );
        let body: Value = serde_json::from_slice(&response.body).expect("JSON");
        assert_eq!(body["copies"], 2, "{body}");

        let name = format!("committed-{number}");
        put(client, &format!("{}?ack=committed", block(&name)), b"bytes");
        // The directory has committed it. Other nodes apply that a moment later than the node that took the request.
        let other = &clients[(number + 1) % 3];
        eventually("it is found elsewhere", || {
            let request = json!({"keys": [name]});
            let body = other.call_json("POST", "/v1/kv/exists", &request).ok()?;
            (body["present"][0] == true).then_some(())
        });
    }
    let refused = call(&clients[0], "PUT", &format!("{}?ack=two", block("a")), b"x");
    assert_eq!(refused.status, 400);
}

/// Both checks share one cluster, which is healthy again after the first.
#[test]
fn restarts_fail_no_request_and_deaths_lose_no_acknowledged_entry() {
    let mut cluster = TestCluster::start(3, Options::default().patient()).expect("a cluster");
    a_rolling_restart_fails_no_request(&mut cluster);
    a_killed_node_takes_no_acknowledged_entry_with_it(&mut cluster);
}

fn a_killed_node_takes_no_acknowledged_entry_with_it(cluster: &mut TestCluster) {
    let mut written = write_entries(cluster, "before", 30);
    for (round, victim) in [cluster.leader().expect("a leader"), 1, 2]
        .into_iter()
        .enumerate()
    {
        let id = cluster.id(victim).expect("an id").to_owned();
        let boot = |cluster: &TestCluster| {
            let view = cluster.any_view().expect("a view");
            view.member(&id)
                .map(|member| member.boot.clone())
                .expect("a member")
        };
        let former = boot(cluster);
        let name = cluster
            .name_owned_by(victim, &format!("owned-{round}-"))
            .expect("it owns slots");
        cluster
            .process_mut(victim)
            .expect("a node")
            .kill()
            .expect("killed");
        let other = cluster
            .running()
            .first()
            .map(|at| client_for(cluster, *at))
            .expect("a survivor");
        let value = name.clone().into_bytes();
        eventually("its slots take writes again", || {
            let response = other.call("PUT", &entry(&name), &[], &value).ok()?;
            (response.status == 200).then_some(())
        });
        written.insert(name, value);
        assert_all_there(cluster, &written);
        written.extend(write_entries(cluster, &format!("without-{round}"), 6));
        cluster.restart(victim).expect("it comes back");
        cluster.wait_whole(SETTLES_WITHIN).expect("whole again");
        assert_ne!(
            boot(cluster),
            former,
            "it came back as a new life of the same node"
        );
        assert_all_there(cluster, &written);
    }
}

/// Waits until no slot has to change its owner any more, which is later than the cluster becomes healthy.
fn settled(cluster: &TestCluster) -> ultrakv_tests::cluster::View {
    let settled = cluster.wait("the slots are settled", SETTLES_WITHIN, |cluster| {
        let (layout, view) = (cluster.layout(0)?, cluster.view(0)?);
        anyhow::ensure!(layout.unsettled == 0 && layout.plan > 0, "{layout:?}");
        Ok(view)
    });
    settled.expect("nothing moves any more")
}

#[test]
fn a_fourth_node_takes_its_share_and_gives_it_back() {
    let mut cluster = TestCluster::start(3, Options::default().patient()).expect("a cluster");
    let mut written = write_entries(&cluster, "early", 40);
    let before = settled(&cluster);

    let fourth = cluster.add().expect("a fourth node");
    cluster.wait_whole(SETTLES_WITHIN).expect("whole with four");
    let log = cluster.process(fourth).expect("a node").log();
    assert!(!log.contains(NO_FAILOVER), "{log}");
    let share = u64::from(SLOT_COUNT) / 4;
    let after = cluster
        .wait("the slots are spread", SETTLES_WITHIN, |cluster| {
            let (layout, view) = (cluster.layout(0)?, cluster.view(0)?);
            let uneven = view.owned().values().any(|owned| owned.abs_diff(share) > 1);
            anyhow::ensure!(
                layout.unsettled == 0 && !uneven && view.owned().len() == 4,
                "{layout:?}"
            );
            Ok(view)
        })
        .expect("an even spread");
    assert_eq!(
        after.moved_since(&before),
        share,
        "no slot moved that need not"
    );
    assert!(
        cluster
            .jobs(0)
            .expect("jobs")
            .iter()
            .any(|job| job.kind == "join" && job.state == "done")
    );
    written.extend(write_entries(&cluster, "with-four", 8));
    assert_all_there(&cluster, &written);

    cluster.drain(fourth, true).expect("drained");
    let id = cluster.id(fourth).expect("an id").to_owned();
    let view = cluster.view(0).expect("a view");
    assert_eq!(view.owned().get(id.as_str()), None, "it left empty");
    assert!(
        view.ranges.iter().all(|range| !range.in_sync.contains(&id)),
        "it holds nothing any more"
    );
    let ended = cluster
        .process_mut(fourth)
        .expect("a node")
        .terminate()
        .expect("it stops");
    assert_eq!(ended.code(), Some(0));
    cluster
        .wait_whole(SETTLES_WITHIN)
        .expect("whole with three");
    assert_all_there(&cluster, &written);
}

/// Requests that failed, and how many were served.
#[derive(Default)]
struct Served {
    served: AtomicU64,
    failed: Mutex<Vec<String>>,
}

impl Served {
    /// Writes and reads back this client's own entry, through a node that is marked as available.
    fn write_and_read(&self, client: &HttpClient, name: &str, number: u64) {
        let value = number.to_string().into_bytes();
        let wrote = client.call("PUT", &entry(name), &[], &value);
        let read = client.call("GET", &entry(name), &[], b"");
        let failure = match (&wrote, &read) {
            (Ok(wrote), Ok(read))
                if wrote.status == 200 && read.status == 200 && read.body == value =>
            {
                self.served.fetch_add(1, Ordering::Relaxed);
                return;
            }
            (wrote, read) => format!("{name} {number} at {}: {wrote:?}, {read:?}", client.address),
        };
        self.failed.lock().expect("a lock").push(failure);
    }
}

/// Restarts every node in turn under load, and asserts that no request fails. That includes the leader: until another is elected no tenure
/// is renewed, and requests wait.
fn a_rolling_restart_fails_no_request(cluster: &mut TestCluster) {
    let clients = [0, 1, 2].map(|at| client_for(cluster, at));
    // Clients use only available nodes, like a load balancer that polls `/readyz`; those requests must never fail.
    let open = [0, 1, 2].map(|_| AtomicBool::new(true));
    let busy = [0, 1, 2].map(|_| AtomicU64::new(0));
    let (served, stop) = (Served::default(), AtomicBool::new(false));
    thread::scope(|scope| {
        // The threads must end even if the test panics, because a scope waits for them.
        let _ends = DropGuard::new(&stop, |stop| stop.store(true, Ordering::Relaxed));
        for client in 0..3_usize {
            let (clients, open, busy, served, stop) = (&clients, &open, &busy, &served, &stop);
            scope.spawn(move || {
                for number in 0.. {
                    if stop.load(Ordering::Relaxed) {
                        return;
                    }
                    let at = (client + usize::try_from(number).expect("small")) % 3;
                    busy[at].fetch_add(1, Ordering::SeqCst);
                    if open[at].load(Ordering::SeqCst) {
                        served.write_and_read(&clients[at], &format!("rolling-{client}"), number);
                    }
                    busy[at].fetch_sub(1, Ordering::SeqCst);
                    thread::sleep(Duration::from_millis(5));
                }
            });
        }
        let leader = cluster.leader().expect("a leader");
        for at in [leader, (leader + 1) % 3, (leader + 2) % 3] {
            open[at].store(false, Ordering::SeqCst);
            eventually("nobody uses the door any more", || {
                (busy[at].load(Ordering::SeqCst) == 0).then_some(())
            });
            let ended = cluster
                .process_mut(at)
                .expect("a node")
                .terminate()
                .expect("it stops");
            assert_eq!(ended.code(), Some(0));
            cluster.restart(at).expect("it comes back");
            cluster.wait_whole(SETTLES_WITHIN).expect("whole again");
            open[at].store(true, Ordering::SeqCst);
        }
    });
    let failed = served.failed.into_inner().expect("a lock");
    assert!(
        failed.is_empty(),
        "{} failed, the first: {}",
        failed.len(),
        failed[0]
    );
    assert!(
        served.served.into_inner() > 100,
        "hardly anything was asked"
    );
}

/// The errors that a node logs when its certificate is not trusted.
const UNTRUSTED_ERRORS: &[&str] = &["UnknownCA", "UnknownIssuer", "DecryptError", "BadSignature"];

fn untrusted_nodes_are_rejected_without_harm(cluster: &TestCluster) {
    let written = write_entries(cluster, "inside", 6);
    let before = cluster.any_view().expect("a view");
    let root = cluster.root().expect("a folder");
    let certs = |name: &str, cluster_name: &str| {
        let authority =
            Authority::create(root.join(format!("{name}-ca")), cluster_name).expect("an authority");
        authority
            .node(&root.join(format!("{name}-certs")), None)
            .expect("certificates");
        root.join(format!("{name}-certs"))
    };
    // A node whose key does not match its certificate fails before it connects.
    let mixed = root.join("mixed-certs");
    cluster
        .authority()
        .node(&mixed, None)
        .expect("certificates");
    std::fs::copy(
        certs("third", "test").join("node.key"),
        mixed.join("node.key"),
    )
    .expect("copied");
    for (name, folder, errors, ends) in [
        ("strange", certs("strange", "test"), UNTRUSTED_ERRORS, false),
        ("other", certs("other", "another"), UNTRUSTED_ERRORS, false),
        (
            "mixed",
            mixed,
            &["does not belong to the certificate"],
            true,
        ),
    ] {
        let mut foreign = cluster.stranger(name, &folder).expect("a process");
        foreign.spawn().expect("it starts");
        eventually("a stranger is sent away", || {
            let ended = foreign.ended().expect("a status");
            let log = foreign.log();
            assert!(!foreign.is_ready(), "{name} was let in:\n{log}");
            let is_logged = errors.iter().any(|error| log.contains(error));
            assert!(
                ended.is_none_or(|ended| is_logged && !ended.success()),
                "{name}: {ended:?}\n{log}"
            );
            (is_logged && (ended.is_some() || !ends)).then_some(())
        });
    }
    let after = cluster
        .wait_whole(SETTLES_WITHIN)
        .expect("as whole as before");
    assert_eq!(after.members, before.members);
    assert_all_there(cluster, &written);
}
