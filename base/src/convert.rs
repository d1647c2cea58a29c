//! Conversions that cannot fail, and so need no fallback.

use std::time::Duration;

const _: () = assert!(usize::BITS == u64::BITS, "UltraKV needs a 64-bit target");

/// Converts a length or an index.
#[inline]
#[must_use]
#[expect(clippy::as_conversions, reason = "both types have 64 bits")]
pub const fn to_u64(number: usize) -> u64 {
    number as u64
}

/// Converts an unsigned number to a length or an index.
#[inline]
#[must_use]
#[expect(clippy::as_conversions, reason = "both types have 64 bits")]
pub fn to_usize(number: impl Into<u64>) -> usize {
    number.into() as usize
}

/// A duration's whole milliseconds. It saturates, so [`Duration::MAX`] still means never.
#[inline]
#[must_use]
pub fn to_millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

/// As [`to_millis`], in microseconds.
#[inline]
#[must_use]
pub fn to_micros(duration: Duration) -> u64 {
    u64::try_from(duration.as_micros()).unwrap_or(u64::MAX)
}
