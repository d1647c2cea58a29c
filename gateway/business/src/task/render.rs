//! Makes the files of documents and exports. A task stores only their source, and each download renders it again.
//!
//! # Format, version 1
//! The task's result has a [`Rendering`] under `rendering`, and its last file is [`Payload::Rendered`]. The source is a document's first
//! file, or an export's input.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use ultrakv_actors::clock::Deadline;
use ultrakv_services::analysis::OutputLanguage;
use ultrakv_services::export::{
    ExportError, FileFormat, Format, Locale, SectionSource, Source, file_name,
};

use super::document::{DOCUMENT, document_type};
use super::export::{EXPORT, Order};
use super::task_record::Payload;
use super::{Fault, OutputFile, TaskError, TaskOutput, TaskRecord, Tasks};

/// The characters of a document that its task record keeps as an excerpt.
const EXCERPT_CHARACTERS: usize = 200;

/// The field of a document's result that says why it has no file in the ordered format.
const FILE_ERROR: &str = "file_error";

/// What it takes to get the same file from a source again.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Rendering {
    version: u32,
    created_s: u64,
    pub(crate) locale: Locale,
}

impl Rendering {
    pub(crate) const fn new(created_s: u64, locale: Locale) -> Self {
        Self {
            version: 1,
            created_s,
            locale,
        }
    }

    /// A task of an earlier release has no locale.
    pub(crate) fn of(task: &TaskRecord) -> Self {
        let stored = task
            .result
            .get("rendering")
            .and_then(|it| Self::deserialize(it).ok());
        stored.unwrap_or_else(|| {
            Self::new(
                task.ended_ms.unwrap_or(task.created_ms) / 1_000,
                Locale::default(),
            )
        })
    }

    /// The source of a written document's files, from its metadata and its text.
    pub(crate) fn source(&self, metadata: &Value, content: String) -> Source {
        let text = |name: &str| metadata.get(name)?.as_str().map(str::to_owned);
        let heading = String::new();
        Source {
            title: text("title").unwrap_or_default(),
            sections: vec![SectionSource { heading, content }],
            document_type: text("document_type").and_then(|name| document_type(&name)),
            language: text("language"),
            created_s: Some(self.created_s),
            ..Source::default()
        }
    }

    /// Returns a written document's source as a file, with the warnings of its export.
    pub(crate) async fn file(
        &self,
        source: Source,
        format: FileFormat,
        language: OutputLanguage,
    ) -> Result<(OutputFile, Vec<String>), Fault> {
        let locale = self.locale.clone();
        off_thread(move || {
            let document = format.read(source)?.generated().with_locale(locale);
            Ok((
                format.render(&document)?.into(),
                format.warnings(&document, language),
            ))
        })
        .await
    }

    /// The output of a document's task: its text, a file in the format that `metadata` names, and the metadata with what describes them.
    /// A text that the format would change is kept without the file, so that it can be corrected or downloaded in another format.
    pub(crate) async fn document(
        &self,
        mut metadata: Value,
        text: &str,
        mut warnings: Vec<String>,
    ) -> Result<TaskOutput, Fault> {
        let source = self.source(&metadata, text.to_owned());
        let mut files = vec![OutputFile {
            name: file_name(&source.title, Format::Markdown),
            media_type: Format::Markdown.media_type().to_owned(),
            bytes: Bytes::copy_from_slice(text.as_bytes()),
        }];
        let mut refusal = None;
        if let Some(format) = format_of(&metadata).filter(|it| *it != Format::Markdown.into()) {
            match self.file(source, format, OutputLanguage::English).await {
                Ok((file, losses)) => {
                    files.push(file);
                    warnings.extend(losses);
                }
                Err(fault)
                    if matches!(&*fault.code, "figures_changed" | "pdf_characters_missing") =>
                {
                    warnings.push(fault.sentence());
                    refusal = Some(fault);
                }
                Err(fault) => return Err(fault),
            }
        }
        if let (Some(fields), Some(file)) = (metadata.as_object_mut(), files.last()) {
            let added = [
                ("word_count", json!(text.split_whitespace().count())),
                (
                    "excerpt",
                    json!(text.chars().take(EXCERPT_CHARACTERS).collect::<String>()),
                ),
                ("file_name", json!(file.name)),
                ("size_bytes", json!(file.bytes.len())),
                ("warnings", json!(warnings)),
                ("rendering", json!(self)),
            ];
            fields.extend(added.map(|(name, value)| (name.to_owned(), value)));
            fields.remove(FILE_ERROR);
            fields.extend(refusal.map(|fault| (FILE_ERROR.to_owned(), json!(fault))));
        }
        Ok(TaskOutput {
            result: metadata,
            files,
        })
    }
}

