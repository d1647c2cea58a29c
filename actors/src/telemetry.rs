//! The names and handles of this crate's metrics.
//!
//! A handle is looked up once, and each update is then one atomic operation. Metrics never influence decisions: a node without a
//! recorder behaves the same.

/// Counter: block lookups that hit. Labels: `shard`.
pub(crate) const BLOCK_HITS: &str = "ultrakv_block_hits_total";
/// Counter: block lookups that missed. Labels: `shard`.
pub(crate) const BLOCK_MISSES: &str = "ultrakv_block_misses_total";
/// Counter: the time for which block reads and writes held the shard. Labels: `shard`.
pub(crate) const BLOCK_BUSY: &str = "ultrakv_block_busy_nanoseconds_total";
/// Counter: blocks stored. Labels: `shard`.
pub(crate) const BLOCKS_STORED: &str = "ultrakv_blocks_stored_total";
/// Counter: blocks offered and not admitted. Labels: `shard`.
pub(crate) const BLOCKS_NOT_ADMITTED: &str = "ultrakv_blocks_not_admitted_total";
/// Counter: blocks that expired. Labels: `shard`.
pub(crate) const BLOCKS_EXPIRED: &str = "ultrakv_blocks_expired_total";
/// Counter: entry lookups that hit. Labels: `shard`.
pub(crate) const ENTRY_HITS: &str = "ultrakv_entry_hits_total";
/// Counter: entry lookups that missed. Labels: `shard`.
pub(crate) const ENTRY_MISSES: &str = "ultrakv_entry_misses_total";
/// Counter: blocks evicted. Labels: `shard`.
pub(crate) const BLOCKS_EVICTED: &str = "ultrakv_blocks_evicted_total";
/// Counter: bytes of replaced checkpoints that were evicted. Labels: `shard`.
pub(crate) const REPLACED_BYTES: &str = "ultrakv_replaced_bytes_total";
/// Counter: blocks shrunk instead of evicted. Labels: `shard`.
pub(crate) const BLOCKS_SHRUNK: &str = "ultrakv_blocks_shrunk_total";
/// Counter: bytes freed by shrinking blocks. Labels: `shard`.
pub(crate) const SHRUNK_BYTES: &str = "ultrakv_shrunk_bytes_total";
/// Gauge: blocks held. Labels: `shard`, `tier`.
pub const BLOCKS: &str = "ultrakv_blocks";
/// Gauge: bytes in use by blocks and entries. Labels: `shard`, `tier`.
pub(crate) const BYTES_USED: &str = "ultrakv_bytes_used";
/// Gauge: the memory budget in bytes. Labels: `shard`, `tier`.
pub(crate) const BYTES_BUDGET: &str = "ultrakv_bytes_budget";
/// Gauge: resident memory of the arenas. Labels: `shard`, `tier`.
pub(crate) const BYTES_RESIDENT: &str = "ultrakv_bytes_resident";
/// Gauge: bytes of block payloads, without the unused space in each block's last page. Labels: `shard`, `tier`.
pub const PAYLOAD_BYTES: &str = "ultrakv_payload_bytes";
/// Gauge: blocks stored in non-contiguous pages. Labels: `shard`, `tier`.
pub(crate) const BLOCKS_SCATTERED: &str = "ultrakv_blocks_scattered";
/// Gauge: tokens in blocks held. Labels: `shard`, `tier`.
pub(crate) const TOKENS_USED: &str = "ultrakv_tokens_used";
/// Gauge: entries held. Labels: `shard`, `tier`.
pub const ENTRIES: &str = "ultrakv_entries";
/// Gauge: leases of readers. Labels: `shard`, `tier`.
pub(crate) const LEASES: &str = "ultrakv_leases";
/// Gauge: requests in flight. Labels: `shard`, `tier`.
pub(crate) const PERMITS_USED: &str = "ultrakv_permits_used";
/// Counter: requests rejected because too many were in flight. Labels: `shard`.
pub const BUSY: &str = "ultrakv_busy_total";
/// Counter: replication messages from other nodes dropped because the shard's queue was full. Labels: `shard`.
pub(crate) const REPLICATION_MESSAGES_DROPPED: &str = "ultrakv_notes_lost_total";
/// Counter: failures of a shard's memory device. Labels: `shard`, `code` (the error code).
pub(crate) const TIER_ERRORS: &str = "ultrakv_tier_errors_total";
/// Counter: prefetched blocks, by outcome. Labels: `source` (the reason for the prefetch), `outcome`.
pub const PREFETCH_BLOCKS: &str = "ultrakv_prefetch_blocks_total";
/// Counter: bytes prefetched and stored. Labels: `source` (the reason for the prefetch).
pub(crate) const PREFETCH_BYTES: &str = "ultrakv_prefetch_stored_bytes_total";
/// Counter: bytes prefetched and never used. Labels: `source` (the reason for the prefetch).
pub(crate) const PREFETCH_WASTED_BYTES: &str = "ultrakv_prefetch_wasted_bytes_total";
/// Counter: blocks evicted by unused prefetched blocks and then requested again. Labels: `source` (the reason for the prefetch).
pub(crate) const PREFETCH_POLLUTED: &str = "ultrakv_prefetch_polluted_blocks_total";
/// Counter: remote blocks that requests needed and that were not prefetched.
pub(crate) const PREFETCH_MISSED: &str = "ultrakv_prefetch_missed_blocks_total";
/// Gauge: the share of prefetched blocks that were used, among those whose outcome is known. Labels: `source` (the reason for the
/// prefetch).
pub(crate) const PREFETCH_ACCURACY: &str = "ultrakv_prefetch_accuracy_ratio";
/// Gauge: the share of needed remote blocks that were prefetched. Labels: `source` (the reason for the prefetch).
pub(crate) const PREFETCH_COVERAGE: &str = "ultrakv_prefetch_coverage_ratio";
/// Gauge: the share of used prefetched blocks that arrived in time. Labels: `source` (the reason for the prefetch).
pub(crate) const PREFETCH_TIMELINESS: &str = "ultrakv_prefetch_timeliness_ratio";
/// Gauge: prefetched bytes in flight or not yet used. Labels: `source` (the reason for the prefetch).
pub(crate) const PREFETCH_AT_RISK_BYTES: &str = "ultrakv_prefetch_at_risk_bytes";
/// Gauge: the limit on prefetched bytes in flight or not yet used. Labels: `source` (the reason for the prefetch).
pub(crate) const PREFETCH_ALLOWANCE_BYTES: &str = "ultrakv_prefetch_allowance_bytes";
/// Gauge: prefetched bytes in flight.
pub(crate) const PREFETCH_IN_FLIGHT_BYTES: &str = "ultrakv_prefetch_in_flight_bytes";
/// Counter: actor restarts. Labels: `kind` (the actor's type).
pub(crate) const RESTARTS: &str = "ultrakv_actor_restarts_total";
/// Counter: blocks stored, by codec and by the reason for that codec. Labels: `codec`, `reason`.
pub(crate) const CODEC_BLOCKS: &str = "ultrakv_codec_blocks_total";
/// Counter: bytes that were encoded and decoded. Labels: `operation` (`encode`, `decode`), `form` (`plain`, `stored`).
pub(crate) const CODEC_BYTES: &str = "ultrakv_codec_bytes_total";
/// Gauge: the ratio of stored to unencoded bytes over all blocks written since startup.
pub(crate) const CODEC_RATIO: &str = "ultrakv_codec_stored_ratio";

