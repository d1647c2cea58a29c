//! Trace context propagation.
//!
//! A well-formed `traceparent` is continued. A missing or malformed one starts a new trace, as the specification requires.
//! Outbound calls for a request send the headers that [`onward`] returns.
//!
//! # Source
//! W3C Trace Context, section 3.2, "Traceparent Header".

use std::future::Future;

use axum::http::{HeaderMap, HeaderName, HeaderValue};
use serde::{Deserialize, Serialize};
use ultrakv_cluster::trace::{self, Origin};

use super::spans::Span;
use super::{REQUEST_ID, RequestId};

/// The header that names a trace.
pub(crate) const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

/// A trace id, and this node's span in the trace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Trace {
    trace: u128,
    span: u64,
    /// The client's span; 0 if it sent none.
    parent: u64,
    is_sampled: bool,
}

impl Trace {
    /// Starts a span in the client's trace, or in a new trace.
    pub(super) fn of(headers: &HeaderMap) -> Self {
        let sent = headers
            .get(TRACEPARENT)
            .and_then(|value| value.to_str().ok());
        let (trace, parent, is_sampled) = sent
            .and_then(parse)
            .unwrap_or_else(|| (new_trace_id(), 0, false));
        Self {
            trace,
            span: new_span_id(),
            parent,
            is_sampled,
        }
    }

    /// The request's span, if it is exported.
    pub(super) fn span(&self, name: impl FnOnce() -> String) -> Option<Span> {
        self.is_sampled
            .then(|| Span::begin(self.trace, self.parent, self.span, name(), true))?
    }

    /// The context that the request's calls propagate, including those to other nodes.
    pub(super) fn origin(&self, id: &RequestId, is_exported: bool) -> Origin {
        // A span that no collector gets would leave its children without a parent.
        let is_skipped = self.is_sampled && !is_exported;
        Origin {
            trace: self.trace,
            span: if is_skipped { self.parent } else { self.span },
            flags: u8::from(self.is_sampled),
            request: id.as_str().into(),
        }
    }

    /// The trace id as it appears in logs.
    pub(super) fn id(&self) -> String {
        let mut text = uuid::Uuid::encode_buffer();
        uuid::Uuid::from_u128(self.trace)
            .simple()
            .encode_lower(&mut text)
            .to_owned()
    }
}

/// Formats a `traceparent` header value.
pub(super) fn parent(origin: &Origin) -> String {
    let Origin {
        trace, span, flags, ..
    } = origin;
    format!("00-{trace:032x}-{span:016x}-{flags:02x}")
}

/// The trace context of the request that ordered background work. It is stored with the work, for the node that runs it later.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OrderedBy {
    traceparent: String,
    request_id: String,
}

impl OrderedBy {
    /// The trace context of the current request; empty outside a request.
    pub fn current() -> Self {
        trace::current().map_or_else(Self::default, |origin| Self {
            traceparent: parent(&origin),
            request_id: origin.request.to_string(),
        })
    }

    /// The id of the request, if there was one.
    #[must_use]
    pub fn request_id(&self) -> Option<&str> {
        Some(self.request_id.as_str()).filter(|id| !id.is_empty())
    }

    /// The id of the request's trace, as it appears in logs.
    #[must_use]
    pub fn trace_id(&self) -> Option<&str> {
        self.traceparent.split('-').nth(1)
    }

    /// Runs work in the stored trace, below the span of the request.
    pub async fn resume<F: Future>(&self, work: F) -> F::Output {
        let Some((trace, span, is_sampled)) = parse(&self.traceparent) else {
            return work.await;
        };
        let origin = Origin {
            trace,
            span,
            flags: u8::from(is_sampled),
            request: self.request_id.as_str().into(),
        };
        trace::within(origin, work).await
    }
}

/// The `traceparent` and request id headers for an outbound call of the current request; empty outside a request.
#[must_use]
pub(crate) fn onward() -> HeaderMap {
    let mut headers = HeaderMap::new();
    let Some(origin) = trace::current() else {
        return headers;
    };
    let parent = parent(&origin);
    for (name, value) in [(TRACEPARENT, &*parent), (REQUEST_ID, &*origin.request)] {
        if let Ok(value) = HeaderValue::from_str(value) {
            headers.insert(name, value);
        }
    }
    headers
}

/// Parses the trace id, the parent's id and the sampled flag. Later versions of the format may append further fields.
pub(super) fn parse(text: &str) -> Option<(u128, u64, bool)> {
    let mut parts = text.split('-');
    let mut hex = |digits: usize| {
        let lower = |byte: u8| byte.is_ascii_digit() || (b'a'..=b'f').contains(&byte);
        parts
            .next()
            .filter(|part| part.len() == digits && part.bytes().all(lower))
    };
    let version = hex(2)?;
    let trace = u128::from_str_radix(hex(32)?, 16).ok()?;
    let parent = u64::from_str_radix(hex(16)?, 16).ok()?;
    let flags = u8::from_str_radix(hex(2)?, 16).ok()?;
    let has_more = parts.next().is_some();
    let is_valid = version != "ff" && !(version == "00" && has_more) && trace != 0 && parent != 0;
    is_valid.then_some((trace, parent, flags & 1 == 1))
}

fn new_trace_id() -> u128 {
    rand::random::<u128>().max(1)
}

pub(super) fn new_span_id() -> u64 {
    rand::random::<u64>().max(1)
}

#[cfg(test)]
mod tests {
    use super::*;

    const SENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

    #[test]
    fn valid_parent_is_continued_and_an_invalid_one_replaced() {
        let check = |sent: &str, expected: Option<bool>| {
            assert_eq!(parse(sent).map(|(.., sampled)| sampled), expected, "{sent}");
        };
        check(SENT, Some(true));
        check(&SENT.replace("-01", "-00"), Some(false));
        check(&SENT.replacen("00", "cc", 1), Some(true));
        check(
            &format!("{}-more", SENT.replacen("00", "cc", 1)),
            Some(true),
        );
        check(&format!("{SENT}-more"), None);
        check(&SENT.replacen("00", "ff", 1), None);
        check(&SENT.to_uppercase(), None);
        check(
            "00-00000000000000000000000000000000-00f067aa0ba902b7-01",
            None,
        );
        check("", None);
    }

    #[tokio::test]
    async fn trace_headers_are_propagated_only_within_a_request() {
        let mut headers = HeaderMap::new();
        headers.insert(TRACEPARENT, HeaderValue::from_static(SENT));
        let id = RequestId(HeaderValue::from_static("mine"));
        let trace = Trace::of(&headers);
        let outbound = trace::within(trace.origin(&id, true), async { onward() }).await;
        assert_eq!(outbound.get(REQUEST_ID).unwrap(), "mine");
        let parent = outbound.get(TRACEPARENT).unwrap().to_str().unwrap();
        assert!(parent.starts_with("00-4bf92f3577b34da6a3ce929d0e0e4736-"));
        assert!(parent.ends_with("-01") && !parent.contains("00f067aa0ba902b7"));
        let unexported = trace::within(trace.origin(&id, false), async { onward() }).await;
        assert_eq!(unexported[TRACEPARENT], SENT);
        assert!(onward().is_empty());
        assert_ne!(
            Trace::of(&HeaderMap::new()).id(),
            Trace::of(&HeaderMap::new()).id()
        );
    }
}
