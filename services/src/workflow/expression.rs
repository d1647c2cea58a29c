//! Evaluates the expressions in conditions and in `{{ }}` of parameters. They must run in bounded time and memory, and can access
//! only the values passed in.
//!
//! There are no statements, so no loops or definitions. The environment has only a few functions, none of which grows its input.
//! Fuel limits the steps, and results have a maximum size. Undefined values are falsy, so a condition can refer to the output of
//! a skipped step.

use std::collections::{BTreeMap, BTreeSet};

use minijinja::value::Value as Jinja;
use minijinja::{Environment, UndefinedBehavior, filters, tests};
use serde_json::{Map, Value};

/// Longest expression in bytes.
pub const EXPRESSION_BYTES_MAX: usize = 1000;
/// The limit on the evaluation steps of one expression. An expression of the largest size that calls nothing takes a few hundred.
const FUEL: u64 = 10_000;
/// The largest result in bytes of JSON. Outputs and parameters are stored with their run.
pub const RESULT_BYTES_MAX: usize = 64 * 1024;
/// The base cost of parsing and evaluating one byte of an expression, as the bytes that could be copied in the same time.
const STEP_BYTES: usize = 1024;
/// Deepest nesting of an expression or a parameter.
const DEPTH_MAX: usize = 32;

/// An error checking or evaluating an expression.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ExpressionError {
    #[error("an expression has more than {EXPRESSION_BYTES_MAX} bytes")]
    TooLong,
    #[error(
        "`*` and `~` can grow values without bound; multiply numbers with `a|times(b)`, and join strings with `+`"
    )]
    Grows,
    #[error("`{{{{` without `}}}}`")]
    Open,
    #[error("`{expression}`: {reason}")]
    Failed { expression: String, reason: String },
    #[error("a result has more than {RESULT_BYTES_MAX} bytes")]
    TooLarge,
    #[error("parameters are nested deeper than {DEPTH_MAX}")]
    TooDeep,
}

/// Builds the evaluation environment, with its limits, filters and tests.
pub(crate) fn environment() -> Environment<'static> {
    let mut environment = Environment::empty();
    environment.set_fuel(Some(FUEL));
    environment.set_recursion_limit(DEPTH_MAX);
    environment.set_undefined_behavior(UndefinedBehavior::Chainable);
    environment.add_filter("length", filters::length);
    // These accept only strings: rendering a list doubles its backslashes each time.
    environment.add_filter("lower", |text: Option<&str>| {
        text.unwrap_or("").to_lowercase()
    });
    environment.add_filter("upper", |text: Option<&str>| {
        text.unwrap_or("").to_uppercase()
    });
    environment.add_filter("trim", |text: Option<&str>| {
        text.unwrap_or("").trim().to_owned()
    });
    environment.add_filter("default", filters::default);
    environment.add_filter("first", filters::first);
    environment.add_filter("last", filters::last);
    environment.add_filter("int", filters::int);
    environment.add_filter("float", filters::float);
    environment.add_filter("round", filters::round);
    environment.add_filter("abs", filters::abs);
    environment.add_filter("times", times);
    environment.add_test("defined", tests::is_defined);
    environment.add_test("none", tests::is_none);
    environment
}

/// The product of two numbers; an integer if both are and it fits.
fn times(a: Jinja, b: Jinja) -> Result<Jinja, minijinja::Error> {
    let whole = a
        .as_i64()
        .zip(b.as_i64())
        .and_then(|(a, b)| a.checked_mul(b));
    Ok(match whole {
        Some(whole) => whole.into(),
        None => (f64::try_from(a)? * f64::try_from(b)?).into(),
    })
}

/// Whether an expression parses.
pub(crate) fn check(expression: &str) -> Result<(), ExpressionError> {
    check_limits(expression)?;
    environment()
        .compile_expression(expression)
        .map(drop)
        .map_err(|error| failed(expression, &error))
}

/// Whether all expressions in a parameter parse.
pub(crate) fn check_all(parameter: &Value) -> Result<(), ExpressionError> {
    visit(parameter, &mut check)
}

/// Calls `visitor` for every expression in a parameter.
fn visit(
    parameter: &Value,
    visitor: &mut impl FnMut(&str) -> Result<(), ExpressionError>,
) -> Result<(), ExpressionError> {
    visit_texts(parameter, DEPTH_MAX, &mut |text| {
        parts(text)?.into_iter().try_for_each(|part| match part {
            Part::Expression(expression) => visitor(expression),
            Part::Text(_) => Ok(()),
        })
    })
}