/// The log target of the `debug` events that trace a request from its listener to the shards that serve it.
pub const ROUTE: &str = "ultrakv_route";
/// Counter: blocks refused because their codec is coarser than the reader accepts.
pub(crate) const CODEC_REFUSED: &str = "ultrakv_codec_refused_total";
/// Counter: stored blocks that could not be decoded. Labels: `code` (the error code).
pub(crate) const CODEC_FAILURES: &str = "ultrakv_codec_failures_total";
/// Histogram: seconds that encoding a block, or decoding a request's blocks on one thread, took. Labels: `operation`.
pub(crate) const CODEC_SECONDS: &str = "ultrakv_codec_seconds";
/// Histogram: seconds from a call on the cache handle to its response. Labels: `operation`.
pub const REQUEST_SECONDS: &str = "ultrakv_request_seconds";

/// Counts an actor restart.
pub(crate) fn restarted(kind: &'static str) {
    metrics::counter!(RESTARTS, "kind" => kind).increment(1);
}

/// Counts a device failure.
pub(crate) fn tier_failed(shard: usize, code: &'static str) {
    metrics::counter!(TIER_ERRORS, "shard" => shard.to_string(), "code" => code).increment(1);
}

/// Converts a count to a gauge value.
#[expect(clippy::as_conversions, reason = "a gauge may round above 2^53")]
pub(crate) const fn float(count: u64) -> f64 {
    count as f64
}
