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
    Card, FileCard, LOOK_EVERY, Listener, NewTask, RUNNING_SERVICE_MAX, Status, TaskError, TaskId,
    Tasks, TasksPlan, Wanted, Work,
};

/// What registered webhooks and messages to configured targets are kept under.
const STORE: &str = "webhooks";
/// What messages to registered webhooks are kept under.
const STORE_REGISTERED: &str = "webhooks_registered";
/// The part of a node's room for entries that the deliveries of a store count with, as a divisor: they are small.
const ENTRIES_PART: u64 = 8;
/// Deliveries of a service that may wait behind those that are tried: an hour's, where a task ends every two seconds. With all of them its
/// board takes a third of what an entry may be.
const FURTHER_MAX: usize = 2_048;
/// What deliveries count as among each other: they go out in the order in which their time comes.
const PRIORITY: u8 = 3;
/// Deliveries of a service that are told: the newest.
const TOLD_MAX: usize = 50;

/// Counter: ends of tasks that nobody was told of, because too many deliveries wait. Labels: `service`.
const LOST: &str = "ultrakv_webhooks_lost_total";

/// Who is told of which service's tasks. Cheap to clone; clones share.
#[derive(Clone)]
pub struct Webhooks {
    /// Messages to configured targets.
    to_targets: Tasks,
    /// Messages to registered webhooks.
    to_registered: Tasks,
    /// Targets that the settings have told, by service.
    targets: Arc<BTreeMap<String, String>>,
    /// Whom callers have told.
    registry: Registry,
}

/// The delivery status of the webhook messages for one service's tasks.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub(crate) struct WebhookReport {
    /// The service.
    #[schema(example = "bul")]
    service: String,
    /// The target that is configured in the settings.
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
    /// The webhook's id, used to remove it.
    #[schema(example = "0198f7a0-0000-7000-8000-0000000000ab")]
    webhook_id: String,
    /// The destination URL without its query string, which may contain a secret.
    url: String,
    /// The identity that registered it.
    #[schema(example = "token ci")]
    created_by: String,
    /// When it was registered.
    created_at: String,
}

/// The delivery status of one message.
#[derive(Debug, Clone, Serialize, ToSchema)]
struct DeliveryReport {
    /// The message's `webhook-id`: the task's id, or a separate id if the message is for a registered webhook.
    #[schema(example = "0198f7a0-0000-7000-8000-0000000000ab")]
    id: String,
    /// The registered webhook that it is for.
    webhook_id: Option<String>,
    /// What happened to the task.
    #[schema(example = "task.completed")]
    event: String,
    /// `queued` (also between retries), `running` while being sent, `completed` or `failed`.
    #[schema(example = "completed")]
    status: &'static str,
    /// The number of delivery attempts.
    attempts: u32,
    /// The time of the next attempt, in RFC 3339 format.
    next_attempt_at: Option<String>,
    /// Why the last attempt failed.
    last_error: Option<String>,
}

impl Webhooks {
    /// Makes ready to tell of tasks; nothing where the settings name nobody to tell, nor a server whose URLs callers may register.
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
        let around = (node.clock().clone(), node.entropy().clone());
        // Without the audit log: a node that stops waits until nobody has it any more.
        let access = access.clone().told(Audit::default());
        let doors = (outbound.clone(), access);
        let worker: Arc<dyn Work> = Arc::new(DeliveryWorker::new(doors, registry.clone(), around));
        let plan = |store| TasksPlan {
            cluster: cluster.clone(),
            store,
            works: vec![Arc::clone(&worker)],
            listener: None,
            entry_bytes_max: settings.cache.entry_bytes_max / ENTRIES_PART,
            // Each service has its own places, so that receivers that keep us waiting hold up no other's messages.
            running_max: RUNNING_SERVICE_MAX.saturating_mul(settings.services.len()),
            further_max: FURTHER_MAX,
            look_every: LOOK_EVERY,
            node_id: cluster.node_id(),
        };
        Ok(Some(Self {
            to_targets: Tasks::start(node, STORE, plan(STORE)).await?,
            to_registered: Tasks::start(node, STORE_REGISTERED, plan(STORE_REGISTERED)).await?,
            targets: Arc::new(targets),
            registry,
        }))
    }

    /// Has other nodes go on with what this one sends. For a node that is about to stop.
    pub async fn leave(&self, deadline: Deadline) {
        let (targets, registered) = (&self.to_targets, &self.to_registered);
        futures::join!(targets.leave(deadline), registered.leave(deadline));
    }

    /// Tells of something that was done within its request, as of a task that has ended well.
    ///
    /// # Errors
    /// When the cluster does not answer for its entries.
    pub(crate) async fn done(
        &self,
        service: &str,
        (id, kind): (TaskId, &str),
        deadline: Deadline,
    ) -> Result<(), TaskError> {
        let mut card = Card::new(kind, String::new());
        card.id = id;
        card.status = Status::Completed;
        card.created_ms = self.to_targets.now_ms();
        card.ended_ms = Some(card.created_ms);
        self.ended(service, &card, deadline).await
    }

    /// What became of the messages of every service.
    ///
    /// # Errors
    /// When the cluster does not answer for its entries.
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
    /// Adds the deliveries of a store.
    async fn add(&mut self, store: &Tasks, deadline: Deadline) -> Result<(), TaskError> {
        let (waiting, totals) = store.totals(&self.service, deadline).await?;
        self.waiting += waiting;
        self.delivered += totals.completed;
        self.failed += totals.failed + totals.cancelled;
        let wanted = Wanted {
            limit: TOLD_MAX,
            ..Wanted::default()
        };
        let found = store.list(&self.service, &wanted, deadline).await?;
        for card in &found.cards {
            let saved = store.saved(&self.service, card, deadline).await?;
            let tried = RetryState::read(saved.as_deref());
            self.deliveries.push(DeliveryReport::new(card, &tried));
        }
        // Names are in the order of time.
        self.deliveries.sort_by(|one, other| other.id.cmp(&one.id));
        self.deliveries.truncate(TOLD_MAX);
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
    fn new(card: &Card, tried: &RetryState) -> Self {
        let about = |name: &str| card.about.get(name).and_then(Value::as_str);
        let refused = tried.last_error.clone();
        let next_ms = tried.next_ms.filter(|_| card.status == Status::Queued);
        Self {
            id: card.id.to_string(),
            webhook_id: about("webhook_id").map(str::to_owned),
            event: about("event").unwrap_or_default().to_owned(),
            status: card.status.name(),
            attempts: tried.attempts + u32::from(card.status == Status::Completed),
            next_attempt_at: next_ms.map(instant),
            last_error: refused.or_else(|| Some(card.error.as_ref()?.detail.clone())),
        }
    }
}

