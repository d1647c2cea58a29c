//! Test fixture for clusters of real processes: generates certificates, starts and joins nodes, and applies operations and
//! faults.
//!
//! It uses only the command line and the admin API. Assertions belong in the tests and scenarios.

mod options;
mod view;

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::thread;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use serde_json::{Value, json};
use ultrakv_actors::{Clock, ProgressTimeout};

pub use options::{Authority, Options, fixture};
pub use view::{Job, Layout, LayoutLine, Member, Range, SLOT_COUNT, View};

use crate::endpoint::NodeEndpoint;
use crate::process::Process;
use options::arguments;

/// The timeout for anything that a healthy cluster does by itself. It allows for slow progress on a slow machine.
pub const SETTLES_WITHIN: ProgressTimeout = ProgressTimeout {
    still_max: Duration::from_secs(180),
    total_max: Duration::from_secs(900),
};
/// The interval between two polls of a changing cluster.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A running cluster. Its processes end with it; their logs stay when the thread panics or [`TestCluster::keep_logs`] was
/// called.
#[derive(Debug)]
pub struct TestCluster {
    folder: Option<tempfile::TempDir>,
    options: Options,
    authority: Authority,
    nodes: Vec<ClusterNode>,
    kept: bool,
}

/// A node's process and id.
#[derive(Debug)]
struct ClusterNode {
    process: Process,
    id: String,
    /// Whether the node creates the cluster rather than joining it.
    is_founder: bool,
}

impl TestCluster {
    /// Starts a cluster of `nodes` nodes, and returns when it is healthy.
    ///
    /// # Errors
    /// If a node does not start or the cluster does not settle; the logs are kept and the error names their folder.
    pub fn start(nodes: usize, options: Options) -> Result<Self> {
        let folder = tempfile::tempdir().context("a folder for the cluster")?;
        let authority = Authority::create(folder.path().join("ca"), &options.name)?;
        let mut cluster = Self {
            folder: Some(folder),
            options,
            authority,
            nodes: Vec::new(),
            kept: false,
        };
        let up = cluster.bring_up(nodes);
        cluster.with_logs(up)?;
        Ok(cluster)
    }

    fn bring_up(&mut self, nodes: usize) -> Result<()> {
        for _ in 0..nodes {
            self.prepare()?;
        }
        // A founding node that is given the other nodes plans the slots once, for all of them. It starts last, so that they are
        // reachable.
        self.configure(0)?;
        for at in (0..nodes).rev() {
            self.process_mut(at)?.spawn()?;
        }
        for at in 0..nodes {
            self.process_mut(at)?.wait_ready()?;
        }
        self.wait_whole(SETTLES_WITHIN).map(drop)
    }

    /// On an error, keeps the logs and adds their folder to the error.
    fn with_logs<T>(&mut self, outcome: Result<T>) -> Result<T> {
        outcome.map_err(|error| {
            let folder = self.keep_logs();
            error.context(format!("the nodes' logs are in {}", folder.display()))
        })
    }

    /// Creates the next node's folder, addresses and certificates, without starting it.
    ///
    /// # Errors
    /// If one of them cannot be created.
    pub fn prepare(&mut self) -> Result<usize> {
        let at = self.nodes.len();
        let name = format!("n{}", at + 1);
        let endpoint = match self.options.seats.get(at) {
            Some(endpoint) => endpoint.clone(),
            None => NodeEndpoint::loopback()?,
        };
        let folder = self.root()?.join(&name);
        let process = Process::new(&name, folder.clone(), endpoint)?;
        if self.options.serves_business() {
            process.know_agents()?;
        }
        let id = self.authority.node(&folder.join("certs"), None)?;
        self.nodes.push(ClusterNode {
            process,
            id,
            is_founder: at == 0,
        });
        self.configure(at)?;
        Ok(at)
    }

    /// Adds a node and waits until it is ready. It receives its slots afterwards.
    ///
    /// # Errors
    /// If the node does not start.
    pub fn add(&mut self) -> Result<usize> {
        let at = self.prepare()?;
        let started = self.process_mut(at)?.start();
        self.with_logs(started)?;
        Ok(at)
    }

