//! Evaluates the syntax tree of a Jinja expression. MiniJinja only parses, because its operators order values by their type's name
//! and compute in binary floats.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use minijinja::machinery::ast::{self, BinOpKind, CompareOpKind, Expr, UnaryOpKind};
use minijinja::value::Value as Jinja;
use minijinja::{Environment, context};

use super::convert::is_amount;
use super::number::Number;
use super::operand::{Operand, items};
use crate::workflow::warnings::Doubt;

/// A result, or the reason why the expression fails.
pub(super) type Outcome<T = Operand> = Result<T, String>;

/// What evaluation has found that a run may have to warn about.
#[derive(Debug, Default)]
pub(crate) struct Findings {
    /// The names of the absent values that were used.
    pub(crate) absent: BTreeSet<String>,
    /// Those of `absent` that made a comparison such as `<` true.
    pub(crate) decisive: BTreeSet<String>,
    /// Each doubt, with the beginning of its expression.
    pub(crate) doubts: BTreeSet<(Doubt, String)>,
    /// The steps whose `output` was read.
    pub(crate) steps_read: BTreeSet<String>,
}

/// Evaluates one expression.
pub(super) struct Evaluator<'a> {
    pub(super) scope: &'a Jinja,
    /// The beginning of the expression, by which warnings name it.
    pub(super) source: String,
    pub(super) findings: &'a mut Findings,
}

