//! Test harness that starts, calls and stops real `ultrakv` processes for tests and benchmarks. It uses only the command line
//! and the announce file.

#![expect(
    clippy::disallowed_methods,
    reason = "the harness times other processes, so it needs the real clock"
)]

pub mod cluster;
pub mod endpoint;
pub mod http;
mod launch;
pub mod process;

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Stdio};
use std::sync::OnceLock;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};

use self::launch::{LOG, Launched};

/// How long a node may take from its start until it announces itself.
pub const READY_WITHIN: Duration = Duration::from_secs(300);
/// How long a node may take to exit after SIGTERM.
pub const STOPPED_WITHIN: Duration = Duration::from_secs(180);
/// The interval between two polls of a file or a process.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The binary's path, cached after first use: cargo takes a second even when there is nothing to build.
static BINARY: OnceLock<PathBuf> = OnceLock::new();

/// The path of the `ultrakv` binary: `ULTRAKV_BIN`, or the one that cargo builds in the profile of the running program, once.
///
/// # Errors
/// When cargo cannot build it.
pub fn binary() -> Result<PathBuf> {
    if let Some(path) = BINARY.get() {
        return Ok(path.clone());
    }
    let path = match std::env::var_os("ULTRAKV_BIN") {
        Some(path) => PathBuf::from(path),
        None => build(!cfg!(debug_assertions))?,
    };
    Ok(BINARY.get_or_init(|| path).clone())
}

/// Selects the release build of the binary, whatever the profile of the running program; `ULTRAKV_BIN` still takes precedence.
///
/// # Errors
/// If cargo cannot build it, or another binary was used before.
pub fn use_release() -> Result<()> {
    if std::env::var_os("ULTRAKV_BIN").is_some() {
        return Ok(());
    }
    let path = build(true)?;
    if *BINARY.get_or_init(|| path.clone()) != path {
        bail!("another binary was used before");
    }
    Ok(())
}

/// Builds the binary, and returns its path.
fn build(release: bool) -> Result<PathBuf> {
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut build = Command::new(cargo);
    build.args(["build", "--quiet", "--locked"]);
    build.args(["--message-format", "json-render-diagnostics"]);
    build.stderr(Stdio::inherit());
    // Selects the whole workspace, so that the dependencies have the same features as in other builds and are reused.
    build.args(["--workspace", "--bin", "ultrakv"]);
    build.args(["--exclude", "ultrakv-test-features"]);
    build.current_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join(".."));
    if release {
        build.arg("--release");
    } else {
        // With a test among the targets, features are those of `cargo test`: else half of our crates are built once more.
        build.args(["--test", "it"]);
    }
    let output = build.output().context("running cargo build")?;
    if !output.status.success() {
        bail!("cargo build of the binary failed: {}", output.status);
    }
    for message in serde_json::Deserializer::from_slice(&output.stdout).into_iter() {
        let message: serde_json::Value = message.context("reading cargo's messages")?;
        if message["target"]["name"] == "ultrakv"
            && let Some(path) = message["executable"].as_str()
        {
            return Ok(path.into());
        }
    }
    bail!("cargo did not report the binary")
}

/// A running node, killed when dropped. It ends by itself when this process is gone: its standard input closes then.
pub struct Node {
    process: Launched,
    folder: tempfile::TempDir,
    http: SocketAddr,
    admin: SocketAddr,
    services: BTreeMap<String, SocketAddr>,
}

impl Node {
    /// Starts `ultrakv start` on free loopback ports with this configuration and these variables, and
    /// returns when it has announced itself.
    ///
    /// # Errors
    /// If it exits, or does not announce itself within [`READY_WITHIN`]; the error holds what it logged.
    pub fn start(config: &str, variables: &[(&str, &str)]) -> Result<Self> {
        let folder = tempfile::tempdir().context("a folder for the node")?;
        let announce = folder.path().join("announce.json");
        let file = folder.path().join("node.yaml");
        fs::write(&file, config).context("writing the node's configuration")?;
        let mut process = Launched::start(Command::new(binary()?), folder.path(), |command| {
            command.arg("--config").arg(&file);
            command.args(["--http", "127.0.0.1:0", "--admin", "127.0.0.1:0"]);
            command.arg("--announce").arg(&announce);
            command.envs(variables.iter().copied());
        })?;
        let text = process.wait_for("become ready", || fs::read_to_string(&announce).ok())?;
        let mut announced: serde_json::Map<_, _> =
            serde_json::from_str(&text).context("the announce file")?;
        let mut take = |field: &str| announced.remove(field).unwrap_or_default();
        let services: Option<_> = serde_json::from_value(take("services"))?;
        Ok(Self {
            http: serde_json::from_value(take("http"))?,
            admin: serde_json::from_value(take("admin"))?,
            services: services.unwrap_or_default(),
            process,
            folder,
        })
    }

    /// The URL of a path on the main HTTP listener.
    #[must_use]
    pub fn http(&self, path: &str) -> String {
        format!("http://{}{path}", self.http)
    }

    /// The URL of a path on the admin listener.
    #[must_use]
    pub fn admin(&self, path: &str) -> String {
        format!("http://{}{path}", self.admin)
    }

    /// The address of the main HTTP listener, for clients that use the socket directly.
    #[must_use]
    pub fn http_address(&self) -> SocketAddr {
        self.http
    }

    /// The address of the admin listener.
    #[must_use]
    pub fn admin_address(&self) -> SocketAddr {
        self.admin
    }

