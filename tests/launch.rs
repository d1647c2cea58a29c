//! Starts a node's process, waits for it and ends it. [`crate::Node`] and [`crate::process::Process`] choose the arguments.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::thread;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use rustix::process::{Pid, Signal, kill_process};

use crate::{POLL_INTERVAL, READY_WITHIN, without_own_variables};

/// The name of the log in a node's folder.
pub(crate) const LOG: &str = "node.log";
/// How much of a log's end an error shows.
const LOG_BYTES_SHOWN: usize = 8_000;

/// One run of `ultrakv start`, which is killed on drop.
///
/// It also exits when this process is gone, because its standard input closes. If it is paused at that time, the kernel resumes its
/// orphaned process group.
#[derive(Debug)]
pub(crate) struct Launched {
    child: Child,
    folder: PathBuf,
}

impl Launched {
    /// Runs the binary that `command` names, with the arguments that `configure` adds. It appends to the log in `folder`.
    pub(crate) fn start(
        mut command: Command,
        folder: &Path,
        configure: impl FnOnce(&mut Command),
    ) -> Result<Self> {
        let log = fs::File::options()
            .create(true)
            .append(true)
            .open(folder.join(LOG))?;
        without_own_variables(&mut command);
        command.args(["start", "--stop-with-stdin"]);
        command.current_dir(folder);
        configure(&mut command);
        command
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(log)
            .process_group(0);
        Ok(Self {
            child: command.spawn().context("starting the node")?,
            folder: folder.to_owned(),
        })
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn exit_status(&mut self) -> Result<Option<ExitStatus>> {
        Ok(self.child.try_wait()?)
    }

    pub(crate) fn signal(&self, signal: Signal) -> Result<()> {
        kill_process(Pid::from_child(&self.child), signal).context("sending a signal")
    }

    /// Waits until `probe` has a value. Fails if the node exits first.
    pub(crate) fn wait_for<T>(&mut self, goal: &str, probe: impl Fn() -> Option<T>) -> Result<T> {
        let began = Instant::now();
        loop {
            if let Some(found) = probe() {
                return Ok(found);
            }
            let ended = self.exit_status()?;
            if ended.is_some() || began.elapsed() > READY_WITHIN {
                bail!(
                    "the node in {} did not {goal} ({ended:?}):\n{}",
                    self.folder.display(),
                    log_end(&self.folder)
                );
            }
            thread::sleep(POLL_INTERVAL);
        }
    }

    pub(crate) fn wait_for_exit(&mut self, limit: Duration) -> Result<ExitStatus> {
        let began = Instant::now();
        loop {
            if let Some(status) = self.exit_status()? {
                return Ok(status);
            }
            if began.elapsed() > limit {
                bail!(
                    "the node in {} still runs after {limit:?}:\n{}",
                    self.folder.display(),
                    log_end(&self.folder)
                );
            }
            thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for Launched {
    fn drop(&mut self) {
        let _already_gone = self.child.kill();
        let _reaped = self.child.wait();
    }
}

/// The end of the log in a node's folder.
pub(crate) fn log_end(folder: &Path) -> String {
    let mut log = fs::read_to_string(folder.join(LOG)).unwrap_or_default();
    let start = log.ceil_char_boundary(log.len().saturating_sub(LOG_BYTES_SHOWN));
    log.split_off(start)
}