fn visit_texts(
    value: &Value,
    depth: usize,
    visitor: &mut impl FnMut(&str) -> Result<(), ExpressionError>,
) -> Result<(), ExpressionError> {
    let depth = depth.checked_sub(1).ok_or(ExpressionError::TooDeep)?;
    let mut recurse = |inner| visit_texts(inner, depth, visitor);
    match value {
        Value::Array(items) => items.iter().try_for_each(&mut recurse),
        Value::Object(fields) => fields.values().try_for_each(&mut recurse),
        Value::String(text) => visitor(text),
        _ => Ok(()),
    }
}

/// The size in bytes of each value that expressions can refer to: each variable, `steps`, and each `steps.NAME`.
pub(crate) type Sizes = BTreeMap<String, usize>;

/// Returns an upper bound on an expression's cost, in bytes read or written. Fuel counts steps but not the size of values, and
/// nearly every byte of an expression may be a step over all the values that it refers to, counted once per reference.
pub(crate) fn effort(expression: &str, sizes: &Sizes) -> usize {
    let is_in_path = |letter: char| letter.is_alphanumeric() || matches!(letter, '_' | '.');
    let named = expression.split(|letter| !is_in_path(letter)).map(|path| {
        let depth = usize::from(path.starts_with("steps."));
        let end = path.match_indices('.').nth(depth);
        let name = end.and_then(|(end, _)| path.get(..end)).unwrap_or(path);
        sizes.get(name).copied().unwrap_or(0)
    });
    let bytes = named.fold(STEP_BYTES, usize::saturating_add);
    expression.len().saturating_mul(bytes)
}

/// Sums [`effort`] over the expressions in a parameter, up to the first syntax error.
pub(crate) fn effort_of_all(parameter: &Value, sizes: &Sizes) -> usize {
    let mut sum = 0_usize;
    // Errors are reported when the parameter is resolved.
    let _ = visit(parameter, &mut |expression| {
        sum = sum.saturating_add(effort(expression, sizes));
        Ok(())
    });
    sum
}

/// The expressions in a parameter, up to the first syntax error.
pub(crate) fn all_in(parameter: &Value) -> Vec<String> {
    let mut all = Vec::new();
    let _checked_earlier = visit(parameter, &mut |expression| {
        all.push(expression.to_owned());
        Ok(())
    });
    all
}

/// The values that an expression names, such as `steps.plan.output`.
pub(crate) fn paths_in(environment: &Environment<'_>, expression: &str) -> BTreeSet<String> {
    let compiled = environment.compile_expression(expression);
    compiled
        .into_iter()
        .flat_map(|it| it.undeclared_variables(true))
        .collect()
}

/// The values that an expression names and that are missing, unless it provides for that.
pub(crate) fn missing_in(
    environment: &Environment<'_>,
    expression: &str,
    scope: &Jinja,
    is_missing: fn(&Jinja) -> bool,
) -> BTreeSet<String> {
    let is_guarded = |part: &str| {
        let compact = |text: &str| text.replace(' ', "");
        let guards = [
            "|default",
            "isdefined",
            "isnotdefined",
            "isnone",
            "isnotnone",
        ];
        guards
            .iter()
            .any(|guard| compact(expression).contains(&(compact(part) + guard)))
    };
    let is_undefined = |part: &str| {
        evaluate(environment, part, scope).is_ok_and(|it| is_missing(&it)) && !is_guarded(part)
    };
    let mut paths = paths_in(environment, expression);
    paths.retain(|path| is_undefined(path));
    // A path ends at a subscript.
    let unfiltered = expression.split('|').next().unwrap_or_default();
    if paths.is_empty() && unfiltered.contains('[') && is_undefined(unfiltered) {
        paths.insert(unfiltered.to_owned());
    }
    paths
}

/// Whether a condition holds.
pub(crate) fn holds(
    environment: &Environment<'_>,
    expression: &str,
    scope: &Jinja,
) -> Result<bool, ExpressionError> {
    evaluate(environment, expression, scope).map(|value| value.is_true())
}

/// Replaces the expressions in a parameter. A string that is exactly one expression becomes its value, of any type; in other
/// strings, expressions are interpolated.
pub(crate) fn resolve(
    environment: &Environment<'_>,
    parameter: &Value,
    scope: &Jinja,
) -> Result<Value, ExpressionError> {
    // Check the size after each item, since each of many items may be as large as a whole result.
    let mut bytes = 0_usize;
    let mut inner = |item| {
        let value = resolve(environment, item, scope)?;
        bytes = bytes.saturating_add(json_bytes(&value));
        (bytes <= RESULT_BYTES_MAX)
            .then_some(value)
            .ok_or(ExpressionError::TooLarge)
    };
    let resolved = match parameter {
        Value::String(text) => resolve_text(environment, text, scope)?,
        Value::Array(items) => {
            let items = items.iter().map(inner);
            Value::Array(items.collect::<Result<_, _>>()?)
        }
        Value::Object(fields) => {
            let fields = fields
                .iter()
                .map(|(name, field)| Ok((name.clone(), inner(field)?)));
            Value::Object(fields.collect::<Result<Map<_, _>, ExpressionError>>()?)
        }
        other => other.clone(),
    };
    bounded(resolved)
}

