//! Webhook registration: validates a caller's request and records it for the services concerned.
//!
//! A webhook covers the tasks of the caller's service and of the services that it mounts. A service without a profile has no
//! tasks of its own, so its webhooks cover all services that have one.

use std::collections::{BTreeMap, BTreeSet};

use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use ultrakv_actors::clock::Deadline;
use ultrakv_gateway_core::auth::{Caller, Verb};
use ultrakv_gateway_core::outbound::{OutboundError, Secrets};
use ultrakv_gateway_core::problem::Problem;
use utoipa::ToSchema;

use super::instant;
use super::registry::{REGISTERED_MAX, Registered, TaskEvent};
use crate::BusinessState;
use crate::service::not_found;
use crate::task::TaskId;

/// The length limit of a webhook's URL, in bytes.
const URL_BYTES_MAX: usize = 2_000;

/// A webhook to register.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub(crate) struct WebhookBody {
    /// The destination URL. It must be under a configured target that callers are allowed to use.
    #[schema(example = "http://hooks.example/tasks", max_length = 2000)]
    url: String,
    /// The events to send.
    #[schema(example = json!(["task.completed", "task.failed"]), min_items = 1)]
    events: Vec<TaskEvent>,
    /// The signing secret: `whsec_` followed by 24 to 64 bytes in base64, or any other string. It is never returned.
    #[schema(example = "webhook-secret", format = Password, min_length = 8, max_length = 128)]
    secret: String,
}

/// A webhook, without its secret.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = WebhookAnswer)]
pub(crate) struct WebhookResponse {
    /// The webhook's id.
    #[schema(example = "0198f7a0-0000-7000-8000-0000000000ab")]
    webhook_id: String,
    /// The destination URL.
    url: String,
    /// The events that are sent.
    events: BTreeSet<TaskEvent>,
    /// The services whose tasks are reported.
    #[schema(example = json!(["bul"]))]
    services: Vec<String>,
    /// When the webhook was registered.
    created_at: String,
}

impl WebhookResponse {
    fn new(registered: &Registered, services: Vec<String>) -> Self {
        Self {
            webhook_id: registered.id.to_string(),
            url: registered.url.clone(),
            events: registered.events.clone(),
            services,
            created_at: instant(registered.created_ms),
        }
    }
}

/// Registers a URL to be notified of tasks that end from now on.
///
/// # Errors
/// 400 for a URL that is not under a target that callers may use, or for an invalid secret; 403 if the caller may write to none of
/// the services; 409 if one of them is at its webhook limit.
pub(crate) async fn register(
    state: &BusinessState,
    caller: &Caller,
    body: WebhookBody,
    deadline: Deadline,
) -> Result<WebhookResponse, Problem> {
    let located = state.outbound.locate(&body.url).map(drop);
    // If any target is open to callers, webhook delivery has been started.
    let webhooks = located.and(state.webhooks.as_ref().ok_or(OutboundError::NotConfigured));
    let webhooks = webhooks.map_err(|error| Problem::from(error).param("url"))?;
    let wrong = [
        ("url", "is too long", body.url.len() > URL_BYTES_MAX),
        (
            "events",
            "must list at least one event",
            body.events.is_empty(),
        ),
        (
            "secret",
            "must be a string of 8 to 128 characters, or `whsec_` followed by 24 to 64 bytes in base64",
            Secrets::of_caller(&body.secret).is_none(),
        ),
    ];
    if let Some((field, detail, _)) = wrong.into_iter().find(|(_, _, is_wrong)| *is_wrong) {
        return Err(
            Problem::bad_request("field_invalid", format!("`{field}` {detail}")).param(field),
        );
    }
    let services = services(state, caller)?;
    let new = Registered {
        id: TaskId::draw(),
        owner: caller.service.clone(),
        by: caller.identity.to_string(),
        credential: caller.proof.clone(),
        url: body.url,
        events: body.events.into_iter().collect(),
        secret: body.secret,
        created_ms: state.clock.unix().0,
    };
    for service in &services {
        let refusal = match webhooks.registry.add(service, &new, deadline).await {
            Ok(true) => continue,
            Ok(false) => full(service),
            Err(error) => error.into(),
        };
        // Roll back, because a partial registration would report only some of the services. Whatever cannot be rolled back now
        // stays listed and can be removed.
        let id = new.id.to_string();
        let owner = Some(caller.service.as_str());
        if let Err(problem) = remove(state, caller, owner, &id, deadline).await {
            tracing::warn!(
                code = problem.code(),
                "could not roll back a partly registered webhook"
            );
        }
        return Err(refusal);
    }
    tracing::info!(service = caller.service, webhook = %new.id, by = %caller.identity, "a webhook was registered");
    Ok(WebhookResponse::new(&new, services))
}

