//! Export tasks: score a caller's document and convert it to a file, on a blocking thread.

use futures::FutureExt;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use serde_json::json;
use ultrakv_services::agents::OutputLanguage;
use ultrakv_services::export::{FileFormat, Format, Locale, Scores, Source, validate};

use super::render::{Rendering, off_thread};
use super::work::{Job, Stop, TaskOutput, Work};

/// The task kind of exports.
pub const EXPORT: &str = "export";

/// The minimum quality of a document. Below it the file is still produced, and the shortcomings are reported as warnings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Quality {
    /// Accepts a document with any quality score.
    Basic,
    /// Requires an overall quality score of 0.5.
    #[default]
    Standard,
    /// Requires an overall quality score of 0.65.
    Professional,
    /// Requires an overall quality score of 0.8.
    Premium,
    /// Requires an overall quality score of 0.9.
    Enterprise,
}

impl Quality {
    /// The lowest overall score that meets this quality level.
    #[must_use]
    pub(crate) const fn score_min(self) -> f64 {
        match self {
            Self::Basic => 0.0,
            Self::Standard => 0.5,
            Self::Professional => 0.65,
            Self::Premium => 0.8,
            Self::Enterprise => 0.9,
        }
    }
}

/// The request for an export.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Order<F = Format> {
    /// The document to export.
    pub source: Source,
    /// The output format.
    pub format: F,
    /// The minimum quality of the exported document.
    #[serde(default)]
    pub quality_level: Quality,
    /// Whether warnings are in Spanish.
    #[serde(default)]
    pub in_spanish: bool,
}

/// An export's task input: an [`Order`] and what that has no field for.
#[derive(Serialize, Deserialize)]
pub(crate) struct StoredOrder {
    #[serde(flatten)]
    pub(crate) order: Order<FileFormat>,
    #[serde(default)]
    pub(crate) locale: Locale,
}

/// Exports documents.
pub struct Exporter;

impl Work for Exporter {
    fn kind(&self) -> &'static str {
        EXPORT
    }

    fn is_kept(&self) -> bool {
        true
    }

    fn run(&self, job: Job) -> BoxFuture<'static, Result<TaskOutput, Stop>> {
        async move {
            let StoredOrder { mut order, locale } = job.order()?;
            let rendering = Rendering::new(job.card.created_ms / 1_000, locale.clone());
            let title = order.source.title.clone();
            let source = std::mem::take(&mut order.source);
            let format = order.format;
            let language = language(order.in_spanish);
            let (document, scores) = off_thread(move || {
                let document = format.read(source)?.with_locale(locale);
                let scores = validate(&document, language);
                Ok((document, scores))
            })
            .await?;
            job.progressed(0.3);
            let export = move || {
                Ok((
                    format.render(&document)?,
                    format.warnings(&document, language),
                ))
            };
            let (file, mut warnings) = off_thread(export).await?;
            warnings.extend(shortcomings(&order, &scores));
            let result = json!({
                "title": title,
                "format": format,
                "quality_score": scores.overall,
                "file_name": file.name,
                "file_size": file.bytes.len(),
                "warnings": warnings,
                "rendering": rendering,
            });
            Ok(TaskOutput {
                result,
                files: vec![file.into()],
            })
        }
        .boxed()
    }
}

const fn language(in_spanish: bool) -> OutputLanguage {
    if in_spanish {
        OutputLanguage::Spanish
    } else {
        OutputLanguage::English
    }
}

/// Returns warnings about a score below the requested quality; none if it is reached.
fn shortcomings(order: &Order<FileFormat>, scores: &Scores) -> Vec<String> {
    let wanted = order.quality_level.score_min();
    if scores.overall >= wanted {
        return Vec::new();
    }
    let message = if order.in_spanish {
        format!(
            "el documento puntúa {:.2} y el nivel pedido exige {wanted:.2}",
            scores.overall
        )
    } else {
        format!(
            "the document scores {:.2}, but the requested quality level needs {wanted:.2}",
            scores.overall
        )
    };
    std::iter::once(message)
        .chain(scores.suggestions.iter().cloned())
        .collect()
}
