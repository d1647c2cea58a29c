//! A task's lines in the log, and its span in the trace of the request that ordered it.

use tracing::Instrument as _;
use ultrakv_gateway_core::edge::spans::{self, RequestSpan};

use super::task_record::{Status, TaskRecord};
use super::work::{Stop, TaskOutput};

/// Runs an attempt at a task, so that its lines and spans can be found by the task, the request and the trace.
pub(super) async fn traced(
    service: &str,
    record: &TaskRecord,
    work: impl Future<Output = Result<TaskOutput, Stop>>,
) -> Result<TaskOutput, Stop> {
    let described = async {
        let span = RequestSpan::current();
        if let Some(span) = &span {
            span.set("ultrakv.task.id", record.id.to_string());
            span.set("ultrakv.task.kind", record.kind.as_str());
            span.set("ultrakv.service", service);
        }
        let outcome = work.await;
        if let (Some(span), Err(Stop::Failed(fault))) = (&span, &outcome) {
            span.fail(&fault.code);
        }
        outcome
    };
    let in_trace = record
        .ordered_by
        .resume(spans::in_child("ultrakv.task", described));
    in_trace.instrument(span(service, record)).await
}

/// The span that gives a line the ids of a task. It is at the highest level, so that `log.level` does not remove them.
pub(super) fn span(service: &str, record: &TaskRecord) -> tracing::Span {
    tracing::error_span!(
        parent: None,
        "task",
        service,
        kind = record.kind,
        task = %record.id,
        request_id = record.ordered_by.request_id(),
        trace_id = record.ordered_by.trace_id(),
    )
}

/// Logs the end of a task. A fault's detail is not logged, since it may repeat the task's input.
pub(super) fn ended(service: &str, record: &TaskRecord) {
    let _entered = span(service, record).entered();
    let outcome = record.status.name();
    let elapsed_ms = record.busy_ms();
    if record.status == Status::Failed {
        let code = record.error.as_ref().map(|fault| &*fault.code);
        tracing::warn!(code, outcome, elapsed_ms, "task failed");
    } else {
        tracing::info!(outcome, elapsed_ms, "task ended");
    }
}
