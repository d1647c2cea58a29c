//! Admin routes that create, list and revoke the cluster's tokens.
//!
//! A token is shown only in the response that creates it; only its digest is stored.

use std::collections::BTreeSet;

use axum::Json as JsonResponse;
use axum::extract::{Path, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::response::IntoResponse;
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use serde::{Deserialize, Serialize};
use ultrakv_cluster::{TokenDigest, TokenGrant, TokenRecord};
use ultrakv_gateway_core::auth::{Caller, ScopeError, ScopeItem, tokens};
use ultrakv_gateway_core::extract::Json;
use ultrakv_gateway_core::limits::ResponseDeadline;
use ultrakv_gateway_core::problem::Problem;
use utoipa::ToSchema;
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use crate::state::AppState;

/// The prefix of every token, so that people and secret scanners can recognize one.
const PREFIX: &str = "ukv_";

/// The longest name of a token.
const NAME_CHARS_MAX: usize = 63;

/// The maximum scopes per token, as limited by the metadata.
const SCOPES_MAX: usize = 64;

/// Returns the token routes.
pub(crate) fn router() -> OpenApiRouter<AppState> {
    OpenApiRouter::new()
        .routes(routes!(list, create))
        .routes(routes!(revoke))
}

/// A token to create.
#[derive(Debug, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct TokenBody {
    /// The token's name: letters, digits, full stops, hyphens and underscores.
    #[schema(example = "ci", max_length = 63)]
    name: String,
    /// `SERVICE:read` or `SERVICE:write`, where `*` is every service and `admin` is the admin listener. `rate:100/minute`,
    /// `rate:200000tokens/day` and `rate:1GiB/day` set cluster-wide limits; if there are several, all apply.
    #[schema(example = json!(["bul:write"]), min_items = 1, max_items = 64)]
    scopes: Vec<String>,
    /// The token's lifetime in seconds; unlimited if omitted.
    #[serde(default)]
    #[schema(minimum = 1)]
    expires_in_seconds: Option<u64>,
}

/// A token's metadata, without its secret.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = TokenAnswer)]
struct TokenResponse {
    /// A prefix of the token's digest.
    #[schema(example = "9f86d081884c7d65")]
    id: String,
    /// The token's name.
    #[schema(example = "ci")]
    name: String,
    /// The token's scopes.
    scopes: BTreeSet<String>,
    /// When the token expires; null for never.
    expires_unix_ms: Option<u64>,
    /// Whether the token has expired.
    expired: bool,
}

/// A new token. No other response contains its secret.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = NewTokenAnswer)]
struct NewTokenResponse {
    /// The new bearer token, which is secret.
    #[schema(example = "ukv_0f3a…")]
    token: String,
    /// The token's metadata.
    #[serde(flatten)]
    about: TokenResponse,
    /// Whether this node's listeners require tokens; without `auth.token_file` they do not.
    enforced: bool,
}

/// The list of all API tokens, without their secrets.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = TokensAnswer)]
struct TokensResponse {
    /// The tokens, ordered by name.
    tokens: Vec<TokenResponse>,
}

/// Lists the cluster's tokens by name, without their secrets. Tokens from a node's token file are not included.
#[utoipa::path(get, path = "/v1/tokens", tag = "tokens",
    responses((status = 200, description = "Names, scopes and expiry times.", body = TokensResponse)))]
async fn list(State(state): State<AppState>, _caller: Caller) -> JsonResponse<TokensResponse> {
    let tokens = state.cluster.admin().tokens();
    let tokens = tokens.iter();
    let mut tokens: Vec<TokenResponse> = tokens
        .map(|(digest, record)| describe(&state, digest, record))
        .collect();
    tokens.sort_by(|a, b| (&a.name, &a.id).cmp(&(&b.name, &b.id)));
    JsonResponse(TokensResponse { tokens })
}

/// Creates a token. When this returns, every serving node accepts it. The token is shown only in this response.
#[utoipa::path(post, path = "/v1/tokens", tag = "tokens",
    request_body = TokenBody,
    responses(
        (status = 201, description = "The token.", body = NewTokenResponse),
        (status = 409, description = "A token with that name already exists.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
    ))]
async fn create(
    State(state): State<AppState>,
    caller: Caller,
    ResponseDeadline(deadline): ResponseDeadline,
    Json(body): Json<TokenBody>,
) -> Result<impl IntoResponse, Problem> {
    let grant = body.grant(&state)?;
    if state
        .cluster
        .admin()
        .tokens()
        .values()
        .any(|record| record.name == grant.name)
    {
        let detail = format!("a token named {} already exists", grant.name);
        return Err(Problem::new(StatusCode::CONFLICT, "token_exists", detail).param("name"));
    }
    let token = generate_token()?;
    let digest = TokenDigest(tokens::digest(&token));
    state
        .cluster
        .admin()
        .token_set(digest, grant.clone(), deadline)
        .await?;
    tracing::info!(name = grant.name, by = %caller.identity, "a token was created");
    let response = NewTokenResponse {
        token,
        about: TokenResponse {
            id: id(&digest),
            name: grant.name,
            scopes: grant.scopes,
            expires_unix_ms: grant.expires_unix_ms,
            expired: false,
        },
        enforced: !state.access.is_open(),
    };
    let no_store = [(header::CACHE_CONTROL, HeaderValue::from_static("no-store"))];
    Ok((StatusCode::CREATED, no_store, JsonResponse(response)))
}

