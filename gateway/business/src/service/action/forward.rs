//! The `forward` action: proxies a request to an external HTTP service through the cache.
//!
//! The profile names a configured target and a path on it. Fields named in the path are substituted into it, each confined to one
//! segment. The remaining fields are sent as the query string, or as a JSON body if the route has one.

use std::collections::BTreeSet;
use std::time::Duration;

use axum::http::{HeaderMap, HeaderName, HeaderValue, Method, header};
use axum::response::Response;
use futures::FutureExt;
use futures::future::BoxFuture;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};
use ultrakv_config::Route;
use ultrakv_gateway_core::auth::is_for_us;
use ultrakv_gateway_core::edge::FromUpstream;
use ultrakv_gateway_core::outbound::{Target, is_hop, sanitize_headers};
use ultrakv_gateway_core::problem::Problem;

use super::{Action, ActionSignature, Call, Reply, ReplyKind};
use crate::forward::{Defaults, Fetch};

/// The request headers that are forwarded if the profile lists none.
pub(super) static HEADERS: [HeaderName; 2] = [header::ACCEPT, header::ACCEPT_LANGUAGE];

/// The `forward` action: proxies a request to an external HTTP service through the cache.
pub(super) struct Forward;

/// The parameters of the `forward` action, from the `with` section of its route.
#[derive(Debug, Deserialize)]
struct Parameters {
    target: String,
    path: String,
    headers: Option<Vec<String>>,
    #[serde(default, deserialize_with = "time")]
    fresh: Duration,
    #[serde(default, deserialize_with = "time")]
    stale: Duration,
}

fn time<'de, D: Deserializer<'de>>(from: D) -> Result<Duration, D::Error> {
    let text = String::deserialize(from)?;
    humantime::parse_duration(&text).map_err(serde::de::Error::custom)
}

impl Action for Forward {
    fn signature(&self) -> ActionSignature {
        ActionSignature {
            required: &["target", "path"],
            optional: &["headers", "fresh", "stale"],
            result_fields: &["nothing"],
        }
    }

    fn check(&self, with: &Value) -> Result<(), String> {
        let Some(headers) = with.get("headers").filter(|headers| !headers.is_null()) else {
            return Ok(());
        };
        let names: Option<Vec<&str>> = headers
            .as_array()
            .and_then(|names| names.iter().map(Value::as_str).collect());
        let names = names.ok_or("`headers` must be a list of names")?;
        names.iter().try_for_each(|name| {
            check_forwardable(name).map_err(|why| format!("headers: `{name}` {why}"))
        })
    }

    fn reply_kind(&self, _with: &Value) -> ReplyKind {
        ReplyKind::Upstream
    }

    fn run(&self, call: Call) -> BoxFuture<'static, Result<Reply, Problem>> {
        async move {
            let parameters: Parameters = call.parameters()?;
            let fields = call.request.as_object().cloned().unwrap_or_default();
            let (path, fields) = fill_path(&parameters.path, fields)?;
            // Invalid header names were rejected at startup.
            let headers = parameters.headers.map(|names| {
                let names = names.iter().filter_map(|name| name.parse().ok());
                names.collect::<Vec<HeaderName>>()
            });
            let upstream = UpstreamRequest {
                target: call.state.outbound.target(&parameters.target)?.clone(),
                method: call.route.route.method,
                path,
                fields,
                headers: headers.as_deref().unwrap_or(&HEADERS),
                defaults: Defaults {
                    fresh: parameters.fresh,
                    stale: parameters.stale,
                },
            };
            Ok(Reply::Whole(forward(&call, upstream).await?))
        }
        .boxed()
    }
}

/// A request to an external service.
pub(super) struct UpstreamRequest<'a> {
    pub(super) target: Target,
    pub(super) method: ultrakv_config::Method,
    pub(super) path: String,
    /// The query, or the body of a method that has one.
    pub(super) fields: Map<String, Value>,
    /// The caller's headers to forward; the response may depend on them.
    pub(super) headers: &'a [HeaderName],
    pub(super) defaults: Defaults,
}

/// Forwards a call to a target, caching in the domain of the called service.
pub(super) async fn forward(
    call: &Call,
    upstream: UpstreamRequest<'_>,
) -> Result<Response, Problem> {
    let UpstreamRequest {
        target,
        method,
        mut path,
        fields,
        headers,
        defaults,
    } = upstream;
    let mut headers = picked(&call.headers, headers);
    let mut body = Vec::new();
    let method = match method {
        ultrakv_config::Method::Get => Method::GET,
        ultrakv_config::Method::Post => Method::POST,
        ultrakv_config::Method::Put => Method::PUT,
        ultrakv_config::Method::Patch => Method::PATCH,
        ultrakv_config::Method::Delete => Method::DELETE,
    };
    if matches!(method, Method::POST | Method::PUT | Method::PATCH) {
        body = serde_json::to_vec(&fields).unwrap_or_default();
        let json = HeaderValue::from_static("application/json");
        headers.insert(header::CONTENT_TYPE, json);
    } else if !fields.is_empty() {
        let joint = if path.contains('?') { '&' } else { '?' };
        path = format!("{path}{joint}{}", query(&fields));
    }
    let fetch = Fetch {
        domain: call
            .state
            .cluster
            .services()
            .domain(&call.caller.service, None)?,
        target,
        method,
        path,
        headers,
        body: body.into(),
        defaults,
        cache: call.cache,
        deadline: call.deadline,
    };
    let mut response = call.state.forwarder.forward(fetch).await?;
    sanitize_headers(response.headers_mut());
    response.extensions_mut().insert(FromUpstream);
    Ok(response)
}

