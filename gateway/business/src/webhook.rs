//! Webhooks: signed notifications of ended tasks, sent to configured targets and registered URLs, and retried until they are
//! accepted or expire.
//!
//! ```text
//!  a task ends ── its store ──▶ delivery: a task in a separate store ──▶ delivery worker ──▶ target
//!                                                  ▲                          │ not accepted
//!                                                  └── saved and deferred ◀───┘
//! ```
//!
//! Deliveries are tasks, so they survive the loss of the sending node, are bounded, and can be inspected. They have a separate
//! store, so that an unreachable receiver cannot use up the capacity for other tasks. A delivery uses capacity only while it is
//! being sent, so one service's receiver cannot delay another's. Messages to registered webhooks have a second store, so that a
//! caller's receiver cannot delay the operator's.
//!
//! A delivery's id is its task's id, or is derived from the ids of the task and the webhook. An end that is reported twice
//! therefore creates one delivery, and a receiver can recognize a duplicate message by its id.

pub mod admin;
mod delivery;
mod registry;
pub mod routes;
pub(crate) mod subscribe;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::FutureExt;
use futures::future::BoxFuture;
use serde::Serialize;
use serde_json::{Value, json};
use ultrakv_actors::clock::Deadline;
use ultrakv_actors::{Node, StartError};
use ultrakv_cluster::ClusterHandle;
use ultrakv_config::Settings;
use ultrakv_gateway_core::audit::Audit;
use ultrakv_gateway_core::auth::Access;
use ultrakv_gateway_core::outbound::Outbound;
use utoipa::ToSchema;

use self::delivery::{DELIVERY, DeliveryOrder, DeliveryWorker, Recipient, RetryState};
use self::registry::{Registered, Registry, TaskEvent};
use crate::task::{
    FileRecord, Listener, NewTask, POLL_INTERVAL, RUNNING_SERVICE_MAX, Status, TaskError,
    TaskFilter, TaskId, TaskRecord, Tasks, TasksPlan, Work,
};

/// The name of the task store for registered webhooks and for messages to configured targets.
const STORE: &str = "webhooks";
/// The name of the task store for messages to registered webhooks.
const STORE_REGISTERED: &str = "webhooks_registered";
/// How long the record of a message is kept.
const DELIVERY_RETENTION: Duration = Duration::from_hours(7 * 24);
/// The webhook deliveries in a task store may use a node's entry capacity divided by this; they are small.
const ENTRIES_PART: u64 = 8;
/// The length of a service's overflow queue of deliveries: an hour's worth if a task ends every two seconds. A full index then
/// takes a third of the maximum entry size.
const OVERFLOW_MAX: usize = 2_048;
/// The priority of all deliveries, so that they are sent in the order in which they become due.
const PRIORITY: u8 = 3;
/// The number of a service's newest deliveries that a report lists.
const REPORTED_MAX: usize = 50;

/// Counter: task notifications dropped because the delivery queue was full. Labels: `service`.
const LOST: &str = "ultrakv_webhooks_lost_total";

/// Sends the webhook notifications of all services. Cheap to clone; clones share state.
#[derive(Clone)]
pub struct Webhooks {
    /// The task store that queues messages to configured targets.
    to_targets: Tasks,
    /// The task store that queues messages to registered webhooks.
    to_registered: Tasks,
    /// The targets from the settings, by service.
    targets: Arc<BTreeMap<String, String>>,
    /// The webhooks that callers have registered.
    registry: Registry,
}

/// The delivery status of the webhook messages for one service's tasks.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub(crate) struct WebhookReport {
    /// The name of the service that the webhook report is about.
    #[schema(example = "bul")]
    service: String,
    /// The service's webhook target, as configured in the settings.
    #[schema(example = "hooks")]
    target: Option<String>,
    /// Webhooks registered by callers, oldest first.
    registered: Vec<RegisteredReport>,
    /// Messages that are queued or being sent.
    waiting: usize,
    /// Messages that the receiver accepted.
    delivered: u64,
    /// Messages whose delivery was abandoned.
    failed: u64,
    /// The most recent deliveries, newest first.
    deliveries: Vec<DeliveryReport>,
}

