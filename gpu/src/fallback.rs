//! The driver features that a node can do without, more slowly.

/// A feature that the driver has refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Fallback {
    /// Host memory was not pinned, so its copies are staged.
    Pinning,
    /// Host memory was not pinned, because that could take the last of the GPU's memory from the engine.
    LowMemory,
    /// Pieces are copied one by one.
    Batches,
    /// The layers of a page are copied as separate pieces.
    PitchedCopies,
    /// An engine's pages could not be mapped from a file descriptor, so the engine stages them.
    Descriptors,
}

impl Fallback {
    /// A stable code for logs and responses.
    pub const fn code(self) -> &'static str {
        match self {
            Self::Pinning => "gpu_pinning_refused",
            Self::LowMemory => "gpu_memory_low",
            Self::Batches => "gpu_batches_refused",
            Self::PitchedCopies => "gpu_pitched_copies_refused",
            Self::Descriptors => "gpu_descriptors_refused",
        }
    }
}
