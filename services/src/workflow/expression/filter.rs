//! The filters of expressions, as in `price|round(2)`.

use minijinja::filters;
use minijinja::machinery::ast::{self, CallArg};
use minijinja::value::Value as Jinja;

use super::convert::{has_digit, has_two_readings};
use super::evaluate::{Evaluator, Outcome};
use super::number::{Number, Rounding};
use super::operand::{Operand, items};
use super::{ExpressionError, RESULT_BYTES_MAX};
use crate::workflow::warnings::Doubt;

/// Each filter, with the names of its parameters.
const FILTERS: [(&str, &[&str]); 15] = [
    ("abs", &[]),
    ("default", &["default_value", "boolean"]),
    ("first", &[]),
    ("float", &["default"]),
    ("int", &["default", "base"]),
    ("join", &["d"]),
    ("last", &[]),
    ("length", &[]),
    ("lower", &[]),
    ("map", &["attribute"]),
    ("round", &["precision", "method"]),
    ("sum", &[]),
    ("times", &["factor"]),
    ("trim", &[]),
    ("upper", &[]),
];

/// A filter's arguments, in the order of its parameters.
type Arguments = [Option<Operand>; 2];

impl Evaluator<'_> {
    pub(super) fn filter(&mut self, filter: &ast::Filter<'_>) -> Outcome {
        let value = self.evaluate(filter.expr.as_ref().ok_or_else(|| misused(filter.name))?)?;
        let arguments = self.arguments(filter)?;
        self.apply_filter(filter.name, value, arguments)
    }

    fn arguments(&mut self, filter: &ast::Filter<'_>) -> Outcome<Arguments> {
        let known = FILTERS.iter().find(|(name, _)| *name == filter.name);
        let (_, names) = known.ok_or_else(|| format!("there is no filter `{}`", filter.name))?;
        let mut arguments = [None, None];
        for (position, argument) in filter.args.iter().enumerate() {
            let (index, expression) = match argument {
                // Jinja's `map('upper')` applies a filter, which is not supported.
                CallArg::Pos(expression) if position < names.len() && filter.name != "map" => {
                    (Some(position), expression)
                }
                CallArg::Kwarg(name, expression) => {
                    (names.iter().position(|it| it == name), expression)
                }
                _ => return Err(misused(filter.name)),
            };
            let slot = index.and_then(|index| arguments.get_mut(index));
            *slot.ok_or_else(|| misused(filter.name))? = Some(self.evaluate(expression)?);
        }
        Ok(arguments)
    }

    fn apply_filter(&mut self, name: &str, value: Operand, [first, second]: Arguments) -> Outcome {
        let is_absent = matches!(value, Operand::Absent { .. });
        let has_default = name == "default" || matches!(name, "int" | "float") && first.is_some();
        if !has_default {
            self.note_absent(&value);
        }
        let required = || first.clone().ok_or_else(|| misused(name));
        match name {
            "default" => {
                let is_lax = second.is_some_and(|it| self.is_true(&it));
                if is_absent || is_lax && !self.is_true(&value) {
                    return Ok(first.unwrap_or_else(|| Operand::text(String::new())));
                }
                Ok(value)
            }
            "int" | "float" if is_absent => Ok(first.unwrap_or(Number::integer(0).into())),
            "int" | "float" => match self.convert(&value, second) {
                Ok(number) if name == "int" => rounded(number, 0, Rounding::TowardZero),
                Ok(number) => Ok(number.into()),
                Err(reason) => {
                    if first.is_some() && value.as_text().is_some_and(has_digit) {
                        self.doubt(Doubt::DefaultForAmount);
                    }
                    first.ok_or(reason)
                }
            },
            "abs" => {
                let number = self.number(&value)?;
                let is_negative = number.compare(Number::integer(0)).is_lt();
                Ok(if is_negative {
                    number.negated()
                } else {
                    number
                }
                .into())
            }
            "round" => self.round(&value, first, second),
            "times" => self.compute(&value, &required()?, Number::times),
            "length" if is_absent => Ok(Number::integer(0).into()),
            "first" | "last" if is_absent => Ok(value),
            "length" => self.builtin(name, value, |it| filters::length(&it).map(Jinja::from)),
            "first" => self.builtin(name, value, |it| filters::first(&it)),
            "last" => self.builtin(name, value, filters::last),
            "lower" => edited(name, &value, str::to_lowercase),
            "upper" => edited(name, &value, str::to_uppercase),
            "trim" => edited(name, &value, |text| text.trim().to_owned()),
            "join" => self.join(list(name, value)?, first),
            "map" => self.fields(list(name, value)?, &required()?),
            _ => self.sum(list(name, value)?),
        }
    }

    fn builtin(
        &self,
        name: &str,
        value: Operand,
        filter: fn(Jinja) -> Result<Jinja, minijinja::Error>,
    ) -> Outcome {
        let refusal = unsuitable(name, &value);
        Ok(self.item(filter(value.into_value()).map_err(|_| refusal)?))
    }

    /// Converts to a number on request, which accepts more than [`Self::number`] does.
    fn convert(&mut self, value: &Operand, base: Option<Operand>) -> Outcome<Number> {
        if let Operand::Bool(value) = value {
            return Ok(Number::integer((*value).into()));
        }
        let Some(text) = value.as_text().map(str::trim) else {
            return self.number(value);
        };
        if has_two_readings(text) {
            self.doubt(Doubt::TwoReadings);
        }
        let base = self.integer::<u32>(base, "int")?;
        let number = match base.filter(|it| *it != 10 && (2..=36).contains(it)) {
            Some(base) => {
                let prefix = match base {
                    2 => "0b",
                    8 => "0o",
                    16 => "0x",
                    _ => "",
                };
                let digits = text.trim_prefix(prefix);
                i128::from_str_radix(digits, base).ok().map(Number::integer)
            }
            None => Number::parse(text).or_else(|| Number::from_f64(text.parse().ok()?)),
        };
        number.map_or_else(|| self.number(value), Ok)
    }

    fn integer<T: TryFrom<i128>>(
        &mut self,
        argument: Option<Operand>,
        filter: &str,
    ) -> Outcome<Option<T>> {
        let Some(argument) = argument else {
            return Ok(None);
        };
        let integer = self.number(&argument)?.to_integer();
        let fitting = integer.and_then(|it| T::try_from(it).ok());
        fitting.map(Some).ok_or_else(|| misused(filter))
    }

    fn round(
        &mut self,
        value: &Operand,
        decimals: Option<Operand>,
        method: Option<Operand>,
    ) -> Outcome {
        let rounding = match method.as_ref().map(Operand::as_text) {
            None | Some(Some("common")) => Rounding::Common,
            Some(Some("ceil")) => Rounding::Ceil,
            Some(Some("floor")) => Rounding::Floor,
            _ => return Err(misused("round")),
        };
        let decimals = self.integer(decimals, "round")?.unwrap_or(0);
        rounded(self.number(value)?, decimals, rounding)
    }

    fn join(&mut self, list: Vec<Jinja>, separator: Option<Operand>) -> Outcome {
        let separator = separator.map(|it| self.print(&it)).unwrap_or_default();
        let mut joined = String::new();
        for (index, item) in list.into_iter().enumerate() {
            if index > 0 {
                joined.push_str(&separator);
            }
            joined.push_str(&self.print(&self.item(item)));
            if joined.len() > RESULT_BYTES_MAX {
                return Err(ExpressionError::TooLarge.to_string());
            }
        }
        Ok(Operand::text(joined))
    }

    /// A field of each item. `path` may have several parts, as in `body.total`.
    fn fields(&mut self, list: Vec<Jinja>, path: &Operand) -> Outcome {
        let path = path.as_text().ok_or_else(|| misused("map"))?;
        let mut fields = Vec::new();
        for mut value in list {
            for name in path.split('.') {
                value = value.get_attr(name).unwrap_or_default();
                if value.is_undefined() {
                    self.note_absent(&self.item(Jinja::UNDEFINED));
                    break;
                }
            }
            fields.push(value);
        }
        Ok(Operand::List(fields.into()))
    }

    fn sum(&mut self, list: Vec<Jinja>) -> Outcome {
        let mut sum = Operand::from(Number::integer(0));
        for item in list {
            sum = self.compute(&sum, &self.item(item), Number::plus)?;
        }
        Ok(sum)
    }
}

fn rounded(number: Number, decimals: i8, rounding: Rounding) -> Outcome {
    Ok(Operand::Number {
        value: number
            .round(decimals, rounding)
            .ok_or_else(|| misused("round"))?,
        decimals: usize::try_from(decimals).unwrap_or(0),
    })
}

/// Edits a text. Nothing else is accepted, since printing a list doubles its backslashes each time.
fn edited(filter: &str, value: &Operand, edit: fn(&str) -> String) -> Outcome {
    match value {
        Operand::Text(_) | Operand::Absent { .. } => {
            Ok(Operand::text(edit(value.as_text().unwrap_or_default())))
        }
        _ => Err(unsuitable(filter, value)),
    }
}

fn list(filter: &str, value: Operand) -> Outcome<Vec<Jinja>> {
    match value {
        Operand::List(list) => Ok(items(&list).collect()),
        Operand::Absent { .. } => Ok(Vec::new()),
        _ => Err(unsuitable(filter, &value)),
    }
}

fn unsuitable(filter: &str, value: &Operand) -> String {
    format!(
        "the filter `{filter}` does not take this type: {}",
        value.type_name()
    )
}

fn misused(filter: &str) -> String {
    format!("the filter `{filter}` has wrong arguments")
}
