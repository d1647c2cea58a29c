//! The HTTP entry API: small opaque values with a version and a TTL, read and written one at a time.
//!
//! Conditional requests follow RFC 9110, section 13.1, with the version as the entity tag.

use std::fmt::NumBuffer;

use axum::extract::State;
use axum::http::{HeaderMap, HeaderName, HeaderValue, header};
use axum::response::Response;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use ultrakv_actors::Domain;
use ultrakv_cache::EntryClass;
use ultrakv_cluster::{EntryAck, EntryFound, EntryOptions, EntryRouter, OnlyIf};
use ultrakv_gateway_core::auth::Caller;
use ultrakv_gateway_core::extract::{Body, Params};
use ultrakv_gateway_core::limits::ResponseDeadline;
use ultrakv_gateway_core::problem::Problem;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::KvState;
use crate::name::{Name, Scope};
use crate::resp::class_by_policy;
use crate::store::{Content, Store, is_guarded};

/// The header with an entry's class: `kept` or `cached`.
const CLASS: HeaderName = HeaderName::from_static("x-ultrakv-class");

/// The header with an entry's remaining TTL, in milliseconds.
const TTL: HeaderName = HeaderName::from_static("x-ultrakv-ttl-ms");

/// Returns the entry routes.
pub(crate) fn router() -> OpenApiRouter<KvState> {
    OpenApiRouter::new().routes(routes!(get_entry, put_entry, delete_entry))
}

/// Whether an entry may be evicted.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum Class {
    /// An entry that is never evicted; its write fails if the quota is full.
    #[default]
    Kept,
    /// An entry that can be evicted to free memory.
    Cached,
    /// An entry that can be evicted if the service's Redis `maxmemory-policy` says so.
    Policy,
}

/// When a write is acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum Ack {
    /// Acknowledges a write when every copy of the entry has it. It outlasts a kill, but maybe not a power cut.
    All,
    /// Acknowledges a write when every copy of the entry is synced to disk.
    Disk,
}

/// Returns the acknowledgement level that the request or the caller's service has chosen.
fn chosen_ack(requested: Option<Ack>, state: &KvState, caller: &Caller) -> Option<EntryAck> {
    match requested {
        Some(Ack::All) => Some(EntryAck::All),
        Some(Ack::Disk) => Some(EntryAck::Disk),
        None => state.service_ack(&caller.service),
    }
}

/// The query parameters for deleting an entry.
#[derive(Debug, Clone, Default, Deserialize)]
struct DeleteParams {
    ack: Option<Ack>,
}

/// The query parameters for writing an entry.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct PutParams {
    /// The entry's class; `kept` when absent.
    class: Option<Class>,
    /// The TTL in milliseconds; the entry never expires when absent.
    ttl_ms: Option<u64>,
    /// The acknowledgement level; the service's default when absent.
    ack: Option<Ack>,
    /// Whether a large value may be split across several entries.
    #[serde(default)]
    parts: bool,
}

/// The result of a write.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = EntryPutAnswer)]
struct EntryPutResponse {
    /// The entry version that was written; also the entity tag.
    #[schema(example = 7)]
    version: u64,
    /// What the write has waited for. A `kept` entry gets `all` by default only while a copy has no working log.
    #[schema(inline)]
    ack: Ack,
}

/// The result of a deletion.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = EntryDeleteAnswer)]
struct EntryDeleteResponse {
    /// Whether the entry existed.
    deleted: bool,
}

