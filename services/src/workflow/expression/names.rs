//! Finds the functions, filters and tests that an expression names but that do not exist, also in parts that a run may not evaluate.

use minijinja::machinery::ast::Expr;

use super::evaluate::{NO_FUNCTIONS, asks_if_defined};
use super::filter;

pub(super) fn check(expression: &Expr<'_>) -> Result<(), String> {
    let mut open = vec![expression];
    while let Some(expression) = open.pop() {
        match expression {
            Expr::Const(_) | Expr::Var(_) => {}
            Expr::Call(_) => return Err(NO_FUNCTIONS.to_owned()),
            Expr::Filter(it) => {
                open.extend(&it.expr);
                open.extend(filter::arguments(it)?.into_iter().flatten());
            }
            Expr::Test(it) => {
                asks_if_defined(it)?;
                open.push(&it.expr);
            }
            Expr::GetAttr(it) => open.push(&it.expr),
            Expr::UnaryOp(it) => open.push(&it.expr),
            Expr::GetItem(it) => open.extend([&it.expr, &it.subscript_expr]),
            Expr::BinOp(it) => open.extend([&it.left, &it.right]),
            Expr::Slice(it) => {
                open.push(&it.expr);
                open.extend([&it.start, &it.stop, &it.step].into_iter().flatten());
            }
            Expr::Compare(it) => {
                open.push(&it.expr);
                open.extend(it.ops.iter().map(|link| &link.expr));
            }
            Expr::IfExpr(it) => {
                open.extend([&it.test_expr, &it.true_expr]);
                open.extend(&it.false_expr);
            }
            Expr::List(it) => open.extend(&it.items),
            Expr::Tuple(it) => open.extend(&it.items),
            Expr::Map(it) => open.extend(it.keys.iter().chain(&it.values)),
        }
    }
    Ok(())
}
