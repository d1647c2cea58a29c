//! The rules by which operands become numbers, truth values and text, and by which they are compared.
//!
//! A text that is a plain decimal number counts as that number. Whatever a reader could take in two ways is an error.

use std::cmp::Ordering;

use minijinja::value::Value as Jinja;

use super::evaluate::{Outcome, Stop};
use super::number::Number;
use super::operand::{Absence, Operand, items};
use crate::workflow::long_numbers;

/// Texts that a form sends for "false", in lower case. Jinja would count them as true.
const FALSE_WORDS: [&str; 6] = ["false", "falso", "no", "off", "null", "none"];
/// What may stand before or after the digits of an amount.
const UNITS: [&str; 6] = ["€", "$", "£", "%", "EUR", "USD"];
/// The shapes of texts whose characters sort as their meaning does, with `0` for a digit. A text may end after any field.
const SORTABLE_SHAPES: [&str; 3] = [
    "0000-00-00T00:00:00.000000000",
    "0000-00-00 00:00:00.000000000",
    "00:00:00",
];

impl Operand {
    pub(super) fn number(&self) -> Outcome<Number> {
        let text = match self.require()? {
            Self::Number { value, .. } => return Ok(*value),
            Self::Long(digits) => digits,
            Self::Text(text) => text.as_str().unwrap_or_default(),
            other => {
                let kind = other.type_name();
                return Err(format!("a number is needed, not this type: {kind}").into());
            }
        };
        let reason = match Number::parse(text) {
            _ if has_two_readings(text) => {
                format!("the point in `{text}` may separate thousands or decimals; send a number")
            }
            Some(Number::Float(_)) => format!(
                "`{text:.40}` has too many digits to compute with; compare it with `==`, or print it"
            ),
            Some(number) => return Ok(number),
            None => {
                format!("the text `{text:.40}` is not a plain number; send one such as 2500.50")
            }
        };
        Err(reason.into())
    }

    /// A condition may ask whether a step has run, and whether a list has an item.
    pub(super) fn is_true(&self) -> Outcome<bool> {
        Ok(match self {
            Self::Absent {
                why: Absence::Undefined | Absence::PartOfNotRun,
                ..
            } => self.require().map(|_| false)?,
            Self::Absent { .. } => false,
            Self::Bool(value) => *value,
            Self::Number { value, .. } => value.compare(Number::integer(0)).is_ne(),
            Self::Long(_) => true,
            Self::Text(text) => {
                let word = text.as_str().unwrap_or_default().trim();
                let is_zero = is_amount(word) && !word.contains(|it| matches!(it, '1'..='9'));
                if is_zero || FALSE_WORDS.iter().any(|it| it.eq_ignore_ascii_case(word)) {
                    return Err(format!(
                        "the text `{word:.40}` would count as true; send true or false, or compare the text with `==`"
                    )
                    .into());
                }
                text.is_true()
            }
            Self::List(value) | Self::Map(value) => value.is_true(),
        })
    }

    /// Fails for a value that a text or a list could not hold as it is.
    pub(super) fn require_finite(&self) -> Outcome<&Self> {
        match self.require()? {
            Self::Number { value, .. } if value.is_recurring() => {
                Err("the number has endless decimals; round it with `|round(2)`".into())
            }
            other => Ok(other),
        }
    }

    /// The operand as it appears in a text.
    pub(super) fn print(&self) -> Outcome<String> {
        Ok(match self.require_finite()? {
            Self::Absent { .. } => String::new(),
            Self::Number { value, decimals } => with_decimals(value.to_string(), *decimals),
            Self::Long(digits) => digits.clone(),
            Self::List(all) | Self::Map(all) => long_numbers::unwrap_printed(&all.to_string()),
            other => other.clone().into_value().to_string(),
        })
    }

