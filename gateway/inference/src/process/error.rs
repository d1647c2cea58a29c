//! Errors of the inference pipeline.
//!
//! There is one enum because every API reports the same failures, each in its own format. It is `Clone` because a failed
//! computation returns the same error to every request that waited for it.

use std::time::Duration;

use axum::http::StatusCode;
use ultrakv_cluster::{EntryError, UnknownService};
use ultrakv_gateway_core::problem::Problem;

/// Why an inference request failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProcessError {
    /// Every generation slot is taken and the queue is full.
    #[error("all {running} generation slots are in use and {queued} requests are queued")]
    Busy {
        /// The number of generations that were running when the request was refused.
        running: usize,
        /// The number of requests that were waiting when the request was refused.
        queued: usize,
        /// The estimated time until a queue permit is free.
        room_in: Duration,
    },
    /// The request would wait longer for a generation slot than its service lets callers wait.
    #[error(
        "the estimated wait for a generation slot is {wait:.1?}; the service's limit is {wait_max:?}"
    )]
    QueueTooLong {
        /// How long the request would wait for a generation slot.
        wait: Duration,
        /// The service's wait limit.
        wait_max: Duration,
    },
    /// The request's deadline passed; its generation was stopped unless another request was waiting for it.
    #[error("the request timed out")]
    Deadline,
    /// The caller's quota of tokens is used up.
    #[error("this credential's quota of computed tokens is used up")]
    QuotaUsedUp {
        /// The time until the quota has tokens again.
        room_in: Duration,
    },
    /// The request cannot finish before its deadline.
    #[error("the request cannot finish before its deadline: too much work is queued ahead of it")]
    TooLate {
        /// The estimated time until a similar request could meet its deadline.
        room_in: Duration,
    },
    /// The gateway is restarting or shutting down.
    #[error("the gateway is not accepting generations at the moment")]
    Stopped,
    /// The computation that this request waited for ended without a result.
    #[error("the generation ended without a response")]
    Lost,
    /// The prompt does not fit in the model's context.
    #[error("the prompt has {tokens} tokens; the model's context holds {context_tokens}")]
    PromptTooLong {
        /// Tokens of the prompt.
        tokens: usize,
        /// The model's context length, in tokens.
        context_tokens: usize,
    },
    /// The prompt has no token.
    #[error("the prompt has no tokens")]
    PromptEmpty,
    /// The model cannot take this input.
    #[error("the model does not accept this input: {reason}")]
    Unsuitable {
        /// The part of the request that is at fault.
        fault: Fault,
        /// Why the model does not accept that part of the request.
        reason: String,
    },
    /// The caller's service is not configured here.
    #[error("the service `{service}` is not configured")]
    UnknownService {
        /// The requested service name.
        service: String,
    },
    /// None of the model's servers responds.
    #[error("no model server is responding")]
    ServersAway,
    /// A service is to write, and the settings name no model.
    #[error("no model is configured, so nothing can be written")]
    ModelUnnamed,
    /// The model's server refuses the request as wrong.
    #[error("the model server rejected the request: {reason}")]
    Refused {
        /// The server's error message.
        reason: String,
    },
    /// The conversation's history cannot be read, or the response cannot be appended to it.
    #[error("the conversation is unavailable: {0}")]
    Entry(EntryError),
    /// Another message of the same conversation completed in the meantime.
    #[error("another message of this conversation was answered in the meantime")]
    ConversationMoved,
    /// The conversation's history is too long to be stored.
    #[error("the conversation is longer than {bytes_max} bytes")]
    ConversationTooLong {
        /// The maximum length of a history, in bytes.
        bytes_max: usize,
    },
    /// The model failed while computing.
    #[error("the model failed on this request")]
    Model {
        /// The model's error message; for the log, not for the caller.
        reason: String,
    },
}

impl From<UnknownService> for ProcessError {
    fn from(UnknownService { service, is_early }: UnknownService) -> Self {
        if is_early {
            Self::Stopped
        } else {
            Self::UnknownService { service }
        }
    }
}

