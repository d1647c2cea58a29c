//! The interface that each kind of task implements: it takes an input and ends with a result, a failure or a pause.
//!
//! An implementation does not deal with claims, nodes or cancellation. When a task is cancelled or taken over by another node,
//! its future is dropped.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::sync::watch;
use ultrakv_actors::clock::Deadline;

use super::Tasks;
use super::commit::insist;
use super::error::TaskError;
use super::task_record::{Fault, TaskRecord};

/// A kind of work that background tasks perform, such as document generation.
pub trait Work: Send + Sync + 'static {
    /// Returns the name of this kind of work in task records.
    fn kind(&self) -> &'static str;

    /// Whether this kind of work watches [`Job::paused`] and can pause.
    fn can_rest(&self) -> bool {
        false
    }

    /// Whether its tasks are a user's work, and stay until they expire. Otherwise only the latest ones stay.
    fn is_kept(&self) -> bool {
        false
    }

    /// Performs a task's work. The future may be dropped at any await, and the work may be repeated from the last checkpoint.
    fn run(&self, job: Job) -> BoxFuture<'static, Result<TaskOutput, Stop>>;
}

/// A receiver of notifications that tasks have ended.
pub trait Listener: Send + Sync + 'static {
    /// Called when a task of a service has ended. One end may be reported several times, also by another node; the task stays in
    /// the index until this succeeds.
    fn ended<'a>(
        &'a self,
        service: &'a str,
        record: &'a TaskRecord,
        deadline: Deadline,
    ) -> BoxFuture<'a, Result<(), TaskError>>;
}

/// The output of a successful task.
#[derive(Clone, Debug, Default)]
pub struct TaskOutput {
    /// The result for the task record: a small JSON object.
    pub result: Value,
    /// The files that the task produced.
    pub files: Vec<OutputFile>,
}

/// A file that a task produced.
#[derive(Clone, Debug)]
pub struct OutputFile {
    /// The file's name, sanitized so that it is safe to save under.
    pub name: String,
    /// The file's media type.
    pub media_type: String,
    /// The file's bytes.
    pub bytes: Bytes,
}

/// Why a task's work ended without a result.
#[derive(Clone, Debug)]
pub enum Stop {
    /// The task failed permanently.
    Failed(Fault),
    /// The work paused on request, after saving a checkpoint.
    Rests,
    /// The work must wait for something external and has saved a checkpoint. A node restarts it after this time.
    Later(Duration),
    /// This attempt no longer owns the task.
    Lost,
}

impl From<Fault> for Stop {
    fn from(fault: Fault) -> Self {
        Self::Failed(fault)
    }
}

/// One attempt at a task, as passed to the work.
pub struct Job {
    /// The service that the task belongs to.
    pub service: String,
    /// The task's record when the attempt began.
    pub card: TaskRecord,
    /// The task's input.
    pub input: Bytes,
    /// The checkpoint that the task's previous attempt saved.
    pub saved: Option<Bytes>,
    /// Whether the task should pause.
    pub paused: watch::Receiver<bool>,
    /// The task store, for work that creates further tasks.
    pub tasks: Tasks,
    pub(super) progress: Progress,
}

impl Job {
    /// Deserializes the task's input.
    ///
    /// # Errors
    /// A fault if it is unreadable, because another version wrote it.
    pub fn order<T: DeserializeOwned>(&self) -> Result<T, Fault> {
        serde_json::from_slice(&self.input).map_err(|error| {
            let hint = "run the same version on all nodes, then create the task again";
            Fault::new("task_unreadable", error.to_string()).hint(hint)
        })
    }

    /// Reports the task's progress, 0..1. This is cheap: progress is written periodically, and never decreases.
    pub fn progressed(&self, part: f64) {
        self.progress.raise(part);
    }

    /// Saves a checkpoint from which another attempt can continue.
    ///
    /// # Errors
    /// [`Stop::Lost`] if this attempt no longer owns the task; a fault if the state is too large. While the store is unavailable,
    /// this retries for up to a minute.
    pub async fn save(&self, state: Bytes) -> Result<(), Stop> {
        let tasks = &self.tasks;
        let service = &self.service;
        let saved = insist!(tasks, deadline => tasks.save(
            service,
            &self.card,
            state.clone(),
            self.progress.get(),
            deadline,
        ));
        match saved {
            Ok(true) => Ok(()),
            Ok(false) => Err(Stop::Lost),
            Err(error @ TaskError::TooLarge) => {
                Err(Fault::new(error.code(), error.to_string()).into())
            }
            // Another attempt will go on from what was saved last.
            Err(error) => {
                tracing::warn!(code = error.code(), "a task's state cannot be saved");
                Err(Stop::Lost)
            }
        }
    }
}

/// How far a job is, in thousandths.
#[derive(Clone, Debug, Default)]
pub(super) struct Progress(Arc<AtomicU32>);

impl Progress {
    /// Raises a task's progress, but keeps it below 1, which is reserved for completion.
    #[expect(clippy::as_conversions, reason = "the number is from 0 to 999")]
    pub(super) fn raise(&self, part: f64) {
        let thousandths = (part * 1000.0).clamp(0.0, 999.0) as u32;
        self.0.fetch_max(thousandths, Ordering::Relaxed);
    }

    pub(super) fn get(&self) -> f64 {
        f64::from(self.0.load(Ordering::Relaxed)) / 1000.0
    }
}
