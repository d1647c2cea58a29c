//! The OpenAPI 3.1 document of a service, generated from the routes that are served and the fields that are validated.

use serde_json::{Map, Value, json};
use ultrakv_config::{Field, FieldKind, Fields, LocalizedText, Route};
use ultrakv_gateway_core::openapi::TIMEOUT_PARAMETER;
use ultrakv_gateway_core::problem::PROBLEM_JSON;
use ultrakv_gateway_inference::api::request_head::EVENT_STREAM;
use ultrakv_services::analysis::{OutputLanguage, TEXT_CHARACTERS_MIN};
use ultrakv_services::export::FileFormat;

use super::action::ReplyKind;
use super::check::PARAMETER_CHARS_MAX;
use super::language::localized;
use super::prepare::HEALTH;
use super::response::put;
use super::upload::FileField;
use super::{Endpoint, Service};

/// The error statuses that any route may return, with descriptions in English and Spanish.
const FAILURES: [(&str, &str, &str); 14] = [
    (
        "400",
        "The request is invalid; `code` gives the reason and `param` the field.",
        "La petición es incorrecta; `code` dice cómo y `param` dónde.",
    ),
    (
        "401",
        "A valid token is required.",
        "Se requiere un token válido.",
    ),
    (
        "403",
        "The caller lacks permission for this operation.",
        "Quien llama no puede hacer esto aquí.",
    ),
    (
        "404",
        "The resource does not exist; `code` says which.",
        "No existe; `code` dice qué falta.",
    ),
    (
        "408",
        "The body did not arrive in time.",
        "El cuerpo no llegó a tiempo.",
    ),
    (
        "409",
        "The request conflicts with the current state; `code` gives the reason.",
        "No se puede hacer tal como están las cosas; `code` dice por qué.",
    ),
    (
        "413",
        "The request exceeds the service's size limit.",
        "La petición es más grande de lo que el servicio admite.",
    ),
    (
        "415",
        "The body is not JSON, or is compressed.",
        "El cuerpo no es JSON, o está comprimido.",
    ),
    (
        "421",
        "The listener has no authentication, and the request's host is not a loopback name.",
        "La petición nombra un servidor que no es esta máquina, y el puerto no tiene autenticación.",
    ),
    (
        "429",
        "Too many requests; retry after the time in `Retry-After`.",
        "Hay tantas peticiones en curso como puede haber; vuelva tras `Retry-After`.",
    ),
    (
        "500",
        "Internal server error; the log has the cause under the request id.",
        "Un fallo del servidor; la causa está en el registro con el id de la petición.",
    ),
    (
        "503",
        "Part of the node is down or stopping; retry after the time in `Retry-After`.",
        "Una parte del nodo está caída o parando; vuelva tras `Retry-After`.",
    ),
    (
        "504",
        "The listener's timeout, or the seconds in `x-request-timeout`, expired before the response was ready.",
        "El plazo venció antes de que la respuesta estuviera lista: el del puerto, o los segundos que la petición dio en `x-request-timeout`.",
    ),
    (
        "507",
        "The service has no storage left for the result.",
        "Al servicio no le queda sitio para guardar lo que hace.",
    ),
];

/// The description of an unimplemented feature, in English and Spanish.
const UNBUILT: (&str, &str) = (
    "The feature is not implemented yet; `hint` gives the alternatives.",
    "Lo que se pide todavía no existe; `hint` dice qué hay.",
);

/// The OpenAPI description of the `label_not_recognized` error of classification routes, in English and Spanish.
const UNLABELLED: (&str, &str) = (
    "The model server did not answer with one of the labels (`label_not_recognized`). The embedded engine always does.",
    "El servidor de modelos no respondió con una de las etiquetas (`label_not_recognized`). El motor integrado siempre lo hace.",
);

/// The summary of the health routes, in English and Spanish.
const HEALTHY: (&str, &str) = (
    "Reports the service's health.",
    "Si el servicio puede trabajar.",
);

