//! The node's latency histograms, in the overview's form.

use std::time::Duration;

use ultrakv_gateway_inference::process::{LATENCY_BOUNDS_US, ProcessStats};

use super::recorded;
use crate::overview::Histogram;

/// The upper bound of the last, catch-all bucket: an hour.
const LAST_BOUND_US: u64 = 3_600_000_000;

/// The latency of successful inference requests.
pub(crate) fn requests(process: &ProcessStats) -> Histogram {
    let buckets = LATENCY_BOUNDS_US.into_iter().zip(process.latency.buckets);
    buckets
        .chain([(LAST_BOUND_US, process.latency.count)])
        .collect()
}

/// The histogram `ultrakv_request_seconds` of the recorder's output, summed over its operations.
pub(crate) fn operations(metrics: &str) -> Histogram {
    let bound_us = |seconds: &str| {
        let bound = Duration::try_from_secs_f64(seconds.parse().ok()?).ok()?;
        u64::try_from(bound.as_micros()).ok()
    };
    let mut histogram = Histogram::new();
    for bucket in recorded::samples(metrics, "ultrakv_request_seconds") {
        let bound = bucket.label("le").and_then(bound_us);
        *histogram.entry(bound.unwrap_or(LAST_BOUND_US)).or_default() += bucket.count;
    }
    histogram
}
