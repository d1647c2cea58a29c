//! The `task` action: reads, lists, edits, cancels and deletes a service's tasks, serves their files and totals, and controls whether
//! new tasks start.

use axum::response::Response;
use futures::FutureExt;
use futures::future::BoxFuture;
use serde::Deserialize;
use serde_json::{Value, json};
use ultrakv_base::to_u64;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_services::draft;
use ultrakv_services::export::FileFormat;

use super::{Action, ActionSignature, Call, Reply, ReplyKind, view};
use crate::task::document::DOCUMENT;
use crate::task::export::EXPORT;
use crate::task::render::{Rendering, file_error, format_of};
use crate::task::{TaskError, TaskFilter, TaskRecord};
use crate::warning::{stored_warnings, text_warnings};
use crate::workflow::WORKFLOW;

/// The default page size.
const LIMIT_DEFAULT: usize = 20;

/// The `task` action: reads, lists and controls a service's background tasks.
pub(super) struct Task;

/// The operation on tasks that a route performs.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Operation {
    /// Returns a task.
    Read,
    /// Returns a page of tasks, or those whose text contains certain words.
    List,
    /// Replaces a written document's text.
    Edit,
    /// Cancels a task that is open, deletes one that has ended.
    End,
    /// Cancels a task that is open.
    Cancel,
    /// Returns the file that a task produced.
    Download,
    /// Returns the totals over all tasks.
    Totals,
    /// Lets the service's queued tasks begin.
    Start,
    /// Lets no further task of the service begin; running tasks go on.
    Stop,
}

/// The parameters of the `task` action, from the `with` section of its route.
#[derive(Debug, Deserialize)]
struct Parameters {
    r#do: Operation,
    id: Option<String>,
    kind: Option<String>,
    area: Option<String>,
    page: Option<usize>,
    limit: Option<usize>,
    search: Option<String>,
    /// The format in which a written document is downloaded, if not the one that was ordered.
    format: Option<FileFormat>,
    /// The tag by which its numbers and dates are read, if not that of the order.
    locale: Option<String>,
    /// The new text of a document.
    text: Option<String>,
    #[serde(default)]
    completed: bool,
    #[serde(default)]
    content: bool,
    #[serde(default)]
    words: view::StatusNames,
}

impl Action for Task {
    fn signature(&self) -> ActionSignature {
        ActionSignature {
            required: &["do"],
            optional: &[
                "id",
                "kind",
                "area",
                "page",
                "limit",
                "search",
                "format",
                "locale",
                "text",
                "completed",
                "content",
                "words",
            ],
            result_fields: &[],
        }
    }

    fn reply_kind(&self, with: &Value) -> ReplyKind {
        if with["do"] == "download" {
            ReplyKind::File
        } else {
            ReplyKind::Data
        }
    }

    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>> {
        async move {
            let parameters: Parameters = call.parameters()?;
            perform(&call, &parameters).await
        }
        .boxed()
    }
}

async fn perform(call: &Call, parameters: &Parameters) -> Result<Reply, Problem> {
    let tasks = &call.state.tasks;
    let service = &call.caller.service;
    let deadline = call.deadline;
    let id = || view::id(parameters.id.as_deref());
    let status_names = &parameters.words;
    let result = match parameters.r#do {
        Operation::Read => {
            let record = tasks.read_record(service, id()?, deadline).await?;
            if parameters.content {
                view_with_content(call, record, status_names).await?
            } else {
                view::task(&record, status_names, call)
            }
        }
        Operation::List => list(call, parameters).await?,
        Operation::End | Operation::Cancel => {
            let id = id()?;
            let cancelled = match tasks.cancel(service, id, deadline).await {
                Err(TaskError::Over) => None,
                cancelled => Some(cancelled?),
            };
            let was_open = cancelled.is_some();
            let record = match cancelled {
                Some(record) => record,
                None if matches!(parameters.r#do, Operation::Cancel) => {
                    return Err(TaskError::Over.into());
                }
                None => tasks.delete(service, id, deadline).await?,
            };
            let mut result = view::task(&record, status_names, call);
            if let Some(result) = result.as_object_mut() {
                result.insert("was_open".to_owned(), json!(was_open));
            }
            result
        }
        Operation::Download => {
            let record = tasks.read_record(service, id()?, deadline).await?;
            return download(call, record, parameters).await.map(Reply::Whole);
        }
        Operation::Edit => {
            let record = tasks.read_record(service, id()?, deadline).await?;
            let text = parameters
                .text
                .as_deref()
                .ok_or_else(|| Problem::internal("profile_broken"))?;
            view::task(&edit(call, record, text).await?, status_names, call)
        }
        Operation::Totals => totals(call).await?,
        Operation::Start | Operation::Stop => {
            let is_halted = matches!(parameters.r#do, Operation::Stop);
            tasks.set_halted(service, is_halted, deadline).await?;
            json!({ "is_running": !is_halted })
        }
    };
    Ok(Reply::Data(result))
}

