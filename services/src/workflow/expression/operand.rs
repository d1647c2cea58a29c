//! The values that an expression computes with.

use minijinja::value::{Value as Jinja, ValueKind};

use super::evaluate::Outcome;
use super::number::Number;
use crate::workflow::long_numbers;

/// Why there is no value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Absence {
    Null,
    Undefined,
    /// A list has no item of that number.
    PastEnd,
    /// A step has not run, and the value is that step or its output.
    NotRun,
    /// The value is a part of such an output.
    PartOfNotRun,
}

/// The result of an expression, or of a part of one.
#[derive(Clone, Debug)]
pub(super) enum Operand {
    /// `path` is the value's name, such as `order.total`. It is empty if the author wrote `none`, or an `if` without `else`.
    Absent {
        path: String,
        why: Absence,
    },
    Bool(bool),
    /// A number, with the decimals that `round` has fixed for printing it.
    Number {
        value: Number,
        decimals: usize,
    },
    /// The digits of a number that a float would round.
    Long(String),
    Text(Jinja),
    List(Jinja),
    Map(Jinja),
}

impl Operand {
    /// Classifies a value. `path` names it, in case it is absent.
    pub(super) fn new(value: Jinja, path: &str) -> Self {
        let absent = |why| Self::Absent {
            path: path.to_owned(),
            why,
        };
        match value.kind() {
            ValueKind::None => absent(Absence::Null),
            ValueKind::Bool => Self::Bool(value.is_true()),
            ValueKind::Number => number_of(value).map_or_else(|| absent(Absence::Null), Self::from),
            ValueKind::String => Self::Text(value),
            ValueKind::Seq | ValueKind::Iterable => Self::List(value),
            ValueKind::Map => long_digits(&value).map_or(Self::Map(value), Self::Long),
            _ => absent(Absence::Undefined),
        }
    }

    /// Fails for a value that is absent, unless the author wrote it so.
    pub(super) fn require(&self) -> Outcome<&Self> {
        match self {
            Self::Absent { path, why } if !path.is_empty() => Err(match why {
                Absence::NotRun | Absence::PartOfNotRun => format!(
                    "`{path}` has no value, because its step has not run; ask `is defined` first, or add `|default(…)`"
                ),
                _ => format!(
                    "`{path}` has no value; correct the name, send a value, or add `|default(…)`"
                ),
            }
            .into()),
            _ => Ok(self),
        }
    }

    pub(super) const fn absence(&self) -> Option<Absence> {
        match self {
            Self::Absent { why, .. } => Some(*why),
            _ => None,
        }
    }

    pub(super) const fn awaits_step(&self) -> bool {
        matches!(
            self.absence(),
            Some(Absence::NotRun | Absence::PartOfNotRun)
        )
    }

    pub(super) fn text(text: String) -> Self {
        Self::Text(text.into())
    }

    pub(super) fn as_text(&self) -> Option<&str> {
        match self {
            Self::Text(text) => text.as_str(),
            _ => None,
        }
    }

    /// The decimals that a result computed from this operand is printed with, at least.
    pub(super) const fn decimals(&self) -> usize {
        match self {
            Self::Number { decimals, .. } => *decimals,
            _ => 0,
        }
    }

    /// The operand's type, as error messages name it.
    pub(super) const fn type_name(&self) -> &'static str {
        match self {
            Self::Absent {
                why: Absence::Null, ..
            } => "null",
            Self::Absent { .. } => "an undefined value",
            Self::Bool(_) => "true or false",
            Self::Number { .. } | Self::Long(_) => "a number",
            Self::Text(_) => "a text",
            Self::List(_) => "a list",
            Self::Map(_) => "an object",
        }
    }

    pub(super) fn into_value(self) -> Jinja {
        match self {
            Self::Absent {
                why: Absence::Null, ..
            } => Jinja::from(()),
            Self::Absent { .. } => Jinja::UNDEFINED,
            Self::Bool(value) => value.into(),
            Self::Number { value, .. } => {
                let integer = value.to_integer();
                if let Some(signed) = integer.and_then(|it| i64::try_from(it).ok()) {
                    signed.into()
                } else if let Some(unsigned) = integer.and_then(|it| u64::try_from(it).ok()) {
                    unsigned.into()
                } else if long_numbers::is_long(&value.to_string()) {
                    Self::Long(value.to_string()).into_value()
                } else {
                    value.to_f64().into()
                }
            }
            Self::Long(digits) => Jinja::from_pairs([(long_numbers::FIELD, digits)]),
            Self::Text(value) | Self::List(value) | Self::Map(value) => value,
        }
    }
}

impl From<Number> for Operand {
    fn from(value: Number) -> Self {
        Self::Number { value, decimals: 0 }
    }
}

fn long_digits(object: &Jinja) -> Option<String> {
    let field = object.get_attr(long_numbers::FIELD).ok()?;
    let digits = field.as_str().filter(|it| long_numbers::is_long(it))?;
    Some(digits.to_owned())
}

fn number_of(value: Jinja) -> Option<Number> {
    if value.is_integer() {
        Number::parse(&value.to_string())
    } else {
        Number::from_f64(f64::try_from(value).ok()?)
    }
}

/// The items of a list, or the keys of a map.
pub(super) fn items(collection: &Jinja) -> impl Iterator<Item = Jinja> + use<> {
    collection.try_iter().into_iter().flatten()
}