/// Reads an entry.
#[utoipa::path(
    get,
    path = "/v1/kv/entries/{key}",
    tag = "entries",
    params(
        ("key" = String, Path, description = "The entry's name: 1 to 512 bytes of UTF-8, percent-encoded."),
        ("x-ultrakv-salt" = Option<String>, Header, description = "Separates key spaces within the service."),
    ),
    responses(
        (status = 200, description = "The value.", content_type = "application/octet-stream", body = Vec<u8>,
            headers(
                ("etag" = String, description = "The version, in quotes."),
                ("x-ultrakv-class" = String, description = "`kept` or `cached`."),
                ("x-ultrakv-ttl-ms" = u64, description = "Remaining TTL in milliseconds; absent if there is none."),
            )),
        (status = 404, description = "There is no such entry.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
        (status = 409, description = "The service's cache was cleared during the request.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
    ),
)]
async fn get_entry(
    State(state): State<KvState>,
    Scope(domain): Scope,
    Name(name): Name,
    ResponseDeadline(deadline): ResponseDeadline,
    caller: Caller,
) -> Result<Response, Problem> {
    let entries = state
        .cluster
        .entries()
        .with_ack(state.default_ack(&caller.service));
    let store = Store::new(&state, &entries, &caller.service, deadline);
    let found = store.get(&domain, name.as_bytes()).await?;
    let (
        EntryFound {
            value,
            version,
            class,
            ttl_ms,
        },
        has_tag,
    ) = found
        .ok_or_else(|| Problem::not_found("entry_missing", "there is no entry with that name"))?;
    let mut response = response_with(value);
    let headers = response.headers_mut();
    let octets = HeaderValue::from_static("application/octet-stream");
    headers.insert(header::CONTENT_TYPE, octets);
    if has_tag && let Some(tag) = tag(version) {
        headers.insert(header::ETAG, tag);
    }
    let class = match class {
        EntryClass::Kept => "kept",
        EntryClass::Cached => "cached",
    };
    headers.insert(CLASS, HeaderValue::from_static(class));
    if let Some(ttl_ms) = ttl_ms {
        headers.insert(TTL, HeaderValue::from(ttl_ms));
    }
    Ok(response)
}

/// Writes an entry.
///
/// `if-none-match: *` writes only if the entry does not exist, `if-match: *` only if it does, and `if-match: "VERSION"` only
/// if it has that version. The error `outcome_unknown` means that the write may have been applied: read before writing again.
#[utoipa::path(
    put,
    path = "/v1/kv/entries/{key}",
    tag = "entries",
    params(
        ("key" = String, Path, description = "The entry's name: 1 to 512 bytes of UTF-8, percent-encoded."),
        ("x-ultrakv-salt" = Option<String>, Header, description = "Separates key spaces within the service."),
        ("if-match" = Option<String>, Header, description = "`*`, or the version in quotes."),
        ("if-none-match" = Option<String>, Header, description = "`*`."),
        ("class" = inline(Option<Class>), Query, description = "`kept` (default) is never evicted; `cached` can be; `policy` follows the service's Redis `maxmemory-policy`."),
        ("parts" = Option<bool>, Query, description = "`true` takes a value of up to 64 MiB, for Redis clients to read. The response then has version 0 and no `etag`."),
        ("ttl_ms" = Option<u64>, Query, description = "TTL of the entry. Default: none."),
        ("ack" = inline(Option<Ack>), Query, description = "`all`, or `disk` to wait for the disk of every copy. Default: the service's `ack`, else `disk` while the disks work."),
    ),
    request_body(content = Vec<u8>, content_type = "application/octet-stream", description = "The value; it may be empty."),
    responses(
        (status = 200, description = "Written.", body = EntryPutResponse,
            headers(("etag" = String, description = "The version, in quotes."))),
        (status = 409, description = "The service's cache was cleared during the request.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
        (status = 412, description = "The precondition failed; nothing changed. `etag` is the stored version.",
            content_type = "application/problem+json", body = inline(ultrakv_gateway_core::problem::ProblemBody)),
        (status = 507, description = "The entry quota is filled by `kept` entries, or a copy has no working disk for `ack=disk`.",
            content_type = "application/problem+json", body = inline(ultrakv_gateway_core::problem::ProblemBody)),
    ),
)]
#[expect(clippy::too_many_arguments, reason = "each is an extractor")]
async fn put_entry(
    State(state): State<KvState>,
    Scope(domain): Scope,
    Name(name): Name,
    ResponseDeadline(deadline): ResponseDeadline,
    Params(params): Params<PutParams>,
    caller: Caller,
    headers: HeaderMap,
    body: Body,
) -> Result<Response, Problem> {
    if params.class == Some(Class::Cached) && params.ack == Some(Ack::Disk) {
        let message = "`cached` entries are not written to disk";
        return Err(Problem::bad_request("ack_invalid", message).param("ack"));
    }
    let class = match params.class.unwrap_or_default() {
        Class::Kept => EntryClass::Kept,
        Class::Cached => EntryClass::Cached,
        Class::Policy => {
            let entries = state.cluster.entries().with_ack(EntryAck::All);
            let store = Store::new(&state, &entries, &caller.service, deadline);
            let has_ttl = params.ttl_ms.is_some();
            Box::pin(class_by_policy(&store, &caller.service, has_ttl)).await?
        }
    };
    let options = EntryOptions {
        class,
        ttl_ms: params.ttl_ms,
        only_if: condition(&headers)?,
    };
    let ack = match class {
        EntryClass::Kept => chosen_ack(params.ack, &state, &caller),
        EntryClass::Cached => Some(EntryAck::All),
    };
    let entries = state
        .cluster
        .entries()
        .with_ack(ack.unwrap_or(EntryAck::DiskIfWorking))
        .deferred();
    let store = Store::new(&state, &entries, &caller.service, deadline);
    let key = name.as_bytes();
    let version = if params.parts {
        Box::pin(put_in_parts(&store, &domain, key, &body.bytes, options)).await?
    } else {
        put_whole(&store, &domain, key, &body.bytes, options).await?
    };
    entries.confirm().await;
    let ack = if entries.is_on_disk() {
        Ack::Disk
    } else {
        Ack::All
    };
    let written = EntryPutResponse { version, ack };
    let body = serde_json::to_vec(&written).unwrap_or_default();
    let mut response = response_with(body);
    let json = HeaderValue::from_static("application/json");
    response.headers_mut().insert(header::CONTENT_TYPE, json);
    if !params.parts
        && let Some(tag) = tag(version)
    {
        response.headers_mut().insert(header::ETAG, tag);
    }
    Ok(response)
}

