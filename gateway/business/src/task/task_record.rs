//! The task record: a task's input, progress and result. No I/O.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use ultrakv_base::to_u64;
use ultrakv_cluster::{Incarnation, NodeId};
use ultrakv_gateway_core::edge::trace::OrderedBy;
use ultrakv_gateway_core::problem::spanish;
use ultrakv_services::analysis::OutputLanguage;

use super::id::TaskId;

/// The status of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    /// The task is waiting for a runner.
    Queued,
    /// A runner is working on the task.
    Running,
    /// The task is paused until it is resumed.
    Paused,
    /// The task succeeded.
    Completed,
    /// The task failed permanently.
    Failed,
    /// The task was cancelled.
    Cancelled,
}

impl Status {
    /// The name of the task status.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Queued => "queued",
            Self::Running => "running",
            Self::Paused => "paused",
            Self::Completed => "completed",
            Self::Failed => "failed",
            Self::Cancelled => "cancelled",
        }
    }

    /// Whether the status is final.
    #[must_use]
    pub const fn has_ended(self) -> bool {
        matches!(self, Self::Completed | Self::Failed | Self::Cancelled)
    }
}

/// Why a task failed, for programs and for people.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    /// The stable, machine-readable code of the task's failure.
    pub code: Cow<'static, str>,
    /// A description of the failure.
    pub detail: String,
    /// Advice on how to resolve the problem.
    pub hint: String,
    /// The seconds after which a waiting caller may retry, if known. It is not stored in the task record.
    #[serde(skip)]
    pub retry_after_s: Option<u32>,
}

impl Fault {
    /// Creates a fault from a code, a detail and a hint.
    #[must_use]
    pub fn new(code: &'static str, detail: impl Into<String>) -> Self {
        Self {
            code: Cow::Borrowed(code),
            detail: detail.into(),
            hint: ultrakv_base::errors::hint(code).to_owned(),
            retry_after_s: None,
        }
    }

    /// Replaces the catalogue's hint with one for this occurrence.
    #[must_use]
    pub fn hint(self, hint: impl Into<String>) -> Self {
        let hint = hint.into();
        Self { hint, ..self }
    }

    /// The fault as an item of a list of warnings.
    pub(crate) fn sentence(&self) -> String {
        format!("{}: {}; {}.", self.code, self.detail, self.hint)
    }

    /// Translates the fault into the caller's language.
    #[must_use]
    pub(crate) fn localized(mut self, language: OutputLanguage) -> Self {
        if language == OutputLanguage::Spanish {
            let texts = [self.detail.as_str(), &self.hint];
            let translated = spanish::translate(&self.code, texts);
            if let Some([detail, hint]) =
                translated.or_else(|| spanish::translate("task_failed", texts))
            {
                self.detail = detail;
                self.hint = hint;
            }
        }
        self
    }
}

/// Bytes attached to a task record: short text inline, anything else in separate entries.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Payload {
    /// A short text, stored inline in the task record.
    Text(String),
    /// A payload stored as chunks, in entries whose names are `stem` and an index from 0.
    Pieces {
        stem: String,
        count: u32,
        bytes: u64,
    },
    /// A file of this size that is rendered from the task's source when it is read.
    Rendered { task: TaskId, bytes: u64 },
}

impl Payload {
    /// The names of the entries that hold the payload's chunks.
    pub(crate) fn piece_names(&self) -> Vec<String> {
        match self {
            Self::Pieces { stem, count, .. } => {
                Vec::from_iter((0..*count).map(|index| format!("{stem}/{index}")))
            }
            Self::Text(_) | Self::Rendered { .. } => Vec::new(),
        }
    }

    pub(crate) fn bytes(&self) -> u64 {
        match self {
            Self::Text(text) => to_u64(text.len()),
            Self::Pieces { bytes, .. } | Self::Rendered { bytes, .. } => *bytes,
        }
    }
}

/// A file that a task made.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileRecord {
    /// A safe file name, which names no folder, device or option.
    pub name: String,
    /// The file's media type.
    pub media_type: String,
    #[serde(rename = "parcel")]
    pub(crate) payload: Payload,
}

impl FileRecord {
    /// The file's size.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.payload.bytes()
    }
}

