//! Evaluates the expressions in conditions and in `{{ }}` of parameters. They must run in bounded time and memory, and can access
//! only the values passed in.
//!
//! There are no statements, so no loops or definitions, and each part of an expression is evaluated at most once. Only `join` grows
//! its input, and results have a maximum size.

mod convert;
mod evaluate;
mod filter;
mod names;
mod number;
mod operand;
mod path;
mod scope;

use std::collections::{BTreeMap, BTreeSet};

use minijinja::Environment;
use minijinja::machinery::{ast, parse_expr};
use serde_json::{Map, Value};

use self::evaluate::{Evaluator, Outcome, Stop};
use self::operand::Operand;
pub(crate) use self::scope::{Scope, Unknown};

/// Longest expression in bytes.
pub(crate) const EXPRESSION_BYTES_MAX: usize = 1000;
/// The largest result in bytes of JSON. Outputs and parameters are stored with their run.
pub(crate) const RESULT_BYTES_MAX: usize = 64 * 1024;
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

/// Whether an expression names only filters and tests that exist.
pub(crate) fn check_names(expression: &str) -> Result<(), ExpressionError> {
    names::check(&parse(expression)?).map_err(|reason| failed(expression, &reason))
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
fn effort(expression: &str, sizes: &Sizes) -> usize {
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

/// Sums [`effort`].
pub(crate) fn effort_of_all(
    expressions: impl IntoIterator<Item = impl AsRef<str>>,
    sizes: &Sizes,
) -> usize {
    let efforts = expressions.into_iter().map(|it| effort(it.as_ref(), sizes));
    efforts.fold(0, usize::saturating_add)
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

/// Whether a condition holds; `None` if that depends on what is [`Unknown`].
pub(crate) fn holds(expression: &str, scope: &Scope<'_>) -> Result<Option<bool>, ExpressionError> {
    evaluate(expression, scope, |evaluator, tree| evaluator.truth(tree))
}

/// What a parameter is used as.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Usage {
    Value,
    /// The parameter is only ever printed, so a number becomes the text that it has within a longer one.
    Text,
    /// The path and query of a call.
    Path,
}

/// What stands in a resolved parameter for a value that is [`Unknown`].
const STAND_IN: &str = "unknown";

/// A step's parameters, with their expressions replaced.
#[derive(Clone, Debug, Default)]
pub struct Resolved {
    /// The parameters by name.
    pub values: Map<String, Value>,
    /// The parameters that are texts with a value that a forecast does not know. In them, and within others, a word stands for it.
    pub unknown: BTreeSet<String>,
}

/// Replaces the expressions in a step's parameters. `usage` is given each parameter's name.
pub(crate) fn resolve_all(
    parameters: &Map<String, Value>,
    usage: impl Fn(&str) -> Usage,
    scope: &Scope<'_>,
) -> Result<Resolved, ExpressionError> {
    let mut resolved = Resolved::default();
    let mut bytes = 0;
    for (name, parameter) in parameters {
        let value = resolve(parameter, usage(name), scope)?.unwrap_or_else(|| {
            resolved.unknown.insert(name.clone());
            STAND_IN.into()
        });
        count(&value, &mut bytes)?;
        resolved.values.insert(name.clone(), value);
    }
    Ok(resolved)
}

/// Replaces the expressions in a parameter. A string that is exactly one expression becomes its value, of any type; in other
/// strings, expressions are interpolated.
fn resolve(
    parameter: &Value,
    usage: Usage,
    scope: &Scope<'_>,
) -> Result<Option<Value>, ExpressionError> {
    let resolved = match parameter {
        Value::String(text) => resolve_text(text, usage, scope)?,
        Value::Array(items) => {
            let mut resolved = Vec::new();
            let mut bytes = 0;
            for item in items {
                let value = resolve(item, usage, scope)?.unwrap_or_else(|| STAND_IN.into());
                count(&value, &mut bytes)?;
                resolved.push(value);
            }
            Some(resolved.into())
        }
        Value::Object(fields) => Some(resolve_all(fields, |_| usage, scope)?.values.into()),
        other => Some(other.clone()),
    };
    resolved.map(bounded).transpose()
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
    usage: Usage,
    scope: &Scope<'_>,
) -> Result<Option<Value>, ExpressionError> {
    let parts = parts(text)?;
    if let [Part::Expression(expression)] = parts.as_slice() {
        return evaluate(expression, scope, |evaluator, tree| match usage {
            Usage::Path => Ok(evaluator.path(tree)?.into()),
            _ => whole(evaluator.evaluate(tree)?, usage),
        });
    }
    let mut out = String::new();
    let mut is_known = true;
    for part in parts {
        let piece = match (part, usage) {
            (Part::Text(text), Usage::Path) => Some(path::literal(text)),
            (Part::Text(text), _) => Some(text.to_owned()),
            (Part::Expression(expression), _) => evaluate(expression, scope, |evaluator, tree| {
                let operand = evaluator.evaluate(tree)?;
                match usage {
                    Usage::Path => path::value(&out, &operand),
                    _ => operand.print(),
                }
            })?,
        };
        is_known &= piece.is_some();
        out.extend(piece);
        if out.len() > RESULT_BYTES_MAX {
            return Err(ExpressionError::TooLarge);
        }
    }
    Ok(is_known.then(|| out.into()))
}

/// The value of an expression that is a whole string.
fn whole(operand: Operand, usage: Usage) -> Outcome<Value> {
    match (usage, operand.require()?) {
        (Usage::Text, Operand::Number { .. } | Operand::Long(_)) => Ok(operand.print()?.into()),
        _ => serde_json::to_value(operand.into_value()).map_err(|it| it.to_string().into()),
    }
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

/// Parses an expression, and returns what `compute` makes of it; `None` if that depends on what is [`Unknown`].
fn evaluate<T>(
    expression: &str,
    scope: &Scope<'_>,
    compute: impl FnOnce(&Evaluator<'_>, &ast::Expr<'_>) -> Outcome<T>,
) -> Result<Option<T>, ExpressionError> {
    let source = truncate(expression);
    match compute(&Evaluator { scope, source }, &parse(expression)?) {
        Ok(result) => Ok(Some(result)),
        Err(Stop::Unknown) => Ok(None),
        Err(Stop::Failed(reason)) => Err(failed(expression, &reason)),
    }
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
