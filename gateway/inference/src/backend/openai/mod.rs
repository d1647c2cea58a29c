//! A backend over one or more external `OpenAI`-compatible servers that serve the same model.
//!
//! A prompt goes to the server that has seen its longest prefix. If that server fails, the next one is tried, and after a pause
//! all of them again. [`progress`] decides whether a response that has begun can continue elsewhere.
//!
//! A request can make a healthy server fail, so an error counts for the circuit breaker only if a probe confirms it.

mod affinity;
mod attempt;
mod chunks;
mod progress;
mod request;
#[cfg(test)]
mod tests;
mod wire;

use std::collections::BTreeSet;
use std::time::Duration;

use parking_lot::Mutex;
use serde_json::Value;
use ultrakv_config::ModelSettings;
use ultrakv_gateway_core::outbound::{Outbound, OutboundError, Target};

use self::affinity::{PrefixMap, ServerStatus, beginnings};
use self::attempt::{Attempt, AttemptError, Response, probe};
use self::chunks::choices;
pub(crate) use self::chunks::chunks_of;
use self::progress::Progress;
pub(crate) use self::request::RawRequest;
pub(crate) use self::wire::Rejection;
use super::ModelCard;
use crate::process::{Answer, Finish, ProcessError, Prompt, Sampling};

/// How often all servers are asked: enough to outlive a restart behind a load balancer, too few to be a storm.
const ROUNDS_MAX: u32 = 3;
/// The pause before the second round; it doubles before the third.
const ROUND_PAUSE: Duration = Duration::from_millis(250);

/// The servers of one model.
#[derive(Debug)]
pub struct Servers {
    card: ModelCard,
    targets: Vec<Target>,
    salted: bool,
    places: Mutex<PrefixMap>,
}

/// The inputs that determine a response.
#[derive(Debug, Clone, Copy)]
pub(crate) struct UpstreamRequest<'a> {
    pub(crate) prompt: &'a Prompt,
    pub(crate) sampling: &'a Sampling,
    /// A name for who may share prefixes with whom, which tells nothing else.
    pub(crate) salt: &'a str,
    /// The client's own request, if it is relayed. Then `prompt` and `sampling` only guide routing and retries.
    pub(crate) relayed: Option<&'a RawRequest>,
}

/// Progress of a request to the model servers.
pub(crate) enum UpstreamEvent<'a> {
    /// A server was given it, and may be reading it.
    Sent,
    /// That one did not answer, or broke off.
    Unanswered,
    /// The next chunk of the response, with the new text of its first choice.
    Chunk(&'a Value, &'a str),
}

/// A server's response.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Completed {
    /// For a relayed request, its text is the whole response as JSON.
    pub(crate) answer: Answer,
    /// Whether every choice ended normally, so that the response may be cached.
    pub(crate) is_cacheable: bool,
}

/// Why no server gave a response.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    Rejected(Rejection),
    Error(ProcessError),
}

impl Servers {
    /// The servers that the settings name; none when they name none.
    ///
    /// # Errors
    /// [`OutboundError::UnknownTarget`] for a name that no target has.
    pub fn new(
        settings: &ModelSettings,
        outbound: &Outbound,
    ) -> Result<Option<Self>, OutboundError> {
        if settings.servers.is_empty() {
            return Ok(None);
        }
        let targets = settings.servers.iter();
        let targets = targets.map(|name| outbound.target(name).cloned());
        let card = ModelCard {
            name: settings.name.clone().unwrap_or_default(),
            context_tokens: settings
                .context_tokens_max
                .and_then(|tokens| usize::try_from(tokens).ok()),
            gpu: false,
        };
        Ok(Some(Self {
            card,
            targets: targets.collect::<Result<_, _>>()?,
            salted: settings.server_salt,
            places: Mutex::default(),
        }))
    }

    /// What doors may say about the model.
    #[must_use]
    pub const fn card(&self) -> &ModelCard {
        &self.card
    }

