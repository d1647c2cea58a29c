//! What the block mover reports about its work.

use super::shortfall::Lacks;

/// How far the mover is.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Progress {
    /// Rounds over all blocks that were finished since the node began.
    pub rounds: u64,
    /// Whether a round is under way.
    pub is_running: bool,
    /// Blocks that the present round, or the last one, looked at.
    pub done_blocks: u64,
    /// Blocks that this node held when it began.
    pub total_blocks: u64,
    /// Blocks that were copied to other nodes since the node began.
    pub moved_blocks: u64,
    /// Their bytes.
    pub moved_bytes: u64,
    /// Blocks of the present round, or the last one, that could not be copied where they should be; tried again.
    pub left_blocks: u64,
    /// Blocks that cannot be copied at all: the blocks between them and the head of their run are gone, so that no prefix
    /// reaches them, their domain was purged, no frame is long enough for them, or nobody takes them: a full cache keeps what
    /// it has where that is worth more.
    pub stranded_blocks: u64,
    /// What kept others of the last round from being copied. A build that does not know this says nothing of it.
    #[serde(default)]
    pub lacks: Lacks,
    /// Whether this node is to be emptied.
    pub is_draining: bool,
    /// Whether a whole round, begun after the order to drain, found every block held elsewhere or handed over, stranded ones aside.
    pub is_drained: bool,
}