/// A task's file, or a written document in any format.
async fn download(
    call: &Call,
    record: TaskRecord,
    parameters: &Parameters,
) -> Result<Response, Problem> {
    // Only a workbook depends on the locale. A file that was refused is refused again, by name.
    let is_made_anew = |it: &_| *it == FileFormat::Xlsx || file_error(&record.result).is_some();
    let ordered = format_of(&record.result).filter(is_made_anew);
    let format = parameters.format.or(ordered);
    let Some(format) = format.filter(|_| record.kind == DOCUMENT) else {
        let (record, bytes) = call
            .state
            .tasks
            .current_file(&call.caller.service, &record, <[_]>::last, call.deadline)
            .await?;
        let file = record.files.last().ok_or(TaskError::FileMissing)?;
        return view::attachment(
            &file.name,
            &file.media_type,
            bytes,
            &stored_warnings(&record.result, call.language),
        );
    };
    let (record, text) = document_text(call, record).await?;
    let mut rendering = Rendering::of(&record);
    if parameters.locale.is_some() {
        rendering.locale.given.clone_from(&parameters.locale);
    }
    let source = rendering.source(&record.result, text);
    let (file, losses) = rendering.file(source, format, call.language).await?;
    let warnings = text_warnings(&record.result, call.language)
        .map(str::to_owned)
        .chain(losses);
    view::attachment(
        &file.name,
        &file.media_type,
        file.bytes,
        &Vec::from_iter(warnings),
    )
}

/// Replaces a written document's text. A title that came from the text follows it.
async fn edit(call: &Call, record: TaskRecord, text: &str) -> Result<TaskRecord, Problem> {
    let tasks = &call.state.tasks;
    let (record, earlier) = document_text(call, record).await?;
    if text.len() > earlier.len() {
        tasks
            .admit(&call.caller.service, text.len(), call.deadline)
            .await?;
    }
    let mut metadata = record.result.clone();
    if let Some(title) = metadata.get_mut("title")
        && draft::title(&earlier).is_none_or(|it| *title == it)
        && let Some(own) = draft::title(text)
    {
        *title = own.into();
    }
    let output = Rendering::of(&record)
        .document(metadata, text, Vec::new())
        .await?;
    Ok(tasks
        .edit(&call.caller.service, &record, &output, call.deadline)
        .await?)
}

/// Describes a task, with its text under `content`.
async fn view_with_content(
    call: &Call,
    record: TaskRecord,
    status_names: &view::StatusNames,
) -> Result<Value, TaskError> {
    let (record, text) = content(call, record).await?;
    let mut result = view::task(&record, status_names, call);
    if let Some(result) = result.as_object_mut() {
        result.insert("content".to_owned(), json!(text));
    }
    Ok(result)
}

async fn document_text(call: &Call, record: TaskRecord) -> Result<(TaskRecord, String), TaskError> {
    match content(call, record).await? {
        (record, Some(text)) if record.kind == DOCUMENT => Ok((record, text)),
        _ => Err(TaskError::FileMissing),
    }
}

