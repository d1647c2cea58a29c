//! The login route: exchanges a user name and password for a token that every node accepts for one hour.

use std::fmt;

use axum::extract::State;
use axum::http::{HeaderValue, header};
use axum::response::IntoResponse;
use axum::{Extension, Json as JsonResponse};
use serde::{Deserialize, Serialize};
use ultrakv_gateway_core::auth::{ClientAddress, Identity, session};
use ultrakv_gateway_core::extract::Json;
use ultrakv_gateway_core::problem::Problem;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::state::AppState;

/// Returns the login route.
pub(crate) fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new().routes(routes!(login))
}

/// Login credentials.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct LoginBody {
    /// A user name from the user file.
    #[schema(example = "ana", max_length = 1024)]
    username: String,
    /// The user's password.
    #[schema(format = Password, max_length = 1024)]
    password: String,
}

impl fmt::Debug for LoginBody {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("LoginBody")
    }
}

/// A token that is valid for one hour.
#[derive(Serialize, ToSchema)]
#[schema(as = LoginAnswer)]
struct LoginResponse {
    /// The session token, to be sent as `authorization: Bearer …`.
    access_token: String,
    /// The token's type; always `bearer`.
    #[schema(example = "bearer")]
    token_type: &'static str,
    /// The token's lifetime in seconds.
    #[schema(example = 3600)]
    expires_in: u64,
}

/// Exchanges a user name and password for a token. Concurrent attempts are limited, and an address must wait after ten failures.
#[utoipa::path(post, path = "/api/v1/auth/login", tag = "auth",
    request_body = LoginBody,
    responses(
        (status = 200, description = "A token that is valid for one hour.", body = LoginResponse),
        (status = 401, description = "The name or the password is wrong.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
        (status = 404, description = "Login is disabled: `auth.user_file` is not set.",
            content_type = "application/problem+json", body = inline(ultrakv_gateway_core::problem::ProblemBody)),
    ))]
async fn login(
    State(state): State<AppState>,
    Extension(ClientAddress(address)): Extension<ClientAddress>,
    Json(body): Json<LoginBody>,
) -> Result<impl IntoResponse, Problem> {
    let LoginBody { username, password } = body;
    let from = Identity::address(address);
    let signed = state
        .login
        .sign_in(&state.access, &from, username, password)
        .await?;
    let response = LoginResponse {
        access_token: signed,
        token_type: "bearer",
        expires_in: session::SECONDS,
    };
    let no_store = [(header::CACHE_CONTROL, HeaderValue::from_static("no-store"))];
    Ok((no_store, JsonResponse(response)))
}
