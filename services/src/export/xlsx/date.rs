//! Recognizes the dates in a table's cells: ISO 8601, numeric ones, and those with a month's name in English, Spanish or German.

use chrono::NaiveDate;

use super::number::Number;
use crate::export::locale::DateOrder;

const MONTHS: [&str; 12] = [
    "january enero januar",
    "february febrero februar",
    "march marzo märz",
    "april abril",
    "may mayo mai",
    "june junio juni",
    "july julio juli",
    "august agosto",
    "september septiembre setiembre",
    "october octubre oktober",
    "november noviembre",
    "december diciembre dezember",
];
const SEPARATORS: [char; 3] = ['/', '.', '-'];
/// Spreadsheets disagree on the numbers of earlier days.
const YEAR_MIN: i32 = 1901;
/// A larger number is more likely part of a code.
const YEAR_MAX: i32 = 2199;
/// The width of a column for the longest date with a month's name.
const NAMED_CHARACTERS: usize = 18;

/// The date, if the text is one with this order of day and month.
pub(super) fn read(text: &str, order: DateOrder) -> Option<Number> {
    let Some((separator, [first, second, third])) = numeric_parts(text) else {
        return read_named(text);
    };
    let (parts, codes) = match order {
        _ if first.len() == 4 => ([first, second, third], ["yyyy", "mm", "dd"]),
        DateOrder::DayFirst => ([third, second, first], ["dd", "mm", "yyyy"]),
        DateOrder::MonthFirst => ([third, first, second], ["mm", "dd", "yyyy"]),
    };
    let [year, month, day] = parts;
    Some(Number {
        value: serial(year, small_number(month)?, day)?,
        format: codes.join(&format!("\\{separator}")),
        characters: "yyyy-mm-dd".len(),
    })
}

/// Whether the text looks like `15/03/27`, whose century is unknown.
pub(super) fn lacks_century(text: &str) -> bool {
    numeric_parts(text).is_some_and(|(separator, parts)| {
        let lengths = parts.map(str::len);
        lengths == [2; 3] || separator == '/' && matches!(lengths, [1..=2, 1..=2, 2])
    })
}

/// Such a text with its century, if its year is too early to be one of the last century in a business's table.
pub(super) fn with_century(text: &str) -> Option<String> {
    let (separator, [first, second, year]) = numeric_parts(text)?;
    (separator != '-' && year < "40")
        .then(|| format!("{first}{separator}{second}{separator}20{year}"))
}

fn numeric_parts(text: &str) -> Option<(char, [&str; 3])> {
    let separator = text.chars().find(|it| SEPARATORS.contains(it))?;
    let is_numeric = text
        .chars()
        .all(|it| it.is_ascii_digit() || it == separator);
    let parts = Vec::from_iter(text.splitn(4, separator)).try_into().ok()?;
    is_numeric.then_some((separator, parts))
}

fn read_named(text: &str) -> Option<Number> {
    let words = text
        .split([' ', ',', '/', '.', '-'])
        .filter(|it| !["", "de", "del"].contains(it));
    let [first, second, year] = Vec::from_iter(words.take(4)).try_into().ok()?;
    let (month, day, format) = match month_named(first) {
        Some(month) => (month, second, "mmmm d\\, yyyy"),
        None => (month_named(second)?, first, "d mmmm yyyy"),
    };
    Some(Number {
        value: serial(year, month, without_ordinal(day))?,
        format: format.to_owned(),
        characters: NAMED_CHARACTERS,
    })
}

fn without_ordinal(day: &str) -> &str {
    let mut endings = ["st", "nd", "rd", "th", "º", "°"].into_iter();
    endings.find_map(|it| day.strip_suffix(it)).unwrap_or(day)
}

fn month_named(word: &str) -> Option<u32> {
    let word = word.to_lowercase();
    let is_named =
        |names: &str| word.len() >= 3 && names.split(' ').any(|name| name.starts_with(&word));
    (1..)
        .zip(MONTHS)
        .find_map(|(number, names)| is_named(names).then_some(number))
}

fn small_number(text: &str) -> Option<u32> {
    text.parse().ok().filter(|_| text.len() <= 2)
}

/// The number by which spreadsheets know a day.
fn serial(year: &str, month: u32, day: &str) -> Option<String> {
    let year = year
        .parse()
        .ok()
        .filter(|year| (YEAR_MIN..=YEAR_MAX).contains(year))?;
    let date = NaiveDate::from_ymd_opt(year, month, small_number(day)?)?;
    let epoch = NaiveDate::from_ymd_opt(1899, 12, 30)?;
    Some((date - epoch).num_days().to_string())
}
