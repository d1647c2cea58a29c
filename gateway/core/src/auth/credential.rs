//! Extracts the credential from a request's headers, without verifying it.

use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, header};

use crate::problem::Problem;

/// An alternative header for the token, for when `authorization` is in use for something else.
pub(crate) const API_KEY: HeaderName = HeaderName::from_static("x-api-key");

/// Whether a header carries a credential or is otherwise meant only for this node, such as a salt or a signature.
pub fn is_for_us(name: &HeaderName) -> bool {
    [header::AUTHORIZATION, header::COOKIE, API_KEY].contains(name)
        || name.as_str().starts_with("x-ultrakv-")
}

/// The token of a request: `authorization: Bearer …` or `x-api-key: …`.
///
/// # Errors
/// 401 for another scheme or two tokens that differ; 400 for a header sent twice.
pub(super) fn token(headers: &HeaderMap) -> Result<Option<&str>, Problem> {
    let bearer = match single(headers, &header::AUTHORIZATION)? {
        None => None,
        Some(value) => match value.split_once(' ') {
            Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => Some(token.trim()),
            _ => {
                return Err(unauthorized(
                    "scheme_unknown",
                    "only the Bearer scheme is supported",
                ));
            }
        },
    };
    let api_key = single(headers, &API_KEY)?;
    if let (Some(bearer), Some(api_key)) = (bearer, api_key)
        && bearer != api_key
    {
        return Err(unauthorized(
            "token_twice",
            "authorization and x-api-key differ",
        ));
    }
    Ok(bearer.or(api_key))
}

/// Returns the text of a header that may be sent only once.
///
/// # Errors
/// 400 if it is repeated or is not visible ASCII.
pub(super) fn single<'h>(
    headers: &'h HeaderMap,
    name: &HeaderName,
) -> Result<Option<&'h str>, Problem> {
    let mut values = headers.get_all(name).iter();
    let first = values.next();
    if values.next().is_some() {
        return Err(Problem::bad_request(
            "header_twice",
            format!("{name} was sent more than once"),
        )
        .param(name.as_str()));
    }
    first.map(HeaderValue::to_str).transpose().map_err(|_| {
        Problem::bad_request("header_invalid", format!("{name} is not visible ASCII"))
            .param(name.as_str())
    })
}

/// Builds a 401 problem with a `WWW-Authenticate` header.
pub(super) fn unauthorized(code: &'static str, detail: &str) -> Problem {
    let scheme = HeaderValue::from_static("Bearer realm=\"ultrakv\"");
    Problem::new(StatusCode::UNAUTHORIZED, code, detail).header(header::WWW_AUTHENTICATE, scheme)
}
