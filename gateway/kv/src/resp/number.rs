//! Numbers as Redis reads and writes them.

#![warn(clippy::indexing_slicing)]

use std::ops::Range;

use ultrakv_base::DebugUnwrap as _;
use ultrakv_wire::resp::integer;

use super::{Outcome, Reply};

/// The decimal places of `INCRBYFLOAT`.
const DECIMALS: usize = 17;

pub(super) fn number(arg: &[u8]) -> Outcome<i64> {
    integer(arg).ok_or_else(|| Reply::error("value is not an integer or out of range"))
}

/// Parses an integer of at least `least`, or fails with the message `error`.
pub(super) fn at_least(least: usize, arg: &[u8], error: &str) -> Outcome<usize> {
    let count = integer(arg).and_then(|it| usize::try_from(it).ok());
    count
        .filter(|it| *it >= least)
        .ok_or_else(|| Reply::error(error))
}

/// Parses the number of elements to pop.
pub(super) fn pop_count(arg: &[u8]) -> Outcome<usize> {
    at_least(0, arg, "value is out of range, must be positive")
}

/// Parses a number or an infinity. Refuses a number that only rounds to infinity or to zero.
pub(super) fn parse_float(arg: &[u8]) -> Option<f64> {
    let text = std::str::from_utf8(arg).ok()?;
    let value = text.parse::<f64>().ok().filter(|it| !it.is_nan())?;
    let mut mantissa = text.bytes().take_while(|it| !matches!(it, b'e' | b'E'));
    let has_digits = mantissa.any(|it| matches!(it, b'1'..=b'9'));
    (!has_digits || (value.is_finite() && value != 0.0)).then_some(value)
}

pub(super) fn float(arg: &[u8]) -> Outcome<f64> {
    parse_float(arg).ok_or_else(|| Reply::error("value is not a valid float"))
}

/// Formats the shortest digits that round-trip, with an exponent where Redis has one.
pub(super) fn format_float(value: f64) -> String {
    if value.fract() == 0.0 && value.abs() < 2_f64.powi(62) {
        return format!("{:.0}", value + 0.0);
    }
    let scientific = format!("{value:e}");
    let Some((mantissa, exponent)) = scientific.split_once('e') else {
        return scientific.to_ascii_lowercase();
    };
    let digits = mantissa.bytes().filter(u8::is_ascii_digit).count();
    let exponent: i32 = exponent.parse().debug_unwrap_or(0);
    let last_digit_exponent = exponent + 1 - i32::try_from(digits).debug_unwrap_or(0);
    if (-6..=7).contains(&last_digit_exponent) || (last_digit_exponent < 0 && exponent.abs() < 4) {
        return value.to_string();
    }
    format!("{mantissa}e{exponent:+}")
}

/// The sum of two numbers, in decimal where it fits, so that 0.1 and 0.2 give 0.3 as with Redis's wider floats.
pub(super) fn add_floats(one: f64, other: f64) -> Outcome<String> {
    if !(one + other).is_finite() {
        return Err(Reply::error("increment would produce NaN or Infinity"));
    }
    let fixed = |value: f64| {
        let text = value.to_string();
        let (whole, fraction) = text.split_once('.').unwrap_or((&text, ""));
        let text = match fraction.len() {
            ..=DECIMALS => format!("{whole}{fraction:0<DECIMALS$}"),
            _ => format!("{value:.DECIMALS$}").replace('.', ""),
        };
        text.parse::<i128>().ok()
    };
    let exact = fixed(one).zip(fixed(other));
    let Some(sum) = exact.and_then(|(one, other)| one.checked_add(other)) else {
        return Ok((one + other).to_string());
    };
    let digits = format!("{:0width$}", sum.unsigned_abs(), width = DECIMALS + 1);
    let (whole, fraction) = digits.split_at(digits.len() - DECIMALS);
    let text = format!("{}{whole}.{fraction}", if sum < 0 { "-" } else { "" });
    Ok(text.trim_end_matches('0').trim_end_matches('.').to_owned())
}

pub(super) fn add_integers(one: i64, other: i64) -> Outcome<i64> {
    let overflow = || Reply::error("increment or decrement would overflow");
    one.checked_add(other).ok_or_else(overflow)
}

/// The position of an index, which counts from the end if it is negative.
pub(super) fn position(index: i64, length: usize) -> Option<usize> {
    let distance = usize::try_from(index.unsigned_abs()).ok()?;
    let position = if index < 0 {
        length.checked_sub(distance)?
    } else {
        distance
    };
    (position < length).then_some(position)
}

/// The positions from `start` to `stop` inclusive.
pub(super) fn range(start: i64, stop: i64, length: usize) -> Range<usize> {
    let beyond = |index: i64| if index < 0 { 0 } else { length };
    let start = position(start, length).unwrap_or(beyond(start));
    let end = position(stop, length).map_or(beyond(stop), |at| at + 1);
    start.min(end)..end
}

/// A random number below `bound`.
pub(super) fn random_below(bound: usize) -> usize {
    fastrand::usize(..bound.max(1))
}
