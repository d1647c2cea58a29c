//! The names and handles of the transports' metrics. A node without a recorder behaves the same.

use metrics::{Counter, Gauge};

/// Counter: requests sent or served. Labels: `lane` (the transport), `direction` (`out`, `in`).
const REQUESTS: &str = "ultrakv_lane_requests_total";
/// Counter: requests that ended without a response. Labels: `lane` (the transport), `direction`, `code`.
const REQUESTS_FAILED: &str = "ultrakv_lane_requests_failed_total";
/// Counter: frames that were refused. Labels: `lane` (the transport), `code`.
const FRAMES_REFUSED: &str = "ultrakv_lane_frames_refused_total";
/// Counter: connections that were refused or never finished. Labels: `lane` (the transport), `code`.
const HANDSHAKES_FAILED: &str = "ultrakv_lane_handshakes_failed_total";
/// Gauge: open connections. Labels: `lane` (the transport), `direction`.
const CONNECTIONS: &str = "ultrakv_lane_connections";
/// Counter: dropped one-way messages. Labels: `lane` (the transport).
const POSTS_DROPPED: &str = "ultrakv_lane_posts_dropped_total";
/// Counter: payload and header bytes of whole frames. Labels: `lane` (the transport), `direction`.
const BYTES: &str = "ultrakv_lane_bytes_total";
/// Counter: the part of the bulk transport's bytes that was read by RDMA. Labels: `direction`.
const RDMA_BYTES: &str = "ultrakv_rdma_bytes_total";
/// Counter: RDMA tests and transfers that failed.
const RDMA_FAILURES: &str = "ultrakv_rdma_failures_total";

/// The metrics of one transport, looked up once.
pub(super) struct TransportMetrics {
    transport: &'static str,
    pub(super) requests_out: Counter,
    pub(super) requests_in: Counter,
    pub(super) posts_dropped: Counter,
    pub(super) connections_out: Gauge,
    pub(super) connections_in: Gauge,
    pub(super) bytes_out: Counter,
    pub(super) bytes_in: Counter,
}

impl TransportMetrics {
    pub(super) fn new(transport: &'static str) -> Self {
        Self {
            transport,
            requests_out: metrics::counter!(REQUESTS, "lane" => transport, "direction" => "out"),
            requests_in: metrics::counter!(REQUESTS, "lane" => transport, "direction" => "in"),
            posts_dropped: metrics::counter!(POSTS_DROPPED, "lane" => transport),
            connections_out: metrics::gauge!(CONNECTIONS, "lane" => transport, "direction" => "out"),
            connections_in: metrics::gauge!(CONNECTIONS, "lane" => transport, "direction" => "in"),
            bytes_out: metrics::counter!(BYTES, "lane" => transport, "direction" => "out"),
            bytes_in: metrics::counter!(BYTES, "lane" => transport, "direction" => "in"),
        }
    }

    /// Counts an outgoing request that got no response.
    pub(super) fn call_failed(&self, code: &'static str) {
        metrics::counter!(REQUESTS_FAILED, "lane" => self.transport, "direction" => "out", "code" => code)
            .increment(1);
    }

    /// Counts an incoming request for which the responder's response was not sent.
    pub(super) fn response_failed(&self, code: &'static str) {
        metrics::counter!(REQUESTS_FAILED, "lane" => self.transport, "direction" => "in", "code" => code)
            .increment(1);
    }

    /// Counts a frame that was refused.
    pub(super) fn frame_refused(&self, code: &'static str) {
        metrics::counter!(FRAMES_REFUSED, "lane" => self.transport, "code" => code).increment(1);
    }

    /// Counts a connection that was refused, or whose handshake never finished.
    pub(super) fn handshake_failed(&self, code: &'static str) {
        metrics::counter!(HANDSHAKES_FAILED, "lane" => self.transport, "code" => code).increment(1);
    }
}

/// The metrics of RDMA.
pub(super) struct RdmaMetrics {
    pub(super) bytes_out: Counter,
    pub(super) bytes_in: Counter,
    pub(super) failures: Counter,
}

impl RdmaMetrics {
    pub(super) fn new() -> Self {
        Self {
            bytes_out: metrics::counter!(RDMA_BYTES, "direction" => "out"),
            bytes_in: metrics::counter!(RDMA_BYTES, "direction" => "in"),
            failures: metrics::counter!(RDMA_FAILURES),
        }
    }
}