fn resolve_text(
    environment: &Environment<'_>,
    text: &str,
    scope: &Jinja,
) -> Result<Value, ExpressionError> {
    let parts = parts(text)?;
    if let [Part::Expression(expression)] = parts.as_slice() {
        return json(expression, &evaluate(environment, expression, scope)?);
    }
    let mut out = String::new();
    for part in parts {
        match part {
            Part::Text(text) => out.push_str(text),
            Part::Expression(expression) => {
                let value = evaluate(environment, expression, scope)?;
                if !value.is_undefined() && !value.is_none() {
                    out.push_str(&value.to_string());
                }
            }
        }
        if out.len() > RESULT_BYTES_MAX {
            return Err(ExpressionError::TooLarge);
        }
    }
    Ok(Value::String(out))
}

/// Returns the value, or an error if it exceeds [`RESULT_BYTES_MAX`].
pub(crate) fn bounded(value: Value) -> Result<Value, ExpressionError> {
    if json_bytes(&value) > RESULT_BYTES_MAX {
        Err(ExpressionError::TooLarge)
    } else {
        Ok(value)
    }
}

pub(crate) fn json_bytes(value: &Value) -> usize {
    serde_json::to_vec(value).map_or(usize::MAX, |json| json.len())
}

fn evaluate(
    environment: &Environment<'_>,
    expression: &str,
    scope: &Jinja,
) -> Result<Jinja, ExpressionError> {
    check_limits(expression)?;
    let compiled = environment
        .compile_expression(expression)
        .map_err(|error| failed(expression, &error))?;
    compiled
        .eval(scope)
        .map_err(|error| failed(expression, &error))
}

fn json(expression: &str, value: &Jinja) -> Result<Value, ExpressionError> {
    if value.is_undefined() {
        return Ok(Value::Null);
    }
    serde_json::to_value(value).map_err(|error| ExpressionError::Failed {
        expression: truncate(expression),
        reason: error.to_string(),
    })
}

/// Checks an expression's length and operators before compiling it, because compilation folds constants, such as a repeated list,
/// without using fuel.
fn check_limits(expression: &str) -> Result<(), ExpressionError> {
    if expression.len() > EXPRESSION_BYTES_MAX {
        Err(ExpressionError::TooLong)
    } else if unquoted(expression).any(|(_, letter)| matches!(letter, '*' | '~')) {
        Err(ExpressionError::Grows)
    } else {
        Ok(())
    }
}

fn failed(expression: &str, error: &minijinja::Error) -> ExpressionError {
    ExpressionError::Failed {
        expression: truncate(expression),
        reason: error.to_string(),
    }
}

fn truncate(expression: &str) -> String {
    expression.chars().take(80).collect()
}

#[derive(Debug, PartialEq, Eq)]
enum Part<'a> {
    Text(&'a str),
    Expression(&'a str),
}

/// Splits a string into literal text and expressions. Braces within quotes belong to the expression.
fn parts(text: &str) -> Result<Vec<Part<'_>>, ExpressionError> {
    let mut found = Vec::new();
    let mut rest = text;
    while let Some((before, inner)) = rest.split_once("{{") {
        if !before.is_empty() {
            found.push(Part::Text(before));
        }
        let end = closing(inner).ok_or(ExpressionError::Open)?;
        let (expression, after) = inner.split_at_checked(end).ok_or(ExpressionError::Open)?;
        found.push(Part::Expression(expression.trim()));
        rest = after.strip_prefix("}}").unwrap_or(after);
    }
    if !rest.is_empty() {
        found.push(Part::Text(rest));
    }
    Ok(found)
}

/// Finds the `}}` that closes an expression, skipping those in quotes and those that close a mapping.
fn closing(inner: &str) -> Option<usize> {
    let mut depth = 0_usize;
    for (at, letter) in unquoted(inner) {
        match letter {
            '{' => depth += 1,
            '}' if depth > 0 => depth -= 1,
            '}' if inner.get(at..)?.starts_with("}}") => return Some(at),
            _ => {}
        }
    }
    None
}