/// Why a document has no file in the format of its order.
pub(crate) fn file_error(result: &Value) -> Option<Fault> {
    Fault::deserialize(result.get(FILE_ERROR)?).ok()
}

pub(crate) fn format_of(result: &Value) -> Option<FileFormat> {
    FileFormat::parse(result.get("format")?.as_str()?).ok()
}

impl TaskRecord {
    /// Whether a file is rendered from the task's input.
    pub(super) fn needs_input(&self) -> bool {
        self.files
            .first()
            .is_some_and(|file| matches!(file.payload, Payload::Rendered { .. }))
    }
}

impl Tasks {
    /// Whether a file of a task's output need not be stored.
    pub(super) fn is_renderable(task: &TaskRecord, output: &TaskOutput, index: usize) -> bool {
        matches!((task.kind.as_str(), index), (DOCUMENT, 1) | (EXPORT, 0))
            && output.result.get("rendering").is_some()
    }

    pub(super) async fn render(
        &self,
        service: &str,
        task: &TaskRecord,
        deadline: Deadline,
    ) -> Result<Bytes, TaskError> {
        let text = task.files.first().filter(|_| !task.needs_input());
        let payload = text.map_or(&task.input, |file| &file.payload);
        let stored = self.records().unpack(service, payload, deadline).await?;
        render_stored(task, &stored).await
    }
}

async fn render_stored(task: &TaskRecord, stored: &[u8]) -> Result<Bytes, TaskError> {
    let rendering = Rendering::of(task);
    let source = if task.needs_input() {
        let order = serde_json::from_slice::<Order<FileFormat>>(stored);
        order.map_err(|_| TaskError::Unreadable)?.source
    } else {
        rendering.source(&task.result, String::from_utf8_lossy(stored).into_owned())
    };
    let format = format_of(&task.result).ok_or(TaskError::Unreadable)?;
    let is_export = task.needs_input();
    let file = off_thread(move || {
        let document = format.read(source)?.with_locale(rendering.locale);
        // The file was checked when it was made, and what a task has stored must open.
        format.write(&if is_export {
            document
        } else {
            document.generated()
        })
    });
    file.await.map(|file| file.bytes.into()).map_err(|fault| {
        tracing::error!(code = "render_failed", task = %task.id, cause = %fault.code, "a stored document cannot be rendered");
        TaskError::Unreadable
    })
}

impl From<ultrakv_services::export::File> for OutputFile {
    fn from(file: ultrakv_services::export::File) -> Self {
        Self {
            name: file.name,
            media_type: file.media_type.to_owned(),
            bytes: file.bytes.into(),
        }
    }
}

impl From<ExportError> for Fault {
    fn from(error: ExportError) -> Self {
        Self::new(error.code(), error.to_string())
    }
}

/// Runs document parsing or rendering on a blocking thread, and converts its error or panic into a [`Fault`].
pub(crate) async fn off_thread<T: Send + 'static>(
    compute: impl FnOnce() -> Result<T, ExportError> + Send + 'static,
) -> Result<T, Fault> {
    match tokio::task::spawn_blocking(compute).await {
        Ok(outcome) => Ok(outcome?),
        Err(panicked) => {
            tracing::error!(code = "panic", %panicked, "document rendering panicked");
            let hint = "try another format, and report this with the document";
            Err(Fault::new("export_failed", "the document could not be rendered").hint(hint))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_task_of_version_1_is_rendered() {
        let task: TaskRecord =
            serde_json::from_str(include_str!("golden/rendered-v1.json")).unwrap();
        let Payload::Text(text) = &task.files[0].payload else {
            panic!("{task:?}")
        };
        let file = render_stored(&task, text.as_bytes()).await.unwrap();
        let file = String::from_utf8_lossy(&file);
        assert!(
            file.contains("2027-01-01") && file.contains("Son $1,200."),
            "{file}"
        );
        assert_eq!(Rendering::of(&task).locale.given.as_deref(), Some("es-MX"));
        assert_eq!(task.expires_ms(), None);
    }
}
