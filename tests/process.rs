//! A restartable node process: it can be started, killed, paused, stopped and wiped, and keeps its directory, address and log.
//!
//! Signals go only to the pid of our own child.

use std::fs;
use std::io::Write as _;
use std::net::SocketAddr;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use rustix::process::Signal;

use crate::endpoint::{ADMIN_PORT, HTTP_PORT, NodeEndpoint};
use crate::http::HttpClient;
use crate::launch::{LOG, Launched, log_end};
use crate::{STOPPED_WITHIN, binary};

/// The service token of every test node.
pub const TOKEN: &str = "chaos-service-token-0001";
/// The admin token of every test node.
pub const ADMIN_TOKEN: &str = "chaos-admin-token-0002";
/// The Business Agents token of every test node.
pub const AGENTS_TOKEN: &str = "chaos-agents-token-0003";
/// The port of the Business Agents listener, if service listeners are enabled.
pub const AGENTS_PORT: u16 = 8004;
/// The timeout of one request to a node: a busy node's status lists thousands of slots, in megabytes.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// A node process, running or not. It is killed on drop, and exits by itself when this process is gone.
#[derive(Debug)]
pub struct Process {
    name: String,
    folder: PathBuf,
    endpoint: NodeEndpoint,
    arguments: Vec<String>,
    child: Option<Launched>,
    is_paused: bool,
}

impl Process {
    /// Creates a node without starting it. It keeps its files in `folder` and listens on its endpoint's address.
    ///
    /// # Errors
    /// If its files cannot be written.
    pub fn new(name: &str, folder: PathBuf, endpoint: NodeEndpoint) -> Result<Self> {
        fs::create_dir_all(&folder).context("the node's folder")?;
        let mut tokens = fs::OpenOptions::new()
            .create(true)
            .truncate(true)
            .write(true)
            .mode(0o600)
            .open(folder.join("tokens"))?;
        tokens.write_all(format!("default {TOKEN}\nadmin {ADMIN_TOKEN}\n").as_bytes())?;
        let process = Self {
            name: name.to_owned(),
            folder,
            endpoint,
            arguments: Vec::new(),
            child: None,
            is_paused: false,
        };
        fs::create_dir_all(process.data()).context("the node's data")?;
        Ok(process)
    }

    /// Adds the Business Agents token, for a node that serves that service.
    ///
    /// # Errors
    /// If the token file cannot be written.
    pub fn know_agents(&self) -> Result<()> {
        let tokens = self.folder.join("tokens");
        let mut tokens = fs::OpenOptions::new().append(true).open(tokens)?;
        tokens.write_all(format!("business_agents {AGENTS_TOKEN}\n").as_bytes())?;
        Ok(())
    }

    /// Sets the arguments of `ultrakv start`, besides listeners and tokens, from the next start on.
    pub fn configure(&mut self, arguments: Vec<String>) {
        self.arguments = arguments;
    }

    /// The process's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The process's network endpoint.
    #[must_use]
    pub fn endpoint(&self) -> &NodeEndpoint {
        &self.endpoint
    }

    /// The folder of the node process's files.
    #[must_use]
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Whether the node process was started and no exit has been observed. A paused process counts as running.
    #[must_use]
    pub fn is_running(&self) -> bool {
        self.child.is_some()
    }

    /// Whether the node process is paused, and so cannot respond.
    #[must_use]
    pub fn is_paused(&self) -> bool {
        self.is_paused
    }

    /// The node's process id, while it runs.
    #[must_use]
    pub fn pid(&self) -> Option<u32> {
        self.child.as_ref().map(Launched::pid)
    }

    /// Returns the node process's exit status if it exited by itself; `None` while it runs, or if it was stopped through this handle.
    ///
    /// # Errors
    /// If the status cannot be queried.
    pub fn ended(&mut self) -> Result<Option<ExitStatus>> {
        let Some(child) = &mut self.child else {
            return Ok(None);
        };
        let ended = child.exit_status()?;
        if ended.is_some() {
            self.child = None;
        }
        Ok(ended)
    }

    /// Starts the node process, and returns when `/readyz` succeeds.
    ///
    /// # Errors
    /// If it is already running, exits, or does not become ready; the error includes its log.
    pub fn start(&mut self) -> Result<()> {
        self.spawn()?;
        self.wait_ready()
    }

    /// Starts the node process and does not wait.
    ///
    /// # Errors
    /// When it runs already, or cannot be started.
    pub fn spawn(&mut self) -> Result<()> {
        if self.child.is_some() {
            bail!("{} runs already", self.name);
        }
        let command = self.endpoint.command(&binary()?);
        let tokens = self.folder.join("tokens");
        let child = Launched::start(command, &self.folder, |command| {
            command.args(["--http", &self.address(HTTP_PORT).to_string()]);
            command.args(["--admin", &self.address(ADMIN_PORT).to_string()]);
            command.args(["--set", &format!("auth.token_file={}", tokens.display())]);
            command.args(&self.arguments);
            command.current_dir(self.data());
        })?;
        self.child = Some(child);
        self.is_paused = false;
        Ok(())
    }