/// A webhook that a caller registered.
#[derive(Debug, Clone, Serialize, ToSchema)]
struct RegisteredReport {
    /// The webhook's id, by which the webhook can be removed.
    #[schema(example = "0198f7a0-0000-7000-8000-0000000000ab")]
    webhook_id: String,
    /// The destination URL without its query string, which may contain a secret.
    url: String,
    /// The identity of the caller that registered the webhook.
    #[schema(example = "token ci")]
    created_by: String,
    /// When the webhook was registered.
    created_at: String,
}

/// The delivery status of one message.
#[derive(Debug, Clone, Serialize, ToSchema)]
struct DeliveryReport {
    /// The message's `webhook-id`: the task's id, or a separate id if the message is for a registered webhook.
    #[schema(example = "0198f7a0-0000-7000-8000-0000000000ab")]
    id: String,
    /// The id of the registered webhook that the message is for.
    webhook_id: Option<String>,
    /// What happened to the task.
    #[schema(example = "task.completed")]
    event: String,
    /// The delivery's status: `queued` (also between retries), `running` while being sent, `completed` or `failed`.
    #[schema(example = "completed")]
    status: &'static str,
    /// The number of delivery attempts.
    attempts: u32,
    /// The time of the next delivery attempt, in RFC 3339 format.
    next_attempt_at: Option<String>,
    /// Why the last delivery attempt failed.
    last_error: Option<String>,
}

impl Webhooks {
    /// Starts webhook delivery. Returns `None` if the settings name no webhook target and no server whose URLs callers may register.
    ///
    /// # Errors
    /// When an actor of the stores does not start.
    pub async fn start(
        node: &Node,
        cluster: &ClusterHandle,
        (outbound, access): (&Outbound, &Access),
        settings: &Settings,
    ) -> Result<Option<Self>, StartError> {
        let services = settings.services.iter();
        let targets: BTreeMap<String, String> = services
            .filter_map(|(name, service)| Some((name.clone(), service.webhook.clone()?)))
            .collect();
        let mut servers = settings.outbound.targets.values();
        if targets.is_empty() && !servers.any(|target| target.system) {
            return Ok(None);
        }
        let registry = Registry::new(cluster, node.clock());
        let clock = node.clock().clone();
        let entropy = node.entropy().clone();
        // Without the audit log, because a stopping node waits until all handles of that log are dropped.
        let access = access.clone().with_audit(Audit::default());
        let worker: Arc<dyn Work> = Arc::new(DeliveryWorker::new(
            outbound.clone(),
            access,
            registry.clone(),
            clock,
            entropy,
        ));
        let plan = |store| TasksPlan {
            cluster: cluster.clone(),
            store,
            works: vec![Arc::clone(&worker)],
            listener: None,
            entry_bytes_max: settings.cache.entry_bytes_max / ENTRIES_PART,
            // Each service has its own capacity, so that slow receivers do not delay other services' messages.
            running_max: RUNNING_SERVICE_MAX.saturating_mul(settings.services.len()),
            further_max: OVERFLOW_MAX,
            look_every: POLL_INTERVAL,
            retention: Some(DELIVERY_RETENTION),
            node_id: cluster.node_id(),
        };
        Ok(Some(Self {
            to_targets: Tasks::start(node, STORE, plan(STORE)).await?,
            to_registered: Tasks::start(node, STORE_REGISTERED, plan(STORE_REGISTERED)).await?,
            targets: Arc::new(targets),
            registry,
        }))
    }

    /// Hands this node's deliveries over to other nodes. For a node that is about to stop.
    pub async fn leave(&self, deadline: Deadline) {
        let targets = &self.to_targets;
        let registered = &self.to_registered;
        futures::join!(targets.leave(deadline), registered.leave(deadline));
    }

