//! Compiles profiles into services. Every profile is validated before a listener opens; on an error, the node does not start.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use serde_json::Value;
use ultrakv_config::{Method, Profile, Route, Settings};

use super::action::{self, ActionSignature};
use super::shape::Shape;
use super::{Endpoint, KeepRule, Prepared, Service, intern};

/// The health paths of every service listener; the original system documents all of them.
pub(super) const HEALTH: [&str; 3] = ["/health", "/health/test", "/api/v1/health"];

/// Further paths that every service listener has, regardless of its profile.
const RESERVED: [&str; 8] = [
    ultrakv_gateway_core::auth::login::PATH,
    "/",
    "/openapi.json",
    "/docs",
    "/docs/",
    "/docs/{*rest}",
    "/redoc",
    "/api/v1/kv-cache/{*rest}",
];

/// The paths of listeners that accept webhook registrations.
const WEBHOOKS: [&str; 4] = [
    "/webhooks",
    "/webhooks/{webhook_id}",
    "/api/v1/webhooks",
    "/api/v1/webhooks/{webhook_id}",
];

/// The variables that a profile's template expressions may use, besides the request and the result.
const NAMES: [&str; 6] = [
    "id",
    "now",
    "language",
    "preferred_language",
    "prefix",
    "service",
];

/// An error in a profile.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{file}:{line}: {reason}")]
pub struct ProfileError {
    /// The name of the profile's file.
    pub file: String,
    /// The line of the invalid route in the profile, from 1.
    pub line: u64,
    /// A description of the error in the profile.
    pub reason: String,
}

/// A validated profile and its routes.
type PreparedProfile = (Arc<Profile>, Vec<Arc<Prepared>>);

/// Every service with a profile, by name.
pub(super) fn all(settings: &Settings) -> Result<BTreeMap<String, Arc<Service>>, ProfileError> {
    let mut prepared_profiles: BTreeMap<&str, PreparedProfile> = BTreeMap::new();
    for (name, service) in &settings.services {
        let Some(profile) = &service.profile else {
            continue;
        };
        let routes = profile.routes.iter().map(|route| {
            let prepared = prepare(route).map_err(|reason| refusal(profile, route.line, reason))?;
            Ok(Arc::new(prepared))
        });
        let routes = routes.collect::<Result<_, _>>()?;
        prepared_profiles.insert(name, (Arc::clone(profile), routes));
    }
    let mut services = BTreeMap::new();
    for (name, (profile, routes)) in &prepared_profiles {
        let mut served = Vec::new();
        for prefix in &profile.prefixes {
            serve(prefix, profile, routes, &mut served);
        }
        // Links have the first prefix, whichever the request had.
        let first = profile.prefixes.first().cloned().unwrap_or_default();
        served
            .iter_mut()
            .for_each(|it| it.prefix.clone_from(&first));
        for mount in &profile.mounts {
            let Some((mounted, routes)) = prepared_profiles.get(mount.service.as_str()) else {
                let reason = format!("mounts `{}`, which has no profile", mount.service);
                return Err(refusal(profile, 1, reason));
            };
            serve(&mount.prefix, mounted, routes, &mut served);
        }
        let service = Service {
            name: intern(name),
            profile: Arc::clone(profile),
            paths: paths(profile, &served)?,
            served,
        };
        services.insert((*name).to_owned(), Arc::new(service));
    }
    Ok(services)
}

fn refusal(profile: &Profile, line: u64, reason: String) -> ProfileError {
    ProfileError {
        file: profile.file.clone(),
        line,
        reason,
    }
}

/// Adds the routes of a service under a prefix.
fn serve(
    prefix: &str,
    profile: &Arc<Profile>,
    routes: &[Arc<Prepared>],
    served: &mut Vec<Endpoint>,
) {
    for route in routes {
        for path in &route.route.paths {
            served.push(Endpoint {
                path: format!("{prefix}{path}"),
                prefix: prefix.to_owned(),
                service: Arc::clone(profile),
                route: Arc::clone(route),
            });
        }
    }
}

/// Builds the path router. Refuses two routes that could match one request, because the listener's router would panic on them.
fn paths(
    profile: &Profile,
    served: &[Endpoint],
) -> Result<matchit::Router<Vec<usize>>, ProfileError> {
    let mut at: BTreeMap<&str, Vec<usize>> = BTreeMap::new();
    let mut seen: BTreeSet<(&str, Method)> = BTreeSet::new();
    for (index, served) in served.iter().enumerate() {
        if !seen.insert((&served.path, served.method())) {
            let reason = format!(
                "{} {} is defined twice",
                served.method().name(),
                served.path
            );
            return Err(refusal(profile, served.route.route.line, reason));
        }
        at.entry(&served.path).or_default().push(index);
    }
    let mut paths = matchit::Router::new();
    let webhooks = profile.webhooks.then_some(WEBHOOKS);
    let reserved = HEALTH.into_iter().chain(RESERVED);
    for path in reserved.chain(webhooks.into_iter().flatten()) {
        let inserted = paths.insert(path, Vec::new());
        debug_assert!(inserted.is_ok(), "the built-in paths do not conflict");
    }
    for (path, indices) in at {
        let first = indices.first().and_then(|index| served.get(*index));
        let line = first.map_or(0, |served| served.route.route.line);
        paths.insert(path, indices).map_err(|error| {
            let reason = format!("{path} conflicts with another path: {error}");
            refusal(profile, line, reason)
        })?;
    }
    Ok(paths)
}