/// The other routes of every service listener, with summaries in English and Spanish.
const STANDARD: [(&str, &str, &str); 2] = [
    (
        "/",
        "Describes the service on this port.",
        "Describe el servicio de este puerto.",
    ),
    (
        "/openapi.json",
        "Returns this OpenAPI document; `/docs` renders it as a page.",
        "Este documento; `/docs` lo muestra como página.",
    ),
];

/// The description of a streamed response, in English and Spanish.
const PIECES: (&str, &str) = (
    "`token` events with more `text`, then `done` with the complete response, or `error` with a problem.",
    "Eventos `token` con más `text`; al final `done` con la respuesta entera, o `error` con un problema.",
);

/// Builds the OpenAPI document of a service's listener. `base` is the document of its non-profile routes, and has the shared
/// components.
pub(super) fn of(service: &Service, base: &Value, language: OutputLanguage) -> Value {
    let mut paths = base["paths"].as_object().cloned().unwrap_or_default();
    let webhooks = short_webhook_paths(&paths);
    paths.extend(webhooks);
    for served in service.served() {
        let item = paths
            .entry(served.path.clone())
            .or_insert_with(|| json!({}));
        if let Some(item) = item.as_object_mut() {
            let method = served.method().name().to_ascii_lowercase();
            item.insert(method, operation(served, language));
        }
    }
    let health = HEALTH.map(|path| (path, HEALTHY.0, HEALTHY.1));
    for (path, english, spanish) in health.into_iter().chain(STANDARD) {
        let description = pick(language, english, spanish);
        let response = json!({"description": description, "content": {"application/json": {}}});
        let mut responses = Map::from_iter([("200".to_owned(), response.clone())]);
        if HEALTH.contains(&path) {
            responses.insert("503".to_owned(), response);
        }
        let operation = json!({
            "summary": description, "tags": [service.name], "security": [], "responses": responses,
        });
        paths.insert(path.to_owned(), json!({"get": operation}));
    }
    let profile = &service.profile;
    json!({
        "openapi": "3.1.0",
        "info": {
            "title": localized(&profile.title, language),
            "description": localized(&profile.summary, language),
            "version": env!("CARGO_PKG_VERSION"),
            "license": {"name": "Apache-2.0 OR MIT", "identifier": "Apache-2.0 OR MIT"},
        },
        "paths": paths,
        "components": base["components"],
    })
}

/// Repeats the webhook routes at the shorter paths that the original system also documents.
fn short_webhook_paths(paths: &Map<String, Value>) -> Vec<(String, Value)> {
    let webhooks = paths.iter().filter_map(|(path, item)| {
        let path = path.strip_prefix("/api/v1")?;
        let mut item = path.starts_with("/webhooks").then(|| item.clone())?;
        for operation in item.as_object_mut()?.values_mut() {
            // An operation id must be unique within a document.
            operation.as_object_mut()?.remove("operationId");
        }
        Some((path.to_owned(), item))
    });
    webhooks.collect()
}

fn operation(served: &Endpoint, language: OutputLanguage) -> Value {
    let route = &served.route.route;
    let mut operation = json!({
        "summary": localized(&route.summary, language),
        "tags": [served.service.name],
        "parameters": parameters(&served.path, route, language),
        "responses": responses(served, language),
        // The empty requirement is for a listener without tokens, which is on loopback only.
        "security": [{"bearer": []}, {"api_key": []}, {}],
    });
    if let (Some(fields), Some(operation)) = (&route.body, operation.as_object_mut()) {
        let required = fields.values().any(|field| field.required);
        let mut schema = object(fields, language);
        add_analysis_minimum(&mut schema, route);
        let mut content = json!({"application/json": {"schema": schema}});
        if let Some(field) = served.file_field() {
            let file = json!({"type": "string", "format": "binary"});
            let form =
                json!({"type": "object", "properties": {"file": file}, "required": ["file"]});
            put(&mut content, "multipart/form-data", json!({"schema": form}));
            if matches!(field, FileField::Content) {
                put(
                    &mut content,
                    "text/plain",
                    json!({"schema": {"type": "string", "minLength": 1}}),
                );
            }
        }
        let body = json!({"required": required, "content": content});
        operation.insert("requestBody".to_owned(), body);
    }
    operation
}

