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
const FALSE_WORDS: [&str; 7] = ["false", "falso", "no", "off", "0", "null", "none"];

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
                if FALSE_WORDS.iter().any(|it| it.eq_ignore_ascii_case(word)) {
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

/// Whether a text is a number in any notation, such as `900` or `1.250,50`.
pub(super) fn is_amount(text: &str) -> bool {
    let unsigned = text.trim().trim_start_matches(['+', '-']);
    unsigned.starts_with(|it: char| it.is_ascii_digit())
        && unsigned.ends_with(|it: char| it.is_ascii_digit())
        && unsigned
            .bytes()
            .all(|it| it.is_ascii_digit() || b".,".contains(&it))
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

/// Whether the order of characters is the order of two texts: one has no digit, or both are ISO dates or times of day.
fn sort_as_texts(one: &str, other: &str) -> bool {
    let has_digit = |text: &str| text.bytes().any(|it| it.is_ascii_digit());
    let both_begin_like = |pattern: &str| {
        [one, other].iter().all(|text| {
            let shape = text
                .bytes()
                .map(|it| if it.is_ascii_digit() { b'0' } else { it });
            shape.take(pattern.len()).eq(pattern.bytes())
        })
    };
    let is_mixed = |number: &str, text: &str| Number::parse(number).is_some() && !text.is_empty();
    if has_digit(one) && has_digit(other) {
        both_begin_like("0000-00") || both_begin_like("00:00")
    } else {
        !is_mixed(one, other) && !is_mixed(other, one)
    }
}

/// Pads a printed number with zeros to at least this many decimals.
fn with_decimals(printed: String, decimals: usize) -> String {
    if decimals == 0 {
        return printed;
    }
    let (whole, fraction) = printed.split_once('.').unwrap_or((&printed, ""));
    format!("{whole}.{fraction:0<decimals$}")
}