    /// Starts a node without seeds, which waits for a join command.
    ///
    /// # Errors
    /// If the node does not start.
    pub fn add_waiting(&mut self) -> Result<usize> {
        let at = self.prepare()?;
        let arguments = arguments(&self.options, self.process(at)?, false, &[]);
        let process = self.process_mut(at)?;
        process.configure(arguments);
        process.spawn()?;
        Ok(at)
    }

    /// Starts a node again, on the data that it has.
    ///
    /// # Errors
    /// When the node is running, or does not become ready.
    pub fn restart(&mut self, at: usize) -> Result<()> {
        self.configure(at)?;
        let started = self.process_mut(at)?.start();
        self.with_logs(started)
    }

    /// Wipes a stopped node and gives it a new identity, so that it restarts as a replacement. Returns the former id.
    ///
    /// # Errors
    /// If the node is running, or a file operation fails.
    pub fn wipe(&mut self, at: usize) -> Result<String> {
        let process = self.process_mut(at)?;
        process.wipe()?;
        let certs = process.folder().join("certs");
        let id = self.authority.node(&certs, None)?;
        let node = self.nodes.get_mut(at).context("no such node")?;
        node.is_founder = false;
        Ok(std::mem::replace(&mut node.id, id))
    }

    /// Removes the newest node, which must be stopped; the next node reuses its index.
    ///
    /// # Errors
    /// If the node is running or is not the newest, or a file operation fails.
    pub fn retire(&mut self, at: usize) -> Result<()> {
        if at.checked_add(1) != Some(self.nodes.len()) {
            bail!("node {at} is not the newest");
        }
        self.process_mut(at)?.wipe()?;
        self.nodes.pop();
        Ok(())
    }

    /// Updates a node's command line, since its seeds change as nodes are added.
    fn configure(&mut self, at: usize) -> Result<()> {
        let mut seeds = Vec::new();
        for (other, node) in self.nodes.iter().enumerate() {
            if other != at {
                seeds.push(node.process.endpoint().cluster.to_string());
            }
        }
        let node = self.nodes.get(at).context("no such node")?;
        let arguments = arguments(&self.options, &node.process, node.is_founder, &seeds);
        self.process_mut(at)?.configure(arguments);
        Ok(())
    }

    /// Creates a process that will try to join this cluster with its own certificates. It is not tracked as a node, and is not
    /// started yet.
    ///
    /// # Errors
    /// If its files cannot be created.
    pub fn stranger(&self, name: &str, certs: &Path) -> Result<Process> {
        let mut process = Process::new(name, self.root()?.join(name), NodeEndpoint::loopback()?)?;
        let seeds: Vec<String> = self
            .nodes
            .iter()
            .map(|node| node.process.endpoint().cluster.to_string())
            .collect();
        let mut all = arguments(&self.options, &process, false, &seeds);
        all.push("--set".to_owned());
        all.push(format!("cluster.certs={}", certs.display()));
        process.configure(all);
        Ok(process)
    }

    /// The number of nodes, whether they are running or not.
    #[must_use]
    pub fn len(&self) -> usize {
        self.nodes.len()
    }

