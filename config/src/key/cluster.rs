//! Keys of the `cluster` section. They apply only if `cluster.certs` is set.

use super::native::{BYTES_MAX, TIME, bytes, count, setting};
use super::{Key, Meaning};
use crate::plain::{ByteCount, Plain};
use crate::value::{Kind, Value};

/// Largest replication factor; more than a cluster of any supported size needs.
const COPIES_MAX: u32 = 7;
/// Bounds of heartbeat and election times. Below them a scheduler pause triggers an election; above them failures go undetected for
/// too long.
const RAFT_TIME_MS: Kind = Kind::Count {
    min: 10,
    max: 60_000,
};

/// The keys of the `cluster` settings section.
pub(super) const KEYS: &[Key] = &[
    setting!(
        "cluster.certs",
        Kind::Path,
        cluster.certs,
        "Directory from `ultrakv certs node`; enables clustering."
    ),
    setting!(
        "cluster.address",
        Kind::Endpoint,
        cluster.address,
        "Host and port where peers reach this node; sets the defaults of node.name and of the main, admin and cluster listeners."
    ),
    setting!(
        "cluster.bind",
        Kind::Address,
        cluster.bind,
        "Address for control messages between nodes (QUIC, mutual TLS)."
    ),
    setting!(
        "cluster.bulk_bind",
        Kind::Address,
        cluster.bulk_bind,
        "Address for blocks and entries between nodes (TCP, mutual TLS)."
    ),
    setting!(
        "cluster.advertise",
        Kind::Endpoint,
        cluster.advertise,
        "Host and port where peers reach cluster.bind. Default: the bound address."
    ),
    setting!(
        "cluster.bulk_advertise",
        Kind::Endpoint,
        cluster.bulk_advertise,
        "Host and port where peers reach cluster.bulk_bind. Default: the bound address."
    ),
    setting!(
        "cluster.join",
        Kind::Endpoints,
        cluster.join,
        "Seed members' cluster addresses, used while node.data holds no cluster. The node's own is skipped."
    ),
    setting!(
        "cluster.found",
        Kind::Flag,
        cluster.found,
        "Create a cluster if neither node.data nor the seeds in cluster.join have one. Set on one node only."
    ),
    setting!(
        "cluster.blocks_only",
        Kind::Flag,
        cluster.blocks_only,
        "Hold only blocks: the member never votes or holds entries, and is removed after five minutes down."
    ),
    setting!(
        "cluster.shrink_on_stop",
        Kind::Flag,
        cluster.shrink_on_stop,
        "Members that stop pass on the votes and slots that the others would miss, even if only one stays. Equal on all nodes."
    ),
    setting!(
        "cluster.zone",
        Kind::Name,
        cluster.zone,
        "Failure zone, such as a rack; copies and voters are spread across zones."
    ),
    setting!(
        "cluster.copies",
        count(COPIES_MAX),
        cluster.copies,
        "Copies of each entry, including the owner's; at most one per node."
    ),
    setting!(
        "cluster.block_copies",
        count(COPIES_MAX),
        cluster.block_copies,
        "Copies written of each block; with 1, losing a node loses its blocks."
    ),
    setting!(
        "cluster.copy_on_second_hit",
        Kind::Flag,
        cluster.copy_on_second_hit,
        "Keep a local copy of a remote block on its second fetch, trading memory for hops."
    ),
    setting!(
        "cluster.bulk_plain",
        Kind::Flag,
        cluster.bulk_plain,
        "Transfer blocks without TLS or authentication; for isolated networks only."
    ),
    setting!(
        "cluster.rdma",
        Kind::Flag,
        hardware.rdma,
        "Read blocks from other nodes by RDMA, without encryption; for isolated networks only. TCP is used where that fails."
    ),
    setting!(
        "cluster.rdma_devices",
        Kind::Names,
        hardware.rdma_devices,
        "RDMA devices to use, such as mlx5_0. Default: all with an active port."
    ),
    setting!(
        "cluster.rdma_gid_index",
        Kind::Count { min: 0, max: 255 },
        hardware.rdma_gid_index,
        "Index of the source address in each port's GID table. Default: that of a routable RoCE v2 address."
    ),
    setting!(
        "cluster.rdma_traffic_class",
        Kind::Count { min: 0, max: 255 },
        hardware.rdma_traffic_class,
        "Traffic class of RoCE packets: DSCP times four, plus ECN."
    ),
    Key {
        path: "cluster.rdma_bytes_per_second",
        kind: Kind::Bytes {
            min: 16 << 20,
            max: 1 << 40,
        },
        doc: "Limit on what this node reads by RDMA, to leave bandwidth to the engines. Default: none.",
        meaning: Meaning::Setting {
            get: |settings| {
                let limit = settings.hardware.rdma_bytes_per_second;
                limit.map_or(Value::Absent, Value::Bytes)
            },
            set: |settings, value| {
                settings.hardware.rdma_bytes_per_second =
                    Option::<ByteCount>::from_value(value)?.map(|bytes| bytes.0);
                Some(())
            },
        },
        secret: false,
    },
    setting!(
        "cluster.heartbeat_ms",
        RAFT_TIME_MS,
        cluster.heartbeat_ms,
        "Raft heartbeat interval; below half of cluster.election_ms_min."
    ),
    setting!(
        "cluster.election_ms_min",
        RAFT_TIME_MS,
        cluster.election_ms_min,
        "Shortest election timeout; equal on all nodes."
    ),
    setting!(
        "cluster.election_ms_max",
        RAFT_TIME_MS,
        cluster.election_ms_max,
        "Longest election timeout; equal on all nodes. Failover usually takes one to three times this."
    ),
    setting!(
        "cluster.repair_delay",
        TIME,
        cluster.repair_delay,
        "How long a member may be down before its data is re-replicated."
    ),
    setting!(
        "cluster.forget_after",
        Kind::Time {
            min_ms: 1_000,
            max_ms: 365 * 24 * 3_600_000,
        },
        cluster.forget_after,
        "How long a member may be down before it is removed, unless its disk may have the only copy of an entry."
    ),
    bytes!(
        "cluster.move_bytes_per_second",
        64 << 10,
        1 << 40,
        cluster.move_bytes_per_second,
        "Bandwidth limit per node for moves and repair, unless a job sets one."
    ),
    bytes!(
        "cluster.directory_bytes_max",
        1 << 20,
        BYTES_MAX,
        cluster.directory_bytes_max,
        "Memory limit of the block directory, at 88 bytes per record; a large cluster gets more. The leader's value applies."
    ),
];
