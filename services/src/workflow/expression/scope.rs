//! The values that an expression can name, and how a name such as `steps.find.output.body` is looked up.

use std::collections::BTreeMap;
use std::sync::Arc;

use minijinja::context;
use minijinja::machinery::ast::Expr;
use minijinja::value::{Object, Value as Jinja, ValueKind};

use super::evaluate::{Evaluator, Outcome, Stop};
use super::number::Number;
use super::operand::{Absence, Operand};

/// What the expressions of one step can refer to.
pub(crate) struct Scope<'a> {
    /// The variables, `steps` and `workflow`.
    pub(crate) values: &'a Jinja,
    /// The value of `loop.index`.
    pub(crate) index: Jinja,
    /// Whether a name is that of a step with no output to read.
    pub(crate) has_not_run: &'a dyn Fn(&str) -> bool,
    /// Whether the expressions are a loop's own conditions.
    pub(crate) is_for_loop: bool,
}

/// A value that a forecast does not know, although it may know some of its fields.
#[derive(Debug)]
pub(crate) struct Unknown {
    pub(crate) fields: BTreeMap<String, Jinja>,
    pub(crate) may_have_others: bool,
}

impl Unknown {
    /// A value of which nothing is known.
    pub(crate) fn any() -> Jinja {
        Jinja::from_object(Self {
            fields: BTreeMap::new(),
            may_have_others: true,
        })
    }

    /// A value that has these fields, if it is there at all.
    pub(crate) fn with<'a>(fields: impl IntoIterator<Item = (&'a str, Jinja)>) -> Jinja {
        let fields = fields.into_iter();
        Jinja::from_object(Self {
            fields: fields.map(|(name, it)| (name.to_owned(), it)).collect(),
            may_have_others: false,
        })
    }
}

impl Object for Unknown {
    fn get_value(self: &Arc<Self>, key: &Jinja) -> Option<Jinja> {
        let field = key.as_str().and_then(|name| self.fields.get(name));
        field
            .cloned()
            .or_else(|| self.may_have_others.then(Self::any))
    }
}

/// A variable, a field or an item.
struct Found {
    value: Jinja,
    path: String,
    /// The cause, if the value is undefined.
    why: Absence,
    /// The step, if the path is `steps.NAME`.
    step: Option<String>,
}

impl Found {
    const fn new(value: Jinja, path: String) -> Self {
        Self {
            value,
            path,
            why: Absence::Undefined,
            step: None,
        }
    }
}

impl Evaluator<'_> {
    pub(super) fn variable(&self, expression: &Expr<'_>) -> Outcome {
        let Found {
            value, path, why, ..
        } = self.look_up(expression)?;
        if value.downcast_object_ref::<Unknown>().is_some() {
            return Err(Stop::Unknown);
        }
        Ok(if value.is_undefined() {
            Operand::Absent { path, why }
        } else {
            Operand::new(value, &path)
        })
    }

    fn look_up(&self, expression: &Expr<'_>) -> Outcome<Found> {
        match expression {
            Expr::Var(variable) => {
                let value = match variable.id {
                    "loop" => context! { index => self.scope.index.clone() },
                    name => self.scope.values.get_attr(name).unwrap_or_default(),
                };
                Ok(Found::new(value, variable.id.to_owned()))
            }
            Expr::GetAttr(field) => {
                let parent = self.look_up(&field.expr)?;
                Ok(self.part(parent, &field.name.into(), &format!(".{}", field.name)))
            }
            Expr::GetItem(item) => {
                let parent = self.look_up(&item.expr)?;
                let (key, suffix) = key(&parent.value, &self.evaluate(&item.subscript_expr)?)?;
                Ok(self.part(parent, &key, &suffix))
            }
            other => {
                let value = self.evaluate(other)?.into_value();
                Ok(Found::new(value, self.source.clone()))
            }
        }
    }

    fn part(&self, parent: Found, key: &Jinja, suffix: &str) -> Found {
        let value = parent.value.get_item(key).unwrap_or_default();
        let mut part = Found::new(value, format!("{}{suffix}", parent.path));
        part.step = key
            .as_str()
            .filter(|_| parent.path == "steps")
            .map(str::to_owned);
        let has_not_run =
            |step: &Option<String>| step.as_deref().is_some_and(self.scope.has_not_run);
        if key.as_str() == Some("output") && has_not_run(&parent.step) {
            part.value = Jinja::UNDEFINED;
            part.why = Absence::NotRun;
        } else if part.value.is_undefined() && has_not_run(&part.step) {
            part.why = Absence::NotRun;
        } else if parent.value.is_undefined() {
            part.why = match parent.why {
                Absence::NotRun | Absence::PartOfNotRun => Absence::PartOfNotRun,
                _ => Absence::Undefined,
            };
        } else if parent.value.kind() == ValueKind::Seq && key.is_integer() {
            part.why = Absence::PastEnd;
        }
        part
    }
}

/// Returns a subscript as the key that `parent` has, and as part of a path. A map's keys are texts, and a list's are numbers.
fn key(parent: &Jinja, subscript: &Operand) -> Outcome<(Jinja, String)> {
    let text = subscript.print()?;
    let suffix = match subscript {
        Operand::Text(_) => format!("['{text:.64}']"),
        _ => format!("[{text:.64}]"),
    };
    let key = match Number::parse(&text) {
        Some(index) if parent.kind() != ValueKind::Map => Operand::from(index).into_value(),
        _ => text.into(),
    };
    Ok((key, suffix))
}
