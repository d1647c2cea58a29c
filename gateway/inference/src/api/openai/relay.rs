//! The routes in front of model servers: a request goes to a server of its model as it was sent, and the response comes back as it
//! arrives. Only the fields that routing and caching need are read; the server validates the rest.

use axum::body::Body;
use axum::extract::{FromRequest as _, Request};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use futures::{Stream, StreamExt as _, stream};
use memchr::memmem;
use serde::de::IgnoredAny;
use serde_json::{Value, json};
use ultrakv_actors::clock::Deadline;
use ultrakv_gateway_core::auth::{Caller, is_for_us};
use ultrakv_gateway_core::edge::spans::RequestSpan;
use ultrakv_gateway_core::edge::{FromUpstream, log_partial_failure};
use ultrakv_gateway_core::extract::{self, parse_json, require_json};
use ultrakv_gateway_core::limits::REQUEST_TIMEOUT;
use ultrakv_gateway_core::outbound::end_to_end;
use ultrakv_gateway_core::problem::Problem;

use super::model_not_found;
use super::parameters::Route;
use super::rewrite::Rewriter;
use super::stored::Ids;
use super::warming::Warming;
use crate::api::fields::Fields;
use crate::api::request_head::cache_control;
use crate::backend::{Api, BodyKind, Keep, Object, RawRequest, events_of};
use crate::process::{
    CacheControl, CacheUse, Extension, Piece, ProcessError, ProcessRequest, ProcessStream,
    Processor, Prompt, Sampling,
};

/// The response header that names the server, and the reason for choosing it.
const ROUTE: &str = "x-ultrakv-route";
/// The response header that marks a response which another request has computed.
const CACHE: &str = "x-ultrakv-cache";
/// The request headers that this node sets itself, or that would not fit the changed body.
const WITHHELD_HEADERS: [&str; 10] = [
    "accept-encoding",
    "content-digest",
    "content-length",
    "content-md5",
    "digest",
    "expect",
    "host",
    "traceparent",
    "x-request-id",
    "x-request-timeout",
];
/// A header or a query parameter with one of these words in its name may be a client's credential for some proxy.
const CREDENTIAL_WORDS: [&str; 11] = [
    "apikey",
    "assertion",
    "auth",
    "authorization",
    "cert",
    "credential",
    "jwt",
    "oidc",
    "password",
    "secret",
    "token",
];
/// The longest query that is passed on. Escaping may triple it, and a URL has at most 64 KiB.
const QUERY_BYTES_MAX: usize = 8 << 10;

/// The most parts of a form that are searched for its model.
const FORM_PARTS_MAX: usize = 64;

/// Serves a request that names a model.
pub(super) async fn relay(
    processor: &Processor,
    caller: &Caller,
    deadline: Deadline,
    api: Api,
    request: Request,
) -> Result<Response, Problem> {
    let servers = processor.require_servers()?;
    let mut raw = RawRequest::new(api, &processor.model().name, Object::default());
    let head = ClientHead::read(&request, &mut raw)?;
    if !matches!(api, Api::Audio(_)) {
        require_json(request.headers())?;
    }
    let mut body = extract::Body::from_request(request, &()).await?;
    let cache_salt = read_body(std::mem::take(&mut body.bytes), &mut raw)?;
    raw.reservation = Some(body);
    raw.keep = Keep::of(&raw, processor.is_retention_hint(&caller.service));
    if !servers
        .serves(&raw.model)
        .await
        .map_err(|error| error.problem("model"))?
    {
        return Err(model_not_found(processor));
    }
    let ids = (api == Api::Responses).then(|| Ids::prepare(processor, caller, &mut raw));
    head.send(
        processor,
        caller,
        deadline,
        raw,
        cache_salt,
        ids.transpose()?,
    )
    .await
}

/// What a request's headers ask of this node.
pub(super) struct ClientHead {
    cache: CacheControl,
    has_timeout: bool,
}

