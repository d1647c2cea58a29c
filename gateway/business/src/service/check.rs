//! Request validation against a route's field definitions. Every error names the field and its valid values, in the caller's
//! language.
//!
//! A validated request is complete: defaults are filled in, and omitted fields are `null`.

use axum::http::StatusCode;
use serde_json::{Map, Number, Value};
use ultrakv_config::{Field, FieldKind, Fields, Route};
use ultrakv_gateway_core::problem::Problem;
use ultrakv_services::analysis::OutputLanguage;

/// Most characters of a parameter in a path.
pub(super) const PARAMETER_CHARS_MAX: usize = 255;

/// A request before validation.
#[derive(Debug, Clone)]
pub(super) struct RawRequest {
    /// The parameters of the request's path.
    pub(super) path: Vec<(String, String)>,
    /// The parameters of the request's query string.
    pub(super) query: Vec<(String, String)>,
    /// The request's body; `null` for none.
    pub(super) body: Value,
}

/// Validates requests against their route's field definitions, with errors in the caller's language.
pub(super) struct Checker {
    pub(super) language: OutputLanguage,
}

impl Checker {
    /// Validates a request, and returns the fields of its path, query and body merged into one JSON object.
    ///
    /// # Errors
    /// 400 naming the first field that is missing, wrong or unknown.
    pub(super) fn check(&self, route: &Route, sent: RawRequest) -> Result<Value, Problem> {
        let mut request = Map::new();
        let mut given: Map<String, Value> = Map::new();
        for (name, text) in sent.query {
            let Some(field) = route.query.get(&name) else {
                return Err(self.unknown(&name, &route.query));
            };
            let value = parsed(field, &text);
            if field.kind == FieldKind::Array {
                let list = given
                    .entry(name)
                    .or_insert_with(|| Value::Array(Vec::new()));
                if let Value::Array(items) = list {
                    items.push(value);
                }
            } else if given.insert(name.clone(), value).is_some() {
                let message = self.localize("was given twice", "se dio dos veces");
                return Err(self.invalid(&name, message));
            }
        }
        for (name, text) in &sent.path {
            match route.query.get(name) {
                Some(field) => {
                    given.insert(name.clone(), parsed(field, text));
                }
                None if (1..=PARAMETER_CHARS_MAX).contains(&text.chars().count()) => {
                    request.insert(name.clone(), Value::String(text.clone()));
                }
                None => {
                    let message = self.localize(
                        &format!("must have 1 to {PARAMETER_CHARS_MAX} characters"),
                        &format!("debe tener de 1 a {PARAMETER_CHARS_MAX} caracteres"),
                    );
                    return Err(self.invalid(name, message));
                }
            }
        }
        request.append(&mut self.object("", &route.query, given)?);
        let mut body = match (sent.body, &route.body) {
            (Value::Null, _) => Map::new(),
            (Value::Object(body), Some(_)) => body,
            (Value::Object(body), None) if body.is_empty() => body,
            (_, None) => {
                let message =
                    self.localize("this route takes no body", "esta ruta no recibe cuerpo");
                let hint = self.localize("send the request without a body", "no envíe ninguno");
                return Err(Problem::bad_request("body_unexpected", message).hint(hint));
            }
            (_, Some(_)) => {
                let message = self.localize(
                    "the body must be a JSON object",
                    "el cuerpo debe ser un objeto JSON",
                );
                return Err(Problem::bad_request("field_invalid", message));
            }
        };
        if let Some(fields) = &route.body {
            self.take_repeated(&sent.path, &mut body)?;
            request.append(&mut self.object("", fields, body)?);
        }
        Ok(Value::Object(request))
    }

    /// Removes the body fields that repeat a path parameter: clients written for a route without parameters send both.
    fn take_repeated(
        &self,
        path: &[(String, String)],
        body: &mut Map<String, Value>,
    ) -> Result<(), Problem> {
        for (name, text) in path {
            let is_same = match body.remove(name) {
                None | Some(Value::Null) => true,
                Some(Value::String(given)) => given == *text,
                Some(given) => {
                    let written = given.to_string();
                    written == *text
                }
            };
            if !is_same {
                let message = self.localize(
                    "does not match the value in the path",
                    "no es lo que dice la ruta de la petición",
                );
                return Err(self.invalid(name, message));
            }
        }
        Ok(())
    }

