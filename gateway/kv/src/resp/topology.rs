//! `CLUSTER`: reports the owner of each slot to cluster clients. A client with a stale map is still served, by relay.

use std::collections::BTreeMap;
use std::net::SocketAddr;

use bytes::Bytes;
use ultrakv_cache::entry_slot;
use ultrakv_cluster::NodeId;

use super::error::{arity, unknown_subcommand};
use super::options::keyword;
use super::{Outcome, Reply, Scope};
use crate::KvState;

/// The ranges of hash slots that each node owns.
type Owners = BTreeMap<(String, SocketAddr), Vec<(u16, u16)>>;

/// Returns the address that is advertised to clients for this node.
pub(super) fn advertised(state: &KvState, mut bound: SocketAddr) -> SocketAddr {
    let settings = &state.settings;
    let cluster = &state.cluster;
    if bound.ip().is_unspecified() {
        let main = cluster.peers().endpoint(cluster.node_id()).address;
        let hosts = [Some(main.as_str()), settings.cluster.advertise.as_deref()];
        let mut hosts = hosts.into_iter().flatten();
        if let Some(host) = hosts.find_map(|host| host.parse::<SocketAddr>().ok()) {
            bound.set_ip(host.ip());
        }
    }
    match settings.resp.advertise {
        Some(given) if given.port() > 0 => given,
        Some(given) if !given.ip().is_unspecified() => SocketAddr::new(given.ip(), bound.port()),
        _ => bound,
    }
}

pub(super) async fn run(scope: &Scope<'_>, own: SocketAddr, arguments: &[Bytes]) -> Outcome {
    let (subcommand, rest) = arguments.split_first().ok_or_else(|| arity("cluster"))?;
    let me = id(scope.state.cluster.node_id());
    let name = keyword(subcommand);
    match (name.as_str(), rest) {
        ("keyslot", [key]) => Ok(Reply::Integer(i64::from(entry_slot(key)))),
        ("myid", []) => Ok(Reply::text(me)),
        ("slots", []) => Ok(slots(&owners(scope, own).await)),
        ("shards", []) => Ok(shards(&owners(scope, own).await)),
        ("nodes", []) => Ok(nodes(&owners(scope, own).await, &me)),
        ("info", []) => {
            let count = owners(scope, own).await.len();
            Ok(Reply::Verbatim(format!(
                "cluster_state:ok\r\ncluster_slots_assigned:16384\r\ncluster_known_nodes:{count}\r\ncluster_size:{count}\r\n"
            )))
        }
        ("keyslot" | "myid" | "slots" | "shards" | "nodes" | "info", _) => {
            Err(arity(&format!("cluster|{name}")))
        }
        _ => Err(unknown_subcommand("cluster", subcommand)),
    }
}

async fn owners(scope: &Scope<'_>, own: SocketAddr) -> Owners {
    let cluster = &scope.state.cluster;
    let mut owners = Owners::new();
    let ranges = cluster.admin().slot_owners(scope.deadline).await;
    for range in ranges {
        let owner = match range.address {
            Some(address) => (id(range.node), address),
            None => (id(cluster.node_id()), own),
        };
        let ranges = owners.entry(owner).or_default();
        ranges.push((range.first, range.last));
    }
    owners
}

/// Formats a node id as the 40 hexadecimal digits that clients expect.
fn id(node: NodeId) -> String {
    format!("{:040x}", node.to_u128())
}

/// Formats the host of an address. An empty host means the one that the client is connected to.
fn host(address: SocketAddr) -> String {
    if address.ip().is_unspecified() {
        return String::new();
    }
    address.ip().to_string()
}

fn integer(number: u16) -> Reply {
    Reply::Integer(i64::from(number))
}

fn slots(owners: &Owners) -> Reply {
    let mut rows = BTreeMap::new();
    for ((id, address), ranges) in owners {
        let node = Reply::Array(vec![
            Reply::text(host(*address)),
            integer(address.port()),
            Reply::text(id.as_str()),
            Reply::Map(Vec::new()),
        ]);
        for &(first, last) in ranges {
            let row = vec![integer(first), integer(last), node.clone()];
            rows.insert(first, Reply::Array(row));
        }
    }
    Reply::Array(rows.into_values().collect())
}

fn shards(owners: &Owners) -> Reply {
    let mut shards = Vec::new();
    for ((id, address), ranges) in owners {
        let node = Reply::fields(vec![
            ("id", Reply::text(id.as_str())),
            ("port", integer(address.port())),
            ("ip", Reply::text(host(*address))),
            ("endpoint", Reply::text(host(*address))),
            ("role", Reply::text("master")),
            ("replication-offset", Reply::Integer(0)),
            ("health", Reply::text("online")),
        ]);
        let bounds = ranges.iter().flat_map(|&(first, last)| [first, last]);
        shards.push(Reply::fields(vec![
            ("slots", Reply::Array(bounds.map(integer).collect())),
            ("nodes", Reply::Array(vec![node])),
        ]));
    }
    Reply::Array(shards)
}

fn nodes(owners: &Owners, me: &str) -> Reply {
    let mut lines = Vec::new();
    for ((id, address), ranges) in owners {
        let host = host(*address);
        let port = address.port();
        let myself = if id.as_str() == me { "myself," } else { "" };
        let ranges = ranges
            .iter()
            .map(|(first, last)| format!(" {first}-{last}"));
        let ranges: String = ranges.collect();
        lines.push(format!(
            "{id} {host}:{port}@0 {myself}master - 0 0 0 connected{ranges}\n"
        ));
    }
    Reply::Verbatim(lines.concat())
}