    /// Gets a response from one of the servers, and reports progress meanwhile. Dropping the future ends the generation.
    pub(crate) async fn answer(
        &self,
        request: UpstreamRequest<'_>,
        mut report: impl FnMut(UpstreamEvent<'_>) + Send,
    ) -> Result<Completed, Failure> {
        let attempt = self.attempt(request);
        let beginnings = beginnings(digest(request.salt.as_bytes()), &text_of(request.prompt));
        let mut progress = Progress::default();
        let mut probed = BTreeSet::new();
        for round in 0..ROUNDS_MAX {
            if round > 0 {
                tokio::time::sleep(ROUND_PAUSE * round).await;
            }
            let (mut last, mut is_transient) = (None, false);
            for (index, target) in self.order(&beginnings) {
                report(UpstreamEvent::Sent);
                let emit =
                    |chunk: &Value| report(UpstreamEvent::Chunk(chunk, progress::text_of(chunk)));
                let error = match attempt.run(target, &mut progress, emit).await {
                    Ok(response) => {
                        target.judge(true);
                        self.places.lock().note(&beginnings, index);
                        return completed(response, attempt.is_relayed);
                    }
                    Err(error) => error,
                };
                report(UpstreamEvent::Unanswered);
                let rejection = judge(target, error, || probed.insert(index)).await?;
                if !progress.resume(request.sampling.is_reproducible()) {
                    let rejection = rejection.filter(|_| attempt.is_relayed);
                    return Err(
                        rejection.map_or(Failure::Error(ProcessError::Lost), Failure::Rejected)
                    );
                }
                is_transient |= rejection
                    .as_ref()
                    .is_none_or(|rejection| rejection.status >= 500);
                last = rejection
                    .filter(|rejection| (400..=500).contains(&rejection.status))
                    .or(last);
            }
            if let Some(rejection) =
                last.filter(|_| attempt.is_relayed && (!is_transient || round + 1 == ROUNDS_MAX))
            {
                return Err(Failure::Rejected(rejection));
            }
        }
        Err(Failure::Error(ProcessError::ServersAway))
    }

    fn attempt(&self, request: UpstreamRequest<'_>) -> Attempt {
        let built;
        let raw = if let Some(relayed) = request.relayed {
            relayed
        } else {
            built = RawRequest::of(&self.card.name, request.prompt, request.sampling);
            &built
        };
        Attempt {
            route: if raw.is_chat {
                "chat/completions"
            } else {
                "completions"
            },
            body: raw.body(self.salted.then_some(request.salt)).into(),
            canary: raw.canary().into(),
            is_stream: raw.is_stream(),
            is_relayed: request.relayed.is_some(),
        }
    }

    fn order(&self, beginnings: &[u64]) -> Vec<(usize, &Target)> {
        let standing = |target: &Target| ServerStatus {
            available: target.is_available(),
            in_progress: target.in_progress(),
        };
        let servers: Vec<ServerStatus> = self.targets.iter().map(standing).collect();
        let order = self.places.lock().order(beginnings, &servers);
        order
            .into_iter()
            .filter_map(|index| Some((index, self.targets.get(index)?)))
            .collect()
    }
}

/// Reports a failed attempt to the circuit breaker, at most once for a request. Fails if no other server would do better.
async fn judge(
    target: &Target,
    error: AttemptError,
    is_first: impl FnOnce() -> bool,
) -> Result<Option<Rejection>, Failure> {
    let rejection = match error {
        AttemptError::Lost => return Err(Failure::Error(ProcessError::Lost)),
        AttemptError::Unsent => return Ok(None),
        AttemptError::Silent => {
            // A server lists its models even when its engine hangs.
            if is_first() {
                target.judge(false);
            }
            tracing::warn!(server = target.name(), "a model server is silent");
            return Ok(None);
        }
        AttemptError::Broken => None,
        AttemptError::Rejected(rejection) => Some(rejection),
    };
    let status = rejection.as_ref().map(|rejection| rejection.status);
    if status.is_some_and(|status| status < 500) {
        target.judge(true);
    } else if is_first() {
        // llama.cpp responds with 500 to a conversation that its template refuses.
        target.judge(probe(target).await.unwrap_or(status == Some(500)));
    }
    match rejection {
        // The other 4xx statuses can be particular to one server.
        Some(rejection) if matches!(rejection.status, 400 | 402 | 405..=407 | 409..=428 | 430..=499) => {
            Err(Failure::Rejected(rejection))
        }
        rejection => {
            let reason = rejection.as_ref().map(Rejection::message);
            tracing::warn!(
                server = target.name(),
                status,
                reason,
                "a model server failed"
            );
            Ok(rejection)
        }
    }
}

fn completed(
    Response {
        body,
        is_terminated,
    }: Response,
    is_relayed: bool,
) -> Result<Completed, Failure> {
    let count = |pointer| {
        body.pointer(pointer)
            .and_then(Value::as_u64)
            .and_then(|count| u32::try_from(count).ok())
            .unwrap_or(0)
    };
    let reasons: Vec<_> = choices(&body)
        .iter()
        .map(|choice| choice.get("finish_reason").and_then(Value::as_str))
        .collect();
    let text = if is_relayed {
        body.to_string()
    } else if reasons.contains(&Some("content_filter")) {
        let reason = "its content filter ended the response".to_owned();
        return Err(Failure::Error(ProcessError::Refused { reason }));
    } else {
        let text = body
            .pointer("/choices/0/message/content")
            .and_then(Value::as_str);
        text.unwrap_or_else(|| progress::text_of(&body)).to_owned()
    };
    let is_normal =
        |reason: &Option<&str>| matches!(reason, Some("stop" | "length" | "tool_calls"));
    let prompt_tokens = count("/usage/prompt_tokens");
    Ok(Completed {
        is_cacheable: is_terminated
            && !text.is_empty()
            && !reasons.is_empty()
            && reasons.iter().all(is_normal),
        answer: Answer {
            text,
            prompt_tokens,
            completion_tokens: count("/usage/completion_tokens"),
            finish: if reasons.contains(&Some("length")) {
                Finish::Length
            } else {
                Finish::Stop
            },
            reused_tokens: count("/usage/prompt_tokens_details/cached_tokens").min(prompt_tokens),
        },
    })
}

/// A prompt as bytes of which equal beginnings are equal beginnings to a server.
fn text_of(prompt: &Prompt) -> Vec<u8> {
    match prompt {
        Prompt::Text(text) | Prompt::Rendered(text) => text.clone().into_bytes(),
        Prompt::Tokens(tokens) => tokens
            .iter()
            .flat_map(|token| token.to_le_bytes())
            .collect(),
        Prompt::Chat(messages) => {
            let parts = messages.iter();
            let parts =
                parts.flat_map(|said| [said.role.name().as_bytes(), said.content.as_bytes()]);
            parts.collect::<Vec<_>>().concat()
        }
    }
}

fn digest(salt: &[u8]) -> u64 {
    xxhash_rust::xxh3::xxh3_64(salt)
}