impl Listener for Webhooks {
    fn ended<'a>(
        &'a self,
        service: &'a str,
        card: &'a Card,
        deadline: Deadline,
    ) -> BoxFuture<'a, Result<(), TaskError>> {
        async move {
            let (event, body) = event(service, card);
            if let Some(target) = self.targets.get(service) {
                let to = (card.id, Recipient::Target(target.clone()));
                let told = self.deliver(service, to, (event, &body), deadline);
                told.await?;
            }
            for registered in self.registry.of(service, deadline).await? {
                if registered.events.contains(&event) {
                    let ended_ms = card.ended_ms.unwrap_or(card.created_ms);
                    let id = TaskId::joined(ended_ms, [card.id, registered.id]);
                    let to = (id, Recipient::Webhook(registered.id));
                    let told = self.deliver(service, to, (event, &body), deadline);
                    told.await?;
                }
            }
            Ok(())
        }
        .boxed()
    }
}

impl Webhooks {
    /// Has a message sent, whose name is always the same for this recipient.
    async fn deliver(
        &self,
        service: &str,
        (id, to): (TaskId, Recipient),
        (event, body): (TaskEvent, &str),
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
                tracing::error!(service, to = ?order.to, message = %id, "dropped a webhook message: the delivery queue is full");
                metrics::counter!(LOST, "service" => service.to_owned()).increment(1);
                Ok(())
            }
            delivery => delivery.map(drop),
        }
    }
}

/// What a task's end is called, and what is said of it: enough to ask for the rest, and nothing that a caller or the model wrote.
fn event(service: &str, card: &Card) -> (TaskEvent, String) {
    let event = TaskEvent::of(card.status);
    let file = |file: &FileCard| json!({ "media_type": file.media_type, "size": file.bytes() });
    let files: Vec<Value> = card.files.iter().map(file).collect();
    let ended_at = card.ended_ms.map(instant);
    let body = json!({
        "type": event,
        "timestamp": ended_at,
        "data": {
            "service": service,
            "task_id": card.id,
            "kind": card.kind,
            "status": card.status.name(),
            "created_at": instant(card.created_ms),
            "completed_at": ended_at,
            "error": card.error.as_ref().map(|error| &error.code),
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
    fn a_message_says_what_ended_and_nothing_that_somebody_wrote() {
        let mut card = Card::new("document", "a secret prompt".to_owned());
        card.about = json!({ "title": "a secret title" });
        card.area = "a secret area".to_owned();
        card.result = json!({ "excerpt": "a secret text" });
        card.error = Some(Fault::new("deadline", "a secret detail", "ask for less"));
        card.status = Status::Failed;
        card.ended_ms = Some(1_766_102_400_000);
        let (event, body) = event("bul", &card);
        assert!(!body.contains("secret"), "{body}");
        let body: Value = serde_json::from_str(&body).expect("JSON");
        assert_eq!(
            (event, &body["type"]),
            (TaskEvent::Failed, &json!("task.failed"))
        );
        assert_eq!(body["timestamp"], "2025-12-19T00:00:00.000Z");
        assert_eq!(body["data"]["task_id"], card.id.to_string());
        assert_eq!(body["data"]["error"], "deadline");
    }
}
