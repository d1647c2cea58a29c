//! A demo node: a child process of the same binary, which cannot outlive the demo.
//!
//! Normally it is signalled to stop and awaited. It is killed when its guard is dropped, including on a panic. It also stops when
//! its stdin closes, which covers the case that the demo itself is killed.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::fs::File;
use std::net::SocketAddr;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use ultrakv_actors::clock::Clock;
use ultrakv_cluster::NodeId;

use crate::announce::Announcement;
use crate::exit::{Failure, Status};

/// The timeout for a node to become ready. The built-in model loads within a second, and one with a few hundred million weights in
/// a few seconds, but a busy machine takes many times that.
const READY_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a demo node may take to stop before it is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval between polls of the announce file or the process.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Lines of a node's log that a failure shows.
const LOG_LINES_SHOWN: usize = 20;
/// The environment variables that a demo node inherits. The settings of the operator's own node must not reach it.
const INHERITED_VARIABLES: [&str; 8] = [
    "PATH",
    "HOME",
    "TMPDIR",
    "LANG",
    "LD_LIBRARY_PATH",
    "RUST_BACKTRACE",
    "RAYON_NUM_THREADS",
    "SYSTEMROOT",
];
/// The base settings of every demo node: free loopback ports. Later settings override them.
const SETTINGS: [&str; 4] = [
    "http.bind=127.0.0.1:0",
    "admin.bind=127.0.0.1:0",
    "cluster.bind=127.0.0.1:0",
    "cluster.bulk_bind=127.0.0.1:0",
];
/// Settings of every node, unless the user sets them.
pub(super) const DEFAULTS: [&str; 3] = [
    "log.level=info",
    "log.format=text",
    "limits.drain_timeout=1s",
];

/// The parameters for starting a demo node.
pub(super) struct DemoNodeSpec<'a> {
    /// The node's name, and that of its files.
    pub(super) name: String,
    /// The demo's folder.
    pub(super) folder: &'a Path,
    /// The folder of the node's certificates.
    pub(super) certs: PathBuf,
    /// The folder of the node's model, if not the built-in one.
    pub(super) model: Option<&'a Path>,
    /// The members to join through. Without any, the node founds the cluster.
    pub(super) seeds: Vec<SocketAddr>,
    /// Settings in addition to those of every node.
    pub(super) settings: Vec<String>,
    /// The user's settings files. With them, the node also gets the user's environment.
    pub(super) files: Option<&'a [OsString]>,
}

/// A node process of the demo: starting, running, or killed.
pub(super) struct DemoNode {
    child: Child,
    announce: PathBuf,
    log: PathBuf,
    clock: Clock,
    /// The node's name.
    pub(super) name: String,
    /// Whether the demo killed this node, or has reported its exit.
    pub(super) killed: bool,
    /// The addresses and ids that the node announced when it was ready.
    pub(super) announced: Announcement,
}

/// What is known of a node until it announces its addresses.
fn before_announcement(pid: u32) -> Announcement {
    let placeholder = SocketAddr::from(([127, 0, 0, 1], 0));
    Announcement {
        http: placeholder,
        admin: placeholder,
        resp: None,
        pid,
        node_id: None,
        cluster: None,
        bulk: None,
        services: BTreeMap::new(),
    }
}

