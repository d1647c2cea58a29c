//! Actions: the handlers behind profile routes.
//!
//! An action is independent of a route's path, fields and response shape. The profile maps the request to the action's
//! parameters, and builds the response from its result. To add an action, add a file here and register it in [`find`].

mod agent;
mod analyze;
mod batch;
mod document;
mod export;
mod forward;
mod generate;
mod label;
mod render;
mod reply;
mod stats;
mod systems;
mod task;
mod view;
mod workflow;

use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderMap;
use axum::response::Response;
use futures::future::BoxFuture;
use futures::stream::BoxStream;
use serde::de::DeserializeOwned;
use serde_json::Value;
use ultrakv_actors::clock::Deadline;
use ultrakv_config::Profile;
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::problem::Problem;
use ultrakv_gateway_inference::api::request_head::accepted;
use ultrakv_gateway_inference::process::CacheControl;
use ultrakv_services::analysis::Tongue;

use self::analyze::{Analyze, Measure};
use super::Prepared;
use crate::BusinessState;

/// Does the work of a route.
pub(crate) trait Action: Send + Sync {
    /// What a profile may tell it and may ask it. Whatever else a profile says is refused at start.
    fn terms(&self) -> ActionSignature;

    /// What it finds wrong in `with` as a profile writes it, before any door opens.
    fn check(&self, _with: &Value) -> Result<(), String> {
        Ok(())
    }

    /// Whether it can tell its text while it is made, where the caller asks for that.
    fn tells_pieces(&self) -> bool {
        false
    }

    /// In what form it answers when all goes well, with `with` as a profile writes it.
    fn form(&self, _with: &Value) -> ReplyKind {
        ReplyKind::Data
    }

    /// Does the work.
    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>>;
}

/// The kind of response that an action gives on success.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplyKind {
    /// Data, which the profile's `answer` may shape.
    Data,
    /// A document as a file, in any of the formats.
    File,
    /// Whatever another server says, its status included.
    Foreign,
    /// In none: it is not built yet.
    Unbuilt,
}

/// The parameters that an action takes and the result fields that a profile may use.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ActionSignature {
    /// Parameters that `with` must have.
    pub(crate) needs: &'static [&'static str],
    /// Parameters that it may have.
    pub(crate) takes: &'static [&'static str],
    /// What `answer` may name of `result`; nothing when the action does not know its result's fields beforehand.
    pub(crate) tells: &'static [&'static str],
}

/// One request, checked.
#[derive(Clone)]
pub(crate) struct Call {
    /// Everything that a handler may reach.
    pub(crate) state: BusinessState,
    /// The service that was asked.
    pub(crate) service: Arc<Profile>,
    /// The route that was asked.
    pub(crate) route: Arc<Prepared>,
    /// On whose behalf: the domain of blocks and entries.
    pub(crate) caller: Caller,
    /// The fields of path, query and body together, with their defaults; `null` where nothing was given.
    pub(crate) request: Value,
    /// The parameters of `with`, filled in.
    pub(crate) with: Value,
    /// When the answer must be out.
    pub(crate) deadline: Deadline,
    /// The language that the caller reads.
    pub(crate) tongue: Tongue,
    /// The request's name in logs and answers.
    pub(crate) request_id: String,
    /// A new name for what the request makes: `id` in expressions.
    pub(crate) id: String,
    /// When it came, as RFC 3339 writes it: `now` in expressions.
    pub(crate) now: String,
    /// How far the caller lets caches be used.
    pub(crate) cache: CacheControl,
    /// Whether the caller reads events.
    pub(crate) events: Events,
    /// What the caller sent beside it.
    pub(crate) headers: HeaderMap,
}

/// Whether a caller reads server-sent events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Events {
    /// It is another service, which reads one answer.
    Never,
    /// If it says so in the request.
    Possible,
    /// It asked for them in `Accept`, and for no JSON.
    Wanted,
}

/// What an action answers.
pub(crate) enum Reply {
    /// Data, out of which the profile's `answer` makes the response.
    Data(Value),
    /// Text as it is made, and such data at its end.
    Pieces(BoxStream<'static, Result<Piece, Problem>>),
    /// A response as it stands: a file, or a stream of events.
    Whole(Response),
}

/// A piece of what an action says.
pub(crate) enum Piece {
    /// More text.
    Text(String),
    /// The data that the answer is made of; nothing follows.
    Result(Value),
}

impl Events {
    /// What the head of a request says.
    pub(crate) fn of(headers: &HeaderMap) -> Self {
        // What takes neither may still take a file.
        let accepted = accepted(headers);
        if accepted.is_ok_and(|accepted| accepted.events && !accepted.json) {
            Self::Wanted
        } else {
            Self::Possible
        }
    }

    /// Whether the answer comes in events, when the request itself says this about it.
    pub(crate) fn are_sent(self, stream: Option<bool>) -> bool {
        self != Self::Never && stream.unwrap_or(self == Self::Wanted)
    }
}

impl Call {
    /// How long answers of the service are good for.
    pub(crate) fn ttl(&self) -> Duration {
        let services = self.state.processor.services();
        let own = services.response_ttl(&self.service.name);
        own.unwrap_or(self.state.settings.process.response_ttl)
    }

    /// The parameters as the action reads them.
    ///
    /// # Errors
    /// When a profile fills a parameter with something that it cannot be for this request.
    pub(crate) fn parameters<T: DeserializeOwned>(&self) -> Result<T, Problem> {
        serde_path_to_error::deserialize(&self.with).map_err(|error| {
            tracing::error!(
                file = self.service.file, line = self.route.route.line, %error,
                "a profile's `with` produced invalid parameters"
            );
            Problem::internal("profile_broken")
        })
    }
}

/// The action of that name.
pub(crate) fn find(name: &str) -> Option<&'static dyn Action> {
    let (_, action) = ACTIONS.iter().find(|(known, _)| *known == name)?;
    Some(*action)
}

/// Every action's name.
pub(crate) fn names() -> impl Iterator<Item = &'static str> {
    ACTIONS.iter().map(|(name, _)| *name)
}

/// Every action by its name.
const ACTIONS: &[(&str, &dyn Action)] = &[
    ("generate", &generate::Generate),
    ("analyze", &Analyze(Measure::Redundancy)),
    ("similarity", &Analyze(Measure::Similarity)),
    ("compare", &Analyze(Measure::Comparison)),
    ("quality", &Analyze(Measure::Quality)),
    ("render", &render::Render),
    ("reply", &reply::Plain),
    ("systems", &systems::Systems),
    ("route", &systems::Route),
    ("forward", &forward::Forward),
    ("passages", &systems::RecentRequests),
    ("recall", &systems::Recall),
    ("operate", &systems::Operate),
    ("figures", &stats::ServiceStats),
    ("not_built", &reply::NotBuilt),
    ("batch", &batch::Batch),
    ("clear", &stats::Clear),
    ("document", &document::Document),
    ("export", &export::Export),
    ("validate", &export::Validate),
    ("task", &task::Task),
    ("agents", &agent::Agents),
    ("agent", &agent::RunAgent),
    ("workflow", &workflow::Workflow),
];
