//! What the block mover reports about its work.

use super::shortfall::Shortfall;

/// The block mover's progress.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Progress {
    /// The number of rounds over all blocks that the block mover has completed since the node started.
    pub rounds: u64,
    /// Whether a round of the block mover over all blocks is under way.
    pub is_running: bool,
    /// Blocks checked in the block mover's current or last round.
    pub done_blocks: u64,
    /// Blocks that this node held when the block mover's round started.
    pub total_blocks: u64,
    /// Blocks copied to other nodes since the node started.
    pub moved_blocks: u64,
    /// The bytes of the blocks that were copied to other nodes since the node started.
    pub moved_bytes: u64,
    /// Blocks of the current or last round that could not be copied to their targets. They are retried.
    pub left_blocks: u64,
    /// Blocks that cannot be copied at all. Either the blocks between them and the first block of their run are gone, so that no prefix
    /// reaches them, or their domain was purged, or they exceed the frame size, or no node accepts them because a full cache keeps its more
    /// valuable blocks.
    pub stranded_blocks: u64,
    /// The resources whose lack kept other blocks from being copied in the last round. Builds without this field omit it.
    #[serde(default)]
    pub lacks: Shortfall,
    /// Whether this node is being drained.
    pub is_draining: bool,
    /// Whether a whole round of the block mover, started after the drain was requested, found every block held elsewhere or handed over,
    /// except stranded ones.
    pub is_drained: bool,
}
