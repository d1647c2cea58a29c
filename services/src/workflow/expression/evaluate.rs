//! Evaluates the syntax tree of a Jinja expression. MiniJinja only parses, because its operators order values by their type's name
//! and compute in binary floats.

use std::cmp::Ordering;
use std::collections::BTreeMap;

use minijinja::machinery::ast::{self, BinOpKind, CompareOpKind, Expr, UnaryOpKind};
use minijinja::value::Value as Jinja;
use minijinja::{Environment, context};

use super::convert::is_amount;
use super::number::Number;
use super::operand::{Absence, Operand, items};
use super::scope::Scope;

/// Why an expression has no result.
#[derive(Debug)]
pub(super) enum Stop {
    /// It needs a value that a forecast does not know.
    Unknown,
    /// It fails for this reason, which ends with the mend.
    Failed(String),
}

impl<T: Into<String>> From<T> for Stop {
    fn from(reason: T) -> Self {
        Self::Failed(reason.into())
    }
}

pub(super) type Outcome<T = Operand> = Result<T, Stop>;

/// Evaluates one expression.
pub(super) struct Evaluator<'a> {
    pub(super) scope: &'a Scope<'a>,
    /// The beginning of the expression, which names the values that have no name of their own.
    pub(super) source: String,
}

impl Evaluator<'_> {
    pub(super) fn evaluate(&self, expression: &Expr<'_>) -> Outcome {
        match expression {
            Expr::Const(constant) => Ok(Operand::new(constant.value.clone(), "")),
            Expr::Var(_) | Expr::GetAttr(_) | Expr::GetItem(_) => self.variable(expression),
            Expr::Slice(slice) => self.slice(slice),
            Expr::UnaryOp(operation) => match operation.op {
                UnaryOpKind::Not => self.truth(expression).map(Operand::Bool),
                UnaryOpKind::Neg => Ok(self.evaluate(&operation.expr)?.number()?.negated().into()),
            },
            Expr::BinOp(operation) => self.binary(operation),
            Expr::Compare(chain) => self.chain(chain),
            Expr::IfExpr(choice) => self.choose(choice),
            Expr::Filter(filter) => self.filter(filter),
            Expr::Test(test) => self.test(test),
            Expr::List(list) => self.list(&list.items),
            Expr::Tuple(tuple) => self.list(&tuple.items),
            Expr::Map(map) => self.map(map),
            Expr::Call(_) => Err(NO_FUNCTIONS.into()),
        }
    }

    /// Evaluates a condition. One side of `and` or `or` can decide it although the other is unknown.
    pub(super) fn truth(&self, expression: &Expr<'_>) -> Outcome<bool> {
        match expression {
            Expr::UnaryOp(operation) if matches!(operation.op, UnaryOpKind::Not) => {
                // `not steps.poll.output.body.done` begins a loop.
                let is_field = matches!(operation.expr, Expr::GetAttr(_) | Expr::GetItem(_));
                let begins_loop = self.scope.is_for_loop
                    && is_field
                    && self.evaluate(&operation.expr)?.awaits_step();
                Ok(begins_loop || !self.truth(&operation.expr)?)
            }
            Expr::GetItem(item)
                if self.scope.is_for_loop && !matches!(item.subscript_expr, Expr::Const(_)) =>
            {
                let operand = self.evaluate(expression)?;
                match operand.is_true()? {
                    false if operand.absence() != Some(Absence::PastEnd) => Err(
                        "an empty item would end the loop early; write `loop.index < items|length`"
                            .into(),
                    ),
                    holds => Ok(holds),
                }
            }
            Expr::BinOp(operation) if let Some(deciding) = deciding_truth(operation.op) => {
                match self.truth(&operation.left) {
                    Ok(left) if left != deciding => self.truth(&operation.right),
                    Err(Stop::Unknown) if self.truth(&operation.right)? == deciding => Ok(deciding),
                    left => left,
                }
            }
            _ => self.evaluate(expression)?.is_true(),
        }
    }

    /// Classifies a value that has no name of its own, such as an item of a list.
    pub(super) fn item(&self, value: Jinja) -> Operand {
        Operand::new(value, &self.source)
    }

    fn slice(&self, slice: &ast::Slice<'_>) -> Outcome {
        let value = self.evaluate(&slice.expr)?;
        value.require()?;
        let bound = |bound: &Option<Expr<'_>>| -> Outcome<Jinja> {
            let Some(bound) = bound else {
                return Ok(Jinja::from(()));
            };
            match self.evaluate(bound)?.require()? {
                Operand::Absent { .. } => Ok(Jinja::from(())),
                other => Ok(Operand::from(other.number()?).into_value()),
            }
        };
        let scope = context! {
            value => value.into_value(),
            start => bound(&slice.start)?,
            stop => bound(&slice.stop)?,
            step => bound(&slice.step)?,
        };
        let environment = Environment::empty();
        let sliced = environment
            .compile_expression("value[start:stop:step]")
            .and_then(|it| it.eval(scope));
        match self.item(sliced.map_err(|_| "the slice is not valid")?) {
            // A slice is lazy, and has no length until it is collected.
            Operand::List(lazy) => Ok(Operand::List(items(&lazy).collect())),
            other => Ok(other),
        }
    }

    fn binary(&self, operation: &ast::BinOp<'_>) -> Outcome {
        let left = self.evaluate(&operation.left);
        if let Some(deciding) = deciding_truth(operation.op) {
            let left = left?;
            return if left.is_true()? == deciding {
                Ok(left)
            } else {
                self.evaluate(&operation.right)
            };
        }
        let (left, right) = both(left, self.evaluate(&operation.right))?;
        // `x != ''` asks whether a value was given, but a form's blank field is neither 0 nor false.
        let is_blank = |it: &Operand, side: &Expr<'_>| {
            it.as_text() == Some("") && !matches!(side, Expr::Const(_))
        };
        for (one, side, other) in [
            (&left, &operation.left, &right),
            (&right, &operation.right, &left),
        ] {
            if is_blank(one, side) && matches!(other, Operand::Bool(_) | Operand::Number { .. }) {
                one.number()?;
            }
        }
        let comparison = match operation.op {
            BinOpKind::Add => return add(&left, &right),
            BinOpKind::Sub => return compute(&left, &right, Number::minus),
            BinOpKind::Div => return compute(&left, &right, Number::divided_by),
            BinOpKind::FloorDiv => return compute(&left, &right, Number::floor_quotient),
            BinOpKind::Rem => return compute(&left, &right, Number::remainder),
            BinOpKind::Eq => CompareOpKind::Eq,
            BinOpKind::Ne => CompareOpKind::Ne,
            BinOpKind::Lt => CompareOpKind::Lt,
            BinOpKind::Lte => CompareOpKind::Lte,
            BinOpKind::Gt => CompareOpKind::Gt,
            BinOpKind::Gte => CompareOpKind::Gte,
            BinOpKind::In => CompareOpKind::In,
            _ => return Err(super::ExpressionError::Grows.to_string().into()),
        };
        self.compare(comparison, &left, &right).map(Operand::Bool)
    }

    fn compare(&self, operator: CompareOpKind, left: &Operand, right: &Operand) -> Outcome<bool> {
        if let Some(holds) = self.compare_before_step(operator, left, right) {
            return Ok(holds);
        }
        let accepts = match operator {
            CompareOpKind::Eq => return left.equals(right),
            CompareOpKind::Ne => return Ok(!left.equals(right)?),
            CompareOpKind::In => return right.contains(left),
            CompareOpKind::NotIn => return Ok(!right.contains(left)?),
            CompareOpKind::Lt => Ordering::is_lt,
            CompareOpKind::Lte => Ordering::is_le,
            CompareOpKind::Gt => Ordering::is_gt,
            CompareOpKind::Gte => Ordering::is_ge,
        };
        Ok(accepts(left.order(right)?))
    }

    /// The comparisons that may use the output of a step that has not run. It equals nothing. A loop, to begin, may also count on its
    /// being less than any value; but no such comparison may keep a loop from beginning.
    fn compare_before_step(
        &self,
        operator: CompareOpKind,
        left: &Operand,
        right: &Operand,
    ) -> Option<bool> {
        use CompareOpKind::{Eq, Gt, Gte, In, Lt, Lte, Ne, NotIn};

        let is_left = match (left.absence(), right.absence()) {
            (_, None) if left.awaits_step() => true,
            (None, _) if right.awaits_step() => false,
            _ => return None,
        };
        let holds = match operator {
            Eq | In => return (!self.scope.is_for_loop).then_some(false),
            Ne | NotIn => true,
            Lt | Lte => is_left,
            Gt | Gte => !is_left,
        };
        (holds && self.scope.is_for_loop).then_some(true)
    }

    /// Evaluates comparisons such as `1 < a < 5`.
    fn chain(&self, chain: &ast::Compare<'_>) -> Outcome {
        let mut before = self.evaluate(&chain.expr);
        for link in &chain.ops {
            let (left, right) = both(before, self.evaluate(&link.expr))?;
            if !self.compare(link.op, &left, &right)? {
                return Ok(Operand::Bool(false));
            }
            before = Ok(right);
        }
        Ok(Operand::Bool(true))
    }

    fn choose(&self, choice: &ast::IfExpr<'_>) -> Outcome {
        if self.truth(&choice.test_expr)? {
            return self.evaluate(&choice.true_expr);
        }
        match &choice.false_expr {
            Some(otherwise) => self.evaluate(otherwise),
            None => Ok(Operand::new(Jinja::UNDEFINED, "")),
        }
    }

    fn test(&self, test: &ast::Test<'_>) -> Outcome {
        let operand = self.evaluate(&test.expr)?;
        let is_null = operand.absence() == Some(Absence::Null);
        if asks_if_defined(test)? {
            return Ok(Operand::Bool(is_null || operand.absence().is_none()));
        }
        Ok(Operand::Bool(is_null || operand.require().map(|_| false)?))
    }

    fn list(&self, items: &[Expr<'_>]) -> Outcome {
        let values = items.iter().map(|item| self.member(item));
        Ok(Operand::List(values.collect::<Outcome<Vec<_>>>()?.into()))
    }

    fn map(&self, map: &ast::Map<'_>) -> Outcome {
        let mut fields = BTreeMap::new();
        for (key, value) in map.keys.iter().zip(&map.values) {
            fields.insert(self.evaluate(key)?.print()?, self.member(value)?);
        }
        Ok(Operand::Map(Jinja::from_pairs(fields)))
    }

    /// Evaluates an item of a list or a map, in which it loses its name and its exact fraction.
    fn member(&self, expression: &Expr<'_>) -> Outcome<Jinja> {
        let operand = self.evaluate(expression)?;
        operand.require_finite()?;
        Ok(operand.into_value())
    }
}

