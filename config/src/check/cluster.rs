//! Validation and warnings for the cluster settings.

use crate::address::Addresses;
use crate::problem::{Origin, Problem, Warning};
use crate::settle::Loaded;

/// Finds all contradictions in the cluster settings.
pub(super) fn check(loaded: &Loaded, problems: &mut Vec<Problem>) {
    check_timeouts(loaded, problems);
    if loaded.settings.cluster.is_member() {
        check_member(loaded, problems);
        check_addresses(loaded, problems);
    } else {
        check_standalone(loaded, problems);
    }
}

/// Warns if blocks travel unprotected beyond this machine.
pub(super) fn plain_bulk_warning(loaded: &Loaded) -> Option<Warning> {
    const KEY: &str = "cluster.bulk_plain";
    let cluster = &loaded.settings.cluster;
    let is_exposed =
        cluster.is_member() && cluster.bulk_plain && !cluster.bulk_bind.ip().is_loopback();
    let message = "blocks travel without TLS, so anyone who can reach cluster.bulk_bind can read and forge them";
    is_exposed.then(|| Warning {
        code: "config.plain_bulk",
        key: KEY.to_owned(),
        origin: loaded.origins.get(KEY).cloned().unwrap_or(Origin::Default),
        message: message.to_owned(),
        hint: Some("remove this setting unless only the nodes can reach that network".to_owned()),
    })
}

/// Reports a contradiction under the first of `keys` that was set explicitly, or else under the first key.
fn refuse(
    loaded: &Loaded,
    problems: &mut Vec<Problem>,
    keys: [&str; 2],
    reason: String,
    hint: &str,
) {
    let explicit = keys
        .into_iter()
        .find(|key| loaded.origins.contains_key(*key));
    let key = explicit.unwrap_or(keys[0]);
    problems.push(super::problem(
        loaded,
        key,
        "config.contradiction",
        reason,
        hint,
    ));
}

fn check_timeouts(loaded: &Loaded, problems: &mut Vec<Problem>) {
    let cluster = &loaded.settings.cluster;
    let heartbeat = cluster.heartbeat_ms;
    let min = cluster.election_ms_min;
    let max = cluster.election_ms_max;
    // One lost heartbeat must not start an election.
    if heartbeat >= min / 2 {
        let keys = ["cluster.heartbeat_ms", "cluster.election_ms_min"];
        let reason = format!(
            "cluster.heartbeat_ms, which is {heartbeat}, must be below half of cluster.election_ms_min, which is {min}"
        );
        let hint =
            "use values such as 60 and 200, so that one lost heartbeat does not start an election";
        refuse(loaded, problems, keys, reason, hint);
    }
    if min >= max {
        let keys = ["cluster.election_ms_min", "cluster.election_ms_max"];
        let reason = format!(
            "cluster.election_ms_min, which is {min}, must be below cluster.election_ms_max, which is {max}"
        );
        let hint =
            "use values such as 200 and 400, so that voters do not all start an election at once";
        refuse(loaded, problems, keys, reason, hint);
    }
}

/// Rejects founding or joining on a standalone node.
fn check_standalone(loaded: &Loaded, problems: &mut Vec<Problem>) {
    let cluster = &loaded.settings.cluster;
    let is_set = [
        ("cluster.found", cluster.found),
        ("cluster.join", !cluster.join.is_empty()),
    ];
    for (key, is_set) in is_set {
        if is_set {
            let reason = "needs cluster.certs, which is not set: nodes authenticate each other with certificates";
            let hint = "create them with `ultrakv certs`, then set cluster.certs (--certs)";
            refuse(loaded, problems, [key; 2], reason.to_owned(), hint);
        }
    }
}

fn check_member(loaded: &Loaded, problems: &mut Vec<Problem>) {
    let settings = &loaded.settings;
    if let Some(address) = &settings.cluster.address
        && Addresses::parse(address).is_none()
    {
        let reason = format!("{address} has a wildcard host, or a port outside 3 to 65534");
        let hint = "use an address that peers can connect to, such as `10.0.0.7:7802`; the node also uses the two ports below it and the one above";
        refuse(loaded, problems, ["cluster.address"; 2], reason, hint);
    }
    if settings.hardware.rdma && settings.cluster.bulk_plain {
        let reason = "cannot be used with cluster.bulk_plain: access to a node's memory is granted only over mutual TLS";
        let hint = "remove cluster.bulk_plain; blocks that travel by RDMA cost no encryption";
        refuse(
            loaded,
            problems,
            ["cluster.rdma"; 2],
            reason.to_owned(),
            hint,
        );
    }
    let of_full_members = [
        ("cluster.found", settings.cluster.found),
        ("service_doors.open", settings.service_doors.open),
    ];
    for (key, is_set) in of_full_members {
        if is_set && settings.cluster.blocks_only {
            let reason = format!(
                "cannot be used with {key}, which needs a member that votes and holds entries"
            );
            refuse(
                loaded,
                problems,
                ["cluster.blocks_only"; 2],
                reason,
                "remove one of the two settings",
            );
        }
    }
    if settings.node.data.is_none() {
        let reason =
            "needs node.data, even with node.ephemeral: a member's votes must survive a restart";
        let hint = "set node.data (--data) to a folder that only this node uses";
        refuse(
            loaded,
            problems,
            ["cluster.certs"; 2],
            reason.to_owned(),
            hint,
        );
    }
}

/// Validates a member's bind and advertised addresses.
fn check_addresses(loaded: &Loaded, problems: &mut Vec<Problem>) {
    let settings = &loaded.settings;
    let cluster = &settings.cluster;
    let dialled = [
        (
            "cluster.bind",
            cluster.bind,
            "cluster.advertise",
            &cluster.advertise,
        ),
        (
            "cluster.bulk_bind",
            cluster.bulk_bind,
            "cluster.bulk_advertise",
            &cluster.bulk_advertise,
        ),
    ];
    for (key, bind, advertise, advertised) in dialled {
        if bind.ip().is_unspecified() && advertised.is_none() {
            let reason = format!(
                "{bind} is a wildcard address that peers cannot connect to, and {advertise} is not set"
            );
            let hint = format!(
                "set {advertise} to a host and port such as `node-1:{}`",
                bind.port()
            );
            refuse(loaded, problems, [key, advertise], reason, &hint);
        }
    }
    // `cluster.bind` is UDP, so it cannot conflict with a TCP port.
    for (listener, bind) in [
        ("http.bind", settings.http.bind),
        ("admin.bind", settings.admin.bind),
    ] {
        if cluster.bulk_bind == bind && bind.port() != 0 {
            let reason = format!("{bind} is also used by {listener}");
            let hint = "give each listener its own port";
            refuse(
                loaded,
                problems,
                ["cluster.bulk_bind", listener],
                reason,
                hint,
            );
        }
    }
}

#[cfg(test)]
mod tests;
