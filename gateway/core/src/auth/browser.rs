//! Protects listeners without authentication from cross-site requests and DNS rebinding.
//!
//! A loopback listener trusts every local client, including a browser. A foreign page that calls it directly is recognized by
//! the origin that the browser sends. One that uses DNS rebinding is recognized by a host name that is not local. Other clients
//! send neither and are unaffected.
//!
//! # Source
//! RFC 9110, section 7.4 (rejecting misdirected requests); Fetch standard, `Origin` and `Sec-Fetch-Site`.

use std::net::IpAddr;

use axum::http::request::Parts;
use axum::http::uri::Authority;
use axum::http::{HeaderMap, StatusCode, header};

use crate::problem::Problem;

/// Refuses requests from pages of other sites, except those of the `allowed` origins.
///
/// # Errors
/// 400 without a host, 421 for a host that is not this machine, 403 for a page of another site.
pub fn check(request: &Parts, allowed: &[String]) -> Result<(), Problem> {
    let Some(host) = host(request) else {
        return Err(Problem::bad_request(
            "host_missing",
            "the request has no valid host header",
        ));
    };
    if !is_this_machine(host.host()) {
        return Err(Problem::new(
            StatusCode::MISDIRECTED_REQUEST,
            "host_foreign",
            "without a token file, this listener accepts only loopback host names",
        ));
    }
    if is_cross_site(&request.headers, &host) && !is_allowed_origin(&request.headers, allowed) {
        return Err(Problem::new(
            StatusCode::FORBIDDEN,
            "cross_site",
            "without a token file, this listener refuses cross-site requests",
        ));
    }
    Ok(())
}

/// Returns a request's host, which is in the target in HTTP/2 and in a header in HTTP/1.1.
fn host(request: &Parts) -> Option<Authority> {
    if let Some(authority) = request.uri.authority() {
        return Some(authority.clone());
    }
    let mut values = request.headers.get_all(header::HOST).iter();
    match (values.next(), values.next()) {
        (Some(value), None) => Authority::try_from(value.as_bytes())
            .ok()
            .filter(has_valid_port),
        _ => None,
    }
}

/// Whether the authority's port, if any, is numeric. The parser would also accept a name there.
fn has_valid_port(authority: &Authority) -> bool {
    let port = authority
        .as_str()
        .rsplit_once(']')
        .map_or(authority.as_str(), |(_, rest)| rest);
    port.split_once(':')
        .is_none_or(|(_, port)| port.is_empty() || port.parse::<u16>().is_ok())
}

fn is_this_machine(host: &str) -> bool {
    let bare = host
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'))
        .unwrap_or(host);
    host.eq_ignore_ascii_case("localhost")
        || bare
            .parse::<IpAddr>()
            .is_ok_and(|address| address.is_loopback())
}

fn is_allowed_origin(headers: &HeaderMap, allowed: &[String]) -> bool {
    let origin = headers.get(header::ORIGIN);
    origin.is_some_and(|origin| allowed.iter().any(|allowed| origin == allowed.as_str()))
}

/// Whether the browser's headers show that a page of another site made the request.
fn is_cross_site(headers: &HeaderMap, host: &Authority) -> bool {
    if let Some(origin) = headers.get(header::ORIGIN) {
        let origin = origin.to_str().unwrap_or_default();
        let authority = origin
            .strip_prefix("http://")
            .or_else(|| origin.strip_prefix("https://"));
        return authority.is_none_or(|authority| !authority.eq_ignore_ascii_case(host.as_str()));
    }
    let has_header = |name: &str, value: &str| headers.get(name).is_some_and(|sent| sent == value);
    // Following a link to the API's page is harmless, since the linking page cannot read the response.
    has_header("sec-fetch-site", "cross-site") && !has_header("sec-fetch-mode", "navigate")
}

#[cfg(test)]
mod tests {
    use axum::http::Request;

    use super::*;

    const ALLOWED_ORIGIN: &str = "https://tools.example";

    fn check_row(sent: &[(&str, &str)], expected: Result<(), &str>) {
        let mut request = Request::builder().uri("/v1/models");
        for (name, value) in sent {
            request = request.header(*name, *value);
        }
        let request = request.body(()).expect("a test's request is valid");
        assert_eq!(
            check(&request.into_parts().0, &[ALLOWED_ORIGIN.to_owned()])
                .map_err(|problem| problem.code()),
            expected,
            "{sent:?}"
        );
    }

    #[test]
    fn only_loopback_host_names_are_accepted() {
        check_row(&[("host", "localhost")], Ok(()));
        check_row(&[("host", "LOCALHOST:7800")], Ok(()));
        check_row(&[("host", "127.0.0.1:7800")], Ok(()));
        check_row(&[("host", "127.1.2.3")], Ok(()));
        check_row(&[("host", "[::1]:7800")], Ok(()));
        check_row(&[], Err("host_missing"));
        check_row(&[("host", "")], Err("host_missing"));
        check_row(
            &[("host", "localhost"), ("host", "localhost")],
            Err("host_missing"),
        );
        check_row(&[("host", "evil.example:7800")], Err("host_foreign"));
        check_row(&[("host", "localhost.evil.example")], Err("host_foreign"));
        check_row(&[("host", "127.0.0.1.evil.example")], Err("host_foreign"));
        check_row(&[("host", "10.0.0.1")], Err("host_foreign"));
        check_row(
            &[("host", "127.0.0.1:7800.evil.example")],
            Err("host_missing"),
        );
        check_row(&[("host", "[::1]:x")], Err("host_missing"));
    }

    #[test]
    fn cross_site_requests_are_refused() {
        let host = ("host", "localhost:7800");
        check_row(&[host, ("origin", "http://localhost:7800")], Ok(()));
        check_row(
            &[host, ("origin", "http://localhost:3000")],
            Err("cross_site"),
        );
        check_row(
            &[host, ("origin", "https://evil.example")],
            Err("cross_site"),
        );
        check_row(&[host, ("origin", ALLOWED_ORIGIN)], Ok(()));
        check_row(
            &[host, ("origin", "http://tools.example")],
            Err("cross_site"),
        );
        check_row(&[host, ("origin", "null")], Err("cross_site"));
        check_row(&[host, ("sec-fetch-site", "cross-site")], Err("cross_site"));
        check_row(&[host, ("sec-fetch-site", "same-origin")], Ok(()));
        check_row(
            &[
                host,
                ("sec-fetch-site", "cross-site"),
                ("sec-fetch-mode", "navigate"),
            ],
            Ok(()),
        );
    }

    #[test]
    fn the_target_names_the_host_in_http2() {
        let request = Request::builder()
            .uri("http://evil.example/health")
            .body(());
        let (parts, ()) = request.expect("a valid request").into_parts();
        let problem = check(&parts, &[]).expect_err("not this machine");
        assert_eq!(problem.code(), "host_foreign");
    }
}