impl ClientHead {
    /// Also gives `raw` the query and the headers that are meant for the server.
    pub(super) fn read(request: &Request, raw: &mut RawRequest) -> Result<Self, Problem> {
        let headers = request.headers();
        let query = request.uri().query().unwrap_or_default();
        if query.len() > QUERY_BYTES_MAX {
            return Err(Problem::bad_request(
                "query_invalid",
                "the query is longer than 8 KiB",
            ));
        }
        let name = |pair| {
            str::split(pair, '=')
                .next()
                .unwrap_or_default()
                .to_ascii_lowercase()
        };
        let pairs: Vec<_> = query
            .split_terminator('&')
            .filter(|pair| !is_credential(&name(pair)))
            .collect();
        if !pairs.is_empty() {
            raw.path = format!("{}?{}", raw.path, pairs.join("&"));
        }
        raw.headers = end_to_end(headers);
        for name in headers.keys() {
            if is_for_us(name)
                || WITHHELD_HEADERS.contains(&name.as_str())
                || is_credential(name.as_str())
                // SGLang takes the fields that this node drops from these too.
                || name.as_str().starts_with("x-override-")
            {
                raw.headers.remove(name);
            }
        }
        Ok(Self {
            cache: cache_control(headers),
            has_timeout: headers.contains_key(REQUEST_TIMEOUT),
        })
    }

    fn process_request(
        &self,
        raw: &RawRequest,
        cache_salt: Option<String>,
    ) -> (Route, ProcessRequest) {
        let route = match raw.api {
            Api::Completions => Route::Completion,
            _ => Route::Chat,
        };
        let cache = match self.cache {
            CacheControl::MaxStale if !raw.is_repeatable() => CacheControl::Normal,
            cache => cache,
        };
        let prompt = Prompt::Text(String::new());
        let request = route.request(prompt, sampling(raw), cache_salt, cache);
        (route, request)
    }

    pub(super) async fn send(
        self,
        processor: &Processor,
        caller: &Caller,
        deadline: Deadline,
        mut raw: RawRequest,
        cache_salt: Option<String>,
        ids: Option<Ids>,
    ) -> Result<Response, Problem> {
        let warming = Warming::prepare(&mut raw);
        let api = raw.api;
        let is_stream = raw.is_stream();
        let (route, request) = self.process_request(&raw, cache_salt);
        let mut rewriter = Rewriter::new(processor, route, &raw, ids);
        let extension = Extension::Relay(Box::new(raw));
        let problem = |error: ProcessError| error.problem(api.prompt());
        let stream = processor.open_extended(caller, request, extension, deadline);
        let mut stream = stream.await.map_err(problem)?;
        if is_stream && !self.has_timeout {
            stream.keep_flowing();
        }
        let first = stream.next_piece().await.map_err(problem)?;
        let head = stream.head.clone();
        let status = head.as_ref().map_or(StatusCode::OK, |it| it.status);
        let placement = head.as_ref().and_then(|it| it.placement.as_ref());
        rewriter.begin(stream.is_shared(), placement.map(|it| it.server_id.clone()));
        let mut headers = head
            .as_ref()
            .map(|it| it.headers.clone())
            .unwrap_or_default();
        let route = placement.and_then(|it| it.to_string().parse().ok());
        headers.extend(route.map(|it: HeaderValue| (header::HeaderName::from_static(ROUTE), it)));
        let explanation = head.as_ref().and_then(|it| it.explanation.as_ref());
        if !stream.is_shared()
            && status.is_success()
            && let Some(explanation) = explanation
        {
            rewriter.cache_usage = explanation.add_headers(&mut headers);
        }
        trace_miss(&headers);
        let body = match (head.as_ref().map(|it| it.body), first) {
            (Some(BodyKind::Events), Piece::Bytes(first)) => {
                headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
                mark_hit(&mut headers, stream.is_shared());
                Body::from_stream(events(api, first, stream, rewriter))
            }
            (Some(BodyKind::Long), Piece::Bytes(first)) => {
                mark_hit(&mut headers, stream.is_shared());
                Body::from_stream(long(rewriter.whole(first.into()), stream))
            }
            (kind, first) => {
                let (body, is_hit) = whole(first, &mut stream, status).await.map_err(problem)?;
                mark_hit(&mut headers, is_hit);
                let body = match warming {
                    _ if !status.is_success() => body,
                    Some(warming) => warming.response(rewriter.whole(body), &mut headers),
                    None => rewriter.whole(body),
                };
                match kind {
                    Some(_) => body.into(),
                    None => cached(
                        body,
                        is_stream.then_some(rewriter.wants_usage),
                        &mut headers,
                    ),
                }
            }
        };
        Ok((status, headers, axum::Extension(FromUpstream), body).into_response())
    }
}