    /// Validates the fields of one object, and fills in defaults.
    fn object(
        &self,
        path: &str,
        fields: &Fields,
        mut given: Map<String, Value>,
    ) -> Result<Map<String, Value>, Problem> {
        let mut checked = Map::new();
        for (name, field) in fields {
            let location = format!("{path}{name}");
            let value = given.remove(name).filter(|value| !value.is_null());
            let value = match (value, &field.default) {
                (Some(value), _) => self.value(&location, field, value)?,
                (None, Some(default)) => default.clone(),
                (None, None) if field.required => return Err(self.missing(&location)),
                (None, None) => Value::Null,
            };
            checked.insert(name.clone(), value);
        }
        match given.keys().next() {
            None => Ok(checked),
            Some(name) => Err(self.unknown(&format!("{path}{name}"), fields)),
        }
    }

    fn value(&self, location: &str, field: &Field, value: Value) -> Result<Value, Problem> {
        match (field.kind, value) {
            (FieldKind::Any, value) => Ok(value),
            (FieldKind::String, Value::String(text)) => {
                self.text(location, field, &text)?;
                Ok(Value::String(text))
            }
            (FieldKind::Boolean, Value::Bool(flag)) => Ok(Value::Bool(flag)),
            (FieldKind::Integer, Value::Number(number)) if is_whole(&number) => {
                self.number(location, field, number)
            }
            (FieldKind::Number, Value::Number(number)) => self.number(location, field, number),
            (FieldKind::Array, Value::Array(items)) => self.list(location, field, items),
            (FieldKind::Object, Value::Object(given)) => match &field.properties {
                Some(fields) => {
                    let checked = self.object(&format!("{location}."), fields, given)?;
                    Ok(Value::Object(checked))
                }
                None => Ok(Value::Object(given)),
            },
            _ => {
                let (english, spanish) = match field.kind {
                    FieldKind::String | FieldKind::Any => ("a text", "un texto"),
                    FieldKind::Boolean => ("true or false", "true o false"),
                    FieldKind::Integer => ("a whole number", "un número entero"),
                    FieldKind::Number => ("a number", "un número"),
                    FieldKind::Array => ("a list", "una lista"),
                    FieldKind::Object => ("an object", "un objeto"),
                };
                let message = self.localize(
                    &format!("must be {english}"),
                    &format!("debe ser {spanish}"),
                );
                Err(self.invalid(location, message))
            }
        }
    }

    fn text(&self, location: &str, field: &Field, text: &str) -> Result<(), Problem> {
        if !field.choices.is_empty() && !field.choices.iter().any(|choice| choice == text) {
            let built = field
                .choices
                .iter()
                .filter(|it| !field.not_built.contains(it));
            let choices = Vec::from_iter(built.map(String::as_str)).join(", ");
            let message = self.localize(
                &format!("must be one of: {choices}"),
                &format!("debe ser uno de: {choices}"),
            );
            return Err(self.invalid(location, message));
        }
        if field.not_built.iter().any(|choice| choice == text) {
            let message = self.localize("is not implemented yet", "todavía no existe");
            let hint = self.localize("choose another value", "elija otro");
            let detail = format!("`{location}`: `{text}` {message}");
            return Err(
                Problem::new(StatusCode::NOT_IMPLEMENTED, "not_built", detail)
                    .hint(hint)
                    .param(location),
            );
        }
        let characters = u32::try_from(text.chars().count()).unwrap_or(u32::MAX);
        let units = ["characters", "caracteres"];
        self.size(
            location,
            characters,
            field.min_length,
            field.max_length,
            units,
        )
    }

    fn list(&self, location: &str, field: &Field, items: Vec<Value>) -> Result<Value, Problem> {
        let count = u32::try_from(items.len()).unwrap_or(u32::MAX);
        let units = ["items", "elementos"];
        self.size(location, count, field.min_items, field.max_items, units)?;
        let Some(item) = &field.items else {
            return Ok(Value::Array(items));
        };
        let items = items.into_iter().enumerate();
        let checked =
            items.map(|(index, value)| self.value(&format!("{location}[{index}]"), item, value));
        checked.collect::<Result<_, _>>().map(Value::Array)
    }

