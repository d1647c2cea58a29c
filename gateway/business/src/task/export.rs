//! Export tasks: score a caller's document and convert it to one of eight formats, on a blocking thread.

use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use serde::{Deserialize, Serialize};
use serde_json::json;
use ultrakv_services::agents::Tongue;
use ultrakv_services::export::{Document, Format, Scores, Source, render, validate, warnings};

use super::document::off_thread;
use super::work::{Done, Job, Made, Stop, Work};

/// The kind of these tasks.
pub const EXPORT: &str = "export";

/// How good a document shall be at least; below it the file is made all the same, and what is missing is told as warnings.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Quality {
    /// Anything.
    Basic,
    /// An overall score of 0.5.
    #[default]
    Standard,
    /// 0.65.
    Professional,
    /// 0.8.
    Premium,
    /// 0.9.
    Enterprise,
}

impl Quality {
    /// The least overall score.
    #[must_use]
    pub const fn score_min(self) -> f64 {
        match self {
            Self::Basic => 0.0,
            Self::Standard => 0.5,
            Self::Professional => 0.65,
            Self::Premium => 0.8,
            Self::Enterprise => 0.9,
        }
    }
}

/// What shall be exported.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Order {
    /// The document.
    pub source: Source,
    /// What it is written as.
    pub format: Format,
    /// How good it shall be.
    #[serde(default)]
    pub quality_level: Quality,
    /// Whether warnings are told in Spanish.
    #[serde(default)]
    pub in_spanish: bool,
}

/// Exports documents.
pub struct Exporter;

impl Work for Exporter {
    fn kind(&self) -> &'static str {
        EXPORT
    }

    fn run(&self, job: Job) -> BoxFuture<'static, Result<Done, Stop>> {
        async move {
            let order: Arc<Order> = Arc::new(job.order()?);
            let read = Arc::clone(&order);
            let (document, scores) = off_thread(move || {
                let document = Document::read(&read.source)?;
                let scores = validate(&document, tongue(read.in_spanish));
                Ok((document, scores))
            })
            .await?;
            job.progressed(0.3);
            let format = order.format;
            let tongue = tongue(order.in_spanish);
            let export = move || {
                Ok((
                    render(&document, format)?,
                    warnings(&document, format, tongue),
                ))
            };
            let (file, mut warnings) = off_thread(export).await?;
            warnings.extend(shortcomings(&order, &scores));
            let result = json!({
                "title": order.source.title,
                "format": format,
                "quality_score": scores.overall,
                "file_name": file.name,
                "file_size": file.bytes.len(),
                "warnings": warnings,
            });
            let file = Made {
                name: file.name,
                media_type: file.media_type.to_owned(),
                bytes: file.bytes.into(),
            };
            Ok(Done {
                result,
                files: vec![file],
            })
        }
        .boxed()
    }
}

const fn tongue(in_spanish: bool) -> Tongue {
    if in_spanish {
        Tongue::Spanish
    } else {
        Tongue::English
    }
}

/// What is missing for the quality asked for; nothing where it is reached.
fn shortcomings(order: &Order, scores: &Scores) -> Vec<String> {
    let wanted = order.quality_level.score_min();
    if scores.overall >= wanted {
        return Vec::new();
    }
    let told = if order.in_spanish {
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
    std::iter::once(told)
        .chain(scores.suggestions.iter().cloned())
        .collect()
}
