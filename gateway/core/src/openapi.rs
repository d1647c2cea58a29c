//! The OpenAPI 3.1 documents of the listeners, generated from the handlers, and the `/docs` page.
//!
//! Handlers document their requests and successful responses; common errors, security schemes and the request id are added
//! here. The page is embedded in the binary and needs no network.

use axum::Extension;
use axum::Router;
use axum::body::Bytes;
use axum::http::header;
use axum::response::{IntoResponse, Redirect};
use axum::routing::{MethodRouter, get};
use utoipa::openapi::path::{Operation, ParameterBuilder, ParameterIn};
use utoipa::openapi::security::{ApiKey, ApiKeyValue, HttpAuthScheme, HttpBuilder, SecurityScheme};
use utoipa::openapi::{
    Components, ContentBuilder, ObjectBuilder, Ref, RefOr, Required, ResponseBuilder,
    SecurityRequirement, Type,
};
use utoipa::{Modify, OpenApi};
use utoipa_axum::router::{OpenApiRouter, UtoipaMethodRouter};
use utoipa_axum::routes;
use utoipa_swagger_ui::{Config, SwaggerUi};

use crate::auth::signature::SIGNATURE;
use crate::auth::{API_KEY, ListenerKind, SERVICE};
use crate::limits::REQUEST_TIMEOUT;
use crate::problem::{OpenAiError, OpenAiErrorBody, PROBLEM_JSON, ProblemBody, Shape};

/// The error responses of every route.
const FAILURES: [(&str, &str); 9] = [
    ("400", "The request is invalid; see `code` and `param`."),
    ("403", "The caller is not allowed to do this."),
    ("408", "The body did not arrive in time."),
    ("413", "The body exceeds the listener's size limit."),
    (
        "421",
        "The listener has no authentication, and the request's host is not a loopback name.",
    ),
    (
        "429",
        "A rate or concurrency limit was reached; retry after `Retry-After`.",
    ),
    (
        "500",
        "Internal error; the log has the cause under the request id.",
    ),
    (
        "503",
        "Part of the node is down or stopping; retry after `Retry-After`.",
    ),
    (
        "504",
        "The listener's timeout, or the one in `x-request-timeout`, expired before the response was ready.",
    ),
];

/// The additional error response of a route with a path parameter.
const NOT_FOUND: [(&str, &str); 1] = [("404", "The resource does not exist.")];

/// The additional error response of a route with a request body.
const UNSUPPORTED_BODY: [(&str, &str); 1] = [(
    "415",
    "The route does not support the body's content type or encoding.",
)];

/// The reference to the `x-request-timeout` parameter in a document.
pub const TIMEOUT_PARAMETER: &str = "#/components/parameters/RequestTimeout";

/// Media types of bodies that are bytes.
const BYTES: [&str; 2] = ["application/octet-stream", "application/vnd.ultrakv.blocks"];

/// The OpenAPI document of the main HTTP listener.
#[derive(OpenApi)]
#[openapi(
    info(
        title = "UltraKV",
        description = "Cached text generation, the OpenAI-compatible routes and the block API of one node. Errors are \
            `application/problem+json` (RFC 9457) with a stable `code` and a `hint`; the OpenAI routes return OpenAI's error \
            object. Every response carries `x-request-id`.",
        license(name = "Apache-2.0 OR MIT", identifier = "Apache-2.0 OR MIT"),
    ),
    components(schemas(ProblemBody, OpenAiErrorBody, OpenAiError)),
    modifiers(&Schemes, &Headers),
    tags(
        (name = "process", description = "Text generation through the cache."),
        (name = "openai", description = "Text generation with the OpenAI protocol."),
        (name = "cache", description = "Statistics, health and clearing of the caller's cache."),
        (name = "blocks", description = "K/V blocks by name, for inference engines. Block data is sent as octet streams, never as JSON."),
        (name = "entries", description = "Small named values with a version and a TTL, linearizable per name."),
        (name = "webhooks", description = "Webhooks that are notified when a service's tasks end."),
        (name = "auth", description = "Password login, if a user file is configured."),
        (name = "documentation", description = "This document. `/docs` shows it as a page."),
    ),
)]
struct HttpDocument;

/// The OpenAPI document of the admin listener.
#[derive(OpenApi)]
#[openapi(
    info(
        title = "UltraKV admin",
        description = "Health, metrics and internal state of one node, for operators. Health routes need no token. With a token file, the \
            others need a token with the scope `admin:read` or `admin:write`.",
        license(name = "Apache-2.0 OR MIT", identifier = "Apache-2.0 OR MIT"),
    ),
    components(schemas(ProblemBody)),
    modifiers(&Schemes, &Headers),
    tags(
        (name = "health", description = "Health probes; no token is needed."),
        (name = "metrics", description = "Prometheus metrics and statistics."),
        (name = "node", description = "The node's identity and current state."),
        (name = "policy", description = "Which blocks are evicted next, and why."),
        (name = "tokens", description = "Cluster-wide access tokens."),
        (name = "backups", description = "Backup and restore of the cluster or of one service."),
        (name = "quotas", description = "Cluster-wide cache quotas per service."),
        (name = "cluster", description = "Members and slot layout; joining, draining, leaving, and the jobs that move slots."),
        (name = "documentation", description = "This document. `/docs` shows it as a page."),
    ),
)]
struct AdminDocument;