    /// Notifies webhooks of work that was done within its request, as a completed task.
    ///
    /// # Errors
    /// If the entry store is unavailable.
    pub(crate) async fn done(
        &self,
        service: &str,
        id: TaskId,
        kind: &str,
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        let mut record = TaskRecord::new(kind, String::new());
        record.id = id;
        record.status = Status::Completed;
        record.created_ms = self.to_targets.now_ms();
        record.ended_ms = Some(record.created_ms);
        self.ended(service, &record, deadline).await
    }

    /// Returns the delivery status of every service that has a webhook.
    ///
    /// # Errors
    /// If the entry store is unavailable.
    pub(crate) async fn reports(
        &self,
        deadline: Deadline,
    ) -> Result<Vec<WebhookReport>, TaskError> {
        let mut reports = Vec::new();
        for service in &self.to_targets.records().services() {
            let target = self.targets.get(service);
            let registered = self.registry.of(service, deadline).await?;
            if target.is_none() && registered.is_empty() {
                continue;
            }
            let mut report = WebhookReport {
                service: service.clone(),
                target: target.cloned(),
                registered: registered.iter().map(RegisteredReport::from).collect(),
                waiting: 0,
                delivered: 0,
                failed: 0,
                deliveries: Vec::new(),
            };
            for store in [&self.to_targets, &self.to_registered] {
                report.add(store, deadline).await?;
            }
            reports.push(report);
        }
        Ok(reports)
    }
}

impl WebhookReport {
    /// Adds the totals and the newest deliveries of one delivery store to this service's report.
    async fn add(&mut self, store: &Tasks, deadline: Deadline) -> Result<(), TaskError> {
        let (waiting, totals) = store.totals(&self.service, deadline).await?;
        self.waiting += waiting;
        self.delivered += totals.completed;
        self.failed += totals.failed + totals.cancelled;
        let wanted = TaskFilter {
            limit: REPORTED_MAX,
            ..TaskFilter::default()
        };
        let found = store.list(&self.service, &wanted, deadline).await?;
        for record in &found.cards {
            let saved = store.saved(&self.service, record, deadline).await?;
            let tried = RetryState::read(saved.as_deref());
            self.deliveries.push(DeliveryReport::new(record, &tried));
        }
        // Ids sort by time.
        self.deliveries.sort_by(|one, other| other.id.cmp(&one.id));
        self.deliveries.truncate(REPORTED_MAX);
        Ok(())
    }
}

impl From<&Registered> for RegisteredReport {
    fn from(registered: &Registered) -> Self {
        let url = registered.url.split(['?', '#']).next();
        Self {
            webhook_id: registered.id.to_string(),
            url: url.unwrap_or_default().to_owned(),
            created_by: registered.by.clone(),
            created_at: instant(registered.created_ms),
        }
    }
}

impl DeliveryReport {
    fn new(record: &TaskRecord, tried: &RetryState) -> Self {
        let about = |name: &str| record.about.get(name).and_then(Value::as_str);
        let refused = tried.last_error.clone();
        let next_ms = tried.next_ms.filter(|_| record.status == Status::Queued);
        Self {
            id: record.id.to_string(),
            webhook_id: about("webhook_id").map(str::to_owned),
            event: about("event").unwrap_or_default().to_owned(),
            status: record.status.name(),
            attempts: tried.attempts + u32::from(record.status == Status::Completed),
            next_attempt_at: next_ms.map(instant),
            last_error: refused.or_else(|| Some(record.error.as_ref()?.detail.clone())),
        }
    }
}

