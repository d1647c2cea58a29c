//! JSON values with template expressions, as a profile writes them under `with` and `answer`.
//!
//! A string that consists of a single `{{ expression }}` evaluates to that expression's value, of any type. Any other string with
//! braces is a template and renders to a string. Everything else is literal. Profiles come from the operator, so templates may
//! contain loops; caller input is only ever a value, never a template.
//!
//! # Source
//! Jinja syntax, as implemented by minijinja.

use std::sync::LazyLock;

use minijinja::value::{Serde, Value as Jinja};
use minijinja::{Environment, Expression, UndefinedBehavior};
use serde_json::{Map, Value};
use ultrakv_services::analysis::{Options, OutputLanguage, Text, quality};
use ultrakv_services::draft;

/// The template environment, with the functions that expressions may call.
static ENVIRONMENT: LazyLock<Environment<'static>> = LazyLock::new(environment);

fn environment<'source>() -> Environment<'source> {
    let mut environment = Environment::new();
    environment.set_undefined_behavior(UndefinedBehavior::SemiStrict);
    environment.add_function("quality", quality_of);
    environment.add_function("tag_of", |name: String| {
        draft::tag_of(&name).map(str::to_owned)
    });
    environment.add_function("title_of", |order: String| draft::working_title(&order));
    environment.add_function("language_of", |text: String, preferred: Option<String>| {
        draft::language_name(&text, preferred.as_deref().map(language))
    });
    environment
}

/// A JSON template whose expressions are evaluated for each request.
pub(super) enum Shape {
    /// A literal value.
    Fixed(Value),
    /// A string that is exactly one `{{ expression }}`; it evaluates to that expression's value, of any JSON type.
    Expression(Expression<'static, 'static>),
    /// A Jinja template that is rendered to a string.
    Template(String),
    /// A JSON array whose items are templates.
    List(Vec<Self>),
    /// A JSON object whose values are templates.
    Fields(Vec<(String, Self)>),
}

impl Shape {
    /// Compiles a JSON template. `is_defined` returns whether a name that an expression uses, such as `request.topic`, will be defined.
    ///
    /// # Errors
    /// What is wrong, as a sentence without its full stop.
    pub(super) fn new(written: &Value, is_defined: &dyn Fn(&str) -> bool) -> Result<Self, String> {
        match written {
            Value::String(text) if text.contains("{{") || text.contains("{%") => {
                Self::text(text, is_defined)
            }
            Value::Array(items) => {
                let items = items.iter().map(|item| Self::new(item, is_defined));
                items.collect::<Result<_, _>>().map(Self::List)
            }
            Value::Object(fields) => {
                let fields = fields
                    .iter()
                    .map(|(name, field)| Ok((name.clone(), Self::new(field, is_defined)?)));
                fields.collect::<Result<_, String>>().map(Self::Fields)
            }
            fixed => Ok(Self::Fixed(fixed.clone())),
        }
    }

    fn text(text: &str, is_defined: &dyn Fn(&str) -> bool) -> Result<Self, String> {
        let refuse = |error: minijinja::Error| format!("`{}`: {error}", cut(text));
        let (shape, names) = match only_expression(text) {
            Some(expression) => {
                let compiled = ENVIRONMENT.compile_expression_owned(expression.to_owned());
                let expression = compiled.map_err(refuse)?;
                let names = expression.undeclared_variables(true);
                (Self::Expression(expression), names)
            }
            None => {
                let checking = environment();
                let template = checking.template_from_str(text).map_err(refuse)?;
                let names = template.undeclared_variables(true);
                (Self::Template(text.to_owned()), names)
            }
        };
        let mut unknown: Vec<String> = names
            .into_iter()
            .filter(|name| !is_function(name) && !is_defined(name))
            .collect();
        unknown.sort();
        match unknown.first() {
            None => Ok(shape),
            Some(name) => Err(format!(
                "`{}` names `{name}`, which is not there",
                cut(text)
            )),
        }
    }

    /// Evaluates the template's expressions, and returns the resulting JSON.
    ///
    /// # Errors
    /// When an expression fails on these values, or gives something that JSON does not have.
    pub(super) fn fill(&self, scope: &Jinja) -> Result<Value, minijinja::Error> {
        match self {
            Self::Fixed(value) => Ok(value.clone()),
            Self::Expression(expression) => json(&expression.eval(scope.clone())?),
            Self::Template(source) => {
                let text = ENVIRONMENT.render_str(source, scope.clone())?;
                Ok(Value::String(text.trim().to_owned()))
            }
            Self::List(items) => {
                let items = items.iter().map(|item| item.fill(scope));
                items.collect::<Result<_, _>>().map(Value::Array)
            }
            Self::Fields(fields) => {
                let fields = fields
                    .iter()
                    .map(|(name, field)| Ok((name.clone(), field.fill(scope)?)));
                let fields: Result<Map<String, Value>, minijinja::Error> = fields.collect();
                fields.map(Value::Object)
            }
        }
    }
}

