//! A rate limit for log lines that clients can cause at will.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

/// The limit on lines per second.
const LINES_MAX: u32 = 100;

/// The current second, and the number of lines during it.
#[derive(Debug, Default)]
pub(crate) struct LogLimit {
    second: AtomicU64,
    lines: AtomicU32,
}

impl LogLimit {
    /// Counts a line, and returns whether it is within the limit.
    pub(crate) fn try_admit(&self, unix_ms: u64) -> bool {
        let second = unix_ms / 1_000;
        if self.second.swap(second, Ordering::Relaxed) != second {
            self.lines.store(0, Ordering::Relaxed);
        }
        self.lines.fetch_add(1, Ordering::Relaxed) < LINES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_holds_for_one_second() {
        let limit = LogLimit::default();
        let logged = (7_000..7_200).filter(|at| limit.try_admit(*at)).count();
        assert_eq!(u32::try_from(logged), Ok(LINES_MAX));
        assert!(limit.try_admit(8_000));
    }
}