    fn number(&self, location: &str, field: &Field, number: Number) -> Result<Value, Problem> {
        let value = number.as_f64().unwrap_or(f64::NAN);
        let low = field.minimum.filter(|minimum| value < *minimum);
        let high = field.maximum.filter(|maximum| value > *maximum);
        let message = match (low, high) {
            (Some(minimum), _) => self.localize(
                &format!("must be at least {minimum}"),
                &format!("debe ser al menos {minimum}"),
            ),
            (None, Some(maximum)) => self.localize(
                &format!("must be at most {maximum}"),
                &format!("debe ser como máximo {maximum}"),
            ),
            (None, None) => return Ok(Value::Number(number)),
        };
        Err(self.invalid(location, message))
    }

    /// Checks a number of characters or items against its bounds.
    fn size(
        &self,
        location: &str,
        size: u32,
        min: Option<u32>,
        max: Option<u32>,
        [english, spanish]: [&str; 2],
    ) -> Result<(), Problem> {
        let message = match (min.filter(|min| size < *min), max.filter(|max| size > *max)) {
            (Some(min), _) => self.localize(
                &format!("must have at least {min} {english}, not {size}"),
                &format!("debe tener al menos {min} {spanish}, no {size}"),
            ),
            (None, Some(max)) => self.localize(
                &format!("must have at most {max} {english}, not {size}"),
                &format!("debe tener como máximo {max} {spanish}, no {size}"),
            ),
            (None, None) => return Ok(()),
        };
        Err(self.invalid(location, message))
    }

    fn localize(&self, english: &str, spanish: &str) -> String {
        match self.language {
            OutputLanguage::Spanish => spanish,
            OutputLanguage::English => english,
        }
        .to_owned()
    }

    fn invalid(&self, location: &str, message: String) -> Problem {
        let hint = self.localize(
            "see /docs for the fields of this route",
            "/docs muestra lo que recibe esta ruta",
        );
        Problem::bad_request("field_invalid", format!("`{location}` {message}"))
            .hint(hint)
            .param(location)
    }

    fn missing(&self, location: &str) -> Problem {
        let message = self.localize("is required", "es obligatorio");
        let hint = self.localize("add the field", "añada el campo");
        Problem::bad_request("field_missing", format!("`{location}` {message}"))
            .hint(hint)
            .param(location)
    }

    fn unknown(&self, location: &str, fields: &Fields) -> Problem {
        let message = self.localize(
            "is not a field of this route",
            "no es un campo de esta ruta",
        );
        let shown: String = location.chars().take(64).collect();
        let name = location.rsplit('.').next().unwrap_or(location);
        let near = ultrakv_config::closest(name, fields.keys().map(String::as_str));
        let all = || fields.keys().cloned().collect::<Vec<_>>().join(", ");
        let hint = match near {
            Some(near) => self.localize(
                &format!("did you mean `{near}`?"),
                &format!("¿quiso decir `{near}`?"),
            ),
            None => self.localize(
                &format!("the fields are: {}", all()),
                &format!("los campos son: {}", all()),
            ),
        };
        Problem::bad_request("field_unknown", format!("`{shown}` {message}"))
            .hint(hint)
            .param(shown)
    }
}

/// Parses a path or query parameter as its field's type. An unparsable value stays a string, which validation then refuses.
fn parsed(field: &Field, text: &str) -> Value {
    let kind = match (field.kind, &field.items) {
        (FieldKind::Array, Some(item)) => item.kind,
        (kind, _) => kind,
    };
    let value = match kind {
        FieldKind::Integer | FieldKind::Number | FieldKind::Boolean => {
            serde_json::from_str(text).ok()
        }
        _ => None,
    };
    value.unwrap_or_else(|| Value::String(text.to_owned()))
}

fn is_whole(number: &Number) -> bool {
    number.is_i64() || number.is_u64()
}