impl Evaluator<'_> {
    pub(super) fn evaluate(&mut self, expression: &Expr<'_>) -> Outcome {
        match expression {
            Expr::Const(constant) => Ok(Operand::new(constant.value.clone(), "")),
            Expr::Var(_) | Expr::GetAttr(_) | Expr::GetItem(_) => self.variable(expression),
            Expr::Slice(slice) => self.slice(slice),
            Expr::UnaryOp(operation) => self.unary(operation),
            Expr::BinOp(operation) => self.binary(operation),
            Expr::Compare(chain) => self.chain(chain),
            Expr::IfExpr(choice) => self.choose(choice),
            Expr::Filter(filter) => self.filter(filter),
            Expr::Test(test) => self.test(test),
            Expr::List(list) => self.list(&list.items),
            Expr::Tuple(tuple) => self.list(&tuple.items),
            Expr::Map(map) => self.map(map),
            Expr::Call(_) => Err("there are no functions or methods".to_owned()),
        }
    }

    pub(super) fn doubt(&mut self, doubt: Doubt) {
        self.findings.doubts.insert((doubt, self.source.clone()));
    }

    /// Records the use of an undefined value or of null.
    pub(super) fn note_absent(&mut self, operand: &Operand) {
        if let Operand::Absent { path, .. } = operand
            && !path.is_empty()
        {
            self.findings.absent.insert(path.clone());
        }
    }

    /// Records the use of an undefined value, where null is an ordinary one.
    pub(super) fn note_undefined(&mut self, operand: &Operand) {
        if matches!(operand, Operand::Absent { is_null: false, .. }) {
            self.note_absent(operand);
        }
    }

    /// Classifies a value that has no name of its own, such as an item of a list.
    pub(super) fn item(&self, value: Jinja) -> Operand {
        Operand::new(value, &self.source)
    }

    fn variable(&mut self, expression: &Expr<'_>) -> Outcome {
        let (value, path) = self.look_up(expression)?;
        Ok(Operand::new(value, &path))
    }

    /// Returns a variable, field or item, with its path. Any part of an absent value is undefined.
    fn look_up(&mut self, expression: &Expr<'_>) -> Outcome<(Jinja, String)> {
        let ((parent, path), key, suffix) = match expression {
            Expr::Var(variable) => {
                let value = self.scope.get_attr(variable.id).unwrap_or_default();
                return Ok((value, variable.id.to_owned()));
            }
            Expr::GetAttr(field) => {
                let suffix = format!(".{}", field.name);
                (self.look_up(&field.expr)?, field.name.into(), suffix)
            }
            Expr::GetItem(item) => {
                let (parent, path) = self.look_up(&item.expr)?;
                let (key, suffix) = self.key(&parent, &item.subscript_expr)?;
                ((parent, path), key, suffix)
            }
            other => {
                let operand = self.evaluate(other)?;
                return Ok((operand.into_value(), self.source.clone()));
            }
        };
        if key.as_str() == Some("output") {
            let step = super::step_in(&path).map(str::to_owned);
            self.findings.steps_read.extend(step);
        }
        Ok((parent.get_item(&key).unwrap_or_default(), path + &suffix))
    }

    /// Returns a subscript as the key that `parent` has, and as part of a path. A map's keys are texts, and a list's are numbers.
    fn key(&mut self, parent: &Jinja, subscript: &Expr<'_>) -> Outcome<(Jinja, String)> {
        let subscript = self.evaluate(subscript)?;
        let text = self.print(&subscript);
        let suffix = match subscript {
            Operand::Text(_) => format!("['{text:.64}']"),
            _ => format!("[{text:.64}]"),
        };
        let is_map = matches!(Operand::new(parent.clone(), ""), Operand::Map(_));
        let key = match Number::parse(&text) {
            Some(index) if !is_map => Operand::from(index).into_value(),
            _ => text.into(),
        };
        Ok((key, suffix))
    }

    fn slice(&mut self, slice: &ast::Slice<'_>) -> Outcome {
        let value = self.evaluate(&slice.expr)?;
        self.note_absent(&value);
        let mut bound = |bound: &Option<Expr<'_>>| -> Outcome<Jinja> {
            let Some(bound) = bound else {
                return Ok(Jinja::from(()));
            };
            match self.evaluate(bound)? {
                Operand::Absent {
                    is_null: true,
                    path,
                } if path.is_empty() => Ok(Jinja::from(())),
                other => Ok(Operand::from(self.number(&other)?).into_value()),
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

    fn unary(&mut self, operation: &ast::UnaryOp<'_>) -> Outcome {
        let operand = self.evaluate(&operation.expr)?;
        match operation.op {
            UnaryOpKind::Not => Ok(Operand::Bool(!self.is_true(&operand))),
            UnaryOpKind::Neg => Ok(self.number(&operand)?.negated().into()),
        }
    }

    fn binary(&mut self, operation: &ast::BinOp<'_>) -> Outcome {
        let left = self.evaluate(&operation.left)?;
        let is_decided = match operation.op {
            BinOpKind::ScAnd => !self.is_true(&left),
            BinOpKind::ScOr => self.is_true(&left),
            _ => false,
        };
        if is_decided {
            return Ok(left);
        }
        let right = self.evaluate(&operation.right)?;
        self.apply(operation.op, &left, right)
    }

    fn apply(&mut self, operator: BinOpKind, left: &Operand, right: Operand) -> Outcome {
        let comparison = match operator {
            BinOpKind::ScAnd | BinOpKind::ScOr => return Ok(right),
            BinOpKind::Add => return self.add(left, &right),
            BinOpKind::Sub => return self.compute(left, &right, Number::minus),
            BinOpKind::Div => return self.compute(left, &right, Number::divided_by),
            BinOpKind::FloorDiv => return self.compute(left, &right, Number::floor_quotient),
            BinOpKind::Rem => return self.compute(left, &right, Number::remainder),
            BinOpKind::Mul | BinOpKind::Pow | BinOpKind::Concat => {
                return Err(super::ExpressionError::Grows.to_string());
            }
            BinOpKind::Eq => CompareOpKind::Eq,
            BinOpKind::Ne => CompareOpKind::Ne,
            BinOpKind::Lt => CompareOpKind::Lt,
            BinOpKind::Lte => CompareOpKind::Lte,
            BinOpKind::Gt => CompareOpKind::Gt,
            BinOpKind::Gte => CompareOpKind::Gte,
            BinOpKind::In => CompareOpKind::In,
        };
        self.compare(comparison, left, &right).map(Operand::Bool)
    }

    /// Adds numbers, or joins texts or lists. With a text and a number, either may be meant.
    fn add(&mut self, left: &Operand, right: &Operand) -> Outcome {
        if let (Operand::List(one), Operand::List(other)) = (left, right) {
            return Ok(Operand::List(items(one).chain(items(other)).collect()));
        }
        let is_absent = |it: &Operand| matches!(it, Operand::Absent { .. });
        match (left.as_text(), right.as_text()) {
            (Some(one), Some(other)) => {
                if is_amount(one) && is_amount(other) {
                    self.doubt(Doubt::NumbersJoined);
                }
                Ok(Operand::text([one, other].concat()))
            }
            (Some(_), None) | (None, Some(_)) if !is_absent(left) && !is_absent(right) => Err(
                "`+` cannot combine a text with another type; convert the text with `|float`"
                    .to_owned(),
            ),
            (Some(_), None) => self.compute(right, left, Number::plus),
            _ => self.compute(left, right, Number::plus),
        }
    }

    pub(super) fn compute(
        &mut self,
        left: &Operand,
        right: &Operand,
        operation: fn(Number, Number) -> Option<Number>,
    ) -> Outcome {
        let result = operation(self.number(left)?, self.number(right)?);
        Ok(Operand::Number {
            value: result.ok_or("a division by zero, or a number out of range")?,
            decimals: left.decimals().max(right.decimals()),
        })
    }

    fn compare(
        &mut self,
        operator: CompareOpKind,
        left: &Operand,
        right: &Operand,
    ) -> Outcome<bool> {
        let accepts = match operator {
            CompareOpKind::Eq => return Ok(self.equals(left, right)),
            CompareOpKind::Ne => return Ok(!self.equals(left, right)),
            CompareOpKind::In => return self.contains(right, left),
            CompareOpKind::NotIn => return Ok(!self.contains(right, left)?),
            CompareOpKind::Lt => Ordering::is_lt,
            CompareOpKind::Lte => Ordering::is_le,
            CompareOpKind::Gt => Ordering::is_gt,
            CompareOpKind::Gte => Ordering::is_ge,
        };
        let holds = accepts(self.order(left, right)?);
        for operand in [left, right] {
            if holds && let Operand::Absent { path, .. } = operand {
                self.findings.decisive.insert(path.clone());
            }
        }
        Ok(holds)
    }

    /// Evaluates comparisons such as `1 < a < 5`.
    fn chain(&mut self, chain: &ast::Compare<'_>) -> Outcome {
        let mut left = self.evaluate(&chain.expr)?;
        for link in &chain.ops {
            let right = self.evaluate(&link.expr)?;
            if !self.compare(link.op, &left, &right)? {
                return Ok(Operand::Bool(false));
            }
            left = right;
        }
        Ok(Operand::Bool(true))
    }

    fn choose(&mut self, choice: &ast::IfExpr<'_>) -> Outcome {
        let test = self.evaluate(&choice.test_expr)?;
        if self.is_true(&test) {
            return self.evaluate(&choice.true_expr);
        }
        match &choice.false_expr {
            Some(otherwise) => self.evaluate(otherwise),
            None => Ok(Operand::new(Jinja::UNDEFINED, "")),
        }
    }

    fn test(&mut self, test: &ast::Test<'_>) -> Outcome {
        let operand = self.evaluate(&test.expr)?;
        Ok(Operand::Bool(match test.name {
            "defined" => !matches!(operand, Operand::Absent { is_null: false, .. }),
            "none" => matches!(operand, Operand::Absent { is_null: true, .. }),
            other => return Err(format!("there is no test `{other}`")),
        }))
    }

    fn list(&mut self, items: &[Expr<'_>]) -> Outcome {
        let values = items.iter().map(|item| self.member(item));
        Ok(Operand::List(values.collect::<Outcome<Vec<_>>>()?.into()))
    }

    fn map(&mut self, map: &ast::Map<'_>) -> Outcome {
        let mut fields = BTreeMap::new();
        for (key, value) in map.keys.iter().zip(&map.values) {
            let key = self.evaluate(key)?;
            fields.insert(self.print(&key), self.member(value)?);
        }
        Ok(Operand::Map(Jinja::from_pairs(fields)))
    }

    /// Evaluates an item of a list or a map, in which it loses its name.
    fn member(&mut self, expression: &Expr<'_>) -> Outcome<Jinja> {
        let operand = self.evaluate(expression)?;
        self.note_absent(&operand);
        // A list holds floats.
        if matches!(operand, Operand::Number { value, .. } if value.is_recurring()) {
            self.doubt(Doubt::NotRounded);
        }
        Ok(operand.into_value())
    }
}