/// Validates one route and compiles its templates, or returns the reason why it is invalid.
fn prepare(route: &Route) -> Result<Prepared, String> {
    let Some(action) = action::find(&route.action) else {
        let known: Vec<&str> = action::names().collect();
        let near = ultrakv_config::closest(&route.action, known.iter().copied());
        let hint = near.map_or_else(
            || format!("available actions: {}", known.join(", ")),
            |near| format!("did you mean `{near}`?"),
        );
        return Err(format!("there is no action `{}`; {hint}", route.action));
    };
    let fields = fields(route)?;
    let signature = action.signature();
    check_parameters(&signature, &route.with)?;
    let checked = action.check(&route.with);
    checked.map_err(|reason| format!("with: {reason}"))?;
    let in_request_scope = |name: &str| {
        let (first, rest) = name.split_once('.').unwrap_or((name, ""));
        let field = rest.split('.').next().unwrap_or_default();
        NAMES.contains(&first)
            || (first == "found" && route.find.is_some())
            || (first == "request" && (field.is_empty() || fields.contains(field)))
    };
    let in_response_scope = |name: &str| {
        let (first, rest) = name.split_once('.').unwrap_or((name, ""));
        let field = rest.split('.').next().unwrap_or_default();
        let is_result_field = field.is_empty()
            || signature.result_fields.is_empty()
            || signature.result_fields.contains(&field);
        in_request_scope(name) || (first == "result" && is_result_field)
    };
    let response = match &route.answer {
        Value::Null => None,
        response => Some(
            Shape::new(response, &in_response_scope)
                .map_err(|reason| format!("answer: {reason}"))?,
        ),
    };
    let text = |text: &str, is_known: &dyn Fn(&str) -> bool| Shape::new(&text.into(), is_known);
    let find = route
        .find
        .as_ref()
        .map(|name| text(name, &in_request_scope));
    let keep = route.keep.as_ref().map(|keep| {
        let value = match &keep.value {
            Value::Null => None,
            value => Some(Shape::new(value, &in_response_scope)?),
        };
        let name = text(&keep.name, &in_response_scope)?;
        Ok::<KeepRule, String>(KeepRule { name, value })
    });
    let first = route.paths.first().map_or("", String::as_str);
    Ok(Prepared {
        find: find
            .transpose()
            .map_err(|reason| format!("find: {reason}"))?,
        keep: keep
            .transpose()
            .map_err(|reason| format!("keep: {reason}"))?,
        with: Shape::new(&route.with, &in_request_scope)
            .map_err(|reason| format!("with: {reason}"))?,
        response,
        action,
        name: intern(&format!("{} {first}", route.method.name())),
        route: route.clone(),
    })
}

/// The names of everything that a request to this route may carry.
fn fields(route: &Route) -> Result<BTreeSet<&str>, String> {
    let mut parameters = route.paths.iter().map(|path| {
        let names: BTreeSet<&str> = Route::parameters(path).collect();
        names
    });
    let mut fields = parameters.next().unwrap_or_default();
    if parameters.any(|other| other != fields) {
        return Err("all paths of a route must have the same parameters".to_owned());
    }
    fields.extend(route.query.keys().map(String::as_str));
    let body = route.body.iter().flat_map(|body| body.keys());
    fields.extend(body.map(String::as_str));
    Ok(fields)
}

/// Checks the keys of `with` against the action's signature.
fn check_parameters(signature: &ActionSignature, with: &Value) -> Result<(), String> {
    let given: Vec<&str> = match with {
        Value::Null => Vec::new(),
        Value::Object(with) => with.keys().map(String::as_str).collect(),
        _ => return Err("`with` must be a mapping".to_owned()),
    };
    let known = || signature.required.iter().chain(signature.optional).copied();
    if let Some(missing) = signature.required.iter().find(|name| !given.contains(name)) {
        return Err(format!("with: the action needs `{missing}`"));
    }
    let Some(unknown) = given
        .iter()
        .find(|name| !known().any(|known| known == **name))
    else {
        return Ok(());
    };
    let hint = ultrakv_config::closest(unknown, known()).map_or_else(
        || {
            format!(
                "accepted parameters: {}",
                known().collect::<Vec<_>>().join(", ")
            )
        },
        |near| format!("did you mean `{near}`?"),
    );
    Err(format!(
        "with: the action has no parameter `{unknown}`; {hint}"
    ))
}
