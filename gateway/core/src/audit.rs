//! Audit log of refused requests, logins and changes, with the caller and its address.
//!
//! It writes one JSON object per line, to a size-limited, rotated file or to the node's log. It never records a token,
//! password, body or query. It never blocks a request: if the disk is too slow, lines are dropped and counted.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use ultrakv_base::to_u64;
use ultrakv_config::AuditSettings;

use crate::log_limit::LogLimit;

/// The limit on lines queued for the audit log's file.
const WAITING_MAX: usize = 4_096;
/// How long a stopping node waits for queued lines to be written.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// Counter: records that did not reach the database. Labels: `kind` (`audit` or `usage`).
pub const DATABASE_LOST: &str = "ultrakv_database_lost_total";

/// One line of the audit log.
#[derive(Debug, Serialize)]
pub(crate) struct Record<'r> {
    /// The time of the audited request, in Unix milliseconds.
    pub(crate) at_unix_ms: u64,
    /// The audited request's outcome: `allowed`, `refused` or `failed`.
    pub(crate) outcome: &'static str,
    /// The stable error code of the audited request, if it failed or was refused.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) code: Option<&'static str>,
    /// The authenticated identity, if any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) who: Option<&'r str>,
    /// The service that the request was for.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) service: Option<&'r str>,
    /// The client's address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) from: Option<String>,
    /// The listener's name.
    pub(crate) door: &'static str,
    /// The request's method.
    pub(crate) method: &'static str,
    /// The route's pattern.
    pub(crate) route: &'r str,
    /// The response's status code.
    pub(crate) status: u16,
    /// The request's id, as in its response and in the node's log.
    pub(crate) request_id: &'r str,
    /// The id of the request's trace.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) trace_id: Option<String>,
    /// What the request did, if its route says so.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) result: Option<&'r AuditResult>,
}

impl Record<'_> {
    /// Writes the record to the node's log: its JSON as the message, and what it is searched by as fields.
    fn log(&self, json: &str) {
        tracing::info!(
            target: "ultrakv_audit",
            request_id = Some(self.request_id).filter(|id| !id.is_empty()),
            trace_id = self.trace_id,
            outcome = self.outcome,
            code = self.code,
            who = self.who,
            service = self.service,
            method = self.method,
            route = self.route,
            status = self.status,
            "{json}"
        );
    }
}

/// An extension of a response, which becomes the `result` of its audit record. It must hold nothing that the client sent.
#[derive(Clone, Debug, Serialize)]
pub struct AuditResult(serde_json::Value);

impl AuditResult {
    /// Records a value as JSON.
    pub fn of(value: &impl Serialize) -> Self {
        Self(serde_json::to_value(value).unwrap_or_default())
    }
}

/// A handle to the audit log. Cheap to clone.
#[derive(Debug, Clone, Default)]
pub struct Audit {
    /// The queue of the audit file's writer; if `None`, lines go to the node's log.
    file: Option<mpsc::Sender<Vec<u8>>>,
    /// The queue that receives a copy of each audit line for the database.
    database: Option<mpsc::Sender<String>>,
    /// Keeps a flood of refusals from filling the node's log.
    log_limit: Arc<LogLimit>,
}

/// The task that writes audit lines to the file.
#[derive(Debug)]
pub struct AuditWriter(JoinHandle<()>);

impl Audit {
    /// Opens the configured audit file. Without one, lines go to the node's log.
    ///
    /// # Errors
    /// If the file cannot be opened.
    ///
    /// # Panics
    /// Outside a tokio runtime.
    pub fn open(settings: &AuditSettings) -> io::Result<(Self, Option<AuditWriter>)> {
        let Some(path) = &settings.file else {
            return Ok((Self::default(), None));
        };
        let mut file = Rotated::open(path.clone(), settings.bytes_max, settings.files_max)?;
        let (lines, mut waiting) = mpsc::channel::<Vec<u8>>(WAITING_MAX);
        let writing = tokio::task::spawn_blocking(move || {
            while let Some(line) = waiting.blocking_recv() {
                if let Err(error) = file.write(&line) {
                    tracing::error!(code = "audit_lost", %error, "cannot write a line to the audit log");
                    metrics::counter!("ultrakv_audit_lost_total").increment(1);
                }
            }
        });
        let audit = Self {
            file: Some(lines),
            ..Self::default()
        };
        Ok((audit, Some(AuditWriter(writing))))
    }

