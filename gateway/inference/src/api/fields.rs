//! A field-by-field reader for JSON request objects. Every error names the field, the fault and the valid values.
//!
//! Serde's derived deserializers stop at the first unknown field and cannot suggest the intended name, which is not enough for
//! routes that promise never to ignore a parameter. A `null` field counts as omitted.

use serde_json::{Map, Value};
use ultrakv_gateway_core::extract;
use ultrakv_gateway_core::problem::Problem;

/// The fields of a JSON object in a request body that have not been read yet.
#[derive(Debug)]
pub(crate) struct Fields {
    map: Map<String, Value>,
    /// The object's path within the body: `""` or `"messages[2]."`.
    path: String,
}

impl Fields {
    /// Wraps a request body, which must be one JSON object.
    ///
    /// # Errors
    /// 400 when it is not.
    pub(crate) fn of(body: Value) -> Result<Self, Problem> {
        Self::nested(body, String::new())
    }

    /// Wraps an object inside a request body, found at `path` (which ends in a dot).
    ///
    /// # Errors
    /// 400 when the value is no object.
    pub(crate) fn nested(value: Value, path: String) -> Result<Self, Problem> {
        match value {
            Value::Object(map) => Ok(Self { map, path }),
            other => {
                let field_path = path.trim_end_matches('.');
                let what = if field_path.is_empty() {
                    "the body"
                } else {
                    field_path
                };
                let problem = Problem::bad_request(
                    "field_invalid",
                    format!("{what} must be a JSON object, not {}", kind(&other)),
                );
                Err(if field_path.is_empty() {
                    problem
                } else {
                    problem.param(field_path)
                })
            }
        }
    }

    /// Returns a field's full path in the body.
    pub(crate) fn field_path(&self, name: &str) -> String {
        format!("{}{name}", self.path)
    }

    /// Reads a field without taking it.
    pub(crate) fn peek(&self, name: &str) -> Option<&Value> {
        self.map.get(name)
    }

    /// Takes a field; `null` counts as omitted.
    pub(crate) fn take(&mut self, name: &str) -> Option<Value> {
        self.map.remove(name).filter(|value| !value.is_null())
    }

    /// Takes a field that the request must have.
    ///
    /// # Errors
    /// 400 when it is not.
    pub(crate) fn required(&mut self, name: &str) -> Result<Value, Problem> {
        self.take(name).ok_or_else(|| {
            let field_path = self.field_path(name);
            Problem::bad_request("field_missing", format!("`{field_path}` is required"))
                .param(field_path)
        })
    }

    /// Takes a string field.
    ///
    /// # Errors
    /// 400 when it is something else.
    pub(crate) fn text(&mut self, name: &str) -> Result<Option<String>, Problem> {
        match self.take(name) {
            None => Ok(None),
            Some(Value::String(text)) => Ok(Some(text)),
            Some(other) => Err(self.invalid(name, "a string", &other)),
        }
    }

    /// Takes a boolean field.
    ///
    /// # Errors
    /// 400 when it is something else.
    pub(crate) fn flag(&mut self, name: &str) -> Result<Option<bool>, Problem> {
        match self.take(name) {
            None => Ok(None),
            Some(Value::Bool(flag)) => Ok(Some(flag)),
            Some(other) => Err(self.invalid(name, "true or false", &other)),
        }
    }

    /// Takes an integer field within bounds.
    ///
    /// # Errors
    /// 400 when it is something else or outside.
    pub(crate) fn integer(
        &mut self,
        name: &str,
        min: u32,
        max: u32,
    ) -> Result<Option<u32>, Problem> {
        let Some(value) = self.take(name) else {
            return Ok(None);
        };
        let number = value.as_u64().and_then(|number| u32::try_from(number).ok());
        match number.filter(|number| (min..=max).contains(number)) {
            Some(number) => Ok(Some(number)),
            None => Err(self.invalid(name, &format!("a whole number from {min} to {max}"), &value)),
        }
    }

    /// Takes a numeric field within inclusive bounds.
    ///
    /// # Errors
    /// 400 when it is something else or outside.
    pub(crate) fn number(
        &mut self,
        name: &str,
        min: f64,
        max: f64,
    ) -> Result<Option<f64>, Problem> {
        let Some(value) = self.take(name) else {
            return Ok(None);
        };
        match value.as_f64().filter(|number| (min..=max).contains(number)) {
            Some(number) => Ok(Some(number)),
            None => Err(self.invalid(name, &format!("a number from {min} to {max}"), &value)),
        }
    }

