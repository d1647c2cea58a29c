//! Builds a valid request for each route of a listener from its OpenAPI document, without I/O.
//!
//! A field gets its example; a required field without one gets the simplest value that fits its schema. Path parameters such as
//! `{task_id}` come from earlier responses.

use std::collections::BTreeMap;

use reqwest::{Method, StatusCode};
use serde_json::{Map, Value};
use ultrakv_config::ports;

use super::client::Request;

/// The default value of string fields: long enough to be analysed.
const TEXT: &str = "The archive of the long river keeps every letter that was ever sent along it, and nobody has read them all.";

/// One operation of a listener.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Route {
    /// The HTTP method.
    pub(super) method: Method,
    /// The path, with the names of its parameters in braces.
    pub(super) path: String,
    /// The service that handles the route: the listener's own, or another whose routes it also serves.
    pub(super) service: String,
    /// The operation's OpenAPI summary.
    pub(super) summary: String,
    parameters: Vec<Parameter>,
    body: Option<Value>,
    statuses: Vec<String>,
}

/// A path or query parameter, with a valid value.
#[derive(Debug, Clone, PartialEq)]
struct Parameter {
    name: String,
    in_path: bool,
    value: String,
}

/// The ids of resources that earlier requests created, by service and parameter name.
#[derive(Debug, Default)]
pub(super) struct CreatedIds(BTreeMap<(String, String), Vec<String>>);

/// Returns all routes in a listener's OpenAPI document, ordered so that each finds the resources it needs.
pub(super) fn routes(listener: &str, document: &Value) -> Vec<Route> {
    let mut routes = Vec::new();
    for (path, item) in fields(document.get("paths")) {
        for (method, operation) in fields(Some(item)) {
            let method = Method::from_bytes(method.to_ascii_uppercase().as_bytes());
            if let Ok(method) = method {
                routes.push(Route::new(listener, document, method, path, operation));
            }
        }
    }
    routes.sort_by(|one, other| (one.rank(), &one.path).cmp(&(other.rank(), &other.path)));
    routes
}

impl Route {
    fn new(
        listener: &str,
        document: &Value,
        method: Method,
        path: &str,
        operation: &Value,
    ) -> Self {
        let text = |pointer: &str| {
            let found = operation.pointer(pointer).and_then(Value::as_str);
            found.unwrap_or_default().to_owned()
        };
        let tag = text("/tags/0");
        let is_service = ports::SERVICES.iter().any(|(name, _)| *name == tag);
        let parameters = operation.get("parameters").and_then(Value::as_array);
        let parameters = parameters.into_iter().flatten();
        let body = operation.pointer("/requestBody/content/application~1json/schema");
        Self {
            method,
            path: path.to_owned(),
            service: if is_service { tag } else { listener.to_owned() },
            summary: text("/summary"),
            parameters: parameters
                .filter_map(|parameter| Parameter::new(document, parameter))
                .collect(),
            body: body.map(|schema| valid_value(document, schema)),
            statuses: fields(operation.get("responses"))
                .map(|(status, _)| status.to_owned())
                .collect(),
        }
    }

    /// The route's position in the call order. Creation comes before use. Task processing is stopped only when all tasks have
    /// ended, and webhooks are not registered before that; deleting and clearing come last.
    fn rank(&self) -> u8 {
        let is_post = self.method == Method::POST;
        match self.last_segment() {
            _ if self.method == Method::DELETE => 5,
            "stop" => 3,
            "start" | "webhooks" => 4,
            _ if self.path.contains("/clear") => 6,
            _ if is_post && !self.path.contains('{') => 0,
            _ if is_post => 1,
            _ => 2,
        }
    }

    fn last_segment(&self) -> &str {
        self.path.rsplit('/').next().unwrap_or_default()
    }

    /// Whether the route documents this response status.
    pub(super) fn documents(&self, status: StatusCode) -> bool {
        self.statuses.iter().any(|known| known == status.as_str())
    }

