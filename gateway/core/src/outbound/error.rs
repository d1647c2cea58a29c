//! Errors of outbound calls and of target setup.
//!
//! They identify a target by its configured name. Details from the server or the network go only to the log.

use std::time::Duration;

use axum::http::StatusCode;
use thiserror::Error;

use crate::problem::Problem;

/// An outbound call that produced no complete response.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum OutboundError {
    /// No target of this name is configured.
    #[error("`{target}` is not a configured target")]
    UnknownTarget {
        /// The requested target name, which is not configured.
        target: String,
    },
    /// The URL is not under any configured target.
    #[error("the URL is not under any configured target")]
    NotConfigured,
    /// The path escapes the target's base URL.
    #[error("the path escapes the base URL of `{target}`")]
    Outside {
        /// The target's name.
        target: String,
    },
    /// The target's host name resolves only to addresses that are not allowed.
    #[error("the address of `{target}` is not allowed")]
    Forbidden {
        /// The target's name.
        target: String,
    },
    /// The target's circuit breaker is open after repeated failures.
    #[error("the circuit breaker for `{target}` is open after repeated failures")]
    Open {
        /// The target's name.
        target: String,
        /// The time until a call may be sent again.
        pause: Duration,
    },
    /// The target is at its limit of concurrent calls.
    #[error("`{target}` is at its limit of concurrent calls")]
    Busy {
        /// The target's name.
        target: String,
    },
    /// No connection could be established, so nothing was sent.
    #[error("`{target}` cannot be reached")]
    Unreachable {
        /// The target's name.
        target: String,
    },
    /// The target did not respond in time.
    #[error("`{target}` did not respond in time")]
    Silent {
        /// The target's name.
        target: String,
    },
    /// The connection broke during the request or its response.
    #[error("the connection to `{target}` broke before the response was complete")]
    Broken {
        /// The target's name.
        target: String,
    },
    /// The response exceeds the target's size limit.
    #[error("the response of `{target}` is larger than {bytes_max} bytes")]
    TooLong {
        /// The target's name.
        target: String,
        /// The target's size limit for responses, in bytes.
        bytes_max: u64,
    },
}

impl OutboundError {
    /// The stable, machine-readable code of the outbound call's error.
    #[must_use]
    pub const fn code(&self) -> &'static str {
        match self {
            Self::UnknownTarget { .. } => "target_unknown",
            Self::NotConfigured => "target_not_configured",
            Self::Outside { .. } => "target_path",
            Self::Forbidden { .. } => "target_forbidden",
            Self::Open { .. } => "target_left_alone",
            Self::Busy { .. } => "target_busy",
            Self::Unreachable { .. } => "target_unreachable",
            Self::Silent { .. } => "target_silent",
            Self::Broken { .. } => "target_broke_off",
            Self::TooLong { .. } => "target_answer_too_long",
        }
    }

    /// Whether nothing was sent, so that any call may be sent again.
    pub(crate) const fn is_unsent(&self) -> bool {
        matches!(self, Self::Unreachable { .. })
    }

    /// Whether the same call may succeed shortly.
    pub const fn is_passing(&self) -> bool {
        matches!(
            self,
            Self::Unreachable { .. } | Self::Silent { .. } | Self::Broken { .. }
        )
    }

    /// The HTTP status with which the error is reported to a caller.
    const fn status(&self) -> StatusCode {
        match self {
            Self::UnknownTarget { .. } => StatusCode::NOT_FOUND,
            Self::NotConfigured | Self::Outside { .. } => StatusCode::BAD_REQUEST,
            Self::Open { .. } | Self::Busy { .. } => StatusCode::SERVICE_UNAVAILABLE,
            Self::Silent { .. } => StatusCode::GATEWAY_TIMEOUT,
            Self::Forbidden { .. }
            | Self::Unreachable { .. }
            | Self::Broken { .. }
            | Self::TooLong { .. } => StatusCode::BAD_GATEWAY,
        }
    }

    /// The seconds after which a retry of the failed call makes sense; `None` if it does not.
    fn retry_after_s(&self) -> Option<u32> {
        match self {
            Self::Open { pause, .. } => {
                let seconds = pause.as_millis().div_ceil(1_000).max(1);
                Some(u32::try_from(seconds).unwrap_or(u32::MAX))
            }
            Self::Busy { .. } | Self::Unreachable { .. } | Self::Broken { .. } => Some(1),
            _ => None,
        }
    }
}

impl From<OutboundError> for Problem {
    fn from(error: OutboundError) -> Self {
        let problem = Self::new(error.status(), error.code(), error.to_string());
        match error.retry_after_s() {
            Some(seconds) => problem.retry_after(seconds),
            None => problem,
        }
    }
}

/// An error setting up a configured target.
#[derive(Debug, Error)]
pub enum TargetError {
    /// The target's token cannot be read.
    #[error("the token file of target `{target}` cannot be used: {reason}")]
    Token {
        /// The target's name.
        target: String,
        /// What is wrong with the target's token file.
        reason: String,
    },
    /// The secrets that sign messages to the target cannot be read.
    #[error("the secret file of target `{target}` cannot be used: {reason}")]
    Secret {
        /// The target's name.
        target: String,
        /// What is wrong with the target's file of secrets.
        reason: String,
    },
    /// TLS cannot be set up for the target.
    #[error("calls to target `{target}` cannot be set up: {reason}")]
    Setup {
        /// The target's name.
        target: String,
        /// Why TLS cannot be set up for the target.
        reason: String,
    },
}

impl TargetError {
    /// A suggested fix for the operator.
    #[must_use]
    pub const fn hint(&self) -> &'static str {
        match self {
            Self::Token { .. } => "put the bearer token for that server in the file, on one line",
            Self::Secret { .. } => {
                "put one line in the file: `whsec_` followed by the output of `openssl rand -base64 32`"
            }
            Self::Setup { .. } => {
                "for https, install the system's CA certificates (Debian: ca-certificates), or set SSL_CERT_FILE"
            }
        }
    }
}