/// Revokes a token. When this succeeds, no node accepts it any more.
#[utoipa::path(delete, path = "/v1/tokens/{id}", tag = "tokens",
    params(("id" = String, Path, description = "The token's id, or its name if that is unique.")),
    responses(
        (status = 200, description = "The revoked token.", body = TokenResponse),
        (status = 404, description = "There is no such token.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
        (status = 409, description = "Several tokens have this name.", content_type = "application/problem+json",
            body = inline(ultrakv_gateway_core::problem::ProblemBody)),
        (status = 504, description = "The token was revoked, but some nodes may not know yet; repeat the request.",
            content_type = "application/problem+json", body = inline(ultrakv_gateway_core::problem::ProblemBody)),
    ))]
async fn revoke(
    State(state): State<AppState>,
    caller: Caller,
    Path(named): Path<String>,
    ResponseDeadline(deadline): ResponseDeadline,
) -> Result<JsonResponse<TokenResponse>, Problem> {
    let tokens = state.cluster.admin().tokens();
    let mut matching = tokens
        .iter()
        .filter(|(digest, record)| record.name == named || id(digest) == named);
    let (digest, record) = match (matching.next(), matching.next()) {
        (Some(found), None) => found,
        (Some(_), Some(_)) => {
            let detail = "several tokens have this name";
            return Err(Problem::new(
                StatusCode::CONFLICT,
                "token_ambiguous",
                detail,
            ));
        }
        (None, _) => {
            // An earlier request may have revoked it, and failed to save that.
            state.cluster.admin().save_changes(deadline).await?;
            let detail = "no token has this name or id";
            return Err(Problem::not_found("no_such_token", detail));
        }
    };
    state
        .cluster
        .admin()
        .token_remove(*digest, deadline)
        .await?;
    tracing::info!(name = record.name, by = %caller.identity, "a token was revoked");
    Ok(JsonResponse(describe(&state, digest, record)))
}

impl TokenBody {
    /// Validates the request and converts it to the grant that the cluster stores.
    fn grant(self, state: &AppState) -> Result<TokenGrant, Problem> {
        let plain = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c);
        if !(1..=NAME_CHARS_MAX).contains(&self.name.len()) || !self.name.chars().all(plain) {
            let detail =
                format!("a token's name is 1 to {NAME_CHARS_MAX} letters, digits, `.`, `-` or `_`");
            return Err(Problem::bad_request("token_name", detail).param("name"));
        }
        if !(1..=SCOPES_MAX).contains(&self.scopes.len()) {
            let detail = format!("a token must have 1 to {SCOPES_MAX} scopes");
            return Err(Problem::bad_request("scope_count", detail)
                .hint(ScopeError::HINT)
                .param("scopes"));
        }
        let scope = |text: &String| {
            let item: ScopeItem = text.parse().map_err(|error: ScopeError| {
                Problem::bad_request(ScopeError::CODE, error.to_string())
                    .hint(ScopeError::HINT)
                    .param("scopes")
            })?;
            let scope = match &item {
                ScopeItem::Scope(scope) if !scope.is_known(state.access.services()) => scope,
                _ => return Ok(item.to_string()),
            };
            let detail = format!("the service {} is not configured", scope.service());
            Err(Problem::bad_request("service_unknown", detail).param("scopes"))
        };
        let scopes = self.scopes.iter().map(scope).collect::<Result<_, _>>()?;
        if self.expires_in_seconds == Some(0) {
            return Err(Problem::bad_request(
                "field_invalid",
                "a token must be valid for at least one second",
            )
            .hint("omit expires_in_seconds for a token that never expires")
            .param("expires_in_seconds"));
        }
        let now_ms = state.clock.unix().0;
        let ends = |seconds: u64| now_ms.saturating_add(seconds.saturating_mul(1_000));
        Ok(TokenGrant {
            name: self.name,
            scopes,
            expires_unix_ms: self.expires_in_seconds.map(ends),
        })
    }
}

/// Generates a token of 256 random bits.
fn generate_token() -> Result<String, Problem> {
    let mut secret = [0_u8; 32];
    getrandom::fill(&mut secret).map_err(|error| {
        tracing::error!(code = "random_failed", %error, "the system's random number generator failed");
        Problem::internal("randomness")
    })?;
    Ok(format!("{PREFIX}{}", BASE64_URL_SAFE_NO_PAD.encode(secret)))
}

fn id(digest: &TokenDigest) -> String {
    let [a, b, c, d, e, f, g, h, ..] = digest.0;
    format!("{:016x}", u64::from_be_bytes([a, b, c, d, e, f, g, h]))
}

fn describe(state: &AppState, digest: &TokenDigest, record: &TokenRecord) -> TokenResponse {
    let now_ms = state.clock.unix().0;
    TokenResponse {
        id: id(digest),
        name: record.name.clone(),
        scopes: record.scopes.clone(),
        expires_unix_ms: record.expires_unix_ms,
        expired: record
            .expires_unix_ms
            .is_some_and(|ends_ms| ends_ms <= now_ms),
    }
}