    /// Builds a valid request. A deleted id is removed from `created`, so that no later request uses it.
    pub(super) fn request(&self, created: &mut CreatedIds) -> Request {
        let mut path = self.path.clone();
        let mut query = Vec::new();
        for Parameter {
            name,
            in_path,
            value,
        } in &self.parameters
        {
            if *in_path {
                let created = created.name(self, name);
                let value = created.as_ref().unwrap_or(value);
                path = path.replace(&format!("{{{name}}}"), value);
            } else {
                query.push((name.clone(), value.clone()));
            }
        }
        Request {
            method: self.method.clone(),
            path,
            query,
            body: self.body.clone(),
            accepts_stale: false,
        }
    }
}

impl Parameter {
    /// Returns a required parameter, or `None` for an optional one.
    fn new(document: &Value, parameter: &Value) -> Option<Self> {
        let is_required = parameter.get("required").and_then(Value::as_bool);
        let value = match valid_value(document, parameter.get("schema")?) {
            Value::String(text) => text,
            other => other.to_string(),
        };
        is_required.filter(|required| *required)?;
        Some(Self {
            name: parameter.get("name")?.as_str()?.to_owned(),
            in_path: parameter.get("in")? == "path",
            value,
        })
    }
}

impl CreatedIds {
    /// Records the ids in a route's response: fields such as `task_id`, or `id`, which is named after the path's last segment.
    pub(super) fn record(&mut self, route: &Route, response: &Value) {
        if route.method != Method::POST {
            return;
        }
        for (name, value) in fields(Some(response)).chain(fields(response.get("data"))) {
            let name = match name {
                "id" => format!("{}_id", route.last_segment()),
                name if name.ends_with("_id") => name.to_owned(),
                _ => continue,
            };
            let Value::String(value) = value else {
                continue;
            };
            let known = self.0.entry((route.service.clone(), name)).or_default();
            if !known.contains(value) {
                known.push(value.clone());
            }
        }
    }

    /// Returns the newest id for a parameter of this route.
    fn name(&mut self, route: &Route, parameter: &str) -> Option<String> {
        let key = (route.service.clone(), parameter.to_owned());
        let known = self.0.get_mut(&key)?;
        if route.method == Method::DELETE {
            known.pop()
        } else {
            known.last().cloned()
        }
    }
}

/// Returns the fields of an object, or none for any other value.
fn fields(value: Option<&Value>) -> impl Iterator<Item = (&str, &Value)> {
    let fields = value.and_then(Value::as_object).into_iter().flatten();
    fields.map(|(name, field)| (name.as_str(), field))
}

/// Returns a value that is valid for a schema.
fn valid_value(document: &Value, schema: &Value) -> Value {
    let schema = resolved(document, schema);
    if let Some(example) = example(schema) {
        return example.clone();
    }
    if let Some(first) = schema.pointer("/enum/0") {
        return first.clone();
    }
    match schema.get("type").and_then(Value::as_str) {
        Some("object") => Value::Object(object(document, schema)),
        Some("array") => {
            let item = schema
                .get("items")
                .map(|items| valid_value(document, items));
            Value::Array(item.into_iter().collect())
        }
        Some("integer" | "number") => {
            let simplest = schema.get("default").or_else(|| schema.get("minimum"));
            simplest.cloned().unwrap_or_else(|| 1.into())
        }
        Some("boolean") => Value::Bool(false),
        _ => {
            let longest = schema.get("maxLength").and_then(Value::as_u64);
            let longest = longest.and_then(|longest| usize::try_from(longest).ok());
            let text = TEXT.chars().take(longest.unwrap_or(usize::MAX));
            Value::String(text.collect())
        }
    }
}

/// Returns an object with the required fields and those that have an example.
fn object(document: &Value, schema: &Value) -> Map<String, Value> {
    let required = schema.get("required").and_then(Value::as_array);
    let is_required = |name: &str| required.is_some_and(|all| all.iter().any(|it| it == name));
    let wanted = fields(schema.get("properties"))
        .filter(|(name, field)| is_required(name) || example(resolved(document, field)).is_some());
    wanted
        .map(|(name, field)| (name.to_owned(), valid_value(document, field)))
        .collect()
}