    /// Takes `top_p`, the nucleus sampling mass: above 0, at most 1.
    ///
    /// # Errors
    /// 400 when it is something else or outside.
    pub(crate) fn top_p(&mut self) -> Result<f64, Problem> {
        let Some(value) = self.take("top_p") else {
            return Ok(1.0);
        };
        match value.as_f64().filter(|mass| *mass > 0.0 && *mass <= 1.0) {
            Some(mass) => Ok(mass),
            None => Err(self.invalid("top_p", "a number above 0 and at most 1", &value)),
        }
    }

    /// Takes `seed`: any 64-bit integer; a negative one means its two's complement.
    ///
    /// # Errors
    /// 400 when it is something else.
    pub(crate) fn seed(&mut self) -> Result<Option<u64>, Problem> {
        let Some(value) = self.take("seed") else {
            return Ok(None);
        };
        match value
            .as_u64()
            .or_else(|| value.as_i64().map(i64::cast_unsigned))
        {
            Some(seed) => Ok(Some(seed)),
            None => Err(self.invalid("seed", "a 64-bit whole number", &value)),
        }
    }

    /// Takes the stop sequences: one, or a list of at most `count_max`; none of them empty.
    ///
    /// # Errors
    /// 400 when it is something else.
    pub(crate) fn stop(
        &mut self,
        count_max: usize,
        chars_max: usize,
    ) -> Result<Vec<String>, Problem> {
        let expected = format!(
            "a string or a list of at most {count_max} strings, each of 1 to {chars_max} characters"
        );
        let Some(value) = self.take("stop") else {
            return Ok(Vec::new());
        };
        let texts: Option<Vec<String>> = match &value {
            Value::String(text) => Some(vec![text.clone()]),
            Value::Array(items) => items
                .iter()
                .map(|item| item.as_str().map(ToOwned::to_owned))
                .collect(),
            _ => None,
        };
        let is_valid = |texts: &Vec<String>| {
            texts.len() <= count_max
                && texts
                    .iter()
                    .all(|text| (1..=chars_max).contains(&text.chars().count()))
        };
        texts
            .filter(is_valid)
            .ok_or_else(|| self.invalid("stop", &expected, &value))
    }

    /// Takes a string field of at most `chars_max` characters.
    ///
    /// # Errors
    /// 400 when it is something else or longer.
    pub(crate) fn label(
        &mut self,
        name: &str,
        chars_max: usize,
    ) -> Result<Option<String>, Problem> {
        let label = self.text(name)?;
        match label.as_ref().map(|label| label.chars().count()) {
            Some(chars) if chars > chars_max => {
                let field_path = self.field_path(name);
                Err(Problem::bad_request(
                    "field_invalid",
                    format!(
                        "`{field_path}` has {chars} characters; at most {chars_max} are allowed"
                    ),
                )
                .hint("shorten it")
                .param(field_path))
            }
            _ => Ok(label),
        }
    }

    /// Takes the optional `cache_salt`.
    pub(crate) fn cache_salt(&mut self) -> Result<Option<String>, Problem> {
        let salt = self.text("cache_salt")?;
        if let Some(salt) = &salt {
            extract::check_salt(salt, &self.field_path("cache_salt"))?;
        }
        Ok(salt)
    }

    /// Returns the error for a field with an invalid type or value.
    pub(crate) fn invalid(&self, name: &str, expected: &str, given: &Value) -> Problem {
        let field_path = self.field_path(name);
        Problem::bad_request(
            "field_invalid",
            format!("`{field_path}` must be {expected}, not {}", describe(given)),
        )
        .param(field_path)
    }

    /// Returns a field that has not been read, if any.
    pub(crate) fn rest(&self) -> Option<(&str, &Value)> {
        self.map
            .iter()
            .next()
            .map(|(name, value)| (name.as_str(), value))
    }

    /// Rejects any unread field, so that a misspelt field does not appear to be honoured.
    ///
    /// # Errors
    /// 400 naming the first one, with the closest name in `known`.
    pub(crate) fn end(self, known: &[&'static str]) -> Result<(), Problem> {
        let Some((name, _)) = self.rest() else {
            return Ok(());
        };
        Err(self.unknown("field_unknown", name, known))
    }

    /// Returns the error for a field that this route does not have.
    pub(crate) fn unknown(
        &self,
        code: &'static str,
        name: &str,
        known: &[&'static str],
    ) -> Problem {
        let field_path = self.field_path(name);
        let hint = ultrakv_config::closest(name, known.iter().copied()).map_or_else(
            || format!("the fields are: {}", known.join(", ")),
            |near| format!("did you mean `{near}`?"),
        );
        Problem::bad_request(
            code,
            format!("`{}` is not a field of this route", shorten(&field_path)),
        )
        .hint(hint)
        .param(field_path)
    }
}

/// Describes the type of a JSON value.
fn kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "a list",
        Value::Object(_) => "an object",
    }
}