    /// Null is an ordinary value here.
    pub(super) fn equals(&self, other: &Self) -> Outcome<bool> {
        use Operand::{Absent, Bool, List, Long, Map, Text};

        match (self, other) {
            (Absent { .. }, _) | (_, Absent { .. }) => {
                for operand in [self, other] {
                    if operand.absence() != Some(Absence::Null) {
                        operand.require()?;
                    }
                }
                Ok(self.absence() == other.absence())
            }
            (Bool(one), Bool(other)) => Ok(one == other),
            (Long(one), Long(other))
                if one == other || !one.contains('.') && !other.contains('.') =>
            {
                Ok(one == other)
            }
            (Text(_), Text(_)) => {
                let [one, other] = [self, other].map(|it| it.as_text().unwrap_or_default());
                if one != other && spell_one_number([one, other]) {
                    return Err(format!(
                        "the texts `{one:.40}` and `{other:.40}` may be the same number; send numbers, or convert both with `|float`"
                    )
                    .into());
                }
                Ok(one == other)
            }
            // `x != ''` asks whether a value of any type was given.
            (Text(text), _) | (_, Text(text)) if !text.is_true() => Ok(false),
            (List(one), List(other)) => {
                Ok(one.len() == other.len() && all_equal(items(one).zip(items(other)))?)
            }
            (Map(one), Map(other)) => {
                let field = |map: &Jinja, key: &Jinja| map.get_item(key).unwrap_or_default();
                let pairs = items(one).map(|key| (field(one, &key), field(other, &key)));
                Ok(one.len() == other.len() && all_equal(pairs)?)
            }
            (Bool(_) | List(_) | Map(_), _) | (_, Bool(_) | List(_) | Map(_)) => {
                Err(unlike_types())
            }
            _ => Ok(self.number()?.compare(other.number()?).is_eq()),
        }
    }

    pub(super) fn order(&self, other: &Self) -> Outcome<Ordering> {
        if let (Some(first), Some(second)) = (self.as_text(), other.as_text()) {
            if let (Ok(one), Ok(other)) = (self.number(), other.number()) {
                return Ok(one.compare(other));
            }
            if !sort_as_texts(first, second) {
                return Err(format!(
                    "the order of the texts `{first:.40}` and `{second:.40}` is unclear; send numbers, or dates such as 2027-03-15"
                )
                .into());
            }
            return Ok(first.cmp(second));
        }
        if let (Self::List(one), Self::List(other)) = (self, other) {
            for (one, other) in items(one).zip(items(other)) {
                let order = Self::new(one, "").order(&Self::new(other, ""))?;
                if order.is_ne() {
                    return Ok(order);
                }
            }
            return Ok(one.len().cmp(&other.len()));
        }
        Ok(self.number()?.compare(other.number()?))
    }

    pub(super) fn contains(&self, wanted: &Self) -> Outcome<bool> {
        if wanted.absence() != Some(Absence::Null) {
            wanted.require()?;
        }
        match self.require()? {
            Self::Text(text) => {
                let part = wanted.require()?.as_text().ok_or_else(unlike_types)?;
                Ok(text.as_str().unwrap_or_default().contains(part))
            }
            Self::List(all) | Self::Map(all) => {
                // An equal item settles the doubts about the others.
                let mut found = Ok(false);
                for item in items(all) {
                    match wanted.equals(&Self::new(item, "")) {
                        Ok(true) => return Ok(true),
                        outcome => found = found.and(outcome),
                    }
                }
                found
            }
            other => Err(format!("`in` cannot search this type: {}", other.type_name()).into()),
        }
    }
}

fn all_equal(pairs: impl Iterator<Item = (Jinja, Jinja)>) -> Outcome<bool> {
    for (one, other) in pairs {
        if !Operand::new(one, "").equals(&Operand::new(other, ""))? {
            return Ok(false);
        }
    }
    Ok(true)
}

fn unlike_types() -> Stop {
    "the values are of different types; send or write both as the same type".into()
}

