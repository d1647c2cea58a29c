//! A backend over one or more external `OpenAI`-compatible servers that serve the same model.
//!
//! A prompt goes to the server that has seen its longest prefix. If that server is down, or fails before it has produced text,
//! the next one is tried, and after a pause all of them again. Once text has been streamed to the caller, another server may take
//! over only if the request is deterministic, and only while its output matches that text. The text and token counts are the
//! server's own.

mod affinity;
#[cfg(test)]
mod tests;
mod wire;

use std::time::Duration;

use axum::http::{Method, header};
use parking_lot::Mutex;
use ultrakv_actors::clock::Deadline;
use ultrakv_config::ModelSettings;
use ultrakv_gateway_core::outbound::{Call, Outbound, OutboundError, Reply, Target};

use self::affinity::{PrefixMap, ServerStatus, beginnings};
use self::wire::{ReadError, Reader};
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
}

/// Progress of a request to the model servers.
pub(crate) enum UpstreamEvent<'a> {
    /// A server was given it, and may be reading it.
    Sent,
    /// That one did not answer, or broke off.
    Unanswered,
    /// More text: every piece once, in order.
    Text(&'a str),
}

/// Why a server did not respond.
enum AttemptError {
    /// Another one may.
    Next,
    /// None would, or none may.
    Final(ProcessError),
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

    /// Has a prompt answered, and tells what is heard meanwhile. Dropping the future ends the generation.
    pub(crate) async fn answer(
        &self,
        asked: UpstreamRequest<'_>,
        heard: impl FnMut(UpstreamEvent<'_>) + Send,
    ) -> Result<Answer, ProcessError> {
        let salt = self.salted.then_some(asked.salt);
        let (route, body) = wire::request((&self.card.name, salt), asked.prompt, asked.sampling);
        let beginnings = beginnings(digest(asked.salt.as_bytes()), &text_of(asked.prompt));
        let mut told = EmittedText {
            text: String::new(),
            read: 0,
            heard,
        };
        for round in 0..ROUNDS_MAX {
            if round > 0 {
                tokio::time::sleep(ROUND_PAUSE * round).await;
            }
            for index in self.order(&beginnings) {
                let Some(target) = self.targets.get(index) else {
                    continue;
                };
                let path = path(target, route);
                let call = Call::new(Method::POST, path, Deadline::NEVER).json(&body);
                told.read = 0;
                (told.heard)(UpstreamEvent::Sent);
                let answered = ask(target, &call, &mut told).await;
                if answered.is_err() {
                    (told.heard)(UpstreamEvent::Unanswered);
                }
                match answered {
                    Ok(answer) => {
                        self.places.lock().note(&beginnings, index);
                        return Ok(answer);
                    }
                    Err(AttemptError::Final(error)) => return Err(error),
                    Err(AttemptError::Next) if told.text.is_empty() => {}
                    Err(AttemptError::Next) if asked.sampling.is_reproducible() => {}
                    Err(AttemptError::Next) => return Err(ProcessError::Lost),
                }
            }
        }
        Err(ProcessError::ServersAway)
    }

    fn order(&self, beginnings: &[u64]) -> Vec<usize> {
        let standing = |target: &Target| ServerStatus {
            available: target.is_available(),
            in_progress: target.in_progress(),
        };
        let servers: Vec<ServerStatus> = self.targets.iter().map(standing).collect();
        self.places.lock().order(beginnings, &servers)
    }
}

/// The text passed to the caller so far, from one server or several.
struct EmittedText<F> {
    text: String,
    /// How much of it the present server has said.
    read: usize,
    heard: F,
}

impl<F: FnMut(UpstreamEvent<'_>)> EmittedText<F> {
    /// Takes the present server's next piece; false when it says something else than was handed out.
    fn take(&mut self, piece: &str) -> bool {
        let known = self.text.get(self.read..).unwrap_or_default();
        let common = known.len().min(piece.len());
        if known.as_bytes().get(..common) != piece.as_bytes().get(..common) {
            return false;
        }
        self.read += piece.len();
        let new = piece.get(common..).unwrap_or_default();
        if !new.is_empty() {
            self.text.push_str(new);
            (self.heard)(UpstreamEvent::Text(new));
        }
        true
    }
}

/// Asks one server, and reads its answer to the end.
async fn ask(
    target: &Target,
    call: &Call,
    told: &mut EmittedText<impl FnMut(UpstreamEvent<'_>)>,
) -> Result<Answer, AttemptError> {
    let next = |error: OutboundError| match error {
        OutboundError::TooLong { .. } => {
            tracing::error!(%error, "a model server's response exceeds the size limit");
            AttemptError::Final(ProcessError::Lost)
        }
        _ => AttemptError::Next,
    };
    let mut reply = target.call_once(call).await.map_err(next)?;
    if !reply.status.is_success() {
        return Err(refused(target, reply).await);
    }
    let kind = reply.headers.get(header::CONTENT_TYPE);
    let streams = kind.is_none_or(|kind| !kind.as_bytes().starts_with(b"application/json"));
    let mut reader = Reader::default();
    if streams {
        while let Some(bytes) = reply.next().await.map_err(next)? {
            let text = reader
                .read(&bytes)
                .map_err(|wrong| failed(target, &wrong))?;
            if !told.take(&text) {
                return Err(other(target));
            }
        }
    } else {
        let whole = reply.whole().await.map_err(next)?;
        let text = reader
            .whole(&whole)
            .map_err(|wrong| failed(target, &wrong))?;
        if !told.take(&text) {
            return Err(other(target));
        }
    }
    // A connection may end as if all were said: only the server's word for it counts.
    if reader.finish.is_none() && !reader.done {
        return Err(failed(target, &ReadError::Form));
    }
    let usage = reader.usage.unwrap_or_default();
    Ok(Answer {
        text: told.text.clone(),
        prompt_tokens: usage.prompt_tokens,
        completion_tokens: usage.completion_tokens,
        finish: reader.finish.unwrap_or(Finish::Stop),
        reused_tokens: usage.cached_tokens(),
    })
}

/// What an answer without success means: the request's own fault, or this server's.
async fn refused(target: &Target, reply: Reply) -> AttemptError {
    let status = reply.status;
    let body = reply.whole().await.unwrap_or_default();
    let reason = wire::refusal(&body);
    if matches!(status.as_u16(), 400 | 413 | 422) {
        return AttemptError::Final(ProcessError::Refused { reason });
    }
    let (name, status) = (target.name(), status.as_u16());
    tracing::warn!(
        server = name,
        status,
        reason,
        "a model server rejected the request"
    );
    AttemptError::Next
}

fn failed(target: &Target, wrong: &ReadError) -> AttemptError {
    tracing::warn!(
        server = target.name(),
        ?wrong,
        "a model server reported an error during its response"
    );
    AttemptError::Next
}

/// Another server goes on differently: what was handed out cannot be taken back.
fn other(target: &Target) -> AttemptError {
    let server = target.name();
    tracing::warn!(
        server,
        "could not resume an interrupted response: the next server's text differs"
    );
    AttemptError::Final(ProcessError::Lost)
}

/// Many write the protocol's version into the address of a server, as its clients do.
fn path(target: &Target, route: &str) -> String {
    if target.ends_with("/v1") {
        format!("/{route}")
    } else {
        format!("/v1/{route}")
    }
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
