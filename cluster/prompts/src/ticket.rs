//! Tickets, which tie an engine's lookup and retention to the gateway's request that caused them.
//!
//! The engine acts for a service of its own, and passes the ticket on unread. It is signed, since it names the service to charge.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;
use ultrakv_actors::RetainError;
use ultrakv_cache::{EffectiveDomain, opaque_key};
use ultrakv_config::DEFAULT_SERVICE;
use ultrakv_wire::NodeId;

use crate::Prompts;
use crate::message::Request;
use crate::miss::{Miss, Novelty};

const PURPOSE: &str = "UltraKV 2026-12 prompt ticket v1";
const TIMEOUT: Duration = Duration::from_secs(1);

/// A ticket whose signature is valid.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Ticket {
    node: NodeId,
    number: u64,
    /// `None` if the service shares blocks with others, and so must not learn what became of them.
    pub(crate) text: Option<Novelty>,
    service: String,
}

impl Ticket {
    /// The service that sent the request to the gateway.
    #[must_use]
    pub fn service(&self) -> &str {
        &self.service
    }
}

/// What is known so far of a request with a ticket.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PromptOutcome {
    /// The result of its first lookup.
    pub miss: Option<Miss>,
    /// How much of its prompt is retained.
    pub kept_tokens: Option<Result<u64, RetainError>>,
    /// Why only a part of it is. Omitted if there is no such reason.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<RetainError>,
}

/// A gateway's request whose outcome is collected until this is dropped.
pub struct Awaited {
    prompts: Arc<Prompts>,
    number: u64,
    /// The ticket, as the engine gets it.
    pub ticket: String,
    /// The outcome so far.
    pub outcome: watch::Receiver<PromptOutcome>,
}

impl Drop for Awaited {
    fn drop(&mut self) {
        self.prompts.awaited.lock().remove(&self.number);
    }
}

impl Prompts {
    /// Sends a part of a request's outcome to its gateway, in the background.
    pub(crate) fn notify(self: &Arc<Self>, ticket: &Ticket, outcome: PromptOutcome) {
        if ticket.node == self.node.me {
            return self.learn(ticket.number, outcome);
        }
        let prompts = Arc::clone(self);
        let ticket = ticket.clone();
        tokio::spawn(async move { prompts.report_outcome(&ticket, outcome).await });
    }

    /// Sends a part of a request's outcome to its gateway, and waits until that has it or has failed to respond.
    pub async fn report_outcome(self: &Arc<Self>, ticket: &Ticket, outcome: PromptOutcome) {
        if self.responds(ticket.node) {
            let deadline = self.node.clock.deadline(TIMEOUT);
            self.call(
                ticket.node,
                Request::Outcome(ticket.number, outcome),
                deadline,
            )
            .await;
        }
    }

    pub(crate) fn learn(&self, number: u64, part: PromptOutcome) {
        self.has_outcomes.store(true, Ordering::Relaxed);
        if let Some(outcome) = self.awaited.lock().get(&number) {
            outcome.send_modify(|known| {
                known.miss = known.miss.take().or(part.miss);
                // What was stored corrects what was reserved.
                known.kept_tokens = part.kept_tokens.or(known.kept_tokens);
                known.limit = known.limit.or(part.limit);
            });
        }
    }

    fn signature(&self, fields: &str) -> Option<String> {
        let view = self.node.consensus.view();
        let key =
            EffectiveDomain::from_bytes(view.services().find(DEFAULT_SERVICE)?.1.derive(PURPOSE));
        let digest = opaque_key(&key, fields.as_bytes());
        Some(format!(
            "{:032x}",
            u128::from_le_bytes(*digest.as_bytes().first_chunk()?)
        ))
    }

    /// Issues a ticket for a service's request; `None` before the cluster is founded.
    #[must_use]
    pub fn issue_ticket(self: &Arc<Self>, service: &str, text: Option<Novelty>) -> Option<Awaited> {
        let prompts = Arc::clone(self);
        let number = u64::from_le_bytes(prompts.node.entropy.draw().ok()?);
        let text = text.map_or_else(|| ".".to_owned(), |it| format!("{}.{}", it.changed, it.new));
        let fields = format!("{}.{number}.{text}.{service}", self.node.me);
        let ticket = format!("{}.{fields}", self.signature(&fields)?);
        let (sender, outcome) = watch::channel(PromptOutcome::default());
        prompts.awaited.lock().insert(number, sender);
        Some(Awaited {
            prompts,
            number,
            ticket,
            outcome,
        })
    }

    /// Reads a ticket; `None` unless a member of this cluster has issued it.
    #[must_use]
    pub fn read_ticket(&self, ticket: &str) -> Option<Ticket> {
        let (signature, fields) = ticket.split_once('.')?;
        // Signatures of both are compared, so that the time tells nothing about the right one.
        if self.signature(signature)? != self.signature(&self.signature(fields)?)? {
            return None;
        }
        let mut fields = fields.splitn(5, '.');
        Some(Ticket {
            node: NodeId::parse(fields.next()?)?,
            number: fields.next()?.parse().ok()?,
            text: (fields.next()?.parse().ok().zip(fields.next()?.parse().ok()))
                .map(|(changed, new)| Novelty { changed, new }),
            service: fields.next()?.to_owned(),
        })
    }

    /// Whether a connector has ever reported on a ticket of this node.
    #[must_use]
    pub fn has_outcomes(&self) -> bool {
        self.has_outcomes.load(Ordering::Relaxed)
    }
}
