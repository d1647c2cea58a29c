//! The rules by which operands become numbers, truth values and text, and by which they are compared.
//!
//! A text that is a plain decimal number counts as that number. Any other mix of types is a [`Doubt`] or an error.

use std::cmp::Ordering;

use minijinja::value::Value as Jinja;

use super::evaluate::{Evaluator, Outcome};
use super::number::Number;
use super::operand::{Operand, items};
use crate::workflow::warnings::Doubt;

/// Texts that a form sends for "false", in lower case. As texts that are not empty, they are true.
const FALSE_WORDS: [&str; 6] = ["false", "falso", "no", "off", "null", "none"];
/// What may stand before or after the digits of an amount.
const UNITS: [&str; 6] = ["€", "$", "£", "%", "EUR", "USD"];
/// The shapes of texts whose characters sort as their meaning does, with `0` for a digit. A text may end after any field.
const SORTABLE_SHAPES: [&str; 3] = [
    "0000-00-00T00:00:00.000000000",
    "0000-00-00 00:00:00.000000000",
    "00:00:00",
];

impl Evaluator<'_> {
    pub(super) fn number(&mut self, operand: &Operand) -> Outcome<Number> {
        match operand {
            Operand::Number { value, .. } => Ok(*value),
            Operand::Bool(value) => {
                self.doubt(Doubt::MixedTypes);
                Ok(Number::integer((*value).into()))
            }
            Operand::Text(text) => {
                let text = text.as_str().unwrap_or_default();
                if has_two_readings(text) {
                    return Err(format!(
                        "the point in `{text}` may separate thousands or decimals; send a number"
                    ));
                }
                Number::parse(text)
                    .ok_or_else(|| format!("the text `{text:.40}` is not a plain number"))
            }
            Operand::Absent { path, .. } if !path.is_empty() => {
                Err(format!("`{path}` has no value"))
            }
            _ => Err(format!(
                "a number is needed, not this type: {}",
                operand.type_name()
            )),
        }
    }

    pub(super) fn is_true(&mut self, operand: &Operand) -> bool {
        match operand {
            Operand::Absent { .. } => {
                self.note_undefined(operand);
                false
            }
            Operand::Bool(value) => *value,
            Operand::Number { value, .. } => value.compare(Number::integer(0)).is_ne(),
            Operand::Text(text) => {
                let word = text.as_str().unwrap_or_default().trim();
                let is_zero = is_amount(word) && !word.contains(|it| matches!(it, '1'..='9'));
                if is_zero || FALSE_WORDS.iter().any(|it| it.eq_ignore_ascii_case(word)) {
                    self.doubt(Doubt::TextIsTrue);
                }
                text.is_true()
            }
            Operand::List(value) | Operand::Map(value) => value.is_true(),
        }
    }

    /// The operand as it appears in a text.
    pub(super) fn print(&mut self, operand: &Operand) -> String {
        match operand {
            Operand::Absent { .. } => {
                self.note_absent(operand);
                String::new()
            }
            Operand::Number { value, decimals } => {
                if value.is_recurring() {
                    self.doubt(Doubt::NotRounded);
                }
                with_decimals(value.to_string(), *decimals)
            }
            _ => operand.clone().into_value().to_string(),
        }
    }

    pub(super) fn equals(&mut self, left: &Operand, right: &Operand) -> bool {
        use Operand::{Absent, Bool, List, Map, Text};

        match (left, right) {
            (Absent { is_null: one, .. }, Absent { is_null: other, .. }) => {
                self.note_undefined(left);
                self.note_undefined(right);
                one == other
            }
            (absent @ Absent { .. }, _) | (_, absent @ Absent { .. }) => {
                self.note_undefined(absent);
                false
            }
            (Bool(one), Bool(other)) => one == other,
            (Text(one), Text(other)) => {
                let texts = [left, right].map(|it| it.as_text().unwrap_or_default());
                if one != other && spell_one_number(texts) {
                    self.doubt(Doubt::TwoSpellings);
                }
                one == other
            }
            // `x != ''` asks whether a value of any type was given.
            (Text(text), _) | (_, Text(text)) if !text.is_true() => false,
            (List(one), List(other)) => {
                let mut pairs = items(one).zip(items(other));
                one.len() == other.len() && pairs.all(|(one, other)| self.items_equal(one, other))
            }
            (Map(one), Map(other)) => {
                let field = |map: &Jinja, key: &Jinja| map.get_item(key).unwrap_or_default();
                one.len() == other.len()
                    && items(one).all(|key| self.items_equal(field(one, &key), field(other, &key)))
            }
            _ => match (self.number(left), self.number(right)) {
                (Ok(one), Ok(other)) => one.compare(other).is_eq(),
                _ => {
                    self.doubt(Doubt::MixedTypes);
                    false
                }
            },
        }
    }

    fn items_equal(&mut self, one: Jinja, other: Jinja) -> bool {
        self.equals(&Operand::new(one, ""), &Operand::new(other, ""))
    }

    /// Orders two operands. An absent one comes first, so that a loop can ask about a step that has not run yet.
    pub(super) fn order(&mut self, left: &Operand, right: &Operand) -> Outcome<Ordering> {
        let is_present = |it: &Operand| !matches!(it, Operand::Absent { .. });
        if !is_present(left) || !is_present(right) {
            self.note_absent(left);
            self.note_absent(right);
            return Ok(is_present(left).cmp(&is_present(right)));
        }
        if let (Some(one), Some(other)) = (left.as_text(), right.as_text()) {
            if let (Ok(one), Ok(other)) = (self.number(left), self.number(right)) {
                return Ok(one.compare(other));
            }
            if !sort_as_texts(one, other) {
                self.doubt(Doubt::TextOrder);
            }
            return Ok(one.cmp(other));
        }
        if let (Operand::List(one), Operand::List(other)) = (left, right) {
            for (one, other) in items(one).zip(items(other)) {
                let order = self.order(&self.item(one), &self.item(other))?;
                if order.is_ne() {
                    return Ok(order);
                }
            }
            return Ok(one.len().cmp(&other.len()));
        }
        Ok(self.number(left)?.compare(self.number(right)?))
    }

    pub(super) fn contains(&mut self, container: &Operand, wanted: &Operand) -> Outcome<bool> {
        self.note_undefined(wanted);
        match container {
            Operand::Absent { .. } => {
                self.note_absent(container);
                Ok(false)
            }
            Operand::Text(text) => {
                if wanted.as_text().is_none() {
                    self.doubt(Doubt::MixedTypes);
                }
                let part = self.print(wanted);
                let is_absent = matches!(wanted, Operand::Absent { .. });
                Ok(!is_absent && text.as_str().unwrap_or_default().contains(&part))
            }
            Operand::List(all) | Operand::Map(all) => {
                Ok(items(all).any(|item| self.equals(wanted, &Operand::new(item, ""))))
            }
            _ => Err(format!(
                "`in` cannot search this type: {}",
                container.type_name()
            )),
        }
    }
}

/// Whether a text is like `1.500`, which is 1 500 in Spanish and 1.5 in English.
pub(super) fn has_two_readings(text: &str) -> bool {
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
    if let [Some(one), Some(other)] = plain {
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
        zone == other_zone || is_day(one) || is_day(other)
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
