//! The `task` action: reads, lists, cancels and deletes a service's tasks, serves their files and totals, and controls whether
//! new tasks start.

use futures::FutureExt;
use futures::future::BoxFuture;
use serde::Deserialize;
use serde_json::{Value, json};
use ultrakv_gateway_core::problem::Problem;

use super::{Action, ActionSignature, Call, Reply, ReplyKind, view};
use crate::placeholder::stored_warnings;
use crate::task::document::DOCUMENT;
use crate::task::export::EXPORT;
use crate::task::{Card, TaskError, Tasks, Wanted};
use crate::workflow::WORKFLOW;

/// Tasks that a search looks through: the newest.
const SEARCHED_MAX: usize = 200;
/// The first page where none is asked for.
const LIMIT_DEFAULT: usize = 20;

/// The action.
pub(super) struct Task;

/// The operation on tasks that a route performs.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Operation {
    /// Tells a task.
    Read,
    /// Tells a page of tasks, or those whose text has certain words.
    List,
    /// Cancels a task that is open, deletes one that has ended.
    End,
    /// Answers with the file that a task made.
    Download,
    /// Tells what all tasks came to.
    Totals,
    /// Lets new tasks begin.
    Start,
    /// Lets no further task begin; those that run go on.
    Stop,
}

/// What `with` says.
#[derive(Debug, Deserialize)]
struct Parameters {
    r#do: Operation,
    id: Option<String>,
    kind: Option<String>,
    area: Option<String>,
    page: Option<usize>,
    limit: Option<usize>,
    search: Option<String>,
    #[serde(default)]
    completed: bool,
    #[serde(default)]
    content: bool,
    #[serde(default)]
    words: view::StatusNames,
}

impl Action for Task {
    fn terms(&self) -> ActionSignature {
        ActionSignature {
            needs: &["do"],
            takes: &[
                "id",
                "kind",
                "area",
                "page",
                "limit",
                "search",
                "completed",
                "content",
                "words",
            ],
            tells: &[],
        }
    }

    fn form(&self, with: &Value) -> ReplyKind {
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

/// The inner outcome is a response that cannot be made.
async fn perform(
    call: &Call,
    parameters: &Parameters,
) -> Result<Result<Reply, Problem>, TaskError> {
    let (tasks, service, deadline) = (&call.state.tasks, &call.caller.service, call.deadline);
    let id = || view::id(parameters.id.as_deref());
    let words = &parameters.words;
    let told = match parameters.r#do {
        Operation::Read => {
            let card = tasks.card(service, id()?, deadline).await?;
            let mut told = view::task(&card, words, call.tongue);
            if parameters.content
                && let Some(told) = told.as_object_mut()
            {
                told.insert("content".to_owned(), content(tasks, call, &card).await?);
            }
            told
        }
        Operation::List => list(call, parameters).await?,
        Operation::End => {
            let id = id()?;
            let cancelled = match tasks.cancel(service, id, deadline).await {
                Err(TaskError::Over) => None,
                cancelled => Some(cancelled?),
            };
            let was_open = cancelled.is_some();
            let card = match cancelled {
                Some(card) => card,
                None => tasks.delete(service, id, deadline).await?,
            };
            let mut told = view::task(&card, words, call.tongue);
            if let Some(told) = told.as_object_mut() {
                told.insert("was_open".to_owned(), json!(was_open));
            }
            told
        }
        Operation::Download => {
            let card = tasks.card(service, id()?, deadline).await?;
            let file = card.files.last().ok_or(TaskError::FileMissing)?;
            let bytes = tasks.file(service, file, deadline).await?;
            let warnings = stored_warnings(&card.result, call.tongue);
            let told = view::attachment(&file.name, &file.media_type, bytes, &warnings);
            return Ok(told.map(Reply::Whole));
        }
        Operation::Totals => totals(call).await?,
        Operation::Start | Operation::Stop => {
            let is_halted = matches!(parameters.r#do, Operation::Stop);
            tasks.set_halted(service, is_halted, deadline).await?;
            json!({ "is_running": !is_halted })
        }
    };
    Ok(Ok(Reply::Data(told)))
}

/// The text of a task's first file, where it is text.
async fn content(tasks: &Tasks, call: &Call, card: &Card) -> Result<Value, TaskError> {
    let file = card.files.first();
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
    let mut wanted = Wanted {
        kind: kind.and_then(|kind| kinds.into_iter().find(|known| *known == kind)),
        area: parameters.area.clone(),
        is_completed: parameters.completed,
        skip: (page - 1).saturating_mul(limit),
        limit,
    };
    let (tasks, service) = (&call.state.tasks, &call.caller.service);
    let Some(text) = &parameters.search else {
        let found = tasks.list(service, &wanted, call.deadline).await?;
        return Ok(told_page(
            call,
            &found.cards,
            (found.total, page, limit),
            &parameters.words,
        ));
    };
    let (mut matching, words) = (Vec::new(), lower(text));
    (wanted.skip, wanted.limit) = (0, SEARCHED_MAX / 2);
    while wanted.skip < SEARCHED_MAX && matching.len() < limit {
        let found = tasks.list(service, &wanted, call.deadline).await?;
        let is_last = found.cards.len() < wanted.limit;
        let matches = found.cards.into_iter().filter(|card| {
            let asked = card
                .about
                .as_object()
                .into_iter()
                .flat_map(|about| about.values());
            let written = ["title", "excerpt"].map(|name| card.result.get(name));
            let texts = asked.chain(written.into_iter().flatten());
            let said = lower(&Vec::from_iter(texts.filter_map(Value::as_str)).join(" "));
            words.split_whitespace().all(|word| said.contains(word))
        });
        matching.extend(matches);
        wanted.skip += wanted.limit;
        if is_last {
            break;
        }
    }
    matching.truncate(limit);
    let total = matching.len();
    Ok(told_page(
        call,
        &matching,
        (total, 1, limit),
        &parameters.words,
    ))
}

fn told_page(
    call: &Call,
    cards: &[Card],
    (total, page, limit): (usize, usize, usize),
    words: &view::StatusNames,
) -> Value {
    let told: Vec<Value> = cards
        .iter()
        .map(|card| view::task(card, words, call.tongue))
        .collect();
    json!({
        "tasks": told,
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