    /// Returns a queue that receives a copy of each line, also from clones made afterwards. Lines beyond `waiting_max` are
    /// dropped and counted.
    pub fn copy_for_database(&mut self, waiting_max: usize) -> mpsc::Receiver<String> {
        let (lines, waiting) = mpsc::channel(waiting_max.max(1));
        self.database = Some(lines);
        waiting
    }

    /// Writes a record without blocking.
    pub(crate) fn write(&self, record: &Record<'_>) {
        let Ok(mut line) = serde_json::to_vec(record) else {
            return;
        };
        if let Some(database) = &self.database {
            let copy = String::from_utf8_lossy(&line).into_owned();
            if database.try_send(copy).is_err() {
                metrics::counter!(DATABASE_LOST, "kind" => "audit").increment(1);
            }
        }
        let Some(file) = &self.file else {
            if self.log_limit.try_admit(record.at_unix_ms) {
                record.log(&String::from_utf8_lossy(&line));
            } else {
                metrics::counter!("ultrakv_audit_lost_total").increment(1);
            }
            return;
        };
        line.push(b'\n');
        if file.try_send(line).is_err() {
            metrics::counter!("ultrakv_audit_lost_total").increment(1);
        }
    }
}

impl AuditWriter {
    /// Waits briefly until every [`Audit`] has been dropped and its lines are written.
    pub async fn end(self) {
        if tokio::time::timeout(FLUSH_TIMEOUT, self.0).await.is_err() {
            tracing::warn!(
                code = "audit_lost",
                "the last lines of the audit log may be missing"
            );
        }
    }
}

/// A file that is rotated when it is full. The oldest rotated file is deleted.
struct Rotated {
    path: PathBuf,
    file: File,
    bytes: u64,
    bytes_max: u64,
    files_max: u32,
}

impl Rotated {
    fn open(path: PathBuf, bytes_max: u64, files_max: u32) -> io::Result<Self> {
        let file = append(&path)?;
        let bytes = file.metadata()?.len();
        Ok(Self {
            path,
            file,
            bytes,
            bytes_max,
            files_max,
        })
    }

    fn write(&mut self, line: &[u8]) -> io::Result<()> {
        let length = to_u64(line.len());
        if self.bytes > 0 && self.bytes.saturating_add(length) > self.bytes_max {
            self.rotate()?;
        }
        self.file.write_all(line)?;
        self.bytes = self.bytes.saturating_add(length);
        Ok(())
    }

    /// Rotates the files: `audit.log` becomes `audit.log.1`, `audit.log.1` becomes `audit.log.2`, and so on.
    fn rotate(&mut self) -> io::Result<()> {
        let rotated_path = |number: u32| {
            let mut name = self.path.clone().into_os_string();
            name.push(format!(".{number}"));
            PathBuf::from(name)
        };
        let rotated_max = self.files_max.saturating_sub(1);
        for number in (1..rotated_max).rev() {
            rename(&rotated_path(number), &rotated_path(number + 1))?;
        }
        if rotated_max == 0 {
            fs::remove_file(&self.path)?;
        } else {
            rename(&self.path, &rotated_path(1))?;
        }
        self.file = append(&self.path)?;
        self.bytes = 0;
        Ok(())
    }
}

fn append(path: &Path) -> io::Result<File> {
    let mut options = OpenOptions::new();
    options.create(true).append(true).mode(0o600).open(path)
}

/// Renames a file, if it exists.
fn rename(from: &Path, to: &Path) -> io::Result<()> {
    match fs::rename(from, to) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_file_is_rotated_and_the_oldest_is_deleted() {
        let folder = tempfile::tempdir().expect("a folder");
        let path = folder.path().join("audit.log");
        let mut file = Rotated::open(path.clone(), 10, 3).expect("a file");
        for line in [
            "one\n", "two\n", "three\n", "four\n", "five\n", "six\n", "seven\n",
        ] {
            file.write(line.as_bytes()).expect("written");
        }
        let read = |name: &str| fs::read_to_string(folder.path().join(name)).ok();
        assert_eq!(read("audit.log").as_deref(), Some("six\nseven\n"));
        assert_eq!(read("audit.log.1").as_deref(), Some("four\nfive\n"));
        assert_eq!(read("audit.log.2").as_deref(), Some("three\n"));
        assert_eq!(read("audit.log.3"), None);
        drop(file);
        let mut again = Rotated::open(path, 10, 1).expect("the same file");
        again.write(b"eight\n").expect("written");
        assert_eq!(read("audit.log").as_deref(), Some("eight\n"));
    }
}