/// The stored record of a task.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct TaskRecord {
    /// The task's id.
    pub id: TaskId,
    /// The task's kind of work, such as `document` or `export`.
    pub kind: String,
    /// The task's status.
    pub status: Status,
    /// The task's progress, 0..1; 1 only when it is completed.
    pub progress: f64,
    /// The task's priority: 1 goes first, 5 last.
    pub priority: u8,
    /// The business area that the task is for; may be empty.
    pub area: String,
    /// The metadata that task listings show, as given at creation.
    pub about: Value,
    /// When the task was created, in Unix milliseconds.
    pub created_ms: u64,
    /// When the task's first attempt began, in Unix milliseconds.
    pub began_ms: Option<u64>,
    /// When the task ended, in Unix milliseconds.
    pub ended_ms: Option<u64>,
    /// The number of the task's current attempt; 0 before the first.
    pub attempt: u32,
    /// The task's result; null until it has one.
    pub result: Value,
    /// The files that the task produced.
    pub files: Vec<FileRecord>,
    /// Why the task failed.
    pub error: Option<Fault>,
    /// The incarnation of the runner that runs the task, or ran it last.
    pub(crate) runner: Option<Incarnation>,
    /// How many nodes were lost while running the task.
    pub(crate) deaths: u32,
    /// Whether the task must not be started a second time.
    pub(crate) is_once: bool,
    pub(crate) input: Payload,
    /// The checkpoint saved by the current or last attempt, for the next one.
    pub(crate) saved: Option<Payload>,
    #[serde(default)]
    pub(crate) ordered_by: OrderedBy,
    /// When a user last replaced the task's text, in Unix milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) edited_ms: Option<u64>,
    /// The task's retention, in seconds; `None` if it stays until it is deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) retention_s: Option<u64>,
}

impl TaskRecord {
    /// Creates the record of a task that waits for its first attempt.
    pub(crate) fn new(kind: &str, input: String) -> Self {
        Self {
            id: TaskId::draw(),
            kind: kind.to_owned(),
            status: Status::Queued,
            progress: 0.0,
            priority: 3,
            area: String::new(),
            about: Value::Null,
            created_ms: 0,
            began_ms: None,
            ended_ms: None,
            attempt: 0,
            result: Value::Null,
            files: Vec::new(),
            error: None,
            runner: None,
            deaths: 0,
            is_once: false,
            input: Payload::Text(input),
            saved: None,
            ordered_by: OrderedBy::current(),
            edited_ms: None,
            retention_s: None,
        }
    }

    /// The node that runs the task, or ran it last.
    #[must_use]
    pub fn node(&self) -> Option<NodeId> {
        self.runner.map(|runner| runner.node)
    }

    /// Returns the milliseconds from the task's start to its end.
    #[must_use]
    pub fn busy_ms(&self) -> Option<u64> {
        Some(self.ended_ms?.saturating_sub(self.began_ms?))
    }

    /// How long each of the task's entries lasts from a write, in milliseconds, if they expire.
    pub(crate) fn retention_ms(&self) -> Option<u64> {
        Some(self.retention_s?.saturating_mul(1_000))
    }

    /// When a user created the task or last edited it, in Unix milliseconds.
    pub(crate) fn changed_ms(&self) -> u64 {
        self.edited_ms.unwrap_or(self.created_ms)
    }

    /// Until when the task is kept at least, in Unix milliseconds, if it expires.
    pub(crate) fn expires_ms(&self) -> Option<u64> {
        Some(self.changed_ms().saturating_add(self.retention_ms()?))
    }

    /// Returns the task's approximate size in the store, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        /// The estimated fixed size of a stored task record: its small fields and the store's per-entry overhead.
        const OVERHEAD_BYTES: u64 = 1024;
        let result = to_u64(self.result.to_string().len());
        let payloads = self.payloads().map(Payload::bytes).sum::<u64>();
        OVERHEAD_BYTES + payloads + result
    }

    /// Returns all payloads of the task: the input, the checkpoint and the files.
    pub(crate) fn payloads(&self) -> impl Iterator<Item = &Payload> {
        let files = self.files.iter().map(|file| &file.payload);
        std::iter::once(&self.input).chain(&self.saved).chain(files)
    }
}
