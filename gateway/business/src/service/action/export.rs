//! The actions `export` (converts a document to a file, as a task) and `validate` (scores a document's quality synchronously).

use std::collections::BTreeMap;

use futures::FutureExt;
use futures::future::BoxFuture;
use serde::Deserialize;
use serde_json::{Value, json};
use ultrakv_gateway_core::problem::Problem;
use ultrakv_services::agents::OutputLanguage;
use ultrakv_services::export::{Document, DocumentType, Source, validate};

use super::{Action, ActionSignature, Call, Reply, view};
use crate::service::language::tag;
use crate::task::export::{EXPORT, Order, Quality, StoredOrder};
use crate::task::render::off_thread;
use crate::task::{Fault, NewTask};

/// The `export` action: converts a document to a file, as a background task.
pub(super) struct Export;

/// The `validate` action: scores a document's quality synchronously.
pub(super) struct Validate;

/// The parameters of the `export` action, from the `with` section of its route.
#[derive(Debug, Deserialize)]
struct Parameters {
    document: Source,
    format: String,
    quality_level: Option<Quality>,
    area: Option<String>,
    #[serde(default)]
    about: Value,
    #[serde(default)]
    words: view::StatusNames,
    template: Option<String>,
    #[serde(default)]
    templates: BTreeMap<String, Headings>,
}

/// The headings of a template, in their order, for each type of document that it has some for.
type Headings = BTreeMap<DocumentType, Vec<String>>;

/// The parameters of the `validate` action, from the `with` section of its route.
#[derive(Debug, Deserialize)]
struct ValidateParameters {
    document: Source,
    /// The format whose losses are listed; PDF by default.
    format: Option<String>,
}

impl Action for Export {
    fn signature(&self) -> ActionSignature {
        ActionSignature {
            required: &["document", "format"],
            optional: &[
                "quality_level",
                "area",
                "about",
                "words",
                "template",
                "templates",
            ],
            result_fields: &[],
        }
    }

    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>> {
        async move {
            let mut parameters: Parameters = call.parameters()?;
            let template = parameters.fill_headings().then_some(parameters.template);
            let format = view::format(&parameters.format)?;
            // An invalid document is refused now, not later by its task.
            let mut source = parameters.document;
            source.created_s = Some(call.state.clock.unix().seconds());
            let locale = call.locale(source.language.clone());
            let fallback = tag(call.language);
            let source = off_thread(move || {
                source.language = Some(source.language_or(fallback).to_owned());
                Document::read(&source).map(|_| source)
            })
            .await?;
            let about = json!({
                "title": source.title, "format": format, "document_type": source.document_type,
                "quality_level": parameters.quality_level, "metadata": parameters.about,
            });
            let order = Order {
                source,
                format,
                quality_level: parameters.quality_level.unwrap_or_default(),
                in_spanish: call.language == OutputLanguage::Spanish,
            };
            let input = serde_json::to_vec(&StoredOrder { order, locale })
                .map_err(|_| Problem::internal("order_unwritable"))?;
            let new = NewTask {
                kind: EXPORT,
                input: input.into(),
                about,
                area: parameters.area.unwrap_or_default(),
                priority: 3,
                is_once: false,
            };
            let created = call
                .state
                .tasks
                .create(&call.caller.service, new, call.deadline);
            let mut result = view::task(&created.await?, &parameters.words, &call);
            if let Some(result) = result.as_object_mut() {
                result.insert("template".to_owned(), json!(template.flatten()));
            }
            Ok(Reply::Data(result))
        }
        .boxed()
    }
}

impl Parameters {
    /// Gives each section without a heading the template's heading at the same position. Returns whether the template has headings
    /// for this document type.
    fn fill_headings(&mut self) -> bool {
        let template = self.template.as_ref();
        let template = template.and_then(|name| self.templates.get(name));
        let kind = self.document.document_type.as_ref();
        let Some(headings) = template.zip(kind).and_then(|(all, kind)| all.get(kind)) else {
            return false;
        };
        for (section, heading) in self.document.sections.iter_mut().zip(headings) {
            if section.heading.is_empty() {
                section.heading.clone_from(heading);
            }
        }
        true
    }
}

impl Action for Validate {
    fn signature(&self) -> ActionSignature {
        ActionSignature {
            required: &["document"],
            optional: &["format"],
            result_fields: &[
                "overall",
                "formatting",
                "content",
                "accessibility",
                "professional",
                "issues",
                "suggestions",
                "warnings",
            ],
        }
    }

    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>> {
        async move {
            let ValidateParameters {
                mut document,
                format,
            } = call.parameters()?;
            let format = view::format(format.as_deref().unwrap_or("pdf"))?;
            let language = call.language;
            let locale = call.locale(document.language.clone());
            document.language = Some(document.language_or(tag(language)).to_owned());
            let (scores, warnings) = off_thread(move || {
                let document = format.read(document)?.with_locale(locale);
                let refusal = format.check(&document).err();
                let refusal = refusal.map(|it| Fault::from(it).localized(language).sentence());
                let mut warnings = Vec::from_iter(refusal);
                warnings.extend(format.warnings(&document, language));
                Ok((validate(&document, language), warnings))
            })
            .await?;
            let scores = serde_json::to_value(scores);
            let mut scores = scores.map_err(|_| Problem::internal("scores_unwritable"))?;
            if let Some(scores) = scores.as_object_mut() {
                scores.insert("warnings".to_owned(), warnings.into());
            }
            Ok(Reply::Data(scores))
        }
        .boxed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn template_fills_only_missing_headings() {
        let check = |kind: &str, template: &str, expected: Option<[&str; 3]>| {
            let sections = json!([{"content": "a"}, {"heading": "Mine"}, {"content": "c"}]);
            let with = json!({
                "document": {"title": "x", "sections": sections, "document_type": kind}, "format": "txt",
                "template": template, "templates": {"outline": {"memo": ["One", "Two"]}},
            });
            let mut parameters: Parameters = serde_json::from_value(with).expect("parameters");
            assert_eq!(parameters.fill_headings(), expected.is_some(), "{template}");
            let sections = parameters.document.sections.iter();
            let headings: Vec<&str> = sections.map(|section| section.heading.as_str()).collect();
            assert_eq!(headings, expected.unwrap_or(["", "Mine", ""]), "{template}");
        };
        check("memo", "outline", Some(["One", "Mine", ""]));
        check("letter", "outline", None);
        check("memo", "modern", None);
    }
}
