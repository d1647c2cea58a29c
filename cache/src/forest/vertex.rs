//! The memory layout of one forest vertex.

use crate::key::BlockKey;

/// The sentinel for an absent vertex or path.
pub(crate) const NONE: u32 = u32::MAX;

/// The bit of `children` that marks a ghost: a removed block that still has children.
const GHOST: u32 = 1 << 31;

/// A block's node in the forest, 48 bytes.
#[derive(Clone, Copy)]
pub(crate) struct Vertex {
    pub(crate) key: BlockKey,
    /// The parent vertex, or [`NONE`]. In a free vertex, the next free one.
    pub(crate) parent: u32,
    children_and_ghost: u32,
    /// The id of the path (an unbranched piece of a chain) that the vertex lies on, or [`NONE`].
    pub(crate) path: u32,
    /// The vertex's position on its path.
    pub(crate) offset: u16,
    /// Number of blocks before this one in its chain, present or not.
    pub(crate) depth: u16,
}

impl Vertex {
    pub(crate) const fn new(key: BlockKey) -> Self {
        Self {
            key,
            parent: NONE,
            children_and_ghost: 0,
            path: NONE,
            offset: 0,
            depth: 0,
        }
    }

    /// Number of the vertex's linked children. Ghosts have no parent, so every child is present.
    pub(crate) const fn children(&self) -> u32 {
        self.children_and_ghost & !GHOST
    }

    pub(crate) const fn gain_child(&mut self) {
        self.children_and_ghost += 1;
    }

    pub(crate) const fn lose_child(&mut self) {
        self.children_and_ghost -= 1;
    }

    /// Whether the vertex is only a placeholder for a removed block that still has children.
    pub(crate) const fn is_ghost(&self) -> bool {
        self.children_and_ghost & GHOST != 0
    }

    pub(crate) const fn set_ghost(&mut self, ghost: bool) {
        self.children_and_ghost = self.children() | if ghost { GHOST } else { 0 };
    }
}

impl Default for Vertex {
    fn default() -> Self {
        Self::new(BlockKey::from_bytes([0; 32]))
    }
}

/// Blocks that were stored one after another, each the first child of the one before: a chain without branches.
#[derive(Clone, Copy, Default)]
pub(crate) struct Path {
    /// The vertex at offset 0 of the path; guaranteed to be on the path while `floor` is 0. In a free path, the next free one.
    pub(crate) head: u32,
    /// The offset from which the path has no gap: for a member at or above it, all members from this offset up to that one are present.
    pub(crate) floor: u16,
    /// Number of vertices on the path minus one, so that 65 536 fit.
    pub(crate) others: u16,
}

const _: () = assert!(size_of::<Vertex>() == 48 && size_of::<Path>() == 8);
