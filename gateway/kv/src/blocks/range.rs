//! Parses a `range` header with one byte range.
//!
//! # Source
//! RFC 9110, section 14. As the RFC allows, multiple ranges, other units and malformed headers are ignored, and the whole block
//! is returned.

#![warn(clippy::indexing_slicing)]

use std::ops::Range;

/// The requested part of a block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum RequestedRange {
    /// The whole block.
    Whole,
    /// A non-empty byte range.
    Part(Range<usize>),
    /// A range outside the block.
    Unsatisfiable,
}

/// Resolves the `range` header against a block of `length` bytes.
pub(super) fn resolve(header: Option<&str>, length: usize) -> RequestedRange {
    let Some((first, last)) = header.and_then(one_range) else {
        return RequestedRange::Whole;
    };
    let number = |digits: &str| {
        let all_digits = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
        all_digits.then(|| digits.parse::<usize>().unwrap_or(usize::MAX))
    };
    let part = match (number(first), number(last)) {
        (Some(first), Some(last)) if first <= last => first..last.saturating_add(1).min(length),
        (Some(first), None) if last.is_empty() => first..length,
        (None, Some(suffix)) if first.is_empty() => length.saturating_sub(suffix)..length,
        _ => return RequestedRange::Whole,
    };
    if part.is_empty() {
        RequestedRange::Unsatisfiable
    } else {
        RequestedRange::Part(part)
    }
}

/// Splits `bytes=first-last` into its two bounds.
fn one_range(header: &str) -> Option<(&str, &str)> {
    let range = header.trim().strip_prefix("bytes=")?;
    range
        .split_once('-')
        .map(|(first, last)| (first.trim(), last.trim()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn range_is_clamped_and_invalid_header_selects_the_whole_block() {
        let check = |header: &str, expected: RequestedRange| {
            assert_eq!(resolve(Some(header), 10), expected, "{header}");
        };
        assert_eq!(resolve(None, 10), RequestedRange::Whole);
        check("bytes=0-3", RequestedRange::Part(0..4));
        check("bytes=0-9", RequestedRange::Part(0..10));
        check("bytes=4-", RequestedRange::Part(4..10));
        check("bytes=4-400", RequestedRange::Part(4..10));
        check("bytes=-3", RequestedRange::Part(7..10));
        check("bytes=-30", RequestedRange::Part(0..10));
        check("bytes=10-", RequestedRange::Unsatisfiable);
        check("bytes=10-12", RequestedRange::Unsatisfiable);
        check("bytes=-0", RequestedRange::Unsatisfiable);
        check("bytes=99999999999999999999-", RequestedRange::Unsatisfiable);
        check("bytes=3-1", RequestedRange::Whole);
        check("bytes=0-1,4-5", RequestedRange::Whole);
        check("bytes=-", RequestedRange::Whole);
        check("bytes=a-b", RequestedRange::Whole);
        check("blocks=0-1", RequestedRange::Whole);
    }
}