    /// Whether there are no nodes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.nodes.is_empty()
    }

    /// The nodes that run (a paused one too).
    #[must_use]
    pub fn running(&self) -> Vec<usize> {
        let nodes = self.nodes.iter().enumerate();
        nodes
            .filter(|(_, node)| node.process.is_running())
            .map(|(at, _)| at)
            .collect()
    }

    /// The running nodes that are not paused, and so can respond.
    fn responsive(&self) -> impl Iterator<Item = usize> {
        let nodes = self.nodes.iter().enumerate();
        let responsive =
            nodes.filter(|(_, node)| node.process.is_running() && !node.process.is_paused());
        responsive.map(|(at, _)| at)
    }

    /// A node's process.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn process(&self, at: usize) -> Result<&Process> {
        self.nodes
            .get(at)
            .map(|node| &node.process)
            .with_context(|| format!("no node {at}"))
    }

    /// A node's process, mutably.
    ///
    /// # Errors
    /// If there is no such node.
    pub fn process_mut(&mut self, at: usize) -> Result<&mut Process> {
        self.nodes
            .get_mut(at)
            .map(|node| &mut node.process)
            .with_context(|| format!("no node {at}"))
    }

    /// A node's id.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn id(&self, at: usize) -> Result<&str> {
        self.nodes
            .get(at)
            .map(|node| node.id.as_str())
            .with_context(|| format!("no node {at}"))
    }

    /// Returns the index of the node with this id.
    #[must_use]
    pub fn position(&self, id: &str) -> Option<usize> {
        self.nodes.iter().position(|node| node.id == id)
    }

    /// The CA that issued the cluster's certificates.
    #[must_use]
    pub fn authority(&self) -> &Authority {
        &self.authority
    }

    /// The options that nodes are started with.
    #[must_use]
    pub fn options(&self) -> &Options {
        &self.options
    }

    /// A folder that lasts as long as the cluster.
    ///
    /// # Errors
    /// Never, while the cluster is there.
    pub fn root(&self) -> Result<PathBuf> {
        Ok(self
            .folder
            .as_ref()
            .context("the cluster's folder is gone")?
            .path()
            .to_owned())
    }

    /// Returns the cluster status as this node reports it.
    ///
    /// # Errors
    /// If the request fails or the response is malformed.
    pub fn view(&self, at: usize) -> Result<View> {
        let client = self.process(at)?.admin();
        View::read(&client.call_json("GET", "/v1/cluster/status", &Value::Null)?)
    }

    /// Returns the layout as this node reports it.
    ///
    /// # Errors
    /// If the request fails or the response is malformed.
    pub fn layout(&self, at: usize) -> Result<Layout> {
        let client = self.process(at)?.admin();
        Layout::read(&client.call_json("GET", "/v1/cluster/layout", &Value::Null)?)
    }

    /// Returns the view of the first node that responds.
    ///
    /// # Errors
    /// If none does.
    pub fn any_view(&self) -> Result<View> {
        let mut last = None;
        for at in self.responsive() {
            match self.view(at) {
                Ok(view) => return Ok(view),
                Err(error) => last = Some(error),
            }
        }
        Err(last.context("no node runs")?)
    }

    /// Returns the leader that most of the responding nodes report.
    ///
    /// # Errors
    /// If no node reports one of this cluster's nodes as leader.
    pub fn leader(&self) -> Result<usize> {
        let mut votes = vec![0_usize; self.nodes.len()];
        for at in self.responsive() {
            let named = self.view(at).ok().and_then(|view| view.leader);
            if let Some(vote) = named.and_then(|id| votes.get_mut(self.position(&id)?)) {
                *vote += 1;
            }
        }
        let most = votes.iter().enumerate().max_by_key(|(_, votes)| **votes);
        let most = most.filter(|(_, votes)| **votes > 0).map(|(at, _)| at);
        most.context("nobody knows a leader")
    }

    /// Returns the node that owns the slot of an entry's name.
    ///
    /// # Errors
    /// If no node responds, or the slot has no owner.
    pub fn owner_of(&self, name: &str) -> Result<usize> {
        let view = self.any_view()?;
        let owner = view
            .owner_of(name)
            .with_context(|| format!("nobody owns {name}"))?;
        self.position(owner)
            .with_context(|| format!("{owner} is no node of ours"))
    }

    /// Returns a name that begins with `prefix` and whose slot this node owns.
    ///
    /// # Errors
    /// If the node owns no slot, or no node responds.
    pub fn name_owned_by(&self, at: usize, prefix: &str) -> Result<String> {
        let (view, id) = (self.any_view()?, self.id(at)?);
        let mut names = (0..10_000).map(|number| format!("{prefix}{number}"));
        let found = names.find(|name| view.owner_of(name) == Some(id));
        found.with_context(|| format!("node {at} owns no slot"))
    }

    /// Polls until `condition` succeeds. A change in its error message counts as progress.
    ///
    /// # Errors
    /// On timeout; the error includes the last error of `condition`.
    pub fn wait<T>(
        &self,
        what: &str,
        timeout: impl Into<ProgressTimeout>,
        mut condition: impl FnMut(&Self) -> Result<T>,
    ) -> Result<T> {
        let clock = Clock::machine();
        let mut wait = timeout.into().begin(clock.now());
        loop {
            match condition(self) {
                Ok(found) => return Ok(found),
                Err(error) => {
                    if let Err(why) = wait.look(format!("{error:#}"), clock.now()) {
                        return Err(error.context(format!("{what}: {why}")));
                    }
                }
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits until every running node is ready and reports the same view: exactly the running nodes are members, all are up, there
    /// is a leader, and every slot has its copies in sync.
    ///
    /// # Errors
    /// On timeout; the error names the unmet condition.
    pub fn wait_whole(&self, timeout: impl Into<ProgressTimeout>) -> Result<View> {
        self.wait("the cluster is whole", timeout, Self::healthy_view)
    }

    fn healthy_view(&self) -> Result<View> {
        let running = self.running();
        let mut ids = BTreeSet::new();
        for at in &running {
            ids.insert(self.id(*at)?.to_owned());
        }
        let mut previous: Option<View> = None;
        for at in running {
            let view = self.view(at)?;
            if let Some(problem) = view.blemish(&ids, self.options.copies) {
                bail!("node {at} tells {problem}");
            }
            if !self.process(at)?.is_ready() {
                bail!("node {at} is not ready");
            }
            if let Some(other) = &previous
                && (other.leader != view.leader || other.ranges != view.ranges)
            {
                let revision = view.revision;
                bail!("node {at} tells otherwise than the nodes before it, at revision {revision}");
            }
            previous = Some(view);
        }
        previous.context("no node runs")
    }

    /// Drains a node's slots to the others, and waits for the job; with `leave` the node also leaves the cluster. The request goes
    /// to another node, since one that has left receives no more updates.
    ///
    /// # Errors
    /// If the request is refused, or the job does not succeed.
    pub fn drain(&self, at: usize, leave: bool) -> Result<()> {
        let others = self.running().into_iter().find(|other| *other != at);
        let other = others.context("nobody else runs")?;
        let (id, client) = (self.id(at)?, self.process(other)?.admin());
        let path = format!("/v1/nodes/{id}/drain");
        let job = Job::read(&client.call_json("POST", &path, &json!({ "leave": leave }))?)?;
        self.wait_job(other, &job.id)
    }

    /// Waits until this node reports that a job is done.
    ///
    /// # Errors
    /// If the job fails or is cancelled, or on timeout.
    pub fn wait_job(&self, at: usize, id: &str) -> Result<()> {
        let ended = self.wait("the job ends", SETTLES_WITHIN, |cluster| {
            let jobs = cluster.jobs(at)?;
            let job = jobs
                .into_iter()
                .find(|job| job.id == id)
                .context("no such job")?;
            if job.is_over() {
                return Ok(job);
            }
            bail!("{job:?}")
        })?;
        if ended.state != "done" {
            bail!("{ended:?}");
        }
        Ok(())
    }

    /// Returns every job that a node lists.
    ///
    /// # Errors
    /// If the request fails or the response is malformed.
    pub fn jobs(&self, at: usize) -> Result<Vec<Job>> {
        let response =
            self.process(at)?
                .admin()
                .call_json("GET", "/v1/cluster/jobs", &Value::Null)?;
        view::list(&response, "jobs")?
            .iter()
            .map(Job::read)
            .collect()
    }

    /// Takes a dead member out of the cluster, through the node `at`.
    ///
    /// # Errors
    /// When it is refused; a member must be down first.
    pub fn forget(&self, at: usize, id: &str) -> Result<()> {
        let path = format!("/v1/nodes/{id}/forget");
        self.process(at)?
            .admin()
            .call_json("POST", &path, &json!({}))
            .map(drop)
    }

    /// Copies the logs, without data and keys, to a folder that outlives the cluster, and returns that folder.
    pub fn keep_logs(&mut self) -> PathBuf {
        self.kept = true;
        let kept = std::env::temp_dir().join(format!(
            "ultrakv-logs-{}-{}",
            std::process::id(),
            self.nodes.first().map_or("none", |node| &node.id)
        ));
        let _best_effort = fs::create_dir_all(&kept);
        for node in &self.nodes {
            let from = node.process.folder().join("node.log");
            let _not_there = fs::copy(from, kept.join(format!("{}.log", node.process.name())));
        }
        kept
    }
}

impl Drop for TestCluster {
    fn drop(&mut self) {
        if thread::panicking() && !self.kept {
            let folder = self.keep_logs();
            let line = format!("the nodes' logs are in {}\n", folder.display());
            let mut stderr = std::io::stderr().lock();
            let _best_effort = std::io::Write::write_all(&mut stderr, line.as_bytes());
        }
        // Stops the processes before their folders are removed.
        self.nodes.clear();
    }
}
