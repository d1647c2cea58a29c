//! Why no GPU can be used, and why an operation on one failed.

use thiserror::Error;

/// Why no GPU was found, or why one did not start.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum Unavailable {
    /// No CUDA library could be loaded.
    #[error("no NVIDIA driver is installed")]
    NoDriver,
    /// The loaded CUDA library is the toolkit's stub for linking.
    #[error("the CUDA library is a stub")]
    Stub,
    /// The CUDA library lacks the named function.
    #[error("the CUDA library has no function {0}")]
    MissingSymbol(&'static str),
    /// The driver works and sees no GPU.
    #[error("the NVIDIA driver found no GPU")]
    NoDevice,
    /// A driver call failed during start-up.
    #[error("CUDA did not start: {0}")]
    InitFailed(String),
    /// A copy or a kernel failed or gave wrong bytes.
    #[error("the GPU failed its self-test: {0}")]
    SelfTestFailed(String),
}

impl Unavailable {
    /// A stable code for logs and responses.
    pub const fn code(&self) -> &'static str {
        match self {
            Self::NoDriver => "gpu_no_driver",
            Self::Stub => "gpu_stub_driver",
            Self::MissingSymbol(_) => "gpu_missing_symbol",
            Self::NoDevice => "gpu_no_device",
            Self::InitFailed(_) => "gpu_init_failed",
            Self::SelfTestFailed(_) => "gpu_self_test_failed",
        }
    }
}

/// Why an operation on an open GPU failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum GpuError {
    /// The remaining budget is too small for the buffer.
    #[error("the GPU's memory budget is used up")]
    Full,
    /// The driver refused memory. The budget has shrunk to what the pool holds.
    #[error("the GPU is out of memory")]
    OutOfMemory,
    /// The GPU failed or stopped responding. Every later call fails too.
    #[error("the GPU is lost: {0}")]
    Lost(String),
    /// An IPC handle was refused.
    #[error("the CUDA IPC handle cannot be opened: {0}")]
    Import(String),
    /// A range of a GPU transfer lies outside its memory, or source and target differ in length.
    #[error("a range lies outside its GPU memory, or source and target differ in length")]
    Range,
    /// The transfer exceeds `PIECES_MAX` pieces or [`TRANSFER_BYTES_MAX`](crate::TRANSFER_BYTES_MAX) bytes.
    #[error("the GPU transfer has too many pieces or bytes")]
    TooLarge,
    /// The memory belongs to another GPU.
    #[error("the memory is on another GPU")]
    OtherGpu,
    /// The kernels cannot encode or decode this block. Nothing was written.
    #[error("the GPU's kernels do not support this block")]
    Unsupported,
}

impl GpuError {
    /// A stable code for logs and responses.
    pub const fn code(&self) -> &'static str {
        match self {
            Self::Full => "gpu_full",
            Self::OutOfMemory => "gpu_out_of_memory",
            Self::Lost(_) => "gpu_lost",
            Self::Import(_) => "gpu_import",
            Self::Range => "gpu_range",
            Self::TooLarge => "gpu_too_large",
            Self::OtherGpu => "gpu_other",
            Self::Unsupported => "gpu_unsupported",
        }
    }
}
