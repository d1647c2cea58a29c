//! Tells a client why its prompt missed, and whether it is kept. The engine's connector passes a ticket to the cache, which reports back.

use std::fmt::{self, Write as _};
use std::sync::atomic::{AtomicBool, Ordering};

use axum::http::HeaderMap;
use ultrakv_cluster::ClusterHandle;
use ultrakv_cluster::prompt::{
    Awaited, IN_MEMORY_SUFFIX, Miss, MissReason, Novelty, PromptOutcome,
};
use ultrakv_gateway_core::edge::spans::sampled_parent;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::api::Api;
use super::keep::{CacheUsage, Keep};
use super::novelty::Position;
use super::object::{Edit, json_text};
use super::privacy::SAVE;
use super::prompt::Part;
use super::{Servers, UpstreamRequest};
use crate::process::ModelOutput;

const MISS: &str = "x-ultrakv-miss";
const RETENTION: &str = "x-ultrakv-retention";

/// What is known of a request's use of the cache.
pub(crate) struct Explanation {
    api: Api,
    text: Novelty,
    position: Option<Position>,
    keep: Keep,
    /// Whether the prompt must stay off the disks, and its salt does not tell the nodes so.
    forbids_save: bool,
    awaited: Option<Awaited>,
    /// Whether a connector may report on the request even if no lookup of it has been reported.
    expects_report: bool,
    /// Whether the server had far more of the prompt cached than this gateway has seen, so that the text explains nothing.
    is_known_elsewhere: AtomicBool,
}

impl fmt::Debug for Explanation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Explanation")
    }
}

impl Servers {
    /// Whether engines of this fleet are known to look up prompts in the cluster.
    pub(super) fn has_connectors(&self, cluster: &ClusterHandle, model: &str) -> bool {
        let is_ours = |name: &str| name == model || self.fleet.lists(name);
        cluster.prompts().is_looked_up(is_ours)
    }

    /// Compares a prompt with its tenant's earlier ones, and issues a ticket if a connector may take it.
    pub(super) fn explain(
        &self,
        request: &UpstreamRequest<'_>,
        parts: &[Part<'_>],
    ) -> Option<Explanation> {
        let raw = &request.raw;
        let (cluster, service) = request.tenant?;
        let explains = cluster.prompts().explains_misses();
        let is_needed = explains || raw.keep.is_some();
        if !raw.api.generates() || !is_needed {
            return None;
        }
        let seed = xxh3_64_with_seed(raw.model.as_bytes(), xxh3_64(request.salt.as_bytes()));
        let (text, position) = if explains {
            self.routing.texts.compare(seed, parts)
        } else {
            Default::default()
        };
        let has_connectors = self.has_connectors(cluster, &raw.model);
        // Without salts the tenants share blocks, and a reason would tell of the others' prompts. A server that takes no salt may also
        // refuse the ticket's field.
        let keep = raw
            .keep
            .clone()
            .filter(|it| self.salted || has_connectors || it.is_ours);
        let keep = keep.unwrap_or_default();
        // An encoder connector's lookups are not among those, and vLLM takes the field even without a connector.
        let wants_memory = raw.keep.as_ref().is_some_and(|it| it.is_in_memory);
        let is_in_memory =
            keep.is_in_memory || wants_memory && self.fleet.owners(&raw.model).iter().eq(["vllm"]);
        let needs_ticket = keep.seconds().is_some() || explains && self.salted && has_connectors;
        Some(Explanation {
            api: raw.api,
            text,
            position,
            forbids_save: is_in_memory
                && !(self.salted && request.salt.ends_with(IN_MEMORY_SUFFIX)),
            keep,
            awaited: needs_ticket
                .then(|| {
                    cluster
                        .prompts()
                        .issue_ticket(service, self.salted.then_some(text))
                })
                .flatten(),
            is_known_elsewhere: AtomicBool::new(false),
            expects_report: has_connectors || !explains && cluster.prompts().has_outcomes(),
        })
    }
}

impl Explanation {
    /// The fields to add to the request's `kv_transfer_params`.
    pub(super) fn transfer_params(&self) -> Vec<Edit<'static>> {
        let mut params = Vec::new();
        // An engine that took it nonetheless would charge its own service.
        if self.keep.is_ours && self.keep.is_invalid {
            params.push(("ultrakv_keep", None));
        }
        if self.forbids_save {
            params.push((SAVE, json_text(false)));
        }
        if let Some(awaited) = &self.awaited {
            params.push(("ultrakv_ticket", json_text(&awaited.ticket)));
            params
                .extend(sampled_parent().map(|parent| ("ultrakv_traceparent", json_text(parent))));
            params.extend(self.keep.transfer_params());
        }
        params
    }

