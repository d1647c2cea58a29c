//! Parses one profile. Errors have a line, a column and a spelling suggestion.

use std::time::Duration;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use serde_saphyr::{Budget, Location, Spanned};

use super::{Fields, Keep, LocalizedText, Method, Mount, Profile, Route};
use crate::key::SERVICES_SECTION;
use crate::plain::Plain;
use crate::problem::{Origin, Problem};
use crate::settings::{ADMIN_SERVICE, DEFAULT_SERVICE};
use crate::suggest::closest;
use crate::value::Kind;
use crate::yaml::{PROFILE_LEVELS_MAX, plain_reason, unquoted, unquoted_option};

/// Bounds of a stored response's TTL: one second to one year.
const TTL: Kind = Kind::Time {
    min_ms: 1_000,
    max_ms: 365 * 86_400 * 1_000,
};

/// A profile as deserialized, before validation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawProfile {
    name: Spanned<String>,
    title: LocalizedText,
    summary: LocalizedText,
    #[serde(default)]
    system: Option<String>,
    #[serde(default)]
    prefixes: Option<Spanned<Vec<String>>>,
    #[serde(default, deserialize_with = "unquoted")]
    kv_cache: bool,
    #[serde(default, deserialize_with = "unquoted")]
    webhooks: bool,
    #[serde(default)]
    mounts: Vec<Mount>,
    /// The profile's `settings` section, which is parsed separately; see the `find` module.
    #[serde(default, rename = "settings")]
    _settings: Option<IgnoredAny>,
    routes: Vec<Spanned<RawRoute>>,
}

/// A route as deserialized, before validation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawRoute {
    /// The HTTP method and path, such as `POST /documents/generate`.
    route: String,
    #[serde(default)]
    also: Vec<String>,
    summary: LocalizedText,
    #[serde(default)]
    query: Fields,
    #[serde(default)]
    body: Option<Fields>,
    #[serde(default)]
    find: Option<String>,
    #[serde(default)]
    keep: Option<RawKeep>,
    action: String,
    #[serde(default)]
    with: Value,
    #[serde(default)]
    answer: Value,
    #[serde(default, deserialize_with = "unquoted_option")]
    status: Option<u16>,
}

/// A route's `keep` section as deserialized, before validation.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RawKeep {
    name: String,
    #[serde(default)]
    value: Value,
    #[serde(default)]
    ttl: Option<String>,
    #[serde(default, deserialize_with = "unquoted")]
    firmly: bool,
    #[serde(default)]
    told_as: Option<String>,
}

/// Parses and validates the profile in `text`, which came from `file`.
pub(super) fn read(file: &str, text: &str) -> Result<Profile, Box<Problem>> {
    let mut budget = Budget::default();
    budget.max_depth = PROFILE_LEVELS_MAX;
    let options = serde_saphyr::options! { with_snippet: false, budget: Some(budget) };
    let raw = serde_saphyr::from_str_with_options::<RawProfile>(text, options);
    let raw = raw.map_err(|error| Box::new(parse_problem(file, &error)))?;
    let refuse =
        |at: Location, key: &str, reason: String| Box::new(problem(file, Some(at), key, reason));

    let name = &raw.name;
    let valid = Kind::Name.parse(&name.value).is_ok();
    if !valid || [ADMIN_SERVICE, DEFAULT_SERVICE].contains(&name.value.as_str()) {
        let reason = format!("`{}` is not a valid service name", name.value);
        return Err(refuse(name.referenced, "name", reason));
    }
    let prefixes = match raw.prefixes {
        None => vec![String::new()],
        Some(prefixes) => {
            let invalid = prefixes.value.iter().find(|prefix| !is_prefix(prefix));
            if let Some(invalid) = invalid {
                let reason = format!(
                    "`{invalid}` is not a valid prefix: use `\"\"`, or a path without a trailing `/`"
                );
                return Err(refuse(prefixes.referenced, "prefixes", reason));
            }
            prefixes.value
        }
    };
    let mut routes = Vec::with_capacity(raw.routes.len());
    for Spanned {
        value, referenced, ..
    } in raw.routes
    {
        let line = referenced.line();
        let route = route(value, line).map_err(|(key, reason)| refuse(referenced, key, reason))?;
        routes.push(route);
    }
    Ok(Profile {
        file: file.to_owned(),
        text: text.to_owned(),
        name: raw.name.value,
        title: raw.title,
        summary: raw.summary,
        system: raw.system,
        prefixes,
        kv_cache: raw.kv_cache,
        webhooks: raw.webhooks,
        mounts: raw.mounts,
        routes,
    })
}

