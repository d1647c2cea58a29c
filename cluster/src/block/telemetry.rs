//! The names of the block metrics.

use metrics::{counter, gauge};

/// Counter: blocks that came from other nodes.
pub(super) const FETCHED: &str = "ultrakv_remote_blocks_fetched_total";
/// Counter: blocks that the directory listed on other nodes, but that none supplied.
pub(super) const MISSED: &str = "ultrakv_remote_blocks_missed_total";
/// Counter: blocks whose checksum was wrong on arrival.
pub(super) const CORRUPT: &str = "ultrakv_remote_blocks_corrupt_total";
/// Counter: requests to a second holder because the first was slow.
pub(super) const HEDGED: &str = "ultrakv_remote_reads_hedged_total";
/// Counter: reads that shared another caller's fetch.
pub(super) const SHARED: &str = "ultrakv_remote_reads_shared_total";
/// Counter: blocks copied here at their second fetch.
pub(super) const COPIED: &str = "ultrakv_remote_blocks_copied_total";
/// Counter: blocks copied to the node of a new branch.
pub(super) const HEADS_COPIED: &str = "ultrakv_head_blocks_copied_total";
/// Counter: records of the directory found wrong.
pub(super) const CORRECTIONS: &str = "ultrakv_directory_corrections_total";
/// Counter: changes that were not reported to the directory, because the buffer was full.
pub(super) const REPORTS_DROPPED: &str = "ultrakv_directory_reports_dropped_total";
/// Counter: inventories begun, in which a shard reports all its blocks to the directory again.
pub(super) const INVENTORIES: &str = "ultrakv_directory_inventories_total";
/// Counter: batches of directory records that were not confirmed as committed.
pub(super) const BATCHES_FAILED: &str = "ultrakv_directory_batches_failed_total";
/// Counter: blocks stored on this node because none of their target nodes took them.
pub(super) const STORED_OFF_TARGET: &str = "ultrakv_blocks_stored_off_target_total";
/// Counter: blocks that repair and moves copied to other nodes.
pub(super) const MOVED: &str = "ultrakv_blocks_moved_total";
/// Counter: bytes that repair and moves copied to other nodes.
pub(super) const MOVED_BYTES: &str = "ultrakv_blocks_moved_bytes_total";
/// Counter: block requests of peers that this node refused.
pub(super) const REFUSED: &str = "ultrakv_peer_block_requests_refused_total";
/// Gauge: blocks of this node that the block mover's current round has yet to check.
pub(super) const MOVE_LEFT: &str = "ultrakv_blocks_move_left";

/// Increments a counter.
pub(super) fn count(name: &'static str, by: u64) {
    if by > 0 {
        counter!(name).increment(by);
    }
}

/// Sets a gauge.
pub(super) fn set_gauge(name: &'static str, level: u64) {
    gauge!(name).set(u32::try_from(level).map_or(f64::from(u32::MAX), f64::from));
}
