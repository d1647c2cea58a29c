//! The values that an expression computes with.

use minijinja::value::{Value as Jinja, ValueKind};

use super::number::Number;

/// The result of an expression, or of a part of one.
#[derive(Clone, Debug)]
pub(super) enum Operand {
    /// An undefined value or null. `path` is its name, such as `order.total`, and is empty for one that the expression itself gives.
    Absent {
        path: String,
        is_null: bool,
    },
    Bool(bool),
    /// A number, with the decimals that `round` has fixed for printing it.
    Number {
        value: Number,
        decimals: usize,
    },
    Text(Jinja),
    List(Jinja),
    Map(Jinja),
}

impl Operand {
    /// Classifies a value. `path` names it, in case it is absent.
    pub(super) fn new(value: Jinja, path: &str) -> Self {
        let absent = |is_null| Self::Absent {
            path: path.to_owned(),
            is_null,
        };
        match value.kind() {
            ValueKind::None => absent(true),
            ValueKind::Bool => Self::Bool(value.is_true()),
            ValueKind::Number => number_of(value).map_or_else(|| absent(true), Self::from),
            ValueKind::String => Self::Text(value),
            ValueKind::Seq | ValueKind::Iterable => Self::List(value),
            ValueKind::Map => Self::Map(value),
            _ => absent(false),
        }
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
            Self::Absent { is_null: true, .. } => "null",
            Self::Absent { .. } => "an undefined value",
            Self::Bool(_) => "true or false",
            Self::Number { .. } => "a number",
            Self::Text(_) => "a text",
            Self::List(_) => "a list",
            Self::Map(_) => "an object",
        }
    }

    pub(super) fn into_value(self) -> Jinja {
        match self {
            Self::Absent { is_null: true, .. } => Jinja::from(()),
            Self::Absent { .. } => Jinja::UNDEFINED,
            Self::Bool(value) => value.into(),
            Self::Number { value, .. } => {
                let integer = value.to_integer();
                if let Some(signed) = integer.and_then(|it| i64::try_from(it).ok()) {
                    signed.into()
                } else if let Some(unsigned) = integer.and_then(|it| u64::try_from(it).ok()) {
                    unsigned.into()
                } else {
                    value.to_f64().into()
                }
            }
            Self::Text(value) | Self::List(value) | Self::Map(value) => value,
        }
    }
}

impl From<Number> for Operand {
    fn from(value: Number) -> Self {
        Self::Number { value, decimals: 0 }
    }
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
