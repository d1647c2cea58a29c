//! A transport's interface to its node: the address lookup that it needs, and the peer states, events and errors that it reports.

use std::net::SocketAddr;

use ultrakv_wire::NodeId;

/// Resolves nodes to addresses. Queried at each dial, so that a node may move.
pub trait AddressBook: Send + Sync + 'static {
    /// The addresses of a node's transport, the most likely first. Empty if none is known.
    fn addresses(&self, node: NodeId) -> Vec<SocketAddr>;

    /// Reports that the node may be at none of its addresses.
    fn report_unreachable(&self, _node: NodeId) {}
}

/// Why a transport could not start.
#[derive(Debug, thiserror::Error)]
pub enum TransportError {
    /// The port cannot be bound.
    #[error("cannot listen on {address}")]
    Bind {
        /// The address that the transport could not bind.
        address: SocketAddr,
        /// The operating system's error.
        source: std::io::Error,
    },
    /// An underlying library rejected the settings.
    #[error("the transport settings are invalid: {reason}")]
    Settings {
        /// The library's error message.
        reason: String,
    },
}

impl TransportError {
    /// The stable, machine-readable error code.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Bind { .. } => "lane_bind",
            Self::Settings { .. } => "lane_settings",
        }
    }
}

/// Which side dialled a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Direction {
    /// This node dialled the connection.
    Out,
    /// The peer dialled the connection.
    In,
}

/// A change of a connection's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ConnectionChange {
    /// The connection is established and the peer's certificate verified.
    Up,
    /// The connection ended.
    Down {
        /// Why the connection ended.
        reason: String,
    },
}

/// A connection was established or ended. Events are broadcast, and a subscriber that lags far behind misses some.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectionEvent {
    /// The peer whose connection was established or ended.
    pub node: NodeId,
    /// Which side dialled the connection.
    pub direction: Direction,
    /// Whether the connection was established or ended.
    pub change: ConnectionChange,
}

/// The state of a peer's connections, for status reports.
#[derive(Clone, Debug, PartialEq, Eq, serde::Serialize)]
pub struct PeerState {
    /// The peer whose connections are described.
    pub node: NodeId,
    /// Whether this node's outgoing connection to the peer is established.
    pub connected: bool,
    /// The remote address of this node's outgoing connection to the peer.
    pub address: Option<String>,
    /// The age of this node's outgoing connection to the peer, in milliseconds.
    pub connected_ms: Option<u64>,
    /// The number of open connections that the peer dialled.
    pub inbound: usize,
    /// The round-trip time on this node's connection to the peer, in microseconds.
    pub rtt_us: Option<u64>,
    /// Time since anything was received from the peer on any connection, accurate to half a second.
    pub heard_ms_ago: Option<u64>,
    /// The build version that the peer reported.
    pub version: Option<String>,
    /// Requests that await the peer's response.
    pub calls: usize,
    /// The number of consecutive failed dials to the peer.
    pub failures: u32,
    /// Why the last connection ended or failed to open.
    pub last_error: Option<String>,
    /// A second process with the peer's certificate that was refused in the last seconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub duplicate: Option<Duplicate>,
}

/// A process that has a running peer's certificate, such as one on a cloned machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Duplicate {
    /// Where the duplicate has dialled from.
    pub address: SocketAddr,
    /// Where the peer answers.
    pub original: SocketAddr,
}
