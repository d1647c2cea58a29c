//! Command errors and their exit statuses.
//!
//! 0 success; 1 the operation failed; 2 wrong usage or settings; 3 cannot connect, or timed out; 4 not authorized; 5 reached
//! but unhealthy.

use std::ffi::c_int;
use std::fmt;
use std::io::{self, Write as _};
use std::process::ExitCode;
use std::thread;
use std::time::Duration;

use crate::output;

/// How a command failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Status {
    /// The operation was tried and failed.
    Failed,
    /// The command line or the settings are wrong.
    Usage,
    /// The connection failed or timed out.
    Unreachable,
    /// The node denied access.
    Unauthorized,
    /// The node responded, but is unhealthy.
    Unhealthy,
}

impl Status {
    /// The process exit code.
    const fn number(self) -> u8 {
        match self {
            Self::Failed => 1,
            Self::Usage => 2,
            Self::Unreachable => 3,
            Self::Unauthorized => 4,
            Self::Unhealthy => 5,
        }
    }
}

/// A command's error.
#[derive(Debug)]
pub(crate) struct Failure {
    /// The exit status.
    pub(crate) status: Status,
    /// The stable code, if the error has one.
    pub(crate) code: Option<String>,
    /// The complete error message; `None` if the error has already been printed.
    pub(crate) message: Option<String>,
    /// Advice on how to fix the error.
    pub(crate) hint: Option<String>,
}

impl Failure {
    /// Creates a failure with a message.
    pub(crate) fn new(status: Status, message: impl fmt::Display) -> Self {
        Self {
            status,
            code: None,
            message: Some(message.to_string()),
            hint: None,
        }
    }

    /// Creates a failure without a message, for an error that has already been printed.
    pub(crate) const fn reported(status: Status) -> Self {
        Self {
            status,
            code: None,
            message: None,
            hint: None,
        }
    }

    /// Sets the error's stable code, and prefixes the message with it. Without a hint, the failure gets that of the catalogue.
    #[must_use]
    pub(crate) fn code(mut self, code: &str) -> Self {
        self.code = Some(code.to_owned());
        let hint = ultrakv_base::errors::hint(code);
        if self.hint.is_none() && !hint.is_empty() {
            self.hint = Some(hint.to_owned());
        }
        self.message = self
            .message
            .map(|message| format!("error[{code}]: {message}"));
        self
    }

    /// Adds a hint.
    #[must_use]
    pub(crate) fn hint(mut self, hint: impl fmt::Display) -> Self {
        self.hint = Some(hint.to_string());
        self
    }

    /// Wraps an error and its sources; `doing` describes the operation that failed.
    pub(crate) fn caused(doing: &str, error: &dyn std::error::Error) -> Self {
        let mut message = format!("{doing}: {error}");
        let mut cause = error.source();
        while let Some(below) = cause {
            let text = below.to_string();
            // Many errors already include their source's message.
            if !message.contains(&text) {
                message.push_str(": ");
                message.push_str(&text);
            }
            cause = below.source();
        }
        Self::new(Status::Failed, message)
    }
}

/// Ends the process without running the destructors of libraries. After a failure other threads may still run, and aws-lc aborts when one
/// begins its first TLS handshake after its destructor.
#[expect(
    unsafe_code,
    reason = "the standard library has no stable wrapper of _exit"
)]
fn exit_at_once(status: Status) -> ! {
    // SAFETY: this is the signature in POSIX, and the function has no preconditions.
    unsafe extern "C" {
        safe fn _exit(status: c_int) -> !;
    }
    // There is nowhere to report a failure of this.
    let _ = io::stdout().flush();
    _exit(status.number().into())
}

/// Ends the process as failed after this time, whatever it waits for then.
pub(crate) fn at_the_latest(within: Duration) {
    let watch = move || {
        thread::sleep(within);
        exit_at_once(Status::Failed)
    };
    if let Err(error) = thread::Builder::new().name("exit".to_owned()).spawn(watch) {
        tracing::warn!(code = "stop_unlimited", %error, "the rest of the stop has no time limit");
    }
}

/// Returns the exit code of a success. A failure is printed to stderr, and ends the process.
pub(crate) fn code(outcome: Result<(), Failure>) -> ExitCode {
    let Err(failure) = outcome else {
        return ExitCode::SUCCESS;
    };
    if let Some(message) = &failure.message {
        let already_marked = message.starts_with("error");
        output::message(&if already_marked {
            message.clone()
        } else {
            format!("error: {message}")
        });
    }
    if let Some(hint) = &failure.hint {
        output::message(&format!("  hint: {hint}"));
    }
    exit_at_once(failure.status)
}
