//! The JSON views of tasks, files and timestamps that all services share. Each profile selects the fields for its responses.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use axum::body::Body;
use axum::http::{StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use percent_encoding::{AsciiSet, CONTROLS, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use ultrakv_gateway_core::problem::Problem;
use ultrakv_services::analysis::Tongue;
use ultrakv_services::export::{Format, ascii_file_name};

use crate::placeholder::stored_warnings;
use crate::service::WARNING;
use crate::task::{Card, Fault, FileCard, TaskError, TaskId};

/// What is percent-encoded in a warning header, besides all that is not ASCII.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

/// A service's own names for task states, such as `running: processing`.
pub(super) type StatusNames = BTreeMap<String, String>;

/// A task.
pub(super) fn task(card: &Card, words: &StatusNames, tongue: Tongue) -> Value {
    let status = card.status.name();
    let documents: Vec<Value> = card.files.iter().map(|file| document(card, file)).collect();
    let main = card.files.last();
    json!({
        "task_id": card.id,
        "kind": card.kind,
        "status": words.get(status).map_or(status, String::as_str),
        "progress": card.progress,
        "priority": card.priority,
        "business_area": Some(&card.area).filter(|area| !area.is_empty()),
        "about": card.about,
        "title": card.about.get("title"),
        "created_at": instant(card.created_ms),
        "started_at": card.began_ms.map(instant),
        "completed_at": card.ended_ms.map(instant),
        "processing_time": card.busy_ms().map(seconds),
        "attempt": card.attempt,
        "node": card.node(),
        "result": card.result,
        "warnings": stored_warnings(&card.result, tongue),
        "documents": documents,
        "file_name": main.map(|file| &file.name),
        "file_size": main.map(FileCard::bytes),
        "error": error(card, tongue),
    })
}

/// Why a task failed.
pub(super) fn error(card: &Card, tongue: Tongue) -> Option<Fault> {
    card.error.clone().map(|fault| fault.said_in(tongue))
}

/// A file of a task.
fn document(card: &Card, file: &FileCard) -> Value {
    let ending = file.name.rsplit('.').next().unwrap_or_default();
    json!({
        "id": card.id,
        "type": Format::parse(ending).map_or(ending, |format| format.name()),
        "name": file.name,
        "size": file.bytes(),
        "media_type": file.media_type,
    })
}

/// Wall-clock milliseconds as RFC 3339 writes them.
pub(super) fn instant(unix_ms: u64) -> String {
    let instant = SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(unix_ms));
    humantime::format_rfc3339_millis(instant.unwrap_or(SystemTime::UNIX_EPOCH)).to_string()
}

/// Milliseconds as seconds.
pub(super) fn seconds(ms: u64) -> f64 {
    Duration::from_millis(ms).as_secs_f64()
}

/// The task that a caller names.
pub(super) fn id(text: Option<&str>) -> Result<TaskId, TaskError> {
    text.and_then(TaskId::parse).ok_or(TaskError::Missing)
}

/// A file, to be kept and never to be run in the page of a browser. Its name may be in any script, and is given in ASCII
/// too, for clients such as curl. Each warning is a header.
///
/// # Source
/// RFC 6266, section 4.3, with the encoding of RFC 8187, section 3.2, which quoted ASCII cannot break out of.
pub(super) fn attachment(
    name: &str,
    media_type: &str,
    bytes: Bytes,
    warnings: &[impl AsRef<str>],
) -> Result<Response, Problem> {
    let (plain, name) = (
        ascii_file_name(name),
        utf8_percent_encode(name, NON_ALPHANUMERIC),
    );
    let disposition = format!("attachment; filename=\"{plain}\"; filename*=UTF-8''{name}");
    let mut response = Response::builder();
    for warning in warnings {
        let warning = utf8_percent_encode(warning.as_ref(), ESCAPED);
        response = response.header(WARNING, warning.to_string());
    }
    let response = response
        .header(header::CONTENT_TYPE, media_type)
        .header(header::CONTENT_DISPOSITION, disposition)
        .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff")
        .body(Body::from(bytes));
    response.map_err(|_| Problem::internal("file_untold"))
}

/// The format of that name.
///
/// # Errors
/// 501 for pictures and slides, which no writer here makes; 400 for what is no format.
pub(super) fn format(name: &str) -> Result<Format, Problem> {
    if ["png", "jpg", "jpeg", "pptx"].contains(&name.to_ascii_lowercase().as_str()) {
        let detail = format!("documents cannot be exported as {name}");
        return Err(
            Problem::new(StatusCode::NOT_IMPLEMENTED, "format_not_written", detail)
                .hint("choose pdf, docx, html, markdown, rtf, txt, json or xml")
                .param("format"),
        );
    }
    Format::parse(name).map_err(|error| {
        Problem::bad_request(error.code(), error.to_string())
            .hint(error.hint())
            .param("format")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_keeps_its_name_and_no_header_can_be_broken_by_it() {
        let file = attachment(
            "Año\"\r\n1.pdf",
            "application/pdf",
            Bytes::new(),
            &["ñ 5%\n"],
        );
        let file = file.expect("valid headers");
        let expected =
            "attachment; filename=\"Ano___1.pdf\"; filename*=UTF-8''A%C3%B1o%22%0D%0A1%2Epdf";
        assert_eq!(file.headers()["content-disposition"], expected);
        assert_eq!(file.headers()[WARNING], "%C3%B1 5%25%0A");
    }

    #[test]
    fn pictures_are_not_built_and_nonsense_is_wrong() {
        assert_eq!(
            format("PPTX").map_err(|problem| problem.status().as_u16()),
            Err(501)
        );
        assert_eq!(
            format("exe").map_err(|problem| problem.status().as_u16()),
            Err(400)
        );
        assert_eq!(format("md").ok(), Some(Format::Markdown));
    }
}
