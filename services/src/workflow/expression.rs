//! Evaluates the expressions in conditions and in `{{ }}` of parameters. They must run in bounded time and memory, and can access
//! only the values passed in.
//!
//! There are no statements, so no loops or definitions, and each part of an expression is evaluated at most once. Only `join` grows
//! its input, and results have a maximum size. Undefined values are falsy, so a condition can refer to the output of a skipped step.

mod convert;
mod evaluate;
mod filter;
mod number;
mod operand;

use std::collections::{BTreeMap, BTreeSet};

use minijinja::Environment;
use minijinja::machinery::{ast, parse_expr};
use minijinja::value::Value as Jinja;
use serde_json::{Map, Value};

use self::evaluate::Evaluator;
pub(crate) use self::evaluate::Findings;
use self::operand::Operand;

/// Longest expression in bytes.
pub const EXPRESSION_BYTES_MAX: usize = 1000;
/// The largest result in bytes of JSON. Outputs and parameters are stored with their run.
pub const RESULT_BYTES_MAX: usize = 64 * 1024;
/// The base cost of parsing and evaluating one byte of an expression, as the bytes that could be copied in the same time.
const STEP_BYTES: usize = 1024;
/// Deepest nesting of a parameter.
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

/// Whether an expression parses.
pub(crate) fn check(expression: &str) -> Result<(), ExpressionError> {
    parse(expression).map(drop)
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

/// Returns an upper bound on an expression's cost, in bytes read or written. Nearly every byte of an expression may be a step
/// over all the values that it refers to, counted once per reference, and over the result of a `join`.
pub(crate) fn effort(expression: &str, sizes: &Sizes) -> usize {
    let is_in_path = |letter: char| letter.is_alphanumeric() || matches!(letter, '_' | '.');
    let named = expression.split(|letter| !is_in_path(letter)).map(|path| {
        let depth = usize::from(path.starts_with("steps."));
        let end = path.match_indices('.').nth(depth);
        let name = end.and_then(|(end, _)| path.get(..end)).unwrap_or(path);
        sizes.get(name).copied().unwrap_or(0)
    });
    let joined = if expression.contains("join") {
        RESULT_BYTES_MAX
    } else {
        0
    };
    let bytes = named.fold(STEP_BYTES + joined, usize::saturating_add);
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

/// The variables that an expression names.
pub(crate) fn variables_in(expression: &str) -> BTreeSet<String> {
    let environment = Environment::empty();
    let compiled = environment.compile_expression(expression);
    let names = compiled
        .iter()
        .flat_map(|it| it.undeclared_variables(false));
    names.collect()
}

/// The step that a path such as `steps.plan.output` or `steps['plan']` begins with.
pub(crate) fn step_in(path: &str) -> Option<&str> {
    let mut parts = path.split(['.', '[', '\'']).filter(|part| !part.is_empty());
    parts.next().filter(|first| *first == "steps")?;
    parts.next()
}

/// Whether a condition holds.
pub(crate) fn holds(
    expression: &str,
    scope: &Jinja,
    findings: &mut Findings,
) -> Result<bool, ExpressionError> {
    let (mut evaluator, operand) = evaluate(expression, scope, findings)?;
    Ok(evaluator.is_true(&operand))
}

/// What becomes of a number that is a whole parameter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Numbers {
    Kept,
    /// The parameter is only ever printed, so the number becomes the text that it has within a longer one.
    Printed,
}

/// Replaces the expressions in a step's parameters. `numbers` gives the treatment of numbers in each parameter, by its name.
pub(crate) fn resolve_all(
    parameters: &Map<String, Value>,
    numbers: impl Fn(&str) -> Numbers,
    scope: &Jinja,
    findings: &mut Findings,
) -> Result<Value, ExpressionError> {
    let mut resolved = Map::new();
    let mut bytes = 0;
    for (name, parameter) in parameters {
        let value = resolve(parameter, numbers(name), scope, findings)?;
        count(&value, &mut bytes)?;
        resolved.insert(name.clone(), value);
    }
    bounded(Value::Object(resolved))
}

/// Replaces the expressions in a parameter. A string that is exactly one expression becomes its value, of any type; in other
/// strings, expressions are interpolated.
fn resolve(
    parameter: &Value,
    numbers: Numbers,
    scope: &Jinja,
    findings: &mut Findings,
) -> Result<Value, ExpressionError> {
    match parameter {
        Value::String(text) => bounded(resolve_text(text, numbers, scope, findings)?),
        Value::Array(items) => {
            let mut resolved = Vec::new();
            let mut bytes = 0;
            for item in items {
                let value = resolve(item, numbers, scope, findings)?;
                count(&value, &mut bytes)?;
                resolved.push(value);
            }
            bounded(Value::Array(resolved))
        }
        Value::Object(fields) => resolve_all(fields, |_| numbers, scope, findings),
        other => Ok(other.clone()),
    }
}

/// Adds an item's size to that of its collection, since each of many items may be as large as a whole result.
fn count(item: &Value, bytes: &mut usize) -> Result<(), ExpressionError> {
    *bytes = bytes.saturating_add(json_bytes(item));
    if *bytes > RESULT_BYTES_MAX {
        return Err(ExpressionError::TooLarge);
    }
    Ok(())
}

fn resolve_text(
    text: &str,
    numbers: Numbers,
    scope: &Jinja,
    findings: &mut Findings,
) -> Result<Value, ExpressionError> {
    let parts = parts(text)?;
    if let [Part::Expression(expression)] = parts.as_slice() {
        let (mut evaluator, operand) = evaluate(expression, scope, findings)?;
        if numbers == Numbers::Printed && matches!(operand, Operand::Number { .. }) {
            return Ok(evaluator.print(&operand).into());
        }
        evaluator.note_absent(&operand);
        return serde_json::to_value(operand.into_value()).map_err(|it| failed(expression, &it));
    }
    let mut out = String::new();
    for part in parts {
        match part {
            Part::Text(text) => out.push_str(text),
            Part::Expression(expression) => {
                let (mut evaluator, operand) = evaluate(expression, scope, findings)?;
                out.push_str(&evaluator.print(&operand));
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

/// Evaluates an expression. The evaluator is returned too, since the use of the result may add findings.
fn evaluate<'a>(
    expression: &str,
    scope: &'a Jinja,
    findings: &'a mut Findings,
) -> Result<(Evaluator<'a>, Operand), ExpressionError> {
    let mut evaluator = Evaluator {
        scope,
        source: truncate(expression),
        findings,
    };
    let operand = evaluator.evaluate(&parse(expression)?);
    Ok((evaluator, operand.map_err(|it| failed(expression, &it))?))
}

fn parse(expression: &str) -> Result<ast::Expr<'_>, ExpressionError> {
    if expression.len() > EXPRESSION_BYTES_MAX {
        return Err(ExpressionError::TooLong);
    }
    if unquoted(expression).any(|(_, letter)| matches!(letter, '*' | '~')) {
        return Err(ExpressionError::Grows);
    }
    parse_expr(expression).map_err(|error| failed(expression, &error))
}

fn failed(expression: &str, reason: &impl ToString) -> ExpressionError {
    ExpressionError::Failed {
        expression: truncate(expression),
        reason: reason.to_string(),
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
        rest = after.trim_prefix("}}");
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
mod tests;
