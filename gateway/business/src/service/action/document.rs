//! The `document` action: generates a document with the model, as a task or, with `wait`, synchronously.
//!
//! Every prompt starts with the service's reference documents and `system` text. The `about` value is shown with the task in listings.

use futures::FutureExt;
use futures::future::BoxFuture;
use serde::Deserialize;
use serde_json::{Map, Value, json};
use ultrakv_gateway_core::problem::Problem;

use super::{Action, ActionSignature, Call, Reply, view};
use crate::task::document::{DOCUMENT, FullOrder, document_type};
use crate::task::{NewTask, TaskOutput};

/// The `document` action: generates a document with the model, as a background task or synchronously.
pub(super) struct Document;

/// The parameters of the `document` action, from the `with` section of its route.
#[derive(Debug, Deserialize)]
struct Parameters {
    prompt: String,
    title: String,
    /// Whether the title that the text gives itself replaces `title`.
    #[serde(default)]
    prefer_heading: bool,
    /// A name that is not a known type has no effect.
    document_type: Option<String>,
    format: Option<String>,
    language: Option<String>,
    /// The language if the caller gave it, and it is no guess.
    locale: Option<String>,
    max_length: Option<u32>,
    temperature: Option<f64>,
    priority: Option<u8>,
    area: Option<String>,
    #[serde(default)]
    about: Map<String, Value>,
    #[serde(default)]
    wait: bool,
    #[serde(default)]
    words: view::StatusNames,
}

impl Action for Document {
    fn signature(&self) -> ActionSignature {
        ActionSignature {
            required: &["prompt", "title"],
            optional: &[
                "prefer_heading",
                "document_type",
                "format",
                "language",
                "locale",
                "max_length",
                "temperature",
                "priority",
                "area",
                "about",
                "wait",
                "words",
            ],
            result_fields: &[],
        }
    }

    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>> {
        make(call).boxed()
    }
}

async fn make(call: Call) -> Result<Reply, Problem> {
    let parameters: Parameters = call.parameters()?;
    let format = parameters.format.as_deref().unwrap_or("markdown");
    let kind = if format == "pptx" {
        Some("presentation")
    } else {
        parameters.document_type.as_deref()
    };
    let mut order = FullOrder {
        system: call.service.system.clone(),
        prompt: parameters.prompt,
        title: parameters.title.clone(),
        prefers_heading: parameters.prefer_heading,
        format: Some(view::format(format)?),
        document_type: kind.and_then(document_type),
        cache: call.cache,
        language: parameters.language,
        locale: call.locale(parameters.locale),
        max_length: parameters.max_length,
        temperature: parameters.temperature,
        priority: parameters.priority,
        payer: call.caller.payer(),
    };
    let mut about = parameters.about;
    about.insert("title".to_owned(), json!(parameters.title));
    let mut new = NewTask {
        kind: DOCUMENT,
        input: bytes::Bytes::new(),
        about: Value::Object(about),
        area: parameters.area.unwrap_or_default(),
        priority: parameters.priority.unwrap_or(3),
        is_once: false,
    };
    let tasks = &call.state.tasks;
    let service = &call.caller.service;
    if parameters.wait {
        tasks.admit(service, 0, call.deadline).await?;
        let began_ms = tasks.now_ms();
        let writer = call.state.writer();
        order.system = call.references().before(order.system).await?;
        let written = writer.write_full(service, order, call.deadline, |_| {});
        let written = written.await?;
        let done = TaskOutput {
            result: written.facts,
            files: written.files,
        };
        let record = tasks
            .record(service, new, (done, began_ms), call.deadline)
            .await;
        let mut result = view::task(&record?, &parameters.words, &call);
        if let Some(result) = result.as_object_mut() {
            result.insert("content".to_owned(), json!(written.text));
        }
        return Ok(Reply::Data(result));
    }
    let input = serde_json::to_vec(&order).map_err(|_| Problem::internal("order_unwritable"))?;
    new.input = input.into();
    let record = tasks.create(service, new, call.deadline).await?;
    let mut result = view::task(&record, &parameters.words, &call);
    // The estimate is the mean duration of earlier tasks. It is optional, and null if the totals cannot be read.
    let totals = tasks.totals(service, call.deadline).await.ok();
    let mean = totals.and_then(|(_, totals)| totals.busy_ms.checked_div(totals.completed));
    if let Some(result) = result.as_object_mut() {
        result.insert("estimated_time".to_owned(), json!(mean.map(view::seconds)));
    }
    Ok(Reply::Data(result))
}
