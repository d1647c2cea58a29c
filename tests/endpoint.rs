//! The environment of a test process: its IP address, how programs are launched there, and its data directory.
//!
//! Each endpoint has its own address, so that all nodes use the default ports, keep them after a restart, and never collide with
//! another test.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use anyhow::{Result, bail};

/// The port of a test node's main HTTP listener.
pub const HTTP_PORT: u16 = 7800;
/// The port of a test node's admin listener.
pub const ADMIN_PORT: u16 = 7801;
/// The port for messages between test nodes (UDP).
pub const CLUSTER_PORT: u16 = 7802;
/// The port for block transfers between test nodes (TCP).
pub const BULK_PORT: u16 = 7803;
/// The maximum number of attempts to find a free loopback address.
const ADDRESS_TRIES_MAX: u32 = 1_000;

static NEXT_ADDRESS: AtomicU32 = AtomicU32::new(0);

/// The addresses, launcher and data folder of one test process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeEndpoint {
    /// The endpoint's IP address, which nothing else uses.
    pub address: IpAddr,
    /// The command prefix before the program, such as `ip netns exec NAME`.
    pub launcher: Vec<String>,
    /// The test node's data folder; by default, a folder beside its log.
    pub data: Option<PathBuf>,
    /// The test node's advertised address for cluster messages: its own, or that of a test relay.
    pub cluster: SocketAddr,
    /// The endpoint's advertised address for block transfers.
    pub bulk: SocketAddr,
}

impl NodeEndpoint {
    /// Creates an endpoint with this address.
    #[must_use]
    pub fn at(address: IpAddr, launcher: Vec<String>) -> Self {
        Self {
            address,
            launcher,
            data: None,
            cluster: (address, CLUSTER_PORT).into(),
            bulk: (address, BULK_PORT).into(),
        }
    }

    /// Creates an endpoint with its own loopback address (127.0.0.0/8).
    ///
    /// # Errors
    /// If none is free.
    pub fn loopback() -> Result<Self> {
        Ok(Self::at(loopback_address()?, Vec::new()))
    }

    /// The socket address of a port of this endpoint.
    #[must_use]
    pub fn address(&self, port: u16) -> SocketAddr {
        (self.address, port).into()
    }

    /// A command that runs `program` at this endpoint, through its launcher prefix.
    #[must_use]
    pub fn command(&self, program: &Path) -> Command {
        let mut prefix = self.launcher.iter();
        match prefix.next() {
            None => Command::new(program),
            Some(first) => {
                let mut command = Command::new(first);
                command.args(prefix).arg(program);
                command
            }
        }
    }
}

/// Returns an unused loopback address. It is derived from the process id, so that concurrent test processes do not collide.
///
/// # Errors
/// If none is free.
pub fn loopback_address() -> Result<IpAddr> {
    let [.., high, low] = std::process::id().to_be_bytes();
    for _ in 0..ADDRESS_TRIES_MAX {
        let [.., number] = (NEXT_ADDRESS.fetch_add(1, Ordering::Relaxed) % 254 + 1).to_be_bytes();
        // Starts at 127.16, since resolvers and similar services use the lowest addresses.
        let address = Ipv4Addr::new(127, 16 + high % 224, low, number).into();
        let ports = [HTTP_PORT, ADMIN_PORT, BULK_PORT];
        if ports
            .iter()
            .all(|port| TcpListener::bind((address, *port)).is_ok())
        {
            return Ok(address);
        }
    }
    bail!("no free loopback address after {ADDRESS_TRIES_MAX} tries")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn endpoints_have_distinct_addresses_and_use_their_launcher() {
        let endpoints = [(); 100].map(|()| NodeEndpoint::loopback().unwrap());
        let addresses: BTreeSet<IpAddr> =
            endpoints.iter().map(|endpoint| endpoint.address).collect();
        assert_eq!(addresses.len(), endpoints.len());
        let [one, two, ..] = &endpoints;
        assert!(one.address.is_loopback() && two.address.is_loopback());
        assert_eq!(one.cluster, one.address(CLUSTER_PORT));
        let prefix = ["ip", "netns", "exec", "space"].map(str::to_owned);
        let far = NodeEndpoint::at(one.address, prefix.to_vec());
        let command = far.command(Path::new("/bin/true"));
        assert_eq!(command.get_program(), "ip");
        let arguments: Vec<_> = command.get_args().collect();
        assert_eq!(arguments, ["netns", "exec", "space", "/bin/true"]);
        assert_eq!(
            one.command(Path::new("/bin/true")).get_program(),
            "/bin/true"
        );
    }

    #[test]
    fn a_taken_address_is_passed_over() {
        let taken = NodeEndpoint::loopback().unwrap();
        let _listener = TcpListener::bind(taken.address(ADMIN_PORT)).unwrap();
        for _ in 0..600 {
            assert_ne!(loopback_address().unwrap(), taken.address);
        }
    }
}
