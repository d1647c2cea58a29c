//! The numbers of expressions. They are exact fractions, so `1.1 × 3` is 3.3 and `100 / 3 × 3` is 100.

use std::cmp::Ordering;
use std::fmt;

use num_rational::Ratio;
use num_traits::{CheckedAdd, CheckedDiv, CheckedMul, CheckedSub, ToPrimitive as _};

/// The most digits of an exact numerator or denominator. The margin to `i128::MAX` keeps rounding from overflowing.
const DIGITS_MAX: u32 = 36;

type Fraction = Ratio<i128>;

/// A finite number.
#[derive(Clone, Copy, Debug)]
pub(super) enum Number {
    Exact(Fraction),
    /// A number whose fraction has more than [`DIGITS_MAX`] digits.
    Float(f64),
}

/// The direction in which a number is rounded.
#[derive(Clone, Copy, Debug)]
pub(super) enum Rounding {
    /// To the nearest, and a half away from zero, as in commerce.
    Common,
    Ceil,
    Floor,
    TowardZero,
}

impl Number {
    pub(super) fn integer(value: i128) -> Self {
        Self::fitting(Fraction::from_integer(value))
    }

    fn fitting(fraction: Fraction) -> Self {
        let limit = 10_u128.pow(DIGITS_MAX);
        if fraction.numer().unsigned_abs() <= limit && fraction.denom().unsigned_abs() <= limit {
            return Self::Exact(fraction);
        }
        let float = |integer: &i128| integer.to_f64().unwrap_or(f64::NAN);
        Self::Float(float(fraction.numer()) / float(fraction.denom()))
    }

    /// The shortest decimal number that gives this float, which is the one that its author wrote.
    pub(super) fn from_f64(value: f64) -> Option<Self> {
        Self::parse(&value.to_string())
    }

