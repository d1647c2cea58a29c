//! The demo's cluster: creates a CA and certificates, and starts and kills nodes.

use std::ffi::OsString;
use std::net::{SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::time::Duration;

use ultrakv_actors::ProgressTimeout;
use ultrakv_actors::clock::Clock;
use ultrakv_cluster::metadata::MemberState;
use ultrakv_cluster::transport::tls::{ClusterName, NODE_DAYS_DEFAULT};
use ultrakv_cluster::{LayoutReport, NodeId};
use ultrakv_config::ports;

use super::child::{DemoNode, DemoNodeSpec};
use super::client::DemoClient;
use super::folder::Folder;
use crate::command::certs::{self, NodeCertOptions};
use crate::exit::{Failure, Status};

/// The cluster's name in its certificates.
const NAME: &str = "demo";
/// The timeouts for the slots to match the plan: they move slowly on a slow machine.
const SETTLE_TIMEOUT: ProgressTimeout = ProgressTimeout {
    still_max: Duration::from_secs(60),
    total_max: Duration::from_secs(600),
};
/// The interval between polls of the nodes.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The demo's node settings, small enough for four nodes on two cores. Two copies of each block, repaired at once, let a node fail without
/// costing a hit.
const SMALL: [&str; 7] = [
    "cluster.block_copies=2",
    "cluster.repair_delay=1s",
    "cluster.directory_bytes_max=16MiB",
    "cache.bytes_max=128MiB",
    "cache.entry_bytes_max=16MiB",
    "cache.devices=1",
    "model.threads=1",
];

/// Timeouts long enough that no node is declared down because the machine is busy for a second.
pub(super) const LONG_TIMEOUTS: [&str; 3] = [
    "cluster.heartbeat_ms=250",
    "cluster.election_ms_min=800",
    "cluster.election_ms_max=2000",
];

/// The settings for nodes with service listeners. Responses are short, because the model's text is meaningless, and rate limits are
/// off, because the demo exceeds them.
const WITH_SERVICES: [&str; 4] = [
    "service_doors.open=true",
    "limits.rates=false",
    "process.default_max_length=32",
    "process.max_length_max=32",
];

/// The nodes, in the order of their start; killed ones stay.
pub(super) struct DemoCluster {
    /// The demo's nodes. Declared first, so that they end before the folder is removed.
    nodes: Vec<DemoNode>,
    folder: Folder,
    /// The folder of the model that the nodes load, if not the built-in one.
    model: Option<PathBuf>,
    clock: Clock,
    /// Whether the business services have their own listeners.
    has_services: bool,
}

impl DemoCluster {
    /// Creates the certificate authority of a cluster that has no node yet.
    pub(super) fn new(clock: &Clock, model: Option<&Path>) -> Result<Self, Failure> {
        Self::in_folder(Folder::temporary()?, clock, model)
    }

    /// As [`Self::new`], but uses the authority that the folder may have.
    pub(super) fn in_folder(
        folder: Folder,
        clock: &Clock,
        model: Option<&Path>,
    ) -> Result<Self, Failure> {
        let name = ClusterName::parse(NAME)
            .ok_or_else(|| Failure::new(Status::Failed, "the demo's cluster name is invalid"))?;
        let authority = folder.path.join("ca");
        if !authority.exists() {
            certs::make_authority(&authority, name, false, clock.unix())?;
        }
        Ok(Self {
            nodes: Vec::new(),
            folder,
            model: model.map(Path::to_owned),
            clock: clock.clone(),
            has_services: false,
        })
    }

    /// Enables the listeners of the business services on every node.
    pub(super) fn with_services(self) -> Self {
        Self {
            has_services: true,
            ..self
        }
    }

    /// Returns the settings for the next node. The first node's services get their documented ports, if those are free.
    fn settings(&self) -> Vec<String> {
        let small = SMALL.into_iter().map(str::to_owned);
        if !self.has_services {
            return small.collect();
        }
        let is_free = |port| TcpListener::bind(ports::loopback(port)).is_ok();
        let documented =
            self.nodes.is_empty() && ports::SERVICES.iter().all(|(_, port)| is_free(*port));
        let anywhere = ports::SERVICES.iter().filter(|_| !documented);
        let anywhere = anywhere.map(|(name, _)| format!("services.{name}.port=0"));
        let fixed = LONG_TIMEOUTS.into_iter().chain(WITH_SERVICES);
        small
            .chain(fixed.map(str::to_owned))
            .chain(anywhere)
            .collect()
    }

    /// Issues a certificate for one more node and starts it. The first node founds the cluster, and the others join through all
    /// ready nodes.
    fn spawn(
        &mut self,
        mut settings: Vec<String>,
        files: Option<&[OsString]>,
    ) -> Result<(), Failure> {
        let number = self.nodes.len() + 1;
        let name = format!("node-{number}");
        let certs = self.folder.path.join(format!("{name}.certs"));
        let id = match self.folder.peer_addresses(self.nodes.len()) {
            Some([control, bulk]) => {
                settings.extend([
                    format!("cluster.bind={control}"),
                    format!("cluster.bulk_bind={bulk}"),
                ]);
                // The same at each start, which can thus renew the certificate. Ids are shown by their first digits.
                NodeId::from_u128(u128::from(control.port()) << 112)
            }
            None => certs::random_node_id()?,
        };
        let options = NodeCertOptions {
            hosts: &[],
            ca: &self.folder.path.join("ca"),
            out: &certs,
            id,
            days: NODE_DAYS_DEFAULT,
            force: true,
        };
        certs::make_node(&options, self.clock.unix())?;
        let spec = DemoNodeSpec {
            name,
            folder: &self.folder.path,
            certs,
            model: self.model.as_deref(),
            seeds: self.seeds()?,
            settings,
            files,
        };
        self.nodes.push(DemoNode::spawn(&spec, &self.clock)?);
        Ok(())
    }

    /// Returns the cluster addresses through which the next node joins.
    fn seeds(&self) -> Result<Vec<SocketAddr>, Failure> {
        let seed = match self.nodes.len() {
            // A first node that has lost its data must not found a second cluster.
            0 => (!self.folder.has_data_of(0) && self.folder.has_data_of(1)).then_some(1),
            _ => Some(0),
        };
        if let Some([address, _]) = seed.and_then(|index| self.folder.peer_addresses(index)) {
            return Ok(vec![address]);
        }
        let ready = |node: &&DemoNode| !node.killed && node.announced.node_id.is_some();
        self.nodes
            .iter()
            .filter(ready)
            .map(DemoNode::seed)
            .collect()
    }

    /// Starts `count` more nodes at once and waits until they are ready.
    pub(super) async fn start(&mut self, count: usize) -> Result<(), Failure> {
        let first = self.nodes.len();
        for _ in 0..count {
            self.spawn(self.settings(), None)?;
        }
        for node in self.nodes.iter_mut().skip(first) {
            node.ready().await?;
        }
        Ok(())
    }

    /// Starts a node with each of the user's lists of settings, and waits until all are ready.
    pub(super) async fn start_with(
        &mut self,
        settings: Vec<Vec<String>>,
        files: &[OsString],
    ) -> Result<(), Failure> {
        // Members that return need each other to become ready.
        let is_new = !(0..settings.len()).any(|index| self.folder.has_data_of(index));
        for own in settings {
            if is_new {
                self.ready().await?;
            }
            self.spawn(own, Some(files))?;
        }
        self.ready().await
    }

    async fn ready(&mut self) -> Result<(), Failure> {
        futures::future::try_join_all(self.nodes.iter_mut().map(DemoNode::ready))
            .await
            .map(drop)
    }

    /// The directory of the nodes' logs and data.
    pub(super) fn folder(&self) -> &Path {
        &self.folder.path
    }

    /// The nodes, in the order of their start.
    pub(super) fn nodes(&self) -> &[DemoNode] {
        &self.nodes
    }

    /// Kills a node.
    pub(super) fn kill(&mut self, at: usize) -> Result<(), Failure> {
        let node = self.nodes.get_mut(at);
        node.ok_or_else(|| Failure::new(Status::Failed, format!("there is no node {at}")))?
            .kill()
    }

    /// A client of each node, in order.
    pub(super) fn clients(&self) -> Result<Vec<DemoClient>, Failure> {
        let clients = self.nodes.iter();
        clients
            .map(|node| DemoClient::new(&node.name, &node.announced, &self.clock))
            .collect()
    }

    /// Waits until every running node has its share of the slots, and the killed ones have none. Returns the layout as the first
    /// running node sees it.
    pub(super) async fn settled(&self) -> Result<LayoutReport, Failure> {
        let running = self.nodes.iter().filter(|node| !node.killed).count();
        let first = self.nodes.iter().find(|node| !node.killed);
        let first = first.ok_or_else(|| Failure::new(Status::Failed, "no node is running"))?;
        let client = DemoClient::new(&first.name, &first.announced, &self.clock)?;
        let mut wait = SETTLE_TIMEOUT.begin(self.clock.now());
        loop {
            let layout = client.layout().await?;
            if is_settled(&layout, running) {
                return Ok(layout);
            }
            if let Err(why) = wait.look(layout.clone(), self.clock.now()) {
                let message = format!("the slots are not settled: {why}: {layout:?}");
                return Err(Failure::new(Status::Failed, message));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Appends to a failure the log of a node that has exited unexpectedly, if there is one.
    pub(super) fn explain(&mut self, failure: Failure) -> Failure {
        for node in &mut self.nodes {
            if node.killed {
                continue;
            }
            if let Some(status) = node.ended() {
                let message = failure.message.as_deref().unwrap_or("the demo failed");
                let shown = node.failure(&format!("exited unexpectedly ({status})"));
                let shown = shown.message.unwrap_or_default();
                return Failure {
                    message: Some(format!("{message}\n{shown}")),
                    ..failure
                };
            }
        }
        failure
    }

    /// Waits until a node ends by itself, which is a failure.
    pub(super) async fn wait_for_end(&mut self) -> Failure {
        loop {
            for node in self.nodes.iter_mut().filter(|node| !node.killed) {
                if let Some(status) = node.ended() {
                    node.killed = true;
                    return node.failure(&format!("exited unexpectedly ({status})"));
                }
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Signals all nodes to stop and waits until they have exited.
    pub(super) async fn stop(mut self) -> Result<(), Failure> {
        self.nodes.retain(|node| !node.killed);
        self.nodes.iter_mut().for_each(DemoNode::request_stop);
        for node in &mut self.nodes {
            node.stopped().await?;
        }
        Ok(())
    }
}

/// Whether `running` nodes are up, each with a share of the slots, and no other node has any.
fn is_settled(layout: &LayoutReport, running: usize) -> bool {
    let (up, others): (Vec<_>, Vec<_>) = layout
        .nodes
        .iter()
        .partition(|node| node.state == MemberState::Up);
    layout.plan > 0
        && layout.unsettled == 0
        && up.len() == running
        && up.iter().all(|node| node.owned > 0)
        && others.iter().all(|node| node.owned == 0)
}

#[cfg(test)]
mod tests {
    use ultrakv_cluster::NodeLayout;

    use super::*;

    #[test]
    fn cluster_is_settled_when_only_running_nodes_own_slots() {
        let node = |number, state, owned| NodeLayout {
            node_id: NodeId::from_u128(number),
            name: format!("node-{number}"),
            zone: String::new(),
            state,
            quota: owned,
            owned,
            followers: 0,
            target_owned: owned,
            unsettled: 0,
        };
        let layout = |plan, unsettled, nodes| LayoutReport {
            node_id: NodeId::from_u128(1),
            plan,
            unsettled,
            nodes,
        };
        let two = || {
            vec![
                node(1, MemberState::Up, 8_192),
                node(2, MemberState::Up, 8_192),
            ]
        };
        assert!(is_settled(&layout(1, 0, two()), 2));
        assert!(!is_settled(&layout(0, 0, two()), 2), "no plan yet");
        assert!(!is_settled(&layout(1, 1, two()), 2), "one slot moves");
        assert!(!is_settled(&layout(1, 0, two()), 3), "one is missing");
        let with = |state, owned| {
            let mut nodes = two();
            nodes.push(node(3, state, owned));
            nodes
        };
        assert!(is_settled(&layout(1, 0, with(MemberState::Down, 0)), 2));
        assert!(!is_settled(&layout(1, 0, with(MemberState::Down, 9)), 2));
        assert!(!is_settled(&layout(1, 0, with(MemberState::Up, 0)), 3));
    }
}
