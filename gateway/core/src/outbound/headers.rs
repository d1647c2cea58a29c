//! Which headers pass between a client and another server.
//!
//! # Source
//! RFC 9110, section 7.6.1 (hop-by-hop headers).

use axum::http::{HeaderMap, HeaderName, HeaderValue, header};

/// The hop-by-hop headers, besides those that `Connection` names.
const HOP: [&str; 9] = [
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// Whether a header is always hop-by-hop, regardless of `Connection`.
pub fn is_hop(name: &HeaderName) -> bool {
    HOP.contains(&name.as_str())
}

/// Returns a message's end-to-end headers, without the hop-by-hop ones.
pub fn end_to_end(headers: &HeaderMap) -> HeaderMap {
    let named = headers.get_all(header::CONNECTION).iter();
    let named = named.filter_map(|line| line.to_str().ok());
    let named: Vec<&str> = named
        .flat_map(|line| line.split(','))
        .map(str::trim)
        .collect();
    let is_hop_by_hop = |name: &HeaderName| {
        let mut named = named.iter();
        is_hop(name) || named.any(|named| named.eq_ignore_ascii_case(name.as_str()))
    };
    let kept = headers.iter().filter(|(name, _)| !is_hop_by_hop(name));
    let mut copy = HeaderMap::with_capacity(headers.len() + 4);
    for (name, value) in kept {
        copy.append(name.clone(), value.clone());
    }
    copy
}

/// Response headers that apply to a whole origin, which browsers would attribute to this listener: cookies, HSTS, alternative
/// services, and clearing site data.
const ORIGIN_WIDE_HEADERS: [&str; 5] = [
    "alt-svc",
    "clear-site-data",
    "set-cookie",
    "set-cookie2",
    "strict-transport-security",
];

/// Removes the upstream server's origin-wide and CORS headers, and forbids caching the response. That server knows nothing of this
/// listener's callers or their tokens.
pub fn sanitize_headers(headers: &mut HeaderMap) {
    let names = headers.keys();
    let names = names.filter(|name| {
        let name = name.as_str();
        name.starts_with("access-control-") || ORIGIN_WIDE_HEADERS.contains(&name)
    });
    for name in names.cloned().collect::<Vec<_>>() {
        headers.remove(name);
    }
    headers.remove(header::EXPIRES);
    let no_store = HeaderValue::from_static("no-store");
    headers.insert(header::CACHE_CONTROL, no_store);
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(lines: &[(&'static str, &'static str)]) -> HeaderMap {
        let line = |&(name, value)| {
            (
                HeaderName::from_static(name),
                HeaderValue::from_static(value),
            )
        };
        lines.iter().map(line).collect()
    }

    #[test]
    fn hop_by_hop_headers_are_removed() {
        let all = headers(&[
            ("connection", "close, X-Own"),
            ("x-own", "1"),
            ("keep-alive", "5"),
            ("transfer-encoding", "chunked"),
            ("content-type", "text/plain"),
            ("x-many", "1"),
            ("x-many", "2"),
        ]);
        let passed = end_to_end(&all);
        assert_eq!(passed.len(), 3);
        assert_eq!(passed.get_all("x-many").iter().count(), 2);
    }

    #[test]
    fn upstream_origin_wide_headers_are_removed() {
        let sent = [
            ("access-control-allow-origin", "*"),
            ("access-control-allow-credentials", "true"),
            ("cache-control", "public, max-age=60"),
            ("expires", "Sun, 06 Nov 2044 08:49:37 GMT"),
            ("set-cookie", "session=1; Path=/"),
            ("set-cookie", "theme=dark"),
            ("strict-transport-security", "max-age=63072000"),
            ("alt-svc", "h3=\":443\""),
            ("content-type", "text/plain"),
        ];
        let mut headers = headers(&sent);
        sanitize_headers(&mut headers);
        assert_eq!(headers.len(), 2, "{headers:?}");
        assert_eq!(headers["content-type"], "text/plain");
        assert_eq!(headers["cache-control"], "no-store");
    }
}