pub(super) const NO_FUNCTIONS: &str = "there are no functions or methods";

/// Tells the two tests apart: `defined` and `none`.
pub(super) fn asks_if_defined(test: &ast::Test<'_>) -> Result<bool, String> {
    match test.name {
        "defined" => Ok(true),
        "none" => Ok(false),
        other => Err(format!("there is no test `{other}`")),
    }
}

/// The truth of a side of `and` or `or` that decides the whole.
const fn deciding_truth(operator: BinOpKind) -> Option<bool> {
    match operator {
        BinOpKind::ScAnd => Some(false),
        BinOpKind::ScOr => Some(true),
        _ => None,
    }
}

/// The two operands of an operation. One that is unknown does not hide a fault of the other.
pub(super) fn both(left: Outcome, right: Outcome) -> Outcome<(Operand, Operand)> {
    match (left, right) {
        (Err(Stop::Unknown), other) | (other, Err(Stop::Unknown)) => {
            let other = other?;
            if other.absence() == Some(Absence::Undefined) {
                other.require()?;
            }
            Err(Stop::Unknown)
        }
        (left, right) => Ok((left?, right?)),
    }
}

/// Adds numbers, or joins texts or lists. With a text and a number, either may be meant.
fn add(left: &Operand, right: &Operand) -> Outcome {
    if let (Operand::List(one), Operand::List(other)) = (left.require()?, right.require()?) {
        return Ok(Operand::List(items(one).chain(items(other)).collect()));
    }
    match (left.as_text(), right.as_text()) {
        (Some(one), Some(other)) if is_amount(one) && is_amount(other) => Err(
            "`+` would join two numbers as texts; convert each with `|float`, or write `[a, b]|join`"
                .into(),
        ),
        (Some(one), Some(other)) => Ok(Operand::text([one, other].concat())),
        (None, None) => compute(left, right, Number::plus),
        _ => Err(
            "`+` cannot combine a text with another type; convert the text with `|float`".into(),
        ),
    }
}

pub(super) fn compute(
    left: &Operand,
    right: &Operand,
    operation: fn(Number, Number) -> Option<Number>,
) -> Outcome {
    let result = operation(left.number()?, right.number()?);
    Ok(Operand::Number {
        value: result.ok_or("a division by zero, or a number out of range")?,
        decimals: left.decimals().max(right.decimals()),
    })
}