/// Validates a route; the error is the invalid key and the reason.
fn route(raw: RawRoute, line: u64) -> Result<Route, (&'static str, String)> {
    let (method, path) = raw.route.split_once(' ').unwrap_or_default();
    let Some(method) = Method::from_name(method) else {
        let reason = format!(
            "`{}` is not a route such as `POST /documents/generate`",
            raw.route
        );
        return Err(("route", reason));
    };
    let mut paths = vec![path.trim().to_owned()];
    paths.extend(raw.also);
    if let Some(invalid) = paths.iter().find(|path| !is_path(path)) {
        return Err(("route", format!("`{invalid}` is not a valid route path")));
    }
    let status = raw.status.unwrap_or(200);
    if !(200..300).contains(&status) {
        return Err(("status", format!("{status} is not a success status (2xx)")));
    }
    let body = raw.body.iter().flat_map(Fields::keys);
    let parameters = paths.iter().flat_map(|path| Route::parameters(path));
    let in_paths: Vec<&str> = parameters.collect();
    let mut duplicates =
        body.filter(|name| raw.query.contains_key(*name) || in_paths.contains(&name.as_str()));
    if let Some(name) = duplicates.next() {
        let reason = format!("`{name}` is defined both in the body and in the path or query");
        return Err(("body", reason));
    }
    let keep = match raw.keep {
        None => None,
        Some(keep) => {
            let ttl = keep.ttl.as_deref().map(|text| TTL.parse(text)).transpose();
            let ttl = ttl.map_err(|refusal| ("keep", format!("ttl {}", refusal.reason)))?;
            Some(Keep {
                name: keep.name,
                value: keep.value,
                ttl: ttl.as_ref().and_then(Duration::from_value),
                firmly: keep.firmly,
                told_as: keep.told_as,
            })
        }
    };
    Ok(Route {
        line,
        method,
        paths,
        summary: raw.summary,
        query: raw.query,
        body: raw.body,
        find: raw.find,
        keep,
        action: raw.action,
        with: raw.with,
        answer: raw.answer,
        status,
    })
}

/// Returns whether `text` is empty, or a path that other paths can be appended to.
fn is_prefix(text: &str) -> bool {
    text.is_empty() || (is_path(text) && !text.ends_with('/') && !text.contains('{'))
}

/// Returns whether `text` is a path whose segments are unreserved URL characters or one name in braces.
fn is_path(text: &str) -> bool {
    let plain = |part: &str| {
        part.bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte))
    };
    let is_valid_segment = |part: &str| match part.strip_prefix('{') {
        Some(rest) => rest
            .strip_suffix('}')
            .is_some_and(|name| !name.is_empty() && plain(name)),
        None => plain(part),
    };
    text.strip_prefix('/')
        .is_some_and(|rest| rest.split('/').all(is_valid_segment))
}

/// Converts a parser error to a [`Problem`].
fn parse_problem(file: &str, error: &serde_saphyr::Error) -> Problem {
    match error.without_snippet() {
        serde_saphyr::Error::SerdeUnknownField {
            field, expected, ..
        } => {
            let hint = match closest(field, expected.iter().copied()) {
                Some(near) => format!("did you mean `{near}`?"),
                None => format!("possible here: {}", expected.join(", ")),
            };
            let reason = "is not a valid profile key here".to_owned();
            Problem {
                code: "config.unknown_key",
                hint: Some(hint),
                ..problem(file, error.location(), field, reason)
            }
        }
        _ => problem(
            file,
            error.location(),
            "",
            plain_reason(error, PROFILE_LEVELS_MAX),
        ),
    }
}

/// Builds a problem at a location in a profile.
pub(super) fn problem(file: &str, at: Option<Location>, key: &str, reason: String) -> Problem {
    let (line, column) = at.map_or((0, 0), |location| (location.line(), location.column()));
    Problem {
        code: "config.bad_profile",
        key: key.to_owned(),
        origin: Origin::File {
            path: file.to_owned(),
            line,
            column,
        },
        given: None,
        reason,
        hint: Some(format!(
            "see docs/services.md for the profile format; `settings` takes the keys of `{SERVICES_SECTION}.<name>`"
        )),
    }
}