impl Listener for Webhooks {
    fn ended<'a>(
        &'a self,
        service: &'a str,
        record: &'a TaskRecord,
        deadline: Deadline,
    ) -> BoxFuture<'a, Result<(), TaskError>> {
        async move {
            let (event, body) = event(service, record);
            if let Some(target) = self.targets.get(service) {
                let to = Recipient::Target(target.clone());
                let queued = self.deliver(service, record.id, to, event, &body, deadline);
                queued.await?;
            }
            for registered in self.registry.of(service, deadline).await? {
                if registered.events.contains(&event) {
                    let ended_ms = record.ended_ms.unwrap_or(record.created_ms);
                    let id = TaskId::joined(ended_ms, [record.id, registered.id]);
                    let to = Recipient::Webhook(registered.id);
                    let queued = self.deliver(service, id, to, event, &body, deadline);
                    queued.await?;
                }
            }
            Ok(())
        }
        .boxed()
    }
}

impl Webhooks {
    /// Queues a webhook message. Its id is always the same for this event and recipient.
    async fn deliver(
        &self,
        service: &str,
        id: TaskId,
        to: Recipient,
        event: TaskEvent,
        body: &str,
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        let (store, webhook) = match &to {
            Recipient::Target(_) => (&self.to_targets, None),
            Recipient::Webhook(id) => (&self.to_registered, Some(*id)),
        };
        let order = DeliveryOrder {
            to,
            body: body.to_owned(),
        };
        let new = NewTask {
            kind: DELIVERY,
            input: serde_json::to_vec(&order)
                .map_err(|_| TaskError::Unreadable)?
                .into(),
            about: json!({ "event": event, "webhook_id": webhook }),
            area: String::new(),
            priority: PRIORITY,
            is_once: false,
        };
        match store.create_as(service, id, new, deadline).await {
            Err(TaskError::Full) => {
                tracing::error!(
                    code = "webhook_queue_full", service, to = ?order.to, message = %id,
                    "dropped a webhook message: the delivery queue is full"
                );
                metrics::counter!(LOST, "service" => service.to_owned()).increment(1);
                Ok(())
            }
            delivery => delivery.map(drop),
        }
    }
}

/// Returns the event type and message body for a task's end. The body has enough to fetch the rest, and no text from a caller or
/// the model.
fn event(service: &str, record: &TaskRecord) -> (TaskEvent, String) {
    let event = TaskEvent::of(record.status);
    let file = |file: &FileRecord| json!({ "media_type": file.media_type, "size": file.bytes() });
    let files: Vec<Value> = record.files.iter().map(file).collect();
    let ended_at = record.ended_ms.map(instant);
    let body = json!({
        "type": event,
        "timestamp": ended_at,
        "data": {
            "service": service,
            "task_id": record.id,
            "kind": record.kind,
            "status": record.status.name(),
            "created_at": instant(record.created_ms),
            "completed_at": ended_at,
            "error": record.error.as_ref().map(|error| &error.code),
            "files": files,
        },
    });
    (event, body.to_string())
}

/// Wall-clock milliseconds as RFC 3339 writes them.
fn instant(unix_ms: u64) -> String {
    let instant = SystemTime::UNIX_EPOCH.checked_add(Duration::from_millis(unix_ms));
    humantime::format_rfc3339_millis(instant.unwrap_or(SystemTime::UNIX_EPOCH)).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::task::Fault;

    #[test]
    fn message_identifies_the_task_and_contains_no_user_text() {
        let mut record = TaskRecord::new("document", "a secret prompt".to_owned());
        record.about = json!({ "title": "a secret title" });
        record.area = "a secret area".to_owned();
        record.result = json!({ "excerpt": "a secret text" });
        record.error = Some(Fault::new("deadline", "a secret detail").hint("ask for less"));
        record.status = Status::Failed;
        record.ended_ms = Some(1_766_102_400_000);
        let (event, body) = event("bul", &record);
        assert!(!body.contains("secret"), "{body}");
        let body: Value = serde_json::from_str(&body).expect("JSON");
        assert_eq!(
            (event, &body["type"]),
            (TaskEvent::Failed, &json!("task.failed"))
        );
        assert_eq!(body["timestamp"], "2025-12-19T00:00:00.000Z");
        assert_eq!(body["data"]["task_id"], record.id.to_string());
        assert_eq!(body["data"]["error"], "deadline");
    }
}
