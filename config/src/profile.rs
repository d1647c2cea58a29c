//! Service profiles: a service's name and routes, with the inputs, action and response of each route.
//!
//! Each file defines one service. `config/services/*.yaml` are built into the binary; the directory `service_doors.profiles`
//! adds more, or replaces those of the same name. A profile's `settings` takes the keys of `services.<name>`, and a settings
//! file overrides it.

mod field;
mod find;
mod read;

use std::time::Duration;

use serde::Deserialize;
use serde_json::Value;

pub use field::{Field, FieldKind, Fields};
pub(crate) use find::collect;

/// A text in both response languages, English and Spanish.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LocalizedText {
    /// The English text.
    pub en: String,
    /// The Spanish text.
    pub es: String,
}

/// The definition of one service.
#[derive(Debug, Clone, PartialEq)]
pub struct Profile {
    /// The name of the profile's file, for errors that are found later.
    pub file: String,
    /// The text of the profile's file, verbatim.
    pub text: String,
    /// The service's name in settings, tokens, metrics and requests to other services.
    pub name: String,
    /// The service's display name.
    pub title: LocalizedText,
    /// A one-sentence description of the service.
    pub summary: LocalizedText,
    /// System prompt that starts every prompt of the service, so that requests share its keys and values.
    pub system: Option<String>,
    /// The service's URL path prefixes; every route is served under each prefix.
    pub prefixes: Vec<String>,
    /// Whether the service's listener also serves `/api/v1/kv-cache/*`.
    pub kv_cache: bool,
    /// Whether webhooks can be registered on the service's listener.
    pub webhooks: bool,
    /// Other services whose routes are also served on this service's listener.
    pub mounts: Vec<Mount>,
    /// The service's routes.
    pub routes: Vec<Route>,
}

/// The routes of another service under a prefix.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Mount {
    /// Path prefix that replaces the mounted service's own prefixes.
    pub prefix: String,
    /// Name of the mounted service.
    pub service: String,
}

/// An HTTP method.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Method {
    /// `GET`.
    Get,
    /// `POST`.
    Post,
    /// `PUT`.
    Put,
    /// `PATCH`.
    Patch,
    /// `DELETE`.
    Delete,
}

impl Method {
    /// Every method.
    pub const ALL: [Self; 5] = [Self::Get, Self::Post, Self::Put, Self::Patch, Self::Delete];

    /// Returns the method's name in upper case.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Get => "GET",
            Self::Post => "POST",
            Self::Put => "PUT",
            Self::Patch => "PATCH",
            Self::Delete => "DELETE",
        }
    }

    /// The HTTP method named `name`, ignoring case.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|method| method.name().eq_ignore_ascii_case(name))
    }
}

/// How a route's response is stored for later requests.
#[derive(Debug, Clone, PartialEq)]
pub struct Keep {
    /// The name under which the response is stored, with `{{ expressions }}`; another route's `find` looks it up by this name.
    pub name: String,
    /// The value to store, if it is not the response itself.
    pub value: Value,
    /// The stored response's time to live; defaults to `cache.work_retention` if `firmly`, and else to the service's response TTL.
    pub ttl: Option<Duration>,
    /// Whether the stored response is exempt from eviction.
    pub firmly: bool,
    /// The task kind that is reported to webhooks; if `None`, webhooks are not notified.
    pub told_as: Option<String>,
}

/// One route of a service.
#[derive(Debug, Clone, PartialEq)]
pub struct Route {
    /// The route's line number in the profile, from 1.
    pub line: u64,
    /// HTTP method.
    pub method: Method,
    /// Paths below each prefix, such as `/task/{id}`. The first names the route; the others are aliases.
    pub paths: Vec<String>,
    /// A one-sentence description of the route.
    pub summary: LocalizedText,
    /// Query parameters, and the types of path parameters that are not plain strings.
    pub query: Fields,
    /// Fields of the request body; `None` if the route takes no body.
    pub body: Option<Fields>,
    /// Name of a stored value that the route needs, with `{{ expressions }}`. The response is 404 if the value is missing.
    pub find: Option<String>,
    /// How the response is stored for later requests.
    pub keep: Option<Keep>,
    /// Name of the action that handles the request.
    pub action: String,
    /// Arguments of the action: any JSON, whose strings may contain `{{ expressions }}`.
    pub with: Value,
    /// Response template, in the same syntax as `with`; `null` returns the action's result unchanged.
    pub answer: Value,
    /// HTTP status of a successful response.
    pub status: u16,
}

impl Route {
    /// Returns the names of a path's `{parameters}`.
    pub fn parameters(path: &str) -> impl Iterator<Item = &str> {
        path.split('/')
            .filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'))
    }
}

#[cfg(test)]
mod tests;
