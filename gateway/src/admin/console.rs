//! The web console: one page without data, whose script reads `/v1/overview`.

use axum::http::header;
use axum::response::{Html, IntoResponse};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;
use uuid::Uuid;

use crate::state::AppState;

pub(crate) fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new().routes(routes!(console))
}

/// Returns the web console. The page holds no data, and prompts for the admin token if the listener needs one.
#[utoipa::path(get, path = "/", tag = "metrics",
    responses((status = 200, description = "The console's page.", content_type = "text/html", body = String)))]
async fn console() -> impl IntoResponse {
    let nonce = Uuid::new_v4().simple().to_string();
    let page = format!(
        include_str!("console/page.html"),
        nonce = nonce,
        style = include_str!("console/style.css"),
        script = include_str!("console/script.js"),
    );
    let policy = format!(
        "default-src 'none'; script-src 'nonce-{nonce}'; style-src 'nonce-{nonce}'; connect-src 'self'; img-src data:; \
         base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'"
    );
    let headers = [
        (header::CONTENT_SECURITY_POLICY, policy),
        (header::CACHE_CONTROL, "no-store".to_owned()),
        (header::X_CONTENT_TYPE_OPTIONS, "nosniff".to_owned()),
    ];
    (headers, Html(page))
}
