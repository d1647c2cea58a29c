//! The limits that a growing cluster can reach, and how much of each is used.

use ultrakv_base::to_u64;
use ultrakv_cluster_protocol::directory::INCARNATIONS_MAX;
use ultrakv_cluster_protocol::metadata::MEMBERS_MAX;

use super::Admin;
use crate::local::LocalNode;

/// The name of the directory's limit in bytes.
pub(crate) const DIRECTORY_BYTES: &str = "directory_bytes";

/// One limit of a cluster, or of this member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit {
    /// The limit's name in metrics and messages.
    pub name: &'static str,
    /// The amount in use.
    pub used: u64,
    /// The greatest amount.
    pub max: u64,
    /// What happens at the limit.
    pub effect: &'static str,
    /// What an operator can do about it.
    pub advice: &'static str,
}

impl Limit {
    /// Whether nine tenths of the limit are used.
    #[must_use]
    pub const fn is_near(&self) -> bool {
        self.used >= self.max - self.max / 10
    }
}

impl LocalNode {
    pub(crate) fn limits(&self) -> Vec<Limit> {
        let view = self.consensus.view();
        let (Some(transports), Some(directory)) = (&self.transports, view.directory()) else {
            return Vec::new();
        };
        let connections = |name, (used, max)| Limit {
            name,
            used: to_u64(used),
            max: to_u64(max),
            effect: "further connections of other nodes are refused",
            advice: "split the cluster",
        };
        let stats = directory.stats();
        vec![
            Limit {
                name: DIRECTORY_BYTES,
                used: stats.charged_bytes,
                max: stats.bytes_max,
                effect: "the directory lists no further blocks, so other nodes miss them",
                advice: "raise cluster.directory_bytes_max on every node, restarting one at a time",
            },
            Limit {
                name: "directory_shards",
                used: stats.incarnations,
                max: to_u64(INCARNATIONS_MAX),
                effect: "the directory lists no blocks of further nodes, disk tiers and GPUs",
                advice: "remove members that are down with `ultrakv node forget`, or split the cluster",
            },
            Limit {
                name: "members",
                used: to_u64(view.members().present().count()),
                max: to_u64(MEMBERS_MAX),
                effect: "no further node can join",
                advice: "remove members that are down with `ultrakv node forget`, or lower cluster.forget_after",
            },
            connections("quic_connections", transports.quic.inbound_connections()),
            connections("tcp_connections", transports.bulk.inbound_connections()),
        ]
    }
}

impl Admin {
    /// The limits that a growing cluster can reach; none on a standalone node.
    #[must_use]
    pub fn limits(&self) -> Vec<Limit> {
        self.local.limits()
    }
}
