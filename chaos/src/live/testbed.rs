//! A scenario's environment: a cluster of real processes on loopback, on simulated hosts, behind relays or on small disks. This
//! module sets it up and tears it down in order.

use std::net::SocketAddr;

use anyhow::{Context as _, Result, bail};
use ultrakv_tests::cluster::{Options, TestCluster};
use ultrakv_tests::endpoint::{BULK_PORT, CLUSTER_PORT, NodeEndpoint, loopback_address};
use ultrakv_tests::http::HttpClient;

use super::disk::SmallDisk;
use super::faults::lacks_netem;
use super::load::HttpTraffic;
use super::netns::Network;
use super::relay::{Counts, Disorder, Relay};
use super::shell::missing;

/// The size of a small disk; a node's empty store takes a part of it.
const DISK_BYTES: u64 = 192 << 20;

/// The features that a test environment needs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct EnvironmentSpec {
    /// Whether each node runs on a simulated host, so that packets between them can be dropped. Needs root.
    pub hosts: bool,
    /// Whether all traffic between nodes goes through test relays.
    pub relays: bool,
    /// Whether each node's data is on a disk that can be filled. Needs root.
    pub disks: bool,
    /// Whether the hosts' kernel must support netem, Linux's network emulator.
    pub netem: bool,
}

impl EnvironmentSpec {
    /// Returns why this environment cannot be set up here, or `None` if it can.
    #[must_use]
    pub fn missing(self) -> Option<String> {
        let missing = if self.hosts || self.disks {
            missing()
        } else {
            None
        };
        if missing.is_none() && self.netem {
            return lacks_netem();
        }
        missing
    }
}

/// A test cluster with its fault tools. On drop, the processes stop before their environment is removed.
pub(crate) struct Testbed {
    /// The cluster of node processes under test.
    pub cluster: TestCluster,
    relays: Vec<[Relay; 2]>,
    disks: Vec<SmallDisk>,
    network: Option<Network>,
    _mounts: tempfile::TempDir,
}

impl Testbed {
    /// Sets up the environment, with endpoints for `spare` more nodes, and returns when the cluster is healthy.
    ///
    /// # Errors
    /// If it cannot be set up here, or the cluster does not start.
    pub(crate) fn build(
        nodes: usize,
        spare: usize,
        spec: EnvironmentSpec,
        options: Options,
        seed: u64,
    ) -> Result<Self> {
        if let Some(reason) = spec.missing() {
            bail!("this test environment cannot be set up here: {reason}");
        }
        if spec.hosts && spec.relays {
            bail!("relays hide the hosts' addresses from the partition rules");
        }
        let mounts = tempfile::tempdir().context("a folder for disks")?;
        let endpoints = nodes.saturating_add(spare);
        let network = spec
            .hosts
            .then(|| Network::new(u8::try_from(endpoints)?))
            .transpose()?;
        let mut relays = Vec::new();
        let mut disks = Vec::new();
        let mut options = options;
        for at in 0..endpoints {
            let mut endpoint = match &network {
                Some(network) => network.host(at)?.endpoint(),
                None => NodeEndpoint::loopback()?,
            };
            if spec.relays {
                relays.push(relayed(
                    &mut endpoint,
                    seed.wrapping_add(u64::try_from(at)?),
                )?);
            }
            if spec.disks {
                let disk = SmallDisk::mount(mounts.path().join(format!("disk{at}")), DISK_BYTES)?;
                endpoint.data = Some(disk.folder().to_owned());
                disks.push(disk);
            }
            options.seats.push(endpoint);
        }
        let cluster = TestCluster::start(nodes, options)?;
        Ok(Self {
            cluster,
            relays,
            disks,
            network,
            _mounts: mounts,
        })
    }

    /// The simulated hosts.
    ///
    /// # Errors
    /// If the environment has none.
    pub(crate) fn network(&self) -> Result<&Network> {
        self.network
            .as_ref()
            .context("this test environment has no network namespaces")
    }

    /// A node's disk.
    ///
    /// # Errors
    /// If the environment has none.
    pub(crate) fn disk(&self, at: usize) -> Result<&SmallDisk> {
        self.disks
            .get(at)
            .context("this test environment has no small disks")
    }

