//! Tests that a request can be traced through the logs of every node involved.

use super::*;

const TRACE: &str = "0af7651916cd43dd8448eb211c80319c";

/// The setting that makes nodes log the route of a request.
pub(super) const LOG_LEVEL: &str = "log.level=info,ultrakv_route=debug";

pub(super) fn the_owner_of_a_slot_logs_the_trace_of_the_request_that_another_node_took(
    cluster: &TestCluster,
) {
    let parent = format!("00-{TRACE}-b7ad6b7169203331-01");
    let headers = [("traceparent", &*parent), ("x-request-id", "r-traced")];
    // Rewritten until the line is logged: the slot may just have changed its owner, and the line appears a moment after the response.
    let line = eventually("the owner names the trace", || {
        let name = cluster.name_owned_by(1, "traced-").ok()?;
        let written = client_for(cluster, 0).call("PUT", &entry(&name), &headers, b"value");
        written.ok().filter(|written| written.status < 300)?;
        let log = cluster.process(1).expect("a node").log();
        let mut lines = log.lines();
        let line = lines.find(|line| line.contains("responded to a peer") && line.contains(TRACE));
        line.map(str::to_owned)
    });
    assert!(line.contains("r-traced"), "{line}");
    eventually("the door's node names the owner", || {
        let log = cluster.process(0).expect("a node").log();
        let names = |line: &str| line.contains("to the slot's owner") && line.contains(TRACE);
        log.lines().any(names).then_some(())
    });
}