    /// Reads a plain decimal number: digits, with an optional sign and decimal point.
    pub(super) fn parse(text: &str) -> Option<Self> {
        let text = text.trim();
        let unsigned = text.trim_prefix(['+', '-']);
        let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|it| it.is_ascii_digit());
        if !unsigned.splitn(2, '.').all(is_digits) {
            return None;
        }
        let (whole, decimals) = text.split_once('.').unwrap_or((text, ""));
        let numerator = [whole, decimals].concat().parse::<i128>().ok();
        let places = u32::try_from(decimals.len()).ok();
        let denominator = places.and_then(|places| 10_i128.checked_pow(places));
        match numerator.zip(denominator) {
            Some((numerator, denominator)) => {
                Some(Self::fitting(Fraction::new(numerator, denominator)))
            }
            None => Self::finite(text.parse().ok()?),
        }
    }

    fn finite(value: f64) -> Option<Self> {
        value.is_finite().then_some(Self::Float(value))
    }

    pub(super) fn to_f64(self) -> f64 {
        match self {
            Self::Exact(fraction) => decimal(fraction).parse().unwrap_or(f64::NAN),
            Self::Float(value) => value,
        }
    }

    pub(super) fn to_integer(self) -> Option<i128> {
        match self {
            Self::Exact(fraction) if fraction.is_integer() => Some(fraction.to_integer()),
            _ => None,
        }
    }

    pub(super) fn compare(self, other: Self) -> Ordering {
        match (self, other) {
            (Self::Exact(left), Self::Exact(right)) => left.cmp(&right),
            // Adding zero turns a negative zero into a positive one.
            _ => (self.to_f64() + 0.0).total_cmp(&(other.to_f64() + 0.0)),
        }
    }

    /// Whether the decimals never end, as those of a third.
    pub(super) fn is_recurring(self) -> bool {
        let Self::Exact(fraction) = self else {
            return false;
        };
        let mut denominator = *fraction.denom();
        for factor in [2, 5] {
            while denominator % factor == 0 {
                denominator /= factor;
            }
        }
        denominator != 1
    }

    /// Applies an operation, exactly if the result fits. Returns `None` if the result is not finite.
    fn combine(
        self,
        other: Self,
        exact: fn(&Fraction, &Fraction) -> Option<Fraction>,
        float: fn(f64, f64) -> f64,
    ) -> Option<Self> {
        if let (Self::Exact(left), Self::Exact(right)) = (self, other)
            && let Some(result) = exact(&left, &right)
        {
            return Some(Self::fitting(result));
        }
        Self::finite(float(self.to_f64(), other.to_f64()))
    }

    pub(super) fn plus(self, other: Self) -> Option<Self> {
        self.combine(other, CheckedAdd::checked_add, |a, b| a + b)
    }

    pub(super) fn minus(self, other: Self) -> Option<Self> {
        self.combine(other, CheckedSub::checked_sub, |a, b| a - b)
    }

    pub(super) fn times(self, other: Self) -> Option<Self> {
        self.combine(other, CheckedMul::checked_mul, |a, b| a * b)
    }

    pub(super) fn divided_by(self, other: Self) -> Option<Self> {
        self.combine(other, CheckedDiv::checked_div, |a, b| a / b)
    }

    pub(super) fn floor_quotient(self, other: Self) -> Option<Self> {
        self.divided_by(other)?.round(0, Rounding::Floor)
    }

    /// The remainder of [`Self::floor_quotient`], which has the sign of the divisor.
    pub(super) fn remainder(self, other: Self) -> Option<Self> {
        if let (Self::Exact(_), Self::Exact(_)) = (self, other) {
            return self.minus(self.floor_quotient(other)?.times(other)?);
        }
        let divisor = other.to_f64();
        Self::finite((self.to_f64() % divisor + divisor) % divisor)
    }

    pub(super) fn negated(self) -> Self {
        match self {
            Self::Exact(fraction) => Self::Exact(-fraction),
            Self::Float(value) => Self::Float(-value),
        }
    }

    /// Rounds to a number of decimals, or with a negative one to tens, hundreds and so on.
    pub(super) fn round(self, decimals: i8, rounding: Rounding) -> Option<Self> {
        let power = 10_i128.checked_pow(decimals.unsigned_abs().into())?;
        let scale = if decimals < 0 {
            Self::fitting(Fraction::new(1, power))
        } else {
            Self::integer(power)
        };
        let whole = match self.times(scale)? {
            Self::Exact(scaled) => Self::Exact(match rounding {
                Rounding::Common => scaled.round(),
                Rounding::Ceil => scaled.ceil(),
                Rounding::Floor => scaled.floor(),
                Rounding::TowardZero => scaled.trunc(),
            }),
            Self::Float(scaled) => Self::from_f64(match rounding {
                Rounding::Common => scaled.round(),
                Rounding::Ceil => scaled.ceil(),
                Rounding::Floor => scaled.floor(),
                Rounding::TowardZero => scaled.trunc(),
            })?,
        };
        whole.divided_by(scale)
    }
}

/// Writes a fraction by long division, with more decimals than a float has. Dividing two floats would round three times.
fn decimal(fraction: Fraction) -> String {
    let sign = if *fraction.numer() < 0 { "-" } else { "" };
    let numerator = fraction.numer().unsigned_abs();
    let denominator = fraction.denom().unsigned_abs();
    let mut text = format!("{sign}{}.", numerator / denominator);
    let mut remainder = numerator % denominator;
    for _ in 0..2 * DIGITS_MAX {
        if remainder == 0 {
            break;
        }
        remainder *= 10;
        text.push_str(&(remainder / denominator).to_string());
        remainder %= denominator;
    }
    text
}

/// Writes every digit of a number whose decimals end, and never an exponent.
impl fmt::Display for Number {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exact(fraction) if !self.is_recurring() => {
                formatter.write_str(decimal(*fraction).trim_suffix('.'))
            }
            _ => write!(formatter, "{}", self.to_f64()),
        }
    }
}