impl DemoNode {
    /// Starts the process and does not wait.
    pub(super) fn spawn(spec: &DemoNodeSpec<'_>, clock: &Clock) -> Result<Self, Failure> {
        let DemoNodeSpec {
            name,
            folder,
            certs,
            model,
            seeds,
            settings,
            files,
        } = spec;
        let file = |ending: &str| folder.join(format!("{name}.{ending}"));
        let announce = file("json");
        let log = file("log");
        // A node that was killed has left it.
        let _absent = std::fs::remove_file(&announce);
        let cannot = |error: std::io::Error| Failure::caused("starting a demo node", &error);
        let mut command = Command::new(std::env::current_exe().map_err(cannot)?);
        let defaults = DEFAULTS.iter().filter(|_| files.is_none());
        let fixed = SETTINGS.iter().chain(defaults).copied();
        let all = fixed.chain(settings.iter().map(String::as_str));
        command
            // Ctrl-C reaches only the parent, which stops the nodes in order.
            .process_group(0)
            .args(["start", "--stop-with-stdin"])
            .arg("--announce")
            .arg(&announce)
            .arg("--certs")
            .arg(certs)
            .arg("--data")
            .arg(file("data"))
            .args(["--set", &format!("node.name={name}")])
            .args(all.flat_map(|setting| ["--set", setting]));
        command.arg("--model");
        match model {
            Some(model) => command.arg(model),
            None => command.arg(ultrakv_config::ModelSettings::BUILT_IN),
        };
        if seeds.is_empty() {
            command.arg("--found");
        } else {
            command
                .arg("--join")
                .args(seeds.iter().map(SocketAddr::to_string));
        }
        let kept = INHERITED_VARIABLES
            .iter()
            .filter_map(|name| Some((name, std::env::var_os(name)?)));
        match files {
            Some(files) => command.args(*files),
            None => command.arg("--ephemeral").env_clear().envs(kept),
        };
        let child = command
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(File::create(&log).map_err(cannot)?)
            .spawn()
            .map_err(cannot)?;
        Ok(Self {
            announced: before_announcement(child.id()),
            child,
            announce,
            log,
            clock: clock.clone(),
            name: name.clone(),
            killed: false,
        })
    }

    /// Waits until the demo node is ready.
    pub(super) async fn ready(&mut self) -> Result<(), Failure> {
        let deadline = self.clock.deadline(READY_TIMEOUT);
        loop {
            let read = Announcement::read(&self.announce)
                .map_err(|error| Failure::caused("reading a node's announce file", &error))?;
            if let Some(announced) = read {
                self.announced = announced;
                return Ok(());
            }
            if let Some(status) = self.ended() {
                return Err(self.failure(&format!("exited before it was ready ({status})")));
            }
            if deadline.passed(self.clock.now()) {
                let limit = humantime::format_duration(READY_TIMEOUT);
                return Err(self.failure(&format!("was not ready within {limit}")));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the node id, once the node is ready.
    pub(super) fn id(&self) -> Result<NodeId, Failure> {
        let announced = self.announced.node_id;
        announced.ok_or_else(|| self.failure("announced no id"))
    }

    /// Returns the node's cluster address, once it is ready.
    pub(super) fn seed(&self) -> Result<SocketAddr, Failure> {
        let announced = self.announced.cluster;
        announced.ok_or_else(|| self.failure("announced no cluster address"))
    }

    /// How the process ended, if it did.
    pub(super) fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    /// Kills the process at once, like a power failure.
    pub(super) fn kill(&mut self) -> Result<(), Failure> {
        self.killed = true;
        let ended = self.child.kill().and_then(|()| self.child.wait());
        ended.map(drop).map_err(|error| {
            let doing = format!("killing {}", self.name);
            Failure::caused(&doing, &error)
        })
    }

    /// A failure of this node, with the end of its log.
    pub(super) fn failure(&self, what: &str) -> Failure {
        let text = std::fs::read_to_string(&self.log).unwrap_or_default();
        let lines: Vec<&str> = text.lines().collect();
        let tail = lines.len().saturating_sub(LOG_LINES_SHOWN);
        let shown = lines.get(tail..).unwrap_or_default().join("\n");
        Failure::new(
            Status::Failed,
            format!("{} {what}; its log ends with:\n{shown}", self.name),
        )
    }

    /// Signals the node to stop, by closing its stdin.
    pub(super) fn request_stop(&mut self) {
        drop(self.child.stdin.take());
    }

    /// Waits until the process has exited, after it was signalled to stop.
    pub(super) async fn stopped(&mut self) -> Result<(), Failure> {
        let deadline = self.clock.deadline(STOP_TIMEOUT);
        let status = loop {
            if let Some(status) = self.ended() {
                break status;
            }
            if deadline.passed(self.clock.now()) {
                let limit = humantime::format_duration(STOP_TIMEOUT);
                return Err(self.failure(&format!("did not stop within {limit} and was killed")));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        };
        if status.success() {
            Ok(())
        } else {
            Err(self.failure(&format!("did not stop cleanly ({status})")))
        }
    }
}

impl Drop for DemoNode {
    fn drop(&mut self) {
        let _already_gone = self.child.kill();
        let _reaped = self.child.wait();
    }
}