/// Gives the request's span the reason that the client gets.
fn trace_miss(headers: &HeaderMap) {
    if let Some(span) = RequestSpan::current()
        && let Some(reason) = headers
            .get("x-ultrakv-miss")
            .and_then(|it| it.to_str().ok()?.split(';').next())
    {
        span.set("ultrakv.miss.reason", reason);
    }
}

fn is_credential(name: &str) -> bool {
    let mut words = name.rsplit(['-', '_']);
    let is_key = matches!(
        (words.next(), words.next()),
        (Some("key"), None | Some("api" | "access" | "subscription"))
    );
    is_key
        || name
            .split(['-', '_'])
            .any(|word| CREDENTIAL_WORDS.contains(&word))
}

fn mark_hit(headers: &mut HeaderMap, is_hit: bool) {
    if is_hit {
        headers.insert(CACHE, HeaderValue::from_static("hit"));
    }
}

/// The body for a cached response. `stream` says whether a stream wants its usage.
fn cached(body: Bytes, stream: Option<bool>, headers: &mut HeaderMap) -> Body {
    let content_type = stream.map_or("application/json", |_| "text/event-stream");
    headers.insert(header::CONTENT_TYPE, HeaderValue::from_static(content_type));
    headers.insert(header::CACHE_CONTROL, HeaderValue::from_static("no-store"));
    match stream {
        Some(wants_usage) => events_of(
            serde_json::from_slice(&body).unwrap_or_default(),
            wants_usage,
        )
        .into(),
        None => body.into(),
    }
}

/// Reads a body that comes in one piece to its end, and returns whether it is a hit.
async fn whole(
    mut piece: Piece,
    stream: &mut ProcessStream,
    status: StatusCode,
) -> Result<(Bytes, bool), ProcessError> {
    let mut body = Vec::new();
    loop {
        match piece {
            Piece::Bytes(mut bytes) => body.append(&mut bytes),
            Piece::Done(outcome) => return Ok((body.into(), outcome.cache == CacheUse::Response)),
        }
        piece = match stream.next_piece().await {
            Err(error) if is_relayed(&error) && !status.is_success() => {
                return Ok((body.into(), false));
            }
            next => next?,
        };
    }
}

/// Whether this is a server's own error, which is in the body already.
const fn is_relayed(error: &ProcessError) -> bool {
    matches!(
        error,
        ProcessError::Refused { .. } | ProcessError::Model { .. }
    )
}

/// A failure ends the connection, since the body has no way to say it.
fn long(first: Bytes, stream: ProcessStream) -> impl Stream<Item = Result<Bytes, ProcessError>> {
    let rest = stream::try_unfold(stream, |mut stream| async {
        let piece = stream.next_piece().await?;
        Ok(match piece {
            Piece::Bytes(bytes) => Some((bytes.into(), stream)),
            Piece::Done(_) => None,
        })
    });
    stream::iter([Ok(first)]).chain(rest)
}

fn events(
    api: Api,
    first: Vec<u8>,
    stream: ProcessStream,
    mut rewriter: Rewriter,
) -> impl Stream<Item = Result<Vec<u8>, !>> {
    let first = rewriter.events(first);
    let rest = stream::unfold(
        Some(Box::new((stream, rewriter))),
        move |state| async move {
            let mut state = state?;
            let piece = state.0.next_piece().await;
            match piece {
                Ok(Piece::Bytes(bytes)) => Some((state.1.events(bytes), Some(state))),
                Ok(Piece::Done(_)) => None,
                Err(error) => {
                    let is_sent = is_relayed(&error);
                    let problem = error.problem(api.prompt());
                    log_partial_failure(&problem);
                    (!is_sent).then(|| (error_event(api, &problem).into(), None))
                }
            }
        },
    );
    stream::iter([first]).chain(rest).map(Ok)
}