    /// Counts the missed tokens of a response from a server without a connector.
    pub(super) fn count(
        &self,
        cluster: &ClusterHandle,
        service: &str,
        model: &str,
        output: &ModelOutput,
    ) {
        let missed = output.prompt_tokens.saturating_sub(output.reused_tokens);
        let unseen =
            u64::from(output.prompt_tokens) * u64::from(self.text.changed + self.text.new) / 1_000;
        self.is_known_elsewhere
            .store(u64::from(missed) < unseen / 2, Ordering::Relaxed);
        let is_reported = |it: &Awaited| self.expects_report || it.outcome.borrow().miss.is_some();
        if cluster.prompts().explains_misses() && !self.awaited.as_ref().is_some_and(is_reported) {
            let miss = Miss::of(
                output.reused_tokens.into(),
                MissReason::NeverSeen,
                missed.into(),
            );
            cluster
                .prompts()
                .count_miss(service, model, &miss.refined(self.text));
        }
    }

    fn outcome(&self) -> PromptOutcome {
        self.awaited
            .as_ref()
            .map(|it| it.outcome.borrow().clone())
            .unwrap_or_default()
    }

    /// Adds the headers of a response that has begun, from what the cache has reported so far. If the client wants the prompt kept, it
    /// returns what `usage` should say.
    pub(crate) fn add_headers(&self, headers: &mut HeaderMap) -> Option<CacheUsage> {
        let outcome = self.outcome();
        let mut add = |name: &'static str, value: String| {
            value
                .parse()
                .map(|value| headers.insert(name, value))
                .is_ok()
        };
        let Novelty { changed, new } = self.text;
        let is_unseen = changed + new > 0 && !self.is_known_elsewhere.load(Ordering::Relaxed);
        let by_text = if changed > new {
            MissReason::PromptChanged
        } else {
            MissReason::NeverSeen
        };
        let reason = outcome
            .miss
            .as_ref()
            .map_or(is_unseen.then_some(by_text), Miss::main_reason);
        if let Some(reason) = reason {
            let mut value = reason.describe().0.to_owned();
            if reason == MissReason::Evicted
                && let Some(miss) = outcome.miss.as_ref()
            {
                let _infallible = write!(value, "; last_used={}", miss.last_used_ms / 1_000);
            }
            let _infallible = self
                .position
                .map(|position| write!(value, "; at={position}"));
            add(MISS, value);
        }
        add(RETENTION, self.retention(&outcome)?);
        self.keep.seconds()?;
        Some(CacheUsage::new(
            self.api,
            &self.keep,
            self.awaited.as_ref()?.outcome.clone(),
        ))
    }

    fn retention(&self, outcome: &PromptOutcome) -> Option<String> {
        if self.keep.is_invalid {
            return Some("refused; reason=retention_invalid".to_owned());
        }
        let seconds = self.keep.seconds()?;
        Some(match (outcome.kept_tokens, outcome.limit) {
            (Some(Ok(tokens)), None) => format!("kept; tokens={tokens}; ttl={seconds}"),
            (Some(Ok(tokens)), Some(limit)) => format!(
                "kept; tokens={tokens}; ttl={seconds}; limit={}",
                limit.code()
            ),
            (Some(Err(error)), _) => format!("refused; reason={}", error.code()),
            (None, _) => "unconfirmed".to_owned(),
        })
    }
}