/// Returns a schema's example value: the first of `examples` (OpenAPI 3.1), or else `example` (3.0, but still common).
fn example(schema: &Value) -> Option<&Value> {
    let examples = schema.pointer("/examples/0");
    examples.or_else(|| schema.get("example"))
}

/// The schema that a reference names.
fn resolved<'d>(document: &'d Value, schema: &'d Value) -> &'d Value {
    let target = schema.get("$ref").and_then(Value::as_str);
    let target = target.and_then(|target| document.pointer(target.strip_prefix('#')?));
    target.unwrap_or(schema)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn document() -> Value {
        let created = json!({"202": {}, "400": {}});
        let id = json!([{"name": "task_id", "in": "path", "required": true, "schema": {"type": "string", "minLength": 1}}]);
        let order = json!({"$ref": "#/components/schemas/Order"});
        let body = json!({"content": {"application/json": {"schema": order}}});
        json!({
            "paths": {
                "/tasks": {"post": {"tags": ["bul"], "summary": "Makes one.", "requestBody": body, "responses": created}},
                "/tasks/{task_id}": {
                    "delete": {"tags": ["bul"], "parameters": id},
                    "get": {"tags": ["bul"], "parameters": id},
                },
                "/search": {"get": {"tags": ["cache"], "parameters": [
                    {"name": "q", "in": "query", "required": true, "schema": {"type": "string", "maxLength": 11}},
                    {"name": "page", "in": "query", "required": false, "schema": {"type": "integer"}},
                ]}},
                "/processor/start": {"post": {}},
                "/processor/stop": {"post": {}},
            },
            "components": {"schemas": {"Order": {
                "type": "object",
                "required": ["kind", "parts", "data", "count"],
                "properties": {
                    "kind": {"type": "string", "enum": ["memo", "plan"]},
                    "parts": {"type": "array", "items": {"type": "string", "examples": ["one"]}},
                    "data": {"type": "object"},
                    "count": {"type": "integer", "minimum": 3},
                    "hint": {"type": ["string", "null"], "example": "soft"},
                    "more": {"type": "string"},
                },
            }}},
        })
    }

    #[test]
    fn creating_routes_come_first_and_deleting_routes_last() {
        let routes = routes("bul", &document());
        let order = routes
            .iter()
            .map(|route| format!("{} {}", route.method, route.path));
        let expected = [
            "POST /tasks",
            "GET /search",
            "GET /tasks/{task_id}",
            "POST /processor/stop",
            "POST /processor/start",
            "DELETE /tasks/{task_id}",
        ];
        assert_eq!(order.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn requests_have_what_they_must_and_name_what_was_made() {
        let routes = routes("export_ia", &document());
        let [create, search, read, .., delete] = &routes[..] else {
            panic!("{routes:?}");
        };
        let mut created = CreatedIds::default();
        let order =
            json!({"kind": "memo", "parts": ["one"], "data": {}, "count": 3, "hint": "soft"});
        assert_eq!(create.request(&mut created).body, Some(order));
        assert!(create.documents(StatusCode::ACCEPTED) && !create.documents(StatusCode::OK));
        let found = search.request(&mut created);
        assert_eq!(found.query, [("q".to_owned(), "The archive".to_owned())]);
        assert_eq!((&*search.service, &*read.service), ("export_ia", "bul"));

        for id in ["a", "b", "b"] {
            created.record(
                create,
                &json!({"data": {"task_id": id}, "status": "queued"}),
            );
        }
        assert_eq!(read.request(&mut created).path, "/tasks/b");
        assert_eq!(delete.request(&mut created).path, "/tasks/b");
        assert_eq!(delete.request(&mut created).path, "/tasks/a");
        created.record(create, &json!({"id": "c"}));
        let key = ("bul".to_owned(), "tasks_id".to_owned());
        assert_eq!(created.0[&key], ["c"]);
    }
}
