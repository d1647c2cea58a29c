//! Recognizes the numbers in a table's cells, with their currency or percent sign. What a number would change stays text: a leading
//! zero, a telephone number, and more digits than a spreadsheet keeps.

use crate::export::figures::may_be_currency;

const DIGITS_MAX: usize = 15;
/// More digits after a plus sign are a telephone number.
const PLUS_DIGITS_MAX: usize = 7;
pub(super) const SPACES: [char; 4] = [' ', '\u{a0}', '\u{202f}', '\u{2009}'];
const MINUS: [char; 3] = ['-', '−', '–'];

#[derive(Debug, PartialEq)]
pub(super) struct Number {
    /// The value as a decimal number.
    pub(super) value: String,
    /// The spreadsheet's format code, which shows it as it was written.
    pub(super) format: String,
    pub(super) characters: usize,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Bare,
    Money,
    Percentage,
}

/// A number's text, taken apart.
pub(super) struct Amount<'a> {
    text: &'a str,
    is_bracketed: bool,
    sign: Option<char>,
    prefix: &'a str,
    /// The digits, with their marks.
    pub(super) digits: &'a str,
    suffix: &'a str,
}

impl<'a> Amount<'a> {
    pub(super) fn of(text: &'a str) -> Option<Self> {
        let (before, rest) = text.split_at(text.find(|it: char| it.is_ascii_digit())?);
        let (digits, after) = rest.split_at(rest.rfind(|it: char| it.is_ascii_digit())? + 1);
        // As in `45.000,- €`.
        let without_cents = after
            .strip_prefix(['.', ','])
            .and_then(|it| it.strip_prefix(MINUS));
        let after = without_cents.unwrap_or(after).trim_start_matches(SPACES);
        let bracketed = without(before, &['(']).zip(without(after, &[')']));
        let (before, after) = bracketed.unwrap_or((before, after));
        let (leading, prefix) = split_sign(before);
        let (trailing, suffix) = split_sign(after);
        let suffix = suffix.trim_end_matches(SPACES);
        let sign = leading.or(trailing);
        // As in `MXN $`.
        let code = prefix.trim_suffix('$').trim_end_matches(SPACES);
        let is_sound = (may_be_currency(prefix.trim_end_matches(SPACES)) || may_be_currency(code))
            && (may_be_currency(suffix) || suffix == "%" && prefix.is_empty())
            // `PEN-100` is the code of a product.
            && (digits.contains(['.', ',']) || !before.strip_suffix('-').is_some_and(|it| it.ends_with(char::is_alphabetic)))
            && (trailing.is_none() || trailing == Some('-') && leading.is_none())
            && (bracketed.is_none() || sign.is_none());
        is_sound.then_some(Self {
            text,
            is_bracketed: bracketed.is_some(),
            sign,
            prefix,
            digits,
            suffix,
        })
    }

    pub(super) const fn has_unit(&self) -> bool {
        !self.prefix.is_empty() || !self.suffix.is_empty()
    }

    pub(super) fn kind(&self) -> Kind {
        match self.suffix {
            "%" => Kind::Percentage,
            _ if self.has_unit() => Kind::Money,
            _ => Kind::Bare,
        }
    }

    pub(super) fn is_euros(&self) -> bool {
        self.text.contains('€')
    }

    /// The number, if it is one with this decimal mark.
    pub(super) fn read(&self, decimal_mark: char) -> Option<Number> {
        let (whole, fraction) = self
            .digits
            .split_once(decimal_mark)
            .unwrap_or((self.digits, ""));
        let group_mark = whole
            .chars()
            .find(|it| matches!(it, '.' | ',') || SPACES.contains(it));
        // An apostrophe may mark the millions only, as in Colombia's `1'250.000`.
        let groups =
            Vec::from_iter(whole.split(|it| Some(it) == group_mark || matches!(it, '\'' | '’')));
        let (first, others) = groups.split_first()?;
        let plain = groups.concat();
        let is_bare = !self.has_unit() && fraction.is_empty();
        let is_sound = (others.is_empty()
            || first.len() <= 3 && others.iter().all(|it| it.len() == 3))
            && plain
                .bytes()
                .chain(fraction.bytes())
                .all(|it| it.is_ascii_digit())
            && (plain == "0" || !plain.starts_with('0'))
            && plain.len() + fraction.len() <= DIGITS_MAX
            && !(self.sign == Some('+') && is_bare && plain.len() > PLUS_DIGITS_MAX);
        if !is_sound {
            return None;
        }
        let minus = if self.sign == Some('-') || self.is_bracketed {
            "-"
        } else {
            ""
        };
        let exponent = if self.suffix == "%" { "e-2" } else { "" };
        let value: f64 = format!("{minus}{plain}.{fraction}0{exponent}")
            .parse()
            .ok()?;
        Some(Number {
            value: value.to_string(),
            format: self.format(!others.is_empty(), fraction.len()),
            characters: self.text.chars().count(),
        })
    }

