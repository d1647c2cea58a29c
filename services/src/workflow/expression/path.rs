//! Builds the path and query of a call, in which a value is never more or less than that value.

use minijinja::machinery::ast::{BinOpKind, Expr};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};

use super::evaluate::{Evaluator, Outcome};
use super::operand::Operand;

/// All but the unreserved characters of RFC 3986.
const ENCODED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

impl Evaluator<'_> {
    /// A path that is one whole expression, such as a link to the next page. What `+` appends to it is a value like any other.
    pub(super) fn path(&self, expression: &Expr<'_>) -> Outcome<String> {
        let whole = self.evaluate(expression)?;
        if whole.as_text().is_none() {
            return beginning(&whole);
        }
        let mut path = String::new();
        let mut open = vec![expression];
        while let Some(part) = open.pop() {
            let piece = match part {
                Expr::BinOp(it) if matches!(it.op, BinOpKind::Add) => {
                    open.extend([&it.right, &it.left]);
                    continue;
                }
                Expr::IfExpr(it) => {
                    let holds = self.truth(&it.test_expr)?;
                    open.extend(holds.then_some(&it.true_expr).or(it.false_expr.as_ref()));
                    continue;
                }
                Expr::Const(it) => literal(it.value.as_str().unwrap_or_default()),
                _ if !path.is_empty() => value(&path, &self.evaluate(part)?)?,
                Expr::Filter(it) if it.name == "join" => {
                    return Err(
                        "`join` would paste values into the path; write it as `/a/{{ b }}`".into(),
                    );
                }
                _ => beginning(&self.evaluate(part)?)?,
            };
            path.push_str(&piece);
        }
        beginning(&Operand::text(path))
    }
}

fn beginning(value: &Operand) -> Outcome<String> {
    let path = text_of(value)?;
    if path.trim().is_empty() {
        return Err("the path is empty; send a value, or give the step a condition".into());
    }
    Ok(path)
}

/// The author's own text. A `%` that begins no escape is encoded, so that it cannot make one with the value after it.
pub(super) fn literal(text: &str) -> String {
    let mut pieces = text.split('%');
    let mut path = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let digits = piece.bytes().take(2).filter(u8::is_ascii_hexdigit);
        path.extend([if digits.count() == 2 { "%" } else { "%25" }, piece]);
    }
    path
}

/// A value that follows `before` in a path.
pub(super) fn value(before: &str, value: &Operand) -> Outcome<String> {
    let text = text_of(value)?;
    let query = before.split_once('?').map(|(_, query)| query);
    let field = query.and_then(|query| query.rsplit('&').next());
    if text.trim().is_empty() && !field.is_some_and(|field| field.contains('=')) {
        return Err(
            "an empty value would change the path; send a value, or give the step a condition"
                .into(),
        );
    }
    // Many servers decode a path before they split it.
    if query.is_none() && (text.contains(['/', '\\']) || matches!(text.trim(), "." | "..")) {
        return Err(format!(
            "`{text:.40}` would lead to another path; put the value in the query or the body"
        )
        .into());
    }
    Ok(utf8_percent_encode(&text, ENCODED).to_string())
}

fn text_of(value: &Operand) -> Outcome<String> {
    match value {
        Operand::Bool(value) => Ok(value.to_string()),
        Operand::List(_) | Operand::Map(_) => {
            Err("a path takes no list or object; name one item, or use `|join(',')`".into())
        }
        other => other.print(),
    }
}