/// Checks that a caller's header of this name may be forwarded, or returns the reason why not.
fn check_forwardable(name: &str) -> Result<(), &'static str> {
    let Ok(name) = name.parse::<HeaderName>() else {
        return Err("is not a valid header name");
    };
    if is_for_us(&name) {
        return Err(
            "cannot be forwarded: like a token, it is meant for this node; use the target's `token_file` for credentials",
        );
    }
    if is_hop(&name) || [header::HOST, header::CONTENT_LENGTH].contains(&name) {
        return Err("cannot be forwarded: it is set separately for each call");
    }
    Ok(())
}

/// Substitutes fields into a path template. Returns the path and the remaining fields, without the null ones.
fn fill_path(
    path: &str,
    mut fields: Map<String, Value>,
) -> Result<(String, Map<String, Value>), Problem> {
    let named: BTreeSet<&str> = Route::parameters(path).collect();
    let mut filled = Vec::new();
    for part in path.split('/') {
        let name = part
            .strip_prefix('{')
            .and_then(|part| part.strip_suffix('}'));
        let Some(name) = name else {
            filled.push(part.to_owned());
            continue;
        };
        let value = fields.get(name).map(plain).unwrap_or_default();
        // Dot segments mean the current and parent directory, however they are encoded. Many servers also decode an encoded slash
        // before routing.
        if matches!(value.as_str(), "" | "." | "..") || value.contains(['/', '\\']) {
            let detail = format!("`{name}` must be a single path segment, without a slash");
            return Err(Problem::bad_request("field_invalid", detail)
                .hint("send a name, not a path")
                .param(name));
        }
        filled.push(encoded(&value));
    }
    fields.retain(|name, value| !named.contains(name.as_str()) && !value.is_null());
    Ok((filled.join("/"), fields))
}

fn query(fields: &Map<String, Value>) -> String {
    let pairs = fields.iter();
    let pairs = pairs.map(|(name, value)| format!("{}={}", encoded(name), encoded(&plain(value))));
    pairs.collect::<Vec<_>>().join("&")
}

/// Percent-encodes everything but letters and digits, so that a value cannot escape its segment or parameter.
fn encoded(text: &str) -> String {
    utf8_percent_encode(text, NON_ALPHANUMERIC).to_string()
}

fn plain(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    }
}

fn picked(headers: &HeaderMap, names: &[HeaderName]) -> HeaderMap {
    let mut picked = HeaderMap::new();
    for name in names {
        for value in headers.get_all(name) {
            picked.append(name.clone(), value.clone());
        }
    }
    picked
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_profile_lists_only_headers_that_can_be_passed_on() {
        let check = |headers: Value| Forward.check(&json!({"target": "x", "headers": headers}));
        assert_eq!(Forward.check(&json!({"target": "x"})), Ok(()));
        assert_eq!(check(Value::Null), Ok(()));
        assert_eq!(check(json!(["Accept", "x-tenant", "if-match"])), Ok(()));
        for wrong in [
            "Authorization",
            "cookie",
            "x-api-key",
            "x-ultrakv-salt",
            "proxy-authorization",
            "Host",
            "content-length",
            "transfer-encoding",
            "Connection",
            "two words",
            "{{ request.header }}",
            "",
        ] {
            let refused = check(json!(["accept", wrong])).expect_err(wrong);
            assert!(refused.contains(&format!("`{wrong}`")), "{refused}");
        }
        assert!(check(json!("accept")).is_err() && check(json!([7, null])).is_err());
    }

    #[test]
    fn path_fields_are_substituted_and_cannot_escape_their_segment() {
        let fields = json!({"item": "a..b?c%2F", "page": 2, "none": null, "q": "x&y=z"});
        let (path, rest) = fill_path("/items/{item}", fields.as_object().unwrap().clone()).unwrap();
        assert_eq!(path, "/items/a%2E%2Eb%3Fc%252F");
        assert_eq!(query(&rest), "page=2&q=x%26y%3Dz");
        for segment in ["", ".", "..", "a/secret", "..\\x"] {
            let fields = json!({"item": segment}).as_object().unwrap().clone();
            assert!(fill_path("/items/{item}", fields).is_err(), "{segment:?}");
        }
    }
}