/// Adds the security schemes to a document.
struct Schemes;

impl Modify for Schemes {
    fn modify(&self, document: &mut utoipa::openapi::OpenApi) {
        let components = document.components.get_or_insert_with(Components::new);
        let bearer = HttpBuilder::new()
            .scheme(HttpAuthScheme::Bearer)
            .description(Some(
                "A cluster token or one from the token file; its scopes name the services it can access.",
            ))
            .build();
        components.add_security_scheme("bearer", SecurityScheme::Http(bearer));
        let in_header = |name: &str, text: &str| {
            let value = ApiKeyValue::with_description(name.to_owned(), text.to_owned());
            SecurityScheme::ApiKey(ApiKey::Header(value))
        };
        let api_key = in_header(
            API_KEY.as_str(),
            "The same token, in the `x-api-key` header.",
        );
        components.add_security_scheme("api_key", api_key);
        let signature = in_header(
            SIGNATURE.as_str(),
            "Alternative to a token: a signature of the request with a shared secret, sent with key, time, nonce and digest \
                headers. See docs/security.md.",
        );
        components.add_security_scheme("signature", signature);
        let service = in_header(
            SERVICE.as_str(),
            "The calling service. On a loopback listener without a token file, it alone identifies the caller; with a \
                token, it selects one of the token's services. Default: `default`.",
        );
        components.add_security_scheme("loopback_service", service);
    }
}

/// Adds the headers that any request may have to a document.
struct Headers;

impl Modify for Headers {
    fn modify(&self, document: &mut utoipa::openapi::OpenApi) {
        let seconds = ObjectBuilder::new()
            .schema_type(Type::Number)
            .exclusive_minimum(Some(0_u32));
        let timeout = ParameterBuilder::new()
            .name(REQUEST_TIMEOUT.as_str())
            .parameter_in(ParameterIn::Header)
            .required(Required::False)
            .description(Some(
                "Request timeout in seconds, such as 2.5. It can shorten the listener's timeout but not extend it.",
            ))
            .schema(Some(seconds))
            .build();
        let components = document.components.get_or_insert_with(Components::new);
        let parameters = &mut components.parameters;
        parameters.insert("RequestTimeout".to_owned(), RefOr::T(timeout));
    }
}

/// A listener's OpenAPI document, serialized as JSON.
#[derive(Debug, Clone)]
struct Document(Bytes);

/// The OpenAPI document of this listener.
#[utoipa::path(
    get,
    path = "/openapi.json",
    tag = "documentation",
    responses((status = 200, description = "OpenAPI 3.1", body = serde_json::Value)),
)]
async fn openapi_json(Extension(Document(json)): Extension<Document>) -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "application/json")], json)
}

/// Redirects to `/docs/`, for clients that expect FastAPI's second documentation page.
#[utoipa::path(
    get,
    path = "/redoc",
    tag = "documentation",
    responses((status = 307, description = "The page is at `/docs/`.")),
)]
pub async fn redoc() -> Redirect {
    // Relative, so that it works behind a proxy that adds a path prefix.
    Redirect::temporary("docs/")
}

/// Creates a router with the documentation routes, into which a listener's routes are merged.
pub fn described<S: Clone + Send + Sync + 'static>(listener: ListenerKind) -> OpenApiRouter<S> {
    // `finish` adds the handler, once there is a document to serve.
    let (schemas, paths, _): UtoipaMethodRouter<S> = routes!(openapi_json);
    beginning(listener)
        .routes((schemas, paths, MethodRouter::new()))
        .routes(routes!(redoc))
}

/// Creates an empty router with the components that a listener's route descriptions refer to.
pub fn beginning<S: Clone + Send + Sync + 'static>(listener: ListenerKind) -> OpenApiRouter<S> {
    OpenApiRouter::with_openapi(match listener {
        ListenerKind::Http | ListenerKind::Service(_) => HttpDocument::openapi(),
        ListenerKind::Admin => AdminDocument::openapi(),
    })
}

