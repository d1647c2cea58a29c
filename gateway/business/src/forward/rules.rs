//! HTTP caching rules: which responses a shared cache may store, and for how long. No I/O.
//!
//! # Source
//! RFC 9111 (caching), sections 3, 4.2 and 5.2; RFC 5861 (`stale-while-revalidate`, `stale-if-error`).

use std::time::Duration;

use axum::http::{HeaderMap, StatusCode, header};

/// A profile's freshness defaults, for responses that specify none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Defaults {
    /// How long a response is fresh.
    pub(crate) fresh: Duration,
    /// How long past its freshness a response may be served while it is revalidated or the service is down.
    pub(crate) stale: Duration,
}

/// How long a cached response may be served.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Freshness {
    /// How long the cached response is fresh.
    pub(super) fresh: Duration,
    /// How long past its freshness the response may be served while it is revalidated.
    pub(super) stale_while: Duration,
    /// How long past its freshness the response may be served while the upstream service is down.
    pub(super) stale_if: Duration,
}

impl Freshness {
    /// Returns how long the response is useful, fresh or stale.
    pub(super) fn total(self) -> Duration {
        self.fresh
            .saturating_add(self.stale_while.max(self.stale_if))
    }
}

/// The directives of all `Cache-Control` headers together.
struct Directives<'a>(Vec<(&'a str, Option<&'a str>)>);

impl<'a> Directives<'a> {
    fn of(headers: &'a HeaderMap) -> Self {
        let lines = headers.get_all(header::CACHE_CONTROL).iter();
        let lines = lines.map(|line| line.to_str().unwrap_or("no-store"));
        let directives = lines.flat_map(|line| line.split(',')).map(|directive| {
            let (name, value) = match directive.split_once('=') {
                Some((name, value)) => (name, Some(value.trim().trim_matches('"'))),
                None => (directive, None),
            };
            (name.trim(), value)
        });
        Self(directives.collect())
    }

    fn find(&self, name: &str) -> Option<Option<&str>> {
        let found = self.0.iter();
        let mut found = found.filter(|(known, _)| known.eq_ignore_ascii_case(name));
        found.next().map(|(_, value)| *value)
    }

    fn has(&self, name: &str) -> bool {
        self.find(name).is_some()
    }

    /// Returns a directive's duration; an unreadable value counts as zero.
    fn time(&self, name: &str) -> Option<Duration> {
        let seconds = self.find(name)?.unwrap_or_default();
        Some(Duration::from_secs(seconds.parse().unwrap_or(0)))
    }
}

/// Returns how long a response may be served from a shared cache, or `None` if it may not be cached. `authorized` is whether the
/// request carried credentials.
pub(super) fn allowance(
    status: StatusCode,
    headers: &HeaderMap,
    authorized: bool,
    defaults: Defaults,
) -> Option<Freshness> {
    let directives = Directives::of(headers);
    let own = ["no-store", "private", "no-cache"];
    if own.iter().any(|directive| directives.has(directive))
        || headers.contains_key(header::SET_COOKIE)
        || headers.contains_key(header::CONTENT_RANGE)
        || varies_by_anything(headers)
    {
        return None;
    }
    let for_all = ["public", "s-maxage", "must-revalidate"];
    if authorized && !for_all.iter().any(|directive| directives.has(directive)) {
        return None;
    }
    let explicit = directives
        .time("s-maxage")
        .or_else(|| directives.time("max-age"));
    let explicit = explicit.or_else(|| expires(headers));
    let fresh = match (explicit, status.as_u16()) {
        (Some(fresh), 200 | 203 | 204 | 300 | 301 | 308 | 404 | 410) => fresh,
        (None, 200 | 203 | 204) => defaults.fresh,
        _ => return None,
    };
    // RFC 9111, section 4.2.4: these forbid stale responses, whatever else is allowed.
    let strict = ["must-revalidate", "proxy-revalidate", "s-maxage"];
    let is_strict = strict.iter().any(|directive| directives.has(directive));
    let stale_for = age(headers).saturating_sub(fresh);
    let stale = |directive| {
        let allowed = directives.time(directive).unwrap_or(defaults.stale);
        if is_strict {
            Duration::ZERO
        } else {
            allowed.saturating_sub(stale_for)
        }
    };
    let allowance = Freshness {
        fresh: fresh.saturating_sub(age(headers)),
        stale_while: stale("stale-while-revalidate"),
        stale_if: stale("stale-if-error"),
    };
    (!allowance.total().is_zero()).then_some(allowance)
}

