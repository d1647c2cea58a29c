//! The JSON views of tasks, files and timestamps that all services share. Each profile selects the fields for its responses.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use axum::body::Body;
use axum::http::{StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};
use ultrakv_gateway_core::problem::Problem;
use ultrakv_services::analysis::OutputLanguage;
use ultrakv_services::export::{FileFormat, ascii_file_name};

use super::Call;
use crate::service::WARNING;
use crate::task::export::EXPORT;
use crate::task::{Fault, FileRecord, TaskError, TaskId, TaskRecord};
use crate::warning::{MODEL_DOWN, header_value, in_language, stored_warnings};

/// A service's own names for task states, such as `running: processing`.
pub(super) type StatusNames = BTreeMap<String, String>;

/// Returns the JSON view of a task.
pub(super) fn task(record: &TaskRecord, status_names: &StatusNames, call: &Call) -> Value {
    let language = call.language;
    let mut warnings = stored_warnings(&record.result, language);
    warnings.extend(waiting_reason(record, call));
    let status = record.status.name();
    let documents: Vec<Value> = record
        .files
        .iter()
        .map(|file| document(record, file))
        .collect();
    let main = record.files.last();
    json!({
        "task_id": record.id,
        "kind": record.kind,
        "status": status_names.get(status).map_or(status, String::as_str),
        "progress": record.progress,
        "priority": record.priority,
        "business_area": Some(&record.area).filter(|area| !area.is_empty()),
        "about": record.about,
        "title": record.result.get("title").or(record.about.get("title")),
        "created_at": instant(record.created_ms),
        "started_at": record.began_ms.map(instant),
        "completed_at": record.ended_ms.map(instant),
        "edited_at": record.edited_ms.map(instant),
        "expires_at": record.expires_ms().map(instant),
        "processing_time": record.busy_ms().map(seconds),
        "attempt": record.attempt,
        "node": record.node(),
        "result": record.result,
        "warnings": warnings,
        "documents": documents,
        "file_name": main.map(|file| &file.name),
        "file_size": main.map(FileRecord::bytes),
        "error": error(record, language),
    })
}

/// Why an unfinished task makes no progress, as far as this node knows.
pub(super) fn waiting_reason(record: &TaskRecord, call: &Call) -> Option<&'static str> {
    let needs_model = !record.status.has_ended() && record.kind != EXPORT;
    (needs_model && call.state.is_model_down()).then(|| in_language(MODEL_DOWN, call.language))
}

/// Returns why a task failed, in the caller's language.
pub(super) fn error(record: &TaskRecord, language: OutputLanguage) -> Option<Fault> {
    record.error.clone().map(|fault| fault.localized(language))
}

/// Returns the JSON view of a task's file.
fn document(record: &TaskRecord, file: &FileRecord) -> Value {
    let ending = file.name.rsplit('.').next().unwrap_or_default();
    json!({
        "id": record.id,
        "type": FileFormat::parse(ending).map_or(ending, |format| format.name()),
        "name": file.name,
        "size": file.bytes(),
        "media_type": file.media_type,
    })
}

/// Formats Unix milliseconds as RFC 3339.
pub(crate) fn instant(unix_ms: u64) -> String {
    let instant = SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(unix_ms));
    humantime::format_rfc3339_millis(instant.unwrap_or(SystemTime::UNIX_EPOCH)).to_string()
}

/// Milliseconds as seconds.
pub(super) fn seconds(ms: u64) -> f64 {
    Duration::from_millis(ms).as_secs_f64()
}

/// Parses a task id from a request; an absent or malformed id gives [`TaskError::Missing`].
pub(super) fn id(text: Option<&str>) -> Result<TaskId, TaskError> {
    text.and_then(TaskId::parse).ok_or(TaskError::Missing)
}

/// Returns a file as a download, which browsers never execute or display inline. Its name may be in any script, and is given in ASCII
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
    let plain = ascii_file_name(name);
    let name = utf8_percent_encode(name, NON_ALPHANUMERIC);
    let disposition = format!("attachment; filename=\"{plain}\"; filename*=UTF-8''{name}");
    let mut response = Response::builder();
    for warning in warnings {
        response = response.header(WARNING, header_value(warning.as_ref()));
    }
    let response = response
        .header(header::CONTENT_TYPE, media_type)
        .header(header::CONTENT_DISPOSITION, disposition)
        .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff")
        .body(Body::from(bytes));
    response.map_err(|_| Problem::internal("file_untold"))
}

/// Parses the name of an export format.
///
/// # Errors
/// 501 for image formats, which are not implemented; 400 for an unknown name.
pub(super) fn format(name: &str) -> Result<FileFormat, Problem> {
    if ["png", "jpg", "jpeg"].contains(&name.to_ascii_lowercase().as_str()) {
        let detail = format!("documents cannot be exported as {name}");
        return Err(
            Problem::new(StatusCode::NOT_IMPLEMENTED, "format_not_written", detail).param("format"),
        );
    }
    FileFormat::parse(name)
        .map_err(|error| Problem::bad_request(error.code(), error.to_string()).param("format"))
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
    fn image_formats_are_unimplemented_and_unknown_formats_are_invalid() {
        assert_eq!(
            format("PNG").map_err(|problem| problem.status().as_u16()),
            Err(501)
        );
        assert_eq!(
            format("exe").map_err(|problem| problem.status().as_u16()),
            Err(400)
        );
        assert_eq!(format("md").map(FileFormat::name).ok(), Some("markdown"));
    }
}
