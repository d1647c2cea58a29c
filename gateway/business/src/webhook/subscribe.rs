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
use crate::service::nothing;
use crate::task::TaskId;

/// The longest URL that is kept.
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
pub(crate) struct WebhookAnswer {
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
    /// When it was registered.
    created_at: String,
}

impl WebhookAnswer {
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

/// Has a URL told of tasks from now on.
///
/// # Errors
/// 400 for a URL that no configured server of callers has, or a secret that is none; 403 where the caller may do nothing to any of the
/// services; 409 where one of them has as many webhooks as it may.
pub(crate) async fn register(
    state: &BusinessState,
    caller: &Caller,
    body: WebhookBody,
    deadline: Deadline,
) -> Result<WebhookAnswer, Problem> {
    let located = state.outbound.locate(&body.url).map(drop);
    // A server that callers may name is enough for there to be somebody who sends messages.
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
    if let Some((field, told, _)) = wrong.into_iter().find(|(_, _, is_wrong)| *is_wrong) {
        return Err(
            Problem::bad_request("field_invalid", format!("`{field}` {told}"))
                .hint("see /openapi.json for the fields of this route")
                .param(field),
        );
    }
    let services = services(state, caller)?;
    let new = Registered {
        id: TaskId::draw(),
        owner: caller.service.clone(),
        by: caller.identity.to_string(),
        proof: caller.proof.clone(),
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
        // Half of it would tell half of what was asked for. What cannot be taken back now is listed, and can be removed.
        let id = new.id.to_string();
        let whose = Some(caller.service.as_str());
        if let Err(problem) = remove(state, (caller, whose), &id, deadline).await {
            tracing::warn!(
                code = problem.code(),
                "could not roll back a partly registered webhook"
            );
        }
        return Err(refusal);
    }
    tracing::info!(service = caller.service, webhook = %new.id, by = %caller.identity, "a webhook was registered");
    Ok(WebhookAnswer::new(&new, services))
}

/// The webhooks that were registered in the name of the caller's service, the oldest first.
///
/// # Errors
/// When the cluster does not answer for its entries.
pub(crate) async fn list(
    state: &BusinessState,
    caller: &Caller,
    deadline: Deadline,
) -> Result<Vec<WebhookAnswer>, Problem> {
    let mut found: BTreeMap<TaskId, WebhookAnswer> = BTreeMap::new();
    let Some(webhooks) = &state.webhooks else {
        return Ok(Vec::new());
    };
    for service in state.catalogue.iter() {
        let registered = webhooks.registry.of(service.name, deadline).await?;
        let own = registered.iter().filter(|it| it.owner == caller.service);
        for registered in own {
            let told = found.entry(registered.id);
            let told = told.or_insert_with(|| WebhookAnswer::new(registered, Vec::new()));
            told.services.push(service.name.to_owned());
        }
    }
    Ok(found.into_values().collect())
}

/// Has a webhook told of nothing any more, not even of what has happened. Callers name the service in whose name it was registered; operators
/// need not.
///
/// # Errors
/// 404 where there is none of that name, or it is another service's, or when the cluster does not answer for its entries.
pub(crate) async fn remove(
    state: &BusinessState,
    (caller, owner): (&Caller, Option<&str>),
    id: &str,
    deadline: Deadline,
) -> Result<(), Problem> {
    let (Some(webhooks), Some(id)) = (&state.webhooks, TaskId::parse(id)) else {
        return Err(nothing());
    };
    let mut was_there = false;
    for service in state.catalogue.iter() {
        let removed = webhooks
            .registry
            .remove(service.name, (owner, id), deadline);
        was_there |= removed.await?;
    }
    if !was_there {
        return Err(nothing());
    }
    tracing::info!(webhook = %id, by = %caller.identity, "a webhook was removed");
    Ok(())
}

/// The services whose tasks the caller may have told, by name.
fn services(state: &BusinessState, caller: &Caller) -> Result<Vec<String>, Problem> {
    let named: Vec<&str> = match state.catalogue.find(&caller.service) {
        Some(service) => {
            let mounts = service.profile.mounts.iter();
            let mounts = mounts.map(|mount| mount.service.as_str());
            std::iter::once(service.name).chain(mounts).collect()
        }
        None => state.catalogue.iter().map(|service| service.name).collect(),
    };
    let may = |service: &str| -> Result<(), Problem> {
        if let Some(address) = caller.address {
            state.access.check_place(service, address)?;
        }
        caller.check_service(service, Verb::Write)
    };
    let mut refusal = None;
    let mut services = Vec::new();
    for service in named {
        match may(service) {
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
    let told =
        format!("the limit of {REGISTERED_MAX} webhooks for the tasks of {service} is reached");
    Problem::new(StatusCode::CONFLICT, "webhooks_full", told)
        .hint("remove one that is no longer used; GET on the same path lists them")
}

fn no_tasks() -> Problem {
    let told = "no service on this node has tasks to report";
    Problem::new(StatusCode::CONFLICT, "no_tasks", told)
        .hint("start the node with its services: `ultrakv start --services`")
}