/// Converts the variables of expressions to a template context.
pub(super) fn scope(values: &Value) -> Jinja {
    Jinja::from(Serde(values))
}

fn json(value: &Jinja) -> Result<Value, minijinja::Error> {
    if value.is_undefined() {
        return Ok(Value::Null);
    }
    serde_json::to_value(value).map_err(|error| {
        minijinja::Error::new(minijinja::ErrorKind::BadSerialization, error.to_string())
    })
}

/// Returns the expression inside `text` if `text` consists of exactly one `{{ expression }}`.
fn only_expression(text: &str) -> Option<&str> {
    let inside = text.trim().strip_prefix("{{")?.strip_suffix("}}")?;
    let alone = !inside.contains("{{") && !inside.contains("}}") && !inside.contains("{%");
    alone.then(|| inside.trim())
}

fn is_function(name: &str) -> bool {
    ENVIRONMENT.globals().any(|(known, _)| known == name)
}

/// Truncates a text for an error message.
fn cut(text: &str) -> String {
    const CHARS_MAX: usize = 60;
    let line = text.trim().lines().next().unwrap_or_default();
    let mut cut: String = line.chars().take(CHARS_MAX).collect();
    if cut.len() < text.trim().len() {
        cut.push('…');
    }
    cut
}

fn language(tag: &str) -> OutputLanguage {
    match tag {
        "es" => OutputLanguage::Spanish,
        _ => OutputLanguage::English,
    }
}

/// `quality(text, language)`: a text's readability scores and suggestions. Returns none for a text that is too short to analyze.
fn quality_of(text: String, tag: String) -> Jinja {
    let text_language = language(&tag);
    let report = Text::new(&text).and_then(|text| quality(&text, &Options::default()));
    let Ok(report) = report else {
        return Jinja::from(());
    };
    let suggestions = report.suggestions.iter();
    let suggestions: Vec<&str> = suggestions
        .map(|suggestion| suggestion.message(text_language))
        .collect();
    let mut result = serde_json::to_value(&report).unwrap_or_default();
    if let Some(result) = result.as_object_mut() {
        result.insert("suggestions".to_owned(), suggestions.into());
    }
    Jinja::from(Serde(result))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn filled(written: Value, values: Value) -> Value {
        let shape = Shape::new(&written, &|_| true).expect("well formed");
        shape.fill(&scope(&values)).expect("fills")
    }

    #[test]
    fn an_expression_alone_keeps_its_type_and_others_become_text() {
        let values = json!({"n": 3, "list": [1, 2], "name": "x", "none": null});
        let written = json!({
            "n": "{{ n }}", "text": "{{ n }} of {{ name }}", "list": ["{{ list }}", true],
            "half": "{{ n / 2 }}", "none": "{{ none }}", "fixed": "a { b", "chosen": "{{ {'x': 7}[name] }}",
            "loop": "{% for i in list %}{{ i }};{% endfor %}",
        });
        let expected = json!({
            "n": 3, "text": "3 of x", "list": [[1, 2], true], "half": 1.5, "none": null, "fixed": "a { b",
            "chosen": 7, "loop": "1;2;",
        });
        assert_eq!(filled(written, values), expected);
    }

    #[test]
    fn caller_input_is_never_a_template() {
        let values = json!({"said": "{{ secret }} {% for x in y %}"});
        let filled = filled(json!("they said: {{ said }}"), values);
        assert_eq!(filled, json!("they said: {{ secret }} {% for x in y %}"));
    }

    #[test]
    fn undefined_names_are_rejected_at_compile_time() {
        let is_defined = |name: &str| name == "request.topic" || name == "now";
        let check = |text: &str| Shape::new(&json!(text), &is_defined).err();
        assert_eq!(check("{{ request.topic }} {{ now }}"), None);
        let error = check("{{ request.tpoic }}").expect("unknown");
        assert!(error.contains("request.tpoic"), "{error}");
        assert!(check("{{ request.topic").is_some_and(|error| error.contains("syntax")));
    }
}
