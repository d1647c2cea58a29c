//! The `render` action: converts a document to a file synchronously. Work that may exceed the request timeout belongs in a task.

use axum::http::StatusCode;
use futures::FutureExt;
use futures::future::BoxFuture;
use serde::Deserialize;
use serde_json::Value;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_services::export::{
    Document, DocumentType, ExportError, File, Format, SectionSource, Source, render,
};

use super::{Action, ActionSignature, Call, Reply, ReplyKind, view};
use crate::service::language::tag;

/// The action.
pub(super) struct Render;

/// What `with` says.
#[derive(Debug, Deserialize)]
struct Parameters {
    title: String,
    sections: Vec<SectionSource>,
    format: String,
    document_type: Option<DocumentType>,
    language: Option<String>,
}

impl Action for Render {
    fn terms(&self) -> ActionSignature {
        ActionSignature {
            needs: &["title", "sections", "format"],
            takes: &["document_type", "language"],
            tells: &["nothing"],
        }
    }

    fn form(&self, _with: &Value) -> ReplyKind {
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
            } = call.parameters()?;
            let source = Source {
                title,
                sections,
                document_type,
                language: Some(language.unwrap_or_else(|| tag(call.tongue).to_owned())),
                ..Source::default()
            };
            let written = tokio::task::spawn_blocking(move || write(&source, &format)).await;
            let written = written.map_err(|_panicked| Problem::internal("render_failed"))?;
            let File {
                bytes,
                name,
                media_type,
            } = written.map_err(|error| refusal(&error))?;
            view::attachment(&name, media_type, bytes.into()).map(Reply::Whole)
        }
        .boxed()
    }
}

fn write(source: &Source, format: &str) -> Result<File, ExportError> {
    render(&Document::read(source)?, Format::parse(format)?)
}

fn refusal(error: &ExportError) -> Problem {
    let status = match error {
        ExportError::Writer { .. } => StatusCode::INTERNAL_SERVER_ERROR,
        _ => StatusCode::BAD_REQUEST,
    };
    Problem::new(status, error.code(), error.to_string()).hint(error.hint())
}