/// Raises `minLength` of the body fields that a text analysis reads to the analysis's own minimum. The analysis enforces it, not
/// the field, so that a short text fails with `text_too_short`.
fn add_analysis_minimum(schema: &mut Value, route: &Route) {
    if !["analyze", "similarity", "compare", "quality"].contains(&route.action.as_str()) {
        return;
    }
    let minimum = u64::try_from(TEXT_CHARACTERS_MIN).ok();
    for (parameter, suffix) in [("text", ""), ("other", ""), ("others", "/items")] {
        let template = route.with.get(parameter).and_then(Value::as_str);
        let name =
            template.and_then(|text| text.trim_matches(['{', '}', ' ']).strip_prefix("request."));
        if let Some(name) = name
            && let Some(Value::Object(field)) =
                schema.pointer_mut(&format!("/properties/{name}{suffix}"))
        {
            let declared = field.get("minLength").and_then(Value::as_u64);
            field.insert("minLength".to_owned(), json!(declared.max(minimum)));
        }
    }
}

/// Returns all responses of a route, by status.
fn responses(served: &Endpoint, language: OutputLanguage) -> Map<String, Value> {
    let route = &served.route.route;
    let form = served.route.action.reply_kind(&route.with);
    let failure = |description: &str| {
        let content = json!({PROBLEM_JSON: {"schema": {"$ref": "#/components/schemas/Problem"}}});
        json!({"description": description, "content": content})
    };
    let failures = FAILURES.into_iter().map(|(status, english, spanish)| {
        let description = pick(language, english, spanish);
        (status.to_owned(), failure(description))
    });
    let mut responses: Map<String, Value> = failures.collect();
    let body = route.body.iter().flat_map(Fields::values);
    if form == ReplyKind::NotImplemented || route.query.values().chain(body).any(is_unbuilt) {
        let description = pick(language, UNBUILT.0, UNBUILT.1);
        responses.insert("501".to_owned(), failure(description));
    }
    if route.with.get("labels").is_some() {
        let reason = pick(language, UNLABELLED.0, UNLABELLED.1);
        responses.insert("501".to_owned(), failure(reason));
    }
    let success_status = match form {
        ReplyKind::NotImplemented => return responses,
        ReplyKind::Upstream => "default".to_owned(),
        ReplyKind::Data | ReplyKind::File => route.status.to_string(),
    };
    let description = localized(&route.summary, language);
    let response = json!({"description": description, "content": content(served, form, language)});
    responses.insert(success_status, response);
    responses
}

/// Returns the content of a successful response, by media type.
fn content(served: &Endpoint, form: ReplyKind, language: OutputLanguage) -> Value {
    let mut content = Map::new();
    match form {
        ReplyKind::Data => {
            let schema = response_schema(&served.route.route.answer);
            content.insert("application/json".to_owned(), json!({"schema": schema}));
        }
        ReplyKind::File => content.extend(FileFormat::all().map(|format| {
            let media_type = format.media_type().split(';').next();
            (media_type.unwrap_or_default().to_owned(), json!({}))
        })),
        ReplyKind::Upstream | ReplyKind::NotImplemented => {
            content.insert("*/*".to_owned(), json!({}));
        }
    }
    if served.route.action.can_stream() {
        let text = json!({"type": "string"});
        let event = json!({
            "type": "object", "description": pick(language, PIECES.0, PIECES.1),
            "properties": {"event": text, "data": text}, "required": ["event", "data"],
        });
        content.insert(EVENT_STREAM.to_owned(), json!({"schema": event}));
    }
    content.into()
}

/// Whether a field or any of its parts has a documented value that is not implemented.
fn is_unbuilt(field: &Field) -> bool {
    let parts = field.properties.iter().flat_map(Fields::values);
    let mut parts = parts.chain(field.items.as_deref());
    !field.not_built.is_empty() || parts.any(is_unbuilt)
}

