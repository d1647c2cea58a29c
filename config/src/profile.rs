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
pub(crate) use find::hear;

/// A text in the two languages that callers are answered in.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Words {
    /// English.
    pub en: String,
    /// Español.
    pub es: String,
}

/// One service.
#[derive(Debug, Clone, PartialEq)]
pub struct Profile {
    /// The file, for errors that are found later.
    pub file: String,
    /// What it says, word for word.
    pub text: String,
    /// The name in settings, tokens, metrics and requests to other services.
    pub name: String,
    /// What people call it.
    pub title: Words,
    /// One sentence about it.
    pub summary: Words,
    /// What every prompt of the service begins with, so that different requests share its keys and values.
    pub system: Option<String>,
    /// What stands before every path; with several, each route is served under each of them.
    pub prefixes: Vec<String>,
    /// Whether `/api/v1/kv-cache/*` answers at this door too.
    pub kv_cache: bool,
    /// Whether webhooks are registered at this door.
    pub webhooks: bool,
    /// Other services whose routes are served here as well.
    pub mounts: Vec<Mount>,
    /// What it can be asked.
    pub routes: Vec<Route>,
}

/// The routes of another service under a prefix.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Mount {
    /// What stands before its paths, in place of its own prefixes.
    pub prefix: String,
    /// Its name.
    pub service: String,
}

/// How a request is made.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Method {
    /// Reads.
    Get,
    /// Asks for work.
    Post,
    /// Replaces.
    Put,
    /// Changes a part.
    Patch,
    /// Deletes.
    Delete,
}

impl Method {
    /// All of them.
    pub const ALL: [Self; 5] = [Self::Get, Self::Post, Self::Put, Self::Patch, Self::Delete];

    /// As HTTP writes it.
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

    /// The method of that name, in any case.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL
            .into_iter()
            .find(|method| method.name().eq_ignore_ascii_case(name))
    }
}

/// How an answer is kept.
#[derive(Debug, Clone, PartialEq)]
pub struct Keep {
    /// Under which name, with `{{ expressions }}`; `find` of another route finds it there.
    pub name: String,
    /// What is kept, where it is not the answer itself.
    pub value: Value,
    /// For how long; as the service's answers without it.
    pub ttl: Option<Duration>,
    /// Whether it stays when room is needed.
    pub firmly: bool,
    /// The kind of task as which webhooks are told of it; they are told nothing without it.
    pub told_as: Option<String>,
}

/// One thing a service can be asked.
#[derive(Debug, Clone, PartialEq)]
pub struct Route {
    /// Where it stands in its file, from 1.
    pub line: u64,
    /// How it is asked.
    pub method: Method,
    /// Where, below each of the prefixes: `/task/{id}`. The first is its name; the others are other spellings.
    pub paths: Vec<String>,
    /// One sentence.
    pub summary: Words,
    /// What may stand behind the `?`, and what the parameters in the path are when they are more than texts.
    pub query: Fields,
    /// What the body has, field by field; without it there is no body.
    pub body: Option<Fields>,
    /// The name of something kept that the route needs, with `{{ expressions }}`: without it the answer is 404.
    pub find: Option<String>,
    /// How the answer is kept for later requests.
    pub keep: Option<Keep>,
    /// What does the work, by its name.
    pub action: String,
    /// What the action is told: any values, in which texts may hold `{{ expressions }}`.
    pub with: Value,
    /// The shape of the answer, written in the same way; `null` for the action's own.
    pub answer: Value,
    /// The status of a good answer.
    pub status: u16,
}

impl Route {
    /// The names in braces of a path.
    pub fn parameters(path: &str) -> impl Iterator<Item = &str> {
        path.split('/')
            .filter_map(|part| part.strip_prefix('{')?.strip_suffix('}'))
    }
}

#[cfg(test)]
mod tests;
