//! Recognizes the numbers in a table's cells, with their currency or percent sign. What a number would change stays text: a leading
//! zero, a telephone number, and more digits than a spreadsheet keeps.

use std::cmp::Ordering;

const DIGITS_MAX: usize = 15;
/// More digits after a plus sign are a telephone number.
const PLUS_DIGITS_MAX: usize = 7;
const SPACES: [char; 4] = [' ', '\u{a0}', '\u{202f}', '\u{2009}'];
const UNITS: [&str; 12] = [
    "%", "US$", "€", "$", "£", "¥", "₹", "EUR", "USD", "GBP", "MXN", "CHF",
];
/// The languages that write a decimal comma, and the regions in which Spanish does not.
const COMMA_LANGUAGES: &str =
    "bg ca cs da de el es eu fi fr gl hr hu id it nb nl no pl pt ro ru sk sl sv tr uk vi";
const POINT_REGIONS: &str = "do gt hn mx ni pa pe pr sv us";

#[derive(Debug, PartialEq)]
pub(super) struct Number {
    /// The value as a decimal number.
    pub(super) value: String,
    /// The spreadsheet's format code, which shows it as it was written.
    pub(super) format: String,
    pub(super) characters: usize,
}

/// The decimal mark that more of these texts are numbers with, if there is one.
pub(super) fn evident_mark(texts: &[String]) -> Option<char> {
    let count = |mark| {
        texts
            .iter()
            .filter(|it| Number::parse(it, mark).is_some())
            .count()
    };
    match count(',').cmp(&count('.')) {
        Ordering::Greater => Some(','),
        Ordering::Less => Some('.'),
        Ordering::Equal => None,
    }
}

pub(super) fn usual_mark(language: &str) -> char {
    let language = language.to_ascii_lowercase();
    let (language, region) = language.split_once('-').unwrap_or((&language, ""));
    let is_usual = COMMA_LANGUAGES.split(' ').any(|it| it == language)
        && !(language == "es" && POINT_REGIONS.split(' ').any(|it| it == region));
    if is_usual { ',' } else { '.' }
}

impl Number {
    /// The number in a text that means the same with either decimal mark, or is a number with only one.
    pub(super) fn unambiguous(text: &str) -> Option<Self> {
        match (Self::parse(text, '.'), Self::parse(text, ',')) {
            (Some(one), Some(other)) if one != other => None,
            (one, other) => one.or(other),
        }
    }

    pub(super) fn parse(text: &str, decimal_mark: char) -> Option<Self> {
        let bracketed = text.strip_prefix('(').and_then(|it| it.strip_suffix(')'));
        let (mut sign, rest) = split_sign(bracketed.unwrap_or(text));
        let prefix = UNITS
            .iter()
            .find(|it| **it != "%" && rest.starts_with(**it))
            .unwrap_or(&"");
        let mut rest = rest.strip_prefix(prefix)?.trim_start_matches(SPACES);
        if sign.is_none() {
            (sign, rest) = split_sign(rest);
        }
        let suffix = UNITS
            .iter()
            .find(|it| prefix.is_empty() && rest.ends_with(**it))
            .unwrap_or(&"");
        let digits = rest.strip_suffix(suffix)?.trim_end_matches(SPACES);
        let (whole, fraction) = digits.split_once(decimal_mark).unwrap_or((digits, ""));
        let group_mark = whole
            .chars()
            .find(|it| matches!(it, '.' | ',' | '\'') || SPACES.contains(it));
        let groups = Vec::from_iter(whole.split(|it| Some(it) == group_mark));
        let ((first, others), plain) = (groups.split_first()?, groups.concat());
        let is_bare = prefix.is_empty() && suffix.is_empty() && fraction.is_empty();
        let is_sound = !first.is_empty()
            && (others.is_empty() || first.len() <= 3 && others.iter().all(|it| it.len() == 3))
            && plain
                .bytes()
                .chain(fraction.bytes())
                .all(|it| it.is_ascii_digit())
            && !digits.ends_with(decimal_mark)
            && (plain == "0" || !plain.starts_with('0'))
            && plain.len() + fraction.len() <= DIGITS_MAX
            && !(sign == Some('+') && is_bare && plain.len() > PLUS_DIGITS_MAX)
            && (bracketed.is_none() || sign.is_none());
        is_sound.then_some(())?;
        let minus = if sign == Some('-') || bracketed.is_some() {
            "-"
        } else {
            ""
        };
        let exponent = if *suffix == "%" { "e-2" } else { "" };
        let value: f64 = format!("{minus}{plain}.{fraction}0{exponent}")
            .parse()
            .ok()?;
        let mut format = if others.is_empty() { "0" } else { "#,##0" }.to_owned();
        if !fraction.is_empty() {
            format = format!("{format}.{}", "0".repeat(fraction.len()));
        }
        format = match (*prefix, *suffix) {
            ("", "" | "%") => format + suffix,
            ("", unit) => format!("{format}\" {unit}\""),
            (unit, _) => format!("\"{unit}\"{format}"),
        };
        Some(Self {
            value: value.to_string(),
            format: match (bracketed, sign) {
                (Some(_), _) => format!("{format};\\({format}\\)"),
                (None, Some('+')) => format!("\\+{format};\\-{format}"),
                (None, _) => format,
            },
            characters: text.chars().count(),
        })
    }
}

fn split_sign(text: &str) -> (Option<char>, &str) {
    match (text.strip_prefix(['-', '−', '–']), text.strip_prefix('+')) {
        (Some(rest), _) => (Some('-'), rest),
        (_, Some(rest)) => (Some('+'), rest),
        _ => (None, text),
    }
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
            ("+5", '.', "5", "\\+0;\\-0"),
            ("0.07", '.', "0.07", "0.00"),
        ] {
            let number = Number::parse(text, mark).expect(text);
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
            "=1+1",
            "1e5",
            "NaN",
            "-",
            "",
        ] {
            assert_eq!(Number::parse(text, '.'), None, "{text}");
        }
    }

    #[test]
    fn the_decimal_mark_is_evident_or_usual() {
        assert_eq!(["es", "es-MX", "en"].map(usual_mark), [',', '.', '.']);
        let marks =
            ["2.5", "2,5", "25"].map(|text| evident_mark(&["1.234".to_owned(), text.to_owned()]));
        assert_eq!(marks, [Some('.'), Some(','), None]);
    }
}
