//! Actions: the handlers behind profile routes.
//!
//! An action is independent of a route's path, fields and response shape. The profile maps the request to the action's
//! parameters, and builds the response from its result. To add an action, add a file here and register it in [`find`].

mod agent;
mod analyze;
mod batch;
mod corpus;
mod delete;
mod document;
mod export;
mod forward;
mod generate;
mod label;
mod references;
mod render;
mod reply;
mod semantic;
mod stats;
mod systems;
mod task;
pub(super) mod view;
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
use ultrakv_services::analysis::OutputLanguage;
use ultrakv_services::export::Locale;

use self::analyze::{Analyze, Measure};
pub use self::semantic::SentenceModel;
use super::Prepared;
use super::language::{first_choice, named_language};
use crate::BusinessState;
use crate::references::References;

/// The handler that executes a route of a business service.
pub(crate) trait Action: Send + Sync {
    /// Returns the parameters that a profile may pass and the result fields that it may use. Anything else is refused at startup.
    fn signature(&self) -> ActionSignature;

    /// Validates the action's unevaluated parameters (a route's `with` section), before any listener opens.
    fn check(&self, _with: &Value) -> Result<(), String> {
        Ok(())
    }

    /// Whether the action can stream its text, if the caller requests that.
    fn can_stream(&self) -> bool {
        false
    }

    /// Whether text files can stand for a route's body, if that has the field `content` or `documents`.
    fn takes_files(&self) -> bool {
        false
    }

    /// Whether the route's JSON is wrapped and unwrapped by [`ultrakv_services::workflow::long_numbers`].
    fn keeps_long_numbers(&self) -> bool {
        false
    }

    /// Returns the kind of response on success, given the profile's unevaluated `with`.
    fn reply_kind(&self, _with: &Value) -> ReplyKind {
        ReplyKind::Data
    }

    /// Executes the action for one request.
    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>>;
}

/// The kind of response that an action gives on success.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ReplyKind {
    /// The action returns JSON data, which the profile's response template may shape.
    Data,
    /// The action returns a document as a file, in any export format.
    File,
    /// An upstream server's response, including its status.
    Upstream,
    /// No response: the route is not implemented yet.
    NotImplemented,
}

/// The parameters that an action takes and the result fields that a profile may use.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ActionSignature {
    /// The action's parameters that a route's `with` section must have.
    pub(crate) required: &'static [&'static str],
    /// The action's parameters that a route's `with` section may have.
    pub(crate) optional: &'static [&'static str],
    /// The fields of `result` that the profile's response template may use; empty if they are not known in advance.
    pub(crate) result_fields: &'static [&'static str],
}

/// A validated request to a business service, as its action receives it.
#[derive(Clone)]
pub(crate) struct Call {
    /// The shared state of the business services.
    pub(crate) state: BusinessState,
    /// The service that was called.
    pub(crate) service: Arc<Profile>,
    /// The route that was called.
    pub(crate) route: Arc<Prepared>,
    /// The caller, which determines the domain of blocks and entries.
    pub(crate) caller: Caller,
    /// The fields of path, query and body together, with their defaults; `null` where nothing was given.
    pub(crate) request: Value,
    /// The action's parameters, from the route's `with` section, with their expressions evaluated.
    pub(crate) with: Value,
    /// The deadline for the response.
    pub(crate) deadline: Deadline,
    /// The caller's language.
    pub(crate) language: OutputLanguage,
    /// The request's id in logs and responses.
    pub(crate) request_id: String,
    /// A new id for whatever the request creates: `id` in expressions.
    pub(crate) id: String,
    /// The arrival time in RFC 3339 format: `now` in expressions.
    pub(crate) now: String,
    /// The caller's `Cache-Control`.
    pub(crate) cache: CacheControl,
    /// Whether the caller reads server-sent events.
    pub(crate) events: Events,
    /// The request's headers.
    pub(crate) headers: HeaderMap,
    /// The path below which the caller reaches this service's routes: `prefix` in expressions.
    pub(crate) prefix: String,
}

/// Whether a caller reads server-sent events.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Events {
    /// The response is never streamed: the caller is another service, which reads a single response.
    Never,
    /// The response is streamed only if the request sets `stream`.
    Possible,
    /// The caller asks for a stream: its `Accept` header lists server-sent events and not JSON.
    Wanted,
}

/// The result of an action.
pub(crate) enum Reply {
    /// Data, from which the profile's response template builds the response.
    Data(Value),
    /// Streamed text, followed by the result data.
    Pieces(BoxStream<'static, Result<Piece, Problem>>),
    /// A finished response: a file, or a stream of events.
    Whole(Response),
}

/// An item of an action's streamed result.
pub(crate) enum Piece {
    /// The next piece of streamed text.
    Text(String),
    /// The result data; nothing follows.
    Result(Value),
}

impl Events {
    /// Reads from the `Accept` header whether the caller wants server-sent events.
    pub(crate) fn of(headers: &HeaderMap) -> Self {
        // A client that accepts neither JSON nor events may still accept a file.
        let accepted = accepted(headers);
        if accepted.is_ok_and(|accepted| accepted.events && !accepted.json) {
            Self::Wanted
        } else {
            Self::Possible
        }
    }

    /// Whether the response is streamed, given the request's `stream` parameter.
    pub(crate) fn are_sent(self, stream: Option<bool>) -> bool {
        self != Self::Never && stream.unwrap_or(self == Self::Wanted)
    }
}

impl Call {
    /// The language that the caller asks for, if it names one.
    pub(crate) fn preferred_language(&self) -> Option<OutputLanguage> {
        named_language(&self.headers)
    }

    /// The caller's locale, with the tag that it has `given` for a document.
    pub(crate) fn locale(&self, given: Option<String>) -> Locale {
        Locale::new(given, first_choice(&self.headers).map(str::to_owned))
    }

    pub(crate) fn references(&self) -> References<'_> {
        References {
            tasks: &self.state.tasks,
            service: &self.caller.service,
            deadline: self.deadline,
        }
    }

    /// Returns the TTL of the service's cached responses.
    pub(crate) fn ttl(&self) -> Duration {
        let services = self.state.processor.services();
        let own = services.response_ttl(&self.service.name);
        own.unwrap_or(self.state.settings.process.response_ttl)
    }

    /// Deserializes the action's parameters from `with`.
    ///
    /// # Errors
    /// If the profile produced an invalid parameter for this request.
    pub(crate) fn parameters<T: DeserializeOwned>(&self) -> Result<T, Problem> {
        serde_path_to_error::deserialize(&self.with).map_err(|error| {
            tracing::error!(
                code = "profile_broken",
                file = self.service.file, line = self.route.route.line, %error,
                "a profile's `with` produced invalid parameters"
            );
            Problem::internal("profile_broken")
        })
    }
}

/// Returns the route action named `name`.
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
    ("corpus", &corpus::Corpus),
    ("references", &references::References),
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
    ("delete", &delete::Delete),
    ("document", &document::Document),
    ("export", &export::Export),
    ("validate", &export::Validate),
    ("task", &task::Task),
    ("agents", &agent::Agents),
    ("agent", &agent::RunAgent),
    ("workflow", &workflow::Workflow),
];