/// Renders a value for an error message: numbers and booleans literally, and anything that may be long or private by its type only.
fn describe(value: &Value) -> String {
    match value {
        Value::Number(_) | Value::Bool(_) => value.to_string(),
        other => kind(other).to_owned(),
    }
}

/// Truncates a name for an error message.
fn shorten(name: &str) -> String {
    const CHARS_MAX: usize = 64;
    if name.chars().count() <= CHARS_MAX {
        return name.to_owned();
    }
    name.chars().take(CHARS_MAX).chain(['…']).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn fields(body: &str) -> Fields {
        Fields::of(serde_json::from_str(body).unwrap()).unwrap()
    }

    fn check<T: std::fmt::Debug>(
        outcome: Result<T, Problem>,
        code: &str,
        param: &str,
        expected: &str,
    ) {
        let problem = outcome.unwrap_err();
        assert_eq!(problem.code(), code);
        assert_eq!(problem.body(None).param.as_deref(), Some(param));
        let text = format!("{} {}", problem.detail(), problem.body(None).hint);
        assert!(text.contains(expected), "{text}");
    }

    #[test]
    fn invalid_field_is_named_with_its_valid_values() {
        check(
            fields("{}").required("text"),
            "field_missing",
            "text",
            "required",
        );
        check(
            fields(r#"{"n":0}"#).integer("n", 1, 9),
            "field_invalid",
            "n",
            "from 1 to 9, not 0",
        );
        check(
            fields(r#"{"n":1.5}"#).integer("n", 1, 9),
            "field_invalid",
            "n",
            "not 1.5",
        );
        check(
            fields(r#"{"n":"1"}"#).integer("n", 1, 9),
            "field_invalid",
            "n",
            "not a string",
        );
        check(
            fields(r#"{"t":2.1}"#).number("t", 0.0, 2.0),
            "field_invalid",
            "t",
            "from 0 to 2",
        );
        check(
            fields(r#"{"top_p":0}"#).top_p(),
            "field_invalid",
            "top_p",
            "above 0",
        );
        check(
            fields(r#"{"seed":1.5}"#).seed(),
            "field_invalid",
            "seed",
            "64-bit",
        );
        check(
            fields(r#"{"s":1}"#).flag("s"),
            "field_invalid",
            "s",
            "true or false",
        );
        check(
            fields(r#"{"id":"abc"}"#).label("id", 2),
            "field_invalid",
            "id",
            "3 characters",
        );
        for stop in [
            r#"{"stop":[1]}"#,
            r#"{"stop":""}"#,
            r#"{"stop":["a","b","c"]}"#,
        ] {
            check(
                fields(stop).stop(2, 8),
                "field_invalid",
                "stop",
                "at most 2 strings",
            );
        }
    }

    #[test]
    fn unread_field_is_refused_with_the_closest_name() {
        let mut body = fields(r#"{"text":"a","max_lenght":5}"#);
        assert_eq!(body.text("text").unwrap().as_deref(), Some("a"));
        check(
            body.end(&["text", "max_length"]),
            "field_unknown",
            "max_lenght",
            "`max_length`?",
        );
        let nested = Fields::nested(json!({"x": 1}), "messages[2].".to_owned());
        check(
            nested.unwrap().end(&["role"]),
            "field_unknown",
            "messages[2].x",
            "role",
        );
    }

    #[test]
    fn null_is_not_given_and_negative_seeds_are_seeds() {
        let mut body = fields(r#"{"text":null,"seed":-1,"stop":null}"#);
        assert_eq!(body.text("text").unwrap(), None);
        assert_eq!(body.seed().unwrap(), Some(u64::MAX));
        assert!(body.stop(4, 8).unwrap().is_empty());
        assert!(body.end(&[]).is_ok());
    }

    #[test]
    fn a_body_that_is_no_object_is_refused() {
        for body in [json!([]), json!(1), json!(null), json!("text")] {
            assert_eq!(Fields::of(body).unwrap_err().code(), "field_invalid");
        }
    }
}
