//! The identity of a GPU.

use std::fmt;

/// A GPU as [`discover`](crate::discover) found it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GpuInfo {
    /// The GPU's UUID, which is the same in every process.
    pub uuid: Uuid,
    /// The driver's number for the GPU in this process; depends on `CUDA_VISIBLE_DEVICES`.
    pub ordinal: u32,
    /// The GPU's product name.
    pub name: String,
    /// The size of the GPU's memory.
    pub total_bytes: u64,
}

/// The UUID of a GPU or of a MIG instance. Displayed as `nvidia-smi` shows that of a GPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Uuid(pub [u8; 16]);

impl fmt::Display for Uuid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("GPU")?;
        for (index, byte) in self.0.iter().enumerate() {
            if matches!(index, 0 | 4 | 6 | 8 | 10) {
                f.write_str("-")?;
            }
            write!(f, "{byte:02x}")?;
        }
        Ok(())
    }
}
