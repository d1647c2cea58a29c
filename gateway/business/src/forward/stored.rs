//! The stored form of a cached HTTP response, and its conversion back into a response.
//!
//! A response's age is derived from its entry's remaining TTL, so nodes do not need synchronized clocks.

use std::time::Duration;

use axum::body::Body;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};
use axum::response::Response;
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use ultrakv_base::to_millis;

use super::rules::{Freshness, age};

/// The version of the stored format; an entry of another version is a miss.
const FORMAT_VERSION: u32 = 1;
/// RFC 9211: what a cache did with a request.
const CACHE_STATUS: HeaderName = HeaderName::from_static("cache-status");

/// A cached HTTP response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct CachedResponse {
    pub(super) status: StatusCode,
    /// The cached response's end-to-end headers.
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
    pub(super) allowance: Freshness,
}

/// The metadata that is stored before the body of a cached response.
#[derive(Debug, Serialize, Deserialize)]
struct Head {
    form: u32,
    status: u16,
    headers: Vec<(String, String)>,
    /// The milliseconds of freshness, of `stale-while-revalidate` and of `stale-if-error`.
    allowed_ms: [u64; 3],
}

impl CachedResponse {
    /// Encodes the response; `None` if a header value is not text.
    pub(super) fn encode(&self) -> Option<Bytes> {
        let headers = self.headers.iter();
        let headers = headers.map(|(name, value)| {
            let value = value.to_str().ok()?.to_owned();
            Some((name.as_str().to_owned(), value))
        });
        let Freshness {
            fresh,
            stale_while,
            stale_if,
        } = self.allowance;
        let head = Head {
            form: FORMAT_VERSION,
            status: self.status.as_u16(),
            headers: headers.collect::<Option<_>>()?,
            allowed_ms: [fresh, stale_while, stale_if].map(to_millis),
        };
        let head = serde_json::to_vec(&head).ok()?;
        let length = u32::try_from(head.len()).ok()?.to_le_bytes();
        Some([&length[..], &head, &self.body].concat().into())
    }

    /// Decodes a stored response; `None` if it is malformed or of another version.
    pub(super) fn decode(bytes: &Bytes) -> Option<Self> {
        let (length, rest) = bytes.split_first_chunk::<4>()?;
        let length = usize::try_from(u32::from_le_bytes(*length)).ok()?;
        let head: Head = serde_json::from_slice(rest.get(..length)?).ok()?;
        if head.form != FORMAT_VERSION {
            return None;
        }
        let mut headers = HeaderMap::new();
        for (name, value) in &head.headers {
            let name: HeaderName = name.parse().ok()?;
            headers.append(name, value.parse().ok()?);
        }
        let [fresh, stale_while, stale_if] = head.allowed_ms.map(Duration::from_millis);
        Some(Self {
            status: StatusCode::from_u16(head.status).ok()?,
            headers,
            body: bytes.slice(length.checked_add(4)?..),
            allowance: Freshness {
                fresh,
                stale_while,
                stale_if,
            },
        })
    }

    /// Rebuilds the response after `kept_for` in the cache. `cache_status` is the `Cache-Status` value (RFC 9211).
    pub(super) fn response(&self, kept_for: Duration, cache_status: &'static str) -> Response {
        let mut response = build_response(
            self.status,
            self.headers.clone(),
            self.body.clone().into(),
            cache_status,
        );
        // Another cache may have had it before us.
        let age = age(&self.headers).saturating_add(kept_for);
        let seconds = HeaderValue::from(age.as_secs());
        response.headers_mut().insert(header::AGE, seconds);
        response
    }
}

/// Builds a response with a `Cache-Status` header.
pub(super) fn build_response(
    status: StatusCode,
    headers: HeaderMap,
    body: Body,
    cache_status: &'static str,
) -> Response {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    *response.headers_mut() = headers;
    let cache_status = HeaderValue::from_static(cache_status);
    response.headers_mut().insert(CACHE_STATUS, cache_status);
    response
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn kept(body: Vec<u8>) -> CachedResponse {
        let mut headers = HeaderMap::new();
        headers.append("x-many", HeaderValue::from_static("1"));
        headers.append("x-many", HeaderValue::from_static("2"));
        CachedResponse {
            status: StatusCode::NOT_FOUND,
            headers,
            body: body.into(),
            allowance: Freshness {
                fresh: Duration::from_secs(1),
                stale_while: Duration::from_secs(2),
                stale_if: Duration::from_secs(3),
            },
        }
    }

    #[test]
    fn age_includes_the_time_in_earlier_caches() {
        let mut kept = kept(Vec::new());
        let age = |kept: &CachedResponse| {
            let response = kept.response(Duration::from_millis(5_900), "ultrakv; hit");
            response.headers()[header::AGE].clone()
        };
        assert_eq!(age(&kept), "5");
        kept.headers.insert(header::AGE, HeaderValue::from(20_u64));
        assert_eq!(age(&kept), "25");
    }

    proptest! {
        #[test]
        fn stored_response_round_trips(body in proptest::collection::vec(any::<u8>(), 0..64)) {
            let kept = kept(body);
            prop_assert_eq!(CachedResponse::decode(&kept.encode().unwrap()), Some(kept));
        }

        #[test]
        fn anything_else_is_a_miss(bytes in proptest::collection::vec(any::<u8>(), 0..64)) {
            prop_assert_eq!(CachedResponse::decode(&bytes.into()), None);
        }
    }
}
