//! The `task` action: reads, lists, cancels and deletes a service's tasks, serves their files and totals, and controls whether
//! new tasks start.

use futures::FutureExt;
use futures::future::BoxFuture;
use serde::Deserialize;
use serde_json::{Value, json};
use ultrakv_gateway_core::problem::Problem;
use ultrakv_services::export::FileFormat;

use super::{Action, ActionSignature, Call, Reply, ReplyKind, view};
use crate::task::document::{DOCUMENT, export, source};
use crate::task::export::EXPORT;
use crate::task::{TaskError, TaskFilter, TaskRecord, Tasks};
use crate::warning::{stored_warnings, text_warnings};
use crate::workflow::WORKFLOW;

/// The number of newest tasks that a search scans.
const SEARCHED_MAX: usize = 200;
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
    /// Cancels a task that is open, deletes one that has ended.
    End,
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
            perform(&call, &parameters).await?
        }
        .boxed()
    }
}

/// Performs the operation. The inner error is a failure to build the response.
async fn perform(
    call: &Call,
    parameters: &Parameters,
) -> Result<Result<Reply, Problem>, TaskError> {
    let (tasks, service, deadline) = (&call.state.tasks, &call.caller.service, call.deadline);
    let id = || view::id(parameters.id.as_deref());
    let status_names = &parameters.words;
    let result = match parameters.r#do {
        Operation::Read => {
            let record = tasks.read_record(service, id()?, deadline).await?;
            let mut result = view::task(&record, status_names, call.language);
            if parameters.content
                && let Some(result) = result.as_object_mut()
            {
                result.insert("content".to_owned(), content(tasks, call, &record).await?);
            }
            result
        }
        Operation::List => list(call, parameters).await?,
        Operation::End => {
            let id = id()?;
            let cancelled = match tasks.cancel(service, id, deadline).await {
                Err(TaskError::Over) => None,
                cancelled => Some(cancelled?),
            };
            let was_open = cancelled.is_some();
            let record = match cancelled {
                Some(record) => record,
                None => tasks.delete(service, id, deadline).await?,
            };
            let mut result = view::task(&record, status_names, call.language);
            if let Some(result) = result.as_object_mut() {
                result.insert("was_open".to_owned(), json!(was_open));
            }
            result
        }
        Operation::Download => {
            let record = tasks.read_record(service, id()?, deadline).await?;
            if let Some(format) = parameters.format.filter(|_| record.kind == DOCUMENT) {
                let text = content(tasks, call, &record).await?;
                let text = text.as_str().ok_or(TaskError::FileMissing)?;
                return Ok(convert(call, &record, text, format).await);
            }
            let file = record.files.last().ok_or(TaskError::FileMissing)?;
            let bytes = tasks.file(service, file, deadline).await?;
            let warnings = stored_warnings(&record.result, call.language);
            let result = view::attachment(&file.name, &file.media_type, bytes, &warnings);
            return Ok(result.map(Reply::Whole));
        }
        Operation::Totals => totals(call).await?,
        Operation::Start | Operation::Stop => {
            let is_halted = matches!(parameters.r#do, Operation::Stop);
            tasks.set_halted(service, is_halted, deadline).await?;
            json!({ "is_running": !is_halted })
        }
    };
    Ok(Ok(Reply::Data(result)))
}

/// A written document as a file in any format.
async fn convert(
    call: &Call,
    record: &TaskRecord,
    text: &str,
    format: FileFormat,
) -> Result<Reply, Problem> {
    let source = source(
        &record.result,
        text.to_owned(),
        record.ended_ms.unwrap_or_default() / 1_000,
    );
    let (file, losses) = export(source, format, call.language).await?;
    let warnings = text_warnings(&record.result, call.language)
        .map(str::to_owned)
        .chain(losses);
    view::attachment(
        &file.name,
        &file.media_type,
        file.bytes,
        &Vec::from_iter(warnings),
    )
    .map(Reply::Whole)
}

/// Reads a task's first output file as a JSON string; null if there is none or its media type is not text.
async fn content(tasks: &Tasks, call: &Call, record: &TaskRecord) -> Result<Value, TaskError> {
    let file = record.files.first();
    let Some(file) = file.filter(|file| file.media_type.starts_with("text/")) else {
        return Ok(Value::Null);
    };
    let bytes = tasks
        .file(&call.caller.service, file, call.deadline)
        .await?;
    Ok(Value::String(String::from_utf8_lossy(&bytes).into_owned()))
}

async fn list(call: &Call, parameters: &Parameters) -> Result<Value, TaskError> {
    let limit = parameters.limit.unwrap_or(LIMIT_DEFAULT).max(1);
    let page = parameters.page.unwrap_or(1).max(1);
    let kinds = [DOCUMENT, EXPORT, WORKFLOW];
    let kind = parameters.kind.as_deref();
    let mut wanted = TaskFilter {
        kind: kind.and_then(|kind| kinds.into_iter().find(|known| *known == kind)),
        area: parameters.area.clone(),
        is_completed: parameters.completed,
        skip: (page - 1).saturating_mul(limit),
        limit,
    };
    let (tasks, service) = (&call.state.tasks, &call.caller.service);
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
    let (mut matching, words) = (Vec::new(), lower(text));
    (wanted.skip, wanted.limit) = (0, SEARCHED_MAX / 2);
    while wanted.skip < SEARCHED_MAX && matching.len() < limit {
        let found = tasks.list(service, &wanted, call.deadline).await?;
        let is_last = found.cards.len() < wanted.limit;
        let matches = found.cards.into_iter().filter(|record| {
            let about_values = record
                .about
                .as_object()
                .into_iter()
                .flat_map(|about| about.values());
            let written = ["title", "excerpt"].map(|name| record.result.get(name));
            let texts = about_values.chain(written.into_iter().flatten());
            let haystack = lower(&Vec::from_iter(texts.filter_map(Value::as_str)).join(" "));
            words.split_whitespace().all(|word| haystack.contains(word))
        });
        matching.extend(matches);
        wanted.skip += wanted.limit;
        if is_last {
            break;
        }
    }
    matching.truncate(limit);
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
        .map(|record| view::task(record, status_names, call.language))
        .collect();
    json!({
        "tasks": views,
        "total": total,
        "page": page,
        "limit": limit,
        "pages": total.div_ceil(limit),
    })
}

fn lower(text: &str) -> String {
    text.to_lowercase()
}

async fn totals(call: &Call) -> Result<Value, TaskError> {
    let (tasks, service) = (&call.state.tasks, &call.caller.service);
    let (open, totals) = tasks.totals(service, call.deadline).await?;
    let is_halted = tasks.is_halted(service, call.deadline).await?;
    let open = u64::try_from(open).unwrap_or(u64::MAX);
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
