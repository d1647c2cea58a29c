//! Metrics of what encoding costs and saves.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};
use ultrakv_cache::Codec;

use super::worker::Reason;
use crate::telemetry;

/// The metrics of block encoding and decoding.
pub(super) struct Meters {
    encode: Side,
    decode: Side,
    ratio: Gauge,
    refused: Counter,
    plain_bytes: AtomicU64,
    stored_bytes: AtomicU64,
}

struct Side {
    plain: Counter,
    stored: Counter,
    seconds: Histogram,
}

impl Side {
    fn of(operation: &'static str) -> Self {
        let bytes = |form: &'static str| counter!(telemetry::CODEC_BYTES, "operation" => operation, "form" => form);
        Self {
            plain: bytes("plain"),
            stored: bytes("stored"),
            seconds: histogram!(telemetry::CODEC_SECONDS, "operation" => operation),
        }
    }

    fn record(&self, plain: u64, stored: u64, elapsed: Duration) {
        self.plain.increment(plain);
        self.stored.increment(stored);
        self.seconds.record(elapsed);
    }
}

impl Meters {
    pub(super) fn new() -> Self {
        Self {
            encode: Side::of("encode"),
            decode: Side::of("decode"),
            ratio: gauge!(telemetry::CODEC_RATIO),
            refused: counter!(telemetry::CODEC_REFUSED),
            plain_bytes: AtomicU64::new(0),
            stored_bytes: AtomicU64::new(0),
        }
    }

    /// Counts a block by the chosen codec and the reason.
    pub(super) fn chosen(&self, codec: Codec, reason: Reason) {
        counter!(telemetry::CODEC_BLOCKS, "codec" => codec.name(), "reason" => reason.name())
            .increment(1);
    }

    /// Records an encoding attempt: original bytes, stored bytes and duration.
    pub(super) fn encoded(&self, plain: u64, stored: u64, elapsed: Duration) {
        self.encode.record(plain, stored, elapsed);
        let plain = self.plain_bytes.fetch_add(plain, Ordering::Relaxed) + plain;
        let stored = self.stored_bytes.fetch_add(stored, Ordering::Relaxed) + stored;
        #[expect(
            clippy::as_conversions,
            clippy::cast_precision_loss,
            reason = "a ratio for people"
        )]
        self.ratio.set(stored as f64 / plain.max(1) as f64);
    }

    /// Records a decoding: decoded bytes, stored bytes and duration.
    pub(super) fn decoded(&self, plain: u64, stored: u64, elapsed: Duration) {
        self.decode.record(plain, stored, elapsed);
    }

    /// Counts a block that was coarser than its reader accepts.
    pub(super) fn refused(&self) {
        self.refused.increment(1);
    }

    /// Counts a block that could not be decoded.
    pub(super) fn failed(&self, code: &'static str) {
        counter!(telemetry::CODEC_FAILURES, "code" => code).increment(1);
    }
}