/// Writes a value that may be larger than an entry. It has no version, so this returns 0.
async fn put_in_parts(
    store: &Store<'_>,
    domain: &Domain,
    key: &[u8],
    value: &Bytes,
    options: EntryOptions,
) -> Result<u64, Problem> {
    let expires_in = |ms| store.now_ms().saturating_add_unsigned(ms);
    let content = Content {
        bytes: value.clone(),
        class: options.class,
        expires: options.ttl_ms.map(expires_in),
    };
    store
        .put_large(domain, key, options.only_if, content)
        .await?;
    Ok(0)
}

/// Writes one entry, and returns its version.
async fn put_whole(
    store: &Store<'_>,
    domain: &Domain,
    key: &[u8],
    value: &Bytes,
    options: EntryOptions,
) -> Result<u64, Problem> {
    if is_guarded(value) {
        let message = "the value begins with 16 bytes that the node reserves for itself";
        return Err(Problem::bad_request("value_reserved", message));
    }
    let put = |entries: EntryRouter, only_if| {
        let value = value.clone();
        let options = EntryOptions { only_if, ..options };
        async move {
            entries
                .put(domain, key, value, options, store.deadline)
                .await
        }
    };
    store.write_one(domain, key, options.only_if, put).await
}

/// Deletes an entry.
#[utoipa::path(
    delete,
    path = "/v1/kv/entries/{key}",
    tag = "entries",
    params(
        ("key" = String, Path, description = "The entry's name: 1 to 512 bytes of UTF-8, percent-encoded."),
        ("x-ultrakv-salt" = Option<String>, Header, description = "Separates key spaces within the service."),
        ("if-match" = Option<String>, Header, description = "`*`, or the version in quotes."),
        ("ack" = inline(Option<Ack>), Query, description = "`all`, or `disk` to wait for the disk of every copy. Default: the service's `ack`, else `all`."),
    ),
    responses(
        (status = 507, description = "A copy has no working disk.",
            content_type = "application/problem+json", body = inline(ultrakv_gateway_core::problem::ProblemBody)),
        (status = 200, description = "Deleted, or it did not exist.", body = EntryDeleteResponse),
        (status = 409, description = "The service's cache was cleared during the request.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
        (status = 412, description = "The precondition failed; nothing changed. `etag` is the stored version.",
            content_type = "application/problem+json", body = inline(ultrakv_gateway_core::problem::ProblemBody)),
    ),
)]
async fn delete_entry(
    State(state): State<KvState>,
    Scope(domain): Scope,
    Name(name): Name,
    ResponseDeadline(deadline): ResponseDeadline,
    Params(params): Params<DeleteParams>,
    caller: Caller,
    headers: HeaderMap,
) -> Result<axum::Json<EntryDeleteResponse>, Problem> {
    let only_if = condition(&headers)?;
    let ack = chosen_ack(params.ack, &state, &caller);
    let entries = state
        .cluster
        .entries()
        .with_ack(ack.unwrap_or(EntryAck::All));
    let store = Store::new(&state, &entries, &caller.service, deadline);
    let key = name.as_bytes();
    let domain = &domain;
    let delete = |entries: EntryRouter, only_if| async move {
        entries.delete(domain, key, only_if, deadline).await
    };
    Ok(axum::Json(EntryDeleteResponse {
        deleted: store.write_one(domain, key, only_if, delete).await?,
    }))
}

