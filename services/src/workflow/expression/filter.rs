//! The filters of expressions, as in `price|round(2)`.

use minijinja::filters;
use minijinja::machinery::ast::{self, CallArg, Expr};
use minijinja::value::Value as Jinja;

use super::convert::has_digit;
use super::evaluate::{Evaluator, Outcome, both, compute};
use super::number::{Number, Rounding};
use super::operand::{Operand, items};
use super::{ExpressionError, RESULT_BYTES_MAX};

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
pub(super) fn arguments<'a, 's>(
    filter: &'a ast::Filter<'s>,
) -> Result<[Option<&'a Expr<'s>>; 2], String> {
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
        *slot.ok_or_else(|| misused(filter.name))? = Some(expression);
    }
    match (filter.name, arguments) {
        ("times" | "map", [None, _]) => Err(misused(filter.name)),
        _ => Ok(arguments),
    }
}

impl Evaluator<'_> {
    pub(super) fn filter(&self, filter: &ast::Filter<'_>) -> Outcome {
        let name = filter.name;
        let value = self.evaluate(filter.expr.as_ref().ok_or_else(|| misused(name))?);
        let [first, second] = arguments(filter)?.map(|it| it.map(|it| self.evaluate(it)));
        if name == "default" {
            return or_default(value?, first, second.transpose()?);
        }
        let (value, first) = match first {
            Some(first) => both(value, first).map(|(value, first)| (value, Some(first)))?,
            None => (value?, None),
        };
        match (name, value.absence(), first) {
            ("int" | "float", Some(_), Some(default)) => Ok(default),
            // The comparison that follows decides whether it may be absent.
            _ if value.awaits_step() => Ok(value),
            (_, _, first) => self.apply_filter(name, value.require()?, first, second.transpose()?),
        }
    }

    fn apply_filter(
        &self,
        name: &str,
        value: &Operand,
        first: Option<Operand>,
        second: Option<Operand>,
    ) -> Outcome {
        let required = || first.as_ref().ok_or_else(|| misused(name));
        match name {
            "int" | "float" => match convert(value, second) {
                Ok(number) if name == "int" => rounded(number, 0, Rounding::TowardZero),
                Ok(number) => Ok(number.into()),
                // The default is for a value that is no amount at all.
                Err(reason) if value.print().is_ok_and(|it| has_digit(&it)) => Err(reason),
                Err(reason) => first.ok_or(reason),
            },
            "abs" => {
                let number = value.number()?;
                let is_negative = number.compare(Number::integer(0)).is_lt();
                Ok(if is_negative {
                    number.negated()
                } else {
                    number
                }
                .into())
            }
            "round" => round(value, first, second),
            "times" => compute(value, required()?, Number::times),
            "length" => self.builtin(name, value, |it| filters::length(&it).map(Jinja::from)),
            "first" => self.builtin(name, value, |it| filters::first(&it)),
            "last" => self.builtin(name, value, filters::last),
            "lower" => edited(name, value, str::to_lowercase),
            "upper" => edited(name, value, str::to_uppercase),
            "trim" => edited(name, value, |text| text.trim().to_owned()),
            "join" => self.join(list(name, value)?, first),
            "map" => fields(list(name, value)?, required()?),
            _ => self.sum(list(name, value)?),
        }
    }

    fn builtin(
        &self,
        name: &str,
        value: &Operand,
        filter: fn(Jinja) -> Result<Jinja, minijinja::Error>,
    ) -> Outcome {
        let (Operand::Text(all) | Operand::List(all) | Operand::Map(all)) = value else {
            return Err(unsuitable(name, value).into());
        };
        Ok(self.item(filter(all.clone()).map_err(|_| unsuitable(name, value))?))
    }

    fn join(&self, list: Vec<Jinja>, separator: Option<Operand>) -> Outcome {
        let separator = separator.map(|it| it.print()).transpose()?;
        let mut joined = String::new();
        for (index, item) in list.into_iter().enumerate() {
            if index > 0 {
                joined.extend(separator.as_deref());
            }
            joined.push_str(&self.item(item).print()?);
            if joined.len() > RESULT_BYTES_MAX {
                return Err(ExpressionError::TooLarge.to_string().into());
            }
        }
        Ok(Operand::text(joined))
    }

    fn sum(&self, list: Vec<Jinja>) -> Outcome {
        let mut sum = Operand::from(Number::integer(0));
        for item in list {
            sum = compute(&sum, &self.item(item), Number::plus)?;
        }
        Ok(sum)
    }
}

/// With `is_lax`, the default also replaces a value that is false.
fn or_default(value: Operand, default: Option<Outcome>, is_lax: Option<Operand>) -> Outcome {
    let is_lax = is_lax.map_or(Ok(false), |it| it.is_true())?;
    if value.absence().is_none() && (!is_lax || value.is_true()?) {
        return Ok(value);
    }
    default.unwrap_or_else(|| Ok(Operand::text(String::new())))
}

/// Converts to a number on request, which accepts more than [`Operand::number`] does.
fn convert(value: &Operand, base: Option<Operand>) -> Outcome<Number> {
    if let Operand::Bool(value) = value {
        return Ok(Number::integer((*value).into()));
    }
    let Some(text) = value.as_text().map(str::trim) else {
        return value.number();
    };
    let base = integer::<u32>(base, "int")?;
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
        None if Number::parse(text).is_none() => text.parse().ok().and_then(Number::from_f64),
        None => None,
    };
    number.map_or_else(|| value.number(), Ok)
}

fn integer<T: TryFrom<i128>>(argument: Option<Operand>, filter: &str) -> Outcome<Option<T>> {
    let Some(argument) = argument else {
        return Ok(None);
    };
    let integer = argument.number()?.to_integer();
    let fitting = integer.and_then(|it| T::try_from(it).ok());
    Ok(Some(fitting.ok_or_else(|| misused(filter))?))
}

fn round(value: &Operand, decimals: Option<Operand>, method: Option<Operand>) -> Outcome {
    let rounding = match method.as_ref().map(Operand::as_text) {
        None | Some(Some("common")) => Rounding::Common,
        Some(Some("ceil")) => Rounding::Ceil,
        Some(Some("floor")) => Rounding::Floor,
        _ => return Err(misused("round").into()),
    };
    let decimals = integer(decimals, "round")?.unwrap_or(0);
    rounded(value.number()?, decimals, rounding)
}

/// A field of each item. `path` may have several parts, as in `body.total`.
fn fields(list: Vec<Jinja>, path: &Operand) -> Outcome {
    let path = path.as_text().ok_or_else(|| misused("map"))?;
    let mut fields = Vec::new();
    for item in list {
        let field = |value: Jinja, name| value.get_attr(name).ok().filter(|it| !it.is_undefined());
        let found = path.split('.').try_fold(item, field);
        fields.push(found.ok_or_else(|| {
            format!("an item has no `{path:.64}`; correct the name, or give every item that field")
        })?);
    }
    Ok(Operand::List(fields.into()))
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
        _ => Err(unsuitable(filter, value).into()),
    }
}

fn list(filter: &str, value: &Operand) -> Outcome<Vec<Jinja>> {
    match value {
        Operand::List(list) => Ok(items(list).collect()),
        Operand::Absent { .. } => Ok(Vec::new()),
        _ => Err(unsuitable(filter, value).into()),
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
