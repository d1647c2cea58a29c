//! Thread CPU time, which excludes time spent waiting on a busy machine.

use rustix::time::{ClockId, clock_gettime};

/// Returns this thread's CPU time in seconds.
#[expect(
    clippy::as_conversions,
    reason = "seconds since the thread began, and nanoseconds below 10^9, are exact as floats"
)]
pub(crate) fn thread_cpu_seconds() -> f64 {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    time.tv_sec as f64 + time.tv_nsec as f64 * 1e-9
}