/// Creates a response with header capacity for both the handler's and the listener's headers.
fn response_with(body: impl Into<axum::body::Body>) -> Response {
    let mut response = Response::new(body.into());
    *response.headers_mut() = HeaderMap::with_capacity(12);
    response
}

/// Formats a version as an entity tag.
fn tag(version: u64) -> Option<HeaderValue> {
    HeaderValue::from_str(&["\"", version.format_into(&mut NumBuffer::new()), "\""].concat()).ok()
}

/// Parses the precondition headers. Lists and weak tags are refused, because a condition names one exact version.
fn condition(headers: &HeaderMap) -> Result<OnlyIf, Problem> {
    let given = |name: HeaderName| {
        let mut values = headers.get_all(&name).iter();
        match (values.next(), values.next()) {
            (None, _) => Ok(None),
            (Some(value), None) => Ok(Some(value.as_bytes())),
            (Some(_), Some(_)) => Err(condition_invalid(&name)),
        }
    };
    match (given(header::IF_MATCH)?, given(header::IF_NONE_MATCH)?) {
        (None, None) => Ok(OnlyIf::Always),
        (Some(b"*"), None) => Ok(OnlyIf::Present),
        (None, Some(b"*")) => Ok(OnlyIf::Absent),
        (Some(tag), None) => version(tag)
            .map(OnlyIf::Version)
            .ok_or_else(|| condition_invalid(&header::IF_MATCH)),
        (_, Some(_)) => Err(condition_invalid(&header::IF_NONE_MATCH)),
    }
}

/// Parses the version in an entity tag.
fn version(tag: &[u8]) -> Option<u64> {
    let digits = tag.strip_prefix(b"\"")?.strip_suffix(b"\"")?;
    if digits.is_empty() || !digits.iter().all(u8::is_ascii_digit) {
        return None;
    }
    std::str::from_utf8(digits).ok()?.parse().ok()
}

fn condition_invalid(name: &HeaderName) -> Problem {
    Problem::bad_request(
        "condition_invalid",
        "the precondition is not supported for entries",
    )
    .param(name.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn conditions_are_one_exact_tag_or_a_star() {
        let of = |pairs: &[(HeaderName, &'static str)]| {
            let mut headers = HeaderMap::new();
            for (name, value) in pairs {
                headers.append(name, HeaderValue::from_static(value));
            }
            condition(&headers).map_err(|problem| problem.code())
        };
        let (is, not) = (header::IF_MATCH, header::IF_NONE_MATCH);
        assert_eq!(of(&[]), Ok(OnlyIf::Always));
        assert_eq!(of(&[(is.clone(), "*")]), Ok(OnlyIf::Present));
        assert_eq!(of(&[(not.clone(), "*")]), Ok(OnlyIf::Absent));
        assert_eq!(of(&[(is.clone(), "\"7\"")]), Ok(OnlyIf::Version(7)));
        for wrong in [
            "7",
            "\"\"",
            "\"+7\"",
            "W/\"7\"",
            "\"7\", \"8\"",
            "\"99999999999999999999\"",
        ] {
            assert_eq!(
                of(&[(is.clone(), wrong)]),
                Err("condition_invalid"),
                "{wrong}"
            );
        }
        assert_eq!(of(&[(not.clone(), "\"7\"")]), Err("condition_invalid"));
        let twice = [(is.clone(), "\"7\""), (is.clone(), "\"8\"")];
        assert_eq!(of(&twice), Err("condition_invalid"));
        assert_eq!(of(&[(is, "*"), (not, "*")]), Err("condition_invalid"));
    }
}
