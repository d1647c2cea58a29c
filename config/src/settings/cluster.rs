//! Cluster settings. Without certificates the node is standalone and ignores them.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use crate::ports;

/// Cluster membership and replication settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterSettings {
    /// The node's certificates, as `ultrakv certs node` writes them; the node is a cluster of one without them.
    pub certs: Option<PathBuf>,
    /// The `host:port` where peers reach this node, from which the addresses of its listeners follow.
    pub address: Option<String>,
    /// The address of the listener for Raft and other messages between nodes, over QUIC (UDP); port 0 lets the system choose.
    pub bind: SocketAddr,
    /// Address of the listener for block transfers, over TCP; port 0 lets the system choose.
    pub bulk_bind: SocketAddr,
    /// The `host:port` by which others reach [`Self::bind`]; the bound address when none is given. A host name is resolved for each
    /// connection.
    pub advertise: Option<String>,
    /// The `host:port` by which others reach [`Self::bulk_bind`]; the bound address when none is given.
    pub bulk_advertise: Option<String>,
    /// Seed members to contact while the data folder holds no cluster: the `host:port` of their [`Self::bind`]; host names are
    /// allowed. The node's own address is skipped.
    pub join: Vec<String>,
    /// Whether to create a cluster if the data folder holds none and a majority of [`Self::join`] report that they belong to none.
    pub found: bool,
    /// The node's failure zone; copies are spread across zones if there are several.
    pub zone: Option<String>,
    /// Copies of each entry, the owner's among them; never more than there are nodes.
    pub copies: u32,
    /// Copies of each block at its first commit.
    pub block_copies: u32,
    /// Whether a node keeps a local copy of a remote block on its second fetch.
    pub copy_on_second_hit: bool,
    /// Whether block bytes travel without TLS.
    pub bulk_plain: bool,
    /// Interval between heartbeats of the Raft leader.
    pub heartbeat_ms: u32,
    /// Shortest election timeout: the time without a heartbeat after which a voter starts an election.
    pub election_ms_min: u32,
    /// Longest election timeout; a tenure lasts nine tenths of it.
    pub election_ms_max: u32,
    /// How long a member may be down before its data is re-replicated.
    pub repair_delay: Duration,
    /// This node's bandwidth limit for moves and repair, unless a job sets its own.
    pub move_bytes_per_second: u64,
    /// Memory limit of the block directory; must be equal on all members.
    pub directory_bytes_max: u64,
    /// How long a member may be down before it is removed.
    pub forget_after: Duration,
    /// Whether the member holds only blocks, and has no vote and no entries.
    pub blocks_only: bool,
    /// Whether a member that stops passes on the votes and slots that the others would miss.
    pub shrink_on_stop: bool,
}

impl ClusterSettings {
    /// Returns whether the node is a cluster member rather than standalone.
    #[must_use]
    pub const fn is_member(&self) -> bool {
        self.certs.is_some()
    }
}

impl Default for ClusterSettings {
    fn default() -> Self {
        Self {
            certs: None,
            address: None,
            bind: ports::loopback(ports::CLUSTER),
            bulk_bind: ports::loopback(ports::BULK),
            advertise: None,
            bulk_advertise: None,
            join: Vec::new(),
            found: false,
            zone: None,
            copies: 3,
            block_copies: 1,
            copy_on_second_hit: true,
            bulk_plain: false,
            heartbeat_ms: 60,
            election_ms_min: 200,
            election_ms_max: 400,
            repair_delay: Duration::from_secs(30),
            move_bytes_per_second: 64 << 20,
            directory_bytes_max: 256 << 20,
            forget_after: Duration::from_hours(24),
            blocks_only: false,
            shrink_on_stop: false,
        }
    }
}
