//! Human-readable formatting of sizes, durations and ratios. JSON output has the raw numbers.

/// Formats a byte count in binary units, such as `1.5 MiB`.
pub(crate) fn bytes(bytes: u64) -> String {
    bytesize::ByteSize(bytes).display().iec().to_string()
}

/// Formats a count with a space between groups of three digits, such as `12 345`.
pub(crate) fn count(count: u64) -> String {
    let digits = count.to_string();
    let mut grouped = String::with_capacity(digits.len() * 4 / 3);
    for (index, digit) in digits.chars().enumerate() {
        if index > 0 && (digits.len() - index).is_multiple_of(3) {
            grouped.push(' ');
        }
        grouped.push(digit);
    }
    grouped
}

/// Formats milliseconds as in `3.2 ms`, or from one second on as in `1.20 s`.
pub(crate) fn milliseconds(ms: f64) -> String {
    if ms >= 1_000.0 {
        format!("{:.2} s", ms / 1_000.0)
    } else {
        format!("{ms:.1} ms")
    }
}

/// Formats a fraction as a percentage, such as `72.5 %`.
pub(crate) fn share(ratio: f64) -> String {
    format!("{:.1} %", ratio * 100.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_formatted_readably() {
        assert_eq!(count(0), "0");
        assert_eq!(count(999), "999");
        assert_eq!(count(1_234_567), "1 234 567");
        assert_eq!(milliseconds(3.12), "3.1 ms");
        assert_eq!(milliseconds(1_204.0), "1.20 s");
        assert_eq!(share(0.725), "72.5 %");
        assert_eq!(bytes(3 << 20), "3.0 MiB");
    }
}
