//! The page on which a person orders, corrects and downloads documents. It holds no data: its script calls BUL's routes.

use axum::http::{HeaderMap, header};
use axum::response::{Html, IntoResponse, Response};
use uuid::Uuid;

use super::Service;

/// The page, for a browser at a listener that mounts BUL.
pub(super) fn of(service: &Service, headers: &HeaderMap) -> Option<Response> {
    let mount = service
        .profile
        .mounts
        .iter()
        .find(|it| it.service == "bul")?;
    // Java's HTTP client asks for HTML and GIF by default, and expects JSON here.
    let accept = headers.get(header::ACCEPT)?.to_str().ok()?;
    (accept.starts_with("text/html") && !accept.contains("image/gif")).then_some(())?;
    let nonce = Uuid::new_v4().simple().to_string();
    let page = include_str!("order_page/page.html")
        .replace("{nonce}", &nonce)
        .replace("{script}", include_str!("order_page/script.js"))
        .replace(
            "{prefix}",
            &serde_json::json!(mount.prefix)
                .to_string()
                .replace('<', "\\u003c"),
        );
    // The preview inherits this policy, so it allows the style and pictures of an export.
    let policy = format!(
        "default-src 'none'; script-src 'nonce-{nonce}'; style-src 'unsafe-inline'; connect-src 'self'; img-src data:; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    );
    let headers = [
        (header::CONTENT_SECURITY_POLICY, policy),
        (header::CACHE_CONTROL, "no-store".to_owned()),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff".to_owned()),
    ];
    Some((headers, Html(page)).into_response())
}
