//! Parses one profile. Errors have a line, a column and a spelling suggestion.

use std::time::Duration;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use serde_saphyr::{Budget, Location, Spanned};

use super::{Fields, Keep, Method, Mount, Profile, Route, Words};
use crate::key::SERVICES_SECTION;
use crate::plain::Plain;
use crate::problem::{Origin, Problem};
use crate::settings::{ADMIN_SERVICE, DEFAULT_SERVICE};
use crate::suggest::closest;
use crate::value::Kind;
use crate::yaml::{PROFILE_LEVELS_MAX, plain_reason};

/// How long an answer may be kept: up to a year.
const TTL: Kind = Kind::Time {
    min_ms: 1_000,
    max_ms: 365 * 86_400 * 1_000,
};

/// A profile as it is written.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Written {
    name: Spanned<String>,
    title: Words,
    summary: Words,
    #[serde(default)]
    system: Option<String>,
    #[serde(default)]
    prefixes: Option<Spanned<Vec<String>>>,
    #[serde(default)]
    kv_cache: bool,
    #[serde(default)]
    webhooks: bool,
    #[serde(default)]
    mounts: Vec<Mount>,
    /// Read as settings are, see `find`.
    #[serde(default, rename = "settings")]
    _settings: Option<IgnoredAny>,
    routes: Vec<Spanned<WrittenRoute>>,
}

/// A route as it is written.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WrittenRoute {
    /// `POST /documents/generate`.
    route: String,
    #[serde(default)]
    also: Vec<String>,
    summary: Words,
    #[serde(default)]
    query: Fields,
    #[serde(default)]
    body: Option<Fields>,
    #[serde(default)]
    find: Option<String>,
    #[serde(default)]
    keep: Option<WrittenKeep>,
    action: String,
    #[serde(default)]
    with: Value,
    #[serde(default)]
    answer: Value,
    #[serde(default)]
    status: Option<u16>,
}

/// How an answer is kept, as it is written.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WrittenKeep {
    name: String,
    #[serde(default)]
    value: Value,
    #[serde(default)]
    ttl: Option<String>,
    #[serde(default)]
    firmly: bool,
    #[serde(default)]
    told_as: Option<String>,
}

/// Reads the profile that `text` of the file `file` describes.
pub(super) fn read(file: &str, text: &str) -> Result<Profile, Box<Problem>> {
    let mut budget = Budget::default();
    budget.max_depth = PROFILE_LEVELS_MAX;
    let options = serde_saphyr::options! { with_snippet: false, budget: Some(budget) };
    let written = serde_saphyr::from_str_with_options::<Written>(text, options);
    let written = written.map_err(|error| Box::new(wrong(file, &error)))?;
    let refuse =
        |at: Location, key: &str, reason: String| Box::new(problem(file, Some(at), key, reason));

    let name = &written.name;
    let valid = Kind::Name.parse(&name.value).is_ok();
    if !valid || [ADMIN_SERVICE, DEFAULT_SERVICE].contains(&name.value.as_str()) {
        let reason = format!("`{}` is not a valid service name", name.value);
        return Err(refuse(name.referenced, "name", reason));
    }
    let prefixes = match written.prefixes {
        None => vec![String::new()],
        Some(prefixes) => {
            let wrong = prefixes.value.iter().find(|prefix| !is_prefix(prefix));
            if let Some(wrong) = wrong {
                let reason = format!(
                    "`{wrong}` is not a valid prefix: use `\"\"`, or a path without a trailing `/`"
                );
                return Err(refuse(prefixes.referenced, "prefixes", reason));
            }
            prefixes.value
        }
    };
    let mut routes = Vec::with_capacity(written.routes.len());
    for Spanned {
        value, referenced, ..
    } in written.routes
    {
        let line = referenced.line();
        let route = route(value, line).map_err(|(key, reason)| refuse(referenced, key, reason))?;
        routes.push(route);
    }
    Ok(Profile {
        file: file.to_owned(),
        text: text.to_owned(),
        name: written.name.value,
        title: written.title,
        summary: written.summary,
        system: written.system,
        prefixes,
        kv_cache: written.kv_cache,
        webhooks: written.webhooks,
        mounts: written.mounts,
        routes,
    })
}

/// What a written route means, or the key that is wrong and why.
fn route(written: WrittenRoute, line: u64) -> Result<Route, (&'static str, String)> {
    let (method, path) = written.route.split_once(' ').unwrap_or_default();
    let Some(method) = Method::from_name(method) else {
        let reason = format!(
            "`{}` is not a route such as `POST /documents/generate`",
            written.route
        );
        return Err(("route", reason));
    };
    let mut paths = vec![path.trim().to_owned()];
    paths.extend(written.also);
    if let Some(wrong) = paths.iter().find(|path| !is_path(path)) {
        return Err(("route", format!("`{wrong}` is not a valid route path")));
    }
    let status = written.status.unwrap_or(200);
    if !(200..300).contains(&status) {
        return Err(("status", format!("{status} is not a success status (2xx)")));
    }
    let body = written.body.iter().flat_map(Fields::keys);
    let parameters = paths.iter().flat_map(|path| Route::parameters(path));
    let in_paths: Vec<&str> = parameters.collect();
    let mut twice =
        body.filter(|name| written.query.contains_key(*name) || in_paths.contains(&name.as_str()));
    if let Some(name) = twice.next() {
        let reason = format!("`{name}` is defined both in the body and in the path or query");
        return Err(("body", reason));
    }
    let keep = match written.keep {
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
        summary: written.summary,
        query: written.query,
        body: written.body,
        find: written.find,
        keep,
        action: written.action,
        with: written.with,
        answer: written.answer,
        status,
    })
}

/// Empty, or a path that others can be appended to.
fn is_prefix(text: &str) -> bool {
    text.is_empty() || (is_path(text) && !text.ends_with('/') && !text.contains('{'))
}

/// Segments of plain letters, or of one name in braces.
fn is_path(text: &str) -> bool {
    let plain = |part: &str| {
        part.bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"-_.~".contains(&byte))
    };
    let sound = |part: &str| match part.strip_prefix('{') {
        Some(rest) => rest
            .strip_suffix('}')
            .is_some_and(|name| !name.is_empty() && plain(name)),
        None => plain(part),
    };
    text.strip_prefix('/')
        .is_some_and(|rest| rest.split('/').all(sound))
}

/// The parser's error as a problem of the file.
fn wrong(file: &str, error: &serde_saphyr::Error) -> Problem {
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
        _ => problem(file, error.location(), "", plain_reason(error)),
    }
}

/// A problem at a place of a profile.
pub(super) fn problem(file: &str, at: Option<Location>, key: &str, reason: String) -> Problem {
    let (line, column) = at.map_or((0, 0), |place| (place.line(), place.column()));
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
