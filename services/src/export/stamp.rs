//! Formats a given timestamp for each output format.

use chrono::{DateTime, Datelike, Timelike};
use serde::{Serialize, Serializer};

/// An instant, to the second, in UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Stamp {
    pub(crate) year: u16,
    pub(crate) month: u8,
    pub(crate) day: u8,
    pub(crate) hour: u8,
    pub(crate) minute: u8,
    pub(crate) second: u8,
}

/// The last second of the year 9999, the last that these formats can write.
const LAST_S: i64 = 253_402_300_799;

impl Stamp {
    /// Converts Unix seconds, clamped to the end of the year 9999.
    pub(crate) fn of_unix_s(unix_s: u64) -> Self {
        let unix_s = i64::try_from(unix_s).map_or(LAST_S, |unix_s| unix_s.min(LAST_S));
        let time = DateTime::from_timestamp(unix_s, 0).unwrap_or_default();
        let small = |part: u32| u8::try_from(part).unwrap_or(u8::MAX);
        Self {
            year: u16::try_from(time.year()).unwrap_or(u16::MAX),
            month: small(time.month()),
            day: small(time.day()),
            hour: small(time.hour()),
            minute: small(time.minute()),
            second: small(time.second()),
        }
    }

    /// Formats the date, as in `2026-11-26`.
    pub(crate) fn day(self) -> String {
        format!("{:04}-{:02}-{:02}", self.year, self.month, self.day)
    }

    /// Formats the instant, as in `2026-11-26T19:52:34Z`.
    pub(crate) fn iso(self) -> String {
        format!(
            "{}T{:02}:{:02}:{:02}Z",
            self.day(),
            self.hour,
            self.minute,
            self.second
        )
    }
}

impl Serialize for Stamp {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&self.iso())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instants_are_written_as_days() {
        let rows = [
            (0, "1970-01-01T00:00:00Z"),
            (951_782_399, "2000-02-28T23:59:59Z"),
            (951_782_400, "2000-02-29T00:00:00Z"),
            (1_709_164_800, "2024-02-29T00:00:00Z"),
            (4_107_542_400, "2100-03-01T00:00:00Z"),
            (LAST_S.unsigned_abs(), "9999-12-31T23:59:59Z"),
            (u64::MAX, "9999-12-31T23:59:59Z"),
        ];
        for (unix_s, expected) in rows {
            assert_eq!(Stamp::of_unix_s(unix_s).iso(), expected);
        }
    }
}