    /// Sets the faults of all relays.
    ///
    /// # Errors
    /// If the environment has none.
    pub(crate) fn disorder(&self, disorder: Disorder) -> Result<()> {
        if self.relays.is_empty() {
            bail!("this test environment has no relays");
        }
        for relay in self.relays.iter().flatten() {
            relay.set(disorder);
        }
        Ok(())
    }

    /// The total counts of all relays: for datagrams, and for streams.
    #[must_use]
    pub(crate) fn counts(&self) -> [Counts; 2] {
        let mut sums = [Counts::default(); 2];
        for pair in &self.relays {
            for (sum, relay) in sums.iter_mut().zip(pair) {
                sum.add(relay.counts());
            }
        }
        sums
    }

    /// Returns a load client for a node.
    ///
    /// # Errors
    /// If there is no such node.
    pub(crate) fn traffic(
        &self,
        at: usize,
        seed: u64,
        within: std::time::Duration,
    ) -> Result<HttpTraffic> {
        let http = HttpClient {
            within,
            ..self.cluster.process(at)?.http()
        };
        Ok(HttpTraffic { client: http, seed })
    }
}

/// Starts relays in front of an endpoint, and makes them its advertised addresses.
fn relayed(endpoint: &mut NodeEndpoint, seed: u64) -> Result<[Relay; 2]> {
    let address = loopback_address()?;
    let at = |port: u16| -> SocketAddr { (address, port).into() };
    let datagrams = Relay::udp(at(CLUSTER_PORT), endpoint.address(CLUSTER_PORT), seed)?;
    let streams = Relay::tcp(at(BULK_PORT), endpoint.address(BULK_PORT), !seed)?;
    endpoint.cluster = datagrams.address();
    endpoint.bulk = streams.address();
    Ok([datagrams, streams])
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{TcpListener, UdpSocket};
    use std::time::Duration;

    use super::*;

    #[test]
    fn relayed_endpoint_is_reached_only_through_its_relays() {
        let mut endpoint = NodeEndpoint::loopback().unwrap();
        let direct = endpoint.clone();
        let receiver = UdpSocket::bind(endpoint.address(CLUSTER_PORT)).unwrap();
        receiver
            .set_read_timeout(Some(Duration::from_secs(60)))
            .unwrap();
        let listener = TcpListener::bind(endpoint.address(BULK_PORT)).unwrap();
        let relays = relayed(&mut endpoint, 7).unwrap();
        assert_ne!(
            (endpoint.cluster, endpoint.bulk),
            (direct.cluster, direct.bulk)
        );
        assert_eq!(endpoint.address, direct.address, "it listens where it did");

        let sender = UdpSocket::bind("127.0.0.1:0").unwrap();
        sender.send_to(b"hello", endpoint.cluster).unwrap();
        let mut buffer = [0; 16];
        let (length, from) = receiver.recv_from(&mut buffer).unwrap();
        assert_eq!(&buffer[..length], b"hello");
        receiver.send_to(b"back", from).unwrap();
        sender
            .set_read_timeout(Some(Duration::from_secs(60)))
            .unwrap();
        assert_eq!(sender.recv(&mut buffer).unwrap(), 4);

        let mut stream = std::net::TcpStream::connect(endpoint.bulk).unwrap();
        stream.write_all(b"bytes").unwrap();
        let (mut accepted, _) = listener.accept().unwrap();
        accepted.read_exact(&mut buffer[..5]).unwrap();
        assert_eq!(&buffer[..5], b"bytes");
        assert!(relays[0].counts().passed >= 1);
    }

    #[test]
    fn contradictory_environment_is_refused() {
        let both = EnvironmentSpec {
            hosts: true,
            relays: true,
            ..EnvironmentSpec::default()
        };
        assert!(Testbed::build(3, 0, both, Options::default(), 1).is_err());
        assert_eq!(
            EnvironmentSpec {
                relays: true,
                ..EnvironmentSpec::default()
            }
            .missing(),
            None
        );
    }
}