/// The characters outside quotes, with their byte offsets.
fn unquoted(text: &str) -> impl Iterator<Item = (usize, char)> {
    let mut quote = None;
    let mut escaped = false;
    text.char_indices().filter(move |(_, letter)| {
        match (quote, *letter) {
            (Some(_), _) if escaped => escaped = false,
            (Some(_), '\\') => escaped = true,
            (Some(open), letter) if letter == open => quote = None,
            (Some(_), _) => {}
            (None, '"' | '\'') => quote = Some(*letter),
            (None, _) => return true,
        }
        false
    })
}

#[cfg(test)]
mod unit {
    use minijinja::value::Serde;
    use serde_json::json;

    use super::*;

    fn resolved(parameter: Value, scope: &Value) -> Result<Value, ExpressionError> {
        resolve(&environment(), &parameter, &Jinja::from(Serde(scope)))
    }

    #[test]
    fn parameters_are_resolved_and_keep_types() {
        let scope = json!({"n": 3, "who": "Ana", "steps": {"a": {"output": {"rows": [1, 2]}}}});
        let rows = [
            (json!("{{ n + 1 }}"), json!(4)),
            (
                json!("{{ [n|times(2), n|times(0.5), '*'] }}"),
                json!([6, 1.5, "*"]),
            ),
            (json!("{{ steps.a.output.rows }}"), json!([1, 2])),
            (json!("hola {{ who|upper }}: {{ n }}"), json!("hola ANA: 3")),
            (json!("{{ nothing.at.all }}"), json!(null)),
            (json!("<{{ nothing }}>"), json!("<>")),
            (json!("{{ {'a': n} }}"), json!({"a": 3})),
            (json!("{{ '}}' }}"), json!("}}")),
            (
                json!({"deep": ["{{ n }}", true, 1.5]}),
                json!({"deep": [3, true, 1.5]}),
            ),
            (json!("{% for x in y %}"), json!("{% for x in y %}")),
        ];
        for (parameter, expected) in rows {
            assert_eq!(
                resolved(parameter.clone(), &scope),
                Ok(expected),
                "{parameter}"
            );
        }
    }

    #[test]
    fn effort_counts_every_reference() {
        let sizes = [("v", 10), ("steps", 700), ("steps.a", 300)];
        let sizes = sizes.map(|(name, bytes)| (name.to_owned(), bytes)).into();
        for (expression, bytes) in [
            ("other", 0),
            ("v.x+v|upper", 20),
            ("steps.a.output.text", 300),
            ("steps['a']", 700),
            ("steps .a", 700),
        ] {
            let expected = expression.len() * (STEP_BYTES + bytes);
            assert_eq!(effort(expression, &sizes), expected, "{expression}");
        }
    }

    #[test]
    fn conditions_hold_or_not() {
        let scope = Jinja::from(Serde(json!({"n": 3, "tags": ["x"], "empty": []})));
        let rows = [
            ("n > 2", true),
            ("n > 2 and n < 3", false),
            ("'x' in tags", true),
            ("empty", false),
            ("missing.deeper", false),
            ("missing is defined", false),
            ("tags|length == 1", true),
        ];
        for (expression, expected) in rows {
            assert_eq!(
                holds(&environment(), expression, &scope),
                Ok(expected),
                "{expression}"
            );
        }
    }

    #[test]
    fn unbounded_or_oversized_expressions_are_refused() {
        let scope = json!({"s": "x".repeat(1000)});
        let large = vec!["{{ s }}"; 100];
        assert_eq!(
            resolved(json!(large), &scope),
            Err(ExpressionError::TooLarge)
        );
        for endless in ["[[0]*99999999]*99999999", "[[s] ~ ''] ~ ''", "s * 9"] {
            assert_eq!(check(endless), Err(ExpressionError::Grows));
        }
        for filter in ["lower", "upper", "trim"] {
            assert!(resolved(json!(format!("{{{{ [s]|{filter} }}}}")), &scope).is_err());
        }
        assert!(check(&"x".repeat(EXPRESSION_BYTES_MAX + 1)).is_err());
        assert!(check(&"(".repeat(900)).is_err());
        for bad in ["", "1 +", "{% if x %}", "a b"] {
            assert!(check(bad).is_err(), "{bad}");
        }
        assert_eq!(check_all(&json!("{{ open")), Err(ExpressionError::Open));
        assert!(check_all(&json!(["ok", {"bad": "{{ 1 + }}"}])).is_err());
        let nested = (0..100).fold(json!("x"), |inner, _| json!([inner]));
        assert_eq!(check_all(&nested), Err(ExpressionError::TooDeep));
        // Expressions have no access to functions, files or the environment.
        for reach in ["range(9)", "include('x')", "self", "debug()", "namespace()"] {
            let found = resolved(json!(format!("{{{{ {reach} }}}}")), &scope);
            assert!(
                found.is_err() || found == Ok(Value::Null),
                "{reach}: {found:?}"
            );
        }
    }
}