/// Completes the document and adds the documentation page. Returns the router and its paths.
pub fn finish<S: Clone + Send + Sync + 'static>(
    listener: ListenerKind,
    router: OpenApiRouter<S>,
) -> (Router<S>, Vec<String>) {
    let (router, document) = parts(listener, router);
    let mut paths: Vec<String> = document.paths.paths.keys().cloned().collect();
    paths.push("/docs".to_owned());
    let json = document.to_pretty_json().unwrap_or_default();
    let document = get(openapi_json).layer(Extension(Document(Bytes::from(json))));
    let router = router.merge(page()).route("/openapi.json", document);
    (router, paths)
}

/// Splits a router into its routes and their completed document.
pub fn parts<S: Clone + Send + Sync + 'static>(
    listener: ListenerKind,
    router: OpenApiRouter<S>,
) -> (Router<S>, utoipa::openapi::OpenApi) {
    let (router, mut document) = router.split_for_parts();
    complete(listener, &mut document);
    (router, document)
}

/// The page that shows a listener's `/openapi.json`.
pub fn page() -> SwaggerUi {
    SwaggerUi::new("/docs").config(Config::from("/openapi.json").validator_url("none"))
}

/// Adds to a listener's OpenAPI document what all of its routes have in common.
fn complete(listener: ListenerKind, document: &mut utoipa::openapi::OpenApi) {
    for (path, item) in &mut document.paths.paths {
        let shape = Shape::of(path);
        let methods = [
            ("get", &mut item.get),
            ("put", &mut item.put),
            ("post", &mut item.post),
            ("delete", &mut item.delete),
            ("head", &mut item.head),
            ("patch", &mut item.patch),
        ];
        for (method, operation) in methods {
            let Some(operation) = operation else {
                continue;
            };
            operation.operation_id = Some(operation_id(method, path));
            remove_binary_schemas(operation);
            if !listener.is_public(path) {
                let parameters = operation.parameters.get_or_insert_with(Vec::new);
                parameters.push(RefOr::Ref(Ref::new(TIMEOUT_PARAMETER)));
            }
            add_failures(operation, shape, FAILURES);
            if path.contains('{') {
                add_failures(operation, shape, NOT_FOUND);
            }
            if operation.request_body.is_some() {
                add_failures(operation, shape, UNSUPPORTED_BODY);
            }
            if !listener.requires_credential(path) {
                operation.security = Some(Vec::new());
            } else {
                add_failures(operation, shape, [("401", "A valid token is required.")]);
                operation.security = Some(security(listener));
            }
        }
    }
}

/// Derives an operation id that is unique within a listener, as generated clients require. Handler names are not unique.
fn operation_id(method: &str, path: &str) -> String {
    let segments = path.split(|letter: char| !letter.is_ascii_alphanumeric());
    let segments = segments.filter(|segment| !segment.is_empty());
    let segments: Vec<&str> = std::iter::once(method).chain(segments).collect();
    segments.join("_")
}

/// Removes the schema of binary bodies. It is derived from `Vec<u8>`, and would describe a list of numbers.
fn remove_binary_schemas(operation: &mut Operation) {
    let sent = operation.request_body.iter_mut();
    let sent = sent.filter_map(|body| match body {
        RefOr::T(body) => Some(&mut body.content),
        RefOr::Ref(_) => None,
    });
    let returned = operation.responses.responses.values_mut();
    let returned = returned.filter_map(|response| match response {
        RefOr::T(response) => Some(&mut response.content),
        RefOr::Ref(_) => None,
    });
    for (media_type, content) in sent.flatten().chain(returned.flatten()) {
        if BYTES.contains(&media_type.as_str())
            && let RefOr::T(content) = content
        {
            content.schema = None;
        }
    }
}

/// Adds the failures that the handler did not describe itself.
fn add_failures<const N: usize>(
    operation: &mut Operation,
    shape: Shape,
    failures: [(&str, &str); N],
) {
    let (media_type, schema) = match shape {
        Shape::Problem => (PROBLEM_JSON, "Problem"),
        Shape::OpenAi => ("application/json", "OpenAiErrorBody"),
    };
    for (status, when) in failures {
        let content = ContentBuilder::new()
            .schema(Some(Ref::from_schema_name(schema)))
            .build();
        let response = ResponseBuilder::new()
            .description(when)
            .content(media_type, content)
            .build();
        let responses = &mut operation.responses.responses;
        responses
            .entry(status.to_owned())
            .or_insert(RefOr::T(response));
    }
}

/// A listener's security requirements, any one of which suffices.
fn security(listener: ListenerKind) -> Vec<SecurityRequirement> {
    let schemes: &[&str] = match listener {
        ListenerKind::Http | ListenerKind::Service(_) => {
            &["bearer", "api_key", "signature", "loopback_service"]
        }
        ListenerKind::Admin => &["bearer", "api_key", "signature"],
    };
    let none: [String; 0] = [];
    schemes
        .iter()
        .map(|scheme| SecurityRequirement::new(*scheme, none.clone()))
        .collect()
}