    /// The address of each service's own listener, if those are enabled.
    #[must_use]
    pub fn services(&self) -> &BTreeMap<String, SocketAddr> {
        &self.services
    }

    /// The process id.
    #[must_use]
    pub fn pid(&self) -> u32 {
        self.process.pid()
    }

    /// Whether the process still runs.
    pub fn is_alive(&mut self) -> bool {
        matches!(self.process.exit_status(), Ok(None))
    }

    /// The current resident memory of the process, in bytes.
    ///
    /// # Errors
    /// If the process has exited.
    pub fn resident_bytes(&self) -> Result<u64> {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid()))?;
        let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
        let kib = line
            .and_then(|line| line.split_whitespace().next())
            .context("no VmRSS")?;
        Ok(kib.parse::<u64>()? * 1024)
    }

    /// Returns the node's log so far.
    ///
    /// # Errors
    /// When the log cannot be read.
    pub fn log(&self) -> io::Result<String> {
        fs::read_to_string(self.folder.path().join(LOG))
    }

    /// Sends SIGTERM and waits until the node has exited.
    ///
    /// # Errors
    /// If it still runs after [`STOPPED_WITHIN`].
    pub fn stop(mut self) -> Result<ExitStatus> {
        self.signal("TERM")?;
        self.wait(STOPPED_WITHIN)
    }

    /// Sends a signal by name.
    ///
    /// # Errors
    /// When `kill` cannot be run or refuses.
    pub fn signal(&self, name: &str) -> Result<()> {
        let sent = Command::new("kill")
            .args(["-s", name, &self.pid().to_string()])
            .status()?;
        if !sent.success() {
            bail!("kill -s {name} {}: {sent}", self.pid());
        }
        Ok(())
    }

    /// Waits until the process is gone.
    ///
    /// # Errors
    /// When it still runs after `limit`.
    pub fn wait(&mut self, limit: Duration) -> Result<ExitStatus> {
        self.process.wait_for_exit(limit)
    }
}

/// A command's exit code and output.
pub struct CommandOutput {
    /// The command's exit code; `None` if a signal ended the command.
    pub code: Option<i32>,
    /// Standard output.
    pub out: String,
    /// Standard error.
    pub err: String,
}

/// Keeps this process' `ULTRAKV_*` and `KV_CACHE_*` variables, such as `ULTRAKV_BIN`, from a node that would refuse
/// those it does not know.
pub fn without_own_variables(command: &mut Command) {
    for (name, _) in std::env::vars_os() {
        let text = name.to_string_lossy();
        if text.starts_with("KV_CACHE_") || text.starts_with("ULTRAKV_") || text == "DATABASE_URL" {
            command.env_remove(&name);
        }
    }
}

/// Runs `ultrakv` with these arguments and nothing of this process' `ULTRAKV_*` and `KV_CACHE_*` variables.
///
/// # Errors
/// When it cannot be run, or runs longer than `limit`.
pub fn ultrakv(
    arguments: &[&str],
    variables: &[(&str, &str)],
    limit: Duration,
) -> Result<CommandOutput> {
    let mut command = Command::new(binary()?);
    without_own_variables(&mut command);
    command.args(arguments).envs(variables.iter().copied());
    command
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let mut child = command.spawn().context("running ultrakv")?;
    let out = read_in_thread(child.stdout.take());
    let err = read_in_thread(child.stderr.take());
    let started = Instant::now();
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if started.elapsed() > limit {
            child.kill()?;
            child.wait()?;
            bail!("ultrakv {arguments:?} ran longer than {limit:?}");
        }
        thread::sleep(POLL_INTERVAL);
    };
    let joined = |reader: thread::JoinHandle<String>| reader.join().unwrap_or_default();
    Ok(CommandOutput {
        code: status.code(),
        out: joined(out),
        err: joined(err),
    })
}

fn read_in_thread(pipe: Option<impl Read + Send + 'static>) -> thread::JoinHandle<String> {
    thread::spawn(move || {
        let mut bytes = Vec::new();
        if let Some(mut pipe) = pipe {
            let _until_it_closed = pipe.read_to_end(&mut bytes);
        }
        String::from_utf8_lossy_owned(bytes)
    })
}

/// Finds a third-party program that a test needs. If it is absent, reports the test as skipped and returns `None`.
///
/// # Panics
/// Under `CI`, where nothing may be skipped, if the program is absent.
#[must_use]
pub fn external_program(name: &str, probe: &[&str]) -> Option<String> {
    let variable = format!("ULTRAKV_{}", name.to_uppercase());
    let program = std::env::var(&variable).unwrap_or_else(|_| name.to_owned());
    let is_available = Command::new(&program)
        .args(probe)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()
        .is_ok_and(|status| status.success());
    if is_available {
        return Some(program);
    }
    skip(&format!("`{program} {}` fails", probe.join(" ")));
    None
}

/// Reports that a test is skipped, and why.
///
/// # Panics
/// Under `CI`, where nothing may be skipped.
pub fn skip(reason: &str) {
    assert!(
        std::env::var_os("CI").is_none(),
        "{reason}, under CI, where nothing may be skipped"
    );
    report_skipped(reason);
}

/// Reports that a test is skipped, and why, bypassing the test harness's output capture.
pub fn report_skipped(reason: &str) {
    let mut stderr = io::stderr().lock();
    let line = format!("SKIPPED: {reason}; tests/setup installs what the tests need\n");
    let _best_effort = io::Write::write_all(&mut stderr, line.as_bytes());
}