/// Returns a route's path and query parameters, and the timeout header.
fn parameters(path: &str, route: &Route, language: OutputLanguage) -> Vec<Value> {
    let in_path: Vec<&str> = Route::parameters(path).collect();
    let text = Field {
        min_length: Some(1),
        max_length: u32::try_from(PARAMETER_CHARS_MAX).ok(),
        ..Field::default()
    };
    let path = in_path.iter().map(|name| {
        let field = route.query.get(*name).unwrap_or(&text);
        json!({"name": name, "in": "path", "required": true, "schema": schema(field, language)})
    });
    let query = route.query.iter();
    let query = query.filter(|(name, _)| !in_path.contains(&name.as_str()));
    let query = query.map(|(name, field)| {
        json!({"name": name, "in": "query", "required": field.required, "schema": schema(field, language)})
    });
    let timeout = json!({"$ref": TIMEOUT_PARAMETER});
    path.chain(query).chain([timeout]).collect()
}

fn object(fields: &Fields, language: OutputLanguage) -> Value {
    let properties: Map<String, Value> = fields
        .iter()
        .map(|(name, field)| (name.clone(), schema(field, language)))
        .collect();
    let required: Vec<&String> = fields
        .iter()
        .filter(|(_, field)| field.required)
        .map(|(name, _)| name)
        .collect();
    json!({
        "type": "object", "properties": properties, "required": required, "additionalProperties": false,
    })
}

/// Returns the JSON Schema of a field.
fn schema(field: &Field, language: OutputLanguage) -> Value {
    let mut schema = match (field.kind, &field.properties) {
        (FieldKind::Any, _) => json!({}),
        (FieldKind::Object, Some(fields)) => object(fields, language),
        (kind, _) => json!({"type": type_name(kind)}),
    };
    let localize = |keywords: &LocalizedText| Value::from(localized(keywords, language));
    let keywords = [
        ("description", field.description.as_ref().map(localize)),
        ("default", field.default.clone()),
        (
            "enum",
            (!field.choices.is_empty()).then(|| field.choices.clone().into()),
        ),
        ("minLength", field.min_length.map(Value::from)),
        ("maxLength", field.max_length.map(Value::from)),
        ("minimum", field.minimum.map(Value::from)),
        ("maximum", field.maximum.map(Value::from)),
        ("minItems", field.min_items.map(Value::from)),
        ("maxItems", field.max_items.map(Value::from)),
        (
            "items",
            field
                .items
                .as_ref()
                .map(|item| self::schema(item, language)),
        ),
        (
            "examples",
            field.example.clone().map(|example| vec![example].into()),
        ),
    ];
    if let Some(schema) = schema.as_object_mut() {
        let given = keywords.into_iter();
        schema.extend(given.filter_map(|(keyword, value)| Some((keyword.to_owned(), value?))));
    }
    schema
}

const fn type_name(kind: FieldKind) -> &'static str {
    match kind {
        FieldKind::String | FieldKind::Any => "string",
        FieldKind::Integer => "integer",
        FieldKind::Number => "number",
        FieldKind::Boolean => "boolean",
        FieldKind::Array => "array",
        FieldKind::Object => "object",
    }
}

/// Returns the schema of a response: the fields that the profile defines are required.
fn response_schema(written: &Value) -> Value {
    match written {
        Value::Object(fields) => {
            let properties: Map<String, Value> = fields
                .iter()
                .map(|(name, field)| (name.clone(), response_schema(field)))
                .collect();
            let required: Vec<&String> = fields.keys().collect();
            json!({"type": "object", "properties": properties, "required": required})
        }
        _ => json!({}),
    }
}

const fn pick(
    language: OutputLanguage,
    english: &'static str,
    spanish: &'static str,
) -> &'static str {
    match language {
        OutputLanguage::Spanish => spanish,
        OutputLanguage::English => english,
    }
}