/// Whether a text is like `1.500`, which is 1 500 in Spanish and 1.5 in English.
fn has_two_readings(text: &str) -> bool {
    let unsigned = text.trim().trim_start_matches(['+', '-']);
    let Some((whole, decimals)) = unsigned.split_once('.') else {
        return false;
    };
    whole.len() <= 3
        && !whole.starts_with('0')
        && decimals.len() == 3
        && Number::parse(text).is_some()
}

/// Whether a text is a number in any notation, such as `900`, `1.250,50` or `1 500 €`.
pub(super) fn is_amount(text: &str) -> bool {
    let mut digits = text.trim().trim_start_matches(['+', '-']);
    for unit in UNITS {
        digits = digits
            .trim_start_matches(unit)
            .trim_end_matches(unit)
            .trim();
    }
    let is_digit = |it: char| it.is_ascii_digit();
    let is_mark = |it: char| matches!(it, '.' | ',' | '\'') || it.is_whitespace();
    digits.starts_with(is_digit)
        && digits.ends_with(is_digit)
        && digits.chars().all(|it| is_digit(it) || is_mark(it))
}

pub(super) fn has_digit(text: &str) -> bool {
    text.bytes().any(|it| it.is_ascii_digit())
}

/// Whether two texts may be one number, as `900.50` and `900,5` are.
fn spell_one_number(texts: [&str; 2]) -> bool {
    let plain = texts.map(|text| Number::parse(text).filter(|_| !has_two_readings(text)));
    if let [Some(one @ Number::Exact(_)), Some(other @ Number::Exact(_))] = plain {
        return one.compare(other).is_eq();
    }
    let [one, other] = texts.map(|text| text.replace(|it: char| !it.is_ascii_digit(), ""));
    texts.into_iter().all(is_amount) && one.trim_matches('0') == other.trim_matches('0')
}

/// Whether the order of characters is the order of two texts: neither has a digit, or both are ISO dates or times in one zone.
fn sort_as_texts(one: &str, other: &str) -> bool {
    if !has_digit(one) && !has_digit(other) {
        return true;
    }
    SORTABLE_SHAPES.into_iter().any(|shape| {
        let Some((zone, other_zone)) = zone_after(one, shape).zip(zone_after(other, shape)) else {
            return false;
        };
        let is_day = |text: &str| text.len() <= "0000-00-00".len() && shape.contains('-');
        // A day is neither before nor after an hour of that day.
        let fields = [one.trim_suffix(zone), other.trim_suffix(other_zone)];
        let is_within =
            |[outer, inner]: [&str; 2]| inner.len() > outer.len() && inner.starts_with(outer);
        let overlap = is_within(fields) || is_within([fields[1], fields[0]]);
        (zone == other_zone || is_day(one) || is_day(other)) && !overlap
    })
}

/// If a text has two or more whole fields of a shape, returns the time zone after them, which may be empty.
fn zone_after<'a>(text: &'a str, shape: &str) -> Option<&'a str> {
    let fits = |(letter, wanted): &(u8, u8)| match wanted {
        b'0' => letter.is_ascii_digit(),
        _ => letter == wanted,
    };
    let length = text.bytes().zip(shape.bytes()).take_while(fits).count();
    let (fields, zone) = text.split_at(length);
    let unused = &shape[length..];
    let ends_field = fields.contains('.') || !unused.starts_with('0');
    let is_zone = zone.is_empty() || fields.contains(':') && zone.starts_with(['Z', '+', '-']);
    (fields.contains(['-', ':']) && ends_field && is_zone).then_some(zone)
}

/// Pads a printed number with zeros to at least this many decimals.
fn with_decimals(printed: String, decimals: usize) -> String {
    if decimals == 0 {
        return printed;
    }
    let (whole, fraction) = printed.split_once('.').unwrap_or((&printed, ""));
    format!("{whole}.{fraction:0<decimals$}")
}
