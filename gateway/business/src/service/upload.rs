//! Text files in place of a JSON body: one as the body itself, or several in a `multipart/form-data` form.

use axum::http::{HeaderMap, StatusCode, header};
use bytes::Bytes;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use ultrakv_config::text::{TextError, with_newlines};
use ultrakv_gateway_core::extract::require_json;
use ultrakv_gateway_core::problem::Problem;

use super::Endpoint;
use crate::charset;

const PARTS_MAX: usize = 1_000;
const OFFICE_HINT: &str = "convert it first: `pandoc FILE -t gfm` for a document, or `soffice --convert-to csv FILE` for a sheet";
/// How other files begin, in lower case, what they are, and how they are converted.
const OTHER_TYPES: [(&[u8], &str, &str); 6] = [
    (
        b"%pdf-",
        "a PDF",
        "convert it first: `pdftotext -layout FILE`",
    ),
    (b"pk\x03\x04", "an Office or ZIP file", OFFICE_HINT),
    (
        b"\xd0\xcf\x11\xe0",
        "an Office file",
        "convert it first: `soffice --convert-to txt FILE`, or to csv for a sheet",
    ),
    (b"{\\rtf", "RTF", OFFICE_HINT),
    (b"<!doctype html", "HTML", OFFICE_HINT),
    (b"<html", "HTML", OFFICE_HINT),
];

/// The field of a route's body that files stand for.
#[derive(Clone, Copy)]
pub(super) enum FileField {
    /// The text of one file.
    Content,
    /// Each file's name as `id`, and its text as `content`.
    Documents,
}

impl Endpoint {
    pub(super) fn file_field(&self) -> Option<FileField> {
        let fields = self
            .route
            .route
            .body
            .as_ref()
            .filter(|_| self.route.action.takes_files())?;
        let content = fields.get("content").map(|_| FileField::Content);
        content.or(fields.get("documents").map(|_| FileField::Documents))
    }
}

struct File {
    name: Option<String>,
    text: String,
}

/// The JSON body that a request's files stand for. `name` is what the request's path calls a file that is the body itself.
pub(super) async fn read(
    field: FileField,
    headers: &HeaderMap,
    name: Option<&str>,
    body: Bytes,
) -> Result<Value, Problem> {
    let media_type = headers
        .get(header::CONTENT_TYPE)
        .and_then(|it| it.to_str().ok())
        .unwrap_or_default();
    let files = if media_type.to_ascii_lowercase().starts_with("multipart/") {
        read_form(media_type, body).await?
    } else if body.is_empty() {
        return Ok(Value::Null);
    } else {
        // JSON that lacks its header must not be stored as a text.
        if body.trim_ascii_start().starts_with(b"{")
            && serde_json::from_slice::<IgnoredAny>(&body).is_ok()
        {
            require_json(headers)?;
        }
        let text = decode(name.unwrap_or("body"), media_type, &body)?;
        vec![File { name: None, text }]
    };
    json_of(field, &files)
}

fn json_of(field: FileField, files: &[File]) -> Result<Value, Problem> {
    match (field, files) {
        (FileField::Content, [file]) => Ok(json!({"content": file.text})),
        (FileField::Content, _) => Err(invalid("this route takes exactly one file")),
        (FileField::Documents, [File { name: None, .. }]) => Err(invalid("the document has no id")
            .hint(
                "PUT it to this path with /ID appended, or upload it in a form under its file name",
            )),
        (FileField::Documents, files) => {
            let documents = files
                .iter()
                .map(|file| json!({"id": file.name, "content": file.text}));
            Ok(json!({"documents": Vec::from_iter(documents)}))
        }
    }
}

fn invalid(detail: impl Into<String>) -> Problem {
    Problem::bad_request("field_invalid", detail)
        .hint("send files and no other fields, as `curl -F file=@prices.csv` does")
}

async fn read_form(media_type: &str, body: Bytes) -> Result<Vec<File>, Problem> {
    let malformed = |error: multer::Error| invalid(format!("the form is malformed: {error}"));
    let boundary = multer::parse_boundary(media_type).map_err(malformed)?;
    let mut form = multer::Multipart::new(futures::stream::iter([Ok::<_, !>(body)]), boundary);
    let mut files = Vec::new();
    while let Some(part) = form.next_field().await.map_err(malformed)? {
        if files.len() == PARTS_MAX {
            return Err(invalid(format!("the form has more than {PARTS_MAX} files")));
        }
        let name = part.file_name().map(str::to_owned);
        let name = name.ok_or_else(|| {
            invalid(format!(
                "`{:.80}` is not a file",
                part.name().unwrap_or_default()
            ))
        })?;
        let media_type = part
            .content_type()
            .map(ToString::to_string)
            .unwrap_or_default();
        let bytes = part.bytes().await.map_err(malformed)?;
        files.push(File {
            text: decode(&name, &media_type, &bytes)?,
            name: Some(name),
        });
    }
    Ok(files)
}

/// Reads a file's text, with `\n` at the ends of its lines.
fn decode(name: &str, media_type: &str, bytes: &[u8]) -> Result<String, Problem> {
    let unsupported = |kind: &str, hint: &'static str| {
        let detail = format!("`{name:.80}` is {kind}; only text, Markdown and CSV are read");
        Problem::new(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "file_type_unsupported",
            detail,
        )
        .hint(hint)
    };
    for (start, kind, hint) in OTHER_TYPES {
        if bytes
            .get(..start.len())
            .is_some_and(|it| it.eq_ignore_ascii_case(start))
        {
            return Err(unsupported(kind, hint));
        }
    }
    match charset::decode(bytes, media_type) {
        Ok(text) => Ok(with_newlines(&text)),
        Err(error @ TextError::Binary) => Err(unsupported(
            &error.to_string(),
            "save it as UTF-8 text, or convert it with pandoc, pdftotext or iconv",
        )),
        Err(error) => Err(Problem::bad_request("invalid_utf8", format!("`{name:.80}` cannot be read: {error}"))
            .hint("save it as UTF-8 (in Excel, as CSV UTF-8), or name its encoding, as in content-type: text/csv; charset=windows-1252")),
    }
}