    fn format(&self, is_grouped: bool, decimals: usize) -> String {
        let mut format = if is_grouped { "#,##0" } else { "0" }.to_owned();
        if decimals > 0 {
            format = format!("{format}.{}", "0".repeat(decimals));
        }
        if !self.prefix.is_empty() {
            format = format!("\"{}\"{format}", self.prefix);
        }
        format = match self.suffix {
            "" | "%" => format + self.suffix,
            unit => format!("{format}\" {unit}\""),
        };
        match self.sign {
            _ if self.is_bracketed => format!("{format};\\({format}\\)"),
            Some('+') => format!("\\+{format};\\-{format}"),
            _ => format,
        }
    }
}

/// Splits what stands beside the digits into the sign and the unit.
fn split_sign(text: &str) -> (Option<char>, &str) {
    let mut signs = [('-', MINUS.as_slice()), ('+', &['+'])].into_iter();
    let signed = signs.find_map(|(sign, marks)| Some((Some(sign), without(text, marks)?)));
    signed.unwrap_or((None, text.trim_start_matches(SPACES)))
}

/// The rest of a text that has one of these marks at either end.
fn without<'a>(text: &'a str, marks: &[char]) -> Option<&'a str> {
    let at_end = || text.trim_end_matches(SPACES).strip_suffix(marks);
    let rest = text.strip_prefix(marks).or_else(at_end)?;
    Some(rest.trim_start_matches(SPACES))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_keep_their_value_and_their_look() {
        for (text, mark, value, format) in [
            ("123,456.50", '.', "123456.5", "#,##0.00"),
            ("1.234,5 €", ',', "1234.5", "#,##0.0\" €\""),
            ("-$5", '.', "-5", "\"$\"0"),
            ("12.5 %", '.', "0.125", "0.0%"),
            ("(1 200)", ',', "-1200", "#,##0;\\(#,##0\\)"),
            (
                "$(1,234.50)",
                '.',
                "-1234.5",
                "\"$\"#,##0.00;\\(\"$\"#,##0.00\\)",
            ),
            ("(5) €", ',', "-5", "0\" €\";\\(0\" €\"\\)"),
            ("1.234,50-", ',', "-1234.5", "#,##0.00"),
            ("1.234,50- €", ',', "-1234.5", "#,##0.00\" €\""),
            ("45.000,- €", ',', "45000", "#,##0\" €\""),
            ("+5", '.', "5", "\\+0;\\-0"),
            ("$3,500 MXN", '.', "3500", "\"$\"#,##0\" MXN\""),
            ("S/ 1,200.00", '.', "1200", "\"S/ \"#,##0.00"),
            ("COP 1'250.000", ',', "1250000", "\"COP \"#,##0"),
            ("0.07", '.', "0.07", "0.00"),
        ] {
            let number = Amount::of(text).and_then(|it| it.read(mark)).expect(text);
            assert_eq!((&*number.value, &*number.format), (value, format));
        }
    }

    #[test]
    fn what_a_number_would_change_stays_text() {
        for text in [
            "007",
            "+34 600 123 456",
            "4111111111111111",
            "2026-01-05",
            "1.2.3",
            "1,23",
            "5.",
            ".5",
            "$5 M",
            "PEN-100",
            "1,000+",
            "-1.50-",
            "$(5",
            "=1+1",
            "1e5",
            "NaN",
            "-",
            "",
        ] {
            assert_eq!(Amount::of(text).and_then(|it| it.read('.')), None, "{text}");
        }
    }
}