/// The event for this node's own error, in the shape of the route's API.
fn error_event(api: Api, problem: &Problem) -> String {
    let error = problem.openai_body().error;
    match api {
        Api::Messages => format!("event: error\ndata: {}\n\n", problem.anthropic_body()),
        Api::Responses => {
            let event = json!({"type": "error", "code": error.code, "message": error.message, "param": error.param, "error": error});
            format!("event: error\ndata: {event}\n\n")
        }
        _ => format!("data: {}\n\n", json!({"error": error})),
    }
}

/// Gives `raw` its body and the model that this names, if any. Returns the client's cache salt.
fn read_body(body: Bytes, raw: &mut RawRequest) -> Result<Option<String>, Problem> {
    if matches!(raw.api, Api::Audio(_)) {
        if let Some(model) = form_field(&body, "model") {
            model.clone_into(&mut raw.model);
        }
        raw.body = Object::without_fields(body);
        return Ok(None);
    }
    let text = body.slice_ref(body.trim_prefix("\u{feff}".as_bytes()));
    raw.body = Object::parse(text).or_else(|error| {
        parse_json::<IgnoredAny>(&body)?;
        Err(Problem::bad_request("field_invalid", error.to_string()))
    })?;
    let read = ["model", "stream", "cache_salt"]
        .into_iter()
        .filter_map(|name| {
            // These are short scalars, so nothing else is worth parsing.
            let value = match raw.body.raw(name)? {
                [b'{', ..] => Ok(json!({})),
                [b'[', ..] => Ok(json!([])),
                value => serde_json::from_slice(value),
            };
            Some((name.to_owned(), value.unwrap_or_else(|_| json!([]))))
        });
    let mut fields = Fields::of(Value::Object(read.collect()))?;
    if raw.api.has_choices() && raw.body.raw(raw.api.prompt()).is_none() {
        fields.required(raw.api.prompt())?;
    }
    if let Some(model) = fields.text("model")? {
        raw.model = model;
    }
    fields.flag("stream")?;
    fields.cache_salt()
}

/// The value of a field of a `multipart/form-data` body that has one line.
fn form_field<'a>(body: &'a [u8], name: &str) -> Option<&'a str> {
    fn before<'a>(bytes: &'a [u8], end: &[u8]) -> Option<&'a [u8]> {
        bytes.get(..memmem::find(bytes, end)?)
    }
    let boundary = before(body, b"\r\n").filter(|it| it.starts_with(b"--"))?;
    let keys = [format!(" name=\"{name}\""), format!(" name={name}\r")];
    memmem::find_iter(body, boundary)
        .take(FORM_PARTS_MAX)
        .find_map(|at| {
            let part = body.get(at..)?;
            let head = before(part, b"\r\n\r\n")?;
            let (head, value) = part.split_at(head.len() + 4);
            keys.iter()
                .find(|key| memmem::find(head, key.as_bytes()).is_some())?;
            str::from_utf8(before(value, b"\r\n")?).ok()
        })
}

/// Extracts the sampling parameters that decide whether the response is reproducible, and how long it may be.
fn sampling(request: &RawRequest) -> Sampling {
    let is_repeatable = request.is_repeatable();
    let seed = request
        .get::<serde_json::Number>("seed")
        .filter(|_| is_repeatable);
    Sampling {
        tokens_max: request.tokens_max(),
        temperature: request
            .get("temperature")
            .filter(|_| is_repeatable)
            .unwrap_or(1.0),
        top_p: 1.0,
        // To vLLM and llama.cpp, -1 means a random seed.
        seed: seed.filter(|seed| seed.as_i64() != Some(-1)).map(|_| 0),
        stop: Vec::new(),
    }
}