impl ProcessError {
    /// The stable, machine-readable code of the inference error.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Busy { .. } => "busy",
            Self::Deadline => "deadline",
            Self::QueueTooLong { .. } => "queue_too_long",
            Self::QuotaUsedUp { .. } => "quota_used_up",
            Self::TooLate { .. } => "deadline_unreachable",
            Self::Stopped => "stopped",
            Self::Lost => "computation_lost",
            Self::PromptTooLong { .. } => "context_length_exceeded",
            Self::PromptEmpty => "prompt_empty",
            Self::Unsuitable { .. } => "invalid_value",
            Self::UnknownService { .. } => "unknown_service",
            Self::ServersAway => "model_unreachable",
            Self::ModelUnnamed => "model_unnamed",
            Self::Refused { .. } => "model_refused",
            Self::Entry(error) => error.code(),
            Self::ConversationMoved => "conversation_moved",
            Self::ConversationTooLong { .. } => "conversation_too_long",
            Self::Model { .. } => "generation_failed",
        }
    }

    /// Returns the HTTP status of the error.
    #[must_use]
    pub const fn status(&self) -> StatusCode {
        match self {
            Self::Busy { .. } | Self::QueueTooLong { .. } | Self::QuotaUsedUp { .. } => {
                StatusCode::TOO_MANY_REQUESTS
            }
            Self::Deadline => StatusCode::GATEWAY_TIMEOUT,
            Self::Stopped | Self::TooLate { .. } | Self::ServersAway => {
                StatusCode::SERVICE_UNAVAILABLE
            }
            Self::PromptTooLong { .. }
            | Self::PromptEmpty
            | Self::Unsuitable { .. }
            | Self::Refused { .. } => StatusCode::BAD_REQUEST,
            Self::UnknownService { .. } => StatusCode::FORBIDDEN,
            Self::ConversationMoved | Self::ModelUnnamed => StatusCode::CONFLICT,
            Self::ConversationTooLong { .. } => StatusCode::PAYLOAD_TOO_LARGE,
            Self::Entry(_) => StatusCode::SERVICE_UNAVAILABLE,
            Self::Lost | Self::Model { .. } => StatusCode::INTERNAL_SERVER_ERROR,
        }
    }

    /// Whether admission control or a quota refused the request before any work was done, so that it can be retried later.
    #[must_use]
    pub const fn is_sent_away(&self) -> bool {
        matches!(
            self,
            Self::Busy { .. }
                | Self::QueueTooLong { .. }
                | Self::QuotaUsedUp { .. }
                | Self::TooLate { .. }
        )
    }

    /// Returns the `Retry-After` value in seconds, if a retry makes sense: the estimated time until there is capacity.
    #[must_use]
    pub fn retry_after_s(&self) -> Option<u32> {
        let retry_after = match self {
            Self::Busy {
                room_in: retry_after,
                ..
            }
            | Self::QuotaUsedUp {
                room_in: retry_after,
            }
            | Self::TooLate {
                room_in: retry_after,
            } => *retry_after,
            Self::QueueTooLong { wait, wait_max } => wait.saturating_sub(*wait_max),
            Self::Stopped | Self::ServersAway => Duration::ZERO,
            _ => return None,
        };
        let seconds = retry_after.as_millis().div_ceil(1_000);
        Some(u32::try_from(seconds).unwrap_or(u32::MAX).max(1))
    }

    /// Returns the parameter at fault, if any. `prompt` is the API's name for the prompt field.
    #[must_use]
    pub const fn parameter(&self, prompt: &'static str) -> Option<&'static str> {
        match self {
            Self::PromptTooLong { .. } | Self::PromptEmpty => Some(prompt),
            Self::Unsuitable {
                fault: Fault::Prompt,
                ..
            } => Some(prompt),
            Self::Unsuitable {
                fault: Fault::Parameter(name),
                ..
            } => Some(name),
            _ => None,
        }
    }

    /// Converts the error into a response. `prompt` is the API's name for the prompt field.
    #[must_use]
    pub fn problem(self, prompt: &'static str) -> Problem {
        if let Self::Model { reason } = &self {
            tracing::error!(code = "generation_failed", %reason, "the model failed");
        }
        if let Self::Entry(error) = self {
            return Problem::from(error);
        }
        let mut problem = Problem::new(self.status(), self.code(), self.to_string());
        if matches!(self, Self::Busy { .. }) {
            let hint = "retry after the time in Retry-After, or raise process.generations_concurrent_max or process.queue_max";
            problem = problem.hint(hint);
        }
        if let Some(parameter) = self.parameter(prompt) {
            problem = problem.param(parameter);
        }
        match self.retry_after_s() {
            Some(seconds) => problem.retry_after(seconds),
            None => problem,
        }
    }
}

/// Which part of a request does not suit the model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Fault {
    /// The request's prompt is at fault, whatever the API calls that field.
    Prompt,
    /// The named request parameter is at fault.
    Parameter(&'static str),
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn throttled_request_gets_a_retry_time() {
        let check = |error: ProcessError, seconds| {
            assert_eq!(error.retry_after_s(), seconds, "{error}");
            assert_eq!(error.is_sent_away(), seconds > Some(1), "{error}");
        };
        let time = Duration::from_millis;
        check(
            ProcessError::Busy {
                running: 4,
                queued: 256,
                room_in: time(2_001),
            },
            Some(3),
        );
        let long = ProcessError::QueueTooLong {
            wait: time(7_040),
            wait_max: time(5_000),
        };
        assert_eq!(
            long.to_string(),
            "the estimated wait for a generation slot is 7.0s; the service's limit is 5s"
        );
        check(long, Some(3));
        let retry_after = time(90_000);
        check(
            ProcessError::TooLate {
                room_in: retry_after,
            },
            Some(90),
        );
        check(
            ProcessError::QuotaUsedUp {
                room_in: retry_after,
            },
            Some(90),
        );
        check(ProcessError::Stopped, Some(1));
        check(ProcessError::Deadline, None);
    }
}
