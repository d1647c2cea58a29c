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
use super::card::{Card, Fault};
use super::commit::insist;
use super::error::TaskError;

/// A kind of work.
pub trait Work: Send + Sync + 'static {
    /// Its name in cards.
    fn kind(&self) -> &'static str;

    /// Whether it watches [`Job::paused`] and then rests.
    fn can_rest(&self) -> bool {
        false
    }

    /// Does it. The future may be dropped at any await, and the whole may be done again from what was last saved.
    fn run(&self, job: Job) -> BoxFuture<'static, Result<Done, Stop>>;
}

/// Whoever is told that tasks end.
pub trait Listener: Send + Sync + 'static {
    /// A task of a service has ended, and this is how. One end may be told several times, also by another node, and only once it was
    /// taken note of is the task off the board.
    fn ended<'a>(
        &'a self,
        service: &'a str,
        card: &'a Card,
        deadline: Deadline,
    ) -> BoxFuture<'a, Result<(), TaskError>>;
}

/// What came of a task.
#[derive(Clone, Debug, Default)]
pub struct Done {
    /// What its card tells of it: small, an object.
    pub result: Value,
    /// The files that it made.
    pub files: Vec<Made>,
}

/// A file as it was made.
#[derive(Clone, Debug)]
pub struct Made {
    /// A safe name.
    pub name: String,
    /// Its media type.
    pub media_type: String,
    /// Its bytes.
    pub bytes: Bytes,
}

/// Why a task's work ended without a result.
#[derive(Clone, Debug)]
pub enum Stop {
    /// For good.
    Failed(Fault),
    /// It rests, as it was told, and saved what it needs to go on.
    Rests,
    /// It has to wait for somebody else, and saved what it needs to go on: some node begins it again after this time.
    Later(Duration),
    /// The task is no longer this attempt's.
    Lost,
}

impl From<Fault> for Stop {
    fn from(fault: Fault) -> Self {
        Self::Failed(fault)
    }
}

/// One attempt at a task, as whoever does the work sees it.
pub struct Job {
    /// The service whose task it is.
    pub service: String,
    /// The task as it stood when the attempt began.
    pub card: Card,
    /// What is to be done.
    pub input: Bytes,
    /// What the last attempt saved.
    pub saved: Option<Bytes>,
    /// Whether the task shall rest.
    pub paused: watch::Receiver<bool>,
    /// The store itself, for work that makes tasks.
    pub tasks: Tasks,
    pub(super) progress: Progress,
}

impl Job {
    /// What is to be done, read.
    ///
    /// # Errors
    /// A fault when it cannot be: it was written by another version.
    pub fn order<T: DeserializeOwned>(&self) -> Result<T, Fault> {
        serde_json::from_slice(&self.input).map_err(|error| {
            let hint = "run the same version on all nodes, then create the task again";
            Fault::new("task_unreadable", error.to_string(), hint)
        })
    }

    /// Says how far the work is, 0..1. Costs nothing: it is written now and then, and never falls.
    pub fn progressed(&self, part: f64) {
        self.progress.raise(part);
    }

    /// Keeps what another attempt would need to go on from here.
    ///
    /// # Errors
    /// [`Stop::Lost`] when the task is no longer this attempt's; a fault when it is too large. While the store does not answer this
    /// waits, up to a minute.
    pub async fn save(&self, state: Bytes) -> Result<(), Stop> {
        let (tasks, service) = (&self.tasks, &self.service);
        let saved = insist!(tasks, deadline => tasks.save(
            service,
            &self.card,
            (state.clone(), self.progress.get()),
            deadline,
        ));
        match saved {
            Ok(true) => Ok(()),
            Ok(false) => Err(Stop::Lost),
            Err(error @ TaskError::TooLarge) => {
                Err(Fault::new(error.code(), error.to_string(), error.hint()).into())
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
    /// Raises it, never to the whole: that is the end's.
    #[expect(clippy::as_conversions, reason = "the number is from 0 to 999")]
    pub(super) fn raise(&self, part: f64) {
        let thousandths = (part * 1000.0).clamp(0.0, 999.0) as u32;
        self.0.fetch_max(thousandths, Ordering::Relaxed);
    }

    pub(super) fn get(&self) -> f64 {
        f64::from(self.0.load(Ordering::Relaxed)) / 1000.0
    }
}
