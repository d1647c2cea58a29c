//! The `render` action: converts a document to a file synchronously. Work that may exceed the request timeout belongs in a task.

use axum::http::StatusCode;
use futures::FutureExt;
use futures::future::BoxFuture;
use serde::Deserialize;
use serde_json::Value;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_services::analysis::OutputLanguage;
use ultrakv_services::export::{
    DocumentType, ExportError, File, FileFormat, Locale, SectionSource, Source,
};

use super::{Action, ActionSignature, Call, Reply, ReplyKind, view};
use crate::service::language::tag;

/// The `render` action: converts a document to a file synchronously.
pub(super) struct Render;

/// The parameters of the `render` action, from the `with` section of its route.
#[derive(Debug, Deserialize)]
struct Parameters {
    title: String,
    sections: Vec<SectionSource>,
    format: String,
    document_type: Option<DocumentType>,
    language: Option<String>,
    /// The language if the caller gave it, and it is no guess.
    locale: Option<String>,
    /// Warnings about the content, sent before those of the export.
    #[serde(default)]
    warnings: Vec<String>,
}

impl Action for Render {
    fn signature(&self) -> ActionSignature {
        ActionSignature {
            required: &["title", "sections", "format"],
            optional: &["document_type", "language", "locale", "warnings"],
            result_fields: &["nothing"],
        }
    }

    fn reply_kind(&self, _with: &Value) -> ReplyKind {
        ReplyKind::File
    }

    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>> {
        async move {
            let Parameters {
                title,
                sections,
                format,
                document_type,
                language,
                locale,
                mut warnings,
            } = call.parameters()?;
            let source = Source {
                title,
                sections,
                document_type,
                language,
                ..Source::default()
            };
            let locale = call.locale(locale);
            let caller_language = call.language;
            let written = tokio::task::spawn_blocking(move || {
                write(source, locale, &format, caller_language)
            })
            .await;
            let written = written.map_err(|_panicked| Problem::internal("render_failed"))?;
            let (file, losses) = written.map_err(|error| refusal(&error))?;
            warnings.extend(losses);
            view::attachment(&file.name, file.media_type, file.bytes.into(), &warnings)
                .map(Reply::Whole)
        }
        .boxed()
    }
}

/// Renders a document in `format`. Returns the file and the export's warnings.
fn write(
    mut source: Source,
    locale: Locale,
    format: &str,
    language: OutputLanguage,
) -> Result<(File, Vec<String>), ExportError> {
    source.language = Some(source.language_or(tag(language)).to_owned());
    let format = FileFormat::parse(format)?;
    let document = format.read(source)?.with_locale(locale);
    Ok((
        format.render(&document)?,
        format.warnings(&document, language),
    ))
}

fn refusal(error: &ExportError) -> Problem {
    let status = match error {
        ExportError::Writer { .. } => StatusCode::INTERNAL_SERVER_ERROR,
        _ => StatusCode::BAD_REQUEST,
    };
    Problem::new(status, error.code(), error.to_string())
}