fn varies_by_anything(headers: &HeaderMap) -> bool {
    let lines = headers.get_all(header::VARY).iter();
    lines
        .flat_map(|line| line.as_bytes().split(|byte| *byte == b','))
        .any(|name| name.trim_ascii() == b"*")
}

/// Returns the time from a response's `Date` to its `Expires`: `None` without `Expires`, and zero if a date is unreadable.
fn expires(headers: &HeaderMap) -> Option<Duration> {
    let date = |name| {
        let text = headers.get(name)?.to_str().ok()?;
        httpdate::parse_http_date(text).ok()
    };
    headers.get(header::EXPIRES)?;
    let left = date(header::EXPIRES)
        .zip(date(header::DATE))
        .and_then(|(expires, now)| expires.duration_since(now).ok());
    Some(left.unwrap_or_default())
}

/// Returns the age that a response already had on arrival.
pub(super) fn age(headers: &HeaderMap) -> Duration {
    let age = headers.get(header::AGE);
    let seconds = age.and_then(|age| age.to_str().ok()?.trim().parse().ok());
    Duration::from_secs(seconds.unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderName;

    use super::*;

    fn headers(lines: &[(&str, &str)]) -> HeaderMap {
        let mut headers = HeaderMap::new();
        for (name, value) in lines {
            let name: HeaderName = name.parse().unwrap();
            headers.append(name, value.parse().unwrap());
        }
        headers
    }

    const DEFAULTS: Defaults = Defaults {
        fresh: Duration::from_secs(5),
        stale: Duration::from_secs(7),
    };

    /// Returns the seconds of freshness, of `stale-while-revalidate` and of `stale-if-error`.
    fn allowed(lines: &[(&str, &str)], authorized: bool) -> Option<[u64; 3]> {
        let found = allowance(StatusCode::OK, &headers(lines), authorized, DEFAULTS)?;
        Some([found.fresh, found.stale_while, found.stale_if].map(|time| time.as_secs()))
    }

    #[test]
    fn freshness_follows_cache_control() {
        let control = |value| allowed(&[("cache-control", value)], false);
        assert_eq!(allowed(&[], false), Some([5, 7, 7]));
        assert_eq!(control("max-age=60"), Some([60, 7, 7]));
        assert_eq!(control("Max-Age=60, S-MaxAge=10"), Some([10, 0, 0]));
        let both = "max-age=1, stale-while-revalidate=2, stale-if-error=3";
        assert_eq!(control(both), Some([1, 2, 3]));
        assert_eq!(control("max-age=60, must-revalidate"), Some([60, 0, 0]));
        assert_eq!(control("max-age=soon, must-revalidate"), None);
        for own in [
            "no-store",
            "private",
            "no-cache",
            "private=\"x\", max-age=9",
        ] {
            assert_eq!(control(own), None, "{own}");
        }
        let aged = [("cache-control", "max-age=60"), ("age", "20")];
        assert_eq!(allowed(&aged, false), Some([40, 7, 7]));
    }

    #[test]
    fn expires_applies_without_max_age() {
        let (date, later) = (
            "Sun, 06 Nov 1994 08:49:37 GMT",
            "Sun, 06 Nov 1994 08:50:07 GMT",
        );
        assert_eq!(
            allowed(&[("date", date), ("expires", later)], false),
            Some([30, 7, 7])
        );
        assert_eq!(
            allowed(&[("date", date), ("expires", "0")], false),
            Some([0, 7, 7])
        );
    }

    #[test]
    fn private_responses_are_not_shared() {
        assert_eq!(allowed(&[("set-cookie", "a=b")], false), None);
        assert_eq!(allowed(&[("vary", "accept, *")], false), None);
        assert_eq!(allowed(&[("cache-control", "max-age=60")], true), None);
        let public = [("cache-control", "public, max-age=60")];
        assert_eq!(allowed(&public, true), Some([60, 7, 7]));
    }

    #[test]
    fn errors_are_never_cached_and_not_found_only_with_explicit_freshness() {
        let kept = |status, lines: &[(&str, &str)]| {
            let status = StatusCode::from_u16(status).unwrap();
            allowance(status, &headers(lines), false, DEFAULTS).is_some()
        };
        let long = [("cache-control", "max-age=60")];
        assert!(!kept(500, &long) && !kept(302, &long) && !kept(206, &long));
        assert!(kept(404, &long) && !kept(404, &[]));
    }
}
