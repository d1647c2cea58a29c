//! The business services: one generic engine that serves the routes that a profile describes.
//!
//! ```text
//! request ─► listener ─► check (fields, defaults) ─► with (rendered) ─► action ─► answer (rendered) ─► response
//!                        └──────────────────── defined by the profile ────────────────────┘
//! ```
//!
//! A `Service` is a validated profile: its templates parse and refer only to known names, its actions exist and have their
//! required parameters, and its paths do not conflict. An invalid profile stops the node from starting, with the file and line in
//! the error. No code here is specific to one service; `docs/services.md` explains how to add one.

pub(crate) mod action;
mod check;
mod document;
mod journal;
pub(crate) mod language;
mod order_page;
mod pass;
mod prepare;
mod request;
mod response;
pub mod routes;
mod shape;
pub(crate) mod store;
mod upload;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use ultrakv_config::{Method, Profile, Settings};
use ultrakv_gateway_core::auth::Verb;

use self::action::Action;
pub use self::action::SentenceModel;
use self::journal::Journal;
pub use self::prepare::ProfileError;
pub(crate) use self::request::not_found;
use self::shape::Shape;
use crate::BusinessState;

/// The header that carries one warning about a file, percent-encoded.
const WARNING: &str = "x-warning";

/// The services of this node that have a profile.
#[derive(Clone, Default)]
pub struct Catalogue {
    services: Arc<BTreeMap<String, Arc<Service>>>,
    journal: Arc<Journal>,
    sentence_model: Option<Arc<dyn SentenceModel>>,
}

/// A service with a validated profile, ready to serve requests.
pub struct Service {
    /// The service's name, which lives as long as the process.
    pub name: &'static str,
    /// The service's profile.
    pub profile: Arc<Profile>,
    /// All endpoints of the service.
    served: Vec<Endpoint>,
    /// Maps each path to the indices of its endpoints in `served`, to route requests that come from other services.
    paths: matchit::Router<Vec<usize>>,
}

/// The route that matches a path, with the path's parameters.
pub(crate) struct RouteMatch<'a> {
    served: &'a Endpoint,
    parameters: Vec<(String, String)>,
}

/// An endpoint of a business service: one HTTP method at one path.
#[derive(Clone)]
pub(crate) struct Endpoint {
    /// The whole path, with its parameters in braces.
    pub(crate) path: String,
    /// The path that links to the owner's routes begin with on this listener.
    pub(crate) prefix: String,
    /// The service that owns the route; for a mounted route, this differs from the service that serves it.
    pub(crate) service: Arc<Profile>,
    /// The route that handles the endpoint's requests.
    pub(crate) route: Arc<Prepared>,
}

/// A validated route with compiled templates.
pub(crate) struct Prepared {
    /// The route as the profile defines it.
    pub(crate) route: ultrakv_config::Route,
    /// The route's name: its HTTP method and the first of its paths.
    pub(crate) name: &'static str,
    action: &'static dyn Action,
    find: Option<Shape>,
    keep: Option<KeepRule>,
    with: Shape,
    response: Option<Shape>,
}

/// The name under which a route stores a value, and the value if it is not the response itself.
struct KeepRule {
    name: Shape,
    value: Option<Shape>,
}

impl Catalogue {
    /// Builds the services that the settings describe.
    ///
    /// # Errors
    /// The first error in a profile.
    pub fn new(settings: &Settings) -> Result<Self, ProfileError> {
        prepare::all(settings).map(|services| Self {
            services: Arc::new(services),
            ..Self::default()
        })
    }

    /// Has the services compare the meaning of texts with this model.
    #[must_use]
    pub fn with_sentence_model(mut self, model: Arc<dyn SentenceModel>) -> Self {
        self.sentence_model = Some(model);
        self
    }

    /// Iterates over all services, in order of name.
    pub fn iter(&self) -> impl Iterator<Item = &Arc<Service>> {
        self.services.values()
    }

    /// Returns the journal of requests between services.
    pub(crate) fn journal(&self) -> &Journal {
        &self.journal
    }

    /// Returns the business service named `name`.
    pub fn find(&self, name: &str) -> Option<&Arc<Service>> {
        self.services.get(name)
    }
}

impl std::fmt::Debug for Catalogue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_set().entries(self.services.keys()).finish()
    }
}

impl Service {
    /// Returns all of the service's endpoints.
    pub(crate) fn served(&self) -> &[Endpoint] {
        &self.served
    }

    /// Whether the service has routes that need the model, and that is down.
    fn lacks_model(&self, state: &BusinessState) -> bool {
        const WRITING_ACTIONS: [&str; 4] = ["agent", "document", "generate", "workflow"];
        let writes = |it: &Endpoint| WRITING_ACTIONS.contains(&it.route.route.action.as_str());
        state.is_model_down() && self.served.iter().any(writes)
    }

    /// Iterates over one endpoint per route of the service, at the route's first path. Routes mounted from other services are skipped.
    pub(crate) fn operations(&self) -> impl Iterator<Item = &Endpoint> {
        let prefix = self.profile.prefixes.first().map_or("", String::as_str);
        let own = self.served.iter();
        let own = own.filter(|served| served.service.name == self.name);
        own.filter(move |served| {
            let first = served.route.route.paths.first();
            first.is_some_and(|path| served.path.strip_prefix(prefix) == Some(path.as_str()))
        })
    }

    /// Finds the route for this method and path.
    pub(crate) fn match_route(&self, method: Method, path: &str) -> Option<RouteMatch<'_>> {
        let matched = self.paths.at(path).ok()?;
        let mut candidates = matched
            .value
            .iter()
            .filter_map(|index| self.served.get(*index));
        let served = candidates.find(|served| served.method() == method)?;
        let parameters = matched.params.iter();
        Some(RouteMatch {
            served,
            parameters: parameters
                .map(|(name, value)| {
                    let value = percent_decode_str(value).decode_utf8_lossy();
                    (name.to_owned(), value.into_owned())
                })
                .collect(),
        })
    }
}

impl RouteMatch<'_> {
    /// Returns the path template from the profile, which has low cardinality, unlike the paths that callers send.
    pub(crate) fn path(&self) -> &str {
        &self.served.path
    }

    /// Returns the name of the service that owns the route.
    pub(crate) fn service(&self) -> &'static str {
        intern(&self.served.service.name)
    }
}

impl Endpoint {
    /// Returns the HTTP method.
    pub(crate) fn method(&self) -> Method {
        self.route.route.method
    }

    /// Returns the permission that the route needs: read for GET, otherwise write.
    fn verb(&self) -> Verb {
        if self.method() == Method::Get {
            Verb::Read
        } else {
            Verb::Write
        }
    }
}

/// Interns a name, because logs and metrics need `'static` names. Each is leaked once, and their number is bounded by the profiles.
fn intern(name: &str) -> &'static str {
    static NAMES: Mutex<BTreeSet<&'static str>> = Mutex::new(BTreeSet::new());
    let mut names = NAMES.lock();
    if let Some(known) = names.get(name) {
        return known;
    }
    let kept: &'static str = Box::leak(name.to_owned().into_boxed_str());
    names.insert(kept);
    kept
}
