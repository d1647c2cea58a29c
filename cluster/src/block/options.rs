//! The limits and timeouts of the block code, with the reasons for their defaults.

/// When a write is acknowledged.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Ack {
    /// The write is acknowledged as soon as one copy is stored; the others follow.
    #[default]
    One,
    /// The write is acknowledged once every wanted copy was tried.
    All,
    /// The write is acknowledged once one copy is stored and its directory record is committed, so that every node finds it.
    Committed,
}

/// Settings of the distributed block cache.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BlockOptions {
    /// The number of copies of a block, each on a different node.
    pub copies: usize,
    /// Whether a block that was fetched a second time is stored here too.
    pub copy_on_second_hit: bool,
    /// The limit on one shard's unreported changes, of about 100 bytes each.
    pub report_waiting_max: usize,
    /// How long a report to the directory may be delayed for batching; ten times as long under a sustained load.
    pub report_ms: u64,
    /// The limit on batches of directory reports in flight.
    pub batches_in_flight_max: usize,
    /// The delay before a read is hedged to another holder, until enough response times have been measured.
    pub hedge_ms_default: u64,
    /// The limit on blocks read or written in one frame.
    pub frame_blocks_max: usize,
    /// Bytes of blocks in one frame, unless a single block is larger.
    pub frame_bytes_max: u64,
    /// The limit on this node's read frames in flight. With the frame size, it bounds their memory.
    pub reads_in_flight_max: usize,
    /// The limit on one peer's requests that are served concurrently, so that other peers are served too.
    pub peer_requests_max: usize,
    /// The longest time that another node's write may take before the block is stored here instead.
    pub write_ms_max: u64,
    /// How long a node must be down before its blocks are copied again.
    pub repair_after_ms: u64,
    /// The bytes per second that repair and moves may send.
    pub move_bytes_per_s: u64,
    /// The interval at which all blocks are checked even if nothing changed, since some were stored elsewhere while their target
    /// was unreachable.
    pub move_rescan_ms: u64,
    /// The interval between checks for whether blocks must move.
    pub move_tick_ms: u64,
}

impl Default for BlockOptions {
    /// Returns the defaults. A 16 MiB frame holds a few blocks of a large model, and takes 15 ms at 10 Gbit/s; 64 such frames are 1 GiB.
    fn default() -> Self {
        Self {
            copies: 1,
            copy_on_second_hit: true,
            report_waiting_max: 65_536,
            report_ms: 5,
            batches_in_flight_max: 4,
            hedge_ms_default: 20,
            frame_blocks_max: 64,
            frame_bytes_max: 16 << 20,
            reads_in_flight_max: 64,
            peer_requests_max: 48,
            write_ms_max: 2_000,
            repair_after_ms: 30_000,
            move_bytes_per_s: 64 << 20,
            move_rescan_ms: 600_000,
            move_tick_ms: 500,
        }
    }
}