/// The webhooks that were registered in the name of the caller's service, the oldest first.
///
/// # Errors
/// If the entry store is unavailable.
pub(crate) async fn list(
    state: &BusinessState,
    caller: &Caller,
    deadline: Deadline,
) -> Result<Vec<WebhookResponse>, Problem> {
    let mut found: BTreeMap<TaskId, WebhookResponse> = BTreeMap::new();
    let Some(webhooks) = &state.webhooks else {
        return Ok(Vec::new());
    };
    for service in state.catalogue.iter() {
        let registered = webhooks.registry.of(service.name, deadline).await?;
        let own = registered.iter().filter(|it| it.owner == caller.service);
        for registered in own {
            let entry = found.entry(registered.id);
            let entry = entry.or_insert_with(|| WebhookResponse::new(registered, Vec::new()));
            entry.services.push(service.name.to_owned());
        }
    }
    Ok(found.into_values().collect())
}

/// Removes a webhook, and drops its queued messages. Callers must name the service that owns it; operators need not.
///
/// # Errors
/// 404 if there is no such webhook or another service owns it; also fails if the entry store is unavailable.
pub(crate) async fn remove(
    state: &BusinessState,
    caller: &Caller,
    owner: Option<&str>,
    id: &str,
    deadline: Deadline,
) -> Result<(), Problem> {
    let (Some(webhooks), Some(id)) = (&state.webhooks, TaskId::parse(id)) else {
        return Err(not_found());
    };
    let mut was_there = false;
    for service in state.catalogue.iter() {
        let removed = webhooks.registry.remove(service.name, owner, id, deadline);
        was_there |= removed.await?;
    }
    if !was_there {
        return Err(not_found());
    }
    tracing::info!(webhook = %id, by = %caller.identity, "a webhook was removed");
    Ok(())
}

/// Returns the sorted names of the services whose tasks the caller may subscribe to.
fn services(state: &BusinessState, caller: &Caller) -> Result<Vec<String>, Problem> {
    let named: Vec<&str> = match state.catalogue.find(&caller.service) {
        Some(service) => {
            let mounts = service.profile.mounts.iter();
            let mounts = mounts.map(|mount| mount.service.as_str());
            std::iter::once(service.name).chain(mounts).collect()
        }
        None => state.catalogue.iter().map(|service| service.name).collect(),
    };
    let check_access = |service: &str| -> Result<(), Problem> {
        if let Some(address) = caller.address {
            state.access.check_place(service, address)?;
        }
        caller.check_service(service, Verb::Write)
    };
    let mut refusal = None;
    let mut services = Vec::new();
    for service in named {
        match check_access(service) {
            Ok(()) => services.push(service.to_owned()),
            Err(problem) => refusal = Some(problem),
        }
    }
    if services.is_empty() {
        return Err(refusal.unwrap_or_else(no_tasks));
    }
    services.sort_unstable();
    Ok(services)
}

fn full(service: &str) -> Problem {
    let detail =
        format!("the limit of {REGISTERED_MAX} webhooks for the tasks of {service} is reached");
    Problem::new(StatusCode::CONFLICT, "webhooks_full", detail)
}

fn no_tasks() -> Problem {
    let detail = "no service on this node has tasks to report";
    Problem::new(StatusCode::CONFLICT, "no_tasks", detail)
}