/// Reads a task's first output file if it is text, and returns it with the record that describes it.
async fn content(
    call: &Call,
    record: TaskRecord,
) -> Result<(TaskRecord, Option<String>), TaskError> {
    let file = record.files.first();
    let is_text = file.is_some_and(|file| file.media_type.starts_with("text/"));
    if !is_text {
        return Ok((record, None));
    }
    let (record, bytes) = call
        .state
        .tasks
        .current_file(&call.caller.service, &record, <[_]>::first, call.deadline)
        .await?;
    Ok((record, Some(String::from_utf8_lossy(&bytes).into_owned())))
}

async fn list(call: &Call, parameters: &Parameters) -> Result<Value, TaskError> {
    let limit = parameters.limit.unwrap_or(LIMIT_DEFAULT).max(1);
    let page = parameters.page.unwrap_or(1).max(1);
    let kinds = [DOCUMENT, EXPORT, WORKFLOW];
    let kind = parameters.kind.as_deref();
    let wanted = TaskFilter {
        kind: kind.and_then(|kind| kinds.into_iter().find(|known| *known == kind)),
        area: parameters.area.clone(),
        is_completed: parameters.completed,
        skip: (page - 1).saturating_mul(limit),
        limit,
    };
    let tasks = &call.state.tasks;
    let service = &call.caller.service;
    let Some(text) = &parameters.search else {
        let found = tasks.list(service, &wanted, call.deadline).await?;
        return Ok(page_json(
            call,
            &found.cards,
            found.total,
            page,
            limit,
            &parameters.words,
        ));
    };
    let words = text.to_lowercase();
    let matching = tasks
        .search(
            service,
            &wanted,
            |record| has_words(record, &words),
            call.deadline,
        )
        .await?;
    let total = matching.len();
    Ok(page_json(
        call,
        &matching,
        total,
        1,
        limit,
        &parameters.words,
    ))
}

fn page_json(
    call: &Call,
    records: &[TaskRecord],
    total: usize,
    page: usize,
    limit: usize,
    status_names: &view::StatusNames,
) -> Value {
    let views: Vec<Value> = records
        .iter()
        .map(|record| view::task(record, status_names, call))
        .collect();
    json!({
        "tasks": views,
        "total": total,
        "page": page,
        "limit": limit,
        "pages": total.div_ceil(limit),
    })
}

/// Whether a task's title, order or beginning has all these words, which are in lower case.
fn has_words(record: &TaskRecord, words: &str) -> bool {
    let about = record
        .about
        .as_object()
        .into_iter()
        .flat_map(|about| about.values());
    let written = ["title", "excerpt"].map(|name| record.result.get(name));
    let texts = about
        .chain(written.into_iter().flatten())
        .filter_map(Value::as_str);
    let haystack = Vec::from_iter(texts).join(" ").to_lowercase();
    words.split_whitespace().all(|word| haystack.contains(word))
}

async fn totals(call: &Call) -> Result<Value, TaskError> {
    let tasks = &call.state.tasks;
    let service = &call.caller.service;
    let (open, totals) = tasks.totals(service, call.deadline).await?;
    let is_halted = tasks.is_halted(service, call.deadline).await?;
    let open = to_u64(open);
    let ended = totals.completed + totals.failed + totals.cancelled;
    let mean_ms = totals.busy_ms.checked_div(totals.completed).unwrap_or(0);
    Ok(json!({
        "total_tasks": open + ended,
        "open_tasks": open,
        "completed_tasks": totals.completed,
        "failed_tasks": totals.failed,
        "cancelled_tasks": totals.cancelled,
        "average_processing_time": view::seconds(mean_ms),
        "cache_hit_rate": part(totals.reused_tokens, totals.prompt_tokens),
        "success_rate": part(totals.completed, totals.completed + totals.failed),
        "business_area_distribution": totals.areas,
        "is_running": !is_halted,
    }))
}

#[expect(
    clippy::as_conversions,
    reason = "a ratio for people needs no more than 53 bits"
)]
fn part(some: u64, all: u64) -> f64 {
    some as f64 / all.max(1) as f64
}