    /// Waits until `/readyz` succeeds.
    ///
    /// # Errors
    /// If the process exits or does not become ready.
    pub fn wait_ready(&mut self) -> Result<()> {
        let admin = self.client(ADMIN_PORT, None);
        let ready = self
            .running()?
            .wait_for("become ready", || is_ready(&admin).then_some(()));
        if ready.is_err() {
            // Forgets a process that has exited, so that it can be started again.
            self.ended()?;
        }
        ready
    }

    /// Whether `/readyz` currently succeeds.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        is_ready(&self.client(ADMIN_PORT, None))
    }

    fn client(&self, port: u16, token: Option<&str>) -> HttpClient {
        HttpClient {
            address: self.address(port),
            token: token.map(str::to_owned),
            within: REQUEST_TIMEOUT,
        }
    }

    /// The address of one of the node's listeners.
    #[must_use]
    pub fn address(&self, port: u16) -> SocketAddr {
        self.endpoint.address(port)
    }

    /// Returns a client for the node's main HTTP listener, with a valid token.
    #[must_use]
    pub fn http(&self) -> HttpClient {
        self.client(HTTP_PORT, Some(TOKEN))
    }

    /// Returns a client for the node's admin listener, with a valid token.
    #[must_use]
    pub fn admin(&self) -> HttpClient {
        self.client(ADMIN_PORT, Some(ADMIN_TOKEN))
    }

    /// The process's log, across all restarts.
    #[must_use]
    pub fn log(&self) -> String {
        fs::read_to_string(self.folder.join(LOG)).unwrap_or_default()
    }

    /// The end of the node process's log.
    #[must_use]
    pub fn log_end(&self) -> String {
        log_end(&self.folder)
    }

    /// Kills the node process with SIGKILL.
    ///
    /// # Errors
    /// If it is not running.
    pub fn kill(&mut self) -> Result<ExitStatus> {
        self.signal(Signal::KILL)?;
        self.wait_gone()
    }

    /// Sends SIGTERM, and waits until the node process has exited.
    ///
    /// # Errors
    /// If it is not running, or does not exit.
    pub fn terminate(&mut self) -> Result<ExitStatus> {
        self.signal(Signal::TERM)?;
        self.wait_gone()
    }

    /// Sends SIGSTOP, and returns when the kernel reports the node process as stopped.
    ///
    /// # Errors
    /// If it is not running, or does not stop.
    pub fn pause(&mut self) -> Result<()> {
        self.signal(Signal::STOP)?;
        self.is_paused = true;
        self.wait_state(|state| state == 'T')
    }

    /// Resumes the node process with SIGCONT.
    ///
    /// # Errors
    /// If it is not running.
    pub fn resume(&mut self) -> Result<()> {
        self.signal(Signal::CONT)?;
        self.is_paused = false;
        self.wait_state(|state| state != 'T')
    }

    /// Deletes the node's data, as a lost disk does. Its settings and log stay.
    ///
    /// # Errors
    /// When it runs, or the folder cannot be emptied.
    pub fn wipe(&mut self) -> Result<()> {
        if self.child.is_some() {
            bail!("{} still runs on the data that shall be wiped", self.name);
        }
        // Removes only the folder's contents, since the folder may be a mount point.
        for entry in fs::read_dir(self.data()).context("wiping")? {
            let path = entry?.path();
            if path.is_dir() {
                fs::remove_dir_all(&path).context("wiping")?;
            } else {
                fs::remove_file(&path).context("wiping")?;
            }
        }
        Ok(())
    }

    /// The node's data folder, which is also its working folder.
    #[must_use]
    pub fn data(&self) -> PathBuf {
        let own = || self.folder.join("data");
        self.endpoint.data.clone().unwrap_or_else(own)
    }

    fn running(&mut self) -> Result<&mut Launched> {
        let name = &self.name;
        self.child
            .as_mut()
            .with_context(|| format!("{name} does not run"))
    }

    fn signal(&mut self, signal: Signal) -> Result<()> {
        self.running()?.signal(signal)
    }

    /// Waits until the node process has exited, for whatever reason.
    ///
    /// # Errors
    /// If it is not running, or does not exit.
    pub fn wait_gone(&mut self) -> Result<ExitStatus> {
        let status = self.running()?.wait_for_exit(STOPPED_WITHIN)?;
        self.child = None;
        Ok(status)
    }

    fn wait_state(&mut self, expected: impl Fn(char) -> bool) -> Result<()> {
        let child = self.running()?;
        let path = format!("/proc/{}/stat", child.pid());
        child.wait_for("change its state", || {
            let text = fs::read_to_string(&path).ok()?;
            // The state follows the process name, which may contain any character.
            let (_, fields) = text.rsplit_once(')')?;
            fields.trim_start().starts_with(&expected).then_some(())
        })
    }
}

fn is_ready(admin: &HttpClient) -> bool {
    let response = admin.call("GET", "/readyz", &[], b"");
    response.is_ok_and(|response| response.status == 200)
}
