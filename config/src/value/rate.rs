//! Rate values, such as `100/minute` or `1000/1h`.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use super::{Refusal, Value, out_of_range, parse_count, wrong_type};

/// The longest window of a rate limit: beyond a day a rate is a quota.
const WINDOW_MAX: Duration = Duration::from_secs(86_400);

/// Requests that one client may make in a span of time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rate {
    /// Requests per window; at least one.
    pub requests: u32,
    /// The length of the rate limit's window, from one second to one day.
    pub window: Duration,
}

impl Rate {
    /// Returns a rate of `requests` per minute.
    #[must_use]
    pub const fn per_minute(requests: u32) -> Self {
        Self {
            requests,
            window: Duration::from_secs(60),
        }
    }
}

/// Error from parsing a [`Rate`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RateError {
    /// Why the rate failed to parse, worded to follow "the text".
    pub reason: String,
}

impl fmt::Display for RateError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the text {}", self.reason)
    }
}

impl std::error::Error for RateError {}

impl FromStr for Rate {
    type Err = RateError;

    fn from_str(text: &str) -> Result<Self, RateError> {
        read(text).map_err(|refusal| RateError {
            reason: refusal.reason,
        })
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let window = humantime::format_duration(self.window);
        write!(f, "{}/{window}", self.requests)
    }
}

pub(super) fn parse(text: &str) -> Result<Value, Refusal> {
    read(text).map(Value::Rate)
}

fn read(text: &str) -> Result<Rate, Refusal> {
    let not_a_rate = || {
        wrong_type(
            "is not a rate",
            Some("use a request count and a duration, such as `100/minute` or `1000/1h`"),
        )
    };
    let (requests, window) = text.split_once('/').ok_or_else(not_a_rate)?;
    let requests = parse_count(requests.trim(), 1, u64::from(u32::MAX))?;
    let window = window.trim();
    let is_unit_alone = window.starts_with(|first: char| first.is_ascii_alphabetic());
    let window = if is_unit_alone {
        humantime::parse_duration(&format!("1{window}"))
    } else {
        humantime::parse_duration(window)
    };
    let window = window.map_err(|_| not_a_rate())?;
    if !(Duration::from_secs(1)..=WINDOW_MAX).contains(&window) {
        let reason = "must have a window between one second and one day".to_owned();
        return Err(out_of_range(reason, None));
    }
    Ok(Rate {
        requests: u32::try_from(requests).unwrap_or(u32::MAX),
        window,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_rate_is_requests_over_a_span_of_time() {
        let check = |text: &str, expected: Result<&str, &str>| {
            let found = parse(text).map(|value| value.text().unwrap_or_default());
            let found = found.map_err(|refusal| refusal.reason);
            let expected = expected.map(str::to_owned).map_err(str::to_owned);
            assert_eq!(found, expected, "{text}");
        };
        check("100/minute", Ok("100/1m"));
        check("1_000 / 1h", Ok("1000/1h"));
        check("5/s", Ok("5/1s"));
        check("100/90s", Ok("100/1m 30s"));
        check("100", Err("is not a rate"));
        check("100/soon", Err("is not a rate"));
        check("0/minute", Err("must be at least 1"));
        check(
            "1/week",
            Err("must have a window between one second and one day"),
        );
    }
}
