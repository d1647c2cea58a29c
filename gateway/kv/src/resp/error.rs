//! Error replies: those that Redis clients know by their text, and ours, which carry a stable code and a hint.

use axum::http::StatusCode;
use bytes::Bytes;
use ultrakv_gateway_core::problem::Problem;

use super::Reply;

/// The maximum bytes of a client's arguments that an error echoes.
const SHOWN_BYTES_MAX: usize = 128;

/// An error's line, which starts with its class, such as `ERR`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ErrorReply {
    pub(super) kind: ErrorKind,
    pub(super) line: String,
}

/// The errors that a command can recover from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ErrorKind {
    OutOfMemory,
    Other,
}

impl Reply {
    /// An error with this line. The kind is decoded from the line, because that is all that a key's owner sends to another node.
    pub(super) fn error_line(line: impl Into<String>) -> Self {
        let line = line.into();
        let kind = match line.split_once(' ') {
            Some(("OOM", _)) => ErrorKind::OutOfMemory,
            _ => ErrorKind::Other,
        };
        Self::Error(ErrorReply { kind, line })
    }

    pub(super) const fn error_kind(&self) -> Option<ErrorKind> {
        match self {
            Self::Error(error) => Some(error.kind),
            _ => None,
        }
    }
}

/// Formats an UltraKV error as `CLASS code: detail; hint`.
pub(super) fn failed(problem: impl Into<Problem>) -> Reply {
    let problem: Problem = problem.into();
    let class = match (problem.status(), problem.code()) {
        (StatusCode::UNAUTHORIZED, _) => "NOAUTH",
        (StatusCode::FORBIDDEN, _) => "NOPERM",
        (_, "entry_quota_full") => "OOM",
        _ => "ERR",
    };
    let body = problem.body(None);
    let code = body.code;
    let detail = body.detail;
    let hint = body.hint;
    Reply::error_line(format!("{class} {code}: {detail}; {hint}"))
}

/// Returns the error for a known command that is not supported in this context, which `context` describes.
pub(super) fn unsupported(name: &str, context: &str) -> Reply {
    let detail = format!("'{name}' is not supported {context}");
    failed(Problem::bad_request("command_unsupported", detail))
}

pub(super) fn value_too_large() -> Reply {
    let detail = "the string exceeds maximum allowed size of 64 MiB";
    failed(Problem::new(
        StatusCode::PAYLOAD_TOO_LARGE,
        "value_too_large",
        detail,
    ))
}

pub(super) fn syntax() -> Reply {
    Reply::error("syntax error")
}

pub(super) fn arity(name: &str) -> Reply {
    Reply::error(format!("wrong number of arguments for '{name}' command"))
}

pub(super) fn unknown(name: &[u8], arguments: &[Bytes]) -> Reply {
    let mut listed = String::new();
    for argument in arguments {
        let Some(left @ 1..) = SHOWN_BYTES_MAX.checked_sub(listed.len()) else {
            break;
        };
        listed.push('\'');
        listed.push_str(&shown(argument.get(..left).unwrap_or(argument.as_ref())));
        listed.push_str("' ");
    }
    let name = shown(name);
    Reply::error(format!(
        "unknown command '{name}', with args beginning with: {listed}"
    ))
}

pub(super) fn unknown_subcommand(command: &str, name: &[u8]) -> Reply {
    let command = command.to_ascii_uppercase();
    let name = shown(name);
    Reply::error(format!("unknown subcommand '{name}'. Try {command} HELP."))
}

/// The command that an error of [`unknown`], [`unknown_subcommand`] or [`unsupported`] names.
pub(super) fn refused_command(reply: &Reply) -> Option<String> {
    let Reply::Error(error) = reply else {
        return None;
    };
    let (kind, rest) = error.line.split_once(" '")?;
    let (name, rest) = rest.split_once('\'')?;
    match kind {
        "ERR unknown command" | "ERR command_unsupported:" => Some(name.to_owned()),
        "ERR unknown subcommand" => {
            let command = rest.strip_prefix(". Try ")?.strip_suffix(" HELP.")?;
            Some(format!("{command} {name}"))
        }
        _ => None,
    }
}

/// Returns the start of a client's argument as text.
pub(super) fn shown(arg: &[u8]) -> String {
    String::from_utf8_lossy(arg.get(..SHOWN_BYTES_MAX).unwrap_or(arg)).into_owned()
}
