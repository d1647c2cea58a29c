//! Errors of the task store, each with a stable code and a hint. Their HTTP mapping is here too, so that all routes agree.

use std::borrow::Cow;

use axum::http::StatusCode;
use ultrakv_cluster::{EntryError, UnknownService};
use ultrakv_gateway_core::problem::Problem;

use super::index::OPEN_MAX;
use super::records::PAYLOAD_BYTES_MAX;
use super::task_record::Fault;
use crate::workflow::WORKFLOWS_MAX;

/// Why an operation on a task or workflow failed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TaskError {
    /// The service has as many open tasks as it may.
    #[error("the service is at its limit of {OPEN_MAX} queued or running tasks")]
    Full,
    /// There is no such task.
    #[error("there is no such task")]
    Missing,
    /// The task exists, but has no such file.
    #[error("the task has no such file")]
    FileMissing,
    /// The task has already ended.
    #[error("the task has ended")]
    Over,
    /// Tasks of this kind cannot be paused.
    #[error("a task of this kind cannot be paused")]
    Unpausable,
    /// The task is not paused.
    #[error("the task is not paused")]
    NotPaused,
    /// There is no such workflow.
    #[error("there is no such workflow")]
    WorkflowMissing,
    /// The service already stores the maximum number of workflows.
    #[error("the service is at its limit of {WORKFLOWS_MAX} workflows")]
    ShelfFull,
    /// A task's input, checkpoint or file exceeds the payload size limit.
    #[error("a task's input, state or file is limited to {PAYLOAD_BYTES_MAX} bytes")]
    TooLarge,
    /// Too many concurrent updates of the same record.
    #[error("too many tasks are being updated at the same time")]
    Contended,
    /// The stored task cannot be decoded: it is corrupt, or another version of this program wrote it.
    #[error("the stored task cannot be read")]
    Unreadable,
    /// The cluster does not know the service.
    #[error(transparent)]
    Service(#[from] UnknownService),
    /// The cluster's entry store failed.
    #[error(transparent)]
    Entry(#[from] EntryError),
}

impl TaskError {
    /// The stable, machine-readable error code.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Full => "tasks_full",
            Self::Missing => "task_unknown",
            Self::FileMissing => "task_file_unknown",
            Self::Over => "task_over",
            Self::Unpausable => "task_unpausable",
            Self::NotPaused => "task_not_paused",
            Self::WorkflowMissing => "workflow_unknown",
            Self::ShelfFull => "workflows_full",
            Self::TooLarge => "task_too_large",
            Self::Contended => "tasks_contended",
            Self::Unreadable => "task_unreadable",
            Self::Service(error) => error.code(),
            Self::Entry(error) => error.code(),
        }
    }
}

impl From<TaskError> for Problem {
    fn from(error: TaskError) -> Self {
        let status = match &error {
            TaskError::Service(error) => return Self::from(error.clone()),
            TaskError::Entry(error) => return Self::from(*error),
            TaskError::Full => StatusCode::TOO_MANY_REQUESTS,
            TaskError::Missing | TaskError::FileMissing | TaskError::WorkflowMissing => {
                StatusCode::NOT_FOUND
            }
            TaskError::Over
            | TaskError::Unpausable
            | TaskError::NotPaused
            | TaskError::ShelfFull => StatusCode::CONFLICT,
            TaskError::TooLarge => StatusCode::PAYLOAD_TOO_LARGE,
            TaskError::Contended => StatusCode::SERVICE_UNAVAILABLE,
            TaskError::Unreadable => StatusCode::INTERNAL_SERVER_ERROR,
        };
        let problem = Self::new(status, error.code(), error.to_string());
        match error {
            TaskError::Full => problem.retry_after(5),
            TaskError::Contended => problem.retry_after(1),
            _ => problem,
        }
    }
}

impl From<Fault> for Problem {
    /// Converts a fault into the error response for a caller that waits for the work.
    fn from(fault: Fault) -> Self {
        let status = match &*fault.code {
            "busy" | "queue_too_long" | "quota_used_up" => StatusCode::TOO_MANY_REQUESTS,
            "deadline" => StatusCode::GATEWAY_TIMEOUT,
            "model_unnamed" => StatusCode::CONFLICT,
            "text_empty" => StatusCode::BAD_GATEWAY,
            "stopped" | "deadline_unreachable" | "model_unreachable" => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            "computation_lost" | "generation_failed" | "export_failed" | "task_broke_off" => {
                StatusCode::INTERNAL_SERVER_ERROR
            }
            // All other faults are caused by the request.
            _ => StatusCode::BAD_REQUEST,
        };
        let code = match fault.code {
            Cow::Borrowed(code) => code,
            // A code read from a task record is not `'static`, so a generic one is used.
            Cow::Owned(_) => "task_failed",
        };
        let problem = Self::new(status, code, fault.detail).hint(fault.hint);
        match status {
            StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE => {
                problem.retry_after(fault.retry_after_s.unwrap_or(1))
            }
            _ => problem,
        }
    }
}

#[cfg(test)]
mod tests {
    use axum::http::header;
    use axum::response::IntoResponse;

    use super::*;

    #[test]
    fn throttled_fault_sets_retry_after() {
        let check = |code: &'static str, retry_after_s, status: u16, expected: Option<&str>| {
            let fault = Fault {
                retry_after_s,
                ..Fault::new(code, "what happened").hint("what to do")
            };
            let problem = Problem::from(fault);
            assert_eq!((problem.status().as_u16(), problem.code()), (status, code));
            let response = problem.into_response();
            let after = response.headers().get(header::RETRY_AFTER);
            assert_eq!(
                after.and_then(|after| after.to_str().ok()),
                expected,
                "{code}"
            );
        };
        check("queue_too_long", Some(7), 429, Some("7"));
        check("deadline_unreachable", Some(2), 503, Some("2"));
        check("model_unreachable", None, 503, Some("1"));
        check("busy", None, 429, Some("1"));
        check("generation_failed", None, 500, None);
    }
}
